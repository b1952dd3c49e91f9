//! The gate's claims (requests to the metadata servers for access to a disk), and the handling of their responses
//! (rulings).

use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{ClaimNumber, GuestName, GuestTurn, RingPosition};
use cairn_proto::time::Time;

use super::api::{ClaimMode, Effect, GuestAction, RequiredAccess, SessionId};
use super::limits::{CLAIM_PAUSE, CONTEST_PAUSE, FOLLOWER_PAUSE, HANDOVER_PAUSE};
use super::{AttachState, Gate, ReaderState, Session, Stage};
use crate::core::api::MetaError;
use crate::volume::api::VolumeError;

/// A notice to the metadata servers that a guest has left.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LeaveNotice {
    pub(super) name: GuestName,
    pub(super) want: ClaimKind,
    pub(super) rings: Option<RingPosition>,
    /// If the guest has stopped for a live migration, the session to notify once the metadata servers have recorded
    /// that.
    pub(super) session: Option<SessionId>,
}

impl LeaveNotice {
    pub(super) fn new(name: GuestName, want: ClaimKind) -> LeaveNotice {
        LeaveNotice {
            name,
            want,
            rings: None,
            session: None,
        }
    }
}

/// A message to the metadata servers that is in flight or waits to be retried: either a VM's request to use the disk,
/// or a notice that a VM has left.
pub(super) struct PendingClaim {
    claim: Claim,
    terms: ClaimTerms,
    /// The guest session that waits for the result. `None` if none waits, because the request only tells the metadata
    /// service that a guest has disconnected.
    session: Option<SessionId>,
    /// If this request reports that a guest has stopped for a live migration, the session to notify once the metadata
    /// servers have recorded that.
    handover_of: Option<SessionId>,
    /// Whether writes of the guest that owns the disk must wait, because this claim asks for the disk on behalf of a
    /// guest that has already read it. Otherwise: (1) The reader's claim is in flight. (2) The owner writes. (3) The
    /// disk is granted to a guest whose reads are stale.
    pauses_owner: bool,
    /// Time at which to resend the claim after a failure; `None` while it is in flight.
    pub(super) retry_at: Option<Time>,
    has_failed: bool,
}

impl<T> Gate<T> {
    /// Returns whether a VM's request to use the disk, or a notice that a VM has left, is in flight to the metadata
    /// servers.
    pub fn is_claiming(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.retry_at.is_none())
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.pauses_owner)
    }

    /// Returns whether a pending request to the metadata servers may be making the VM `name` the owner of the disk.
    pub(super) fn is_taking(&self, name: GuestName) -> bool {
        let claim = self.pending.as_ref().map(|pending| &pending.claim);
        claim.is_some_and(|claim| claim.guest.name == name && matches!(claim.kind, ClaimKind::Take | ClaimKind::Read))
    }

    /// Sends the metadata servers the next claim (a guest's request for the disk, or a notice that a guest has left),
    /// unless one is pending. Notices go first, because these guests may already have reconnected. `has_just_looked`
    /// means that the servers have just answered a query, and so are known to be reachable.
    pub(super) fn claim(&mut self, has_just_looked: bool) {
        if self.pending.is_some() {
            return;
        }
        if let Some(notice) = self.leave_notices.pop_front() {
            let guest = Guest {
                name: notice.name,
                ..Guest::default()
            };
            return self.send(guest, notice.want, None, Some(notice));
        }
        // A grant now would end the guest turn for which the attachment is being requested.
        if self.link == AttachState::Attaching {
            return;
        }
        let mut sessions = self.sessions.iter();
        let Some((id, want)) = sessions.find_map(|(id, session)| Some((*id, self.want_of(session)?))) else {
            return;
        };
        if self.sessions[&id].only_in.is_some_and(|turn| turn != self.turn) {
            let turn = self.sessions[&id].only_in;
            self.restage(|_, it| (it.only_in == turn && it.stage == Stage::Fresh).then_some(Stage::Closed));
            return self.claim(has_just_looked);
        }
        let guest = self.sessions[&id].arrival.guest.clone();
        // First check that the metadata servers respond. While they are down, a second writer must not disturb the
        // owner.
        let looks_first = want == ClaimKind::Take && self.has_other_owner(guest.name) && !has_just_looked;
        self.send(guest, if looks_first { ClaimKind::Query } else { want }, Some(id), None);
    }

    fn want_of(&self, session: &Session<T>) -> Option<ClaimKind> {
        if session.stage != Stage::Fresh || self.is_entitled(session) {
            return None;
        }
        let name = session.arrival.guest.name;
        let known = &self.guests[&name];
        let need = session.waiting.front().map(|(need, _)| *need);
        if session.path.is_some() {
            return self.is_path_claim_due(session).then_some(ClaimKind::Path);
        }
        if let Some(device) = &session.device {
            return device.want(need, session.claim_at.is_none());
        }
        match (known.reader_state, need, session.arrival.mode) {
            (_, Some(RequiredAccess::Write), _) if known.is_following => Some(ClaimKind::Take),
            _ if session.claim_at.is_some() => None,
            _ if known.is_following => Some(ClaimKind::Read),
            (ReaderState::Invalidated, ..) | (ReaderState::None, None, _) => None,
            (ReaderState::None, _, ClaimMode::Command) => Some(ClaimKind::TakeIfUnused),
            (ReaderState::None, Some(RequiredAccess::Read), ClaimMode::Local) if self.owner.is_some() => {
                Some(ClaimKind::ReadAlongside)
            }
            (ReaderState::None, Some(RequiredAccess::Read), ClaimMode::Local) => Some(ClaimKind::Read),
            (ReaderState::None, ..) => Some(ClaimKind::Take),
            (_, Some(RequiredAccess::Write), _) if !self.is_stale(name) => Some(ClaimKind::Take),
            _ if known.is_marked => Some(ClaimKind::ReadAlongside),
            // The first guest has left, so take the disk. As a mere reader, this guest would not survive a restart of
            // the export.
            (_, _, ClaimMode::Local) if self.is_vacant && self.owner.is_none() && !self.is_stale(name) => {
                Some(ClaimKind::Read)
            }
            _ => None,
        }
    }

    fn send(&mut self, guest: Guest, want: ClaimKind, session: Option<SessionId>, notice: Option<LeaveNotice>) {
        let number = self.next_claim;
        self.next_claim = ClaimNumber(number.0 + 1);
        let arrival = session.map(|id| &self.sessions[&id].arrival);
        let remote = arrival.filter(|arrival| arrival.mode == ClaimMode::Remote);
        let mut terms = arrival.map(|arrival| arrival.terms).unwrap_or_default();
        terms.is_forced |= session.is_some_and(|id| self.sessions[&id].is_forced_device());
        let known = self.guests.get(&guest.name);
        let has_read = known.is_some_and(|known| matches!(known.reader_state, ReaderState::Reading(_)));
        let claim = Claim {
            run: self.run,
            number,
            guest,
            kind: want,
            turn: remote.map_or(self.turn, |arrival| arrival.turn),
            holds: self.link == AttachState::Attached,
            known_since: known.map_or(number, |known| known.since),
            rings: notice.map_or(arrival.and_then(|arrival| arrival.rings), |notice| notice.rings),
            may_wait: session.is_some_and(|id| self.sessions[&id].handover_deadline.is_some()),
        };
        self.emit(GuestAction::Claim(claim.clone(), terms));
        let pauses_owner = want == ClaimKind::Take && has_read;
        self.pending = Some(PendingClaim {
            claim,
            terms,
            session,
            handover_of: notice.and_then(|notice| notice.session),
            pauses_owner,
            retry_at: None,
            has_failed: false,
        });
    }

    pub(super) fn retry(&mut self, now: Time) {
        if let Some(pending) = &mut self.pending
            && pending.retry_at.take_if(|at| *at <= now).is_some()
        {
            self.effects
                .push_back(Effect::Driver(GuestAction::Claim(pending.claim.clone(), pending.terms)));
        }
    }

    /// Drops a failed request for ownership of the disk instead of retrying it, if the connection that made it has
    /// ended. Its VM may now be running on another host.
    pub(super) fn abandon_claim(&mut self) {
        let is_needless = |pending: &PendingClaim| pending.session.is_some() && self.claimant(pending).is_none();
        if !self.is_claiming() && self.pending.as_ref().is_some_and(is_needless) {
            let pending = self.pending.take().expect("it was just seen");
            self.give_up(&pending);
        }
    }

    /// Cleans up after a request for the disk whose outcome is unknown: the metadata servers may have granted it, or
    /// may still do so. If it would have moved the disk to a guest that was only reading, the current owner is no
    /// longer certain, and must request the disk again.
    fn give_up(&mut self, pending: &PendingClaim) {
        if pending.pauses_owner {
            self.owner = None;
            self.restage(|_, _| Some(Stage::Fresh));
        }
    }

    /// Returns the session on whose behalf `pending` requests the disk, if that session still exists and is waiting for
    /// the decision.
    fn claimant(&self, pending: &PendingClaim) -> Option<SessionId> {
        pending.session.filter(|id| {
            self.sessions
                .get(id)
                .is_some_and(|session| session.stage == Stage::Fresh)
        })
    }

    pub(super) fn handle_ruling(&mut self, now: Time, result: Result<Ruling, MetaError>) {
        let mut pending = self.pending.take().expect("a ruling answers a claim");
        // Servers restored from an old backup don't know this attachment. That must not end it.
        let result = result.and_then(|ruling| {
            match self.link == AttachState::Attached && ruling.held.is_none() && ruling.turn < self.turn {
                true => Err(MetaError::Unreachable(
                    "the metadata servers have outdated state that predates this attachment".to_string(),
                )),
                false => Ok(ruling),
            }
        });
        match result {
            Ok(ruling) => {
                (self.turn, self.is_vacant) = (ruling.turn, ruling.is_vacant);
                if let Some(id) = pending.handover_of {
                    self.emit(GuestAction::HandedOver(id));
                } else if !pending.claim.kind.is_leaving() {
                    self.handle_command(now, &pending, ruling);
                }
                self.serve();
                self.claim(pending.claim.kind == ClaimKind::Query);
            }
            Err(error @ (MetaError::Refused(_) | MetaError::NotFound(_))) => {
                let refused = Stage::Refused(VolumeError::Gone(error.to_string()));
                self.restage(|id, _| (Some(id) == pending.session).then(|| refused.clone()));
                self.give_up(&pending);
            }
            Err(error) => {
                let is_first = !std::mem::replace(&mut pending.has_failed, true);
                if pending.session.is_some() && is_first {
                    let description = &pending.claim.guest.description;
                    self.emit(GuestAction::Warn(format!(
                        "{description} can't attach the volume yet: {error}"
                    )));
                }
                pending.retry_at = Some(now + if is_first { CLAIM_PAUSE.0 } else { CLAIM_PAUSE.1 });
                self.pending = Some(pending);
            }
        }
    }

    fn handle_command(&mut self, now: Time, pending: &PendingClaim, ruling: Ruling) {
        let claim = &pending.claim;
        let name = pending.claim.guest.name;
        (self.is_shared, self.ruled_turn) = (ruling.is_shared, ruling.turn);
        let is_fenced = self.link == AttachState::Attached && ruling.held.is_none();
        let may_be_valid = |turn: &GuestTurn| *turn == ruling.turn || ruling.turn.may_follow_recovery();
        if let Some(turn) = self.device_turn().filter(|turn| is_fenced && may_be_valid(turn)) {
            // Re-attach instead of fencing: another session's claim must not fail the requests of a block device that
            // still owns the disk.
            self.link = AttachState::Attaching;
            self.effects.push_back(Effect::Attach { turn, held: None });
        } else if is_fenced {
            self.effects.push_back(Effect::Fence);
            self.lose_link();
        }
        if ruling.verdict == Verdict::Granted
            && let Some(former) = self.owner.take_if(|owner| *owner != name)
        {
            self.refuse(
                former,
                format!("the volume was taken over by {}", claim.guest.description),
            );
        }
        // The owner was evicted. Otherwise the new guest would only read alongside it, and be fenced with it.
        if ruling.is_vacant
            && ruling.turn > self.granted_turn
            && let Some(evicted) = self.owner.take_if(|owner| *owner != GuestName::NONE)
        {
            self.refuse(evicted, "the guest was evicted from the volume".to_string());
        }
        if ruling.verdict == Verdict::Granted && ruling.is_shared {
            self.carry_shared_sessions(claim.turn, ruling.turn);
        }
        self.apply_ruling_to_paths(claim, &ruling);
        match self.claimant(pending) {
            Some(id) if claim.kind == ClaimKind::Path => self.apply_path_verdict(now, id, ruling),
            Some(id) => self.apply_verdict(now, id, claim, ruling),
            None => {}
        }
    }

    /// Applies the verdict on `claim` to the session `id`, which is waiting for it.
    fn apply_verdict(&mut self, now: Time, id: SessionId, claim: &Claim, ruling: Ruling) {
        let name = claim.guest.name;
        let session = &self.sessions[&id];
        let is_old = ruling.verdict == Verdict::NotGranted && ruling.turn != session.arrival.turn;
        if is_old && session.is_bound_to_turn(ruling.is_shared) {
            return self.restage(|other, _| (other == id).then_some(Stage::Closed));
        }
        let claims_when_idle = session.device.is_some() || self.guests[&name].is_following;
        let is_needless = self.link == AttachState::Free && session.waiting.is_empty() && !claims_when_idle;
        match ruling.verdict {
            // D6: the migration source has not handed over yet.
            Verdict::NotGranted if claim.may_wait && claim.kind != ClaimKind::Query && ruling.turn == claim.turn => {
                self.session(id).claim_at = Some(now + HANDOVER_PAUSE);
                return;
            }
            Verdict::NotGranted => return,
            Verdict::Contested => {
                self.session(id).claim_at = Some(now + CONTEST_PAUSE);
                return;
            }
            Verdict::Following => {
                self.guest_record(name).is_following = self.sessions[&id].device.is_none();
                self.session(id).claim_at = Some(now + FOLLOWER_PAUSE);
                return self.session(id).note_admitted(true);
            }
            Verdict::Busy(why) => return self.handle_busy(id, &claim.guest, why),
            Verdict::Lost(why) => {
                self.emit(GuestAction::Warn(format!(
                    "{} was denied access to the volume: {why}",
                    claim.guest.description
                )));
                self.unmark(name);
                return self.refuse(name, why);
            }
            _ if is_needless || self.guests[&name].reader_state == ReaderState::Invalidated => return,
            Verdict::ReadAlongside if self.guests[&name].reader_state == ReaderState::None => {
                self.guest_record(name).reader_state = ReaderState::Permitted
            }
            Verdict::ReadAlongside => {}
            Verdict::Granted if self.is_stale(name) => return,
            Verdict::Granted => {
                self.owner = (!ruling.is_shared).then_some(name);
                self.guest_record(name).reader_state = ReaderState::None;
                self.guest_record(name).is_following = false;
                self.session(id).claim_at = None;
                self.session(id).stage = Stage::Granted;
                self.session(id).note_admitted(false);
                self.granted_turn = ruling.turn;
                self.close_former(name, id);
            }
        }
        self.unmark(name);
        self.attach_if_free(&ruling);
    }

    pub(super) fn attach_if_free(&mut self, ruling: &Ruling) {
        if self.link == AttachState::Free {
            self.link = AttachState::Attaching;
            self.effects.push_back(Effect::Attach {
                turn: ruling.turn,
                held: ruling.held,
            });
        }
    }

    /// Handles the verdict that a living guest keeps the disk. A guest that reads alongside it may continue to read.
    fn handle_busy(&mut self, id: SessionId, guest: &Guest, why: String) {
        self.emit(GuestAction::Warn(format!("{} was refused: {why}", guest.description)));
        if let Some(device) = &mut self.session(id).device {
            device.is_busy = true;
        }
        match &mut self.guest_record(guest.name).reader_state {
            ReaderState::Reading(writes) => *writes = None,
            _ => self.refuse(guest.name, why),
        }
    }

    /// Handles a grant of a shared volume, which was claimed in turn `old` and has begun turn `new`. The sessions of
    /// turn `old` stay current, because this export's own grants don't separate them from their guests. A session of an
    /// earlier turn may hold a request that its guest has since repeated at another export (D12).
    fn carry_shared_sessions(&mut self, old: GuestTurn, new: GuestTurn) {
        self.restage(|_, session| {
            let opened_in = session.is_bound_to_turn(true).then_some(session.arrival.turn);
            let is_old = session.only_in.or(opened_in).is_some_and(|turn| turn < old);
            (is_old && session.stage == Stage::Fresh).then_some(Stage::Closed)
        });
        for session in self.sessions.values_mut() {
            let turns = session.only_in.iter_mut().chain([&mut session.arrival.turn]);
            turns.filter(|turn| **turn == old).for_each(|turn| *turn = new);
        }
    }

    /// Permanently fails the current sessions of the guest `name`. The metadata servers decide on its later sessions.
    fn refuse(&mut self, name: GuestName, why: String) {
        let refused = Stage::Refused(VolumeError::Lost(why));
        self.restage(|_, session| (session.arrival.guest.name == name).then(|| refused.clone()));
        self.owner.take_if(|owner| *owner == name);
        if let Some(known) = self.guests.get_mut(&name) {
            known.reader_state = ReaderState::None;
            known.is_following = false;
        }
    }
}
