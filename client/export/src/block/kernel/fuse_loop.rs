//! Block devices for tests on kernels without NBD: a loop device backed by a file that `nbdfuse` provides.

use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use rustix::mount::{UnmountFlags, unmount};

use super::{MARK, is_ours, transmission_flags, wait};
use crate::block::Device;
use crate::limits::BLOCK_STEP_DEADLINE;

const OLDSTYLE_MAGIC: u64 = 0x4202_8186_1253;

/// Sends the NBD oldstyle handshake, to which the client does not reply.
pub(super) fn send_handshake(device: &Device, mut socket: &UnixStream) -> io::Result<()> {
    let mut greeting = [*b"NBDMAGIC", OLDSTYLE_MAGIC.to_be_bytes(), device.size.to_be_bytes()].concat();
    greeting.extend(u32::from(transmission_flags(device)).to_be_bytes());
    greeting.extend([0; 124]);
    socket.write_all(&greeting)
}

pub(super) fn create(device: &Device, socket: UnixStream, scratch: &Path) -> io::Result<PathBuf> {
    let mount = scratch.join(&device.guest);
    fs::create_dir(&mount)?;
    let made = create_on(device, socket, &mount.join(format!("{MARK}{}", device.guest)));
    // After a lazy unmount only the loop device keeps the file system alive, so nbdfuse exits when the device is
    // removed.
    let _ = unmount(&mount, UnmountFlags::DETACH);
    let _ = fs::remove_dir(&mount);
    made
}

fn create_on(device: &Device, socket: UnixStream, file: &Path) -> io::Result<PathBuf> {
    let read_only = device.read_only.then_some("-r");
    let socket = OwnedFd::from(socket);
    let started = Command::new("nbdfuse")
        .args(read_only)
        .arg(file)
        .args(["--fd", "0"])
        .stdin(socket)
        .spawn();
    let mut nbdfuse = started.map_err(|error| io::Error::other(format!("can't run nbdfuse: {error}")))?;
    let ended = std::thread::Builder::new().spawn(move || nbdfuse.wait())?;
    wait(BLOCK_STEP_DEADLINE, || Ok(file.exists() || ended.is_finished()))?;
    let options = ["--find", "--show", "--direct-io=on"];
    losetup(options.into_iter().chain(read_only), file).map(PathBuf::from)
}

pub(super) fn remove(device: &Device) -> io::Result<()> {
    match losetup(["--detach"], &device.path) {
        Err(error) if is_ours(device)? => Err(error),
        _ => Ok(()),
    }
}

fn losetup(options: impl IntoIterator<Item = &'static str>, file: &Path) -> io::Result<String> {
    let output = Command::new("losetup").args(options).arg(file).output();
    let output = output.map_err(|error| io::Error::other(format!("can't run losetup: {error}")))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_string();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(io::Error::other(text(&output.stderr))),
    }
}
