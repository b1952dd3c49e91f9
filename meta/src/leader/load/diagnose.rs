//! Diagnoses why a volume is slow. Some stage of an I/O is always the longest, so a cause is reported only if there is
//! separate evidence for it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_api::admin::Stages;
use cairn_api::internal::{DeviceSample, PathSample, VolumeSample};
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::time::Time;

use super::speed::Slowness;
use super::{Load, latency_us};
use crate::limits::{
    CAUSE_PARTS, CAUSES_MAX, CROWDED_BACKLOG, NEIGHBOURS_PERCENT, SATURATED_PERCENT, SLOW_NETWORK_US, STARVED_PERCENT,
};

/// A cause of a volume's slowness, with the measurement that supports it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    Limit,
    ExportStarved { percent: u32 },
    ExportBusy { percent: u32 },
    NodeStarved { percent: u32 },
    Network { time_us: u64 },
    Device(Slowness),
    Neighbour { volume: VolumeId, percent: u32 },
    Rebuild { percent: u32 },
    Index { percent: u32 },
}

/// A cause of a volume's slowness, and the device that it concerns, if any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding {
    pub(crate) cause: Cause,
    pub(crate) device: Option<DeviceId>,
    /// Percentage of the time that the volume waits for I/O which this cause affects. 0 means that the other replicas
    /// respond first, so the volume does not wait for the affected device.
    pub(crate) waited_percent: u32,
}

pub(super) fn device_of(path: &PathSample) -> Option<DeviceId> {
    path.device.as_ref()?.try_into().ok()
}

/// Breaks the mean latency of reads and of writes down into stages (limit, client, network, queue, device, flush) that
/// add up to the mean.
pub(crate) fn stages(sample: &VolumeSample) -> [Stages; 2] {
    [(sample.read, sample.read_stages), (sample.write, sample.write_stages)].map(|(io, said)| {
        let mean_us = u64::from(io.unwrap_or_default().mean_us);
        let said = said.unwrap_or_default();
        let limit_us = said.limit_us.min(mean_us);
        let trip = [
            network_us(sample, said.network_us),
            said.queue_us,
            said.device_us,
            said.flush_us,
        ]
        .map(u128::from);
        // Scale the stages down if needed: a read-ahead can take longer than the guest waited for it.
        let rest = u128::from(mean_us - limit_us);
        let sum = trip.iter().sum::<u128>().max(1);
        let trip = trip.map(|part| (part * rest.min(sum) / sum) as u64);
        let [network_us, queue_us, device_us, flush_us] = trip;
        Stages {
            limit_us,
            client_us: mean_us - limit_us - trip.iter().sum::<u64>(),
            network_us,
            queue_us,
            device_us,
            flush_us,
        }
    })
}

/// Returns the network time `measured_us` without the delay caused by the export (the process that serves the volume),
/// because a response appears to be in transit until the export processes it. Returns 0 if the export is overloaded.
fn network_us(sample: &VolumeSample, measured_us: u64) -> u64 {
    match export_cause(sample) {
        Some(_) => 0,
        None => measured_us.saturating_sub(sample.cpu.unwrap_or_default().mean_us.into()),
    }
}

fn export_cause(sample: &VolumeSample) -> Option<Cause> {
    match (sample.cpu.unwrap_or_default().percent, sample.busy_percent) {
        (percent @ STARVED_PERCENT.., _) => Some(Cause::ExportStarved { percent }),
        (_, percent @ SATURATED_PERCENT..) => Some(Cause::ExportBusy { percent }),
        _ => None,
    }
}

/// Whether `part` is a large enough share of `total` (a latency or a device's work) to be reported as a cause of
/// slowness: at least `1 / CAUSE_PARTS`.
fn is_significant(part: u64, total: u64) -> bool {
    part > 0 && part >= total / CAUSE_PARTS
}

/// Returns the causes of slowness for the volume of `sample`, whose replicas are on `devices`, most significant first.
pub(crate) fn causes(load: &Load, now: Time, sample: &VolumeSample, devices: &BTreeSet<DeviceId>) -> Vec<Finding> {
    let mut kinds = stages(sample).into_iter().zip([sample.read, sample.write]);
    let is_limited = kinds.any(|(stages, io)| is_significant(stages.limit_us, io.unwrap_or_default().mean_us.into()));
    let own = is_limited
        .then_some(Cause::Limit)
        .into_iter()
        .chain(export_cause(sample));
    let mut found = Vec::from_iter(own.map(|cause| Finding {
        cause,
        device: None,
        waited_percent: 100,
    }));
    for id in devices {
        let path = sample.paths.iter().find(|path| device_of(path) == Some(*id));
        let slowness = load.speeds.get(id).and_then(|speed| speed.slowness(now));
        let device = load.device(now, id);
        // Work piles up at a slow disk anyway, so blame the disk and not the other users.
        let within = slowness
            .map(Cause::Device)
            .or_else(|| device_cause(sample, path?, device?));
        let way = path.and_then(|path| path_cause(sample, path, device));
        let waited_percent = path.map_or(0, |path| path.waited_percent.min(100));
        found.extend(within.into_iter().chain(way).map(|cause| Finding {
            cause,
            device: Some(*id),
            waited_percent,
        }));
    }
    found.sort_by_key(|finding| Reverse(finding.waited_percent));
    // Report a noisy neighbor or a rebuild only once: it loads several devices but has one remedy.
    let mut named = BTreeSet::new();
    found.retain(|finding| match finding.cause {
        Cause::Neighbour { volume, .. } => named.insert(Some(volume)),
        Cause::Rebuild { .. } => named.insert(None),
        _ => true,
    });
    found.truncate(CAUSES_MAX);
    found
}

fn path_cause(sample: &VolumeSample, path: &PathSample, device: Option<&DeviceSample>) -> Option<Cause> {
    let cpu = device.and_then(|device| device.cpu).unwrap_or_default();
    if cpu.percent >= STARVED_PERCENT {
        return Some(Cause::NodeStarved { percent: cpu.percent });
    }
    let time_us = network_us(sample, path.network_us.into()).saturating_sub(cpu.mean_us.into());
    // On busy hosts a message waits for a CPU several times.
    let noise_us = 4 * (u64::from(cpu.mean_us) + u64::from(sample.cpu.unwrap_or_default().mean_us));
    (time_us >= SLOW_NETWORK_US + noise_us && is_significant(time_us, latency_us(sample)))
        .then_some(Cause::Network { time_us })
}

fn device_cause(sample: &VolumeSample, path: &PathSample, device: &DeviceSample) -> Option<Cause> {
    if path.waited_percent == 0 || !is_significant(path.node_us.into(), latency_us(sample)) {
        return None;
    }
    // Scrub and compaction fill the gaps between requests. Their share must not hide whose requests congest the device.
    let foreground_percent = 100u32.saturating_sub(device.scrub_percent).max(1);
    let of_foreground = |percent: u32| percent.min(foreground_percent) * 100 / foreground_percent;
    let crowds = |percent: u32| u64::from(device.backlog) * u64::from(percent) >= CROWDED_BACKLOG * 100;
    let own = device.volumes.iter().find(|share| share.volume_id == sample.volume_id);
    let own_percent = own.map_or(0, |share| share.percent);
    let others = of_foreground(device.guest_percent.saturating_sub(own_percent));
    let loudest = device.volumes.iter().find(|share| share.volume_id != sample.volume_id);
    if let Some(loudest) = loudest.filter(|it| own.is_none_or(|own| it.percent / 2 >= own.percent))
        && others >= NEIGHBOURS_PERCENT
        && crowds(others)
    {
        return Some(Cause::Neighbour {
            volume: VolumeId(loudest.volume_id),
            percent: loudest.percent,
        });
    }
    let repairs = of_foreground(device.repair_percent);
    if is_significant(repairs.into(), 100) && crowds(repairs) {
        return Some(Cause::Rebuild {
            percent: device.repair_percent,
        });
    }
    let percent = device.index_miss_percent;
    let reads = sample.read.unwrap_or_default().operations;
    (device.index_full && reads > 0 && is_significant(percent.into(), 100)).then_some(Cause::Index { percent })
}
