//! Tracks which guests have recently used the device.

use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use crate::store::limits::GUEST_ACTIVE;

/// Origin of a request, as far as it matters for sharing the device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Origin {
    /// A repair, a reader of a snapshot, or the device's own work.
    #[default]
    Other,
    /// A guest with much I/O outstanding.
    Guest,
    /// A guest with little I/O outstanding, whose rate therefore depends on the latency of each request.
    QuietGuest,
}

/// The volumes of the latest requests of guests, each with the time until which it counts as active.
#[derive(Debug, Default)]
pub(super) struct ActiveGuests {
    quiet: Option<(VolumeId, Time)>,
    latest: Option<(VolumeId, Time)>,
    /// The end of the activity of the latest volume other than `latest`.
    previous_until: Time,
}

impl ActiveGuests {
    pub(super) fn record(&mut self, now: Time, volume: VolumeId, is_quiet: bool) {
        let activity = (volume, now + GUEST_ACTIVE);
        if is_quiet {
            self.quiet = Some(activity);
        } else {
            // Every guest looks quiet in its first few requests, and must not then be slowed for its own sake.
            self.quiet.take_if(|(quiet, _)| *quiet == volume);
        }
        if let Some((_, until)) = self.latest.replace(activity).filter(|(latest, _)| *latest != volume) {
            self.previous_until = until;
        }
    }

    pub(super) fn has_quiet(&self, now: Time) -> bool {
        self.quiet.is_some_and(|(_, until)| now < until)
    }

    pub(super) fn has_other_than(&self, now: Time, volume: VolumeId) -> bool {
        match self.latest {
            Some((latest, until)) if latest != volume => now < until,
            _ => now < self.previous_until,
        }
    }
}
