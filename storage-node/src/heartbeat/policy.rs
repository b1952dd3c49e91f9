//! Fetches the tenant policy (volumes over quota, public snapshots) from the metadata service and passes it to the
//! devices (rules N1 and N2).

use std::sync::Arc;

use cairn_api::{ClientError, internal};
use cairn_proto::ids::{Layer, VolumeId};

use super::Reporter;
use crate::host::Policy;
use crate::process::device::{Device, Phase};

impl Reporter {
    /// Fetches the tenant policy if it has changed, and passes it to all devices. `digest` identifies the leader's
    /// policy for this node, and is `None` if the leader has none yet.
    pub(super) async fn follow_policy(
        &mut self,
        node_id: u64,
        digest: Option<u64>,
        devices: &[Device],
    ) -> Result<(), ClientError> {
        if digest.is_some_and(|digest| digest != self.policy.0) {
            let request = internal::GetPolicyRequest {
                node_id,
                run_id: self.run.to_vec(),
            };
            let response = self.meta.get_policy(request).await?;
            let public = response
                .public
                .iter()
                .map(|it| (VolumeId(it.volume_id), Layer(it.layer)));
            let policy = Policy {
                full: Arc::new(response.full_volume_ids.into_iter().map(VolumeId).collect()),
                public: Arc::new(public.collect()),
            };
            self.policy = (response.digest, policy);
        }
        // Send it every time, because a thread may have been stuck or restarted.
        for device in devices {
            if let Phase::Running(thread) = &device.phase {
                thread.set_policy(self.policy.1.clone());
            }
        }
        Ok(())
    }
}
