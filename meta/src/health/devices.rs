//! Health checks of devices: down, failed, damaged, revoked or slow devices, lost writes, and overdue scrubs.

use cairn_api::admin::Problem;
use cairn_api::{ProblemCode, admin};
use cairn_proto::ids::DeviceId;

use crate::convert;
use crate::leader::ClusterView;
use crate::limits::{EAGER_DEVICES_MAX, FULL_PERCENT, SLOW_EXAMINED_MAX};
use crate::queries::slow::{check_disk, slow_device};
use crate::state::model::{Device, DeviceState};
use crate::state::nodes::space::percent;

pub(super) fn check(cluster: &ClusterView<'_>, report: &mut impl FnMut(Problem)) {
    for (id, device) in cluster.state.devices() {
        if let Some((code, message)) = device_problem(cluster, id, device) {
            let damage = cluster.leader.scrub(id).filter(|_| code == ProblemCode::DeviceDamaged);
            let extent = damage.map_or(1, |it| it.damaged_blocks.saturating_add(it.damaged_metadata));
            report(Problem::new(code, message).about(id.uuid).with_extent(extent));
        }
        if let Some(problem) = super::compression::lag_problem(cluster, id, device) {
            report(problem);
        }
    }
}

fn device_problem(cluster: &ClusterView<'_>, id: &DeviceId, device: &Device) -> Option<(ProblemCode, String)> {
    if matches!(device.state, DeviceState::Replaced | DeviceState::Removed) {
        // The device's own fault no longer matters, only whether its replicas have been rebuilt elsewhere.
        return None;
    }
    let scrub = cluster.leader.scrub(id).unwrap_or_default();
    let has_failed = device.state == DeviceState::Failed || cluster.leader.report(id).is_some_and(|it| it.failed);
    let is_damaged = scrub.damaged_blocks + scrub.damaged_metadata > 0;
    // Nearly all devices return here, so `status` does the expensive work below for only a few.
    if !(has_failed
        || is_damaged
        || scrub.overdue
        || device.lost_writes
        || device.unresponsive
        || cluster.state.is_device_revoked(device))
    {
        return None;
    }
    let found = convert::to_device(id, cluster)?;
    let name = cluster.state.describe_device(id);
    if cluster.state.is_device_revoked(device) {
        let text = format!(
            "{name} is excluded from the cluster because credential `{}` was revoked: its replicas must be rebuilt \
             on other devices",
            device.principal
        );
        return (!cluster.state.groups_on(id).is_empty()).then_some((ProblemCode::DeviceRevoked, text));
    }
    if device.lost_writes {
        return Some((
            ProblemCode::DeviceLostWrites,
            format!(
                "{name}: {}; replace or reformat the device once all other devices are up",
                device.problem
            ),
        ));
    }
    if found.state() == admin::State::Failed {
        return Some((
            ProblemCode::DeviceFailed,
            format!(
                "{name} can't complete writes ({}). The node reopens it once the disk accepts writes again. If the \
                 disk has failed permanently, {}",
                found.error(),
                removal_advice(cluster, id)
            ),
        ));
    }
    // An unresponsive node is reported separately, and an operator who drains the device already knows about it.
    let is_expected =
        !found.draining && !cluster.state.is_in_maintenance(id) && cluster.leader.is_alive(device.node, cluster.now);
    if device.unresponsive && is_expected && !cluster.leader.is_served(id, cluster.now) {
        let text = format!(
            "{name} is down although the node is up: reconnect the disk, or {}",
            removal_advice(cluster, id)
        );
        return Some((ProblemCode::DeviceDown, text));
    }
    // Ignore the scrub results of a device that is not up: it may be gone permanently, along with its damage.
    let scrub = found.scrub.filter(|_| found.state() == admin::State::Up);
    if let Some(scrub) = scrub.filter(|scrub| scrub.damaged_blocks + scrub.damaged_metadata > 0) {
        let metadata = match scrub.damaged_metadata {
            0 => String::new(),
            parts => format!(" and {parts} damaged parts of its own metadata"),
        };
        return Some((
            ProblemCode::DeviceDamaged,
            format!(
                "{name} has {} corrupt or unreadable blocks{metadata}: check the disk",
                scrub.damaged_blocks
            ),
        ));
    }
    let scrub = scrub.filter(|scrub| scrub.overdue)?;
    let percent = (scrub.checked_blocks.saturating_mul(100) / scrub.data_blocks.max(1)).min(99);
    let message = format!(
        "the scrub of {name} did not finish within its interval ({percent} % done). Raise `scrub_rate` or \
         `scrub_interval`, or check the disk"
    );
    Some((ProblemCode::ScrubOverdue, message))
}

/// Returns advice for the operator on the next step to remove the lost device `id`. Suggests a command only if meta
/// would accept it now.
fn removal_advice(cluster: &ClusterView<'_>, id: &DeviceId) -> String {
    let (leader, now) = (cluster.leader, cluster.now);
    let unresponsive = || leader.without_resting(leader.unresponsive(cluster.state, now), now);
    if cluster.state.replicas_on_device(*id).next().is_none() {
        format!("run `cairn device remove {}`", id.uuid)
    } else if cluster.state.devices().len() > EAGER_DEVICES_MAX {
        // Skip the drain check: it searches a target for every replica, and a large cluster may have many lost devices.
        format!(
            "try to rebuild its replicas elsewhere with `cairn device drain {}`",
            id.uuid
        )
    } else if cluster.state.check_drain(*id, &unresponsive()).is_ok() {
        format!("rebuild its replicas elsewhere with `cairn device drain {}`", id.uuid)
    } else {
        format!(
            "run `cairn device replace {} NEW_DISK` on its host: no other device can hold its replicas",
            id.uuid
        )
    }
}

/// Whether the device is so full that it rejects writes that need new blocks.
pub(crate) fn is_full(device: &cairn_api::admin::Device) -> bool {
    percent(device.used_bytes, device.capacity_bytes) >= FULL_PERCENT
}

/// Returns a `device-slow` problem for each slow device. Skips empty devices, which affect no volume, and devices that
/// are down, which are reported separately.
pub(super) fn slow(cluster: &ClusterView<'_>) -> Vec<Problem> {
    let slow = cluster.leader.load().speeds.iter().filter_map(|(id, speed)| {
        let slowness = speed
            .problem(cluster.now)
            .filter(|_| cluster.is_device_live(id) && !cluster.state.groups_on(id).is_empty())?;
        let device = cluster.state.describe_device(id);
        let uuid = id.uuid.to_string();
        let message = format!("{}. {}", slow_device(&device, slowness), check_disk(&uuid));
        Some(Problem::new(ProblemCode::DeviceSlow, message).about(uuid))
    });
    slow.take(SLOW_EXAMINED_MAX).collect()
}
