//! The methods of the gRPC service `Movers` with which movers perform the steps of mirrors.

use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::*;
use tonic::Status;

use crate::api::call::Call;
use crate::api::mirrors::polling::MirrorCall;

pub(super) async fn get_mirror_state(call: Call, request: GetMirrorStateRequest) -> Result<MirrorState, Status> {
    call.read(move |cluster, _| {
        cluster
            .state
            .mirror_state(&request.mirror, &request.peer, cluster.clocks().stamp_ms())
    })
    .await
}

pub(super) async fn step_mirror(call: Call, request: StepMirrorRequest) -> Result<StepMirrorResponse, Status> {
    let target = MirrorCall::new(call, &request.mirror);
    let query = GetMirrorStateRequest {
        mirror: request.mirror.clone(),
        peer: request.peer.clone(),
    };
    let takes_point = matches!(request.step, Some(Step::TakePoint(_)));
    let command = target
        .call
        .read(move |cluster, _| cluster.state.step_command(&request))
        .await?;
    target.apply_or_busy(command).await?;
    let point = if takes_point { target.take_point().await? } else { 0 };
    Ok(StepMirrorResponse {
        state: Some(get_mirror_state(target.call, query).await?),
        point,
    })
}
