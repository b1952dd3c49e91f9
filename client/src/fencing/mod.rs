//! The export's part in ensuring that only one guest uses a disk (`proto/RULES.md`, D1 to D12). Performs no I/O.
//!
//! Every operation of a guest passes the *gate* of its volume. The gate starts it, rejects it, or queues it until the
//! metadata servers have decided on the guest's claim to the disk. Invariants:
//!
//! 1. Only the owner's writes start. The owner is the guest that this run of the export was last granted the disk for.
//! 2. No session is served for the first time while writes of a former session are in flight.
//! 3. A reader becomes the owner only if no write has run since its first read, all under one attachment.
//! 4. The owner waits for the metadata servers only while a reader takes the disk, and they have responded just before.
//!
//! Reading order: [`api`], this file (sessions and their operations), `claims` (requests to the metadata servers),
//! `devices` (block devices), `initiators` (remote hosts), `takeover` (sessions handed to a new process).

pub mod api;
mod claims;
mod devices;
mod initiators;
pub mod limits;
mod takeover;

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::guests::ClaimKind;
use cairn_proto::ids::{ClaimNumber, ClientId, GuestName, GuestTurn, RingPosition};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use self::api::{Arrival, Challenge, ClaimMode, Effect, GuestAction, GuestEvent, RequiredAccess, SessionId};
use self::claims::{LeaveNotice, PendingClaim};
use self::devices::Device;
use self::initiators::Path;
use self::limits::{ABSENT_MAX, GOODBYES_MAX, HANDOVER_TIMEOUT, READER_TIMEOUT};
use crate::volume::api::VolumeError;

/// The state machine that decides which guest may read and write one volume, within one export process. It keeps a VM
/// that has lost its disk to another from writing again. `T` is the caller's operation type, which the gate only
/// queues. The gate performs no I/O.
///
/// A gate owns:
///
/// - The sessions (guest connections), each with its access state and its queue of waiting operations.
/// - The known guests by name: the *owner*, which may write, and any guests that only read alongside it.
/// - At most one pending *claim*, a request to the metadata servers for the disk, and a queue of notices that guests
///   have left.
///
/// Inputs are `handle` (a session begins or ends, a claim is answered), `submit` (an operation), `written` (a write has
/// completed), `attached`, `detached` and `fail` (the state of the volume's attachment), and `handle_timeout`. Outputs
/// are `Effect` values: start or fail an operation, attach the volume, end the attachment, or an action for the driver.
///
/// After each input, the caller invokes `poll_effect` until it returns `None`, and then `poll_timeout` for the next
/// deadline. The gate can be dropped once `finished` returns `Some`.
///
/// The first write of a new guest proceeds as follows:
///
/// 1. `GuestEvent::Arrived` registers the session. `submit` queues the write and returns `None`.
/// 2. The gate emits `GuestAction::Claim`. If another guest is the owner, it first checks that the metadata servers
///    respond at all.
/// 3. `GuestEvent::Ruling` brings the grant. The guest becomes the owner, and the previous owner's sessions fail from
///    now on.
/// 4. If the volume is not attached, the gate emits `Effect::Attach` and waits for `attached`.
/// 5. When all writes of former sessions have completed, the gate emits `Effect::Start`. The caller performs the write
///    and calls `written`.
///
/// For later operations of the owner, `submit` returns the operation immediately.
pub struct Gate<T> {
    run: ClientId,
    sessions: BTreeMap<SessionId, Session<T>>,
    guests: BTreeMap<GuestName, GuestRecord>,
    owner: Option<GuestName>,
    /// Value of the volume's counter of ownership changes at the time when the current owner was granted the disk.
    granted_turn: GuestTurn,
    link: AttachState,
    /// Highest value of the volume's counter of ownership changes that the metadata servers have reported.
    turn: GuestTurn,
    /// Value of that counter in the last ruling on a guest's request for the disk.
    ruled_turn: GuestTurn,
    is_shared: bool,
    /// Whether the metadata servers reported that no VM or tool was using the volume, as of its latest known change of
    /// ownership.
    is_vacant: bool,
    writes_started: u64,
    /// Number of writes still in flight from sessions that have ended or lost the disk. A new owner is served only
    /// after these have completed.
    orphans: usize,
    next_claim: ClaimNumber,
    pending: Option<PendingClaim>,
    leave_notices: VecDeque<LeaveNotice>,
    effects: VecDeque<Effect<T>>,
    /// Whether the last grant was for a remote host, and the attachment has not been lost since.
    serves_initiators: bool,
    /// Whether the attachment is known to have fenced all former holders. Tracked only for remote hosts.
    is_sealed: bool,
    last_challenge: Challenge,
    /// The latest time that the owner has supplied.
    now: Time,
    planted: Planted,
}

/// Whether this client has write access to the volume on behalf of a VM or tool. Access acquired only to serve reads
/// that need no ownership does not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AttachState {
    Free,
    Attaching,
    Attached,
}

struct Session<T> {
    arrival: Arrival,
    device: Option<Device>,
    path: Option<Path>,
    stage: Stage,
    waiting: VecDeque<(RequiredAccess, T)>,
    /// Time since which the `waiting` queue has been continuously non-empty.
    waits_since: Time,
    /// Number of this session's writes in flight.
    writes: usize,
    /// Time at which this session's read stops waiting for the metadata servers' permission to read alongside the guest
    /// that owns the disk. The export then records the reader in a local marker file instead, and serves the read.
    mark_at: Option<Time>,
    /// For the target of a live migration, the deadline until which it waits for the source host to record that the
    /// VM's request queues have stopped. After that the session is refused (rule D6).
    handover_deadline: Option<Time>,
    /// Time at which this session asks the metadata servers for the disk again. Set while it waits for another guest to
    /// give the disk up, such as the source of a live migration.
    claim_at: Option<Time>,
    /// For a session inherited from the previous export process, the value of the volume's counter of ownership changes
    /// when the session last had the disk. It may request the disk only while the counter is unchanged. Otherwise
    /// another VM has had the disk since, and the session is closed (rule D9).
    only_in: Option<GuestTurn>,
}

impl<T> Session<T> {
    /// Returns whether the session must be closed once another export has had the disk. Its guest may have given the
    /// connection up, and repeated its requests elsewhere (D4, D12).
    fn is_bound_to_turn(&self, is_shared: bool) -> bool {
        self.arrival.mode == ClaimMode::Remote || (is_shared && self.arrival.terms.is_tcp)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// The session has not been granted the disk. Sessions that only read alongside the owner stay in this stage.
    Fresh,
    /// The metadata servers have granted the disk to this session's guest, but its operations still wait for the volume
    /// to be attached or for the former guest's writes to complete.
    Granted,
    /// The session's operations start immediately.
    Served,
    /// All operations of the session fail with this error.
    Refused(VolumeError),
    /// The driver has been asked to close the session.
    Closed,
}

/// The access-control state of one guest of the volume, shared by all sessions with that guest's name.
struct GuestRecord {
    reader_state: ReaderState,
    /// Sequence number of this export's next ownership request at the time when it began tracking this VM. Sent with
    /// the VM's requests, to tell the metadata servers since when this export process has seen all of the VM's reads
    /// (rule D5).
    since: ClaimNumber,
    /// Whether this export process has handled a request of the guest. Only then is the guest's clean disconnect
    /// reported to the metadata servers, because an export that has not served the guest can't know that it has stopped
    /// using the disk elsewhere (D2).
    was_served: bool,
    is_marked: bool,
    /// Whether the guest is a VM that awaits a live migration. It reads by probes until it gets the disk (D11).
    is_following: bool,
}

/// The state of a guest that reads a volume while another guest owns it (D5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReaderState {
    /// The guest is not reading alongside another guest.
    None,
    /// The guest may read alongside the owner, but has not done so yet.
    Permitted,
    /// The guest has read while another guest owns the disk. Holds the volume's count of started writes
    /// (`writes_started`) at its first read, or `None` if a write was in flight then. It may take the disk only if that
    /// count is unchanged, which proves that what it read is still current.
    Reading(Option<u64>),
    /// The VM has read while another VM owned the disk, and this export has since lost write access to the volume. The
    /// disk may have been written elsewhere, so the VM's reads may be stale and its operations fail.
    Invalidated,
}

/// The decision whether a guest session's oldest waiting operation starts, keeps waiting or fails.
enum Decision {
    Start,
    /// Start the operation as a read that does not take write access away from another client.
    Probe,
    Wait,
    Fail(VolumeError),
}

impl<T> Gate<T> {
    /// Creates the state machine that decides which VM or tool may use a volume, initially without sessions. `run` is
    /// the id of this client instance. `next_claim` is the sequence number for its first request to the metadata
    /// servers, and must be higher than all numbers that this client has used for the volume.
    pub fn new(run: ClientId, next_claim: ClaimNumber) -> Gate<T> {
        Gate {
            run,
            sessions: BTreeMap::new(),
            guests: BTreeMap::new(),
            owner: None,
            granted_turn: GuestTurn(0),
            link: AttachState::Free,
            turn: GuestTurn(0),
            ruled_turn: GuestTurn(0),
            is_shared: false,
            is_vacant: false,
            writes_started: 0,
            orphans: 0,
            next_claim,
            pending: None,
            leave_notices: VecDeque::new(),
            effects: VecDeque::new(),
            serves_initiators: false,
            is_sealed: false,
            last_challenge: Challenge::default(),
            now: Time::ZERO,
            planted: Planted::Nothing,
        }
    }

    /// Enables a planted bug, for tests of the checkers.
    pub fn with_planted(self, planted: Planted) -> Gate<T> {
        Gate { planted, ..self }
    }

    /// Updates the gate's clock. Call it before [`written`](Self::written) and [`attached`](Self::attached), which may
    /// start a timer.
    pub fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// Processes an event from the driver.
    pub fn handle(&mut self, now: Time, event: GuestEvent) {
        self.now = now;
        match event {
            GuestEvent::Arrived(id, arrival) => self.arrived(now, id, arrival),
            GuestEvent::TransferredIn(id, carried) => self.transfer_in(id, carried),
            GuestEvent::TransferredOut(id) => self.transfer_out(id),
            GuestEvent::Left { session, clean_exit } => {
                self.left(session, clean_exit.then_some(ClaimKind::Disconnect), None)
            }
            GuestEvent::Stopped {
                session,
                rings,
                is_handover: false,
            } => self.left(session, Some(ClaimKind::Disconnect), rings),
            GuestEvent::Stopped { session, rings, .. } => self.hand_over(session, rings),
            // The guest is still connected: the exited process may have passed its socket to another one.
            GuestEvent::Ended(name) if self.is_present(name) => {}
            GuestEvent::Ended(name) => self.queue_leave_notice(LeaveNotice::new(name, ClaimKind::Exited)),
            GuestEvent::Ruling(result) => self.handle_ruling(now, result),
            GuestEvent::Marked(name) => self.marked(name),
            GuestEvent::Path(event) => self.handle_path_event(event),
        }
        self.advance();
    }

    /// Submits an operation of the session `id`. Returns `op` if it may start immediately, in which case no
    /// [`Effect::Start`] follows; otherwise queues it.
    pub fn submit(&mut self, now: Time, id: SessionId, need: RequiredAccess, op: T) -> Option<T> {
        let is_paused = self.is_paused();
        let session = self.sessions.get_mut(&id).expect("a session arrives before it submits");
        let may_start = match session.stage {
            Stage::Served => session.waiting.is_empty() && !is_paused,
            Stage::Fresh | Stage::Granted => need == RequiredAccess::Nothing,
            Stage::Refused(_) | Stage::Closed => false,
        };
        if may_start {
            session.writes += usize::from(need == RequiredAccess::Write);
            self.writes_started += u64::from(need == RequiredAccess::Write);
            return Some(op);
        }
        // Only the metadata servers can decide whether a migrated guest may read.
        let is_migrated = session.arrival.rings.is_some() || session.arrival.terms.is_incoming;
        if session.waiting.is_empty() && need == RequiredAccess::Read && !is_migrated {
            session.mark_at = Some(now + READER_TIMEOUT);
        }
        if session.waiting.is_empty() {
            session.waits_since = now;
        }
        session.waiting.push_back((need, op));
        let name = session.arrival.guest.name;
        self.guest_record(name).was_served = true;
        self.now = now;
        self.advance();
        None
    }

    /// Returns the time since which operations have been waiting for the decision whether their guest may use the
    /// volume; `None` if none is waiting.
    pub fn waits_since(&self) -> Option<Time> {
        let waiting = self.sessions.values().filter(|session| !session.waiting.is_empty());
        waiting.map(|session| session.waits_since).min()
    }

    /// Returns whether the writes in flight from session `id` belong to a guest that has left or has lost the disk.
    pub fn is_orphaned(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_none_or(|session| session.writes == 0)
    }

    /// Records that a write of the session `id` has completed or failed. Returns whether this may have unblocked
    /// another guest's operations, so that the caller must call `poll_effect`.
    pub fn written(&mut self, id: SessionId) -> bool {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.writes > 0) {
            session.writes -= 1;
            return false;
        }
        self.orphans -= 1;
        self.advance();
        true
    }

    /// Records that the requested write access to the volume was granted, and starts the guest operations that waited
    /// for it.
    pub fn attached(&mut self) {
        if self.link == AttachState::Attaching {
            self.link = AttachState::Attached;
            self.advance();
        }
    }

    /// Records that this client's write access to the volume was given up, taken over by another client, or refused. No
    /// VM of this export owns the disk afterwards.
    pub fn detached(&mut self) {
        self.lose_link();
        self.advance();
    }

    /// Fails all current sessions with `error`, because the volume is unusable.
    pub fn fail(&mut self, error: &VolumeError) {
        self.restage(|_, _| Some(Stage::Refused(error.clone())));
        self.detached();
    }

    /// Runs all timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Time) {
        let mut readers = Vec::new();
        self.now = now;
        let mut claims_again = self.expire_challenges(now);
        for session in self.sessions.values_mut() {
            if session.claim_at.take_if(|at| *at <= now).is_some() {
                session.handover_deadline.take_if(|until| *until <= now);
                claims_again = true;
            }
            let guest = &session.arrival.guest;
            if session.mark_at.take_if(|at| *at <= now).is_some() {
                readers.extend(guest.process.map(|process| (guest.name, process)));
            }
        }
        for (name, process) in readers {
            if self.may_mark(name) {
                self.emit(GuestAction::Mark(name, process));
            }
        }
        self.retry(now);
        if claims_again {
            self.advance();
        }
    }

    /// Returns the time at which [`handle_timeout`](Self::handle_timeout) should next be called, if any.
    pub fn poll_timeout(&self) -> Option<Time> {
        let times = self.sessions.values().flat_map(|session| {
            [
                session.mark_at,
                session.claim_at,
                session.challenge().map(|it| it.deadline),
            ]
        });
        times
            .flatten()
            .chain(self.pending.as_ref().and_then(|pending| pending.retry_at))
            .min()
    }

    /// Returns the next output that the caller must execute, such as starting or failing a guest's operation, or
    /// attaching the volume. `None` if there is none.
    pub fn poll_effect(&mut self) -> Option<Effect<T>> {
        self.effects.pop_front()
    }

    /// Returns `Some` if this state machine has no sessions and no pending work, and so can be dropped. The value is
    /// the sequence number at which a later instance for the same volume must start numbering its requests to the
    /// metadata servers.
    pub fn finished(&self) -> Option<ClaimNumber> {
        let is_idle = self.sessions.is_empty() && self.pending.is_none() && self.effects.is_empty();
        (is_idle && self.orphans == 0 && self.link == AttachState::Free).then_some(self.next_claim)
    }

    fn arrived(&mut self, now: Time, id: SessionId, mut arrival: Arrival) {
        if arrival.turn > self.turn {
            (self.turn, self.is_vacant) = (arrival.turn, false);
        }
        // The arrival's turn may come from an old cached description, if the metadata servers were slow.
        arrival.turn = self.turn;
        self.guests.entry(arrival.guest.name).or_insert(GuestRecord {
            reader_state: if arrival.is_marked {
                ReaderState::Invalidated
            } else {
                ReaderState::None
            },
            since: self.next_claim,
            was_served: false,
            is_marked: arrival.is_marked,
            is_following: false,
        });
        let device = Device::of(arrival.mode);
        self.guest_record(arrival.guest.name).was_served |= device.is_some();
        let session = Session {
            device,
            path: (arrival.mode == ClaimMode::Initiator).then(Path::default),
            handover_deadline: arrival.rings.map(|_| now + HANDOVER_TIMEOUT),
            claim_at: None,
            only_in: None,
            arrival,
            stage: Stage::Fresh,
            waiting: VecDeque::new(),
            waits_since: Time::ZERO,
            writes: 0,
            mark_at: None,
        };
        assert!(self.sessions.insert(id, session).is_none(), "{id:?} arrives twice");
    }

    fn hand_over(&mut self, id: SessionId, rings: Option<RingPosition>) {
        self.left(id, Some(ClaimKind::Handover), rings);
        if self
            .leave_notices
            .back()
            .is_none_or(|notice| notice.session != Some(id))
        {
            self.emit(GuestAction::HandedOver(id));
        }
    }

    /// Removes the session `id`, and notifies the metadata servers if its VM has thereby left the disk. `said` is the
    /// reason that the VM gave, such as a clean shutdown or a live migration; `None` if it gave none.
    fn left(&mut self, id: SessionId, said: Option<ClaimKind>, rings: Option<RingPosition>) {
        let Some(session) = self.sessions.remove(&id) else {
            return;
        };
        self.orphans += session.writes;
        let said = said.and_then(|want| session.device.as_ref().map_or(Some(want), Device::leave_notice));
        let unstarted = session.waiting.into_iter();
        self.effects
            .extend(unstarted.map(|(_, op)| Effect::Fail(op, VolumeError::Shutdown)));
        let name = session.arrival.guest.name;
        let process = session.arrival.guest.process;
        if self.is_present(name) {
            return;
        }
        if session.path.is_some() {
            return self.initiator_left(name);
        }
        let was_served = self.guest_record(name).was_served;
        if self.is_shared && self.sessions.is_empty() && said.is_some() && self.link != AttachState::Free {
            // The metadata servers know all guests of a shared volume as one guest without a name (D12).
            self.queue_leave_notice(LeaveNotice::new(GuestName::NONE, ClaimKind::Disconnect));
        }
        if was_served && !self.is_shared {
            if let Some(process) = process.filter(|_| said != Some(ClaimKind::Disconnect)) {
                self.emit(GuestAction::Watch(name, process));
            }
            // A guest without a name can't reconnect, so its disconnect counts as a shutdown notice.
            if let Some(want) = said.or((name == GuestName::NONE).then_some(ClaimKind::Disconnect)) {
                let session = (want == ClaimKind::Handover).then_some(id);
                return self.queue_leave_notice(LeaveNotice {
                    name,
                    want,
                    rings,
                    session,
                });
            }
        }
        let has_room = self.guests.len() <= self.sessions.len() + ABSENT_MAX;
        if !was_served || !has_room || self.link == AttachState::Free {
            self.forget(name);
        }
    }

    /// Queues the notice to the metadata servers that a VM has left the disk, and drops the local record of that VM.
    /// This includes a VM that has stopped for a live migration. If it resumes here instead, it must therefore request
    /// the disk again, which withdraws the disk from the migration target.
    fn queue_leave_notice(&mut self, notice: LeaveNotice) {
        self.unmark(notice.name);
        self.forget(notice.name);
        self.push_notice(notice);
    }

    fn push_notice(&mut self, notice: LeaveNotice) {
        if self.leave_notices.len() < GOODBYES_MAX && !self.leave_notices.contains(&notice) {
            self.leave_notices.push_back(notice);
        }
    }

    fn forget(&mut self, name: GuestName) {
        self.guests.remove(&name);
        self.owner.take_if(|owner| *owner == name);
    }

    /// Returns whether the VM `name` may start reading a disk that another VM owns on the strength of a local marker
    /// file, without waiting for the metadata servers to record it as a reader.
    fn may_mark(&self, name: GuestName) -> bool {
        let is_new = self
            .guests
            .get(&name)
            .is_some_and(|known| known.reader_state == ReaderState::None);
        let has_owner = self.has_other_owner(name) && !self.may_be_evicted();
        is_new && self.link == AttachState::Attached && has_owner && !self.is_taking(name)
    }

    fn marked(&mut self, name: GuestName) {
        if self.may_mark(name) {
            let known = self.guest_record(name);
            (known.reader_state, known.is_marked) = (ReaderState::Permitted, true);
        } else if let Some(known) = self.guests.get_mut(&name) {
            known.is_marked = true;
            if self.owner == Some(name) {
                self.unmark(name);
            }
        }
    }

    fn unmark(&mut self, name: GuestName) {
        if self
            .guests
            .get_mut(&name)
            .is_some_and(|known| std::mem::take(&mut known.is_marked))
        {
            self.emit(GuestAction::Unmark(name));
        }
    }

    fn lose_link(&mut self) {
        (self.link, self.owner) = (AttachState::Free, None);
        self.serves_initiators = false;
        self.is_sealed = false;
        // The next attachment has to fence the holders in between before it may confirm a denial.
        self.leave_notices.retain(|notice| notice.want != ClaimKind::Drained);
        let is_shared = self.is_shared;
        self.restage(|_, session| match session.ends_with_attachment(is_shared) {
            true => Some(Stage::Refused(VolumeError::Fenced)),
            false => Some(Stage::Fresh),
        });
        let sessions = &self.sessions;
        self.guests.retain(|name, known| {
            known.reader_state = match known.reader_state {
                ReaderState::None | ReaderState::Permitted => ReaderState::None,
                ReaderState::Reading(_) | ReaderState::Invalidated => ReaderState::Invalidated,
            };
            sessions.values().any(|session| session.arrival.guest.name == *name)
        });
    }

    /// Revokes the disk access of each guest session for which `choose` returns a new access state. Sessions that are
    /// already refused or closed are left unchanged.
    fn restage(&mut self, choose: impl Fn(SessionId, &Session<T>) -> Option<Stage>) {
        for (id, session) in &mut self.sessions {
            let is_over = matches!(session.stage, Stage::Refused(_) | Stage::Closed);
            let Some(stage) = choose(*id, session).filter(|_| !is_over) else {
                continue;
            };
            if stage == Stage::Closed {
                self.effects.push_back(Effect::Driver(GuestAction::Close(*id)));
            }
            self.orphans += std::mem::take(&mut session.writes);
            session.stage = stage;
            if let Some(path) = &mut session.path {
                path.challenge = None;
            }
        }
    }

    /// Closes a guest's TCP sessions other than `newest` (D4). The guest has abandoned them, so their queued writes
    /// must never be executed.
    fn close_former(&mut self, name: GuestName, newest: SessionId) {
        self.restage(|id, session| {
            let is_former = id < newest || (id > newest && session.stage != Stage::Fresh);
            let is_own = session.arrival.mode == ClaimMode::Remote && session.arrival.guest.name == name;
            (is_own && is_former).then_some(Stage::Closed)
        });
    }

    /// Starts or fails the waiting guest operations that can be decided locally. For the others, asks the metadata
    /// servers to let their VM use the disk.
    fn advance(&mut self) {
        self.abandon_claim();
        self.challenge_paths();
        self.serve();
        self.claim(false);
        self.notify_devices();
        self.notify_paths();
    }

    fn serve(&mut self) {
        let busy = self.sessions.iter().filter(|(_, session)| !session.waiting.is_empty());
        for id in busy.map(|(id, _)| *id).collect::<Vec<_>>() {
            while let Some(&(need, _)) = self.sessions[&id].waiting.front() {
                let (need, error) = match self.step(id, need) {
                    Decision::Wait => break,
                    Decision::Start => (need, None),
                    Decision::Probe => (RequiredAccess::Nothing, None),
                    Decision::Fail(error) => (need, Some(error)),
                };
                let writes = error.is_none() && need == RequiredAccess::Write;
                self.writes_started += u64::from(writes);
                let session = self.session(id);
                (session.writes, session.mark_at) = (session.writes + usize::from(writes), None);
                let (_, op) = session.waiting.pop_front().expect("it was just seen");
                self.effects.push_back(match error {
                    None => Effect::Start(id, need, op),
                    Some(error) => Effect::Fail(op, error),
                });
            }
        }
    }

    fn step(&mut self, id: SessionId, need: RequiredAccess) -> Decision {
        let session = &self.sessions[&id];
        let name = session.arrival.guest.name;
        if session.stage == Stage::Fresh
            && let Some(step) = session.device.as_ref().and_then(|device| device.step(need))
        {
            return step;
        }
        match &session.stage {
            Stage::Refused(error) => return Decision::Fail(error.clone()),
            Stage::Closed => return Decision::Wait,
            Stage::Served if need == RequiredAccess::Write && self.is_paused() => return Decision::Wait,
            Stage::Served => return Decision::Start,
            Stage::Fresh | Stage::Granted if session.path.is_some() => return Decision::Wait,
            Stage::Fresh if self.guests[&name].is_following && need != RequiredAccess::Write => return Decision::Probe,
            Stage::Fresh | Stage::Granted if !self.is_entitled(session) => return self.step_as_reader(name, need),
            Stage::Fresh | Stage::Granted => {}
        }

        if self.link != AttachState::Attached || self.orphans > 0 {
            return Decision::Wait;
        }
        self.session(id).stage = Stage::Served;
        self.step(id, need)
    }

    fn step_as_reader(&mut self, name: GuestName, need: RequiredAccess) -> Decision {
        let lost = |why: &str| Decision::Fail(VolumeError::Lost(why.to_string()));
        match (self.guests[&name].reader_state, need) {
            (ReaderState::Invalidated, _) => lost(
                "this guest was reading while another guest had the volume attached, and the export has since \
                     released the volume",
            ),
            (ReaderState::Reading(_), RequiredAccess::Write) if self.is_stale(name) => lost(
                "this guest was reading while another guest had the volume attached, and that guest has since \
                 written to it or is still running",
            ),
            (_, RequiredAccess::Nothing) | (ReaderState::Reading(_), RequiredAccess::Read) => Decision::Start,
            (ReaderState::Permitted, RequiredAccess::Read)
                if self.link == AttachState::Attached && self.orphans == 0 && !self.is_taking(name) =>
            {
                let is_quiet = self.sessions.values().all(|session| session.writes == 0);
                self.guest_record(name).reader_state = ReaderState::Reading(is_quiet.then_some(self.writes_started));
                Decision::Start
            }
            _ => Decision::Wait,
        }
    }

    /// Returns whether the session may use the disk without first asking the metadata servers, because its guest has
    /// already been granted the disk, or the volume is shared and already in use here.
    fn is_entitled(&self, session: &Session<T>) -> bool {
        let name = session.arrival.guest.name;
        let has_disk = match self.owner == Some(name) {
            true => name != GuestName::NONE || !self.may_be_evicted(),
            false => self.is_shared && self.link != AttachState::Free && !self.may_be_evicted(),
        };
        session.stage == Stage::Granted
            || (has_disk && !matches!(session.arrival.mode, ClaimMode::Remote | ClaimMode::Initiator))
    }

    /// Returns whether the volume's ownership is known to have changed since the last ruling. That may have been an
    /// eviction, so a new guest joins the attachment only after asking the metadata servers (D7).
    fn may_be_evicted(&self) -> bool {
        self.turn > self.ruled_turn
    }

    /// Returns whether the disk may have been written since the first read of the guest `name`.
    fn is_stale(&self, name: GuestName) -> bool {
        match self.guests[&name].reader_state {
            ReaderState::None | ReaderState::Permitted => false,
            ReaderState::Reading(writes) => writes != Some(self.writes_started),
            ReaderState::Invalidated => true,
        }
    }

    fn has_other_owner(&self, name: GuestName) -> bool {
        self.owner.is_some_and(|owner| owner != name)
    }

    fn is_present(&self, name: GuestName) -> bool {
        self.sessions.values().any(|session| session.arrival.guest.name == name)
    }

    fn guest_record(&mut self, name: GuestName) -> &mut GuestRecord {
        self.guests.get_mut(&name).expect("a guest with a session is known")
    }

    fn session(&mut self, id: SessionId) -> &mut Session<T> {
        self.sessions.get_mut(&id).expect("the caller has it")
    }

    fn emit(&mut self, action: GuestAction) {
        self.effects.push_back(Effect::Driver(action));
    }
}
