//! The health check of the receivers of notifications.

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};

/// Returns a problem for each receiver whose deliveries fail, if the caller may list the receivers.
pub(super) fn check(cluster: &ClusterView<'_>, access: &Access) -> Vec<Problem> {
    if !access.permits(Rpc::ListReceivers, "", false) {
        return Vec::new();
    }
    let failing = cluster.state.receivers().iter().filter_map(|(name, receiver)| {
        let message = format!(
            "receiver `{name}` gets no notifications: {}. Repair it and run `cairn notify test {name}`, or remove it \
             and add it again",
            receiver.failure()?
        );
        Some(Problem::new(ProblemCode::ReceiverFailing, message).about(name))
    });
    failing.collect()
}
