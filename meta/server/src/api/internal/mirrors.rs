//! The gRPC service `MirrorTasks`, through which movers fetch rounds and probes, and perform their steps.

use std::time::Duration;

use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::*;
use cairn_meta::limits::{MOVER_POLL_MS, MOVER_WAIT_MS};
use tokio::time::Instant;
use tonic::Status;

use crate::api::call::Call;
use crate::api::mirrors::polling::MirrorCall;

service! {
    "cairn.internal.v1.MirrorTasks" {
        PollMirrors: unary(poll_mirrors),
        GetMirrorState: unary(get_mirror_state),
        StepMirror: unary(step_mirror),
    }
}

async fn poll_mirrors(call: Call, request: PollMirrorsRequest) -> Result<PollMirrorsResponse, Status> {
    let mover = (call.caller.name.clone(), request.mover);
    let running = Vec::from_iter(request.running.keys().copied());
    let is_leaving = request.leaving;
    call.update_leader(move |leader, cx, access| leader.handle_mirror_report(cx, access, request))
        .await?;
    if is_leaving {
        return Ok(PollMirrorsResponse::default());
    }
    let end = Instant::now() + Duration::from_millis(MOVER_WAIT_MS);
    loop {
        // Sleep first, so that a mover that is slow to stop a task does not call in a tight loop.
        tokio::time::sleep(Duration::from_millis(MOVER_POLL_MS)).await;
        let mover = mover.clone();
        let response = call
            .update_leader(move |leader, cx, _| leader.assign_mirror_tasks(cx, &mover))
            .await?;
        if response.tasks.iter().map(|it| &it.id).ne(&running) || Instant::now() >= end {
            return Ok(response);
        }
    }
}

async fn get_mirror_state(call: Call, request: GetMirrorStateRequest) -> Result<MirrorState, Status> {
    call.read(move |cluster, _| {
        cluster
            .state
            .mirror_state(&request.mirror, &request.peer, cluster.clocks().stamp_ms())
    })
    .await
}

async fn step_mirror(call: Call, request: StepMirrorRequest) -> Result<StepMirrorResponse, Status> {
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
