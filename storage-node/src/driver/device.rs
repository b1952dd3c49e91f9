//! Opens a device (a raw block device or a file) exclusively and for direct I/O.

use std::fs::{File, Metadata, OpenOptions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskGeometry};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_wire::file_lock::{DeviceLock, LockMode};
use rustix::fs::{Advice, OFlags, SeekFrom, fadvise, fcntl_getfl, seek};
use rustix::io::Errno;

use super::disk_helper;
use super::engine::Engine;
use super::limits::{CLAIM_PAUSE, CLAIM_TRIES};
use crate::store::limits::DEVICE_BLOCKS_MIN;
use crate::store::superblock::{EDGE_BLOCKS, Probe, probe_edges, probe_places, probe_read};

/// Path of a device and the options for opening it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DevicePath {
    /// Path of a block device or a regular file.
    pub path: PathBuf,
    /// Size with which to create the file if it does not exist.
    pub create_size: Option<ByteSize>,
    /// Whether the device has a volatile write cache, which loses unflushed writes on power failure. `None` means
    /// detect it.
    pub volatile_cache: Option<bool>,
}

/// The detected and the effective setting of a device's write cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteCache {
    /// Whether the store treats the cache as volatile, meaning that unflushed writes are lost on power failure.
    pub volatile: bool,
    /// Whether `volatile` was configured by the operator rather than detected.
    pub by_operator: bool,
    /// Whether detection found a volatile cache, regardless of the operator's setting.
    pub detected_volatile: bool,
}

impl fmt::Display for WriteCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.volatile, self.by_operator) {
            (true, false) => "volatile",
            (false, false) => "none",
            (true, true) => "volatile (set by the operator)",
            (false, true) => "none (set by the operator)",
        })
    }
}

/// A device that is open, and locked against other processes.
#[derive(Debug)]
pub struct DeviceFile {
    path: PathBuf,
    file: File,
    lock: DeviceLock,
    geometry: DiskGeometry,
    is_block_device: bool,
    has_direct_io: bool,
    write_cache: WriteCache,
}

/// Error from opening a device.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The path does not exist, and no size was given for creating a file.
    #[error("the path does not exist: check it. A node creates a file-backed device only if a size is specified")]
    Missing,
    /// The path is below `/dev` but is not a block device. A regular file there would live only in memory.
    #[error(
        "no block device exists at this path, and a regular file there would be stored only in RAM: check whether \
         the disk has disappeared from the host, and remove the file if there is one"
    )]
    NoDisk,
    /// The path is neither a regular file nor a block device.
    #[error("the path is {0}, but must be a block device or a regular file")]
    Kind(&'static str),
    /// A system call failed.
    #[error("{operation} failed: {error}")]
    Io {
        /// Description of the operation that failed.
        operation: &'static str,
        #[source]
        error: io::Error,
    },
    /// Another process is using the device.
    #[error(
        "the device is in use by another process (another node, a VM, or a mounted file system): stop or unmount \
         that, or choose another device"
    )]
    InUse,
    /// Another process is using the device's storage through this other path.
    #[error(
        "the same disk is in use as {} by another process (a node or a VM): stop that, or choose another device",
        .0.display()
    )]
    InUseAs(PathBuf),
    /// The device is smaller than the minimum size of a store.
    #[error(
        "the device is too small: its size is {}, and the minimum is {}",
        ByteSize(*bytes),
        ByteSize(DEVICE_BLOCKS_MIN * BLOCK_BYTES as u64)
    )]
    TooSmall {
        /// Size of the device in bytes.
        bytes: u64,
    },
    /// The device's sectors are larger than a 4 KiB block.
    #[error(
        "the device can't be read in {BLOCK_BYTES}-byte blocks ({0}): devices with larger sectors are not supported"
    )]
    Sectors(#[source] io::Error),
}

pub(super) fn io_error(doing: &'static str) -> impl Fn(io::Error) -> DeviceError {
    move |error| DeviceError::Io {
        operation: doing,
        error,
    }
}

pub(super) fn lock_error(error: std::io::Error) -> DeviceError {
    match error.kind() {
        std::io::ErrorKind::WouldBlock => DeviceError::InUse,
        _ => io_error("locking the device")(error),
    }
}

impl DeviceFile {
    /// Opens and locks the device. Uses direct I/O if the file system supports it.
    ///
    /// # Errors
    /// The device is missing, in use or unusable. The error message tells the operator what to do.
    pub fn open(device: &DevicePath) -> Result<DeviceFile, DeviceError> {
        let file = match open_existing(&device.path) {
            Err(DeviceError::Missing) if is_dev_path(&device.path) => return Err(DeviceError::NoDisk),
            Err(DeviceError::Missing) => match device.create_size {
                // Do not create an unusable file: it would block a retry with a larger size.
                Some(size) if size.0 / (BLOCK_BYTES as u64) < DEVICE_BLOCKS_MIN => {
                    return Err(DeviceError::TooSmall { bytes: size.0 });
                }
                Some(size) => create(&device.path, size)?,
                None => return Err(DeviceError::Missing),
            },
            opened => opened?,
        };
        let lock = DeviceLock::try_lock(&file, LockMode::Write).map_err(lock_error)?;
        let metadata = file
            .metadata()
            .map_err(io_error("reading the device's file attributes"))?;
        let is_block_device = metadata.file_type().is_block_device();
        if !is_block_device && is_dev_path(&device.path) {
            return Err(DeviceError::NoDisk);
        }
        let bytes = if is_block_device {
            seek(&file, SeekFrom::End(0)).map_err(|errno| io_error("querying the device's size")(errno.into()))?
        } else {
            extend_file(&file, metadata.len(), device.create_size)?
        };
        let blocks = bytes / BLOCK_BYTES as u64;
        if blocks < DEVICE_BLOCKS_MIN {
            return Err(DeviceError::TooSmall { bytes });
        }
        // A file always counts as volatile. The file system caches extents and sizes, so a completed write is not
        // durable before a flush, whatever the underlying disk does.
        let detected = !is_block_device || has_volatile_cache(metadata.rdev());
        let has_direct_io = fcntl_getfl(&file).is_ok_and(|flags| flags.contains(OFlags::DIRECT));
        if !has_direct_io {
            drop_cached_pages(&file)?;
        }
        // The page cache is volatile, whatever the operator knows about the disk below it.
        let configured = device.volatile_cache.filter(|_| has_direct_io);
        let write_cache = WriteCache {
            volatile: configured.unwrap_or(detected || !has_direct_io),
            by_operator: configured.is_some(),
            detected_volatile: detected,
        };
        let geometry = DiskGeometry {
            blocks,
            volatile_cache: write_cache.volatile,
        };
        Ok(DeviceFile {
            path: device.path.clone(),
            file,
            lock,
            geometry,
            is_block_device,
            has_direct_io,
            write_cache,
        })
    }

    /// Returns the device's size and whether it has a volatile write cache.
    pub fn geometry(&self) -> DiskGeometry {
        self.geometry
    }

    pub fn write_cache(&self) -> WriteCache {
        self.write_cache
    }

    /// Whether the device is a raw block device rather than a file.
    pub fn is_block_device(&self) -> bool {
        self.is_block_device
    }

    /// Whether the device's I/O bypasses the page cache.
    pub fn has_direct_io(&self) -> bool {
        self.has_direct_io
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Inspects the device's content, to find out whether it is blank, holds a Cairn store, or holds something else.
    ///
    /// # Errors
    /// A read failed, and the readable blocks contain no superblock.
    pub fn probe(&self) -> Result<Probe, DeviceError> {
        probe_with(|at, blocks| read_blocks(&self.file, at, blocks), self.geometry)
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    /// Returns the file descriptor for use with `engine`, which takes over the device lock.
    pub(super) fn into_fd(self, engine: &mut Engine) -> Arc<OwnedFd> {
        engine.keep_lock(self.lock);
        if !self.has_direct_io {
            engine.serialise_syncs();
        }
        Arc::new(self.file.into())
    }
}

/// Checks that `path` is a file or a block device, and returns its metadata. Called before opening, because opening
/// other file types can block or have side effects.
pub(super) fn metadata_of(path: &Path) -> Result<Metadata, DeviceError> {
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(DeviceError::Missing),
        Err(error) => return Err(io_error("reading the device's file attributes")(error)),
    };
    let kind = metadata.file_type();
    if kind.is_dir() {
        return Err(DeviceError::Kind("a directory"));
    }
    if !kind.is_file() && !kind.is_block_device() {
        return Err(DeviceError::Kind("a pipe, a socket or a character device"));
    }
    Ok(metadata)
}

/// Whether `path` is below `/dev` (except `/dev/shm`), so that it can only mean a disk. A regular file there would lose
/// acknowledged writes at the next reboot.
fn is_dev_path(path: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    // If the path does not exist, resolve its longest existing prefix.
    let place = path.ancestors().find_map(|part| part.canonicalize().ok());
    place.is_some_and(|place| place.starts_with("/dev") && !place.starts_with("/dev/shm"))
}

/// Returns the identity of the Cairn device at `path`, or `None` if it holds none. Takes no lock, so it also works
/// while a node serves or formats the device.
///
/// # Errors
/// The device can't be opened or read.
pub fn peek_identity(path: &Path) -> Result<Option<crate::store::Identity>, DeviceError> {
    metadata_of(path)?;
    let opened = open_direct(OpenOptions::new().read(true), path, OFlags::empty());
    let file = opened.map_err(io_error("opening the device for reading"))?;
    let bytes = seek(&file, SeekFrom::End(0)).map_err(|errno| io_error("querying the device's size")(errno.into()))?;
    let geometry = DiskGeometry {
        blocks: bytes / BLOCK_BYTES as u64,
        volatile_cache: true,
    };
    if geometry.blocks < DEVICE_BLOCKS_MIN {
        return Err(DeviceError::TooSmall { bytes });
    }
    Ok(
        match probe_with(|at, blocks| read_blocks(&file, at, blocks), geometry)? {
            Probe::Cairn(superblock) => Some(superblock.identity),
            _ => None,
        },
    )
}

/// Opens the device itself, or through the disk helper if this process may not open that block device.
fn open_existing(path: &Path) -> Result<File, DeviceError> {
    let opened = open_exclusively(path);
    let is_denied =
        matches!(&opened, Err(DeviceError::Io { error, .. }) if error.kind() == io::ErrorKind::PermissionDenied);
    match std::env::var_os(disk_helper::SOCKET_VARIABLE) {
        Some(socket) if is_denied && metadata_of(path)?.file_type().is_block_device() => {
            disk_helper::request(Path::new(&socket), path)
        }
        _ => opened,
    }
}

#[allow(clippy::disallowed_methods, reason = "the kernel takes real time to let go")]
pub(super) fn open_exclusively(path: &Path) -> Result<File, DeviceError> {
    let kind = metadata_of(path)?.file_type();
    // On a block device, `O_EXCL` conflicts with a file system mounted from it.
    let exclusive = if kind.is_block_device() {
        OFlags::EXCL
    } else {
        OFlags::empty()
    };
    let open = || {
        let opened = open_direct(OpenOptions::new().read(true).write(true), path, exclusive);
        opened.map_err(|error| match Errno::from_io_error(&error) {
            Some(Errno::BUSY) => DeviceError::InUse,
            _ => io_error("opening the device for reading and writing")(error),
        })
    };
    // Retry: unlike a lock, an `O_EXCL` claim cannot be released explicitly. It lasts until the kernel drops its last
    // reference to the previous user's file.
    for _ in 1..CLAIM_TRIES {
        match open() {
            Err(DeviceError::InUse) => std::thread::sleep(CLAIM_PAUSE),
            opened => return opened,
        }
    }
    open()
}

/// Opens a device with `O_DIRECT`, or through the page cache if its file system refuses that.
pub(super) fn open_direct(options: &mut OpenOptions, path: &Path, flags: OFlags) -> io::Result<File> {
    let mut open = |flags: OFlags| options.custom_flags(flags.bits().cast_signed()).open(path);
    match open(flags | OFlags::DIRECT) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => open(flags),
        opened => opened,
    }
}

/// Flushes and drops the file's cached pages, so that reads return what is on the disk. Otherwise:
///
/// 1. Writeback fails, and Linux marks the pages clean.
/// 2. The device is reopened, and recovery reads those pages from the cache.
/// 3. The store builds on data that the next power cut removes.
fn drop_cached_pages(file: &File) -> Result<(), DeviceError> {
    file.sync_data().map_err(io_error("flushing the device"))?;
    fadvise(file, 0, None, Advice::DontNeed).map_err(|errno| io_error("dropping the device's page cache")(errno.into()))
}

/// Inspects a device's content through `read`, which takes a start block and a block count.
fn probe_with(
    read: impl Fn(DeviceBlock, u64) -> io::Result<Bytes>,
    geometry: DiskGeometry,
) -> Result<Probe, DeviceError> {
    // Read each block separately, so that an unreadable sector does not hide a good superblock. Opening the store
    // rewrites the bad copy.
    let blocks = probe_places(geometry).map(|place| read(place, 1));
    match probe_read(&blocks, geometry) {
        Some(Probe::Blank) => {
            let count = EDGE_BLOCKS.min(geometry.blocks);
            let edge = |start| read(DeviceBlock(start), count).map_err(io_error("reading the device"));
            Ok(probe_edges(&edge(0)?, &edge(geometry.blocks - count)?))
        }
        Some(found) => Ok(found),
        None => {
            let error = blocks.into_iter().find_map(Result::err);
            let error = error.expect("a block could not be read");
            Err(match error.kind() {
                io::ErrorKind::InvalidInput => DeviceError::Sectors(error),
                _ => io_error("reading the device")(error),
            })
        }
    }
}

fn read_blocks(file: &File, at: DeviceBlock, blocks: u64) -> io::Result<Bytes> {
    let mut buf = BlockBuf::zeroed(blocks as usize);
    file.read_exact_at(&mut buf, at.0 * BLOCK_BYTES as u64)?;
    Ok(buf.freeze())
}

fn create(path: &Path, size: ByteSize) -> Result<File, DeviceError> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).map_err(io_error("creating the device file's directory"))?;
    }
    let blank = OpenOptions::new().write(true).create_new(true).open(path);
    let blank = blank.map_err(io_error("creating the device file"))?;
    extend_file(&blank, 0, Some(size))?;
    // Sync the directory too. Otherwise a power failure could remove a device file that holds acknowledged writes.
    blank.sync_all().map_err(io_error("creating the device file"))?;
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new(".")))
        .and_then(|directory| directory.sync_all())
        .map_err(io_error("creating the device file"))?;
    open_existing(path)
}

/// Extends an empty file to `size`, whether it is new or its creation was interrupted. Returns the file's length in
/// bytes.
fn extend_file(file: &File, length: u64, size: Option<ByteSize>) -> Result<u64, DeviceError> {
    match size {
        Some(size) if length == 0 => {
            file.set_len(size.0)
                .map_err(io_error("setting the device file's size"))?;
            file.sync_all().map_err(io_error("setting the device file's size"))?;
            Ok(size.0)
        }
        _ => Ok(length),
    }
}

/// Whether sysfs reports a volatile write cache for the block device `rdev`, or for its parent disk if it is a
/// partition. Unknown counts as volatile.
pub(super) fn has_volatile_cache(rdev: u64) -> bool {
    let major = rustix::fs::major(rdev);
    let minor = rustix::fs::minor(rdev);
    let device = format!("/sys/dev/block/{major}:{minor}");
    let read = |place: &str| std::fs::read_to_string(format!("{device}/{place}")).ok();
    let cache = read("queue/write_cache").or_else(|| read("../queue/write_cache"));
    cache.is_none_or(|cache| cache.trim() != "write through")
}

#[cfg(test)]
mod tests {
    use cairn_proto::disk::{DiskOp, DiskToken};
    use cairn_proto::time::Time;
    use cairn_testkit::seccomp::{Denial, deny_on_this_thread};

    use super::super::reader::DeviceReader;
    use super::*;
    use crate::driver::IoEngineSetting;
    use crate::for_each_engine;
    use crate::store::inspect::BlockReader as _;
    use crate::testing::MemoryDevice;
    use crate::testing::store::content::params;
    use crate::testing::store::rig::formatted;

    fn path(dir: &tempfile::TempDir, name: &str, size: Option<u64>) -> DevicePath {
        DevicePath {
            path: dir.path().join(name),
            create_size: size.map(ByteSize),
            volatile_cache: None,
        }
    }

    #[test]
    fn a_new_file_is_made_sparse_and_blank() {
        let dir = tempfile::tempdir().unwrap();
        let device = DeviceFile::open(&path(&dir, "sub/device", Some(64 << 20))).unwrap();
        assert_eq!(device.geometry().blocks, 16384);
        assert!(device.geometry().volatile_cache);
        assert!(!device.is_block_device());
        assert_eq!(device.probe().unwrap(), Probe::Blank);
        let metadata = std::fs::metadata(device.path()).unwrap();
        assert!(metadata.blocks() < 100, "it takes no space yet");
    }

    #[test]
    fn file_without_direct_io_is_flushed_regardless_of_setting() {
        let dir = tempfile::tempdir().unwrap();
        let place = DevicePath {
            volatile_cache: Some(false),
            ..path(&dir, "device", Some(64 << 20))
        };
        let open = move || {
            deny_on_this_thread(&[Denial::DirectIo]);
            DeviceFile::open(&place).unwrap()
        };
        let device = std::thread::spawn(open).join().unwrap();
        assert!(!device.has_direct_io());
        assert!(device.geometry().volatile_cache && !device.write_cache().by_operator);
        assert_eq!(device.probe().unwrap(), Probe::Blank);

        let mut engine = Engine::new(IoEngineSetting::Auto).unwrap();
        let file = device.into_fd(&mut engine);
        for token in [1, 2].map(DiskToken) {
            engine.disk(Time::ZERO, &file, DiskOp::Flush { token });
        }
        assert_eq!(engine.in_flight(), 1, "flushes run one at a time");
    }

    #[test]
    fn device_is_locked_exclusively_by_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let place = path(&dir, "device", Some(64 << 20));
        let first = DeviceFile::open(&place).unwrap();
        assert!(matches!(DeviceFile::open(&place), Err(DeviceError::InUse)));
        assert!(matches!(DeviceReader::open(&place.path), Err(DeviceError::InUse)));
        let geometry = first.geometry();
        drop(first);
        let readers = [(); 2].map(|()| DeviceReader::open(&place.path).unwrap());
        assert_eq!(readers[0].geometry(), geometry, "who only reads shares it");
        assert!(matches!(DeviceFile::open(&place), Err(DeviceError::InUse)));
        drop(readers);
        DeviceFile::open(&place).unwrap();
    }

    #[test]
    fn closing_device_releases_lock_even_if_kernel_still_holds_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let place = path(&dir, "device", Some(64 << 20));
        let device = DeviceFile::open(&place).unwrap();
        let _of_a_child = device.file().try_clone().unwrap();
        drop(device);
        let device = DeviceFile::open(&place).unwrap();
        let _of_a_worker = device.file().try_clone().unwrap();
        super::super::format(device, params()).unwrap();
        DeviceReader::open(&place.path).unwrap();
    }

    for_each_engine!(a_device_stays_locked_while_an_operation_may_be_under_way);

    fn a_device_stays_locked_while_an_operation_may_be_under_way(setting: IoEngineSetting) {
        let dir = tempfile::tempdir().unwrap();
        let place = path(&dir, "device", Some(64 << 20));
        let device = DeviceFile::open(&place).unwrap();
        let of_the_kernel = device.file().try_clone().unwrap();
        let mut engine = Engine::new(setting).unwrap();
        let file = device.into_fd(&mut engine);
        engine.disk(Time::ZERO, &file, DiskOp::Flush { token: DiskToken(1) });
        drop((engine, file));
        assert!(matches!(DeviceFile::open(&place), Err(DeviceError::InUse)));
        drop(of_the_kernel);
    }

    #[test]
    fn non_device_path_is_rejected_with_message() {
        let dir = tempfile::tempdir().unwrap();
        let error = DeviceFile::open(&path(&dir, "none", None)).unwrap_err();
        assert!(error.to_string().contains("does not exist"), "{error}");
        let error = DeviceFile::open(&path(&dir, "", None)).unwrap_err();
        assert!(error.to_string().contains("a directory"), "{error}");
        for (name, expected) in [("none", "does not exist"), ("", "a directory")] {
            let error = DeviceReader::open(&dir.path().join(name)).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
        std::fs::write(dir.path().join("small"), [0; 100]).unwrap();
        let error = DeviceFile::open(&path(&dir, "small", None)).unwrap_err();
        assert!(error.to_string().contains("the minimum is 1 MiB"), "{error}");
        let error = DeviceFile::open(&path(&dir, "tiny", Some(100))).unwrap_err();
        assert!(error.to_string().contains("the minimum is 1 MiB"), "{error}");
        assert!(
            !dir.path().join("tiny").exists(),
            "it would be in the way of a better size"
        );
        let null = DevicePath {
            path: "/dev/null".into(),
            ..path(&dir, "", None)
        };
        let error = DeviceFile::open(&null).unwrap_err();
        assert!(error.to_string().contains("character device"), "{error}");
    }

    #[test]
    fn missing_disk_is_not_replaced_by_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("disks");
        std::os::unix::fs::symlink("/dev", &link).unwrap();
        let lost = ["/dev/cairn-lost-disk", "/dev/cairn-lost-group/volume"].map(PathBuf::from);
        for path in lost.into_iter().chain([link.join("cairn-lost-disk")]) {
            let place = DevicePath {
                path,
                create_size: Some(ByteSize(64 << 20)),
                volatile_cache: None,
            };
            let opened = DeviceFile::open(&place);
            let was_made = std::fs::remove_file(&place.path).is_ok();
            assert!(matches!(opened, Err(DeviceError::NoDisk)), "{opened:?}");
            assert!(!was_made);
        }
        assert!(!Path::new("/dev/cairn-lost-group").exists());
    }

    #[test]
    fn unreadable_sector_does_not_hide_a_good_superblock() {
        let geometry = DiskGeometry {
            blocks: 1024,
            volatile_cache: true,
        };
        let device = formatted(geometry);
        let blank = MemoryDevice::new(geometry);
        let probe = |device: &MemoryDevice, bad: &[DeviceBlock]| {
            let read = |at: DeviceBlock, blocks| match bad.iter().any(|bad| (at.0..at.0 + blocks).contains(&bad.0)) {
                true => Err(io::Error::from_raw_os_error(5)),
                false => Ok((at.0..at.0 + blocks)
                    .flat_map(|at| *device.peek(DeviceBlock(at)))
                    .collect()),
            };
            probe_with(read, geometry)
        };
        assert!(matches!(probe(&device, &[]), Ok(Probe::Cairn(_))));
        assert!(matches!(probe(&blank, &[]), Ok(Probe::Blank)));
        let places = probe_places(geometry);
        for bad in places {
            let found = probe(&device, &[bad]);
            assert!(matches!(found, Ok(Probe::Cairn(_))), "{bad}: {found:?}");
            let found = probe(&blank, &[bad]);
            assert!(matches!(found, Err(DeviceError::Io { .. })), "{bad}: {found:?}");
        }
        let found = probe(&device, &[places[0], places[1], places[4]]);
        assert!(matches!(found, Err(DeviceError::Io { .. })), "{found:?}");
    }

    #[test]
    fn foreign_content_on_device_is_identified() {
        let dir = tempfile::tempdir().unwrap();
        let place = path(&dir, "device", Some(4 << 20));
        drop(DeviceFile::open(&place).unwrap());
        let file = OpenOptions::new().write(true).open(&place.path).unwrap();
        file.write_all_at(b"QFI\xfb", 0).unwrap();
        let device = DeviceFile::open(&place).unwrap();
        let Probe::Foreign { description } = device.probe().unwrap() else {
            panic!("a QCOW2 image is foreign")
        };
        assert!(description.contains("QCOW2"), "{description}");
        drop(device);
        // What does not begin at the start of a disk is seen too.
        for (at, magic, name) in [
            (64 << 10, b"x".as_slice(), "unrecognized data"),
            (65_600, b"_BHRfS_M", "Btrfs"),
        ] {
            file.set_len(0).unwrap();
            file.set_len(4 << 20).unwrap();
            file.write_all_at(magic, at).unwrap();
            let Probe::Foreign { description } = DeviceFile::open(&place).unwrap().probe().unwrap() else {
                panic!("{name} is foreign")
            };
            assert!(description.contains(name), "{description}");
        }
        file.set_len(0).unwrap();
        file.set_len(4 << 20).unwrap();
        assert_eq!(DeviceFile::open(&place).unwrap().probe().unwrap(), Probe::Blank);
    }
}
