//! The `io_uring` I/O engine: one ring, and a table that owns the memory of the operations in flight.
//!
//! The safety argument for the `unsafe` code in this file is always the same. Every address given to the
//! kernel points into memory owned by an entry of the in-flight table. That memory does not move while the entry is in
//! the table, because it is on the heap, behind a `Vec`, `Box` or `Bytes` that is not touched. The entry keeps every
//! file descriptor open, and leaves the table only when the kernel has reported the operation complete. If the ring is
//! dropped before that, the memory is leaked.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskOp, DiskToken};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;
use io_uring::{IoUring, opcode, squeue, types};
use slab::Slab;

use super::discard::{DiscardWorker, decode_result};
use super::{Completion, SystemCalls};
use crate::driver::connection::ReceiveTarget;
use crate::driver::limits::{RING_COMPLETIONS, RING_ENTRIES};
use crate::host::ConnId;

const EIO: i32 = 5;
const EINTR: i32 = 4;
const EAGAIN: i32 = 11;
const EBUSY: i32 = 16;
const ETIME: i32 = 62;
/// Offset value for reads and writes on files that are not seekable, such as sockets.
const NO_OFFSET: u64 = u64::MAX;

/// A buffer description with the layout of the kernel's `struct iovec`.
#[repr(C)]
#[derive(Clone, Copy)]
struct IoVec {
    base: *mut u8,
    len: usize,
}

impl IoVec {
    /// Describes a buffer that the kernel may only read.
    fn of(bytes: &[u8]) -> IoVec {
        IoVec {
            base: bytes.as_ptr().cast_mut(),
            len: bytes.len(),
        }
    }

    fn of_mut(bytes: &mut [u8]) -> IoVec {
        IoVec {
            base: bytes.as_mut_ptr(),
            len: bytes.len(),
        }
    }
}

/// An operation in flight, which owns the memory and file descriptors that the kernel uses for it.
enum InFlight {
    Read {
        since: Time,
        token: DiskToken,
        file: Arc<OwnedFd>,
        at: u64,
        buf: BlockBuf,
        done: usize,
    },
    Write {
        since: Time,
        token: DiskToken,
        file: Arc<OwnedFd>,
        at: u64,
        buffers: Vec<Bytes>,
        vectors: Vec<IoVec>,
        left: usize,
        /// Whether the write uses `RWF_DSYNC`, so that it is durable on completion.
        durable: bool,
    },
    Flush {
        since: Time,
        token: DiskToken,
        _file: Arc<OwnedFd>,
    },
    /// A discard on the worker thread. The ring reads its result from an eventfd.
    Discard {
        since: Time,
        token: DiskToken,
        /// The eventfd, or the error number with which the discard has failed to start.
        event: Result<Arc<OwnedFd>, i32>,
        value: Box<[u8; 8]>,
    },
    Receive {
        conn: ConnId,
        _socket: Rc<OwnedFd>,
        reader: ReceiveTarget,
        _vectors: Box<[IoVec; 2]>,
    },
    Send {
        conn: ConnId,
        _socket: Rc<OwnedFd>,
        _pieces: Vec<Bytes>,
        _vectors: Vec<IoVec>,
    },
    Wake {
        _event: Rc<OwnedFd>,
        _value: Box<[u8; 8]>,
    },
}

/// An io_uring instance and the table of its operations in flight.
pub(super) struct Ring {
    ring: IoUring,
    in_flight: Slab<InFlight>,
    /// Submission entries that did not fit in the io_uring submission queue, and wait to be added to it.
    overflow: VecDeque<squeue::Entry>,
    /// Number of `io_uring_enter` calls so far.
    enters: u64,
    discards: DiscardWorker,
}

impl Ring {
    /// Creates a ring that only the calling thread may use.
    pub(super) fn new() -> io::Result<Ring> {
        // Kernels before 6.1 lack the second and third flags, so fall back to a plain ring.
        let ring = IoUring::builder()
            .setup_single_issuer()
            .setup_defer_taskrun()
            .setup_taskrun_flag()
            .setup_cqsize(RING_COMPLETIONS)
            .build(RING_ENTRIES)
            .or_else(|_| IoUring::builder().setup_cqsize(RING_COMPLETIONS).build(RING_ENTRIES))?;
        if !ring.params().is_feature_ext_arg() {
            return Err(io::Error::other(
                "io_uring waits with a timeout require Linux 5.11 or later",
            ));
        }
        let mut ring = Ring {
            ring,
            in_flight: Slab::with_capacity(64),
            overflow: VecDeque::new(),
            enters: 0,
            discards: DiscardWorker::default(),
        };
        // A seccomp profile may allow `io_uring_setup` and still block `io_uring_enter`.
        ring.submit_and_wait(Duration::ZERO)?;
        Ok(ring)
    }

    pub(super) fn system_calls(&self) -> SystemCalls {
        SystemCalls {
            io_uring_enter: self.enters,
            ..SystemCalls::default()
        }
    }

    /// Returns the number of operations in flight.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(super) fn oldest_disk_operation(&self) -> Option<Time> {
        let since = |(_, operation): (usize, &InFlight)| match operation {
            InFlight::Read { since, .. }
            | InFlight::Write { since, .. }
            | InFlight::Flush { since, .. }
            | InFlight::Discard { since, .. } => Some(*since),
            _ => None,
        };
        self.in_flight.iter().filter_map(since).min()
    }

    /// Queues a disk operation on `file`.
    pub(super) fn disk(&mut self, now: Time, file: &Arc<OwnedFd>, op: DiskOp) {
        let since = now;
        let file = file.clone();
        let byte = |at: DeviceBlock| at.0 * BLOCK_BYTES as u64;
        match op {
            DiskOp::Read { token, at, blocks } => {
                let buf = BlockBuf::for_overwrite(blocks as usize);
                let at = byte(at);
                let done = 0;
                self.start(InFlight::Read {
                    since,
                    token,
                    file,
                    at,
                    buf,
                    done,
                });
            }
            DiskOp::Write {
                token,
                at,
                buffers,
                durable,
            } => {
                let vectors = buffers.iter().map(|bytes| IoVec::of(bytes)).collect();
                let left = buffers.iter().map(Bytes::len).sum();
                let at = byte(at);
                self.start(InFlight::Write {
                    since,
                    token,
                    file,
                    at,
                    buffers,
                    vectors,
                    left,
                    durable,
                });
            }
            DiskOp::Flush { token } => self.start(InFlight::Flush {
                since,
                token,
                _file: file,
            }),
            DiskOp::Discard { token, at, blocks } => {
                let event = self.discards.start(file, at, blocks);
                self.start(InFlight::Discard {
                    since,
                    token,
                    event: event.map_err(|error| error.raw_os_error().unwrap_or(EAGAIN)),
                    value: Box::default(),
                });
            }
        }
    }

    /// Queues a receive from `socket` into the buffers of `reader`.
    pub(super) fn receive(&mut self, conn: ConnId, socket: &Rc<OwnedFd>, mut reader: ReceiveTarget) {
        let vectors = Box::new(reader.spare_buffers().map(IoVec::of_mut));
        assert!(vectors[0].len + vectors[1].len > 0, "no room to receive into");
        self.start(InFlight::Receive {
            conn,
            _socket: socket.clone(),
            reader,
            _vectors: vectors,
        });
    }

    /// Queues a vectored send of `pieces` on `socket`.
    pub(super) fn send(&mut self, conn: ConnId, socket: &Rc<OwnedFd>, pieces: Vec<Bytes>) {
        let vectors = pieces.iter().map(|bytes| IoVec::of(bytes)).collect();
        self.start(InFlight::Send {
            conn,
            _socket: socket.clone(),
            _pieces: pieces,
            _vectors: vectors,
        });
    }

    /// Queues a read of the eventfd `event`, which completes with `Completion::Woken`.
    pub(super) fn wait_for(&mut self, event: &Rc<OwnedFd>) {
        self.start(InFlight::Wake {
            _event: event.clone(),
            _value: Box::default(),
        });
    }

    fn start(&mut self, operation: InFlight) {
        let key = self.in_flight.insert(operation);
        self.submit_entry(key);
    }

    /// Queues the submission entry for the operation stored under `key` in the in-flight table.
    fn submit_entry(&mut self, key: usize) {
        let entry = entry_of(&mut self.in_flight[key]).user_data(key as u64);
        if !self.overflow.is_empty() || !self.push(&entry) {
            self.overflow.push_back(entry);
        }
    }

    fn push(&mut self, entry: &squeue::Entry) -> bool {
        // SAFETY: all memory and descriptors that the submission entry refers to are owned by the in-flight table entry
        // named by its user data, which stays in the table until the kernel completes the operation.
        unsafe { self.ring.submission().push(entry) }.is_ok()
    }

    /// Submits the queued operations to the kernel without waiting.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        if self.ring.submission().is_empty() {
            return Ok(());
        }
        self.enters += 1;
        match self.ring.submit() {
            Err(error) if !is_transient(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether a completion is queued, or the next wait would post one. This makes no system call.
    pub(super) fn has_completions(&mut self) -> io::Result<bool> {
        Ok(self.ring.submission().taskrun() || !self.ring.completion().is_empty())
    }

    /// Submits the queued operations, and waits until one completes or `timeout` expires.
    pub(super) fn submit_and_wait(&mut self, timeout: Duration) -> io::Result<()> {
        let timespec = types::Timespec::new()
            .sec(timeout.as_secs())
            .nsec(timeout.subsec_nanos());
        let args = types::SubmitArgs::new().timespec(&timespec);
        loop {
            while let Some(entry) = self.overflow.pop_front() {
                if !self.push(&entry) {
                    self.overflow.push_front(entry);
                    break;
                }
            }
            self.enters += 1;
            if !self.overflow.is_empty() {
                // More entries remain than fit in the submission queue, so submit without waiting.
                match self.ring.submit() {
                    Ok(_) => continue,
                    Err(error) if is_transient(&error) => return Ok(()),
                    Err(error) => return Err(error),
                }
            }
            return match self.ring.submitter().submit_with_args(1, &args) {
                Ok(_) => Ok(()),
                Err(error) if is_transient(&error) => Ok(()),
                Err(error) => Err(error),
            };
        }
    }

    /// Returns the next completed operation, if any.
    pub(super) fn completion(&mut self) -> Option<Completion> {
        loop {
            let entry = self.ring.completion().next()?;
            let key = usize::try_from(entry.user_data()).expect("it was a key of the table");
            let result = match entry.result() {
                result if result < 0 => Err(-result),
                result => Ok(result as usize),
            };
            if self.needs_resubmit(key, &result) {
                self.submit_entry(key);
                continue;
            }
            let operation = self.in_flight.remove(key);
            return Some(into_completion(operation, result));
        }
    }

    /// Records the progress of operation `key`, and returns whether it must be resubmitted because it was interrupted
    /// or only partly done.
    fn needs_resubmit(&mut self, key: usize, result: &Result<usize, i32>) -> bool {
        let operation = &mut self.in_flight[key];
        if matches!(result, Err(errno) if matches!(*errno, EINTR | EAGAIN)) {
            return true;
        }
        match (operation, result) {
            (InFlight::Read { buf, done, .. }, Ok(count)) if *count > 0 => {
                *done += count;
                *done < buf.len()
            }
            (
                InFlight::Write {
                    at,
                    buffers,
                    vectors,
                    left,
                    ..
                },
                Ok(count),
            ) if *count > 0 => {
                *left -= count;
                *at += *count as u64;
                advance(buffers, *count);
                *vectors = buffers.iter().map(|bytes| IoVec::of(bytes)).collect();
                *left > 0
            }
            _ => false,
        }
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        // The kernel may write to the buffers of operations in flight after the ring is closed, so they are leaked.
        // Their files can be closed: the kernel holds its own references, and starts nothing more.
        if !self.in_flight.is_empty() {
            tracing::debug!(
                operations = self.in_flight.len(),
                "shutting down the I/O engine with operations still in flight"
            );
            self.in_flight.drain().for_each(InFlight::leak_buffers);
        }
    }
}

impl InFlight {
    /// Leaks the memory that the kernel may still use, and nothing else.
    fn leak_buffers(self) {
        match self {
            InFlight::Read { buf, .. } => std::mem::forget(buf),
            InFlight::Write { buffers, vectors, .. } => std::mem::forget((buffers, vectors)),
            InFlight::Receive { reader, _vectors, .. } => std::mem::forget((reader, _vectors)),
            InFlight::Send { _pieces, _vectors, .. } => std::mem::forget((_pieces, _vectors)),
            InFlight::Wake { _value, .. } => std::mem::forget(_value),
            InFlight::Discard { value, .. } => std::mem::forget(value),
            InFlight::Flush { .. } => {}
        }
    }
}

/// Whether an `io_uring_enter` error is transient: a timeout, a signal, or a temporary lack of resources.
fn is_transient(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(ETIME | EINTR | EAGAIN | EBUSY))
}

/// Removes `count` written bytes from the front of `buffers`.
fn advance(buffers: &mut Vec<Bytes>, mut count: usize) {
    let complete = buffers
        .iter()
        .take_while(|bytes| {
            let fits = bytes.len() <= count;
            if fits {
                count -= bytes.len();
            }
            fits
        })
        .count();
    buffers.drain(..complete);
    if count > 0 {
        let _ = buffers[0].split_to(count);
    }
}

/// Builds the submission entry for `operation`. Its addresses point into memory that the operation owns.
fn entry_of(operation: &mut InFlight) -> squeue::Entry {
    let fd = |fd: &OwnedFd| types::Fd(fd.as_raw_fd());
    match operation {
        InFlight::Read {
            file, at, buf, done, ..
        } => {
            let rest = &mut buf[*done..];
            let length = u32::try_from(rest.len()).expect("a read is bounded");
            opcode::Read::new(fd(file), rest.as_mut_ptr(), length)
                .offset(*at + *done as u64)
                .build()
        }
        InFlight::Write {
            file,
            at,
            vectors,
            durable,
            ..
        } => {
            let count = u32::try_from(vectors.len()).expect("a write is bounded");
            opcode::Writev::new(fd(file), vectors.as_ptr().cast(), count)
                .offset(*at)
                .rw_flags(if *durable { RWF_DSYNC } else { 0 })
                .build()
        }
        InFlight::Flush { _file, .. } => opcode::Fsync::new(fd(_file)).flags(types::FsyncFlags::DATASYNC).build(),
        InFlight::Discard { event, value, .. } => match event {
            Ok(event) => opcode::Read::new(fd(event), value.as_mut_ptr(), 8)
                .offset(NO_OFFSET)
                .build(),
            Err(_) => opcode::Nop::new().build(),
        },
        // A receive into one buffer, as with TLS, bypasses the kernel's file layer and its copy of the vectors.
        InFlight::Receive { _socket, _vectors, .. } if _vectors[0].len == 0 => {
            let length = u32::try_from(_vectors[1].len).expect("a receive is bounded");
            opcode::Recv::new(fd(_socket), _vectors[1].base, length).build()
        }
        InFlight::Receive { _socket, _vectors, .. } => opcode::Readv::new(fd(_socket), _vectors.as_ptr().cast(), 2)
            .offset(NO_OFFSET)
            .build(),
        InFlight::Send { _socket, _vectors, .. } => {
            let count = u32::try_from(_vectors.len()).expect("a send is bounded");
            opcode::Writev::new(fd(_socket), _vectors.as_ptr().cast(), count)
                .offset(NO_OFFSET)
                .build()
        }
        InFlight::Wake { _event, _value } => opcode::Read::new(fd(_event), _value.as_mut_ptr(), 8)
            .offset(NO_OFFSET)
            .build(),
    }
}

/// `RWF_DSYNC`: makes one write behave as if the file were open with `O_DSYNC`.
const RWF_DSYNC: i32 = 2;

fn into_completion(operation: InFlight, result: Result<usize, i32>) -> Completion {
    let io_result = |result: Result<usize, i32>| result.map_err(io::Error::from_raw_os_error);
    let disk = |token, result: Result<Bytes, i32>| {
        let result = result.map_err(|errno| DiskError { errno });
        Completion::Disk(DiskCompletion { token, result })
    };
    match operation {
        InFlight::Read { token, buf, done, .. } => match result {
            Ok(_) if done == buf.len() => disk(token, Ok(buf.freeze())),
            // End of file before the end of the device: the file was truncated.
            Ok(_) => disk(token, Err(EIO)),
            Err(errno) => disk(token, Err(errno)),
        },
        InFlight::Write { token, left, .. } => match result {
            Ok(_) if left == 0 => disk(token, Ok(Bytes::new())),
            Ok(_) => disk(token, Err(EIO)),
            Err(errno) => disk(token, Err(errno)),
        },
        InFlight::Flush { token, .. } => disk(token, result.map(|_| Bytes::new())),
        InFlight::Discard {
            token, event, value, ..
        } => {
            // A completion before the worker has finished would let the store reuse blocks that are still discarded.
            assert!(
                event.is_err() || result.is_ok(),
                "reading a discard's result: {result:?}"
            );
            disk(token, event.and_then(|_| decode_result(*value)).map(|()| Bytes::new()))
        }
        InFlight::Receive { conn, reader, .. } => Completion::Received(conn, reader, io_result(result)),
        InFlight::Send { conn, .. } => Completion::Sent(conn, io_result(result)),
        InFlight::Wake { .. } => Completion::Woken,
    }
}

/// Makes the open `descriptor` refer to the file `by`, to simulate a failing disk.
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub(crate) fn replace_file(descriptor: std::os::fd::RawFd, by: &std::fs::File) {
    use std::os::fd::FromRawFd;
    // SAFETY: the descriptor stays open, and only its owner closes it; `ManuallyDrop` prevents a close here.
    let mut theirs = std::mem::ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(descriptor) });
    rustix::io::dup2(by, &mut theirs).expect("both are open");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_writes_resume_at_any_offset() {
        let piece = |length| Bytes::from(vec![0; length]);
        let mut pieces = vec![piece(3), piece(4), piece(5)];
        advance(&mut pieces, 5);
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), [2, 5]);
        advance(&mut pieces, 7);
        assert!(pieces.is_empty());
    }
}
