//! Health checks of volumes whose I/O takes far longer than usual.

use std::cmp::Reverse;
use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_api::admin::{Problem, VolumeLoad};
use cairn_api::load::latency_text;
use cairn_proto::ids::VolumeId;

use crate::leader::ClusterView;
use crate::leader::load::latency::SlowPeriod;
use crate::limits::{SLOW_EXAMINED_MAX, SLOW_VOLUMES_SHOWN_MAX};
use crate::queries::slow::to_cause;
use crate::state::access::{Access, Rpc};

/// Returns the slow volumes that the caller may see, slowest first.
fn visible(cluster: &ClusterView<'_>, access: &Access) -> Vec<(VolumeId, SlowPeriod)> {
    let slow = cluster.leader.load().slow_volumes(cluster.now);
    let mut slow = Vec::from_iter(slow.filter(|(id, _)| cluster.may_access(access, Rpc::ExplainSlow, *id)));
    slow.sort_by_key(|(_, period)| Reverse(period.time_us));
    slow
}

/// Returns the names of the slowest volumes, including those that are not a problem yet.
pub(super) fn names(cluster: &ClusterView<'_>, access: &Access) -> Vec<String> {
    let slowest = visible(cluster, access).into_iter().take(SLOW_VOLUMES_SHOWN_MAX);
    Vec::from_iter(slowest.map(|(id, _)| cluster.state.volumes()[&id].display_name()))
}

/// Returns a `volume-slow` problem for each volume that has been slow for long enough.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let slow_after = Duration::from_millis(cluster.state.settings().slow_after_ms);
    let mut slow = visible(cluster, access);
    slow.retain(|(_, period)| period.is_problem(slow_after));
    Vec::from_iter(slow.iter().take(SLOW_EXAMINED_MAX).map(|(id, period)| {
        let load = VolumeLoad {
            volume_id: id.0,
            volume: cluster.state.volumes()[id].display_name(),
            ..VolumeLoad::default()
        };
        let message = format!(
            "{} of volume `{}` take {}, {} times the usual {}: {}",
            if period.is_write { "writes" } else { "reads" },
            load.volume,
            latency_text(period.time_us),
            period.time_us / period.usual_us.max(1),
            latency_text(period.usual_us),
            to_cause(cluster, access, &load, &period.finding).message
        );
        Problem::new(ProblemCode::VolumeSlow, message).about(load.volume)
    }))
}
