//! The gRPC service `Targets`, for the exports that serve remote hosts.

use cairn_api::internal::*;
use tonic::Status;

use crate::api::call::Call;

service! {
    "cairn.internal.v1.Targets" {
        AdmitInitiator: unary(admit_initiator),
        DiscoverTargets: unary(discover_targets),
        ReportInitiators: unary(report_initiators),
    }
}

async fn admit_initiator(call: Call, request: AdmitInitiatorRequest) -> Result<AdmitInitiatorResponse, Status> {
    call.read(move |cluster, access| cluster.admit_initiator(access, &request))
        .await
}

async fn discover_targets(call: Call, request: DiscoverTargetsRequest) -> Result<DiscoverTargetsResponse, Status> {
    call.read(move |cluster, access| cluster.discover_targets(access, &request))
        .await
}

async fn report_initiators(call: Call, request: ReportInitiatorsRequest) -> Result<ReportInitiatorsResponse, Status> {
    let peer = call.peer_ip();
    let recorded = call.update_leader(move |leader, cx, access| {
        let registration = leader.view(cx).portal_registration(access, &request, peer)?;
        Ok((registration, leader.handle_initiator_report(cx, access, &request)?))
    });
    let (registration, response) = recorded.await?;
    if let Some(command) = registration {
        call.propose(|_, _| Ok(command.into()), |_, _| ()).await?;
    }
    Ok(response)
}
