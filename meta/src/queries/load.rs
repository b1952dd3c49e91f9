//! Current and past I/O statistics of volumes and devices.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::internal::{DeviceSample, IoSample, VolumeSample};
use cairn_proto::ids::{DeviceId, VolumeId};

use crate::convert::device_named;
use crate::leader::load::history::Sums;
use crate::leader::load::{archive, diagnose, total};
use crate::leader::{ClusterView, waits};
use crate::limits::{LOAD_PAGE_MAX, UNHEALTHY_MAX};
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::command::VolumeRef;

/// Returns the load in the last `span_ms` of `volume`, or else of the device with the UUID `device`, or else of the
/// whole cluster.
pub fn history(
    cluster: &ClusterView<'_>,
    access: &Access,
    volume: Option<VolumeRef>,
    device: &str,
    span_ms: u64,
) -> Result<LoadHistory, Refusal> {
    cluster.check_leader()?;
    let load = cluster.leader.load();
    let stored = &cluster.state.load_archive;
    let (history, series) = if let Some(volume) = volume {
        let id = cluster.state.find(&volume)?.0;
        (load.volume_histories.get(&id), stored.volumes.get(&id))
    } else if device.is_empty() {
        access.check(Rpc::ListDeviceLoads)?;
        (Some(&load.cluster), Some(&stored.cluster))
    } else {
        access.check(Rpc::ListDeviceLoads)?;
        let id = device_named(cluster.state, device)?;
        (load.device_histories.get(&id), stored.devices.get(&id))
    };
    let now_ms = cluster.clocks().stamp_ms();
    let live = history.map(|it| it.points(cluster.now, now_ms, load.interval() * 3 / 2));
    Ok(archive::history(series, live.unwrap_or_default(), span_ms, now_ms))
}

/// Returns one page of the volumes with I/O, busiest first.
pub fn volumes(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &ListVolumeLoadsRequest,
) -> Result<ListVolumeLoadsResponse, Refusal> {
    cluster.check_leader()?;
    let ids = BTreeSet::from_iter(request.volume_ids.iter().copied().take(LOAD_PAGE_MAX));

    let matches = |id: u64| {
        (ids.is_empty() || ids.contains(&id))
            && cluster.state.volumes().get(&VolumeId(id)).is_some_and(|volume| {
                access.permits(Rpc::ListVolumeLoads, &volume.tenant, false)
                    && volume.name.contains(&request.name_contains)
            })
    };
    let mut all = Vec::from_iter(
        cluster
            .leader
            .load()
            .volumes(cluster.now)
            .filter(|it| matches(it.volume_id)),
    );
    all.sort_by_cached_key(|it| rank(request.order(), total(it.read, it.write, it.span_ms)));
    let mut read = Sums::default();
    let mut write = Sums::default();
    for sample in &all {
        read.add(sample.read, 1000.0 / sample.span_ms as f32);
        write.add(sample.write, 1000.0 / sample.span_ms as f32);
    }
    Ok(ListVolumeLoadsResponse {
        volumes: page(&all, request.offset, request.limit)
            .map(|it| to_volume_load(cluster, it))
            .collect(),
        total: all.len() as u32,
        read: Some(read.load(1.0)),
        write: Some(write.load(1.0)),
        stalled: stalled(cluster, access, matches),
    })
}

/// Returns the volumes selected by `matches` whose guests complete no I/O, and would therefore look idle.
pub(crate) fn stalled(cluster: &ClusterView<'_>, access: &Access, matches: impl Fn(u64) -> bool) -> Vec<StalledVolume> {
    let blocked = waits::all(cluster, access).into_iter();
    let blocked = blocked.map(|wait| (wait.volume_id, wait.message));
    let unreported = cluster.needed_exports(State::Down).flat_map(|(name, export)| {
        let volumes = cluster.state.volumes_of_export(export).into_iter();
        volumes.map(move |id| {
            (
                id.0,
                format!("its export `{name}` is down or frozen, so its I/O is unknown"),
            )
        })
    });
    let mut seen = BTreeSet::new();
    let found = unreported
        .chain(blocked)
        .filter(|(id, _)| matches(*id) && seen.insert(*id));
    Vec::from_iter(found.take(UNHEALTHY_MAX).map(|(volume_id, message)| StalledVolume {
        volume_id,
        volume: cluster.state.volumes()[&VolumeId(volume_id)].display_name(),
        message,
    }))
}

/// Returns one page of the devices with I/O, busiest first.
pub fn devices(
    cluster: &ClusterView<'_>,
    access: &Access,
    request: &ListDeviceLoadsRequest,
) -> Result<ListDeviceLoadsResponse, Refusal> {
    cluster.check_leader()?;
    let mut all = Vec::from_iter(cluster.leader.load().devices(cluster.now));
    all.sort_by_cached_key(|(_, it)| rank(request.order(), total(it.read, it.write, it.span_ms)));
    let page = page(&all, request.offset, request.limit);
    Ok(ListDeviceLoadsResponse {
        devices: page
            .filter_map(|(id, sample)| to_device_load(cluster, access, id, sample).ok())
            .collect(),
        total: all.len() as u32,
    })
}

fn rank(order: LoadOrder, sums: Sums) -> Reverse<u64> {
    let load = sums.load(1.0);
    Reverse(match order {
        LoadOrder::Unspecified | LoadOrder::Iops => load.iops,
        LoadOrder::Bandwidth => load.bytes_per_second,
        LoadOrder::Latency => load.mean_us,
    })
}

fn page<T>(all: &[T], offset: u32, limit: u32) -> impl Iterator<Item = &T> {
    let limit = if limit == 0 {
        LOAD_PAGE_MAX
    } else {
        LOAD_PAGE_MAX.min(limit as usize)
    };
    all.iter().skip(offset as usize).take(limit)
}

fn to_io_load(sample: Option<IoSample>, span_ms: u32) -> Option<IoLoad> {
    Some(total(sample, None, span_ms).load(1.0))
}

pub(crate) fn to_volume_load(cluster: &ClusterView<'_>, sample: &VolumeSample) -> VolumeLoad {
    let [read_stages, write_stages] = diagnose::stages(sample).map(Some);
    VolumeLoad {
        volume_id: sample.volume_id,
        volume: cluster.state.volumes()[&VolumeId(sample.volume_id)].display_name(),
        read: to_io_load(sample.read, sample.span_ms),
        write: to_io_load(sample.write, sample.span_ms),
        read_stages,
        write_stages,
    }
}

/// Returns the name of volume `id`, or `None` if the caller may not see it.
pub(crate) fn visible_name(cluster: &ClusterView<'_>, access: &Access, id: VolumeId) -> Option<String> {
    cluster
        .may_access(access, Rpc::ListVolumeLoads, id)
        .then(|| cluster.state.volumes()[&id].display_name())
}

fn to_device_load(
    cluster: &ClusterView<'_>,
    access: &Access,
    id: &DeviceId,
    sample: &DeviceSample,
) -> Result<DeviceLoad, Refusal> {
    let device = cluster.state.device(id)?;
    let named = |share: &VolumeShare| {
        Some(VolumeShare {
            volume: visible_name(cluster, access, VolumeId(share.volume_id))?,
            ..*share
        })
    };
    Ok(DeviceLoad {
        device: id.uuid.to_string(),
        node: cluster.state.node(device.node)?.name.clone(),
        path: device.attributes.hardware.path.clone(),
        read: to_io_load(sample.read, sample.span_ms),
        write: to_io_load(sample.write, sample.span_ms),
        queue_us: sample.queue_us.into(),
        guest_percent: sample.guest_percent,
        repair_percent: sample.repair_percent,
        scrub_percent: sample.scrub_percent,
        volumes: sample.volumes.iter().filter_map(named).collect(),
        index_miss_percent: sample.index_miss_percent,
        slow: cluster
            .leader
            .load()
            .speeds
            .get(id)
            .is_some_and(|it| it.problem(cluster.now).is_some()),
    })
}
