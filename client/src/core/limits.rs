//! Bounds of the client's core.

use std::time::Duration;

use cairn_proto::replication::ReplicationLimits;

use super::pace::PaceLimits;
use crate::volume::limits::VolumeLimits;

/// So many answers for a volume are all timed in each report of its load.
pub const TRIPS_EXACT: u64 = 512;
/// Of the later ones, one in so many is. It is prime, so that it falls into step with few patterns.
pub const TRIPS_THINNING: u64 = 13;

/// Bounds of the client's core. They can be set tiny for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CoreLimits {
    /// How long a connection attempt with its hello may take.
    pub connect_timeout: Duration,
    /// How long a device may leave everything unanswered before its connection is closed.
    pub silence_timeout: Duration,
    /// How often a connection with something outstanding is pinged when nothing comes in.
    pub ping_interval: Duration,
    /// The first pause between two attempts to reach a device or meta; it doubles.
    pub retry_min: Duration,
    /// The longest pause.
    pub retry_max: Duration,
    /// The shortest time between two questions for the addresses of a volume's devices.
    pub refresh_interval: Duration,
    /// The longest pause between two questions for the address of a device that can't be reached. The pause doubles. So
    /// a device that has moved is found at the latest after twice the time that it was away.
    pub refresh_interval_max: Duration,
    /// How long closing a volume in order may take. After that it is closed at once.
    pub close_timeout: Duration,
    /// How long a release waits for members that have not answered the last writes. It saves a repair after the
    /// release.
    pub equal_replicas_timeout: Duration,
    /// How often an attached volume is reported to meta while one of its groups is not whole.
    pub report_interval: Duration,
    /// How often it is reported while all groups are whole.
    pub report_interval_whole: Duration,
    /// For how long all groups of a volume must be whole before its repair worker releases it.
    pub repair_whole_for: Duration,
    /// Of the pace of copies.
    pub pace: PaceLimits,
    /// Of each volume's data path.
    pub volume: VolumeLimits,
    /// Of snapshots and clones.
    pub snapshots: SnapshotLimits,
    /// Of each attachment.
    pub replication: ReplicationLimits,
}

impl CoreLimits {
    /// What production uses.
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
        report_interval_whole: Duration::from_secs(10),
        repair_whole_for: Duration::from_secs(5),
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

/// Bounds that all snapshots and clones of a process share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotLimits {
    /// Bytes of origins that are cached.
    pub cache_bytes: u64,
    /// Maps of written blocks that are kept. Each covers a chunk and takes 2 KiB.
    pub maps_max: usize,
    /// Unanswered requests at one device; at least 1.
    pub requests_max: usize,
    /// Whether all reads give way to guests, as repairs do.
    pub is_background: bool,
}

/// How long a volume that is closed waits for a grant that it has asked for, to give it back.
pub const GRANT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maps that one clone fills at a time.
pub const MAP_FILLS_MAX: usize = 4;
/// A clone's read of its origin that takes longer goes to another member too. Others wait [`SNAPSHOT_TIMEOUT`].
pub const SNAPSHOT_TICK: Duration = Duration::from_millis(50);
/// While a snapshot can't be read, its members and meta are asked again after this time.
pub const SNAPSHOT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a device may owe an answer about a snapshot before its connection is made anew.
pub const SNAPSHOT_SILENCE: Duration = Duration::from_secs(10);
/// How often a snapshot or a clone asks meta where its sources are, while all is well.
pub const SOURCES_INTERVAL: Duration = Duration::from_secs(60);
const _: () = assert!(2 * VolumeLimits::DEFAULT.pieces_max + MAP_FILLS_MAX <= ReplicationLimits::DEFAULT.queued_max);

/// How often a probe tries again what did not work.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a device may leave a probe without an answer before its connection is made anew.
pub const PROBE_SILENCE: Duration = Duration::from_secs(3);
/// Unanswered reads of a probe at one device, at the most.
pub const PROBE_REQUESTS_MAX: u32 = 64;

// A device that was started again seals nothing for the time of a read grant.
const _: () = assert!(PROBE_SILENCE.as_millis() > 2 * cairn_proto::limits::READ_GRANT_MS as u128);

/// Volumes in one report to meta, at the most: with all their groups it stays below what meta takes.
pub const REPORTS_MAX: usize = 16;
/// Groups of all attachments in one report at the most.
pub const REPORTED_GROUPS_MAX: usize = 2 * cairn_proto::limits::GROUPS_PER_VOLUME_MAX as usize;

/// Keys of its own that a client keeps, the newest included. An attachment keeps as many capabilities.
pub const OWN_KEYS_MAX: usize = 4;
/// How often a rotation checks whether it can replace the next connection.
pub const ROTATION_TICK: Duration = Duration::from_millis(50);
/// How long a rotation waits for a device to catch up, before it replaces the next connection.
pub const ROTATION_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a holder reports again while a recovery lasts. Another recovery may have begun unnoticed.
pub const HOLDING_INTERVAL: Duration = Duration::from_secs(20);

/// How soon meta hears that a group is compared. Groups that end together share the report.
pub const REPORT_SOON: Duration = Duration::from_millis(50);
/// A guest that has waited for so long is reported to meta (promise 9).
pub const WAIT_REPORTED_AFTER: Duration = Duration::from_secs(5);
/// How often that is repeated.
pub const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
