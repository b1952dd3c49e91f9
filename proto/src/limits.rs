//! All limits of the protocol, with compile-time checks of the relations between them.

/// Size of a block in bytes: the unit in which data is allocated, checksummed and versioned.
pub const BLOCK_BYTES: usize = 4096;
/// Size of a chunk in bytes: the unit in which a volume is divided among replica groups, and in which a device's store
/// does its bookkeeping.
pub const CHUNK_BYTES: u64 = 64 << 20;
/// Number of blocks in a chunk.
pub const BLOCKS_PER_CHUNK: u32 = (CHUNK_BYTES / BLOCK_BYTES as u64) as u32;
/// Size of a sector, the unit in which guests address a disk.
pub const SECTOR_BYTES: usize = 512;

/// Maximum number of groups per volume. All their configurations must fit in one request to the metadata servers.
pub const GROUPS_PER_VOLUME_MAX: u8 = 192;
/// Maximum number of groups in a newly created volume. The remaining group indexes are reserved for growth.
pub const STRIPES_MAX: u8 = 128;
/// Number of replica groups up to which a growing volume adds groups of the same size as its first ones, which is
/// chosen to suit the devices. Groups added beyond this count are larger.
pub const EVEN_GROUPS: u8 = 32;
/// Minimum size in bytes of each replica group for a new volume to be split into more than [`EVEN_GROUPS`] groups. This
/// limits the number of groups, and so their overhead, for a large thin-provisioned volume on small devices.
pub const LARGE_GROUP_BYTES: u64 = 64 << 30;
/// Maximum volume size: 256 TiB, so that a chunk index fits in 22 bits.
pub const VOLUME_BYTES_MAX: u64 = 256 << 40;
/// Maximum length of a volume name.
pub const VOLUME_NAME_BYTES_MAX: usize = 128;
/// Maximum number of VMs and tools that the metadata service remembers as having lost a volume to another user, in
/// order to reject them if they return.
pub const LOST_GUESTS_MAX: usize = 64;
/// Maximum number of clients that a node lists in a heartbeat because they have pinged its devices (rule D10).
pub const PINGING_CLIENTS_MAX: usize = 1024;
/// Time for which a device lists a client after a ping, in milliseconds. Longer than the interval between two pings.
pub const PING_LISTED_MS: u64 = 3000;
/// Maximum length of a guest's human-readable description.
pub const GUEST_MESSAGE_BYTES_MAX: usize = 128;
/// Maximum length of the name of a key-encryption key.
pub const KEK_NAME_BYTES_MAX: usize = 64;
/// Maximum size of a volume's wrapped encryption key.
pub const WRAPPED_KEY_BYTES_MAX: usize = 1024;
/// Maximum replication factor of a group.
pub const REPLICAS_MAX: usize = 5;
/// Maximum number of members in a group configuration, in-sync and joining combined.
pub const MEMBERS_MAX: usize = 8;
/// Maximum number of stale (ejected) members listed in a group configuration.
pub const STALE_MAX: usize = 16;
/// Maximum encoded size in bytes of a volume's descriptor, the signed record of its name, size, key and settings that
/// devices store.
pub const DESCRIPTOR_BYTES_MAX: usize = 3584;
/// Maximum number of metadata server addresses in an `IncarnationCard`, the signed record that names the servers after
/// a metadata recovery.
pub const META_ADDRESSES_MAX: usize = 7;
/// Maximum number of volumes per page of a device's report for a metadata recovery.
pub const FOUND_PAGE_MAX: usize = 256;

/// Maximum number of snapshot status queries (`Mark`) that the leader sends to a node in one heartbeat response.
pub const MARKS_MAX: usize = 1024;
/// Maximum number of snapshots and bookmarks (markers kept of deleted snapshots, for changed-block lists) per volume.
pub const SNAPSHOTS_PER_VOLUME_MAX: usize = 256;
/// Maximum number of views (readable states) of one volume: the snapshots, an equal number of deleted snapshots that
/// are kept hidden for their descendants, one uncommitted snapshot, and the writable head.
pub const VIEWS_MAX: usize = 2 * SNAPSHOTS_PER_VOLUME_MAX + 2;
/// Maximum number of ranges into which a volume's table of snapshots divides the volume's write history. Each range
/// belongs to one snapshot, to the current writable state, or to neither.
pub const SPANS_MAX: usize = 1024;
/// Maximum number of ranges of rolled-back writes, retained by no snapshot, that a volume's table of snapshots may
/// record. At this number the volume rejects further rollbacks, to keep space in the table for new snapshots.
pub const DEAD_SPANS_MAX: usize = (SPANS_MAX - VIEWS_MAX) / 2;

/// Number of bits that hold the write sequence number in the version stamp stored with each block.
pub const SEQ_BITS: u32 = 36;
/// Number of bits in a block's version stamp, which holds the writer's fencing token and the write sequence number. The
/// store's index entries use the other four bits of the `u64` for the block address.
pub const VERSION_BITS: u32 = 60;

/// Usage, in percent of reported capacity, at which a device rejects new guest data.
pub const DEVICE_FULL_PERCENT: u64 = 95;

/// Usage, in percent of reported capacity, beyond which a device rejects the data of Cairn's own jobs (rule RM1). It is
/// below the level at which a device gets no new replicas, and at which `purge-when-full` deletes anything.
pub const JOB_FULL_PERCENT: u64 = 89;

/// Size of a frame header.
pub const FRAME_HEADER_BYTES: usize = 64;
/// Maximum size of a frame's control part, which holds the encoded message without its block data.
pub const FRAME_CONTROL_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a frame's data part.
pub const FRAME_DATA_BYTES_MAX: usize = 1 << 20;
/// Maximum number of data blocks in one frame.
pub const FRAME_BLOCKS_MAX: u32 = (FRAME_DATA_BYTES_MAX / BLOCK_BYTES) as u32;
/// Maximum number of extents in one response to `Collect`, the request that lists a replica's block versions.
pub const COLLECT_RUNS_MAX: usize = 1920;
/// Maximum number of extents in one `Damaged` message, by which a device reports unreadable blocks.
pub const DAMAGED_RUNS_MAX: usize = 256;
/// Maximum number of writes in doubt that a device records for one replica.
pub const DOUBTS_MAX: usize = 2048;
/// Maximum length of a network address in a message.
pub const ADDRESS_BYTES_MAX: usize = 255;
/// Maximum number of valid keys per device: two while its node's credential is being rotated.
pub const DEVICE_KEYS_MAX: usize = 2;
/// Maximum number of in-flight requests on one connection. A peer that sends more is disconnected.
pub const REQUESTS_IN_FLIGHT_MAX: u32 = 1024;
/// Maximum total data bytes of the in-flight requests on one connection.
pub const REQUEST_BYTES_IN_FLIGHT_MAX: u64 = 64 << 20;

/// Maximum number of open channels (sessions with individual devices) on one connection to a node.
pub const CHANNELS_MAX: usize = 256;
/// Flow-control window of a channel (the session with one device on a shared connection). A client starts no new frame
/// while this many bytes await credit from the device.
pub const CHANNEL_WINDOW_BYTES: usize = 2 << 20;
/// Bytes of block data from which a frame takes the bulk lane. Encrypting that much takes longer than waking another
/// thread.
pub const BULK_BYTES_MIN: usize = 64 << 10;
/// Flow-control cost of a frame in addition to its length, covering the memory of its decoded form.
pub const FRAME_OVERHEAD_BYTES: usize = 512;

/// Duration in milliseconds of the read lease that a device gives the client which has a volume attached. During the
/// lease, the client may read without checking that no other client has taken over the volume (`T` in rule 8).
pub const READ_GRANT_MS: u64 = 1000;
/// Time in milliseconds for which a client relies on a device's read lease: 80 % of the lease duration `READ_GRANT_MS`,
/// leaving a safety margin.
pub const READ_GRANT_TRUSTED_MS: u64 = 800;
/// Interval between pings on an idle connection.
pub const PING_INTERVAL_MS: u64 = 250;

const _: () = assert!(BLOCKS_PER_CHUNK == 16384);
const _: () = assert!(CHUNK_BYTES.is_multiple_of(BLOCK_BYTES as u64));
const _: () = assert!(BLOCK_BYTES.is_multiple_of(SECTOR_BYTES));
const _: () = assert!(VOLUME_BYTES_MAX / CHUNK_BYTES <= u32::MAX as u64);
const _: () = assert!(FRAME_DATA_BYTES_MAX.is_multiple_of(BLOCK_BYTES));
const _: () = assert!((FRAME_BLOCKS_MAX as usize) * 16 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(COLLECT_RUNS_MAX * 32 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(DOUBTS_MAX * crate::doubt::Doubt::WIRE_BYTES + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(DAMAGED_RUNS_MAX * 16 + 256 <= FRAME_CONTROL_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_IN_FLIGHT_MAX >= FRAME_DATA_BYTES_MAX as u64);
const _: () = assert!(READ_GRANT_TRUSTED_MS * 10 == READ_GRANT_MS * 8);
const _: () = assert!(PING_INTERVAL_MS * 3 < READ_GRANT_TRUSTED_MS);
const _: () = assert!(REPLICAS_MAX <= MEMBERS_MAX);
