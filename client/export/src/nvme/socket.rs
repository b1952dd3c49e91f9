//! Moves bytes between a TCP socket and its queue.

use std::io;

use cairn_client::driver::socket::{ReadOutcome, Readiness, Stream};
use cairn_client::frontend::{Context, Interest};

use super::protocol::Queue;

pub(super) struct Socket {
    stream: Stream,
    pub(super) readiness: Readiness,
}

impl Socket {
    pub(super) fn new(stream: Stream) -> Socket {
        Socket {
            stream,
            readiness: Readiness::default(),
        }
    }

    /// Watches the socket for the calling frontend, under the id of its queue.
    pub(super) fn watch(&self, cx: &mut Context<'_>, queue: u16) -> io::Result<()> {
        cx.watch(queue.into(), &self.stream, Interest::READABLE | Interest::WRITABLE)
    }

    pub(super) fn may_read(&self, queue: &mut Queue) -> bool {
        self.readiness.readable && queue.read_target().is_some()
    }

    /// Reads once, if that is possible, and returns the number of bytes. A failure marks the socket as closed.
    pub(super) fn read(&mut self, cx: &mut Context<'_>, queue: &mut Queue) -> usize {
        let Some((first, second)) = self.readiness.readable.then(|| queue.read_target()).flatten() else {
            return 0;
        };
        let outcome = self
            .stream
            .read_into(first, second, cx.calls())
            .unwrap_or(ReadOutcome::End);
        self.readiness.closed |= outcome == ReadOutcome::End;
        self.readiness.after_read(outcome);
        queue.received(outcome.count());
        outcome.count()
    }

    /// Writes as much as the socket accepts, and returns whether that was anything. A failure marks it as closed.
    pub(super) fn flush(&mut self, cx: &mut Context<'_>, queue: &mut Queue) -> bool {
        let before = queue.outbox().bytes();
        if before > 0 && self.readiness.writable {
            let result = self.stream.write_from(queue.outbox(), cx.calls());
            self.readiness.closed |= result.is_err();
            self.readiness.writable = result.unwrap_or(false);
        }
        queue.outbox().bytes() < before
    }
}
