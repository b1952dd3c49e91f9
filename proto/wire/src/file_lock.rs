//! File lock that allows only one writer of a device or image file, across both Cairn and QEMU processes.
//!
//! Cairn processes use `flock`. QEMU locks single bytes of the file: byte 100 + N while it uses permission N, and byte
//! 200 + N while it denies that permission to others. Source: `block/file-posix.c` in QEMU.

use std::fs::File;
use std::io;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, flock};

/// Index of the read permission in QEMU's image file locking protocol. The write and resize permissions follow below.
const READ: i64 = 0;
const WRITE: i64 = 1;
const RESIZE: i64 = 3;
/// Base offsets of the file bytes that QEMU locks: byte `USED` + N while it uses permission N (read, write or resize),
/// and byte `FORBIDDEN` + N while it denies that permission to other processes.
const USED: i64 = 100;
const FORBIDDEN: i64 = 200;

/// The kind of access for which a file is locked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockMode {
    /// Shared access: other processes may read the file, but none may write it.
    Read,
    /// Exclusive access: no other process may use the file.
    Write,
}

/// Lock on a device or image file. Dropping it unlocks the file explicitly and at once.
///
/// Closing the file is not enough, because the lock lasts until the last reference to the open file is gone:
/// 1. A kernel worker performs an io_uring write and reports its completion, but releases the file only later.
/// 2. The process closes the ring and the file, reopens the device, and finds it "in use".
///
/// A child process also holds such a reference between fork and exec.
#[derive(Debug)]
pub struct DeviceLock(Option<File>);

impl DeviceLock {
    /// Locks `file`, which must be open for reading. Does not block.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if `usage` conflicts with that of another process.
    pub fn try_lock(file: &File, usage: LockMode) -> io::Result<DeviceLock> {
        let (how, used, forbidden): (_, &[i64], &[i64]) = match usage {
            LockMode::Read => (FlockOperation::NonBlockingLockShared, &[READ], &[WRITE, RESIZE]),
            LockMode::Write => (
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
            // Ignore other errors: if the file system does not support these locks, no other process can hold them.
            let taken = fcntl(file, FcntlArg::F_OFD_SETLK(&byte_range_lock(libc::F_RDLCK, at, 1)));
            let mut other = byte_range_lock(libc::F_WRLCK, conflict, 1);
            let is_known = fcntl(file, FcntlArg::F_OFD_GETLK(&mut other)).is_ok();
            let is_held = is_known && i32::from(other.l_type) != libc::F_UNLCK;
            if is_held || matches!(taken, Err(Errno::EAGAIN | Errno::EACCES)) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
        Ok(lock)
    }

    /// Drops the guard without unlocking, so that the device stays locked until the kernel has finished all operations
    /// on it.
    pub fn leave_to_kernel(mut self) {
        self.0 = None;
    }
}

impl Drop for DeviceLock {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            // If unlocking fails, the lock is still released when the file is closed.
            let _ = flock(file, FlockOperation::Unlock);
            let _ = fcntl(file, FcntlArg::F_OFD_SETLK(&byte_range_lock(libc::F_UNLCK, 0, 0)));
        }
    }
}

/// Builds the `fcntl` description of a byte-range lock. A `length` of 0 extends to the end of the file.
fn byte_range_lock(kind: i32, start: i64, length: i64) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: length,
        l_pid: 0,
    }
}
