//! Bounds the work of a healing round by selecting which groups and volumes it inspects. If too many are unhealthy for
//! one pass (a *backlog*), also runs an incremental health survey.
//!
//! With a backlog, a round inspects the groups with a rebuild or move in progress, the most urgent known groups, and
//! the next slice of the rest. After one survey the groups with the fewest replicas therefore come first, and
//! unrepairable groups never starve the others.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};
use std::time::Duration;

use cairn_proto::ids::{GroupId, GroupIndex, VolumeId};
use cairn_proto::time::Time;

use super::condition::{HealthEvaluator, Survey, VolumeCondition};
use super::decide::{AvailabilityMap, HealSettings, urgency};
use super::observations::Observations;
use crate::limits::{
    HEAL_INTERVAL_MS, SPARE_SEARCHES_MAX, SURVEY_DEVICES_PER_INTERVAL, SURVEY_INTERVAL_MS, SURVEY_VOLUMES_MAX,
    TROUBLED_MAX,
};
use crate::state::State;
use crate::state::collections::watchlist::SweepCursor;

#[derive(Debug, Default)]
pub(super) struct Backlog {
    troubled: SweepCursor<GroupId>,
    unsettled: SweepCursor<VolumeId>,
    damaged: SweepCursor<VolumeId>,
    pub(super) paused: SweepCursor<VolumeId>,
    /// The most urgent groups that the leader can repair, as pairs of the number of reachable replicas and the group.
    /// The next healing round inspects them if there are too many unhealthy groups to inspect all.
    urgent: BTreeSet<(usize, GroupId)>,
    /// Volumes that need a storage node to repair them but for which no node had spare capacity, in priority order.
    pub(super) waiting: Vec<VolumeId>,
    /// The incremental scan of unhealthy volumes that is in progress, if any: the volume at which it resumes, the
    /// number of searches for a spare device that it may still make, and its results so far.
    open: Option<(VolumeId, usize, Survey)>,
    /// Result of the last completed incremental scan of unhealthy volumes. `None` if none has completed, or if few
    /// enough volumes are unhealthy to inspect in one pass.
    pub(super) survey: Option<Survey>,
}

pub(super) type Keys<'a, K> = Box<dyn Iterator<Item = K> + 'a>;

/// Merges the sorted `lists` into one sorted iterator without duplicates.
pub(super) fn merged<'a, K: Ord + Copy>(mut lists: Vec<Keys<'a, K>>) -> impl Iterator<Item = K> + use<'a, K> {
    let heads = lists
        .iter_mut()
        .enumerate()
        .filter_map(|(at, list)| Some(Reverse((list.next()?, at))));
    let mut heads = BinaryHeap::from_iter(heads);
    let mut last = None;
    let all = std::iter::from_fn(move || {
        let Reverse((key, at)) = heads.pop()?;
        heads.extend(lists[at].next().map(|next| Reverse((next, at))));
        Some(key)
    });
    all.filter(move |key| last.replace(*key) != Some(*key))
}

impl AvailabilityMap {
    /// Iterates, starting at `from`, over the replica groups that may need repair: those that are not healthy, have an
    /// open move or a member on an unhealthy device, or have a replica that rejects requests to compare its contents
    /// with the other replicas.
    pub(super) fn troubled_from<'a>(&'a self, state: &'a State, from: GroupId) -> impl Iterator<Item = GroupId> + 'a {
        let mut lists: Vec<Keys<'a, GroupId>> = vec![
            Box::new(state.unhealthy_groups().range(from..).copied()),
            Box::new(state.groups_in_transition().range(from..).copied()),
            Box::new(self.refusing.iter().map(|(id, _)| *id).filter(move |id| *id >= from)),
            Box::new(self.unreachable.iter().map(|(id, _)| *id).filter(move |id| *id >= from)),
        ];
        for device in self.unhealthy.keys() {
            lists.push(Box::new(state.groups_on(device).range(from..).copied()));
        }
        merged(lists)
    }

    /// Iterates, in id order starting at `from`, over the volumes that may be unhealthy or under repair. All other
    /// volumes are known to be healthy and need no inspection.
    pub(super) fn suspects<'a>(
        &'a self,
        state: &'a State,
        view: &'a Observations,
        from: VolumeId,
    ) -> impl Iterator<Item = VolumeId> + 'a {
        let first = GroupId {
            volume: from,
            index: GroupIndex(0),
        };
        merged(vec![
            Box::new(self.troubled_from(state, first).map(|id| id.volume)),
            Box::new(view.damage.range(from..).map(|(id, _)| *id)),
            Box::new(view.with_trouble.range(from..).copied()),
            Box::new(view.waits.range(first..).map(|(id, _)| id.volume)),
            Box::new(state.watchlist().in_repair.range(from..).copied()),
        ])
    }

    /// Whether more than `TROUBLED_MAX` volumes may be unhealthy, which is too many to inspect in one pass.
    pub(super) fn has_backlog(&self, state: &State, view: &Observations) -> bool {
        self.suspects(state, view, VolumeId(0)).nth(TROUBLED_MAX).is_some()
    }
}

impl Observations {
    /// Selects the groups that this round of the leader's once-a-second healing inspects: all that may need healing or,
    /// above `TROUBLED_MAX`, the most urgent ones, those with a rebuild or move in progress, and the next batch of the
    /// rest.
    pub(super) fn next_groups(&mut self, state: &State, standings: &AvailabilityMap, now: Time) -> BTreeSet<GroupId> {
        let mut groups = BTreeSet::from_iter(
            standings
                .troubled_from(state, GroupId::default())
                .take(TROUBLED_MAX + 1),
        );
        let urgent = std::mem::take(&mut self.backlog.urgent);
        if groups.len() > TROUBLED_MAX {
            groups = BTreeSet::from_iter(self.backlog.troubled.next(|from| standings.troubled_from(state, from)));
            groups.extend(urgent.into_iter().map(|(_, id)| id));
            groups
                .iter()
                .for_each(|id| self.record_urgency(state, standings, *id, now));
            groups.extend(state.groups_in_transition());
        }
        self.visits += groups.len() as u64;
        groups
    }

    fn record_urgency(&mut self, state: &State, standings: &AvailabilityMap, id: GroupId, now: Time) {
        let copies = urgency(state, self, standings, id, now);
        self.backlog.urgent.extend(copies.map(|copies| (copies, id)));
        if self.backlog.urgent.len() > SURVEY_VOLUMES_MAX {
            self.backlog.urgent.pop_last();
        }
    }

    /// Selects the volumes for which this round of the leader's periodic repair loop checks whether a storage node must
    /// be assigned to repair them. These are in addition to the volumes whose groups `next_groups` has selected.
    pub(super) fn next_volumes(&mut self, state: &State, now: Time) -> BTreeSet<VolumeId> {
        let mut volumes = BTreeSet::from_iter(self.next_unconfirmed(state, now));
        volumes.extend(self.backlog.unsettled.next_of(&state.watchlist().unsettled));
        volumes.extend(
            self.backlog
                .damaged
                .next(|from| self.damage.range(from..).map(|(id, _)| *id)),
        );
        volumes.extend(self.backlog.waiting.drain(..));
        volumes.extend(self.volumes_wanting_holder().take(SURVEY_VOLUMES_MAX));
        volumes.extend(self.tasks.keys().chain(self.background_tasks.requested()));
        volumes.retain(|id| state.volumes().contains_key(id));
        self.visits += volumes.len() as u64;
        volumes
    }

    /// Advances the incremental scan that computes the cluster's health totals by up to `SURVEY_VOLUMES_MAX` volumes.
    /// Returns the delay before the next step, or `None` if so few volumes are unhealthy that they can be inspected in
    /// one pass instead.
    pub fn advance_survey(
        &mut self,
        state: &State,
        now: Time,
        settings: &HealSettings,
        complete: impl Fn(&Observations, &mut VolumeCondition),
    ) -> Option<Duration> {
        let (from, searches, mut survey) =
            self.backlog
                .open
                .take()
                .unwrap_or((VolumeId(0), SPARE_SEARCHES_MAX, Survey::default()));
        let mut conditions = HealthEvaluator::new(state, self, now, settings);
        if !conditions.availability.has_backlog(state, self) {
            drop(conditions);
            self.backlog.survey = None;
            return None;
        }
        conditions.spare_searches = searches;
        let mut volumes = Vec::from_iter(
            conditions
                .availability
                .suspects(state, self, from)
                .take(SURVEY_VOLUMES_MAX + 1),
        );
        let next = volumes.get(SURVEY_VOLUMES_MAX).copied();
        volumes.truncate(SURVEY_VOLUMES_MAX);
        conditions.add_to(&mut survey, &volumes, complete);
        survey.unhealthy.truncate(SURVEY_VOLUMES_MAX);
        let HealthEvaluator {
            availability: standings,
            spare_searches,
            ..
        } = { conditions };
        self.visits += volumes.len() as u64;
        for volume in volumes {
            for (index, _) in state.groups_of(volume) {
                self.record_urgency(state, &standings, GroupId { volume, index }, now);
            }
        }
        match next {
            Some(next) => self.backlog.open = Some((next, spare_searches, survey)),
            None => self.backlog.survey = Some(survey),
        }
        Some(survey_delay(standings.unhealthy.len()))
    }
}

/// Returns the delay between two steps of the survey. A step searches the groups of every unhealthy device, so the
/// delay grows with their number (rule PA7).
fn survey_delay(unhealthy_devices: usize) -> Duration {
    let intervals = unhealthy_devices.div_ceil(SURVEY_DEVICES_PER_INTERVAL).max(1) as u64;
    Duration::from_millis((intervals * SURVEY_INTERVAL_MS).min(HEAL_INTERVAL_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_scan_delay_grows_with_the_number_of_down_devices_up_to_a_limit() {
        let delays_ms = [0, 1024, 1025, 10_000, 1_000_000].map(|devices| survey_delay(devices).as_millis());
        assert_eq!(delays_ms, [50, 50, 100, 500, 1000]);
    }
}
