//! The export's half of "one disk, one guest" (`proto/RULES.md`, D1 to D9), without I/O.
//!
//! Each operation of a guest passes the gate of its volume. The gate starts it, refuses it, or holds it back until meta
//! has judged the guest. Invariants:
//!
//! 1. Only the owner's writes start. The owner is the guest of this run's last grant.
//! 2. No session is served for the first time while writes of a former session run.
//! 3. A reader becomes the owner only if no write has run since its first read, all under one attachment.
//! 4. The owner waits for meta only while a reader takes the disk, and meta has answered just before.
//!
//! Reading order: [`api`], this file (sessions and their operations), `claims` (what is asked of meta), `devices`,
//! `carried`.

pub mod api;
mod carried;
mod claims;
mod devices;
pub mod limits;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use cairn_proto::guests::Want;
use cairn_proto::ids::{ClaimNumber, ClientId, GuestName, GuestTurn, RingPosition};
use cairn_proto::time::Time;

use self::api::{Arrival, ClaimMode, Effect, GuestAction, GuestEvent, Need, SessionId};
use self::claims::{Goodbye, Pending};
use self::devices::Device;
use self::limits::{ABSENT_MAX, GOODBYES_MAX, HANDOVER_TIMEOUT, READER_TIMEOUT};
use crate::volume::api::VolumeError;

/// The guests of one volume in one run of an export. `T` is an operation.
pub struct Gate<T> {
    run: ClientId,
    sessions: BTreeMap<SessionId, Session<T>>,
    guests: BTreeMap<GuestName, Known>,
    owner: Option<GuestName>,
    /// The turn of the owner's grant.
    granted_turn: GuestTurn,
    link: Link,
    /// The newest turn that meta has named.
    turn: GuestTurn,
    is_shared: bool,
    /// Whether meta knew no guest in that turn.
    is_vacant: bool,
    writes_started: u64,
    /// Running writes of sessions that are not served any more.
    orphans: usize,
    next_claim: ClaimNumber,
    pending: Option<Pending>,
    goodbyes: VecDeque<Goodbye>,
    effects: VecDeque<Effect<T>>,
}

/// Whether the volume is attached for guests. An attachment for probes does not count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Link {
    Free,
    Attaching,
    Attached,
}

struct Session<T> {
    arrival: Arrival,
    device: Option<Device>,
    stage: Stage,
    waiting: VecDeque<(Need, T)>,
    /// Since when some of its operations have waited without a break.
    waits_since: Time,
    /// Its writes that run.
    writes: usize,
    /// When its read stops waiting for meta.
    mark_at: Option<Time>,
    /// Until when it may wait for its handover (D6).
    patient_until: Option<Time>,
    /// When it asks again: for its handover, or as a follower.
    ask_at: Option<Time>,
    /// It is closed if it has to claim in another turn (D9).
    only_in: Option<GuestTurn>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// It has no right of its own. Readers stay here.
    Fresh,
    /// Meta has granted its claim.
    Granted,
    /// Its operations start.
    Served,
    /// All its operations fail.
    Refused(VolumeError),
    /// The driver closes it.
    Closed,
}

/// What this run knows of a name.
struct Known {
    standing: Standing,
    /// The first claim that this knowledge covers.
    since: ClaimNumber,
    /// Whether this run has judged one of its requests. Only then its goodbye counts (D2).
    is_answered: bool,
    is_marked: bool,
}

/// How far a guest is as a reader beside another one (D5).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Standing {
    /// It is no reader.
    None,
    /// It may read, and has not yet.
    Beside,
    /// It has read: after so many writes, or (`None`) while one ran.
    Reading(Option<u64>),
    /// It has read under an attachment that has ended. Nobody knows what was written since.
    Spoiled,
}

/// What becomes of the oldest operation of a session.
enum Step {
    Start,
    /// It starts as a probe.
    Probe,
    Wait,
    Fail(VolumeError),
}

impl<T> Gate<T> {
    /// A gate without sessions. `next_claim` is above all earlier claims of this run for the volume.
    pub fn new(run: ClientId, next_claim: ClaimNumber) -> Gate<T> {
        Gate {
            run,
            sessions: BTreeMap::new(),
            guests: BTreeMap::new(),
            owner: None,
            granted_turn: GuestTurn(0),
            link: Link::Free,
            turn: GuestTurn(0),
            is_shared: false,
            is_vacant: false,
            writes_started: 0,
            orphans: 0,
            next_claim,
            pending: None,
            goodbyes: VecDeque::new(),
            effects: VecDeque::new(),
        }
    }

    /// Takes an event of the driver.
    pub fn handle(&mut self, now: Time, event: GuestEvent) {
        match event {
            GuestEvent::Arrived(id, arrival) => self.arrived(now, id, arrival),
            GuestEvent::CarriedIn(id, carried) => self.carried_in(id, carried),
            GuestEvent::CarriedOut(id) => self.carried_out(id),
            GuestEvent::Left { session, said_goodbye } => {
                self.left(session, said_goodbye.then_some(Want::Goodbye), None)
            }
            GuestEvent::Stopped {
                session,
                rings,
                is_handover: false,
            } => self.left(session, Some(Want::Goodbye), rings),
            GuestEvent::Stopped { session, rings, .. } => self.hand_over(session, rings),
            // A process may have passed its socket on.
            GuestEvent::Ended(name) if self.is_present(name) => {}
            GuestEvent::Ended(name) => self.say_goodbye(Goodbye {
                name,
                want: Want::Ended,
                rings: None,
                session: None,
            }),
            GuestEvent::Ruled(result) => self.ruled(now, result),
            GuestEvent::Marked(name) => self.marked(name),
        }
        self.advance();
    }

    /// Takes an operation. Returns it if it starts at once, in place of an [`Effect::Start`].
    pub fn submit(&mut self, now: Time, id: SessionId, need: Need, op: T) -> Option<T> {
        let is_paused = self.is_paused();
        let session = self.sessions.get_mut(&id).expect("a session arrives before it submits");
        let may_start = match session.stage {
            Stage::Served => session.waiting.is_empty() && !is_paused,
            Stage::Fresh | Stage::Granted => need == Need::Nothing,
            Stage::Refused(_) | Stage::Closed => false,
        };
        if may_start {
            session.writes += usize::from(need == Need::Write);
            self.writes_started += u64::from(need == Need::Write);
            return Some(op);
        }
        // Only meta knows whether a moved guest may read.
        if session.waiting.is_empty() && need == Need::Read && session.arrival.rings.is_none() {
            session.mark_at = Some(now + READER_TIMEOUT);
        }
        if session.waiting.is_empty() {
            session.waits_since = now;
        }
        session.waiting.push_back((need, op));
        let name = session.arrival.guest.name;
        self.known(name).is_answered = true;
        self.advance();
        None
    }

    /// Since when an operation has waited here.
    pub fn waits_since(&self) -> Option<Time> {
        let waiting = self.sessions.values().filter(|session| !session.waiting.is_empty());
        waiting.map(|session| session.waits_since).min()
    }

    /// Whether the running writes of this session belong to a guest that has left, or has lost the disk.
    pub fn is_orphaned(&self, id: SessionId) -> bool {
        self.sessions.get(&id).is_none_or(|session| session.writes == 0)
    }

    /// A write of this session has ended, in success or not. Returns whether there may be new effects.
    pub fn written(&mut self, id: SessionId) -> bool {
        if let Some(session) = self.sessions.get_mut(&id).filter(|session| session.writes > 0) {
            session.writes -= 1;
            return false;
        }
        self.orphans -= 1;
        self.advance();
        true
    }

    /// The volume has an attachment.
    pub fn attached(&mut self) {
        if self.link == Link::Attaching {
            self.link = Link::Attached;
            self.advance();
        }
    }

    /// The attachment was released, taken over, or not granted.
    pub fn detached(&mut self) {
        self.lose_link();
        self.advance();
    }

    /// The volume can't be used: all present sessions end with this error.
    pub fn fail(&mut self, error: &VolumeError) {
        self.restage(|_, _| Some(Stage::Refused(error.clone())));
        self.detached();
    }

    /// Does what is due.
    pub fn handle_timeout(&mut self, now: Time) {
        let (mut readers, mut asks_again) = (Vec::new(), false);
        for session in self.sessions.values_mut() {
            if session.ask_at.take_if(|at| *at <= now).is_some() {
                session.patient_until.take_if(|until| *until <= now);
                asks_again = true;
            }
            let guest = &session.arrival.guest;
            if session.mark_at.take_if(|at| *at <= now).is_some() {
                readers.extend(guest.process.map(|process| (guest.name, process)));
            }
        }
        for (name, process) in readers {
            if self.may_mark(name) {
                self.tell(GuestAction::Mark(name, process));
            }
        }
        self.retry(now);
        if asks_again {
            self.advance();
        }
    }

    /// When [`handle_timeout`](Self::handle_timeout) wants to be called.
    pub fn poll_timeout(&self) -> Option<Time> {
        let times = self
            .sessions
            .values()
            .flat_map(|session| [session.mark_at, session.ask_at]);
        times
            .flatten()
            .chain(self.pending.as_ref().and_then(|pending| pending.retry_at))
            .min()
    }

    /// The next thing to do.
    pub fn poll_effect(&mut self) -> Option<Effect<T>> {
        self.effects.pop_front()
    }

    /// If the gate can be dropped: the number with which the next one begins.
    pub fn finished(&self) -> Option<ClaimNumber> {
        let is_idle = self.sessions.is_empty() && self.pending.is_none() && self.effects.is_empty();
        (is_idle && self.orphans == 0 && self.link == Link::Free).then_some(self.next_claim)
    }

    fn arrived(&mut self, now: Time, id: SessionId, mut arrival: Arrival) {
        if arrival.turn > self.turn {
            (self.turn, self.is_vacant) = (arrival.turn, false);
        }
        // If meta was slow, the description is an old one.
        arrival.turn = self.turn;
        self.guests.entry(arrival.guest.name).or_insert(Known {
            standing: if arrival.is_marked {
                Standing::Spoiled
            } else {
                Standing::None
            },
            since: self.next_claim,
            is_answered: false,
            is_marked: arrival.is_marked,
        });
        let device = Device::of(arrival.mode);
        self.known(arrival.guest.name).is_answered |= device.is_some();
        let session = Session {
            device,
            patient_until: arrival.rings.map(|_| now + HANDOVER_TIMEOUT),
            ask_at: None,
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
        self.left(id, Some(Want::Handover), rings);
        if self.goodbyes.back().is_none_or(|goodbye| goodbye.session != Some(id)) {
            self.tell(GuestAction::HandedOver(id));
        }
    }

    /// `said` is what the guest has said at the end, if anything.
    fn left(&mut self, id: SessionId, said: Option<Want>, rings: Option<RingPosition>) {
        let Some(session) = self.sessions.remove(&id) else {
            return;
        };
        self.orphans += session.writes;
        let said = said.and_then(|want| session.device.as_ref().map_or(Some(want), Device::goodbye));
        let unstarted = session.waiting.into_iter();
        self.effects
            .extend(unstarted.map(|(_, op)| Effect::Fail(op, VolumeError::Shutdown)));
        let (name, process) = (session.arrival.guest.name, session.arrival.guest.process);
        if self.is_present(name) {
            return;
        }
        let is_answered = self.known(name).is_answered;
        if is_answered && !self.is_shared {
            if let Some(process) = process.filter(|_| said != Some(Want::Goodbye)) {
                self.tell(GuestAction::Watch(name, process));
            }
            // A guest without a name can't come back.
            if let Some(want) = said.or((name == GuestName::NONE).then_some(Want::Goodbye)) {
                let session = (want == Want::Handover).then_some(id);
                return self.say_goodbye(Goodbye {
                    name,
                    want,
                    rings,
                    session,
                });
            }
        }
        let has_room = self.guests.len() <= self.sessions.len() + ABSENT_MAX;
        if !is_answered || !has_room || self.link == Link::Free {
            self.forget(name);
        }
    }

    /// The gate forgets the guest after a handover too. So the guest's next session claims, which ends the handover.
    fn say_goodbye(&mut self, goodbye: Goodbye) {
        self.unmark(goodbye.name);
        self.forget(goodbye.name);
        if self.goodbyes.len() < GOODBYES_MAX && !self.goodbyes.contains(&goodbye) {
            self.goodbyes.push_back(goodbye);
        }
    }

    fn forget(&mut self, name: GuestName) {
        self.guests.remove(&name);
        self.owner.take_if(|owner| *owner == name);
    }

    /// Whether a mark may stand in for meta's note of this reader.
    fn may_mark(&self, name: GuestName) -> bool {
        let is_new = self
            .guests
            .get(&name)
            .is_some_and(|known| known.standing == Standing::None);
        is_new && self.link == Link::Attached && self.has_other_owner(name) && !self.is_taking(name)
    }

    fn marked(&mut self, name: GuestName) {
        if self.may_mark(name) {
            let known = self.known(name);
            (known.standing, known.is_marked) = (Standing::Beside, true);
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
            self.tell(GuestAction::Unmark(name));
        }
    }

    fn lose_link(&mut self) {
        (self.link, self.owner) = (Link::Free, None);
        let is_shared = self.is_shared;
        self.restage(|_, session| match session.ends_with_attachment(is_shared) {
            true => Some(Stage::Refused(VolumeError::Fenced)),
            false => Some(Stage::Fresh),
        });
        let sessions = &self.sessions;
        self.guests.retain(|name, known| {
            known.standing = match known.standing {
                Standing::None | Standing::Beside => Standing::None,
                Standing::Reading(_) | Standing::Spoiled => Standing::Spoiled,
            };
            sessions.values().any(|session| session.arrival.guest.name == *name)
        });
    }

    /// Takes their rights from the sessions that `choose` gives a stage. Refused and closed sessions stay so.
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
        }
    }

    /// D4: the guest has given up its other TCP connections. What waits in them must never be written.
    fn close_former(&mut self, name: GuestName, newest: SessionId) {
        self.restage(|id, session| {
            let is_former = id < newest || (id > newest && session.stage != Stage::Fresh);
            let is_own = session.arrival.mode == ClaimMode::Remote && session.arrival.guest.name == name;
            (is_own && is_former).then_some(Stage::Closed)
        });
    }

    /// Starts or refuses what can be decided, and asks meta about the rest.
    fn advance(&mut self) {
        self.abandon_claim();
        self.serve();
        self.claim(false);
        self.tell_devices();
    }

    fn serve(&mut self) {
        let busy = self.sessions.iter().filter(|(_, session)| !session.waiting.is_empty());
        for id in busy.map(|(id, _)| *id).collect::<Vec<_>>() {
            while let Some(&(need, _)) = self.sessions[&id].waiting.front() {
                let (need, error) = match self.step(id, need) {
                    Step::Wait => break,
                    Step::Start => (need, None),
                    Step::Probe => (Need::Nothing, None),
                    Step::Fail(error) => (need, Some(error)),
                };
                let writes = error.is_none() && need == Need::Write;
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

    fn step(&mut self, id: SessionId, need: Need) -> Step {
        let session = &self.sessions[&id];
        let name = session.arrival.guest.name;
        if session.stage == Stage::Fresh
            && let Some(step) = session.device.as_ref().and_then(|device| device.step(need))
        {
            return step;
        }
        match &session.stage {
            Stage::Refused(error) => return Step::Fail(error.clone()),
            Stage::Closed => return Step::Wait,
            Stage::Served if need == Need::Write && self.is_paused() => return Step::Wait,
            Stage::Served => return Step::Start,
            Stage::Fresh | Stage::Granted if !self.is_entitled(session) => return self.step_beside(name, need),
            Stage::Fresh | Stage::Granted => {}
        }
        if self.is_shared {
            self.close_former(name, id);
        }
        if self.link != Link::Attached || self.orphans > 0 {
            return Step::Wait;
        }
        self.session(id).stage = Stage::Served;
        self.step(id, need)
    }

    fn step_beside(&mut self, name: GuestName, need: Need) -> Step {
        let lost = |why: &str| Step::Fail(VolumeError::Lost(why.to_string()));
        match (self.guests[&name].standing, need) {
            (Standing::Spoiled, _) => {
                lost("it read beside another guest, and the export has given up the volume since")
            }
            (Standing::Reading(_), Need::Write) if self.is_stale(name) => {
                lost("it reads beside another guest, which has written since")
            }
            (_, Need::Nothing) | (Standing::Reading(_), Need::Read) => Step::Start,
            (Standing::Beside, Need::Read)
                if self.link == Link::Attached && self.orphans == 0 && !self.is_taking(name) =>
            {
                let is_quiet = self.sessions.values().all(|session| session.writes == 0);
                self.known(name).standing = Standing::Reading(is_quiet.then_some(self.writes_started));
                Step::Start
            }
            _ => Step::Wait,
        }
    }

    /// Whether the session needs no claim.
    fn is_entitled(&self, session: &Session<T>) -> bool {
        let is_owner = self.owner == Some(session.arrival.guest.name) && session.arrival.mode != ClaimMode::Remote;
        is_owner || session.stage == Stage::Granted || (self.is_shared && self.link != Link::Free)
    }

    /// Whether the disk may have changed since this reader's first read.
    fn is_stale(&self, name: GuestName) -> bool {
        match self.guests[&name].standing {
            Standing::None | Standing::Beside => false,
            Standing::Reading(writes) => writes != Some(self.writes_started),
            Standing::Spoiled => true,
        }
    }

    fn has_other_owner(&self, name: GuestName) -> bool {
        self.owner.is_some_and(|owner| owner != name)
    }

    fn is_present(&self, name: GuestName) -> bool {
        self.sessions.values().any(|session| session.arrival.guest.name == name)
    }

    fn known(&mut self, name: GuestName) -> &mut Known {
        self.guests.get_mut(&name).expect("a guest with a session is known")
    }

    fn session(&mut self, id: SessionId) -> &mut Session<T> {
        self.sessions.get_mut(&id).expect("the caller has it")
    }

    fn tell(&mut self, action: GuestAction) {
        self.effects.push_back(Effect::Driver(action));
    }
}
