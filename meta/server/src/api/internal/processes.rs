//! The gRPC service `Processes`: receives the periodic reports of exports, and collects diagnostics from other
//! processes for a support bundle.

use std::time::Duration;

use cairn_api::internal::*;
use cairn_api::limits::DIAGNOSTICS_WAIT_MS;
use cairn_api::{Code, FreeText, Program};
use cairn_meta::convert::invalid;
use cairn_meta::leader::ClusterView;
use cairn_meta::leader::exports::registration;
use cairn_meta::limits::{COLLECTIONS_MAX, EXPORT_IDS_MAX, TEXT_BYTES_MAX};
use cairn_meta::state::Refusal;
use cairn_meta::state::cluster::exports::Export;
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::process::lock;

service! {
    "cairn.internal.v1.Processes" {
        ReportExport: unary(report_export),
        ReportImpairments: unary(report_impairments),
        CollectDiagnostics: unary(collect_diagnostics),
        ReportDiagnostics: unary(report_diagnostics),
    }
}

fn export_of(call: &Call, request: &ReportExportRequest) -> Option<Export> {
    let text = |text: &str| {
        (1..=TEXT_BYTES_MAX)
            .contains(&text.len())
            .then(|| FreeText(text).to_line())
    };
    let ids = request.ids.iter().map(|id| <[u8; 16]>::try_from(&id[..]).ok());
    Some(Export {
        principal: call.caller.name.clone(),
        // Allow only safe characters, because operators paste the name into a shell.
        host: text(&request.host)?.replace(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c), "_"),
        listen: text(&request.listen)?,
        from: call.caller.from.clone(),
        version: text(&request.version)?,
        level: call.level(),
        ids: ids
            .collect::<Option<Vec<_>>>()
            .filter(|ids| ids.len() <= EXPORT_IDS_MAX)?,
    })
}

async fn report_export(call: Call, request: ReportExportRequest) -> Result<ReportExportResponse, Status> {
    let export = export_of(&call, &request).ok_or_else(|| {
        refusal_status(invalid(format!(
            "invalid export report: text fields must be 1 to {TEXT_BYTES_MAX} bytes long, and at most \
             {EXPORT_IDS_MAX} ids are allowed"
        )))
    })?;
    let reported = export.clone();
    let sender = call.sender(request.instance_id);
    let registrant = call.sender(request.instance_id);
    let recorded = call.update_leader(move |leader, cx, _| {
        leader.screen_export(cx, &sender, &reported)?;
        let name = leader.handle_export_report(cx, &reported, request.first);
        if let Some(name) = &name {
            leader.record_fixed_sizes(cx, name, request.fixed_sizes);
        }
        Ok(name)
    });
    if let Some(name) = recorded.await? {
        return Ok(ReportExportResponse { name });
    }
    let reported = export.clone();
    let registered = call.propose_and_update(
        move |cluster, _| Ok(registration(cluster, reported)?.into()),
        move |_, leader, cx| ReportExportResponse {
            name: leader
                .handle_export_registration(cx, &registrant, &export)
                .unwrap_or_default(),
        },
    );
    registered.await
}

async fn report_impairments(
    call: Call,
    request: ReportImpairmentsRequest,
) -> Result<ReportImpairmentsResponse, Status> {
    let response = call.update_leader(move |leader, cx, access| leader.handle_impairments(cx, access, request));
    response.await
}

/// Pending requests for the diagnostics of other processes. The leader forwards the diagnostics to the requester and
/// does not store them.
#[derive(Debug, Default)]
pub(crate) struct DiagnosticsRequests(Vec<DiagnosticsRequest>);

#[derive(Debug)]
struct DiagnosticsRequest {
    process: String,
    /// Name of the principal under which `process` runs. Only that principal may supply the diagnostics.
    principal: String,
    caller: oneshot::Sender<Diagnostics>,
}

impl DiagnosticsRequests {
    /// Returns the names of the processes that run under `principal` and for which a request for diagnostics (for a
    /// support bundle) is pending.
    pub(crate) fn pending_for(&self, principal: &str) -> Vec<String> {
        let open = self
            .0
            .iter()
            .filter(|it| it.principal == principal && !it.caller.is_closed());
        open.map(|it| it.process.clone()).collect()
    }
}

fn request_diagnostics(
    cluster: &ClusterView<'_>,
    requests: &mut DiagnosticsRequests,
    process: String,
) -> Result<oneshot::Receiver<Diagnostics>, Refusal> {
    cluster.check_leader()?;
    let principal = cluster
        .principal_of_process(&process)
        .ok_or_else(|| invalid("the requested process is unknown to this metadata server"))?
        .clone();
    let open = &mut requests.0;
    open.retain(|it| !it.caller.is_closed());
    if open.len() >= COLLECTIONS_MAX {
        return Err(Refusal::new(
            Code::Busy,
            "other support bundles are being collected: try again",
        ));
    }
    let (caller, receiver) = oneshot::channel();
    open.push(DiagnosticsRequest {
        process,
        principal,
        caller,
    });
    Ok(receiver)
}

async fn collect_diagnostics(call: Call, request: CollectDiagnosticsRequest) -> Result<Diagnostics, Status> {
    let process = request.process;
    let receiver = if process == format!("meta/{}", call.calls.id) {
        // The empty read authorizes the caller against the state.
        call.read_local(|_, _| Ok(())).await?;
        let data = tokio::task::spawn_blocking(Program::current().diagnostics).await;
        data.ok().map(|data| Diagnostics { process, data })
    } else {
        let waiters = call.calls.handle.waiters.clone();
        let receiver = call
            .read_local(move |cluster, _| request_diagnostics(cluster, &mut lock(&waiters).diagnostics, process))
            .await?;
        let waited = tokio::time::timeout(Duration::from_millis(DIAGNOSTICS_WAIT_MS), receiver).await;
        waited.ok().and_then(Result::ok)
    };
    receiver.ok_or_else(|| {
        refusal_status(Refusal::new(
            Code::Unreachable,
            "the process did not respond to the diagnostics request: check its host",
        ))
    })
}

async fn report_diagnostics(call: Call, report: Diagnostics) -> Result<ReportDiagnosticsResponse, Status> {
    let waiters = call.calls.handle.waiters.clone();
    let passed_on = call.read_local(move |cluster, access| {
        cluster.check_leader()?;
        let is_match = |it: &mut DiagnosticsRequest| it.process == report.process && it.principal == access.name;
        for collection in lock(&waiters).diagnostics.0.extract_if(.., is_match) {
            // The requester may have timed out.
            let _ = collection.caller.send(report.clone());
        }
        Ok(ReportDiagnosticsResponse {})
    });
    passed_on.await
}
