//! Fetches the tenant policy (volumes over quota, public snapshots) and the compression policy from the metadata
//! service, and passes them to the devices (rules N1, N2 and CA4).

use std::sync::Arc;

use cairn_api::{ClientError, internal};
use cairn_proto::ids::{Layer, VolumeId};

use super::Reporter;
use crate::host::{CompressionPolicy, Policy};
use crate::process::device::{Device, Phase};

impl Reporter {
    /// Fetches the policy if a digest in `heartbeat` shows a change, and passes it to all devices. A new leader has no
    /// digests at first, and the node then keeps what it has.
    pub(super) async fn follow_policy(
        &mut self,
        node_id: u64,
        heartbeat: &internal::HeartbeatResponse,
        devices: &[Device],
    ) -> Result<(), ClientError> {
        let has_new_compression = heartbeat
            .compression_digest
            .is_some_and(|it| Some(it) != self.compression_digest);
        if heartbeat
            .policy_digest
            .is_some_and(|digest| digest != self.policy.0 || has_new_compression)
        {
            let request = internal::GetPolicyRequest {
                node_id,
                run_id: self.run.to_vec(),
            };
            let response = self.meta.get_policy(request).await?;
            let public = response
                .public
                .iter()
                .map(|it| (VolumeId(it.volume_id), Layer(it.layer)));
            let mut compression = self.policy.1.compression.take();
            if let Some(new) = response.compression {
                self.compression_digest = Some(new.digest);
                compression = compression_policy(new);
            }
            let policy = Policy {
                full: Arc::new(response.full_volume_ids.into_iter().map(VolumeId).collect()),
                public: Arc::new(public.collect()),
                compression,
                is_compression_stale: false,
            };
            self.policy = (response.digest, policy);
        }
        self.policy.1.is_compression_stale = heartbeat.compression_digest.and(heartbeat.policy_digest).is_none();
        // Send it every time, because a thread may have been stuck or restarted.
        for device in devices {
            if let Phase::Running(thread) = &device.phase {
                thread.set_policy(self.policy.1.clone());
            }
        }
        Ok(())
    }
}

/// Returns the policy for the devices, or `None` if they must compress nothing.
fn compression_policy(policy: internal::CompressionPolicy) -> Option<Arc<CompressionPolicy>> {
    if policy.overflow {
        tracing::warn!("this node has too many volumes without compression to list them, so it compresses nothing");
        return None;
    }
    Some(Arc::new(CompressionPolicy {
        excluded: policy.excluded_volume_ids.into_iter().map(VolumeId).collect(),
        compact: policy
            .compactions
            .into_iter()
            .map(|(volume, id)| (VolumeId(volume), id))
            .collect(),
    }))
}
