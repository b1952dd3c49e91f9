//! Devices that are full, large, or files.

use std::collections::BTreeSet;

use cairn_proto::disk::DiskOp;
use cairn_proto::ids::{Epoch, Version};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::message::WritePurpose;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, StoreRequest, WriteContent};
use crate::store::limits::MAP_PAGE_BLOCKS;
use crate::store::{Inner, StoreLimits, StoreState};

/// Writes from a block on until the device is full; returns the first block that did not fit.
pub(super) fn fill(rig: &mut Rig, from: u32, seq: u64) -> u32 {
    for block in from.. {
        match rig.write(block / 16384, block % 16384, 1, seq) {
            StoreReply::Durable { .. } => {}
            StoreReply::Failed(StoreError::NoSpace) => return block,
            other => panic!("{other:?}"),
        }
    }
    unreachable!("the device is finite")
}

#[test]
fn full_device_serves_reads_and_overwrites_and_regains_space_after_a_discard() {
    let limits = StoreLimits {
        overwrite_reserve_blocks: 64,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(600, limits, 1);
    rig.create();
    let blocks = fill(&mut rig, 0, 1);
    assert!(blocks > 300, "{blocks} of 600 blocks were usable");
    for round in 0..300u64 {
        let block = (round * 7 % u64::from(blocks)) as u32;
        let reply = rig.write(0, block, 1, 2 + round);
        assert!(
            matches!(reply, StoreReply::Durable { .. }),
            "overwrite {round}: {reply:?}"
        );
    }
    // What checkpoints need differs from time to time, and with it how much data fits; not by much.
    let more = fill(&mut rig, blocks, 999);
    assert!(more < blocks + 64, "{blocks} blocks fitted, then {more}");
    assert!(matches!(rig.read(0, 0, 256), StoreReply::Read { .. }));
    rig = rig.reopen(true);
    rig.settle();
    let blocks = fill(&mut rig, more, 999);
    assert!(blocks < more + 64, "{more} blocks fitted, then {blocks}");
    let reply = rig.call(hole_request(0, 0, 100, 1000, WriteContent::Discard));
    assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    assert_eq!(rig.store.space().data, u64::from(blocks) - 100);
    for block in 0..80 {
        let reply = rig.write(0, blocks + 1 + block, 1, 1001);
        assert!(
            matches!(reply, StoreReply::Durable { .. }),
            "write {block} after the discard: {reply:?}"
        );
    }
    rig.store.check_invariants();
}

/// A holder dies while a write is under way that the device has refused and another member has taken: until both are
/// equal nobody is served.
#[test]
fn full_device_accepts_repair_copies_and_then_overwrites() {
    let limits = StoreLimits {
        overwrite_reserve_blocks: 64,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(600, limits, 1);
    rig.create();
    let blocks = fill(&mut rig, 0, 1);
    let copies = (0..64).take_while(|i| {
        let reply = rig.call(copy_request(1, *i, 1, 2));
        matches!(reply, StoreReply::Durable { .. })
    });
    let copies = copies.count();
    assert!((16..=48).contains(&copies), "{copies} copies");
    for round in 0..200 {
        let reply = rig.write(0, round * 7 % blocks, 1, 3 + u64::from(round));
        assert!(
            matches!(reply, StoreReply::Durable { .. }),
            "overwrite {round}: {reply:?}"
        );
    }
    rig.store.check_invariants();
}

#[test]
fn headroom_is_reserved_for_repair_copies_and_overwrites() {
    use crate::host::ReplicaStore;

    let limits = StoreLimits {
        overwrite_reserve_blocks: 64,
        headroom_percent: 20,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(2000, limits, 1);
    rig.create();
    let percent = |rig: &Rig| rig.store.used_blocks() * 100 / rig.store.capacity_blocks();
    let blocks = fill(&mut rig, 0, 1);
    assert!((80..=84).contains(&percent(&rig)), "{}", percent(&rig));
    for block in 0..300 {
        assert!(matches!(
            rig.call(copy_request(1, block, 1, 2)),
            StoreReply::Durable { .. }
        ));
        assert!(matches!(rig.write(0, block, 1, 3), StoreReply::Durable { .. }));
    }
    assert_eq!(fill(&mut rig, blocks, 4), blocks);
    rig.store.check_invariants();
}

/// What overwrites free can't be used before reads that were sent earlier have ended.
#[test]
fn overwrites_of_a_full_device_wait_for_a_slow_read_and_do_not_fail() {
    let limits = StoreLimits {
        overwrite_reserve_blocks: 64,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(600, limits, 1);
    rig.create();
    let blocks = fill(&mut rig, 0, 1);
    rig.submit(read_request(0, 0, 1));
    let slow = rig.device.in_flight().map(token).next().expect("it is being read");
    let first = rig.next_ticket + 1;
    for i in 0..200 {
        rig.submit(write_request(0, i * 7 % blocks, 1, 2 + u64::from(i)));
        while rig.step_among(|op| token(op) != slow, |_| None) {}
    }
    assert!(!rig.replies.contains_key(&rig.next_ticket), "it waits");
    rig.settle();
    for ticket in first..=rig.next_ticket {
        let reply = &rig.replies[&ticket];
        assert!(matches!(reply, StoreReply::Durable { .. }), "{ticket}: {reply:?}");
    }
    rig.store.check_invariants();
}

/// A device that is full of data, and then of discards: each makes an index page of a hole, in a chunk of its own.
/// Returns how many blocks of the first chunk hold data.
fn full_of_discards() -> (Rig, u32) {
    let limits = StoreLimits {
        overwrite_reserve_blocks: 64,
        reclaim_pages_max: 64,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(1024, limits, 1);
    rig.create();
    let blocks = fill(&mut rig, 0, 1);
    let discards = (1..1000).take_while(|chunk| {
        let reply = rig.call(hole_request(*chunk, 1, 1, 1, WriteContent::Discard));
        matches!(reply, StoreReply::Durable { .. })
    });
    let discards = discards.count();
    assert!((16..100).contains(&discards), "{discards} discards");
    (rig, blocks)
}

#[test]
fn discards_on_a_full_device_leave_space_to_overwrite() {
    let (mut rig, blocks) = full_of_discards();
    for round in 0..200 {
        let reply = rig.write(0, round * 7 % blocks, 1, 2 + u64::from(round));
        assert!(
            matches!(reply, StoreReply::Durable { .. }),
            "overwrite {round}: {reply:?}"
        );
    }
    rig.store.check_invariants();
}

#[test]
fn a_replica_of_many_sparse_chunks_can_be_dropped_on_a_full_device() {
    let (mut rig, _) = full_of_discards();
    let reply = rig.call(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
    assert_eq!(rig.store.reclaiming().count(), 0);
    assert_eq!(rig.store.space().data, 0);
    rig.store.check_invariants();
}

/// A device of many GiB on which about so many blocks are free, two by two all over it. The others are taken by nobody,
/// so that it need not be filled.
fn nearly_full(blocks: u64, left: usize, limits: StoreLimits) -> Rig {
    let mut rig = Rig::new(blocks, limits, 1);
    let Inner::Running(engine) = &mut rig.store.inner else {
        panic!("it is open")
    };
    engine.cx.space.page_in_all();
    let allocator = &mut engine.cx.space.allocator;
    let mut runs = Vec::new();
    while let Some(run) = allocator.allocate_run(1024) {
        runs.push(run);
    }
    runs.retain(|run| run.count > 1);
    for run in runs.iter().step_by(runs.len() * 2 / left) {
        allocator.release(run.place);
        allocator.release(run.place + 1);
    }
    rig
}

#[test]
fn a_full_device_is_overwritten_while_a_checkpoint_is_written() {
    let limits = StoreLimits {
        run_blocks: 16,
        checkpoint_log_pages: 16,
        overwrite_reserve_blocks: 256,
        ..StoreLimits::default()
    };
    // A quarter of what is left is the slack of the map.
    let mut rig = nearly_full(128 * MAP_PAGE_BLOCKS, 8192, limits);
    rig.create();
    let place = |page: u32| (page / 60, page % 60 * 256);
    let pages = (0..).take_while(|page| {
        let (chunk, block) = place(*page);
        matches!(rig.write(chunk, block, 1, 1), StoreReply::Durable { .. })
    });
    let pages = pages.count() as u32;
    assert!(pages > 800, "{pages} blocks fitted");
    // Checkpoints of next to nothing: they leave nothing that the next one gives back.
    for seq in 2..50 {
        rig.write(0, 0, 1, seq);
    }
    let before = rig.store.counters();
    let first = rig.next_ticket;
    for page in 0..pages {
        let (chunk, block) = place(page);
        rig.submit(write_request(chunk, block, 1, 100));
        while rig.next_ticket - first > rig.replies.len() as u64 + 64 {
            assert!(rig.step(), "it goes on");
        }
    }
    rig.settle();
    let after = rig.store.counters();
    assert!(after.checkpoints > before.checkpoints + 2);
    assert_eq!(after.no_space - before.no_space, 0, "of {pages} overwrites");
    rig.store.check_invariants();
}

#[test]
fn trimming_a_fresh_tebibyte_takes_no_space_and_little_memory() {
    let mut rig = Rig::new(8192, StoreLimits::default(), 1);
    rig.create();
    let free = rig.store.space().free;
    for chunk in 0..16384 {
        rig.submit(hole_request(chunk, 0, 16384, 1, WriteContent::Discard));
        if chunk % 512 == 511 {
            rig.settle();
        }
    }
    rig.settle();
    assert_eq!(rig.replies.len(), 16384);
    assert!(
        rig.replies
            .values()
            .all(|reply| matches!(reply, StoreReply::Durable { .. }))
    );
    assert_eq!(rig.store.counters().index_pages_resident, 0);
    let used = free - rig.store.space().free;
    assert!(used < 1000, "{used} blocks of log and directory");
    let mut rig = rig.reopen(true);
    rig.settle();
    assert_eq!(rig.store.state(), StoreState::Open);
}

#[test]
fn index_pages_are_evicted_and_reloaded() {
    let limits = StoreLimits {
        index_memory_max: 4 << 10,
        ..page_by_page()
    };
    let mut rig = Rig::new(4096, limits, 1);
    rig.create();
    for page in 0..40 {
        rig.write(page % 2, page / 2 * 256, 1, u64::from(page) + 1);
    }
    for page in 0..40 {
        let StoreReply::Read { bytes, .. } = rig.read(page % 2, page / 2 * 256, 1) else {
            panic!("{page}")
        };
        assert_eq!(
            bytes.concat(),
            contents(range(page % 2, page / 2 * 256, 1), version(u64::from(page) + 1))
        );
    }
    let counters = rig.store.counters();
    assert!(
        counters.index_evictions > 20 && counters.index_loads > 20,
        "{counters:?}"
    );
    // More pages than may stay in memory, wanted by one request.
    let reply = rig.call(hole_request(0, 0, 16384, 99, WriteContent::Zero));
    assert!(matches!(reply, StoreReply::Durable { .. }));
    assert_eq!(rig.store.space().data, 20);
    rig.store.check_invariants();
}

#[test]
fn prezeroing_runs_and_never_overwrites_data() {
    let limits = StoreLimits {
        zero_ahead: true,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(1024, limits, 1);
    rig.create();
    for block in 0..200 {
        rig.submit(write_request(0, block, 1, 1));
        rig.step();
    }
    rig.settle();
    for reopened in [false, true] {
        if reopened {
            rig = rig.reopen(true);
            rig.settle();
        }
        let StoreReply::Read { bytes, .. } = rig.read(0, 0, 200) else {
            panic!("it can be read")
        };
        assert_eq!(bytes.concat(), contents(range(0, 0, 200), version(1)));
    }
    let counters = rig.store.counters();
    assert!(counters.zeroed_ahead > 0, "{counters:?}");
    rig.store.check_invariants();
}

/// Zeroes take blocks while they are written. On a full device these may be the last ones.
#[test]
fn prezeroing_spares_blocks_needed_by_log_and_next_checkpoint() {
    for count in 32..96 {
        let limits = StoreLimits {
            zero_ahead: true,
            zero_ahead_blocks: 32,
            overwrite_reserve_blocks: 0,
            ..StoreLimits::tiny()
        };
        let mut rig = Rig::new(2048, limits, 1);
        rig.create();
        // Large writes take space before zeroes are written there.
        for block in (0..2048).step_by(count as usize) {
            rig.submit(write_request(0, block, count, 1));
        }
        let mut is_written = false;
        while rig.step() {
            let engine = rig.store.engine().expect("it is open");
            let begins = engine.cx.space.being_zeroed() > 0 && !std::mem::replace(&mut is_written, true);
            is_written = engine.cx.space.being_zeroed() > 0;
            let free = engine.cx.space.free();
            let reserve = engine.reserve();
            assert!(
                !begins || free >= reserve,
                "{count} at a time: {free} blocks are left of {reserve}"
            );
        }
        rig.store.check_invariants();
    }
}

/// What is free is certain only when recovery has ended: until then the next start may choose the other checkpoint.
#[test]
fn no_prezeroing_before_device_is_open() {
    let limits = StoreLimits {
        zero_ahead: true,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(4096, limits.clone(), 1);
    rig.create();
    for block in 0..100 {
        rig.write(0, block, 1, 1);
    }
    let mut rig = rig.reopen(true);
    let is_zeroed = |op: &DiskOp| match op {
        DiskOp::Write { buffers, .. } => {
            let bytes: usize = buffers.iter().map(|buffer| buffer.len()).sum();
            bytes == limits.zero_ahead_blocks as usize * BLOCK_BYTES
                && buffers.iter().all(|buffer| buffer.iter().all(|byte| *byte == 0))
        }
        _ => false,
    };
    while rig.store.state() != StoreState::Open {
        assert!(!rig.device.in_flight().any(&is_zeroed), "{:?}", rig.store.state());
        assert!(rig.step());
    }
    rig.settle();
    assert!(rig.store.counters().zeroed_ahead > 0);
}

#[test]
fn small_writes_land_on_previously_written_blocks() {
    let limits = StoreLimits {
        zero_ahead: true,
        ..StoreLimits::default()
    };
    let runs = u64::from(limits.run_blocks);
    let mut rig = Rig::new(runs * 16, limits.clone(), 1);
    rig.create();
    let mut written = BTreeSet::new();
    let mut first_writes = 0;
    // Zeroed while the replica was made, before anybody looks here.
    let zeroed = rig.store.counters().zeroed_ahead + 2 * runs + 64;
    // Each write takes two blocks, its record's page and its data: in all as many as eight runs.
    for i in 0..runs * 4 {
        rig.submit(write_request(0, (i % 4096) as u32, 1, i + 1));
        loop {
            for op in rig.device.in_flight() {
                let DiskOp::Write { at, buffers, .. } = op else {
                    continue;
                };
                let blocks = buffers.iter().map(|buffer| buffer.len() / BLOCK_BYTES).sum::<usize>() as u64;
                let is_zero = buffers.iter().all(|buffer| buffer.iter().all(|byte| *byte == 0));
                assert!(
                    !is_zero || blocks == u64::from(limits.zero_ahead_blocks) || at.0 < zeroed,
                    "{blocks} zeroes"
                );
                for block in (at.0..at.0 + blocks).filter(|block| *block > zeroed) {
                    first_writes += u64::from(written.insert(block) && !is_zero);
                }
            }
            if !rig.step() {
                break;
            }
        }
    }
    assert!(written.len() as u64 > 2 * runs);
    assert_eq!(
        first_writes, 0,
        "blocks that were not zeroed before something was written there"
    );
    rig.store.check_invariants();
}

#[test]
fn a_small_write_is_one_durable_device_write_of_two_blocks() {
    let mut rig = Rig::new(4096, StoreLimits::default(), 1);
    rig.create();
    rig.write(0, 0, 1, 1);
    let before = rig.store.counters();
    rig.submit(write_request(0, 9, 1, 2));
    let writes: Vec<(usize, bool)> = rig.device.in_flight().map(written).collect();
    assert_eq!(writes, [(2 * BLOCK_BYTES, true)]);
    rig.settle();
    let after = rig.store.counters();
    assert_eq!(after.device_writes - before.device_writes, 1);
    assert_eq!(after.device_flushes, before.device_flushes);
    // What waits meanwhile shares the next batch.
    for block in 0..65 {
        rig.submit(write_request(1, block * 2, 1, 3));
    }
    rig.settle();
    assert_eq!(rig.store.counters().batches - after.batches, 2);
}

fn written(op: &DiskOp) -> (usize, bool) {
    match op {
        DiskOp::Write { buffers, durable, .. } => (buffers.iter().map(|buffer| buffer.len()).sum(), *durable),
        other => panic!("{other:?}"),
    }
}

#[test]
fn jobs_and_flattening_leave_their_margin_to_guests() {
    let of_job = |chunk, block, seq| {
        let mut request = write_request(chunk, block, 4, seq);
        if let StoreRequest::Write { purpose, .. } = &mut request {
            *purpose = WritePurpose::Job;
        }
        request
    };
    let of_origin = |block| {
        let mut request = copy_request(0, block, 4, 1);
        if let StoreRequest::Copy { blocks, .. } = &mut request {
            blocks.iter_mut().for_each(|it| it.version = Version::OF_ORIGIN);
        }
        request
    };
    let percent = |rig: &Rig| rig.store.space().used() * 100 / rig.store.space().usable();
    let is_durable = |reply: StoreReply| matches!(reply, StoreReply::Durable { .. });
    for is_flattening in [false, true] {
        let limits = StoreLimits {
            overwrite_reserve_blocks: 64,
            headroom_percent: 10,
            job_margin_percent: 20,
            ..StoreLimits::tiny()
        };
        let mut rig = Rig::new(2000, limits, 1);
        rig.create();
        let request = |block| {
            if is_flattening {
                of_origin(block)
            } else {
                of_job(0, block, 1)
            }
        };
        let end = (0..2000)
            .step_by(4)
            .find(|block| !is_durable(rig.call(request(*block))));
        assert!((64..=70).contains(&percent(&rig)), "{}", percent(&rig));

        fill(&mut rig, end.unwrap(), 1);
        assert!(percent(&rig) >= 89, "{}", percent(&rig));
        assert!(is_durable(rig.call(of_job(0, 0, 2))), "an overwrite needs no space");
        assert!(is_durable(rig.call(copy_request(1, 0, 4, 2))), "a repair is no job");
        rig.store.check_invariants();
    }
}

#[test]
fn log_that_awaits_checkpoints_is_not_reported_as_used() {
    let limits = StoreLimits {
        checkpoint_log_pages: 4096,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(2000, limits, 1);
    rig.create();
    let empty = rig.store.space().used();
    for seq in 1..=300 {
        assert!(matches!(rig.write(0, 0, 1, seq), StoreReply::Durable { .. }));
    }
    rig.call(hole_request(0, 0, 1, 301, WriteContent::Discard));
    let space = rig.store.space();
    assert!(
        space.capacity - space.free > 200,
        "the log is still allocated: {space:?}"
    );
    assert!(space.used() <= empty + 8, "{space:?}");
}
