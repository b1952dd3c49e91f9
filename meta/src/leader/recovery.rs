//! The leader's soft state during a recovery of lost metadata. The recovery itself is in `state/recovery/`.

use std::time::Duration;

use cairn_proto::ids::VolumeId;

use crate::leader::{ClusterView, Leader};
use crate::limits::CLIENTS_RETURN_MS;
use crate::state::recovery::DiscoveredVolume;

impl Leader {
    /// Makes all nodes report their space usage again. Called when a metadata recovery puts volumes back into service,
    /// because earlier usage reports about those volumes were discarded.
    pub fn request_usage_reports(&mut self) {
        self.term.observations.usage = Default::default();
    }
}

/// Whether a recovery of lost cluster metadata should keep waiting for running clients to report the volumes that they
/// have attached. Waiting matters because a client that reports in time is registered again, whereas one that is too
/// late needs a new credential.
pub fn awaits_clients(cluster: &ClusterView<'_>) -> bool {
    let state = cluster.state;
    let view = &cluster.leader.term.observations;
    let is_within = |ms| cluster.now.saturating_since(view.leader_since) < Duration::from_millis(ms);
    let is_awaited = |(id, found): (&VolumeId, &DiscoveredVolume)| {
        found.holder.is_none() && view.is_held(*id, cluster.state, cluster.now)
    };
    let (any_ms, holder_ms) = CLIENTS_RETURN_MS;
    state.is_recovering() && (is_within(any_ms) || is_within(holder_ms) && state.discovered().iter().any(is_awaited))
}
