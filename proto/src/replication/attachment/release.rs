//! Releasing a volume: waits for all operations to finish, then notifies the devices so that they end the holder's read
//! grants (rule 8).

use super::Coordinator;
use super::requests::{DeviceQuery, Purpose};
use crate::message::{Message, Release as Done};
use crate::replication::api::Action;
use crate::time::Time;

/// Progress of releasing (detaching) the volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Release {
    /// The client has not been asked to detach from the volume.
    NotStarted,
    /// The client is waiting for all I/O operations to finish before it detaches from the volume.
    Draining,
    /// `Release` requests, which end this client's read leases, have been sent to the devices.
    Sent,
    /// Every device has responded to its `Release` request, or has disconnected.
    Done,
}

impl Release {
    /// Returns true if detaching from the volume is in progress or finished.
    pub(crate) fn has_begun(self) -> bool {
        self != Release::NotStarted
    }
}

impl Coordinator {
    /// Starts detaching from the volume.
    pub(super) fn start_release(&mut self) {
        if self.cx.release == Release::NotStarted {
            self.abandon_attempt();
            self.cx.release = Release::Draining;
        }
    }

    /// Advances detaching from the volume: once every operation has finished, sends the devices `Release` to end this
    /// client's read leases, and emits `Action::Released` once they have responded.
    pub(super) fn check_release(&mut self) {
        if self.cx.release == Release::Draining {
            if self.groups.values().any(|group| group.is_busy()) || !self.growth.waiting.is_empty() {
                return;
            }
            self.cx.release = Release::Sent;
            for m in self.cx.members.keys() {
                // No read grant is needed from here on, because nothing more can be submitted.
                self.cx.members[m].grant_until = Time::ZERO;
                if self.cx.members[m].sealed && self.cx.fenced.is_none() {
                    let holder = self.cx.holder;
                    let groups = self.cx.members[m].groups.iter();
                    // Send watermarks only for open groups: the next holder takes one as proof that the group was open
                    // (rule G3).
                    let groups = groups.filter(|(g, _)| usize::from(g.0) < self.growth.open);
                    let stable = groups.filter_map(|(g, slot)| Some((*g, self.groups[*g].stable_for(*slot)?)));
                    let stable = stable.collect();
                    self.cx
                        .send_to_device(m, Message::Release(Done { holder, stable }), DeviceQuery::Release);
                }
            }
        }
        if self.cx.release == Release::Sent {
            let is_release = |purpose| matches!(purpose, Purpose::Device(_, DeviceQuery::Release));
            if !self.cx.requests.is_in_flight(is_release) {
                self.cx.release = Release::Done;
                self.cx.timers.clear();
                self.cx.actions.push_back(Action::Released);
            }
        }
    }
}
