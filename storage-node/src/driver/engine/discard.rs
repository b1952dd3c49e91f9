//! Discards of a block device, with the `BLKDISCARD` ioctl. The call blocks, so both engines make it on a worker
//! thread: io_uring has a discard only from Linux 6.12 on, and its `FALLOCATE` writes zeroes to a block device.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use cairn_proto::disk::DeviceBlock;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::worker_pool::WorkerPool;
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::{Errno, retry_on_intr};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

const BLKDISCARD: Opcode = opcode::none(0x12, 119);

/// Discards `blocks` blocks from `at` on. Fails with `EOPNOTSUPP` if the drive has no discard, and with `ENOTTY` on a
/// regular file, which stays unchanged.
#[allow(unsafe_code, reason = "rustix has no safe wrapper for this ioctl")]
pub(super) fn discard(file: &OwnedFd, at: DeviceBlock, blocks: u32) -> Result<(), Errno> {
    let range = [at.0, u64::from(blocks)].map(|blocks| blocks * BLOCK_BYTES as u64);
    // SAFETY: `BLKDISCARD` reads an offset and a length, both `u64`, from its argument, and writes no memory.
    retry_on_intr(|| unsafe { ioctl(file, Setter::<BLKDISCARD, [u64; 2]>::new(range)) })
}

/// The thread that runs the discards of a ring. It starts with the first one.
#[derive(Default)]
pub(super) struct DiscardWorker {
    pool: Option<WorkerPool<DiscardJob>>,
}

struct DiscardJob {
    file: Arc<OwnedFd>,
    at: DeviceBlock,
    blocks: u32,
    event: Arc<OwnedFd>,
}

impl DiscardWorker {
    /// Starts a discard, and returns an eventfd that becomes readable when it has completed. [`decode_result`] decodes
    /// the value. After an error the discard never runs.
    pub(super) fn start(&mut self, file: Arc<OwnedFd>, at: DeviceBlock, blocks: u32) -> io::Result<Arc<OwnedFd>> {
        let event = Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?);
        let new_pool = || WorkerPool::new("cairn-discard", 1, DiscardJob::run);
        let mut pool = self.pool.take().unwrap_or_else(new_pool);
        pool.push(DiscardJob {
            file,
            at,
            blocks,
            event: event.clone(),
        });
        // A failure drops the pool with its job. Otherwise a later thread would discard blocks that are in use again.
        pool.submit()?;
        self.pool = Some(pool);
        Ok(event)
    }
}

impl DiscardJob {
    fn run(self) {
        let errno = discard(&self.file, self.at, self.blocks).map_or_else(Errno::raw_os_error, |()| 0);
        // An engine with nothing in flight must keep no device open.
        drop(self.file);
        // An eventfd with the value zero is not readable.
        let value = u64::from(errno.unsigned_abs()) + 1;
        retry_on_intr(|| rustix::io::write(&*self.event, &value.to_ne_bytes())).expect("a new eventfd takes a value");
    }
}

/// Returns the result of a discard, with its error number if it has failed, from the `value` of its eventfd.
pub(super) fn decode_result(value: [u8; 8]) -> Result<(), i32> {
    match u64::from_ne_bytes(value) - 1 {
        0 => Ok(()),
        errno => Err(errno as i32),
    }
}
