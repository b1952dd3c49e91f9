//! Helper threads that encrypt, send, receive and decrypt long frames for a driver thread. `DESIGN.md`, "TLS", has the
//! rules.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use cairn_wire::outbox::Outbox;
use cairn_wire::worker_pool::WorkerPool;

use super::limits::{HELPERS_MAX, TRANSFER_SEND_BYTES};
use super::mailbox::{Command, Mailbox};
use super::socket::{Readiness, SyscallCounts};
use super::transport::{CloseReason, Transport};

/// A connection's transport while it is lent to a helper, with the work to do and its outcome.
pub(super) struct Transfer {
    /// The connection's key in the driver's table of sources.
    pub(super) key: usize,
    pub(super) transport: Box<Transport>,
    /// The socket's readiness, as far as the helper knows it. Later events go to the driver thread.
    pub(super) readiness: Readiness,
    /// A view of the front of the connection's send queue.
    plain: Outbox,
    offered_bytes: u64,
    pub(super) calls: SyscallCounts,
    pub(super) sent_bytes: usize,
    pub(super) received_bytes: usize,
    pub(super) result: Result<(), CloseReason>,
}

impl Transfer {
    /// Creates a transfer that sends the front of `outbox`, and then completes a long frame that is arriving.
    pub(super) fn new(key: usize, transport: Box<Transport>, readiness: Readiness, outbox: &Outbox) -> Transfer {
        let plain = outbox.share_front(TRANSFER_SEND_BYTES);
        Transfer {
            key,
            transport,
            readiness,
            offered_bytes: plain.bytes(),
            plain,
            calls: SyscallCounts::default(),
            sent_bytes: 0,
            received_bytes: 0,
            result: Ok(()),
        }
    }

    /// Returns the number of bytes of the connection's send queue that the helper has encrypted.
    pub(super) fn encrypted_bytes(&self) -> usize {
        (self.offered_bytes - self.plain.bytes()) as usize
    }

    fn run(&mut self) -> Result<(), CloseReason> {
        let transport = &mut self.transport;
        self.sent_bytes = transport.write(&mut self.plain, &mut self.readiness, &mut self.calls)?;
        if transport.has_long_input() {
            self.received_bytes = transport.complete_frame(&mut self.readiness, &mut self.calls)?;
        }
        Ok(())
    }
}

/// The helper threads of one driver thread. They start when they are first needed, and end with the driver.
pub(super) struct Helpers {
    pool: WorkerPool<Box<Transfer>>,
    has_logged_failure: bool,
}

impl Helpers {
    /// Creates helpers that return each transfer to `mailbox`. A panic goes there too, and ends the driver thread.
    pub(super) fn new(mailbox: Arc<Mailbox>) -> Helpers {
        let run = move |mut transfer: Box<Transfer>| {
            let outcome = catch_unwind(AssertUnwindSafe(move || {
                transfer.result = transfer.run();
                transfer
            }));
            mailbox.send(Command::Transferred(outcome));
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Helpers {
            pool: WorkerPool::new("cairn-tls", cores.min(HELPERS_MAX), run),
            has_logged_failure: false,
        }
    }

    /// Queues a transfer for the next [`submit`](Self::submit).
    pub(super) fn push(&mut self, transfer: Transfer) {
        self.pool.push(Box::new(transfer));
    }

    /// Starts the queued transfers. If no helper can be started, runs them on the calling thread.
    pub(super) fn submit(&mut self) {
        let Err(error) = self.pool.submit() else { return };
        if !std::mem::replace(&mut self.has_logged_failure, true) {
            tracing::warn!(%error, "long requests are slower, because the I/O thread must encrypt them itself");
        }
        self.pool.run_on_this_thread();
    }
}
