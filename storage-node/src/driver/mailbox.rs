//! How the port, the relays and the devices' threads speak to each other. Nobody waits for the receiver. Windows and
//! [`Charge`]s bound what is sent.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_proto::frame::{ChannelId, EncodedFrame};
use cairn_proto::message::Envelope;
use cairn_trust::pool::Charge;

use super::listeners::Accepted;
use crate::host::{ConnId, Remote};

/// What a device's thread gets. It knows a channel by a [`ConnId`] of its own.
pub(super) enum ToDevice {
    /// A whole connection: the node has no other device.
    Accepted(Accepted),
    /// A new channel, and who has opened it. It counts among the device's new ones until the charge is dropped.
    Opened(ReturnPath, Option<Remote>, String, Charge),
    /// A frame, and its cost in the device's backlog.
    Frame(ConnId, Box<Envelope>, Charge),
    /// The connection has taken so many bytes of answers. 0 says that it is behind, and its peer still reads.
    Taken(ConnId, usize),
    Closed(ConnId),
}

/// What a relay gets.
pub(super) enum ToRelay {
    Accepted(Accepted),
    Frame(ConnId, EncodedFrame),
    /// The client has sealed a volume, so it may send data.
    Sealed(ConnId),
    /// The device has taken frames of this cost.
    Taken(ConnId, usize),
    Closed(ConnId),
    Stop,
}

/// The device's end of a channel. Dropping it closes the channel, however the device's thread ends.
pub(super) struct ReturnPath {
    pub(super) id: ConnId,
    pub(super) channel: ChannelId,
    pub(super) relay: Arc<Mailbox<ToRelay>>,
}

impl Drop for ReturnPath {
    fn drop(&mut self) {
        self.relay.send(ToRelay::Closed(self.id));
    }
}

/// A queue for one thread, with the eventfd that wakes its engine.
pub(super) struct Mailbox<T> {
    /// `None` when the thread has ended.
    mail: Mutex<Option<Vec<T>>>,
    is_woken: AtomicBool,
    event: OwnedFd,
}

impl<T> Mailbox<T> {
    pub(super) fn new(event: OwnedFd) -> Arc<Mailbox<T>> {
        Arc::new(Mailbox {
            mail: Mutex::new(Some(Vec::new())),
            is_woken: AtomicBool::new(false),
            event,
        })
    }

    fn lock(&self) -> MutexGuard<'_, Option<Vec<T>>> {
        self.mail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn push(&self, message: T) {
        let mut mail = self.lock();
        if let Some(mail) = &mut *mail {
            return mail.push(message);
        }
        // Dropping a message may send another one.
        drop(mail);
    }

    fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // It fails only when the counter is full, and then the thread has been woken already.
            let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
        }
    }

    /// Queues a message, and wakes the thread.
    pub(super) fn send(&self, message: T) {
        self.push(message);
        self.wake();
    }

    /// All that waits. It takes no lock unless somebody has woken the thread.
    pub(super) fn take(&self) -> Vec<T> {
        if !self.is_woken.load(Ordering::SeqCst) {
            return Vec::new();
        }
        self.is_woken.store(false, Ordering::SeqCst);
        self.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.lock().is_none()
    }
}

/// The receiver's end of a mailbox. Dropping it drops what waits, and all that is sent later.
pub(super) struct Receiver<T>(pub(super) Arc<Mailbox<T>>);

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let left = self.0.lock().take();
        drop(left);
    }
}

/// Wakes each receiver once for the messages of a turn, so that they share a commit or a send.
pub(super) struct Batch<T>(Vec<Arc<Mailbox<T>>>);

impl<T> Default for Batch<T> {
    fn default() -> Batch<T> {
        Batch(Vec::new())
    }
}

impl<T> Batch<T> {
    pub(super) fn push(&mut self, to: &Arc<Mailbox<T>>, message: T) {
        to.push(message);
        if !self.0.iter().any(|known| Arc::ptr_eq(known, to)) {
            self.0.push(to.clone());
        }
    }

    pub(super) fn flush(&mut self) {
        self.0.drain(..).for_each(|mailbox| mailbox.wake());
    }
}
