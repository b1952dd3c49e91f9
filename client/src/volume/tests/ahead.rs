//! Reading ahead (rule 67).

use std::time::Duration;

use super::*;
use crate::volume::limits::{AHEAD_PAUSE_FACTOR, ReadAheadLimits, WINDOWS_READING_MAX};

const READ: u32 = 128 << 10;

fn attached(limits: VolumeLimits) -> Bench {
    let mut bench = Bench::new(limits);
    bench.layer.attached();
    bench
}

/// A guest that has read so often in order, from the start. Returns where its next read begins.
fn scan(bench: &mut Bench, reads: u64) -> u64 {
    for read in 0..reads {
        bench.read(read * u64::from(READ), READ);
    }
    reads * u64::from(READ)
}

fn begin_read(bench: &mut Bench, offset: u64) {
    bench.submit(1, VolumeOp::Read { offset, length: READ });
}

fn write(offset: u64, fill: u8) -> VolumeOp {
    let data = vec![fill; BLOCK_BYTES].into();
    VolumeOp::Write { offset, data }
}

fn count(bench: &Bench, which: fn(&Operation) -> bool) -> usize {
    bench.blocks.started.iter().filter(|(_, it)| which(it)).count()
}

fn is_read(operation: &Operation) -> bool {
    matches!(operation, Operation::Read { .. })
}

fn is_ahead(operation: &Operation) -> bool {
    matches!(operation, Operation::ReadAhead { .. })
}

#[test]
fn sequential_scan_is_served_from_read_ahead_but_still_detects_fencing() {
    let mut bench = attached(VolumeLimits::DEFAULT);
    let next = scan(&mut bench, 64);
    let bytes = bench.layer.take_read_ahead_bytes();
    assert_eq!(
        (bytes.used, bytes.read),
        (next - 3 * u64::from(READ), bytes.used + (1 << 20))
    );
    begin_read(&mut bench, next);
    assert_eq!(count(&bench, is_read), 0);
    assert!(bench.replies.is_empty(), "the members have not confirmed it");
    bench.blocks.fail = Some(OpError::Fenced);
    bench.run(&[]);
    assert!(matches!(bench.replies[&OpId(1)], Err(VolumeError::Fenced)));
}

#[test]
fn no_read_ahead_for_non_sequential_reads_or_unattached_volumes() {
    let mut bench = attached(VolumeLimits::DEFAULT);
    for read in (0..20).rev() {
        bench.read(read * u64::from(READ), READ);
    }
    assert_eq!(bench.layer.take_read_ahead_bytes().read, 0);
    let mut probing = Bench::new(VolumeLimits::DEFAULT);
    scan(&mut probing, 20);
    assert_eq!(probing.layer.take_read_ahead_bytes().read, 0);
}

#[test]
fn briefly_empty_deep_queue_triggers_no_read_ahead() {
    const LONG: u32 = 1 << 20;
    let mut bench = attached(VolumeLimits::DEFAULT);
    let at = |read: u64| read * u64::from(LONG);
    for read in 0..2 {
        bench.submit(
            read,
            VolumeOp::Read {
                offset: at(read),
                length: LONG,
            },
        );
    }
    bench.run(&[]);
    let last = 1 + AHEAD_PAUSE_FACTOR;
    for read in 2..last {
        bench.read(at(read), LONG);
    }
    assert_eq!(bench.layer.take_read_ahead_bytes().read, 0);
    bench.read(at(last), LONG);
    assert_eq!(
        bench.layer.take_read_ahead_bytes().read,
        at(1),
        "the queue has stayed short"
    );
}

#[test]
fn write_is_visible_through_completed_or_pending_read_ahead() {
    for is_under_way in [false, true] {
        let mut bench = attached(VolumeLimits::DEFAULT);
        let next = scan(&mut bench, 2);
        begin_read(&mut bench, next);
        assert_eq!(count(&bench, is_ahead), 2);
        bench.end_some(if is_under_way { 0 } else { 3 });
        bench.submit(2, write(next + u64::from(READ), 7));
        assert_eq!(bench.read(next + u64::from(READ), READ)[0], 7);
    }
}

#[test]
fn new_attachment_discards_read_ahead_data() {
    let mut bench = attached(VolumeLimits::DEFAULT);
    let next = scan(&mut bench, 8);
    begin_read(&mut bench, next);
    bench.blocks.started.clear();
    bench.layer.repeat();
    let theirs = Bytes::from(vec![7; BLOCK_BYTES]);
    bench.blocks.held.insert(next / BLOCK_BYTES as u64, Some(theirs));
    bench.layer.attached();
    bench.poll();
    bench.run(&[]);
    assert!(matches!(&bench.replies[&OpId(1)], Ok(VolumeReply::Read(bytes)) if bytes[0][0] == 7));
    assert!(bench.layer.is_idle() && bench.layer.range_lock.is_empty());
}

#[test]
fn read_is_issued_directly_when_its_read_ahead_fails() {
    for result in [Ok(Outcome::Skipped), Err(OpError::Damaged)] {
        let mut bench = attached(VolumeLimits::DEFAULT);
        let next = scan(&mut bench, 2);
        bench.submit(
            2,
            VolumeOp::Read {
                offset: next,
                length: READ,
            },
        );
        bench.end_some(1);
        begin_read(&mut bench, next + u64::from(READ));
        assert_eq!(count(&bench, is_read), 0, "it waits for its window");
        for (token, _) in std::mem::take(&mut bench.blocks.started) {
            bench.layer.done(token, result.clone());
        }
        bench.poll();
        bench.run(&[]);
        assert!(bench.replies[&OpId(1)].is_ok());
    }
}

#[test]
fn read_ahead_buffers_survive_a_small_unrelated_read_and_expire_when_idle() {
    let mut bench = attached(VolumeLimits::DEFAULT);
    let next = scan(&mut bench, 8);
    bench.read(CHUNK_BYTES, 4096);
    bench.layer.age_buffers();
    assert!(bench.layer.has_buffers());
    bench.layer.age_buffers();
    assert!(!bench.layer.has_buffers());
    begin_read(&mut bench, next);
    assert_eq!((count(&bench, is_read), count(&bench, is_ahead)), (1, 0));
}

proptest! {
    #[test]
    fn read_ahead_returns_data_of_all_earlier_operations(
        ops in prop::collection::vec((0u8..12, 0usize..64 << 10, 1usize..10_000, 0usize..3), 1..80),
        order in prop::collection::vec(0usize..16, 1..8),
    ) {
        const BYTES: usize = (96 << 10) - 512;
        let base = CHUNK_BYTES - (32 << 10);
        let ahead = ReadAheadLimits {
            window_bytes: 8 << 10,
            bytes_max: 128 << 10,
            ending_bytes: 8 << 10,
            timeout: Duration::ZERO,
        };
        let mut bench = attached(VolumeLimits { ahead, ..VolumeLimits::DEFAULT });
        bench.layer.shrink(base + BYTES as u64);
        let mut model = vec![0u8; BYTES];
        let mut expected = BTreeMap::new();
        let mut next = 0;
        for ((kind, at, length, ending), op) in ops.into_iter().zip(0..) {
            let at = if kind < 3 { at } else { next };
            let offset = base + at as u64;
            let length = length.min(BYTES - at);
            let request = match kind {
                0 => VolumeOp::Discard { offset, length: length as u64 },
                1 => VolumeOp::Write { offset, data: vec![op as u8; length].into() },
                _ => VolumeOp::Read { offset, length: length as u32 },
            };
            match kind {
                0 | 1 => model[at..at + length].fill(kind * op as u8),
                _ => drop(expected.insert(OpId(op), model[at..at + length].to_vec())),
            }
            if kind >= 3 {
                next = (at + length) % BYTES;
            }
            bench.submit(op, request);
            prop_assert!(count(&bench, is_ahead) <= WINDOWS_READING_MAX);
            bench.end_some(ending * ending);
            if kind == 11 && ending == 0 {
                bench.blocks.started.clear();
                bench.layer.repeat();
                bench.layer.attached();
                bench.poll();
            }
        }
        bench.run(&order);
        prop_assert!(bench.layer.is_idle() && bench.layer.range_lock.is_empty());
        for (op, bytes) in expected {
            prop_assert!(matches!(&bench.replies[&op], Ok(VolumeReply::Read(got)) if got.concat() == bytes), "{op:?}");
        }
    }
}
