//! The gRPC service `Exports`, and the problems and metrics about exports (the processes that serve volumes to VMs).

use std::ops::Bound;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_meta::limits::EXPORT_PAGE_MAX;
use cairn_meta::queries::exports::to_export;
use cairn_meta::state::Refusal;
use cairn_meta::state::cluster::exports;
use tonic::Status;

use crate::api::call::Call;

service! {
    "cairn.admin.v1.Exports" {
        ListExports: unary(list_exports),
        RemoveExport: unary(remove_export),
    }
}

async fn list_exports(call: Call, request: ListExportsRequest) -> Result<ListExportsResponse, Status> {
    let read = call.read(move |cluster, access| {
        cluster.check_leader()?;
        let mut rest = cluster
            .state
            .exports()
            .range((Bound::Excluded(request.after), Bound::Unbounded))
            .fuse();
        Ok(ListExportsResponse {
            exports: rest
                .by_ref()
                .take(EXPORT_PAGE_MAX)
                .map(|it| to_export(cluster, access, it))
                .collect(),
            more: rest.next().is_some(),
        })
    });
    read.await
}

async fn remove_export(call: Call, request: RemoveExportRequest) -> Result<RemoveExportResponse, Status> {
    let name = request.name.clone();
    let removed = call.propose(
        move |cluster, _| {
            cluster.check_leader()?;
            cluster.state.export(&name)?;
            match cluster.export_state(&name) {
                State::Down => Ok(exports::RemoveExport { name }.into()),
                State::Up => {
                    let message = format!(
                        "export `{name}` is still up: stop it, and wait until `cairn export list` shows it as down"
                    );
                    Err(Refusal::new(Code::ExportUp, message))
                }
                _ => Err(Refusal::new(
                    Code::Busy,
                    "a newly elected leader has not received reports from all exports yet: try again",
                )),
            }
        },
        move |_, _| RemoveExportResponse { name: request.name },
    );
    removed.await
}
