//! Gate sessions of *initiators*: remote hosts that reach a volume over several paths, and retry a request on any of
//! them (rules NV2, NV4 and NV5). Each session is one path of one host. Invariants:
//!
//! 1. Each path claims for itself, so the metadata servers check every path against the list of hosts.
//! 2. At most one path of a host is granted or served.
//! 3. A path is served only after its host has responded to a challenge. The challenge was sent under the current
//!    attachment, after all former holders were fenced, and after the writes of all former paths had ended.
//! 4. A denial is confirmed only when the host has no session and no write in flight, and all former holders are
//!    fenced.

use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind, Ruling, Verdict};
use cairn_proto::ids::GuestName;
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use super::api::{Challenge, Effect, GuestAction, PathEvent, PathNotice, SessionId, may_span_recovery};
use super::claims::LeaveNotice;
use super::limits::{CHALLENGE_TIMEOUT, CONTEST_PAUSE};
use super::{AttachState, Gate, Session, Stage};
use crate::volume::api::{VolumeError, Waiver};

/// The additional state of a session that is a path of an initiator.
#[derive(Default)]
pub(super) struct Path {
    /// The challenge whose response is awaited.
    pub(super) challenge: Option<PendingChallenge>,
    /// The value of the last [`PathNotice::Preferred`].
    is_preferred: bool,
}

#[derive(Clone, Copy)]
pub(super) struct PendingChallenge {
    challenge: Challenge,
    pub(super) deadline: Time,
}

impl<T> Session<T> {
    pub(super) fn challenge(&self) -> Option<PendingChallenge> {
        self.path.as_ref()?.challenge
    }

    fn is_path_of(&self, name: GuestName) -> bool {
        self.path.is_some() && self.arrival.guest.name == name
    }
}

impl<T> Gate<T> {
    pub(super) fn handle_path_event(&mut self, event: PathEvent) {
        match event {
            PathEvent::Responded(id, challenge) => {
                if let Some(session) = self.sessions.get_mut(&id)
                    && let Some(path) = &mut session.path
                    && path.challenge.take_if(|it| it.challenge == challenge).is_some()
                {
                    session.stage = Stage::Served;
                }
            }
            PathEvent::Denied(name) => {
                self.restage(|_, session| session.is_path_of(name).then_some(Stage::Closed));
            }
            PathEvent::HolderInDoubt if self.link == AttachState::Attached => self.queue_drained(GuestName::NONE),
            PathEvent::HolderInDoubt | PathEvent::ConfirmationAwaited(_) => {}
        }
    }

    /// Tells the metadata servers that the host `name` can't write any more, unless writes of closed paths are still in
    /// flight. Call it for [`PathEvent::ConfirmationAwaited`], and only if the attachment has fenced all former
    /// holders.
    pub fn confirm_denial(&mut self, name: GuestName) {
        let is_drained = self.orphans == 0 || self.planted.is(Planted::DenialUndrained);
        if is_drained && self.link == AttachState::Attached {
            self.queue_drained(name);
            self.advance();
        }
    }

    /// Returns the terms on which the writes of former sessions may exceed the volume's limits. A remote host can
    /// change its path at will, so its writes are counted (rule Q5).
    pub fn orphan_waiver(&self) -> Waiver {
        if self.serves_initiators {
            Waiver::OnCredit
        } else {
            Waiver::Free
        }
    }

    /// Returns whether the volume was granted for initiators. If not, no path is served before a new grant.
    pub fn serves_initiators(&self) -> bool {
        self.serves_initiators
    }

    /// Returns whether paths wait for a call of [`sealed`](Self::sealed).
    pub fn awaits_seal(&self) -> bool {
        self.serves_initiators && self.link == AttachState::Attached && !self.is_sealed
    }

    /// Records that the attachment has sealed all groups, so that no former holder can complete a write.
    pub fn sealed(&mut self) {
        if self.awaits_seal() {
            self.is_sealed = true;
            self.advance();
        }
    }

    fn queue_drained(&mut self, name: GuestName) {
        self.push_notice(LeaveNotice::new(name, ClaimKind::Drained));
    }

    /// Returns whether the path `session`, which is not granted, should claim the volume now. It lets a granted path of
    /// its host finish its challenge, or the two would displace each other forever.
    pub(super) fn is_path_claim_due(&self, session: &Session<T>) -> bool {
        let is_rival = |it: &Session<T>| it.is_path_of(session.arrival.guest.name) && it.stage == Stage::Granted;
        !session.waiting.is_empty() && session.claim_at.is_none() && !self.sessions.values().any(is_rival)
    }

    /// Applies the part of a ruling that concerns all initiators. They never share a volume with other guests.
    pub(super) fn apply_ruling_to_paths(&mut self, claim: &Claim, ruling: &Ruling) {
        match (claim.kind, &ruling.verdict) {
            (ClaimKind::Path, Verdict::Granted) => {
                self.serves_initiators = true;
                let refused = Stage::Refused(VolumeError::Lost("the volume was given to remote hosts".to_string()));
                self.restage(|_, it| (it.path.is_none() && it.stage != Stage::Fresh).then(|| refused.clone()));
            }
            (_, Verdict::Granted) => {
                self.serves_initiators = false;
                self.restage(|_, it| it.path.is_some().then_some(Stage::Closed));
            }
            // A confirmation counts only in the current turn, and each denial begins a new one.
            (ClaimKind::Drained, _)
                if claim.turn != ruling.turn
                    && claim.guest.name != GuestName::NONE
                    && self.link == AttachState::Attached =>
            {
                self.queue_drained(claim.guest.name);
            }
            _ => {}
        }
        if may_span_recovery(claim.turn, ruling.turn) {
            // A recovery may have brought a name back, whose new denial must close other paths first. The driver
            // repeats the request for each confirmation that is still awaited.
            self.leave_notices.retain(|notice| notice.want != ClaimKind::Drained);
        }
        // Otherwise other guests would be served beside the initiators, without a claim.
        self.is_shared &= !self.serves_initiators;
    }

    pub(super) fn apply_path_verdict(&mut self, now: Time, id: SessionId, ruling: Ruling) {
        let name = self.sessions[&id].arrival.guest.name;
        match ruling.verdict {
            Verdict::Granted => {
                self.restage(|_, session| session.is_path_of(name).then_some(Stage::Fresh));
                // Each grant costs a Raft entry, so a host that alternates between its paths must be paced.
                for (other, session) in &mut self.sessions {
                    if *other != id && session.is_path_of(name) {
                        session.claim_at = Some(now + CONTEST_PAUSE);
                    }
                }
                self.session(id).stage = Stage::Granted;
                self.granted_turn = ruling.turn;
                self.attach_if_free(&ruling);
            }
            Verdict::Busy(_) => {
                // The pause also paces a host without another path, which retries at once.
                let session = self.session(id);
                session.claim_at = Some(now + CONTEST_PAUSE);
                let refused = std::mem::take(&mut session.waiting).into_iter();
                self.effects
                    .extend(refused.map(|(_, op)| Effect::Fail(op, VolumeError::Fenced)));
            }
            Verdict::Lost(_) => self.restage(|other, _| (other == id).then_some(Stage::Closed)),
            Verdict::Contested | Verdict::ReadAlongside | Verdict::Following => {
                self.session(id).claim_at = Some(now + CONTEST_PAUSE);
            }
            Verdict::NotGranted => {}
        }
    }

    /// Challenges the granted paths, once no write of a former path can take effect any more.
    ///
    /// Without the wait for the seal: (1) A host responds, and its write w1 waits here for the devices. (2) The host
    /// returns to the former holder, which still serves it, and writes w1 and w2. (3) This export writes w1 over w2.
    pub(super) fn challenge_paths(&mut self) {
        if self.link != AttachState::Attached || !self.is_sealed || self.orphans > 0 {
            return;
        }
        for (id, session) in &mut self.sessions {
            let Some(path) = &mut session.path else { continue };
            if session.stage != Stage::Granted || path.challenge.is_some() {
                continue;
            }
            if self.planted.is(Planted::PathUnchallenged) {
                session.stage = Stage::Served;
                continue;
            }
            self.last_challenge.0 += 1;
            path.challenge = Some(PendingChallenge {
                challenge: self.last_challenge,
                deadline: self.now + CHALLENGE_TIMEOUT,
            });
            let notice = PathNotice::Challenge(self.last_challenge);
            self.effects.push_back(Effect::Driver(GuestAction::Path(*id, notice)));
        }
    }

    /// Closes the paths whose hosts have not responded in time. Returns whether there were any.
    pub(super) fn expire_challenges(&mut self, now: Time) -> bool {
        let is_expired = |session: &Session<T>| session.challenge().is_some_and(|it| it.deadline <= now);
        let has_expired = self.sessions.values().any(is_expired);
        self.restage(|_, session| is_expired(session).then_some(Stage::Closed));
        has_expired
    }

    /// Notifies the driver of each path that has become its host's preferred one, or has ceased to be.
    pub(super) fn notify_paths(&mut self) {
        let mut preferred = std::collections::BTreeMap::new();
        if self.serves_initiators && self.link == AttachState::Attached {
            // Of two idle paths the newer one wins, because the host may have abandoned the older one.
            for (id, session) in self.sessions.iter().rev() {
                let name = session.arrival.guest.name;
                match session.stage {
                    Stage::Granted | Stage::Served => _ = preferred.insert(name, *id),
                    Stage::Fresh => _ = preferred.entry(name).or_insert(*id),
                    Stage::Refused(_) | Stage::Closed => {}
                }
            }
        }
        for (id, session) in &mut self.sessions {
            let Some(path) = &mut session.path else { continue };
            let is_preferred = preferred.get(&session.arrival.guest.name) == Some(id);
            if std::mem::replace(&mut path.is_preferred, is_preferred) != is_preferred {
                let notice = PathNotice::Preferred(is_preferred);
                self.effects.push_back(Effect::Driver(GuestAction::Path(*id, notice)));
            }
        }
    }

    /// Handles the end of the last path of the host `name`. With the last host the export gives up the volume, so that
    /// any other export gets it at once (rule NV8).
    pub(super) fn initiator_left(&mut self, name: GuestName) {
        self.forget(name);
        if self.serves_initiators && self.sessions.values().all(|session| session.path.is_none()) {
            coverage::hit(Mark::LastPathReleasesVolume);
            self.push_notice(LeaveNotice::new(GuestName::NONE, ClaimKind::Disconnect));
        }
    }
}
