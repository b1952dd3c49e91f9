//! Decides whether a claim may move a volume from the export that serves its initiators to another one (rule NV4).

use std::time::Duration;

use cairn_api::{Code, admin};
use cairn_proto::guests::{Claim, ClaimKind};
use cairn_proto::ids::{GuestName, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::time::Time;

use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{PATH_MISSING_MS, TARGET_STAY_MS};
use crate::state::Refusal;
use crate::state::access::Access;
use crate::state::cluster::exports::Export;
use crate::state::guests::{ArbitrateClaim, Liveness};
use crate::state::targets::Initiator;

/// The export through which an initiator has claimed in vain, and the time of its first such claim.
#[derive(Debug)]
pub(super) struct RefusedMove {
    export: String,
    since: Time,
}

/// An initiator that can't do I/O, because it reaches only an export that the served initiators don't reach.
pub(crate) struct MissingPath<'a> {
    pub(crate) volume: VolumeId,
    pub(crate) waiting: &'a Initiator,
    /// The export to which `waiting` is connected.
    pub(crate) export: &'a str,
    /// The initiators that would lose the volume if it moved to `export`.
    pub(crate) stranded: Vec<&'a Initiator>,
}

impl Leader {
    /// Returns the finding for a claim on the target `id`, and remembers an initiator that has to wait.
    pub(in crate::leader) fn judge_move(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        id: VolumeId,
        claim: &Claim,
    ) -> Liveness {
        let export = cx.state.export_of_claim(&access.name, claim);
        let Some(export) = export.filter(|_| claim.kind == ClaimKind::Path) else {
            return Liveness::Unknown;
        };
        let cluster = self.view(cx);
        let name = claim.guest.name;
        let finding = cluster.serving_liveness(id, export, name);
        if cluster.missing_path(id, export, name).is_some() {
            let first = RefusedMove {
                export: export.clone(),
                since: cx.now,
            };
            self.term.targets.refused.entry((id, name)).or_insert(first);
        }
        finding
    }

    /// Forgets the initiators that don't wait for a move any more.
    pub(in crate::leader) fn prune_refused_moves(&mut self, cx: &Context<'_>) {
        let mut refused = std::mem::take(&mut self.term.targets.refused);
        refused.retain(|(id, name), it| self.view(cx).missing_path(*id, &it.export, *name).is_some());
        self.term.targets.refused = refused;
    }
}

impl ClusterView<'_> {
    /// Refuses the claims that the state can't decide: those of other guests on a volume whose initiators a recovery
    /// has lost.
    pub(in crate::leader) fn check_claim_decidable(&self, command: &ArbitrateClaim) -> Result<(), Refusal> {
        let kind = command.claim.kind;
        if matches!(kind, ClaimKind::Path | ClaimKind::Drained) {
            return Ok(());
        }
        match self.state.find(&command.volume) {
            Ok((id, volume)) if !kind.is_leaving() && !self.strays(id).is_empty() => {
                let message = format!(
                    "volume `{0}` is in use by remote hosts from before the metadata recovery: run `cairn volume deny \
                     {0} --all` first",
                    volume.name
                );
                Err(Refusal::new(Code::VolumeAttached, message))
            }
            _ => Ok(()),
        }
    }

    /// Returns the allowed initiators that are connected to the process that serves volume `id`. `None` if there is no
    /// such process, or no recent report from it.
    fn served_initiators(&self, id: VolumeId) -> Option<Vec<&Initiator>> {
        let target = self.state.target(id)?;
        let run = self.state.volumes().get(&id)?.guests.guest.as_ref()?.last.run;
        let report = self
            .portal_reports(&target.served_by)
            .find(|it| it.ids.contains(&run.0))?;
        Some(
            target
                .allowed()
                .filter(|it| report.connected.contains(&(id, it.name)))
                .collect(),
        )
    }

    /// Returns `Dead` if volume `id` may move to `export` for the initiator `name`, and `Alive` if it must stay.
    fn serving_liveness(&self, id: VolumeId, export: &str, name: GuestName) -> Liveness {
        let Some(target) = self
            .state
            .target(id)
            .filter(|_| !self.leader.planted().is(Planted::PathAlwaysMoves))
        else {
            return Liveness::Dead;
        };
        let has_just_moved = self.clocks().stamp_ms().abs_diff(target.served_since_ms) < TARGET_STAY_MS;
        let can_follow = |it: &&Initiator| it.name == name || self.is_initiator_connected(export, id, it.name);
        match self.served_initiators(id) {
            None if has_just_moved || self.is_report_recent(self.leader.term.observations.leader_since) => {
                Liveness::Unknown
            }
            None => Liveness::Dead,
            // The last report may be older than the connection of the host that has got the volume.
            Some(_) if has_just_moved => Liveness::Alive,
            Some(served) if served.iter().all(can_follow) => Liveness::Dead,
            Some(_) if self.portal_state(export) == admin::State::Unknown => Liveness::Unknown,
            Some(_) => Liveness::Alive,
        }
    }

    fn missing_path<'a>(&'a self, volume: VolumeId, export: &'a str, name: GuestName) -> Option<MissingPath<'a>> {
        let target = self
            .state
            .target(volume)
            .filter(|it| it.paths.iter().any(|path| path == export))?;
        let waiting = target.allowed().find(|it| it.name == name)?;
        let mut stranded = self.served_initiators(volume)?;
        let is_cut_off = stranded.iter().all(|it| it.name != name) && self.is_initiator_connected(export, volume, name);
        stranded.retain(|it| !self.is_initiator_connected(export, volume, it.name));
        (is_cut_off && !stranded.is_empty()).then_some(MissingPath {
            volume,
            waiting,
            export,
            stranded,
        })
    }

    /// Iterates over the initiators that have waited for a move for some seconds, in the order of their volumes.
    pub(crate) fn missing_paths(&self) -> impl Iterator<Item = MissingPath<'_>> {
        let refused = self.leader.term.targets.refused.iter();
        refused
            .filter(|(_, it)| self.now >= it.since + Duration::from_millis(PATH_MISSING_MS))
            .filter_map(|((id, name), it)| self.missing_path(*id, &it.export, *name))
    }

    /// Returns whether all initiators that have used volume `id` are connected to one export that is not in `stopping`.
    pub(crate) fn can_fail_over(&self, id: VolumeId, stopping: &[&Export]) -> bool {
        self.state.target(id).is_some_and(|target| {
            let mut others = target
                .paths
                .iter()
                .filter(|name| !stopping.contains(&&self.state.exports[*name]));
            others.any(|name| {
                target
                    .allowed()
                    .all(|it| !it.was_granted || self.is_initiator_connected(name, id, it.name))
            })
        })
    }
}
