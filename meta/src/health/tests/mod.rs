//! One test for each problem code: the problem is absent at first, present after its cause, and absent after its cure.
//! The table below assigns a scenario to each code. The scenarios are in the files of their subjects.

mod admission;
mod backups;
mod compression;
mod devices;
mod disk_space;
mod disks;
mod guest_errors;
mod guests;
mod hosts;
mod mirrors;
mod nodes;
mod paths;
mod protection;
mod receivers;
mod recovery;
mod replica_waits;
mod servers;
mod services;
mod slow_volumes;
mod space;
mod survivors;
mod targets;
mod volumes;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::health::operator;
use crate::leader::testing::Rig;
use crate::limits::NODE_SILENCE_MS;
use crate::state::command::UpdateVolume;
use crate::state::schedules::Schedule;
use crate::state::tests::{GIB, attach, create};
use crate::state::volumes::labels::tests::update;

/// Generates a test for each row, and an exhaustive `match`, so that a problem code without a row does not compile.
macro_rules! scenarios {
    ($($code:ident => $subject:ident::$name:ident,)*) => {
        $(#[test]
        fn $name() {
            let Cured = $subject::$name(Case(ProblemCode::$code));
        })*

        const _: fn(ProblemCode) = |code| match code {
            $(ProblemCode::$code => (),)*
            // Only the CLI raises this problem, when the servers belong to another cluster than its credential.
            ProblemCode::WrongCluster => (),
        };
    };
}

scenarios! {
    MirrorLate => mirrors::a_mirror_is_late_after_two_intervals_until_its_follower_commits,
    MirrorFailing => mirrors::mirror_is_reported_failing_while_no_mover_serves_its_peer_cluster,
    MirrorSplit => mirrors::two_primaries_are_a_split_brain_until_one_is_demoted,
    MirrorNoPrimary => mirrors::mirror_with_two_followers_is_reported_until_one_is_promoted,
    NoLeader => servers::a_server_reports_no_leader_until_one_is_elected,
    HealthUnknown => servers::health_is_unknown_until_all_nodes_have_reported_to_a_new_leader,
    MetaDown => servers::metadata_server_is_reported_down_until_its_messages_resume,
    MetaFew => servers::too_few_metadata_servers_are_reported_until_a_third_joins,
    RootExposed => hosts::root_key_is_reported_exposed_after_metadata_host_removal_until_it_is_rotated,
    MetaSlow => servers::slow_commits_are_reported_until_one_is_fast,
    MetaDiskLow => disk_space::a_server_is_low_on_space_until_some_is_freed,
    MetaDiskFull => disk_space::a_file_system_without_free_inodes_is_full_until_files_are_deleted,
    ClockWrong => servers::a_clock_is_wrong_while_it_disagrees_with_the_majority,
    VersionsMixed => servers::versions_are_mixed_while_one_node_runs_another,
    BackupOld => servers::metadata_backup_is_reported_overdue_until_a_new_one_is_taken,
    ReceiverFailing => receivers::a_receiver_is_failing_from_its_third_failure_until_a_delivery_succeeds,

    BackupLate => backups::a_backup_is_late_after_two_intervals_until_its_job_finishes,
    BackupUnscheduled => backups::a_volume_that_lost_its_schedule_is_reported_until_it_is_exempted,
    BackupFailing => backups::backups_are_failing_until_one_succeeds,
    BackupDamaged => backups::a_backup_that_lacks_data_is_damaged_until_a_complete_one_follows,
    StoreNearlyFull => backups::backup_store_is_reported_nearly_full_until_its_usage_drops,
    StoreFull => backups::backup_store_is_reported_full_until_a_backup_succeeds,
    NoMover => backups::missing_mover_is_reported_for_a_scheduled_store_until_one_reports,

    ServiceImpaired => services::node_service_is_reported_impaired_until_its_failed_component_recovers,
    ServiceFallback => services::service_in_fallback_mode_is_reported_until_its_reports_expire,
    NodeDown => nodes::a_silent_node_is_down_until_it_returns,
    NodeWithoutDevice => nodes::a_node_whose_last_device_was_removed_is_reported_until_it_gets_a_disk,

    PathFailing => paths::a_path_fails_until_its_client_reaches_the_node_again,
    CopyStalled => paths::replica_copy_without_progress_is_reported_stalled_until_its_target_goes_down,

    DeviceDown => devices::device_missing_from_node_heartbeats_is_reported_down_until_it_returns,
    DeviceFailed => devices::a_device_has_failed_until_it_accepts_writes_again,
    DeviceLostWrites => devices::a_device_that_lost_writes_is_reported_until_it_is_reformatted,
    DeviceRevoked => devices::a_revoked_device_is_reported_until_its_replicas_are_replaced,
    DeviceDamaged => devices::a_device_is_damaged_until_a_scrub_finds_no_damage,
    DeviceSlow => devices::a_device_is_slow_until_it_keeps_up_with_its_peers_again,
    DiskWarning => disks::disk_health_warning_is_reported_until_the_disk_is_healthy_again,
    DiskWorn => disks::worn_disk_is_reported_while_its_node_is_running,
    DuplicateIdentity => disks::duplicate_node_is_reported_until_it_stops_registering,
    NoRebuildRoom => disks::four_hosts_lack_room_for_a_rebuild_until_a_fifth_is_added,
    ScrubOverdue => devices::a_scrub_is_overdue_until_it_finishes,

    NearlyFull => space::a_pool_is_nearly_full_while_a_device_is_at_the_threshold,
    PoolFull => space::a_pool_is_full_until_space_is_freed,
    NoOverwriteRoom => compression::lack_of_overwrite_space_is_reported_while_data_fits_only_when_compressed,
    CompressionBehind => compression::compression_lag_is_reported_earlier_on_a_nearly_full_device_until_it_catches_up,
    ReplicasMisplaced => space::a_replica_on_the_wrong_medium_is_misplaced_until_a_suitable_device_is_added,
    TenantFull => space::a_tenant_is_full_while_it_uses_its_whole_quota,

    VolumesUnavailable => volumes::a_volume_is_unavailable_while_it_has_no_write_quorum,
    WritesMissing => replica_waits::writes_are_missing_until_an_operator_accepts_the_loss,
    OneReplicaLeft => volumes::volume_with_one_replica_left_is_reported_until_a_second_returns,
    VolumesDegraded => volumes::a_volume_is_degraded_while_a_replica_is_down,
    NoSpare => volumes::a_lost_replica_has_no_spare_until_a_node_is_added,
    AdmissionNeeded => admission::a_rebuild_of_a_locked_snapshot_waits_until_its_spare_is_admitted,
    VolumesDamaged => volumes::a_volume_is_damaged_while_a_node_reports_corrupt_blocks,
    RepairWorkerAtWork => volumes::a_repair_worker_is_reported_until_its_volume_is_repaired,
    VolumeSlow => slow_volumes::volume_with_high_network_latency_is_reported_slow_until_latency_is_normal,
    OriginUnreachable => volumes::a_clone_is_blocked_while_no_replica_of_its_origin_is_reachable,
    ScheduleFailing => volumes::a_schedule_is_failing_until_a_retry_succeeds,
    FewReplicas => volumes::low_replica_count_is_reported_once_more_nodes_exist_until_replicas_are_added,
    ProtectionLacking => protection::a_clone_lacks_protection_while_its_origin_has_fewer_replicas,
    VolumeUnfinished => volumes::abandoned_volume_copy_is_reported_until_it_is_deleted,

    ExportDown => guests::a_silent_export_with_guests_is_down_until_it_reports_again,
    GuestErrors => guest_errors::guest_io_error_is_reported_across_leader_changes_until_acknowledged,
    TenantGuests => guest_errors::guest_error_caused_by_tenant_quota_is_a_non_critical_problem_until_acknowledged,
    GuestWaits => guests::a_guest_waits_until_its_client_reports_that_io_has_resumed,
    NvmePathMissing => targets::missing_nvme_path_is_reported_until_the_host_connects_to_the_serving_export,
    NvmePathDown => targets::a_standby_path_is_down_until_its_export_reports,
    NvmeDenialPending => targets::initiator_denial_is_reported_pending_until_the_holder_confirms_it,
    NvmeHostsUnconfirmed => targets::a_host_is_unconfirmed_after_a_recovery_until_it_is_allowed_again,

    Recovering => recovery::a_recovery_is_reported_until_the_operator_finishes_it,
    MetadataBehind => recovery::metadata_is_reported_stale_until_recovery_if_a_device_has_a_newer_volume_id,
    VolumesNotServed => recovery::a_volume_with_too_few_recovered_replicas_is_not_served_until_it_is_adopted,
    NewerReplica => recovery::replica_returning_after_accepted_loss_is_reported_as_possibly_newer_until_discarded,
    OriginMissing => recovery::the_origin_of_a_recovered_clone_is_missing_until_its_volume_is_adopted,
    AttachmentUnknown => recovery::attachment_known_only_to_nodes_after_recovery_is_reported_until_its_client_reports,
}

/// The first stage of a scenario: the problem code under test. Each stage checks the status and returns the next one.
struct Case(ProblemCode);

/// A cluster that does not have the problem yet.
struct Absent(ProblemCode, Rig);

/// A cluster that has the problem.
struct Present(ProblemCode, Rig);

/// The last stage. A scenario must return it, so that it can't omit a check.
struct Cured;

impl Case {
    #[track_caller]
    fn given(self, mut rig: Rig) -> Absent {
        assert_eq!(problems(&mut rig, self.0), [], "before the cause");
        Absent(self.0, rig)
    }
}

impl Absent {
    /// Checks that `cause` raises the problem exactly once, for `subject`. A cluster-wide problem has an empty subject.
    #[track_caller]
    fn caused_by(self, subject: &str, cause: impl FnOnce(&mut Rig)) -> Present {
        let Absent(code, mut rig) = self;
        cause(&mut rig);
        let subjects = Vec::from_iter(problems(&mut rig, code).into_iter().map(|it| it.subject));
        assert_eq!(subjects, [subject], "after the cause: {:#?}", all_problems(&mut rig));
        Present(code, rig)
    }
}

impl Present {
    /// Checks that the problem's message contains `text`.
    #[track_caller]
    fn mentions(mut self, text: &str) -> Present {
        let message = problems(&mut self.1, self.0).remove(0).message;
        assert!(message.contains(text), "`{text}` is not in: {message}");
        self
    }

    #[track_caller]
    fn cured_by(self, cure: impl FnOnce(&mut Rig)) -> Cured {
        let Present(code, mut rig) = self;
        cure(&mut rig);
        assert_eq!(problems(&mut rig, code), [], "after the cure");
        Cured
    }
}

/// Returns the problems and notices that `cairn status` would show to an operator.
pub(crate) fn all_problems(rig: &mut Rig) -> Vec<Problem> {
    let status = rig.call(|leader, cx| leader.handle_status_request(cx, &operator()));
    [status.problems, status.notices].concat()
}

fn problems(rig: &mut Rig, code: ProblemCode) -> Vec<Problem> {
    Vec::from_iter(all_problems(rig).into_iter().filter(|it| it.code == code.as_str()))
}

/// The way in which messages name the device of node `n1`.
const DEVICE_1: &str = "device 01010101 (/dev/sdb) of node `n1`";
/// Interval of [`schedule`], in seconds.
const SCHEDULE_EVERY_S: u64 = 60;

/// Returns a cluster of three nodes, each with a replica of volume `v`.
fn with_volume() -> Rig {
    let mut rig = Rig::new(3);
    rig.apply(create("v", GIB));
    rig.pass(1);
    rig
}

/// Stops the nodes `numbers`, and waits until the leader considers them down.
fn stop_nodes(rig: &mut Rig, numbers: &[u8]) {
    numbers.iter().for_each(|number| rig.stop_node(*number));
    rig.pass(NODE_SILENCE_MS / 1000);
}

/// Starts or restarts the nodes `numbers`, and waits for their first heartbeats.
fn start_nodes(rig: &mut Rig, numbers: &[u8]) {
    numbers.iter().for_each(|number| rig.start_node(*number));
    rig.pass(1);
}

/// Makes device 1 report that it is `percent` % full.
fn fill_device_1(rig: &mut Rig, percent: u64) {
    let disk = rig.disk(1);
    disk.used_bytes = (disk.capacity_bytes * percent).div_ceil(100);
    rig.pass(2);
}

/// Attaches volume `v` and marks its replica on device 1 as out of sync, because healing replaces only such replicas.
fn eject_device_1(rig: &mut Rig) {
    rig.apply(attach("v", 1, false));
    assert_eq!(rig.fixture.configure(1, 1, &[2, 3], &[]), Ok(None));
}

/// Returns the command that gives volume `v` a schedule: of backups to `store`, or of snapshots if that is `None`.
fn schedule(store: Option<&str>) -> UpdateVolume {
    let schedule = Schedule {
        every_ms: SCHEDULE_EVERY_S * 1000,
        keep: 2,
        store: store.map(String::from),
        ..Schedule::default()
    };
    update("v", |it| {
        it.settings.schedules = [("often".into(), Some(schedule))].into()
    })
}
