//! Tests of the simulator: a seed is deterministic, and each scenario and feature reaches the cases that it is for.
//!
//! No test relies on what a particular seed does, because any change of the code can alter that.

use cairn_chaos::sim::run::run_seed;
use cairn_chaos::sim::swarm::{Feature, Overrides, Scenario};
use cairn_chaos::sim::trace::{Keep, first_difference};

/// Asserts that seeds with `overrides` reach all `counters`, and that the last of these seeds is deterministic.
fn assert_reaches_repeatably(overrides: &Overrides, counters: &[&str]) {
    let report = overrides.assert_reaches(counters);
    assert_eq!(overrides.assert_passes(report.seed).hash, report.hash);
}

#[test]
fn seed_gives_the_same_trace_twice() {
    let overrides = Overrides::default();
    for seed in [1, 2] {
        let (one, left) = run_seed(seed, &overrides, Keep::All);
        let (two, right) = run_seed(seed, &overrides, Keep::All);
        assert_eq!(first_difference(&left, &right), None);
        assert_eq!(one.hash, two.hash);
        assert!(left.events() > 1000, "something happened: {} events", left.events());
        let (silent, _) = run_seed(seed, &overrides, Keep::Hash);
        assert_eq!(silent.hash, one.hash, "what is kept of a trace does not change it");
    }
}

#[test]
fn first_seeds_pass() {
    let done: u64 = (1..13)
        .map(|seed| Overrides::default().assert_passes(seed).stats.done)
        .sum();
    assert!(done > 1000, "only {done} operations were done");
}

#[test]
fn health_names_guests_with_errors_and_waits() {
    let overrides = Scenario::Mixed.with(&[Feature::FullDevices]);
    overrides.assert_reaches(&["checked-errors", "checked-waits"]);
}

#[test]
fn upgrade_is_rolled_back_and_finished() {
    let counters = [
        "downgrades",
        "upgrades-finished",
        "new-level-messages",
        "new-level-records",
    ];
    assert_reaches_repeatably(&Scenario::Mixed.with(&[Feature::Upgrade]), &counters);
}

#[test]
fn growing_volumes_get_new_groups() {
    Scenario::Mixed
        .with(&[Feature::VolumeGrowth])
        .assert_reaches(&["new-groups"]);
}

#[test]
fn disks_grow_beside_other_faults() {
    Scenario::Mixed
        .with(&[Feature::DiskGrowth])
        .assert_reaches(&["grow-disk"]);
}

#[test]
fn volumes_are_created_with_a_replica_missing() {
    Scenario::Mixed
        .with(&[Feature::MissingReplica])
        .assert_reaches(&["created-degraded"]);
}

#[test]
fn replica_changes_are_verified_and_finish() {
    let overrides = Scenario::Mixed.with(&[Feature::ReplicaChanges]);
    overrides.assert_reaches(&["set-replicas", "lowering-awaits-verification"]);
}

#[test]
fn device_is_lost_during_a_replica_change() {
    let overrides = Overrides::only(
        &[Scenario::DeviceLoss, Scenario::RacingLoss],
        &[Feature::ReplicaChanges],
    );
    overrides.assert_reaches(&["device-lost-during-change"]);
}

#[test]
fn named_guests_are_served_through_a_recovery() {
    let overrides = Scenario::Mixed.with(&[Feature::Recovery, Feature::NamedGuests]);
    overrides.assert_reaches(&[
        "named-guest-stays-through-recovery",
        "named-guest-reconnects-across-recovery",
    ]);
}

#[test]
fn metadata_is_recovered_from_each_source() {
    let counters = [
        "recover-nothing",
        "recover-backup",
        "recover-survivor",
        "old-servers-return",
        "finish-with-lost",
        "adopt",
    ];
    assert_reaches_repeatably(
        &Scenario::Mixed.with(&[Feature::Recovery, Feature::ModelStore]),
        &counters,
    );
}

#[test]
fn scripts_of_split_holders_pass() {
    use Scenario::{HeldWrite, LateWitness, LostStandIn, MissedRepair};
    for scenario in [MissedRepair, HeldWrite, LateWitness, LostStandIn] {
        let reports = (1..13).map(|seed| scenario.with(&[]).assert_passes(seed));
        assert!(reports.map(|it| it.stats.count("split-holders")).sum::<u64>() > 0);
    }
}

#[test]
fn node_fails_while_dirty_maps_have_overflowed() {
    let reports = (1..13).map(|seed| Scenario::Overflows.with(&[]).assert_passes(seed));
    let with_fault = reports.filter(|it| it.stats.count("node-gone") > 0).count();
    assert!(with_fault >= 3, "a node failed in only {with_fault} seeds");
}

#[test]
fn guests_migrate_over_vhost_user() {
    assert_reaches_repeatably(&Scenario::Mixed.with(&[Feature::Vhost]), &["vhost-migrations"]);
}

#[test]
fn block_devices_reach_each_case_of_their_rules() {
    let counters = [
        "device-refused",
        "device-resumed",
        "device-took-from-dead",
        "device-evicted",
        "device-lost",
        "follower-read",
        "follower-took-by-write",
        "follower-took-at-goodbye",
    ];
    assert_reaches_repeatably(&Scenario::Mixed.with(&[Feature::BlockDevices]), &counters);
}

#[test]
fn users_reach_each_snapshot_operation() {
    let counters = [
        "taken-by-holder",
        "taken-at-rest",
        "taken-together",
        "reads",
        "reads-of-copies",
        "lists",
        "deleted",
        "rolled-back",
        "cloned",
        "flattened",
    ];
    assert_reaches_repeatably(&Scenario::Mixed.with(&[Feature::Snapshots]), &counters);
}

#[test]
fn hostile_peers_attack_in_vain() {
    assert_reaches_repeatably(&Scenario::Mixed.with(&[Feature::Hostile]), &["attacks"]);
}

#[test]
fn replicas_move_to_balance_space() {
    Scenario::Mixed
        .with(&[Feature::Space])
        .assert_reaches(&["balancing-moves"]);
}

#[test]
fn saturated_device_keeps_floors_and_weights() {
    let report = Scenario::Saturated.with(&[]).assert_passes(1);
    assert_eq!(report.stats.count("limited"), 4);
}

#[test]
fn large_volume_recovers_at_a_bounded_cost() {
    for seed in 1..4 {
        assert_eq!(Scenario::Size.with(&[]).assert_passes(seed).stats.count("size"), 3);
    }
}

#[test]
fn schedules_and_trash_work_with_wrong_clocks() {
    let counters = [
        "scheduled-taken",
        "scheduled-deleted",
        "expired",
        "purged",
        "reclaimed",
        "jobs-ended",
        "wrong-clock",
    ];
    assert_reaches_repeatably(&Scenario::Schedules.with(&[]), &counters);
}

#[test]
fn nightly_schedules_and_retention_follow_the_calendar() {
    let counters = ["calendar-runs", "calendar-dropped", "deleted-expired", "wrong-clock"];
    assert_reaches_repeatably(&Scenario::Calendar.with(&[]), &counters);
}

#[test]
fn retention_of_sets_keeps_a_complete_one() {
    Scenario::Sets.with(&[]).assert_reaches(&["set-backups-dropped"]);
}

#[test]
fn blocks_are_compressed_repacked_and_damaged() {
    let counters = [
        "blocks-compressed",
        "blocks-repacked",
        "containers-damaged",
        "codec-mismatches",
    ];
    assert_reaches_repeatably(&Scenario::Corruption.with(&[Feature::Compression]), &counters);
}

#[test]
fn faulty_disk_meets_outages_and_groups_wait() {
    let corrupting = Scenario::Mixed.with(&[Feature::Outages, Feature::CorruptData]);
    assert_reaches_repeatably(&corrupting, &["torn-write-in-doubt", "waits-for-undecided-write"]);
    let reverting = Scenario::Mixed.with(&[Feature::Outages, Feature::RevertedDisk]);
    reverting.assert_reaches(&["waits-for-lost-commits", "reverted-member-refilled"]);
    let of_store = Scenario::Mixed.with(&[Feature::Outages, Feature::CorruptStore]);
    of_store.assert_reaches(&["bad-disk-replaced"]);
}

#[test]
fn locked_snapshot_is_not_deleted() {
    Scenario::Mixed
        .with(&[Feature::Locks])
        .assert_reaches(&["locked", "refused-locked"]);
}
