//! Follows the size of a device's disk: the store grows with the disk, and a disk that has shrunk is not served.

use std::fs::File;
use std::os::unix::fs::FileTypeExt as _;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use rustix::fs::{SeekFrom, seek};

use super::preallocate::spare_blocks;
use super::serve::DeviceLoop;
use crate::store::limits::{DEVICE_BLOCKS_MAX, GROWTH_BLOCKS_MIN};
use crate::store::{OpenError, growth_reserve_blocks};

/// The size of a disk or file at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DiskSize {
    pub(crate) bytes: u64,
    /// Number of blocks that the file system can still give to a file. Unlimited for a block device.
    spare_blocks: u64,
}

impl DiskSize {
    /// Measures the open device `file`, which may block in its file system. Returns `None` if the size is unknown.
    pub(crate) fn measure(file: &File) -> Option<DiskSize> {
        let metadata = file.metadata().ok()?;
        let (bytes, spare_blocks) = if metadata.file_type().is_block_device() {
            // A disk that was unplugged has size zero. Its I/O fails, and that error names the cause.
            (seek(file, SeekFrom::End(0)).ok().filter(|bytes| *bytes > 0)?, u64::MAX)
        } else {
            (metadata.len(), spare_blocks(file))
        };
        Some(DiskSize { bytes, spare_blocks })
    }
}

/// The state of a device thread about its disk's size.
#[derive(Default)]
pub(super) struct SizeState {
    /// Size of the store in blocks at the previous measurement.
    store_blocks: Option<u64>,
    /// The reason for unused space that was logged last.
    obstacle: Option<&'static str>,
    /// The error with which the thread exits, because the disk has shrunk.
    pub(super) shrunk: Option<OpenError>,
}

impl DeviceLoop {
    /// Grows the store if the disk is larger, and makes the thread exit if it is smaller.
    pub(super) fn handle_size(&mut self, disk: DiskSize) {
        let blocks = (disk.bytes / BLOCK_BYTES as u64).min(DEVICE_BLOCKS_MAX);
        let used = self.host.store().blocks();
        if self.size.store_blocks.replace(used).is_some_and(|before| before < used) {
            tracing::info!(device = %self.device, "the device has grown to {}", bytes(used));
        }
        let Some(added) = blocks.checked_sub(used) else {
            self.size.shrunk = Some(OpenError::Truncated {
                expected: used,
                found: blocks,
            });
            return;
        };
        self.metrics.unused.set(bytes(added).0 as f64);
        let obstacle = if added < GROWTH_BLOCKS_MIN {
            None
        } else if disk.spare_blocks < growth_reserve_blocks(added) {
            // Without space for its larger reserve, the store would reject overwrites, and could not be opened.
            Some("the file system that holds the device file is nearly full: free up space on it")
        } else {
            self.host.grow(self.now, blocks);
            None
        };
        if std::mem::replace(&mut self.size.obstacle, obstacle) != obstacle
            && let Some(obstacle) = obstacle
        {
            let unused = bytes(added);
            tracing::warn!(device = %self.device, "the last {unused} of the disk are not used, because {obstacle}");
        }
    }
}

fn bytes(blocks: u64) -> ByteSize {
    ByteSize(blocks * BLOCK_BYTES as u64)
}
