//! Limits of the backup format, and of the memory that a job uses.

use std::time::Duration;

use cairn_proto::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES, VOLUME_BYTES_MAX};

/// Newest backup format version that this build reads and writes. A format's number is the feature level that
/// introduced it.
pub const FORMAT: u32 = 2;
/// The original format version, still used for all object kinds that no later format has changed.
pub const FIRST_FORMAT: u32 = 1;
/// Maximum number of blocks in a frame, the unit of compression within a pack.
pub const FRAME_BLOCKS_MAX: usize = 32;
/// Maximum size in bytes of a pack, the object that holds block data.
pub const PACK_BYTES_MAX: usize = 16 << 20;
/// Maximum number of blocks in a pack. Bounds the size of the hash list when the data compresses well.
pub const PACK_BLOCKS_MAX: usize = 16_384;
/// Number of chunks in a section, the part of a volume that one block map covers.
pub const SECTION_CHUNKS: u32 = 1024;
/// Size in bytes of a section, the part of a volume that one block map covers: 64 GiB.
pub const SECTION_BYTES: u64 = SECTION_CHUNKS as u64 * CHUNK_BYTES;
/// Number of sections in a volume of the maximum size.
pub const SECTIONS_MAX: usize = (VOLUME_BYTES_MAX / SECTION_BYTES) as usize;
/// Number of packs that one chunk's blocks may be spread over before a backup consolidates them, by uploading the
/// blocks of half of those packs again.
pub const CHUNK_PACKS_RENEWED_AT: usize = 256;
/// Maximum number of packs that one section's block map may reference.
pub const SECTION_PACKS_MAX: usize = 300_000;
/// Maximum uncompressed size in bytes of one part of an object.
pub const PART_BYTES_MAX: usize = 16 << 20;
/// Maximum size in bytes of any object. Only the map of a very fragmented section can be larger than a pack.
pub const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Maximum size in bytes of the `cairn-store` marker object, and of a key object.
pub const SMALL_OBJECT_BYTES_MAX: u64 = 16 << 10;
/// Highest run number. Object names encode it with ten digits.
pub const RUN_NUMBER_MAX: u64 = 9_999_999_999;
/// Maximum number of backups in one series.
pub const BACKUPS_MAX: usize = 1000;
/// Maximum size in bytes of a name or a setting stored in a backup.
pub const TEXT_BYTES_MAX: usize = 4096;
/// Maximum number of volume settings stored in a backup.
pub const SETTINGS_MAX: usize = 256;
/// Maximum number of damaged objects listed in a report or a catalog. If the list is full, the next backup reuses no
/// existing objects.
pub const DAMAGED_OBJECTS_MAX: usize = 1024;
/// Maximum number of byte ranges listed in a report.
pub const RANGES_MAX: usize = 64;
/// Maximum number of names or ranges shown in one error message.
pub const SHOWN_MAX: usize = 8;
/// Maximum number of a series' newest log entries that one sweep (garbage collection) examines.
pub const LOG_ENTRIES_MAX: usize = 200_000;

/// Maximum number of requests that a job has in flight to the object store, in each direction.
pub const STORE_REQUESTS_MAX: usize = 16;
/// Maximum number of requests that a job has in flight to a volume.
pub const VOLUME_REQUESTS_MAX: usize = 32;
/// Number of in-flight bytes at which a job starts no further request.
pub const WINDOW_BYTES: u64 = 48 << 20;
/// Maximum size in bytes of one read from a snapshot.
pub const READ_BYTES_MAX: u64 = 1 << 20;
/// Maximum size in bytes of the snapshot range covered by one query for extents.
pub const EXTENTS_BYTES_MAX: u64 = 4 << 30;
/// Number of consecutive changed blocks at which a backup suspects a discard, and queries their allocation status
/// before reading them.
pub const LONG_CHANGE_BLOCKS: usize = 256;
/// Maximum number of pack indexes that a job keeps cached although its current chunk does not need them.
pub const INDEXES_KEPT_MAX: usize = 300;

/// Default interval at which a long backup saves its progress, so that it can be resumed (BK7).
pub const COMMIT_INTERVAL: Duration = Duration::from_secs(300);
/// Default grace period: the sweep keeps every object that a catalog has referenced within this time (BK10).
pub const GRACE: Duration = Duration::from_secs(3 * 86_400);
/// Age at which a run that has written no catalog counts as abandoned, so that the sweep supersedes it.
pub const RUN_ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

const _: () = assert!(SECTION_CHUNKS as usize * (CHUNK_PACKS_RENEWED_AT + 8) <= SECTION_PACKS_MAX);
const _: () = assert!(SECTION_PACKS_MAX * 50 <= PART_BYTES_MAX);
const _: () = assert!(BACKUPS_MAX * 3 * TEXT_BYTES_MAX <= PART_BYTES_MAX);
const _: () = assert!((SECTION_CHUNKS * BLOCKS_PER_CHUNK) as u64 * 7 + PART_BYTES_MAX as u64 <= OBJECT_BYTES_MAX);
