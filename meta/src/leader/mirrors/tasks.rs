//! Decides which rounds and probes are due, and assigns them to the slots that each mover has for each peer.

use cairn_api::admin;
use cairn_api::internal::MirrorTask;
use cairn_api::limits::{PROBES_PER_PEER_MAX, ROUNDS_PER_PEER_MAX};
use cairn_proto::time::Time;

use super::{Attempts, MirrorMonitor, MirrorStatus, Task, ms};
use crate::leader::backups::movers::MoverId;
use crate::leader::{Context, Leader};
use crate::limits::{MIRROR_SLICE_MS, MOVER_ATTENTIVE_MS};
use crate::state::State;
use crate::state::mirrors::{Mirror, MirrorRole};

/// The slots of one mover for one peer, at the time of an assignment.
struct Lane<'a> {
    state: &'a State,
    mover: &'a MoverId,
    peer: &'a str,
    /// Whether another responsive mover has the peer.
    has_alternative: bool,
    now: Time,
    now_ms: u64,
}

impl Lane<'_> {
    fn has(&self, task: &Task, is_round: bool) -> bool {
        task.mover == *self.mover && task.spec.peer == self.peer && task.spec.round == is_round
    }

    fn needs_round(&self, mirror: &Mirror, status: &MirrorStatus) -> bool {
        let is_requested = mirror.sync.is_some() || mirror.ticket.is_some();
        let is_behind = mirror.incoming.is_some()
            || status.rounds.failures > 0
            || mirror.lag_ms(self.now_ms) >= mirror.settings.every_ms;
        // After an offer there is nothing to copy until the peer has been promoted.
        let has_source = mirror.offer.is_none()
            || status
                .peer_role
                .is_some_and(|(role, _)| role == admin::MirrorRole::Primary);
        mirror.role == MirrorRole::Follower
            && (is_requested || (is_behind && has_source))
            && status.paused_until <= self.now
            && self.state.due_ticket_expiry(&mirror.name, self.now_ms).is_none()
    }
}

impl MirrorMonitor {
    /// Returns whether the next of `attempts` may start in `lane`. After a failure, other movers get a head start.
    fn may_start(&self, lane: &Lane<'_>, attempts: &Attempts) -> bool {
        let defers = lane.has_alternative && attempts.failure.as_ref().is_some_and(|(_, mover)| mover == lane.mover);
        !self.tasks.contains_key(&attempts.task)
            && attempts.next_at + ms(if defers { MOVER_ATTENTIVE_MS } else { 0 }) <= lane.now
    }

    fn start(&mut self, lane: &Lane<'_>, name: &str, round: Option<&Mirror>) -> u64 {
        // The time keeps the ids apart from those of earlier leaders, whose results may still arrive.
        self.last_task = (self.last_task + 1).max(lane.now_ms << 16);
        let task = Task {
            mover: lane.mover.clone(),
            spec: MirrorTask {
                id: self.last_task,
                peer: lane.peer.to_string(),
                mirror: name.to_string(),
                round: round.is_some(),
                bytes_per_second: round.map_or(0, |it| it.settings.bytes_per_second),
            },
            since: lane.now,
            progress: Default::default(),
            is_switchover: round.is_some_and(|it| it.ticket.is_some()),
            is_requested: round.is_some_and(|it| it.sync.is_some()),
        };
        self.tasks.insert(self.last_task, task);
        self.last_task
    }

    fn assign_probes(&mut self, lane: &Lane<'_>) {
        let mut free = PROBES_PER_PEER_MAX - self.tasks.values().filter(|it| lane.has(it, false)).count();
        let mut probes = std::mem::take(&mut self.probes);
        for probe in probes
            .values_mut()
            .filter(|it| it.peer == lane.peer && it.result.is_none())
        {
            if free > 0 && !self.tasks.contains_key(&probe.task) {
                probe.task = self.start(lane, &probe.mirror, None);
                free -= 1;
            }
        }
        self.probes = probes;
        let all = lane.state.mirrors().values().zip(self.statuses.values());
        let due = all.filter(|(mirror, status)| mirror.peer == lane.peer && self.may_start(lane, &status.probes));
        let mut due = Vec::from_iter(due.map(|(mirror, status)| (status.probes.next_at, &mirror.name)));
        due.sort_unstable();
        // One slot stays free for operators, because the probes of an unreachable peer take long.
        for (_, name) in due.into_iter().take(free.saturating_sub(1)) {
            self.status_mut(name).probes.task = self.start(lane, name, None);
        }
    }

    /// Starts switchovers first, and then the rounds of the mirrors that have waited longest.
    fn assign_rounds(&mut self, lane: &Lane<'_>) {
        let all = lane.state.mirrors().values().zip(self.statuses.values());
        let due = all.filter(|(mirror, status)| {
            mirror.peer == lane.peer && self.may_start(lane, &status.rounds) && lane.needs_round(mirror, status)
        });
        let mut due = Vec::from_iter(due.map(|(mirror, status)| (status.rounds.next_at, mirror)));
        due.sort_by_key(|(next_at, mirror)| (mirror.ticket.is_none(), *next_at));
        for (_, mirror) in due {
            let is_full = self.tasks.values().filter(|it| lane.has(it, true)).count() >= ROUNDS_PER_PEER_MAX;
            if is_full && !self.preempt_round(lane, mirror.ticket.is_some()) {
                return;
            }
            self.status_mut(&mirror.name).rounds.task = self.start(lane, &mirror.name, Some(mirror));
        }
    }

    /// Cancels the oldest round in `lane` if its time is up, or if a switchover needs the slot. The round later resumes
    /// at its cursor.
    fn preempt_round(&mut self, lane: &Lane<'_>, is_urgent: bool) -> bool {
        let oldest = self.tasks.values().find(|it| lane.has(it, true) && !it.is_switchover);
        let Some(task) = oldest.filter(|it| is_urgent || it.since + ms(MIRROR_SLICE_MS) <= lane.now) else {
            return false;
        };
        let spec = task.spec.clone();
        self.tasks.remove(&spec.id);
        self.status_mut(&spec.mirror).rounds.next_at = lane.now;
        true
    }

    pub(super) fn status_mut(&mut self, name: &str) -> &mut MirrorStatus {
        self.statuses
            .get_mut(name)
            .expect("`refresh` gives each mirror a status")
    }
}

impl Leader {
    /// Assigns the due rounds and probes to the free slots of `mover`, and returns all its tasks.
    pub(in crate::leader) fn assign_mirror_tasks(&mut self, cx: &Context<'_>, mover: &MoverId) -> Vec<MirrorTask> {
        let now_ms = self.view(cx).clocks().stamp_ms();
        self.refresh_mirrors(cx);
        let movers = &self.term.backups.movers;
        let monitor = &mut self.term.mirrors;
        for peer in movers.get(mover).into_iter().flat_map(|it| &it.peers) {
            let lane = Lane {
                state: cx.state,
                mover,
                peer,
                has_alternative: movers.has_alternative(mover, peer, cx.now),
                now: cx.now,
                now_ms,
            };
            monitor.assign_probes(&lane);
            monitor.assign_rounds(&lane);
        }
        let own = monitor.tasks.values().filter(|it| it.mover == *mover);
        own.map(|it| it.spec.clone()).collect()
    }
}
