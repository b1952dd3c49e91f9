//! The leader's record of what exports report about their guests. It informs operators, guards against mistakes, and
//! shows whether a guest is alive (rule D10).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Unbounded;
use std::time::Duration;

use cairn_api::FreeText;
use cairn_api::admin::GuestState;
use cairn_api::internal::*;
use cairn_api::limits::REPORTED_GUESTS_MAX;
use cairn_proto::ids::{ClientId, ExportId, GuestName, GuestTurn, VolumeId};
use cairn_proto::limits::GUEST_MESSAGE_BYTES_MAX;
use cairn_proto::time::Time;

use crate::convert::{client_id, invalid, parse};
use crate::leader::heal::liveness::ExportEvidence;
use crate::leader::snapshot_jobs::FreezeResponse;
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{
    EXPORT_CLIENTS_MAX, GUEST_REPORT_SILENCE_MS, GUEST_REPORTS_MAX, GUEST_SILENCE_MS, OFFERED_VOLUMES_MAX,
};
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::events::EventKind;
use crate::state::guests::ArbitrateClaim;
use crate::state::model::Volume;

/// The latest report about the VMs on a host, sent by the export process that serves their volumes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct GuestReport {
    /// VMs that have exited without a clean shutdown, each with its volume.
    pub(crate) dead: BTreeSet<(VolumeId, GuestName)>,
}

#[derive(Debug, Default)]
pub(crate) struct GuestReports {
    /// Time of the last report from each export (a process that serves volumes to VMs), grouped by principal name.
    last_seen: BTreeMap<String, BTreeMap<ExportId, Time>>,
    /// The latest report of each export process about the VMs that it serves, by principal and export id. Only
    /// non-empty reports are stored, and those are rare.
    reports: BTreeMap<(String, ExportId), GuestReport>,
    /// The clients in the process that sent each export's last report, by principal and export id.
    clients: BTreeMap<(String, ExportId), Vec<ClientId>>,
    prune_at: Time,
}

const SILENCE: Duration = Duration::from_millis(GUEST_REPORT_SILENCE_MS);

impl GuestReports {
    pub(crate) fn record(&mut self, principal: &str, export: ExportId, report: GuestReport, now: Time) {
        if now >= self.prune_at {
            self.prune_at = now + SILENCE;
            self.last_seen.retain(|_, exports| {
                exports.retain(|_, at| now < *at + Duration::from_millis(GUEST_SILENCE_MS));
                !exports.is_empty()
            });
            let last_seen = &self.last_seen;
            let is_known =
                |(name, export): &(String, ExportId)| last_seen.get(name).is_some_and(|own| own.contains_key(export));
            self.reports.retain(|key, _| is_known(key));
            self.clients.retain(|key, _| is_known(key));
        }
        let own = self.last_seen.entry(principal.to_string()).or_default();
        if own.len() >= GUEST_REPORTS_MAX.0 && !own.contains_key(&export) {
            return;
        }
        own.insert(export, now);
        let key = (principal.to_string(), export);
        self.reports.remove(&key);
        let own = self.reports.range((key.0.clone(), ExportId::default())..);
        if report != GuestReport::default()
            && own.take_while(|(other, _)| other.0 == principal).count() < GUEST_REPORTS_MAX.1
        {
            self.reports.insert(key, report);
        }
    }

    fn record_clients(&mut self, principal: &str, export: ExportId, clients: Vec<ClientId>) {
        if self
            .last_seen
            .get(principal)
            .is_some_and(|own| own.contains_key(&export))
        {
            self.clients.insert((principal.to_string(), export), clients);
        }
    }

    /// Returns the evidence in the reports about the guest of `volume`. Any process of an export can see whether a
    /// guest's process exists, but only the process that holds the volume vouches for a connection.
    fn evidence(&self, id: VolumeId, volume: &Volume) -> ExportEvidence {
        let Some(guest) = volume.guests.guest.as_ref().map(|owner| &owner.guest) else {
            return ExportEvidence::default();
        };
        let holder = volume.holder.as_ref().filter(|_| volume.is_guest_held());
        let is_holder = |principal: &String| {
            let clients = self.clients.get(&(principal.clone(), guest.export));
            holder
                .zip(clients)
                .is_some_and(|(holder, clients)| holder.principal == *principal && clients.contains(&holder.client))
        };
        let times = self.last_seen.iter().filter_map(|(principal, exports)| {
            exports
                .get(&guest.export)
                .filter(|_| guest.process.is_some() || is_holder(principal))
        });
        ExportEvidence {
            reported_at: times.max().copied(),
            has_exited: self.is_dead(id, guest.name),
        }
    }

    pub(crate) fn is_reporting(&self, principal: &str, export: ExportId, now: Time) -> bool {
        let at = self.last_seen.get(principal).and_then(|own| own.get(&export));
        at.is_some_and(|at| now < *at + SILENCE)
    }

    pub(crate) fn is_dead(&self, volume: VolumeId, guest: GuestName) -> bool {
        self.reports
            .values()
            .any(|report| report.dead.contains(&(volume, guest)))
    }
}

impl Leader {
    /// Records an export's report about the VMs on its host. The response has its orders to freeze or thaw file
    /// systems, and the names of new volumes.
    ///
    /// # Errors
    /// This server is not the leader, or the report is malformed or too large.
    pub fn handle_guest_report(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: ReportGuestsRequest,
    ) -> Result<ReportGuestsResponse, Refusal> {
        cx.check_leader()?;
        let lengths = [
            request.plugged.len(),
            request.dead.len(),
            request.freezes.len(),
            request.gone.len(),
        ];
        if lengths.iter().any(|length| *length > REPORTED_GUESTS_MAX) {
            return Err(invalid(format!(
                "at most {REPORTED_GUESTS_MAX} guests can be reported per request"
            )));
        }
        let export = parse(&request.export_id, "the export id")?;
        let mut report = GuestReport::default();
        let mut response = ReportGuestsResponse::default();
        let mut plugged = BTreeMap::new();
        for (name, guest) in &request.plugged {
            let id = cx.state.names().get(name).copied();
            let id = id.filter(|id| self.view(cx).may_access(access, Rpc::ReportGuests, *id));
            plugged.extend(id.map(|id| (id, single_line(guest))));
        }
        for dead in request.dead {
            let (id, name) = (VolumeId(dead.volume_id), parse(&dead.guest_id, "the guest id")?);
            if self.view(cx).may_access(access, Rpc::ReportGuests, id)
                && cx.state.volumes()[&id].guests.name() == Some(name)
            {
                report.dead.insert((id, name));
            } else {
                response.forgotten.push(dead);
            }
        }
        self.guests.record(&access.name, export, report, cx.now);
        let clients = request.client_ids.iter().take(EXPORT_CLIENTS_MAX);
        let clients = Vec::from_iter(clients.filter_map(|id| client_id(id).ok()));
        if let Some(name) = cx.state.export_with_id(&access.name, &[export.0]) {
            let run = clients.iter().copied().find(|id| id.0 != export.0).unwrap_or_default();
            self.term.plugs.record(cx.state, name, run, plugged, cx.now);
        }
        self.guests.record_clients(&access.name, export, clients);
        response.contested = self.contested_guests(cx, access, export);
        for gone in request.gone.iter().filter(|it| response.contested.contains(it)) {
            self.term
                .observations
                .record_guest_gone(VolumeId(gone.volume_id), GuestTurn(gone.turn), cx.now);
        }
        response.freezes = self.freeze_orders(access, export, &request.freezes);
        response.domains = self
            .term
            .retention
            .domains
            .exchange(&access.name, export, &request.domains);
        if let Some(event) = request.volumes_after_event {
            (response.volumes, response.last_event) = volumes_after(&self.view(cx), access, event);
        }
        Ok(response)
    }

    /// Adds the leader's finding about the volume's current guest to `command`.
    pub(super) fn prepare_claim(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        command: &mut ArbitrateClaim,
    ) -> Result<(), Refusal> {
        let (id, volume) = cx.state.find(&command.volume)?;
        command.turn = volume.guests.turn;
        if cx.state.is_target_claim(id, &command.claim) {
            command.liveness = self.judge_move(cx, access, id, &command.claim);
            return Ok(());
        }
        let is_contested = !command.claim.kind.is_leaving() && volume.guests.is_contested_by(&command.claim);
        let export = match is_contested {
            true => self.guests.evidence(id, volume),
            false => ExportEvidence::default(),
        };
        command.liveness = self
            .term
            .observations
            .guest_liveness(cx.state, id, &command.claim, export, cx.now);
        Ok(())
    }

    /// Returns the guests of `export` whose volume a new guest is waiting for. The export checks whether they exist.
    fn contested_guests(&self, cx: &Context<'_>, access: &Access, export: ExportId) -> Vec<ContestedGuest> {
        let cluster = self.view(cx);
        let guests = self.term.observations.contested_volumes().filter_map(|id| {
            let guests = &cx.state.volumes().get(&id)?.guests;
            let guest = guests.named().filter(|guest| guest.export == export)?;
            cluster
                .may_access(access, Rpc::ReportGuests, id)
                .then(|| ContestedGuest {
                    volume_id: id.0,
                    guest_id: guest.name.to_string(),
                    process: guest.process,
                    turn: guests.turn.0,
                })
        });
        guests.take(REPORTED_GUESTS_MAX).collect()
    }

    /// Records an export's `responses` to orders to freeze or thaw a VM's file systems for a snapshot. Returns the
    /// orders that are still pending for that export.
    fn freeze_orders(&mut self, access: &Access, export: ExportId, responses: &[FreezeAnswer]) -> Vec<FreezeOrder> {
        let jobs = &mut self.snapshot_jobs;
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
}

fn single_line(text: &str) -> String {
    let fitting = text
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= GUEST_MESSAGE_BYTES_MAX);
    FreeText(&String::from_iter(fitting.map(|(_, c)| c))).to_line()
}

/// Returns the names of the volumes that were created, cloned, renamed, restored or adopted after the cluster event
/// with id `last`, and the event id to pass next time. If `last` is 0 or unknown, returns the first page of all volume
/// names.
fn volumes_after(cluster: &ClusterView<'_>, access: &Access, mut last: u64) -> (Vec<String>, u64) {
    use EventKind::{VolumeAdopted, VolumeCloned, VolumeCreated, VolumeRenamed, VolumeRestored};
    let state = cluster.state;
    let mut names = Vec::new();
    if last == 0 || last > state.last_event() {
        let live = &state.lookup().listings.live;
        return (
            cluster.listed(access, Rpc::ReportGuests, live, Unbounded, OFFERED_VOLUMES_MAX),
            state.last_event(),
        );
    }
    for (number, event) in state.events_after(last).take(OFFERED_VOLUMES_MAX) {
        last = number;
        if matches!(
            event.kind(),
            VolumeCreated | VolumeCloned | VolumeRenamed | VolumeRestored | VolumeAdopted
        ) {
            let id = event
                .volume
                .filter(|id| cluster.may_access(access, Rpc::ReportGuests, *id));
            names.extend(id.map(|id| state.volumes()[&id].name.clone()));
        }
    }
    (names, last)
}

impl ClusterView<'_> {
    /// Returns the liveness of the VM that uses volume `id`: served by a live export process, unreachable, reported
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
        let has_listened =
            self.now >= self.leader.term.observations.leader_since + Duration::from_millis(GUEST_REPORT_SILENCE_MS);
        match holder {
            _ if reports.is_dead(id, guest.name) => GuestState::Dead,
            Some(holder) if reports.is_reporting(&holder.principal, guest.export, self.now) => GuestState::Served,
            Some(_) if !has_listened => GuestState::Unspecified,
            _ => GuestState::Unreachable,
        }
    }
}
