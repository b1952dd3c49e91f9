//! Records the movers' reports about their rounds and probes.

use std::collections::BTreeMap;

use cairn_api::admin::{JobFailure, JobProgress};
use cairn_api::internal::MirrorTaskResult;
use cairn_api::limits::JOB_TEXT_BYTES_MAX;
use cairn_api::{Code, admin};
use cairn_proto::time::Time;

use super::{Attempts, MirrorMonitor, MirrorStatus, Task, ms};
use crate::convert::single_line;
use crate::leader::backups::movers::MoverId;
use crate::leader::{Context, Leader};
use crate::limits::{MIRROR_PROBE_MS, MIRROR_REPROBE_MS, MIRROR_RETRY_MS, MIRROR_ROUND_PAUSE_MS};
use crate::state::mirrors::{Mirror, MirrorRole};
use crate::state::{Refusal, State};

impl Mirror {
    /// Checks that the peer's mirror with `id` is the other side of this one.
    ///
    /// # Errors
    /// `peer-invalid`.
    pub fn check_peer_id(&self, id: u64) -> Result<(), Refusal> {
        if id == self.id {
            return Ok(());
        }
        let message = format!(
            "peer `{}` has another mirror named `{}`: delete one of the two",
            self.peer, self.name
        );
        Err(Refusal::new(Code::PeerInvalid, message))
    }
}

impl Attempts {
    fn record_failure(&mut self, failure: JobFailure, task: Task) {
        self.failures = self.failures.saturating_add(1);
        self.failure = Some((failure, task.mover));
    }
}

impl MirrorStatus {
    fn record_round(&mut self, mirror: &Mirror, task: Task, result: MirrorTaskResult, now: Time) {
        match result.failure {
            None => {
                self.rounds.reset();
                self.rounds.next_at = now
                    + ms(if mirror.sync.is_some() {
                        MIRROR_RETRY_MS.0
                    } else {
                        MIRROR_ROUND_PAUSE_MS
                    });
                self.last_round_bytes = Some(result.transferred_bytes);
                if !task.is_switchover {
                    self.peer_role = Some((admin::MirrorRole::Primary, now));
                    self.probes.failures = 0;
                    self.probes.failure = None;
                }
            }
            Some(_) if mirror.role != MirrorRole::Follower => {}
            Some(failure) if task.is_switchover && mirror.ticket.is_none() => {
                self.switchover_failure = Some((failure, now))
            }
            Some(failure) => {
                if self.rounds.failures == 0 {
                    self.probes.next_at = now;
                }
                let (shortest, longest) = MIRROR_RETRY_MS;
                self.rounds.next_at = now
                    + ms(shortest
                        .saturating_mul(2u64.saturating_pow(self.rounds.failures))
                        .min(longest));
                self.rounds.record_failure(failure, task);
            }
        }
    }

    fn record_probe(&mut self, mirror: &Mirror, task: Task, result: MirrorTaskResult, now: Time) {
        let peer = result.peer.unwrap_or_default();
        let foreign = || {
            mirror
                .check_peer_id(peer.id)
                .err()
                .map(|it| JobFailure::new(it.code, it.message))
        };
        let Some(failure) = result.failure.or_else(foreign) else {
            let is_primary = peer.role() == admin::MirrorRole::Primary;
            let has_one_primary = is_primary != (mirror.role == MirrorRole::Primary);
            self.peer_role = Some((peer.role(), now));
            self.peer_every_ms = is_primary.then_some(peer.every_ms);
            self.probes.reset();
            self.probes.next_at = now
                + ms(if has_one_primary {
                    MIRROR_PROBE_MS
                } else {
                    MIRROR_REPROBE_MS
                });
            return;
        };
        // A split brain does not end when the link fails, so any other failure keeps the role.
        let code = failure.known_code();
        self.peer_role
            .take_if(|_| matches!(code, Code::MirrorNotFound | Code::PeerInvalid));
        // The peer of a new mirror has not run `follow` yet.
        match code == Code::MirrorNotFound && mirror.role == MirrorRole::Primary && mirror.replicated.is_none() {
            true => self.probes.reset(),
            false => self.probes.record_failure(failure, task),
        }
        self.probes.next_at = now + ms(MIRROR_REPROBE_MS);
    }
}

impl MirrorMonitor {
    fn record_result(&mut self, state: &State, task: Task, mut result: MirrorTaskResult, now: Time) {
        result.failure = result
            .failure
            .map(|it| JobFailure::new(it.known_code(), single_line(&it.message, JOB_TEXT_BYTES_MAX)));
        if let Some(probe) = self.probes.values_mut().find(|it| it.task == task.spec.id) {
            probe.result = Some(match result.failure {
                Some(failure) => Err(Refusal::new(failure.known_code(), failure.message)),
                None => Ok(result.peer.unwrap_or_default()),
            });
        } else if let Some(mirror) = state.mirrors().get(&task.spec.mirror) {
            match task.spec.round {
                true => self.status_mut(&mirror.name).record_round(mirror, task, result, now),
                false => self.status_mut(&mirror.name).record_probe(mirror, task, result, now),
            }
        }
    }
}

impl Leader {
    /// Records the progress and the results of the tasks of `mover`. Reports may arrive in any order.
    pub(in crate::leader) fn record_mirror_tasks(
        &mut self,
        cx: &Context<'_>,
        mover: &MoverId,
        running: BTreeMap<u64, JobProgress>,
        ended: BTreeMap<u64, MirrorTaskResult>,
    ) {
        self.refresh_mirrors(cx);
        let monitor = &mut self.term.mirrors;
        for (task, progress) in running {
            if let Some(task) = monitor.tasks.get_mut(&task).filter(|it| it.mover == *mover) {
                task.progress = progress;
            }
        }
        for (task, result) in ended {
            if monitor.tasks.get(&task).is_some_and(|it| it.mover == *mover)
                && let Some(task) = monitor.tasks.remove(&task)
            {
                monitor.record_result(cx.state, task, result, cx.now);
            }
        }
    }
}
