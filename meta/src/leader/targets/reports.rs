//! Handles the reports in which exports list the initiators that are connected to them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cairn_api::internal::{ReportInitiatorsRequest, ReportInitiatorsResponse, TargetUpdate};
use cairn_api::{Code, admin};
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::nvme::{CONTROLLERS_MAX, INITIATORS_MAX};
use cairn_proto::time::Time;

use crate::convert::{invalid, parse};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{DENIALS_PER_UPDATE_MAX, EXPORT_IDS_MAX, EXPORT_SILENCE_MS, PORTAL_PROCESSES_MAX};
use crate::state::Refusal;
use crate::state::access::{Access, Rpc};
use crate::state::model::Volume;
use crate::state::targets::{RegisterPortal, Target};

/// The last report of one process of an export.
#[derive(Debug)]
pub(super) struct PortalReport {
    pub(super) access: Access,
    pub(super) ids: Vec<[u8; 16]>,
    received_at: Time,
    pub(super) connected: BTreeSet<(VolumeId, GuestName)>,
    /// The volumes that had strays among `connected` when the report arrived.
    with_strays: BTreeSet<VolumeId>,
}

impl PortalReport {
    fn connected_to(&self, id: VolumeId) -> impl Iterator<Item = GuestName> {
        let later = self.connected.range((id, GuestName::NONE)..);
        later.map_while(move |(volume, name)| (*volume == id).then_some(*name))
    }

    fn may_hold(&self, volume: &Volume) -> bool {
        match &volume.holder {
            Some(holder) => holder.principal == self.access.name && self.ids.contains(&holder.client.0),
            None => volume.unclaimed && self.access.permits(Rpc::ReportInitiators, &volume.tenant, false),
        }
    }
}

fn process_ids(ids: &[Vec<u8>]) -> Result<Vec<[u8; 16]>, Refusal> {
    let parsed: Option<Vec<[u8; 16]>> = ids.iter().map(|id| id[..].try_into().ok()).collect();
    parsed
        .filter(|ids| (1..=EXPORT_IDS_MAX).contains(&ids.len()))
        .ok_or_else(|| invalid(format!("an export must send 1 to {EXPORT_IDS_MAX} ids of 16 bytes")))
}

impl Leader {
    /// Records which initiators are connected to the calling export, and tells it which of them must go.
    ///
    /// # Errors
    /// The report is malformed or too large. Retryable: this server is not the leader, the export has not registered
    /// yet, or the metadata is being recovered.
    pub fn handle_initiator_report(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: &ReportInitiatorsRequest,
    ) -> Result<ReportInitiatorsResponse, Refusal> {
        cx.check_leader()?;
        if request
            .volumes
            .iter()
            .map(|it| it.guest_ids.len().max(1))
            .sum::<usize>()
            > CONTROLLERS_MAX
        {
            return Err(invalid(format!("at most {CONTROLLERS_MAX} hosts can be reported")));
        }
        let cluster = self.view(cx);
        let export = cluster.calling_export(access, &request.ids)?.clone();
        let mut connected = BTreeSet::new();
        for volume in &request.volumes {
            for name in &volume.guest_ids {
                connected.insert((VolumeId(volume.volume_id), parse(name, "the guest id")?));
            }
        }
        let strays = connected.iter().filter(|(id, name)| cx.state.is_stray(*id, *name));
        let report = PortalReport {
            access: access.clone(),
            ids: process_ids(&request.ids)?,
            received_at: cx.now,
            with_strays: strays.map(|(id, _)| *id).collect(),
            connected,
        };
        let ids = BTreeSet::from_iter(request.volumes.iter().map(|it| VolumeId(it.volume_id)));
        let volumes = ids
            .into_iter()
            .map(|id| cluster.target_update(&export, &report, id))
            .collect();

        let reports = self.term.targets.reports.entry(export).or_default();
        reports.retain(|old| old.access.name == access.name && old.ids.last() != report.ids.last());
        if reports.len() >= PORTAL_PROCESSES_MAX {
            reports.remove(0);
        }
        reports.push(report);
        if self.term.targets.reports.len() > cx.state.exports.len() {
            self.term
                .targets
                .reports
                .retain(|name, _| cx.state.exports.contains_key(name));
        }
        // The report is kept even so, because it protects strays from the moment at which the recovery finishes.
        cx.state.check_not_recovering()?;
        Ok(ReportInitiatorsResponse { volumes })
    }
}

impl ClusterView<'_> {
    /// Returns the command that registers the address in `request`, unless the state has it already. `peer` is the
    /// address from which the request came.
    ///
    /// # Errors
    /// The request is malformed. Retryable: the export has not registered yet.
    pub fn portal_registration(
        &self,
        access: &Access,
        request: &ReportInitiatorsRequest,
        peer: IpAddr,
    ) -> Result<Option<RegisterPortal>, Refusal> {
        self.check_leader()?;
        let export = self.calling_export(access, &request.ids)?.clone();
        let listen: SocketAddr = request
            .address
            .parse()
            .map_err(|_| invalid("the address of an export must be IP:PORT"))?;
        let ip = if listen.ip().is_unspecified() {
            peer
        } else {
            listen.ip()
        };
        let address = SocketAddr::new(ip.to_canonical(), listen.port()).to_string();
        // During a take-over only the registered process may change the address, or the two would alternate.
        let is_registered = process_ids(&request.ids)?
            .iter()
            .all(|id| self.state.exports[&export].ids.contains(id));
        let is_due = self
            .state
            .portals()
            .get(&export)
            .is_none_or(|old| old.address != address && is_registered);
        Ok(is_due.then_some(RegisterPortal { export, address }))
    }

    pub(super) fn calling_export(&self, access: &Access, ids: &[Vec<u8>]) -> Result<&String, Refusal> {
        let name = self.state.export_with_id(&access.name, &process_ids(ids)?);
        name.ok_or_else(|| Refusal::new(Code::Busy, "the export has not registered yet: try again"))
    }

    fn target_update(&self, export: &String, report: &PortalReport, id: VolumeId) -> TargetUpdate {
        let is_visible = self.may_access(&report.access, Rpc::ReportInitiators, id);
        let volume = self.state.volumes().get(&id).filter(|_| is_visible);
        let target = self.state.target(id).filter(|_| is_visible);
        let is_path = target.is_some_and(|target| target.paths.contains(export));
        let is_listed = |name| {
            target
                .and_then(|it| it.initiator(name))
                .is_some_and(|it| is_path || it.denial.is_some())
        };
        // The export closes the paths of all these names before it confirms a denial. So they must include each name
        // under which the denied host may be connected: a stray that was reported too late for `deny`, and one that
        // another command has denied. A denial from a backup promises nothing about strays.
        let has_new_denial = target.is_some_and(|target| target.denied().any(|it| !it.is_unconfirmed));
        let strays = report
            .connected_to(id)
            .filter(|name| has_new_denial && self.state.is_stray(id, *name));
        let listed = target
            .into_iter()
            .flat_map(Target::denied)
            .map(|it| it.name)
            .enumerate();
        let listed =
            listed.filter(|(index, name)| *index < DENIALS_PER_UPDATE_MAX || report.connected.contains(&(id, *name)));
        let denied = strays.chain(listed.map(|(_, name)| name));
        let is_unrecovered = || !self.state.volumes().contains_key(&id) && !self.state.is_deleted(id);
        TargetUpdate {
            volume_id: id.0,
            size_bytes: volume.map_or(0, |volume| volume.size_bytes),
            denied: denied.map(|name| name.to_string()).collect(),
            unlisted: report
                .connected_to(id)
                .filter(|name| !is_listed(*name))
                .map(|name| name.to_string())
                .collect(),
            is_holder: volume.map_or_else(is_unrecovered, |volume| report.may_hold(volume)),
        }
    }

    /// Returns whether an export that last reported at `time` still counts as up.
    pub(super) fn is_report_recent(&self, time: Time) -> bool {
        self.now.saturating_since(time) < Duration::from_millis(EXPORT_SILENCE_MS)
    }

    /// Iterates over the recent reports of the processes of `export`.
    pub(super) fn portal_reports(&self, export: &str) -> impl Iterator<Item = &PortalReport> {
        let principal = self.state.exports.get(export).map(|it| &it.principal);
        let all = self.leader.term.targets.reports.get(export).into_iter().flatten();
        all.filter(move |it| Some(&it.access.name) == principal && self.is_report_recent(it.received_at))
    }

    /// Returns whether `export` accepts initiators, does not, or has not yet had time to report to this leader.
    pub(crate) fn portal_state(&self, export: &str) -> admin::State {
        match self.portal_reports(export).next() {
            Some(_) => admin::State::Up,
            None if !self.is_leader || self.is_report_recent(self.leader.term.observations.leader_since) => {
                admin::State::Unknown
            }
            None => admin::State::Down,
        }
    }

    /// Returns whether `export` has recently reported a connection of the initiator `name` to volume `id`.
    pub(crate) fn is_initiator_connected(&self, export: &str, id: VolumeId, name: GuestName) -> bool {
        self.portal_reports(export).any(|it| it.connected.contains(&(id, name)))
    }

    /// Returns the initiators that the holder of volume `id` may serve although a recovery has lost their entries. An
    /// old report counts too, because an export keeps serving while it can't reach the leader.
    pub(crate) fn strays(&self, id: VolumeId) -> Vec<GuestName> {
        let Some(volume) = self
            .state
            .volumes()
            .get(&id)
            .filter(|_| self.state.recovery().has_begun)
        else {
            return Vec::new();
        };
        let reports = self.leader.term.targets.reports.values().flatten();
        let names = reports
            .filter(|it| it.with_strays.contains(&id) && it.may_hold(volume))
            .flat_map(|it| it.connected_to(id));
        names
            .filter(|name| self.state.is_stray(id, *name))
            .take(INITIATORS_MAX)
            .collect()
    }

    /// Iterates over the volumes that may have strays. May yield a volume more than once.
    pub(crate) fn volumes_with_strays(&self) -> impl Iterator<Item = &VolumeId> {
        self.leader
            .term
            .targets
            .reports
            .values()
            .flatten()
            .flat_map(|it| &it.with_strays)
    }
}
