//! The gRPC service `Loads`: current and past I/O statistics of volumes and devices, and `cairn explain slow`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_api::internal::{DeviceSample, IoSample, VolumeSample};
use cairn_proto::ids::{DeviceId, VolumeId};
use tonic::Status;

use super::call::Call;
use super::nodes::device_named;
use super::slow;
use crate::limits::{LOAD_PAGE_MAX, LOAD_STEP_MS};
use crate::load::history::Sums;
use crate::load::{diagnose, total};
use crate::server::driver::Context;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};

service! {
    "cairn.admin.v1.Loads" {
        GetLoadHistory: unary(get_load_history),
        ListVolumeLoads: unary(list_volume_loads),
        ListDeviceLoads: unary(list_device_loads),
        ExplainSlow: unary(explain_slow),
    }
}

async fn get_load_history(mut call: Call, request: GetLoadHistoryRequest) -> Result<LoadHistory, Status> {
    let volume = request.volume.map(|it| call.target_volume(Some(it))).transpose()?;
    let response = call.read_local(move |world, access| {
        world.check_leader()?;
        let load = &world.leader.load;
        let history = if let Some(volume) = volume {
            load.volume_histories.get(&world.state.find(&volume)?.0)
        } else {
            access.check(Rpc::ListDeviceLoads)?;
            match request.device.as_str() {
                "" => Some(&load.cluster),
                uuid => load.device_histories.get(&device_named(world.state, uuid)?),
            }
        };
        let points = history.map(|it| it.points(world.now, world.clocks().stamp_ms(), load.interval() * 3 / 2));
        Ok(LoadHistory {
            step_ms: LOAD_STEP_MS as u32,
            points: points.unwrap_or_default(),
        })
    });
    response.await
}

async fn list_volume_loads(call: Call, request: ListVolumeLoadsRequest) -> Result<ListVolumeLoadsResponse, Status> {
    let ids = BTreeSet::from_iter(request.volume_ids.iter().copied().take(LOAD_PAGE_MAX));
    let response = call.read_local(move |world, access| {
        world.check_leader()?;
        let matches = |sample: &&VolumeSample| {
            (ids.is_empty() || ids.contains(&sample.volume_id))
                && world
                    .state
                    .volumes()
                    .get(&VolumeId(sample.volume_id))
                    .is_some_and(|volume| {
                        access.permits(Rpc::ListVolumeLoads, &volume.tenant, false)
                            && volume.name.contains(&request.name_contains)
                    })
        };
        let mut all = Vec::from_iter(world.leader.load.volumes(world.now).filter(matches));
        all.sort_by_cached_key(|it| rank(request.order(), total(it.read, it.write, it.span_ms)));
        let mut read = Sums::default();
        let mut write = Sums::default();
        for sample in &all {
            read.add(sample.read, 1000.0 / sample.span_ms as f32);
            write.add(sample.write, 1000.0 / sample.span_ms as f32);
        }
        Ok(ListVolumeLoadsResponse {
            volumes: page(&all, request.offset, request.limit)
                .map(|it| to_volume_load(world, it))
                .collect(),
            total: all.len() as u32,
            read: Some(read.load(1.0)),
            write: Some(write.load(1.0)),
        })
    });
    response.await
}

async fn list_device_loads(call: Call, request: ListDeviceLoadsRequest) -> Result<ListDeviceLoadsResponse, Status> {
    let response = call.read_local(move |world, access| {
        world.check_leader()?;
        let mut all = Vec::from_iter(world.leader.load.devices(world.now));
        all.sort_by_cached_key(|(_, it)| rank(request.order(), total(it.read, it.write, it.span_ms)));
        let page = page(&all, request.offset, request.limit);
        Ok(ListDeviceLoadsResponse {
            devices: page
                .filter_map(|(id, sample)| to_device_load(world, access, id, sample).ok())
                .collect(),
            total: all.len() as u32,
        })
    });
    response.await
}

async fn explain_slow(mut call: Call, request: ExplainSlowRequest) -> Result<SlowExplanation, Status> {
    let volume = request.volume.map(|it| call.target_volume(Some(it))).transpose()?;
    let response = call.read_local(move |world, access| {
        world.check_leader()?;
        Ok(match volume {
            Some(volume) => slow::explain_volume(world, access, world.state.find(&volume)?.0),
            None => slow::explain_cluster(world, access),
        })
    });
    response.await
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

pub(super) fn to_volume_load(world: &Context<'_>, sample: &VolumeSample) -> VolumeLoad {
    let [read_stages, write_stages] = diagnose::stages(sample).map(Some);
    VolumeLoad {
        volume_id: sample.volume_id,
        volume: world.state.volumes()[&VolumeId(sample.volume_id)].display_name(),
        read: to_io_load(sample.read, sample.span_ms),
        write: to_io_load(sample.write, sample.span_ms),
        read_stages,
        write_stages,
    }
}

/// Returns the name of volume `id`, or `None` if the caller may not see it.
pub(super) fn visible_name(world: &Context<'_>, access: &Access, id: VolumeId) -> Option<String> {
    world
        .may_access(access, Rpc::ListVolumeLoads, id)
        .then(|| world.state.volumes()[&id].display_name())
}

fn to_device_load(
    world: &Context<'_>,
    access: &Access,
    id: &DeviceId,
    sample: &DeviceSample,
) -> Result<DeviceLoad, Refusal> {
    let device = world.state.device(id)?;
    let named = |share: &VolumeShare| {
        Some(VolumeShare {
            volume: visible_name(world, access, VolumeId(share.volume_id))?,
            ..*share
        })
    };
    Ok(DeviceLoad {
        device: id.uuid.to_string(),
        node: world.state.node(device.node)?.name.clone(),
        path: device.attributes.hardware.path.clone(),
        read: to_io_load(sample.read, sample.span_ms),
        write: to_io_load(sample.write, sample.span_ms),
        queue_us: sample.queue_us.into(),
        guest_percent: sample.guest_percent,
        repair_percent: sample.repair_percent,
        scrub_percent: sample.scrub_percent,
        volumes: sample.volumes.iter().filter_map(named).collect(),
        index_miss_percent: sample.index_miss_percent,
        slow: world
            .leader
            .load
            .speeds
            .get(id)
            .is_some_and(|it| it.problem(world.now).is_some()),
    })
}
