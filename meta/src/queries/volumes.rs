//! Describes and lists volumes, without iterating over those that the caller may not see.

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds as _};

use cairn_api::admin::*;
use cairn_proto::ids::VolumeId;

use crate::convert::{effective_compression, to_failure_domain, to_on_full, to_volume};
use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};
use crate::state::collections::lookup::{Audience, Listing};

/// Builds the API message for volume `id`, including the space usage that nodes have reported. The volume must exist.
pub fn with_usage(cluster: &ClusterView<'_>, id: VolumeId) -> Volume {
    let mut volume = to_volume(id, &cluster.state.volumes()[&id]);
    if let Some((origin, backup)) = volume.origin.as_mut().zip(cluster.state.backup_origin(id)) {
        origin.backup = Some(backup.name());
        origin.store = Some(backup.spec.store.clone());
        origin.filled_bytes = Some(flattened_bytes(cluster, id).min(origin.size_bytes));
    }
    volume.nvme = cluster.state.target(id).map(|_| super::targets::to_target(cluster, id));
    volume.round_client_id = cluster
        .state
        .round_writing(&cluster.state.volumes()[&id])
        .map(|(client, _)| client.to_string());
    if let Some(percent) = volume
        .replica_change
        .as_mut()
        .and_then(|it| it.verified_percent.as_mut())
    {
        let verifications = &cluster.leader.observations().verifications;
        *percent = verifications.percent(cluster.state, id).into();
    }
    if let Some(guest) = &mut volume.guest {
        guest.set_state(cluster.guest_state(id));
    }
    Volume {
        used_bytes: cluster.leader.observations().usage.of_volume(cluster.state, id),
        stored_bytes: cluster.leader.observations().usage.stored_of_volume(cluster.state, id),
        effective_compression: effective_compression(cluster.state, &cluster.state.volumes()[&id]).into(),
        compaction: cluster.leader.compaction_of(cluster.state, id),
        medium: cluster.state.medium_of(id).map(|medium| medium.to_string()),
        failure_domain: to_failure_domain(cluster.state.spread_of(&cluster.state.volumes()[&id])).into(),
        effective_on_full: to_on_full(cluster.state.on_full_of(&cluster.state.volumes()[&id])).into(),
        ..volume
    }
}

/// Returns how many bytes of its origin the clone `id` has copied, as its holder last reported.
pub fn flattened_bytes(cluster: &ClusterView<'_>, id: VolumeId) -> u64 {
    cluster.leader.observations().flattened_bytes(id)
}

/// Returns how many passes over the origin of clone `id` have left only unreadable blocks, as its holder last reported.
pub fn failed_flatten_passes(cluster: &ClusterView<'_>, id: VolumeId) -> u32 {
    cluster.leader.observations().failed_flatten_passes(id)
}

/// Returns what the flattening of clone `id` is waiting for, or `None` if nothing is known to hold it up.
pub fn flatten_obstacle(cluster: &ClusterView<'_>, id: VolumeId) -> Option<&'static str> {
    cluster
        .leader
        .observations()
        .flatten_obstacle(cluster.state, id, cluster.now)
}

impl ClusterView<'_> {
    /// Returns the first `count` keys of `listing`, starting at `from`, that the caller may see.
    pub fn listed<K: Ord + Clone>(
        &self,
        access: &Access,
        rpc: Rpc,
        listing: &Listing<K>,
        from: Bound<K>,
        count: usize,
    ) -> Vec<K> {
        let first = |audience| listing.keys(audience, from.clone()).take(count).cloned();
        // Only a caller that is not limited to tenants can access volumes that have no tenant.
        if access.permits(rpc, "", false) {
            return first(Audience::All).collect();
        }
        let tenants = access
            .tenants
            .iter()
            .filter(|tenant| access.permits(rpc, tenant, false));
        let mut audiences = Vec::from_iter(tenants.cloned().map(Audience::Tenant));
        if rpc == Rpc::ListSnapshots && !audiences.is_empty() {
            audiences.push(Audience::Public);
        }
        let mut keys = BTreeSet::from_iter(audiences.into_iter().flat_map(first));
        if access.permits(rpc, "", true) {
            let held = self.state.lookup().volumes_by_holder.of(&access.name);
            let repaired = held
                .chain(self.leader.observations().tasks.keys())
                .filter(|id| self.repairs(access, **id));
            let key = |id: &VolumeId| (listing.key)(*id, self.state.volumes().get(id)?);
            keys.extend(
                repaired
                    .filter_map(key)
                    .filter(|key| (from.as_ref(), Bound::Unbounded).contains(key)),
            );
        }
        keys.into_iter().take(count).collect()
    }
}
