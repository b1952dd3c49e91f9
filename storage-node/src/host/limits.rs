//! Bounds and times of a replica host.

use std::time::Duration;

use cairn_proto::limits::{
    BLOCK_BYTES, FRAME_BLOCKS_MAX, FRAME_DATA_BYTES_MAX, READ_GRANT_MS, REQUEST_BYTES_IN_FLIGHT_MAX,
    REQUESTS_IN_FLIGHT_MAX,
};

use crate::store::limits::{COMPACT_READS_MAX, MOVE_RUNS_MAX, REQUEST_BLOCKS_MAX, SCRUB_MAP_PAGES_MAX};

/// Bounds and times of a replica host. They can be set tiny for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HostLimits {
    /// Connections at the most.
    pub connections: usize,
    /// Connections that have shown no capability, at the most.
    pub unauthenticated_peers: usize,
    /// Those of them that come from one address.
    pub unauthenticated_peers_per_origin: usize,
    /// Volumes that one connection may have sealed.
    pub volumes_per_connection: usize,
    /// Requests without an answer on one connection. Told in the hello; twice as many close the connection.
    pub requests_in_flight: u32,
    /// Bytes of data in requests without an answer on one connection. Told in the hello; twice as many close the
    /// connection.
    pub request_bytes_in_flight: u64,
    /// Requests that the store works on at the same time; more wait in queues by volume and class.
    pub store_requests: usize,
    /// Bytes of data, read or written, that the store works on at the same time. One request may pass it.
    pub store_bytes: u64,
    /// Decides what a request costs. The driver detects it.
    pub medium: Medium,
    /// Fetches of its holders that wait for other devices.
    pub fetches: usize,
    /// Reads on the way from one other device for one holder.
    pub fetches_per_peer: usize,
    /// Bytes that are asked of other devices at the same time. One fetch may pass it.
    pub fetch_bytes: u64,
    /// Connections to other devices.
    pub fetch_peers: usize,
    /// How long such a connection may take to stand and to be greeted.
    pub fetch_connect_timeout: Duration,
    /// How long a fetch may wait for the other device.
    pub fetch_timeout: Duration,
    /// How long a connection to another device is kept while nothing is fetched.
    pub fetch_idle: Duration,
    /// How long a connection may take to say hello.
    pub hello_timeout: Duration,
    /// How long a connection that has sealed no volume may be silent.
    pub idle_timeout: Duration,
    /// `T` of rule 8: how long a read grant lasts.
    pub read_grant: Duration,
}

impl Default for HostLimits {
    fn default() -> HostLimits {
        HostLimits {
            connections: 1024,
            unauthenticated_peers: 256,
            unauthenticated_peers_per_origin: 16,
            volumes_per_connection: 1024,
            requests_in_flight: REQUESTS_IN_FLIGHT_MAX,
            request_bytes_in_flight: REQUEST_BYTES_IN_FLIGHT_MAX,
            store_requests: 512,
            store_bytes: STORE_BYTES,
            medium: Medium::Flash,
            fetches: 1024,
            fetches_per_peer: 8,
            fetch_bytes: 16 << 20,
            fetch_peers: 64,
            fetch_connect_timeout: Duration::from_secs(2),
            fetch_timeout: Duration::from_secs(5),
            fetch_idle: Duration::from_secs(10),
            hello_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(30),
            read_grant: Duration::from_millis(READ_GRANT_MS),
        }
    }
}

/// How often holders are told of blocks that are damaged, until they are good again.
pub const DAMAGE_INTERVAL: Duration = Duration::from_secs(2);
/// Attachments that a status lists at the most: as many as there can be volumes, for who is left out is held for dead.
pub const HELD_MAX: usize = cairn_api::limits::VOLUMES_MAX;
/// Volumes with damaged blocks that a status lists at the most.
pub const DAMAGED_VOLUMES_MAX: usize = cairn_api::limits::DAMAGED_VOLUMES_MAX;

/// Connections of one key at the most.
pub const CONNECTIONS_PER_KEY_MAX: usize = 256;
/// Connections that a key keeps on a full device: more than an export needs.
pub const CONNECTIONS_PER_KEY_KEPT: usize = 32;

/// Verified capabilities that a host remembers, and as many device cards.
pub const VERIFIED_MAX: usize = 64;

/// How long a walk for a digest is kept after the leader has asked for it.
pub(super) const WALK_KEPT: Duration = Duration::from_secs(30);
/// How often connections are looked through for silent ones.
pub const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The kind of a device, as far as sharing it is concerned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Medium {
    /// Flash, and all that is not known to seek.
    Flash,
    /// A disk that seeks.
    HardDisk,
}

impl Medium {
    /// An estimate of the device's time for a request, in blocks: its data, and a base for the request itself.
    pub fn cost(self, blocks: u32) -> u64 {
        let base = match self {
            Medium::Flash => 8,
            Medium::HardDisk => 256,
        };
        base + u64::from(blocks.min(FRAME_BLOCKS_MAX))
    }

    /// With so much work at once, a sound disk may take twice as long as for one small request.
    pub(super) fn doubling_cost(self) -> u64 {
        match self {
            Medium::Flash => 32,
            Medium::HardDisk => 128,
        }
    }

    /// The lowest depth, in requests.
    pub(super) fn depth_min(self) -> usize {
        match self {
            Medium::Flash => 32,
            Medium::HardDisk => 8,
        }
    }

    /// A guest is loud if its open requests cost this much.
    pub(super) fn loud_cost(self) -> u64 {
        self.cost(1) * self.depth_min() as u64 / 2
    }
}

/// Guests whose work is told apart in one sample of the load.
pub const LOAD_VOLUMES_MAX: usize = 4096;

/// Parts of a saturated device that guests get.
pub const GUEST_SHARE: u64 = 16;
/// The same for copies between replicas.
pub const REPAIR_SHARE: u64 = 4;
/// The same for scrub and compaction.
pub const SCRUB_SHARE: u64 = 1;
/// A volume can make up for so long a time in which it has got less than its floor.
pub const FLOOR_CREDIT: Duration = Duration::from_millis(100);
/// Turns are so many times shorter while a volume has a share. A guest's queue would not last through a long turn.
pub const WEIGHT_SCALE: u64 = 100;
/// The lowest depth while a guest misses its floor. It bounds only bytes: small writes still share their commits.
pub const DEPTH_FOR_FLOORS: usize = 4;
/// How long copies wait for the next requests of busy guests that were just answered.
pub const GUEST_TURNAROUND: Duration = Duration::from_millis(2);
/// How long a guest counts as present after its last request.
pub const GUEST_KEPT: Duration = Duration::from_secs(1);
/// Beside guests, the lists of comparisons pause for so many times as long as they have worked.
pub const LIST_PAUSE_FACTOR: u32 = 3;
/// The longest of these pauses: far less than a holder waits for a list.
pub const LIST_PAUSE_MAX: Duration = Duration::from_millis(100);
/// How often the depth is set anew.
pub const DEPTH_INTERVAL: Duration = Duration::from_millis(100);
/// Requests by which the depth grows in an interval.
pub const DEPTH_STEP: usize = 8;
/// Bytes that each request of the depth stands for.
pub const DEPTH_BYTES_PER_REQUEST: u64 = 32 << 10;
/// A service time up to this never lowers the depth.
pub const SERVICE_TIME_GOOD: Duration = Duration::from_micros(500);
/// Service times of one kind and interval that are kept.
pub const SERVICE_SAMPLES_MAX: usize = 512;
/// How long the lowest service time is remembered.
pub const BASELINE_KEPT: Duration = Duration::from_secs(60);
/// Requests for which an empty queue's memory is kept, at the most.
pub const SPARE_REQUESTS_MAX: usize = 256;

/// Bytes a second that the scrub verifies at the most, unless told otherwise.
/// That is enough for 128 TiB in a week.
pub const SCRUB_RATE_DEFAULT: u64 = 256 << 20;
/// Bytes a second at which the scrub goes though it has time, unless its highest rate is lower.
pub const SCRUB_RATE_LOW: u64 = 16 << 20;
/// A pass plans to end when so many percent of the interval have passed: the rest is for restarts and busy hours.
pub const SCRUB_PLANNED_PERCENT: u32 = 75;
/// From the begin of a pass of the scrub to the begin of the next, unless told otherwise.
pub const SCRUB_INTERVAL_DEFAULT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Bytes a second that are moved together at the most, unless told otherwise.
pub const COMPACTION_RATE_DEFAULT: u64 = 8 << 20;
/// Blocks that the scrub asks for at a time; up to 255 more are checked.
pub const SCRUB_STEP_BLOCKS: u32 = 256;
/// What a step of scrub or compaction counts for at the least: it looks at index pages too.
pub const STEP_BLOCKS_MIN: u64 = 16;
/// After so many blocks (256 MiB) the device keeps how far the pass is.
pub const SCRUB_SAVE_BLOCKS: u64 = 64 << 10;
/// When the first pass begins on a device that never had one.
pub const SCRUB_START_DELAY: Duration = Duration::from_secs(3600);
/// How long compaction rests after a round that moved nothing, or when there is no space.
pub const COMPACT_PAUSE: Duration = Duration::from_secs(600);
/// Blocks that clearing regions may move in a row beside busy guests, for as many that were written before.
pub const CLEAR_CREDIT_BLOCKS: u64 = 16 << 10;
/// Requests of guests in the last second or two above which nothing is moved.
pub const COMPACT_GUEST_REQUESTS_MAX: u64 = 100;
/// Blocks that a guest's read has at the least, for what it finds scattered to be moved together…
pub const COMPACT_READ_BLOCKS_MIN: u32 = 32;
/// … if it was in more pieces than one for so many blocks.
pub const COMPACT_READ_PIECE_BLOCKS: u32 = 8;
/// Places of 1 MiB where that was found once which are remembered, 4 bytes each: a pass over 64 GiB.
pub const FOUND_ONCE_SLOTS: usize = 1 << 16;
/// How long nothing is moved after a read when there was no room for it, or something failed.
pub const COMPACT_READ_PAUSE: Duration = Duration::from_secs(1);
/// How long a step that failed is not tried again.
pub const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Damaged blocks that a host lists at the most, and as many damaged parts of metadata.
pub const DAMAGE_MAX: usize = 1024;

/// Bytes that the store works on at the same time, unless told otherwise.
const STORE_BYTES: u64 = 16 << 20;
const _: () = assert!(
    COMPACT_READS_MAX as u64 * REQUEST_BLOCKS_MAX as u64 * BLOCK_BYTES as u64 <= STORE_BYTES / 2,
    "guests' requests find room beside what is moved"
);
const _: () = assert!(
    MOVE_RUNS_MAX * COMPACT_READ_PIECE_BLOCKS <= COMPACT_READ_BLOCKS_MIN,
    "what was moved together is not found scattered again"
);
const _: () = assert!(
    STEP_BLOCKS_MIN >= 2 * SCRUB_MAP_PAGES_MAX as u64,
    "the free-space map is read at the rate of the scrub"
);
const _: () = assert!(GUEST_SHARE.is_multiple_of(REPAIR_SHARE) && GUEST_SHARE.is_multiple_of(SCRUB_SHARE));
const _: () = assert!(FRAME_DATA_BYTES_MAX as u64 <= REQUEST_BYTES_IN_FLIGHT_MAX);
