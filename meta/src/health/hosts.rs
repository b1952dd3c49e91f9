//! Health check of the cluster key: it must be replaced once a host or credential that has it was removed.

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};

/// Returns a problem for each former owner of the cluster key whose copy is still valid. Tenants do not get it.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    let state = cluster.state;
    if !access.tenants.is_empty() || access.check(Rpc::ListHosts).is_err() {
        return Vec::new();
    }
    let problems = state.root_exposures().map(|owner| {
        let advice = match &state.root().change {
            _ if state.is_exposure_ending(owner) => {
                "Install the new credential files on the metadata hosts, and run `cairn access rotate-root --finish`"
            }
            Some(change) if change.number() == 2 => {
                "It may have the new key too: run `cairn access rotate-root --finish`, and then rotate again"
            }
            _ => "Run `cairn access rotate-root --out DIR` on a metadata host",
        };
        let message = format!("`{owner}` was removed, but its copy of the cluster key still has full access. {advice}");
        Problem::new(ProblemCode::RootExposed, message).about(owner)
    });
    problems.collect()
}
