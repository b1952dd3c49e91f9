//! A store grows with its device (rules DG1 to DG4).

use cairn_proto::disk::{DeviceBlock, DiskGeometry, DiskOp};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

use super::paging::{damage, filled, overwrite, reopened};
use super::rig::*;
use crate::store::limits::{DEVICE_BLOCKS_MAX, GROWTH_BLOCKS_MIN};
use crate::store::{
    OpenError, OpenExpectation, ScrubCursor, Store, StoreError, StoreLimits, StoreReply, StoreRequest, StoreState,
    growth_reserve_blocks,
};
use crate::testing::Fault;
use crate::testing::store::crash::CrashRun;

const BLOCKS: u64 = 1000;

/// Returns a store with one replica.
fn with_replica(blocks: u64, limits: StoreLimits) -> Rig {
    let mut rig = Rig::new(blocks, limits, 1);
    rig.create();
    rig.settle();
    rig
}

/// Writes new data from block `from` on until the device is full. Returns the first block that was not written.
fn fill(rig: &mut Rig, mut from: u32) -> u32 {
    loop {
        match rig.write(0, from, 8, 1) {
            StoreReply::Durable { .. } => from += 8,
            StoreReply::Failed(StoreError::NoSpace) => return from,
            other => panic!("{other:?}"),
        }
    }
}

fn grow(rig: &mut Rig, blocks: u64) {
    rig.device.grow(blocks);
    rig.finish_growth().unwrap();
    rig.store.check_invariants();
}

/// Returns a crash test in which a full device with a paged map grows.
pub(super) fn crash_run(planted: Planted) -> CrashRun {
    let mut run = CrashRun {
        torn: 1,
        nested_every: 60,
        resume_every: 10,
        ..CrashRun::from_seed(117)
    };
    assert!(run.volatile_cache && !run.growths.is_empty() && run.blocks == 256 && run.limits.map_page_blocks == 64);
    run.limits.planted = planted;
    run
}

#[test]
fn power_cut_during_device_growth_keeps_all_data_and_the_old_or_new_size() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    for volatile_cache in [true, false] {
        let run = CrashRun {
            volatile_cache,
            ..crash_run(Planted::Nothing)
        };
        let totals = run.run().unwrap_or_else(|failure| panic!("{failure}"));
        assert!(totals.growths > 0 && totals.nested > 0, "{totals:?}");
    }
}

#[test]
fn a_full_device_takes_new_data_after_each_growth() {
    for (map_page_blocks, is_file) in [(64, false), (64, true), (2048, false), (2048, true)] {
        let limits = StoreLimits {
            map_page_blocks,
            map_pages_resident: 2,
            preallocates: is_file,
            zero_ahead: is_file,
            ..StoreLimits::tiny()
        };
        let mut rig = with_replica(BLOCKS, limits);
        let mut written = fill(&mut rig, 0);
        // The first growth ends at the end of a map page.
        for added in [1049, GROWTH_BLOCKS_MIN, 3001] {
            grow(&mut rig, added);
            let before = written;
            written = fill(&mut rig, written);
            assert!(u64::from(written - before) > added * 2 / 3, "{before} to {written}");
        }
        let mut rig = reopened(rig);
        assert_eq!(rig.store.blocks(), rig.device.geometry().blocks);
        assert_eq!((rig.store.space().data, damage(&mut rig)), (written.into(), vec![]));
    }
}

#[test]
fn store_does_not_grow_by_a_few_blocks() {
    let mut rig = with_replica(BLOCKS, StoreLimits::tiny());
    rig.device.grow(GROWTH_BLOCKS_MIN - 1);
    rig.report_size();
    assert_eq!((rig.device.in_flight().count(), rig.store.blocks()), (0, BLOCKS));
}

#[test]
fn a_superblock_copy_that_can_not_be_written_delays_the_growth_and_stops_nothing() {
    for place in [2 * BLOCKS - 1, 0, 1] {
        let mut rig = with_replica(BLOCKS, StoreLimits::tiny());
        rig.device.grow(BLOCKS);
        rig.report_size();
        while rig.step_with(|op| matches!(op, DiskOp::Write { at, .. } if at.0 == place).then(Fault::default)) {}
        assert!(matches!(rig.write(0, 0, 8, 1), StoreReply::Durable { .. }));
        assert_eq!(rig.store.blocks(), BLOCKS);
        rig.finish_growth().unwrap();
        assert_eq!(damage(&mut reopened(rig)), vec![]);
    }
}

#[test]
fn the_scrub_finds_no_damage_during_a_growth_and_repairs_the_new_last_copy() {
    let scrub = StoreRequest::Scrub {
        from: ScrubCursor::START,
        blocks_max: 256,
    };
    let findings = |reply| match reply {
        StoreReply::Scrubbed { metadata, .. } => metadata.len(),
        other => panic!("{other:?}"),
    };
    for steps in 0..8 {
        let mut rig = with_replica(BLOCKS, StoreLimits::tiny());
        rig.device.grow(BLOCKS);
        rig.report_size();
        (0..steps).for_each(|_| _ = rig.step());
        assert_eq!(findings(rig.call(scrub.clone())), 0);
        assert_eq!(rig.store.blocks(), 2 * BLOCKS);

        rig.device.poke(DeviceBlock(2 * BLOCKS - 1), &[0; BLOCK_BYTES]);
        assert_eq!(findings(rig.call(scrub.clone())), 1);
        assert_eq!(findings(rig.call(scrub.clone())), 0);
    }
}

/// The block at the former end still holds a valid superblock of the former size.
#[test]
fn a_device_that_has_shrunk_to_its_former_size_is_refused() {
    let mut rig = with_replica(BLOCKS, StoreLimits::tiny());
    grow(&mut rig, BLOCKS);
    let geometry = DiskGeometry {
        blocks: BLOCKS,
        volatile_cache: true,
    };
    rig.store = Store::open(OpenExpectation::default(), geometry, StoreLimits::tiny(), rig.now);
    rig.take_actions();
    rig.settle();
    let error = OpenError::Truncated {
        expected: 2 * BLOCKS,
        found: BLOCKS,
    };
    assert_eq!(rig.store.state(), StoreState::Refused(error));
}

#[test]
fn store_grows_to_the_maximum_device_size_with_bounded_reserved_space() {
    let mut rig = with_replica(4096, StoreLimits::default());
    for added in [GROWTH_BLOCKS_MIN, 1 << 15, 1 << 28, DEVICE_BLOCKS_MAX] {
        let before = rig.store.space();
        rig.device.grow(added);
        rig.report_size();
        rig.settle();
        let after = rig.store.space();
        let bound = growth_reserve_blocks(after.capacity - before.capacity);
        assert!(
            after.capacity > before.capacity && after.reserved <= before.reserved + bound,
            "{after:?}"
        );
    }
    assert_eq!(rig.store.blocks(), DEVICE_BLOCKS_MAX);
    assert!(matches!(rig.write(0, 0, 8, 1), StoreReply::Durable { .. }));
    assert_eq!(reopened(rig).store.space().data, 8);
}

/// Grows a device by `added` blocks in the middle of a round of the map's journal, and checks after each of the
/// following checkpoints that the map is complete. With `restarts`, the power fails before the first of them.
pub(super) fn grow_during_a_round(planted: Planted, added: u64, restarts: bool) {
    let mut rig = filled(StoreLimits {
        map_restate_bytes: 1,
        planted,
        ..super::paging::limits()
    });
    overwrite(&mut rig, 2..20);
    grow(&mut rig, added);
    if restarts {
        rig = reopened(rig);
    }
    // Most pages stay unchanged, so that only a restatement keeps them in the journal.
    for seq in 20..100 {
        rig.write(0, 0, 1, seq);
        rig.checkpoint();
        let mut copy = Rig::opening(rig.device.clone(), rig.store.limits().clone(), seq);
        copy.settle();
        assert_eq!(copy.store.state(), StoreState::Open);
        assert_eq!(copy.store.counters().checkpoints_damaged, 0);
    }
    assert_eq!(damage(&mut rig), vec![]);
}

#[test]
fn free_space_map_journal_loses_no_page_during_device_growth() {
    for restarts in [false, true] {
        grow_during_a_round(Planted::Nothing, 5000, restarts);
    }
}
