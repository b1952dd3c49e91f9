//! Message queues between the port thread, the relay threads and the device threads. Sending never blocks. Flow-control
//! windows and [`Charge`]s limit how much is queued.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_proto::frame::{ChannelId, EncodedFrame};
use cairn_proto::message::{Envelope, Ticket};
use cairn_trust::pool::Charge;

use super::connection::DetachedConnection;
use super::listeners::AcceptedSocket;
use crate::host::{ConnId, RemotePeer};
use crate::store::CodecResult;

/// A message from the accepting thread or a relay thread to a device thread. Each channel (a client session that a
/// relay forwards to the device) is identified by its own [`ConnId`].
pub(super) enum DeviceMessage {
    /// A codec thread of the device has finished a job.
    Codec(CodecResult),
    /// A new connection for the device thread to serve directly, because the node has no other device.
    Accepted(AcceptedSocket),
    /// A relay thread has opened a channel (a client session with this device). Holds the route for responses, the
    /// authenticated peer, the peer's description for logs, and a reservation against the device's limit on newly
    /// opened channels.
    Opened(ReturnPath, Option<RemotePeer>, String, Charge),
    /// A connection that has begun with this ticket, with its reservation against the device's limit on those.
    Dedicated(Box<DetachedConnection>, Ticket, Charge),
    /// A request frame that a relay thread received from a client, with its reservation against the device's limit on
    /// queued request bytes.
    Frame(ConnId, Box<Envelope>, Charge),
    /// Reports how many more response bytes the client's connection has accepted, so that the device may send more. 0
    /// means that the connection is congested but the client is still reading.
    Consumed(ConnId, usize),
    Closed(ConnId),
}

/// A message to a relay thread, which serves client connections and forwards their frames to and from the device
/// threads.
pub(super) enum RelayMessage {
    Accepted(AcceptedSocket),
    Frame(ConnId, EncodedFrame),
    /// Notifies the relay thread that the client of this session has proved to the device that it has attached a volume
    /// for writing. The client may now send frames with block data.
    Sealed(ConnId),
    /// The device has consumed request frames of the given total size from this client session. The relay returns that
    /// amount to the client as flow-control credit.
    Consumed(ConnId, usize),
    Closed(ConnId),
    Stop,
}

/// A device thread's handle for sending responses on one channel (client session), through the relay thread that owns
/// the client's connection. Dropping it closes the channel, even if the device thread panics.
pub(super) struct ReturnPath {
    pub(super) id: ConnId,
    pub(super) channel: ChannelId,
    pub(super) relay: Arc<Mailbox<RelayMessage>>,
}

impl Drop for ReturnPath {
    fn drop(&mut self) {
        self.relay.send(RelayMessage::Closed(self.id));
    }
}

/// Message queue of one receiving thread, with the eventfd that wakes that thread's I/O engine.
pub(super) struct Mailbox<T> {
    /// The queued messages, or `None` after the receiving thread has exited.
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
        // Unlock before the message is dropped, because dropping it may send another message.
        drop(mail);
    }

    fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            // The write fails only if the eventfd counter is full, in which case the thread has already been woken.
            let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
        }
    }

    /// Enqueues a message and wakes the receiving thread.
    pub(super) fn send(&self, message: T) {
        self.push(message);
        self.wake();
    }

    /// Removes and returns all queued messages. Takes no lock unless a sender has woken the thread.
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

/// The receiving end of a mailbox. Dropping it discards the queued messages and all messages sent later.
pub(super) struct Receiver<T>(pub(super) Arc<Mailbox<T>>);

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let left = self.0.lock().take();
        drop(left);
    }
}

/// The mailboxes that were sent a message in this event loop iteration, and whose threads are woken together at its
/// end. Each receiver is thus woken once, and can handle all its messages in one disk commit or one socket send.
pub(super) struct WakeBatch<T>(Vec<Arc<Mailbox<T>>>);

impl<T> Default for WakeBatch<T> {
    fn default() -> WakeBatch<T> {
        WakeBatch(Vec::new())
    }
}

impl<T> WakeBatch<T> {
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
