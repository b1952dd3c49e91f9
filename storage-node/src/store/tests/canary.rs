//! Each planted bug is caught by the tests that the store passes without it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use cairn_proto::planted::Planted;

use super::basic::discarded_blocks_stay_discarded;
use super::compaction::{move_limits, move_run};
use super::crash::crash_run;
use crate::store::StoreLimits;
use crate::testing::store::content::DataKind;
use crate::testing::store::crash::CrashRun;

fn limits(planted: Planted) -> StoreLimits {
    StoreLimits {
        planted,
        overwrite_reserve_blocks: 16,
        ..StoreLimits::tiny()
    }
}

/// Whether any of a few crash runs fails: by what it finds, or by an assertion of the store.
fn caught(blocks: u64, limits: &StoreLimits) -> bool {
    (0..20).any(|seed| {
        let run = catch_unwind(AssertUnwindSafe(|| crash_run(blocks, limits, seed, 150)));
        !matches!(run, Ok(Ok(_)))
    })
}

#[test]
fn acknowledging_before_the_flush_is_caught() {
    assert!(caught(1100, &limits(Planted::AckBeforeFlush)));
}

#[test]
fn trusting_last_batch_unverified_is_caught() {
    assert!(caught(1100, &limits(Planted::SkipDataChecksum)));
}

#[test]
fn reusing_blocks_before_the_batch_is_durable_is_caught() {
    // Small enough that what is freed is taken again at once.
    assert!(caught(300, &limits(Planted::ReuseTooEarly)));
}

#[test]
fn forgetting_the_versions_of_discards_is_caught() {
    let limits = limits(Planted::ForgetTombstones);
    assert!(catch_unwind(|| discarded_blocks_stay_discarded(limits)).is_err());
}

#[test]
fn moving_a_block_that_was_written_since_it_was_read_is_caught() {
    let caught = (0..6).any(|seed| {
        let limits = StoreLimits {
            planted: Planted::MoveUnchecked,
            ..move_limits(seed)
        };
        let run = catch_unwind(AssertUnwindSafe(|| move_run(&limits, seed, 350, 0)));
        !matches!(run, Ok(Ok(_)))
    });
    assert!(caught);
}

#[test]
fn relying_on_unflushed_moves_is_caught() {
    let caught = (0..6).any(|seed| {
        let limits = StoreLimits {
            planted: Planted::FlushNothingElse,
            ..move_limits(seed)
        };
        let run = catch_unwind(AssertUnwindSafe(|| move_run(&limits, seed, 350, 0)));
        !matches!(run, Ok(Ok(_)))
    });
    assert!(caught);
}

#[test]
fn incorrect_recent_changes_list_is_caught() {
    for planted in [Planted::RecentKeepsFloor, Planted::RecentTrustsReplicas] {
        let caught = (0..6).any(|seed| catch_unwind(|| super::recent::story(seed, planted)).is_err());
        assert!(caught, "{planted} is not caught");
    }
}

#[test]
fn without_a_planted_bug_nothing_is_caught() {
    for seed in 0..2 {
        crash_run(300, &limits(Planted::Nothing), seed, 100).unwrap();
    }
}

/// A run that cuts power at every operation of a workload, but not of recoveries.
fn exhaustive(seed: u64, planted: Planted) -> CrashRun {
    let mut run = CrashRun {
        nested_every: u64::MAX,
        resume_every: u64::MAX,
        ..CrashRun::from_seed(seed)
    };
    run.limits.planted = planted;
    run
}

#[test]
fn exhaustive_power_cuts_catch_each_planted_durability_bug() {
    let bugs = [
        Planted::AckBeforeFlush,
        Planted::SkipDataChecksum,
        Planted::ReuseTooEarly,
        Planted::ForgetTombstones,
    ];
    let seeds = 0..6;
    for planted in bugs {
        let caught = seeds.clone().any(|seed| exhaustive(seed, planted).run().is_err());
        assert!(caught, "{planted} is not caught");
    }
    // It is the bug that is caught, not the run.
    if let Err(failure) = exhaustive(0, Planted::Nothing).run() {
        panic!("{failure}");
    }
}

#[test]
fn planted_snapshot_view_bugs_are_caught() {
    for planted in [
        Planted::RepairSkipsDescendants,
        Planted::SharedBlockFreed,
        Planted::ChangeBeforeRemove,
    ] {
        let caught = (0..4).any(|seed| catch_unwind(|| super::view_walks::walk(seed, planted)).is_err());
        assert!(caught, "{planted} is not caught");
    }
}

#[test]
fn planted_bugs_in_buffered_index_changes_are_caught() {
    use super::buffered::{a_late_write_changes_nothing, a_merge_keeps_what_a_snapshot_shows};
    assert!(catch_unwind(|| a_late_write_changes_nothing(Planted::LateWriteBuffered)).is_err());
    assert!(catch_unwind(|| a_merge_keeps_what_a_snapshot_shows(Planted::MergeFreesInherited)).is_err());
    let is_caught = |seed| catch_unwind(|| super::view_walks::walk(seed, Planted::MergeFreesInherited)).is_err();
    assert!((0..12).any(is_caught));
}

#[test]
fn early_map_page_eviction_and_truncated_journal_are_caught() {
    for planted in [Planted::MapPageLeavesEarly, Planted::MapJournalCutShort] {
        let limits = || StoreLimits {
            planted,
            ..super::paging::limits()
        };
        let is_caught = |seed| catch_unwind(|| super::paging::churn(limits(), seed)).is_err();
        assert!((1..9).any(is_caught), "{planted} is not caught");
    }
}

#[test]
fn planted_device_growth_bugs_are_caught() {
    use super::growth::{crash_run, grow_during_a_round};
    for planted in [
        Planted::GrowthEndLast,
        Planted::GrowthUsedEarly,
        Planted::GrowthLeftUnfinished,
    ] {
        assert!(crash_run(planted).run().is_err(), "{planted} is not caught");
    }
    for restarts in [false, true] {
        let is_caught =
            |added| catch_unwind(|| grow_during_a_round(Planted::GrowthKeepsJournal, added, restarts)).is_err();
        assert!([5000, 1000, 16_000].into_iter().any(is_caught));
    }
}

#[test]
fn a_record_that_is_committed_before_its_staged_data_is_caught() {
    let is_caught = |seed| exhaustive(seed, Planted::RecordBeforeData).run().is_err();
    assert!((7..13).any(is_caught));
}

#[test]
fn discarding_blocks_that_are_still_in_use_is_caught() {
    assert!(super::discards::crash_run(5, Planted::DiscardByMap).run().is_err());
    assert!(!super::discards::writes_survive_a_late_discard(
        Planted::DiscardUnreserved
    ));
}

#[test]
fn moving_a_block_to_an_occupied_home_location_is_caught() {
    let is_caught = |mut run: CrashRun| {
        run.limits.planted = Planted::HomeInUse;
        run.run().is_err()
    };
    assert!(super::homes::aged_runs().any(is_caught));
}

#[test]
fn planted_compression_bugs_are_caught() {
    for planted in [
        Planted::CompressUnverified,
        Planted::CompressStale,
        Planted::ContainerFreedEarly,
    ] {
        let fails_walk = |seed| catch_unwind(|| super::view_walks::walk_with(seed, DataKind::Mixed, planted)).is_err();
        assert!((0..4).any(fails_walk), "no walk catches {planted}");
        let fails_run = |seed| {
            let run = CrashRun {
                cut_every: 50,
                ..exhaustive(seed, planted)
            };
            run.run().is_err()
        };
        assert!((21..29).rev().any(fails_run), "no power cut catches {planted}");
    }
}
