//! Waits for a round or a switchover, and shows its progress. The leader does the work and the retries, so an
//! interrupted command stops nothing.

use std::time::{Duration, Instant};

use cairn_api::MetaClient;
use cairn_api::admin::*;
use cairn_ops::{Failure, FailureKind, Meter, Observer as _};

use super::calls::get;
use crate::commands::progress::TerminalProgress;
use crate::limits::{JOB_POLL_INTERVAL, JOB_QUIET_BOUND, JOB_WATCH_DEADLINE, MIRROR_STALL_BOUND, POLL_INTERVAL};
use crate::output;

/// The state for which a command waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Goal {
    /// The requested round is complete.
    NewPoint,
    /// The switchover to this cluster is complete.
    Primary,
}

/// Polls `mirror` until it has reached `goal`, unless `no_wait` is set, and returns its last state.
///
/// # Errors
/// A round has failed for a reason that needs an operator, or rounds have failed without progress for too long.
pub(super) async fn until(meta: &MetaClient, mut mirror: Mirror, goal: Goal, no_wait: bool) -> Result<Mirror, Failure> {
    let meta = meta.clone().with_deadline(JOB_WATCH_DEADLINE);
    let began = Instant::now();
    let mut display = ProgressDisplay::new();
    while !no_wait && !has_reached(&mirror, goal, display.advanced_at.elapsed())? {
        display.update(&mirror);
        // The VMs are down during a switchover, so the first polls are frequent.
        let is_early = began.elapsed() < JOB_QUIET_BOUND;
        tokio::time::sleep(if is_early { POLL_INTERVAL } else { JOB_POLL_INTERVAL }).await;
        mirror = get(&meta, &mirror.name).await?;
    }
    Ok(mirror)
}

/// Decides whether the wait is over. `stalled` is the time since the last progress.
fn has_reached(mirror: &Mirror, goal: Goal, stalled: Duration) -> Result<bool, Failure> {
    let Mirror { name, peer, .. } = mirror;
    let refused =
        |message: String| Failure::new(FailureKind::Refused, message).hint(format!("See `cairn mirror show {name}`."));
    match goal {
        Goal::Primary if mirror.role() == MirrorRole::Primary => return Ok(true),
        Goal::Primary if mirror.switchover() != Switchover::Requested => {
            let subject = format!("the switchover of mirror `{name}`");
            return Err(match &mirror.failure {
                Some(failure) => Failure::of_job(&subject, failure).hint("This cluster is still the follower."),
                None => refused(format!("{subject} was cancelled")),
            });
        }
        _ if mirror.role() != MirrorRole::Follower => {
            return Err(refused(format!(
                "this cluster is no longer the follower of mirror `{name}`"
            )));
        }
        Goal::NewPoint if !mirror.sync_pending => return Ok(true),
        _ => {}
    }
    let Some(cause) = &mirror.failure else { return Ok(false) };
    let failure = Failure::of_job(&format!("a round of mirror `{name}`"), cause);
    let patience = match goal {
        _ if mirror.round.is_some() => JOB_WATCH_DEADLINE,
        _ if !cause.known_code().is_transient_in_round() => Duration::ZERO,
        // Outlasts a ticket without an offer, so that the operator learns that the switchover has ended.
        Goal::Primary => JOB_WATCH_DEADLINE,
        Goal::NewPoint => MIRROR_STALL_BOUND,
    };
    if stalled < patience {
        return Ok(false);
    }
    Err(failure.hint(match goal {
        Goal::Primary => format!(
            "The switchover continues when the cause is removed. To cancel it, run `cairn mirror promote {name}` in \
             cluster {peer}."
        ),
        _ => format!(
            "The mirror keeps retrying. `cairn mirror set {name}` changes its options, and `cairn mirror sync {name}` \
             waits again."
        ),
    }))
}

/// The progress bar of a command, and the messages that it has printed.
struct ProgressDisplay {
    meter: Meter,
    /// The phase and the total bytes of the meter.
    stage: (String, u64),
    done_bytes: u64,
    advanced_at: Instant,
    failure: Option<JobFailure>,
    has_explained_wait: bool,
}

impl ProgressDisplay {
    fn new() -> ProgressDisplay {
        ProgressDisplay {
            meter: Box::new(()),
            stage: Default::default(),
            done_bytes: 0,
            advanced_at: Instant::now(),
            failure: None,
            has_explained_wait: false,
        }
    }

    fn update(&mut self, mirror: &Mirror) {
        let name = &mirror.name;
        let round = mirror.round.clone().unwrap_or_default();
        let stage = (round.phase, round.total_bytes);
        if self.stage != stage {
            self.meter = match &stage {
                (_, 0) => Box::new(()),
                (phase, total) => TerminalProgress.progress(&format!("{name}: {phase}"), Some(*total)),
            };
            self.stage = stage;
        }
        self.meter.set_position(round.done_bytes);
        if round.done_bytes > 0 && round.done_bytes != self.done_bytes {
            self.done_bytes = round.done_bytes;
            self.advanced_at = Instant::now();
        }
        if let Some(failure) = mirror.failure.as_ref().filter(|_| mirror.failure != self.failure) {
            output::print_stderr(format!(
                "mirror {name} will retry after this error: {}",
                failure.message
            ));
            self.failure = Some(failure.clone());
        }
        if !self.has_explained_wait && self.advanced_at.elapsed() >= JOB_QUIET_BOUND {
            self.has_explained_wait = true;
            output::print_stderr(format!(
                "still waiting for mirror {name} ({}). Ctrl-C stops watching, but does not stop the mirror",
                mirror.condition().text
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::Code;

    use super::*;

    fn failed_with(code: Code) -> Mirror {
        Mirror {
            role: MirrorRole::Follower.into(),
            sync_pending: true,
            failure: Some(JobFailure {
                code: code.as_str().to_string(),
                message: "reason".to_string(),
            }),
            ..Default::default()
        }
    }

    fn verdict(mirror: &Mirror, goal: Goal, stalled: Duration) -> Result<bool, FailureKind> {
        has_reached(mirror, goal, stalled).map_err(|failure| failure.kind)
    }

    #[test]
    fn watch_tolerates_brief_peer_outage_but_fails_at_once_on_missing_key_or_refusal_of_the_peer() {
        let mut cut = failed_with(Code::PeerUnreachable);
        assert_eq!(verdict(&cut, Goal::NewPoint, Duration::ZERO), Ok(false));
        assert_eq!(
            verdict(&cut, Goal::NewPoint, MIRROR_STALL_BOUND),
            Err(FailureKind::Unreachable)
        );
        cut.round = Some(JobProgress::default());
        assert_eq!(verdict(&cut, Goal::NewPoint, MIRROR_STALL_BOUND), Ok(false));
        for code in [Code::KeyUnavailable, Code::PeerRefused] {
            let result = verdict(&failed_with(code), Goal::NewPoint, Duration::ZERO);
            assert_eq!(result, Err(FailureKind::Refused));
        }
    }

    #[test]
    fn watch_fails_once_switchover_is_no_longer_requested_even_without_a_recorded_error() {
        let mut mirror = failed_with(Code::PeerUnreachable);
        assert_eq!(
            verdict(&mirror, Goal::Primary, Duration::ZERO),
            Err(FailureKind::Unreachable)
        );
        mirror.failure = None;
        assert_eq!(
            verdict(&mirror, Goal::Primary, Duration::ZERO),
            Err(FailureKind::Refused)
        );
        mirror.set_switchover(Switchover::Requested);
        assert_eq!(verdict(&mirror, Goal::Primary, Duration::ZERO), Ok(false));
    }

    #[test]
    fn waiting_for_a_sync_fails_if_the_mirror_was_promoted_to_primary() {
        let mut mirror = Mirror::default();
        mirror.set_role(MirrorRole::Primary);
        assert_eq!(
            verdict(&mirror, Goal::NewPoint, Duration::ZERO),
            Err(FailureKind::Refused)
        );
    }
}
