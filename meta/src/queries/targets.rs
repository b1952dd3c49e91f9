//! Describes the remote hosts of a volume and their paths, without their secrets.

use cairn_api::admin::{NvmeHost, NvmePath, NvmeTarget};
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::state::targets::Target;

/// Builds the API message for the target of volume `id`. A volume without hosts has only its identifiers.
pub fn to_target(cluster: &ClusterView<'_>, id: VolumeId) -> NvmeTarget {
    let state = cluster.state;
    let uuid = state.volumes().get(&id).map(|it| it.identity.uuid).unwrap_or_default();
    let empty = Target::default();
    let target = state.target(id).unwrap_or(&empty);
    let is_served = state.volumes().get(&id).is_some_and(|it| it.guests.guest.is_some());
    let paths = target.paths.iter().map(|export| NvmePath {
        export: export.clone(),
        address: state.portals()[export].address.clone(),
        state: cluster.portal_state(export).into(),
        serving: is_served && *export == target.served_by,
    });
    let hosts = target.initiators.iter().map(|it| {
        let connected = target
            .paths
            .iter()
            .filter(|export| cluster.is_initiator_connected(export, id, it.name));
        NvmeHost {
            nqn: it.nqn.clone(),
            has_secret: it.secret.is_some(),
            from: it.networks.iter().map(ToString::to_string).collect(),
            family: Some(it.family.clone()).filter(|family| !family.is_empty()),
            denied: it.denial.is_some(),
            connected: connected.cloned().collect(),
            unconfirmed: it.is_unconfirmed,
        }
    });
    NvmeTarget {
        subsystem_nqn: uuid.subsystem_nqn(),
        uuid: uuid.to_string(),
        nguid: uuid.nguid(),
        paths: paths.collect(),
        hosts: hosts.collect(),
    }
}
