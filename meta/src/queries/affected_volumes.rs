//! Lists all volumes whose guests are blocked or have received errors. The cluster status names only the first few.

use std::collections::BTreeSet;

use cairn_api::admin::{AffectedVolume, ListAffectedVolumesRequest, ListAffectedVolumesResponse};
use cairn_proto::ids::VolumeId;

use crate::leader::{ClusterView, guest_errors, waits};
use crate::limits::UNHEALTHY_MAX;
use crate::state::Refusal;
use crate::state::access::Access;

/// Returns one page of the affected volumes that the caller may see, sorted by id.
///
/// # Errors
/// This server is not the leader.
pub fn list(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &ListAffectedVolumesRequest,
) -> Result<ListAffectedVolumesResponse, Refusal> {
    cluster.check_leader()?;
    let mut ids = BTreeSet::from_iter(cluster.volumes_with_errors(access));
    ids.extend(waits::volumes(cluster, access));
    let describe = |id: VolumeId| {
        Some(AffectedVolume {
            volume_id: id.0,
            volume: waits::Subject::of(cluster.state, id)?.name,
            wait: waits::of_volume(cluster, id),
            errors: guest_errors::of_volume(cluster, id),
        })
    };
    let mut rest = ids.into_iter().filter(|id| id.0 > request.after).filter_map(describe);
    Ok(ListAffectedVolumesResponse {
        volumes: rest.by_ref().take(UNHEALTHY_MAX).collect(),
        more: rest.next().is_some(),
    })
}
