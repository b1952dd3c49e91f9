//! Signals a hypervisor's eventfd without ever blocking.
//!
//! A `write` to an eventfd blocks while its counter is full. `O_NONBLOCK` does not help, because the hypervisor shares
//! that flag and can clear it. However, the kernel never blocks when it signals the completion of asynchronous I/O.
//! This module therefore submits a zero-length read of `/dev/null` with `io_submit`, which completes within the call.
#![allow(unsafe_code)]

use std::fs::File;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::LazyLock;
use std::{io, ptr};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstatfs;

use crate::limits::SIGNALS_UNCOLLECTED_MAX;

/// File system magic number of anonymous inodes such as eventfds, from `linux/magic.h`.
const ANON_INODE_FS_MAGIC: u32 = 0x0904_1934;
/// Flag that makes the kernel signal an eventfd when the I/O completes, from `linux/aio_abi.h`.
const IOCB_FLAG_RESFD: u32 = 1;

/// `struct iocb` from `linux/aio_abi.h`. Opcode 0 is a read.
#[repr(C)]
#[derive(Default)]
struct Iocb {
    data_key_and_flags: [u64; 2],
    opcode_and_priority: u32,
    file: i32,
    buffer_bytes_offset_and_reserved: [u64; 4],
    flags: u32,
    eventfd: i32,
}

/// A Linux AIO context that lives as long as the process.
struct Aio {
    context: libc::c_ulong,
    null: File,
}

static AIO: LazyLock<io::Result<Aio>> = LazyLock::new(|| {
    Aio::new().inspect_err(|error| {
        tracing::warn!(
            %error,
            "Linux AIO is unavailable, so a malicious hypervisor could stall this export: allow the `io_setup` \
             system call, or raise fs.aio-max-nr"
        );
    })
});

impl Aio {
    fn new() -> io::Result<Aio> {
        let mut context = 0;
        let null = File::open("/dev/null")?;
        // SAFETY: The kernel writes one `aio_context_t`.
        match unsafe { libc::syscall(libc::SYS_io_setup, SIGNALS_UNCOLLECTED_MAX, &raw mut context) } {
            0 => Ok(Aio { context, null }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    fn signal(&self, eventfd: &OwnedFd) -> io::Result<()> {
        let mut read = Iocb {
            file: self.null.as_raw_fd(),
            flags: IOCB_FLAG_RESFD,
            eventfd: eventfd.as_raw_fd(),
            ..Iocb::default()
        };
        let list = [&raw mut read];
        // SAFETY: `list` holds one valid request without a buffer, and the kernel uses it only during the call.
        while unsafe { libc::syscall(libc::SYS_io_submit, self.context, 1usize, list.as_ptr()) } != 1 {
            match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::WouldBlock => self.reap(),
                error => return Err(error),
            }
        }
        Ok(())
    }

    /// Reaps completed events to free slots in the AIO context.
    #[cold]
    fn reap(&self) {
        let mut events = [[0u64; 4]; SIGNALS_UNCOLLECTED_MAX];
        let count = events.len();
        let no_timeout = ptr::null::<libc::timespec>();
        // SAFETY: `events` has space for `count` `io_event`s. With a minimum of 0 events the call does not block.
        unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                0usize,
                count,
                events.as_mut_ptr(),
                no_timeout,
            )
        };
    }
}

/// Returns `file` if it appears to be an eventfd and its counter is not full, and an error otherwise.
pub(super) fn check(file: OwnedFd) -> io::Result<OwnedFd> {
    if fstatfs(&file)?.f_type as u32 != ANON_INODE_FS_MAGIC {
        return Err(io::Error::other(
            "the file descriptor passed for a virtqueue is not an eventfd",
        ));
    }
    check_room(&file).map(|()| file)
}

fn check_room(eventfd: &OwnedFd) -> io::Result<()> {
    let mut watched = [PollFd::new(eventfd, PollFlags::OUT)];
    rustix::io::retry_on_intr(|| poll(&mut watched, Some(&Timespec::default())))?;
    match watched[0].revents().contains(PollFlags::OUT) {
        true => Ok(()),
        false => Err(io::Error::other(
            "can't signal a virtqueue: its eventfd counter is full",
        )),
    }
}

/// Increments the eventfd's counter, unless the counter is full.
pub(super) fn signal(eventfd: &OwnedFd) -> io::Result<()> {
    if let Ok(aio) = &*AIO {
        return aio.signal(eventfd);
    }
    check_room(eventfd)?;
    Ok(rustix::io::write(eventfd, &1u64.to_ne_bytes()).map(drop)?)
}

#[cfg(test)]
mod tests {
    use rustix::event::{EventfdFlags, eventfd};

    use super::*;

    #[test]
    fn eventfd_counts_every_signal_and_a_saturated_eventfd_is_refused() {
        let file = check(eventfd(0, EventfdFlags::CLOEXEC).unwrap()).unwrap();
        let mut count = [0; 8];
        (0..10_000).for_each(|_| signal(&file).unwrap());
        rustix::io::read(&file, &mut count).unwrap();
        assert_eq!(u64::from_ne_bytes(count), 10_000);
        rustix::io::write(&file, &(u64::MAX - 1).to_ne_bytes()).unwrap();
        assert!(check(file).is_err());
        assert!(check(File::open("/dev/null").unwrap().into()).is_err());
    }
}
