//! Drives the requests about mirrors that wait for a mover, for volumes to come to rest, or for a snapshot. The caller
//! polls until it has a result.

use cairn_api::Code;
use cairn_api::internal::PeerMirror;
use cairn_api::limits::MIRROR_NAME_BYTES_MAX;
use cairn_proto::time::Time;

use super::{MirrorStatus, RequestedProbe, ms};
use crate::convert::invalid;
use crate::leader::snapshot_jobs::{JobRequest, Progress};
use crate::leader::{ClusterView, Context, Leader};
use crate::limits::{
    JOB_REQUEST_TTL_MS, JOB_REQUEST_WAIT_MS, MIRROR_BURST_MAX, MIRROR_PACE_MS, MIRROR_PROBES_REQUESTED_MAX,
    RELEASE_GRACE_MS,
};
use crate::queries::snapshots::is_unconfirmed;
use crate::state::access::{Access, Caller};
use crate::state::command::{Command, FenceMirror, Logged, MirrorCommand};
use crate::state::history::RequestId;
use crate::state::mirrors::{Mirror, MirrorRole, MirrorSource};
use crate::state::{Refusal, is_name};

/// The next step towards applying a command about a mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MirrorPlan {
    /// The command would change nothing.
    Done,
    /// Propose the command.
    Propose,
    /// Propose this command, and poll again.
    Fence(FenceMirror),
    /// Poll again. The text describes what the leader is waiting for.
    Wait(String),
}

const PACED: &str = "the rate limit of the peer's requests";

/// Turns an outage of devices into a final refusal of a switchover, for which the guests are stopped.
fn refuse_if_unavailable(refusal: Refusal) -> Refusal {
    match refusal.code {
        Code::GroupWaits => Refusal::new(Code::SwitchoverRefused, refusal.message),
        _ => refusal,
    }
}

impl MirrorStatus {
    /// Uses one of the points and offers that the peer may request (MR13). Returns false if none is left for now.
    fn take_allowance(&mut self, now: Time) -> bool {
        let full_at = self.allowance_full_at.max(now) + ms(MIRROR_PACE_MS);
        let is_allowed = full_at <= now + ms(MIRROR_BURST_MAX * MIRROR_PACE_MS);
        if is_allowed {
            self.allowance_full_at = full_at;
        }
        is_allowed
    }
}

impl ClusterView<'_> {
    /// Fails if this server's metadata may be an old copy, which knows neither all clones nor the real role.
    pub(super) fn check_mirror_is_current(&self, mirror: &Mirror) -> Result<(), Refusal> {
        self.check_ids_are_new()?;
        mirror.members.values().try_for_each(|id| self.check_grant_is_new(*id))
    }

    /// Checks that the follower `name` can begin a point with all volumes of `source`, and write to each.
    ///
    /// # Errors
    /// The refusal that the round would get, or `busy` until a new leader knows which devices are up.
    pub fn check_can_follow(&self, name: &str, source: &MirrorSource) -> Result<(), Refusal> {
        let unresponsive = self.leader.known_unresponsive(self.state, self.now)?;
        let result = self.state.check_can_follow(
            self.clocks().stamp_ms(),
            self.state.mirror(name)?,
            source,
            &unresponsive,
        );
        result.map_err(refuse_if_unavailable)
    }

    /// Fails if the peer could not read the last point of the primary `mirror`, because devices are down here.
    fn check_can_hand_over(&self, mirror: &Mirror) -> Result<(), Refusal> {
        let unresponsive = self.leader.known_unresponsive(self.state, self.now)?;
        let mut ids = mirror.members.values();
        ids.try_for_each(|id| self.state.check_write_quorum(*id, &unresponsive))
            .map_err(refuse_if_unavailable)
    }

    /// Fails if a VM has a member plugged in. A paused VM may not have claimed its disk yet.
    fn check_mirror_unplugged(&self, mirror: &Mirror) -> Result<(), Refusal> {
        for id in mirror.members.values() {
            let volume = &self.state.volumes()[id];
            if let Some(guest) = self.plugged_into(*id).filter(|_| !volume.is_follower()) {
                let message = format!("volume `{}` is in use by {guest}: stop the guest first", volume.name);
                return Err(Refusal::new(Code::VolumeAttached, message));
            }
        }
        Ok(())
    }

    /// Fails with `no-mover` if it is known that no running mover has `peer`.
    pub(crate) fn check_peer_served(&self, peer: &str) -> Result<(), Refusal> {
        if !self.knows_movers() || self.leader.term.backups.movers.serves_peer(peer) {
            return Ok(());
        }
        let message = format!(
            "no mover has the peer `{peer}`: start `cairn serve mover`, or run `cairn mirror pair {peer}` on its host"
        );
        Err(Refusal::new(Code::NoMover, message))
    }
}

impl Leader {
    /// Tries `command`, which concerns the mirror `name`, on a copy of the state. Has no effect. Requests that would
    /// fail or change nothing so stay out of the Raft log, however often a peer sends them.
    ///
    /// # Errors
    /// The command would be refused for another reason than a volume that is not at rest.
    pub fn try_mirror_command(
        &mut self,
        cx: &Context<'_>,
        (caller, access): (&Caller, &Access),
        name: &str,
        command: &Command,
    ) -> Result<MirrorPlan, Refusal> {
        cx.check_leader()?;
        cx.state.check_may_propose(command)?;
        let before = cx.state.mirrors().get(name);
        if let Some(mirror) = before {
            self.view(cx).check_mirror_is_current(mirror)?;
            if matches!(
                command,
                Command::Mirror(MirrorCommand::MakeOffer(_)) | Command::Mirror(MirrorCommand::DemoteMirror(_))
            ) {
                self.view(cx).check_mirror_unplugged(mirror)?;
            }
            if matches!(command, Command::Mirror(MirrorCommand::MakeOffer(_))) && mirror.role == MirrorRole::Primary {
                self.view(cx).check_can_hand_over(mirror)?;
            }
        }
        let mut command = command.clone();
        self.prepare_command(cx, access, &mut command)?;
        let mut after = cx.state.clone();
        match after.apply(&Logged {
            time_ms: self.view(cx).clocks().stamp_ms(),
            by: Some(caller.clone()),
            command,
        }) {
            Ok(_) if after.mirrors().get(name) == before => Ok(MirrorPlan::Done),
            Ok(_) => Ok(MirrorPlan::Propose),
            Err(refusal) if refusal.code == Code::Busy => Ok(MirrorPlan::Wait(format!(
                "the replicas of the volumes of mirror `{name}` to be synchronized"
            ))),
            Err(refusal) => Err(refusal),
        }
    }

    /// Like [`try_mirror_command`](Self::try_mirror_command), and brings the members to rest if the command needs that.
    pub fn drive_mirror_command(
        &mut self,
        cx: &Context<'_>,
        by: (&Caller, &Access),
        name: &str,
        command: &Command,
    ) -> Result<MirrorPlan, Refusal> {
        let plan = self.try_mirror_command(cx, by, name, command)?;
        let Some(mirror) = cx.state.mirrors().get(name) else {
            return Ok(plan);
        };
        self.refresh_mirrors(cx);
        let status = self.term.mirrors.status_mut(name);
        match (&plan, command) {
            (MirrorPlan::Propose, Command::Mirror(MirrorCommand::MakeOffer(_))) if !status.take_allowance(cx.now) => {
                return Ok(MirrorPlan::Wait(PACED.to_string()));
            }
            (
                MirrorPlan::Wait(_),
                Command::Mirror(MirrorCommand::PromoteMirror(_)) | Command::Mirror(MirrorCommand::DeleteMirror(_)),
            ) => {
                status.paused_until = cx.now + ms(JOB_REQUEST_TTL_MS);
                let round = status.rounds.task;
                self.term.mirrors.tasks.remove(&round);
                if let Some(fence) = cx.state.due_fence(name) {
                    return Ok(MirrorPlan::Fence(fence));
                }
            }
            (MirrorPlan::Wait(_), _) => {}
            _ => return Ok(plan),
        }
        self.settle_members(cx, mirror);
        Ok(plan)
    }

    /// Requests repair workers for the members that are not at rest, and cuts their work short. While some members
    /// still wait for a worker, a new one may finish first: otherwise it would be assigned again, ahead of them.
    fn settle_members(&mut self, cx: &Context<'_>, mirror: &Mirror) {
        let now_ms = self.view(cx).clocks().stamp_ms();
        let has_queue = cx
            .state
            .mirror_members(mirror)
            .any(|(_, it)| it.holder.is_none() && !it.is_at_rest());
        for id in mirror
            .members
            .values()
            .filter(|id| !cx.state.volumes()[*id].is_at_rest())
        {
            self.term.observations.request_holder(*id, cx.now);
            let worker = cx.state.volumes()[id].holder.as_ref().filter(|it| it.repair_worker);
            if worker.is_some_and(|it| !has_queue || it.since_ms.abs_diff(now_ms) >= RELEASE_GRACE_MS) {
                self.snapshot_jobs.settle(*id);
            }
        }
    }

    /// Takes note that a caller's command has changed a mirror, so that its response shows no obsolete failure.
    pub fn handle_mirror_changed(&mut self, cx: &Context<'_>) {
        self.refresh_mirrors(cx);
    }

    /// Takes a point of the primary `name` with the id `random`, and returns the id once the devices have confirmed it.
    ///
    /// # Errors
    /// `busy` until then. A repeated request continues with the same point, which may take longer than one request.
    pub fn poll_point(&mut self, cx: &Context<'_>, name: &str, random: u64) -> Result<u64, Refusal> {
        cx.check_leader()?;
        let mirror = cx.state.mirror(name)?;
        // An empty point has no snapshots, so only the follower records it (MR11).
        if mirror.members.is_empty() {
            return Ok(random.max(1));
        }
        let busy = |what: &str| Refusal::new(Code::Busy, format!("the point is waiting for {what}: try again"));
        self.refresh_mirrors(cx);
        // A new leader that does not know the devices yet tries all members.
        let unresponsive = self.recently_unresponsive(cx.state, cx.now).unwrap_or_default();
        let status = self.term.mirrors.status_mut(name);
        let (point, omitted) = match status
            .pending_point
            .take()
            .filter(|(.., polled_at)| cx.now < *polled_at + ms(JOB_REQUEST_WAIT_MS))
        {
            Some((point, omitted, _)) => (point, omitted),
            None if status.take_allowance(cx.now) => (random.max(1), cx.state.omitted_members(mirror, &unresponsive)?),
            None => return Err(busy(PACED)),
        };
        let (names, details) = cx.state.point_request_without(name, point, omitted.clone())?;
        let waits_for =
            match self
                .snapshot_jobs
                .submit(cx.state, cx.now, None, JobRequest::Snapshots { names, details })
            {
                Progress::Done if self.confirm_point(cx, mirror, point) => return Ok(point),
                Progress::Done => "the confirmation of the devices".to_string(),
                Progress::Waiting(what) => what,
                Progress::Refused(refusal) => return Err(refusal),
            };
        self.term.mirrors.status_mut(name).pending_point = Some((point, omitted, cx.now));
        Err(busy(&waits_for))
    }

    /// Returns whether the devices have confirmed all snapshots of `point` (rule T2), and asks those that have not.
    fn confirm_point(&mut self, cx: &Context<'_>, mirror: &Mirror, point: u64) -> bool {
        let mut is_confirmed = true;
        for (key, layer) in mirror
            .points
            .iter()
            .filter(|it| it.id == point)
            .flat_map(|it| &it.layers)
        {
            let id = mirror.members[key];
            if cx.state.volumes()[&id]
                .snapshot(*layer)
                .is_ok_and(|it| is_unconfirmed(&self.view(cx), id, it))
            {
                self.term.observations.request_frozen(cx.state, id, cx.now);
                is_confirmed = false;
            }
        }
        is_confirmed
    }

    /// Has a mover fetch the description of `mirror` from `peer`. Returns `None` until it has.
    ///
    /// # Errors
    /// The probe has failed, or no mover has the peer.
    pub fn poll_probe(
        &mut self,
        cx: &Context<'_>,
        request: RequestId,
        peer: &str,
        mirror: &str,
    ) -> Result<Option<PeerMirror>, Refusal> {
        cx.check_leader()?;
        if !is_name(peer, MIRROR_NAME_BYTES_MAX) || mirror.len() > MIRROR_NAME_BYTES_MAX {
            return Err(invalid(
                "the name of the peer or the mirror is invalid: see `cairn mirror list`",
            ));
        }
        self.refresh_mirrors(cx);
        self.view(cx).check_peer_served(peer)?;
        let probes = &mut self.term.mirrors.probes;
        if probes.len() >= MIRROR_PROBES_REQUESTED_MAX && !probes.contains_key(&request) {
            return Err(Refusal::new(
                Code::Busy,
                "too many requests to peers are in progress: try again",
            ));
        }
        let probe = probes.entry(request).or_insert_with(|| RequestedProbe {
            peer: peer.to_string(),
            mirror: mirror.to_string(),
            task: 0,
            polled_at: cx.now,
            result: None,
        });
        if probe.peer != peer || probe.mirror != mirror {
            return Err(invalid(
                "this request id was already used by a different request: generate a new one",
            ));
        }
        probe.polled_at = cx.now;
        let result = probe.result.clone().transpose();
        // A retry after a failure must probe again.
        probe.result.take_if(|it| it.is_err());
        result
    }
}
