//! Health checks of guests: I/O that is blocked, and exports (the processes that serve volumes to VMs) that are down.

use cairn_api::ProblemCode;
use cairn_api::admin::*;
use cairn_api::admin::{GuestWait, Problem, WaitReason};
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::limits::UNHEALTHY_MAX;
use crate::queries::exports::to_export;
use crate::state::access::Access;

/// Maximum number of volumes with blocked guest I/O that each get their own health problem in the cluster status. One
/// more problem counts the rest.
const PROBLEMS_MAX: usize = 10;

/// Converts the first `PROBLEMS_MAX` of `waits` (guests whose I/O is blocked) to health problems, plus one that counts
/// the rest. Skips guests blocked by their tenant's quota, which the problem `tenant-full` covers.
pub(super) fn waiting(cluster: &ClusterView<'_>, waits: &[GuestWait]) -> Vec<Problem> {
    let is_at_quota = |wait: &GuestWait| {
        let volume = cluster.state.volumes().get(&VolumeId(wait.volume_id));
        let tenant = volume.and_then(|it| cluster.state.tenants().get(&it.tenant));
        wait.reason() == WaitReason::Space && tenant.is_some_and(|it| it.is_full)
    };
    let waits = Vec::from_iter(waits.iter().filter(|wait| !is_at_quota(wait)));
    let named = waits.iter().take(PROBLEMS_MAX).map(|wait| {
        let advice = match wait.reason() {
            WaitReason::Attachment | WaitReason::Metadata => {
                "Check the metadata servers and the log of the volume's export"
            }
            WaitReason::Replicas => "Check the volume's nodes, and the network between them and its export",
            WaitReason::Comparison => "No action is needed: I/O resumes automatically",
            WaitReason::Space => "Add devices, or delete unneeded volumes and snapshots",
            WaitReason::Key => "Check the key-encryption keys configured for the volume's export",
            WaitReason::Origin => "Check the nodes that store that snapshot",
            WaitReason::Devices | WaitReason::Unspecified => "Check the load and the disks of the volume's nodes",
        };
        Problem::new(ProblemCode::GuestWaits, format!("{}. {advice}", wait.message)).about(&wait.volume)
    });
    let more = waits.len().saturating_sub(PROBLEMS_MAX);
    let others = Problem::new(
        ProblemCode::GuestWaits,
        format!("guest I/O is blocked on {more} more volumes"),
    );
    named
        .chain((more > 0).then_some(others.with_extent(more as u64)))
        .collect()
}

/// Returns a health problem for each export (a process that serves volumes to VMs) that is down and has guests. An
/// export without guests is not reported, because its host may have been switched off to save power.
pub(super) fn exports_down(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let down = cluster.needed_exports(State::Down).take(UNHEALTHY_MAX);
    Vec::from_iter(down.map(|export| {
        let Export {
            name,
            volume_count,
            guests,
            ..
        } = to_export(cluster, access, export);
        let volumes = match (guests.first(), volume_count) {
            (None, _) => "volumes of other tenants".to_string(),
            (Some(only), 1) => format!("`{}`", only.volume),
            (Some(first), count) => format!("`{}` and {} more", first.volume, count - 1),
        };
        let message = format!(
            "export `{name}` is down, so guests can't access {volumes}. Start the export. If its host is permanently \
             lost, start the guests on another host and run `cairn export remove {name}`"
        );
        Problem::new(ProblemCode::ExportDown, message)
            .about(name)
            .with_extent(volume_count)
    }))
}
