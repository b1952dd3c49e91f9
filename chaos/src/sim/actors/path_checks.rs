//! A node's periodic checks of its network paths: production's [`PathChecks`], with the simulated network in place of
//! sockets.

use cairn_api::internal::{PathFault, PathTarget, ReportPathsRequest, ReportPathsResponse};
use cairn_client::paths::PathChecks;
use cairn_proto::ids::NodeId;
use cairn_proto::time::Time;

use super::{Ctx, node_at};
use crate::sim::process::Process;

/// The checks of one node, and the time of their next round.
pub(super) struct PathChecker {
    checks: PathChecks,
    round_at: Time,
}

impl PathChecker {
    pub(super) fn new() -> PathChecker {
        PathChecker {
            checks: PathChecks::new(0),
            round_at: Time::ZERO,
        }
    }

    /// Runs a round of checks if one is due, and returns its report.
    pub(super) fn poll(&mut self, ctx: &Ctx<'_>, node: NodeId) -> Option<ReportPathsRequest> {
        if ctx.now < self.round_at {
            return None;
        }
        self.round_at = ctx.now + self.checks.interval();
        for target in self.checks.targets() {
            let is_open = process_of(&target).is_some_and(|to| ctx.net.is_open(ctx.me, to));
            let result = is_open.then_some(()).ok_or(PathFault::NoConnection);
            self.checks.record(ctx.now, &target, result);
        }
        let origin = ReportPathsRequest {
            node_id: node.0,
            ..ReportPathsRequest::default()
        };
        Some(self.checks.report(ctx.now, origin))
    }

    pub(super) fn handle_response(&mut self, response: ReportPathsResponse) {
        self.checks.handle_response(response);
    }
}

fn process_of(target: &PathTarget) -> Option<Process> {
    match target.member_id.checked_sub(1) {
        Some(index) => u8::try_from(index).ok().map(Process::Meta),
        None => node_at(target.addresses.first()?),
    }
}
