//! The bulk threads and the network threads of one driver thread. They own sockets of its connections, and do all
//! encryption and copying for them. The driver thread keeps the rest of each connection, and exchanges whole frames
//! with them. The bulk threads also run [`jobs`]. `DESIGN.md`, "Bulk threads" and "Network threads", has the rules.

pub(super) mod jobs;
mod worker;

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use cairn_proto::frame::ChannelId;
use cairn_proto::message::Envelope;
use cairn_proto::time::Time;
use cairn_wire::bulk::BulkQueue;
use cairn_wire::outbox::Outbox;
use cairn_wire::spare_buffers::SpareBuffers;
use cairn_wire::thread_starter::ThreadStarter;

use super::limits::{BULK_THREADS_MAX, UNDELIVERED_BYTES_MAX};
use super::mailbox::Mailbox;
use super::socket::SyscallCounts;
use super::transport::{CloseReason, Transport};

/// The purpose of a pool of threads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ThreadKind {
    /// The threads have a low CPU weight, and keep the sockets of bulk connections.
    Bulk,
    /// The threads have the usual weight, and borrow the sockets of other connections while the queue is deep.
    Network,
}

/// Identifies a socket that a bulk or network thread owns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SocketId {
    /// The key of the connection in the driver's table of sources. A later connection may get the same key.
    pub(super) key: usize,
    pub(super) kind: ThreadKind,
    /// A number that no other socket of this pool has, nor this one after its next move. It is never zero.
    serial: usize,
}

/// A message from a bulk thread to its driver thread.
pub(super) enum Report {
    Socket(SocketId, SocketEvent),
    Job(jobs::FinishedJob),
    /// The system calls since the last such report.
    Calls(SyscallCounts),
    Panicked(Box<dyn Any + Send>),
}

pub(super) enum SocketEvent {
    /// Received frames, and their cost. Both must be passed to [`LentSocket::delivered`].
    Frames(Vec<(ChannelId, Envelope)>, u64),
    /// The connection has lost many packets.
    PacketLoss,
    /// The socket is closed. This is its last event.
    Closed(CloseReason),
    /// The socket, which is registered with no epoll instance, and the bytes that it has not sent, after
    /// [`LentSocket::recall`]. This is its last event.
    Returned(Box<Transport>, Outbox),
}

/// A message from a driver thread to a bulk thread.
enum Order {
    Adopt(SocketId, Box<Transport>, Arc<Backlog>),
    Send(SocketId, Outbox),
    Close(SocketId),
    Job(jobs::QueuedJob),
    Return(SocketId),
}

/// The amounts of data queued between the driver thread and the thread of one socket, and their emptied buffers.
#[derive(Default)]
struct Backlog {
    /// Bytes that the bulk thread has not sent or encrypted yet.
    unsent_bytes: AtomicU64,
    /// The cost of the frames that the driver thread has not handled yet.
    undelivered_bytes: AtomicU64,
    spare_outboxes: SpareBuffers<Outbox>,
    spare_frames: SpareBuffers<Vec<(ChannelId, Envelope)>>,
}

/// The way from all bulk threads to their driver thread.
struct Reports {
    queue: BulkQueue<Report>,
    /// Whether the driver thread has been woken since it last looked at `queue`.
    is_woken: AtomicBool,
    driver: Arc<Mailbox>,
}

impl Reports {
    fn send(&self, report: Report) {
        self.queue.push(report);
        self.wake();
    }

    /// Sends all of `reports`, with one lock and at most one wake-up.
    fn send_all(&self, reports: &mut Vec<Report>) {
        if !reports.is_empty() {
            self.queue.append(reports);
            self.wake();
        }
    }

    fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            self.driver.wake();
        }
    }
}

/// The way to one bulk thread, which ends when this is dropped.
struct Orders {
    sender: mpsc::Sender<Order>,
    has_unannounced: AtomicBool,
    /// Whether the thread sleeps, or is about to. If it does not, it will look at its orders without a wake-up.
    is_sleeping: Arc<AtomicBool>,
    /// The number of [`Order::Close`] that the thread has not executed yet.
    pending_closes: Arc<AtomicUsize>,
    waker: mio::Waker,
}

impl Orders {
    /// Queues an order. The thread may not see it before the next [`announce`](Self::announce).
    fn push(&self, order: Order) {
        // Sending fails only after a panic of the thread, which ends the driver thread too.
        let _ = self.sender.send(order);
        self.has_unannounced.store(true, Ordering::Relaxed);
    }

    /// Whether the thread may be stalled (rule BT7). A running thread closes a socket at once.
    fn is_behind(&self) -> bool {
        self.pending_closes.load(Ordering::Relaxed) > 0
    }

    fn announce(&self) {
        if self.has_unannounced.swap(false, Ordering::Relaxed) && self.is_sleeping.swap(false, Ordering::SeqCst) {
            let _ = self.waker.wake();
        }
    }
}

/// The driver thread's handle of a socket that a bulk thread owns. Dropping it closes the socket.
pub(super) struct LentSocket {
    pub(super) id: SocketId,
    thread: Arc<Orders>,
    backlog: Arc<Backlog>,
    is_recalled: bool,
}

impl LentSocket {
    /// Whether [`send`](Self::send) would take anything from `outbox`. A recalled socket takes nothing (rule BT1).
    pub(super) fn can_send(&self, outbox: &Outbox) -> bool {
        !outbox.is_empty() && !self.is_recalled
    }

    /// Takes all of `outbox`, which the socket's thread sends after the next [`WorkerThreads::wake`] at the latest.
    pub(super) fn send(&self, outbox: &mut Outbox) {
        if self.can_send(outbox) {
            self.backlog.unsent_bytes.fetch_add(outbox.bytes(), Ordering::Relaxed);
            let batch = std::mem::replace(outbox, self.backlog.spare_outboxes.take());
            self.thread.push(Order::Send(self.id, batch));
        }
    }

    /// Asks the socket's thread for [`SocketEvent::Returned`], without waiting for it.
    pub(super) fn recall(&mut self) {
        if !std::mem::replace(&mut self.is_recalled, true) {
            self.thread.push(Order::Return(self.id));
            self.thread.announce();
        }
    }

    pub(super) fn unsent_bytes(&self) -> u64 {
        self.backlog.unsent_bytes.load(Ordering::Relaxed)
    }

    /// Records that the driver thread has handled frames of this `cost`, so that the bulk thread may read more.
    /// `emptied` is the buffer in which they have arrived.
    pub(super) fn delivered(&self, emptied: Vec<(ChannelId, Envelope)>, cost: u64) {
        self.backlog.spare_frames.put(emptied);
        if self.backlog.undelivered_bytes.fetch_sub(cost, Ordering::SeqCst) >= UNDELIVERED_BYTES_MAX {
            let _ = self.thread.waker.wake();
        }
    }
}

impl Drop for LentSocket {
    fn drop(&mut self) {
        self.thread.pending_closes.fetch_add(1, Ordering::Relaxed);
        self.thread.push(Order::Close(self.id));
        self.thread.announce();
    }
}

/// The threads of one kind of one driver thread. They start when they are first needed, and end with the driver.
pub(super) struct WorkerThreads {
    kind: ThreadKind,
    threads: Vec<Arc<Orders>>,
    threads_max: usize,
    starter: ThreadStarter,
    reports: Arc<Reports>,
    sockets_adopted: usize,
}

impl WorkerThreads {
    /// Prepares bulk threads that wake the driver thread with the mailbox `driver`.
    pub(super) fn new(driver: Arc<Mailbox>) -> WorkerThreads {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        WorkerThreads::of_kind(ThreadKind::Bulk, cores.min(BULK_THREADS_MAX), driver)
    }

    /// Prepares up to `threads_max` threads of any kind. With zero, the driver thread keeps its sockets.
    pub(super) fn of_kind(kind: ThreadKind, threads_max: usize, driver: Arc<Mailbox>) -> WorkerThreads {
        WorkerThreads {
            kind,
            threads: Vec::new(),
            threads_max,
            starter: ThreadStarter::default(),
            reports: Arc::new(Reports {
                queue: BulkQueue::default(),
                is_woken: AtomicBool::new(false),
                driver,
            }),
            sockets_adopted: 0,
        }
    }

    /// Starts a further thread if all have sockets or are behind, and returns whether there is one to adopt a socket.
    /// After a failure it pauses before it tries again.
    pub(super) fn prepare(&mut self, now: Time) -> bool {
        let is_wanted = self.threads.iter().all(|it| sockets_of(it) > 0 || it.is_behind());
        if is_wanted && self.threads.len() < self.threads_max {
            let problem = match self.kind {
                ThreadKind::Bulk => "can't start a bulk thread, so long requests are slower",
                ThreadKind::Network => "can't start a network thread, so deep queues are slower",
            };
            let start = || worker::start(self.kind, self.reports.clone());
            self.threads
                .extend(self.starter.attempt(now, problem, start).map(Arc::new));
        }
        !self.threads.is_empty()
    }

    /// Gives `transport`, which belongs to the connection `key` and is registered with no epoll instance, to the thread
    /// with the fewest sockets, unless that is behind. [`prepare`](Self::prepare) must have returned `true`.
    pub(super) fn adopt(&mut self, key: usize, transport: Box<Transport>) -> LentSocket {
        let thread = self.threads.iter().min_by_key(|it| (it.is_behind(), sockets_of(it)));
        let thread = thread.expect("a thread was prepared").clone();
        self.sockets_adopted += 1;
        let (kind, serial) = (self.kind, self.sockets_adopted);
        let (id, backlog) = (SocketId { key, kind, serial }, Arc::<Backlog>::default());
        thread.push(Order::Adopt(id, transport, backlog.clone()));
        thread.announce();
        LentSocket {
            id,
            thread,
            backlog,
            is_recalled: false,
        }
    }

    /// Returns the number of sockets that the threads own.
    #[inline]
    pub(super) fn sockets(&self) -> usize {
        self.threads.iter().map(sockets_of).sum()
    }

    /// Wakes the threads that have got something to send, or a job.
    pub(super) fn wake(&self) {
        self.threads.iter().for_each(|thread| thread.announce());
    }

    /// Moves the threads' reports to the end of `reports`. Never waits for a thread.
    #[inline]
    pub(super) fn take_reports(&self, reports: &mut Vec<Report>) {
        if self.reports.is_woken.load(Ordering::SeqCst) {
            self.reports.is_woken.swap(false, Ordering::SeqCst);
            self.reports.queue.try_take(reports);
        }
    }
}

/// Returns the number of sockets that a thread owns. Each has a handle, and `WorkerThreads` has one more.
fn sockets_of(thread: &Arc<Orders>) -> usize {
    Arc::strong_count(thread) - 1
}

#[cfg(test)]
mod tests {
    use cairn_testkit::seccomp::{Denial, deny_on_this_thread};
    use cairn_wire::limits::THREAD_START_RETRY_PAUSE;
    use cairn_wire::tls::Encryption;

    use super::*;
    use crate::driver::socket::Stream;

    fn waker() -> mio::Waker {
        let poll = mio::Poll::new().unwrap();
        mio::Waker::new(poll.registry(), mio::Token(0)).unwrap()
    }

    fn pool_of_two() -> WorkerThreads {
        WorkerThreads::of_kind(ThreadKind::Bulk, 2, Arc::new(Mailbox::new(waker())))
    }

    fn transport() -> Box<Transport> {
        let (stream, _) = mio::net::UnixStream::pair().unwrap();
        Box::new(Transport::new(Stream::Unix(stream), Encryption::Plain))
    }

    #[test]
    fn stalled_thread_gets_no_socket_in_place_of_the_one_that_it_has_lost() {
        let mut pool = pool_of_two();
        let (sender, _unread_orders) = mpsc::channel();
        pool.threads.push(Arc::new(Orders {
            sender,
            has_unannounced: AtomicBool::new(false),
            is_sleeping: Arc::default(),
            pending_closes: Arc::default(),
            waker: waker(),
        }));
        drop(pool.adopt(0, transport()));
        assert!(pool.prepare(Time::ZERO));
        let _sockets = [1, 2].map(|key| pool.adopt(key, transport()));
        assert_eq!(Vec::from_iter(pool.threads.iter().map(sockets_of)), [0, 2]);
    }

    #[test]
    fn failed_start_of_a_thread_is_retried_after_a_pause() {
        let mut pool = pool_of_two();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                deny_on_this_thread(&[Denial::Threads]);
                assert!(!pool.prepare(Time::ZERO));
            });
        });
        assert!(!pool.prepare(Time::ZERO + THREAD_START_RETRY_PAUSE / 2));
        assert!(pool.prepare(Time::ZERO + THREAD_START_RETRY_PAUSE));
    }
}
