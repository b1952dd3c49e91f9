//! The simulator itself: seeds run the same twice, and a fixed set of them keeps all promises.

use cairn_chaos::sim::nemesis::FaultKind;
use cairn_chaos::sim::options::{Options, Scenario};
use cairn_chaos::sim::run::{Overrides, Report, StoreKind, run, run_seed, run_seed_with};
use cairn_chaos::sim::trace::{Keep, first_difference};
use cairn_chaos::sim::upgrade::Mixing;

/// Seeds of which each run of the tests simulates all. A larger number of other seeds runs in `.ci/run`.
const SEEDS: std::ops::Range<u64> = 1..13;

fn assert_kept(report: &Report) {
    if let Some(broken) = &report.broken {
        panic!(
            "{}\nbroken promise: {}\n{}\n{}\nreplay: chaos sim --seed {} --upgrade never --trace",
            report.options,
            broken.promise,
            broken.message,
            broken.story.join("\n"),
            report.seed
        );
    }
}

#[test]
fn a_seed_runs_the_same_twice() {
    for seed in [1, 2] {
        let (one, left) = run_seed(seed, Keep::All);
        let (two, right) = run_seed(seed, Keep::All);
        assert_eq!(first_difference(&left, &right), None);
        assert_eq!(one.hash, two.hash);
        assert!(left.events() > 1000, "something happened: {} events", left.events());
        let (silent, _) = run_seed(seed, Keep::Hash);
        assert_eq!(silent.hash, one.hash, "what is kept of a trace does not change it");
    }
}

#[test]
fn some_seeds_keep_all_promises() {
    let mut done = 0;
    for seed in SEEDS {
        let (report, _) = run_seed(seed, Keep::Hash);
        assert_kept(&report);
        assert_eq!(report.stats.undecided, 0, "seed {seed}: histories are decided");
        done += report.stats.done;
    }
    assert!(done > 1000, "only {done} operations were done");
}

#[test]
fn default_seeds_check_that_health_names_guests_with_errors_and_waits() {
    let fills = |seed: &u64| Options::of_seed(*seed).faults.weights[FaultKind::Full as usize] > 0;
    let mut missing = vec!["checked-errors", "checked-waits"];
    for seed in (1..400).filter(fills) {
        let (report, _) = run_seed(seed, Keep::Hash);
        assert_kept(&report);
        missing.retain(|counter| !report.stats.faults.contains_key(counter));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no seed has counted {missing:?}");
}

#[test]
fn a_cluster_is_upgraded_goes_back_and_finishes_the_same_twice() {
    let overrides = Overrides {
        upgrade: Mixing::Always,
        ..Overrides::default()
    };
    let run = |seed| run_seed_with(seed, overrides, Keep::Hash).0;
    let has_all = |it: &Report| {
        [
            "downgrades",
            "upgrades-finished",
            "new-level-messages",
            "new-level-records",
        ]
        .iter()
        .all(|name| it.stats.faults.contains_key(name))
    };
    let report = (1..40).map(run).inspect(assert_kept).find(has_all).unwrap();
    assert_eq!(run(report.seed).hash, report.hash);
}

#[test]
fn an_attachment_that_follows_its_own_breaks_no_promise() {
    // Each was called broken once: a flush answered before the second is served, a read answered by it, a single
    // replica that was moved as damaged as it was, and a write called before the first that ended with an error under
    // the second.
    for seed in [604, 20642, 20495, 5_003_049] {
        assert_kept(&run(Options::of_seed(seed), Keep::Hash).0);
    }
}

#[test]
fn a_read_ends_though_the_device_that_was_to_stand_in_for_a_member_is_full() {
    assert_kept(&run(Options::of_seed(5_006_639), Keep::Hash).0);
}

#[test]
fn a_copy_that_rots_before_the_write_is_acknowledged_is_no_lost_write() {
    assert_kept(&run(Options::of_seed(31_009_885), Keep::Hash).0);
}

#[test]
fn a_new_disk_gets_the_copy_of_the_dead_one_that_it_replaces() {
    assert_kept(&run(Options::of_seed(20_001_353), Keep::Hash).0);
}

#[test]
fn a_volume_with_a_block_that_is_damaged_on_all_replicas_is_settled() {
    assert_kept(&run(Options::of_seed(20_003_254), Keep::Hash).0);
}

#[test]
fn volumes_that_grow_again_and_again_keep_all_promises() {
    for mut options in [58, 62, 70, 80, 175, 270].map(Options::of_seed) {
        options.gain_groups();
        options.faults.weights[FaultKind::Grow as usize] = options.faults.weights.iter().sum();
        let (report, _) = run(options, Keep::Hash);
        assert_kept(&report);
        assert!(report.stats.faults.contains_key("new-groups"), "seed {}", report.seed);
    }
}

#[test]
fn volumes_that_are_created_with_a_copy_missing_keep_all_promises() {
    let lacks_a_copy = |options: &Options| {
        let silent = options.silent_at_creation();
        !silent.is_empty() && options.volumes.iter().any(|volume| volume.copies > silent.start)
    };
    let chosen: Vec<Options> = (0..500).map(Options::of_seed).filter(lacks_a_copy).collect();
    for options in &chosen[..4] {
        assert_kept(&run(options.clone(), Keep::Hash).0);
    }
}

#[test]
fn seeds_differ_in_what_they_choose() {
    let chosen: std::collections::BTreeSet<String> = (0..50)
        .map(|seed| {
            format!(
                "{:?}",
                Options {
                    seed: 0,
                    ..Options::of_seed(seed)
                }
            )
        })
        .collect();
    assert_eq!(chosen.len(), 50);
}

fn recover(seed: u64) -> Report {
    let overrides = Overrides {
        recover: true,
        snapshots: Some(false),
        store: Some(StoreKind::Model),
        ..Overrides::default()
    };
    let (report, _) = run_seed_with(seed, overrides, Keep::Hash);
    assert!(
        report.broken.is_none(),
        "chaos sim --recover --store model --seed {seed}: {:?}",
        report.broken
    );
    report
}

#[test]
fn lost_metadata_comes_back_in_each_way_and_the_same_twice() {
    let reports: Vec<Report> = SEEDS.map(recover).collect();
    for name in [
        "recover-nothing",
        "recover-backup",
        "recover-survivor",
        "old-servers-return",
        "finish-with-lost",
        "adopt",
    ] {
        assert!(
            reports.iter().any(|report| report.stats.faults.contains_key(name)),
            "no seed has {name}"
        );
    }
    assert_eq!(recover(SEEDS.start).hash, reports[0].hash);
}

#[test]
fn a_grant_of_replaced_servers_ends_though_the_recovered_holder_has_a_lower_generation() {
    recover(117);
    recover(199);
}

#[test]
fn the_only_copy_of_a_thin_volume_leaves_a_node_that_was_drained_during_a_recovery() {
    recover(259);
}

#[test]
fn a_single_copy_may_fail_a_read_also_while_the_metadata_is_lost() {
    recover(41_000_357);
}

#[test]
fn a_late_registration_of_an_earlier_run_marks_no_healthy_device() {
    for seed in [41_003_499, 41_007_281, 41_007_362, 41_008_060, 41_008_298] {
        recover(seed);
    }
}

fn with_snapshots(seed: u64, recover: bool) -> Report {
    let overrides = Overrides {
        recover,
        snapshots: Some(true),
        ..Overrides::default()
    };
    let (report, _) = run_seed_with(seed, overrides, Keep::Hash);
    assert_kept(&report);
    report
}

#[test]
fn each_plot_keeps_all_promises() {
    for plot in [
        Scenario::MissedRepair,
        Scenario::HeldWrite,
        Scenario::LateWitness,
        Scenario::LostStandIn,
    ] {
        for seed in SEEDS {
            assert_kept(&run(Options::with_plot(seed, plot), Keep::Hash).0);
        }
    }
}

#[test]
fn overflowed_dirty_maps_do_not_make_guests_wait_for_a_faulty_node() {
    let mut with_fault = 0;
    for seed in SEEDS {
        let (report, _) = run(Options::with_overflows(seed), Keep::Hash);
        assert_kept(&report);
        with_fault += usize::from(report.stats.faults.contains_key(FaultKind::NodeGone.name()));
    }
    assert!(with_fault >= 3, "a node failed in only {with_fault} seeds");
}

#[test]
fn guests_are_migrated_over_vhost_user_and_the_same_twice() {
    let run = |seed| {
        let overrides = Overrides {
            vhost: true,
            ..Overrides::default()
        };
        let (report, _) = run_seed_with(seed, overrides, Keep::Hash);
        assert_kept(&report);
        report
    };
    let report = (1..200).map(run).find(|report| report.stats.migrations >= 3);
    let report = report.expect("targets of migrations are served");
    assert_eq!(run(report.seed).hash, report.hash);
}

#[test]
fn block_devices_meet_each_case_of_their_rules_and_the_same_twice() {
    let mut missing = vec![
        "device-refused",
        "device-resumed",
        "device-took-from-dead",
        "device-evicted",
        "device-lost",
        "follower-read",
        "follower-took-by-write",
        "follower-took-at-goodbye",
    ];
    let overrides = Overrides {
        devices: Some(true),
        ..Overrides::default()
    };
    for seed in 1..200 {
        let (report, _) = run_seed_with(seed, overrides, Keep::Hash);
        assert_kept(&report);
        missing.retain(|case| !report.stats.faults.contains_key(case));
        if missing.is_empty() {
            return assert_eq!(run_seed_with(seed, overrides, Keep::Hash).0.hash, report.hash);
        }
    }
    panic!("never seen: {missing:?}");
}

#[test]
fn users_do_everything_with_snapshots_and_the_same_twice() {
    let mut missing = vec![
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
    for seed in 1..60 {
        let counts = with_snapshots(seed, false).stats.snapshots;
        missing.retain(|name| counts.get(name).is_none_or(|count| *count == 0));
        if missing.is_empty() {
            break;
        }
    }
    assert!(missing.is_empty(), "no seed has {missing:?}");
    assert_eq!(with_snapshots(1, true).hash, with_snapshots(1, true).hash);
}

#[test]
fn a_write_that_rots_on_the_only_member_it_reached_is_marked_as_lost_on_the_other() {
    with_snapshots(42_004_730, false);
}

#[test]
fn a_waiting_write_stays_within_a_volume_that_was_rolled_back() {
    with_snapshots(207, true);
}

#[test]
fn a_clone_is_served_once_the_dead_holder_of_its_origin_is_displaced() {
    with_snapshots(42_001_214, false);
    with_snapshots(42_001_338, false);
}

#[test]
fn a_drain_goes_on_in_the_same_rack_when_its_target_is_lost() {
    with_snapshots(42_002_085, false);
}

#[test]
fn more_volumes_of_dead_holders_get_one_snapshot_than_a_node_has_repair_workers() {
    with_snapshots(42_003_533, false);
}

#[test]
fn a_clone_waits_for_an_origin_that_is_adopted_late() {
    with_snapshots(831, true);
}

#[test]
fn a_guest_that_starts_with_a_grant_of_replaced_servers_is_fenced() {
    with_snapshots(197, true);
}

#[test]
fn a_write_that_a_snapshot_holds_back_needs_only_the_configuration_under_which_it_ended() {
    with_snapshots(41_001_042, true);
}

#[test]
fn the_late_question_of_a_closed_volume_fences_no_guest() {
    with_snapshots(41_001_393, true);
}

#[test]
fn a_guest_outlasts_a_recovery_that_knows_of_a_renewal_whose_answer_was_lost() {
    with_snapshots(41_002_078, true);
}

#[test]
fn a_clone_is_served_though_a_full_member_lacks_copies_of_its_origin() {
    with_snapshots(42_004_368, false);
}

#[test]
fn a_held_write_is_answered_in_the_step_that_fences_its_writer() {
    with_snapshots(42_005_614, false);
}

#[test]
fn a_range_that_its_only_copy_cannot_list_counts_as_changed() {
    with_snapshots(44_000_803, false);
}

#[test]
fn a_table_that_arrives_after_a_recovery_costs_no_copy_its_index() {
    with_snapshots(43_002_800, true);
}

#[test]
fn a_device_that_registered_while_it_was_full_takes_copies_when_it_has_room() {
    with_snapshots(48_000_288, false);
}

#[test]
fn a_write_that_was_acknowledged_with_one_copy_and_has_rotted_is_marked_as_lost() {
    with_snapshots(48_005_082, false);
}

#[test]
fn a_recovered_size_is_judged_by_a_leader() {
    with_snapshots(47_004_782, true);
}

#[test]
fn a_snapshot_outlasts_its_deletion_while_its_clones_are_on_devices_that_were_given_up() {
    with_snapshots(47_005_715, true);
}

#[test]
fn a_flattened_clone_is_read_though_a_recovery_brings_back_its_deleted_origin() {
    with_snapshots(51_003_295, true);
}

#[test]
fn the_reader_of_a_snapshot_that_was_lost_does_not_get_the_next_one() {
    with_scans(55_002_866, true);
}

#[test]
fn the_table_of_a_dead_holder_that_arrives_after_a_recovery_spoils_no_copy() {
    with_scans(55_003_490, true);
}

#[test]
fn a_rollback_of_a_volume_at_rest_does_not_tear_snapshots_of_one_instant() {
    with_scans(57_002_638, false);
}

#[test]
fn a_late_mark_zero_from_an_old_connection_does_not_undo_the_mark_of_a_filled_copy() {
    let recovering = Overrides {
        recover: true,
        scans: true,
        ..Overrides::default()
    };
    let migrating = Overrides {
        vhost: true,
        snapshots: Some(true),
        scans: true,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(58_001_194, recovering, Keep::Hash).0);
    assert_kept(&run_seed_with(59_009_083, migrating, Keep::Hash).0);
}

#[test]
fn a_late_repair_copy_does_not_bring_back_a_write_that_a_read_has_missed() {
    let overrides = Overrides {
        recover: true,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(61_000_328, overrides, Keep::Hash).0);
}

#[test]
fn a_drained_device_drops_a_copy_that_has_damage() {
    with_snapshots(62_001_720, false);
}

#[test]
fn a_block_may_be_lost_with_the_only_copy_of_its_unacknowledged_zeroes() {
    with_snapshots(68_002_865, false);
}

#[test]
fn a_move_does_not_swap_the_only_copy_for_another_one() {
    with_snapshots(68_004_319, false);
}

#[test]
fn a_clone_reads_a_flattened_origin_after_a_recovery_has_forgotten_the_end_of_that_flatten() {
    with_snapshots(69_001_686, false);
}

#[test]
fn a_block_is_not_lost_when_its_read_error_has_passed_before_the_repair_copy() {
    with_snapshots(70_001_777, false);
}

#[test]
fn a_member_that_refuses_its_last_write_does_not_stay_behind() {
    with_snapshots(72_001_350, false);
}

#[test]
fn a_read_of_a_lost_block_waits_for_a_member_whose_connection_has_just_broken() {
    with_snapshots(72_004_647, false);
}

#[test]
fn a_slow_one_of_two_copies_does_not_set_the_bound_by_which_it_is_judged() {
    with_snapshots(72_009_577, false);
}

#[test]
fn a_read_that_no_member_is_known_to_hold_does_not_wait_for_paced_copies() {
    with_snapshots(73_002_078, false);
}

fn with_scans(seed: u64, recover: bool) {
    let overrides = Overrides {
        recover,
        snapshots: Some(true),
        scans: true,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(seed, overrides, Keep::Hash).0);
}

#[test]
fn guests_that_scan_get_what_was_written_last_and_the_same_twice() {
    let overrides = Overrides {
        scans: true,
        ..Overrides::default()
    };
    for seed in 1..=3 {
        let (report, _) = run_seed_with(seed, overrides, Keep::Hash);
        assert_kept(&report);
        assert_eq!(run_seed_with(seed, overrides, Keep::Hash).0.hash, report.hash);
    }
}

#[test]
fn a_forced_rollback_ends_though_the_guest_has_just_taken_the_volume_from_a_repair_worker() {
    with_snapshots(49_500_260, true);
}

#[test]
fn a_snapshot_may_lose_a_growth_that_no_guest_has_used_in_a_recovery() {
    with_snapshots(49_000_279, true);
}

#[test]
fn with_one_node_at_fault_no_read_waits_for_a_lost_grant_or_a_confirmation() {
    // In the first, a client closed a volume while meta granted it. Nobody told the devices that a snapshot was whole,
    // and its clone waited. In the second, reads waited for a member's confirmation, which did not count as trouble.
    for seed in [17_983_481_169, 17_983_483_810] {
        assert_kept(&run_without_devices(seed));
    }
}

#[test]
fn a_saturated_device_keeps_floors_and_weights_against_a_client_that_ignores_its_limit() {
    let (report, _) = run(Options::saturated(1), Keep::Hash);
    assert_kept(&report);
    assert_eq!(report.stats.faults.get("limited"), Some(&4));
}

#[test]
fn a_volume_far_larger_than_the_memory_of_its_devices_comes_back_at_a_bounded_cost() {
    for seed in 1..4 {
        let (report, _) = run(Options::at_size(seed), Keep::Hash);
        assert_kept(&report);
        assert_eq!(report.stats.faults.get("size"), Some(&3));
    }
}

fn run_without_devices(seed: u64) -> Report {
    let overrides = Overrides {
        compression: Some(false),
        devices: Some(false),
        ..Overrides::default()
    };
    run_seed_with(seed, overrides, Keep::Hash).0
}

fn run_hostile(seed: u64) -> Report {
    let overrides = Overrides {
        devices: Some(false),
        hostile: true,
        ..Overrides::default()
    };
    run_seed_with(seed, overrides, Keep::Hash).0
}

#[test]
fn a_probe_gets_no_error_for_an_open_write_that_one_member_cannot_read() {
    let overrides = Overrides {
        devices: Some(true),
        hostile: true,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(80_110_060, overrides, Keep::Hash).0);
}

#[test]
fn checkers_know_grants_and_single_replicas_while_no_metadata_server_runs() {
    for seed in [80_145_939, 80_146_008] {
        let overrides = Overrides {
            devices: Some(true),
            ..Overrides::default()
        };
        assert_kept(&run_seed_with(seed, overrides, Keep::Hash).0);
    }
}

#[test]
fn healing_notices_a_dead_guest_also_if_dead_after_is_short() {
    assert_kept(&run_seed(62, Keep::Hash).0);
}

#[test]
fn a_group_that_was_adopted_with_one_member_is_sealed_by_that_one() {
    assert_kept(&run_hostile(80_097_460));
}

#[test]
fn a_false_mark_of_the_future_says_nothing_of_later_snapshots() {
    assert_kept(&run_hostile(80_090_661));
}

#[test]
fn a_replica_that_missed_its_marks_serves_older_snapshots_after_the_newest_is_deleted() {
    let overrides = Overrides {
        compression: Some(false),
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(17_985_830_422, overrides, Keep::Hash).0);
}

#[test]
fn a_leader_that_is_just_elected_refuses_a_repair_worker_without_a_task() {
    assert_kept(&run_hostile(80_091_703));
}

#[test]
fn the_lost_target_of_a_drain_does_not_hold_up_the_rebuild_of_another_replica() {
    assert_kept(&run_without_devices(80_060_569));
}

#[test]
fn a_single_replica_on_a_failing_disk_gives_an_error_also_while_meta_is_down() {
    assert_kept(&run_without_devices(80_070_066));
}

#[test]
fn a_single_replica_does_not_move_back_before_its_new_device_has_reported_its_space() {
    for seed in [
        80_053_968, 80_055_882, 80_055_924, 80_056_517, 80_058_848, 80_059_183, 80_059_500,
    ] {
        assert_kept(&run_without_devices(seed));
    }
}

fn assert_kept_in_an_upgrade(seed: u64) {
    let overrides = Overrides {
        upgrade: Mixing::Always,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(seed, overrides, Keep::Hash).0);
}

#[test]
fn a_device_goes_on_if_a_superblock_of_the_new_level_can_not_be_written() {
    for seed in [80_151_035, 80_152_873, 80_155_024, 80_157_791] {
        assert_kept_in_an_upgrade(seed);
    }
}

#[test]
fn a_write_beyond_a_lost_growth_ends_when_the_volume_can_grow_again() {
    assert_kept_in_an_upgrade(80_154_532);
}

#[test]
fn schedules_the_trash_and_backups_run_with_wrong_clocks_and_the_same_twice() {
    let reports = [1, 5, 6].map(|seed| run(Options::with_schedules(seed), Keep::Hash).0);
    reports.iter().for_each(assert_kept);
    for name in [
        "scheduled-taken",
        "scheduled-deleted",
        "expired",
        "purged",
        "reclaimed",
        "jobs-ended",
    ] {
        let has_it = |report: &Report| report.stats.snapshots.contains_key(name);
        assert!(reports.iter().any(has_it), "no seed has {name}");
    }
    assert!(reports.iter().any(|it| it.stats.faults.contains_key("wrong-clock")));
    assert_eq!(run(Options::with_schedules(1), Keep::Hash).0.hash, reports[0].hash);
}

#[test]
fn nightly_schedules_and_their_retention_follow_the_calendar_and_the_same_twice() {
    let reports = [2, 4].map(|seed| run(Options::with_calendar(seed), Keep::Hash).0);
    reports.iter().for_each(assert_kept);
    for name in ["calendar-runs", "calendar-dropped", "deleted-expired"] {
        let has_it = |report: &Report| report.stats.snapshots.contains_key(name);
        assert!(reports.iter().any(has_it), "no seed has {name}");
    }
    assert!(reports.iter().any(|it| it.stats.faults.contains_key("wrong-clock")));
    assert_eq!(run(Options::with_calendar(2), Keep::Hash).0.hash, reports[0].hash);
}

#[test]
fn a_set_is_backed_up_entirely_and_a_complete_one_stays() {
    let reports = [5, 11].map(|seed| run(Options::with_sets(seed), Keep::Hash).0);
    reports.iter().for_each(assert_kept);
    assert!(
        reports
            .iter()
            .any(|it| it.stats.snapshots.contains_key("set-backups-dropped"))
    );
}

#[test]
fn a_drain_that_takes_effect_late_is_ended_too() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_010_910, overrides, Keep::Hash).0);
}

#[test]
fn a_repair_task_may_outlast_its_volume() {
    assert_kept(&run(Options::with_schedules(90_016_963), Keep::Hash).0);
}

#[test]
fn a_drain_of_the_only_spare_is_ended_after_a_loss() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_051_077, overrides, Keep::Hash).0);
}

#[test]
fn lasting_partitions_do_not_block_a_recovery() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_051_207, overrides, Keep::Hash).0);
}

#[test]
fn a_lost_growth_is_repeated_once_its_devices_count_as_responsive() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_058_716, overrides, Keep::Hash).0);
}

#[test]
fn a_node_that_is_cut_off_gets_no_repair_while_the_others_are_busy() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_059_442, overrides, Keep::Hash).0);
}

#[test]
fn the_twin_of_a_failed_device_is_refused_by_the_state_machine() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_071_262, overrides, Keep::Hash).0);
}

#[test]
fn disks_grow_among_the_other_faults() {
    let mut growths = 0;
    for seed in [90_000_010, 90_000_016, 90_000_020] {
        let (report, _) = run_seed(seed, Keep::Hash);
        assert_kept(&report);
        growths += report.stats.faults.get("grow-disk").unwrap_or(&0);
    }
    assert!(growths > 0);
}

#[test]
fn a_recovery_does_not_lower_the_quorum_of_a_holder_at_once() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_086_301, overrides, Keep::Hash).0);
    assert_kept(&run_seed_with(90_089_572, overrides, Keep::Hash).0);
}

#[test]
fn an_unacknowledged_write_on_a_device_that_fails_to_read_is_lost() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_086_318, overrides, Keep::Hash).0);
}

#[test]
fn a_flattened_clone_keeps_its_members_at_each_attachment() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_088_978, overrides, Keep::Hash).0);
}

#[test]
fn two_members_of_a_group_are_drained_and_only_the_second_has_a_target() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_089_723, overrides, Keep::Hash).0);
}

#[test]
fn a_lower_quorum_completes_a_write_just_before_its_epoch_is_adopted() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_100_085, overrides, Keep::Hash).0);
}

#[test]
fn a_wait_for_the_attachment_stays_reported_while_the_guest_waits_for_replicas() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_105_357, overrides, Keep::Hash).0);
}

#[test]
fn a_group_that_stays_unavailable_counts_as_degraded_too() {
    let overrides = Overrides {
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_608_430, overrides, Keep::Hash).0);
}

/// Runs a seed as `chaos sim --compression` does.
fn run_compressing(seed: u64) -> Report {
    let overrides = Overrides {
        compression: Some(true),
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    run_seed_with(seed, overrides, Keep::Hash).0
}

#[test]
fn compression_passes_the_marker_of_a_block_that_another_disk_has_lost() {
    assert_kept(&run_compressing(90_200_553));
}

#[test]
fn damage_in_a_replica_that_is_dropped_during_a_pass_is_forgotten() {
    assert_kept(&run_compressing(90_205_801));
}

#[test]
fn a_holder_stops_confirming_a_quorum_that_a_recovery_has_lost() {
    assert_kept(&run_compressing(90_206_074));
}

#[test]
fn rot_in_the_last_commit_takes_a_write_from_one_device() {
    let overrides = Overrides {
        compression: Some(true),
        snapshots: Some(false),
        upgrade: Mixing::Sometimes,
        ..Overrides::default()
    };
    assert_kept(&run_seed_with(90_209_230, overrides, Keep::Hash).0);
}

#[test]
fn blocks_are_compressed_repacked_and_damaged_the_same_twice() {
    let names = [
        "blocks-compressed",
        "blocks-repacked",
        "containers-damaged",
        "codec-mismatches",
    ];
    let has_all = |report: &Report| names.iter().all(|name| report.stats.compression.contains_key(name));
    let report = (1..60).map(run_compressing).inspect(assert_kept).find(has_all).unwrap();
    assert_eq!(run_compressing(report.seed).hash, report.hash);
}
