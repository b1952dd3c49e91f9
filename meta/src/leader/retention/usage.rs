//! Tracks the space used by volumes and snapshots, as the nodes have reported it to this leader.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::ids::{DeviceId, GroupId, Layer, VolumeId};
use cairn_proto::time::Time;

use super::savings::ReplicaSavings;
use crate::limits::{GROWTH_HALF_LIFE_MS, LEAVING_REPLICAS_MAX};
use crate::state::State;
use crate::state::collections::watchlist::SweepCursor;
use crate::state::model::DeviceState;
use crate::state::nodes::space::Fullness;

/// Space that one snapshot, or the volume's current contents, uses in one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ViewBytes {
    /// Bytes of the blocks written between the previous snapshot and this one, or since the newest snapshot if this
    /// entry describes the volume's current contents. The sum over all entries of a replica is its total space used.
    pub new: u64,
    /// Bytes of the blocks that only this snapshot references, and that deleting it would free. The volume's current
    /// contents are counted like a snapshot.
    pub exclusive: u64,
}

impl std::iter::Sum for ViewBytes {
    fn sum<I: Iterator<Item = ViewBytes>>(all: I) -> ViewBytes {
        all.fold(ViewBytes::default(), |sum, view| ViewBytes {
            new: sum.new.saturating_add(view.new),
            exclusive: sum.exclusive.saturating_add(view.exclusive),
        })
    }
}

/// Exponentially decaying count of the bytes by which a group has recently grown.
#[derive(Clone, Copy, Debug, Default)]
struct Growth {
    bytes: u64,
    /// Time at which `bytes` was last decayed, in units of `GROWTH_HALF_LIFE_MS`.
    period: u64,
}

impl Growth {
    fn at(self, now: Time) -> Growth {
        let period = now.saturating_since(Time::ZERO).as_millis() as u64 / GROWTH_HALF_LIFE_MS;
        let bytes = self.bytes >> period.saturating_sub(self.period).min(63);
        Growth { bytes, period }
    }
}

/// The leader's record of space usage: for each group, the latest report from one of its in-sync replicas.
#[derive(Debug, Default)]
pub struct Usage {
    groups: BTreeMap<GroupId, Vec<(Layer, ViewBytes)>>,
    growth: BTreeMap<GroupId, Growth>,
    /// The bytes that compression saves in a replica, for the groups in which it saves any.
    saved: BTreeMap<GroupId, u64>,
    /// Like `saved`, but for each replica.
    replica_savings: BTreeMap<GroupId, ReplicaSavings>,
    /// Devices that have started a full usage report of all their replicas. The value is true once the report is
    /// complete.
    devices: BTreeMap<DeviceId, bool>,
    /// For each device, the sizes of replicas that it may still store although their groups no longer need them.
    leaving: BTreeMap<DeviceId, BTreeMap<GroupId, u64>>,
    /// An index of `leaving` by group.
    leaving_by_group: BTreeMap<GroupId, BTreeSet<DeviceId>>,
    /// Devices that keep an old replica of a degraded group, of unknown size.
    unmeasured: BTreeSet<DeviceId>,
    sweep: SweepCursor<GroupId>,
    pub(crate) tenants: super::policy::TenantMeter,
}

impl Usage {
    /// Drops the usage of deleted volumes. Each call scans a slice of the groups, resuming after the previous call.
    pub(crate) fn forget_deleted(&mut self, state: &State) {
        self.tenants.forget_deleted(state);
        for id in self.sweep.next(|from| self.groups.range(from..).map(|(id, _)| *id)) {
            if !state.volumes().contains_key(&id.volume) {
                self.groups.remove(&id);
                self.growth.remove(&id);
                self.saved.remove(&id);
                self.replica_savings.remove(&id);
            }
        }
    }

    /// Records the space that each snapshot and the volume's current contents use in the replica of group `id` on
    /// `device`. The sizes in `views` count as the group's usage only if the replica is in sync and reports at most one
    /// snapshot more than the volume is known to have. `stored_bytes` is the size after compression, if there is any.
    pub fn record(
        &mut self,
        state: &State,
        device: &DeviceId,
        id: GroupId,
        views: Vec<(Layer, ViewBytes)>,
        stored_bytes: Option<u64>,
        now: Time,
    ) {
        let Some(group) = state.groups().get(&id) else { return };
        let is_in_sync = group.in_sync.contains(device);
        let raw_bytes = views.iter().map(|(_, bytes)| *bytes).sum::<ViewBytes>().new;
        let stored_bytes = stored_bytes.unwrap_or(raw_bytes);
        if is_kept(state, id, device) {
            // The repair of the group may depend on this size, so only the number of degraded groups bounds these.
            self.insert_leaving(*device, id, stored_bytes);
        } else if !is_in_sync || group.moving.as_ref().is_some_and(|moving| moving.from == *device) {
            self.record_leaving(*device, id, stored_bytes);
        }
        if is_in_sync {
            let is_closed = state.devices()[device].fullness() >= Fullness::Closed;
            let mut savings = self.replica_savings.remove(&id).unwrap_or_default();
            savings.record_report(group, *device, raw_bytes.saturating_sub(stored_bytes), is_closed, now);
            if !savings.is_empty() {
                self.replica_savings.insert(id, savings);
            }
        }
        let is_short = self.is_short_of_writes(state, device, id, &views);
        if is_in_sync && !is_short && views.len() <= state.volumes()[&id.volume].history.table.views().len() + 1 {
            let before = self.of_group(id).or(self.has_full_report(device).then_some(0));
            self.groups.insert(id, views);
            match raw_bytes.saturating_sub(stored_bytes) {
                0 => self.saved.remove(&id),
                saved => self.saved.insert(id, saved),
            };
            self.tenants.record(state, id, self.of_group(id).unwrap_or(0));
            let grown = self
                .of_group(id)
                .zip(before)
                .map_or(0, |(now, before)| now.saturating_sub(before));
            let growth = self.growth.entry(id).or_default();
            *growth = growth.at(now);
            growth.bytes = growth.bytes.saturating_add(grown);
        }
    }

    /// Returns whether `views` may be smaller than the group's known usage only because `device` is too full to accept
    /// writes. Such a replica stays in sync while its guest is idle, and its report would hide those of the complete
    /// replicas. If the group has really shrunk, the member with more room reports that too.
    fn is_short_of_writes(&self, state: &State, device: &DeviceId, id: GroupId, views: &[(Layer, ViewBytes)]) -> bool {
        let Some(known) = self.groups.get(&id) else {
            return false;
        };
        let is_closed = |id: &DeviceId| {
            state
                .devices()
                .get(id)
                .is_some_and(|it| it.fullness() >= Fullness::Closed)
        };
        let total = |views: &[(Layer, ViewBytes)]| views.iter().map(|(_, bytes)| *bytes).sum::<ViewBytes>().new;
        is_closed(device)
            && !state.groups()[&id].in_sync.iter().all(is_closed)
            && known
                .iter()
                .map(|(layer, _)| layer)
                .eq(views.iter().map(|(layer, _)| layer))
            && total(views) < total(known)
    }

    /// Records that balancing starts to move the replica of group `id` between two devices.
    pub(crate) fn record_move(&mut self, state: &State, id: GroupId, from: DeviceId, to: DeviceId) {
        self.record_leaving(from, id, self.replica_bytes(id, &from).unwrap_or(0));
        if let Some(savings) = self.replica_savings.get_mut(&id)
            && state.may_compress(&state.volumes()[&id.volume])
        {
            savings.record_move(&state.groups()[&id], &from, to);
        }
    }

    /// Records that the replica of group `id`, of `bytes` bytes, may be moving off `device`, so that its space there
    /// can later be counted as about to be freed.
    pub(crate) fn record_leaving(&mut self, device: DeviceId, id: GroupId, bytes: u64) {
        if self.leaving.get(&device).map_or(0, BTreeMap::len) < LEAVING_REPLICAS_MAX {
            self.insert_leaving(device, id, bytes);
        }
    }

    fn insert_leaving(&mut self, device: DeviceId, id: GroupId, bytes: u64) {
        self.leaving.entry(device).or_default().insert(id, bytes);
        self.leaving_by_group.entry(id).or_default().insert(device);
    }

    /// Returns the former members that keep their replica of group `id` because the group is degraded, each with the
    /// size of that replica in bytes.
    pub(crate) fn kept_replicas(&self, state: &State, id: GroupId) -> BTreeMap<DeviceId, u64> {
        let devices = self.leaving_by_group.get(&id).into_iter().flatten();
        let kept = devices.filter(|device| is_kept(state, id, device));
        kept.map(|device| (*device, self.leaving[device][&id])).collect()
    }

    /// Records that the inventory of `device` lists a replica of group `id`. Nodes report only changes of usage, so the
    /// size of a replica that has not changed since it was in sync must be requested.
    pub(crate) fn record_listed(&mut self, state: &State, id: GroupId, device: &DeviceId) {
        if is_kept(state, id, device) && !self.leaving.get(device).is_some_and(|it| it.contains_key(&id)) {
            self.unmeasured.insert(*device);
        }
    }

    /// Whether `device` should send a usage report of all its replicas.
    pub(crate) fn wants_full_report(&self, device: &DeviceId) -> bool {
        !self.has_full_report(device) || self.unmeasured.contains(device)
    }

    /// Returns the total size of the replicas that have moved off `device` and that it has yet to free.
    pub(crate) fn leftover_bytes(&self, state: &State, device: &DeviceId) -> u64 {
        let has_left = |id: &GroupId| {
            state.groups().get(id).is_some_and(|group| {
                let is_wanted = [&group.in_sync, &group.joining, &group.rebuilding]
                    .iter()
                    .any(|it| it.contains(device));
                !is_wanted && !state.volumes()[&id.volume].keeps_old_replicas(group)
            })
        };
        let left = self
            .leaving
            .get(device)
            .into_iter()
            .flatten()
            .filter(|(id, _)| has_left(id));
        left.fold(0, |sum, (_, bytes)| sum.saturating_add(*bytes))
    }

    /// Returns the number of bytes by which `volume` has recently grown, with older growth weighted less.
    pub(super) fn growth(&self, state: &State, volume: VolumeId, now: Time) -> u64 {
        let groups = state.groups_of(volume).map(|(index, _)| GroupId { volume, index });
        let known = groups.filter_map(|id| self.growth.get(&id));
        known.fold(0, |sum, growth| sum.saturating_add(growth.at(now).bytes))
    }

    /// Records that `device` has started a full usage report of all its replicas.
    pub fn begin_report(&mut self, device: DeviceId) {
        self.devices.entry(device).or_default();
        self.unmeasured.remove(&device);
        for id in self.leaving.remove(&device).unwrap_or_default().into_keys() {
            let devices = self.leaving_by_group.entry(id).or_default();
            devices.remove(&device);
            if devices.is_empty() {
                self.leaving_by_group.remove(&id);
            }
        }
    }

    /// Records that `device` has finished a full usage report. Ignored if the report's start went to another leader.
    pub fn end_report(&mut self, device: DeviceId) {
        self.devices.entry(device).and_modify(|ended| *ended = true);
    }

    /// Whether `device` has completed a usage report of all its replicas.
    pub fn has_full_report(&self, device: &DeviceId) -> bool {
        self.devices.get(device) == Some(&true)
    }

    /// Returns the bytes used by `volume` including its snapshots, or `None` if one of its groups has not been reported
    /// yet.
    pub fn of_volume(&self, state: &State, volume: VolumeId) -> Option<u64> {
        Some(self.sum(state, volume, None, None)?.new)
    }

    /// Returns the bytes used by group `id` including its snapshots, or `None` if it has not been reported yet.
    /// This is the size before compression, which quotas count and copies transfer (rule CA1).
    pub fn of_group(&self, id: GroupId) -> Option<u64> {
        let views = self.groups.get(&id)?.iter().map(|(_, bytes)| *bytes);
        Some(views.sum::<ViewBytes>().new)
    }

    /// Like [`of_group`](Self::of_group), but after compression: the room that a replica needs (rule CA2).
    pub(crate) fn stored_bytes(&self, id: GroupId) -> Option<u64> {
        Some(self.of_group(id)? - self.saved.get(&id).unwrap_or(&0))
    }

    /// Like [`stored_bytes`](Self::stored_bytes), but for the replica on `device`. A move does not increase this size.
    pub(crate) fn replica_bytes(&self, id: GroupId, device: &DeviceId) -> Option<u64> {
        let raw_bytes = self.of_group(id)?;
        let saved = self.replica_savings.get(&id).map(|it| it.of(device));
        // The saving may predate a discard that another device has reported.
        Some(raw_bytes - saved.filter(|saved| *saved < raw_bytes).unwrap_or(0))
    }

    /// Like [`of_volume`](Self::of_volume), but after compression.
    pub(crate) fn stored_of_volume(&self, state: &State, volume: VolumeId) -> Option<u64> {
        state.groups_of(volume).try_fold(0, |sum: u64, (index, _)| {
            Some(sum.saturating_add(self.known_bytes(state, GroupId { volume, index })?))
        })
    }

    /// Estimates the device space of `raw_bytes` of `volume`, assuming that they compress like the whole volume.
    pub(super) fn estimate_stored(&self, state: &State, volume: VolumeId, raw_bytes: u64) -> u64 {
        match self.stored_of_volume(state, volume).zip(self.of_volume(state, volume)) {
            Some((stored, raw @ 1..)) => (u128::from(raw_bytes) * u128::from(stored)).div_ceil(raw.into()) as u64,
            _ => raw_bytes,
        }
    }

    /// Like [`stored_bytes`](Self::stored_bytes), but returns 0 for a group that is missing from the complete report of
    /// one of its in-sync devices, because it was never written.
    pub(crate) fn known_bytes(&self, state: &State, id: GroupId) -> Option<u64> {
        let is_unwritten = || {
            let mut members = state.groups().get(&id)?.in_sync.iter();
            members.any(|device| self.has_full_report(device)).then_some(0)
        };
        self.stored_bytes(id).or_else(is_unwritten)
    }

    /// Returns the stored size in bytes of group `id`, capped at the used bytes of its fullest in-sync device plus 1
    /// % of that device's capacity (to allow for reporting delay). The cap keeps an exaggerated last report from a lost
    /// node from making the group seem too large for any spare device. `None` if no size was reported.
    pub(crate) fn credible_bytes(&self, state: &State, id: GroupId) -> Option<u64> {
        let devices = state
            .groups()
            .get(&id)?
            .in_sync
            .iter()
            .map(|device| &state.devices()[device]);
        let bounds = devices.map(|device| device.used_bytes.saturating_add(device.capacity_bytes / 100));
        Some(self.stored_bytes(id)?.min(bounds.max()?))
    }

    /// Returns the space used by `view`, which is a snapshot of `volume` or its current contents. `None` if one of the
    /// volume's replica groups has not been reported yet.
    pub fn of_view(&self, state: &State, volume: VolumeId, view: Layer) -> Option<ViewBytes> {
        self.sum(state, volume, Some(view), None)
    }

    /// Returns whether the devices have reported that only `snapshot` of `volume` still has some blocks. A report from
    /// before the snapshot says that too, of what was then the head, but it lists no later view.
    pub(crate) fn keeps_replaced_data(&self, state: &State, volume: VolumeId, snapshot: Layer) -> bool {
        let mut reports = state
            .groups_of(volume)
            .filter_map(|(index, _)| self.groups.get(&GroupId { volume, index }));
        reports.any(|views| {
            views.iter().any(|(layer, _)| *layer > snapshot)
                && views.iter().any(|(layer, it)| *layer == snapshot && it.exclusive > 0)
        })
    }

    /// Sums the reported space usage over the volume's replica groups. If given, `view` restricts the sum to one
    /// snapshot or to the volume's current contents, and `on` restricts it to the groups on one device. Returns `None`
    /// if one of the groups has not been reported yet.
    pub(super) fn sum(
        &self,
        state: &State,
        volume: VolumeId,
        view: Option<Layer>,
        on: Option<&DeviceId>,
    ) -> Option<ViewBytes> {
        let groups = state
            .groups_of(volume)
            .filter(|(_, group)| on.is_none_or(|device| group.has(device)));
        groups
            .map(|(index, group)| match self.groups.get(&GroupId { volume, index }) {
                Some(views) => {
                    let meant = views.iter().filter(|(layer, _)| view.is_none_or(|view| view == *layer));
                    Some(meant.map(|(_, bytes)| *bytes).sum())
                }
                None => group
                    .in_sync
                    .iter()
                    .any(|device| self.has_full_report(device))
                    .then(ViewBytes::default),
            })
            .sum()
    }
}

/// Whether `device` is outside group `id`, but may not drop a replica of it, because too few members are in sync or one
/// of them is down (rule 74).
fn is_kept(state: &State, id: GroupId, device: &DeviceId) -> bool {
    let is_down = |member: &DeviceId| {
        let known = state.devices().get(member);
        known.is_none_or(|it| it.unresponsive || it.state != DeviceState::Active)
    };
    state.groups().get(&id).is_some_and(|group| {
        group.listed_devices().all(|listed| listed != device)
            && (state.volumes()[&id.volume].keeps_old_replicas(group) || group.in_sync.iter().any(is_down))
            && state.devices().contains_key(device)
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairn_proto::ids::GroupIndex;

    use super::*;
    use crate::leader::testing::Rig;
    use crate::limits::MOVED_SAVING_MS;
    use crate::state::tests::{Fixture, GIB, create, device};

    #[test]
    fn usage_report_from_a_full_device_that_missed_writes_does_not_lower_group_usage() {
        let mut rig = Rig::new(3);
        rig.apply(create("v", GIB));
        rig.disk(1).used_bytes = rig.state().devices()[&device(1)].capacity_bytes;
        rig.pass(5);
        let group = GroupId {
            volume: VolumeId(1),
            index: GroupIndex(0),
        };
        let mut usage = Usage::default();
        let mut report = |number, new| {
            let views = vec![(Layer(0), ViewBytes { new, exclusive: new })];
            usage.record(rig.state(), &device(number), group, views, None, Time::ZERO);
            usage.of_group(group)
        };
        assert_eq!(report(2, 100), Some(100));
        assert_eq!(report(1, 60), Some(100));
        assert_eq!(report(2, 40), Some(40), "a discard counts");
    }

    #[test]
    fn compressed_size_is_tracked_per_replica_and_briefly_inherited_by_a_move_target() {
        let mut fixture = Fixture::new(3);
        fixture.apply(create("v", GIB)).unwrap();
        let state = &fixture.0;
        let id = GroupId {
            volume: VolumeId(1),
            index: GroupIndex(0),
        };
        let report = |usage: &mut Usage, number, stored_bytes, ms| {
            let views = vec![(Layer(0), ViewBytes { new: 100, exclusive: 0 })];
            usage.record(
                state,
                &device(number),
                id,
                views,
                stored_bytes,
                Time::ZERO + Duration::from_millis(ms),
            );
            [1, 2, 3].map(|number| usage.replica_bytes(id, &device(number)).unwrap())
        };
        let usage = &mut Usage::default();
        assert_eq!(report(usage, 1, Some(30), 0), [30, 100, 100]);
        assert_eq!(report(usage, 2, None, 0), [30, 100, 100]);
        usage.record_move(state, id, device(1), device(3));
        assert_eq!(report(usage, 3, None, MOVED_SAVING_MS), [30, 100, 30]);
        assert_eq!(report(usage, 3, Some(80), 2 * MOVED_SAVING_MS - 1), [30, 100, 30]);
        assert_eq!(report(usage, 3, Some(80), 2 * MOVED_SAVING_MS), [30, 100, 80]);
        assert_eq!(
            report(usage, 1, None, 2 * MOVED_SAVING_MS),
            [100, 100, 80],
            "overwrites undo compression"
        );
    }

    #[test]
    fn usage_counts_one_in_sync_replica_and_missing_report_is_not_zero() {
        let mut fixture = Fixture::new(3);
        let mut usage = Usage::default();
        let volume = VolumeId(1);
        fixture.apply(create("v", GIB)).unwrap();
        let state = &fixture.0;
        usage.end_report(device(1));
        assert_eq!(usage.of_volume(state, volume), None);
        usage.begin_report(device(1));
        usage.end_report(device(1));
        assert_eq!(usage.of_volume(state, volume), Some(0));
        for (number, new) in [(1, 5), (2, 5), (9, 70)] {
            let views = [0, 1].map(|layer| (Layer(layer), ViewBytes { new, exclusive: 2 }));
            usage.record(
                state,
                &device(number),
                GroupId {
                    volume,
                    index: GroupIndex(0),
                },
                views.into(),
                None,
                Time::ZERO,
            );
        }
        assert_eq!(usage.of_volume(state, volume), Some(10));
        assert_eq!(
            usage.of_view(state, volume, Layer(1)),
            Some(ViewBytes { new: 5, exclusive: 2 })
        );
    }
}
