//! Writes of parts of blocks: combining (rule RD3) and the block cache (rule RD4).

use cairn_proto::replication::Room;

use super::*;
use crate::volume::limits::CACHED_BLOCKS_MAX;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn write(offset: u64, length: usize, fill: u8) -> VolumeOp {
    let data = vec![fill; length].into();
    VolumeOp::Write { offset, data }
}

/// Completes all block operations. Returns the number of reads, and the length of each write in blocks.
fn drain(bench: &mut Bench) -> (usize, Vec<u32>) {
    let mut reads = 0;
    let mut writes = Vec::new();
    while let Some((_, operation)) = bench.blocks.started.first() {
        match operation {
            Operation::Read { .. } => reads += 1,
            Operation::Write { range, .. } => writes.push(range.count()),
            _ => {}
        }
        bench.end_some(1);
    }
    (reads, writes)
}

/// Writes one sector, and returns the number of reads that this took.
fn reads_for_sector(bench: &mut Bench, offset: u64) -> usize {
    bench.submit(0, write(offset, 512, 9));
    let (reads, _) = drain(bench);
    assert!(bench.replies.remove(&OpId(0)).unwrap().is_ok());
    reads
}

/// Submits writes 0 to 3, of one block each and shifted by a sector, and completes write 0. The read for the other
/// three is then in flight.
fn three_combined() -> Bench {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    for op in 0..4 {
        bench.submit(op, write(512 + op * BLOCK, BLOCK_BYTES, op as u8 + 1));
    }
    (0..3).for_each(|_| bench.end_some(1));
    assert!(matches!(&bench.blocks.started[..], [(_, Operation::Read { range })] if range.start() == 4));
    bench
}

#[test]
fn queued_unaligned_writes_are_merged_up_to_the_message_size() {
    const LENGTH: usize = 64 << 10;
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    for op in 0..20 {
        bench.submit(op, write(512 + op * LENGTH as u64, LENGTH, op as u8));
    }
    assert_eq!(drain(&mut bench), (4, vec![17, 241, 65]));
    assert_eq!(bench.replies.values().flatten().count(), 20);
    let expected: Vec<u8> = (0..20).flat_map(|fill| vec![fill; LENGTH]).collect();
    assert!(bench.read(512, 20 * LENGTH as u32) == expected);
}

#[test]
fn a_write_is_not_combined_past_an_earlier_read_of_its_blocks() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    bench.submit(0, write(0, 512, 1));
    bench.submit(1, write(512, 512, 2));
    let read = VolumeOp::Read {
        offset: 1024,
        length: 512,
    };
    bench.submit(2, read);
    bench.submit(3, write(1024, 512, 3));
    assert_eq!(drain(&mut bench), (2, vec![1, 1, 1]));
    assert!(matches!(&bench.replies[&OpId(2)], Ok(VolumeReply::Read(bytes)) if bytes.concat() == [0; 512]));
}

#[test]
fn a_damaged_block_fails_only_the_write_that_needs_it() {
    let mut bench = three_combined();
    while let Some((_, operation)) = bench.blocks.started.first() {
        let is_damaged = operation.is_read() && operation.range().start() == 4;
        bench.blocks.fail = is_damaged.then_some(OpError::Damaged);
        bench.end_some(1);
    }
    let errors: Vec<_> = bench.replies.values().map(|reply| reply.clone().err()).collect();
    assert_eq!(errors, [None, None, None, Some(VolumeError::Damaged)]);
}

#[test]
fn combined_writes_that_full_devices_refuse_are_retried_separately() {
    let mut bench = three_combined();
    bench.end_some(1);
    bench.blocks.fail = Some(OpError::NoSpace);
    bench.end_some(1);
    assert_eq!(bench.layer.waiting_writes().len(), 3);
    bench.blocks.fail = None;
    bench
        .layer
        .retry_parked(Time::ZERO, |_| Patience::Unlimited, |_, _| Room::Unknown);
    bench.poll();
    assert_eq!(drain(&mut bench), (4, vec![2, 2, 2]));
    assert_eq!(bench.replies.values().flatten().count(), 4);
}

#[test]
fn a_rollback_to_a_smaller_size_fails_only_the_writes_past_the_end() {
    for is_writing in [false, true] {
        let mut bench = three_combined();
        bench.end_some(usize::from(is_writing));
        bench.blocks.started.clear();
        bench.layer.repeat();
        bench.layer.shrink(4 * BLOCK);
        bench.poll();
        while let Some((token, _)) = bench.blocks.started.first() {
            bench.blocks.fail = bench.layer.refuses(*token).then_some(OpError::NoSpace);
            bench.end_some(1);
        }
        assert_eq!(bench.replies.values().flatten().count(), 3);
        assert!(matches!(bench.replies[&OpId(3)], Err(VolumeError::Invalid(_))));
    }
}

#[test]
fn sequential_sector_writes_read_each_block_once() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    let reads: usize = (0..80).map(|sector| reads_for_sector(&mut bench, sector * 512)).sum();
    assert_eq!(reads, 10);
    assert!(bench.read(0, 80 * 512) == [9; 80 * 512]);
}

#[test]
fn partial_write_cache_keeps_only_the_most_recent_blocks() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    for block in 0..=CACHED_BLOCKS_MAX as u64 {
        reads_for_sector(&mut bench, block * BLOCK);
    }
    assert_eq!(reads_for_sector(&mut bench, BLOCK), 0);
    assert_eq!(reads_for_sector(&mut bench, 0), 1);
}

#[test]
fn cached_block_is_dropped_on_overwrite_reattach_or_idle_timeout() {
    let endings: [fn(&mut Bench); 5] = [
        |bench| bench.submit(1, write(0, BLOCK_BYTES, 1)),
        |bench| {
            let length = BLOCK;
            bench.submit(1, VolumeOp::Discard { offset: 0, length });
        },
        |bench| bench.layer.repeat(),
        |bench| {
            bench.layer.close(&VolumeError::Fenced);
            bench.layer.reopen();
        },
        |bench| (0..2).for_each(|_| bench.layer.age_buffers()),
    ];
    for (index, ending) in endings.into_iter().enumerate() {
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        reads_for_sector(&mut bench, 0);
        assert!(bench.layer.has_buffers());
        ending(&mut bench);
        bench.run(&[]);
        assert!(!bench.layer.has_buffers(), "ending {index}");
        assert_eq!(reads_for_sector(&mut bench, 512), 1, "ending {index}");
    }
}

#[test]
fn partial_write_retried_after_reattach_does_not_write_back_stale_data() {
    // The write needs only the cached block; that and a read; two reads.
    for (block, length) in [(0, 512), (0, BLOCK_BYTES), (2, BLOCK_BYTES)] {
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        reads_for_sector(&mut bench, 0);
        bench.submit(1, write(block * BLOCK + 512, length, 7));
        bench.blocks.started.clear();
        bench.layer.repeat();
        bench.blocks.held.insert(block, Some(Bytes::from(vec![5; BLOCK_BYTES])));
        bench.poll();
        bench.run(&[]);
        assert!(bench.replies[&OpId(1)].is_ok());
        assert!(bench.read(block * BLOCK, 1024) == [[5; 512], [7; 512]].concat());
    }
}

#[test]
fn a_refused_write_does_not_appear_through_the_cache() {
    let mut bench = Bench::new(VolumeLimits::DEFAULT);
    reads_for_sector(&mut bench, 0);
    bench.blocks.fail = Some(OpError::NoSpace);
    bench.submit(1, write(512, 512, 7));
    assert_eq!(drain(&mut bench), (0, vec![1]));
    bench.blocks.fail = None;
    reads_for_sector(&mut bench, 1024);
    assert!(bench.read(0, 1536) == [[9; 512], [0; 512], [9; 512]].concat());
}

proptest! {
    #[test]
    fn sequential_writes_mixed_with_reads_and_discards_keep_submission_order(
        ops in prop::collection::vec((0u8..12, 0usize..40_000, 1usize..6000, 0usize..8), 1..80),
        order in prop::collection::vec(0usize..16, 1..8),
    ) {
        const BYTES: usize = 48 << 10;
        let base = CHUNK_BYTES - (16 << 10);
        let mut bench = Bench::new(VolumeLimits::DEFAULT);
        let mut model = vec![0u8; BYTES];
        let mut expected = BTreeMap::new();
        let mut next = 0;
        for ((kind, at, length, ending), op) in ops.into_iter().zip(0..) {
            let at = if kind < 3 { at } else { next };
            let length = if kind % 2 == 0 { length } else { length.div_ceil(8) }.min(BYTES - at);
            let offset = base + at as u64;
            let request = match kind {
                0 => VolumeOp::Discard { offset, length: length as u64 },
                1 | 3 => VolumeOp::Read { offset, length: length as u32 },
                _ => write(offset, length, op as u8),
            };
            match kind {
                0 => model[at..at + length].fill(0),
                1 | 3 => drop(expected.insert(OpId(op), model[at..at + length].to_vec())),
                _ => model[at..at + length].fill(op as u8),
            }
            if kind > 3 {
                next = (at + length) % BYTES;
            }
            bench.submit(op, request);
            bench.end_some(ending.saturating_sub(4));
            if kind == 11 && ending == 0 {
                bench.blocks.started.clear();
                bench.layer.repeat();
                bench.poll();
            }
        }
        bench.run(&order);
        prop_assert!(bench.layer.is_idle() && bench.layer.range_lock.is_empty());
        for (op, bytes) in expected {
            prop_assert!(matches!(&bench.replies[&op], Ok(VolumeReply::Read(got)) if got.concat() == bytes), "{op:?}");
        }
        prop_assert!(bench.read(base, BYTES as u32) == model);
    }
}
