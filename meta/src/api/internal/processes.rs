//! The gRPC service `Processes`: receives the periodic reports of exports, and collects diagnostics from other
//! processes for a support bundle.

use std::time::Duration;

use cairn_api::admin::State;
use cairn_api::internal::*;
use cairn_api::limits::DIAGNOSTICS_WAIT_MS;
use cairn_api::{Code, FreeText, Program};
use tokio::sync::oneshot;
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::api::convert::invalid;
use crate::limits::{COLLECTIONS_MAX, EXPORT_IDS_MAX, TEXT_BYTES_MAX};
use crate::server::driver::Context;
use crate::state::Refusal;
use crate::state::exports::{Export, RegisterExport};

service! {
    "cairn.internal.v1.Processes" {
        ReportExport: unary(report_export),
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

/// Records that `export` is alive and returns its name. Returns `None` if the export is unknown, or has restarted or
/// changed its version, and so must first be registered in the replicated state.
fn record_alive(world: &mut Context<'_>, export: &Export, is_first: bool) -> Option<String> {
    let name = world.state.name_of_export(export)?.clone();
    let known = world.state.exports.get(&name)?;
    if (&known.ids, &known.version, known.level) == (&export.ids, &export.version, export.level) {
        world.leader.exports.insert(name.clone(), world.now);
        return Some(name);
    }
    // Two processes with one identity must not overwrite each other's record every second. The newer process keeps it.
    (!is_first && world.export_state(&name) != State::Down).then_some(name)
}

fn registration(world: &mut Context<'_>, export: Export) -> Result<RegisterExport, Refusal> {
    let state = world.state;
    let mut evict = None;
    if let (None, Err(full)) = (
        state.name_of_export(&export),
        state.check_room_for_export(&export.principal),
    ) {
        let is_idle = |name: &str| state.export(name).is_ok_and(|it| !state.has_guests(it));
        let mut own = state.lookup().exports_by_principal.of(&export.principal);
        let name = own
            .find(|name| world.export_state(name) == State::Down && is_idle(name))
            .ok_or(full)?;
        world.leader.exports.remove(name);
        evict = Some(name.clone());
    }
    Ok(RegisterExport { export, evict })
}

async fn report_export(call: Call, request: ReportExportRequest) -> Result<ReportExportResponse, Status> {
    let export = export_of(&call, &request).ok_or_else(|| {
        refusal_status(invalid(format!(
            "an export reports texts of 1 to {TEXT_BYTES_MAX} bytes, and at most {EXPORT_IDS_MAX} ids"
        )))
    })?;
    let reported = export.clone();
    let recorded = call.read_local(move |world, _| {
        world
            .check_leader()
            .map(|()| record_alive(world, &reported, request.first))
    });
    if let Some(name) = recorded.await? {
        return Ok(ReportExportResponse { name });
    }
    let reported = export.clone();
    let registered = call.propose(
        move |world, _| Ok(registration(world, reported)?.into()),
        move |_, world| ReportExportResponse {
            name: record_alive(world, &export, false).unwrap_or_default(),
        },
    );
    registered.await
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

fn request_diagnostics(world: &mut Context<'_>, process: String) -> Result<oneshot::Receiver<Diagnostics>, Refusal> {
    world.check_leader()?;
    let state = world.state;
    let principal = match process.split_once('/') {
        Some(("export", name)) => Some(&state.export(name)?.principal),
        Some(("mover", host)) => world.leader.backups.movers.principal_on(host),
        Some(("node", name)) => state
            .lookup()
            .nodes_by_name
            .of(name)
            .next()
            .map(|id| &state.nodes()[id].principal),
        _ => None,
    };
    let principal = principal
        .ok_or_else(|| invalid("this server knows no such process"))?
        .clone();
    let open = &mut world.leader.diagnostics.0;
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
        let receiver = call
            .read_local(move |world, _| request_diagnostics(world, process))
            .await?;
        let waited = tokio::time::timeout(Duration::from_millis(DIAGNOSTICS_WAIT_MS), receiver).await;
        waited.ok().and_then(Result::ok)
    };
    receiver.ok_or_else(|| {
        refusal_status(Refusal::new(
            Code::Unreachable,
            "the process has not answered: check its host",
        ))
    })
}

async fn report_diagnostics(call: Call, report: Diagnostics) -> Result<ReportDiagnosticsResponse, Status> {
    let passed_on = call.read_local(move |world, access| {
        world.check_leader()?;
        let is_match = |it: &mut DiagnosticsRequest| it.process == report.process && it.principal == access.name;
        for collection in world.leader.diagnostics.0.extract_if(.., is_match) {
            // The requester may have timed out.
            let _ = collection.caller.send(report.clone());
        }
        Ok(ReportDiagnosticsResponse {})
    });
    passed_on.await
}
