//! Tests of the scripts for guarantee 8: typical cases have the expected verdict, and fail with a planted bug.

use std::time::Duration;

use cairn_chaos::batch::Tally;
use cairn_chaos::sim::disk_faults::{self, BlockFault, Case, Fault, Target, ThirdReplica, Verdict, Witness};
use cairn_chaos::sim::power_cuts::{self, REBUILD_AFTER};
use cairn_chaos::sim::trace::Keep;
use cairn_proto::planted::{BUILT_IN, Planted};

const FLIP_IN_LAST_COMMIT: Fault = Fault::Blocks(Target::LastCommitData, BlockFault::BitFlip);
const FLIP_IN_OLDER_DATA: Fault = Fault::Blocks(Target::Data, BlockFault::BitFlip);

/// Returns the verdict of the case in which b, which has the only good copy, returns last. `None` if the case fails.
fn verdict(fault: Fault, third: ThirdReplica, is_last_overdue: bool, planted: Planted) -> Option<Verdict> {
    let case = Case {
        fault,
        third,
        order: [0, 2, 1],
        is_last_overdue,
    };
    let outcome = disk_faults::run(case, planted, Keep::Hash);
    outcome.report.broken.is_none().then_some(outcome.verdict)
}

#[test]
fn reads_wait_for_the_good_copy_unless_a_rule_is_omitted() {
    let reverted = Fault::Reverted(Witness::Meta);
    for (fault, third, planted) in [
        (reverted, ThirdReplica::Ejected, Planted::LostCommitsTrusted),
        (FLIP_IN_LAST_COMMIT, ThirdReplica::Lagging, Planted::DoubtForgotten),
        (FLIP_IN_LAST_COMMIT, ThirdReplica::Lagging, Planted::DoubtIgnored),
    ] {
        let expected = Some(Verdict::RightAfterWait);
        assert_eq!(verdict(fault, third, false, Planted::Nothing), expected, "{fault:?}");
        assert_eq!(verdict(fault, third, false, planted).is_none(), BUILT_IN, "{planted}");
    }
}

#[test]
fn damaged_read_times_out_unless_the_last_write_can_be_discarded_and_saved_later() {
    let overdue = |fault| verdict(fault, ThirdReplica::Lagging, true, Planted::Nothing);
    assert_eq!(overdue(FLIP_IN_LAST_COMMIT), Some(Verdict::DiscardedAndSaved));
    assert_eq!(overdue(FLIP_IN_OLDER_DATA), Some(Verdict::ErrorAfterTimeout));
}

#[test]
fn watermark_of_a_returning_replica_reveals_a_silently_reverted_disk() {
    let of = |third, planted| verdict(Fault::Reverted(Witness::Watermark), third, false, planted);
    let (reported, unreported) = (Some(Verdict::UnnoticedLossReported), Some(Verdict::UnnoticedLoss));
    assert_eq!(of(ThirdReplica::Ejected, Planted::Nothing), reported);
    // A lagging member keeps the watermark below the lost writes.
    assert_eq!(of(ThirdReplica::Lagging, Planted::Nothing), unreported);
    assert_eq!(
        of(ThirdReplica::Ejected, Planted::NewerReplicaOverwritten).is_none(),
        BUILT_IN
    );
}

#[test]
fn wait_for_an_absent_host_after_a_power_cut_ends_without_an_operator() {
    let mut totals = power_cuts::Totals::default();
    for seed in (1..400).step_by(2) {
        totals.add(power_cuts::run(seed, Keep::Hash));
        assert!(totals.failed.is_empty(), "{:?}", totals.failed);
        let [_, with_absence] = totals.by_absence;
        if with_absence.volumes_waited > 0 {
            return assert!(with_absence.longest_read < REBUILD_AFTER + Duration::from_secs(15));
        }
    }
    panic!("no volume has waited for the absent host");
}
