//! The gRPC service `Hosts` of the admin API: lists, registers and removes hosts, and manages their maintenance.

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_meta::convert::invalid;
use cairn_meta::limits::PRINCIPAL_LIST_MAX;
use cairn_meta::queries::hosts;
use cairn_meta::state::Refusal;
use cairn_meta::state::hosts::RegisterHost;
use tonic::Status;

use crate::api::call::{Call, dry_run_status, refusal_status};

service! {
    "cairn.admin.v1.Hosts" {
        ListHosts: unary(list_hosts),
        GetHost: unary(get_host),
        RegisterHost: unary(register_host),
        SetHostMaintenance: unary(set_host_maintenance),
        RemoveHost: unary(remove_host),
    }
}

async fn list_hosts(call: Call, request: ListHostsRequest) -> Result<ListHostsResponse, Status> {
    call.read(move |cluster, access| hosts::list(cluster, access, &request.after))
        .await
}

async fn get_host(call: Call, request: GetHostRequest) -> Result<Host, Status> {
    call.read(move |cluster, access| hosts::get(cluster, access, &request.name))
        .await
}

async fn register_host(call: Call, request: RegisterHostRequest) -> Result<RegisterHostResponse, Status> {
    if request.credentials.len() > PRINCIPAL_LIST_MAX {
        return Err(refusal_status(invalid(format!(
            "at most {PRINCIPAL_LIST_MAX} credentials can be assigned per request"
        ))));
    }
    let command = RegisterHost {
        host: request.name,
        credentials: match request.credentials.is_empty() {
            true => [call.caller.credential().to_string()].into(),
            false => request.credentials.into_iter().collect(),
        },
    };
    call.propose(|_, _| Ok(command.into()), |_, _| RegisterHostResponse {})
        .await
}

async fn set_host_maintenance(call: Call, request: SetHostMaintenanceRequest) -> Result<Host, Status> {
    let name = request.name.clone();
    call.propose(move |cluster, _| cluster.host_maintenance_command(&request), |_, _| ())
        .await?;
    get_host(call, GetHostRequest { name }).await
}

async fn remove_host(call: Call, request: RemoveHostRequest) -> Result<RemoveHostResponse, Status> {
    let name = request.name.clone();
    let has_changes = !request.progress_only && {
        let caller = call.caller.clone();
        let request = request.clone();
        let planned = call.read(move |cluster, access| cluster.host_removal_command(&caller, access, &request));
        planned.await?.is_some()
    };
    if has_changes {
        let caller = call.caller.clone();
        let proposed = call.propose(
            move |cluster, access| {
                let command = cluster.host_removal_command(&caller, access, &request)?;
                command.ok_or_else(|| Refusal::new(Code::Busy, "the host has just been removed: try again"))
            },
            |_, _| (),
        );
        proposed.await?;
    } else if call.is_dry_run {
        return Err(refusal_status(dry_run_status()));
    }
    let progress = call.read(move |cluster, access| {
        cluster.check_leader()?;
        Ok(cluster.host_removal_progress(access, &name))
    });
    progress.await
}
