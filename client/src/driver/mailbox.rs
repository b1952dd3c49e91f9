//! How other threads speak to the driver's thread.

use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_crypt::VolumeKey;
use cairn_proto::guests::Ruling;
use cairn_proto::ids::{Generation, GuestName, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::tasks::Task;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::control::AttachError;
use super::guests::Guest;
use super::meta::OpenError;
use super::meta::snapshots::Bases;
use super::snapshots::{BasesAsker, BasesQuestion};
use super::vhost;
use crate::core::api::{Advice, ConnId, MetaAnswer, MetaError, VolumeDescription, VolumeHandle};
use crate::volume::api::{VolumeError, VolumeOp, VolumeReply};

/// A volume that the library has opened.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct UserId(pub(super) u64);

/// The library's use of a volume. It ends when this is dropped, also within an answer that nobody takes any more.
pub(super) struct Usage {
    pub(super) user: UserId,
    mailbox: Arc<Mailbox>,
    /// Who waits until the attachment is released.
    waiter: Option<oneshot::Sender<()>>,
}

impl Usage {
    pub(super) fn new(user: UserId, mailbox: Arc<Mailbox>) -> Usage {
        let waiter = None;
        Usage { user, mailbox, waiter }
    }

    /// Ends it; answered when the attachment is released.
    pub(super) fn end(mut self) -> oneshot::Receiver<()> {
        let (waiter, answer) = oneshot::channel();
        self.waiter = Some(waiter);
        answer
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        let is_closed = self.waiter.is_some();
        let reply = self.waiter.take().unwrap_or_else(|| oneshot::channel().0);
        self.mailbox.send(Command::Leave {
            user: self.user,
            is_closed,
            reply,
        });
    }
}

impl fmt::Debug for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Usage").field(&self.user).finish()
    }
}

/// Who waits for the path of a vhost-user socket.
pub(super) type SocketReply = oneshot::Sender<Result<PathBuf, AttachError>>;

/// Who waits in the library for an open volume.
pub(super) type OpenReply = oneshot::Sender<Result<(Usage, VolumeDescription), OpenError>>;

/// Who waits in the library for an operation, with the permits for it: given back when it is done, not when nobody
/// waits any more.
pub(super) struct Waiter {
    pub(super) reply: oneshot::Sender<Result<VolumeReply, VolumeError>>,
    pub(super) permits: [OwnedSemaphorePermit; 2],
}

impl Waiter {
    pub(super) fn tell(self, result: Result<VolumeReply, VolumeError>) {
        drop(self.permits);
        let _ = self.reply.send(result);
    }
}

/// How repairing a volume has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RepairEnded {
    /// The attachment that was granted for it; `None` if none was.
    pub(crate) granted: Option<Generation>,
}

/// What the driver's thread is told.
pub(super) enum Command {
    /// An answer to [`Job::Describe`](super::meta::Job::Describe).
    Described {
        ticket: usize,
        answer: Result<VolumeDescription, OpenError>,
    },
    /// An answer to [`Job::Catalogue`](super::meta::Job::Catalogue).
    Catalogue {
        ticket: usize,
        answer: Result<Vec<(String, VolumeId)>, MetaError>,
    },
    /// An answer to [`Job::Core`](super::meta::Job::Core).
    Meta(MetaAnswer),
    /// The same, with the key that the volume needs first.
    MetaWithKey(MetaAnswer, VolumeHandle, VolumeKey),
    /// An answer to [`Job::Claim`](super::meta::Job::Claim).
    Ruled(VolumeId, Result<Ruling, MetaError>),
    /// An answer to [`Job::Resolve`](super::meta::Job::Resolve).
    Resolved { conn: ConnId, addresses: Vec<SocketAddr> },
    /// The library wants to list changes.
    AskBases(BasesQuestion),
    /// An answer to [`Job::Bases`](super::meta::Job::Bases).
    Bases(BasesAsker, Result<Bases, MetaError>),
    /// [`Job::Reading`](super::meta::Job::Reading) has ended.
    ReadingReported,
    /// Open a volume for the library.
    Open { name: String, reply: OpenReply },
    /// An operation of the library.
    Submit {
        user: UserId,
        op: VolumeOp,
        is_probe: bool,
        waiter: Waiter,
    },
    /// The library closes a volume; answered when its attachment is released.
    Leave {
        user: UserId,
        /// The program has called `close`.
        is_closed: bool,
        reply: oneshot::Sender<()>,
    },
    /// An answer to [`Job::Report`](super::meta::Job::Report).
    Advice(Vec<Advice>),
    /// Tasks of the leader. The next ones come when the sender is dropped.
    Tasks(Vec<Task>, oneshot::Sender<()>),
    /// A [`Job::Answer`](super::meta::Job::Answer) has ended.
    Answered,
    /// The cluster has this incarnation. The card is verified.
    Incarnation(IncarnationCard),
    /// Repair a volume; answered when that has ended.
    Repair {
        description: VolumeDescription,
        reply: oneshot::Sender<RepairEnded>,
    },
    /// Serve a vhost-user socket of this name.
    Attach { name: String, reply: SocketReply },
    /// Remove it.
    Detach { name: String, reply: SocketReply },
    /// An NBD connection that has chosen a volume of this thread.
    Guest(Box<Guest>),
    /// A vhost-user connection whose volume is of this thread.
    Vhost(Box<vhost::Connection>),
    /// A guest of a volume of this thread has ended for good.
    GuestEnded(VolumeId, GuestName),
    /// End in order.
    Shutdown,
}

/// Commands on their way, and the means to wake the thread. What is in it is bounded by those who send: questions to
/// meta and connections by their number at a time, operations by permits.
pub(super) struct Mailbox {
    /// `None` once the thread has ended.
    queue: Mutex<Option<VecDeque<Command>>>,
    waker: mio::Waker,
}

impl Mailbox {
    pub(super) fn new(waker: mio::Waker) -> Mailbox {
        Mailbox {
            queue: Mutex::new(Some(VecDeque::new())),
            waker,
        }
    }

    /// Drops the command when nobody will take it: who waits for an answer is told so by the end of its channel.
    pub(super) fn send(&self, command: Command) {
        let mut queue = self.queue();
        let Some(commands) = queue.as_mut() else { return };
        let was_empty = commands.is_empty();
        commands.push_back(command);
        drop(queue);
        // One wake-up serves all that is queued. The thread is gone if it fails, and closes the mailbox.
        if was_empty {
            let _ = self.waker.wake();
        }
    }

    pub(super) fn take(&self) -> VecDeque<Command> {
        self.queue().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// The thread has ended: drops what it did not take, and all that comes.
    pub(super) fn close(&self) {
        let left = self.queue().take();
        drop(left);
    }

    fn queue(&self) -> MutexGuard<'_, Option<VecDeque<Command>>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
