//! Messages from the node's control thread to a device thread: a bounded queue, and an eventfd that wakes the device's
//! I/O engine.

use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::incarnation::IncarnationCard;
use cairn_proto::level::Level;
use cairn_proto::marks::Mark;
use cairn_proto::volume_report::VolumeReport;
use rustix::event::{EventfdFlags, eventfd};
use tokio::sync::oneshot;

use crate::host::{BackgroundConfig, CheckOutcome, HeldReplica, HostStatus, PeerId, Usage, WriteCheck};
use crate::store::MemoryShare;

/// A command or query from the control thread to a device thread.
pub(super) enum ControlMessage {
    /// Deletes the listed replicas from the device, because the metadata servers no longer need them. The
    /// `ClusterIncarnation`, a counter of metadata disaster recoveries, lets the device ignore a request from outdated
    /// servers.
    Drop(ClusterIncarnation, Vec<HeldReplica>),
    /// Notifies the device that the cluster metadata has been rebuilt after a disaster. Carries the signed statement of
    /// the new recovery counter, which the device persists.
    Incarnation(IncarnationCard),
    /// Queries the volumes stored on the device, so that lost cluster metadata can be rebuilt from them. The cluster
    /// incarnation identifies that recovery.
    StoredVolumes(ClusterIncarnation, oneshot::Sender<Option<Vec<VolumeReport>>>),
    /// Stores signed pages of the list of revoked keys on the device.
    StoreRevoked(cairn_proto::revoked::RevokedPages),
    /// Queries the signed pages of revoked keys that the device stores.
    Revoked(oneshot::Sender<Vec<bytes::Bytes>>),
    /// Delivers the result of a TCP connection attempt to another device.
    PeerDialed(PeerId, io::Result<TcpStream>),
    /// Delivers the metadata servers' verdict on whether the device has lost commits.
    Verdict(crate::host::CommitVerdict),
    /// Starts a scrub of all data on the device.
    Scrub,
    /// Replaces the replicas that the device verifies for the metadata leader.
    Verify(Vec<crate::host::VerificationTask>),
    /// Changes the settings for background work, such as the scrub and compaction rates.
    Background(BackgroundConfig),
    /// Changes the device's share of the node's memory.
    Memory(MemoryShare),
    /// Reports the current size of the device's disk.
    Size(super::DiskSize),
    /// Notifies the device of the cluster's feature level, which determines the protocol and format features that may
    /// be used.
    Level(Level),
    /// Sets a description of the node that serves the device. It is stored on the device, to record which node last
    /// used it.
    Server(String),
    /// Updates the per-tenant restrictions that the device enforces, such as which volumes are over quota and which
    /// snapshots are public.
    Policy(crate::host::Policy),
    /// Queries the device's status.
    Status(oneshot::Sender<HostStatus>),
    /// Queries the replicas that the device holds.
    Inventory(oneshot::Sender<Vec<HeldReplica>>),
    /// Queries how much data the device's replicas hold.
    Usage(oneshot::Sender<Usage>),
    /// Queries the device's load since the previous `Load` query.
    Load(oneshot::Sender<cairn_api::internal::DeviceSample>),
    /// Passes the metadata leader's queries about snapshots to the device: whether a replica has all data of a
    /// snapshot, and a digest of that data. The device sends its responses back through the channel.
    Marks(Vec<Mark>, oneshot::Sender<Vec<Mark>>),
    /// Passes the leader's checks for discarded writes to the device, and collects those that have finished.
    CheckWrites(Vec<WriteCheck>, oneshot::Sender<Vec<CheckOutcome>>),
    /// Makes the thread panic, to simulate a bug.
    #[cfg(any(test, debug_assertions, feature = "testing"))]
    Panic,
    /// Blocks the thread until the sender is dropped, to simulate a hang.
    #[cfg(test)]
    Hang(std::sync::mpsc::Receiver<()>),
}

/// Queue of `ControlMessage` messages, shared by the control thread and one device thread.
pub(super) struct ControlQueue {
    messages: Mutex<VecDeque<ControlMessage>>,
    limit: usize,
    stop: AtomicBool,
    event: OwnedFd,
}

impl ControlQueue {
    pub(super) fn new(limit: usize) -> io::Result<Arc<ControlQueue>> {
        Ok(Arc::new(ControlQueue {
            messages: Mutex::default(),
            limit,
            stop: AtomicBool::new(false),
            event: eventfd(0, EventfdFlags::CLOEXEC)?,
        }))
    }

    /// Returns a duplicate of the eventfd, for the I/O engine to wait on.
    pub(super) fn event(&self) -> io::Result<OwnedFd> {
        self.event.try_clone()
    }

    /// Enqueues a message. Returns `false` if the queue is full, which means that the device thread is stuck.
    pub(super) fn push(&self, message: ControlMessage) -> bool {
        let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        if messages.len() >= self.limit {
            return false;
        }
        messages.push_back(message);
        drop(messages);
        self.wake();
        true
    }

    /// Enqueues a message even if the queue is full. Only for messages that must not be lost and are limited in number.
    pub(super) fn push_always(&self, message: ControlMessage) {
        let mut messages = self.messages.lock().unwrap_or_else(PoisonError::into_inner);
        messages.push_back(message);
        drop(messages);
        self.wake();
    }

    pub(super) fn pop(&self) -> Option<ControlMessage> {
        self.messages.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }

    /// Asks the device thread to exit.
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.wake();
    }

    /// Whether the device thread has been asked to exit.
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }

    fn wake(&self) {
        // The write fails only if the eventfd counter is full, in which case the thread has already been woken.
        let _ = rustix::io::write(&self.event, &1u64.to_ne_bytes());
    }
}
