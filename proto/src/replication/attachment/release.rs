//! The release of a volume: all operations end first, then the devices are told (rule 8).

use super::Coordinator;
use super::requests::{DeviceQuery, Purpose};
use crate::message::{Message, Release as Done};
use crate::replication::api::Action;
use crate::time::Time;

/// How far the release is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Release {
    /// Not wanted yet.
    No,
    /// Waits until all operations have ended.
    Draining,
    /// The devices were told.
    Asked,
    /// All devices have answered, or can't.
    Done,
}

impl Release {
    /// Whether the volume is being given back, or was.
    pub(crate) fn has_begun(self) -> bool {
        self != Release::No
    }
}

impl Coordinator {
    /// The volume is to be given back.
    pub(super) fn start_release(&mut self) {
        if self.cx.release == Release::No {
            self.abandon_attempt();
            self.cx.release = Release::Draining;
        }
    }

    /// Releases the devices once every operation has ended, and says so when they have answered.
    pub(super) fn check_release(&mut self) {
        if self.cx.release == Release::Draining {
            if self.groups.values().any(|group| group.is_busy()) || !self.growth.waiting.is_empty() {
                return;
            }
            self.cx.release = Release::Asked;
            for m in self.cx.members.keys() {
                // From here on no grant is used: nothing can be submitted any more.
                self.cx.members[m].grant_until = Time::ZERO;
                if self.cx.members[m].sealed && self.cx.fenced.is_none() {
                    let holder = self.cx.holder;
                    let groups = self.cx.members[m].groups.iter();
                    // A watermark tells the next holder that the group was open (rule G3).
                    let groups = groups.filter(|(g, _)| usize::from(g.0) < self.growth.open);
                    let stable = groups.filter_map(|(g, slot)| Some((*g, self.groups[*g].stable_for(*slot)?)));
                    let stable = stable.collect();
                    self.cx
                        .ask(m, Message::Release(Done { holder, stable }), DeviceQuery::Release);
                }
            }
        }
        if self.cx.release == Release::Asked {
            let is_release = |purpose| matches!(purpose, Purpose::Device(_, DeviceQuery::Release));
            if !self.cx.requests.is_asked(is_release) {
                self.cx.release = Release::Done;
                self.cx.timers.clear();
                self.cx.actions.push_back(Action::Released);
            }
        }
    }
}
