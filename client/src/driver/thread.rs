//! The driver's thread: one loop over sockets, commands, deadlines and the core.

mod ending;
mod opening;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use cairn_proto::ids::DeviceId;
use cairn_proto::time::Time;
use cairn_wire::busy_poll::BusyPoll;
use cairn_wire::clock;
use cairn_wire::fan_out::FanOut;
use mio::{Events, Poll, Token};
use slab::Slab;
use tokio::sync::oneshot;

use super::Core;
use super::access::Access;
use super::devices::Device;
use super::guests::waiting::Waiting;
use super::guests::{Guest, Strangers};
use super::host::Host;
use super::keyring::Keyring;
use super::limits::{DEADLINE_CHECK, EVENTS_MAX, REPAIRING_MAX, ROUNDS_MAX, WATCHED_PER_CHECK};
use super::listen::Listener;
use super::mailbox::{Command, OpenReply, RepairEnded, Waiter};
use super::meta::{Asked, Job, OpenError};
use super::metrics::{Kind, Metrics};
use super::peers::Peers;
use super::sessions::Program;
use super::snapshots::Reading;
use super::socket::Calls;
use super::vhost::{
    Vhost, {self},
};
use super::volumes::{User, Volumes};
use crate::core::api::{Action, ConnId, Event, MetaAnswer, MetaError, Notice, VolumeDescription, VolumeHandle};
use crate::fencing::api::{GuestEvent, SessionId};
use crate::keys::Keks;
use crate::nbd::RequestToken;
use crate::volume::api::{OpId, VolumeError, VolumeOp, VolumeReply};
use crate::volume::crypt::Encryption;

/// The token of the mailbox's waker; sockets come after it.
pub(super) const WAKER: Token = Token(0);
/// A token has the key of its source below this bit, and above it which of its rings was kicked.
const RING_SHIFT: u32 = 24;

/// What is served, and how.
#[derive(Clone, Debug, Default)]
pub(crate) struct Settings {
    /// It is a command, which has no guest.
    pub(crate) is_command: bool,
    /// The volumes that are served; all if there is no list.
    pub(crate) only: Option<BTreeSet<String>>,
    /// Who may open them.
    pub(crate) access: Access,
    /// What a client gets that names none.
    pub(crate) default_export: Option<String>,
    /// The directory of the vhost-user sockets.
    pub(crate) vhost_dir: Option<PathBuf>,
    /// Whether writes are refused.
    pub(crate) read_only: bool,
    /// The size of the cache for origins, if it is not the default.
    pub(crate) snapshot_cache: Option<cairn_proto::units::ByteSize>,
    /// Opens encrypted volumes.
    pub(crate) keys: Keks,
    /// Who uses the library.
    pub(crate) program: Program,
    /// Of a repair worker: the node that it runs on; else 0.
    pub(crate) node_id: u64,
    /// How many threads serve the volumes; one if this is zero. Only an export may have more.
    pub(crate) threads: usize,
    /// How long the thread looks for work before it sleeps, at the most; zero to sleep at once.
    pub(crate) busy_poll: Duration,
}

/// How the thread ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ended {
    /// Operations that were given up.
    pub unfinished: usize,
    /// Volumes whose attachment could not be released in time.
    pub unreleased: usize,
}

pub(super) enum Source {
    Listener(Listener),
    Guest(Box<Guest>),
    VhostSocket(Box<vhost::Socket>),
    Vhost(Box<vhost::Connection>),
    Device(Box<Device>),
}

/// Who waits for an operation.
pub(super) enum Origin {
    Guest {
        key: usize,
        serial: u64,
        token: RequestToken,
    },
    Vhost {
        key: usize,
        serial: u64,
        /// `None` for the export's own first read.
        token: Option<crate::vhost::Token>,
    },
    Library(Waiter),
}

/// A volume that is only repaired, and who waits for the end of that.
struct Repairing {
    name: String,
    ended: RepairEnded,
    reply: oneshot::Sender<RepairEnded>,
}

struct Pending {
    origin: Origin,
    kind: Kind,
    bytes: u64,
    since: Time,
}

/// Who waits for an answer of meta that is not the core's.
pub(super) enum Asker {
    Guest { key: usize, serial: u64, name: String },
    Vhost { key: usize, serial: u64 },
    Library { name: String, reply: OpenReply },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    Running,
    /// Nothing new is taken; what is in flight may end until then.
    Draining(Time),
    /// Attachments are released until then.
    Releasing(Time),
}

pub(super) struct Driver<C> {
    pub(super) core: C,
    pub(super) poll: Poll,
    pub(super) now: Time,
    pub(super) settings: Settings,
    pub(super) sources: Slab<Option<Source>>,
    pub(super) by_conn: BTreeMap<ConnId, usize>,
    /// Sockets that are to be served again.
    pub(super) ready: VecDeque<usize>,
    /// Guests' connections with results to be written, or that may go on.
    pub(super) resumed: BTreeSet<usize>,
    /// Guests' connections that wait for others to hold less.
    pub(super) starved: BTreeSet<usize>,
    /// Guests' connections whose volume has no room for more; the next reply may make some.
    pub(super) crowded: BTreeSet<usize>,
    /// Listeners that could not accept, to be tried again after a while.
    pub(super) stalled: BTreeSet<usize>,
    /// Device connections with frames to be written.
    pub(super) unsent: BTreeSet<usize>,
    /// Sends to several of them at once; `None` where the kernel does not.
    pub(super) fan_out: Option<FanOut>,
    pub(super) volumes: Volumes,
    /// Volumes that are only repaired.
    repairing: BTreeMap<VolumeHandle, Repairing>,
    pub(super) asks: Slab<Asker>,
    pub(super) phase: Phase,
    pub(super) metrics: Metrics,
    pub(super) calls: Calls,
    pub(super) busy_poll: BusyPoll,
    /// Bytes that all guests hold.
    pub(super) guest_bytes: u64,
    pub(super) guests: usize,
    pub(super) strangers: Strangers,
    pub(super) waiting: Waiting,
    pub(super) vhost: Vhost,
    pub(super) reading: Reading,
    pub(super) peers: Peers,
    asked: Asked,
    pending: Slab<Pending>,
    unfinished: usize,
    /// When deadlines are looked at next.
    pub(super) next_check: Time,
    /// Devices whose connection was lost lately, and when.
    pub(super) lost: BTreeMap<DeviceId, Time>,
    pub(super) keyring: Keyring,
    pub(super) host: Host,
    /// Claims in flight. An orderly end waits for them, because they may be goodbyes.
    pub(super) claims: usize,
}

impl<C: Core> Driver<C> {
    pub(super) fn new(
        core: C,
        identity: cairn_trust::Identity,
        poll: Poll,
        peers: Peers,
        asked: Asked,
        settings: Settings,
        host: Host,
    ) -> Driver<C> {
        let busy_poll = settings.busy_poll;
        Driver {
            core,
            poll,
            now: clock::now(),
            settings,
            sources: Slab::new(),
            by_conn: BTreeMap::new(),
            ready: VecDeque::new(),
            resumed: BTreeSet::new(),
            starved: BTreeSet::new(),
            crowded: BTreeSet::new(),
            stalled: BTreeSet::new(),
            unsent: BTreeSet::new(),
            fan_out: FanOut::new()
                .inspect_err(|error| tracing::info!(%error, "no io_uring: sending to one device after the other"))
                .ok(),
            volumes: Volumes::new(peers.directory.clone()),
            repairing: BTreeMap::new(),
            asks: Slab::new(),
            phase: Phase::Running,
            metrics: Metrics::new(peers.own),
            calls: Calls::default(),
            busy_poll: BusyPoll::up_to(busy_poll),
            guest_bytes: 0,
            guests: 0,
            waiting: Waiting::default(),
            vhost: Vhost::default(),
            reading: Reading::default(),
            strangers: Strangers::default(),
            asked,
            pending: Slab::new(),
            unfinished: 0,
            next_check: Time::ZERO,
            lost: BTreeMap::new(),
            keyring: Keyring::new(identity),
            host,
            claims: 0,
            peers,
        }
    }

    /// Makes this the thread that accepts all connections.
    pub(super) fn listen(&mut self, listeners: Vec<Listener>) -> io::Result<()> {
        for mut listener in listeners {
            let entry = self.sources.vacant_entry();
            listener.register(self.poll.registry(), token_of(entry.key()))?;
            entry.insert(Some(Source::Listener(listener)));
        }
        self.serve_left_sockets()
    }

    /// Runs until it was told to end and has.
    pub(super) fn run(mut self) -> io::Result<Ended> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        loop {
            let turn_began = std::mem::replace(&mut self.now, clock::now());
            self.metrics.busy += self.now.saturating_since(turn_began);
            self.wait(&mut events)?;
            self.now = clock::now();
            for event in &events {
                self.note(event);
            }
            for command in self.peers.own_mailbox().take() {
                self.obey(command);
            }
            if self.core.poll_timeout().is_some_and(|at| at <= self.now) {
                self.core.handle_timeout(self.now);
            }
            if self.next_check <= self.now {
                self.next_check = self.now + DEADLINE_CHECK;
                self.check_deadlines();
            }
            self.strangers.next_turn();
            for _ in 0..self.ready.len() {
                let Some(key) = self.ready.pop_front() else { break };
                self.serve(key);
            }
            self.settle();
            if let Some(ended) = self.ended() {
                return Ok(ended);
            }
        }
    }

    /// Waits until there is something to do: awake while that has been worth it lately, then asleep.
    fn wait(&mut self, events: &mut Events) -> io::Result<()> {
        self.poll_rings();
        let sleep = self.sleep();
        if sleep.is_zero() {
            return self.look(events, sleep);
        }
        events.clear();
        let (began, mut busy_poll) = (self.now, self.busy_poll);
        let window = busy_poll.window(began, self.pending.len());
        busy_poll.look(began, window, || {
            if self.poll_rings() {
                return Ok(true);
            }
            self.look(events, Duration::ZERO)?;
            Ok(!events.is_empty())
        })?;
        if events.is_empty() && self.ready.is_empty() && !self.rest_rings() {
            self.look(events, sleep)?;
        }
        busy_poll.waited(clock::now().saturating_since(began));
        self.busy_poll = busy_poll;
        Ok(())
    }

    /// Asks the kernel what has happened, and sleeps for at most so long if nothing has.
    fn look(&mut self, events: &mut Events, sleep: Duration) -> io::Result<()> {
        self.calls.epoll_wait += 1;
        match self.poll.poll(events, Some(sleep)) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
            _ => Ok(()),
        }
    }

    fn sleep(&self) -> Duration {
        if !self.ready.is_empty() {
            return Duration::ZERO;
        }
        let core = self
            .core
            .poll_timeout()
            .map_or(DEADLINE_CHECK, |at| at.saturating_since(self.now));
        // Rounded up to what the kernel can tell apart, so that no turn is made in vain just before the time.
        let millis = core.as_nanos().div_ceil(1_000_000) as u64;
        let check = self.next_check.saturating_since(self.now).max(Duration::from_millis(1));
        Duration::from_millis(millis).min(check)
    }

    fn note(&mut self, event: &mio::event::Event) {
        if event.token() == WAKER {
            return;
        }
        let (key, kicked) = (
            event.token().0 % (1 << RING_SHIFT) - 1,
            (event.token().0 >> RING_SHIFT).checked_sub(1),
        );
        let Some(Some(source)) = self.sources.get_mut(key) else {
            return;
        };
        let readiness = match source {
            Source::Guest(guest) => &mut guest.readiness,
            Source::Device(device) => &mut device.readiness,
            Source::Vhost(connection) => {
                kicked.into_iter().for_each(|ring| connection.kicked(ring));
                &mut connection.readiness
            }
            Source::Listener(_) | Source::VhostSocket(_) => {
                if !self.ready.contains(&key) {
                    self.ready.push_back(key);
                }
                return;
            }
        };
        if kicked.is_none() {
            readiness.note(event);
        }
        if !std::mem::replace(&mut readiness.queued, true) {
            self.ready.push_back(key);
        }
    }

    /// Serves one socket for a bounded number of rounds.
    fn serve(&mut self, key: usize) {
        let Some(source) = self.sources.get_mut(key) else {
            return;
        };
        match source.take() {
            None => {}
            Some(Source::Listener(listener)) => self.accept(key, listener),
            Some(Source::Guest(mut guest)) => {
                guest.readiness.queued = false;
                self.with_guest(key, guest, true);
            }
            Some(socket @ Source::VhostSocket(_)) => {
                self.sources[key] = Some(socket);
                self.accept_vhost(key);
            }
            Some(Source::Vhost(mut connection)) => {
                connection.readiness.queued = false;
                self.with_vhost(key, connection, true);
            }
            Some(Source::Device(mut device)) => {
                device.readiness.queued = false;
                self.with_device(key, device);
            }
        }
    }

    fn take(&mut self, key: usize) -> Option<Source> {
        self.sources.get_mut(key)?.take()
    }

    fn accept(&mut self, key: usize, listener: Listener) {
        if self.keeps_queued(listener.place()) {
            self.stalled.insert(key);
            self.sources[key] = Some(Source::Listener(listener));
            return;
        }
        let mut more = true;
        for _ in 0..ROUNDS_MAX {
            match listener.accept() {
                Ok(Some(stream)) => self.add_guest(stream),
                Ok(None) => {
                    more = false;
                    break;
                }
                Err(error) => {
                    // Out of descriptors, most likely: those that wait are accepted when others have gone.
                    tracing::warn!(%error, listen = %listener.place(), "can't accept an NBD connection");
                    self.stalled.insert(key);
                    more = false;
                    break;
                }
            }
        }
        self.sources[key] = Some(Source::Listener(listener));
        if more {
            self.ready.push_back(key);
        }
    }

    /// Does what the core wants, gives results to those who wait, and writes, until nothing is left to do.
    fn settle(&mut self) {
        loop {
            while let Some(action) = self.core.poll_action() {
                self.act(action);
            }
            if let Some(key) = self.resumed.pop_first() {
                match self.take(key) {
                    Some(Source::Guest(guest)) => self.with_guest(key, guest, false),
                    Some(Source::Vhost(connection)) => self.with_vhost(key, connection, false),
                    Some(other) => self.sources[key] = Some(other),
                    None => {}
                }
                continue;
            }
            if self.unsent.is_empty() {
                return;
            }
            self.flush_devices();
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Connect {
                conn,
                device,
                addresses,
                keys,
                own_key,
                ..
            } => self.connect(conn, device, addresses, keys, own_key),
            Action::Disconnect { conn } => self.disconnect(conn),
            Action::Send { to, envelope } => self.send(&to, &envelope),
            Action::Reply { op, result, .. } => self.reply(op, result),
            Action::Meta(request) => {
                let id = request.request;
                let draft = self.volumes.draft_of(request.volume);
                let wanted = self.volumes.want(&request);
                if let Err(error) = self.ask(Job::Core(request, draft, wanted)) {
                    let result = Err(error);
                    self.core
                        .handle(self.now, Event::Meta(MetaAnswer { request: id, result }));
                }
            }
            // When the channel is full it is told again soon.
            Action::Report(reports) => drop(self.ask(Job::Report(reports))),
            Action::Waits(waits) => drop(self.ask(Job::Waits(waits))),
            // When the channel is full, the leader repeats its task.
            Action::Answer(answer) => drop(self.ask(Job::Answer(answer))),
            Action::Incarnation(card) => {
                let identity = &self.keyring.identity;
                if card.is_valid(identity.roots(), identity.cluster()) {
                    // When the channel is full, another device or meta shows the card again.
                    drop(self.ask(Job::Follow(card)));
                }
            }
            Action::Guest(volume, action) => self.do_for_gate(volume, *action),
            Action::Closed { volume } if self.volumes.is_snapshot(volume) => self.snapshot_closed(volume),
            Action::Closed { volume } => self.volume_closed(volume),
            Action::Notice { volume, notice } => self.notice(volume, &notice),
            Action::DeviceNotice { device, words } => tracing::info!(%device, "{words}"),
        }
    }

    fn notice(&mut self, volume: VolumeHandle, notice: &Notice) {
        self.metrics.notice(notice);
        let mut name = self.volumes.name_of(volume);
        if let Some(repairing) = self.repairing.get_mut(&volume) {
            name = &repairing.name;
            if let Notice::Attached(generation) = notice {
                repairing.ended.granted = Some(*generation);
            }
        }
        tracing::info!(volume = name, "{notice}");
    }

    fn repair(&mut self, description: VolumeDescription, reply: oneshot::Sender<RepairEnded>) {
        if self.phase != Phase::Running || self.repairing.len() >= REPAIRING_MAX {
            let _ = reply.send(RepairEnded { granted: None });
            return;
        }
        let volume = self.volumes.next_handle();
        let repairing = Repairing {
            name: description.name.clone(),
            ended: RepairEnded { granted: None },
            reply,
        };
        self.repairing.insert(volume, repairing);
        self.core.handle(self.now, Event::RepairVolume { volume, description });
    }

    /// Hands a question over to those who may wait for an answer.
    pub(super) fn ask(&mut self, job: Job) -> Result<(), MetaError> {
        self.metrics.meta_questions.increment(1);
        self.asked.put(job)
    }

    fn obey(&mut self, command: Command) {
        match command {
            Command::Described {
                ticket,
                answer: Ok(volume),
            } if matches!(volume.encryption, Encryption::Locked(_)) && self.may_open(ticket, &volume) => {
                self.unlock(ticket, volume);
            }
            Command::Described {
                ticket,
                answer: Err(OpenError::Unreachable(why)),
            } if self.keeps_waiting(ticket, &why) => {}
            Command::Described { ticket, answer } => match self.asks.try_remove(ticket) {
                Some(Asker::Guest { key, serial, name }) => self.guest_described(key, serial, &name, answer),
                Some(Asker::Vhost { key, serial }) => self.vhost_described(key, serial, answer),
                Some(Asker::Library { name, reply }) => self.library_described(&name, answer, reply),
                None => {}
            },
            Command::Catalogue { ticket, answer } => {
                if let Some(Asker::Guest { key, serial, .. }) = self.asks.try_remove(ticket) {
                    self.guest_catalogue(key, serial, answer);
                }
            }
            Command::Meta(answer) => {
                // The answer may name a key that the core does not know yet.
                self.follow_identity();
                self.core.handle(self.now, Event::Meta(answer));
            }
            Command::MetaWithKey(answer, volume, key) => {
                self.volumes.unlock(volume, &key);
                self.core.handle(self.now, Event::Unlocked { volume, key });
                self.obey(Command::Meta(answer));
            }
            Command::Ruled(volume, ruling) => {
                self.claims -= 1;
                self.tell_gate(volume, GuestEvent::Ruled(ruling));
            }
            Command::Resolved { conn, addresses } => self.resolved(conn, addresses),
            Command::AskBases(question) => drop(self.ask(Job::Bases(question))),
            Command::Bases(asker, answer) => self.bases_answered(asker, answer),
            Command::ReadingReported => self.reading_reported(),
            Command::Open { name, reply } => self.open(name, reply),
            Command::Submit {
                user,
                op,
                is_probe,
                waiter,
            } => match self.volumes.handle_of_user(User::Library(user)) {
                Some(volume) if self.phase == Phase::Running => {
                    self.submit(volume, SessionId(user.0), op, is_probe, Origin::Library(waiter))
                }
                _ => waiter.tell(Err(VolumeError::Shutdown)),
            },
            Command::Incarnation(card) => self.core.handle(self.now, Event::Incarnation(card)),
            Command::Advice(advice) => self.core.handle(self.now, Event::Advice(advice)),
            Command::Tasks(tasks, _taken) => tasks
                .into_iter()
                .for_each(|task| self.core.handle(self.now, Event::Task(task))),
            Command::Answered => {}
            Command::Repair { description, reply } => self.repair(description, reply),
            Command::Leave { user, is_closed, reply } => {
                self.program_leaves(user, is_closed);
                self.leave_with_reply(User::Library(user), reply);
            }
            Command::Attach { name, reply } => drop(reply.send(self.attach(&name))),
            Command::Detach { name, reply } => drop(reply.send(self.detach(&name))),
            Command::Guest(guest) => self.receive_guest(guest),
            Command::Vhost(connection) => self.receive_vhost(connection),
            Command::GuestEnded(volume, name) => self.guest_ended(volume, name),
            Command::Shutdown => self.shut_down(),
        }
    }

    pub(super) fn submit_for_guest(
        &mut self,
        volume: VolumeHandle,
        op: VolumeOp,
        is_probe: bool,
        (key, serial): (usize, u64),
        token: RequestToken,
    ) {
        self.submit(
            volume,
            SessionId(serial),
            op,
            is_probe,
            Origin::Guest { key, serial, token },
        );
    }

    pub(super) fn submit(
        &mut self,
        volume: VolumeHandle,
        session: SessionId,
        request: VolumeOp,
        is_probe: bool,
        origin: Origin,
    ) {
        let (kind, bytes) = Kind::of(&request);
        let since = self.now;
        let op = OpId(self.pending.insert(Pending {
            origin,
            kind,
            bytes,
            since,
        }) as u64);
        let event = Event::Request {
            volume,
            session,
            op,
            request,
            is_probe,
        };
        self.core.handle(self.now, event);
    }

    fn reply(&mut self, op: OpId, result: Result<VolumeReply, VolumeError>) {
        self.resumed.append(&mut self.crowded);
        // What was given up at an end in haste has nobody waiting.
        let Some(pending) = self.pending.try_remove(op.0 as usize) else {
            return;
        };
        self.metrics.operations += 1;
        let metrics = self.metrics.kind(pending.kind);
        metrics.seconds.record(self.now.saturating_since(pending.since));
        match &result {
            Ok(_) => metrics.bytes.increment(pending.bytes),
            Err(_) => metrics.errors.increment(1),
        }
        match pending.origin {
            Origin::Library(waiter) => waiter.tell(result),
            Origin::Vhost { key, serial, token } => self.complete_vhost((key, serial), token, result),
            Origin::Guest { key, serial, token } => {
                if let Some(Some(Source::Guest(guest))) = self.sources.get_mut(key)
                    && guest.serial == serial
                {
                    guest.complete(token, result);
                    self.resumed.insert(key);
                }
            }
        }
    }

    /// Makes `user` a user of the volume, which is opened for the first.
    pub(super) fn enter(&mut self, user: User, description: &VolumeDescription) -> Result<(), OpenError> {
        let is_over = |volume| self.core.is_over(volume);
        for event in self.volumes.enter(user, description, is_over)? {
            self.core.handle(self.now, event);
        }
        self.metrics.open_volumes(self.volumes.len());
        self.report_reading();
        Ok(())
    }

    /// The last user's going closes the volume, which releases its attachment.
    pub(super) fn leave(&mut self, user: User) -> Option<usize> {
        let (key, event) = self.volumes.leave(user)?;
        if let Some(event) = event {
            self.core.handle(self.now, event);
        }
        Some(key)
    }

    fn leave_with_reply(&mut self, user: User, reply: oneshot::Sender<()>) {
        match self.leave(user) {
            Some(key) => self.volumes.when_closed(key, reply),
            None => drop(reply.send(())),
        }
    }

    pub(super) fn volume_closed(&mut self, volume: VolumeHandle) {
        if let Some(repairing) = self.repairing.remove(&volume) {
            let _ = repairing.reply.send(repairing.ended);
            return;
        }
        for (user, event) in self.volumes.closed(volume) {
            if let Some(event) = event {
                self.core.handle(self.now, event);
            }
            if let User::Guest(key) = user {
                self.resumed.insert(key);
            }
        }
        self.metrics.open_volumes(self.volumes.len());
    }

    fn check_deadlines(&mut self) {
        self.follow_identity();
        self.look_at_processes(WATCHED_PER_CHECK);
        self.ready.extend(std::mem::take(&mut self.stalled));
        let keys: Vec<usize> = self.sources.iter().map(|(key, _)| key).collect();
        for key in keys {
            match &self.sources[key] {
                Some(Source::Guest(guest)) if guest.is_overdue(self.now) => self.resumed.extend([key]),
                Some(Source::Device(device)) if device.is_overdue(self.now) => {
                    if let Some(Source::Device(device)) = self.sources[key].take() {
                        self.try_next_address(key, device);
                    }
                }
                Some(Source::Device(device)) => {
                    let held = device.held_until().unwrap_or(Time::MAX);
                    self.next_check = self.next_check.min(held);
                }
                _ => {}
            }
        }
        self.expel_distrusted_guests();
        self.ask_for_waiting();
        self.check_vhost();
        self.report_reading();
        self.metrics.read_ahead(self.core.take_ahead_bytes());
        self.metrics.written_back(self.core.take_written_back_blocks());
        self.metrics.publish();
        self.metrics.in_flight.set(self.pending.len() as f64);
        self.metrics.guests.set(self.guests as f64);
        self.metrics.load(self.core.device_load());
        self.metrics.calls(std::mem::take(&mut self.calls));
        self.metrics.guest_bytes.set(self.guest_bytes as f64);
    }
}

impl<C> Drop for Driver<C> {
    /// However the thread ends, by a panic too: nobody waits for an answer that can't come.
    fn drop(&mut self) {
        self.peers.own_mailbox().close();
        self.peers.pass_on_shutdown();
    }
}

/// The token of a socket in the table.
pub(super) fn token_of(key: usize) -> Token {
    Token(key + 1)
}

/// The token of the eventfd with which the guest of this connection kicks this ring.
pub(super) fn kick_token(key: usize, ring: usize) -> Token {
    Token(token_of(key).0 | (ring + 1) << RING_SHIFT)
}
