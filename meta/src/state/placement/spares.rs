//! Devices that replace members of groups.

use std::collections::BTreeMap;

use cairn_proto::ids::{DeviceId, GroupId, VolumeId};

use super::{Obstacle, Obstacles, Rule, Site, devices_from_random, load};
use crate::limits::{CLOSED_PERCENT, COPYSETS_PER_DEVICE, FULL_PERCENT, PLACEMENT_SAMPLE};
use crate::state::model::{Device, DeviceState, Group, State};
use crate::state::space::{Fullness, percent};

/// Finds devices that can replace members of groups. A search visits only as many devices as it needs.
pub(crate) struct Spares<'a> {
    state: &'a State,
    is_down: Box<dyn Fn(&DeviceId) -> bool + 'a>,
    reported_bytes: Box<dyn Fn(GroupId) -> Option<u64> + 'a>,
    /// What is on its way to each device. Its `used_bytes` may have none of that yet.
    incoming: BTreeMap<DeviceId, Incoming>,
    /// The fewest bytes for which no device outside these failure domains had room below this level.
    hopeless: BTreeMap<(Rule<'a>, Vec<Site<'a>>, u64), u64>,
    /// Counts searches. Each begins at another device.
    searches: u64,
}

#[derive(Clone, Copy, Default)]
struct Incoming {
    /// Of replicas that are being filled.
    filling_bytes: u64,
    /// Of replicas that were just chosen.
    given_bytes: u64,
    /// What these take if their volumes are filled.
    promised_bytes: u128,
}

/// What a group asks of the device that replaces a member.
pub(crate) struct Vacancy<'a> {
    rule: Rule<'a>,
    /// The members that stay.
    members: Vec<DeviceId>,
    /// Where they stand.
    sites: Vec<Site<'a>>,
    /// All devices that the group names.
    named: Vec<DeviceId>,
    /// The devices from which the spare must stand apart.
    others: Vec<DeviceId>,
    /// Their failure domains, sorted.
    taken: Vec<Site<'a>>,
    /// What the replica takes if its volume is filled.
    promised_bytes: u64,
    /// What it takes now, at the most.
    pub(crate) bytes: u64,
    /// The part of `bytes` that it takes beside the other replicas that were just chosen.
    share_bytes: u64,
    /// The spare must stay below so many percent.
    level: u64,
    /// The spare must stand no closer to the members than this place does.
    no_closer_than: Option<Site<'a>>,
    /// Whether a device counts that should get no replicas.
    overrules_operator: bool,
    /// The spare must have room for the floor of this volume.
    floor_of: Option<VolumeId>,
}

impl<'a> Spares<'a> {
    /// Chooses among the devices that are not down. `reported_bytes` is the size of a group's replicas, if it is known.
    pub(crate) fn new(
        state: &'a State,
        is_down: impl Fn(&DeviceId) -> bool + 'a,
        reported_bytes: impl Fn(GroupId) -> Option<u64> + 'a,
    ) -> Spares<'a> {
        let mut incoming: BTreeMap<DeviceId, Incoming> = BTreeMap::new();
        for (id, _, group) in state.resolve(state.groups_under_way()) {
            for device in &group.rebuilding {
                let bytes = reported_bytes(id).unwrap_or_else(|| bytes_at_most(state, id, group));
                let sum = &mut incoming.entry(*device).or_default().filling_bytes;
                *sum = sum.saturating_add(bytes);
            }
        }
        Spares {
            state,
            is_down: Box::new(is_down),
            reported_bytes: Box::new(reported_bytes),
            incoming,
            hopeless: BTreeMap::new(),
            searches: 0,
        }
    }

    /// The place of a member that is to leave its group.
    pub(crate) fn vacancy(&self, id: GroupId, leaving: DeviceId) -> Vacancy<'a> {
        let group = &self.state.groups[&id];
        let mut left = group.clone();
        for list in [&mut left.in_sync, &mut left.joining, &mut left.stale] {
            // A member of the rescue set stays named there.
            list.retain(|device| *device != leaving);
        }
        let mut vacancy = Vacancy::between(self.state, id, &left, leaving).of_size((self.reported_bytes)(id));
        // Only a replica that is missing is worth a device above the level.
        let is_sound = !(self.is_down)(&leaving) && self.state.devices[&leaving].state == DeviceState::Active;
        if is_sound && group.in_sync.contains(&leaving) {
            vacancy.level = CLOSED_PERCENT;
        }
        vacancy
    }

    /// Whether the device can take the place. This function alone decides that.
    pub(crate) fn judge(&self, vacancy: &Vacancy<'a>, id: &DeviceId) -> Result<(), Obstacle> {
        Obstacle::Member.when(!vacancy.is_new(id))?;
        self.judge_unless_member(vacancy, id, &self.state.devices[id])
    }

    fn judge_unless_member(&self, vacancy: &Vacancy<'a>, id: &DeviceId, device: &Device) -> Result<(), Obstacle> {
        let state = self.state;
        let site = Site::on(state, device.node, id).ok_or(Obstacle::Unusable)?;
        Obstacle::SameDomain.when(vacancy.taken.contains(&site.domain(vacancy.rule.spread)))?;
        Obstacle::Unusable.when(device.state != DeviceState::Active || device.forgot || state.keeps_newer_copy(id))?;
        if !vacancy.overrules_operator {
            vacancy.rule.admit(state, id, device)?;
            Obstacle::Full.when(device.fullness() >= Fullness::Closed)?;
        }
        Obstacle::Closer.when(
            vacancy
                .no_closer_than
                .is_some_and(|old| site.is_closer_than(&old, &vacancy.sites)),
        )?;
        let admits = |volume| state.admits_floor(id, Some(volume), state.volumes[&volume].qos.floor());
        Obstacle::Floors.when(!vacancy.floor_of.is_none_or(admits))?;
        // A node in maintenance may stop at any moment.
        Obstacle::Down.when((self.is_down)(id) || state.is_in_maintenance(id))?;
        let incoming = self.incoming.get(id).copied().unwrap_or_default();
        let more = incoming
            .given_bytes
            .saturating_add(vacancy.share_bytes)
            .max(vacancy.bytes);
        let after = device
            .used_bytes
            .saturating_add(incoming.filling_bytes)
            .saturating_add(more);
        Obstacle::NoRoom.when(percent(after, device.capacity_bytes) >= vacancy.level)
    }

    /// What keeps each device from taking the place, and one device for each obstacle. It visits all devices.
    pub(crate) fn obstacles(
        &self,
        vacancy: &Vacancy<'a>,
        has_turn: impl Fn(&DeviceId) -> bool,
    ) -> (Obstacles, BTreeMap<Obstacle, DeviceId>) {
        let (mut obstacles, mut examples) = (Obstacles::default(), BTreeMap::new());
        for (id, _) in self.state.devices.iter().filter(|(_, device)| device.is_in_use()) {
            let verdict = self
                .judge(vacancy, id)
                .and_then(|()| Obstacle::Busy.when(!has_turn(id)));
            examples.extend(verdict.err().map(|obstacle| (obstacle, *id)));
            obstacles.count(verdict);
        }
        (obstacles, examples)
    }

    /// The best device for the place, among those that `may` get a replica: one that makes no new replica set if it has
    /// many already, far from the other members, not nearly full, with the least promised of its capacity.
    ///
    /// A search without result is not repeated for groups in the same failure domains. So `may` must not allow a
    /// device that it refused in an earlier call.
    pub(crate) fn choose(&mut self, vacancy: &Vacancy<'a>, may: impl Fn(&DeviceId) -> bool) -> Option<DeviceId> {
        let found = self.search_once(vacancy, &may);
        self.give_to_best(vacancy, found)
    }

    /// Like [`choose`](Self::choose), with any `may` and any vacancy.
    pub(crate) fn choose_anew(&mut self, vacancy: &Vacancy<'a>, may: impl Fn(&DeviceId) -> bool) -> Option<DeviceId> {
        let found = self.search(vacancy, &may);
        self.give_to_best(vacancy, found)
    }

    /// Whether any device can replace the member.
    pub(crate) fn has(&mut self, id: GroupId, lost: DeviceId) -> bool {
        let vacancy = self.vacancy(id, lost);
        self.search_once(&vacancy, &|_| true)
            .iter()
            .any(|id| vacancy.is_new(id))
    }

    /// Notes that a device gets the replica.
    pub(crate) fn give(&mut self, vacancy: &Vacancy<'a>, spare: DeviceId) {
        let incoming = self.incoming.entry(spare).or_default();
        incoming.given_bytes = incoming.given_bytes.saturating_add(vacancy.share_bytes);
        incoming.promised_bytes += u128::from(vacancy.promised_bytes);
    }

    /// Whether another group has the replica set that this spare would complete.
    pub(crate) fn is_known_set(&self, vacancy: &Vacancy<'a>, spare: &DeviceId) -> bool {
        let mut set = [&vacancy.members[..], &[*spare]].concat();
        set.sort_unstable();
        self.state.duties(spare).copysets.contains_key(&set)
    }

    /// After the loss of a rack, this saves a search of all devices for every group.
    fn search_once(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        let key = (vacancy.rule, vacancy.taken.clone(), vacancy.level);
        if self.hopeless.get(&key).is_some_and(|bytes| vacancy.bytes >= *bytes) {
            return Vec::new();
        }
        let found = self.search(vacancy, may);
        if found.is_empty() {
            self.hopeless.insert(key, vacancy.bytes);
        }
        found
    }

    /// A sample of the devices that fit. It may have members of the group, so an empty one holds for other groups too.
    fn search(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        self.searches += 1;
        let state = self.state;
        let fitting = |(id, device)| (may(id) && self.judge_unless_member(vacancy, id, device).is_ok()).then_some(*id);
        let all = devices_from_random(state, state.last_event, self.searches);
        let mut found: Vec<DeviceId> = all.filter_map(fitting).take(PLACEMENT_SAMPLE).collect();
        if let Some(member) = vacancy.members.first().filter(|_| found.len() == PLACEMENT_SAMPLE) {
            // The sample would seldom have the few devices that complete an existing replica set.
            let sets = state.duties(member).copysets.keys();
            let sets = sets.filter(|set| vacancy.members.iter().all(|member| set.contains(member)));
            found.extend(sets.flatten().filter_map(|id| fitting((id, &state.devices[id]))));
        }
        found
    }

    fn give_to_best(&mut self, vacancy: &Vacancy<'a>, found: Vec<DeviceId>) -> Option<DeviceId> {
        let best = found.into_iter().filter(|id| vacancy.is_new(id)).min_by_key(|id| {
            let (device, duties) = (&self.state.devices[id], self.state.duties(id));
            let promised = self.state.promised_bytes(id) + self.incoming.get(id).map_or(0, |it| it.promised_bytes);
            (
                duties.copysets.len() >= COPYSETS_PER_DEVICE && !self.is_known_set(vacancy, id),
                Site::on(self.state, device.node, id).map(|site| site.nearest(&vacancy.sites)),
                device.fullness(),
                load(device, promised),
                *id,
            )
        })?;
        self.give(vacancy, best);
        Some(best)
    }
}

impl<'a> Vacancy<'a> {
    /// For a replica that takes so many bytes, if that is known.
    pub(crate) fn of_size(mut self, bytes: Option<u64>) -> Self {
        if let Some(bytes) = bytes {
            (self.bytes, self.share_bytes) = (bytes, bytes);
        }
        self
    }

    /// The `lost` device does not count if it can't be a member beside the spare: a new disk may stand where the dead
    /// one stood. An in-sync member leaves in the same change that admits the spare, and a volume with two replicas never
    /// has a third.
    fn between(state: &'a State, id: GroupId, without: &Group, lost: DeviceId) -> Vacancy<'a> {
        let (volume, now, rule) = (
            &state.volumes[&id.volume],
            &state.groups[&id],
            Rule::of(state, id.volume),
        );
        let leaves = now.in_sync.contains(&lost) || volume.replicas <= 2;
        let is_gone = |device: &Device| matches!(device.state, DeviceState::Replaced | DeviceState::Removed);
        let comes_back = |other: &DeviceId| without.has(other) || !state.devices.get(other).is_some_and(is_gone);
        let counts = |other: &DeviceId| comes_back(other) && !(leaves && *other == lost);
        let others: Vec<DeviceId> = without.named().copied().filter(counts).collect();
        let sites = others.iter().filter_map(|other| Site::of(state, other));
        let mut taken: Vec<Site<'a>> = sites.map(|site| site.domain(rule.spread)).collect();
        taken.sort_unstable();
        let members = [&without.in_sync[..], &without.joining[..]].concat();
        // An only replica is as large as what its own device holds.
        let bytes = bytes_at_most(state, id, if without.in_sync.is_empty() { now } else { without });
        Vacancy {
            rule,
            sites: members.iter().filter_map(|id| Site::of(state, id)).collect(),
            members,
            named: now.named().copied().collect(),
            others,
            taken,
            promised_bytes: volume.group_bytes(id.index),
            bytes,
            share_bytes: bytes,
            level: FULL_PERCENT,
            no_closer_than: None,
            overrules_operator: false,
            floor_of: None,
        }
    }

    /// For one of several replicas that take at most `rest` bytes together, and whose single sizes are not known. Its
    /// share is taken off `rest`. So there may be room for all of them, and still one may have to wait for another.
    pub(crate) fn within(mut self, rest: &mut u64) -> Vacancy<'a> {
        self.share_bytes = self.bytes.min(*rest);
        *rest -= self.share_bytes;
        self
    }

    /// The spare must have room for the floor of this volume. A repair does not ask for that.
    pub(crate) fn keeping_floor(mut self, volume: VolumeId) -> Vacancy<'a> {
        self.floor_of = Some(volume);
        self
    }

    /// The spare must be at least as far from the other members as this site.
    pub(crate) fn no_closer_than(mut self, site: Option<Site<'a>>) -> Vacancy<'a> {
        self.no_closer_than = site;
        self
    }

    /// The spare must stay below so many percent.
    pub(crate) fn below(mut self, level: u64) -> Vacancy<'a> {
        self.level = level;
        self
    }

    /// For a device that has the replica already, and may have its last good blocks. No drain, weight or profile
    /// counts.
    pub(crate) fn for_late_replica(mut self) -> Vacancy<'a> {
        (self.overrules_operator, self.level, self.bytes, self.share_bytes) = (true, FULL_PERCENT, 0, 0);
        self
    }

    /// Whether the group has nothing on this device, also not in an earlier format that still counts.
    fn is_new(&self, spare: &DeviceId) -> bool {
        !self.named.contains(spare) && self.others.iter().all(|other| other.uuid != spare.uuid)
    }
}

/// Whether a device stands far enough from the members of the group, and from those that may come back to it.
///
/// If there is no such device the group goes on with a replica less. A replica that stands too close is worse: 1. Two replicas
/// are on one host, and one is on another. 2. The two acknowledge a write. 3. The one host is lost, and the write with
/// it. With a replica less each write would have been on both hosts.
pub(crate) fn is_apart(state: &State, id: GroupId, without: &Group, replaced: DeviceId, spare: DeviceId) -> bool {
    let vacancy = Vacancy::between(state, id, without, replaced);
    let site = Site::of(state, &spare);
    vacancy.is_new(&spare) && site.is_some_and(|site| !vacancy.taken.contains(&site.domain(vacancy.rule.spread)))
}

/// A bound for a replica whose size is not reported: it is no larger than all that a device with one holds.
fn bytes_at_most(state: &State, id: GroupId, group: &Group) -> u64 {
    let devices = group.in_sync.iter().filter_map(|device| state.devices.get(device));
    let if_filled = state.volumes[&id.volume].group_bytes(id.index);
    devices.map(|device| device.used_bytes).fold(if_filled, u64::min)
}
