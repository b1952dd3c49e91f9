//! Health checks of the file systems that hold the data directories of the metadata servers.

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;
use cairn_api::internal::DiskSpace;
use cairn_proto::units::ByteSize;

use crate::leader::ClusterView;
use crate::limits::{
    DISK_FULL_BYTES, DISK_FULL_INODES, DISK_LOW_BYTES, DISK_LOW_INODES, DISK_LOW_PERCENT, DISK_LOW_SNAPSHOTS,
};

/// Reports each metadata server whose file system was low on space or full when the server last measured it.
pub(super) fn check(cluster: &ClusterView<'_>, report: &mut impl FnMut(Problem)) {
    for (id, member) in cluster.state.members() {
        let Some(space) = cluster.leader.disk_space(*id) else {
            continue;
        };
        let Some((code, free)) = shortage(space) else { continue };
        let is_up = *id == cluster.status.id || cluster.leader.is_member_alive(*id, cluster.now);
        let consequence = match code {
            _ if !is_up => " at its last report".to_string(),
            ProblemCode::MetaDiskFull => format!(
                ": the server stops when it has used up its remaining reserve of {}",
                ByteSize(space.reserve_bytes)
            ),
            _ => String::new(),
        };
        let message = format!(
            "the file system of metadata server {id} ({}) has {free} free{consequence}. Free up space there",
            member.address
        );
        report(Problem::new(code, message).about(id));
    }
}

/// Returns the problem of a file system, if it has one, and the free amount of the resource that is short.
fn shortage(space: &DiskSpace) -> Option<(ProblemCode, String)> {
    let bytes = || format!("{} of {}", ByteSize(space.free_bytes), ByteSize(space.size_bytes));
    let inodes = || format!("{} of {} inodes", space.free_inodes, space.inodes);
    let low_limit = |total: u64, limit: u64| (total / 100 * DISK_LOW_PERCENT).min(limit);
    let snapshots_bytes = space.snapshot_bytes.saturating_mul(DISK_LOW_SNAPSHOTS);
    let free_inodes = if space.inodes == 0 { u64::MAX } else { space.free_inodes };
    if space.free_bytes < DISK_FULL_BYTES.saturating_add(space.snapshot_bytes) {
        Some((ProblemCode::MetaDiskFull, bytes()))
    } else if free_inodes < DISK_FULL_INODES {
        Some((ProblemCode::MetaDiskFull, inodes()))
    } else if space.free_bytes < low_limit(space.size_bytes, DISK_LOW_BYTES).max(snapshots_bytes) {
        Some((ProblemCode::MetaDiskLow, bytes()))
    } else if free_inodes < low_limit(space.inodes, DISK_LOW_INODES) {
        Some((ProblemCode::MetaDiskLow, inodes()))
    } else {
        None
    }
}
