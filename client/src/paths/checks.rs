//! The state of a process's periodic path checks. Performs no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::internal::{PathFailure, PathFault, PathTarget, ReportPathsRequest, ReportPathsResponse};
use cairn_api::limits::PATH_FAILURES_MAX;
use cairn_proto::time::Time;

use super::history::PathHistory;
use super::limits::CHECK_INTERVAL;

/// The results of a process's path checks. In each round the owner checks the [`targets`](Self::targets), records each
/// result, sends the [`report`](Self::report), passes on the response, and pauses for the
/// [`interval`](Self::interval).
#[derive(Debug)]
pub struct PathChecks {
    round: u32,
    interval: Duration,
    targets: Vec<PathTarget>,
    /// The paths that have failed recently, by the name of the target.
    histories: BTreeMap<String, (PathTarget, PathHistory)>,
}

impl PathChecks {
    /// Creates the state without targets. A random `first_round` keeps processes from all checking the same targets.
    pub fn new(first_round: u32) -> PathChecks {
        PathChecks {
            round: first_round,
            interval: CHECK_INTERVAL,
            targets: Vec::new(),
            histories: BTreeMap::new(),
        }
    }

    /// Returns the paths to check in this round.
    pub fn targets(&self) -> Vec<PathTarget> {
        self.targets.clone()
    }

    /// Returns the pause before the next round.
    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Records the result of one check. Returns whether the path was down before.
    pub fn record(&mut self, now: Time, target: &PathTarget, result: Result<(), PathFault>) -> bool {
        let (known, history) = self.histories.entry(target.name.clone()).or_default();
        known.clone_from(target);
        let was_down = history.is_down();
        match result {
            Ok(()) => history.record_success(now),
            Err(fault) => history.record_failure(now, fault),
        }
        was_down
    }

    /// Ends the round, and returns its report. `origin` is a request that only identifies this process.
    pub fn report(&mut self, now: Time, origin: ReportPathsRequest) -> ReportPathsRequest {
        self.histories.retain(|_, (_, history)| !history.is_stable(now));
        self.round = self.round.wrapping_add(1);
        let failures = self.histories.values().filter_map(|(target, history)| {
            Some(PathFailure {
                member_id: target.member_id,
                device: target.device.clone(),
                ..history.failure(now, target.addresses.first()?)?
            })
        });
        ReportPathsRequest {
            failures: failures.take(PATH_FAILURES_MAX).collect(),
            check_round: Some(self.round),
            ..origin
        }
    }

    /// Takes the next targets from the leader's response.
    pub fn handle_response(&mut self, response: ReportPathsResponse) {
        self.interval = Duration::from_millis(response.interval_ms.into()).max(CHECK_INTERVAL);
        self.targets = response.targets;
        // The leader names each failing target again, unless that is down or has moved. Then the path is not at fault.
        let is_named = |name: &String| self.targets.iter().any(|target| target.name == *name);
        self.histories
            .retain(|name, (_, history)| !history.is_down() || is_named(name));
    }
}
