//! Timeouts, intervals and resource limits of the client core.

use std::time::Duration;

use cairn_proto::replication::ReplicationLimits;

use super::pace::PaceLimits;
use crate::volume::limits::VolumeLimits;

/// Number of device responses of a volume that are all timed for latency statistics in each reporting period. Beyond
/// this number, only a sample is timed.
pub const TRIPS_EXACT: u64 = 512;
/// Sampling rate for latency statistics: after a volume's first `TRIPS_EXACT` device responses in a reporting period,
/// one in this many is timed. A prime, so that it rarely aligns with a periodic I/O pattern.
pub const TRIPS_THINNING: u64 = 13;

/// Ratio of elapsed time to the amount by which the lowest time of a network path may rise: about 250 µs per second.
pub const BASELINE_DRIFT_DIVISOR: u32 = 4096;
/// Number of responses over which the jitter of a network path is averaged.
pub const BASELINE_JITTER_SAMPLES: u32 = 32;
/// Maximum delay of a response that counts as jitter. Bounds the effect of a pause of the process.
pub const BASELINE_JITTER_MAX: Duration = Duration::from_micros(500);

/// Timeouts and resource limits of the client core. Tests can set them very low.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreLimits {
    /// Timeout for connecting to a device, including the `Hello` handshake.
    pub connect_timeout: Duration,
    /// Time without any response, while requests are in flight, after which a device's connection is closed.
    pub silence_timeout: Duration,
    /// Time without any response, while requests are in flight, after which a device is pinged.
    pub ping_interval: Duration,
    /// Initial delay between attempts to reach a device or the metadata servers. Doubles with each failure.
    pub retry_min: Duration,
    /// Maximum delay between attempts to reach a device or the metadata servers.
    pub retry_max: Duration,
    /// Minimum interval between two lookups of the addresses of a volume's devices.
    pub refresh_interval: Duration,
    /// Maximum interval between address lookups for an unreachable device. The interval doubles, so a device that has
    /// moved is found within twice the time that it was unreachable.
    pub refresh_interval_max: Duration,
    /// Timeout for closing a volume gracefully. After it, the volume is closed immediately.
    pub close_timeout: Duration,
    /// Maximum time for which the release of a volume waits for replicas that have not yet acknowledged the last
    /// writes. If they do so in time, all replicas are known to be identical, and no repair is needed after the
    /// release.
    pub equal_replicas_timeout: Duration,
    /// Interval between status reports of an attached volume to the metadata servers, while any of its groups is
    /// unhealthy.
    pub report_interval: Duration,
    /// Interval between status reports of an attached volume while all its groups are healthy.
    pub report_interval_healthy: Duration,
    /// Time for which all replication groups of a volume must stay healthy before a client that attached it only for
    /// repair releases it.
    pub repair_healthy_for: Duration,
    /// Settings for throttling repair copies.
    pub pace: PaceLimits,
    /// Limits of each volume's data path.
    pub volume: VolumeLimits,
    /// Limits for reading snapshots and the origins of clones.
    pub snapshots: SnapshotLimits,
    /// Limits of the replication protocol, which apply to each attached volume separately.
    pub replication: ReplicationLimits,
}

impl CoreLimits {
    /// The limits used in production.
    pub const DEFAULT: CoreLimits = CoreLimits {
        connect_timeout: Duration::from_secs(3),
        silence_timeout: Duration::from_secs(4),
        ping_interval: Duration::from_secs(1),
        retry_min: Duration::from_millis(50),
        retry_max: Duration::from_secs(2),
        refresh_interval: Duration::from_secs(2),
        refresh_interval_max: Duration::from_secs(60),
        close_timeout: Duration::from_secs(10),
        equal_replicas_timeout: Duration::from_millis(100),
        report_interval: Duration::from_secs(2),
        report_interval_healthy: Duration::from_secs(10),
        repair_healthy_for: Duration::from_secs(5),
        pace: PaceLimits::DEFAULT,
        volume: VolumeLimits::DEFAULT,
        snapshots: SnapshotLimits {
            cache_bytes: 256 << 20,
            maps_max: 32 << 10,
            requests_max: 128,
            is_background: false,
        },
        replication: ReplicationLimits::DEFAULT,
    };
}

impl Default for CoreLimits {
    fn default() -> CoreLimits {
        CoreLimits::DEFAULT
    }
}

/// Resource limits shared by all snapshots and clones that a client core has open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotLimits {
    /// Capacity of the cache for data of clones' origin snapshots, in bytes.
    pub cache_bytes: u64,
    /// Maximum number of cached bitmaps that record which blocks a clone or snapshot has written, and so where a read
    /// must go. Each covers one chunk and takes 2 KiB.
    pub maps_max: usize,
    /// Maximum number of snapshot requests in flight per device; at least 1.
    pub requests_max: usize,
    /// Whether all snapshot reads have lower priority than guest I/O, like repair traffic.
    pub is_background: bool,
}

/// Time for which a volume that is being closed waits for the response to its pending request for write access, so that
/// it can release that access if it is granted.
pub const GRANT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of per-chunk bitmaps that one clone loads from devices at the same time. A bitmap records which
/// blocks have been written, and so whether a read goes to the clone or to its origin snapshot.
pub const MAP_FILLS_MAX: usize = 4;
/// Minimum delay after which a clone's slow read of its origin is also sent to another replica. Other snapshot reads
/// wait [`SNAPSHOT_TIMEOUT`].
pub const SNAPSHOT_TICK: Duration = Duration::from_millis(50);
/// Interval at which the replicas and the metadata servers are retried while a snapshot can't be read.
pub const SNAPSHOT_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time after which a read from a backup is also sent to another mover.
pub const MOVER_PATIENCE: Duration = Duration::from_secs(3);
/// Time for which a device may leave all snapshot requests unanswered before its connection is reopened (rule OL2).
pub const SNAPSHOT_SILENCE: Duration = Duration::from_secs(10);
/// Time for which a device may leave one snapshot request unanswered, while it responds to others, before its
/// connection is reopened.
pub const SNAPSHOT_HANG_MAX: Duration = Duration::from_secs(60);
/// Interval at which an open snapshot or clone asks the metadata servers again which devices store the snapshots that
/// it reads from, in the absence of errors.
pub const SOURCES_INTERVAL: Duration = Duration::from_secs(60);
const _: () = assert!(2 * VolumeLimits::DEFAULT.pieces_max + MAP_FILLS_MAX <= ReplicationLimits::DEFAULT.queued_max);

/// Interval between retries of failed device and metadata requests, when reading a volume that another client has
/// attached for writing.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a device may leave a request unanswered before its connection is reopened, when reading a volume that
/// another client has attached for writing.
pub const PROBE_SILENCE: Duration = Duration::from_secs(3);
/// Maximum number of reads in flight per device, when reading a volume that another client has attached for writing.
pub const PROBE_REQUESTS_MAX: u32 = 64;
/// Time for which probes and snapshot reads wait for an ejected device that may have a damaged block, while the group's
/// configuration stays the same (rule FD13). Long enough for a host to reboot.
pub const DAMAGE_WAIT_MAX: Duration = Duration::from_secs(600);

// A restarted device answers no seal for the duration of a read grant.
const _: () = assert!(PROBE_SILENCE.as_millis() > 2 * cairn_proto::limits::READ_GRANT_MS as u128);

/// Maximum number of volumes in one status report. Keeps the message, with all their groups, within the metadata
/// servers' size limit.
pub const REPORTS_MAX: usize = 16;
/// Maximum total number of groups in one status report.
pub const REPORTED_GROUPS_MAX: usize = 2 * cairn_proto::limits::GROUPS_PER_VOLUME_MAX as usize;

/// Maximum number of its own authentication keys that a client keeps across key rotations, including the newest. Each
/// attached volume keeps one device access token per key.
pub const OWN_KEYS_MAX: usize = 4;
/// Interval at which a key rotation checks whether it can replace the next connection.
pub const ROTATION_TICK: Duration = Duration::from_millis(50);
/// Maximum time for which a key rotation waits for a reconnected device to catch up before it replaces the next
/// connection.
pub const ROTATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval at which a client repeats its report that it has write access to a volume, while the metadata servers are
/// recovering lost metadata. Repeated because a further recovery may have begun unnoticed and lost the earlier report.
pub const HOLDING_INTERVAL: Duration = Duration::from_secs(20);

/// Delay between a group becoming ready to serve I/O, after its replicas were compared, and the status report to the
/// metadata servers. Groups that become ready within this delay share one report.
pub const REPORT_SOON: Duration = Duration::from_millis(50);
/// Time without a response to its reports after which a holder shows the devices that it is alive (rule D10).
pub const CUT_OFF_AFTER: Duration = Duration::from_secs(6);
/// Minimum interval between the pings of such a holder. They are sent when a report is due, so every 2 s.
pub const CUT_OFF_PING_PAUSE: Duration = Duration::from_secs(1);
/// Age at which a guest's pending operation is reported to the metadata servers as stalled (promise 9).
pub const WAIT_REPORTED_AFTER: Duration = Duration::from_secs(5);
/// Interval at which the report of a stalled guest is repeated.
pub const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two rounds of reports about the errors that guests have received.
pub const ERROR_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of unsettled error reports, each for one volume, guest and cause. Further errors are not reported.
pub const ERROR_REPORTS_MAX: usize = 2048;
