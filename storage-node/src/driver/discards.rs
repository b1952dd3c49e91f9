//! Logs when a device stops or resumes discarding its free space.

use rustix::io::Errno;

use super::serve::DeviceLoop;
use crate::store::DiscardState;
use crate::store::limits::DISCARD_SUSPENSION;

impl DeviceLoop {
    /// Logs the store's discard `state` if it has changed since the last call.
    pub(super) fn log_discard_state(&mut self, state: DiscardState) {
        let previous = std::mem::replace(&mut self.discard_state, state);
        let device = self.device;
        match state {
            _ if state == previous => {}
            DiscardState::Active if previous != DiscardState::Off => {
                tracing::info!(%device, "trying discards of free space again");
            }
            DiscardState::Active | DiscardState::Off => {}
            DiscardState::Refused(error) if error.errno == Errno::OPNOTSUPP.raw_os_error() => {
                tracing::info!(%device, "the disk does not support discards, so its free space is not discarded");
            }
            DiscardState::Refused(error) => tracing::warn!(
                %device,
                "a discard failed ({error}), so free space is not discarded until the device is opened again; no \
                 data is affected"
            ),
            DiscardState::Suspended(elapsed) => tracing::warn!(
                %device,
                "the disk is slow at discards (the last one took {} ms), so it gets none for {} hours",
                elapsed.as_millis(),
                DISCARD_SUSPENSION.as_secs() / 3600
            ),
        }
    }
}
