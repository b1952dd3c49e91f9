//! Every bound of the metadata service, in one place.

use std::time::Duration;

pub use cairn_api::limits::*;
use cairn_proto::limits::{GROUPS_PER_VOLUME_MAX, MEMBERS_MAX, REPLICAS_MAX};

/// Storage nodes of one cluster at the most.
pub const NODES_MAX: usize = 5000;
/// Devices of one cluster at the most, those that were replaced or removed included.
pub const DEVICES_MAX: usize = 65_536;
/// Devices of one node at the most.
pub const DEVICES_PER_NODE_MAX: usize = 64;
/// Metadata servers at the most.
pub const META_MEMBERS_MAX: usize = cairn_proto::limits::META_ADDRESSES_MAX;
/// Data-plane addresses of one device at the most.
pub const ADDRESSES_MAX: usize = 4;
/// Ejected members of a group that still hold data, at the most; the oldest are forgotten.
pub const STALE_MAX: usize = cairn_proto::limits::STALE_MAX;
/// Bytes of a name or a level of a failure domain at the most.
pub const NAME_BYTES_MAX: usize = 128;
/// Bytes of an address, or of what somebody says for people, at the most.
pub const TEXT_BYTES_MAX: usize = 256;
/// Group changes in one command at the most.
pub const CHANGES_MAX: usize = GROUPS_PER_VOLUME_MAX as usize;
/// Devices in one report at the most.
pub const REPORTS_MAX: usize = 1024;
/// Items of one page of an answer at the most.
pub const PAGE_MAX: usize = 1000;
/// Volumes that are not served, among which the last page of a list looks for those of the caller.
pub const PAGE_VISITS_MAX: usize = 20_000;
/// Groups that `explain stop` counts in search of more nodes that may stop. It names no further node then.
pub const STOP_VISITS_MAX: usize = 50_000;
/// Groups in one page of an inventory at the most.
pub const INVENTORY_PAGE_MAX: usize = 4096;
/// Distinct replica sets that one device takes part in, as far as placement can choose.
pub const COPYSETS_PER_DEVICE: usize = 8;
/// A device with fewer replica sets gets a new one, even if the other members have enough.
pub const COPYSETS_PER_DEVICE_MIN: usize = 4;
/// Fitting devices that are compared for a new volume, or for a spare.
pub const PLACEMENT_SAMPLE: usize = 64;
/// Replicas of a volume, unless told otherwise.
pub const DEFAULT_REPLICAS: u8 = 3;
/// Profiles of one cluster at the most.
pub const PROFILES_MAX: usize = 256;
/// Bytes of a profile's name at the most.
pub const PROFILE_NAME_BYTES_MAX: usize = 64;
/// The highest weight of a device, and the default.
pub const WEIGHT_MAX: u32 = 100;
/// The part of a device's IOPS that floors may take.
pub const FLOORS_PERCENT: u64 = 60;
/// The IOPS of a device that was not measured.
pub const ASSUMED_IOPS: u32 = 10_000;
/// Volumes that one command visits after a change of default limits.
pub const INHERIT_PAGE: usize = 1024;
/// From this level on a device is a problem.
pub const NEARLY_FULL_PERCENT: u64 = 80;
/// Balancing fills a device to below this level, and empties a closed one to below it.
pub const BALANCE_FILL_PERCENT: u64 = 85;
/// From this level on a device gets no new replicas, and replicas leave it.
pub const CLOSED_PERCENT: u64 = 90;
/// At this level a device refuses writes that need new blocks.
pub const FULL_PERCENT: u64 = cairn_proto::limits::DEVICE_FULL_PERCENT;
/// How much of its capacity a pool may promise, unless told otherwise.
pub const OVERCOMMIT_PERCENT: u32 = 400;
/// What can be told.
pub const OVERCOMMIT_PERCENT_RANGE: std::ops::RangeInclusive<u32> = 10..=100_000;
/// Days of which the state keeps each pool's use.
pub const USAGE_DAYS_KEPT: u64 = 60;
/// The forecast looks back so many days, and a pool that is full in fewer is a problem.
pub const FORECAST_DAYS: u64 = 14;
/// Daily growths that a forecast needs.
pub const FORECAST_SLOPES_MIN: usize = 3;
/// Balancing begins when two devices differ by more points than the first number, and ends at the second.
pub const BALANCE_POINTS: (u64, u64) = (10, 5);
/// Balancing moves 1 % of all groups at once, within these bounds.
pub const BALANCE_MOVES: (usize, usize) = (8, 256);
/// Such moves from and to one device at once.
pub const BALANCE_MOVES_PER_DEVICE: usize = 2;
/// A round compares so many of the fullest devices, of the emptiest, of the closed, and of the others.
pub const BALANCE_DEVICES: usize = 8;
/// Replicas of one device among which a move is chosen.
pub const BALANCE_REPLICAS_MAX: usize = 32;
/// Devices for which a round searches a move in vain before it ends.
pub const BALANCE_SOURCES_MAX: usize = 4;
/// For how long a device must have been up before it takes part.
pub const BALANCE_STEADY_MS: u64 = 10_000;
/// Devices whose levels are compared in a second. So a large cluster rests between two rounds.
pub const BALANCE_DEVICES_PER_SECOND: u32 = 4000;
/// Groups that a round compares with their profiles.
pub const MISFIT_GROUPS_MAX: usize = 1024;
/// Searches in vain after which that round ends.
pub const MISFIT_FAILURES_MAX: usize = 16;
/// Verdicts on devices after which an explanation ends.
pub const EXPLAIN_LOOKS_MAX: usize = 100_000;
/// So many full groups should fit a device, so that balancing can move a few per cent of it.
pub const GROUPS_PER_DEVICE: u64 = 32;
/// Groups and devices up to which a build with debug assertions checks the whole state after each command.
pub const SELF_CHECK_RECORDS_MAX: usize = 1024;

/// A page of volumes ends when it has this many bytes.
pub const PAGE_BYTES_MAX: usize = 2 << 20;
/// Replicas, and views, in one report of usage at the most.
pub const USAGE_PAGE_MAX: usize = 4096;
/// Labels of a volume at the most.
pub const LABELS_MAX: usize = 32;
/// Bytes of a label's key at the most.
pub const LABEL_KEY_BYTES_MAX: usize = 64;
/// Bytes of a volume's description at the most.
pub const DESCRIPTION_BYTES_MAX: usize = 1024;
/// Schedules that stand on one volume at the most.
pub const VOLUME_SCHEDULES_MAX: usize = 8;
/// Schedules that stand on labels at the most.
pub const LABEL_SCHEDULES_MAX: usize = 64;
/// Bytes of a schedule's name at the most.
pub const SCHEDULE_NAME_BYTES_MAX: usize = 32;
/// The intervals that a schedule may have. The names of its snapshots tell minutes apart.
pub const SCHEDULE_EVERY_MS: std::ops::RangeInclusive<u64> = 60_000..=366 * 86_400_000;
/// Snapshots that the schedules of a volume keep together at the most.
pub const SCHEDULE_KEEP_MAX: u32 = 200;
/// Scheduled snapshots under way at the most.
pub const SCHEDULED_AT_ONCE_MAX: usize = 32;
/// How long a scheduled snapshot may wait. A dead holder takes [`HOLDER_SILENCE_MS`] of that.
pub const SCHEDULE_TIMEOUT_MS: u64 = 120_000;
/// The pause after a scheduled snapshot has failed.
pub const SCHEDULE_PAUSE_MS: u64 = 60_000;
/// Deletions that the leader proposes at a time because of age, and again because of space.
pub const RETENTION_COMMANDS_MAX: usize = 32;

/// Backups that one schedule keeps. A series holds 1,000.
pub const SCHEDULE_BACKUPS_MAX: u32 = 900;
/// Schedules wait while a store has so many of their jobs.
pub const SCHEDULED_JOBS_MAX: usize = 256;
/// Open jobs of one tenant, and of the schedules of one store.
pub const JOBS_PER_SHARE_MAX: usize = 512;
/// Open jobs that no schedule has made.
pub const ASKED_JOBS_MAX: usize = 4096;
/// Ended jobs that the state keeps.
pub const ENDED_JOBS_KEPT: usize = 1024;
/// Jobs in one answer.
pub const JOB_PAGE_MAX: usize = 500;
/// Bytes that a series keeps of the reason for a failure.
pub const SERIES_FAILURE_BYTES_MAX: usize = 512;
/// Movers of one cluster.
pub const MOVERS_MAX: usize = 64;
/// After so long a silence, other movers get a mover's jobs.
pub const MOVER_LEASE_MS: u64 = 30_000;
/// After so long a silence, no new job and no query waits for a mover.
pub const MOVER_ATTENTIVE_MS: u64 = 2000;
/// After so long a new leader says that a store has no mover.
pub const MOVERS_KNOWN_MS: u64 = 5000;
/// How long `Attend` waits for news.
pub const ATTEND_WAIT_MS: u64 = 1000;
/// How often it looks for them.
pub const ATTEND_POLL_MS: u64 = 100;
/// Open questions about catalogs: in all, and of one principal.
pub const QUERIES_MAX: (usize, usize) = (64, 8);
/// How often a caller looks for the answer.
pub const QUERY_POLL_MS: u64 = 25;
/// How long a schedule waits after a failed backup, unless its interval is shorter.
pub const BACKUP_RETRY_MS: u64 = 600_000;
/// How long a scheduled job waits for the devices to confirm its snapshot.
pub const UNCONFIRMED_JOB_MS: u64 = 300_000;
/// How long a failed backup is a problem if no schedule repeats it.
pub const FAILURE_SHOWN_MS: u64 = 86_400_000;
/// The time between two sweeps of a store, and that after a failed one.
pub const STORE_SWEEP_MS: (u64, u64) = (86_400_000, 3_600_000);
/// Volumes that have the metric `cairn_backup_age_seconds`.
pub const BACKUP_GAUGES_MAX: usize = 10_000;
const _: () = assert!(SCHEDULED_JOBS_MAX + 2 * SCHEDULED_AT_ONCE_MAX < JOBS_PER_SHARE_MAX);
const _: () = assert!(ATTEND_WAIT_MS < MOVER_ATTENTIVE_MS && MOVER_ATTENTIVE_MS < MOVER_LEASE_MS);

/// Wall clocks of metadata servers agree if they differ by at most this.
pub const CLOCK_TOLERANCE_MS: u64 = 60_000;
/// What a volume has grown by counts half after this time.
pub const GROWTH_HALF_LIFE_MS: u64 = 600_000;

/// For so many replicas of a device the leader remembers that they leave it. Others count as used until they are freed.
pub const LEAVING_REPLICAS_MAX: usize = 256;
/// With less free space a device is full for the setting `purge-when-full`.
pub const ROOM_FREE_PERCENT: u64 = 10;
/// The time between two such purges. Devices must free the space, and report that.
pub const ROOM_INTERVAL_MS: u64 = 2 * REPORT_INTERVAL_MS;
/// How long a volume stays in the trash unless told otherwise.
pub const TRASH_KEEP_MS: u64 = 86_400_000;
/// The longest stay in the trash that can be set.
pub const TRASH_KEEP_MS_MAX: u64 = 366 * 86_400_000;

/// Bytes of one encoded command at the most.
pub const COMMAND_BYTES_MAX: usize = 512 << 10;
/// A part of an encoded state ends when it has this many bytes.
pub const PART_BYTES: usize = 1 << 20;
/// Bytes of a part at the most. The largest record is a volume of which all others are clones.
pub const PART_BYTES_MAX: usize = 64 << 20;
/// A snapshot or a backup is flushed after this many bytes, so that a flush of the log never waits behind more.
pub const UNSYNCED_BYTES_MAX: usize = 4 << 20;
/// Pieces of a snapshot or a backup that wait between a thread and a connection.
pub const PIECES_QUEUED_MAX: usize = 4;
/// How long the sender or the receiver of such a piece waits for the other.
pub const PIECE_TIMEOUT_MS: u64 = 30_000;
/// Bytes of one Raft message at the most.
pub const RAFT_MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Bytes of the entries of one append message, as Raft counts them. One entry may be larger.
pub const APPEND_BYTES_MAX: u64 = 256 << 10;
/// Append messages to one follower without an answer at the most.
pub const APPENDS_IN_FLIGHT_MAX: usize = 64;
/// Entries in one message at the most.
pub const MESSAGE_ENTRIES_MAX: usize = 65_536;
/// Bytes of one piece of a Raft message on the wire.
pub const PIECE_BYTES_MAX: usize = 1 << 20;
/// Proposals without an answer at the most.
pub const PROPOSALS_MAX: usize = 256;
/// Linearizable reads without an answer at the most.
pub const READS_MAX: usize = 1024;
/// Bytes of proposals that are not committed yet.
pub const UNCOMMITTED_BYTES_MAX: u64 = 16 << 20;

/// After this many entries since the last snapshot there is a new one.
pub const SNAPSHOT_ENTRIES: u64 = 4096;
/// After this many bytes of entries since the last snapshot there is a new one.
pub const SNAPSHOT_BYTES: u64 = 16 << 20;
/// Entries that are kept behind a snapshot, so that a follower that is a little late needs none.
pub const KEPT_ENTRIES: u64 = 1024;
/// These three bounds count once more for each such part of the last snapshot.
pub const SNAPSHOT_SCALE_BYTES: u64 = 128 << 20;
/// While a follower loads a snapshot, the leader waits so many times longer with the next one.
pub const SNAPSHOT_DELAY_FACTOR: u64 = 8;
/// Entries that are dropped from the log in one step.
pub const COMPACTION_ENTRIES_MAX: u64 = 256;

/// Ticks between two heartbeats of the leader.
pub const HEARTBEAT_TICKS: usize = 2;
/// Ticks without a leader before the quickest member asks for votes.
pub const ELECTION_TICKS: usize = 10;
/// How many distinct election timeouts there are; member ids are spread over them.
pub const ELECTION_SPREAD: u64 = 16;
/// Ticks after which a snapshot that was not acknowledged is sent again.
pub const SNAPSHOT_RETRY_TICKS: u64 = 100;
/// Ticks after which a read or a proposal without an answer is given up.
pub const ANSWER_TICKS: u64 = 30;
/// Ticks that are made up for at the most after the process was held up.
pub const CATCH_UP_TICKS: u64 = 3;

/// How often nodes send heartbeats.
pub const NODE_HEARTBEAT_MS: u32 = 1000;
/// From so many nodes on, followers relay heartbeats.
pub const RELAY_NODES_MIN: usize = 32;
/// How long a relay gathers heartbeats.
pub const RELAY_INTERVAL_MS: u64 = 200;
/// A batch is full with so many heartbeats, or bytes.
pub const RELAY_BATCH_MAX: (usize, usize) = (1024, MEMBER_BYTES_MAX / 2);
/// What one key may have of a batch.
pub const RELAY_SHARE_MAX: (usize, usize) = (2 * NODES_PER_PRINCIPAL_MAX, RELAY_BATCH_MAX.1 / 16);
/// Relayed heartbeats that the leader takes without a pause.
pub const RELAY_TURN_MAX: usize = 128;
/// Records of one kind that periodic work visits at a time. It goes on behind them the next time.
pub const SWEEP_MAX: usize = 512;
/// Up to so many troubled groups and volumes, healing and `Status` visit all of them each time.
pub const TROUBLED_MAX: usize = 1024;
/// With more, a survey visits so many volumes at a time, and keeps so many of the worst.
pub const SURVEY_VOLUMES_MAX: usize = 256;
/// The pause between two steps of that survey.
pub const SURVEY_INTERVAL_MS: u64 = 50;
/// Repair workers of the cluster, for each task that one node may have.
pub const TASKS_PER_PLACE_MAX: usize = 128;
/// Replicas a second for which the leader asks devices for inventories and usage.
pub const LISTED_PER_SECOND_MAX: u32 = 100_000;
/// How far it may be ahead of that rate.
pub const LISTED_AHEAD_MS: u64 = 20;
/// Up to so many devices, each deletion has all inventories read again, and `Status` checks the drains that it
/// suggests.
pub const EAGER_DEVICES_MAX: usize = 64;
/// Replicas on full devices after which one search for something to purge takes no further device.
pub const ROOM_REPLICAS_MAX: usize = 4096;
/// After this long without a heartbeat a node no longer seems alive.
pub const NODE_SILENCE_MS: u64 = 5000;
/// After this long without a message a metadata server no longer seems alive.
pub const MEMBER_SILENCE_MS: u64 = 3000;
/// How long a host that may shut down counts as stopped. By then its node and its metadata server are silent.
pub const LEAVING_MS: u64 = 30_000;
/// How long the leader tries to connect to a host that asks for that.
pub const CONNECT_BACK_MS: u64 = 1000;
/// An export that has not reported for so long is down.
pub const EXPORT_SILENCE_MS: u64 = NODE_SILENCE_MS;
/// Exports of one cluster at the most.
pub const EXPORTS_MAX: usize = 20_000;
/// Exports of one principal at the most, so that a broken-into host can't use up [`EXPORTS_MAX`].
pub const EXPORTS_PER_PRINCIPAL_MAX: usize = 256;
/// Ids in the report of an export at the most: one for each thread, and its own.
pub const EXPORT_IDS_MAX: usize = 16;
/// Exports in one answer at the most. Each comes with up to [`UNHEALTHY_MAX`] guests.
pub const EXPORT_PAGE_MAX: usize = 32;
/// Processes whose diagnostics the leader waits for at a time.
pub const COLLECTIONS_MAX: usize = 64;
/// How long a metadata server may take to answer where it says that it is, before it is added.
pub const MEMBER_ANSWER_MS: u64 = 1000;
/// How often a member that knows no leader asks the listed addresses who is there, in milliseconds.
pub const SEARCH_INTERVAL_MS: u64 = 5000;
/// Addresses that it asks, and other members whose address it remembers.
pub const PLACES_MAX: usize = 4 * META_MEMBERS_MAX;
/// Entries of the log that a member may lack and still be counted on when another one is removed.
pub const READY_ENTRIES: u64 = 1024;
/// How often changes of usage are written to the log at the most.
pub const REPORT_INTERVAL_MS: u64 = 30_000;
/// The newest so many events are all kept.
pub const EVENTS_KEPT: usize = 4096;
/// Older events that each ring keeps.
pub const RING_EVENTS_KEPT: usize = 1024;
/// The newest so many events of one caller in a ring give way only to newer ones of that sort.
pub const CALLER_EVENTS_KEPT: usize = 16;
/// With more events than this, the rings are cut to their size.
pub const EVENTS_STORED_MAX: usize = EVENTS_KEPT + 5 * RING_EVENTS_KEPT;
/// How long a device may be down before its replicas are rebuilt elsewhere, unless told otherwise, and the shortest
/// that can be told: below it a restart of a node would start replicas.
pub const REBUILD_AFTER_MS: (u64, u64) = (600_000, 1000);
/// The longest wait for a silent device that can be set.
pub const REBUILD_AFTER_MS_MAX: u64 = 30 * 86_400_000;
/// How often the leader writes down how long it has waited for a device. A change of leader loses at most so much.
pub const ABSENCE_STEP_MS: u64 = 5000;
/// How long the record of a removed or replaced device is kept.
pub const GONE_KEPT_MS: u64 = 30 * 86_400_000;
/// How long `cairn upgrade wait` reserves a restart.
pub const RESTART_RESERVED_MS: u64 = 15 * 60_000;
/// How long a node must be back before another one may restart. Holders connect and report in this time.
pub const RESTART_SETTLE_MS: u64 = 3000;
/// How many entries a metadata server may lack while another one restarts.
pub const CAUGHT_UP_ENTRIES: u64 = 256;
/// The default of the setting `finish-upgrade-after`, and its maximum.
pub const FINISH_UPGRADE_AFTER_MS: (u64, u64) = (86_400_000, 366 * 86_400_000);
/// Versions in a list at the most.
pub const VERSIONS_MAX: usize = 16;
/// The longest maintenance of a node.
pub const MAINTENANCE_MS_MAX: u64 = 7 * 86_400_000;
/// How long the slot of a device stays lit.
pub const LOCATE_MS: u64 = 900_000;
/// Disks that one command describes at the most.
pub const HARDWARE_NOTES_MAX: usize = 128;
/// How long a new leader waits for the reports of holders. A holder reports every 2 s while a copy lacks blocks.
pub const FIRST_REPORTS_MS: u64 = 3000;
/// How often the leader looks what is to be healed.
pub const HEAL_INTERVAL_MS: u64 = 1000;
/// Spares that are being filled at the same time: in the cluster, and on one device. Each begins with reading all of a
/// copy, so more at once would make each of them late, and guests wait.
pub const REBUILDS_MAX: (usize, usize) = (32, 4);
/// Replicas that move at the same time because their node is emptied.
pub const DRAINS_MAX: usize = 16;
/// Replicas that move at the same time because they stand too close to each other.
pub const SPREADS_MAX: usize = 2;
/// How often it is looked whether replicas could stand further apart.
pub const SPREAD_INTERVAL_MS: u64 = 10_000;
/// Groups that are checked each time. The next time goes on behind them.
pub const SPREAD_GROUPS_MAX: usize = 2048;
/// Searches for a better place each time, multiplied by the devices of the cluster.
pub const SPREAD_LOOKS_MAX: usize = 4096;
/// For how long all that have a part in it must have been heard of without a pause: a device that goes to and fro
/// between two nodes moves nothing.
pub const SPREAD_STEADY_MS: u64 = 60_000;
/// Replicas for which it is looked whether there is a place, each time that somebody asks how the cluster is, and each
/// time that it is looked which replicas are to move.
pub const SPARE_SEARCHES_MAX: usize = 256;
/// Volumes that are not well in one answer about the cluster, at the most.
pub const UNHEALTHY_MAX: usize = 100;
/// Problems of one code that an answer names. One more counts the others.
pub const PROBLEMS_PER_CODE_MAX: usize = 32;
/// Mutes of a cluster.
pub const MUTES_MAX: usize = 64;
/// How long a mute may last.
pub const MUTE_MS: std::ops::RangeInclusive<u64> = 1000..=366 * 86_400_000;
/// A change that takes longer is slow.
pub const SLOW_CHANGE_MS: u64 = 500;
/// So many slow changes in a row, over so many milliseconds, are `meta-slow`. One stall is not.
pub const SLOW_CHANGES_MIN: (u64, u64) = (5, 10_000);
/// How long slow changes count when no other change follows.
pub const SLOW_CHANGES_KEPT_MS: u64 = 120_000;
/// How often the metrics about the health of volumes are derived anew.
pub const CONDITION_INTERVAL_MS: u64 = 5000;
/// After so long without any progress another volume gets the repair worker's place; where replicas are compared there is
/// nothing to see for a while.
pub const REPAIR_STUCK_MS: (u64, u64) = (60_000, 600_000);
/// For how long a volume is left alone then at first, and at the most; each time in vain it is twice as long.
pub const REPAIR_PAUSE_MS: (u64, u64) = (300_000, 6 * 3_600_000);
/// After this long without a heartbeat that a device is silent is written down, and after this long with heartbeats
/// that it is back. So there is at most one pair of events in the sum of both.
pub const SILENCE_NOTED_MS: (u64, u64) = (10_000, 10_000);
/// Reports of attachments in one request at the most.
pub const ATTACHMENT_REPORTS_MAX: usize = 64;
/// Members of a group in one report at the most.
pub const REPORTED_MEMBERS_MAX: usize = 16;
/// A guest counts as waiting for so long after the last report of its wait.
pub const WAIT_SILENCE_MS: u64 = 5000;
/// Guests whose waits get an event of their own at a time; one more event counts the others.
pub const WAIT_EVENTS_MAX: usize = 8;
/// The shortest time between two such lots of events.
pub const WAIT_EVENTS_PAUSE_MS: u64 = 10_000;

/// Samples of the load that the leader wants each second.
pub const LOAD_SAMPLES_PER_SECOND: u32 = 2000;
/// Volumes whose last sample it keeps: under 1 KiB each.
pub const LOAD_VOLUMES_MAX: usize = 20_000;
/// Volumes with a history.
pub const LOAD_VOLUME_HISTORIES_MAX: usize = 200;
/// Devices with a history.
pub const LOAD_DEVICE_HISTORIES_MAX: usize = 2048;
/// One step of a history.
pub const LOAD_STEP_MS: u64 = 10_000;
/// The steps of a history.
pub const LOAD_STEPS: u64 = 360;
/// How often old samples are dropped, at the most.
pub const LOAD_SWEEP_INTERVAL: Duration = Duration::from_secs(4);
/// Loads in one answer.
pub const LOAD_PAGE_MAX: usize = 1000;
/// The default of the setting `slow-after`.
pub const SLOW_AFTER_MS: u64 = 300_000;
/// What it may be.
pub const SLOW_AFTER_MS_RANGE: std::ops::RangeInclusive<u64> = 5000..=7 * 86_400_000;
/// A device is slow above so many times its past, or the median of its medium.
pub const SLOW_FACTOR: f32 = 3.0;
/// The same for the fastest quarter of its medium.
pub const SLOW_FACTOR_OF_FASTEST: f32 = 10.0;
/// Fewer busy devices of a medium are not compared.
pub const SLOW_PEERS_MIN: usize = 3;
/// Fewer operations say nothing about a disk, unless each takes a tenth of the sample's span.
pub const SLOW_OPERATIONS_MIN: u64 = 3;
/// A speed counts once it was seen for so long.
pub const SLOW_SEEN_MIN: Duration = Duration::from_secs(4);
/// The past of a device is the mean of about so much busy time.
pub const SLOW_PAST: Duration = Duration::from_secs(86_400);
/// How long a slow device without I/O still counts as slow.
pub const SLOW_KEPT: Duration = Duration::from_secs(3600);
/// Volumes that `explain slow` examines, and slow devices that `status` names.
pub const SLOW_EXAMINED_MAX: usize = 100;
/// Volumes that `explain slow` names.
pub const SLOW_NAMED_MAX: usize = 20;
/// A shorter round trip is no cause.
pub const SLOW_NETWORK_US: u64 = 2000;
/// Causes of one volume.
pub const CAUSES_MAX: usize = 5;
/// A cause takes at least one of so many parts of the time, or of the work.
pub const CAUSE_PARTS: u64 = 3;
/// A thread is starved if it waits for a CPU so much of the time.
pub const STARVED_PERCENT: u32 = 50;
/// A thread is saturated if it has work so much of the time.
pub const SATURATED_PERCENT: u32 = 90;
/// Others crowd a device with so much open work, in requests of 4 KiB.
pub const CROWDED_BACKLOG: u64 = 8;
/// Other guests fill a device with this part of its work.
pub const NEIGHBOURS_PERCENT: u32 = 60;

/// After this long without any sign of life the holder of a volume is held for dead, so that a repair worker may take
/// over. Nothing of a living client may be silent for so long: it reports every 10 s, and its connections show its
/// generation to the nodes all the time.
/// It is the default of the setting `dead-after`.
pub const HOLDER_SILENCE_MS: u64 = 60_000;
/// What that setting may be.
pub const DEAD_AFTER_MS_RANGE: std::ops::RangeInclusive<u64> = NODE_SILENCE_MS..=7 * 86_400_000;
/// After this long without a report another repair worker may take over from a repair worker. It reports every 10 s at
/// the least.
pub const REPAIR_WORKER_SILENCE_MS: u64 = 30_000;
/// The same for a command, such as an import. It reports every 10 s. An error only makes the command fail.
pub const COMMAND_SILENCE_MS: u64 = 15_000;
/// How long a volume must have been given back with replicas that are not equal before a repair worker is asked: whoever
/// gave it back, or somebody else, may attach it at once, and that makes them equal too.
pub const UNEQUAL_REPLICAS_PAUSE_MS: u64 = 5000;
/// Over how long the speed of a repair is measured at the least.
pub const RATE_SAMPLE_MS: u64 = 1500;
/// How often a device's inventory is looked at anew at the most because replicas somewhere became superfluous.
pub const RELEASE_INTERVAL_MS: u64 = 30_000;
/// How many such replicas at the most; the others are dropped.
pub const LATE_COPIES_MAX: usize = 4096;

/// By how much a recovery raises epochs and revisions.
pub const RECOVERY_STEP: u32 = 1000;
/// A recovery raises generations by at least this, and by less than twice this.
pub const GENERATION_STEP: u32 = 1 << 16;
/// How far a late seal may lie above the last grant, and still be believed: four unseen recoveries.
pub const LATE_GENERATIONS_MAX: u32 = 8 * GENERATION_STEP;
/// The same for the epoch of a late configuration.
pub const LATE_EPOCHS_MAX: u64 = 1 << 20;
/// For how long after its start a server grants a volume only when devices have confirmed its state.
pub const START_DOUBT_MS: u64 = 60_000;
/// The highest epoch that a report may name, so that no later one overflows.
pub const EPOCH_MAX: u64 = 1 << 62;
/// Threads that describe a recovery at the same time.
pub const OVERVIEWS_MAX: usize = 8;
/// Missing devices that the status of a recovery lists at the most.
pub const MISSING_LISTED_MAX: usize = 4096;
/// Replicas of one group that a recovery remembers; the oldest go first.
pub const FOUND_REPLICAS_MAX: usize = 64;
/// How long a leader waits before it finishes a recovery: for any client, and for a holder that nodes still serve.
pub const CLIENTS_RETURN_MS: (u64, u64) = (3000, 30_000);
/// How long a log that is dropped waits until `sled` has released its lock.
pub const LOG_CLOSE_MS: u64 = 30_000;
/// Seconds between two backups.
pub const BACKUP_INTERVAL_S: u64 = 3600;
/// Seconds until the first backup, and between attempts while nobody leads.
pub const BACKUP_CHECK_S: u64 = 10;
/// For how many seconds one backup of each hour is kept, and one of each day.
pub const BACKUPS_KEPT_S: (u64, u64) = (2 * 86_400, 30 * 86_400);
/// Seconds without a backup that are a problem.
pub const BACKUP_OLD_S: u64 = 26 * 3600;
/// Requests of callers that need no consensus, and wait for the driver thread.
pub const LOOKS_MAX: usize = 2048;
/// Events that wait for that thread. Callers can't take the room of Raft's messages.
pub const EVENTS_MAX: usize = 1024 + LOOKS_MAX + READS_MAX + PROPOSALS_MAX;
/// For how long the driver takes waiting requests before Raft has its turn.
pub const TURN_MS: u64 = 5;
/// Messages to one member that wait at the most; more are dropped, and Raft sends again.
pub const OUTGOING_MAX: usize = 256;
/// Bytes of messages to one member that wait at the most, a single larger one excepted.
pub const OUTGOING_BYTES_MAX: usize = 16 << 20;
/// Bytes of one request at the most, but for those of other metadata servers. Anybody may send some, and they are kept
/// until they are complete.
pub const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Bytes of one message between metadata servers at the most.
pub const MEMBER_BYTES_MAX: usize = 4 << 20;
/// Bytes of one request that may be on their way.
pub const RPC_WINDOW_BYTES: u32 = 64 << 10;
/// Connections of known peers to one server at the most.
pub const CONNECTIONS_MAX: usize = 65_536;
/// How many of them one key may have.
pub const CONNECTIONS_PER_KEY_MAX: usize = 256;
/// Bytes that the open calls of one key hold, above which it gets no further one. A call counts for
/// [`REQUEST_BYTES_MAX`] until it is answered. Above twice as many, large answers are dropped.
pub const KEY_BYTES_MAX: usize = 32 << 20;
/// What an answered call or a stream counts for, beside its unsent bytes.
pub const CALL_BYTES: usize = 8 << 10;
/// How long a request may take to arrive, from its headers on.
pub const CALL_DEADLINE_MS: u64 = 10_000;
/// How long a request may wait for its outcome.
pub const REQUEST_TIMEOUT_MS: u64 = 4000;

/// Principals of one cluster at the most.
pub const PRINCIPALS_MAX: usize = 65_536;
/// Storage nodes of one principal at the most, so that a broken-into host can't use up [`NODES_MAX`].
pub const NODES_PER_PRINCIPAL_MAX: usize = 32;
/// Devices of one principal at the most, former ones included.
pub const DEVICES_PER_PRINCIPAL_MAX: usize = 256;
/// Bytes of a principal's name at the most.
pub const PRINCIPAL_NAME_BYTES_MAX: usize = 64;
/// Tenants, volumes and hosts of one principal at the most, each.
pub const PRINCIPAL_LIST_MAX: usize = 16;
/// Bytes of a tenant's name at the most.
pub const TENANT_BYTES_MAX: usize = 64;
/// Tenants of a cluster. Their list fits one answer.
pub const TENANTS_MAX: usize = 10_000;
/// Public snapshots of a cluster.
pub const PUBLIC_SNAPSHOTS_MAX: usize = 65_536;
/// Volumes of full tenants that one node hears of. With all public snapshots they fit one answer.
pub const POLICY_FULL_MAX: usize = 262_144;
/// Groups that the leader visits each second for the policies of the nodes.
pub const POLICY_GROUPS_MAX: usize = 8192;
/// How long a new leader waits for the usage of all devices, before it finds that a tenant has room again.
pub const USAGE_WAIT_MS: u64 = 600_000;
/// The longest lock of a snapshot. Nobody can take back a slip of the finger.
pub const LOCK_MS_MAX: u64 = 3660 * 86_400_000;
/// The locks of a volume take at most so many entries of its descriptor.
pub const LOCK_SPANS_MAX: usize = 8;
/// How often the leader advances the lock clock, while there is a lock.
pub const LOCK_CLOCK_STEP_MS: u64 = 5000;
/// Entries of the list of revoked keys that rotations leave free, so that a stolen key can still be revoked.
pub const REVOCATIONS_RESERVED: usize = 1024;
/// How long the old key of a rotation stays valid after the new one was used.
pub const OLD_KEY_GRACE_MS: u64 = 3_600_000;
/// How often the leader looks for rotations to finish.
pub const ROTATION_SCAN_MS: u64 = 10_000;
/// How often the probes of one reader of one volume become an event at the most.
pub const PROBE_EVENT_INTERVAL_MS: u64 = 3_600_000;
/// Pairs of reader and volume that the leader remembers for that.
pub const PROBES_NOTED_MAX: usize = 65_536;
/// How often the leader looks whether everybody knows a new root.
pub const ROOT_SCAN_MS: u64 = 1000;
/// How long a new leader lets processes connect before it ends a step to a new root.
pub const ROOT_RETURN_MS: u64 = 5000;
/// Those who hold up a new root that an answer names at the most.
pub const ROOT_MISSING_MAX: usize = 100;
/// Bytes after which the audit log begins a new file.
pub const AUDIT_FILE_BYTES: u64 = 16 << 20;
/// Full files of the audit log that always stay.
pub const AUDIT_FILES_KEPT: usize = 64;
/// How long further files stay, so that a flood pushes nothing out.
pub const AUDIT_KEPT_S: u64 = 7 * 86_400;
/// Commands a minute that a tenant's credential gets while there are such further files.
pub const AUDIT_LINES_PER_MINUTE_MAX: u32 = 1000;
/// Bytes of a line of the audit log at the most.
pub const AUDIT_LINE_BYTES_MAX: u64 = 16 << 20;
/// How often refusals of one caller for one reason are logged at the most.
pub const REFUSAL_LOG_INTERVAL_MS: u64 = 60_000;
/// Pairs of caller and reason that are logged in that time. The metric counts all refusals.
pub const REFUSED_CALLERS_MAX: usize = 1024;
/// Snapshots and bookmarks of one cluster at the most.
pub const SNAPSHOTS_MAX: usize = 5_000_000;
/// Bytes of all keys and values of a snapshot's labels at the most.
pub const SNAPSHOT_LABEL_BYTES_MAX: usize = 512;
/// How much of each device of a volume must be free for a new snapshot.
pub const SNAPSHOT_FREE_PERCENT_MIN: u64 = 5;
/// The same for flattening. Below it the leader purges the trash of other volumes.
pub const FLATTEN_FREE_PERCENT_MIN: u64 = 10;
/// Volumes in one request for snapshots, or in one rollback, at the most.
pub const VOLUMES_AT_ONCE_MAX: usize = 64;
/// Snapshots in one deletion at the most.
pub const DELETIONS_AT_ONCE_MAX: usize = 256;
/// Origins of one clone at the most.
pub const ORIGINS_MAX: usize = 16;
/// Clones that a refusal names at the most.
pub const CLONES_NAMED_MAX: usize = 10;
/// How long the state that a rollback has undone is kept.
pub const UNDONE_KEPT_MS: u64 = 86_400_000;
/// Requests for snapshots and rollbacks that the leader works on at the most: in all, and of one caller.
pub const WISHES_MAX: (usize, usize) = (1024, 128);
/// How long one call waits for such a request.
pub const WISH_WAIT_MS: u64 = 3000;
/// How long the leader works on such a request after the last call.
pub const WISH_KEPT_MS: u64 = 10_000;
/// How long holders hold back in each attempt at one instant. Later attempts allow for slow hosts.
pub const HOLD_BACK_MS: [u64; 4] = [20, 60, 200, 600];
/// After how long a task without an answer is sent again.
pub const TASK_REPEAT_MS: u64 = 200;
/// How often a task is sent that needs no answer.
pub const REFRESHES: u8 = 3;
/// Tasks that wait for one process at the most, and answers in one call.
pub const TASKS_QUEUED_MAX: usize = 1024;
/// Tasks in one notice at the most.
pub const NOTICE_TASKS_MAX: usize = 64;
/// How long a rollback or a deletion waits for a guest or a reader that is just leaving.
pub const RELEASE_GRACE_MS: u64 = 2000;
/// How long devices are asked for a mark after somebody has waited for it.
pub const MARK_WANTED_MS: u64 = 10_000;
/// A node sends its heartbeats at this interval, for so long after a new question or answer about a mark.
pub const MARK_HURRY_MS: (u32, u64) = (100, 2000);
/// With more open questions about marks, no node hurries: the heartbeats would burden the leader.
pub const MARKS_HURRIED_MAX: usize = 600;
/// How often the request for a snapshot looks whether the devices have confirmed it.
pub const MARK_POLL_MS: u64 = 50;
/// About how many groups for each node the leader asks at a time, for snapshots that nobody waits for.
pub const CONFIRMING_GROUPS_PER_NODE: usize = 32;
/// After this time such a volume gives its place to the next one.
pub const CONFIRMING_MS: u64 = 5000;
/// How long a volume is first in the queue for repair workers after somebody has waited for it.
pub const HOLDER_WANTED_MS: u64 = 10_000;
/// After this long without a report the snapshots of a process count as closed.
pub const READER_SILENCE_MS: u64 = 15_000;
/// How long an export's report of its guests counts.
pub const GUEST_REPORT_SILENCE_MS: u64 = 15_000;
/// Exports of one principal that are heard, and those whose plugged and dead guests are kept.
pub const GUEST_REPORTS_MAX: (usize, usize) = (8192, 128);
/// Names of volumes that an export gets in one answer, to keep sockets ready for hot-plugging.
pub const OFFERED_VOLUMES_MAX: usize = 2000;
/// How long a snapshot waits for a host to freeze its guest, and again to thaw it.
pub const FREEZE_ANSWER_MS: u64 = 15_000;
/// Open snapshots of one principal that the leader remembers at the most.
pub const OPEN_SNAPSHOTS_MAX: usize = 4096;

const _: () = assert!(RELEASE_GRACE_MS < WISH_WAIT_MS && WISH_WAIT_MS < REQUEST_TIMEOUT_MS);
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
const _: () = assert!(NODE_HEARTBEAT_MS as u64 * 3 < NODE_SILENCE_MS);
const _: () = assert!(NODE_HEARTBEAT_MS as u64 + RELAY_ANSWER_MS + RELAY_FALLBACK_MS < NODE_SILENCE_MS);
const _: () = assert!(PIECE_BYTES_MAX < MEMBER_BYTES_MAX);
const _: () = assert!(REBUILDS_MAX.1 <= REBUILDS_MAX.0 && URGENT_TASKS_PER_NODE_MAX <= 4);
const _: () = assert!(SPREADS_MAX <= DRAINS_MAX && DRAINS_MAX <= REBUILDS_MAX.0);
const _: () = assert!(NODE_SILENCE_MS < SILENCE_NOTED_MS.0);
const _: () = assert!(NODE_SILENCE_MS < REPAIR_WORKER_SILENCE_MS && REPAIR_WORKER_SILENCE_MS <= HOLDER_SILENCE_MS);
