//! Handles `ReportGuests`, with which each export reports the VMs on its host to the leader, and fetches orders to
//! freeze or thaw their file systems around a snapshot.

use std::ops::Bound::Unbounded;
use std::time::Duration;

use cairn_api::admin::GuestState;
use cairn_api::internal::*;
use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_api::{Code, FreeText};
use cairn_proto::ids::{ExportId, VolumeId};
use cairn_proto::limits::GUEST_MESSAGE_BYTES_MAX;
use tonic::Status;

use crate::api::call::Call;
use crate::api::convert::{invalid, parse};
use crate::limits::{GUEST_REPORT_SILENCE_MS, OFFERED_VOLUMES_MAX};
use crate::server::driver::Context;
use crate::server::guests::GuestReport;
use crate::snapshot_jobs::FreezeResponse;
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::command::VolumeRef;
use crate::state::events::EventKind;

pub(super) async fn report_guests(call: Call, request: ReportGuestsRequest) -> Result<ReportGuestsResponse, Status> {
    let recorded = call.read_local(move |world, access| {
        world.check_leader()?;
        if request.plugged.len().max(request.dead.len()).max(request.freezes.len()) > REPORTED_GUESTS_MAX {
            return Err(invalid(format!(
                "report at most {REPORTED_GUESTS_MAX} guests at a time"
            )));
        }
        let export = parse(&request.export_id, "the export's id")?;
        let mut report = GuestReport::default();
        let mut response = ReportGuestsResponse::default();
        for (name, guest) in &request.plugged {
            let id = world.state.names().get(name).copied();
            let id = id.filter(|id| world.may_access(access, Rpc::ReportGuests, *id));
            report.plugged.extend(id.map(|id| (id, single_line(guest))));
        }
        for dead in request.dead {
            let (id, name) = (VolumeId(dead.volume_id), parse(&dead.guest_id, "the guest's id")?);
            if world.may_access(access, Rpc::ReportGuests, id) && world.state.volumes()[&id].guests.name() == Some(name)
            {
                report.dead.insert((id, name));
            } else {
                response.forgotten.push(dead);
            }
        }
        world.leader.guests.record(&access.name, export, report, world.now);
        response.freezes = freeze_orders(world, access, export, &request.freezes);
        if let Some(event) = request.volumes_after_event {
            (response.volumes, response.last_event) = volumes_after(world, access, event);
        }
        Ok(response)
    });
    recorded.await
}

fn single_line(text: &str) -> String {
    let fitting = text
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= GUEST_MESSAGE_BYTES_MAX);
    FreeText(&String::from_iter(fitting.map(|(_, c)| c))).to_line()
}

/// Records an export's `responses` to orders to freeze or thaw a VM's file systems for a snapshot. Returns the orders
/// that are still pending for that export.
fn freeze_orders(
    world: &mut Context<'_>,
    access: &Access,
    export: ExportId,
    responses: &[FreezeAnswer],
) -> Vec<FreezeOrder> {
    let jobs = &mut world.leader.snapshot_jobs;
    for order in jobs.freeze_orders(&access.name, export) {
        if let Some(response) = responses.iter().find(|response| response.id == order.id) {
            order.handle_response(match &response.failure {
                Some(why) => FreezeResponse::Failed(single_line(why)),
                None if response.thawed => FreezeResponse::Thawed,
                None => FreezeResponse::Frozen,
            });
        }
    }
    let open = jobs.freeze_orders(&access.name, export).map(|order| FreezeOrder {
        id: order.id.clone(),
        guest: Some(order.guest.clone().into()),
        thaw: order.thaws,
        resumes: order.response.is_some(),
    });
    open.take(REPORTED_GUESTS_MAX).collect()
}

/// Returns the names of the volumes that were created, cloned, renamed, restored or adopted after the cluster event
/// with id `last`, and the event id to pass next time. If `last` is 0 or unknown, returns the first page of all volume
/// names.
fn volumes_after(world: &Context<'_>, access: &Access, mut last: u64) -> (Vec<String>, u64) {
    use EventKind::{VolumeAdopted, VolumeCloned, VolumeCreated, VolumeRenamed, VolumeRestored};
    let state = world.state;
    let mut names = Vec::new();
    if last == 0 || last > state.last_event() {
        let live = &state.lookup().listings.live;
        return (
            world.listed(access, Rpc::ReportGuests, live, Unbounded, OFFERED_VOLUMES_MAX),
            state.last_event(),
        );
    }
    for (number, event) in state.events_after(last).take(OFFERED_VOLUMES_MAX) {
        last = number;
        if matches!(
            event.kind,
            VolumeCreated | VolumeCloned | VolumeRenamed | VolumeRestored | VolumeAdopted
        ) {
            let id = event
                .volume
                .filter(|id| world.may_access(access, Rpc::ReportGuests, *id));
            names.extend(id.map(|id| state.volumes()[&id].name.clone()));
        }
    }
    (names, last)
}

impl Context<'_> {
    /// Fails if a VM has the volume plugged in. Uses the exports' reports, because the replicated state only knows
    /// guests that have accessed their disk.
    pub(crate) fn check_unplugged(&self, selector: &VolumeRef) -> Result<(), Refusal> {
        let (id, volume) = self.state.find(selector)?;
        let Some(guest) = self.leader.guests.plugged_into(id, self.now) else {
            return Ok(());
        };
        let message = format!(
            "volume `{}` is in use by {guest}: unplug it there first, or say --force",
            volume.name
        );
        Err(Refusal::new(Code::VolumeAttached, message))
    }

    /// Returns the state of the VM that uses volume `id`: served by an export that is reporting, unreachable, reported
    /// dead, or unknown. The volume must exist.
    pub(crate) fn guest_state(&self, id: VolumeId) -> GuestState {
        let volume = &self.state.volumes()[&id];
        let reports = &self.leader.guests;
        let Some(guest) = volume
            .guests
            .named()
            .filter(|guest| self.is_leader && guest.process.is_some())
        else {
            return GuestState::Unspecified;
        };
        let holder = volume.holder.as_ref().filter(|_| volume.is_held_for_guest());
        let has_listened = self.now >= self.leader.heal.leader_since + Duration::from_millis(GUEST_REPORT_SILENCE_MS);
        match holder {
            _ if reports.is_dead(id, guest.name) => GuestState::Dead,
            Some(holder) if reports.is_reporting(&holder.principal, guest.export, self.now) => GuestState::Served,
            Some(_) if !has_listened => GuestState::Unspecified,
            _ => GuestState::Unreachable,
        }
    }
}
