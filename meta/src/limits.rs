//! All limits, timeouts and intervals of the metadata service.

use std::time::Duration;

pub use cairn_api::limits::*;
use cairn_proto::limits::{GROUPS_PER_VOLUME_MAX, MEMBERS_MAX, REPLICAS_MAX};

/// The share of `VERIFICATIONS_MAX` for volumes that are to get fewer replicas. The rest is left for moved only replicas,
/// for which a drain waits.
pub const LOWERING_VERIFICATIONS_MAX: usize = VERIFICATIONS_MAX / 4 * 3;

const _: () = assert!(
    LOWERING_VERIFICATIONS_MAX >= GROUPS_PER_VOLUME_MAX as usize * MEMBERS_MAX,
    "all replicas of a volume are verified together"
);

/// Maximum number of storage nodes in a cluster.
pub const NODES_MAX: usize = 5000;
/// Maximum number of devices in a cluster, including replaced and removed ones.
pub const DEVICES_MAX: usize = 65_536;
/// Maximum number of devices on one node.
pub const DEVICES_PER_NODE_MAX: usize = 64;
/// Maximum number of metadata servers.
pub const META_MEMBERS_MAX: usize = cairn_proto::limits::META_ADDRESSES_MAX;
/// Maximum number of data-plane addresses of one device.
pub const ADDRESSES_MAX: usize = 4;
/// Maximum number of stale members (ejected, but still holding data) recorded for a group. The oldest are dropped
/// first.
pub const STALE_MAX: usize = cairn_proto::limits::STALE_MAX;
/// Maximum length in bytes of a name, or of a room, rack or host label.
pub const NAME_BYTES_MAX: usize = 128;
/// Maximum length in bytes of an address or of a human-readable text that a caller supplies.
pub const TEXT_BYTES_MAX: usize = 256;
/// Maximum number of group changes in one command.
pub const CHANGES_MAX: usize = GROUPS_PER_VOLUME_MAX as usize;
/// Maximum number of devices in one command that reports device status.
pub const REPORTS_MAX: usize = 1024;
/// Maximum number of items in one page of a list response.
pub const PAGE_MAX: usize = 1000;
/// Maximum number of volumes that a volume listing scans when it appends, to its last page, those that a metadata
/// recovery has discovered on devices but not yet put back into service.
pub const PAGE_VISITS_MAX: usize = 20_000;
/// Maximum number of groups that `explain stop` inspects while searching for more nodes that could also stop.
pub const STOP_VISITS_MAX: usize = 50_000;
/// Maximum number of groups in one page of a device's replica inventory.
pub const INVENTORY_PAGE_MAX: usize = 4096;
/// Target maximum number of distinct replica sets (copysets) that one device belongs to. Placement exceeds it only if
/// no existing set fits.
pub const COPYSETS_PER_DEVICE: usize = 8;
/// A device in fewer replica sets (copysets) than this may get a new one, even if the other members have reached their
/// maximum.
pub const COPYSETS_PER_DEVICE_MIN: usize = 4;
/// Number of eligible devices that are compared when placing a new volume or choosing a spare.
pub const PLACEMENT_SAMPLE: usize = 64;
/// Default number of replicas of a volume.
pub const DEFAULT_REPLICAS: u8 = 3;
/// Maximum number of profiles (named placement and replication policies for volumes) in a cluster.
pub const PROFILES_MAX: usize = 256;
/// Maximum length in bytes of the name of a profile (a placement and replication policy for volumes).
pub const PROFILE_NAME_BYTES_MAX: usize = 64;
/// Maximum weight of a device, which is also the default. Placement and balancing scale a device's capacity by its
/// weight in percent, so an operator lowers the weight to put less data on the device.
pub const WEIGHT_MAX: u32 = 100;
/// Percentage of a device's IOPS that may be reserved for volumes' guaranteed minimums (floors).
pub const FLOORS_PERCENT: u64 = 60;
/// IOPS assumed for a device that has not been measured.
pub const ASSUMED_IOPS: u32 = 10_000;
/// Number of volumes to which one Raft command applies changed default I/O limits. Larger changes are split over
/// several commands.
pub const INHERIT_PAGE: usize = 1024;
/// Fill percentage from which a device is reported as nearly full.
pub const NEARLY_FULL_PERCENT: u64 = 80;
/// Time for which a device must be down before it is no longer reported as full. A restart of its node is shorter, and
/// so does not end the problem and raise it again.
pub const FULL_DEVICE_ABSENCE_MS: u64 = 60_000;
/// Device fill level, in percent, that balancing aims to stay below: a move that evens out a pool must leave its target
/// device below it, and a device that has reached `CLOSED_PERCENT` has replicas moved off until it is below it.
pub const BALANCE_FILL_PERCENT: u64 = 85;
/// Fill percentage from which a device gets no new replicas, and replicas are moved off it.
pub const CLOSED_PERCENT: u64 = 90;
/// Fill percentage at which a device rejects writes that need new blocks.
pub const FULL_PERCENT: u64 = cairn_proto::limits::DEVICE_FULL_PERCENT;
/// Fill percentage beyond which a device rejects the data of Cairn's own jobs (rule RM1).
pub const JOB_FULL_PERCENT: u64 = cairn_proto::limits::JOB_FULL_PERCENT;
/// Fill percentage of one device from which all devices of a volume reject the data of a job (rule RM2).
pub const JOB_STOP_PERCENT: u64 = 92;
/// Fill percentage from which backups and mirror rounds give up the space that they keep (rules RM3 and RM4).
pub const JOB_YIELD_PERCENT: u64 = 94;
const _: () = assert!(JOB_FULL_PERCENT < CLOSED_PERCENT && CLOSED_PERCENT < JOB_STOP_PERCENT);
const _: () = assert!(JOB_STOP_PERCENT < JOB_YIELD_PERCENT && JOB_YIELD_PERCENT < FULL_PERCENT);
/// Time that devices get to free the data of a job that has yielded, before a write may fail for lack of space.
pub const JOB_RELEASE_MS: u64 = 20_000;
/// Default overcommit limit: the total provisioned size of the volumes in a storage pool, in percent of the pool's
/// capacity.
pub const OVERCOMMIT_PERCENT: u32 = 400;
/// Allowed range of the overcommit setting, in percent of a pool's capacity.
pub const OVERCOMMIT_PERCENT_RANGE: std::ops::RangeInclusive<u32> = 10..=100_000;
/// Number of days of usage history that the state keeps for each pool.
pub const USAGE_DAYS_KEPT: u64 = 60;
/// Number of days of history that the capacity forecast uses. A pool predicted to be full in fewer days is reported as
/// a problem.
pub const FORECAST_DAYS: u64 = 14;
/// Minimum number of daily growth samples needed for a capacity forecast.
pub const FORECAST_SLOPES_MIN: usize = 3;
/// Differences between two devices' fill levels, in percentage points: balancing starts above the first value and stops
/// at the second.
pub const BALANCE_POINTS: (u64, u64) = (10, 5);
/// Lower and upper bound on the number of concurrent balancing moves, which is otherwise 1 % of all groups.
pub const BALANCE_MOVES: (usize, usize) = (8, 256);
/// Maximum number of concurrent moves of empty replicas. Such a move copies nothing, so the other limits do not apply.
pub const BALANCE_EMPTY_MOVES: usize = 64;
/// A replica counts as nearly empty if it uses at most its group's size divided by this number. Formatting a volume
/// writes a little to each group.
pub const NEARLY_EMPTY_DIVISOR: u64 = 16;
/// Number of consecutive balancing rounds that must find no move off a full device before writes to it fail. Each round
/// looks at a sample of the replicas and devices.
pub const RELIEF_ROUNDS: u32 = 3;
/// Maximum number of concurrent balancing moves from or to one device.
pub const BALANCE_MOVES_PER_DEVICE: usize = 2;
/// Number of devices that a balancing round samples from each category: the fullest, the emptiest, those at
/// `CLOSED_PERCENT` or above, and the rest.
pub const BALANCE_DEVICES: usize = 8;
/// Maximum number of replicas on one device that balancing considers for a move.
pub const BALANCE_REPLICAS_MAX: usize = 32;
/// Number of source devices without a possible move after which a balancing round stops searching.
pub const BALANCE_SOURCES_MAX: usize = 4;
/// Time for which a device must have been up before it takes part in balancing.
pub const BALANCE_STEADY_MS: u64 = 10_000;
/// Time without a balancing move of data after which no further one is expected.
pub const BALANCE_SETTLE_MS: u64 = 5000;
/// Time for which a group that balancing has moved gives way to the moves of data, before it moves again (rule L5).
pub const BALANCE_MOVE_REMEMBERED_MS: u64 = 600_000;
/// Time for which balancing expects a moved replica to become as compressed as it was on its old device.
pub const MOVED_SAVING_MS: u64 = 3_600_000;
/// Number of devices whose fill levels balancing compares per second. A large cluster therefore pauses longer between
/// rounds.
pub const BALANCE_DEVICES_PER_SECOND: u32 = 4000;
/// Maximum number of groups that one balancing round checks for replicas on devices that violate their volume's
/// placement rules.
pub const MISFIT_GROUPS_MAX: usize = 1024;
/// Number of failed searches for a target device after which a balancing round stops looking for replicas that violate
/// their volume's placement rules.
pub const MISFIT_FAILURES_MAX: usize = 16;
/// Maximum number of candidate devices that one `cairn explain heal` request evaluates.
pub const EXPLAIN_LOOKS_MAX: usize = 100_000;
/// Number of fully written replica groups that should fit on one device. Determines the group size of new volumes, so
/// that balancing can move a few percent of a device at a time.
pub const GROUPS_PER_DEVICE: u64 = 32;
/// Maximum number of groups and devices for which a build with debug assertions checks the whole state after each
/// command.
pub const SELF_CHECK_RECORDS_MAX: usize = 1024;

/// Size in bytes at which a page of a volume list ends.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Maximum number of replicas, and of per-snapshot size entries, in one page of a device's space usage report.
pub const USAGE_PAGE_MAX: usize = 4096;
/// Maximum number of labels on a volume.
pub const LABELS_MAX: usize = 32;
/// Maximum length in bytes of a label's key.
pub const LABEL_KEY_BYTES_MAX: usize = 64;
/// Maximum length in bytes of a volume's description.
pub const DESCRIPTION_BYTES_MAX: usize = 1024;
/// Maximum number of snapshot schedules set directly on one volume.
pub const VOLUME_SCHEDULES_MAX: usize = 8;
/// Maximum number of schedules that belong to the cluster instead of one volume.
pub const CLUSTER_SCHEDULES_MAX: usize = 64;
/// Maximum length in bytes of a schedule's name.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 32;
/// Allowed range of a schedule's interval. The minimum is a minute, the resolution of the timestamps in snapshot names.
pub const SCHEDULE_EVERY_MS: std::ops::RangeInclusive<u64> = 60_000..=366 * 86_400_000;
/// Allowed range of the ages at which a schedule lets snapshots and backups expire.
pub const SCHEDULE_AGE_MS: std::ops::RangeInclusive<u64> = 60_000..=100 * 366 * 86_400_000;
/// Default time after a schedule's start time for which a run may still start.
pub const SCHEDULE_WINDOW_MS: u64 = 4 * 3_600_000;
/// Maximum length in bytes of the name of a time zone.
pub const TIME_ZONE_BYTES_MAX: usize = 64;
/// Maximum total number of snapshots that all schedules of one volume keep.
pub const SCHEDULE_KEEP_MAX: u32 = 200;
/// Maximum number of scheduled snapshots in progress at once.
pub const SCHEDULED_AT_ONCE_MAX: usize = 32;
/// Timeout for taking a scheduled snapshot. Leaves time to take the volume over from a dead client, whose detection
/// alone takes [`HOLDER_SILENCE_MS`].
pub const SCHEDULE_TIMEOUT_MS: u64 = 120_000;
/// Delay before a failed scheduled snapshot is retried.
pub const SCHEDULE_PAUSE_MS: u64 = 60_000;
/// Maximum number of deletions that the leader proposes at once. Applies separately to deletions by age and to those
/// that free space.
pub const RETENTION_COMMANDS_MAX: usize = 32;

/// Maximum number of backups that one schedule keeps. Stays below 1,000, the maximum number of backups of one volume in
/// one store.
pub const SCHEDULE_BACKUPS_MAX: u32 = 900;
/// Maximum time in milliseconds by which a backup's name may be ahead of the clock. Backups that are queued in quick
/// succession get one second each.
pub const BACKUP_NAME_LEAD_MS: u64 = 900_000;
/// Maximum number of schedule names that the record of a series remembers. A full list stands for all names.
pub const SERIES_SCHEDULES_MAX: usize = 32;
/// Time in milliseconds for which the check of a lower retention waits for the stores to list their backups.
pub const LOSS_LISTING_MS: u64 = 3000;
/// Maximum number of volumes, and of snapshots or backups of each, that the refusal of a lower retention names.
pub const LOSSES_SHOWN_MAX: usize = 4;
/// Maximum number of volumes for which one request works out which snapshots it would let expire.
pub const LOSS_FORECASTS_MAX: usize = 64;
/// Number of unfinished scheduled backup jobs for one backup store at which schedules stop adding more.
pub const SCHEDULED_JOBS_MAX: usize = 256;
/// Number of a tenant's unfinished backups with a window, for each mover of their store, at which its schedules with a
/// window stop adding more. A longer queue would still start backups long after the window has closed.
pub const WINDOW_JOBS_PER_MOVER: usize = 8;
/// Maximum number of unfinished jobs that delete expired backups in one store.
pub const EXPIRY_JOBS_MAX: usize = 32;
/// Range of the interval at which a volume's backups are checked for their age. Within it, the interval is a quarter of
/// the age at which they expire.
pub const EXPIRY_EVERY_MS: std::ops::RangeInclusive<u64> = 30_000..=86_400_000;
/// Delay before a failed verification or expiry of a schedule is retried, unless its own interval is shorter.
pub const UPKEEP_RETRY_MS: u64 = 3_600_000;
/// Number of scheduled jobs beyond `SCHEDULED_JOBS_MAX` that are reserved for tenants without a job in the queue.
pub const SCHEDULED_JOBS_RESERVED: usize = 48;
/// Number of a mover's job slots in one store that any job may use.
pub const COMMON_JOB_SLOTS: usize = 4;
/// Number of further job slots in one store that are reserved for tenants without a running job there.
pub const TENANT_JOB_SLOTS: usize = 4;
/// Maximum number of unfinished backup jobs requested by one tenant in one store. The same limit applies separately to
/// the unfinished scheduled jobs of one store.
pub const JOBS_PER_SHARE_MAX: usize = 512;
/// Number of open backup jobs, requested manually rather than by a schedule, beyond which only a tenant without such a
/// job in the store may add more. Twice this number is never exceeded.
pub const MANUAL_JOBS_MAX: usize = 4096;
/// Number of finished backup jobs that the state keeps.
pub const ENDED_JOBS_KEPT: usize = 1024;
/// Maximum number of backup jobs in one page of a list response.
pub const JOB_PAGE_MAX: usize = 500;
/// Maximum length in bytes of the message stored about the last failed backup of a volume to a store.
pub const SERIES_FAILURE_BYTES_MAX: usize = 512;
/// Maximum number of series, in all stores, whose size is recorded. A store can contain any number of folders.
pub(crate) const MEASURED_SERIES_MAX: usize = 500_000;
/// A backup store is nearly full if less than this percentage of the space that its backups can use is free.
pub(crate) const STORE_FREE_PERCENT_MIN: u64 = 15;
/// A directory store is also nearly full if its file system has less than this many bytes, and that percentage, free.
pub(crate) const STORE_FREE_BYTES_MIN: u64 = 1 << 30;
/// Maximum number of movers (backup worker processes) in a cluster.
pub const MOVERS_MAX: usize = 64;
/// Maximum number of volumes that are being filled from backups. Each mover gets their list every second.
pub const BACKUP_ORIGINS_MAX: usize = 1024;
/// The share of one tenant in those volumes.
pub const TENANT_BACKUP_ORIGINS_MAX: usize = BACKUP_ORIGINS_MAX / 4;
/// Time in milliseconds without progress after which the filling of a volume from its backup is a problem.
pub const FILL_STALL_MS: u64 = 600_000;
/// Time without a report after which the jobs of a mover, and its tasks for mirrors, are reassigned to other movers.
pub const MOVER_LEASE_MS: u64 = 30_000;
/// Time without a report after which a mover (a backup worker process) is passed over for new jobs, and its pending
/// requests to list backups go to other movers.
pub const MOVER_ATTENTIVE_MS: u64 = 2000;
/// Time that a new leader waits for movers (backup worker processes) to report before it concludes that no mover serves
/// a backup store.
pub const MOVERS_KNOWN_MS: u64 = 5000;
/// Maximum time for which `PollJobs`, the long-polling RPC with which a mover (a backup worker process) fetches jobs,
/// waits for new work.
pub const MOVER_WAIT_MS: u64 = 1000;
/// Interval at which the leader checks for new work for a mover (a backup worker process) that is waiting in the
/// long-polling `PollJobs` RPC.
pub const MOVER_POLL_MS: u64 = 100;

/// Maximum number of mirrors that operators can create in a cluster.
pub const MIRRORS_MAX: usize = 1024;
/// Maximum number of mirrors in one page of their list.
pub const MIRROR_PAGE_MAX: usize = 32;
/// Maximum number of members of a follower, retired ones included.
pub const MIRROR_MEMBERS_MAX: usize = 2 * cairn_api::limits::MIRROR_VOLUMES_MAX;

/// Maximum length of the reason why a point of a mirror lacks a volume, as the two sides exchange it.
pub const SKIP_REASON_BYTES_MAX: usize = 512;
/// The allowed intervals between the rounds of a mirror.
pub const MIRROR_EVERY_MS: std::ops::RangeInclusive<u64> = 60_000..=7 * 86_400_000;
/// Default interval between the rounds of a mirror.
pub const MIRROR_EVERY_DEFAULT_MS: u64 = 300_000;
/// By default, a peer can grow the volumes of a mirror to this multiple of their total size.
pub const MIRROR_SIZE_FACTOR: u64 = 4;
/// Lower bound in bytes of that default.
pub const MIRROR_SIZE_LIMIT_MIN: u64 = 100 << 30;
/// Time after which the ticket of a switchover expires, unless the peer has made an offer.
pub const MIRROR_TICKET_MS: u64 = 120_000;
/// Number of fenced rounds whose clients the state remembers.
pub const FENCED_ROUNDS_MAX: usize = 4096;
/// Interval between the probes of a mirror's peer.
pub const MIRROR_PROBE_MS: u64 = 60_000;
/// That interval while the last probe has failed, or has not found exactly one primary.
pub const MIRROR_REPROBE_MS: u64 = 5000;
/// Maximum number of probes that operators' requests are waiting for.
pub const MIRROR_PROBES_REQUESTED_MAX: usize = 256;
/// The shortest and the longest pause after a failed round. The pause doubles with each failure.
pub const MIRROR_RETRY_MS: (u64, u64) = (1000, 15_000);
/// Pause between a successful round and the next one that nobody has requested.
pub const MIRROR_ROUND_PAUSE_MS: u64 = 10_000;
/// Number of consecutive failures from which a mirror is reported as failing.
pub const MIRROR_FAILURES_REPORTED: u32 = 3;
/// Time after which a round yields its slot to a mirror that is waiting.
pub const MIRROR_SLICE_MS: u64 = 120_000;
/// Number of points and offers that a peer may request in a burst, for each mirror.
pub const MIRROR_BURST_MAX: u64 = 32;
/// Interval at which a peer may request further points and offers after a burst.
pub const MIRROR_PACE_MS: u64 = 5000;
/// Number of events that a peer's points may cause in a burst, for each mirror. Replacing all members causes fewer.
pub const MIRROR_CHURN_EVENTS_MAX: u64 = 512;
/// Interval at which a peer's points may cause further events.
pub const MIRROR_CHURN_PACE_MS: u64 = 120_000;
/// Maximum total length in bytes of the keys and values of the labels that a mirror copies for one volume. Those of all
/// members must fit into one command.
pub const MIRROR_LABEL_BYTES_MAX: usize = 4096;
/// Number of names, and of UUIDs, that a mirror remembers of its former members.
pub const MIRROR_VACANCIES_MAX: usize = 128;
/// Number of names for which the cluster remembers the schedules of the volume that had them.
pub const FORMER_NAMES_MAX: usize = 256;
/// Maximum number of sentences in which a dry run describes the protection that would end.
pub const ENDINGS_NAMED_MAX: usize = 8;
/// Number of mirrors whose devices the leader checks for free space each second.
pub const MIRROR_SPACE_CHECKS_MAX: usize = 8;
/// Maximum number of pending queries that list one backup store: in total, and per principal.
pub const QUERIES_MAX: (usize, usize) = (64, 8);
/// Interval at which a request that lists backups polls for the response of the mover, the worker process that reads
/// the backup store.
pub const QUERY_POLL_MS: u64 = 25;
/// Delay before a schedule retries a failed backup, unless the schedule's own interval is shorter.
pub const BACKUP_RETRY_MS: u64 = 600_000;
/// Timeout for the devices to confirm that they have completely stored the snapshot that a scheduled backup job is to
/// copy. The job then fails.
pub const UNCONFIRMED_JOB_MS: u64 = 300_000;
/// Time for which a failed backup is reported as a problem if no schedule will retry it.
pub const FAILURE_SHOWN_MS: u64 = 86_400_000;
/// Interval between cleanup sweeps of a backup store, and the retry delay after a failed sweep.
pub const STORE_SWEEP_MS: (u64, u64) = (86_400_000, 3_600_000);
/// Maximum number of volumes that export the metric `cairn_backup_age_seconds`.
pub const BACKUP_GAUGES_MAX: usize = 10_000;
const _: () = assert!(
    SCHEDULED_JOBS_MAX + SCHEDULED_JOBS_RESERVED + 2 * (SCHEDULED_AT_ONCE_MAX + VOLUMES_AT_ONCE_MAX)
        < JOBS_PER_SHARE_MAX
);
// Each of the two job classes that are not running may add one job.
const _: () = assert!(COMMON_JOB_SLOTS + TENANT_JOB_SLOTS + 2 == cairn_api::limits::JOBS_PER_STORE_MAX);
const _: () = assert!(MOVER_WAIT_MS < MOVER_ATTENTIVE_MS && MOVER_ATTENTIVE_MS < MOVER_LEASE_MS);

/// Maximum difference at which the wall clocks of two metadata servers count as agreeing.
pub const CLOCK_TOLERANCE_MS: u64 = 60_000;
/// Half-life of the decaying counter that measures a volume's recent growth.
pub const GROWTH_HALF_LIFE_MS: u64 = 600_000;

/// Maximum number of replicas per device that the leader tracks as moving away, so that it can treat their space as
/// soon to be free. Further ones count as used space until the device frees them. Old replicas of degraded groups count
/// towards this number, but are tracked even beyond it.
pub const LEAVING_REPLICAS_MAX: usize = 256;
/// Percentage of free space below which a device counts as full for the setting `purge-when-full`, which makes the
/// leader delete trashed volumes and scheduled snapshots early.
pub const ROOM_FREE_PERCENT: u64 = 10;
/// Minimum interval between the leader's early deletions of trashed volumes and snapshots from full devices (the
/// setting `purge-when-full`). Gives devices time to free the space and report it.
pub const ROOM_INTERVAL_MS: u64 = 2 * REPORT_INTERVAL_MS;
/// Maximum number of volumes in the trash, oldest first, that one plan of early purges considers (rule TR1). As many
/// clones of the request's own volumes are considered in addition.
pub const RECLAIM_CANDIDATES_MAX: usize = 1024;
/// Maximum number of plans of early purges for one request. Each level of a chain of deleted clones needs one, and so
/// does each concurrent request that takes the freed resources first.
pub const RECLAIM_ROUNDS_MAX: usize = 24;
/// Minimum interval between the leader's plans of early purges for scheduled snapshots. They run on the Raft thread.
pub const RECLAIM_INTERVAL_MS: u64 = 5_000;
/// Default time for which a deleted volume stays in the trash.
pub const TRASH_KEEP_MS: u64 = 86_400_000;
/// Maximum configurable time for which a deleted volume stays in the trash.
pub const TRASH_KEEP_MS_MAX: u64 = 366 * 86_400_000;

/// Maximum size in bytes of one encoded Raft command.
pub const COMMAND_BYTES_MAX: usize = 512 << 10;
/// Size in bytes at which one checksummed part of the encoded state ends and the next begins.
pub const PART_BYTES: usize = 1 << 20;
/// Maximum size in bytes of one checksummed part of the encoded state. Must fit the largest possible record, which is
/// that of a volume from which all other volumes were cloned.
pub const PART_BYTES_MAX: usize = 64 << 20;
/// Number of bytes after which a Raft snapshot or a backup being written is synced, so that a log flush never waits
/// behind more data.
pub const UNSYNCED_BYTES_MAX: usize = 4 << 20;
/// Number of bytes of an old Raft snapshot or backup that are freed at a time, so that a log flush never waits while
/// the file system frees more.
pub const FREE_STEP_BYTES: u64 = 8 << 20;
/// Pause after each step of `FREE_STEP_BYTES`, in which the log has the disk.
pub const FREE_STEP_PAUSE_MS: u64 = 10;
/// Maximum number of pieces of a Raft snapshot or a backup queued between the encoding or decoding thread and the
/// connection.
pub const PIECES_QUEUED_MAX: usize = 4;
/// Timeout for sending or receiving one piece of a streamed Raft snapshot or backup.
pub const PIECE_TIMEOUT_MS: u64 = 30_000;
/// Maximum size in bytes of one Raft message.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum size in bytes of the entries in one append message, as Raft counts them. A single entry may exceed it.
pub const APPEND_BYTES_MAX: u64 = 256 << 10;
/// Maximum number of unacknowledged append messages to one follower.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// Maximum number of log entries in one Raft message.
pub const MESSAGE_ENTRIES_MAX: usize = 65_536;
/// Maximum size in bytes of the pieces into which a Raft message or a snapshot is split for sending.
pub const PIECE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of Raft proposals in flight.
pub const PROPOSALS_MAX: usize = 256;
/// Maximum number of linearizable reads in flight.
pub const READS_MAX: usize = 1024;
/// Maximum total size in bytes of uncommitted Raft proposals.
pub const UNCOMMITTED_BYTES_MAX: u64 = 16 << 20;

/// Number of log entries since the last Raft snapshot that triggers a new one.
pub const SNAPSHOT_ENTRIES: u64 = 4096;
/// Total size in bytes of log entries since the last Raft snapshot that triggers a new one.
pub const SNAPSHOT_BYTES: u64 = 16 << 20;
/// Number of log entries kept before a Raft snapshot, so that a slightly lagging follower does not need the snapshot.
pub const KEPT_ENTRIES: u64 = 1024;
/// Snapshot size step: `SNAPSHOT_ENTRIES`, `SNAPSHOT_BYTES` and `KEPT_ENTRIES` each grow by their base value for every
/// this many bytes of the last Raft snapshot.
pub const SNAPSHOT_SCALE_BYTES: u64 = 128 << 20;
/// Factor by which the leader delays its next Raft snapshot while a follower is loading one.
pub const SNAPSHOT_DELAY_FACTOR: u64 = 8;
/// Maximum number of entries removed from the Raft log in one compaction step.
pub const COMPACTION_ENTRIES_MAX: u64 = 256;

/// Interval between the Raft leader's heartbeats, in ticks.
pub const HEARTBEAT_TICKS: usize = 2;
/// Shortest Raft election timeout, in ticks.
pub const ELECTION_TICKS: usize = 10;
/// Number of distinct Raft election timeouts. Each member's timeout is chosen by its id.
pub const ELECTION_SPREAD: u64 = 16;
/// Number of ticks after which every Raft election that was in progress has ended.
pub const ELECTION_OVER_TICKS: u64 = 50;
/// Interval in ticks at which a member that has lost state queries the others.
pub const QUERY_TICKS: u64 = 5;
/// Interval in ticks at which a member that has lost state repeats that in its log.
pub const LOST_WARNING_TICKS: u64 = 300;
/// Number of ticks without a message after which a member that had lost state counts as down instead.
pub const LOST_PEER_TICKS: u64 = 30;
/// Maximum number of members in a progress table. One may be joining while another is being removed.
pub const PROGRESS_MEMBERS_MAX: usize = META_MEMBERS_MAX + 1;
/// Number of ticks after which an unacknowledged Raft snapshot is sent again.
pub const SNAPSHOT_RETRY_TICKS: u64 = 100;
/// Timeout for a linearizable read or a proposal, in Raft ticks.
pub const REQUEST_TIMEOUT_TICKS: u64 = 30;
/// Maximum number of missed Raft ticks that are replayed after the process has stalled.
pub const CATCH_UP_TICKS: u64 = 3;

/// Interval at which storage nodes send heartbeats.
pub const NODE_HEARTBEAT_MS: u32 = 1000;
/// Number of storage nodes from which Raft followers relay heartbeats to the leader.
pub const RELAY_NODES_MIN: usize = 32;
/// Time for which a relaying follower collects heartbeats before it forwards the batch.
pub const RELAY_INTERVAL_MS: u64 = 200;
/// Size at which a batch of relayed heartbeats is full: number of heartbeats, and bytes.
pub const RELAY_BATCH_MAX: (usize, usize) = (1024, MEMBER_BYTES_MAX / 2);
/// Maximum share of one caller key in a batch of relayed heartbeats: number of heartbeats, and bytes.
pub const RELAY_SHARE_MAX: (usize, usize) = (2 * NODES_PER_PRINCIPAL_MAX, RELAY_BATCH_MAX.1 / 16);
/// Maximum number of relayed heartbeats that the leader processes before it yields the driver thread.
pub const RELAY_TURN_MAX: usize = 128;
/// Maximum number of records of one kind (such as volumes or groups) that one of the leader's periodic scans inspects
/// at a time. The next scan resumes after them.
pub const SWEEP_MAX: usize = 512;
/// Number of unhealthy groups or volumes up to which healing and `Status` inspect all of them every time. Above it they
/// work incrementally.
pub const TROUBLED_MAX: usize = 1024;
/// Number of volumes inspected in each step of the incremental scan that computes cluster health when very many volumes
/// are unhealthy. Also the number of worst volumes that the scan keeps.
pub const SURVEY_VOLUMES_MAX: usize = 256;
/// Delay between two steps of the incremental scan that computes cluster health when very many volumes are unhealthy.
pub const SURVEY_INTERVAL_MS: u64 = 50;
/// Number of unhealthy devices that lengthen the delay between two steps of the health scan by [`SURVEY_INTERVAL_MS`].
pub const SURVEY_DEVICES_PER_INTERVAL: usize = 1024;
/// Ratio of the cluster-wide limit on concurrent volume repair tasks to the per-node limit for tasks of the same
/// priority.
pub const TASKS_PER_PLACE_MAX: usize = 128;
/// Maximum rate, in replicas per second, at which the leader asks devices to list their replicas and those replicas'
/// space usage.
pub const LISTED_PER_SECOND_MAX: u32 = 100_000;
/// Burst allowance of the rate limit `LISTED_PER_SECOND_MAX`: the time by which the leader's requests that devices list
/// their replicas may run ahead of that rate.
pub const LISTED_AHEAD_MS: u64 = 20;
/// Number of devices up to which a cluster counts as small. In a small cluster every deletion makes the leader reread
/// each device's list of replicas, and `Status` checks that a device can be drained before it suggests doing so.
pub const EAGER_DEVICES_MAX: usize = 64;
/// Work limit for one search for trashed volumes and snapshots to delete from full devices: after this many replicas,
/// the search inspects no further device.
pub const ROOM_REPLICAS_MAX: usize = 4096;
/// Time without a heartbeat after which a storage node counts as down.
pub const NODE_SILENCE_MS: u64 = 5000;
/// Time between two ticks of the leader from which it counts as having been paused (rule PA8). It is shorter than
/// [`NODE_SILENCE_MS`] by more than the interval between heartbeats.
pub const LEADER_PAUSE_MS: u64 = 3000;
/// Number of times that a process must report between the claims of another for its identity, to prove that the two are
/// twins. Fewer reports could be delayed messages of a process that has ended.
pub const TWIN_PROOF_REPORTS: u32 = 3;
/// Minimum time in milliseconds for which a process must have claimed an identity before it is reported as a twin.
pub const TWIN_PROOF_MS: u64 = 2000;
/// Silence in milliseconds after which an identity passes to a process that has run at the same time as its owner. It
/// exceeds the time that a restart takes.
pub const TWIN_OVERLAP_WAIT_MS: u64 = 30_000;
/// Time in milliseconds after its last claim for which a rejected process is remembered and reported.
pub const RIVAL_KEPT_MS: u64 = 15_000;
/// Maximum number of twins in the replicated state, and of contested claims that a server tracks.
pub const TWINS_MAX: usize = 1024;
/// One principal's share of [`TWINS_MAX`].
pub const TWINS_PER_PRINCIPAL_MAX: usize = 256;
/// Minimum number of hosts for the problem `no-rebuild-room`. With fewer, three replicas can't be rebuilt in any case.
pub const HEADROOM_HOSTS_MIN: usize = 4;
/// Number of hosts whose loss the check for `no-rebuild-room` examines: those with the most data.
pub const HEADROOM_HOSTS_MAX: usize = 32;
/// Number of replicas of each medium that the check for `no-rebuild-room` visits.
pub const HEADROOM_GROUPS_MAX: usize = 4096;
/// Maximum number of credentials about which a host can query the leader in one request.
pub const CHECKED_CREDENTIALS_MAX: usize = 16;
/// Time without a Raft message after which a metadata server counts as down.
pub const MEMBER_SILENCE_MS: u64 = 3000;
/// Time for which a host counts as stopped after its shutdown was approved. By then its node and its metadata server
/// are detected as down.
pub const LEAVING_MS: u64 = 30_000;
/// Timeout for the leader's test connection to a host that requests a reachability check.
pub const CONNECT_BACK_MS: u64 = 1000;
/// Time without a report after which an export process counts as down.
pub const EXPORT_SILENCE_MS: u64 = NODE_SILENCE_MS;
/// Maximum number of export processes in a cluster.
pub const EXPORTS_MAX: usize = 20_000;
/// Maximum number of export processes, which serve volumes to VMs, for one principal, so that a compromised host cannot
/// use up [`EXPORTS_MAX`].
pub const EXPORTS_PER_PRINCIPAL_MAX: usize = 256;
/// Maximum number of ids that an export, a process that serves volumes to VMs, may list in its liveness report: one for
/// each of its threads, plus one for the process itself.
pub const EXPORT_IDS_MAX: usize = 16;
/// Maximum number of exports (processes that serve volumes to VMs) in one page of a list response. Each entry lists up
/// to [`UNHEALTHY_MAX`] VMs.
pub const EXPORT_PAGE_MAX: usize = 32;

/// Maximum number of networks from which one initiator (a remote host) may connect.
pub const INITIATOR_NETWORKS_MAX: usize = 8;
/// Maximum length in bytes of the family of an initiator.
pub const FAMILY_BYTES_MAX: usize = 128;
/// Time after the start of a metadata recovery during which an unknown initiator is told to retry.
pub const INITIATOR_RECOVERY_GRACE_S: u64 = 24 * 3600;
/// Maximum number of volumes that one discovery examines. Initiators request it without authentication.
pub const DISCOVERY_VISITS_MAX: usize = 16_384;
/// Maximum number of processes of one export whose initiators the leader remembers. Two run during a take-over.
pub const PORTAL_PROCESSES_MAX: usize = 2;
/// Time for which a new leader waits for the reports of all portals before it chooses paths.
pub const FIRST_PORTAL_REPORTS_MS: u64 = 2000;
/// Minimum time for which an export with connected initiators keeps a volume (rule NV4).
pub const TARGET_STAY_MS: u64 = 3000;
/// Time for which an initiator may wait for its volume to move before that is a problem.
pub const PATH_MISSING_MS: u64 = 3000;
/// Time in which a holder must confirm a denial. A repair worker fences it otherwise.
pub const DENIAL_CONFIRMATION_MS: u64 = 3000;
/// Time for which a denial may be pending before that is a problem.
pub const DENIAL_OVERDUE_MS: u64 = 10_000;
/// Maximum number of volumes in each list of the command that advances denials.
pub const DENIALS_PER_COMMAND_MAX: usize = 256;
/// Maximum number of denials of one volume that an export is told at a time, so that the response fits into a message.
/// Denials of hosts that are connected to the export come on top.
pub const DENIALS_PER_UPDATE_MAX: usize = 32;

/// Maximum number of concurrent requests for the diagnostics of a process (for support bundles).
pub const COLLECTIONS_MAX: usize = 64;
/// Timeout for a metadata server to respond at its advertised address, which is checked before it is added to the
/// cluster.
pub const MEMBER_RESPONSE_MS: u64 = 1000;
/// Interval at which a metadata server that knows no leader probes the configured addresses for the other members, in
/// milliseconds.
pub const SEARCH_INTERVAL_MS: u64 = 5000;
/// Maximum number of addresses that a metadata server probes for other members, and of member addresses that it caches.
pub const PLACES_MAX: usize = 4 * META_MEMBERS_MAX;
/// Maximum number of log entries by which a Raft member may lag and still count towards the quorum when another member
/// is removed.
pub const READY_ENTRIES: u64 = 1024;
/// Minimum interval between log entries that record small changes in a device's usage.
pub const REPORT_INTERVAL_MS: u64 = 30_000;
/// Interval between log entries that record how far up to [`SWEEP_MAX`] devices have committed. If the leader's memory
/// is lost in a power failure, a disk's loss of later commits may go unnoticed (rule FD2).
pub const COMMIT_REPORT_INTERVAL_MS: u64 = 2000;
/// The capacity of a device varies with the reserves of its store. A rise by at most this many bytes, or by at most 1%,
/// is not a growth, and waits for [`REPORT_INTERVAL_MS`].
pub const CAPACITY_NOISE_BYTES: u64 = 64 << 20;
/// Number of most recent cluster events that are kept without gaps.
pub const EVENTS_KEPT: usize = 4096;
/// Number of older cluster events kept in each category's ring buffer.
pub const RING_EVENTS_KEPT: usize = 1024;
/// Number of each caller's newest events in a ring buffer that are evicted last, so that one caller's flood cannot push
/// them out.
pub const CALLER_EVENTS_KEPT: usize = 16;
/// Number of stored cluster events above which the ring buffers are trimmed to their size.
pub const EVENTS_STORED_MAX: usize = EVENTS_KEPT + 7 * RING_EVENTS_KEPT;
/// Default and minimum time for which a device may be down before its replicas are rebuilt elsewhere. Below the
/// minimum, a node restart would trigger rebuilds.
pub const REBUILD_AFTER_MS: (u64, u64) = (600_000, 1000);
/// Maximum configurable time for which a device may be down before its replicas are rebuilt elsewhere.
pub const REBUILD_AFTER_MS_MAX: u64 = 30 * 86_400_000;
/// Interval at which the leader logs how long it has waited for an unresponsive device. A leader change loses at most
/// this much of the wait.
pub const ABSENCE_STEP_MS: u64 = 5000;
/// Time for which the record of a removed or replaced device is kept.
pub const GONE_KEPT_MS: u64 = 30 * 86_400_000;
/// Time for which the restart reservation taken by `cairn upgrade wait` keeps a node in maintenance. A reservation is a
/// host's permission to restart its servers during a rolling upgrade.
pub const RESTART_RESERVED_MS: u64 = 15 * 60_000;
/// Time for which a restarted node must be up before another may restart. Lets clients reconnect to it and report the
/// state of their replicas.
pub const RESTART_SETTLE_MS: u64 = 3000;
/// Maximum number of log entries by which a metadata server may lag while another one restarts.
pub const CAUGHT_UP_ENTRIES: u64 = 256;
/// Default and maximum of the setting `finish-upgrade-after`: the time from when all processes support a new feature
/// level until the leader activates it.
pub const FINISH_UPGRADE_AFTER_MS: (u64, u64) = (86_400_000, 366 * 86_400_000);
/// Maximum number of software versions in the cluster's version history, and in the list of running versions in a
/// status response.
pub const VERSIONS_MAX: usize = 16;
/// Maximum number of hosts in one page of a list.
pub const HOST_PAGE_MAX: usize = 32;
/// Maximum number of services, and of credentials, that the description of one host lists.
pub const HOST_PARTS_SHOWN_MAX: usize = 64;
/// Maximum number of guests that the refusal to remove their host names.
pub const GUESTS_NAMED_MAX: usize = 10;
/// Number of removed hosts whose result is kept for a repeated request.
pub const REMOVED_HOSTS_KEPT: usize = 256;
/// Time for which the devices of a host must be up again before its maintenance ends by itself.
pub const HOST_SETTLE_MS: u64 = 10_000;

/// Maximum duration of a node's maintenance mode.
pub const MAINTENANCE_MS_MAX: u64 = 7 * 86_400_000;
/// Time for which the locator LED of a device's drive bay stays on.
pub const LOCATE_MS: u64 = 900_000;
/// Maximum number of disks whose hardware details one command records.
pub const HARDWARE_NOTES_MAX: usize = 128;
/// Time that a new leader waits for the first status reports from clients that have volumes attached. A client reports
/// every 2 s while a replica lacks blocks.
pub const FIRST_REPORTS_MS: u64 = 3000;
/// Interval between the leader's healing rounds.
pub const HEAL_INTERVAL_MS: u64 = 1000;
/// Maximum number of concurrent replica rebuilds: in the cluster, and onto one device. Each starts by reading a whole
/// replica, so more would slow all of them down and delay guest I/O.
pub const REBUILDS_MAX: (usize, usize) = (32, 4);
/// Maximum number of concurrent replica moves off draining nodes and devices.
pub const DRAINS_MAX: usize = 16;
/// Maximum number of concurrent moves that spread replicas over more distant failure domains.
pub const SPREADS_MAX: usize = 2;
/// Interval between scans for replicas that could be spread over more distant failure domains.
pub const SPREAD_INTERVAL_MS: u64 = 10_000;
/// Number of groups checked in each scan for replicas to spread. The next scan resumes after them.
pub const SPREAD_GROUPS_MAX: usize = 2048;
/// Work limit for each scan for replicas to spread: the number of target searches times the number of devices in the
/// cluster.
pub const SPREAD_LOOKS_MAX: usize = 4096;
/// Time for which all devices involved must have been up before a replica is moved to spread it. A device that
/// alternates between two nodes therefore causes no moves.
pub const SPREAD_STEADY_MS: u64 = 60_000;
/// Maximum number of replicas for which a target device is searched, per status request and per round of move
/// decisions.
pub const SPARE_SEARCHES_MAX: usize = 256;
/// Maximum number of unhealthy volumes listed in one status response.
pub const UNHEALTHY_MAX: usize = 100;
/// Maximum number of problems with the same code in one response. One extra entry counts the rest.
pub const PROBLEMS_PER_CODE_MAX: usize = 32;
/// Maximum number of volumes that one health problem lists, each of which gets a series of the problem metric.
pub const PROBLEM_VOLUMES_MAX: usize = 10;
/// Maximum length in bytes of the message that is stored for an open health problem.
pub const PROBLEM_MESSAGE_BYTES_MAX: usize = 512;
/// Maximum number of starts, and of ends, of health problems that one review records.
pub const PROBLEM_CHANGES_MAX: usize = 64;
/// Time for which a health problem must be absent before it ends: at first, and at most if it keeps returning.
pub const PROBLEM_END_DELAY_MS: std::ops::RangeInclusive<u64> = 15_000..=600_000;
/// Time after its end within which the return of a health problem counts as flapping.
pub const FLAP_MEMORY_MS: u64 = 600_000;
/// Maximum number of ended health problems that the leader remembers in order to detect flapping.
pub const FLAPS_TRACKED_MAX: usize = 1024;
/// Time that a new leader gets to detect an open health problem again: one that follows from periodic reports, and one
/// that follows from a survey of all volumes or from a rare operation.
pub const PROBLEM_RELEARN_MS: (u64, u64) = (30_000, 600_000);
/// Time without a leader from which `no-leader` is sent to receivers, and recorded afterwards.
pub const NO_LEADER_REPORTED_MS: u64 = 20_000;
/// Maximum number of receivers of notifications.
pub const RECEIVERS_MAX: usize = 16;
/// Maximum length in bytes of a receiver's name.
pub const RECEIVER_NAME_BYTES_MAX: usize = 64;
/// Maximum length in bytes of a receiver's URL or password.
pub const RECEIVER_SECRET_BYTES_MAX: usize = 2048;
/// Maximum size in bytes of a receiver's CA certificates.
pub const RECEIVER_CA_BYTES_MAX: usize = 16 << 10;
/// Maximum number of recipients of a mail receiver.
pub const MAIL_RECIPIENTS_MAX: usize = 16;
/// Default time between two requests to a heartbeat URL.
pub const HEARTBEAT_INTERVAL_MS: u64 = 60_000;
/// Permitted times between two requests to a heartbeat URL.
pub const HEARTBEAT_INTERVAL_MS_RANGE: std::ops::RangeInclusive<u64> = 1000..=86_400_000;
/// Number of pending notifications of one receiver above which those about ended problems are dropped.
pub const NOTIFICATIONS_PENDING_MAX: usize = 256;
/// Maximum number of notifications in one mail or Slack message.
pub const NOTIFICATION_BATCH_MAX: usize = 20;
/// Interval at which a server checks for deliveries that are due.
pub const DELIVERY_POLL_MS: u64 = 500;
/// Timeout for one delivery to a receiver, from the DNS lookup to the response.
pub const DELIVERY_TIMEOUT_MS: u64 = 10_000;
/// Pause after a failed delivery: the first, which doubles with each further failure, and the longest.
pub const DELIVERY_RETRY_MS: std::ops::RangeInclusive<u64> = 1000..=60_000;
/// Number of consecutive failed deliveries that raise the problem `receiver-failing`.
pub const DELIVERY_FAILURES_MIN: u32 = 3;
/// Maximum number of muted health problems in a cluster.
pub const MUTES_MAX: usize = 64;
/// Allowed range for the time for which an operator may mute (silence) a health problem.
pub const MUTE_MS: std::ops::RangeInclusive<u64> = 1000..=366 * 86_400_000;
/// Commit latency above which a metadata change counts as slow.
pub const SLOW_CHANGE_MS: u64 = 500;
/// Threshold for the problem `meta-slow`: this many consecutive slow metadata changes, spanning at least this many
/// milliseconds. A single stall does not trigger it.
pub const SLOW_CHANGES_MIN: (u64, u64) = (5, 10_000);
/// Time for which slow metadata changes are remembered if no further change follows.
pub const SLOW_CHANGES_KEPT_MS: u64 = 120_000;
/// Interval at which the volume health metrics are recomputed.
pub const CONDITION_INTERVAL_MS: u64 = 5000;
/// Time without progress after which a storage node's task to repair a volume is abandoned, so that the node can repair
/// another volume. The second value applies while the node compares replicas, which can run for a while without visible
/// progress.
pub const REPAIR_STUCK_MS: (u64, u64) = (60_000, 600_000);
/// Initial and maximum backoff before a stalled repair of a volume is retried. The delay doubles after each failed
/// attempt.
pub const REPAIR_PAUSE_MS: (u64, u64) = (300_000, 6 * 3_600_000);
/// Delays before a device's state change is logged as an event: time without heartbeats until "unresponsive", and time
/// with heartbeats until "back". A flapping device therefore logs at most one pair of events in the sum of the two
/// delays.
pub const SILENCE_NOTED_MS: (u64, u64) = (10_000, 10_000);
/// Maximum number of attached volumes on whose status a client reports in one request.
pub const ATTACHMENT_REPORTS_MAX: usize = 64;
/// Maximum number of replicas of one group in a client's status report on a volume.
pub const REPORTED_MEMBERS_MAX: usize = 16;
/// Time for which a guest still counts as blocked on I/O after its client last reported that it was blocked.
pub const WAIT_SILENCE_MS: u64 = 5000;
/// Maximum number of volumes that a metadata recovery has not found, and whose blocked guests the leader tracks.
pub const UNFOUND_WAITS_MAX: usize = 1024;
/// Time after its last repetition at which the leader forgets a report of a guest's errors. What was committed stays.
pub const ERROR_REPORT_SILENCE_MS: u64 = 10_000;
/// Maximum number of reports of waits, and of uncommitted errors, that the leader keeps for one volume. Reports from
/// credentials of tenants are counted separately.
pub const REPORTERS_PER_VOLUME_MAX: usize = 16;
/// Maximum number of reports of guests' errors in one command.
pub const ERRORS_PER_COMMAND_MAX: usize = 256;
/// Maximum number of records of errors for one volume. Each covers one guest and one cause.
pub const GUEST_ERRORS_PER_VOLUME_MAX: usize = 8;
/// Maximum number of guests with blocked I/O that each get their own cluster event in one batch. One extra event counts
/// the rest.
pub const WAIT_EVENTS_MAX: usize = 8;
/// Maximum number of waits for devices that the leader ends with one command.
pub const WAIT_ENDS_MAX: usize = 64;
/// Time for which the leader keeps a wait that needs an operator after a report has omitted it.
pub const WAIT_OMITTED_MS: u64 = 10_000;
/// Minimum time for which the leader must have seen a wait for a device before it times out, if a tenant can forge the
/// wait. Limits the rate at which a tenant can cause commands and events.
pub const TENANT_WAIT_MIN_MS: u64 = 10_000;
/// Time for which a loss that an operator has accepted while the volume had no holder applies to its next holder.
pub const DEFERRED_ACCEPTANCE_MS: u64 = 600_000;
/// Maximum number of checks for discarded writes in one heartbeat, in its response, and in one command.
pub const WRITE_CHECKS_MAX: usize = 64;
/// Maximum number of records of saved writes for one group. The oldest is dropped; its event and its files remain.
pub const SALVAGES_PER_GROUP_MAX: usize = 4;
/// Maximum number of replicas of one group that are kept because they have writes which the group has lost.
pub const KEPT_REPLICAS_PER_GROUP_MAX: usize = 2;
/// Maximum number of block ranges that an event or a message names.
pub const NAMED_RANGES_MAX: usize = 4;
/// Minimum interval between two batches of cluster events about guests whose I/O is blocked.
pub const WAIT_EVENTS_PAUSE_MS: u64 = 10_000;

/// Target total number of load samples that the leader receives per second. Determines the reporting interval.
pub const LOAD_SAMPLES_PER_SECOND: u32 = 2000;
/// Maximum number of volumes whose latest load sample the leader keeps. Each takes under 1 KiB.
pub const LOAD_VOLUMES_MAX: usize = 20_000;
/// Maximum number of volumes for which the leader keeps a load history.
pub const LOAD_VOLUME_HISTORIES_MAX: usize = 200;
/// Maximum number of devices for which the leader keeps a load history.
pub const LOAD_DEVICE_HISTORIES_MAX: usize = 2048;
/// Length of one time bucket in a load history.
pub const LOAD_STEP_MS: u64 = 10_000;
/// Number of time buckets in a load history.
pub const LOAD_STEPS: u64 = 360;
/// The resolutions of the replicated load archive, as (step in milliseconds, number of steps): an hour, a day and a
/// week. They are part of the format of the state.
pub const LOAD_RESOLUTIONS: [(u64, u64); 3] = [(60_000, 60), (900_000, 96), (3_600_000, 168)];
/// Maximum number of volumes, and of devices, in the load archive. A complete series is encoded in 18 KiB.
pub const ARCHIVED_LOADS_MAX: usize = 1000;
/// Maximum length of the period of one command that adds to the load archive.
pub const ARCHIVED_LOAD_SPAN_MS_MAX: u64 = 900_000;
/// Minimum interval between commands that add to the load archive.
pub const LOAD_ARCHIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between those commands for each series in them. Bounds their share of the Raft log to 2.5 KB/s.
pub const LOAD_ARCHIVE_INTERVAL_PER_SERIES: Duration = Duration::from_millis(30);
/// Minimum interval between passes that drop old load samples.
pub const LOAD_SWEEP_INTERVAL: Duration = Duration::from_secs(4);
/// Maximum number of volumes or devices in one page of a load listing.
pub const LOAD_PAGE_MAX: usize = 1000;
/// Default of the setting `slow-after`: the time for which a device must be slow before that is reported as a problem.
pub const SLOW_AFTER_MS: u64 = 300_000;
/// Allowed range of the setting `slow-after`.
pub const SLOW_AFTER_MS_RANGE: std::ops::RangeInclusive<u64> = 5000..=7 * 86_400_000;
/// A device is slow if its service time exceeds this multiple of its own past, or of the median for its storage medium.
pub const SLOW_FACTOR: f32 = 3.0;
/// A device is slow if its service time exceeds this multiple of the lower quartile for its storage medium.
pub const SLOW_FACTOR_OF_FASTEST: f32 = 10.0;
/// Minimum number of busy devices of one storage medium needed to compare their speeds.
pub const SLOW_PEERS_MIN: usize = 3;
/// Minimum number of operations that a load sample needs for the leader to judge the disk's speed from it. Fewer
/// suffice if their mean latency is at least a tenth of the time that the sample covers.
pub const SLOW_OPERATIONS_MIN: u64 = 3;
/// Minimum observation time before a device counts as slow, and before its past speed is used as a baseline for
/// comparison.
pub const SLOW_SEEN_MIN: Duration = Duration::from_secs(4);
/// Approximate amount of busy time over which a device's baseline service time is averaged.
pub const SLOW_PAST: Duration = Duration::from_secs(86_400);
/// Time for which a slow device still counts as slow after its I/O has stopped.
pub const SLOW_KEPT: Duration = Duration::from_secs(3600);
/// Maximum number of volumes that `explain slow` examines, and of slow devices that `status` lists.
pub const SLOW_EXAMINED_MAX: usize = 100;
/// Maximum number of slow volumes that `explain slow` lists.
pub const SLOW_NAMED_MAX: usize = 20;
/// Minimum network round-trip time that `explain slow` reports as a cause of slowness.
pub const SLOW_NETWORK_US: u64 = 2000;
/// Factor by which a volume's latency must exceed its usual latency under the same load for the volume to count as
/// slow.
pub const SLOW_VOLUME_FACTOR: f32 = 20.0;
/// Factor above which a volume's latency is examined for a cause. A sample with a cause does not become usual.
pub const SLOW_VOLUME_SUSPECT_FACTOR: f32 = 4.0;
/// Latency in microseconds below which a volume never counts as slow.
pub const SLOW_VOLUME_HARMLESS_US: f32 = 10_000.0;
/// Request size in bytes above which a volume's expected latency grows in proportion.
pub const SLOW_VOLUME_REQUEST_BYTES: f32 = 65_536.0;
/// Time for which a disk or a link must have slowed a volume down before the problem `volume-slow` is raised.
pub const SLOW_VOLUME_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of slow volumes that the cluster status names.
pub const SLOW_VOLUMES_SHOWN_MAX: usize = 10;
/// Maximum number of replicas on devices that are down for which one status request searches a spare device.
pub const REBUILD_OUTLOOKS_MAX: usize = 64;
/// Maximum number of failed optional parts in the report of one process.
pub const IMPAIRMENTS_MAX: usize = 16;
/// Maximum stored length in bytes of the description of a failed optional part.
pub const IMPAIRMENT_BYTES_MAX: usize = 512;
/// Number of reports about failed optional parts per second above which the leader lengthens their interval.
pub const IMPAIRMENT_REPORTS_PER_SECOND: u32 = 100;
/// Maximum number of causes of slowness reported for one volume.
pub const CAUSES_MAX: usize = 5;
/// A cause of slowness is reported only if it accounts for at least `1 / CAUSE_PARTS` of the latency or of a device's
/// work.
pub const CAUSE_PARTS: u64 = 3;
/// Percentage of time spent waiting for a CPU from which a thread counts as starved.
pub const STARVED_PERCENT: u32 = 50;
/// Percentage of busy time from which a thread counts as saturated.
pub const SATURATED_PERCENT: u32 = 90;
/// Amount of outstanding work from other sources, in 4 KiB requests, from which a device counts as congested.
pub const CROWDED_BACKLOG: u64 = 8;
/// Percentage of a device's work that other volumes must cause before `explain slow` blames a noisy neighbor for a
/// volume's latency.
pub const NEIGHBOURS_PERCENT: u32 = 60;

/// Default of the setting `dead-after`: the time without any sign of life after which the client that has attached a
/// volume counts as dead, so that a storage node may take the volume over and repair it. A live client never reaches
/// the timeout: it reports every 10 s, and the storage nodes continuously report its open connections.
pub const HOLDER_SILENCE_MS: u64 = 60_000;
/// Time for which a network path to a running process must have failed to be a problem.
pub const PATH_PROBLEM_MS: u64 = 10_000;
/// Time after which a client's report about its connections expires. It is repeated every 2 to 4 s.
pub const PATH_REPORT_SILENCE_MS: u64 = 10_000;
/// Pause between the rounds of checks of a process that has a failing path. Other processes pause twice as long.
pub const PATH_CHECK_INTERVAL_MS: u32 = 5000;
/// Number of nodes and exports for each of which the pause between checks grows by [`PATH_CHECK_INTERVAL_MS`].
pub const PATH_CHECKERS_PER_INTERVAL: usize = 500;
/// Time that a round of checks and its report may take.
pub const PATH_CHECK_MS_MAX: u64 = 20_000;
/// Number of paths that a process checks in one round, besides those that fail.
pub const PATH_TARGETS_PER_ROUND: usize = 4;
/// Maximum number of paths that `cairn doctor` checks.
pub const PATH_TARGETS_LISTED_MAX: usize = 2048;
/// Maximum number of clients for which one process reports its paths.
pub const PATH_CLIENTS_MAX: usize = 256;
/// Maximum number of reports of failing paths that the leader keeps for clients.
pub const PATH_REPORTS_MAX: usize = 8192;
/// Maximum number of reports of failing paths that the leader keeps for the clients of one principal.
pub const PATH_REPORTS_PER_PRINCIPAL_MAX: usize = 1024;
/// Maximum number of attached groups, and of unhealthy ones, that a healing round searches for unreachable replicas.
pub const PATH_GROUPS_MAX: usize = 8192;
/// Allowed range of the setting `dead-after`.
pub const DEAD_AFTER_MS_RANGE: std::ops::RangeInclusive<u64> = NODE_SILENCE_MS..=7 * 86_400_000;
/// Time without a report after which a storage node that has attached a volume to repair it counts as dead, so that
/// another node may take over. A live one reports at least every 10 s.
pub const REPAIR_WORKER_SILENCE_MS: u64 = 30_000;
/// Time without a report after which a CLI command that holds a volume, such as an import, counts as dead. It reports
/// every 10 s. A false positive only makes the command fail.
pub const COMMAND_SILENCE_MS: u64 = 15_000;
/// Delay before a storage node is assigned to reconcile a volume that was detached while its replicas may differ. A
/// client may reattach the volume right away, which also reconciles the replicas and makes the assignment unnecessary.
pub const UNEQUAL_REPLICAS_PAUSE_MS: u64 = 5000;
/// Minimum time span over which the copy rate of a repair is measured.
pub const RATE_SAMPLE_MS: u64 = 1500;
/// Minimum interval at which the leader rereads a device's list of replicas when the only reason is that some replica
/// elsewhere in the cluster may have become unneeded.
pub const RELEASE_INTERVAL_MS: u64 = 30_000;
/// Maximum number of old replicas on replaced devices that the leader tracks because they may have good copies of
/// blocks that their group has lost.
pub const LATE_COPIES_MAX: usize = 4096;
/// Time for which damage must have been reported before a replaced device is brought back for it. The members repair
/// any other damage than a lost block sooner.
pub const REINSTATE_AFTER_MS: u64 = 4000;
/// Time for which the verification of a group's only replica permits its former members to drop theirs.
pub const VERIFIED_KEPT_MS: u64 = 600_000;

/// Amount by which a recovery of lost metadata raises group epochs and volume revisions, so that it does not reuse
/// numbers that were issued but that it has not seen.
pub const RECOVERY_STEP: u32 = 1000;
/// Minimum amount by which a recovery of lost metadata raises a volume's generation, the fencing number issued to each
/// client that attaches it, so that no number is issued twice. The actual increase is less than twice this amount.
pub const GENERATION_STEP: u32 = 1 << 16;
/// Maximum amount by which a volume's fencing number (generation), as reported by a device after a metadata recovery,
/// may exceed the latest known one and still be trusted. Keeps a compromised node from exhausting the number space,
/// while allowing for the increases made by four earlier recoveries that this one has not seen.
pub const LATE_GENERATIONS_MAX: u32 = 8 * GENERATION_STEP;
/// Maximum amount by which the epoch of a group configuration reported after a recovery may exceed the known epoch and
/// still be trusted.
pub const LATE_EPOCHS_MAX: u64 = 1 << 20;
/// Time after startup during which a metadata server lets a client attach a volume only once the volume's devices have
/// reported their replicas. Those reports would reveal that the server was started from an old copy of its state, and
/// so might give the client a fencing number that was already issued.
pub const START_DOUBT_MS: u64 = 60_000;
/// Highest configuration epoch of a replica group that is accepted in a report, so that incrementing the epoch later
/// cannot overflow.
pub const EPOCH_MAX: u64 = 1 << 62;
/// Maximum number of threads that concurrently compute the progress report of a metadata recovery.
pub const OVERVIEWS_MAX: usize = 8;
/// Maximum number of missing devices listed in the status of a metadata recovery.
pub const MISSING_LISTED_MAX: usize = 4096;
/// Maximum number of replicas of one group that a metadata recovery records from the devices' reports. The oldest are
/// dropped first.
pub const FOUND_REPLICAS_MAX: usize = 64;
/// Times for which a new leader delays finishing a metadata recovery so that running clients can report their attached
/// volumes. The first always applies. The second applies while nodes report a connected client that has not reported
/// itself.
pub const CLIENTS_RETURN_MS: (u64, u64) = (3000, 30_000);
/// Maximum time that dropping the Raft log store waits for `sled` to release its lock.
pub const LOG_CLOSE_MS: u64 = 30_000;

/// Interval in milliseconds at which a server measures its file system, refills its reserve, or checks for room to
/// start.
pub const DISK_CHECK_MS: u64 = 500;
/// Share of a file system's bytes or inodes, in percent, below which its free space is low (`meta-disk-low`).
pub const DISK_LOW_PERCENT: u64 = 20;
/// Free bytes that are never low, whatever their share, unless [`DISK_LOW_SNAPSHOTS`] needs more.
pub const DISK_LOW_BYTES: u64 = 4 << 30;
/// Free inodes that are never low, whatever their share.
pub const DISK_LOW_INODES: u64 = 10_000;
/// Number of Raft snapshots that must fit into the free space. Each hourly backup is as large as a snapshot.
pub const DISK_LOW_SNAPSHOTS: u64 = 12;
/// Free bytes, beyond the size of a Raft snapshot, below which a file system is full (`meta-disk-full`). Refilling the
/// reserve leaves this much.
pub const DISK_FULL_BYTES: u64 = 16 << 20;
/// Free inodes below which a file system is full. Refilling the reserve leaves this many.
pub const DISK_FULL_INODES: u64 = 64;
/// Bytes that a server keeps allocated beyond the end of its Raft log.
pub const LOG_RESERVE_BYTES: u64 = 16 << 20;
/// Total bytes of the files of a server's reserve, in addition to twice the size of its Raft snapshot.
pub const RESERVE_BYTES: u64 = 32 << 20;
/// Number of files in a server's reserve. Each also holds an inode.
pub const RESERVE_FILES: u64 = 32;
/// Free bytes that a server provides for a write of its Raft log or snapshot, beyond the expected size.
pub const WRITE_BYTES: u64 = 1 << 20;
/// Free inodes that a server provides for a write, or for its start.
pub const WRITE_INODES: u64 = 2;
/// Free bytes that a server needs to start.
pub const START_BYTES: u64 = 1 << 20;
/// First and longest pause, in milliseconds, before a Raft snapshot that found no space is written again.
pub const SNAPSHOT_SPACE_PAUSES_MS: (u64, u64) = (50, 10_000);
/// Interval in seconds at which a failed metadata backup is repeated.
pub const BACKUP_RETRY_S: u64 = 600;
/// Interval between automatic metadata backups, in seconds.
pub const BACKUP_INTERVAL_S: u64 = 3600;
/// Delay in seconds before the first automatic metadata backup, and between attempts while there is no leader.
pub const BACKUP_CHECK_S: u64 = 10;
/// Retention of automatic metadata backups, in seconds: for hourly backups, and for daily backups.
pub const BACKUPS_KEPT_S: (u64, u64) = (2 * 86_400, 30 * 86_400);
/// Time without a metadata backup, in seconds, after which the problem `backup-old` is reported.
pub const BACKUP_OLD_S: u64 = 26 * 3600;
/// Maximum number of local (non-linearizable) read requests queued for the driver thread.
pub const LOOKS_MAX: usize = 2048;
/// Capacity of the driver thread's event queue. Exceeds the sum of the request limits, so callers cannot crowd out Raft
/// messages.
pub const EVENTS_MAX: usize = 1024 + LOOKS_MAX + READS_MAX + PROPOSALS_MAX;
/// Time for which the driver thread processes queued requests before it runs Raft.
pub const TURN_MS: u64 = 5;
/// Upper bound on that time. On a slow disk it grows with the time of a flush.
pub const REQUESTS_TURN_MS_MAX: u64 = 50;
/// Upper bound on the time for which the leader's periodic duties yield to requests after they have run (rule PA5).
pub const DUTIES_YIELD_MS_MAX: u64 = 1000;
/// Duration from which on an iteration of the driver thread's event loop is logged.
pub const SLOW_TURN_MS: u64 = 100;
/// Time after such a log line in which only a much longer iteration is logged.
pub const SLOW_TURN_LOG_INTERVAL_MS: u64 = 10_000;
/// Maximum number of Raft messages queued for one member. Further ones are dropped, and Raft retransmits.
pub const OUTGOING_MAX: usize = 256;
/// Maximum total size in bytes of the Raft messages queued for one member. A single larger message is allowed.
pub const OUTGOING_BYTES_MAX: usize = 16 << 20;
/// Maximum size in bytes of one request, except from other metadata servers. Any caller may send requests, and they are
/// buffered until complete.
pub const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Maximum size in bytes of one message between metadata servers.
pub const MEMBER_BYTES_MAX: usize = 4 << 20;
/// HTTP/2 flow-control window: the number of bytes of one request that may be in flight.
pub const RPC_WINDOW_BYTES: u32 = 64 << 10;
/// Maximum number of authenticated connections to one metadata server.
pub const CONNECTIONS_MAX: usize = 65_536;
/// Maximum number of connections to one metadata server with the same caller key.
pub const CONNECTIONS_PER_KEY_MAX: usize = 256;
/// Memory limit in bytes for the open RPCs of one caller key, above which new ones are rejected. An RPC counts as
/// [`REQUEST_BYTES_MAX`] until it has a response. Above twice the limit, large responses are dropped.
pub const KEY_BYTES_MAX: usize = 32 << 20;
/// Number of bytes counted against a caller's memory limit for each stream or RPC whose response is ready, in addition
/// to the response's unsent bytes.
pub const CALL_BYTES: usize = 8 << 10;
/// Timeout for receiving a complete request, measured from its headers.
pub const CALL_DEADLINE_MS: u64 = 10_000;
/// Timeout for the driver thread to complete a request.
pub const REQUEST_TIMEOUT_MS: u64 = 4000;

/// Maximum number of principals (hosts, users and tools with a credential) in a cluster.
pub const PRINCIPALS_MAX: usize = 65_536;
/// Maximum number of storage nodes per principal, so that a compromised host cannot use up [`NODES_MAX`].
pub const NODES_PER_PRINCIPAL_MAX: usize = 32;
/// Maximum number of devices per principal, including removed and replaced ones.
pub const DEVICES_PER_PRINCIPAL_MAX: usize = 256;
/// Maximum length in bytes of a cluster's name.
pub const CLUSTER_NAME_BYTES_MAX: usize = 63;
/// Maximum length in bytes of a principal's name.
pub const PRINCIPAL_NAME_BYTES_MAX: usize = 64;
/// Maximum length of each of a principal's lists of tenants, volumes and hosts.
pub const PRINCIPAL_LIST_MAX: usize = 16;
/// Maximum length in bytes of a tenant's name.
pub const TENANT_BYTES_MAX: usize = 64;
/// Maximum number of tenants in a cluster. The full list fits in one response.
pub const TENANTS_MAX: usize = 10_000;
/// Maximum number of public snapshots in a cluster.
pub const PUBLIC_SNAPSHOTS_MAX: usize = 65_536;
/// Maximum number of volumes in the list of over-quota volumes that the leader sends to one storage node. Together with
/// the list of all public snapshots they fit in one response.
pub const POLICY_FULL_MAX: usize = 262_144;
/// Number of groups that the leader inspects per second to compute each storage node's lists of over-quota volumes and
/// public snapshots.
pub const POLICY_GROUPS_MAX: usize = 8192;
/// Maximum number of volumes that a node's compression policy excludes. A node with more compresses nothing.
pub const POLICY_EXCLUDED_MAX: usize = 131_072;
/// Number of records that one update of the compression policies visits, five times a second.
pub const COMPRESSION_VISITS_MAX: usize = 4096;
/// Maximum number of volumes that are being compacted at a time.
pub const COMPACTIONS_MAX: usize = 64;
/// Maximum number of one tenant's volumes that are being compacted at a time, so that it can't block the others.
pub const TENANT_COMPACTIONS_MAX: usize = 8;
/// Time without progress after which a compaction fails. It is long, because a device works on one replica at a time.
pub const COMPACTION_STALL_MS: u64 = 24 * 3_600_000;
/// Time for which a replica may be due for compression before its device has the problem `compression-behind`.
pub const COMPRESSION_LAG_MS_MAX: u64 = 24 * 3_600_000;
/// Like [`COMPRESSION_LAG_MS_MAX`], for a device that is nearly full.
pub const NEARLY_FULL_COMPRESSION_LAG_MS_MAX: u64 = 3_600_000;
/// Maximum time that a new leader waits for usage reports from all devices before it may declare a tenant below its
/// quota again.
pub const USAGE_WAIT_MS: u64 = 600_000;
/// Highest value to which an operator can set the longest snapshot lock.
pub const LOCK_MS_MAX: u64 = 3660 * 86_400_000;
/// Default for the longest snapshot lock (the setting `max-lock`).
pub const LOCK_LIMIT_MS: u64 = 30 * 86_400_000;
/// Number of snapshots and bookmarks of a volume from which only a backup may add one.
pub const ORDINARY_SNAPSHOTS_MAX: usize = cairn_proto::limits::SNAPSHOTS_PER_VOLUME_MAX - 16;
/// Number of snapshots and bookmarks of a volume from which only a scheduled backup may add one.
pub const MANUAL_BACKUP_SNAPSHOTS_MAX: usize = cairn_proto::limits::SNAPSHOTS_PER_VOLUME_MAX - 8;
/// Maximum number of replaced wrappings of a volume's key that are kept for an undo.
pub const FORMER_KEYS_MAX: usize = 32;
/// Maximum number of lost replicas for which one health check searches all devices for a spare that is not admitted.
pub const ADMISSION_SEARCHES_MAX: usize = 8;
/// Interval at which the leader commits the elapsed time to the Raft log while any snapshot is locked against deletion.
/// A lock expires only when both this logged clock and the wall clock have passed its end.
pub const LOCK_CLOCK_STEP_MS: u64 = 5000;
/// Number of entries in the list of revoked keys that key rotations must leave free, so that a stolen key can still be
/// revoked.
pub const REVOCATIONS_RESERVED: usize = 1024;
/// Time for which the old key stays valid after a rotation's new key was first used.
pub const OLD_KEY_GRACE_MS: u64 = 3_600_000;
/// Interval at which the leader checks for key rotations to finish.
pub const ROTATION_SCAN_MS: u64 = 10_000;
/// Minimum interval between audit events for the same key reading the same volume or snapshot without attaching it.
pub const PROBE_EVENT_INTERVAL_MS: u64 = 3_600_000;
/// Maximum number of (reader, volume) pairs that the leader remembers to rate-limit audit events about reads.
pub const PROBES_NOTED_MAX: usize = 65_536;
/// Interval at which the leader checks whether all processes have learned a new root key.
pub const ROOT_SCAN_MS: u64 = 1000;
/// Time that a new leader gives processes to reconnect before it completes a step of a root key rotation.
pub const ROOT_RETURN_MS: u64 = 5000;
/// Maximum number of processes and credentials that a response lists as blocking a root key rotation.
pub const ROOT_MISSING_MAX: usize = 100;
/// Size in bytes at which the audit log rotates to a new file.
pub const AUDIT_FILE_BYTES: u64 = 16 << 20;
/// Number of rotated audit log files that are always kept.
pub const AUDIT_FILES_KEPT: usize = 64;
/// Minimum age in seconds before audit log files beyond `AUDIT_FILES_KEPT` are deleted, so that a flood cannot push out
/// recent entries.
pub const AUDIT_KEPT_S: u64 = 7 * 86_400;
/// Commands per minute allowed for a tenant's credential while the audit log has more than `AUDIT_FILES_KEPT` rotated
/// files.
pub const AUDIT_LINES_PER_MINUTE_MAX: u32 = 1000;
/// Maximum length in bytes of one audit log line.
pub const AUDIT_LINE_BYTES_MAX: u64 = 16 << 20;
/// Minimum interval between log lines about rejected requests from the same caller with the same error code.
pub const REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;
/// Maximum number of (caller, error code) pairs logged per `REFUSAL_LOG_INTERVAL_MS`. The metric still counts all
/// rejected requests.
pub const REFUSED_CALLERS_MAX: usize = 1024;
/// Maximum total number of snapshots and bookmarks (records of deleted snapshots, kept for listing changed blocks) in a
/// cluster.
pub const SNAPSHOTS_MAX: usize = 5_000_000;
/// Maximum total size in bytes of the keys and values of a snapshot's labels.
pub const SNAPSHOT_LABEL_BYTES_MAX: usize = 512;
/// Percentage of free space that each of a volume's devices must exceed for taking a snapshot. On a full device, a
/// snapshot would make the guest's overwrites fail too.
pub const SNAPSHOT_FREE_PERCENT_MIN: u64 = 100 - FULL_PERCENT;
/// Percentage of free space that each of a clone's devices must exceed to flatten it (copy in its origin's data).
/// Below this level the leader may purge other volumes from the trash to free space.
pub const FLATTEN_FREE_PERCENT_MIN: u64 = 10;
/// Maximum number of volumes in one snapshot or rollback request.
pub const VOLUMES_AT_ONCE_MAX: usize = 64;
/// Maximum number of snapshots in one delete request.
pub const DELETIONS_AT_ONCE_MAX: usize = 256;
/// Maximum length of a clone's chain of origin snapshots.
pub const ORIGINS_MAX: usize = 16;
/// Maximum number of clones named in an error message.
pub const CLONES_NAMED_MAX: usize = 10;
/// Time for which the volume state that a rollback has replaced is kept as a snapshot.
pub const UNDONE_KEPT_MS: u64 = 86_400_000;
/// Maximum number of snapshot and rollback requests in progress on the leader: in total, and per caller.
pub const JOB_REQUESTS_MAX: (usize, usize) = (1024, 128);
/// Maximum time for which one RPC waits for a snapshot or rollback to complete before the caller must retry.
pub const JOB_REQUEST_WAIT_MS: u64 = 3000;
/// Time for which the leader keeps working on a snapshot or rollback request after the caller last polled it.
pub const JOB_REQUEST_TTL_MS: u64 = 10_000;
/// Maximum time for which clients pause writes in each successive attempt at a consistent multi-volume snapshot. Later
/// attempts allow for slow hosts.
pub const HOLD_BACK_MS: [u64; 4] = [20, 60, 200, 600];
/// Delay before the leader resends an instruction for taking a snapshot if the client that has attached the volume has
/// not responded.
pub const TASK_REPEAT_MS: u64 = 200;
/// Number of times that the leader notifies the client that has attached a volume of a change, such as a new or deleted
/// snapshot. The notification is repeated because it is not acknowledged.
pub const REFRESHES: u8 = 3;
/// Maximum number of the leader's snapshot instructions that are queued for one client process, and of responses to
/// such instructions in one RPC.
pub const TASKS_QUEUED_MAX: usize = 1024;
/// Maximum number of the leader's snapshot instructions in one message of the `Watch` stream to a client.
pub const NOTICE_TASKS_MAX: usize = 64;
/// Grace period for which a rollback or a snapshot deletion waits for a VM or a snapshot reader that is just detaching.
pub const RELEASE_GRACE_MS: u64 = 2000;
/// Time for which the leader keeps asking devices whether they have frozen a snapshot (stored it completely and made it
/// immutable) after a caller last waited for the answer.
pub const MARK_WANTED_MS: u64 = 10_000;
/// Shortened heartbeat interval of a node while the leader waits for its devices to confirm a snapshot, because the
/// query and response travel with heartbeats. The second value is how long it applies after a new query or a changed
/// response.
pub const MARK_HURRY_MS: (u32, u64) = (100, 2000);
/// Number of pending queries that ask devices to confirm snapshots above which no node is told to shorten its heartbeat
/// interval for faster responses, to avoid overloading the leader.
pub const MARKS_HURRIED_MAX: usize = 600;
/// Interval at which a snapshot request polls whether the devices have confirmed that they have completely stored the
/// snapshot.
pub const MARK_POLL_MS: u64 = 50;
/// Approximate number of groups per node whose devices the leader asks at a time to confirm that they have completely
/// stored a snapshot. Applies to background confirmation, for which no caller is waiting.
pub const CONFIRMING_GROUPS_PER_NODE: usize = 32;
/// Time for which the leader waits for one volume's devices to confirm that they have completely stored its snapshots,
/// before it moves on to the next volume.
pub const CONFIRMING_MS: u64 = 5000;
/// Time for which a volume keeps top priority for being attached by a storage node, after a request such as a snapshot
/// last needed an attached client to execute it.
pub const HOLDER_WANTED_MS: u64 = 10_000;
/// Time without a report after which the snapshots that a client process had open count as closed.
pub const READER_SILENCE_MS: u64 = 15_000;
/// Time for which a report about the VMs on a host, sent by the export process that serves their volumes, stays valid.
pub const GUEST_REPORT_SILENCE_MS: u64 = 15_000;
/// Time without a sign of life after which a new guest may take a guest's volume (rule D10): 20 s, plus two of the
/// intervals at which an export reports.
pub const GUEST_SILENCE_MS: u64 = 22_000;
/// Time from a new guest's first claim until a sign of life proves that the old guest is alive. If the old guest had
/// just ended, its export reports that within this time.
pub const GUEST_CONFIRM_MS: u64 = 4000;
/// Time for which the target of a VM's next migration waits until the previous target has taken the volume from the
/// source that has left (D8). An idle follower claims once a second.
pub const FOLLOWER_CLAIM_WAIT_MS: u64 = 10_000;
/// Time for which an export's report that a guest is gone stays valid. A guest with an ID may reconnect.
pub const GUEST_GONE_VALID_MS: u64 = 2000;
/// Time without a claim after which the leader forgets that a new guest is waiting for a volume.
pub const CONTENDER_SILENCE_MS: u64 = 5000;
/// Maximum number of new guests whose waiting time the leader tracks for one volume. Further ones wait for a free slot.
pub const CONTENDERS_MAX: usize = 64;
/// Maximum number of client ids that the leader keeps from one report of an export.
pub const EXPORT_CLIENTS_MAX: usize = 256;
/// Time for which a repeated refusal of the same guest is not logged as another event.
pub const REFUSAL_EVENT_PAUSE_MS: u64 = 60_000;
/// Number of the newest events that are searched for such a refusal.
pub const REFUSAL_EVENTS_SEARCHED: usize = 64;
/// Two per-principal limits on the leader's tracking of exports, the processes that serve volumes to VMs: the number of
/// exports whose last report time it keeps, and the number whose lists of dead VMs it keeps.
pub const GUEST_REPORTS_MAX: (usize, usize) = (8192, 128);
/// Time for which a restarted export has to report before the plugs of its former process are dropped. QEMU reconnects
/// a hot-plugged disk only when the export tells it to, which the export tries every 10 s.
pub const PLUG_RECONNECT_MS: u64 = 30_000;
/// Maximum number of exports whose changed plugs the leader records in one round.
pub const PLUG_UPDATES_MAX: usize = 256;
/// Maximum number of volume names that the leader sends in one response to an export, a process that serves volumes to
/// VMs. The export uses the names to keep a socket ready for each volume that a VM might hot-plug.
pub const OFFERED_VOLUMES_MAX: usize = 2000;
/// Timeout for a host to freeze its guest's file systems for a snapshot, and again for thawing them.
pub const FREEZE_RESPONSE_MS: u64 = 15_000;
/// Time for which a backup waits for a host to read the XML of its domain.
pub const DOMAIN_RESPONSE_MS: u64 = 15_000;
/// Interval at which the XML of a running domain is read between its backups.
pub const DOMAIN_REFRESH_MS: u64 = 3_600_000;
/// Maximum number of domains that are read at a time: between backups in the cluster, and by one export.
pub const DOMAIN_READS_MAX: (usize, usize) = (16, 4);
/// Maximum size in bytes of the XML of all domains in the state.
pub const DOMAIN_XML_TOTAL_BYTES_MAX: usize = 128 << 20;
/// Time in milliseconds after which a session in a shared console expires.
pub const SESSION_LIFETIME_MS: u64 = 7 * 86_400_000;
/// Maximum number of sessions in all shared consoles. A further sign-in ends the session that would expire first.
pub const SESSIONS_MAX: usize = 4096;
/// Maximum number of sessions of one person.
pub const SESSIONS_PER_PERSON_MAX: usize = 16;
/// Time in milliseconds after which an unused sign-in code expires.
pub const SIGN_IN_CODE_LIFETIME_MS: u64 = 600_000;
/// Number of wrong passwords for one name after which further attempts are delayed.
pub const FAILED_SIGN_INS_PER_NAME: u32 = 5;
/// Number of a person's recent addresses that guesses from elsewhere do not delay.
pub const KNOWN_ADDRESSES_MAX: usize = 4;
/// Maximum number of open snapshots that the leader tracks per principal.
pub const OPEN_SNAPSHOTS_MAX: usize = 4096;

const _: () = assert!(RELEASE_GRACE_MS < JOB_REQUEST_WAIT_MS && JOB_REQUEST_WAIT_MS < REQUEST_TIMEOUT_MS);
const _: () = assert!(NOTICE_TASKS_MAX * cairn_proto::views::ViewTable::BYTES_MAX < MESSAGE_BYTES_MAX / 2);
const _: () = assert!(cairn_api::limits::DIAGNOSTICS_BYTES_MAX + 2 * TEXT_BYTES_MAX < REQUEST_BYTES_MAX);
const _: () = assert!(2 * RPCS_PER_CONNECTION_MAX as usize * REQUEST_BYTES_MAX < KEY_BYTES_MAX);
const _: () = assert!(REPLICAS_MAX <= MEMBERS_MAX);
const _: () = assert!(COMMAND_BYTES_MAX as u64 <= UNCOMMITTED_BYTES_MAX);
const _: () = assert!(
    STALE_MAX + 2 * MEMBERS_MAX < PLACEMENT_SAMPLE,
    "a full sample has a device that the group does not name"
);
const _: () = assert!(16 * VOLUMES_MAX < PART_BYTES_MAX);
const _: () = assert!(KEPT_ENTRIES < SNAPSHOT_ENTRIES);
const _: () = assert!(HEARTBEAT_TICKS < ELECTION_TICKS);
const _: () = assert!(ELECTION_TICKS as u64 + 2 * ELECTION_SPREAD < ELECTION_OVER_TICKS);
const _: () = assert!(NODE_HEARTBEAT_MS as u64 * 3 < NODE_SILENCE_MS);
const _: () = assert!(NODE_HEARTBEAT_MS as u64 + RELAY_TIMEOUT_MS + RELAY_FALLBACK_MS < NODE_SILENCE_MS);
const _: () = assert!(PIECE_BYTES_MAX < MEMBER_BYTES_MAX);
const _: () = assert!(REBUILDS_MAX.1 <= REBUILDS_MAX.0 && TASKS_PER_NODE_MAX <= 4);
const _: () = assert!(SPREADS_MAX <= DRAINS_MAX && DRAINS_MAX <= REBUILDS_MAX.0);
const _: () = assert!(NODE_SILENCE_MS < SILENCE_NOTED_MS.0);
const _: () = assert!(NODE_SILENCE_MS < REPAIR_WORKER_SILENCE_MS && REPAIR_WORKER_SILENCE_MS <= HOLDER_SILENCE_MS);

/// Maximum size in bytes of a job's checkpoint. Most of it is the damage that the job has found.
pub const JOB_CHECKPOINT_BYTES_MAX: usize = 256 << 10;
/// Time for which a job may retry without progress before that is a problem.
pub const JOB_STALL_S: u64 = 300;
const _: () = assert!(JOB_CHECKPOINT_BYTES_MAX < COMMAND_BYTES_MAX);
