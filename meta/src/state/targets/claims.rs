//! Decides the claims and attachments of a volume that has initiators (rules NV2 and NV4).

use cairn_proto::coverage::{self, Mark};
use cairn_proto::guests::{Claim, ClaimKind, Guest, Ruling, Verdict};
use cairn_proto::ids::{Generation, GuestName, VolumeId};

use super::{Target, describe_initiators};
use crate::state::command::Attach;
use crate::state::events::EventDetails;
use crate::state::guests::{CurrentGuest, Guests, LastClaim, Liveness};
use crate::state::{Refusal, State};

/// Describes the one guest that stands for all initiators of a volume.
const INITIATORS: &str = "remote hosts";

/// The relation of a claiming export to a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Route {
    /// The export is one of the target's paths.
    Path,
    /// The export is registered, but is no path of the target.
    Other,
    /// The claiming process has not registered yet.
    Unregistered,
}

impl Target {
    /// Decides `claim`, and updates both records. `held` is the generation of the claiming export's attachment, if it
    /// has one. `liveness` is the leader's finding about another export that serves the volume: `Dead` if the volume
    /// may move, and `Alive` if it must stay.
    pub fn arbitrate(
        &mut self,
        guests: &mut Guests,
        claim: &Claim,
        route: Route,
        held: Option<Generation>,
        liveness: Liveness,
    ) -> Ruling {
        // An export serves the guests of a shared volume without further claims.
        let is_shared = guests.shared && self.initiators.is_empty();
        let verdict = match claim.kind {
            ClaimKind::Path => self.decide_path(guests, claim, route, held.is_some(), liveness),
            ClaimKind::Drained => {
                if claim.turn == guests.turn && held.is_some() {
                    self.complete(guests, |it| it.name == claim.guest.name);
                }
                Verdict::NotGranted
            }
            kind if kind.is_leaving() => {
                guests.handle_disconnect(claim);
                Verdict::NotGranted
            }
            _ => Verdict::Busy(describe_initiators(&self.initiators)),
        };
        Ruling {
            is_shared,
            ..guests.ruling(verdict, held)
        }
    }

    fn decide_path(
        &mut self,
        guests: &mut Guests,
        claim: &Claim,
        route: Route,
        holds: bool,
        liveness: Liveness,
    ) -> Verdict {
        // The list comes before the test for a retry, because the initiator may have been denied since the grant.
        let is_claimant = |it: &super::Initiator| it.name == claim.guest.name && it.denial.is_none();
        let Some(index) = self.initiators.iter().position(is_claimant) else {
            return Verdict::Lost("the host is not allowed to use the volume".to_string());
        };
        match route {
            Route::Path => {}
            Route::Other => return Verdict::Lost("this export is not a path of the volume".to_string()),
            Route::Unregistered => return Verdict::Contested,
        }
        let last = LastClaim::of(claim);
        if guests.guest.as_ref().is_some_and(|owner| owner.last == last) {
            return Verdict::Granted;
        }
        if claim.turn != guests.turn || (claim.holds && !holds) {
            return Verdict::NotGranted;
        }
        // Under two names the host would have two active paths (rule NV5).
        if self.denied().any(|it| it.nqn == self.initiators[index].nqn) {
            return Verdict::Contested;
        }
        match liveness {
            _ if guests.guest.as_ref().is_none_or(|owner| owner.is_at_export_of(claim)) => {}
            Liveness::Dead => {}
            Liveness::Unknown => return Verdict::Contested,
            Liveness::Alive => return Verdict::Busy(format!("export `{}` serves the volume", self.served_by)),
        }
        self.initiators[index].was_granted = true;
        let guest = Guest {
            name: GuestName::NONE,
            export: claim.guest.export,
            description: INITIATORS.to_string(),
            ..Guest::default()
        };
        guests.next_turn();
        guests.guest = Some(CurrentGuest { guest, last });
        Verdict::Granted
    }
}

impl State {
    /// Returns whether the list of initiators decides `claim` on volume `id`, instead of rules D1 to D12.
    pub(crate) fn is_target_claim(&self, id: VolumeId, claim: &Claim) -> bool {
        matches!(claim.kind, ClaimKind::Path | ClaimKind::Drained) || self.targets.by_volume.contains_key(&id)
    }

    /// Returns the name of the export of `principal` that has sent `claim`.
    pub(crate) fn export_of_claim(&self, principal: &str, claim: &Claim) -> Option<&String> {
        self.export_with_id(principal, &[claim.run.0, claim.guest.export.0])
    }

    /// Decides a valid `claim` of the principal `by` for which [`is_target_claim`](Self::is_target_claim) holds.
    pub(in crate::state) fn rule_on_target_claim(
        &mut self,
        time_ms: u64,
        by: &str,
        id: VolumeId,
        claim: &Claim,
        liveness: Liveness,
    ) -> Ruling {
        let export = self.export_of_claim(by, claim).cloned();
        let held = self.volumes[&id].generation_held_by(claim.run, by);
        let owner = self.volumes[&id].guests.guest.as_ref();
        let is_new_run = owner.is_none_or(|owner| owner.last.run != claim.run);
        let ruling = self.change_target(time_ms, id, |target, volume| {
            let route = match &export {
                Some(name) if target.paths.contains(name) => Route::Path,
                Some(_) => Route::Other,
                None => Route::Unregistered,
            };
            let described = volume.guests.for_descriptor();
            let ruling = target.arbitrate(&mut volume.guests, claim, route, held, liveness);
            if volume.guests.for_descriptor() != described {
                volume.revise();
            }
            ruling
        });
        let Some(mut ruling) = ruling else {
            let guests = &mut self.volumes[&id].guests.clone();
            return Target::default().arbitrate(guests, claim, Route::Other, held, liveness);
        };
        match (&mut ruling.verdict, export) {
            (Verdict::Granted, Some(export)) => self.note_serving(time_ms, id, export, is_new_run),
            (Verdict::Busy(text), _) if claim.kind != ClaimKind::Path => {
                let owner = std::mem::replace(text, self.targets.by_volume[&id].describe_use(&self.volumes[&id].name));
                self.log_refusal(time_ms, id, claim, owner);
            }
            _ => {}
        }
        ruling
    }

    /// Records a grant to `export`. Its stay also begins again after a restart, because the leader would take a process
    /// that has not reported yet for dead.
    fn note_serving(&mut self, time_ms: u64, id: VolumeId, export: String, is_new_run: bool) {
        let target = self.targets.by_volume.get_mut(&id).expect("a grant needs an initiator");
        let previous = std::mem::replace(&mut target.served_by, export.clone());
        coverage::hit_if(is_new_run && previous == export, Mark::RestartedExportStays);
        if is_new_run || previous != export {
            target.served_since_ms = time_ms;
        }
        if !previous.is_empty() && previous != export {
            self.log_volume_event(id, time_ms, EventDetails::TargetMoved { export, previous });
        }
    }

    /// Refuses an attachment that would bypass the list of initiators. A repair, a renewal, and a probe of a volume
    /// without a holder remain possible.
    pub(in crate::state) fn check_target_attach(&self, by: &str, command: &Attach) -> Result<(), Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let is_permitted = match command.turn {
            _ if command.repair_worker => true,
            // The client must get `stale-generation`, which it retries: a refusal would fail its I/O.
            _ if command.after.is_some_and(|after| after != volume.generation) => true,
            Some(_) => volume
                .guests
                .guest
                .as_ref()
                .is_none_or(|owner| owner.last.run == command.client),
            None => !volume.is_held_for_guest() || volume.generation_held_by(command.client, by).is_some(),
        };
        match is_permitted {
            true => Ok(()),
            false => self.check_no_initiators(id),
        }
    }
}
