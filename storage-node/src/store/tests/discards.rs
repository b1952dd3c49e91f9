//! Discards of free space: what is discarded and when, and disks that refuse discards or are slow at them.

use std::time::Duration;

use cairn_proto::disk::{DeviceBlock, DiskError, DiskOp};
use cairn_proto::planted::Planted;

use super::rig::*;
use crate::store::api::{StoreError, StoreReply, WriteContent};
use crate::store::limits::{DISCARD_PAUSE_FACTOR, DISCARD_SLOW, DISCARD_SLOW_COUNT, DISCARD_STALL, DISCARD_SUSPENSION};
use crate::store::{DiscardState, StoreLimits, StoreState};
use crate::testing::Fault;
use crate::testing::store::crash::CrashRun;

const MINUTE: Duration = Duration::from_secs(60);
const EOPNOTSUPP: i32 = 95;
/// Number of blocks that `with_data` writes.
const DATA_BLOCKS: u32 = 4096;

/// Limits with which each write of 256 blocks leaves a long run when it is freed, as in production.
fn limits() -> StoreLimits {
    StoreLimits {
        discards: true,
        ..StoreLimits::default()
    }
}

/// Returns a store with `DATA_BLOCKS` blocks in each of the chunks 0 and 1, and no discard pending.
fn with_data(limits: StoreLimits) -> Rig {
    let mut rig = Rig::new(16 << 10, limits, 1);
    rig.create();
    for chunk in 0..2 {
        for start in (0..DATA_BLOCKS).step_by(256) {
            assert!(matches!(rig.write(chunk, start, 256, 1), StoreReply::Durable { .. }));
        }
    }
    run_for(&mut rig, 3 * MINUTE);
    assert_eq!(rig.store.poll_timeout(), None);
    rig
}

fn free_chunk(rig: &mut Rig, chunk: u32) {
    let reply = rig.call(hole_request(chunk, 0, DATA_BLOCKS, 2, WriteContent::Discard));
    assert!(matches!(reply, StoreReply::Durable { .. }), "{reply:?}");
}

fn run_for(rig: &mut Rig, duration: Duration) {
    let end = rig.now + duration;
    while rig.store.poll_timeout().is_some_and(|at| at <= end) {
        rig.advance_time();
    }
    rig.now = rig.now.max(end);
}

fn is_discard(op: &DiskOp) -> bool {
    matches!(op, DiskOp::Discard { .. })
}

fn settle_except_discards(rig: &mut Rig) {
    while rig.step_among(|op| !is_discard(op), |_| None) {}
}

/// Runs the store until a discard is in flight, and leaves it there.
fn await_discard(rig: &mut Rig) {
    while !rig.device.in_flight().any(is_discard) {
        rig.now = rig.now.max(rig.store.poll_timeout().expect("a discard is pending"));
        rig.store.handle_timeout(rig.now);
        rig.take_actions();
        settle_except_discards(rig);
    }
}

fn complete_discard_after(rig: &mut Rig, duration: Duration) {
    await_discard(rig);
    rig.now += duration;
    assert!(rig.step_among(is_discard, |_| None));
}

fn discarded(rig: &Rig) -> u64 {
    rig.store.counters().blocks_discarded
}

fn assert_intact(rig: &mut Rig, chunk: u32) {
    for start in (0..DATA_BLOCKS).step_by(256) {
        let StoreReply::Read { bytes, .. } = rig.read(chunk, start, 256) else {
            panic!("block {start} of chunk {chunk} can't be read");
        };
        assert!(bytes.concat() == contents(range(chunk, start, 256), version(1)));
    }
}

/// Returns the number of device blocks that still hold the freed data of `chunk`.
fn remaining(rig: &Rig, chunk: u32) -> u32 {
    let data = contents(range(chunk, 0, DATA_BLOCKS), version(1));
    let blocks: std::collections::BTreeSet<&[u8]> = data.chunks(cairn_proto::limits::BLOCK_BYTES).collect();
    let places = (0..rig.device.geometry().blocks).map(DeviceBlock);
    places.filter(|at| blocks.contains(&rig.device.peek(*at)[..])).count() as u32
}

#[test]
fn long_runs_are_discarded_once_after_they_have_been_free_for_a_minute() {
    let mut rig = with_data(limits());
    let before = discarded(&rig);
    free_chunk(&mut rig, 0);
    // Two checkpoints free the records of the log between the data.
    rig.checkpoint();
    rig.checkpoint();
    run_for(&mut rig, MINUTE);
    assert_eq!((discarded(&rig), remaining(&rig, 0)), (before, DATA_BLOCKS));
    run_for(&mut rig, MINUTE / 3);
    assert!(remaining(&rig, 0) <= DATA_BLOCKS / 10, "{}", remaining(&rig, 0));
    assert!(discarded(&rig) - before <= 2 * u64::from(DATA_BLOCKS));
    assert_eq!(rig.store.poll_timeout(), None, "nothing is discarded twice");
    rig.store.check_invariants();
    let mut rig = rig.reopen(true);
    rig.settle();
    assert_intact(&mut rig, 1);
}

#[test]
fn short_holes_and_regions_with_recently_freed_blocks_are_not_discarded() {
    let mut rig = with_data(limits());
    rig.call(hole_request(0, 0, 200, 2, WriteContent::Discard));
    run_for(&mut rig, MINUTE * 2);
    assert_eq!(remaining(&rig, 0), DATA_BLOCKS);
    rig.call(hole_request(0, 200, 20, 3, WriteContent::Discard));
    run_for(&mut rig, MINUTE);
    // The run becomes long just before its region is due.
    rig.call(hole_request(0, 220, 36, 4, WriteContent::Discard));
    run_for(&mut rig, MINUTE);
    assert_eq!(remaining(&rig, 0), DATA_BLOCKS);
    run_for(&mut rig, MINUTE);
    assert_eq!(remaining(&rig, 0), DATA_BLOCKS - 256);
}

#[test]
fn space_that_was_freed_before_a_restart_is_discarded_even_if_its_map_pages_are_not_in_memory() {
    let mut rig = with_data(StoreLimits {
        discards: true,
        map_page_blocks: 64,
        map_pages_resident: 2,
        ..StoreLimits::tiny()
    });
    free_chunk(&mut rig, 0);
    rig.checkpoint();
    let mut rig = rig.reopen(true);
    rig.settle();
    assert!(remaining(&rig, 0) > DATA_BLOCKS / 2);
    run_for(&mut rig, 3 * MINUTE);
    assert!(remaining(&rig, 0) <= DATA_BLOCKS / 10, "{}", remaining(&rig, 0));
    rig.store.check_invariants();
    assert_intact(&mut rig, 1);
}

#[test]
fn write_that_needs_space_being_discarded_waits_for_the_discard() {
    let mut rig = with_data(limits());
    free_chunk(&mut rig, 0);
    let mut reference = with_data(limits());
    free_chunk(&mut reference, 0);
    let request = |number: u32| write_request(2, number * 256, 256, 3);
    let is_full = |number: &u32| {
        matches!(
            reference.call(request(*number)),
            StoreReply::Failed(StoreError::NoSpace)
        )
    };
    let fitting = (0..64).find(is_full).expect("the device is smaller than the chunk");

    await_discard(&mut rig);
    let taken = rig.engine().cx.space.being_discarded();
    assert!(taken >= 256 && rig.store.space().free >= rig.engine().cx.space.free() + taken);
    let mut waited = 0;
    for number in 0..fitting {
        let ticket = rig.submit(request(number));
        settle_except_discards(&mut rig);
        if !rig.replies.contains_key(&ticket) {
            waited += 1;
            rig.settle();
        }
        let reply = rig.replies.remove(&ticket);
        assert!(matches!(reply, Some(StoreReply::Durable { .. })), "{number}: {reply:?}");
    }
    assert_eq!(waited, 1);
    rig.store.check_invariants();
}

/// Fills the device while a discard is in flight, and returns whether the new data is intact after its completion.
pub(super) fn writes_survive_a_late_discard(planted: Planted) -> bool {
    let mut rig = with_data(StoreLimits { planted, ..limits() });
    free_chunk(&mut rig, 0);
    await_discard(&mut rig);
    let is_written = |start: &u32| {
        let ticket = rig.submit(write_request(2, *start, 256, 3));
        settle_except_discards(&mut rig);
        matches!(rig.replies.get(&ticket), Some(StoreReply::Durable { .. }))
    };
    let written: Vec<u32> = (0..16 << 10).step_by(256).take_while(is_written).collect();
    assert!(written.len() > 16, "{written:?}");
    rig.settle();
    written.into_iter().all(|start| {
        let expected = contents(range(2, start, 256), version(3));
        matches!(rig.read(2, start, 256), StoreReply::Read { bytes, .. } if bytes.concat() == expected)
    })
}

#[test]
fn no_write_goes_to_the_blocks_of_a_discard_in_flight() {
    assert!(writes_survive_a_late_discard(Planted::Nothing));
}

#[test]
fn a_disk_that_refuses_a_discard_gets_no_more_and_stays_in_service() {
    for errno in [EOPNOTSUPP, 5] {
        let mut rig = with_data(limits());
        free_chunk(&mut rig, 0);
        await_discard(&mut rig);
        rig.step_among(is_discard, |_| Some(Fault::Error(errno)));
        let counters = rig.store.counters();
        assert_eq!(counters.discard_state, DiscardState::Refused(DiskError { errno }));
        assert_eq!(rig.engine().cx.space.being_discarded(), 0);
        free_chunk(&mut rig, 1);
        run_for(&mut rig, 5 * MINUTE);
        assert_eq!(rig.store.counters().device_discards, counters.device_discards);
        assert_eq!((rig.store.state(), rig.store.poll_timeout()), (StoreState::Open, None));
    }
}

#[test]
fn a_disk_that_is_slow_at_discards_gets_none_for_a_day() {
    for (duration, count) in [(DISCARD_SLOW, DISCARD_SLOW_COUNT), (DISCARD_STALL, 1)] {
        let mut rig = with_data(limits());
        free_chunk(&mut rig, 0);
        for _ in 0..count {
            assert_eq!(rig.store.counters().discard_state, DiscardState::Active);
            complete_discard_after(&mut rig, duration);
        }
        let counters = rig.store.counters();
        assert!(matches!(counters.discard_state, DiscardState::Suspended(_)));
        run_for(&mut rig, DISCARD_SUSPENSION - MINUTE);
        assert_eq!(rig.store.counters().device_discards, counters.device_discards);
        run_for(&mut rig, 2 * MINUTE);
        assert_eq!(rig.store.counters().discard_state, DiscardState::Active);
        assert!(rig.store.counters().device_discards > counters.device_discards);
    }
}

#[test]
fn discards_take_a_small_share_of_the_time_of_a_busy_device() {
    let duration = Duration::from_millis(2);
    let mut rig = with_data(limits());
    free_chunk(&mut rig, 0);
    complete_discard_after(&mut rig, duration);
    assert!(rig.store.poll_timeout().is_some_and(|at| at < rig.now + 2 * duration));
    await_discard(&mut rig);
    rig.submit(read_request(1, 0, 1));
    settle_except_discards(&mut rig);
    complete_discard_after(&mut rig, duration);
    assert!(rig.store.poll_timeout() >= Some(rig.now + DISCARD_PAUSE_FACTOR * duration));
}

#[test]
fn a_store_that_has_stopped_discards_nothing() {
    let mut rig = with_data(limits());
    free_chunk(&mut rig, 0);
    rig.submit(write_request(2, 0, 1, 3));
    while rig.step_with(|_| Some(Fault::default())) {}
    assert!(matches!(rig.store.state(), StoreState::Poisoned(_)));
    assert_eq!(rig.store.poll_timeout(), None);
    rig.now += 5 * MINUTE;
    assert_intact(&mut rig, 1);
    assert_eq!(remaining(&rig, 0), DATA_BLOCKS);
}

/// Returns a workload with frequent discards, whose power is cut at every operation.
pub(super) fn crash_run(seed: u64, planted: Planted) -> CrashRun {
    let run = CrashRun::from_seed(seed);
    CrashRun {
        limits: StoreLimits {
            discards: true,
            zero_ahead: false,
            preallocates: false,
            planted,
            ..run.limits.clone()
        },
        torn: 1,
        nested_every: 60,
        resume_every: 20,
        ..run
    }
}

#[test]
fn discarded_bytes_are_never_needed_after_a_power_cut() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    // The planted bug `discard-by-map` fails this same run, whose free-space map is paged.
    let totals = crash_run(5, Planted::Nothing).run();
    let totals = totals.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(totals.discards > 0, "{totals:?}");
}
