//! Maintains the compression policy of each node.
//!
//! The tenant policy is recomputed in passes over the few volumes that it lists. This one may list every volume of an
//! encrypted cluster, and must name a new replica at once, so it follows the changes of the state instead.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::internal::CompressionPolicy;
use cairn_proto::checksum::element_hash;
use cairn_proto::ids::{DeviceId, GroupId, NodeId, VolumeId};

use crate::limits::{COMPRESSION_VISITS_MAX, POLICY_EXCLUDED_MAX};
use crate::state::State;
use crate::state::collections::map::Map;
use crate::state::model::{Group, Volume};
use crate::state::volumes::compression::CompressionState;

/// The volumes that each device must treat specially. Indexed by device, because a device can move to another node.
#[derive(Debug, Default)]
pub(crate) struct CompressionPolicies {
    seen: Option<Seen>,
    /// Volumes whose directive or devices may have changed.
    changed: BTreeSet<VolumeId>,
    /// Position of the scan of all volumes, which follows an election and a change of a profile's setting.
    scan_from: Option<VolumeId>,
    /// Whether the first scan has ended. Until then, nodes keep the policies that they have.
    is_ready: bool,
    /// The devices that have a directive for each volume.
    listed: BTreeMap<VolumeId, Vec<DeviceId>>,
    devices: BTreeMap<DeviceId, DevicePolicy>,
}

/// The inputs of the policies at the last update.
#[derive(Debug)]
struct Seen {
    /// Names of the profiles that have compression off.
    profiles_off: Vec<String>,
    volumes: Map<VolumeId, Volume>,
    groups: Map<GroupId, Group>,
    compression: CompressionState,
}

#[derive(Debug, Default)]
struct DevicePolicy {
    directives: BTreeMap<VolumeId, Directive>,
    /// XOR of the hashes of `directives`. It depends on the state alone, so an election makes no node fetch again.
    digest: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Directive {
    Exclude,
    Compact { id: u64 },
}

impl Directive {
    fn of(state: &State, volume: VolumeId) -> Option<Directive> {
        match state.may_compress(state.volumes().get(&volume)?) {
            true => state
                .compression
                .running
                .get(&volume)
                .map(|&id| Directive::Compact { id }),
            false => Some(Directive::Exclude),
        }
    }

    fn hash(self, volume: VolumeId) -> u64 {
        match self {
            Directive::Exclude => element_hash([volume.0, 0]),
            Directive::Compact { id } => element_hash([volume.0, id]),
        }
    }
}

impl CompressionPolicies {
    /// Returns the digest of the policy of `node`, or `None` if the policy is not known yet.
    pub(crate) fn digest(&self, state: &State, node: NodeId) -> Option<u64> {
        // A sum, because with XOR a volume on two devices of the node would cancel out.
        let digests = self.devices_of(state, node).map(|it| it.digest);
        self.is_ready.then(|| digests.fold(0, u64::wrapping_add))
    }

    /// Returns the policy of `node`, or `None` if it is not known yet.
    pub(crate) fn of(&self, state: &State, node: NodeId) -> Option<CompressionPolicy> {
        let mut policy = CompressionPolicy {
            digest: self.digest(state, node)?,
            ..Default::default()
        };
        let directives = BTreeMap::from_iter(self.devices_of(state, node).flat_map(|it| &it.directives));
        for (volume, directive) in directives {
            match directive {
                Directive::Exclude if policy.excluded_volume_ids.len() == POLICY_EXCLUDED_MAX => policy.overflow = true,
                Directive::Exclude => policy.excluded_volume_ids.push(volume.0),
                Directive::Compact { id } => policy.compactions.extend([(volume.0, *id)]),
            }
        }
        Some(policy)
    }

    fn devices_of<'a>(&'a self, state: &'a State, node: NodeId) -> impl Iterator<Item = &'a DevicePolicy> {
        let ids = state.lookup().devices_by_node.of(node);
        ids.filter_map(|id| self.devices.get(id))
    }

    /// Updates the policies by a bounded step. Changed volumes come before the scan.
    pub(crate) fn step(&mut self, state: &State) {
        // During a recovery the state has no volumes, so its policies would exclude none.
        if state.is_recovering() {
            return;
        }
        self.collect_changes(state);
        let mut visits = 0;
        while visits < COMPRESSION_VISITS_MAX
            && let Some(id) = self.changed.pop_first()
        {
            visits += self.update(state, id);
        }
        let Some(from) = self.scan_from.take() else { return };
        for (id, _) in state.volumes().range(from..) {
            if visits >= COMPRESSION_VISITS_MAX {
                self.scan_from = Some(*id);
                return;
            }
            visits += self.update(state, *id);
        }
        self.is_ready = true;
    }

    fn collect_changes(&mut self, state: &State) {
        let profiles = state.settings.profiles.iter().filter(|(_, it)| !it.compresses);
        let profiles_off = Vec::from_iter(profiles.map(|(name, _)| name.clone()));
        let seen = self.seen.replace(Seen {
            profiles_off: profiles_off.clone(),
            volumes: state.volumes().clone(),
            groups: state.groups().clone(),
            compression: state.compression.clone(),
        });
        if seen.as_ref().is_none_or(|it| it.profiles_off != profiles_off) {
            self.scan_from = Some(VolumeId(0));
        }
        let Some(seen) = seen else { return };
        for (id, ..) in state.volumes().changes_since(&seen.volumes) {
            self.changed.insert(*id);
        }
        for (id, ..) in state.groups().changes_since(&seen.groups) {
            self.changed.insert(id.volume);
        }
        let [old, new] = [&seen.compression, &state.compression].map(|it| BTreeSet::from_iter(&it.running));
        self.changed
            .extend(old.symmetric_difference(&new).map(|(volume, _)| **volume));
    }

    /// Replaces the directives for `volume`. Returns the number of records visited.
    fn update(&mut self, state: &State, volume: VolumeId) -> usize {
        let former = self.listed.remove(&volume).unwrap_or_default();
        for device in &former {
            let policy = self.devices.get_mut(device).expect("a listed device has a policy");
            let directive = policy
                .directives
                .remove(&volume)
                .expect("a listed device has a directive");
            policy.digest ^= directive.hash(volume);
            if policy.directives.is_empty() {
                self.devices.remove(device);
            }
        }
        let Some(directive) = Directive::of(state, volume) else {
            return 1 + former.len();
        };
        let devices = BTreeSet::from_iter(state.groups_of(volume).flat_map(|(_, it)| it.listed_devices()).copied());
        for device in &devices {
            let policy = self.devices.entry(*device).or_default();
            policy.directives.insert(volume, directive);
            policy.digest ^= directive.hash(volume);
        }
        let visits = usize::from(state.volumes()[&volume].group_count()) + devices.len();
        self.listed.insert(volume, Vec::from_iter(devices));
        visits
    }
}
