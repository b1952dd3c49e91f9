//! Creates, inspects and removes block devices in the kernel. All functions here may block, except those that only read
//! sysfs.

#![allow(
    clippy::disallowed_methods,
    reason = "this waits for the kernel, on threads that may block"
)]

mod fuse_loop;
pub(super) mod links;
pub(super) mod nbd;
mod netlink;

use std::collections::BTreeMap;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::thread::{CapabilitySet, capabilities};

use super::{Device, Driver};
use crate::AttachError;
use crate::limits::{BLOCK_LOOK_PAUSE, BLOCK_SOCKET_BYTES};
use crate::nbd::protocol::export_flag::{HAS_FLAGS, READ_ONLY, SEND_TRIM, SEND_WRITE_ZEROES};

/// Prefix of the identifier that each Cairn block device carries in sysfs; the device's unique id follows it. Cairn's
/// udev rule recognizes the devices by this prefix.
const MARK: &str = "cairn-";
const SECTOR_BYTES: u64 = 512;

/// Checks that this process can create block devices with `driver`.
pub(super) fn check(driver: Driver) -> io::Result<()> {
    if driver == Driver::Nbd {
        nbd::open()?;
    }
    match capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN) {
        true => Ok(()),
        false => Err(io::Error::other(
            "the export needs CAP_SYS_ADMIN for block devices: use the cairn-block service, or run the export as root",
        )),
    }
}

/// Creates the socket pair for a device. Returns the export's end and the kernel's end, in that order.
pub(super) fn socket_pair(device: &Device) -> io::Result<(UnixStream, UnixStream)> {
    let (own, theirs) = UnixStream::pair()?;
    if device.driver == Driver::Loop {
        fuse_loop::send_handshake(device, &own)?;
    }
    for end in [&own, &theirs] {
        rustix::net::sockopt::set_socket_send_buffer_size(end, BLOCK_SOCKET_BYTES)?;
    }
    own.set_nonblocking(true)?;
    Ok((own, theirs))
}

/// Creates a kernel block device on `socket`, whose other end must already be served. Returns the device's path.
pub(super) fn create(device: &Device, socket: UnixStream, scratch: &Path) -> io::Result<PathBuf> {
    // A device that disappeared while its export was down has left its link, and the new device may get its number.
    links::remove(device);
    match device.driver {
        Driver::Nbd => nbd::connect(device, &socket),
        Driver::Loop => fuse_loop::create(device, socket, scratch),
    }
}

/// Checks that a device is unused before a detach, and fails otherwise (BD5). On success an NBD device has also been
/// removed.
///
/// The export process must not call this function. Opening or closing the device can block on its I/O, and a killed
/// export would then never exit.
pub(super) fn release(device: &Device) -> Result<(), AttachError> {
    let opened = fs::File::options()
        .read(true)
        .custom_flags(libc::O_EXCL)
        .open(&device.path);
    let in_use = |why: &str| Err(AttachError::InUse(why.to_string()));
    let file = match opened {
        _ if !is_ours(device)? => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            return in_use("the block device is mounted or opened exclusively");
        }
        opened => opened?,
    };
    if device.driver == Driver::Loop {
        return Ok(());
    }
    // Closing the file removes the device unless it has another user, so the link must go first (BD8).
    let removed_links = links::remove(device);
    let is_removed = nbd::close_last(device, file);
    if !matches!(is_removed, Ok(true)) {
        links::restore(device, &removed_links);
    }
    match is_removed? {
        true => Ok(()),
        false => in_use("the block device is held open by a process or a loop device"),
    }
}

/// Removes a block device's link, and then the device if it still exists. Its in-flight requests fail.
pub(super) fn remove(device: &Device) -> io::Result<()> {
    links::remove(device);
    match device.driver {
        Driver::Nbd => nbd::disconnect(device),
        Driver::Loop if is_ours(device)? => fuse_loop::remove(device),
        Driver::Loop => Ok(()),
    }
}

pub(super) fn size(device: &Device) -> io::Result<u64> {
    let sectors = fs::read_to_string(sysfs(&device.path).join("size"))?;
    Ok(sectors.trim().parse::<u64>().map_err(io::Error::other)? * SECTOR_BYTES)
}

/// Returns whether the kernel device at `device.path` is still `device`, by comparing its unique identifier
/// (`device.guest`) in sysfs. Needed because the kernel reuses `/dev` paths (BD2).
pub(super) fn is_ours(device: &Device) -> io::Result<bool> {
    Ok(guest_at(&device.path)?.is_some_and(|guest| guest == device.guest))
}

/// Returns the paths of all Cairn block devices on this host, whichever process serves them, keyed by each device's
/// unique id (`Device::guest`).
pub(super) fn paths_by_guest() -> io::Result<BTreeMap<String, PathBuf>> {
    let mut paths = BTreeMap::new();
    for entry in fs::read_dir("/sys/block")? {
        let path = Path::new("/dev").join(entry?.file_name());
        paths.extend(guest_at(&path)?.map(|guest| (guest, path)));
    }
    Ok(paths)
}

fn guest_at(path: &Path) -> io::Result<Option<String>> {
    for file in ["backend", "loop/backing_file"] {
        match fs::read(sysfs(path).join(file)) {
            Ok(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                let behind = text.rsplit_once(MARK).map(|(_, behind)| behind);
                return Ok(behind.and_then(|it| it.split_whitespace().next()).map(String::from));
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn sysfs(path: &Path) -> PathBuf {
    Path::new("/sys/block").join(path.file_name().unwrap_or_default())
}

/// Returns the NBD transmission flags for `device`. Flush is not advertised: acknowledged writes are already durable,
/// so the kernel treats the disk as write-through.
fn transmission_flags(device: &Device) -> u16 {
    match device.read_only {
        true => HAS_FLAGS | READ_ONLY,
        false => HAS_FLAGS | SEND_TRIM | SEND_WRITE_ZEROES,
    }
}

/// Polls `is_met` until it returns true or `bound` has elapsed. A timeout is not an error.
fn wait(bound: Duration, mut is_met: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let end = Instant::now() + bound;
    while !is_met()? && Instant::now() < end {
        std::thread::sleep(BLOCK_LOOK_PAUSE);
    }
    Ok(())
}
