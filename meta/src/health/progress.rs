//! The parts of the cluster status that are not problems: attached clients, and the progress of drains.

use cairn_api::admin::{ClientAttachments, Drain, DrainState};
use cairn_proto::ids::{DeviceId, NodeId};

use crate::health::NAMES_MAX;
use crate::health::volumes::conditions;
use crate::leader::ClusterView;
use crate::limits::SPARE_SEARCHES_MAX;
use crate::state::access::{Access, Rpc};
use crate::state::model;

/// Maximum number of attached clients listed in one status response.
const HOLDERS_MAX: usize = 100;

/// Returns the number of clients that have attached volumes visible to the caller, and the `HOLDERS_MAX` clients with
/// the most such volumes.
pub(super) fn holders(cluster: &ClusterView<'_>, access: &Access) -> (u64, Vec<ClientAttachments>) {
    let reaches = |tenant: &str| access.permits(Rpc::GetVolume, tenant, false);
    let counted = cluster.state.watchlist().clients.values().map(|held| {
        let counts = held.tenants.iter().filter(|(tenant, _)| reaches(tenant));
        (counts.map(|(_, count)| count).sum::<u64>(), &held.volumes)
    });
    let mut counted = Vec::from_iter(counted.filter(|(count, _)| *count > 0));
    counted.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    let mut holders = Vec::from_iter(counted.iter().take(HOLDERS_MAX).filter_map(|(count, ids)| {
        let volumes = ids
            .iter()
            .map(|id| &cluster.state.volumes()[id])
            .filter(|it| reaches(&it.tenant));
        let volumes = Vec::from_iter(volumes.take(NAMES_MAX));
        Some(ClientAttachments {
            client: volumes.first()?.holder.as_ref()?.address.clone(),
            volume_count: *count,
            volumes: volumes.iter().map(|volume| volume.name.clone()).collect(),
        })
    }));
    holders.sort_by_key(|held| (std::cmp::Reverse(held.volume_count), held.client.clone()));
    (counted.len() as u64, holders)
}

/// Returns the progress of each node or device that is being drained.
pub(crate) fn drains(cluster: &ClusterView<'_>) -> Vec<Drain> {
    if cluster.state.is_recovering() {
        // During a recovery no group is served, so every node would appear empty.
        return Vec::new();
    }
    let state = cluster.state;
    let mut conditions = conditions(cluster);
    let draining = state
        .nodes()
        .iter()
        .filter_map(|(id, node)| Some((*id, None, node.draining.as_ref()?)));
    let devices = state
        .devices()
        .iter()
        .filter_map(|(id, device)| Some((device.node, Some(*id), device.attributes.draining.as_ref()?)));
    let moves = Vec::from_iter(
        state
            .resolve(state.groups_in_transition())
            .filter_map(|(.., group)| group.moving.as_ref()),
    );
    let mut searches = 0..SPARE_SEARCHES_MAX;
    let drain = |(id, only, draining): (NodeId, Option<DeviceId>, &model::Drain)| {
        let mut drain = Drain {
            node_id: id.0,
            node: state.node(id).map(|node| node.name.clone()).unwrap_or_default(),
            device: only.map(|id| id.uuid.to_string()),
            since_unix_ms: draining.since_ms,
            replicas_at_start: draining.copies,
            ..Drain::default()
        };
        for (device, _) in state
            .devices_of(id)
            .filter(|(device, _)| only.is_none_or(|only| only == **device))
        {
            drain.replicas_left += state.groups_on(device).len() as u64;
            drain.replicas_moving += moves.iter().filter(|moving| moving.from == *device).count() as u64;
            let waiting = state.resolve(state.groups_on(device)).filter(|(_, volume, group)| {
                // A replica that was ejected stays listed until it has a successor too.
                let listed = group.in_sync.len() + group.joining.len() + group.stale.len();
                let is_needed = group.stale.contains(device) && listed <= usize::from(volume.desired_replicas());
                (group.has(device) || is_needed) && group.moving.as_ref().is_none_or(|moving| moving.from != *device)
            });
            for ((group, ..), _) in waiting.zip(&mut searches) {
                drain.replicas_without_place += u64::from(!conditions.has_spare(group, device));
            }
        }
        let is_here = |device: &&DeviceId| {
            only.is_none_or(|only| only == **device) && state.device(device).is_ok_and(|device| device.node == id)
        };
        let kept = state
            .kept_copies()
            .chain(cluster.leader.observations().kept_for_lost_blocks(state));
        drain.replicas_left += kept.filter(is_here).count() as u64;
        drain.set_state(
            match (drain.replicas_left, drain.replicas_moving, drain.replicas_without_place) {
                (0, ..) => DrainState::Empty,
                (_, 0, 1..) => DrainState::NoPlace,
                _ => DrainState::Draining,
            },
        );
        drain
    };
    draining.chain(devices).map(drain).collect()
}
