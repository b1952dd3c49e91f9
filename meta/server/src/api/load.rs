//! The gRPC service `Loads`: current and past I/O statistics of volumes and devices, and `cairn explain slow`.

use cairn_api::admin::*;
use cairn_meta::queries;
use tonic::Status;

use crate::api::call::Call;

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
    let response = call.read_local(move |cluster, access| {
        queries::load::history(cluster, access, volume, &request.device, request.span_ms)
    });
    response.await
}

async fn list_volume_loads(call: Call, request: ListVolumeLoadsRequest) -> Result<ListVolumeLoadsResponse, Status> {
    let response = call.read_local(move |cluster, access| queries::load::volumes(cluster, access, &request));
    response.await
}

async fn list_device_loads(call: Call, request: ListDeviceLoadsRequest) -> Result<ListDeviceLoadsResponse, Status> {
    let response = call.read_local(move |cluster, access| queries::load::devices(cluster, access, &request));
    response.await
}

async fn explain_slow(mut call: Call, request: ExplainSlowRequest) -> Result<SlowExplanation, Status> {
    let volume = request.volume.map(|it| call.target_volume(Some(it))).transpose()?;
    let response = call.read_local(move |cluster, access| {
        cluster.check_leader()?;
        Ok(match volume {
            Some(volume) => queries::slow::explain_volume(cluster, access, cluster.state.find(&volume)?.0),
            None => queries::slow::explain_cluster(cluster, access),
        })
    });
    response.await
}
