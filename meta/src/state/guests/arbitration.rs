//! Protects a living guest from a new one (D10), lets the target of a live migration follow its source (D11), and keeps
//! a shared volume on one export (D12). These rules apply in addition to D1 to D8.

use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind, ClaimTerms, Guest, Ruling, Verdict};
use cairn_proto::ids::{Generation, GuestName, GuestTurn, VolumeId};

use super::{CurrentGuest, FOLLOWER, Guests, LastClaim};
use crate::limits::{REFUSAL_EVENT_PAUSE_MS, REFUSAL_EVENTS_SEARCHED};
use crate::state::codec::{numbered, record};
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

numbered! {
    /// The leader's finding about the guest that has a volume, at the time when another guest claims the volume.
    pub enum Liveness {
        /// The leader can't decide yet. The new guest must repeat its claim.
        Unknown = 1,
        /// The guest has shown a sign of life while the new guest was waiting.
        Alive = 2,
        /// The guest has ended, or its export has been unresponsive for too long.
        Dead = 3,
    }
}

record! {
    /// Command that decides a guest's claim by all rules.
    pub struct ArbitrateClaim {
        /// The volume being claimed.
        pub volume: VolumeRef,
        /// The export's request on behalf of its guest.
        pub claim: Claim,
        /// The circumstances of the claim.
        pub terms: ClaimTerms,
        /// The leader's finding about the volume's current guest.
        pub liveness: Liveness,
        /// The turn in which the leader made that finding. In any other turn the finding is ignored.
        pub turn: GuestTurn,
    }
}

impl ArbitrateClaim {
    /// Creates the command as a caller submits it. The leader adds its finding before it proposes the command.
    pub fn new(volume: VolumeRef, claim: Claim, terms: ClaimTerms) -> ArbitrateClaim {
        ArbitrateClaim {
            volume,
            claim,
            terms,
            liveness: Liveness::Unknown,
            turn: GuestTurn(0),
        }
    }
}

impl Guests {
    /// Decides `claim` by all rules, and updates the record. `held` is the generation of the claiming export's
    /// attachment, if it has one. `liveness` is the leader's finding about the current guest.
    pub fn arbitrate(
        &mut self,
        time_ms: u64,
        claim: &Claim,
        terms: ClaimTerms,
        held: Option<Generation>,
        liveness: Liveness,
    ) -> Ruling {
        let is_current = claim.turn == self.turn && (held.is_some() || !claim.holds);
        let verdict = match terms.is_connecting {
            true => Some(self.screen_connection(claim, terms, liveness)),
            false if is_current && !claim.kind.is_leaving() => self.screen_claim(time_ms, claim, terms, liveness),
            false => None,
        };
        let verdict =
            verdict.unwrap_or_else(|| self.decide(time_ms, claim, held.is_some(), liveness == Liveness::Dead));
        if self.shared && verdict == Verdict::Granted {
            // All guests of the export count as one guest without a name.
            let guest = Guest {
                name: GuestName::NONE,
                process: None,
                ..claim.guest.clone()
            };
            let last = LastClaim::of(claim);
            self.guest = Some(CurrentGuest { guest, last });
        }
        self.ruling(verdict, held)
    }

    /// Returns whether granting `claim` would take the volume from another guest.
    pub fn is_contested_by(&self, claim: &Claim) -> bool {
        let Some(owner) = &self.guest else {
            return self.has_follower();
        };
        let is_same_export = owner.is_at_export_of(claim);
        match claim.guest.name {
            _ if self.shared => !is_same_export,
            name if name != owner.guest.name => true,
            GuestName::NONE => !is_same_export || owner.guest.family != claim.guest.family,
            _ => false,
        }
    }

    /// Predicts the verdict for a guest that is still connecting, and changes nothing. A guest that is already in
    /// `lost` is admitted, because it needs I/O errors: it would repeat a refused connection forever.
    fn screen_connection(&self, claim: &Claim, terms: ClaimTerms, liveness: Liveness) -> Verdict {
        let known = self.lost.iter().find(|loser| loser.name == claim.guest.name);
        match known.filter(|_| !self.shared) {
            Some(loser) if loser.follows => Verdict::Following,
            Some(_) => Verdict::NotGranted,
            None if terms.is_forced || !self.is_contested_by(claim) => Verdict::NotGranted,
            None if self.may_follow(claim, terms) => Verdict::Following,
            None => self.protect(liveness).unwrap_or(Verdict::NotGranted),
        }
    }

    /// Applies D10 to D12 to a claim of the current turn. Returns `None` if D1 to D8 decide.
    fn screen_claim(&mut self, time_ms: u64, claim: &Claim, terms: ClaimTerms, liveness: Liveness) -> Option<Verdict> {
        if terms.is_forced || claim.kind == ClaimKind::TakeIfUnused {
            return None;
        }
        if self.shared {
            return self.protect(liveness).filter(|_| self.is_contested_by(claim));
        }
        let known = self.lost.iter().find(|loser| loser.name == claim.guest.name);
        match (claim.kind, known) {
            (ClaimKind::Plug, None) if liveness == Liveness::Unknown && self.is_contested_by(claim) => {
                return Some(Verdict::Contested);
            }
            (ClaimKind::Plug | ClaimKind::Resume | ClaimKind::Follow, _) => return None,
            (_, Some(loser)) if loser.last.run == claim.run && loser.last.number > claim.number => return None,
            (_, Some(loser)) if loser.follows => return Some(self.follow(time_ms, claim, liveness)),
            (_, Some(loser)) if !loser.is_reader_of(claim) && loser.quiet_turn != Some(self.turn) => return None,
            _ => {}
        }
        if !self.is_contested_by(claim) || self.is_migrated(claim) {
            return None;
        }
        if known.is_none() && self.may_follow(claim, terms) {
            return Some(self.follow(time_ms, claim, liveness));
        }
        if self.reads_alongside(claim) {
            return None;
        }
        let verdict = self.protect(liveness)?;
        coverage::hit(Mark::LivingGuestProtected);
        if let Verdict::Busy(owner) = &verdict {
            // Without this entry: (1) A VM is refused, and keeps running. (2) The owner writes, and shuts down. (3) The
            // refused VM reconnects, and writes what follows from its old state.
            let name = claim.guest.name;
            self.record_lost(name, LastClaim::of(claim), owner, time_ms);
        }
        Some(verdict)
    }

    /// Returns the verdict that keeps the volume with its guest, or `None` if that guest is dead.
    fn protect(&self, liveness: Liveness) -> Option<Verdict> {
        match liveness {
            Liveness::Unknown => Some(Verdict::Contested),
            Liveness::Alive => Some(Verdict::Busy(self.describe_owner().to_string())),
            Liveness::Dead => None,
        }
    }

    pub(super) fn describe_owner(&self) -> &str {
        self.guest.as_ref().map_or(FOLLOWER, |owner| &owner.guest.description)
    }

    /// Returns whether the claiming VM may be the target of a live migration of the current guest (D11).
    fn may_follow(&self, claim: &Claim, terms: ClaimTerms) -> bool {
        let is_kin = |owner: &Guest| owner.family.is_none() || owner.family == claim.guest.family;
        terms.is_incoming && claim.guest.name != GuestName::NONE && self.named().is_some_and(is_kin)
    }

    /// Lets the target of a live migration read, and grants it the volume when it writes or its source has ended.
    fn follow(&mut self, time_ms: u64, claim: &Claim, liveness: Liveness) -> Verdict {
        if claim.kind == ClaimKind::Query {
            return Verdict::NotGranted;
        }
        if claim.kind == ClaimKind::Take || self.guest.is_none() || liveness == Liveness::Dead {
            return self.grant(time_ms, claim);
        }
        let name = claim.guest.name;
        let last = LastClaim::of(claim);
        let source = self.describe_owner().to_string();
        match self.lost.iter_mut().find(|loser| loser.name == name) {
            Some(follower) => follower.last = last,
            None => {
                let follower = self.record_lost(name, last, &source, time_ms);
                follower.expect("a follower has a name").follows = true;
            }
        }
        Verdict::Following
    }
}

impl State {
    pub(in crate::state) fn arbitrate_claim(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &ArbitrateClaim,
    ) -> Result<Outcome, Refusal> {
        let claim = &command.claim;
        let (id, volume) = self.find(&command.volume)?;
        let guests = &volume.guests;
        let terms = ClaimTerms {
            is_forced: command.terms.is_forced || (command.terms.is_tcp && volume.tcp_takeover),
            ..command.terms
        };
        let liveness = match command.turn == guests.turn {
            true => command.liveness,
            false => Liveness::Unknown,
        };
        if self.is_target_claim(id, claim) {
            self.check_claim(&command.volume, claim)?;
            return Ok(Outcome::ClaimDecided(
                self.rule_on_target_claim(time_ms, by, id, claim, liveness),
            ));
        }
        let owner = guests.is_taken().then(|| guests.describe_owner().to_string());
        let is_migrated = guests.is_migrated(claim);
        let mut ruling = self.rule_on_claim(time_ms, by, &command.volume, claim, |guests, held| {
            guests.arbitrate(time_ms, claim, terms, held, liveness)
        })?;
        match (&mut ruling.verdict, owner) {
            (Verdict::Busy(_), Some(owner)) => self.log_refusal(time_ms, id, claim, owner),
            (Verdict::Lost(reason), Some(owner)) if is_migrated => {
                *reason = format!("{reason}: {}", self.volumes[&id].describe_busy(&owner));
                self.log_refusal(time_ms, id, claim, owner);
            }
            _ => {}
        }
        Ok(Outcome::ClaimDecided(ruling))
    }

    /// Logs that a guest was refused, unless a recent event says the same. Hypervisors and platforms retry a start.
    pub(in crate::state) fn log_refusal(&mut self, time_ms: u64, id: VolumeId, claim: &Claim, owner: String) {
        let guest = claim.guest.description.clone();
        let event = Event::new(time_ms, EventDetails::GuestRefused { guest, owner });
        let event = event.of_volume(id, &self.volumes[&id].name);
        let is_repeat = |old: &Event| {
            old.volume == event.volume
                && old.details == event.details
                && time_ms < old.time_ms.saturating_add(REFUSAL_EVENT_PAUSE_MS)
        };
        let recent = self.events().rev().take(REFUSAL_EVENTS_SEARCHED);
        if !recent.map(|(_, event)| event).any(is_repeat) {
            self.log_event(event);
        }
    }
}
