//! Describes exports (the processes that serve volumes to VMs) and their guests.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::limits::UNHEALTHY_MAX;
use crate::state::access::{Access, Rpc};
use crate::state::cluster::exports;

/// Returns the volume name and a description of the VM that uses it, for up to `UNHEALTHY_MAX` of `volumes`. Skips
/// volumes that the caller may not see.
pub(crate) fn guests(cluster: &ClusterView<'_>, access: &Access, volumes: &BTreeSet<VolumeId>) -> Vec<ExportGuest> {
    let visible = volumes
        .iter()
        .filter(|id| cluster.may_access(access, Rpc::GetVolume, **id));
    let shown = visible.take(UNHEALTHY_MAX).map(|id| &cluster.state.volumes()[id]);
    Vec::from_iter(shown.map(|volume| {
        ExportGuest {
            volume: volume.name.clone(),
            guest: volume
                .guests
                .guest
                .as_ref()
                .map(|owner| owner.guest.description.clone()),
        }
    }))
}

/// Describes an export, with those of its guests that the caller may see.
pub fn to_export(cluster: &ClusterView<'_>, access: &Access, (name, export): (&String, &exports::Export)) -> Export {
    let volumes = cluster.state.volumes_of_export(export);
    let last_seen = cluster.leader.export_seen_at(name);
    Export {
        name: name.clone(),
        host: export.host.clone(),
        listen: export.listen.clone(),
        nvme_address: cluster.state.portals().get(name).map(|portal| portal.address.clone()),
        state: cluster.export_state(name).into(),
        heard_ms_ago: last_seen.map(|at| cluster.now.saturating_since(at).as_millis() as u64),
        principal: export.principal.clone(),
        version: export.version.clone(),
        volume_count: volumes.len() as u64,
        guests: guests(cluster, access, &volumes),
    }
}
