//! Configures the kernel's NBD client over netlink. The constants come from `linux/nbd-netlink.h`.

use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::{fs, io};

use super::netlink::{Family, attribute, find};
use super::{MARK, SECTOR_BYTES, guest_at, is_ours, sysfs, transmission_flags, wait};
use crate::block::Device;
use crate::limits::{BLOCK_CLOSE_DEADLINE, BLOCK_REPEAT_PERIOD, BLOCK_REQUEST_PATIENCE};

const CONNECT: u8 = 1;
const DISCONNECT: u8 = 2;
const RECONFIGURE: u8 = 3;

const INDEX: u16 = 1;
const SIZE_BYTES: u16 = 2;
const BLOCK_SIZE_BYTES: u16 = 3;
const SERVER_FLAGS: u16 = 5;
const CLIENT_FLAGS: u16 = 6;
const SOCKETS: u16 = 7;
const DEAD_CONN_TIMEOUT: u16 = 8;
const BACKEND_IDENTIFIER: u16 = 10;

const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const NESTED: u16 = 1 << 15;
const DISCONNECT_ON_CLOSE: u64 = 1 << 1;

const PATH: &str = "/dev/nbd";

pub(super) fn open() -> io::Result<Family> {
    Family::open("nbd").map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::other(
            "the `nbd` kernel module is not loaded: run `modprobe nbd` on the host, or install a kernel that has it",
        ),
        _ => io::Error::other(format!(
            "can't communicate with the `nbd` kernel module over netlink: {error}"
        )),
    })
}

/// Creates an NBD device of size 0, which receives no requests until [`resize`] is called. Returns its path.
pub(super) fn connect(device: &Device, socket: &UnixStream) -> io::Result<PathBuf> {
    let attributes = [
        backend(device),
        sockets(socket),
        number(SIZE_BYTES, 0),
        number(BLOCK_SIZE_BYTES, SECTOR_BYTES),
        number(SERVER_FLAGS, transmission_flags(device).into()),
        // BD3. `NBD_ATTR_TIMEOUT` is not set, because the kernel would then close the connection after a slow request.
        number(DEAD_CONN_TIMEOUT, BLOCK_REQUEST_PATIENCE.as_secs()),
    ];
    let nbd = open()?;
    let index = find(&nbd.call(CONNECT, &attributes)?, INDEX)?;
    let path = PathBuf::from(format!("{PATH}{}", u32::from_ne_bytes(index)));
    if matches!(guest_at(&path), Ok(None)) {
        nbd.call(DISCONNECT, &[attribute(INDEX, index)])?;
        return Err(io::Error::other(
            "the `nbd` kernel module is too old: use Linux 5.14 or newer",
        ));
    }
    Ok(path)
}

/// Sets the size of an NBD device. The kernel first waits, uninterruptibly, for all in-flight requests.
pub(in crate::block) fn resize(device: &Device, bytes: u64) -> io::Result<()> {
    // Writing `io_timeout` also waits for in-flight requests, so do it while the size is 0 and there can be none.
    if is_ours(device)? && super::size(device)? == 0 {
        let file = sysfs(&device.path).join("queue/io_timeout");
        let written = fs::write(&file, BLOCK_REPEAT_PERIOD.as_millis().to_string());
        written.map_err(|error| io::Error::other(format!("can't write {}: {error}", file.display())))?;
    }
    match reconfigure(device, number(SIZE_BYTES, bytes))? {
        true => Ok(()),
        false => Err(io::Error::other("the NBD block device no longer exists")),
    }
}

/// Gives an NBD device a new socket. Returns false if the device no longer exists. If the kernel has not yet noticed
/// that the old socket closed, it closes the new one.
pub(in crate::block) fn reconnect(device: &Device, socket: &UnixStream) -> io::Result<bool> {
    reconfigure(device, sockets(socket))
}

/// Closes `file`, an open handle to the block device, and has the kernel remove the device if no other process has it
/// open. The kernel must decide, because only it sees the users in all containers. Returns whether the device was
/// removed.
pub(super) fn close_last(device: &Device, file: fs::File) -> io::Result<bool> {
    reconfigure(device, number(CLIENT_FLAGS, DISCONNECT_ON_CLOSE))?;
    drop(file);
    wait(BLOCK_CLOSE_DEADLINE, || Ok(!is_ours(device)?))?;
    Ok(!persist(device)?)
}

/// Clears `DISCONNECT_ON_CLOSE` so that the device survives its last close. Returns false if the device no longer
/// exists.
pub(in crate::block) fn persist(device: &Device) -> io::Result<bool> {
    reconfigure(device, number(CLIENT_FLAGS, 0))
}

pub(super) fn disconnect(device: &Device) -> io::Result<()> {
    // Check the identifier first: `DISCONNECT` takes none, and would remove whichever device now has this index.
    if reconfigure(device, Vec::new())? {
        open()?.call(DISCONNECT, &[index(device)?])?;
    }
    Ok(())
}

/// Applies the netlink attribute `change` to an NBD device. Returns false if the device no longer exists.
fn reconfigure(device: &Device, change: Vec<u8>) -> io::Result<bool> {
    // BD2. The kernel also compares backend identifiers, but only if the device has one.
    if !is_ours(device)? {
        return Ok(false);
    }
    match open()?.call(RECONFIGURE, &[index(device)?, backend(device), change]) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        result => result.map(|_| true),
    }
}

fn index(device: &Device) -> io::Result<Vec<u8>> {
    let index = device.path.to_string_lossy().trim_start_matches(PATH).parse::<u32>();
    Ok(attribute(INDEX, index.map_err(io::Error::other)?.to_ne_bytes()))
}

fn backend(device: &Device) -> Vec<u8> {
    attribute(BACKEND_IDENTIFIER, format!("{MARK}{}\0", device.guest))
}

fn sockets(socket: &UnixStream) -> Vec<u8> {
    let fd = attribute(SOCK_FD, socket.as_raw_fd().to_ne_bytes());
    attribute(SOCKETS | NESTED, attribute(SOCK_ITEM | NESTED, fd))
}

fn number(kind: u16, value: u64) -> Vec<u8> {
    attribute(kind, value.to_ne_bytes())
}
