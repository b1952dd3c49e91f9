//! Every bound of vhost-user-blk.

use cairn_client::volume::api::OP_BYTES_MAX;

/// Rings of one disk. QEMU wants one for each CPU of its guest, unless it is told otherwise.
pub const RINGS_MAX: usize = 64;
/// Descriptors of one ring, and of one request. QEMU allows as many.
pub const RING_SIZE_MAX: u16 = 1024;
/// Regions of one guest's memory.
pub const REGIONS_MAX: usize = 128;
/// Files that come with one message.
pub const FILES_MAX: usize = 8;
/// Bytes of one message behind its header.
pub const PAYLOAD_BYTES_MAX: usize = 512;
/// Bytes of the configuration space.
pub const CONFIG_BYTES_MAX: usize = 256;
/// Segments of data that guests are told to put into one request. With header and status they fill QEMU's default ring.
pub const SEGMENTS_MAX: u32 = 126;
/// Bytes that guests are told to put into one segment.
pub const SEGMENT_BYTES_MAX: u32 = 256 << 10;
/// Sectors that guests are told to discard or zero with one request: 2 GiB.
pub const RANGE_SECTORS_MAX: u32 = 1 << 22;
/// Requests of one disk in progress. Further ones stay in the rings.
pub const REQUESTS_MAX: usize = 256;
/// Bytes of data of those requests, above which no further one begins.
pub const HELD_BYTES_MAX: u64 = 64 << 20;

const _: () = assert!(SEGMENTS_MAX * SEGMENT_BYTES_MAX <= OP_BYTES_MAX);
// A set of rings is one word.
const _: () = assert!(RINGS_MAX <= u64::BITS as usize);
