//! Sends on several sockets with a single system call, using io_uring.
//!
//! A write goes to three devices. With separate calls, each send wakes a thread that often preempts the sender. If the
//! devices are on this machine, the second copy is then sent only when the first is already on its way to the disk, and
//! the acknowledgement needs the second copy. A single call avoids this preemption and saves two system calls.
#![allow(unsafe_code)]

use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, opcode, types};

use crate::outbox::Outbox;
use crate::tls::Encryption;

/// Maximum number of sockets in one call.
pub const FAN_OUT_MAX: usize = 8;

/// `RWF_NOWAIT`: fail instead of blocking, even on a blocking socket.
const RWF_NOWAIT: i32 = 8;

/// A socket and the buffers to send on it.
type Send<'a> = (BorrowedFd<'a>, &'a [IoSlice<'a>]);

/// A connection with bytes to send.
pub struct Output<'a> {
    /// The connection's socket.
    pub socket: BorrowedFd<'a>,
    /// The encryption between `plain` and the socket.
    pub wire: &'a mut Encryption,
    /// The connection's send queue.
    pub plain: &'a mut Outbox,
}

/// The number of bytes that each socket of a call has accepted.
type SentBytes = [usize; FAN_OUT_MAX];

/// An io_uring instance for sending on several sockets at once. Nothing is in flight between calls.
pub struct FanOut {
    ring: IoUring,
}

impl FanOut {
    /// Creates the io_uring instance.
    ///
    /// # Errors
    /// The kernel lacks io_uring, or does not allow this user to use it.
    pub fn new() -> io::Result<FanOut> {
        let ring = IoUring::new(FAN_OUT_MAX as u32)?;
        Ok(FanOut { ring })
    }

    /// Encrypts and sends as much as each socket accepts without blocking. Returns `self` and the total number of bytes
    /// sent. A failed send counts as 0 bytes, because the next send on that socket will report the error.
    ///
    /// # Errors
    /// The kernel rejects the call. The ring is then unusable and is dropped.
    ///
    /// # Panics
    /// There are more than [`FAN_OUT_MAX`] sockets.
    pub fn send(self, outputs: &mut [Output<'_>]) -> io::Result<(FanOut, usize)> {
        assert!(outputs.len() <= FAN_OUT_MAX, "{} sockets at once", outputs.len());
        let mut fan_out = Some(Ok(self));
        let sent = gather(outputs, &[], &mut |sends| {
            let result = fan_out
                .take()
                .expect("there is one call")
                .and_then(|it| it.submit(sends));
            let sent = result.as_ref().map_or_else(|_| SentBytes::default(), |(_, sent)| *sent);
            fan_out = Some(result.map(|(it, _)| it));
            sent
        });
        Ok((fan_out.expect("the call puts it back")?, sent.iter().sum()))
    }

    fn submit(mut self, sends: &[Send<'_>]) -> io::Result<(FanOut, SentBytes)> {
        for (index, (socket, pieces)) in sends.iter().enumerate() {
            let entry = opcode::Writev::new(
                types::Fd(socket.as_raw_fd()),
                pieces.as_ptr().cast(),
                pieces.len() as u32,
            )
            .offset(u64::MAX)
            .rw_flags(RWF_NOWAIT)
            .build()
            .user_data(index as u64);
            // SAFETY: `IoSlice` has the layout of the system's `iovec`. The sockets, the slices and the memory they
            // point to are borrowed until this function returns. By then the kernel has completed every entry that it
            // consumed, because no entry may block. If it did not consume all entries, the ring is closed and never
            // read again.
            unsafe { self.ring.submission().push(&entry) }.expect("the ring is empty between two calls");
        }
        let mut sent = [0; FAN_OUT_MAX];
        let mut left = sends.len();
        while left > 0 {
            match self.ring.submit_and_wait(left) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
            for entry in self.ring.completion() {
                sent[entry.user_data() as usize] = usize::try_from(entry.result()).unwrap_or(0);
                left -= 1;
            }
        }
        Ok((self, sent))
    }
}

/// Adds the buffers of each of `outputs` to `sends`, and then calls `submit` once. The function is recursive because
/// rustls shows its records only to a callback, which must return how many bytes were sent.
fn gather(
    outputs: &mut [Output<'_>],
    sends: &[Send<'_>],
    submit: &mut dyn FnMut(&[Send<'_>]) -> SentBytes,
) -> SentBytes {
    let Some((first, rest)) = outputs.split_first_mut() else {
        return submit(sends);
    };
    let socket = first.socket;
    let index = sends.len();
    let mut sent = None;
    // A TLS session that has failed reports its error again at the next send.
    let _ = first.wire.send(first.plain, |slices| {
        let mut all = [(socket, slices); FAN_OUT_MAX];
        all[..index].copy_from_slice(sends);
        Ok(sent.insert(gather(rest, &all[..=index], submit))[index])
    });
    sent.unwrap_or_else(|| gather(rest, sends, submit))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    /// The index of the connection that has nothing to send.
    const IDLE: usize = 3;

    #[test]
    fn full_or_broken_socket_does_not_block_other_sockets() {
        if let Err(error) = FanOut::new() {
            cairn_testkit::tools::skip(&format!("tests the ring, and io_uring is not available: {error}"));
            return;
        }
        let mut pairs: Vec<_> = (0..5).map(|_| UnixStream::pair().unwrap()).collect();
        for (near, far) in &pairs {
            near.set_nonblocking(true).unwrap();
            far.set_nonblocking(true).unwrap();
        }
        let full = vec![0; 16 << 20];
        while rustix::io::write(&pairs[1].0, &full).is_ok() {}
        pairs[2].1.shutdown(std::net::Shutdown::Both).unwrap();
        let mut queues: Vec<(Encryption, Outbox)> = (0..5).map(|_| Default::default()).collect();
        let mut fan_out = FanOut::new().unwrap();
        for _ in 0..3 {
            let mut outputs = Vec::new();
            for (i, ((near, _), (wire, plain))) in pairs.iter().zip(&mut queues).enumerate() {
                if i != IDLE {
                    plain.push(format!("to {i}, ").into());
                    plain.push("and all".into());
                }
                let socket = near.as_fd();
                outputs.push(Output { socket, wire, plain });
            }
            let (back, sent) = fan_out.send(&mut outputs).unwrap();
            fan_out = back;
            assert_eq!(sent, 2 * 13);
        }
        let unsent: Vec<u64> = queues.iter().map(|(_, plain)| plain.bytes()).collect();
        assert_eq!(unsent, [0, 39, 39, 0, 0]);
        for i in [0, 4] {
            let mut got = [0; 64];
            let count = pairs[i].1.read(&mut got).unwrap();
            assert_eq!(got[..count], format!("to {i}, and all").repeat(3).into_bytes());
        }
    }
}
