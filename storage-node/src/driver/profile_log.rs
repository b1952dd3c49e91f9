//! Logs a device's performance profile when it is implausible or has changed.

use cairn_proto::ids::DeviceId;
use cairn_proto::time::Time;

use super::limits::PROFILE_LOG_INTERVAL;
use crate::store::DeviceProfile;

#[derive(Debug, Default)]
pub(super) struct ProfileLog {
    /// Each figure as it was last logged, or else as it was first measured.
    known: DeviceProfile,
    /// Earliest time of the next line.
    next_at: Time,
}

#[derive(PartialEq, Eq, Debug)]
enum Finding {
    Implausible,
    /// Holds the earlier profile.
    Changed(DeviceProfile),
}

impl ProfileLog {
    pub(super) fn observe(&mut self, now: Time, device: DeviceId, profile: &DeviceProfile) {
        match self.examine(now, profile) {
            Some(Finding::Implausible) => tracing::warn!(
                %device,
                "the measured performance of the device is implausible, so its I/O is scheduled by safe bounds \
                 ({profile}); check the disk"
            ),
            Some(Finding::Changed(before)) => tracing::info!(
                %device,
                "the performance of the device has changed, and its I/O scheduling follows: {profile}; before: {before}"
            ),
            None => {}
        }
    }

    fn examine(&mut self, now: Time, profile: &DeviceProfile) -> Option<Finding> {
        self.known = self.known.or(profile);
        self.known.is_clamped &= profile.is_clamped;
        let finding = match now >= self.next_at {
            true if profile.is_clamped && !self.known.is_clamped => Finding::Implausible,
            true if profile.differs_from(&self.known) => Finding::Changed(self.known),
            _ => return None,
        };
        self.known = *profile;
        self.next_at = now + PROFILE_LOG_INTERVAL;
        Some(finding)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn with_flush(millis: u64) -> DeviceProfile {
        DeviceProfile {
            flush: Some(Duration::from_millis(millis)),
            ..DeviceProfile::default()
        }
    }

    #[test]
    fn large_or_implausible_profile_changes_are_logged_with_rate_limit() {
        let mut log = ProfileLog::default();
        assert_eq!(log.examine(Time::ZERO, &with_flush(1)), None);
        assert_eq!(log.examine(Time::ZERO, &with_flush(3)), None);
        let changed = Some(Finding::Changed(with_flush(1)));
        assert_eq!(log.examine(Time::ZERO, &with_flush(4)), changed);
        let clamped = DeviceProfile {
            is_clamped: true,
            ..with_flush(250)
        };
        assert_eq!(log.examine(Time::ZERO, &clamped), None);
        let later = Time::ZERO + PROFILE_LOG_INTERVAL;
        assert_eq!(log.examine(later, &clamped), Some(Finding::Implausible));
        assert_eq!(log.examine(later + PROFILE_LOG_INTERVAL, &clamped), None);
    }
}
