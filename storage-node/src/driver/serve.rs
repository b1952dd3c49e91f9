//! The event loop of a device thread. Each iteration feeds I/O completions to the `DeviceHost`, executes its actions,
//! and submits all new I/O at once.

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::load::RunQueue;
use cairn_proto::card::DeviceCard;
use cairn_proto::codec::DecodeError;
use cairn_proto::frame::{ChannelId, FrameError};
use cairn_proto::ids::DeviceId;
use cairn_proto::message::{Envelope, FailureKind, Message};
use cairn_proto::time::Time;
use cairn_trust::Identity;
use cairn_wire::busy_poll::BusyPoll;
use cairn_wire::clock;

use super::budget::Budget;
use super::channels::Channel;
use super::connection::Trust;
use super::control::{Control, ControlQueue};
use super::engine::{Completion, Engine};
use super::limits::{DRAIN_TIMEOUT, DriverLimits, LINGER, LOGGED_ANSWERS_MAX, LOGGED_REFUSALS_MAX, SWEEP_INTERVAL};
use super::log_quota::LogQuota;
use super::mailbox::{Batch, Receiver, ToDevice, ToRelay};
use super::meters::Meters;
use super::network::{Heard, Network};
use super::open::engine_error;
use super::thread::DriverError;
use super::trial::{TRIAL, Trial};
use crate::host::{CloseReason, ConnId, DeviceHost, HostAction, HostEvent, HostStatus, PeerId, ReplicaStore};

/// Maximum time for which the event loop sleeps, used when no timer is pending.
const IDLE: Duration = Duration::from_secs(10);

/// The event loop of one open device. It connects the `DeviceHost`, which does no I/O itself, to the disk and the
/// network.
///
/// The loop owns the I/O engine, the device file and the host. It also owns the connections that it serves directly
/// (`network`), and the channels that relay threads forward to it (`channels`).
///
/// Inputs are I/O completions, `Control` messages from the node's control thread, `ToDevice` messages from the port and
/// the relays, and timers. Outputs are disk operations, frames to clients and other devices, and `ToRelay` messages.
///
/// Each iteration of `run` does the following:
/// 1. Drains the engine's completions, and passes disk results and parsed frames to the host.
/// 2. Handles control messages and messages from relays.
/// 3. Runs expired timers, and a few TLS handshake steps.
/// 4. Preallocates file space if the store needs it.
/// 5. Executes the host's actions (`act`), and starts socket sends and receives.
/// 6. Submits the queued operations, and waits for a completion or the next timer.
///
/// For example, a write arrives as a receive completion, is parsed into a frame, and goes to the host. The host emits
/// disk operations, which are shared by all writes of that iteration. In a later iteration their completions reach the
/// host, which emits the `Durable` response for the loop to send.
///
/// On a stop request the loop stops reading new requests, gives those in flight up to `DRAIN_TIMEOUT` to complete,
/// closes the connections, and lets the store write a checkpoint.
pub(super) struct Serving {
    pub(super) engine: Engine,
    pub(super) file: Arc<OwnedFd>,
    pub(super) host: DeviceHost,
    pub(super) device: DeviceId,
    /// Connections that this thread serves directly, without a relay.
    pub(super) network: Network,
    pub(super) channels: BTreeMap<ConnId, Channel>,
    /// Total bytes of responses on all channels that the relays have not yet reported as taken.
    pub(super) unsent: usize,
    pub(super) mail: Receiver<ToDevice>,
    pub(super) batch: Batch<ToRelay>,
    event: Rc<OwnedFd>,
    pub(super) control: Arc<ControlQueue>,
    pub(super) limits: DriverLimits,
    pub(super) meters: Meters,
    busy_poll: BusyPoll,
    run_queue: RunQueue,
    logged_refusals: LogQuota,
    logged_answers: LogQuota,
    /// Connection attempts to other devices that are in progress, each with the card of its target device.
    pub(super) reaching: BTreeMap<PeerId, Arc<DeviceCard>>,
    /// Number of running helper threads that connect to other devices, including those whose attempt was cancelled.
    pub(super) reach_threads: usize,
    next_sweep: Time,
    pub(super) opened: Time,
    /// State of the periodic test of whether a failed device's disk accepts writes again.
    pub(super) trial: Trial,
    /// Deadline for exiting, set once the thread has been asked to stop.
    pub(super) end_by: Option<Time>,
    has_told_stopping: bool,
    pub(super) now: Time,
}

impl Serving {
    pub(super) fn new(
        engine: Engine,
        file: Arc<OwnedFd>,
        host: DeviceHost,
        device: DeviceId,
        (mail, identity): (Receiver<ToDevice>, Identity),
        limits: DriverLimits,
        control: Arc<ControlQueue>,
    ) -> Result<Serving, DriverError> {
        let prepare = |error| DriverError::Io {
            doing: "preparing to accept connections",
            error,
        };
        let now = clock::now();
        Ok(Serving {
            engine,
            file,
            host,
            device,
            network: Network::new(
                device.uuid.to_string(),
                identity,
                limits,
                Budget::new(limits.receive_bytes),
            ),
            channels: BTreeMap::new(),
            unsent: 0,
            mail,
            batch: Batch::default(),
            event: Rc::new(control.event().map_err(prepare)?),
            control,
            limits,
            meters: Meters::new(device.uuid),
            busy_poll: BusyPoll::up_to(limits.busy_poll),
            run_queue: RunQueue::default(),
            reaching: BTreeMap::new(),
            reach_threads: 0,
            logged_refusals: LogQuota::default(),
            logged_answers: LogQuota::default(),
            next_sweep: now,
            opened: now,
            trial: Trial::default(),
            end_by: None,
            has_told_stopping: false,
            now,
        })
    }

    /// Runs the event loop until the thread is asked to stop, or until the device has failed and is ready to be
    /// reopened.
    pub(super) fn run(mut self) -> Result<(), DriverError> {
        let pulse = cairn_wire::pulse::Pulse::of_device();
        self.engine.wait_for(&self.event);
        loop {
            pulse.beat();
            self.now = clock::now();
            self.network.now = self.now;
            while let Some(completion) = self.engine.completion() {
                self.completed(completion);
            }
            self.hear_network();
            self.hear_control();
            self.hear_mail();
            self.keep_time();
            self.network.shake_hands();
            self.hear_network();
            self.take_room();
            self.act();
            // Loop here, because no other event would resume the work that is waiting for file space.
            while self.take_room() {
                self.act();
            }
            // Sending responses may have freed memory that received frames are waiting for.
            self.hear_network();
            self.act();
            self.serve_dirty();
            if self.is_over() {
                break;
            }
            let began = clock::now();
            let most = self.time_to_wait(began);
            self.engine
                .wait(&mut self.busy_poll, began, most, self.host.requests())
                .map_err(engine_error)?;
        }
        self.settle();
        tracing::info!(device = %self.device, "stopped");
        self.host
            .store()
            .failed()
            .map_or(Ok(()), |error| Err(DriverError::Failed(error)))
    }

    /// Waits briefly for the remaining background disk operations (a checkpoint, zeroing ahead) to complete.
    /// Correctness does not depend on them.
    fn settle(&mut self) {
        self.control.stop();
        let end = self.now + LINGER;
        while self.engine.in_flight() > 0 && clock::now() < end {
            if self.engine.submit_and_wait(LINGER).is_err() {
                return;
            }
            while self.engine.completion().is_some() {}
        }
    }

    fn completed(&mut self, completion: Completion) {
        match completion {
            Completion::Disk(done) if done.token == TRIAL => self.tried(done),
            Completion::Disk(done) => self.host.handle(self.now, HostEvent::Disk(done)),
            Completion::Received(conn, target, result) => self.network.received(conn, target, result),
            Completion::Sent(conn, result) => self.network.sent(conn, result),
            Completion::Woken => self.engine.wait_for(&self.event),
        }
    }

    /// Passes all pending frames and events of the directly served connections to the `DeviceHost`.
    fn hear_network(&mut self) {
        while let Some(heard) = self.network.poll() {
            match heard {
                Heard::Frame {
                    conn,
                    channel: ChannelId::FIRST,
                    envelope,
                    ..
                } => self.frame(conn, envelope),
                Heard::Frame { conn, .. } => {
                    let error = DecodeError::Invalid("channel: this connection is not shared");
                    self.bad_frame(conn, FrameError::Header(error));
                }
                Heard::Event(HostEvent::BadFrame { conn, error }) => self.bad_frame(conn, error),
                Heard::Event(HostEvent::PeerFrame { peer, envelope }) => self.peer_frame(peer, envelope),
                Heard::Event(event) => self.host.handle(self.now, event),
                Heard::Eased(conn) => self.host.set_congested(conn, false),
                Heard::Room(conn) => self.take_frames(conn),
            }
        }
    }

    pub(super) fn frame(&mut self, conn: ConnId, envelope: Envelope) {
        let is_hello = matches!(envelope.message, Message::Hello(_));
        self.meters.received(&envelope);
        self.host.handle(self.now, HostEvent::Frame { conn, envelope });
        if is_hello {
            // Act at once: which frames may follow depends on whether the hello is accepted.
            self.act();
        }
    }

    fn bad_frame(&mut self, conn: ConnId, error: FrameError) {
        self.host.handle(self.now, HostEvent::BadFrame { conn, error });
        // Close the connection before parsing continues: nothing after a bad frame can be trusted.
        self.act();
    }

    /// Returns a description of the peer of a connection or channel, for logs.
    pub(super) fn address(&self, conn: ConnId) -> &str {
        self.channels
            .get(&conn)
            .map_or_else(|| self.network.address(conn), |channel| &channel.address)
    }

    fn serve_dirty(&mut self) {
        self.batch.flush();
        self.network.serve_dirty(&mut self.engine, self.end_by.is_some());
    }

    fn hear_control(&mut self) {
        while let Some(message) = self.control.pop() {
            match message {
                Control::Incarnation(card) => self.host.handle(self.now, HostEvent::Incarnation(card)),
                Control::Found(incarnation, reply) => drop(reply.send(self.host.found(incarnation))),
                // Ignore the drop: a client has meanwhile reported a metadata recovery, which may need these replicas
                // (rule 60).
                Control::Drop(incarnation, _) if incarnation != self.host.incarnation() => {}
                Control::Drop(_, replicas) => self.host.handle(self.now, HostEvent::Drop { replicas }),
                Control::Reached(peer, result) => self.reached(peer, result),
                Control::Background(config) => self.host.handle(self.now, HostEvent::Background(config)),
                Control::Memory(share) => self.host.set_memory(self.now, share),
                Control::Level(level) => self.host.raise_level(self.now, level),
                Control::Server(words) => self.host.note_server(words),
                Control::Policy(policy) => self.host.set_policy(policy),
                Control::KeepRevoked(list) => {
                    self.host.handle(self.now, HostEvent::KeepRevoked(list));
                    let pages = self.host.revoked_pages();
                    let keys: usize = pages.iter().map(|page| cairn_proto::revoked::key_count(page)).sum();
                    self.meters.revoked_keys.set(keys as f64);
                }
                Control::Scrub => self.host.handle(self.now, HostEvent::Scrub),
                // Send errors are ignored, because the requester may have stopped waiting.
                Control::Status(reply) => drop(reply.send(self.status())),
                Control::Inventory(reply) => drop(reply.send(self.host.inventory())),
                Control::Revoked(reply) => drop(reply.send(self.host.revoked_pages())),
                Control::Marks(questions, reply) => drop(reply.send(self.host.marks(self.now, &questions))),
                Control::Load(reply) => {
                    let mut sample = self.host.take_load(self.now);
                    sample.cpu = Some(self.run_queue.take(Duration::from_millis(sample.span_ms.into())));
                    drop(reply.send(sample));
                }
                Control::Usage(reply) => drop(reply.send(self.host.usage())),
                #[cfg(test)]
                Control::Panic => panic!("a test wants it"),
                #[cfg(test)]
                Control::Hang(until) => until.iter().for_each(drop),
            }
        }
        if self.control.is_stopping() && self.end_by.is_none() {
            tracing::info!(device = %self.device, connections = self.network.connections.len(), "stopping");
            self.end_by = Some(self.now + DRAIN_TIMEOUT);
        }
    }

    /// Returns the device's status. The device also counts as failed if a disk operation has been outstanding for
    /// `disk_timeout`, since a hung disk reports no error.
    fn status(&self) -> HostStatus {
        let mut status = self.host.status();
        let timeout = self.limits.disk_timeout;
        let owes = self.engine.oldest_disk_operation();
        if owes.is_some_and(|since| self.now.saturating_since(since) >= timeout) {
            let words = || format!("the disk has not answered for more than {} s", timeout.as_secs());
            status.failed.get_or_insert_with(words);
        }
        status
    }

    fn keep_time(&mut self) {
        if self.host.poll_timeout().is_some_and(|at| at <= self.now) {
            self.host.handle_timeout(self.now);
        }
        if self.next_sweep > self.now {
            return;
        }
        self.next_sweep = self.now + SWEEP_INTERVAL;
        self.try_disk();
        self.network
            .auth
            .tell_roots(|roots| self.host.handle(self.now, HostEvent::Roots(roots)));
        self.network.sweep();
        self.sweep_channels();
        if let Some(revoked) = self.network.auth.newly_revoked() {
            self.host.handle(self.now, HostEvent::Revoked(revoked));
        }
        self.meters.status(&self.status(), &self.network.budget);
        self.meters.store(&self.host.counters());
        self.meters.system_calls(self.engine.system_calls(), self.network.sends);
    }

    /// Executes all pending actions of the `DeviceHost`.
    fn act(&mut self) {
        while let Some(action) = self.host.poll_action() {
            match action {
                HostAction::Disk(op) => self.engine.disk(self.now, &self.file, op),
                HostAction::Send { conn, envelope } => self.send(conn, envelope),
                HostAction::Close { conn, reason } => self.close(conn, &reason),
                HostAction::Reach { peer, card } => self.reach(peer, card),
                HostAction::SendPeer { peer, envelope } => self.send_peer(peer, &envelope),
                HostAction::ClosePeer { peer } => self.close_peer(peer),
            }
        }
    }

    fn may_log(&mut self, conn: ConnId) -> bool {
        let address = self.address(conn).to_string();
        self.logged_answers.allows(self.now, &address, LOGGED_ANSWERS_MAX)
    }

    fn send(&mut self, conn: ConnId, envelope: Envelope) {
        self.meters.sent(&envelope);
        match &envelope.message {
            Message::Durable(done) => self.busy_poll.wrote(self.now, done.device_time()),
            Message::Hello(_) => {
                self.network.trust(conn, Trust::Greeted);
                let peer = self.host.peer(conn);
                if self.may_log(conn) {
                    tracing::info!(device = %self.device, %conn, address = self.address(conn), ?peer, "peer");
                }
            }
            Message::Sealed(sealed) => {
                self.network.trust(conn, Trust::Holder);
                let volume = sealed.holder.volume;
                let generation = sealed.holder.generation;
                if self.may_log(conn) {
                    tracing::info!(device = %self.device, %conn, %volume, %generation, "sealed");
                }
            }
            Message::Failed(failed) if matches!(failed.kind, FailureKind::Unauthorized | FailureKind::Invalid) => {
                let address = self.address(conn).to_string();
                if self.logged_refusals.allows(self.now, &address, LOGGED_REFUSALS_MAX) {
                    tracing::warn!(device = %self.device, %conn, address, "refused: {failed}");
                }
            }
            Message::Failed(failed) => tracing::debug!(device = %self.device, %conn, "refused: {failed}"),
            _ => {}
        }
        if envelope.flags.trace && self.may_log(conn) {
            let message = envelope.message.name();
            let trace = envelope.trace_id;
            tracing::info!(device = %self.device, %conn, message, trace = format_args!("{trace:016x}"), "answered");
        }
        let congests = self.send_on_channel(conn, &envelope);
        if congests.unwrap_or_else(|| self.network.enqueue(conn, envelope.encode())) {
            self.host.set_congested(conn, true);
        }
    }

    fn close(&mut self, conn: ConnId, reason: &CloseReason) {
        tracing::info!(device = %self.device, %conn, address = self.address(conn), "closing the connection: {reason}");
        self.network.count_closed(match reason {
            CloseReason::BadFrame(_) => "bad-frame",
            CloseReason::Refused(_) => "refused",
            CloseReason::NoHello(_) => "no-hello",
            CloseReason::Idle(_) => "idle",
            CloseReason::Unexpected(_) => "unexpected",
            CloseReason::Revoked(_) | CloseReason::RootReplaced => "revoked",
            CloseReason::Flood => "flood",
            CloseReason::TooMany(_) => "too-many",
            CloseReason::Displaced => "displaced",
        });
        self.network.close(conn);
        self.close_channel(conn);
    }

    /// Advances a requested shutdown, and returns whether the thread may exit. First the requests in flight complete
    /// and their responses are sent; then the connections are closed and a checkpoint is written.
    fn is_over(&mut self) -> bool {
        let Some(end_by) = self.end_by else {
            return false;
        };
        if end_by <= self.now {
            tracing::warn!(device = %self.device, "stopping with requests in flight");
            return true;
        }
        let is_idle = self.host.status().requests == 0;
        // A failed device also stops through this path, but sends no shutdown notice, because it will be reopened.
        if is_idle && self.host.store().failed().is_none() && !std::mem::replace(&mut self.has_told_stopping, true) {
            self.host.tell_stopping();
            self.act();
            self.serve_dirty();
        }
        let busy = !is_idle || self.network.connections.values().any(|c| c.outgoing.bytes() > 0);
        if busy {
            return false;
        }
        for conn in self.network.open() {
            self.network.broken(conn);
        }
        while let Some(&conn) = self.channels.keys().next() {
            self.break_channel(conn);
        }
        self.hear_network();
        let is_kept = self.host.prepare_to_close(self.now);
        self.act();
        self.serve_dirty();
        is_kept && self.network.connections.is_empty()
    }

    fn time_to_wait(&self, now: Time) -> Duration {
        let has_peers = !self.network.connections.is_empty() || !self.channels.is_empty();
        let sweep = (has_peers || self.end_by.is_some()).then_some(self.next_sweep);
        let wake = [self.host.poll_timeout(), sweep, self.end_by]
            .into_iter()
            .flatten()
            .min();
        match wake {
            _ if self.network.has_work() => Duration::ZERO,
            Some(at) => at.saturating_since(now).min(IDLE),
            None => IDLE,
        }
    }
}
