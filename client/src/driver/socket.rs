//! Non-blocking TCP and Unix stream sockets, with tracking of their edge-triggered readiness.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};

use cairn_wire::outbox::Outbox;
use cairn_wire::tls::Encryption;
use mio::event::Source;
use mio::net::{TcpStream, UnixStream};
use mio::{Interest, Registry, Token};

/// A connected TCP or Unix stream socket.
pub enum Stream {
    /// A TCP connection.
    Tcp(TcpStream),
    /// A Unix domain socket connection.
    Unix(UnixStream),
}

/// The result of one non-blocking read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutcome {
    /// This many bytes were read, filling the buffers. More data may be available.
    Bytes(usize),
    /// This many bytes were read, fewer than requested, so the socket is drained for now.
    Drained(usize),
    /// No data is available; the read would block.
    WouldBlock,
    /// End of stream: the peer will send no more data.
    End,
}

impl ReadOutcome {
    /// Returns the number of bytes read.
    pub fn count(self) -> usize {
        match self {
            ReadOutcome::Bytes(count) | ReadOutcome::Drained(count) => count,
            ReadOutcome::WouldBlock | ReadOutcome::End => 0,
        }
    }
}

/// System call counters of a driver thread. They are plain integers, published to the metrics periodically, so that
/// counting adds no cost to I/O.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyscallCounts {
    /// Number of `epoll_wait` calls.
    pub(super) epoll_wait: u64,
    /// Number of calls that read from a socket.
    pub(super) readv: u64,
    /// Number of calls that write to a socket.
    pub(super) writev: u64,
    /// Number of `io_uring_enter` calls, each of which sends to several devices at once.
    pub(super) io_uring_enter: u64,
}

impl Stream {
    /// Reads into `first` and then `second` with one vectored read. At least one of them must be non-empty.
    pub fn read_into(
        &mut self,
        first: &mut [u8],
        second: &mut [u8],
        calls: &mut SyscallCounts,
    ) -> io::Result<ReadOutcome> {
        let room = first.len() + second.len();
        assert!(room > 0, "a read needs room");
        loop {
            calls.readv += 1;
            let result = match self {
                Stream::Tcp(stream) => read_once(stream, first, second),
                Stream::Unix(stream) => read_once(stream, first, second),
            };
            return match result {
                Ok(0) => Ok(ReadOutcome::End),
                Ok(count) if count == room => Ok(ReadOutcome::Bytes(count)),
                Ok(count) => Ok(ReadOutcome::Drained(count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(ReadOutcome::WouldBlock),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => Err(error),
            };
        }
    }

    /// Writes from `outbox` until it is empty or the socket would block. Returns whether the socket is still writable.
    pub fn write_from(&mut self, outbox: &mut Outbox, calls: &mut SyscallCounts) -> io::Result<bool> {
        self.write_through(&mut Encryption::Plain, outbox, calls)?;
        Ok(outbox.is_empty())
    }

    /// Encrypts and writes `plain` until `wire` has no more output or the socket would block. Returns the number of
    /// bytes that the socket has accepted.
    pub fn write_through(
        &mut self,
        wire: &mut Encryption,
        plain: &mut Outbox,
        calls: &mut SyscallCounts,
    ) -> io::Result<usize> {
        let mut total = 0;
        while wire.has_output(plain) {
            calls.writev += 1;
            let result = wire.send(plain, |slices| match self {
                Stream::Tcp(stream) => write_once(stream, slices),
                Stream::Unix(stream) => write_once(stream, slices),
            });
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => total += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(total)
    }
}

/// Makes one read. For a single buffer that is `recv`, which unlike `readv` bypasses the kernel's file layer.
fn read_once(socket: &mut impl Read, first: &mut [u8], second: &mut [u8]) -> io::Result<usize> {
    match (first, second) {
        ([], only) | (only, []) => socket.read(only),
        (first, second) => socket.read_vectored(&mut [IoSliceMut::new(first), IoSliceMut::new(second)]),
    }
}

/// Makes one write. For a single buffer that is `send`, which unlike `writev` bypasses the kernel's file layer.
fn write_once(socket: &mut impl Write, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    match slices {
        [only] => socket.write(only),
        _ => socket.write_vectored(slices),
    }
}

impl std::ops::AddAssign for SyscallCounts {
    fn add_assign(&mut self, other: SyscallCounts) {
        self.epoll_wait += other.epoll_wait;
        self.readv += other.readv;
        self.writev += other.writev;
        self.io_uring_enter += other.io_uring_enter;
    }
}

impl AsFd for Stream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Stream::Tcp(stream) => stream.as_fd(),
            Stream::Unix(stream) => stream.as_fd(),
        }
    }
}

impl Source for Stream {
    fn register(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.register(registry, token, interests),
            Stream::Unix(stream) => stream.register(registry, token, interests),
        }
    }

    fn reregister(&mut self, registry: &Registry, token: Token, interests: Interest) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.reregister(registry, token, interests),
            Stream::Unix(stream) => stream.reregister(registry, token, interests),
        }
    }

    fn deregister(&mut self, registry: &Registry) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => stream.deregister(registry),
            Stream::Unix(stream) => stream.deregister(registry),
        }
    }
}

/// The last known readiness of a socket that is registered for edge-triggered events.
#[derive(Clone, Copy, Default, Debug)]
pub struct Readiness {
    /// Whether a read may return data.
    pub readable: bool,
    /// Whether a write may succeed without blocking.
    pub writable: bool,
    /// Whether the peer has closed its sending side, so that another read is needed after a short read to see the end
    /// of the stream.
    pub closed: bool,
    /// Whether the peer has closed the connection completely, and accepts no more data either.
    pub gone: bool,
    /// Whether the socket is in the driver's ready queue.
    pub(super) queued: bool,
    /// Whether writability events are currently disabled for the socket.
    pub(super) unwatched: bool,
}

impl Readiness {
    /// Updates the readiness flags from an epoll event.
    pub fn note(&mut self, event: &mio::event::Event) {
        self.readable |= event.is_readable() || event.is_read_closed() || event.is_error();
        self.writable |= event.is_writable() || event.is_write_closed() || event.is_error();
        self.closed |= event.is_read_closed() || event.is_error();
        self.gone |= event.is_write_closed() || event.is_error();
    }

    /// Returns the epoll interest to register for the socket, if it has changed. A Unix socket is watched for
    /// writability only while a write is blocked; otherwise the thread would wake each time the peer reads. TCP needs
    /// no change, because it reports writability only after a blocked write.
    pub fn new_interest(&mut self, stream: &Stream) -> Option<Interest> {
        if self.unwatched == self.writable || matches!(stream, Stream::Tcp(_)) {
            return None;
        }
        self.unwatched = self.writable;
        Some(match self.writable {
            true => Interest::READABLE,
            false => Interest::READABLE | Interest::WRITABLE,
        })
    }

    /// Re-registers the socket if it has a [new interest](Self::new_interest).
    pub(super) fn watch(&mut self, stream: &mut Stream, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = self.new_interest(stream);
        interest.map_or(Ok(()), |interest| registry.reregister(stream, token, interest))
    }

    /// Updates `readable` from the `outcome` of a read. Returns whether another read is worthwhile.
    pub fn after_read(&mut self, outcome: ReadOutcome) -> bool {
        self.readable = match outcome {
            ReadOutcome::Bytes(_) => true,
            ReadOutcome::Drained(_) => self.closed,
            ReadOutcome::WouldBlock | ReadOutcome::End => false,
        };
        self.readable
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mio::{Events, Poll};

    use super::*;

    #[test]
    fn thread_wakes_on_writable_only_when_it_waits_for_it() {
        let (mine, mut peer) = UnixStream::pair().unwrap();
        let mut stream = Stream::Unix(mine);
        let mut outbox = Outbox::default();
        let mut calls = SyscallCounts::default();
        let mut poll = Poll::new().unwrap();
        let mut events = Events::with_capacity(8);
        let mut readiness = Readiness::default();
        let both = Interest::READABLE | Interest::WRITABLE;
        poll.registry().register(&mut stream, Token(1), both).unwrap();
        let registry = poll.registry().try_clone().unwrap();
        let mut wakes = |readiness: &mut Readiness| {
            poll.poll(&mut events, Some(Duration::from_millis(20))).unwrap();
            events.iter().for_each(|event| readiness.note(event));
            !events.is_empty()
        };
        assert!(wakes(&mut readiness) && readiness.writable);
        let mut buf = vec![0; 1 << 20];
        for _ in 0..3 {
            readiness.watch(&mut stream, &registry, Token(1)).unwrap();
            while wakes(&mut readiness) {}
            outbox.push(vec![1; 4096].into());
            assert!(stream.write_from(&mut outbox, &mut calls).unwrap());
            assert_eq!(peer.read(&mut buf).unwrap(), 4096);
            assert!(!wakes(&mut readiness), "nothing was waited for");

            outbox.push(vec![2; 4 << 20].into());
            readiness.writable = stream.write_from(&mut outbox, &mut calls).unwrap();
            assert!(!readiness.writable);
            readiness.watch(&mut stream, &registry, Token(1)).unwrap();
            while !outbox.is_empty() {
                assert!(peer.read(&mut buf).unwrap() > 0);
                if wakes(&mut readiness) && readiness.writable {
                    readiness.writable = stream.write_from(&mut outbox, &mut calls).unwrap();
                    readiness.watch(&mut stream, &registry, Token(1)).unwrap();
                }
            }
            while peer.read(&mut buf).is_ok() {}
        }
    }

    #[test]
    fn system_calls_are_counted_regardless_of_result() {
        let (mine, mut peer) = UnixStream::pair().unwrap();
        let mut stream = Stream::Unix(mine);
        let mut outbox = Outbox::default();
        let mut calls = SyscallCounts::default();
        assert!(stream.write_from(&mut outbox, &mut calls).unwrap());
        assert_eq!(calls, SyscallCounts::default(), "nothing was to be written");
        outbox.push(vec![1; 8].into());
        outbox.push(vec![2; 8].into());
        assert!(stream.write_from(&mut outbox, &mut calls).unwrap());
        peer.write_all(&[3; 8]).unwrap();
        let mut buf = [0; 16];
        for outcome in [ReadOutcome::Drained(8), ReadOutcome::WouldBlock] {
            assert_eq!(stream.read_into(&mut buf, &mut [], &mut calls).unwrap(), outcome);
        }
        let epoll_wait = 0;
        let readv = 2;
        let writev = 1;
        let expected = SyscallCounts {
            epoll_wait,
            readv,
            writev,
            ..SyscallCounts::default()
        };
        assert_eq!(calls, expected);
    }
}
