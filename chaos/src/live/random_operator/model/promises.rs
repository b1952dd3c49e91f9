//! Compares the protection that each volume has with what it had before, and with what the step has asked for.

use std::collections::BTreeSet;

use super::{Model, Verdict, VolumeModel};
use crate::live::random_operator::protection::{Guard, Loss, guards};
use crate::live::random_operator::step::{Effect, Outcome, Step};
use crate::live::random_operator::view::{Role, Site, View, Volume, mentions};

/// A volume's relation to the mirror of a primary, with the UUID that it has had as a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Membership {
    None,
    Member(String),
    /// The volume has left the mirror for the trash.
    Trashed(String),
}

impl Model {
    pub(super) fn check_promises(&mut self, step: &Step, outcome: &Outcome, verdict: &mut Verdict) {
        for effect in &step.effects {
            self.change_promises(step.site, effect, outcome);
        }
        for site in Site::BOTH {
            let own = &mut self.sites[site as usize];
            for (id, volume) in &mut own.volumes {
                let listed = own.view.volume(*id);
                let lost = volume.take_losses(&own.view, listed);
                let origins = Vec::from_iter(listed.into_iter().flat_map(|it| own.view.origins_of(it)));
                let silent = lost
                    .into_iter()
                    .filter(|guard| !is_announced(step, outcome, &volume.name, &origins, guard));
                verdict.losses.extend(silent.map(|guard| Loss {
                    site,
                    volume: volume.name.clone(),
                    guard,
                }));
            }
        }
    }

    fn change_promises(&mut self, site: Site, effect: &Effect, outcome: &Outcome) {
        let (Effect::Asks(id, _) | Effect::Ends(id, _) | Effect::Deletes(id, _)) = effect else {
            return;
        };
        let Some(VolumeModel { promised, .. }) = self.sites[site as usize].volumes.get_mut(id) else {
            return;
        };
        match effect {
            Effect::Asks(_, guard) if outcome.is_ok => drop(promised.insert(guard.clone())),
            Effect::Ends(_, guard) => drop(promised.remove(guard)),
            Effect::Deletes(_, true) => promised.retain(|guard| matches!(guard, Guard::Lock(_))),
            // What the deletion has not announced must be there again when the volume is restored from the trash.
            Effect::Deletes(_, false) => promised.retain(|guard| *guard != Guard::Live && !outcome.announces(guard)),
            _ => {}
        }
    }
}

/// Returns whether the command has told the user that `volume`, a clone of `origins`, loses this protection.
fn is_announced(step: &Step, outcome: &Outcome, volume: &str, origins: &[&Volume], guard: &Guard) -> bool {
    // What a take-over says of mirrors and schedules is that the new volume gets them.
    let is_replacement = |effect: &Effect| matches!(effect, Effect::Creates(new) if new.replaces.is_some());
    // A command that lowers the replicas of an origin counts its clones, and does not name them.
    let is_counted = matches!(guard, Guard::Replicas(_))
        && origins.iter().any(|it| {
            outcome
                .said()
                .contains(&format!("of its clones read from `{}`", it.name))
        });
    let is_subject = mentions(&step.to_string(), volume) || outcome.names(volume) || is_counted;
    outcome.announces(guard) && is_subject && !step.effects.iter().any(is_replacement)
}

impl VolumeModel {
    /// Promises the mirror to a former member that has returned from the trash, unless another volume has taken its
    /// UUID, or this site is no longer the primary of that mirror.
    fn note_membership(&mut self, view: &View, listed: &Volume) {
        let uuid = listed.uuid.clone();
        let is_replaced = view.volumes.iter().any(|it| it.uuid == uuid && it.id != listed.id);
        let former = std::mem::replace(&mut self.membership, Membership::None);
        if is_replaced || listed.follower || view.mirror.is_none() {
            return;
        }
        if listed.is_live() {
            let must_rejoin = former == Membership::Trashed(uuid.clone()) && view.role() == Some(Role::Primary);
            self.promised.extend(must_rejoin.then_some(Guard::Mirror));
            if listed.mirror.is_some() {
                self.membership = Membership::Member(uuid);
            }
        } else if let Membership::Member(uuid) | Membership::Trashed(uuid) = former {
            self.membership = Membership::Trashed(uuid);
        }
    }

    /// Returns the promised protection that the volume lacks. Whatever it has now is promised from now on.
    fn take_losses(&mut self, view: &View, listed: Option<&Volume>) -> BTreeSet<Guard> {
        let Some(listed) = listed else {
            let mut lost = std::mem::take(&mut self.promised);
            lost.retain(|guard| matches!(guard, Guard::Exists | Guard::Lock(_)));
            return lost;
        };
        self.note_membership(view, listed);
        let mut present = guards(view, listed);
        if listed.follower {
            // Each point replaces the labels, and a promotion releases retired copies. A comparison checks both.
            present.remove(&Guard::Mirror);
            self.promised.retain(|guard| match guard {
                Guard::Mirror => false,
                Guard::Schedule(name) => view.schedules.iter().all(|it| it.name != *name),
                _ => true,
            });
        }
        let is_due = |guard: &Guard| match guard {
            Guard::Exists | Guard::Live => true,
            Guard::Schedule(_) => listed.is_usable(),
            _ => listed.is_live(),
        };
        let is_lost = |guard: &Guard| is_due(guard) && !present.contains(guard);
        let lost = self.promised.extract_if(.., is_lost).collect();
        // A follower may drop a copy that has never been complete. A comparison shows that it is.
        if listed.follower && !self.promised.contains(&Guard::Exists) {
            present.clear();
        }
        self.promised.extend(present.into_iter().filter(is_due));
        self.promised.extend((!listed.follower).then_some(Guard::Exists));
        lost
    }
}
