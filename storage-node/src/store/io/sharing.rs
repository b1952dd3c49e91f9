//! The path of an operation to the device and back: through the gate if a quiet guest is active, and past the meter.

use cairn_proto::disk::{DiskCompletion, DiskOp};
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;

use super::{Io, Lane, Origin};
use crate::store::api::{StoreAction, StoreRequest, Ticket};
use crate::store::limits::{SliceLimits, UNSLICED_READ_BLOCKS};
use crate::store::profile::{DeviceProfile, Direction, Meter};

impl Io {
    /// Begins to measure and to gate. No operation may be in flight.
    pub(crate) fn start_sharing(&mut self, now: Time, limits: SliceLimits) {
        self.now = now;
        self.slice_limits = limits;
        self.meter = Meter::default();
    }

    pub(crate) fn set_now(&mut self, now: Time) {
        self.now = now;
    }

    /// Returns the time of the latest event.
    pub(crate) fn now(&self) -> Time {
        self.now
    }

    pub(crate) fn profile(&self) -> DeviceProfile {
        self.meter.profile()
    }

    pub(crate) fn has_quiet_guest(&self) -> bool {
        self.guests.has_quiet(self.now)
    }

    /// Whether the guest of another volume than `volume` is active.
    pub(crate) fn has_other_guest(&self, volume: VolumeId) -> bool {
        self.guests.has_other_than(self.now, volume)
    }

    /// Records a request that has just arrived. Only reads and writes make a guest active.
    pub(crate) fn record_request(&mut self, ticket: Ticket, origin: Origin, request: &StoreRequest) {
        let (StoreRequest::Read { group, range, .. } | StoreRequest::Write { group, range, .. }) = request else {
            return;
        };
        if origin != Origin::Other {
            self.guests.record(self.now, group.volume, origin == Origin::QuietGuest);
        }
        let is_long_read = matches!(request, StoreRequest::Read { .. }) && range.count() > UNSLICED_READ_BLOCKS;
        if is_long_read && origin != Origin::QuietGuest && self.has_quiet_guest() {
            self.bulk_reads.insert(ticket.0);
        }
    }

    /// Returns the lane for the bulk I/O of the request `ticket`.
    pub(crate) fn lane_of(&self, ticket: Ticket) -> Lane {
        match self.background.contains_key(&ticket.0) {
            true => Lane::Background,
            false => Lane::Guest,
        }
    }

    /// Submits `op` to the device: at once, or in slices if it has a `lane` and a quiet guest is active.
    pub(super) fn issue(&mut self, lane: Option<Lane>, op: DiskOp) {
        match lane.filter(|_| self.has_quiet_guest()) {
            Some(lane) => {
                self.gate.push(self.now, lane, op);
                self.submit_slices();
            }
            None => self.submit(op, false),
        }
    }

    /// Submits what the gate lets pass now. Must be called after each completion has been handled.
    pub(crate) fn submit_slices(&mut self) {
        if !self.gate.has_waiting() {
            return;
        }
        let profile = self.has_quiet_guest().then(|| self.profile());
        for direction in [Direction::Read, Direction::Write] {
            let window = profile.map(|profile| profile.window(direction, self.slice_limits));
            while let Some(slice) = self.gate.pop(self.now, direction, window) {
                self.counters.device_slices += 1;
                self.submit(slice, true);
            }
        }
    }

    fn submit(&mut self, op: DiskOp, is_slice: bool) {
        if matches!(op, DiskOp::Discard { .. }) {
            self.discard_submitted_at = self.now;
        }
        self.meter.record_submit(self.now, &op, is_slice);
        self.actions.push_back(StoreAction::Disk(op));
    }

    /// Handles a completion from the device. Returns `None` if it is that of a slice whose operation continues.
    pub(crate) fn join_slices(&mut self, done: DiskCompletion) -> Option<DiskCompletion> {
        self.meter.record_completion(self.now, done.token, done.result.is_ok());
        self.gate.complete(done)
    }
}
