//! Keeps a follower's previous point until the devices of all members know the last one (MR17).

use super::{LastPoint, Mirror};
use crate::state::model::{State, Volume};

impl Volume {
    /// Iterates over the last point and the fallback, as far as their snapshots exist.
    pub(super) fn kept_points(&self) -> impl Iterator<Item = LastPoint> {
        let points = self.mirror.iter().flat_map(|it| [it.last, it.fallback]);
        points.flatten().filter(|it| self.snapshot(it.layer).is_ok())
    }
}

impl State {
    /// Releases the fallback of each member, unless the devices of one have yet to learn of the last commit.
    pub(super) fn release_fallback(&mut self, mirror: &Mirror) {
        let members = self.mirror_members(mirror).map(|(key, it)| (mirror.members[&key], it));
        let keeping = members.filter(|(_, volume)| volume.mirror.as_ref().is_some_and(|it| it.fallback.is_some()));
        let ids = Vec::from_iter(keeping.map(|(id, _)| id));
        if !ids.iter().all(|id| self.volumes[id].history.table_applied) {
            return;
        }
        for id in ids {
            let volume = self.member_mut(id);
            volume.membership_mut().fallback = None;
            volume.revise();
        }
    }

    /// Makes the newest point that all members of a recovered follower have their last one. The other point stays as
    /// the fallback, because a member that is found later may change the choice.
    pub(super) fn choose_recovered_point(&mut self, mirror: &Mirror) {
        let has_point = |it: &Volume| !it.is_retired() && it.kept_points().next().is_some();
        let ids = Vec::from_iter(mirror.members.values().filter(|id| has_point(&self.volumes[id])));
        let is_complete = |point: &LastPoint| {
            point.id != 0
                && point.volumes as usize == ids.len()
                && ids
                    .iter()
                    .all(|id| self.volumes[id].kept_points().any(|it| it.id == point.id))
        };
        let candidates = ids.iter().take(1).flat_map(|id| self.volumes[id].kept_points());
        let Some(chosen) = candidates.filter(is_complete).max_by_key(|it| it.layer) else {
            return;
        };
        for id in ids {
            let volume = self.member_mut(*id);
            let member = volume.membership_mut();
            if member.last.is_none_or(|it| it.id != chosen.id) {
                std::mem::swap(&mut member.last, &mut member.fallback);
                member.absent_name = None;
                volume.revise();
            }
        }
    }
}
