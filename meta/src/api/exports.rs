//! The gRPC service `Exports`, and the problems and metrics about exports (the processes that serve volumes to VMs).

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::{Code, ProblemCode};
use cairn_proto::ids::VolumeId;
use tonic::Status;

use super::call::Call;
use crate::limits::{EXPORT_PAGE_MAX, EXPORT_SILENCE_MS, UNHEALTHY_MAX};
use crate::server::driver::Context;
use crate::state::access::{Access, Rpc};
use crate::state::{Refusal, exports};

service! {
    "cairn.admin.v1.Exports" {
        ListExports: unary(list_exports),
        RemoveExport: unary(remove_export),
    }
}

impl Context<'_> {
    pub(super) fn export_state(&self, name: &str) -> State {
        let is_recent = |at| self.now.saturating_since(at) < Duration::from_millis(EXPORT_SILENCE_MS);
        match self.leader.exports.get(name) {
            Some(last_seen) if is_recent(*last_seen) => State::Up,
            None if is_recent(self.leader.heal.leader_since) => State::Unknown,
            _ => State::Down,
        }
    }

    /// Returns the exports (processes that serve volumes to VMs) whose liveness state is `wanted` and that serve at
    /// least one guest.
    pub(crate) fn needed_exports(&self, wanted: State) -> impl Iterator<Item = (&String, &exports::Export)> {
        self.state
            .exports
            .iter()
            .filter(move |(name, export)| self.export_state(name) == wanted && self.state.has_guests(export))
    }
}

/// Returns the volume name and a description of the VM that uses it, for up to `UNHEALTHY_MAX` of `volumes`. Skips
/// volumes that the caller may not see.
pub(super) fn guests(world: &Context<'_>, access: &Access, volumes: &BTreeSet<VolumeId>) -> Vec<ExportGuest> {
    let visible = volumes
        .iter()
        .filter(|id| world.may_access(access, Rpc::GetVolume, **id));
    let shown = visible.take(UNHEALTHY_MAX).map(|id| &world.state.volumes()[id]);
    Vec::from_iter(shown.map(|volume| {
        ExportGuest {
            volume: volume.name.clone(),
            guest: volume
                .guests
                .guest
                .as_ref()
                .map(|owner| owner.guest.description.clone()),
        }
    }))
}

fn to_export(world: &Context<'_>, access: &Access, (name, export): (&String, &exports::Export)) -> Export {
    let volumes = world.state.volumes_of_export(export);
    let last_seen = world.leader.exports.get(name);
    Export {
        name: name.clone(),
        host: export.host.clone(),
        listen: export.listen.clone(),
        state: world.export_state(name).into(),
        heard_ms_ago: last_seen.map(|at| world.now.saturating_since(*at).as_millis() as u64),
        principal: export.principal.clone(),
        version: export.version.clone(),
        volume_count: volumes.len() as u64,
        guests: guests(world, access, &volumes),
    }
}

async fn list_exports(call: Call, request: ListExportsRequest) -> Result<ListExportsResponse, Status> {
    let read = call.read(move |world, access| {
        world.check_leader()?;
        let mut rest = world
            .state
            .exports
            .range((Bound::Excluded(request.after), Bound::Unbounded))
            .fuse();
        Ok(ListExportsResponse {
            exports: rest
                .by_ref()
                .take(EXPORT_PAGE_MAX)
                .map(|it| to_export(world, access, it))
                .collect(),
            more: rest.next().is_some(),
        })
    });
    read.await
}

async fn remove_export(call: Call, request: RemoveExportRequest) -> Result<RemoveExportResponse, Status> {
    let name = request.name.clone();
    let removed = call.propose(
        move |world, _| {
            world.check_leader()?;
            world.state.export(&name)?;
            match world.export_state(&name) {
                State::Down => Ok(exports::RemoveExport { name }.into()),
                State::Up => {
                    let message = format!("export `{name}` is up: stop it, and wait until `cairn export list` says so");
                    Err(Refusal::new(Code::ExportUp, message))
                }
                _ => Err(Refusal::new(
                    Code::Busy,
                    "a new leader has not heard all exports yet: try again",
                )),
            }
        },
        move |_, world| {
            world.leader.exports.remove(&request.name);
            RemoveExportResponse { name: request.name }
        },
    );
    removed.await
}

/// Returns a health problem for each export (a process that serves volumes to VMs) that is down and has guests. An
/// export without guests is not reported, because its host may have been switched off to save power.
pub(super) fn problems(world: &Context<'_>, access: &Access) -> Vec<Problem> {
    let down = world.needed_exports(State::Down).take(UNHEALTHY_MAX);
    Vec::from_iter(down.map(|export| {
        let Export {
            name,
            volume_count,
            guests,
            ..
        } = to_export(world, access, export);
        let volumes = match (guests.first(), volume_count) {
            (None, _) => "volumes of other tenants".to_string(),
            (Some(only), 1) => format!("`{}`", only.volume),
            (Some(first), count) => format!("`{}` and {} more", first.volume, count - 1),
        };
        let message = format!(
            "export `{name}` is down, so guests can't reach {volumes}. Start it. If its host is gone for good, start \
             the guests elsewhere, and run `cairn export remove {name}`"
        );
        Problem::new(ProblemCode::ExportDown, message)
            .about(name)
            .with_extent(volume_count)
    }))
}

pub(super) fn update_metrics(world: &Context<'_>) {
    for (state, label) in [(State::Up, "up"), (State::Down, "down")] {
        let names = world
            .state
            .exports
            .keys()
            .filter(|name| world.is_leader && world.export_state(name) == state);
        metrics::gauge!("cairn_meta_exports", "state" => label).set(names.count() as f64);
    }
}
