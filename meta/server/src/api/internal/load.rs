//! The gRPC service `LoadReports`, which receives performance samples from clients and storage nodes.

use cairn_api::internal::*;
use cairn_api::limits::LOAD_SAMPLES_MAX;
use cairn_meta::convert::invalid;
use tonic::Status;

use crate::api::call::Call;

service! {
    "cairn.internal.v1.LoadReports" {
        ReportVolumeLoad: unary(report_volume_load),
        ReportDeviceLoad: unary(report_device_load),
    }
}

async fn report_volume_load(call: Call, request: ReportVolumeLoadRequest) -> Result<ReportLoadResponse, Status> {
    check_count(request.volumes.len())?;
    let response = call.update_leader(move |leader, cx, access| leader.handle_volume_load(cx, access, request));
    response.await
}

async fn report_device_load(call: Call, request: ReportDeviceLoadRequest) -> Result<ReportLoadResponse, Status> {
    check_count(request.devices.len())?;
    let response = call.update_leader(move |leader, cx, access| leader.handle_device_load(cx, access, request));
    response.await
}

fn check_count(samples: usize) -> Result<(), Status> {
    match samples {
        ..=LOAD_SAMPLES_MAX => Ok(()),
        _ => Err(crate::api::call::refusal_status(invalid(format!(
            "a load report may contain at most {LOAD_SAMPLES_MAX} samples"
        )))),
    }
}
