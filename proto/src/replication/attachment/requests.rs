//! Requests that have no answer yet: what each is for, and so where its answer goes.

use std::collections::hash_map::Entry;

use super::Coordinator;
use super::describe::Describing;
use super::members::MemberId;
use crate::collections::Map;
use crate::ids::{DeviceId, Generation, GroupIndex, TableNumber};
use crate::message::{Failed, FailureKind, Message};
use crate::replication::api::RequestId;
use crate::replication::group::{Ask, Mask, ReadFailure, Slot};
use crate::time::Time;

/// What a request is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// For a device as a whole.
    Device(MemberId, DeviceQuery),
    /// For a member of a group.
    Group(GroupIndex, Ask),
}

/// What a device as a whole is asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DeviceQuery {
    /// To make our generation durable.
    Seal,
    /// To keep the volume's descriptor.
    Describe,
    /// To work with the table of this number.
    Views(TableNumber),
    /// Whether it is still at our generation.
    Confirm,
    /// To forget this attachment.
    Release,
}

/// A request that some device has not answered.
#[derive(Clone, Copy)]
pub(crate) struct Sent {
    pub(crate) purpose: Purpose,
    pub(crate) at: Time,
    /// Members whose answer is missing, by their slots in the group; slot 0 for a device as a whole.
    pub(crate) to: Mask,
}

/// All requests that have no answer yet.
pub(crate) struct Requests {
    next: u64,
    sent: Map<RequestId, Sent>,
}

impl Default for Requests {
    fn default() -> Requests {
        Requests {
            next: 1,
            sent: Map::default(),
        }
    }
}

impl Requests {
    /// The number of the next request.
    pub(crate) fn next(&self) -> RequestId {
        RequestId(self.next)
    }

    pub(super) fn add(&mut self, purpose: Purpose, to: Mask, at: Time) -> RequestId {
        let request = RequestId(self.next);
        self.next += 1;
        self.sent.insert(request, Sent { purpose, at, to });
        request
    }

    /// Requests about a group, in no order.
    pub(crate) fn of_group(&self, group: GroupIndex) -> impl Iterator<Item = (Ask, &Sent)> {
        self.sent.values().filter_map(move |sent| match sent.purpose {
            Purpose::Group(index, ask) if index == group => Some((ask, sent)),
            _ => None,
        })
    }

    /// When a request was sent, if it has no answer yet.
    pub(crate) fn sent_at(&self, request: RequestId) -> Option<Time> {
        self.sent.get(&request).map(|sent| sent.at)
    }

    /// Whether such a request has no answer yet.
    pub(super) fn is_asked(&self, is_meant: impl Fn(Purpose) -> bool) -> bool {
        self.sent.values().any(|sent| is_meant(sent.purpose))
    }

    /// Stops waiting for a member's answers in this group. Returns what it was asked, in order.
    pub(crate) fn forget_member(&mut self, group: GroupIndex, slot: Slot) -> Vec<Ask> {
        let mut lost = Vec::new();
        for (request, sent) in &mut self.sent {
            if let Purpose::Group(index, ask) = sent.purpose
                && index == group
                && sent.to.remove(slot)
            {
                lost.push((*request, ask));
            }
        }
        lost.sort_unstable_by_key(|(request, _)| *request);
        self.sent.retain(|_, sent| !sent.to.is_empty());
        lost.into_iter().map(|(_, ask)| ask).collect()
    }

    /// One answer fewer is missing.
    fn answered(&mut self, request: RequestId, slot: Slot) {
        if let Entry::Occupied(mut sent) = self.sent.entry(request) {
            sent.get_mut().to.remove(slot);
            if sent.get().to.is_empty() {
                sent.remove();
            }
        }
    }

    /// Requests that have been open for so long, in order.
    pub(super) fn late(&self, now: Time, timeout: std::time::Duration) -> Vec<(RequestId, Sent)> {
        let late = self
            .sent
            .iter()
            .filter(|(_, sent)| now.saturating_since(sent.at) >= timeout);
        let mut late: Vec<_> = late.map(|(request, sent)| (*request, *sent)).collect();
        late.sort_unstable_by_key(|(request, ..)| *request);
        late
    }

    pub(super) fn clear(&mut self) {
        self.sent.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }
}

impl Coordinator {
    /// The member that a purpose names by this slot.
    fn member_at(&self, purpose: Purpose, slot: Slot) -> MemberId {
        match purpose {
            Purpose::Device(member, _) => member,
            Purpose::Group(group, _) => self.groups[group].member_at(slot),
        }
    }

    /// Takes an answer. Returns its group, if the answer was awaited and concerns one.
    pub(super) fn answered(
        &mut self,
        device: DeviceId,
        request: RequestId,
        grant: bool,
        message: Message,
    ) -> Option<GroupIndex> {
        let sent = self.cx.requests.sent.get(&request)?;
        let (purpose, at) = (sent.purpose, sent.at);
        let mut members = sent.to.iter().map(|slot| (slot, self.member_at(purpose, slot)));
        let (slot, m) = members.find(|(_, m)| self.cx.members[*m].device == device)?;
        self.cx.requests.answered(request, slot);
        match message {
            Message::Failed(failed) => self.request_failed(m, slot, purpose, &failed),
            message => {
                let trusted = at + self.cx.limits.grant_trusted;
                self.cx.members[m].confirm(request, grant.then_some(trusted));
                self.route(m, slot, purpose, at, message);
                self.member_vouched(m);
            }
        }
        match purpose {
            Purpose::Device(..) => None,
            Purpose::Group(group, _) => Some(group),
        }
    }

    /// Handles an answer by what was asked.
    fn route(&mut self, m: MemberId, slot: Slot, purpose: Purpose, at: Time, message: Message) {
        if let Purpose::Group(group, _) = purpose {
            self.groups[group].heard(&mut self.cx, slot);
        }
        if let Some(newer) = self.newer_generation(m, &message) {
            return self.become_fenced(newer);
        }
        match (purpose, message) {
            (Purpose::Group(group, ask), message) => self.groups[group].answered(&mut self.cx, slot, ask, at, message),
            (Purpose::Device(_, DeviceQuery::Seal), Message::Sealed(sealed)) if sealed.holder == self.cx.holder => {
                self.sealed(m);
            }
            (Purpose::Device(_, DeviceQuery::Describe), Message::Described(_)) => self.described(m),
            (Purpose::Device(_, DeviceQuery::Views(number)), Message::Viewed(viewed)) => self.viewed(m, number, viewed),
            (Purpose::Device(_, DeviceQuery::Confirm), Message::Confirmed(_)) => {
                let member = &mut self.cx.members[m];
                member.confirming = None;
                member.confirm_latency.sample(self.cx.now.saturating_since(at));
            }
            (Purpose::Device(_, DeviceQuery::Release), Message::Released(_)) => {}
            (purpose, message) => {
                let words = format!("it answered {purpose:?} with {}", message.name());
                self.cx.refused(m, words);
                self.request_lost(m, slot, purpose, ReadFailure::Later);
            }
        }
    }

    /// Notes the device's commit count. Returns a newer generation if the answer shows one: that is as good as a
    /// refusal (rule 5).
    fn newer_generation(&mut self, m: MemberId, message: &Message) -> Option<Generation> {
        let ours = self.cx.holder.generation;
        let member = &mut self.cx.members[m];
        match message {
            Message::ReadAnswer(answer) => {
                member.saw_commit(answer.commit);
                let mut generations = answer.blocks.iter().map(|block| block.version.generation());
                generations.find(|generation| *generation > ours)
            }
            Message::Collected(page) => {
                member.saw_commit(page.commit);
                let mut generations = page.runs.iter().map(|run| run.state.version.generation());
                generations.find(|generation| *generation > ours)
            }
            Message::Durable(durable) => {
                member.saw_commit(durable.commit);
                None
            }
            _ => None,
        }
    }

    /// A member refused a request.
    fn request_failed(&mut self, m: MemberId, slot: Slot, purpose: Purpose, failed: &Failed) {
        match failed.kind {
            FailureKind::Fenced => {
                if let Purpose::Group(group, ask) = purpose
                    && self.cx.limits.ignore_fenced()
                {
                    return self.groups[group].fail_alone(&mut self.cx, slot, ask);
                }
                self.request_lost(m, slot, purpose, ReadFailure::Later);
                self.become_fenced(failed.seen);
            }
            FailureKind::NotSealed | FailureKind::NoReplica => {
                // The device has forgotten its seal or its copy: it joins again, and is then compared.
                self.request_lost(m, slot, purpose, ReadFailure::Lost);
                let is_seal = matches!(purpose, Purpose::Device(_, DeviceQuery::Seal));
                if !is_seal && self.cx.members[m].sealed {
                    self.cx.refused(m, failed.to_string());
                    self.forgot(m);
                    self.unjoin(m);
                }
                self.cx.arm_member(m);
            }
            FailureKind::DeviceFailed => {
                self.request_lost(m, slot, purpose, ReadFailure::Lost);
                if self.cx.members[m].sealed {
                    self.cx.refused(m, failed.to_string());
                    self.unjoin(m);
                }
                self.cx.arm_member(m);
            }
            FailureKind::OtherTable => match (purpose, self.has_other_table(m)) {
                (Purpose::Group(group, ask), true) => {
                    self.groups[group].request_refused(&mut self.cx, slot, ask, failed)
                }
                _ => self.request_lost(m, slot, purpose, ReadFailure::Later),
            },
            // `Outdated` passes when the recovered metadata servers have answered.
            FailureKind::Starting | FailureKind::TooManyInFlight | FailureKind::Outdated => {
                self.request_lost(m, slot, purpose, ReadFailure::Later);
                self.cx.arm_member(m);
            }
            _ => match purpose {
                Purpose::Group(group, ask) => self.groups[group].request_refused(&mut self.cx, slot, ask, failed),
                Purpose::Device(..) => {
                    self.cx.refused(m, failed.to_string());
                    self.request_lost(m, slot, purpose, ReadFailure::Later);
                    self.cx.arm_member(m);
                }
            },
        }
    }

    /// A request was refused, or will not be answered. What waits for it is asked again, or of another member.
    fn request_lost(&mut self, m: MemberId, slot: Slot, purpose: Purpose, failure: ReadFailure) {
        match purpose {
            Purpose::Device(_, DeviceQuery::Seal) => self.cx.arm_member(m),
            Purpose::Device(_, DeviceQuery::Describe) => {
                self.cx.members[m].describing = Describing::Due;
                self.cx.arm_member(m);
            }
            Purpose::Device(_, DeviceQuery::Confirm) => self.cx.members[m].confirming = None,
            Purpose::Device(_, DeviceQuery::Views(number)) => self.views_lost(m, number, failure),
            Purpose::Device(_, DeviceQuery::Release) => {}
            Purpose::Group(group, ask) => self.groups[group].request_lost(&mut self.cx, slot, ask, failure),
        }
    }

    /// This device will not answer what it was asked.
    pub(super) fn forget_requests(&mut self, m: MemberId) {
        let mut lost: Vec<(RequestId, Slot)> = Vec::new();
        for (request, sent) in &self.cx.requests.sent {
            let slot = sent.to.iter().find(|slot| self.member_at(sent.purpose, *slot) == m);
            lost.extend(slot.map(|slot| (*request, slot)));
        }
        lost.sort_unstable();
        for (request, slot) in lost {
            // A request that was lost before this one may have ended it.
            let Some(purpose) = self.cx.requests.sent.get(&request).map(|sent| sent.purpose) else {
                continue;
            };
            self.cx.requests.answered(request, slot);
            self.request_lost(m, slot, purpose, ReadFailure::Lost);
        }
    }
}
