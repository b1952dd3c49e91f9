//! Every bound of the protocol, in one place, with the relations between them checked by the compiler.

/// Bytes of a block: the unit of allocation, checksum and version.
pub const BLOCK_BYTES: usize = 4096;
/// Bytes of a chunk: the unit of the store's bookkeeping.
pub const CHUNK_BYTES: u64 = 64 << 20;
/// Blocks of a chunk.
pub const BLOCKS_PER_CHUNK: u32 = (CHUNK_BYTES / BLOCK_BYTES as u64) as u32;
/// Bytes of a sector as guests address it.
pub const SECTOR_BYTES: usize = 512;

/// Groups of one volume at the most. All their configurations must fit one request to the metadata servers.
pub const GROUPS_PER_VOLUME_MAX: u8 = 192;
/// Groups of a new volume at the most. The other indexes are left for its growth.
pub const STRIPES_MAX: u8 = 128;
/// Up to so many groups of a volume have the size that suits the devices.
pub const EVEN_GROUPS: u8 = 32;
/// A new volume gets more than [`EVEN_GROUPS`] only if each has this size. So a thin one on small devices stays cheap.
pub const LARGE_GROUP_BYTES: u64 = 64 << 30;
/// The largest volume: 256 TiB, so that a chunk index fits 22 bits.
pub const VOLUME_BYTES_MAX: u64 = 256 << 40;
/// The longest name of a volume, in bytes.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// Guests of one volume that meta remembers as having lost it.
pub const LOST_GUESTS_MAX: usize = 64;
/// Bytes that describe a guest to people.
pub const GUEST_MESSAGE_BYTES_MAX: usize = 128;
/// The longest name of a key-encryption key, in bytes.
pub const KEK_NAME_BYTES_MAX: usize = 64;
/// Bytes of a volume's wrapped key at the most.
pub const WRAPPED_KEY_BYTES_MAX: usize = 1024;
/// Copies of a group at the most.
pub const REPLICAS_MAX: usize = 5;
/// Members of a configuration at the most: the in-sync and the joining set together.
pub const MEMBERS_MAX: usize = 8;
/// Stale members of a configuration at the most.
pub const STALE_MAX: usize = 16;
/// Bytes of a volume's signed descriptor at the most.
pub const DESCRIPTOR_BYTES_MAX: usize = 3 << 10;
/// Addresses of metadata servers on an incarnation card at the most.
pub const META_ADDRESSES_MAX: usize = 7;
/// Volumes in one page of a device's report to a recovered cluster at the most.
pub const FOUND_PAGE_MAX: usize = 256;

/// Marks that the leader asks of a node with one heartbeat at the most.
pub const MARKS_MAX: usize = 1024;
/// Snapshots and bookmarks of one volume at the most.
pub const SNAPSHOTS_PER_VOLUME_MAX: usize = 256;
/// Views of a table at the most: the snapshots, as many hidden ones, one that is not committed, and the head.
pub const VIEWS_MAX: usize = 2 * SNAPSHOTS_PER_VOLUME_MAX + 2;
/// Spans of a table at the most.
pub const SPANS_MAX: usize = 1024;
/// A table in which so many spans belong to no view takes no rollback. That leaves room for snapshots.
pub const DEAD_SPANS_MAX: usize = (SPANS_MAX - VIEWS_MAX) / 2;

/// Bits of a version that hold the write number.
pub const SEQ_BITS: u32 = 36;
/// Bits of a version: generation and write number. An index entry of the store needs the other four for its place.
pub const VERSION_BITS: u32 = 60;

/// A device refuses guests' new data while so many percent of the capacity that it reports are used.
pub const DEVICE_FULL_PERCENT: u64 = 95;

/// Bytes of a frame's header.
pub const FRAME_HEADER_BYTES: usize = 64;
/// Bytes of a frame's control part at the most.
pub const FRAME_CONTROL_BYTES_MAX: usize = 64 << 10;
/// Bytes of a frame's data part at the most.
pub const FRAME_DATA_BYTES_MAX: usize = 1 << 20;
/// Blocks of data in one frame at the most.
pub const FRAME_BLOCKS_MAX: u32 = (FRAME_DATA_BYTES_MAX / BLOCK_BYTES) as u32;
/// Runs of versions in one `Collect` answer at the most.
pub const COLLECT_RUNS_MAX: usize = 1920;
/// Runs of damaged blocks that a device tells at a time at the most.
pub const DAMAGED_RUNS_MAX: usize = 256;
/// Bytes of the address of a device at the most, where a message carries one.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Keys that a device may show at the most: two while its node's credential is rotated.
pub const DEVICE_KEYS_MAX: usize = 2;
/// Requests without an answer on one connection at the most. A peer that sends more is disconnected.
pub const REQUESTS_IN_FLIGHT_MAX: u32 = 1024;
/// Bytes of data in requests without an answer on one connection at the most.
pub const REQUEST_BYTES_IN_FLIGHT_MAX: u64 = 64 << 20;

/// Channels of one connection at the most.
pub const CHANNELS_MAX: usize = 256;
/// A client begins no frame on a channel while frames of this cost have no credit yet.
pub const CHANNEL_WINDOW_BYTES: usize = 2 << 20;
/// What a frame costs of the window besides its bytes: the memory of its decoded form.
pub const FRAME_OVERHEAD_BYTES: usize = 512;

/// How long a member's read grant lasts, in milliseconds (rule 8's `T`).
pub const READ_GRANT_MS: u64 = 1000;
/// The part of the grant that its holder trusts, in milliseconds: 0.8 `T`.
pub const READ_GRANT_TRUSTED_MS: u64 = 800;
/// How often a connection without traffic is pinged, in milliseconds.
pub const PING_INTERVAL_MS: u64 = 250;

const _: () = assert!(BLOCKS_PER_CHUNK == 16384);
const _: () = assert!(CHUNK_BYTES.is_multiple_of(BLOCK_BYTES as u64));
const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(VOLUME_BYTES_MAX / CHUNK_BYTES <= u32::MAX as u64);
const _: () = assert!(FRAME_DATA_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!((FRAME_BLOCKS_MAX as usize) * 16 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(COLLECT_RUNS_MAX * 32 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(DAMAGED_RUNS_MAX * 16 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_IN_FLIGHT_MAX >= FRAME_DATA_BYTES_MAX as u64);
const _: () = assert!(READ_GRANT_TRUSTED_MS * 10 == READ_GRANT_MS * 8);
const _: () = assert!(PING_INTERVAL_MS * 3 < READ_GRANT_TRUSTED_MS);
const _: () = assert!(REPLICAS_MAX <= MEMBERS_MAX);
