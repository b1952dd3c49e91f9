//! The index beside its memory: leaves that come and go, checkpoints in small steps, long discards.

use cairn_proto::block::{ApplyMode, BlockState, Content};
use cairn_proto::disk::{DeviceBlock, DiskOp};
use cairn_proto::ids::{ChunkIndex, Epoch, Generation, Layer, Version};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::BlockRange;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, StoreRequest, WriteContent};
use crate::store::index::chunk::ChunkKey;
use crate::store::index::leaf::LeafState;
use crate::store::io::Purpose;
use crate::store::{StoreLimits, StoreState};

/// Blocks of a tebibyte.
const TEBIBYTE: u64 = 1 << 28;
/// Chunks of a tebibyte.
const CHUNKS: u32 = 1 << 14;

#[test]
fn trimming_a_tebibyte_volume_keeps_index_memory_bounded() {
    let limits = StoreLimits {
        index_memory_max: 256 << 10,
        ..StoreLimits::default()
    };
    let mut rig = Rig::new(TEBIBYTE, limits.clone(), 1);
    rig.create();
    let free = rig.store.space().free;
    let mut memory = 0;
    let mut dirty = 0;
    for (seq, step) in [(1, 1), (2, 16)] {
        for chunk in (0..CHUNKS).step_by(step) {
            rig.submit(hole_request(chunk, 0, 16384, seq, WriteContent::Discard));
            if chunk % 512 >= 512 - step as u32 {
                rig.settle();
                let counters = rig.store.counters();
                memory = memory.max(counters.index_bytes_resident);
                dirty = dirty.max(counters.leaves_dirty);
            }
        }
    }
    assert!(
        rig.replies
            .values()
            .all(|reply| matches!(reply, StoreReply::Durable { .. }))
    );
    let counters = rig.store.counters();
    assert_eq!(counters.index_pages_resident, 0, "no block is listed one by one");
    let most = 2 * limits.index_memory_max as u64;
    assert!(memory < most, "{memory} bytes of index in memory");
    assert!(dirty < 40, "{dirty} leaves were changed at a time");
    // A chunk takes 56 bytes of a leaf.
    assert!((224..280).contains(&counters.leaves), "{} leaves", counters.leaves);
    assert!(counters.leaf_evictions > 100, "{counters:?}");
    let used = free - rig.store.space().free;
    assert!(used < 2000, "{used} blocks of log and directory");
    let mut rig = rig.reopen(true);
    rig.settle();
    assert_eq!(rig.store.state(), StoreState::Open);
    for (chunk, seq) in [(CHUNKS - 16, 2), (CHUNKS - 1, 1)] {
        let StoreReply::Read { blocks, .. } = rig.read(chunk, 0, 1) else {
            panic!("it can be read")
        };
        assert_eq!(blocks[0].version, version(seq));
    }
}

/// Blocks that an operation writes.
fn written(op: &DiskOp) -> u64 {
    match op {
        DiskOp::Write { buffers, .. } => buffers.iter().map(|buffer| (buffer.len() / BLOCK_BYTES) as u64).sum(),
        _ => 0,
    }
}

#[test]
fn a_checkpoint_is_written_a_few_blocks_at_a_time_while_batches_go_on() {
    let limits = StoreLimits {
        checkpoint_dirty_pages: 1000,
        block_pages_max: 1,
        checkpoint_step_blocks: 8,
        checkpoint_writes_in_flight: 2,
        ..StoreLimits::default()
    };
    let mut rig = Rig::new(16384, limits, 1);
    rig.create();
    let place = |page: u32| (page / 60, page % 60 * 256);
    for page in 0..1000 {
        let (chunk, block) = place(page);
        rig.submit(write_request(chunk, block, 1, 1));
        if page % 100 == 99 && page < 999 {
            rig.settle();
        }
    }
    let before = rig.store.counters();
    // The checkpoint begins with the batch that makes the last page dirty; each event sends a step and a batch at most.
    let mut events = 0u64;
    let mut late = 0u64;
    let mut known = 0u64;
    let mut in_flight = 0;
    while rig.store.counters().checkpoints == before.checkpoints {
        if events % 16 == 5 && late < 1000 {
            let (chunk, block) = place(late as u32);
            rig.submit(write_request(chunk, block + 1, 1, 2));
            late += 7;
        }
        let before: u64 = rig.device.in_flight().map(written).sum();
        assert!(rig.step(), "it goes on by itself");
        let after: u64 = rig.device.in_flight().map(written).sum();
        known = known.max(after.saturating_sub(before));
        in_flight = in_flight.max(after);
        events += 1;
    }
    assert!(rig.store.counters().checkpoint_blocks - before.checkpoint_blocks > 1000);
    assert!(events > 1000 / 8, "{events} events");
    assert!(late > 50, "batches went on meanwhile: {late}");
    assert!(known < 130, "an event sent {known} blocks");
    rig.settle();
    rig.store.check_invariants();
    let mut rig = rig.reopen(true);
    rig.settle();
    for page in (0..late as u32).step_by(7) {
        let (chunk, block) = place(page);
        let StoreReply::Read { blocks, .. } = rig.read(chunk, block, 2) else {
            panic!("page {page}")
        };
        assert_eq!(
            [blocks[0].version, blocks[1].version],
            [version(1), version(2)],
            "page {page}"
        );
    }
}

/// A device with several leaves, all of them on the device.
fn leaves() -> Rig {
    let limits = StoreLimits {
        index_memory_max: 1 << 10,
        leaf_bytes_max: 120,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(2048, limits, 1);
    rig.create();
    for chunk in 0..12 {
        rig.write(chunk, 0, 2, u64::from(chunk) + 1);
    }
    for block in 0..40 {
        rig.write(99, block, 1, 100);
    }
    rig.settle();
    assert!(rig.store.counters().leaves > 5);
    rig
}

#[test]
fn batch_can_empty_an_index_leaf_and_then_write_to_its_key_range() {
    let mut rig = leaves();
    // Alone in the last leaf: a split leaves the last chunk there.
    let last = 99;
    let next = 100;
    let others: Vec<StoreReply> = (0..12).map(|chunk| rig.read(chunk, 0, 2)).collect();
    rig.submit(write_request(last, 50, 1, 101));
    while rig.store.engine().expect("it is open").log.in_flight().is_none() {
        assert!(rig.step());
    }
    // What comes while a batch is in flight shares the next one.
    let batches = rig.store.counters().batches;
    rig.submit(StoreRequest::CopyHole {
        group: GROUP,
        layer: Layer(0),
        range: BlockRange::full_chunk(ChunkIndex(last)),
        block: BlockState {
            content: Content::Absent,
            version: Version::ZERO,
        },
        apply: ApplyMode::Resync(Generation::new(2).unwrap()),
    });
    rig.submit(write_request(next, 0, 2, 1));
    let is_in_memory = |rig: &Rig, chunk| {
        let index = &rig.store.engine().expect("it is open").cx.index;
        let (from, leaf) = index.leaf_of(ChunkKey {
            group: GROUP,
            chunk: ChunkIndex(chunk),
            layer: Layer(0),
        });
        (from.chunk.0, leaf.state == LeafState::Loaded)
    };
    assert_eq!(is_in_memory(&rig, next), (last, true));
    assert!(
        !is_in_memory(&rig, last - 1).1,
        "the leaf before it is on the device only"
    );
    while rig.store.counters().batches < batches + 2 {
        assert!(rig.step());
    }
    rig.store.check_invariants();
    for reopened in [false, true] {
        if reopened {
            rig = rig.reopen(true);
        }
        rig.settle();
        assert_eq!(rig.store.state(), StoreState::Open);
        rig.store.check_invariants();
        let StoreReply::Read { blocks, .. } = rig.read(last, 40, 12) else {
            panic!("it can be read")
        };
        assert!(blocks.iter().all(|block| *block == BlockState::ABSENT));
        let StoreReply::Read { bytes, .. } = rig.read(next, 0, 2) else {
            panic!("it can be read")
        };
        assert_eq!(bytes.concat(), contents(range(next, 0, 2), version(1)));
        for (chunk, before) in (0..12).zip(&others) {
            assert_eq!(
                format!("{:?}", rig.read(chunk, 0, 2)),
                format!("{before:?}"),
                "chunk {chunk}"
            );
        }
    }
}

/// The table of the leaves always stays: as large as what the index may take, it would leave nothing to pages.
#[test]
fn device_with_many_leaves_still_caches_pages() {
    let limits = StoreLimits {
        index_memory_max: 40 << 10,
        leaf_bytes_max: 120,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(16384, limits.clone(), 1);
    rig.create();
    for chunk in 0..1000 {
        rig.write(chunk, 0, 1, 1);
    }
    assert!(rig.store.engine().expect("it is open").cx.index.table_memory() > limits.index_memory_max);
    let mut loads = 0;
    for round in 0..6 {
        let before = rig.store.counters().index_loads;
        for chunk in 0..4 {
            assert!(matches!(rig.read(chunk, 0, 1), StoreReply::Read { .. }));
        }
        loads = rig.store.counters().index_loads - before;
        assert!(round > 0 || loads > 0, "they were not in memory");
    }
    assert_eq!(loads, 0, "what is read again and again stays");
}

#[test]
fn index_pages_leave_memory_while_a_batch_is_in_flight() {
    let limits = StoreLimits {
        index_memory_max: 100 << 10,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(4096, limits.clone(), 1);
    rig.create();
    let pages = 200;
    let place = |page: u32| (page / 50, page % 50 * 256);
    for page in 0..pages {
        let (chunk, block) = place(page);
        rig.write(chunk, block, 1, 1);
    }
    // Its page comes first, and is changed when the batch is durable. Nobody uses it for long meanwhile.
    rig.submit(write_request(0, 1, 1, 2));
    let is_read = |op: &DiskOp| matches!(op, DiskOp::Read { .. });
    while rig.step_among(is_read, |_| None) {}
    assert!(rig.store.engine().expect("it is open").log.in_flight().is_some());
    for page in (0..pages).chain(1..pages) {
        let (chunk, block) = place(page);
        let read = rig.submit(read_request(chunk, block, 1));
        while rig.step_among(is_read, |_| None) {}
        assert!(
            matches!(rig.replies.remove(&read), Some(StoreReply::Read { .. })),
            "page {page}"
        );
        let memory = rig.store.counters().index_bytes_resident;
        assert!(
            memory < limits.index_memory_max as u64 * 5 / 4,
            "{memory} bytes of index in memory"
        );
    }
    rig.settle();
    assert!(
        rig.replies
            .values()
            .all(|reply| matches!(reply, StoreReply::Durable { .. }))
    );
    rig.store.check_invariants();
}

#[test]
fn slow_checkpoint_throttles_writes_to_bound_dirty_index_pages() {
    let limits = StoreLimits {
        index_memory_max: 1 << 20,
        checkpoint_dirty_pages: 50,
        checkpoint_log_pages: 1000,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(4096, limits.clone(), 1);
    rig.create();
    let pages = 400;
    for page in 0..pages {
        rig.submit(write_request(page / 50, page % 50 * 256, 1, 1));
    }
    // The device writes batches, and nothing of the checkpoint.
    let mut most = 0;
    loop {
        let engine = rig.store.engine().expect("it is open");
        let is_held = |op: &&DiskOp| engine.cx.io.purpose_of(token(op).0) == Purpose::CheckpointWrite;
        let held: Vec<_> = rig.device.in_flight().filter(is_held).map(token).collect();
        if !rig.step_among(|op| !held.contains(&token(op)), |_| None) {
            break;
        }
        most = most.max(rig.store.counters().index_pages_dirty);
    }
    let one_batch = limits.batch_requests_max as u64;
    // With those of the checkpoint and their leaves they are three times the limit.
    assert!(
        (95 - one_batch..100 + one_batch).contains(&most),
        "{most} pages were changed"
    );
    assert!(rig.replies.len() < pages as usize);
    rig.settle();
    assert_eq!(rig.replies.len(), pages as usize);
    assert!(
        rig.replies
            .values()
            .all(|reply| matches!(reply, StoreReply::Durable { .. }))
    );
    rig.store.check_invariants();
}

/// The leaves on the device, those that older checkpoints had as well.
fn leaf_blocks(rig: &Rig) -> Vec<DeviceBlock> {
    let blocks = (0..rig.device.geometry().blocks).map(DeviceBlock);
    blocks.filter(|at| rig.device.peek(*at)[..8] == *b"CAIRNLEF").collect()
}

#[test]
fn corrupt_leaf_damages_only_its_chunks_until_replica_is_dropped() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    let mut in_all = 0;
    for leaf in leaf_blocks(&leaves()) {
        let mut rig = leaves();
        rig.device.flip_bit(leaf, 200);
        rig = rig.reopen(true);
        let mut damaged = Vec::new();
        for round in 0..3 {
            rig.settle();
            assert_eq!(rig.store.state(), StoreState::Open);
            let mut now = Vec::new();
            for chunk in 0..12 {
                match rig.read(chunk, 0, 2) {
                    StoreReply::Read { bytes, .. } => {
                        let written = version(u64::from(chunk) + 1);
                        assert_eq!(bytes.concat(), contents(range(chunk, 0, 2), written));
                    }
                    StoreReply::Failed(StoreError::IndexDamaged) => {
                        let reply = rig.write(chunk, 5, 1, 999);
                        assert!(matches!(reply, StoreReply::Failed(StoreError::IndexDamaged)));
                        now.push(chunk);
                    }
                    other => panic!("{other:?}"),
                }
            }
            assert!(round == 0 || now == damaged, "it stays known: {now:?}, {damaged:?}");
            assert!(now.len() < 12);
            damaged = now;
            in_all += damaged.len();
            for block in 0..20 {
                // Others go on, through checkpoints too. Perhaps this is the chunk that is lost.
                rig.write(99, 100 + block, 1, 200 + round);
            }
            rig = rig.reopen(true);
        }
        rig.settle();
        rig.call(StoreRequest::DropReplica {
            group: GROUP,
            epoch: Epoch(1),
        });
        rig.create();
        for chunk in 0..12 {
            let reply = rig.write(chunk, 0, 1, 1);
            assert!(matches!(reply, StoreReply::Durable { .. }), "chunk {chunk}: {reply:?}");
        }
        rig.store.check_invariants();
    }
    assert!(in_all > 10, "{in_all} chunks were found damaged");
}
