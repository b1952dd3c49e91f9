//! Formats or clears a device that no node is serving, on the caller's thread.

use std::os::unix::fs::FileExt;

use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use super::device::{DeviceFile, io_error};
use super::engine::{Engine, IoEngineSetting};
use super::thread::DriverError;
use super::{DeviceError, open};
use crate::store::superblock::EDGE_BLOCKS;
use crate::store::{FormatParams, Identity};

/// Formats the device with an empty store. All existing data is lost, so the caller must check the device's content
/// first.
///
/// # Errors
/// An I/O operation or system call fails. The device may then be partly written, and is not a valid Cairn device until
/// it is formatted again.
pub fn format(device: DeviceFile, params: FormatParams) -> Result<Identity, DriverError> {
    let mut engine = Engine::new(IoEngineSetting::Auto)?;
    let geometry = device.geometry();
    let file = device.into_fd(&mut engine);
    open::format(&mut engine, &file, params, geometry, || {})
}

impl DeviceFile {
    /// Makes the device blank by zeroing both of its ends. All existing data is lost, so the caller must check the
    /// device's content first.
    ///
    /// The last block is zeroed last, so that a partly cleared Cairn device can still be identified.
    ///
    /// # Errors
    /// A write fails.
    pub fn clear(&self) -> Result<(), DeviceError> {
        let file = self.file();
        let blocks = self.geometry().blocks;
        let edge = EDGE_BLOCKS.min(blocks);
        let zero = |start: u64, count: u64| {
            let zeroes = BlockBuf::zeroed(count as usize);
            file.write_all_at(&zeroes, start * BLOCK_BYTES as u64)
                .and_then(|()| file.sync_all())
                .map_err(io_error("wiping the device"))
        };
        zero(0, edge.min(blocks - 1))?;
        zero(blocks - edge, edge - 1)?;
        zero(blocks - 1, 1)
    }
}
