//! What members of a group were asked, and where their answers go.

use super::{Group, Mask, ReadFailure, Slot};
use crate::frame::Class;
use crate::message::{Failed, FailureKind, Message};
use crate::replication::api::{OpError, RequestId};
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::MemberId;
use crate::replication::attachment::requests::Purpose;
use crate::time::Time;

/// What a member of a group is asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    /// To join the group.
    Join,
    /// To write.
    Write { seq: u64, bytes: u64 },
    /// For the old content of a write that is to be undone.
    UndoRead { seq: u64 },
    /// For a guest's read.
    Read { read: u64 },
    /// For a guest's read before the group is served.
    EarlyRead { read: u64 },
    /// What it has, for the comparison of all members.
    Reconcile { id: u64 },
    /// What it has, for the comparison of one member with another.
    Compare { target: Slot, id: u64 },
    /// Which parts of a range are holes.
    Survey { target: Slot, job: u64 },
    /// For blocks to copy to another member.
    CopyRead { target: Slot, job: u64 },
    /// To fetch blocks from another member.
    CopyFetch { target: Slot, job: u64 },
    /// To take a copy.
    CopyWrite { target: Slot, job: u64 },
    /// Which blocks of the origin it lacks.
    Holes { id: u64 },
    /// To take blocks of the origin.
    Fill { id: u64 },
}

impl Group {
    /// Sends one message to members.
    pub(super) fn send(&self, cx: &mut Context, to: Mask, class: Class, message: Message, ask: Ask) -> RequestId {
        let devices = to.iter().map(|slot| cx.members[self.member_at(slot)].device);
        let devices = devices.collect();
        cx.send(devices, to, class, message, Purpose::Group(self.index, ask))
    }

    /// The device at a slot.
    pub(crate) fn member_at(&self, slot: Slot) -> MemberId {
        self.replicas[slot].member
    }

    /// A member has answered what it was asked at `at`.
    pub(crate) fn answered(&mut self, cx: &mut Context, slot: Slot, ask: Ask, at: Time, message: Message) {
        let m = self.member_at(slot);
        // Other answers may come from a process whose disk hangs.
        if matches!(message, Message::Durable(_)) || matches!(ask, Ask::Reconcile { .. } | Ask::Compare { .. }) {
            cx.members[m].progressed = cx.now;
        }
        match (ask, message) {
            (Ask::Join, Message::Joined(joined)) => self.member_joined(cx, slot, &joined),
            (Ask::Write { seq, .. }, Message::Durable(_)) => {
                let (now, took) = (cx.now, cx.waited(at));
                cx.members[m].wrote(now, took);
                self.write_durable(cx, seq, slot);
            }
            (Ask::Read { read }, Message::ReadAnswer(answer)) => {
                let took = cx.waited(at);
                cx.members[m].latency.sample(took);
                self.read_answered(cx, read, slot, answer);
            }
            (Ask::Read { read }, Message::Collected(page)) => self.status_answered(cx, read, slot, &page),
            (Ask::EarlyRead { read }, Message::ReadAnswer(answer)) => self.early_answered(cx, read, slot, Some(answer)),
            (Ask::UndoRead { seq }, Message::ReadAnswer(answer)) => self.undo_read(cx, seq, slot, Some(answer)),
            (Ask::Reconcile { id }, Message::Collected(page)) => self.reconcile_page(cx, id, slot, page),
            (Ask::Compare { target, id }, Message::Collected(page)) => self.compare_page(cx, target, id, slot, page),
            (Ask::Survey { target, job }, Message::Collected(page)) => self.surveyed(cx, target, job, &page),
            (Ask::CopyRead { target, job }, Message::ReadAnswer(answer)) => self.copy_read(cx, target, job, answer),
            (Ask::CopyFetch { target, job }, Message::Durable(_)) => self.fetch_done(cx, target, job),
            (Ask::CopyWrite { target, job }, Message::Durable(_)) => {
                self.opening.repairs.done(job);
                self.copy_done(cx, target, job);
            }
            (Ask::Holes { id }, Message::Collected(page)) => self.holes_listed(cx, id, slot, &page),
            (Ask::Fill { id }, Message::Durable(_)) => self.flatten_answered(cx, id, slot),
            (ask, message) => {
                cx.refused(m, format!("it answered {ask:?} with {}", message.name()));
                self.request_lost(cx, slot, ask, ReadFailure::Later);
            }
        }
    }

    /// A member refused a request, for a reason that says nothing of its device as a whole.
    pub(crate) fn request_refused(&mut self, cx: &mut Context, slot: Slot, ask: Ask, failed: &Failed) {
        match (failed.kind, ask) {
            (FailureKind::NoSpace, Ask::Write { seq, .. }) => self.write_refused(cx, seq, slot),
            (FailureKind::NoSpace, _) => {
                self.tell_full(cx, slot);
                if self.phase.is_comparing() {
                    // The comparison can't end with it.
                    self.could_not(cx, slot, ask);
                }
                self.request_lost(cx, slot, ask, ReadFailure::Later);
            }
            (FailureKind::OtherTable, _) => {
                self.could_not(cx, slot, ask);
                self.request_lost(cx, slot, ask, ReadFailure::Later);
            }
            (FailureKind::Unreadable, _) => {
                self.could_not(cx, slot, ask);
                self.request_lost(cx, slot, ask, ReadFailure::Unreadable);
            }
            (FailureKind::PeerUnreachable | FailureKind::NotFetched, Ask::CopyFetch { target, job }) => {
                self.fetch_failed(cx, target, job, failed);
            }
            (FailureKind::PeerUnreachable, Ask::CopyWrite { target, job }) => {
                self.source_unreachable(cx, target, job, failed);
                self.request_lost(cx, slot, ask, ReadFailure::Later);
            }
            (FailureKind::NotFetched, Ask::CopyWrite { .. }) => self.request_lost(cx, slot, ask, ReadFailure::Later),
            _ => {
                let m = self.member_at(slot);
                cx.refused(m, failed.to_string());
                self.request_lost(cx, slot, ask, ReadFailure::Later);
                cx.arm_member(m);
            }
        }
    }

    /// The planted bug: a refusal for a newer generation ends only the write that was refused.
    pub(crate) fn fail_alone(&mut self, cx: &mut Context, slot: Slot, ask: Ask) {
        let Ask::Write { seq, .. } = ask else {
            return self.request_lost(cx, slot, ask, ReadFailure::Later);
        };
        self.write_answered(cx, slot);
        let open = self.io.writes.get(&seq).filter(|write| !write.acknowledged);
        if let Some((waiter, range)) = open.map(|write| (write.waiter, write.range)) {
            self.io.writes.remove(&seq);
            self.close_write(range);
            self.end_write(cx, waiter, Err(OpError::Fenced));
        }
    }

    /// A request was refused, or will not be answered. What waits for it is asked again, or of another member.
    pub(crate) fn request_lost(&mut self, cx: &mut Context, slot: Slot, ask: Ask, failure: ReadFailure) {
        let m = self.member_at(slot);
        match ask {
            Ask::Join => cx.arm_member(m),
            Ask::Write { seq, .. } => {
                self.write_lost(cx, seq, slot);
                if cx.members[m].connected {
                    self.arm_retry(cx);
                }
            }
            Ask::UndoRead { seq } => self.undo_read(cx, seq, slot, None),
            Ask::Read { read } => self.read_failed(cx, read, slot, failure),
            Ask::EarlyRead { read } => self.early_answered(cx, read, slot, None),
            Ask::Reconcile { id } => {
                // A skipped member leaves its list unanswered until it is ejected. That must not end a later
                // comparison.
                if self.phase.comparison().map(|reconcile| reconcile.id) == Some(id) {
                    self.reconcile_lost(cx);
                }
            }
            Ask::Holes { id } | Ask::Fill { id } => self.flatten_failed(cx, id),
            Ask::Compare { target, id } => self.compare_lost(cx, target, id),
            Ask::Survey { target, job } | Ask::CopyRead { target, job } | Ask::CopyFetch { target, job } => {
                self.copy_lost(cx, target, job);
            }
            Ask::CopyWrite { target, job } => {
                self.opening.repairs.failed(job, failure);
                self.copy_lost(cx, target, job);
            }
        }
    }
}
