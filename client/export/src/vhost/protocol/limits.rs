//! Limits of the vhost-user-blk server.

use cairn_client::volume::api::OP_BYTES_MAX;

/// Maximum number of virtqueues per disk. By default QEMU requests one for each guest CPU.
pub const RINGS_MAX: usize = 64;
/// Maximum number of descriptors in one virtqueue, and in one request. QEMU has the same limit.
pub const RING_SIZE_MAX: u16 = 1024;
/// Maximum number of memory regions per guest.
pub const REGIONS_MAX: usize = 128;
/// Maximum number of file descriptors attached to one control message.
pub const FILES_MAX: usize = 8;
/// Maximum size in bytes of a control message, excluding its header.
pub const PAYLOAD_BYTES_MAX: usize = 512;
/// Size in bytes of the virtio configuration space.
pub const CONFIG_BYTES_MAX: usize = 256;
/// Maximum number of data segments per request, as advertised to guests. Together with header and status they fill a
/// virtqueue of QEMU's default size.
pub const SEGMENTS_MAX: u32 = 126;
/// Maximum size in bytes of one data segment, as advertised to guests.
pub const SEGMENT_BYTES_MAX: u32 = 256 << 10;
/// Maximum number of sectors per discard or write-zeroes request, as advertised to guests: 2 GiB.
pub const RANGE_SECTORS_MAX: u32 = 1 << 22;
/// Maximum number of in-flight requests per disk. Further requests wait in the virtqueues.
pub const REQUESTS_MAX: usize = 256;
/// Limit on the data bytes of one disk's in-flight requests. Once it is reached, no further request is started.
pub const HELD_BYTES_MAX: u64 = 64 << 20;

const _: () = assert!(SEGMENTS_MAX * SEGMENT_BYTES_MAX <= OP_BYTES_MAX);
// A set of virtqueues is stored as a `u64` bit set.
const _: () = assert!(RINGS_MAX <= u64::BITS as usize);
