//! Handles the devices that the metadata service has not registered. A device that is rejected as a copy is closed, but
//! the node keeps reporting it, so that the operator sees the problem for as long as the copy exists.

use std::time::Duration;

use cairn_api::{Code, internal};

use super::Reporter;
use crate::process::device::Device;

/// Deadline for the report of the rejected devices, which must not delay the heartbeat for long.
const REPORT_DEADLINE: Duration = Duration::from_secs(1);

impl Reporter {
    /// Handles the `outcome` with an error code for `device`, whose registration was `sent`.
    pub(super) fn handle_withheld(
        &mut self,
        device: &mut Device,
        sent: &internal::RegisterDevice,
        outcome: internal::DeviceOutcome,
    ) {
        match Code::from_text(&outcome.code) {
            // The device stays open, and the next round registers it again.
            Some(Code::Busy) => return tracing::info!(path = %device.path.display(), "{}", outcome.message),
            // A copy on a host with another credential is denied.
            Some(Code::Duplicate | Code::Denied) => {
                let claim = internal::RegisterDevice {
                    last_volume: None,
                    ..sent.clone()
                };
                self.rejected.insert(device.path.clone(), claim);
            }
            _ => {}
        }
        device.refuse(outcome.message);
    }

    /// Reports the rejected devices to the leader, except those that were opened again.
    pub(super) async fn report_rejected(&mut self, devices: &[Device]) {
        let is_open = |path: &std::path::Path| devices.iter().any(|it| it.is_running() && it.path == path);
        self.rejected.retain(|path, _| !is_open(path));
        if self.rejected.is_empty() {
            return;
        }
        let request = internal::HeartbeatRequest {
            rejected: Some(self.registration(self.rejected.values().cloned().collect())),
            ..internal::HeartbeatRequest::default()
        };
        if let Err(error) = self
            .meta
            .clone()
            .with_deadline(REPORT_DEADLINE)
            .heartbeat(request)
            .await
        {
            tracing::debug!(%error, "can't report the rejected devices");
        }
    }
}
