//! Devices that replace members of groups.

use std::collections::BTreeMap;

use cairn_proto::ids::DeviceId;

use super::{Candidate, Site, draw};
use crate::limits::{COPYSETS_PER_DEVICE, PLACEMENT_SAMPLE};
use crate::state::model::{Device, DeviceState, Group, Spread, State, Volume};

/// Finds devices that can replace members of groups.
pub(crate) struct Spares<'a> {
    state: &'a State,
    /// In the order of their ids.
    spares: Vec<Spare<'a>>,
    /// The fewest bytes for which no device outside these failure domains had room.
    hopeless: BTreeMap<(Spread, Vec<Site<'a>>), u64>,
    /// Counts searches. Each begins at another device.
    searches: u64,
}

struct Spare<'a> {
    candidate: Candidate<'a>,
    /// Without the space that running replicas will take.
    free_bytes: u64,
    /// The part of `free_bytes` that chosen replicas have got.
    given_bytes: u64,
}

/// What a group asks of the device that replaces a member.
struct Vacancy<'a> {
    spread: Spread,
    /// The members that stay.
    members: Vec<DeviceId>,
    /// All devices that the group names.
    named: Vec<DeviceId>,
    /// The devices from which the spare must stand apart.
    others: Vec<DeviceId>,
    /// Their failure domains, sorted.
    taken: Vec<Site<'a>>,
    /// Bytes that must have room now.
    need: u64,
}

impl<'a> Spares<'a> {
    /// Chooses among all devices that are not silent.
    pub(crate) fn new(state: &'a State, is_silent: impl Fn(&DeviceId) -> bool) -> Spares<'a> {
        Spares::with_drained(state, |id| is_silent(id) || state.is_draining(id))
    }

    /// The same with those that are to hold nothing.
    pub(crate) fn with_drained(state: &'a State, is_silent: impl Fn(&DeviceId) -> bool) -> Spares<'a> {
        // `used_bytes` of a device does not have the replicas yet that are being made there.
        let mut expected: BTreeMap<DeviceId, u64> = BTreeMap::new();
        for (_, volume, group) in state.resolve(state.groups_not_whole()) {
            for device in &group.rebuilding {
                let expected = expected.entry(*device).or_default();
                *expected = expected.saturating_add(copy_bytes(state, volume, group));
            }
        }
        let spare = |(id, device): (&DeviceId, &Device)| {
            let candidate = Candidate::even_if_drained(state, id, device, is_silent(id) || state.keeps_newer_copy(id))
                .filter(Candidate::is_good)?;
            let taken_bytes = device.used_bytes.saturating_add(expected.get(id).copied().unwrap_or(0));
            Some(Spare {
                candidate,
                free_bytes: device.capacity_bytes.saturating_sub(taken_bytes),
                given_bytes: 0,
            })
        };
        Spares {
            state,
            spares: state.devices.iter().filter_map(spare).collect(),
            hopeless: BTreeMap::new(),
            searches: 0,
        }
    }

    /// The best device that can replace a member, among those that `may` get a replica: one that makes no new replica set
    /// if it has many already, far from the other members, with the least promised of its capacity.
    ///
    /// A search without result is not repeated for groups in the same failure domains. So `may` must not allow a
    /// device that it refused in an earlier call.
    pub(crate) fn choose(
        &mut self,
        volume: &Volume,
        group: &Group,
        lost: DeviceId,
        may: impl Fn(&DeviceId) -> bool,
    ) -> Option<DeviceId> {
        let vacancy = Vacancy::new(self.state, volume, group, lost);
        let found = self.search_once(&vacancy, &may);
        self.give(volume, &vacancy, vacancy.need, found)
    }

    /// Like [`choose`](Self::choose) with any `may`, for one of several replicas that take at most `rest` bytes together.
    /// What this replica gets is taken off `rest`. The size of each single replica is not known. So there may be room for all
    /// of them, and still one may have to wait for another.
    pub(crate) fn choose_within(
        &mut self,
        rest: &mut u64,
        volume: &Volume,
        group: &Group,
        lost: DeviceId,
        may: impl Fn(&DeviceId) -> bool,
    ) -> Option<DeviceId> {
        let vacancy = Vacancy::new(self.state, volume, group, lost);
        let bytes = vacancy.need.min(*rest);
        let found = self.search(&vacancy, bytes, &may);
        let chosen = self.give(volume, &vacancy, bytes, found)?;
        *rest -= bytes;
        Some(chosen)
    }

    /// Whether any device can replace the member.
    pub(crate) fn has(&mut self, volume: &Volume, group: &Group, lost: DeviceId) -> bool {
        let vacancy = Vacancy::new(self.state, volume, group, lost);
        let found = self.search_once(&vacancy, &|_| true);
        found.iter().any(|at| vacancy.is_new(&self.spares[*at].candidate.id))
    }

    /// After the loss of a rack, this saves a search of all devices for every group.
    fn search_once(&mut self, vacancy: &Vacancy<'a>, may: &dyn Fn(&DeviceId) -> bool) -> Vec<usize> {
        let key = (vacancy.spread, vacancy.taken.clone());
        if self.hopeless.get(&key).is_some_and(|bytes| vacancy.need >= *bytes) {
            return Vec::new();
        }
        let found = self.search(vacancy, vacancy.need, may);
        if found.is_empty() {
            self.hopeless.insert(key, vacancy.need);
        }
        found
    }

    /// Positions of a sample of the spares that stand apart and have room for `bytes` more.
    fn search(&mut self, vacancy: &Vacancy<'a>, bytes: u64, may: &dyn Fn(&DeviceId) -> bool) -> Vec<usize> {
        self.searches += 1;
        let start = draw(self.state.last_event, self.searches, self.spares.len());
        let fits = |at: &usize| {
            let spare = &self.spares[*at];
            may(&spare.candidate.id)
                && spare.free_bytes >= spare.given_bytes.saturating_add(bytes).max(vacancy.need)
                && !vacancy.taken.contains(&spare.candidate.site.domain(vacancy.spread))
        };
        let all = (start..self.spares.len()).chain(0..start);
        let mut found: Vec<usize> = all.filter(fits).take(PLACEMENT_SAMPLE).collect();
        if let Some(member) = vacancy.members.first().filter(|_| found.len() == PLACEMENT_SAMPLE) {
            // The sample would seldom have the few devices that complete an existing replica set.
            let sets = self.state.duties(member).copysets.keys();
            let sets = sets.filter(|set| vacancy.members.iter().all(|member| set.contains(member)));
            let position = |id: &DeviceId| self.spares.binary_search_by_key(id, |spare| spare.candidate.id).ok();
            found.extend(sets.flatten().filter_map(position).filter(fits));
        }
        found
    }

    /// Gives the replica to the best of the spares that were found.
    fn give(&mut self, volume: &Volume, vacancy: &Vacancy<'a>, bytes: u64, mut found: Vec<usize>) -> Option<DeviceId> {
        found.retain(|at| vacancy.is_new(&self.spares[*at].candidate.id));
        let sites: Vec<Site<'_>> = vacancy
            .members
            .iter()
            .filter_map(|id| Site::of(self.state, id))
            .collect();
        let best = found.into_iter().min_by_key(|at| {
            let candidate = &self.spares[*at].candidate;
            let mut set = [&vacancy.members[..], &[candidate.id]].concat();
            set.sort_unstable();
            let is_too_many = candidate.copysets.len() >= COPYSETS_PER_DEVICE && !candidate.copysets.contains_key(&set);
            (
                is_too_many,
                candidate.site.nearest(&sites),
                candidate.load,
                candidate.id,
            )
        })?;
        let spare = &mut self.spares[best];
        spare
            .candidate
            .promise(volume.group_bytes(cairn_proto::ids::GroupIndex(0)).into());
        spare.given_bytes = spare.given_bytes.saturating_add(bytes);
        Some(spare.candidate.id)
    }
}

impl<'a> Vacancy<'a> {
    fn new(state: &'a State, volume: &Volume, group: &Group, lost: DeviceId) -> Vacancy<'a> {
        let mut left = group.clone();
        for list in [&mut left.in_sync, &mut left.joining, &mut left.stale] {
            // A member of the rescue set stays named there.
            list.retain(|device| *device != lost);
        }
        Vacancy::between(state, volume, group, &left, lost)
    }

    /// The `lost` device does not count if it can't be a member beside the spare: a new disk may stand where the dead
    /// one stood. An in-sync member leaves in the same change that admits the spare, and a volume with two replicas never
    /// has a third.
    fn between(state: &'a State, volume: &Volume, now: &Group, without: &Group, lost: DeviceId) -> Vacancy<'a> {
        let leaves = now.in_sync.contains(&lost) || volume.replicas <= 2;
        let is_gone = |device: &Device| matches!(device.state, DeviceState::Replaced | DeviceState::Removed);
        let comes_back = |other: &DeviceId| without.has(other) || !state.devices.get(other).is_some_and(is_gone);
        let counts = |other: &DeviceId| comes_back(other) && !(leaves && *other == lost);
        let others: Vec<DeviceId> = without.named().copied().filter(counts).collect();
        let sites = others.iter().filter_map(|other| Site::of(state, other));
        let mut taken: Vec<Site<'a>> = sites.map(|site| site.domain(volume.spread)).collect();
        taken.sort_unstable();
        Vacancy {
            spread: volume.spread,
            members: [&without.in_sync[..], &without.joining[..]].concat(),
            named: now.named().copied().collect(),
            others,
            taken,
            // An only replica is as large as what its own device holds.
            need: copy_bytes(state, volume, if without.in_sync.is_empty() { now } else { without }),
        }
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
pub(crate) fn is_apart(
    state: &State,
    volume: &Volume,
    now: &Group,
    without: &Group,
    replaced: DeviceId,
    spare: DeviceId,
) -> bool {
    let vacancy = Vacancy::between(state, volume, now, without, replaced);
    let site = Site::of(state, &spare);
    vacancy.is_new(&spare) && site.is_some_and(|site| !vacancy.taken.contains(&site.domain(volume.spread)))
}

/// Bytes that another replica of the group takes now, at the most. No copy is larger than all that is stored on a device
/// that has one.
fn copy_bytes(state: &State, volume: &Volume, group: &Group) -> u64 {
    let devices = group.in_sync.iter().filter_map(|device| state.devices.get(device));
    devices
        .map(|device| device.used_bytes)
        .fold(volume.group_bytes(cairn_proto::ids::GroupIndex(0)), u64::min)
}
