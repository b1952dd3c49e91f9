//! The policy that a device follows: quotas and public snapshots (rules N1 and N2), and compression.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_proto::ids::{Layer, VolumeId};

use super::DeviceHost;
use crate::store::CompressionPolicy;

/// The latest policy that the metadata service has sent for this node's volumes. It is empty after a restart.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Volumes whose tenant has reached its quota of used bytes.
    pub full: Arc<BTreeSet<VolumeId>>,
    /// Snapshots that other tenants may currently read, each as a volume id and a snapshot id.
    pub public: Arc<BTreeSet<(VolumeId, Layer)>>,
    /// The volumes to compress. While it is `None`, no raw block is compressed.
    pub compression: Option<Arc<CompressionPolicy>>,
    /// Whether the metadata leader has not confirmed `compression` in the latest heartbeat, as after an election.
    pub is_compression_stale: bool,
}

impl DeviceHost {
    /// Replaces the policy.
    pub fn set_policy(&mut self, policy: Policy) {
        self.store.set_full_volumes(policy.full.clone());
        if !policy.is_compression_stale {
            let is_automatic = self.background.config.compression_rate > 0;
            self.store
                .set_compression(self.now, policy.compression.clone(), is_automatic);
        }
        self.policy = policy;
    }
}
