//! Forecasts whether replica moves can make room for writes that full devices refuse (rule L6). The holder of a volume
//! lets such a write wait unless the forecast is [`Room::Exhausted`].

use std::collections::BTreeMap;

use cairn_proto::ids::{DeviceId, GroupId, VolumeId};
use cairn_proto::replication::Room;

use super::Round;
use super::leveling::{PoolDevice, replicas_with_data, vacancy_for_space};
use crate::leader::ClusterView;
use crate::leader::heal::Observations;
use crate::limits::{BALANCE_FILL_PERCENT, CLOSED_PERCENT, RELIEF_ROUNDS};
use crate::state::model::{Group, State, Volume};
use crate::state::nodes::space::Fullness;
use crate::state::placement::Obstacle;

/// Whether moves can make room on a device that is too full for new replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Relief {
    /// Data is moving off the device, has moved and is about to be freed, or can move.
    Coming,
    /// Usage reports are missing or late, or the only possible moves wait for their groups to become healthy.
    Unknown,
    /// This number of consecutive rounds has found no possible move.
    Blocked(u32),
}

/// Updates `relief` for the devices among `compared` that are too full for new replicas.
pub(super) fn assess<'a>(
    round: &Round<'a>,
    compared: &[PoolDevice<'a>],
    lacks_reports: bool,
    relief: &mut BTreeMap<DeviceId, Relief>,
) {
    for from in compared.iter().filter(|it| it.device.fullness() >= Fullness::Closed) {
        let movable = || {
            let replicas = replicas_with_data(round, &from.id).into_iter();
            Vec::from_iter(replicas.filter(|id| has_target(round, *id, from, compared)))
        };
        let blocked = match relief.get(&from.id) {
            Some(Relief::Blocked(rounds)) => Relief::Blocked(rounds.saturating_add(1)),
            _ => Relief::Blocked(1),
        };
        let verdict = if is_shrinking(round, &from.id) {
            Relief::Coming
        } else if round.state.settings().balance_paused {
            blocked
        } else {
            match &movable()[..] {
                [] if !lacks_reports => blocked,
                // No move starts while the reported sizes of the device's replicas add up to less than this.
                _ if from.percent_with(0) < BALANCE_FILL_PERCENT => Relief::Unknown,
                ids if ids.iter().any(|id| round.may_move(*id, &from.id)) => Relief::Coming,
                _ => Relief::Unknown,
            }
        };
        relief.insert(from.id, verdict);
    }
}

fn is_shrinking(round: &Round<'_>, device: &DeviceId) -> bool {
    round.traffic.sources.contains(device) || round.observations.has_space_to_free(round.state, device)
}

/// Whether one of `compared` can take the replica of group `id` from `from`, now or once the moves in progress finish.
fn has_target<'a>(round: &Round<'a>, id: GroupId, from: &PoolDevice<'a>, compared: &[PoolDevice<'a>]) -> bool {
    let vacancy = vacancy_for_space(round, id, &from.id);
    let mut fitting = compared
        .iter()
        .filter(|to| to.percent_with(vacancy.bytes) < CLOSED_PERCENT - 1);
    fitting.any(|to| match round.spares.check_eligible(&vacancy, &to.id) {
        Ok(()) => true,
        // A replica that is arriving counts twice until it is complete.
        Err(Obstacle::Full | Obstacle::NoRoom) => {
            is_shrinking(round, &to.id) || round.traffic.per_device.contains_key(&to.id)
        }
        Err(_) => false,
    })
}

impl Observations {
    /// Whether `device` still stores replicas that have moved away, and will free them when it lists its replicas.
    pub(crate) fn has_space_to_free(&self, state: &State, device: &DeviceId) -> bool {
        self.usage.leftover_bytes(state, device) > 0 && !self.kept_for_lost_blocks(state).any(|it| it == device)
    }
}

impl ClusterView<'_> {
    /// Returns, for each group of volume `id`, the forecast for a write that the group's devices refuse.
    pub fn room_of(&self, id: VolumeId) -> Vec<Room> {
        let Some(volume) = self.state.volumes().get(&id) else {
            return Vec::new();
        };
        let groups = self.state.groups_of(id);
        let observations = self.leader.observations();
        let is_up = |device: &DeviceId| observations.is_served(device, self.now);
        let room = |group: &Group| match observations.room_in(self.state, volume, group, is_up) {
            // A round must fail soon, because only the next one can yield to guests (rule RM4).
            Room::Exhausted | Room::Unknown if volume.is_follower() => Room::Exhausted,
            Room::Exhausted if self.may_job_yield(id, group) => Room::Unknown,
            room => room,
        };
        Vec::from_iter(groups.map(|(_, group)| room(group)))
    }
}

impl Observations {
    pub(crate) fn room_in(
        &self,
        state: &State,
        volume: &Volume,
        group: &Group,
        is_up: impl Fn(&DeviceId) -> bool,
    ) -> Room {
        let is_at_quota = state.tenants().get(&volume.tenant).is_some_and(|it| it.is_full);
        if is_at_quota || state.devices().len() <= group.in_sync.len() {
            return Room::Exhausted;
        }
        let relief = |device: &DeviceId| self.balancing.relief.get(device).copied();
        let has_room = |device: &DeviceId| is_up(device) && state.devices()[device].fullness() < Fullness::Full;
        let is_current = state.devices().len() <= self.balancing.assessed_devices;
        let is_stuck = |it: &DeviceId| is_current && matches!(relief(it), Some(Relief::Blocked(RELIEF_ROUNDS..)));
        if group.in_sync.iter().any(|it| relief(it) == Some(Relief::Coming))
            || group.joining.iter().chain(&group.rebuilding).any(has_room)
        {
            return Room::Expected;
        }
        let quorum = volume
            .quorums()
            .write(group.in_sync.len())
            .max(volume.write_quorum.into());
        match group.in_sync.iter().filter(|it| !is_stuck(it)).count() < quorum {
            true => Room::Exhausted,
            false => Room::Unknown,
        }
    }
}
