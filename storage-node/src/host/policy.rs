//! What a device knows of tenants (rules N1 and N2).

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_proto::ids::{Layer, VolumeId};

use super::DeviceHost;

/// What meta has last said of the volumes of this node. It is empty after a start.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Their tenants have reached their quota of used bytes.
    pub full: Arc<BTreeSet<VolumeId>>,
    /// The public snapshots.
    pub public: Arc<BTreeSet<(VolumeId, Layer)>>,
}

impl DeviceHost {
    /// Replaces the policy.
    pub fn set_policy(&mut self, policy: Policy) {
        self.store.set_full_volumes(policy.full.clone());
        self.policy = policy;
    }
}
