//! The table of views: which one the holder works with, and how it reaches the devices (rules V8, V15 and V16).
//!
//! A new table goes out at once, ahead of every request that depends on it. Everything else is sent by
//! `look_at_views`, which runs on a timer while something is left to do. So guests' I/O pays nothing for it.

use std::time::Duration;

use super::context::Context;
use super::members::MemberId;
use super::requests::DeviceQuery;
use super::{Coordinator, Timer};
use crate::ids::{ClusterIncarnation, CommitSeq, GroupIndex, Layer, TableNumber, TableRevision, Version};
use crate::limits::BLOCK_BYTES;
use crate::message::{Message, Viewed, Views};
use crate::replication::group::ReadFailure;
use crate::replication::limits::{VIEWS_OPEN_MAX, VIEWS_PAUSE_MAX, VIEWS_PAUSE_MIN};
use crate::replication::lineage::{Amendment, Lineage};
use crate::tasks::VolumeViews;
use crate::views::{View, ViewTable};

/// What the groups know of the volume's views.
#[derive(Default)]
pub(crate) struct ViewState {
    /// What meta has committed.
    pub(crate) lineage: Lineage,
    /// The incarnation that said so.
    incarnation: ClusterIncarnation,
    /// Meta's table, with the view of the open attempt.
    pub(crate) table: ViewTable,
    /// Counts the tables that were sent.
    pub(crate) number: TableNumber,
    /// Whether some device may have another table than the first one. If not, no table is sent.
    is_needed: bool,
    /// Whether meta may close the dead spans of its table at any moment. No device begins to join then (rule V15).
    pub(crate) closes_spans: bool,
    /// What meta is asked for next.
    pub(super) amendment: Option<Amendment>,
    /// The time from one look to the next.
    pause: Duration,
    /// For a planted bug: the head of the table that the devices still have.
    pub(crate) late_head: Option<Layer>,
}

/// How far a device is with the current table, on the current connection.
#[derive(Default)]
pub(crate) struct Viewing {
    /// Whether it has the table, or will have it before any later request.
    is_sent: bool,
    /// `Views` messages without an answer.
    open: usize,
    /// The *whole* marks of the last one.
    pub(crate) marks: Vec<(GroupIndex, Version)>,
    /// The answer to the last one.
    answer: Option<Viewed>,
    /// Marks under this table number may still arrive from a connection that is over.
    strays: Option<TableNumber>,
}

impl Viewing {
    /// Whether the device has the table durably, and no pages left to remove.
    pub(crate) fn is_tidy(&self) -> bool {
        self.answer.as_ref().is_some_and(|answer| !answer.pages_left)
    }

    /// Whether a durable checkpoint of the device has this commit.
    pub(crate) fn has_checkpoint(&self, commit: CommitSeq) -> bool {
        self.answer.as_ref().is_some_and(|answer| answer.checkpointed >= commit)
    }

    /// The device needs the table again.
    pub(super) fn forget(&mut self) {
        (self.is_sent, self.answer) = (false, None);
    }
}

impl Context {
    /// The view that is written.
    pub(crate) fn head(&self) -> Layer {
        self.views.table.head()
    }

    /// Whether a view shows the blocks that were born in `layer`, unless they were overwritten (rule V12).
    pub(crate) fn inherits(&self, view: Layer, layer: Layer) -> bool {
        view == layer || (self.views.table.descends_from(view, layer) && !self.limits.holders_of_one_layer())
    }

    /// How many blocks the origin has; zero without an origin.
    pub(crate) fn origin_blocks(&self) -> u64 {
        let size = self.views.lineage.origin_size;
        size.map_or(0, |size| size.0.div_ceil(BLOCK_BYTES as u64))
    }

    /// Whether the origin's blocks are to be copied.
    pub(crate) fn flattens(&self) -> bool {
        self.views.lineage.flattens && self.views.lineage.origin_size.is_some()
    }

    /// Devices or meta may have to be told something about the views.
    pub(crate) fn look_at_views_soon(&mut self) {
        if self.views.is_needed && self.may_inform() {
            self.views.pause = VIEWS_PAUSE_MIN;
            self.timers.set_if_earlier(Timer::Views, self.now + VIEWS_PAUSE_MIN);
        }
    }
}

impl Coordinator {
    /// Gives a new coordinator what meta has said at the grant or later. It must come before the first event.
    #[must_use]
    pub fn with_lineage(mut self, lineage: Lineage) -> Coordinator {
        assert!(self.cx.began.is_none(), "the lineage comes before the first event");
        let table = lineage.views.table.clone();
        if !self.cx.limits.reused_number() {
            self.attempts.forbid(lineage.views.last_number);
        }
        if lineage.views.is_untold {
            self.hurry();
        }
        self.cx.views = ViewState {
            incarnation: self.groups[GroupIndex(0)].config().origin.incarnation,
            number: TableNumber((!table.is_first()).into()),
            is_needed: !table.is_first() || lineage.views.last_number > Layer(0) || lineage.flattens,
            table,
            lineage,
            ..ViewState::default()
        };
        self
    }

    /// What meta has committed, as far as the holder knows.
    pub fn lineage(&self) -> &Lineage {
        &self.cx.views.lineage
    }

    /// The revision of meta's table, if each in-sync replica has that table, is whole up to every cut, and has no pages
    /// left to remove.
    pub fn told(&self) -> Option<TableRevision> {
        let views = &self.cx.views;
        let is_told = !views.is_needed || self.groups.values().all(|group| group.is_told(&self.cx));
        (is_told && !self.attempts.is_open()).then(|| views.table.revision())
    }

    /// Whether a holder is still needed: for a snapshot, for the devices' tables, or to flatten the volume.
    pub fn has_chores(&self) -> bool {
        self.told().is_none() || self.cx.views.closes_spans || self.cx.flattens()
    }

    /// How far the walk over the origin's blocks is, in bytes.
    pub fn flattened_bytes(&self) -> u64 {
        self.groups.values().map(|group| group.flattened_blocks()).sum::<u64>() * BLOCK_BYTES as u64
    }

    /// Takes an answer of meta.
    pub(super) fn take_lineage(&mut self, incarnation: ClusterIncarnation, mut lineage: Lineage) {
        if !self.cx.may_inform() || incarnation < self.cx.views.incarnation {
            return;
        }
        let is_recovered = incarnation > std::mem::replace(&mut self.cx.views.incarnation, incarnation);
        if is_recovered && self.is_outdated(&lineage.views) {
            return self.leave_to_next_attachment();
        }
        self.take_views(lineage.views);
        let views = &mut self.cx.views;
        if !is_recovered {
            // Answers may overtake each other. An origin does not return, and nobody calls a flattening off.
            lineage.origin_size = lineage.origin_size.and(views.lineage.origin_size);
            lineage.flattens |= views.lineage.flattens;
        }
        if (views.lineage.origin_size, views.lineage.flattens) != (lineage.origin_size, lineage.flattens) {
            (views.lineage.origin_size, views.lineage.flattens) = (lineage.origin_size, lineage.flattens);
            // Only `Viewed` tells of checkpoints.
            views.is_needed |= lineage.flattens;
            self.groups.keys().for_each(|g| self.cx.touched.insert(g));
            self.cx.look_at_views_soon();
        }
    }

    fn is_outdated(&self, views: &VolumeViews) -> bool {
        let known = &self.cx.views.lineage.views;
        views.table.revision() < known.table.revision() || views.last_number < known.last_number
    }

    /// Takes meta's views, unless newer ones are known. They may end the open attempt (rule V17).
    pub(super) fn take_views(&mut self, mut views: VolumeViews) {
        if self.is_outdated(&views) {
            return;
        }
        let known = &self.cx.views.lineage.views.table;
        if !follows(&views.table, known) && !follows(&views.table, &self.cx.views.table) {
            return self.leave_to_next_attachment();
        }
        self.cx.views.closes_spans &= views.table.revision() == known.revision();
        // Answers may overtake each other.
        let before = &self.cx.views.lineage.views;
        views.rewritten = views.rewritten.max(before.rewritten);
        if views.proof.origin < before.proof.origin
            && (&views.table, views.last_number) == (&before.table, before.last_number)
        {
            views.proof = before.proof.clone();
        }
        let may_do_more = views.proof.origin > before.proof.origin;
        self.cx.views.lineage.views = views;
        let table = self.table_with_attempt();
        if may_do_more && table == self.cx.views.table && !table.committed().is_empty() {
            self.send_table_to_all();
            self.cx.look_at_views_soon();
        }
        self.switch_table(table);
    }

    /// A recovery has made views or groups that don't fit this attachment. The next one compares the members (rule 66).
    pub(super) fn leave_to_next_attachment(&mut self) {
        for g in self.groups.keys() {
            self.groups[g].await_renewal(&mut self.cx);
        }
    }

    /// Works with this table from now on.
    pub(super) fn switch_table(&mut self, table: ViewTable) {
        if table == self.cx.views.table {
            return;
        }
        let old = std::mem::replace(&mut self.cx.views.table, table);
        let has_merged = self.cx.views.table.lacks_view_of(&old);
        self.cx.views.is_needed = true;
        self.cx.look_at_views_soon();
        if self.cx.limits.late_table() && self.cx.head() > old.head() {
            self.cx.views.late_head = Some(old.head());
            return;
        }
        if has_merged {
            for g in self.groups.keys() {
                self.groups[g].merge_views(&mut self.cx, &old);
            }
        }
        self.send_table_to_all();
        for g in self.groups.keys().filter(|_| has_merged) {
            self.groups[g].update_phase(&mut self.cx);
        }
    }

    /// Sends the table under a new number.
    fn send_table_to_all(&mut self) {
        self.cx.views.number.0 += 1;
        self.cx.views.late_head = None;
        for m in self.cx.members.keys() {
            if self.cx.members[m].sealed {
                self.send_views(m);
            }
        }
    }

    /// Sends the table to a sealed device that lacks it (rule V8).
    ///
    /// Marks that may come late need a new number first, so that the device refuses them:
    ///
    /// - A mark is unread when the connection ends. The device joins with an empty copy. Then it reads the mark, and
    ///   answers readers of snapshots with zeroes.
    /// - The mark zero is unread. The device is filled and gets its mark, and the holder leaves. Then the device reads
    ///   the zero, and serves no snapshot any more.
    pub(super) fn bring_table(&mut self, m: MemberId) {
        let member = &self.cx.members[m];
        if !self.cx.views.is_needed || !member.sealed || member.viewing.is_sent || !self.cx.may_inform() {
            return;
        }
        if member.viewing.strays == Some(self.cx.views.number) || self.cx.views.late_head.is_some() {
            self.send_table_to_all();
        } else {
            self.send_views(m);
        }
        self.cx.look_at_views_soon();
    }

    fn send_views(&mut self, m: MemberId) {
        let views = Views {
            holder: self.cx.holder,
            number: self.cx.views.number,
            table: self.cx.views.table.clone(),
            proof: self.cx.views.lineage.views.proof.clone(),
            whole: self.marks_of(m),
            wants_checkpoint: self.lacks_checkpoint(m),
        };
        let viewing = &mut self.cx.members[m].viewing;
        (viewing.is_sent, viewing.answer) = (true, None);
        viewing.open += 1;
        viewing.marks.clone_from(&views.whole);
        let ask = DeviceQuery::Views(views.number);
        self.cx.ask(m, Message::Views(views), ask);
    }

    fn marks_of(&mut self, m: MemberId) -> Vec<(GroupIndex, Version)> {
        let groups = self.cx.members[m].groups.iter();
        groups
            .filter_map(|(g, slot)| Some((*g, self.groups[*g].mark(&self.cx, *slot)?)))
            .collect()
    }

    fn lacks_checkpoint(&self, m: MemberId) -> bool {
        let mut groups = self.cx.members[m].groups.iter();
        self.is_filled() && groups.any(|(g, slot)| self.groups[*g].without_checkpoint(&self.cx).contains(*slot))
    }

    fn is_filled(&self) -> bool {
        self.cx.flattens() && self.groups.values().all(|group| group.is_filled())
    }

    /// A device has the table with this number durably.
    pub(super) fn viewed(&mut self, m: MemberId, number: TableNumber, answer: Viewed) {
        let member = &mut self.cx.members[m];
        member.saw_commit(answer.commit);
        member.viewing.open -= 1;
        if number == self.cx.views.number {
            member.viewing.answer = Some(answer);
        }
    }

    /// A device has refused the table with this number, or will not answer.
    pub(super) fn views_lost(&mut self, m: MemberId, number: TableNumber, failure: ReadFailure) {
        let viewing = &mut self.cx.members[m].viewing;
        viewing.open -= 1;
        if number != self.cx.views.number {
            return;
        }
        if failure == ReadFailure::Lost {
            viewing.strays = Some(number);
        }
        viewing.forget();
        self.cx.arm_member(m);
    }

    /// A device has refused a request because of its table. Returns whether the device lacks the current one.
    pub(super) fn has_other_table(&mut self, m: MemberId) -> bool {
        // After a recovery meta may not know that an earlier holder has sent tables.
        self.cx.views.is_needed = true;
        self.cx.arm_member(m);
        !self.cx.members[m].viewing.is_sent
    }

    /// Tells devices their marks, asks them how far they are, and finds what to propose to meta.
    pub(super) fn look_at_views(&mut self) {
        if !self.cx.may_inform() {
            return;
        }
        if self.cx.views.late_head.is_some() {
            self.send_table_to_all();
        }
        self.cx.views.amendment = self.next_amendment();
        for m in self.cx.members.keys() {
            self.look_at_viewing(m);
        }
        let views = &self.cx.views;
        if self.told().is_none() || views.table.can_close_spans() || self.is_filled() {
            let pause = (views.pause * 2).clamp(VIEWS_PAUSE_MIN, VIEWS_PAUSE_MAX);
            self.cx.views.pause = pause;
            self.cx.timers.set_if_earlier(Timer::Views, self.cx.now + pause);
        }
    }

    fn look_at_viewing(&mut self, m: MemberId) {
        let marks = self.marks_of(m);
        let viewing = &self.cx.members[m].viewing;
        if viewing.open > VIEWS_OPEN_MAX {
            // The device hangs. It gets no more tables until it has answered a seal.
            self.unjoin(m);
            self.cx.arm_member(m);
        } else if !viewing.is_sent {
            self.cx.arm_member(m);
        } else if viewing.answer.is_some() && (!viewing.is_tidy() || viewing.marks != marks || self.lacks_checkpoint(m))
        {
            self.send_views(m);
        }
    }

    fn next_amendment(&mut self) -> Option<Amendment> {
        if let Some(number) = self.attempts.overdue(self.cx.now) {
            return Some(Amendment::EndAttempt(number));
        }
        let table = &self.cx.views.table;
        let is_tidy = || self.groups.values().all(|group| group.is_tidy(&self.cx));
        if self.cx.views.closes_spans || (table.can_close_spans() && is_tidy()) {
            self.cx.views.closes_spans = true;
            return Some(Amendment::CloseSpans(table.revision()));
        }
        let is_flat = self.is_filled()
            && self
                .groups
                .values()
                .all(|group| group.without_checkpoint(&self.cx).is_empty());
        is_flat.then(|| Amendment::EndOrigin(self.groups.values().map(|group| group.config().epoch).collect()))
    }
}

/// Whether deletions alone can have made this table of the earlier one.
fn follows(table: &ViewTable, earlier: &ViewTable) -> bool {
    let was_there = |view: &View| earlier.view(view.layer).is_some_and(|old| old.cut == view.cut);
    table.views().iter().all(was_there)
}
