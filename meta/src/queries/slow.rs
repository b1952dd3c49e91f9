//! Builds the messages of `cairn explain slow` and of the health problem `device-slow`.

use std::cmp::Reverse;

use cairn_api::admin::{SlowCause, SlowCauseKind as Kind, SlowExplanation, SlowVolume, VolumeLoad};
use cairn_api::internal::VolumeSample;
use cairn_api::load::latency_text;
use cairn_proto::ids::{DeviceId, VolumeId};

use crate::leader::load::diagnose::{Cause, Finding};
use crate::leader::load::speed::Slowness;
use crate::leader::load::{diagnose, latency_us};
use crate::leader::{ClusterView, waits};
use crate::limits::{SLOW_EXAMINED_MAX, SLOW_NAMED_MAX};
use crate::queries::load::{stalled, to_volume_load, visible_name};
use crate::state::access::{Access, Rpc};

/// Explains where the I/O of volume `id` spends its time, and why it is slow if it is.
pub fn explain_volume(cluster: &ClusterView<'_>, access: &Access, id: VolumeId) -> SlowExplanation {
    let idle = VolumeSample {
        volume_id: id.0,
        span_ms: 1000,
        ..Default::default()
    };
    let sample = cluster.leader.load().volume(cluster.now, id);
    let mut explained = explain(cluster, access, sample.unwrap_or(&idle));
    if let Some(stalled) = stalled(cluster, access, |it| it == id.0).pop() {
        explained.message = stalled.message;
    }
    SlowExplanation {
        volumes: vec![explained],
        examined: sample.is_some().into(),
    }
}

/// Explains the slowest volumes that the caller may see.
pub fn explain_cluster(cluster: &ClusterView<'_>, access: &Access) -> SlowExplanation {
    let mut all = Vec::from_iter(cluster.leader.load().volumes(cluster.now));
    all.sort_by_cached_key(|sample| Reverse(latency_us(sample)));
    let visible = all
        .into_iter()
        .filter(|it| cluster.may_access(access, Rpc::ExplainSlow, VolumeId(it.volume_id)));
    let mut response = SlowExplanation::default();
    for sample in visible.take(SLOW_EXAMINED_MAX) {
        response.examined += 1;
        response
            .volumes
            .extend(Some(explain(cluster, access, sample)).filter(|it| !it.causes.is_empty()));
        if response.volumes.len() == SLOW_NAMED_MAX {
            break;
        }
    }
    response
}

fn explain(cluster: &ClusterView<'_>, access: &Access, sample: &VolumeSample) -> SlowVolume {
    let id = VolumeId(sample.volume_id);
    let members = cluster
        .state
        .groups_of(id)
        .flat_map(|(_, group)| group.in_sync.iter().chain(&group.joining).chain(&group.stale));
    let found = diagnose::causes(cluster.leader.load(), cluster.now, sample, &members.copied().collect());
    let load = to_volume_load(cluster, sample);
    SlowVolume {
        message: waits::of_volume(cluster, id).map_or_else(|| summary(&load), |wait| wait.message),
        causes: found
            .iter()
            .map(|finding| to_cause(cluster, access, &load, finding))
            .collect(),
        load: Some(load),
    }
}

/// Summarizes the latency of reads or writes, whichever the guest waits for most. Example: "writes take 41 ms, 33 ms of
/// it in the queues of devices".
fn summary(load: &VolumeLoad) -> String {
    let kinds = [
        ("reads", load.read, load.read_stages),
        ("writes", load.write, load.write_stages),
    ];
    let kinds = kinds
        .into_iter()
        .filter_map(|(name, io, stages)| Some((name, io.filter(|io| io.iops > 0)?, stages?)));
    let Some((name, io, stages)) = kinds.max_by_key(|(_, io, _)| io.iops.saturating_mul(io.mean_us)) else {
        return "no reads or writes were reported in the last few seconds".to_string();
    };
    let places = [
        (stages.limit_us, "throttled by the volume's I/O limit"),
        (stages.client_us, "in the export"),
        (stages.network_us, "in the network"),
        (stages.queue_us, "in device queues"),
        (stages.device_us, "in device I/O"),
        (stages.flush_us, "in device cache flushes"),
    ];
    let (time_us, place) = places.into_iter().max().unwrap_or_default();
    format!(
        "{name} take {} on average, of which {} is spent {place}",
        latency_text(io.mean_us),
        latency_text(time_us)
    )
}

/// Returns the name of the device's node, and a description of the device for messages.
fn describe_device(cluster: &ClusterView<'_>, id: &DeviceId) -> Option<(String, String)> {
    let device = cluster.state.devices().get(id)?;
    let node = cluster.state.nodes().get(&device.node)?.name.clone();
    Some((node, cluster.state.describe_device(id)))
}

pub(crate) fn to_cause(cluster: &ClusterView<'_>, access: &Access, load: &VolumeLoad, finding: &Finding) -> SlowCause {
    let id = finding.device.filter(|_| access.check(Rpc::ListDeviceLoads).is_ok());
    let (node, device) = id.and_then(|id| describe_device(cluster, &id)).unzip();
    let neighbour = match finding.cause {
        Cause::Neighbour { volume, .. } => visible_name(cluster, access, volume),
        _ => None,
    };
    let holder = cluster.state.volumes()[&VolumeId(load.volume_id)].holder.as_ref();
    let names = Names {
        volume: &load.volume,
        export: holder.map_or("now detached", |holder| &holder.address),
        node: &node.as_ref().map_or("a node".to_string(), |name| format!("`{name}`")),
        device: device.as_deref().unwrap_or("a device"),
        uuid: &id.map(|id| id.uuid.to_string()).unwrap_or_default(),
        neighbour: neighbour.as_deref(),
    };
    let (kind, fact, mut cure) = describe_cause(finding.cause, &names);
    if id != finding.device && neighbour.is_none() {
        cure = CONTACT_OPERATOR.to_string();
    }
    let hidden = if finding.waited_percent == 0 {
        " This currently adds almost no latency to the volume."
    } else {
        ""
    };
    SlowCause {
        kind: kind.into(),
        device: id.map(|id| id.uuid.to_string()),
        node,
        neighbour,
        message: format!("{fact}.{hidden} {cure}"),
    }
}

const CONTACT_OPERATOR: &str = "Contact the cluster operator";

/// Names to use in the explanation of a slow volume. Names that the caller may not see are replaced with generic text.
struct Names<'a> {
    volume: &'a str,
    export: &'a str,
    node: &'a str,
    device: &'a str,
    uuid: &'a str,
    neighbour: Option<&'a str>,
}

/// Describes one `cause` of a volume's slow I/O. Returns its kind, a message for the operator, and a suggested remedy.
fn describe_cause(cause: Cause, names: &Names<'_>) -> (Kind, String, String) {
    let Names {
        volume,
        export,
        node,
        device,
        uuid,
        neighbour,
    } = names;
    let more_cpu = "Reduce the load on that host, or raise the CPU quota of the service".to_string();
    match cause {
        Cause::Limit => (
            Kind::Limit,
            "the volume is throttled by its I/O limit".into(),
            format!("Show or raise the limit with `cairn volume limit {volume}`"),
        ),
        Cause::ExportStarved { percent } => (
            Kind::Export,
            format!("the volume's export ({export}) is waiting for CPU {percent} % of the time"),
            more_cpu,
        ),
        Cause::ExportBusy { percent } => (
            Kind::Export,
            format!("the export thread that serves the volume ({export}) is busy {percent} % of the time"),
            "Each volume is served by one thread: raise `threads` for the export, or spread the load over more volumes"
                .into(),
        ),
        Cause::NodeStarved { percent } => (
            Kind::Node,
            format!("{node} is waiting for CPU {percent} % of the time"),
            more_cpu,
        ),
        Cause::Network { time_us } => (
            Kind::Network,
            format!(
                "the network round trip from the volume's export ({export}) to {node} takes {}",
                latency_text(time_us)
            ),
            "Check that link for saturation or packet loss".into(),
        ),
        Cause::Device(slowness) => (Kind::Device, slow_device(device, slowness), check_disk(uuid)),
        Cause::Neighbour { percent, .. } => {
            let who = neighbour.map_or("another volume".to_string(), |name| format!("`{name}`"));
            let cure =
                neighbour.map(|name| format!("Throttle that volume with `cairn volume limit {name} --iops N --mib N`"));
            (
                Kind::Neighbour,
                format!("{who} causes {percent} % of the load on {device}"),
                cure.unwrap_or(CONTACT_OPERATOR.into()),
            )
        }
        Cause::Rebuild { percent } => (
            Kind::Rebuild,
            format!("replica rebuilds, moves or comparisons cause {percent} % of the load on {device}"),
            "No action is needed: `cairn status` shows the estimated time remaining".into(),
        ),
        Cause::Index { percent } => (
            Kind::Index,
            format!(
                "the block index of {device} does not fit in memory, so {percent} % of reads wait for it to be \
                 loaded from disk"
            ),
            "Raise `memory` in that node's configuration".into(),
        ),
    }
}

pub(crate) fn slow_device(device: &str, slowness: Slowness) -> String {
    format!(
        "{device} is slow: {} take {}, whereas {} {} under a similar load",
        if slowness.is_write { "writes" } else { "reads" },
        latency_text(slowness.time_us),
        if slowness.is_own_past {
            "they used to take"
        } else {
            "other devices take"
        },
        latency_text(slowness.usual_us)
    )
}

pub(crate) fn check_disk(uuid: &str) -> String {
    format!(
        "Check the disk, and whether other processes use it. To move all replicas off it, run `cairn device drain \
         {uuid}`"
    )
}
