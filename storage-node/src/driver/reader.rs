//! Read-only access to a device for offline inspection, with a lock that excludes writers.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskError, DiskGeometry};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::file_lock::{DeviceLock, LockMode};
use rustix::fs::{OFlags, SeekFrom, seek};

use super::device::{DeviceError, has_volatile_cache, io_error, lock_error, metadata_of, open_direct};
use super::limits::READ_THREADS;
use crate::store::inspect::BlockReader;

const EIO: i32 = 5;

/// A device or device image opened read-only. It cannot be opened while a node serves it, and no node can serve it
/// while it is open.
#[derive(Debug)]
pub struct DeviceReader {
    file: File,
    _lock: DeviceLock,
    bytes: u64,
    is_block_device: bool,
    volatile_cache: bool,
}

impl DeviceReader {
    /// Opens the device at `path` read-only and takes a shared lock.
    ///
    /// # Errors
    /// [`DeviceError::InUse`] while a node serves the device. Error messages tell the operator what to do.
    pub fn open(path: &Path) -> Result<DeviceReader, DeviceError> {
        let metadata = metadata_of(path)?;
        let opened = open_direct(OpenOptions::new().read(true), path, OFlags::empty());
        let file = opened.map_err(io_error("opening the device for reading"))?;
        let lock = DeviceLock::try_lock(&file, LockMode::Read).map_err(lock_error)?;
        let bytes =
            seek(&file, SeekFrom::End(0)).map_err(|errno| io_error("querying the device's size")(errno.into()))?;
        let is_block_device = metadata.file_type().is_block_device();
        Ok(DeviceReader {
            file,
            _lock: lock,
            bytes,
            is_block_device,
            volatile_cache: !is_block_device || has_volatile_cache(metadata.rdev()),
        })
    }

    /// Returns the size of the device in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the device is a raw block device rather than a file.
    pub fn is_block_device(&self) -> bool {
        self.is_block_device
    }

    /// Returns up to the first 16 bytes of the device, to help an operator identify unknown content.
    pub fn first_bytes(&self) -> Vec<u8> {
        let mut block = BlockBuf::zeroed(1);
        let count = self.file.read_at(&mut block, 0).unwrap_or(0);
        block[..count.min(16)].to_vec()
    }

    fn read_one(&self, at: DeviceBlock, blocks: u32) -> Result<Bytes, DiskError> {
        let mut buf = BlockBuf::zeroed(blocks as usize);
        let read = self.file.read_exact_at(&mut buf, at.0 * BLOCK_BYTES as u64);
        read.map_err(|error: io::Error| DiskError {
            errno: error.raw_os_error().unwrap_or(EIO),
        })?;
        Ok(buf.freeze())
    }
}

impl BlockReader for DeviceReader {
    fn geometry(&self) -> DiskGeometry {
        DiskGeometry {
            blocks: self.bytes / BLOCK_BYTES as u64,
            volatile_cache: self.volatile_cache,
        }
    }

    fn read(&mut self, wanted: &[(DeviceBlock, u32)]) -> Vec<Result<Bytes, DiskError>> {
        let this = &*self;
        let threads = READ_THREADS.min(wanted.len() / 2);
        if threads < 2 {
            return wanted.iter().map(|(at, blocks)| this.read_one(*at, *blocks)).collect();
        }
        let next = AtomicUsize::new(0);
        let (sender, receiver) = mpsc::channel();
        std::thread::scope(|scope| {
            for _ in 0..threads {
                let next = &next;
                let sender = sender.clone();
                scope.spawn(move || {
                    loop {
                        let index = next.fetch_add(1, Ordering::Relaxed);
                        let Some((at, blocks)) = wanted.get(index) else {
                            return;
                        };
                        // The receiver outlives the threads.
                        let _ = sender.send((index, this.read_one(*at, *blocks)));
                    }
                });
            }
        });
        drop(sender);
        let mut results: Vec<Result<Bytes, DiskError>> = vec![Err(DiskError { errno: EIO }); wanted.len()];
        receiver.into_iter().for_each(|(index, result)| results[index] = result);
        results
    }
}
