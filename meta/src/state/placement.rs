//! Where the replicas of groups go: into distinct failure domains, into a bounded number of replica sets (copysets), and
//! to the least loaded devices first. The state alone decides it.
//!
//! Why copysets are bounded: if every set of three devices were in use, any three devices that die at once would take a
//! volume with them. With few sets hardly any three do. Why there are not fewer still: all devices that share a set
//! with a dead one help to make its replicas again.

mod site;
mod spares;
#[cfg(test)]
mod tests;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::*;
pub(crate) use site::Site;
pub(crate) use spares::{Spares, is_apart};

use crate::limits::{COPYSETS_PER_DEVICE, COPYSETS_PER_DEVICE_MIN, PLACEMENT_SAMPLE};
use crate::state::Refusal;
use crate::state::model::{Device, DeviceState, Spread, State, Volume};

/// A device that is fuller than this is chosen only if there is no other.
const NEARLY_FULL_PERCENT: u64 = 95;

/// The devices of a new group. Both lists are sorted.
pub(super) struct Placed {
    /// At least a write quorum.
    pub(super) in_sync: Vec<DeviceId>,
    /// Absent devices. They stand for the replicas that have no place now.
    pub(super) stale: Vec<DeviceId>,
}

/// A device that a group may name.
struct Candidate<'a> {
    id: DeviceId,
    site: Site<'a>,
    /// It is silent or has failed.
    absent: bool,
    nearly_full: bool,
    capacity_bytes: u64,
    promised_bytes: u128,
    /// The part of its capacity that is promised, times 2²⁰.
    load: u128,
    copysets: &'a BTreeMap<Vec<DeviceId>, u32>,
}

impl<'a> Candidate<'a> {
    fn new(state: &'a State, id: &DeviceId, device: &Device, is_silent: bool) -> Option<Candidate<'a>> {
        Candidate::even_if_drained(state, id, device, is_silent).filter(|_| !state.is_draining(id))
    }

    fn even_if_drained(state: &'a State, id: &DeviceId, device: &Device, is_silent: bool) -> Option<Candidate<'a>> {
        // A node in maintenance may stop at any moment.
        let is_silent = is_silent || state.is_in_maintenance(id);
        if !device.is_in_use() || device.forgot {
            return None;
        }
        let duties = state.duties(id);
        let mut candidate = Candidate {
            id: *id,
            site: Site::on(state, device.node, id)?,
            absent: is_silent || device.state == DeviceState::Failed,
            nearly_full: device.used_bytes / NEARLY_FULL_PERCENT >= device.capacity_bytes / 100,
            capacity_bytes: device.capacity_bytes,
            promised_bytes: 0,
            load: 0,
            copysets: &duties.copysets,
        };
        candidate.promise(duties.promised_bytes);
        Some(candidate)
    }

    fn is_good(&self) -> bool {
        !self.absent && !self.nearly_full
    }

    fn promise(&mut self, bytes: u128) {
        self.promised_bytes += bytes;
        self.load = self.promised_bytes.saturating_mul(1 << 20) / u128::from(self.capacity_bytes.max(1));
    }
}

/// The devices for each group of the next volume, in order.
pub(super) fn place(
    state: &State,
    volume: &Volume,
    silent: &[DeviceId],
    group_bytes: &[u64],
) -> Result<Vec<Placed>, Refusal> {
    let mut placer = Placer {
        state,
        volume,
        silent: silent.iter().collect(),
        candidates: BTreeMap::new(),
        new_sets: BTreeSet::new(),
    };
    placer.sample();
    group_bytes
        .iter()
        .map(|bytes| placer.place(*bytes).ok_or_else(|| placer.not_enough()))
        .collect()
}

/// The placement of one volume.
struct Placer<'a> {
    state: &'a State,
    volume: &'a Volume,
    silent: BTreeSet<&'a DeviceId>,
    /// The sample, and the members of the replica sets that were considered.
    candidates: BTreeMap<DeviceId, Candidate<'a>>,
    /// The replica sets that this volume is the first to use.
    new_sets: BTreeSet<Vec<DeviceId>>,
}

/// How bad a replica set is. Less is better, and the first field counts most.
#[derive(PartialEq, Eq, PartialOrd, Ord, Default)]
struct Burden {
    absent: usize,
    nearly_full: usize,
    load: u128,
}

impl<'a> Placer<'a> {
    /// Draws devices until there are enough good ones, in a failure domain for each replica. If there are not, it takes
    /// all. So a sample never costs a volume a replica.
    fn sample(&mut self) {
        let Volume { spread, replicas, .. } = *self.volume;
        let mut rest: Vec<&DeviceId> = self.state.devices.keys().collect();
        let (mut good, mut domains) = (0, BTreeSet::new());
        while !rest.is_empty() && (good < PLACEMENT_SAMPLE || domains.len() < replicas.into()) {
            let id = rest.swap_remove(draw(self.state.last_volume, rest.len() as u64, rest.len()));
            if let Some(candidate) = self.candidate(id).filter(|candidate| candidate.is_good()) {
                good += 1;
                domains.insert(candidate.site.domain(spread));
            }
        }
    }

    fn candidate(&mut self, id: &DeviceId) -> Option<&mut Candidate<'a>> {
        Some(match self.candidates.entry(*id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => free.insert(Candidate::new(
                self.state,
                id,
                self.state.devices.get(id)?,
                self.silent.contains(id),
            )?),
        })
    }

    fn place(&mut self, group_bytes: u64) -> Option<Placed> {
        let fresh = self.fresh_set()?;
        let set = self.existing_set(&fresh).unwrap_or(fresh);
        for device in &set {
            self.candidate(device)?.promise(group_bytes.into());
        }
        let (stale, in_sync): (Vec<_>, Vec<_>) = set.iter().partition(|id| self.candidates[id].absent);
        if !self.candidates[&set[0]].copysets.contains_key(&set) {
            self.new_sets.insert(set);
        }
        (in_sync.len() >= self.volume.write_quorum.into()).then_some(Placed { in_sync, stale })
    }

    /// Chooses the least loaded device first. Each further one is the furthest from those chosen; of several, the least
    /// loaded. Absent devices come last.
    fn fresh_set(&self) -> Option<Vec<DeviceId>> {
        let spread = self.volume.spread;
        let (mut set, mut sites, mut taken) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.volume.replicas {
            let apart = self
                .candidates
                .values()
                .filter(|it| !taken.contains(&it.site.domain(spread)));
            let best = apart.min_by_key(|it| (it.absent, it.nearly_full, it.site.nearest(&sites), it.load))?;
            set.push(best.id);
            sites.push(best.site);
            taken.push(best.site.domain(spread));
        }
        set.sort_unstable();
        Some(set)
    }

    /// The replica set to use instead of `fresh`, if that would be one too many for one of its devices.
    fn existing_set(&mut self, fresh: &[DeviceId]) -> Option<Vec<DeviceId>> {
        let counts = fresh.iter().map(|device| self.sets_of(device).count());
        let (fewest, most) = (counts.clone().min()?, counts.max()?);
        // 1. All devices have as many sets as they may. 2. A device is added. 3. Without the exception for devices with
        // few sets, it would never get a replica.
        if most < COPYSETS_PER_DEVICE || fewest < COPYSETS_PER_DEVICE_MIN {
            return None;
        }
        let sets: Vec<Vec<DeviceId>> = fresh.iter().flat_map(|device| self.sets_of(device)).cloned().collect();
        let (best, set) = sets
            .into_iter()
            .filter_map(|set| Some((self.burden(&set)?, set)))
            .min()?;
        let bound = Burden {
            load: u128::MAX,
            ..self.burden(fresh)?
        };
        (best <= bound).then_some(set)
    }

    /// A candidate's replica sets that have the size that the volume needs.
    fn sets_of(&self, device: &DeviceId) -> impl Iterator<Item = &Vec<DeviceId>> {
        let new = self.new_sets.iter().filter(|set| set.contains(device));
        let all = self.candidates[device].copysets.keys().chain(new);
        all.filter(|set| set.len() == usize::from(self.volume.replicas))
    }

    /// `None` if the volume can't use the set.
    fn burden(&mut self, set: &[DeviceId]) -> Option<Burden> {
        let (spread, mut burden, mut taken) = (self.volume.spread, Burden::default(), Vec::new());
        for device in set {
            let candidate = self
                .candidate(device)
                .filter(|it| !taken.contains(&it.site.domain(spread)))?;
            taken.push(candidate.site.domain(spread));
            burden.absent += usize::from(candidate.absent);
            burden.nearly_full += usize::from(candidate.nearly_full);
            burden.load = burden.load.saturating_add(candidate.load);
        }
        Some(burden)
    }

    fn not_enough(&self) -> Refusal {
        let Volume {
            spread,
            replicas,
            write_quorum,
            ..
        } = *self.volume;
        let domains = |absent_too: bool| {
            let counted = self.candidates.values().filter(|it| absent_too || !it.absent);
            counted.map(|it| it.site.domain(spread)).collect::<BTreeSet<_>>().len()
        };
        let (all, present) = (domains(true), domains(false));
        let places = match spread {
            Spread::Device => "devices",
            Spread::Host => "hosts",
            Spread::Rack => "racks",
            Spread::Room => "rooms",
        };
        let words = match all < replicas.into() {
            true => format!(
                "a volume with {replicas} replicas needs {replicas} usable devices on distinct {places}, and there are \
                 {all}: add or start storage nodes, or ask for fewer replicas; a device that is drained, or has \
                 forgotten data, is not usable"
            ),
            false => format!(
                "a volume with {replicas} replicas needs {write_quorum} working devices on distinct {places} to be \
                 written, and has {present} ({} more do not answer, or have failed): start the storage nodes that \
                 `cairn status` names",
                all - present
            ),
        };
        Refusal::new(Code::NotEnoughDevices, words)
    }
}

/// Number `round` of the SplitMix64 sequence of `seed`, scaled to below `bound`. It must never change: all members
/// replay the log with it.
fn draw(seed: u64, round: u64, bound: usize) -> usize {
    let word = seed.wrapping_add(round.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    ((u128::from(word ^ (word >> 31)) * bound as u128) >> 64) as usize
}
