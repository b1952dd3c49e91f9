//! The leader's work for mirrors. Nothing here is durable, and no safety rule depends on it: a new leader starts new
//! rounds, which fence the old ones and resume at their cursors.
//!
//! This file follows the replicated mirrors, and runs the periodic duties. `tasks` assigns rounds and probes to movers,
//! `reports` records their results, and `requests` drives the requests that have to wait.

mod reports;
mod requests;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::{JobFailure, JobProgress};
use cairn_api::internal::{MirrorTask, PeerMirror};
use cairn_api::{Code, admin};
use cairn_proto::time::Time;

pub use self::requests::MirrorPlan;
use crate::leader::backups::movers::{MoverId, Movers};
use crate::leader::{Context, Leader};
use crate::limits::{JOB_REQUEST_TTL_MS, MIRROR_SPACE_CHECKS_MAX, NEARLY_FULL_PERCENT, RETENTION_COMMANDS_MAX};
use crate::state::collections::map::Map;
use crate::state::command::{AdoptInterval, Command};
use crate::state::history::{OmittedVolumes, RequestId};
use crate::state::mirrors::{Mirror, MirrorRole};
use crate::state::{Refusal, State};

/// The leader's soft state of all mirrors.
#[derive(Debug, Default)]
pub(crate) struct MirrorMonitor {
    /// The mirrors as of the last [`refresh`](Self::refresh). `statuses` has the same keys.
    seen: Map<String, Mirror>,
    statuses: BTreeMap<String, MirrorStatus>,
    /// The assigned tasks, by id. Removing one cancels it, and makes its result count for nothing.
    tasks: BTreeMap<u64, Task>,
    last_task: u64,
    probes: BTreeMap<RequestId, RequestedProbe>,
    /// Name of the mirror at which the next check for free space starts.
    space_cursor: String,
}

#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) mover: MoverId,
    spec: MirrorTask,
    since: Time,
    pub(crate) progress: JobProgress,
    /// Whether the task is a round that began with an open ticket.
    pub(crate) is_switchover: bool,
    /// Whether the task is a round that an operator has requested.
    pub(crate) is_requested: bool,
}

/// The attempts at one kind of task for one mirror.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    /// Id of the last task, which is running if `MirrorMonitor::tasks` has it.
    task: u64,
    /// Earliest time of the next task.
    next_at: Time,
    /// Number of consecutive failures.
    pub(crate) failures: u32,
    /// The last of those failures, and its mover.
    pub(crate) failure: Option<(JobFailure, MoverId)>,
}

/// The leader's knowledge of one mirror.
#[derive(Debug, Default)]
pub(crate) struct MirrorStatus {
    pub(crate) rounds: Attempts,
    pub(crate) probes: Attempts,
    /// The peer's role since this side's last change, and the time at which it was seen.
    pub(crate) peer_role: Option<(admin::MirrorRole, Time)>,
    /// The interval that a primary peer has reported, until the next periodic run.
    peer_every_ms: Option<u64>,
    pub(crate) last_round_bytes: Option<u64>,
    /// The reason why a ticket was closed, and the time. The rounds that follow must not hide it from the operator.
    pub(crate) switchover_failure: Option<(JobFailure, Time)>,
    /// Time of the last change of the epoch, or of this leader's start.
    pub(crate) changed_at: Time,
    /// Time until which no round starts, because an operator's request is waiting for the volumes to come to rest.
    paused_until: Time,
    /// The point that a peer is waiting for, the members that it leaves out, and the time of the peer's last poll.
    pending_point: Option<(u64, OmittedVolumes, Time)>,
    /// Time at which the peer's allowance of points and offers is complete again.
    allowance_full_at: Time,
    /// A gauge exists only while its handle is kept.
    gauges: Option<[metrics::Gauge; 3]>,
}

/// A probe for which a caller is waiting.
#[derive(Debug)]
struct RequestedProbe {
    peer: String,
    mirror: String,
    task: u64,
    polled_at: Time,
    result: Option<Result<PeerMirror, Refusal>>,
}

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

impl Attempts {
    /// Forgets the failures, and allows the next task at once.
    fn reset(&mut self) {
        *self = Attempts {
            task: self.task,
            ..Attempts::default()
        };
    }
}

impl MirrorStatus {
    /// Cancels the tasks, and forgets the results, that the change from `old` to `new` has made obsolete.
    fn apply_change(&mut self, old: &Mirror, new: &Mirror, tasks: &mut BTreeMap<u64, Task>, now: Time) {
        let has_new_ticket = new.ticket.is_some() && new.ticket.map(|it| it.id) != old.ticket.map(|it| it.id);
        let is_requested = has_new_ticket || (new.sync.is_some() && new.sync != old.sync);
        let is_other = (old.epoch, &old.peer) != (new.epoch, &new.peer);
        if is_other {
            // A probe that began before a switchover may still find the peer as the primary.
            tasks.remove(&self.probes.task);
            self.peer_role = None;
            self.changed_at = now;
            self.paused_until = now;
        }
        if is_other || is_requested || old.settings != new.settings {
            self.rounds.reset();
            self.probes.reset();
            self.switchover_failure = None;
        }
        // The round of a switchover has changed the role itself, and is about to report its result.
        let has_other_role = old.role != new.role && old.ticket.is_none();
        if has_new_ticket
            || has_other_role
            || old.peer != new.peer
            || old.settings.bytes_per_second != new.settings.bytes_per_second
        {
            tasks.remove(&self.rounds.task);
        }
    }

    fn publish_gauges(&mut self, mirror: &Mirror, now_ms: u64) {
        let names = [
            "cairn_mirror_lag_seconds",
            "cairn_mirror_interval_seconds",
            "cairn_mirror_primary",
        ];
        let [lag, interval, primary] = self
            .gauges
            .get_or_insert_with(|| names.map(|name| metrics::gauge!(name, "mirror" => mirror.name.clone())));
        lag.set((mirror.lag_ms(now_ms) / 1000) as f64);
        interval.set((mirror.settings.every_ms / 1000) as f64);
        primary.set(u8::from(mirror.role == MirrorRole::Primary));
    }
}

impl MirrorMonitor {
    /// Returns the soft state of `mirror`, unless it predates the mirror's last change of the role.
    pub(crate) fn status(&self, mirror: &Mirror) -> Option<&MirrorStatus> {
        self.seen
            .get(&mirror.name)
            .filter(|it| (it.id, it.epoch) == (mirror.id, mirror.epoch))?;
        self.statuses.get(&mirror.name)
    }

    /// Returns the running round of `mirror`.
    pub(crate) fn round(&self, mirror: &Mirror) -> Option<&Task> {
        self.tasks
            .get(&self.statuses.get(&mirror.name)?.rounds.task)
            .filter(|_| mirror.role == MirrorRole::Follower)
    }

    /// Takes note of the changes of mirrors, and drops the tasks of silent movers and of abandoned requests.
    fn refresh(&mut self, state: &State, movers: &Movers, now: Time) {
        let seen = std::mem::replace(&mut self.seen, state.mirrors().clone());
        for (name, old, new) in state.mirrors().changes_since(&seen) {
            match (old.zip(new), self.statuses.remove(name)) {
                (Some((old, new)), Some(mut status)) if (old.id, old.created_ms) == (new.id, new.created_ms) => {
                    status.apply_change(old, new, &mut self.tasks, now);
                    self.statuses.insert(name.clone(), status);
                }
                (_, former) => {
                    for task in former.iter().flat_map(|it| [it.rounds.task, it.probes.task]) {
                        self.tasks.remove(&task);
                    }
                    self.statuses.extend(new.map(|_| {
                        (
                            name.clone(),
                            MirrorStatus {
                                changed_at: now,
                                ..Default::default()
                            },
                        )
                    }));
                }
            }
        }
        self.probes.retain(|_, probe| {
            let is_wanted = now < probe.polled_at + ms(JOB_REQUEST_TTL_MS);
            if !is_wanted {
                self.tasks.remove(&probe.task);
            }
            is_wanted
        });
        self.tasks.retain(|_, task| {
            movers
                .get(&task.mover)
                .is_some_and(|it| it.peers.contains(&task.spec.peer))
        });
    }
}

impl Leader {
    fn refresh_mirrors(&mut self, cx: &Context<'_>) {
        let movers = &mut self.term.backups.movers;
        movers.expire(cx.state, cx.now);
        self.term.mirrors.refresh(cx.state, movers, cx.now);
    }

    /// Publishes the gauges of mirrors, and returns the commands that are due. Visits each mirror, but the members of
    /// only a few.
    pub(super) fn plan_mirrors(&mut self, cx: &Context<'_>) -> Vec<Command> {
        let now_ms = self.view(cx).clocks().stamp_ms();
        self.refresh_mirrors(cx);
        let monitor = &mut self.term.mirrors;
        let mut commands = Vec::new();
        for (mirror, status) in cx.state.mirrors().values().zip(monitor.statuses.values_mut()) {
            status.publish_gauges(mirror, now_ms);
            if let Some(close) = cx.state.due_ticket_expiry(&mirror.name, now_ms) {
                monitor.tasks.remove(&status.rounds.task);
                let timeout = JobFailure::new(Code::PeerUnreachable, "the peer has made no offer in time: try again");
                status.switchover_failure = Some((status.rounds.failure.clone().map_or(timeout, |it| it.0), cx.now));
                commands.push(close.into());
            }
            if let Some(every_ms) = status.peer_every_ms.take().filter(|it| mirror.adopts_interval(*it)) {
                commands.push(
                    AdoptInterval {
                        mirror: mirror.to_ref(),
                        every_ms,
                    }
                    .into(),
                );
            }
        }
        let mut rest = cx
            .state
            .mirrors()
            .range(std::mem::take(&mut monitor.space_cursor)..)
            .fuse();
        let checked = Vec::from_iter(rest.by_ref().take(MIRROR_SPACE_CHECKS_MAX));
        monitor.space_cursor = rest.next().map(|(name, _)| name.clone()).unwrap_or_default();
        for (_, mirror) in checked {
            let due = cx
                .state
                .due_bookmarks(mirror)
                .filter(|_| self.view(cx).check_mirror_is_current(mirror).is_ok());
            // The next round discards what a follower has copied, if guests need the space (rule RM4).
            let may_discard = mirror.incoming.is_some() && cx.state.is_mirror_filled_to(mirror, NEARLY_FULL_PERCENT);
            for id in mirror.members.values().filter(|_| due.is_some() || may_discard) {
                self.term.releases.expect(cx.state, *id, cx.now);
            }
            commands.extend(due.map(Command::from));
        }
        commands.truncate(RETENTION_COMMANDS_MAX);
        commands
    }
}
