//! Finds and moves misplaced replicas: those whose device no longer matches their volume's placement rules, because the
//! volume's profile (its placement policy), a node's label or a device's storage medium has changed.

use std::collections::BTreeSet;

use cairn_proto::ids::{DeviceId, GroupId};

use super::Round;
use crate::limits::{MISFIT_FAILURES_MAX, MISFIT_GROUPS_MAX, UNHEALTHY_MAX};
use crate::state::model::{MovePurpose, State};
use crate::state::placement::{PlacementRule, Site};

/// Incremental scan of all groups for misplaced replicas, those on a device that violates their volume's placement
/// rules. Each balancing round covers one batch of the groups.
#[derive(Debug, Default)]
pub(crate) struct MisplacedScan {
    next: GroupId,
    /// Up to `UNHEALTHY_MAX` groups that are known to have a replica on a device that violates the volume's placement
    /// rules.
    pub(crate) known: BTreeSet<GroupId>,
    /// Groups with a replica that violates its volume's placement rules and for which no suitable device to move to was
    /// found. A subset of `known`.
    pub(crate) without_target: BTreeSet<GroupId>,
}

/// Returns an in-sync device of group `id` that violates the volume's placement rules, if there is one.
pub(crate) fn misplaced_device(state: &State, id: GroupId) -> Option<DeviceId> {
    let members = &state.groups().get(&id)?.in_sync;
    let rule = PlacementRule::of(state, id.volume);
    let unfit = members
        .iter()
        .find(|it| rule.fit(state, &state.devices()[*it]).is_err());
    let too_close = || {
        // Without a profile the required failure domain never changes, and `moves` handles relocated hardware.
        state.settings().profiles.get(&state.volumes()[&id.volume].profile)?;
        let mut taken = BTreeSet::new();
        members
            .iter()
            .find(|it| Site::of(state, it).is_some_and(|site| !taken.insert(site.domain(rule.spread))))
    };
    unfit.or_else(too_close).copied()
}

impl MisplacedScan {
    pub(super) fn advance(&mut self, round: &mut Round<'_>) {
        let state = round.state;
        if state.settings().profiles.is_empty() && state.media().count() <= 1 {
            *self = MisplacedScan::default();
            return;
        }
        self.known.retain(|id| misplaced_device(state, *id).is_some());
        self.without_target.retain(|id| self.known.contains(id));
        let mut ids = state.groups().range(self.next..).map(|(id, _)| *id);
        let mut failures = 0;
        for id in ids.by_ref().take(MISFIT_GROUPS_MAX) {
            let Some(from) = misplaced_device(state, id) else {
                continue;
            };
            self.known.extend((self.known.len() < UNHEALTHY_MAX).then_some(id));
            failures += usize::from(!self.try_move(round, id, from));
            if failures >= MISFIT_FAILURES_MAX {
                break;
            }
        }
        self.next = ids.next().unwrap_or_default();
    }

    /// Tries to start moving the misplaced replica of group `id` off device `from`. Returns false only if a search for
    /// a target device was made and failed. The caller limits such searches, because each inspects all devices.
    fn try_move(&mut self, round: &mut Round<'_>, id: GroupId, from: DeviceId) -> bool {
        let must_wait = round.state.settings().balance_paused || round.traffic.has_repairs;
        if must_wait || !round.traffic.has_free_slot(&from) || !round.may_move(id, &from) {
            return true;
        }
        let vacancy = round.vacancy(id, from);
        let chosen = round
            .spares
            .choose(&vacancy, |device| round.traffic.has_free_slot(device));
        if let Some(to) = chosen {
            self.without_target.remove(&id);
            let cause = "the replica's device does not match the volume's medium or profile".to_string();
            round.begin(id, (from, to), MovePurpose::Profile, cause);
        } else if round.traffic.moves.is_empty() && self.known.contains(&id) {
            self.without_target.insert(id);
        }
        chosen.is_some()
    }
}
