//! The lock that keeps a device or an image file to one writer, among the processes of Cairn and of QEMU.
//!
//! Cairn's processes use `flock`. QEMU locks single bytes of the file: 100 + N while it uses permission N, and 200 + N
//! while nobody else may. `block/file-posix.c` of QEMU is the source.

use std::fs::File;
use std::io;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock};

/// QEMU's permissions to read, to write and to resize.
const READ: i64 = 0;
const WRITE: i64 = 1;
const RESIZE: i64 = 3;
/// The bytes of permission 0.
const USED: i64 = 100;
const FORBIDDEN: i64 = 200;

/// What a process does with a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Usage {
    /// Others may read too, and nobody may write.
    Read,
    /// Nobody else may use it.
    Write,
}

/// Dropping it unlocks the device at once.
///
/// Closing the file is not enough, since the lock lasts until the last reference to the open file is gone:
/// 1. A worker of the kernel does a write of the ring, and reports its end. It lets go of the file later.
/// 2. The process closes ring and file, and opens the device again: it is "in use".
///
/// A child process has such a reference too, between its fork and its exec.
#[derive(Debug)]
pub struct DeviceLock(Option<File>);

impl DeviceLock {
    /// Locks a file that is open for reading. It does not wait.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the usage conflicts with that of another process.
    pub fn take(file: &File, usage: Usage) -> io::Result<DeviceLock> {
        let (how, used, forbidden): (_, &[i64], &[i64]) = match usage {
            Usage::Read => (FlockOperation::NonBlockingLockShared, &[READ], &[WRITE, RESIZE]),
            Usage::Write => (
                FlockOperation::NonBlockingLockExclusive,
                &[READ, WRITE],
                &[READ, WRITE, RESIZE],
            ),
        };
        flock(file, how)?;
        let lock = DeviceLock(Some(file.try_clone()?));
        let own = used.iter().map(|it| (USED + it, FORBIDDEN + it));
        let own = own.chain(forbidden.iter().map(|it| (FORBIDDEN + it, USED + it)));
        for (at, conflict) in own {
            // A file system without these locks has no other owner of them either.
            let taken = fcntl(file, FcntlArg::F_OFD_SETLK(&bytes(libc::F_RDLCK, at, 1)));
            let mut other = bytes(libc::F_WRLCK, conflict, 1);
            let is_known = fcntl(file, FcntlArg::F_OFD_GETLK(&mut other)).is_ok();
            let is_held = is_known && i32::from(other.l_type) != libc::F_UNLCK;
            if is_held || matches!(taken, Err(Errno::EAGAIN | Errno::EACCES)) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
        Ok(lock)
    }

    /// The device stays locked until the kernel has ended all operations on it.
    pub fn leave_to_kernel(mut self) {
        self.0 = None;
    }
}

impl Drop for DeviceLock {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            // If it fails, the lock ends with the file.
            let _ = flock(file, FlockOperation::Unlock);
            let _ = fcntl(file, FcntlArg::F_OFD_SETLK(&bytes(libc::F_UNLCK, 0, 0)));
        }
    }
}

/// A lock of a range; a length of 0 reaches to the end.
fn bytes(kind: i32, start: i64, length: i64) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: length,
        l_pid: 0,
    }
}
