//! Compares the protection that each volume has with what it had before, and with what the step has asked for.

use std::collections::BTreeSet;

use super::{Model, Verdict, VolumeModel};
use crate::live::random_operator::protection::{Guard, Loss, guards};
use crate::live::random_operator::step::{Effect, Outcome, Step};
use crate::live::random_operator::view::{Site, View, Volume, mentions};

impl Model {
    pub(super) fn check_promises(&mut self, step: &Step, outcome: &Outcome, verdict: &mut Verdict) {
        for effect in &step.effects {
            self.change_promises(step.site, effect, outcome);
        }
        for site in Site::BOTH {
            let own = &mut self.sites[site as usize];
            for (id, volume) in &mut own.volumes {
                let lost = volume.take_losses(&own.view, own.view.volume(*id));
                let silent = lost
                    .into_iter()
                    .filter(|guard| !is_announced(step, outcome, &volume.name, guard));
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

/// Returns whether the command has told the user that `volume` loses this protection.
fn is_announced(step: &Step, outcome: &Outcome, volume: &str, guard: &Guard) -> bool {
    // What a take-over says of mirrors and schedules is that the new volume gets them.
    let is_replacement = |effect: &Effect| matches!(effect, Effect::Creates(new) if new.replaces.is_some());
    let is_subject = mentions(&step.to_string(), volume) || outcome.names(volume) || outcome.said().contains("clone");
    outcome.announces(guard) && is_subject && !step.effects.iter().any(is_replacement)
}

impl VolumeModel {
    /// Returns the promised protection that the volume lacks. Whatever it has now is promised from now on.
    fn take_losses(&mut self, view: &View, listed: Option<&Volume>) -> BTreeSet<Guard> {
        let Some(listed) = listed else {
            let mut lost = std::mem::take(&mut self.promised);
            lost.retain(|guard| matches!(guard, Guard::Exists | Guard::Lock(_)));
            return lost;
        };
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
