//! How volumes are, and how far their repairs are. All of it is derived from the state and from what the leader has
//! heard.

use cairn_proto::ids::{DeviceId, GroupId, GroupIndex, VolumeId};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::GroupPhase;
use cairn_proto::time::Time;

use super::decide::{HealSettings, Standing, Standings, kept_though_lost};
use super::view::{GroupReport, View};
use crate::limits::{SPARE_SEARCHES_MAX, TROUBLED_MAX};
use crate::state::model::{Group, State, Volume};
use crate::state::placement::Spares;

/// How one group is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GroupCondition {
    /// Which one.
    pub index: GroupIndex,
    /// Replicas that it should have.
    pub wanted: usize,
    /// Members in sync that lack no blocks, and do not refuse to be compared.
    pub in_sync: usize,
    /// Those of them that can be reached, as far as the leader knows.
    pub reachable: usize,
    /// Other members whose nodes are in maintenance.
    pub excused: usize,
    /// Members that are being filled.
    pub joining: usize,
    /// Members that must be filled again, or for the first time.
    pub stale: usize,
    /// Fewer can be reached than acknowledge a write.
    pub below_quorum: bool,
    /// What its coordinator has reported, if it has.
    pub phase: Option<GroupPhase>,
    /// While its holder has not compared its replicas: how much of that is done, in percent.
    pub compared_percent: Option<u8>,
}

impl GroupCondition {
    /// Whether it has fewer replicas in sync and within reach than it should.
    pub fn is_degraded(&self) -> bool {
        self.reachable < self.wanted
    }

    /// Whether it should have more replicas than the one within reach, and maintenance does not explain that.
    pub fn has_one_left(&self) -> bool {
        self.reachable == 1 && 1 + self.excused < self.wanted
    }

    /// Whether it has all its replicas, they were compared, and nobody is to be filled.
    pub fn is_whole(&self) -> bool {
        !self.is_degraded() && self.joining == 0 && self.stale == 0 && self.compared_percent.is_none()
    }
}

/// How far a repair is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RepairState {
    /// The device is silent and has time to come back.
    AwaitingReturn,
    /// There is no device that could take the replica.
    NoSpare,
    /// It waits for a holder, for its turn, or for a device that does not answer.
    Waiting,
    /// Replicas are compared; what differs is copied on the way.
    Comparing,
    /// What is known to differ is copied.
    Copying,
}

/// A replica that is not as it should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Repair {
    /// Of which group.
    pub index: GroupIndex,
    /// On which device.
    pub device: DeviceId,
    /// How far it is.
    pub state: RepairState,
    /// Whether the device has taken the place of one that was lost.
    pub rebuild: bool,
    /// Whether the replica moves here from a device that works.
    pub moving: bool,
    /// Blocks copied so far.
    pub copied_blocks: u64,
    /// Blocks known to be lacking; an upper bound.
    pub lacking_blocks: u64,
    /// As measured; `None` while it is not known.
    pub bytes_per_second: Option<u64>,
    /// About how long it will take, or how long the device is still waited for; `None` while it is not known.
    pub remaining_ms: Option<u64>,
}

/// How a volume is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeCondition {
    /// Which one.
    pub volume: VolumeId,
    /// In order of their index.
    pub groups: Vec<GroupCondition>,
    /// In order of groups and devices.
    pub repairs: Vec<Repair>,
    /// Whether a device knows of damaged blocks that are not repaired.
    pub damaged: bool,
    /// Whether a repair worker holds it.
    pub repair_worker: bool,
    /// Blocks found to be damaged under the attachment of now, and how many of them were repaired.
    pub damaged_blocks: (u64, u64),
}

impl VolumeCondition {
    /// Whether there is anything that an operator may want to know.
    pub fn is_well(&self) -> bool {
        !self.damaged && self.groups.iter().all(GroupCondition::is_whole)
    }

    /// Replicas in sync and within reach of the group that has the fewest.
    pub fn fewest_replicas(&self) -> usize {
        self.groups.iter().map(|group| group.reachable).min().unwrap_or(0)
    }
}

/// How all volumes are.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The sums.
    pub totals: Totals,
    /// The volumes that are not well, those with the fewest replicas first. With a backlog, only the first of them.
    pub unwell: Vec<VolumeCondition>,
    /// There is a backlog, and its first survey has not ended. The sums are too low.
    pub is_partial: bool,
}

/// Derives the conditions of the volumes at one moment.
pub struct Conditions<'a> {
    state: &'a State,
    view: &'a View,
    now: Time,
    settings: HealSettings,
    pub(super) standings: Standings,
    spares: Option<Spares<'a>>,
    /// For how many more copies a spare may be searched.
    pub(super) spare_searches: usize,
}

impl<'a> Conditions<'a> {
    /// At this moment.
    pub fn new(state: &'a State, view: &'a View, now: Time, settings: &HealSettings) -> Conditions<'a> {
        Conditions {
            state,
            view,
            now,
            settings: *settings,
            standings: Standings::new(state, view, now, settings),
            spares: None,
            spare_searches: SPARE_SEARCHES_MAX,
        }
    }

    /// Sums over all volumes, and the volumes that are not well: those with the fewest replicas first.
    pub fn survey(&mut self) -> (Totals, Vec<VolumeCondition>) {
        let survey = self.survey_with(|_, _| ());
        (survey.totals, survey.unwell)
    }

    /// The same, after `complete` has added to each condition. With a backlog it is the last result of
    /// [`View::survey_on`].
    pub fn survey_with(&mut self, complete: impl Fn(&View, &mut VolumeCondition)) -> Survey {
        let (state, mut survey) = (self.state, Survey::default());
        let suspects = Vec::from_iter(
            self.standings
                .suspects(state, self.view, VolumeId(0))
                .take(TROUBLED_MAX + 1),
        );
        survey.is_partial = suspects.len() > TROUBLED_MAX;
        match self.view.backlog.survey.as_ref().filter(|_| survey.is_partial) {
            Some(last) => survey.clone_from(last),
            None => self.add_to(&mut survey, &suspects, complete),
        }
        if state.checks_itself() {
            let others = state.volumes().keys().filter(|id| !suspects.contains(id));
            for condition in others.filter_map(|id| self.volume(*id)) {
                assert!(
                    condition.is_well() && condition.repairs.is_empty(),
                    "the survey overlooks {condition:?}"
                );
            }
        }
        survey.totals.groups = state.groups().len() as u64;
        survey
            .unwell
            .retain(|condition| state.volumes().contains_key(&condition.volume));
        survey
    }

    pub(super) fn add_to(
        &mut self,
        survey: &mut Survey,
        volumes: &[VolumeId],
        complete: impl Fn(&View, &mut VolumeCondition),
    ) {
        let view = self.view;
        for mut condition in volumes.iter().filter_map(|id| self.volume(*id)) {
            complete(view, &mut condition);
            survey.totals.add(&condition);
            if !condition.is_well() {
                survey.unwell.push(condition);
            }
        }
        survey
            .unwell
            .sort_by_key(|condition| (condition.fewest_replicas(), condition.volume));
    }

    /// How a volume is; `None` if there is none with this id.
    pub fn volume(&mut self, id: VolumeId) -> Option<VolumeCondition> {
        let state = self.state;
        let volume = state.volumes().get(&id)?;
        let report = self.view.attachment(id);
        let mut condition = VolumeCondition {
            volume: id,
            groups: vec![],
            repairs: vec![],
            damaged: self.view.is_damaged(id),
            repair_worker: volume.holder.as_ref().is_some_and(|holder| holder.repair_worker),
            damaged_blocks: report.map_or((0, 0), |report| (report.damaged_blocks, report.repaired_blocks)),
        };
        for (index, group) in state.groups_of(id) {
            let said = report.and_then(|report| report.groups.get(&index));
            condition
                .groups
                .push(self.group(volume, GroupId { volume: id, index }, group, said));
            self.repairs((id, volume), index, group, said, &mut condition.repairs);
        }
        Some(condition)
    }

    fn group(&self, volume: &Volume, id: GroupId, group: &Group, said: Option<&GroupReport>) -> GroupCondition {
        let in_sync = group.in_sync.len();
        let members = group.in_sync.iter();
        let answering = members.clone().filter(|device| self.standings.is_well(device));
        let has_all =
            |device: &&DeviceId| !self.view.lacks(self.state, id, device) && !self.standings.refuses(id, device);
        let unsound = members
            .clone()
            .filter(|device| !self.standings.is_well(device) || !has_all(device));
        let is_excused = |device: &&DeviceId| self.state.is_in_maintenance(device) && !self.standings.is_lost(device);
        GroupCondition {
            index: id.index,
            wanted: volume.replicas.into(),
            in_sync: members.filter(has_all).count(),
            reachable: answering.clone().filter(has_all).count(),
            excused: unsound
                .chain(&group.joining)
                .chain(&group.stale)
                .filter(is_excused)
                .count(),
            joining: group.joining.len(),
            stale: group.stale.len(),
            below_quorum: answering.count() < volume.quorums().write(in_sync),
            phase: said
                .map(|said| said.phase)
                .or_else(|| self.view.healthy_in(id).map(|_| GroupPhase::Serving)),
            // A release with equal replicas is newer than any report.
            compared_percent: said
                .filter(|said| said.is_comparing() && !volume.replicas_equal)
                .map(|said| said.compared_percent),
        }
    }

    fn repairs(
        &mut self,
        (id, volume): (VolumeId, &Volume),
        index: GroupIndex,
        group: &Group,
        said: Option<&GroupReport>,
        repairs: &mut Vec<Repair>,
    ) {
        for device in group.in_sync.iter().chain(&group.joining).chain(&group.stale) {
            let is_in_sync = group.in_sync.contains(device);
            let progress = said.and_then(|said| said.members.get(device)).copied();
            let progress = progress.unwrap_or_default();
            let of_group = GroupId { volume: id, index };
            let kept = kept_though_lost(of_group, volume, group, &self.standings);
            let is_kept = group.moving.is_none() && kept == Some(*device);
            let lacks = self.view.lacks(self.state, of_group, device);
            let is_filled = progress.connected && (lacks || !is_in_sync);
            let state = match self.standings.of(device) {
                Standing::Away => RepairState::AwaitingReturn,
                Standing::Lost if (is_kept || !is_in_sync) && !self.has_spare(of_group, device) => RepairState::NoSpare,
                Standing::Lost => RepairState::Waiting,
                Standing::Well if is_kept && !self.has_spare(of_group, device) => RepairState::NoSpare,
                Standing::Well if is_kept => RepairState::Waiting,
                Standing::Well if is_filled && progress.comparing => RepairState::Comparing,
                Standing::Well if is_filled && (is_in_sync || group.joining.contains(device)) => RepairState::Copying,
                Standing::Well if is_in_sync && !lacks => continue,
                Standing::Well => RepairState::Waiting,
            };
            let rate = self.view.rate(id, index, *device);
            let rate = rate.filter(|_| matches!(state, RepairState::Copying | RepairState::Comparing));
            let remaining_ms = match state {
                RepairState::AwaitingReturn if !self.state.is_in_maintenance(device) => {
                    let silence = self.view.absence(device, &self.state.devices()[device], self.now);
                    let left = self.settings.timeout().saturating_sub(silence);
                    Some(u64::try_from(left.as_millis()).unwrap_or(u64::MAX))
                }
                RepairState::Copying => rate.and_then(|rate| time_for(progress.lacking_blocks, rate)),
                _ => None,
            };
            repairs.push(Repair {
                index,
                device: *device,
                state,
                rebuild: group.rebuilding.contains(device),
                moving: group
                    .moving
                    .as_ref()
                    .is_some_and(|it| it.to == *device && matches!(self.standings.of(&it.from), Standing::Well)),
                copied_blocks: progress.copied_blocks,
                lacking_blocks: progress.lacking_blocks,
                bytes_per_second: rate.map(|rate| rate.saturating_mul(BLOCK_BYTES as u64)),
                remaining_ms,
            });
        }
    }

    /// Whether a spare could replace this device in the group. After too many searches the answer is always true.
    pub fn has_spare(&mut self, id: GroupId, lost: &DeviceId) -> bool {
        // The replica is then said to wait for a spare, which is true as well.
        let Some(left) = self.spare_searches.checked_sub(1) else {
            return true;
        };
        self.spare_searches = left;
        let (state, view, now) = (self.state, self.view, self.now);
        let spares = self
            .spares
            .get_or_insert_with(|| super::moves::usable(state, view, now));
        spares.has(id, *lost)
    }
}

/// Milliseconds for so many blocks at so many a second; `None` if it would never end.
pub(crate) fn time_for(blocks: u64, blocks_per_second: u64) -> Option<u64> {
    let ms = (u128::from(blocks) * 1000).checked_div(u128::from(blocks_per_second))?;
    u64::try_from(ms).ok()
}

/// Sums over the volumes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Groups.
    pub groups: u64,
    /// Those with fewer replicas in sync and within reach than they should have.
    pub degraded: u64,
    /// Degraded groups that miss only replicas on nodes in maintenance. They are no problem.
    pub excused: u64,
    /// Those in which writes wait.
    pub below_quorum: u64,
    /// Degraded groups with one replica within reach, unless maintenance explains that.
    pub one_left: u64,
    /// Degraded groups of which a replica is being filled.
    pub filling: u64,
    /// Replicas that are not as they should be.
    pub repairs: u64,
    /// Replicas that are lost, and for which there is no place.
    pub no_spare: u64,
    /// Volumes with damage that is known and not repaired.
    pub damaged_volumes: u64,
    /// Volumes that a repair worker holds.
    pub repair_workers: u64,
    /// Volumes that are not well.
    pub unwell_volumes: u64,
    /// Volumes with a group in which writes wait.
    pub unavailable_volumes: u64,
    /// What repairs have yet to copy.
    pub lacking_bytes: u64,
    /// The part of it that belongs to moves.
    pub moving_bytes: u64,
    /// How fast they copy.
    pub bytes_per_second: u64,
}

impl Totals {
    /// Adds a volume.
    pub fn add(&mut self, condition: &VolumeCondition) {
        let count = |filter: fn(&&GroupCondition) -> bool| condition.groups.iter().filter(filter).count() as u64;
        self.groups += condition.groups.len() as u64;
        self.degraded += count(|group| group.is_degraded());
        self.excused += count(|group| group.is_degraded() && group.reachable + group.excused >= group.wanted);
        self.below_quorum += count(|group| group.below_quorum);
        self.one_left += count(|group| group.has_one_left());
        self.filling += count(|group| group.is_degraded() && group.joining > 0);
        self.repairs += condition.repairs.len() as u64;
        let no_spare = |repair: &&Repair| repair.state == RepairState::NoSpare;
        self.no_spare += condition.repairs.iter().filter(no_spare).count() as u64;
        self.damaged_volumes += u64::from(condition.damaged);
        self.repair_workers += u64::from(condition.repair_worker);
        self.unwell_volumes += u64::from(!condition.is_well());
        self.unavailable_volumes += count(|group| group.below_quorum).min(1);
        for repair in condition
            .repairs
            .iter()
            .filter(|repair| repair.state >= RepairState::Waiting)
        {
            let bytes = repair.lacking_blocks.saturating_mul(BLOCK_BYTES as u64);
            self.lacking_bytes = self.lacking_bytes.saturating_add(bytes);
            self.moving_bytes = self.moving_bytes.saturating_add(if repair.moving { bytes } else { 0 });
            self.bytes_per_second = self
                .bytes_per_second
                .saturating_add(repair.bytes_per_second.unwrap_or(0));
        }
    }
}
