//! Health checks of storage nodes: nodes that are down, or have no device.

use std::collections::BTreeSet;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::leader::ClusterView;

pub(super) fn check(cluster: &ClusterView<'_>, report: &mut impl FnMut(Problem)) {
    for (id, node) in cluster
        .state
        .nodes()
        .iter()
        // A node whose credential was revoked is not expected to return.
        .filter(|(_, node)| cluster.state.principals.contains_key(&node.principal))
        .filter(|(id, node)| node.maintenance_until_ms.is_none() && !cluster.leader.is_alive(**id, cluster.now))
    {
        let last_seen_ms = cluster.leader.last_seen_ms_ago(*id, cluster.now);
        let since = last_seen_ms.map_or("since the current leader was elected".to_string(), |ms| {
            format!("for {} s", ms / 1000)
        });
        report(
            Problem::new(
                ProblemCode::NodeDown,
                format!(
                    "node `{}` is down (no heartbeat {since}). Check its host, then start or remove the node",
                    node.name
                ),
            )
            .about(&node.name),
        );
    }
    let in_use = cluster.state.devices().values().filter(|device| device.is_in_use());
    let equipped = BTreeSet::from_iter(in_use.map(|device| device.node));
    for (id, node) in cluster.state.nodes() {
        let is_expected = node.maintenance_until_ms.is_some() || node.draining.is_some();
        if !equipped.contains(id) && !is_expected && cluster.leader.is_alive(*id, cluster.now) {
            let name = &node.name;
            let cure = format!("add a blank disk, or stop the node and run `cairn node remove {name}`");
            report(
                Problem::new(
                    ProblemCode::NodeWithoutDevice,
                    format!("storage node `{name}` has no device: {cure}"),
                )
                .about(name),
            );
        }
    }
}
