//! The tenant policy that a device enforces: quotas and public snapshots (rules N1 and N2).

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_proto::ids::{Layer, VolumeId};

use super::DeviceHost;

/// The latest tenant policy that the metadata service has sent for this node's volumes. It is empty after a restart.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Volumes whose tenant has reached its quota of used bytes.
    pub full: Arc<BTreeSet<VolumeId>>,
    /// Snapshots that other tenants may currently read, each as a volume id and a snapshot id.
    pub public: Arc<BTreeSet<(VolumeId, Layer)>>,
}

impl DeviceHost {
    /// Replaces the tenant policy.
    pub fn set_policy(&mut self, policy: Policy) {
        self.store.set_full_volumes(policy.full.clone());
        self.policy = policy;
    }
}
