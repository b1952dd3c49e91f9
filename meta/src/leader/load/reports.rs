//! Receives the performance samples of clients and storage nodes.

use std::time::Duration;

use cairn_api::internal::*;
use cairn_proto::ids::{DeviceId, VolumeId};

use crate::convert::device_id;
use crate::leader::{Context, Leader};
use crate::state::Refusal;
use crate::state::access::Access;

impl Leader {
    /// Records a client's samples of the volumes that it holds.
    pub fn handle_volume_load(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: ReportVolumeLoadRequest,
    ) -> Result<ReportLoadResponse, Refusal> {
        let response = self.expire_samples(cx)?;
        for sample in request.volumes {
            if self.view(cx).holds(access, VolumeId(sample.volume_id)) {
                self.term.load.record_volume(cx.now, sample);
            }
        }
        Ok(response)
    }

    /// Records a node's samples of its own devices.
    pub fn handle_device_load(
        &mut self,
        cx: &Context<'_>,
        access: &Access,
        request: ReportDeviceLoadRequest,
    ) -> Result<ReportLoadResponse, Refusal> {
        let response = self.expire_samples(cx)?;
        let slow_after = Duration::from_millis(cx.state.settings().slow_after_ms);
        for sample in request.devices {
            let id = device_id(sample.device.as_ref())?;
            let own = cx
                .state
                .devices()
                .get(&id)
                .filter(|it| it.principal == access.name && it.is_in_use());
            if let Some(medium) = own.and_then(|device| device.medium()) {
                self.term.load.record_device(cx.now, id, medium, sample, slow_after);
            }
        }
        Ok(response)
    }

    /// Removes expired performance samples before a new load report is stored. Returns the response to that report,
    /// which tells the sender how often to report.
    fn expire_samples(&mut self, cx: &Context<'_>) -> Result<ReportLoadResponse, Refusal> {
        cx.check_leader()?;
        let state = cx.state;
        let load = &mut self.term.load;
        let attached = state.watchlist().clients.values().map(|held| held.volumes.len());
        let medium = |id: &DeviceId| state.devices().get(id).filter(|it| it.is_in_use())?.medium();
        load.sweep(cx.now, || attached.sum::<usize>() + state.devices().len(), medium);
        Ok(ReportLoadResponse {
            interval_ms: load.interval().as_millis() as u32,
        })
    }
}
