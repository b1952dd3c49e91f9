//! The gRPC service `LoadReports`, which receives performance samples from clients and storage nodes.

use std::time::Duration;

use cairn_api::internal::*;
use cairn_api::limits::LOAD_SAMPLES_MAX;
use cairn_proto::ids::{DeviceId, VolumeId};
use tonic::Status;

use crate::api::call::Call;
use crate::api::convert::{device_id, invalid};
use crate::server::driver::Context;
use crate::state::Refusal;

service! {
    "cairn.internal.v1.LoadReports" {
        ReportVolumeLoad: unary(report_volume_load),
        ReportDeviceLoad: unary(report_device_load),
    }
}

async fn report_volume_load(call: Call, request: ReportVolumeLoadRequest) -> Result<ReportLoadResponse, Status> {
    check_count(request.volumes.len())?;
    let response = call.read_local(move |world, access| {
        let response = prepare(world)?;
        for sample in request.volumes {
            if world.holds(access, VolumeId(sample.volume_id)) {
                world.leader.load.record_volume(world.now, sample);
            }
        }
        Ok(response)
    });
    response.await
}

async fn report_device_load(call: Call, request: ReportDeviceLoadRequest) -> Result<ReportLoadResponse, Status> {
    check_count(request.devices.len())?;
    let response = call.read_local(move |world, access| {
        let response = prepare(world)?;
        let slow_after = Duration::from_millis(world.state.settings().slow_after_ms);
        for sample in request.devices {
            let id = device_id(sample.device.as_ref())?;
            let own = world
                .state
                .devices()
                .get(&id)
                .filter(|it| it.principal == access.name && it.is_in_use());
            if let Some(medium) = own.and_then(|device| device.medium()) {
                world
                    .leader
                    .load
                    .record_device(world.now, id, medium, sample, slow_after);
            }
        }
        Ok(response)
    });
    response.await
}

fn check_count(samples: usize) -> Result<(), Status> {
    match samples {
        ..=LOAD_SAMPLES_MAX => Ok(()),
        _ => Err(crate::api::call::refusal_status(invalid(format!(
            "a report has at most {LOAD_SAMPLES_MAX} samples"
        )))),
    }
}

/// Removes expired performance samples before a new load report is stored. Returns the response to that report, which
/// tells the sender how often to report.
fn prepare(world: &mut Context<'_>) -> Result<ReportLoadResponse, Refusal> {
    world.check_leader()?;
    let state = world.state;
    let load = &mut world.leader.load;
    let attached = state.watchlist().clients.values().map(|held| held.volumes.len());
    let medium = |id: &DeviceId| state.devices().get(id).filter(|it| it.is_in_use())?.medium();
    load.sweep(world.now, || attached.sum::<usize>() + state.devices().len(), medium);
    Ok(ReportLoadResponse {
        interval_ms: load.interval().as_millis() as u32,
    })
}
