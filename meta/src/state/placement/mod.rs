//! Chooses the devices for new groups. Replicas go into distinct failure domains, into a bounded number of replica sets
//! (copysets), and to the least loaded devices first. The choice is a deterministic function of the state.
//!
//! The number of copysets is bounded because, if every set of three devices were in use, any three simultaneous device
//! failures would lose a volume. With few sets, hardly any three do. The bound is not lower because all devices that
//! share a set with a dead one help to rebuild its replicas.

mod advice;
mod rule;
mod site;
mod spares;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::*;
pub(crate) use rule::{Obstacle, Obstacles, PlacementRule};
pub(crate) use site::Site;
pub(crate) use spares::{SpareSelector, Vacancy, is_apart, is_crowded_out, shares_domain};

use crate::limits::{COPYSETS_PER_DEVICE, COPYSETS_PER_DEVICE_MIN, PLACEMENT_SAMPLE};
use crate::state::Refusal;
use crate::state::model::{Device, DeviceState, State, Volume};
use crate::state::nodes::space::Fullness;
use crate::state::policy::profiles::Medium;

/// The devices chosen for a new group. Both lists are sorted.
pub(super) struct GroupPlacement {
    /// Working devices that start out in sync; at least a write quorum.
    pub(super) in_sync: Vec<DeviceId>,
    /// Devices that are currently unavailable, chosen because too few working ones are eligible. They start out of
    /// sync, and are filled when they return.
    pub(super) stale: Vec<DeviceId>,
}

/// A device that is eligible for a replica of the volume being placed.
struct Candidate<'a> {
    id: DeviceId,
    site: Site<'a>,
    /// Whether the device is unresponsive, has failed, or is in maintenance.
    absent: bool,
    device: &'a Device,
    promised_bytes: u128,
    /// Load of the device for comparing candidates: the space that its replicas would take if completely written,
    /// divided by its weighted capacity, as a fixed-point number with 20 fractional bits. See [`load`].
    load: u128,
    copysets: &'a BTreeMap<Vec<DeviceId>, u32>,
}

/// Returns the load of `device` for comparing placement candidates, as a fixed-point number with 20 fractional bits.
/// The load is `promised_bytes`, the space that its replicas would take if completely written, divided by its capacity
/// as scaled by the operator-set weight.
fn load(device: &Device, promised_bytes: u128) -> u128 {
    promised_bytes.saturating_mul(1 << 20) / u128::from(device.weighted_bytes())
}

impl Candidate<'_> {
    fn promise(&mut self, bytes: u128) {
        self.promised_bytes += bytes;
        self.load = load(self.device, self.promised_bytes);
    }
}

/// Chooses the devices for new groups of one volume, from a sample of the cluster's devices.
pub(super) struct Placer<'a> {
    pub(super) rule: PlacementRule<'a>,
    state: &'a State,
    /// Id of the volume being grown; `None` for a new volume.
    id: Option<VolumeId>,
    floor_iops: u64,
    /// For the error message: among the devices rejected because they cannot guarantee the volume's minimum IOPS, the
    /// one with the most unreserved IOPS, as (unreserved IOPS, device).
    short_of_floor: Option<(u64, DeviceId)>,
    replicas: u8,
    write_quorum: u8,
    unresponsive: BTreeSet<&'a DeviceId>,
    /// The devices eligible for the volume's replicas: a pseudo-random sample of the cluster, plus the members of the
    /// existing replica sets that were considered for reuse.
    candidates: BTreeMap<DeviceId, Candidate<'a>>,
    /// Combinations of devices (copysets) that this placer has chosen for new replica groups, and that no existing
    /// group uses.
    new_sets: BTreeSet<Vec<DeviceId>>,
    /// Number of sampled devices rejected for each reason, used to explain a failed placement.
    obstacles: Obstacles,
    /// Failure domains of the sampled devices that meet the volume's placement requirements, including devices that are
    /// too full to be used.
    domains: BTreeSet<Site<'a>>,
}

/// Cost of placing a new group on a given set of devices: the number of unavailable devices, the number of nearly full
/// ones, and their summed load. Lower is better; fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord, Default)]
struct PlacementCost {
    absent: usize,
    nearly_full: usize,
    load: u128,
}

impl<'a> Placer<'a> {
    /// Creates a placer for a volume on `medium`. If that is `None`, picks the fastest medium that has a failure domain
    /// for each replica, even if it is full: a volume must not land on hard disks unexpectedly.
    pub(super) fn new(
        state: &'a State,
        id: Option<VolumeId>,
        volume: &Volume,
        medium: Option<Medium>,
        unresponsive: &'a [DeviceId],
    ) -> Placer<'a> {
        let on = |medium| {
            let mut placer = Placer {
                rule: PlacementRule::on(state, volume, medium),
                state,
                id,
                floor_iops: volume.qos.floor(),
                short_of_floor: None,
                replicas: volume.replicas,
                write_quorum: volume.write_quorum,
                unresponsive: unresponsive.iter().collect(),
                candidates: BTreeMap::new(),
                new_sets: BTreeSet::new(),
                obstacles: Obstacles::default(),
                domains: BTreeSet::new(),
            };
            placer.rule.needs_admission = id.is_some_and(|id| state.needs_admission(id));
            placer.sample();
            placer
        };
        let mut media = state.media().filter(|_| medium.is_none());
        let mut best = on(medium.or(media.next()));
        while best.domains.len() < volume.replicas.into()
            && let Some(medium) = media.next()
        {
            best = std::cmp::max_by_key(on(Some(medium)), best, |placer| placer.domains.len());
        }
        best
    }

    /// Iterates over the capacities in bytes of the sampled devices that the volume may use.
    pub(super) fn capacities(&self) -> impl Iterator<Item = u64> {
        self.candidates.values().map(|it| it.device.capacity_bytes)
    }

    /// Chooses the devices for each group of `volume`, starting at group index `first`.
    pub(super) fn place_from(mut self, volume: &Volume, first: u8) -> Result<Vec<GroupPlacement>, Refusal> {
        let sizes = (first..volume.group_count()).map(|index| volume.group_bytes(GroupIndex(index)));
        sizes
            .map(|bytes| self.place(bytes).ok_or_else(|| self.not_enough(&volume.name)))
            .collect()
    }

    /// Collects candidate devices, starting at a pseudo-random one, until `PLACEMENT_SAMPLE` of them are up and they
    /// cover a distinct failure domain for each replica. If that is never reached, all devices are examined, so
    /// sampling never causes a placement to fail.
    fn sample(&mut self) {
        let spread = self.rule.spread;
        let mut up = 0;
        let mut domains = BTreeSet::new();
        let all = devices_from_random(self.state, self.state.last_volume, self.state.last_event());
        for (id, device) in all.filter(|(_, device)| device.is_in_use()) {
            let verdict = self.evaluate(id, device);
            let Some(candidate) = self.obstacles.count(verdict) else {
                continue;
            };
            if !candidate.absent {
                up += 1;
                domains.insert(candidate.site.domain(spread));
            }
            self.candidates.insert(*id, candidate);
            if up >= PLACEMENT_SAMPLE && domains.len() >= self.replicas.into() {
                return;
            }
        }
    }

    fn evaluate(&mut self, id: &DeviceId, device: &'a Device) -> Result<Candidate<'a>, Obstacle> {
        let site = self.rule.admit(self.state, id, device)?;
        self.rule.check_admission(self.state, id)?;
        let duties = self.state.device_entry(id);
        self.domains.insert(site.domain(self.rule.spread));
        Obstacle::Full.when(device.fullness() >= Fullness::Closed)?;
        let promised_bytes = self.state.promised_bytes(id);
        if !self.state.admits_floor(id, self.id, self.floor_iops) {
            let left = device.floors_max().saturating_sub(duties.floor_iops);
            self.short_of_floor = self.short_of_floor.max(Some((left, *id)));
            return Err(Obstacle::Floors);
        }
        Ok(Candidate {
            id: *id,
            site,
            // A node in maintenance may stop at any moment.
            absent: self.unresponsive.contains(id)
                || device.state == DeviceState::Failed
                || self.state.is_in_maintenance(id),
            device,
            promised_bytes,
            load: load(device, promised_bytes),
            copysets: &duties.copysets,
        })
    }

    fn candidate(&mut self, id: &DeviceId) -> Option<&mut Candidate<'a>> {
        if !self.candidates.contains_key(id) {
            let candidate = self.evaluate(id, self.state.devices.get(id)?).ok()?;
            self.candidates.insert(*id, candidate);
        }
        self.candidates.get_mut(id)
    }

    fn place(&mut self, group_bytes: u64) -> Option<GroupPlacement> {
        let fresh = self.fresh_set()?;
        let set = self.existing_set(&fresh).unwrap_or(fresh);
        for device in &set {
            self.candidate(device)?.promise(group_bytes.into());
        }
        let (stale, in_sync): (Vec<_>, Vec<_>) = set.iter().partition(|id| self.candidates[id].absent);
        if !self.candidates[&set[0]].copysets.contains_key(&set) {
            self.new_sets.insert(set);
        }
        (in_sync.len() >= self.write_quorum.into()).then_some(GroupPlacement { in_sync, stale })
    }

    /// Greedily chooses the devices for one replica group. The first device is the least loaded. Each further one
    /// shares the fewest failure domains with those already chosen, with ties going to the least loaded. Unavailable
    /// devices come last.
    fn fresh_set(&self) -> Option<Vec<DeviceId>> {
        let spread = self.rule.spread;
        let mut set = Vec::new();
        let mut sites = Vec::new();
        let mut taken = Vec::new();
        for _ in 0..self.replicas {
            let apart = self
                .candidates
                .values()
                .filter(|it| !taken.contains(&it.site.domain(spread)));
            let best = apart.min_by_key(|it| (it.absent, it.site.nearest(&sites), it.device.fullness(), it.load))?;
            set.push(best.id);
            sites.push(best.site);
            taken.push(best.site.domain(spread));
        }
        set.sort_unstable();
        Some(set)
    }

    /// Returns a replica set (a combination of devices) that existing groups already use, to be used instead of the new
    /// set `fresh` if one of its devices is already in `COPYSETS_PER_DEVICE` sets. Limiting the number of sets makes it
    /// less likely that simultaneous device failures lose data.
    fn existing_set(&mut self, fresh: &[DeviceId]) -> Option<Vec<DeviceId>> {
        let counts = fresh.iter().map(|device| self.sets_of(device).count());
        let fewest = counts.clone().min()?;
        let most = counts.max()?;
        // Devices with few sets are exempt from the limit. Otherwise:
        //
        // 1. All devices have the maximum number of sets.
        // 2. A device is added.
        // 3. It never gets a replica.
        if most < COPYSETS_PER_DEVICE || fewest < COPYSETS_PER_DEVICE_MIN {
            return None;
        }
        let sets: Vec<Vec<DeviceId>> = fresh.iter().flat_map(|device| self.sets_of(device)).cloned().collect();
        let (best, set) = sets.into_iter().filter_map(|set| Some((self.cost(&set)?, set))).min()?;
        let bound = PlacementCost {
            load: u128::MAX,
            ..self.cost(fresh)?
        };
        (best <= bound).then_some(set)
    }

    /// Iterates over the replica sets (combinations of devices that hold a group) that include `device` and whose size
    /// equals the volume's replica count.
    fn sets_of(&self, device: &DeviceId) -> impl Iterator<Item = &Vec<DeviceId>> {
        let new = self.new_sets.iter().filter(|set| set.contains(device));
        let all = self.candidates[device].copysets.keys().chain(new);
        all.filter(|set| set.len() == usize::from(self.replicas))
    }

    /// Returns the cost of placing a new replica group on the devices in `set`, for comparison with other sets. Returns
    /// `None` if the volume cannot use these devices.
    fn cost(&mut self, set: &[DeviceId]) -> Option<PlacementCost> {
        let spread = self.rule.spread;
        let mut burden = PlacementCost::default();
        let mut taken = Vec::new();
        for device in set {
            let candidate = self
                .candidate(device)
                .filter(|it| !taken.contains(&it.site.domain(spread)))?;
            taken.push(candidate.site.domain(spread));
            burden.absent += usize::from(candidate.absent);
            burden.nearly_full += usize::from(candidate.device.fullness() >= Fullness::NearlyFull);
            burden.load = burden.load.saturating_add(candidate.load);
        }
        Some(burden)
    }

    fn not_enough(&self, name: &str) -> Refusal {
        let Placer {
            rule,
            replicas,
            write_quorum,
            ref obstacles,
            ..
        } = *self;
        let spread = rule.spread;
        let domains = |absent_too: bool| {
            let counted = self.candidates.values().filter(|it| absent_too || !it.absent);
            counted.map(|it| it.site.domain(spread)).collect::<BTreeSet<_>>().len()
        };
        let all = domains(true);
        let present = domains(false);
        let place = spread.as_str();
        if all < replicas.into() && self.domains.len() >= replicas.into() {
            if let Some((_, device)) = &self.short_of_floor {
                return self
                    .state
                    .floor_refusal(name, self.floor_iops, device, self.state.floors_on(device));
            }
            let message = format!(
                "a volume with {replicas} replicas needs {replicas} {rule}, but only {all} have enough free space \
                 ({obstacles}): add devices, or delete unneeded volumes or snapshots"
            );
            return Refusal::new(Code::NoSpace, message);
        }
        let message = match all < replicas.into() {
            true => format!(
                "a volume with {replicas} replicas needs {replicas} {rule}, but the cluster has {all} ({obstacles}): \
                 add or start storage nodes, or request fewer replicas{}",
                if obstacles.counts.contains_key(&Obstacle::Medium) {
                    "; see `cairn device set --help` to correct a device's medium"
                } else if obstacles.counts.contains_key(&Obstacle::NotAdmitted) {
                    "; see `cairn access admit --help`"
                } else {
                    ""
                }
            ),
            false => format!(
                "a volume with {replicas} replicas needs {write_quorum} working devices on distinct {place}s to \
                 accept writes, but has {present} ({} more are unreachable or have failed): start the storage nodes \
                 that `cairn status` reports as down",
                all - present
            ),
        };
        Refusal::new(Code::NotEnoughDevices, message)
    }
}

/// Iterates over all devices, wrapping around from a pseudo-random start derived from `seed` and `round`. UUIDs are
/// random, so the first few are a fair sample.
fn devices_from_random(state: &State, seed: u64, round: u64) -> impl Iterator<Item = (&DeviceId, &Device)> {
    const STEPS: usize = 1 << 30;
    let number = |id: Option<&DeviceId>| id.map_or(0, |id| u128::from_be_bytes(id.uuid.0));
    let first = number(state.devices.keys().next());
    let last = number(state.devices.keys().next_back());
    let span = last - first;
    let step = draw(seed, round, STEPS) as u128;
    let steps = STEPS as u128;
    let start = DeviceId {
        uuid: DeviceUuid((first + span / steps * step + span % steps * step / steps).to_be_bytes()),
        incarnation: Incarnation(0),
    };
    state.devices.range(start..).chain(state.devices.range(..start))
}

/// Returns element `round` of the SplitMix64 sequence for `seed`, scaled to `0..bound`. This function must never
/// change, because all members replay the log with it.
fn draw(seed: u64, round: u64, bound: usize) -> usize {
    let word = seed.wrapping_add(round.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((u128::from(word ^ (word >> 31)) * bound as u128) >> 64) as usize
}
