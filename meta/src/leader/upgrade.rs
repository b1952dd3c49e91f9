//! The leader's side of a rolling upgrade: tracks the version of each process, approves restarts and raises the feature
//! level.

use std::time::Duration;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_proto::ids::DeviceId;
use cairn_proto::level::Level;

use crate::convert::{invalid, members};
use crate::leader::ClusterView;
use crate::limits::{CAUGHT_UP_ENTRIES, FIRST_REPORTS_MS, RESTART_SETTLE_MS};
use crate::state::Refusal;
use crate::state::cluster::restarts::{ReserveRestart, Server, must_wait};
use crate::state::cluster::upgrade::{NoteProgram, ProcessRef, ProcessVersion, RaiseFeatureLevel};
use crate::state::command::Command;

impl ClusterView<'_> {
    pub(crate) fn servers(&self) -> impl Iterator<Item = ProcessVersion<'_>> {
        self.state.servers().chain(self.leader.term.backups.movers.reported())
    }

    pub(crate) fn next_level(&self) -> Option<Level> {
        let next = self.state.feature_level().next();
        self.servers().any(|it| it.level >= next).then_some(next)
    }

    /// Returns a command that records a metadata server's new software version or restart, if this leader knows of one
    /// that the replicated state lacks. Ignores reports received before this leader's election, which may be older than
    /// the state.
    fn due_program_update(&self) -> Option<NoteProgram> {
        let live = self.leader.members.iter().filter(|(id, seen)| {
            **id != self.status.id && seen.last_seen >= self.leader.term.observations.leader_since
        });
        let mut all = live
            .map(|(id, seen)| (*id, &seen.program))
            .chain([(self.status.id, &self.leader.config.program)]);
        all.find_map(|(id, program)| self.state.program_update(id, program))
    }

    /// Whether this leader knows the software versions in the cluster: every running process has had time to report its
    /// feature level (the newest format version it supports), and no metadata server's report is still uncommitted.
    fn knows_programs(&self) -> bool {
        self.now.saturating_since(self.leader.term.observations.leader_since) >= Duration::from_millis(FIRST_REPORTS_MS)
            && self.due_program_update().is_none()
    }

    pub(crate) fn check_ready(&self) -> Result<(), Refusal> {
        self.state.check_ready()?;
        let next = self.state.feature_level().next();
        self.leader
            .term
            .backups
            .movers
            .reported()
            .try_for_each(|it| it.check_has(next))
    }

    /// Returns the command that the leader should propose now, if any, to record a process version or to advance the
    /// upgrade.
    pub(crate) fn due_upgrade(&self) -> Option<Command> {
        if let Some(news) = self.due_program_update() {
            return Some(news.into());
        }
        let now_ms = self.clocks().agreed_ms().filter(|_| self.knows_programs())?;
        self.state.due_upgrade(self.check_ready().is_ok(), now_ms)
    }

    /// Checks that the metadata server and storage nodes in `request` can restart now without blocking a volume or
    /// costing the Raft quorum. Uses both the replicated state and the leader's in-memory knowledge of liveness and
    /// replica health.
    pub fn check_restart_of(&self, request: &ReserveRestart) -> Result<(), Refusal> {
        // Count a device only after it has been up for a while. Otherwise: 1. A node restarts within a second and
        // misses writes. 2. The holder has not reported that yet. 3. The next node stops.
        let settle = Duration::from_millis(RESTART_SETTLE_MS);
        let has_settled = |id: &DeviceId| {
            let registered = self.leader.registered.get(&self.state.devices()[id].node);
            self.leader.term.observations.served_for(id, self.now) >= Some(settle)
                && registered.is_none_or(|at| self.now.saturating_since(*at) >= settle)
        };
        self.state.check_restart_of(request, |group, id| {
            self.is_replica_healthy(group, id) && has_settled(id)
        })?;
        let Some(&Server::Meta(id)) = request.servers.first() else {
            return Ok(());
        };
        // An earlier restart that is recorded after the reservation would count as the reserved one.
        if let Some(news) = self.due_program_update() {
            return must_wait(format!("{} has only just started", ProcessRef::Meta(news.member)));
        }
        // The former leader may have died so recently that it still counts as up.
        let has_responded = |id| {
            let seen = self.leader.members.get(&id);
            id == self.status.id || seen.is_some_and(|it| it.last_seen > self.leader.term.observations.leader_since)
        };
        let is_fit = |it: &Member| {
            has_responded(it.id)
                && !self.state.is_member_in_maintenance(it.id)
                && it.state() == State::Up
                && it.matched_index() + CAUGHT_UP_ENTRIES >= self.status.commit
        };
        let (fit, unfit): (Vec<_>, Vec<_>) = members(self).into_iter().filter(|it| it.id != id).partition(is_fit);
        match unfit.first().filter(|_| fit.len() * 2 <= self.state.members().len()) {
            Some(other) => must_wait(format!(
                "{} is down, is in maintenance, or has not caught up with the leader",
                ProcessRef::Meta(other.id)
            )),
            None => Ok(()),
        }
    }

    /// Completes a caller's `request` to reserve a restart.
    ///
    /// # Errors
    /// `would-stop` while the restart is unsafe, or the request has no token.
    pub fn restart_command(&self, mut request: ReserveRestart) -> Result<Command, Refusal> {
        if request.token == 0 {
            return Err(invalid("a restart reservation requires a random `token`"));
        }
        if !self.state.has_granted(&request) {
            self.check_restart_of(&request)?;
        }
        request
            .unresponsive
            .extend(self.leader.unresponsive(self.state, self.now));
        Ok(request.into())
    }

    /// Builds the command with which an operator finishes an upgrade.
    ///
    /// # Errors
    /// Some process lacks the next feature level, or this leader is too new to know.
    pub fn finish_upgrade(&self) -> Result<RaiseFeatureLevel, Refusal> {
        let level = self.next_level().unwrap_or(self.state.feature_level());
        if level.max(self.leader.config.program.level) > self.state.feature_level() {
            if !self.knows_programs() {
                return Err(Refusal::new(
                    Code::Busy,
                    "the leader has not received reports from all processes yet: try again",
                ));
            }
            self.check_ready()?;
        }
        Ok(RaiseFeatureLevel { level })
    }
}
