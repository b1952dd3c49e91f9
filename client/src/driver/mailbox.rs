//! How other threads speak to the driver's thread.

use std::any::Any;
use std::collections::VecDeque;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_crypt::VolumeKey;
use cairn_proto::guests::Ruling;
use cairn_proto::ids::{Generation, GuestName, VolumeId};
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::tasks::Task;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::frontends::{Entry, FrontendId};
use super::meta::OpenError;
use super::meta::snapshots::Bases;
use crate::core::api::{Advice, ConnId, MetaAnswer, MetaError, VolumeDescription, VolumeHandle};
use crate::frontend::{Event, Frontend, Tag};
use crate::volume::api::{VolumeError, VolumeReply};

/// Where a frontend gets messages from any thread. What comes after its end is dropped.
#[derive(Clone)]
pub struct Address {
    id: FrontendId,
    mailbox: Arc<Mailbox>,
}

impl Address {
    pub(super) fn new(id: FrontendId, mailbox: Arc<Mailbox>) -> Address {
        Address { id, mailbox }
    }

    /// Sends an [`Event::Message`]. The sender must bound how many of them wait.
    pub fn send(&self, message: impl Any + Send) {
        self.tell(Event::Message(Box::new(message)));
    }

    pub(super) fn tell(&self, event: Event) {
        self.mailbox.send(Command::Tell(self.id, event));
    }
}

impl PartialEq for Address {
    fn eq(&self, other: &Address) -> bool {
        self.id == other.id
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Address").field(&self.id).finish()
    }
}

/// Who waits on another thread for an operation, with the permits for it: given back when it is done, not when nobody
/// waits any more.
#[derive(Debug)]
pub struct Waiter {
    pub(super) reply: oneshot::Sender<Result<VolumeReply, VolumeError>>,
    pub(super) permits: [OwnedSemaphorePermit; 2],
}

impl Waiter {
    /// Ends the wait.
    pub fn tell(self, result: Result<VolumeReply, VolumeError>) {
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
    /// An answer to [`Job::Bases`](super::meta::Job::Bases).
    Bases((FrontendId, Tag), Result<Bases, MetaError>),
    /// [`Job::Reading`](super::meta::Job::Reading) has ended.
    ReadingReported,
    /// An answer to [`Job::Report`](super::meta::Job::Report).
    Advice(Vec<Advice>),
    /// An answer to [`Job::Digest`](super::meta::Job::Digest).
    Digest(u64),
    /// Tasks of the leader. The next ones come when the sender is dropped.
    Tasks(Vec<Task>, oneshot::Sender<()>),
    /// A [`Job::Answer`](super::meta::Job::Answer) has ended.
    Answered,
    /// The leader wants reports of the load so often.
    LoadInterval(std::time::Duration),
    /// The cluster has this incarnation. The card is verified.
    Incarnation(IncarnationCard),
    /// Repair a volume; answered when that has ended.
    Repair {
        description: VolumeDescription,
        reply: oneshot::Sender<RepairEnded>,
    },
    /// A new frontend.
    Add(Box<dyn Frontend>),
    /// A frontend that opens a volume of this thread.
    Moved(Box<Entry>),
    /// An event for a frontend.
    Tell(FrontendId, Event),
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
