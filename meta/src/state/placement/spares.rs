//! Selects spares: the devices that replace members of existing groups during repair, draining and balancing.

use std::collections::BTreeMap;

use cairn_proto::ids::{DeviceId, Generation, GroupId, NodeId, VolumeId};

use super::{Obstacle, Obstacles, PlacementRule, Site, devices_from_random, load};
use crate::limits::{CLOSED_PERCENT, COPYSETS_PER_DEVICE, FULL_PERCENT, PLACEMENT_SAMPLE};
use crate::state::model::{Device, DeviceState, Group, State, Volume};
use crate::state::nodes::space::{Fullness, percent};

/// A condition on a replica of a group on a device.
type ReplicaFilter<'a> = dyn Fn(GroupId, &DeviceId) -> bool + 'a;

/// Returns the former members of a group that keep an old replica of it, each with that replica's size in bytes.
type KeptReplicas<'a> = dyn Fn(GroupId) -> BTreeMap<DeviceId, u64> + 'a;

/// Finds devices that can replace members of groups. A search visits only as many devices as it needs.
pub(crate) struct SpareSelector<'a> {
    state: &'a State,
    is_down: Box<dyn Fn(&DeviceId) -> bool + 'a>,
    is_unreachable: Box<ReplicaFilter<'a>>,
    reported_bytes: Box<dyn Fn(GroupId) -> Option<u64> + 'a>,
    kept_replicas: Box<KeptReplicas<'a>>,
    /// Bytes of the replicas that each device is receiving or has just been assigned. The device's reported
    /// `used_bytes` may not include any of them yet.
    incoming: BTreeMap<DeviceId, IncomingBytes>,
    /// Cache of failed searches for a spare device: for each (placement requirements, excluded failure domains, maximum
    /// fill percentage), the smallest replica size in bytes for which no device had space.
    failed_searches: BTreeMap<(PlacementRule<'a>, Vec<Site<'a>>, u64), u64>,
    /// The result of the latest failed scan of all devices, for each (placement requirements, maximum fill percentage).
    shortages: BTreeMap<(PlacementRule<'a>, u64), Shortage>,
    /// Number of searches for a spare device so far. Used to start each search at a different device.
    searches: u64,
}

/// A scan of all devices that has found no spare. It rules out every device outside the failure domains of its group
/// for other groups too, unless their replicas are smaller (rule PA4).
struct Shortage {
    /// The `bytes` and `share_bytes` of the vacancy.
    bytes: u64,
    share_bytes: u64,
    /// The devices that the scan has skipped because of their failure domain.
    skipped: Vec<DeviceId>,
}

#[derive(Clone, Copy, Default)]
struct IncomingBytes {
    /// Bytes of the replicas that are currently being filled on the device.
    filling_bytes: u64,
    /// Bytes of the replicas that this `SpareSelector` has just assigned to the device.
    reserved_bytes: u64,
    /// Bytes that the replicas just assigned to the device would take if their volumes were completely written.
    promised_bytes: u128,
}

/// The requirements for a spare device that is to replace one member of a replica group.
pub(crate) struct Vacancy<'a> {
    group: GroupId,
    rule: PlacementRule<'a>,
    /// The in-sync and joining members that remain in the group.
    members: Vec<DeviceId>,
    /// Locations (room, rack, host) of the devices that stay in the replica group when one member is replaced.
    sites: Vec<Site<'a>>,
    /// All devices that the group currently lists, in any role.
    listed: Vec<DeviceId>,
    /// The group's other devices, including out-of-sync ones that may return. The replacement device must not share a
    /// failure domain with any of them.
    others: Vec<DeviceId>,
    /// The failure domains of the devices in `others`, sorted.
    taken: Vec<Site<'a>>,
    /// Bytes that the replica would take if its volume were completely written.
    promised_bytes: u64,
    /// Upper bound on the replica's current size in bytes.
    pub(crate) bytes: u64,
    /// Bytes to reserve for this replica on the replacement device. Less than the size estimate `bytes` if several
    /// replicas are being placed whose total size is known to be below the sum of their estimates.
    share_bytes: u64,
    /// Fill level, in percent of capacity, that the spare must stay below after taking the replica.
    level: u64,
    /// If set, the location of the device being replaced. The replacement must not share a room, rack or host with more
    /// of the remaining members than that device did.
    no_closer_than: Option<Site<'a>>,
    /// Whether to accept a device that normally gets no new replicas, for example because it is draining, has placement
    /// weight 0, or does not match the volume's placement profile.
    overrules_operator: bool,
    /// If set, the spare must be able to guarantee the minimum IOPS (floor) of this volume.
    floor_of: Option<VolumeId>,
    /// The node of the device being replaced, if that is in maintenance. The group must do without that node anyway, so
    /// its other devices may take the replica (rule HO8).
    resting_node: Option<NodeId>,
}

impl<'a> SpareSelector<'a> {
    /// Creates a selector that skips devices for which `is_down` is true. `reported_bytes` returns the size of a
    /// group's replicas, if known.
    pub(crate) fn new(
        state: &'a State,
        is_down: impl Fn(&DeviceId) -> bool + 'a,
        reported_bytes: impl Fn(GroupId) -> Option<u64> + 'a,
    ) -> SpareSelector<'a> {
        let mut incoming: BTreeMap<DeviceId, IncomingBytes> = BTreeMap::new();
        for (id, _, group) in state.resolve(state.groups_in_transition()) {
            for device in &group.rebuilding {
                let bytes = reported_bytes(id).unwrap_or_else(|| bytes_at_most(state, id, group));
                let sum = &mut incoming.entry(*device).or_default().filling_bytes;
                *sum = sum.saturating_add(bytes);
            }
        }
        SpareSelector {
            state,
            is_down: Box::new(is_down),
            is_unreachable: Box::new(|_, _| false),
            reported_bytes: Box::new(reported_bytes),
            kept_replicas: Box::new(|_| BTreeMap::new()),
            incoming,
            failed_searches: BTreeMap::new(),
            shortages: BTreeMap::new(),
            searches: 0,
        }
    }

    /// Makes the selector skip each device on which a failing network path would keep a group's replica from being
    /// filled. That depends on the group's client, so the cache of failed searches does not cover it.
    pub(crate) fn avoiding(mut self, is_unreachable: impl Fn(GroupId, &DeviceId) -> bool + 'a) -> SpareSelector<'a> {
        self.is_unreachable = Box::new(is_unreachable);
        self
    }

    /// Makes the selector count the old replica that a former member keeps as room for the same group's new replica,
    /// which takes its place. The cache of failed searches is shared between groups, so it does not cover that.
    pub(crate) fn reusing(mut self, kept: impl Fn(GroupId) -> BTreeMap<DeviceId, u64> + 'a) -> SpareSelector<'a> {
        self.kept_replicas = Box::new(kept);
        self
    }

    /// Whether a device that a search has found is also new to the group of `vacancy`, and reachable for it.
    fn suits_group(&self, vacancy: &Vacancy<'a>, id: &DeviceId) -> bool {
        vacancy.is_new(id) && !(self.is_unreachable)(vacancy.group, id)
    }

    /// Returns the requirements for a device to replace the member `leaving` of group `id`.
    pub(crate) fn vacancy(&self, id: GroupId, leaving: DeviceId) -> Vacancy<'a> {
        let group = &self.state.groups[&id];
        let mut left = group.clone();
        for list in [&mut left.in_sync, &mut left.joining, &mut left.stale] {
            // A device in the rescue set stays listed there.
            list.retain(|device| *device != leaving);
        }
        let mut vacancy = Vacancy::between(self.state, id, &left, Some(leaving)).of_size((self.reported_bytes)(id));
        // Only a missing replica justifies filling a device beyond `CLOSED_PERCENT`.
        let is_sound = !(self.is_down)(&leaving) && self.state.devices[&leaving].state == DeviceState::Active;
        if is_sound && group.in_sync.contains(&leaving) {
            vacancy.level = CLOSED_PERCENT;
        }
        vacancy
    }

    /// Returns the requirements for a device to replace the member `kept` of group `id`, which is not in sync but stays
    /// listed, and so may still rejoin.
    pub(crate) fn vacancy_beside(&self, id: GroupId, kept: DeviceId) -> Vacancy<'a> {
        let mut left = self.state.groups[&id].clone();
        left.joining.retain(|device| *device != kept);
        if !left.stale.contains(&kept) {
            left.stale.push(kept);
        }
        Vacancy::between(self.state, id, &left, Some(kept)).of_size((self.reported_bytes)(id))
    }

    /// Returns the requirements for a device to hold an additional replica of group `id`. No replica is missing, so
    /// they are those of a new volume.
    pub(crate) fn addition(&self, id: GroupId) -> Vacancy<'a> {
        let vacancy = Vacancy::between(self.state, id, &self.state.groups[&id], None);
        vacancy
            .of_size((self.reported_bytes)(id))
            .below(CLOSED_PERCENT)
            .keeping_floor(id.volume)
    }

    /// Checks whether device `id` can fill `vacancy`, that is, replace the member that is leaving a group. This
    /// function alone defines which devices are eligible.
    pub(crate) fn check_eligible(&self, vacancy: &Vacancy<'a>, id: &DeviceId) -> Result<(), Obstacle> {
        Obstacle::Member.when(!vacancy.is_new(id))?;
        let kept_bytes = (self.kept_replicas)(vacancy.group).get(id).copied().unwrap_or(0);
        self.check_device_fit(vacancy, id, &self.state.devices[id], kept_bytes, vacancy.resting_node)?;
        Obstacle::Unreachable.when((self.is_unreachable)(vacancy.group, id))
    }

    /// Checks the requirements of `vacancy` for a device that already stores `kept_bytes` of the replica. The
    /// maintenance of `resting_node` does not count.
    fn check_device_fit(
        &self,
        vacancy: &Vacancy<'a>,
        id: &DeviceId,
        device: &Device,
        kept_bytes: u64,
        resting_node: Option<NodeId>,
    ) -> Result<(), Obstacle> {
        let state = self.state;
        let site = Site::on(state, device.node, id).ok_or(Obstacle::Unusable)?;
        Obstacle::SameDomain.when(vacancy.taken.contains(&site.domain(vacancy.rule.spread)))?;
        Obstacle::Unusable
            .when(device.state != DeviceState::Active || device.lost_writes || state.keeps_newer_copy(id))?;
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
        Obstacle::Down.when((self.is_down)(id))?;
        Obstacle::Maintenance.when(state.is_in_maintenance(id) && resting_node != Some(device.node))?;
        let incoming = self.incoming.get(id).copied().unwrap_or_default();
        let more = incoming
            .reserved_bytes
            .saturating_add(vacancy.share_bytes.saturating_sub(kept_bytes))
            .max(vacancy.bytes.saturating_sub(kept_bytes));
        let after = device
            .used_bytes
            .saturating_add(incoming.filling_bytes)
            .saturating_add(more);
        Obstacle::NoRoom.when(percent(after, device.capacity_bytes) >= vacancy.level)?;
        // This check is the last, so that it rejects only devices which an admission would make eligible.
        vacancy.rule.check_admission(state, id)
    }

    /// Explains why a group member cannot be replaced: counts the devices that are ineligible for `vacancy` by reason,
    /// and returns one example device per reason. Scans all devices.
    pub(crate) fn obstacles(
        &self,
        vacancy: &Vacancy<'a>,
        has_turn: impl Fn(&DeviceId) -> bool,
    ) -> (Obstacles, BTreeMap<Obstacle, DeviceId>) {
        let mut obstacles = Obstacles::default();
        let mut examples = BTreeMap::new();
        for (id, _) in self.state.devices.iter().filter(|(_, device)| device.is_in_use()) {
            let verdict = self
                .check_eligible(vacancy, id)
                .and_then(|()| Obstacle::Busy.when(!has_turn(id)));
            examples.extend(verdict.err().map(|obstacle| (obstacle, *id)));
            obstacles.count(verdict);
        }
        (obstacles, examples)
    }

    /// Chooses the best replacement device for `vacancy` among those that `may` allows, and reserves the space on it.
    /// In order of priority, it prefers a device that does not exceed its limit of distinct replica sets (copysets), is
    /// far from the other members, is not nearly full, and has the least of its capacity committed to replicas.
    ///
    /// A failed search is cached for groups in the same failure domains. So `may` must not allow a device that it
    /// refused in an earlier call.
    pub(crate) fn choose(&mut self, vacancy: &Vacancy<'a>, may: impl Fn(&DeviceId) -> bool) -> Option<DeviceId> {
        let found = self.search_once(vacancy, &may);
        self.reserve_best(vacancy, found, &may)
    }

    /// Chooses a replacement device like [`choose`](Self::choose), but bypasses the cache of failed searches. So the
    /// filter `may` and the requirements of `vacancy` are free to differ between calls.
    pub(crate) fn choose_uncached(
        &mut self,
        vacancy: &Vacancy<'a>,
        may: impl Fn(&DeviceId) -> bool,
    ) -> Option<DeviceId> {
        let found = self.search(vacancy, &may);
        self.reserve_best(vacancy, found, &may)
    }

    /// Returns whether any device can replace the member `lost` of group `id`.
    pub(crate) fn has(&mut self, id: GroupId, lost: DeviceId) -> bool {
        let vacancy = self.vacancy(id, lost);
        let found = self.search_once(&vacancy, &|_| true);
        !self.candidates(&vacancy, found, &|_| true).is_empty()
    }

    /// Reserves space on the device `spare` for the replica that it will take over, as described by `vacancy`, so that
    /// later choices of replacement devices account for it.
    pub(crate) fn reserve(&mut self, vacancy: &Vacancy<'a>, spare: DeviceId) {
        let incoming = self.incoming.entry(spare).or_default();
        incoming.reserved_bytes = incoming.reserved_bytes.saturating_add(vacancy.share_bytes);
        incoming.promised_bytes += u128::from(vacancy.promised_bytes);
    }

    /// Returns whether choosing `spare` as the replacement device for `vacancy` reuses a copyset: some existing replica
    /// group is on exactly `spare` and the members that stay.
    pub(crate) fn is_known_set(&self, vacancy: &Vacancy<'a>, spare: &DeviceId) -> bool {
        let mut set = [&vacancy.members[..], &[*spare]].concat();
        set.sort_unstable();
        self.state.device_entry(spare).copysets.contains_key(&set)
    }

    /// Searches for replacement devices that meet the requirements in `vacancy`, and caches failed searches. After the
    /// loss of a rack, the cache avoids scanning all devices for every replica group.
    fn search_once(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        let key = (vacancy.rule, vacancy.taken.clone(), vacancy.level);
        if self
            .failed_searches
            .get(&key)
            .is_some_and(|bytes| vacancy.bytes >= *bytes)
        {
            return Vec::new();
        }
        let found = match self.is_ruled_out(vacancy, may) {
            true => {
                // Each search has a number, which selects the sample of the later ones.
                self.searches += 1;
                Vec::new()
            }
            false => self.search_and_record_shortage(vacancy, may),
        };
        if found.is_empty() {
            self.failed_searches.insert(key, vacancy.bytes);
        }
        found
    }

    /// Whether an earlier scan, and a look at the devices that it has skipped, show that no device fits `vacancy`.
    fn is_ruled_out(&self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> bool {
        let fits = |id: &DeviceId| {
            may(id)
                && self
                    .check_device_fit(vacancy, id, &self.state.devices[id], 0, None)
                    .is_ok()
        };
        self.shortages
            .get(&(vacancy.rule, vacancy.level))
            .is_some_and(|shortage| {
                vacancy.is_ordinary()
                    && vacancy.bytes >= shortage.bytes
                    && vacancy.share_bytes >= shortage.share_bytes
                    && !shortage.skipped.iter().any(fits)
            })
    }

    fn search_and_record_shortage(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        let found = self.search(vacancy, may);
        if found.is_empty() && vacancy.is_ordinary() {
            let state = self.state;
            let is_taken = |site: Site<'a>| vacancy.taken.contains(&site.domain(vacancy.rule.spread));
            let skipped = state
                .devices
                .iter()
                .filter(|(id, device)| Site::on(state, device.node, id).is_some_and(is_taken));
            let shortage = Shortage {
                bytes: vacancy.bytes,
                share_bytes: vacancy.share_bytes,
                skipped: skipped.map(|(id, _)| *id).collect(),
            };
            self.shortages.insert((vacancy.rule, vacancy.level), shortage);
        }
        found
    }

    /// Returns a sample of the devices that meet the requirements of `vacancy`. Devices that are already in the group
    /// are not filtered out, so that an empty result can be cached for other groups with the same requirements.
    fn search(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<DeviceId> {
        self.searches += 1;
        let state = self.state;
        let fitting =
            |(id, device)| (may(id) && self.check_device_fit(vacancy, id, device, 0, None).is_ok()).then_some(*id);
        let all = devices_from_random(state, state.last_event(), self.searches);
        let mut found: Vec<DeviceId> = all.filter_map(fitting).take(PLACEMENT_SAMPLE).collect();
        if let Some(member) = vacancy.members.first().filter(|_| found.len() == PLACEMENT_SAMPLE) {
            // The random sample would rarely include the few devices that complete an existing replica set, so add
            // them.
            let sets = state.device_entry(member).copysets.keys();
            let sets = sets.filter(|set| vacancy.members.iter().all(|member| set.contains(member)));
            found.extend(sets.flatten().filter_map(|id| fitting((id, &state.devices[id]))));
        }
        found
    }

    /// Returns the devices of `found` that suit the group. If there is none, returns the former members that have room
    /// thanks to their old replica. They are the last resort, because that replica may consist of other blocks. So are
    /// the devices of the node in maintenance that the replica leaves.
    fn candidates(
        &self,
        vacancy: &Vacancy<'a>,
        mut found: Vec<DeviceId>,
        may: &dyn Fn(&DeviceId) -> bool,
    ) -> Vec<DeviceId> {
        found.retain(|id| self.suits_group(vacancy, id));
        if found.is_empty() {
            let former = (self.kept_replicas)(vacancy.group).into_keys();
            let beside = self.state.devices_of_nodes(vacancy.resting_node);
            found.extend(
                former
                    .chain(beside)
                    .filter(|id| may(id) && self.check_eligible(vacancy, id).is_ok()),
            );
        }
        found
    }

    fn reserve_best(
        &mut self,
        vacancy: &Vacancy<'a>,
        found: Vec<DeviceId>,
        may: &dyn Fn(&DeviceId) -> bool,
    ) -> Option<DeviceId> {
        let best = self.candidates(vacancy, found, may).into_iter().min_by_key(|id| {
            let device = &self.state.devices[id];
            let duties = self.state.device_entry(id);
            let promised = self.state.promised_bytes(id) + self.incoming.get(id).map_or(0, |it| it.promised_bytes);
            (
                duties.copysets.len() >= COPYSETS_PER_DEVICE && !self.is_known_set(vacancy, id),
                Site::on(self.state, device.node, id).map(|site| site.nearest(&vacancy.sites)),
                device.fullness(),
                load(device, promised),
                *id,
            )
        })?;
        self.reserve(vacancy, best);
        Some(best)
    }
}

impl<'a> Vacancy<'a> {
    /// Sets the replica's size to `bytes`, if known, in place of the estimated upper bound.
    pub(crate) fn of_size(mut self, bytes: Option<u64>) -> Self {
        if let Some(bytes) = bytes {
            (self.bytes, self.share_bytes) = (bytes, bytes);
        }
        self
    }

    /// Builds the requirements for a device to replace the member `lost` of group `id`; `without` is the group minus
    /// `lost`.
    ///
    /// The replacement may share a failure domain with `lost` if the two can never be members at the same time, so a
    /// new disk may sit where the dead one was. That holds if `lost` is in sync, because it then leaves in the same
    /// change that admits its replacement, or if the volume has at most two replicas, because it never has a third.
    fn between(state: &'a State, id: GroupId, without: &Group, lost: Option<DeviceId>) -> Vacancy<'a> {
        let volume = &state.volumes[&id.volume];
        let now = &state.groups[&id];
        let rule = PlacementRule::of(state, id.volume);
        // A full or failed device that stays listed (rules FD18 and FD20) must not cost the group the other devices of
        // its failure domain. Only one of them can join: see `is_crowded_out`.
        let gives_way = |id: &DeviceId| match state.devices.get(id) {
            // A device can't be crowded out of a rescue set, so it would rejoin beside its replacement.
            Some(device) if device.state == DeviceState::Failed && !now.rescue.contains(id) => true,
            device => device.is_some_and(|it| it.fullness() == Fullness::Full),
        };
        let leaves =
            lost.is_some_and(|it| now.in_sync.contains(&it) || gives_way(&it)) || volume.desired_replicas() <= 2;
        let is_gone = |device: &Device| matches!(device.state, DeviceState::Replaced | DeviceState::Removed);
        let comes_back = |other: &DeviceId| without.has(other) || !state.devices.get(other).is_some_and(is_gone);
        // A move can leave a surplus member in the failure domain of another. If both are lost, they must not rule out
        // the other devices there for each other.
        let is_lost_too = |other: &DeviceId| {
            let device = state.devices.get(other);
            let is_peer = |lost: DeviceId| now.in_sync.contains(&lost) && shares_domain(state, volume, other, &[lost]);
            now.in_sync.len() > usize::from(volume.desired_replicas())
                && now.in_sync.contains(other)
                && device.is_none_or(|it| it.unresponsive || it.state != DeviceState::Active)
                && lost.is_some_and(is_peer)
        };
        let counts = |other: &DeviceId| comes_back(other) && !(leaves && Some(*other) == lost) && !is_lost_too(other);
        let others: Vec<DeviceId> = without.listed_devices().copied().filter(counts).collect();
        let sites = others.iter().filter_map(|other| Site::of(state, other));
        let mut taken: Vec<Site<'a>> = sites.map(|site| site.domain(rule.spread)).collect();
        taken.sort_unstable();
        let members = [&without.in_sync[..], &without.joining[..]].concat();
        // If the leaving replica is the only one, bound its size by the usage of its own device.
        let bytes = bytes_at_most(state, id, if without.in_sync.is_empty() { now } else { without });
        Vacancy {
            group: id,
            rule,
            sites: members.iter().filter_map(|id| Site::of(state, id)).collect(),
            members,
            listed: now.listed_devices().copied().collect(),
            others,
            taken,
            promised_bytes: volume.group_bytes(id.index),
            bytes,
            share_bytes: bytes,
            level: FULL_PERCENT,
            no_closer_than: None,
            overrules_operator: false,
            floor_of: None,
            resting_node: lost
                .filter(|it| state.is_in_maintenance(it))
                .map(|it| state.devices[&it].node),
        }
    }

    /// Limits the space reserved for this replica on its replacement device to the budget `rest`, in bytes, and
    /// subtracts the reservation from `rest`. Used when only the total size of several replicas is known, so that
    /// together they reserve no more than that total. Each still needs a device with space for its own estimated
    /// maximum size.
    pub(crate) fn within(mut self, rest: &mut u64) -> Vacancy<'a> {
        self.share_bytes = self.bytes.min(*rest);
        *rest -= self.share_bytes;
        self
    }

    /// Requires the spare to be able to guarantee the minimum IOPS (floor) of `volume`. Repairs do not require this.
    pub(crate) fn keeping_floor(mut self, volume: VolumeId) -> Vacancy<'a> {
        self.floor_of = Some(volume);
        self
    }

    /// Requires the replacement device to be at least as far from the group's other members, in terms of shared rooms,
    /// racks and hosts, as `site` is.
    pub(crate) fn no_closer_than(mut self, site: Option<Site<'a>>) -> Vacancy<'a> {
        self.no_closer_than = site;
        self
    }

    /// Requires the spare to stay below `level` percent full after taking the replica.
    pub(crate) fn below(mut self, level: u64) -> Vacancy<'a> {
        self.level = level;
        self
    }

    /// Relaxes the requirements for a returning device that already has an old replica of the group, which may contain
    /// the last readable copies of some blocks. Such a device is accepted even if it is draining, has placement weight
    /// 0, or does not match the volume's placement profile.
    pub(crate) fn for_late_replica(mut self) -> Vacancy<'a> {
        (self.overrules_operator, self.level, self.bytes, self.share_bytes) = (true, FULL_PERCENT, 0, 0);
        self
    }

    /// Whether the placement rule, the failure domains, the sizes and the fill level are the only requirements.
    fn is_ordinary(&self) -> bool {
        self.no_closer_than.is_none() && self.floor_of.is_none() && !self.overrules_operator
    }

    /// Returns whether the disk `spare` is new to the group: the group does not list it, and none of the group's other
    /// devices is the same disk before it was reformatted.
    fn is_new(&self, spare: &DeviceId) -> bool {
        !self.listed.contains(spare) && self.is_another_disk(spare)
    }

    fn is_another_disk(&self, spare: &DeviceId) -> bool {
        self.others.iter().all(|other| other.uuid != spare.uuid)
    }
}

/// Returns whether `spare` is in a different failure domain from the group's members, and from devices that may rejoin
/// the group.
///
/// If no such device exists, the group continues with one replica less. A replica that is too close is worse:
///
/// 1. Two replicas are on one host, and the third is on another.
/// 2. The two on the same host acknowledge a write.
/// 3. That host is lost, and the write with it.
///
/// With one replica less, every write would have been on both hosts.
pub(crate) fn is_apart(
    state: &State,
    id: GroupId,
    without: &Group,
    replaced: Option<DeviceId>,
    spare: DeviceId,
) -> bool {
    let vacancy = Vacancy::between(state, id, without, replaced);
    let is_free = |site: Site<'_>| !vacancy.taken.contains(&site.domain(vacancy.rule.spread));
    vacancy.is_another_disk(&spare) && Site::of(state, &spare).is_some_and(is_free)
}

/// Returns whether `device` may not join the degraded group `id`, because one of `members` has taken its place in its
/// failure domain. See [`is_apart`] for the harm.
///
/// That is so only if the group lists enough other devices. If it does not, the two replicas were placed before their
/// devices came to share a failure domain, and one replica less would not be safer than it was before.
pub(crate) fn is_crowded_out(state: &State, id: GroupId, device: &DeviceId, members: &[DeviceId]) -> bool {
    let (group, volume) = (&state.groups[&id], &state.volumes[&id.volume]);
    let replicas = usize::from(volume.desired_replicas());
    let is_target = group.moving.as_ref().is_some_and(|moving| moving.to == *device);
    let has_excess = group.in_sync.len() + group.joining.len() + group.stale.len() > replicas;
    (replicas > 2 && group.in_sync.len() < replicas && has_excess && !is_target && !group.rescue.contains(device))
        && shares_domain(state, volume, device, members)
}

/// Returns whether `device` is in the same failure domain as another one of `members`, which belong to a group of
/// `volume`.
pub(crate) fn shares_domain(state: &State, volume: &Volume, device: &DeviceId, members: &[DeviceId]) -> bool {
    let spread = PlacementRule::on(state, volume, None).spread;
    let domain_of = |device: &DeviceId| Site::of(state, device).map(|site| site.domain(spread));
    let own = domain_of(device);
    own.is_some()
        && members
            .iter()
            .any(|member| member != device && domain_of(member) == own)
}

/// Returns an upper bound on the size of a replica whose size was not reported: it cannot exceed the used bytes of any
/// in-sync device, nor the group's full size.
fn bytes_at_most(state: &State, id: GroupId, group: &Group) -> u64 {
    // No device has a replica of a volume that was never attached, so none ever reports its size.
    if state.volumes[&id.volume].generation == Generation::NONE {
        return 0;
    }
    let devices = group.in_sync.iter().filter_map(|device| state.devices.get(device));
    let if_filled = state.volumes[&id.volume].group_bytes(id.index);
    devices.map(|device| device.used_bytes).fold(if_filled, u64::min)
}
