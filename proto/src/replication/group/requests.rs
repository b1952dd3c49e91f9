//! The kinds of requests that a group sends to its members, and the routing of their responses and failures.

use super::{Group, Mask, ReadFailure, Slot};
use crate::frame::Class;
use crate::message::{Failed, FailureKind, Message};
use crate::replication::api::{OpError, RequestId};
use crate::replication::attachment::context::Context;
use crate::replication::attachment::members::MemberId;
use crate::replication::attachment::requests::Purpose;
use crate::time::Time;

/// Purpose of a request to a group member, with the ids needed to route its response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    /// Join the group.
    Join,
    /// Store the write with number `seq`, which carries `bytes` bytes of data.
    Write { seq: u64, bytes: u64 },
    /// Read the old content, in order to undo write `seq` after full members rejected it.
    UndoRead { seq: u64 },
    /// Serve a guest's read or block status query.
    Read { read: u64 },
    /// Serve a guest's read before the replica comparison has finished.
    EarlyRead { read: u64 },
    /// List block versions, for the comparison of all members.
    Reconcile { id: u64 },
    /// List block versions, for the comparison of `target` with a complete member.
    Compare { target: Slot, id: u64 },
    /// List a range that `target` lacks, to find the holes in it.
    Survey { target: Slot, job: u64 },
    /// Read blocks in order to copy them to `target`.
    CopyRead { target: Slot, job: u64 },
    /// Fetch blocks directly from another member.
    CopyFetch { target: Slot, job: u64 },
    /// Write the blocks of a copy job.
    CopyWrite { target: Slot, job: u64 },
    /// List a range of a clone, to find the origin blocks that flattening must still copy.
    Holes { id: u64 },
    /// Write blocks that flattening has read from the clone's origin.
    Fill { id: u64 },
}

impl Group {
    /// Sends one message to the members in `to`, and registers it under the purpose `ask`.
    pub(super) fn send(&self, cx: &mut Context, to: Mask, class: Class, message: Message, ask: Ask) -> RequestId {
        let devices = to.iter().map(|slot| cx.members[self.member_at(slot)].device);
        let devices = devices.collect();
        cx.send(devices, to, class, message, Purpose::Group(self.index, ask))
    }

    /// Returns the attachment-wide id of the device in `slot`.
    pub(crate) fn member_at(&self, slot: Slot) -> MemberId {
        self.replicas[slot].member
    }

    /// Dispatches a member's successful response to the request `ask`, which was sent at `at`.
    pub(crate) fn answered(&mut self, cx: &mut Context, slot: Slot, ask: Ask, at: Time, message: Message) {
        let m = self.member_at(slot);
        // Only these responses prove disk progress; a process whose disk hangs can still send the others.
        if matches!(message, Message::Durable(_)) || matches!(ask, Ask::Reconcile { .. } | Ask::Compare { .. }) {
            cx.members[m].progressed = cx.now;
        }
        match (ask, message) {
            (Ask::Join, Message::Joined(joined)) => self.member_joined(cx, slot, &joined),
            (Ask::Write { seq, .. }, Message::Durable(_)) => {
                let now = cx.now;
                let took = cx.waited(at);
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

    /// Handles a member's rejection of a request, for errors that concern only this request rather than the entire
    /// device.
    pub(crate) fn request_refused(&mut self, cx: &mut Context, slot: Slot, ask: Ask, failed: &Failed) {
        match (failed.kind, ask) {
            (FailureKind::NoSpace, Ask::Write { seq, .. }) => self.write_refused(cx, seq, slot),
            (FailureKind::NoSpace, _) => {
                self.tell_full(cx, slot);
                if self.phase.is_comparing() {
                    // The comparison can't finish with a member that has no space for copies.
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

    /// Only for the planted bug `IgnoreFenced`: a `Fenced` response fails just the rejected write instead of the entire
    /// attachment.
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

    /// Handles a request that was rejected or will get no response, by arranging a retry on the same or another member.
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
                // A skipped member's list request stays outstanding until it is ejected. Its loss must not abort a
                // later comparison.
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
