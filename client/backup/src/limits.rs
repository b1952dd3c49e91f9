//! Limits of the backup format, and of the memory that a job uses.

use std::time::Duration;

use cairn_proto::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES, VOLUME_BYTES_MAX};

/// Newest backup format version that this build reads and writes. A format's number equals the cluster feature level
/// (compatibility version) that introduced it.
pub const FORMAT: u32 = 3;
/// The baseline format, used for all object kinds that no later format has changed. Stores below it are refused.
pub const FIRST_FORMAT: u32 = 3;
/// Maximum number of blocks in a frame, the unit of compression within a backup's data objects.
pub const FRAME_BLOCKS_MAX: usize = 32;
/// Maximum size in bytes of a pack, the object that holds block data.
pub const PACK_BYTES_MAX: usize = 16 << 20;
/// Maximum number of blocks in a pack, the object that holds block data. Bounds the size of the pack's list of block
/// hashes when the data compresses well.
pub const PACK_BLOCKS_MAX: usize = 16_384;
/// Number of chunks in a section, the part of a volume that one block map covers.
pub const SECTION_CHUNKS: u32 = 1024;
/// Size in bytes of a section, the part of a volume that one block map covers: 64 GiB.
pub const SECTION_BYTES: u64 = SECTION_CHUNKS as u64 * CHUNK_BYTES;
/// Number of 64 GiB sections in a volume of the maximum size.
pub const SECTIONS_MAX: usize = (VOLUME_BYTES_MAX / SECTION_BYTES) as usize;
/// Fragmentation limit: the number of data objects that one chunk's blocks may be spread over. A backup that hits the
/// limit consolidates the chunk, by uploading its blocks from half of those objects again.
pub const CHUNK_PACKS_RENEWED_AT: usize = 256;
/// Maximum number of packs (data objects) that the block map of one 64 GiB section of a volume may reference.
pub const SECTION_PACKS_MAX: usize = 300_000;
/// Maximum uncompressed size in bytes of one part (separately compressed and encrypted piece) of a stored object.
pub const PART_BYTES_MAX: usize = 16 << 20;
/// Maximum size in bytes of any stored object. Only the block map of a very fragmented volume region can exceed
/// `PACK_BYTES_MAX`, the limit for data objects.
pub const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Maximum size in bytes of the `cairn-store` marker object, and of a key object.
pub const SMALL_OBJECT_BYTES_MAX: u64 = 16 << 10;
/// Maximum number of key objects that are considered in one folder: the oldest ones.
pub const KEY_OBJECTS_MAX: usize = 1000;
/// Highest sequence number of a run (one change to a volume's backups). Object names encode it with ten digits.
pub const RUN_NUMBER_MAX: u64 = 9_999_999_999;
/// Maximum number of backups of one volume in a store.
pub const BACKUPS_MAX: usize = 1000;
/// Number of backups of one series beyond which retention drops those of incomplete sets, oldest first (VS6). It
/// leaves room below [`BACKUPS_MAX`], so that a disk whose jobs always fail does not stop the backups of the others.
pub const RETAINED_BACKUPS_MAX: usize = 900;
/// Number of scheduled backups of one series at which a further one displaces an older one (BK19). The rest of the
/// catalog stays free for manual backups.
pub const SCHEDULED_BACKUPS_MAX: usize = 950;
/// Maximum number of manual backups of one series. Nothing displaces them, so they must leave room for schedules.
pub const MANUAL_BACKUPS_MAX: usize = 900;
const _: () = assert!(RETAINED_BACKUPS_MAX < SCHEDULED_BACKUPS_MAX && SCHEDULED_BACKUPS_MAX < BACKUPS_MAX);
const _: () = assert!(MANUAL_BACKUPS_MAX < BACKUPS_MAX);
/// Time in milliseconds for which retention spares the backups of another cluster, from the first backup after a
/// take-over (ID3): 30 days.
pub const FOREIGN_BACKUPS_SPARED_MS: u64 = 30 * 86_400_000;
/// Difference in milliseconds beyond which two times that should be in order show that a clock was wrong (BK18): a day.
pub const CLOCK_ERROR_MS: u64 = 86_400_000;
/// Maximum size in bytes of a name stored in a backup.
pub const TEXT_BYTES_MAX: usize = 4096;
/// Maximum size in bytes of a volume's settings in a backup, and of its domain.
pub const MESSAGE_BYTES_MAX: usize = 512 << 10;
/// Maximum number of damaged objects listed in a report or a backup catalog. A full list may be incomplete, so the next
/// backup then reuses no existing objects.
pub const DAMAGED_OBJECTS_MAX: usize = 1024;
/// Maximum number of damaged or differing byte ranges listed individually in a job's report.
pub const RANGES_MAX: usize = 64;
/// Maximum number of names or ranges shown in one error message.
pub const SHOWN_MAX: usize = 8;
/// Maximum number of entries kept in memory when the change log of a volume's backups is listed. Garbage collection
/// examines only this many of the newest.
pub const LOG_ENTRIES_MAX: usize = 200_000;

/// Number of objects in a store's reserve (SF1). They are released in steps, because another writer may take the
/// freed space.
pub const RESERVE_OBJECTS: usize = 8;
/// Size in bytes of one object of the reserve: about that of a catalog with 1,000 backups.
pub const RESERVE_OBJECT_BYTES: usize = 128 << 10;

/// Maximum number of requests that a job has in flight to the object store, in each direction.
pub const STORE_REQUESTS_MAX: usize = 16;
/// Maximum number of requests that a job has in flight to a volume.
pub const VOLUME_REQUESTS_MAX: usize = 32;
/// Number of in-flight bytes at which a job starts no further request.
pub const WINDOW_BYTES: u64 = 48 << 20;
/// Number of fetched bytes after which a restore waits for its writes, so that it can move its cursor.
pub const CURSOR_STEP_BYTES: u64 = 8 << 20;
/// Maximum number of sections whose maps are read to estimate the compressed size of a backup.
pub(crate) const MEASURED_SECTIONS_MAX: usize = 4;
/// Maximum size in bytes of one read from a snapshot.
pub const READ_BYTES_MAX: u64 = 1 << 20;
/// Maximum size in bytes of the snapshot range covered by one query for extents.
pub const EXTENTS_BYTES_MAX: u64 = 4 << 30;
/// Length in blocks of a changed range at which a backup suspects that the guest has discarded it. The backup then
/// queries which blocks are allocated, to avoid reading zeroes.
pub const LONG_CHANGE_BLOCKS: usize = 256;
/// Maximum number of data object indexes that a job keeps cached for later use, besides those needed at its current
/// position in the volume.
pub const INDEXES_KEPT_MAX: usize = 300;

/// Default interval at which a long backup saves its progress, so that it can be resumed (BK7).
pub const COMMIT_INTERVAL: Duration = Duration::from_secs(300);
/// Default grace period: garbage collection keeps every object that a listed backup has referenced within this time
/// (BK10).
pub const GRACE: Duration = Duration::from_secs(3 * 86_400);
/// Age at which a started but uncommitted change to a volume's backups counts as abandoned. Garbage collection cannot
/// delete objects while a change might still commit, so it fences off an abandoned one by committing an empty change.
pub const RUN_ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

/// Time for which a pin protects a backup from the sweep (IR5).
pub const PIN_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
/// Maximum bytes of maps in an `IndexCache`. It always keeps the last one.
pub const CACHED_MAP_BYTES_MAX: usize = 128 << 20;
/// Maximum bytes of frame tables in an `IndexCache`.
pub const CACHED_TABLE_BYTES_MAX: usize = 32 << 20;

const _: () = assert!(SECTION_CHUNKS as usize * (CHUNK_PACKS_RENEWED_AT + 8) <= SECTION_PACKS_MAX);
const _: () = assert!(SECTION_PACKS_MAX * 50 <= PART_BYTES_MAX);
const _: () = assert!(BACKUPS_MAX * 3 * TEXT_BYTES_MAX <= PART_BYTES_MAX);
const _: () = assert!((SECTION_CHUNKS * BLOCKS_PER_CHUNK) as u64 * 7 + PART_BYTES_MAX as u64 <= OBJECT_BYTES_MAX);
