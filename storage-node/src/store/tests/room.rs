//! Files: what of them their file system has room for.

use cairn_proto::disk::{DeviceBlock, DiskGeometry, DiskOp};
use cairn_proto::limits::BLOCK_BYTES;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, StoreRequest, WriteContent};
use crate::store::{Inner, OpenError, StoreLimits, StoreState};
use crate::testing::{Fault, Prng};

const ENOSPC: i32 = 28;
const BLOCKS: u64 = 8192;

fn limits() -> StoreLimits {
    StoreLimits {
        preallocates: true,
        zero_ahead: true,
        overwrite_reserve_blocks: 64,
        ..StoreLimits::tiny()
    }
}

/// On a file system that has room for so many blocks of it.
fn file(room: u64) -> Rig {
    let mut rig = Rig::new(BLOCKS, limits(), 1);
    rig.room = room;
    rig.create();
    rig
}

/// Completes one operation. What is written where there is no room fails.
fn step(rig: &mut Rig) -> bool {
    let room = rig.room;
    let refused = |op: &DiskOp| match op {
        DiskOp::Write { at, buffers, .. } => {
            let blocks = buffers.iter().map(|buffer| buffer.len() / BLOCK_BYTES).sum::<usize>() as u64;
            (at.0 + blocks > room).then_some(Fault::Error(ENOSPC))
        }
        _ => None,
    };
    rig.step_with(refused)
}

fn settle(rig: &mut Rig) {
    while step(rig) {}
}

fn call(rig: &mut Rig, request: StoreRequest) -> StoreReply {
    let ticket = rig.submit(request);
    settle(rig);
    rig.replies.remove(&ticket).expect("an idle store has answered")
}

/// Writes so many blocks at a time until the device is full; returns the first one that did not fit.
fn fill(rig: &mut Rig, from: u32, at_a_time: u32) -> u32 {
    for block in (from..).step_by(at_a_time as usize) {
        match call(rig, write_request(0, block, at_a_time, 1)) {
            StoreReply::Durable { .. } => {}
            StoreReply::Failed(StoreError::NoSpace) => return block,
            other => panic!("block {block}: {other:?}"),
        }
    }
    unreachable!("the device is finite")
}

fn overwrite(rig: &mut Rig, blocks: u32, seq: u64) {
    overwrite_some(rig, blocks, seq, 200);
}

fn overwrite_some(rig: &mut Rig, blocks: u32, seq: u64, count: u32) {
    for round in 0..count {
        let reply = call(rig, write_request(0, round * 7 % blocks, 1, seq + u64::from(round)));
        assert!(
            matches!(reply, StoreReply::Durable { .. }),
            "overwrite {round}: {reply:?}"
        );
    }
    assert!(matches!(call(rig, read_request(0, 0, 256)), StoreReply::Read { .. }));
}

#[test]
fn file_on_full_file_system_acts_as_full_device_not_failed_one() {
    for at_a_time in [1, 40, 256] {
        let mut rig = file(1500);
        let blocks = fill(&mut rig, 0, at_a_time);
        assert!(blocks > 900, "{blocks} of 1500 blocks were usable");
        overwrite(&mut rig, blocks, 100);

        rig = rig.reopen(true);
        settle(&mut rig);
        assert_eq!(rig.store.state(), StoreState::Open);
        overwrite(&mut rig, blocks, 1000);
        let more = fill(&mut rig, blocks, 1);
        assert!(more < blocks + 300, "{blocks} blocks fitted, then {more}");
        let discard = hole_request(0, 0, 500, 2000, WriteContent::Discard);
        assert!(matches!(call(&mut rig, discard), StoreReply::Durable { .. }));
        let after = fill(&mut rig, more + 1, 1);
        assert!(after > more + 300, "discards give space back");
        rig.store.check_invariants();

        rig.room = 4000;
        rig.now += crate::store::limits::ROOM_PAUSE;
        let last = fill(&mut rig, after + 1, at_a_time);
        assert!(last > after + 2000, "there is room again");
        rig.store.check_invariants();
    }
}

/// What the log takes ahead may end where the room does: an opening must not take more.
#[test]
fn full_file_opens_within_its_existing_space() {
    for room in 600..612 {
        for run_blocks in [16, 64] {
            let mut rig = Rig::new(BLOCKS, StoreLimits { run_blocks, ..limits() }, room);
            rig.room = room;
            rig.create();
            let blocks = fill(&mut rig, 0, 1 + (room % 4) as u32 * 20);
            for round in 1..3 {
                rig = rig.reopen(round % 2 == 0);
                settle(&mut rig);
                assert_eq!(rig.store.state(), StoreState::Open, "room for {room} blocks");
                overwrite(&mut rig, blocks, round * 1000);
                rig.store.check_invariants();
            }
        }
    }
}

#[test]
fn a_full_file_is_opened_after_a_power_cut_at_any_operation() {
    for room in 600..602 {
        let mut rig = file(room);
        let blocks = fill(&mut rig, 0, 1 + (room % 4) as u32 * 20);
        for seq in 100..115 {
            let first = seq as u32 * 7 % (blocks - 20);
            let count = 1 + seq as u32 % 20;
            rig.submit(write_request(0, first, count, seq));
            loop {
                let mut device = rig.device.clone();
                device.power_cut(&mut Prng::new(seq));
                let mut other = Rig::opening(device, limits(), seq);
                other.room = room;
                settle(&mut other);
                assert_eq!(
                    other.store.state(),
                    StoreState::Open,
                    "room for {room} blocks, write {seq}"
                );
                overwrite_some(&mut other, blocks, 1000, 10);
                if !step(&mut rig) {
                    break;
                }
            }
        }
    }
}

#[test]
fn backing_file_used_up_to_its_last_block_can_be_reopened() {
    let mut rig = Rig::new(1024, limits(), 1);
    rig.create();
    let blocks = fill(&mut rig, 0, 40);
    let is_used = |rig: &Rig| rig.store.engine().expect("it is open").cx.space.marked().get(1022);
    let mut seq = 1;
    while !is_used(&rig) {
        seq += 1;
        assert!(seq < 10_000, "nothing stands in the last block");
        // The last long run is spared for a long write.
        let count = if seq % 2 == 0 { 24 } else { 1 };
        call(&mut rig, write_request(0, seq as u32 * 7 % (blocks - 24), count, seq));
    }
    let mut rig = rig.reopen(true);
    settle(&mut rig);
    assert_eq!(rig.store.state(), StoreState::Open);
    overwrite(&mut rig, blocks, seq + 1);
}

#[test]
fn device_without_log_space_opens_once_space_is_available() {
    let geometry = DiskGeometry {
        blocks: BLOCKS,
        volatile_cache: true,
    };
    let mut rig = Rig::opening(formatted(geometry), limits(), 1);
    rig.room = 20;
    settle(&mut rig);
    let StoreState::Refused(error @ OpenError::Device { .. }) = rig.store.state() else {
        panic!("{:?}", rig.store.state())
    };
    assert!(error.to_string().contains("28"), "{error}");
    let mut rig = rig.reopen(false);
    rig.room = 500;
    settle(&mut rig);
    assert_eq!(rig.store.state(), StoreState::Open);
}

#[test]
fn file_grows_with_usage_not_with_each_start() {
    // Few writes are enough for a checkpoint that knows of the zeroes.
    let limits = StoreLimits {
        checkpoint_log_pages: 2,
        ..limits()
    };
    let ahead = u64::from(limits.zero_ahead_blocks * limits.zero_ahead_runs);
    let mut rig = Rig::new(BLOCKS, limits, 1);
    rig.create();
    for seq in 1..40 {
        rig.write(0, 0, 1, seq);
        if seq % 4 == 0 {
            rig = rig.reopen(true);
            rig.settle();
        }
    }
    let is_used = |block: &u64| rig.device.peek(DeviceBlock(*block)).iter().any(|byte| *byte != 0);
    let used_end = (0..BLOCKS - 1).rev().find(is_used).expect("it has a superblock") + 1;
    let Inner::Running(engine) = &rig.store.inner else {
        panic!("it is open")
    };
    let written = engine.cx.space.allocator.frontier;
    assert!(
        written <= used_end + ahead,
        "{written} blocks were written, {used_end} used"
    );
}
