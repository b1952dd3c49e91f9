//! The network threads of one device: decides which connections they serve, and exchanges frames with them. See
//! "Network threads" in DESIGN.md.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairn_proto::message::{Envelope, Message};
use cairn_proto::time::Time;
use cairn_trust::Identity;
use cairn_wire::network_threads::QueueDepth;
use cairn_wire::thread_starter::ThreadStarter;

use super::limits::{DriverLimits, LOANS_MAX};
use super::network::{LoanEvent, estimated_bytes};
use super::port::DeviceRegistry;
use super::relay::{RelayKind, RelayThreads};
use super::serve::DeviceLoop;
use crate::host::{ConnId, is_short_io};

/// The network threads of one device. They start when they are first needed, and end with the device.
pub(super) struct NetworkThreads {
    relays: RelayThreads,
    devices: Arc<DeviceRegistry>,
    /// The number of threads that the device may use, as of the last sweep.
    threads_max: usize,
    starter: ThreadStarter,
    /// The depth of the queue of each connection that the device's own thread serves, or has lent.
    depths: BTreeMap<ConnId, QueueDepth>,
    /// The connections that are to be lent as soon as their current receive has completed.
    due: Vec<ConnId>,
}

impl NetworkThreads {
    pub(super) fn new(devices: Arc<DeviceRegistry>, identity: Identity, limits: DriverLimits) -> NetworkThreads {
        NetworkThreads {
            relays: RelayThreads::new(RelayKind::Network, identity, limits),
            devices,
            threads_max: 0,
            starter: ThreadStarter::default(),
            depths: BTreeMap::new(),
            due: Vec::new(),
        }
    }

    /// Starts a thread for each of `connections`, up to the limit. After a failure it pauses before it tries again.
    fn start_for(&mut self, now: Time, connections: usize) {
        let problem = "can't start a network thread, so deep queues are slower";
        let start = || {
            self.relays
                .start_up_to(&self.devices, connections.min(self.threads_max))
        };
        self.starter.attempt(now, problem, start);
    }
}

impl Drop for NetworkThreads {
    fn drop(&mut self) {
        self.relays.request_stop();
    }
}

impl DeviceLoop {
    /// Counts `message`, which has just arrived on the socket `conn`, for the depth of that connection's queue.
    #[inline]
    pub(super) fn record_depth(&mut self, conn: ConnId, message: &Message) {
        if self.network_threads.threads_max > 0 && is_short_io(message) {
            let depth = self.host.short_io_in_flight(self.session_of(conn)) + 1;
            let new = || QueueDepth::new(self.limits.network_threads, self.now);
            self.network_threads
                .depths
                .entry(conn)
                .or_insert_with(new)
                .record(depth);
        }
    }

    /// Chooses the connections to lend, and recalls those whose queues have become shallow (rule NW2).
    pub(super) fn sweep_network_threads(&mut self) {
        let (threads, network) = (&mut self.network_threads, &mut self.network);
        threads.threads_max = self
            .limits
            .network_threads
            .threads_for_each_of(threads.devices.configured());
        threads.depths.retain(|conn, _| network.connections.contains_key(conn));
        threads.due.clear();
        for (conn, depth) in &mut threads.depths {
            match depth.end_interval(self.now) {
                Some(true) if network.is_lendable(*conn) && !network.is_lent(*conn) => threads.due.push(*conn),
                Some(false) => network.recall(*conn, &mut self.batch),
                Some(true) | None => {}
            }
        }
        let lent = network.lent_connections();
        threads.due.truncate(LOANS_MAX - lent);
        if !threads.due.is_empty() {
            threads.start_for(self.now, lent + threads.due.len());
        }
        self.metrics.network_thread_connections.set(lent as f64);
    }

    /// Passes this iteration's responses to the network threads, and lends the connections that are due. Call it before
    /// the next receives are submitted.
    #[inline]
    pub(super) fn serve_network_threads(&mut self) {
        let is_stopping = self.stop_deadline.is_some();
        self.network.serve_loans(&mut self.batch, is_stopping);
        let NetworkThreads { relays, due, .. } = &mut self.network_threads;
        due.retain(|conn| {
            let is_ready = !is_stopping && self.network.is_ready_for_loan(*conn);
            let Some(relay) = is_ready.then(|| relays.least_used()).flatten() else {
                return true;
            };
            if let Err(error) = self.network.lend(*conn, relay, self.mail.mailbox.clone()) {
                tracing::debug!(device = %self.device, %conn, %error, "can't lend a connection to a network thread");
            }
            false
        });
    }

    /// Returns the socket that carries the short responses of `session`, if a network thread has it.
    #[inline]
    pub(super) fn lent_socket_of(&self, session: ConnId) -> Option<ConnId> {
        if self.network.lent_connections() == 0 {
            return None;
        }
        let socket = match self.channels.get(&session) {
            Some(channel) => channel.dedication.response_socket()?,
            None => session,
        };
        self.network.is_lent(socket).then_some(socket)
    }

    /// Enqueues a response of `session` on its lent `socket`. Returns whether that has just become congested.
    pub(super) fn send_on_lent_socket(&mut self, session: ConnId, socket: ConnId, response: Envelope) -> bool {
        let bytes = estimated_bytes(&response);
        if let Some(channel) = self.channels.get_mut(&session) {
            channel.dedication.record_response(bytes);
        }
        self.network.enqueue_lent(socket, response, bytes)
    }

    pub(super) fn handle_loan_event(&mut self, conn: ConnId, event: LoanEvent) {
        match event {
            LoanEvent::Frames(mut frames, bytes) => {
                for frame in frames.drain(..) {
                    if self.network.accepts_lent_frame(conn) {
                        self.handle_socket_frame(conn, frame.channel, frame.cost, frame.envelope, frame.is_verified);
                    }
                }
                self.network.record_delivery(conn, frames, bytes);
            }
            LoanEvent::BadFrame(error) => {
                if self.network.accepts_lent_frame(conn) {
                    self.handle_bad_frame(conn, error);
                }
            }
            LoanEvent::Stopped => self.network.recall(conn, &mut self.batch),
            LoanEvent::Returned(transport) => self.network.take_back(conn, *transport),
            LoanEvent::Lost => self.network.handle_lost_loan(conn),
        }
    }
}
