//! Sums each tenant's used space, and computes the policy that each storage node enforces: which volumes may not grow
//! because their tenant is over quota (rule N1), and which snapshots are public (rule N2). This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use cairn_proto::ids::{GroupId, GroupIndex, Layer, NodeId, VolumeId};

use crate::limits::{POLICY_FULL_MAX, POLICY_GROUPS_MAX, RETENTION_COMMANDS_MAX};
use crate::state::State;
use crate::state::collections::map::Map;
use crate::state::command::{Command, NoteTenantUsage};
use crate::state::model::Volume;

/// Tracks the used bytes of each tenant. Updated incrementally on reports and deletions, so the cost does not depend on
/// the number of volumes.
#[derive(Debug, Default)]
pub(crate) struct TenantMeter {
    /// Copy of the state's volumes, used to detect deletions. Contains the volume of every group in `groups`.
    seen: Map<VolumeId, Volume>,
    groups: BTreeMap<GroupId, u64>,
    tenants: BTreeMap<String, u128>,
}

impl TenantMeter {
    pub(crate) fn used_bytes(&self, tenant: &str) -> u64 {
        self.tenants
            .get(tenant)
            .map_or(0, |sum| (*sum).try_into().unwrap_or(u64::MAX))
    }

    /// Records that the existing replica group `id` uses `bytes` bytes of its tenant's quota. Caps the reported value
    /// at the most that the group can store: its full size once for the volume's current contents and once for each
    /// snapshot.
    pub(super) fn record(&mut self, state: &State, id: GroupId, bytes: u64) {
        let volume = &state.volumes()[&id.volume];
        if volume.tenant.is_empty() {
            return;
        }
        if !self.seen.contains_key(&id.volume) {
            self.forget_deleted(state);
        }
        let views = volume.history.table.views().len() as u64;
        let bytes = bytes.min(volume.group_bytes(id.index).saturating_mul(views));
        let sum = self.tenants.entry(volume.tenant.clone()).or_default();
        *sum = *sum + u128::from(bytes) - u128::from(self.groups.insert(id, bytes).unwrap_or(0));
    }

    pub(super) fn forget_deleted(&mut self, state: &State) {
        let seen = std::mem::replace(&mut self.seen, state.volumes().clone());
        if self.groups.is_empty() {
            return;
        }
        for (id, old, new) in state.volumes().changes_since(&seen) {
            let (Some(old), None) = (old, new) else { continue };
            // Cover all group indexes, because the volume may have grown since `seen` was copied.
            let group = |index| GroupId {
                volume: *id,
                index: GroupIndex(index),
            };
            let groups = Vec::from_iter(self.groups.range(group(0)..=group(u8::MAX)).map(|(id, _)| *id));
            let freed: u128 = groups
                .iter()
                .filter_map(|id| self.groups.remove(id))
                .map(u128::from)
                .sum();
            let left = self.tenants.remove(&old.tenant).unwrap_or(0) - freed;
            self.tenants.extend((left > 0).then(|| (old.tenant.clone(), left)));
        }
    }

    /// Returns commands that record which tenants have crossed their usage quota in either direction. A drop below the
    /// quota counts only if `is_complete` says that all devices have reported their usage, because missing reports make
    /// usage seem too low.
    pub(crate) fn crossings(&self, state: &State, is_complete: impl FnOnce() -> bool) -> Vec<Command> {
        let is_complete = std::cell::LazyCell::new(is_complete);
        let crossed = state.tenants().iter().filter_map(|(name, tenant)| {
            let used_bytes = self.used_bytes(name);
            let is_full = tenant.quotas.is_filled_by(used_bytes);
            (is_full != tenant.is_full && (is_full || *is_complete)).then(|| {
                NoteTenantUsage {
                    name: name.clone(),
                    used_bytes,
                }
                .into()
            })
        });
        crossed.take(RETENTION_COMMANDS_MAX).collect()
    }
}

/// The tenant policy for one node: which of its volumes are over quota, and which snapshots are public.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policy {
    /// Volumes whose tenant has reached its usage quota, or whose job must stop (rule RM2).
    pub(crate) full: Vec<VolumeId>,
    pub(crate) public: Vec<(VolumeId, Layer)>,
    /// Hash of the node's lists of over-quota volumes (`full`) and public snapshots (`public`), or 0 if both are empty.
    /// Sent in heartbeat responses, so that the node can tell when to fetch the lists again.
    pub(crate) digest: u64,
}

/// Continuously recomputes each storage node's lists of over-quota volumes and public snapshots in bounded steps, so
/// that handling a heartbeat only needs a lookup.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    /// Each node's lists of over-quota volumes and public snapshots, from the last complete pass over the volumes.
    /// `None` until this leader's first pass ends; until then nodes keep the lists that they have.
    ready: Option<BTreeMap<NodeId, Policy>>,
    next: BTreeMap<NodeId, Policy>,
    /// Volumes that the current pass has yet to add to their nodes' lists of over-quota volumes and public snapshots.
    remaining: Vec<VolumeId>,
    /// The volumes that the current pass lists as full because a job writes to them (rule RM2).
    stopped: BTreeSet<VolumeId>,
}

impl Policies {
    pub(crate) fn of(&self, node: NodeId) -> Option<&Policy> {
        static EMPTY: Policy = Policy {
            full: Vec::new(),
            public: Vec::new(),
            digest: 0,
        };
        Some(self.ready.as_ref()?.get(&node).unwrap_or(&EMPTY))
    }

    pub(crate) fn step(&mut self, state: &State) {
        if state.is_recovering() {
            return;
        }
        let is_full = |volume: &Volume| state.tenants().get(&volume.tenant).is_some_and(|it| it.is_full);
        if self.remaining.is_empty() {
            self.stopped = state.stopped_job_targets().collect();
            let is_listed = |id: &VolumeId| is_full(&state.volumes()[id]) || state.watchlist().public.contains(id);
            self.remaining.extend(self.stopped.iter().filter(|id| !is_listed(id)));
            let full = state.tenants().iter().filter(|(_, tenant)| tenant.is_full);
            self.remaining
                .extend(full.flat_map(|(name, _)| state.volumes_of_tenant(name)));
            self.remaining.extend(
                state
                    .watchlist()
                    .public
                    .iter()
                    .filter(|id| !is_full(&state.volumes()[*id])),
            );
        }
        let mut visited = 0;
        while visited < POLICY_GROUPS_MAX
            && let Some(id) = self.remaining.pop()
        {
            let Some(volume) = state.volumes().get(&id) else {
                continue;
            };
            visited += usize::from(volume.group_count());
            let devices = state.groups_of(id).flat_map(|(_, group)| group.listed_devices());
            let is_full = is_full(volume) || self.stopped.contains(&id);
            let public = Vec::from_iter(volume.public_layers());
            for node in BTreeSet::from_iter(devices.map(|device| state.devices()[device].node)) {
                let policy = self.next.entry(node).or_default();
                let mut hasher = DefaultHasher::new();
                policy
                    .full
                    .extend((is_full && policy.full.len() < POLICY_FULL_MAX).then_some(id));
                policy.public.extend(public.iter().map(|layer| (id, *layer)));
                (policy.digest, id, is_full, &public).hash(&mut hasher);
                policy.digest = hasher.finish();
            }
        }
        if self.remaining.is_empty() {
            self.ready = Some(std::mem::take(&mut self.next));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{CreateVolume, SetTenant};
    use crate::state::policy::tenants::Quotas;
    use crate::state::tests::{Fixture, GIB, create};

    #[test]
    fn tenant_quota_trips_on_partial_usage_reports_but_clears_only_on_complete_ones() {
        let mut fixture = Fixture::new(3);
        let mut meter = TenantMeter::default();
        let mut policies = Policies::default();
        for tenant in ["a", "a.b", "a0"].map(String::from) {
            let quotas = Quotas {
                used_bytes: Some(10),
                ..Quotas::default()
            };
            fixture
                .apply(SetTenant {
                    name: tenant.clone(),
                    create: true,
                    qos: None,
                    quotas,
                    max_lock_ms: None,
                })
                .unwrap();
            let volume = create(&format!("{tenant}/v"), GIB);
            fixture.apply(CreateVolume { tenant, ..volume }).unwrap();
        }
        let volume = VolumeId(1);
        let index = GroupIndex(0);
        assert!(policies.of(NodeId(1)).is_none());
        for (bytes, is_complete, is_full) in [(9, true, false), (10, false, true), (0, false, true), (9, true, false)] {
            meter.record(&fixture.0, GroupId { volume, index }, bytes);
            for command in meter.crossings(&fixture.0, || is_complete) {
                fixture.apply(command).unwrap();
            }
            policies.step(&fixture.0);
            let policy = policies.of(NodeId(1)).unwrap();
            assert_eq!(
                (&policy.full, policy.digest != 0),
                (&Vec::from_iter(is_full.then_some(volume)), is_full)
            );
            assert_eq!(State::decode(&fixture.0.encode()).as_ref(), Ok(&fixture.0));
        }
        meter.record(&fixture.0, GroupId { volume, index }, u64::MAX);
        assert!(meter.used_bytes("a") <= GIB);
    }
}
