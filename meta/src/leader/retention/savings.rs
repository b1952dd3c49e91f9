//! Tracks what compression saves in each replica of a group. Each device compresses at its own time, so the replicas of
//! one group can differ in size, and balancing must know the one that it moves (rule L3).

use std::time::Duration;

use cairn_proto::ids::DeviceId;
use cairn_proto::time::Time;

use crate::limits::MOVED_SAVING_MS;
use crate::state::model::Group;

/// The savings of those replicas of one group that have any.
#[derive(Debug, Default)]
pub(super) struct ReplicaSavings(Vec<Saving>);

#[derive(Clone, Copy, Debug)]
struct Saving {
    device: DeviceId,
    bytes: u64,
    basis: SavingBasis,
}

/// The evidence for a saving.
#[derive(Clone, Copy, Debug)]
enum SavingBasis {
    Reported,
    /// The replica is being copied from one that has this saving.
    Moving,
    /// The copy was first reported as in sync at this time, and has saved less than its source so far.
    Arrived(Time),
}

impl ReplicaSavings {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the bytes that the replica on `device` saves, or is expected to save after its move.
    pub(super) fn of(&self, device: &DeviceId) -> u64 {
        self.0.iter().find(|it| it.device == *device).map_or(0, |it| it.bytes)
    }

    /// Gives the target of a move the saving of its source. A copy arrives uncompressed, but only stays so briefly.
    pub(super) fn record_move(&mut self, group: &Group, from: &DeviceId, to: DeviceId) {
        self.0.retain(|it| group.has(&it.device));
        self.set(to, self.of(from), SavingBasis::Moving);
    }

    /// Records that the in-sync replica on `device` saves `bytes`. The report of a device that `is_closed` always
    /// counts, because replicas must be able to leave it.
    pub(super) fn record_report(&mut self, group: &Group, device: DeviceId, bytes: u64, is_closed: bool, now: Time) {
        // A move may not be in the group's record yet.
        self.0
            .retain(|it| group.has(&it.device) || matches!(it.basis, SavingBasis::Moving));
        let larger = self
            .0
            .iter()
            .find(|it| it.device == device && it.bytes > bytes && !is_closed);
        match larger.map(|it| it.basis) {
            Some(SavingBasis::Moving) => self.set(device, self.of(&device), SavingBasis::Arrived(now)),
            Some(SavingBasis::Arrived(at)) if now < at + Duration::from_millis(MOVED_SAVING_MS) => {}
            _ => self.set(device, bytes, SavingBasis::Reported),
        }
    }

    fn set(&mut self, device: DeviceId, bytes: u64, basis: SavingBasis) {
        self.0.retain(|it| it.device != device);
        if bytes > 0 {
            self.0.push(Saving { device, bytes, basis });
        }
    }
}
