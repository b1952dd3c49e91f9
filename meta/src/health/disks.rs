//! Health checks of the physical disks behind the devices, from their own SMART or NVMe data.

use cairn_api::ProblemCode;
use cairn_api::admin::{DiskCondition, DiskHealth, Problem};
use cairn_proto::ids::DeviceId;

use crate::leader::ClusterView;

/// Returns a problem for each device that has a disk with a warning, or else a worn one.
pub(super) fn check(cluster: &ClusterView<'_>) -> Vec<Problem> {
    let devices = cluster.leader.disks_with_findings();
    devices.filter_map(|id| problem(cluster, id)).collect()
}

fn problem(cluster: &ClusterView<'_>, id: &DeviceId) -> Option<Problem> {
    cluster.state.devices().get(id).filter(|device| device.is_in_use())?;
    let disks = cluster.disk_health(id);
    let device = cluster.state.describe_device(id);
    let uuid = id.uuid;
    let advice = format!("On its host, run `cairn device replace {uuid} NEW_DISK`");
    let with_warnings = Vec::from_iter(disks.iter().filter(|it| it.condition() == DiskCondition::Warning));
    if !with_warnings.is_empty() {
        let describe = |disk: &&DiskHealth| format!("disk {} reports: {}", disk.disk, disk.warnings.join("; "));
        let findings = Vec::from_iter(with_warnings.iter().map(describe)).join(", and ");
        let count: usize = with_warnings.iter().map(|disk| disk.warnings.len()).sum();
        let problem = Problem::new(
            ProblemCode::DiskWarning,
            format!("{device} may fail: {findings}. {advice}"),
        );
        return Some(problem.about(uuid).with_extent(count as u64));
    }
    let worn = disks.iter().filter(|disk| disk.condition() == DiskCondition::Worn);
    let disk = worn.max_by_key(|disk| disk.wear_percent)?;
    let percent = disk.wear_percent();
    let message = format!(
        "{device} is wearing out: disk {} has used {percent} % of its rated write endurance. {advice}",
        disk.disk
    );
    // Round down to a multiple of 5 %, so that a mute does not end with each percent.
    let problem = Problem::new(ProblemCode::DiskWorn, message).about(uuid);
    Some(problem.with_extent((percent - percent % 5).into()))
}
