//! Health checks of services that run without one of their optional parts.

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};

/// Returns a problem for each process with a failed optional part, and a notice for each that uses a fallback. The
/// messages contain paths and addresses, so only callers that may list the nodes get them.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    if access.check(Rpc::ListNodes).is_err() {
        return Vec::new();
    }
    let mut problems = Vec::new();
    for (process, impairments) in cluster.leader.impairments().current(cluster.now) {
        for (code, has_fallback, state) in [
            (ProblemCode::ServiceImpaired, false, "runs without an optional part"),
            (ProblemCode::ServiceFallback, true, "uses a fallback"),
        ] {
            let matching = impairments.iter().filter(|it| it.has_fallback == has_fallback);
            let messages = Vec::from_iter(matching.map(|it| it.message.as_str()));
            if !messages.is_empty() {
                let problem = Problem::new(code, format!("`{process}` {state}: {}", messages.join(". Also: ")));
                problems.push(problem.about(process).with_extent(messages.len() as u64));
            }
        }
    }
    problems
}
