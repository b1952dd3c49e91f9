//! The bounds of the format, and of what a job holds in memory.

use std::time::Duration;

use cairn_proto::limits::{BLOCKS_PER_CHUNK, CHUNK_BYTES, VOLUME_BYTES_MAX};

/// The newest format that this build reads and writes. A format has the number of the feature level that brought it.
pub const FORMAT: u32 = 2;
/// The format of all objects that no later format has changed.
pub const FIRST_FORMAT: u32 = 1;
/// Blocks of a frame.
pub const FRAME_BLOCKS_MAX: usize = 32;
/// Bytes of a pack.
pub const PACK_BYTES_MAX: usize = 16 << 20;
/// Blocks of a pack. It bounds the hashes of a pack whose data compresses well.
pub const PACK_BLOCKS_MAX: usize = 16_384;
/// Chunks of a section: the part of a volume that has one map.
pub const SECTION_CHUNKS: u32 = 1024;
/// Bytes of a section: 64 GiB.
pub const SECTION_BYTES: u64 = SECTION_CHUNKS as u64 * CHUNK_BYTES;
/// Sections of the largest volume.
pub const SECTIONS_MAX: usize = (VOLUME_BYTES_MAX / SECTION_BYTES) as usize;
/// A backup renews half the packs of a chunk that names so many.
pub const CHUNK_PACKS_RENEWED_AT: usize = 256;
/// Packs that one map names.
pub const SECTION_PACKS_MAX: usize = 300_000;
/// Bytes of any part before compression.
pub const PART_BYTES_MAX: usize = 16 << 20;
/// Bytes of any object. Only the map of a very fragmented section is larger than a pack.
pub const OBJECT_BYTES_MAX: u64 = 128 << 20;
/// Bytes of `cairn-store`, and of a key object.
pub const SMALL_OBJECT_BYTES_MAX: u64 = 16 << 10;
/// The highest number of a run: it has ten digits.
pub const RUN_NUMBER_MAX: u64 = 9_999_999_999;
/// Backups of a series.
pub const BACKUPS_MAX: usize = 1000;
/// Bytes of a name, and of a setting.
pub const TEXT_BYTES_MAX: usize = 4096;
/// Settings of a volume.
pub const SETTINGS_MAX: usize = 256;
/// Damaged objects that a report or a catalog names. With so many, the next backup shares nothing.
pub const DAMAGED_OBJECTS_MAX: usize = 1024;
/// Ranges that a report names.
pub const RANGES_MAX: usize = 64;
/// Names or ranges that one message shows.
pub const SHOWN_MAX: usize = 8;
/// The newest entries of a log that one sweep looks at.
pub const LOG_ENTRIES_MAX: usize = 200_000;

/// Requests that a job has in flight at a store, in each direction.
pub const STORE_REQUESTS_MAX: usize = 16;
/// Requests that a job has in flight at a volume.
pub const VOLUME_REQUESTS_MAX: usize = 32;
/// No further request begins while so many bytes are in flight.
pub const WINDOW_BYTES: u64 = 48 << 20;
/// Bytes of one read of a snapshot.
pub const READ_BYTES_MAX: u64 = 1 << 20;
/// Bytes of a snapshot whose extents one call asks for.
pub const EXTENTS_BYTES_MAX: u64 = 4 << 30;
/// A change of so many blocks in a row may be a discard: a backup asks before it reads them.
pub const LONG_CHANGE_BLOCKS: usize = 256;
/// Indexes of packs that a job keeps although its current chunk does not need them.
pub const INDEXES_KEPT_MAX: usize = 300;

/// How often a long backup commits itself as unfinished (BK7).
pub const COMMIT_INTERVAL: Duration = Duration::from_secs(300);
/// How long the sweep keeps what a catalog has named, unless the user says otherwise (BK10).
pub const GRACE: Duration = Duration::from_secs(3 * 86_400);
/// The sweep overtakes a run that has had no catalog for so long.
pub const RUN_ABANDONED_AFTER: Duration = Duration::from_secs(86_400);

const _: () = assert!(SECTION_CHUNKS as usize * (CHUNK_PACKS_RENEWED_AT + 8) <= SECTION_PACKS_MAX);
const _: () = assert!(SECTION_PACKS_MAX * 50 <= PART_BYTES_MAX);
const _: () = assert!(BACKUPS_MAX * 3 * TEXT_BYTES_MAX <= PART_BYTES_MAX);
const _: () = assert!((SECTION_CHUNKS * BLOCKS_PER_CHUNK) as u64 * 7 + PART_BYTES_MAX as u64 <= OBJECT_BYTES_MAX);
