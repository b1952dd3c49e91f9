//! Maintains the holder's current view table (the list of the volume's snapshots and its writable head), and
//! distributes it to the devices (rules V8, V15 and V16).
//!
//! A new table is sent immediately, ahead of every request that depends on it. All other updates are sent by
//! `check_views`, which runs on a timer while work remains, so guest I/O bears no cost for them.

use std::time::Duration;

use super::context::Context;
use super::members::MemberId;
use super::requests::DeviceQuery;
use super::{Coordinator, Timer};
use crate::coverage::{self, Mark};
use crate::ids::{ClusterIncarnation, CommitSeq, GroupIndex, Layer, TableNumber, TableRevision, Version};
use crate::limits::BLOCK_BYTES;
use crate::message::{Message, Viewed, Views};
use crate::planted::Planted;
use crate::replication::group::ReadFailure;
use crate::replication::limits::{VIEWS_OPEN_MAX, VIEWS_PAUSE_MAX, VIEWS_PAUSE_MIN};
use crate::replication::lineage::{Amendment, Lineage};
use crate::tasks::VolumeViews;
use crate::time::Time;
use crate::views::{View, ViewTable};

/// The client's state concerning the snapshots and clone parent of an attached volume, shared with its replica groups.
#[derive(Default)]
pub(crate) struct ViewState {
    /// The volume's snapshot and clone state, as committed by the metadata service.
    pub(crate) lineage: Lineage,
    /// Cluster incarnation (a number that increases with each metadata recovery) in which the metadata service reported
    /// the snapshot and clone state in `lineage`.
    pub(super) incarnation: ClusterIncarnation,
    /// The table of the volume's snapshots that is in use: the one committed by the metadata service, plus any snapshot
    /// in progress.
    pub(crate) table: ViewTable,
    /// Sequence number under which the current table of snapshots is sent to devices.
    pub(crate) number: TableNumber,
    /// True if some device may have a table of snapshots other than the empty one of a new volume. If false, the client
    /// need not send its table to the devices.
    is_needed: bool,
    /// Until this time, a device may reject requests that were sent before the client learned that it must send its
    /// table. That is not the device's fault, and the requests are retried at once.
    omitted_until: Time,
    /// True while the metadata service may at any moment drop the snapshot table's record of which writes were rolled
    /// back, and treat that part of the history as current again. No device may start joining a replica group
    /// meanwhile, because it could still hold rolled-back blocks, which would then reappear (rule V15).
    pub(crate) closes_spans: bool,
    /// True if the next amendment waits only until the metadata service has stored the members' commits (rule FD16).
    awaits_stored_commits: bool,
    /// The next change of the volume's snapshot or clone state to request from the metadata service.
    pub(super) amendment: Option<Amendment>,
    /// Current backoff between calls of `check_views`, which polls the devices' progress with snapshot changes.
    pause: Duration,
    /// Only for the planted bug `LateTable`, which delays notifying devices of a snapshot: the outdated snapshot number
    /// under which the devices still store new writes.
    pub(crate) late_head: Option<Layer>,
}

/// Progress of delivering the volume's current table of snapshots to a device, on the current connection.
#[derive(Default)]
pub(crate) struct ViewSync {
    /// True if the device has the current table of snapshots, or will receive it before any later request.
    is_sent: bool,
    /// Number of `Views` requests, which carry the table of snapshots, in flight to the device.
    open: usize,
    /// For each replica group, the write version up to which this client last told the device that its replica is
    /// complete. Sent with the table of snapshots, as `Views::synced_through`.
    pub(crate) marks: Vec<(GroupIndex, Version)>,
    /// The device's response to the last `Views` request (which carries the table of snapshots), once received.
    response: Option<Viewed>,
    /// Sequence number of a table of snapshots that was sent on a connection that has since closed, and may still reach
    /// the device late. This number must not be used for the device again.
    stray_table: Option<TableNumber>,
}

impl ViewSync {
    /// Returns true if the device has stored the current table of snapshots durably, and has removed all index pages of
    /// deleted snapshots.
    pub(crate) fn is_cleaned_up(&self) -> bool {
        self.response.as_ref().is_some_and(|response| !response.pages_left)
    }

    /// Returns a commit that includes all that the device has reported about the current table, if it has responded.
    pub(crate) fn reported_commit(&self) -> Option<CommitSeq> {
        self.response.as_ref().map(|response| response.commit)
    }

    /// Returns true if the device has reported a durable checkpoint of its store that includes its commit number
    /// `commit`.
    pub(crate) fn has_checkpoint(&self, commit: CommitSeq) -> bool {
        self.response
            .as_ref()
            .is_some_and(|response| response.checkpointed >= commit)
    }

    /// Marks the table of snapshots as needing to be resent to the device.
    pub(super) fn forget(&mut self) {
        (self.is_sent, self.response) = (false, None);
    }
}

impl Context {
    /// Returns the snapshot number of the volume's current writable state. New writes are stored under this number.
    pub(crate) fn head(&self) -> Layer {
        self.views.table.head()
    }

    /// Returns true if `view` is the snapshot numbered `layer` or descends from it, and so shows that snapshot's blocks
    /// unless they were overwritten since (rule V12). Either number may also stand for the volume's current writable
    /// state.
    pub(crate) fn inherits(&self, view: Layer, layer: Layer) -> bool {
        view == layer || (self.views.table.descends_from(view, layer) && !self.has_bug(Planted::HoldersOfOneLayer))
    }

    /// Returns the size in blocks of the snapshot that this volume was cloned from; zero if the volume has no such
    /// parent.
    pub(crate) fn origin_blocks(&self) -> u64 {
        let size = self.views.lineage.origin_size;
        size.map_or(0, |size| size.0.div_ceil(BLOCK_BYTES as u64))
    }

    /// Returns true if the volume is a clone that is being made independent of its parent snapshot, by copying the
    /// parent's blocks.
    pub(crate) fn flattens(&self) -> bool {
        self.views.lineage.flattens && self.views.lineage.origin_size.is_some()
    }

    /// Schedules the periodic snapshot maintenance (`check_views`) to run with minimal delay, because the devices or
    /// the metadata service may need an update about the volume's snapshots.
    pub(crate) fn schedule_view_check(&mut self) {
        if self.views.is_needed && self.may_inform() {
            self.views.pause = VIEWS_PAUSE_MIN;
            self.timers.set_if_earlier(Timer::Views, self.now + VIEWS_PAUSE_MIN);
        }
    }
}

impl Coordinator {
    /// Initializes a new state machine with the volume's snapshot and clone state, as the metadata service reported it
    /// at attach or later. Must be called before the first event.
    #[must_use]
    pub fn with_lineage(mut self, lineage: Lineage) -> Coordinator {
        assert!(self.cx.began.is_none(), "the lineage comes before the first event");
        if let Some(policy) = lineage.policy {
            self.start_with_policy(policy);
        }
        let table = lineage.views.table.clone();
        if !self.cx.has_bug(Planted::ReusedNumber) {
            self.attempts.forbid(lineage.views.last_number);
        }
        if lineage.views.needs_distribution {
            self.shorten_waits();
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

    /// Returns the volume's snapshot and clone state, as committed by the metadata service and last known to this
    /// client.
    pub fn lineage(&self) -> &Lineage {
        &self.cx.views.lineage
    }

    /// Returns the revision of the committed table of the volume's snapshots if the devices have fully applied it:
    /// every in-sync replica has the table, holds every snapshot completely, and has removed the index pages of deleted
    /// snapshots. Otherwise `None`.
    pub fn applied_revision(&self) -> Option<TableRevision> {
        let views = &self.cx.views;
        let is_applied = !views.is_needed || self.groups.values().all(|group| group.has_applied_views(&self.cx));
        (is_applied && !self.attempts.is_open()).then(|| views.table.revision())
    }

    /// Returns true if the volume must stay attached for background work: taking a snapshot, applying snapshot changes
    /// on the devices, copying a clone's parent snapshot into it, or confirming a change of the number of replicas.
    pub fn has_background_work(&self) -> bool {
        let is_amending = self.cx.views.closes_spans || self.cx.views.awaits_stored_commits;
        self.applied_revision().is_none() || is_amending || self.cx.flattens() || !self.policy.is_idle()
    }

    /// Returns the progress of making a clone independent by copying its parent snapshot into it: the number of the
    /// parent's bytes processed so far.
    pub fn flattened_bytes(&self) -> u64 {
        self.groups.values().map(|group| group.flattened_blocks()).sum::<u64>() * BLOCK_BYTES as u64
    }

    /// Returns the number of passes over a clone's origin that have left blocks which the origin can't supply. It is 0
    /// until all other blocks are copied.
    pub fn failed_flatten_passes(&self) -> u32 {
        let unfilled = self.groups.values().filter_map(|group| group.failed_flatten_passes());
        unfilled.min().unwrap_or(0)
    }

    /// Applies the volume's snapshot and clone state from a response of the metadata service.
    pub(super) fn apply_lineage(&mut self, incarnation: ClusterIncarnation, mut lineage: Lineage) {
        if !self.cx.may_inform() || incarnation < self.cx.views.incarnation {
            return;
        }
        let is_recovered = incarnation > std::mem::replace(&mut self.cx.views.incarnation, incarnation);
        if is_recovered && self.is_outdated(&lineage.views) {
            return self.leave_to_next_attachment();
        }
        if let Some(policy) = lineage.policy {
            self.receive_policy(policy, is_recovered);
        }
        self.adopt_views(lineage.views);
        let views = &mut self.cx.views;
        if !is_recovered {
            // Responses may be reordered. A removed origin never returns, and flattening is never cancelled.
            lineage.origin_size = lineage.origin_size.and(views.lineage.origin_size);
            lineage.flattens |= views.lineage.flattens;
        }
        if (views.lineage.origin_size, views.lineage.flattens) != (lineage.origin_size, lineage.flattens) {
            (views.lineage.origin_size, views.lineage.flattens) = (lineage.origin_size, lineage.flattens);
            // Flattening needs `Views` requests, because only their responses report checkpoints.
            views.is_needed |= lineage.flattens;
            self.groups.keys().for_each(|g| self.cx.touched.insert(g));
            self.cx.schedule_view_check();
        }
    }

    fn is_outdated(&self, views: &VolumeViews) -> bool {
        let known = &self.cx.views.lineage.views;
        views.table.revision() < known.table.revision() || views.last_number < known.last_number
    }

    /// Adopts the metadata service's record of the volume's snapshots, unless a newer one is already known. This may
    /// end the snapshot attempt in progress (rule V17).
    pub(super) fn adopt_views(&mut self, mut views: VolumeViews) {
        if self.is_outdated(&views) {
            return;
        }
        let known = &self.cx.views.lineage.views.table;
        if !follows(&views.table, known) && !follows(&views.table, &self.cx.views.table) {
            return self.leave_to_next_attachment();
        }
        self.cx.views.closes_spans &= views.table.revision() == known.revision();
        // Responses may be reordered, so keep the newer values.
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
            self.cx.schedule_view_check();
        }
        self.switch_table(table);
    }

    /// Stops serving I/O until the client has re-attached the volume, because a metadata recovery produced snapshots or
    /// replica groups that don't match this client's state. Re-attaching compares the replicas again (rule 66).
    pub(super) fn leave_to_next_attachment(&mut self) {
        coverage::hit(Mark::RecoveryForcesNewAttachment);
        for g in self.groups.keys() {
            self.groups[g].await_renewal(&mut self.cx);
        }
    }

    /// Makes `table` the current table of the volume's snapshots, and sends it to the devices.
    pub(super) fn switch_table(&mut self, table: ViewTable) {
        if table == self.cx.views.table {
            return;
        }
        let old = std::mem::replace(&mut self.cx.views.table, table);
        let has_merged = self.cx.views.table.lacks_view_of(&old);
        self.cx.views.is_needed = true;
        self.cx.schedule_view_check();
        if self.cx.has_bug(Planted::LateTable) && self.cx.head() > old.head() {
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

    /// Sends the table of the volume's snapshots, under a new sequence number, to all devices that have recorded this
    /// client's fencing token.
    fn send_table_to_all(&mut self) {
        self.cx.views.number.0 += 1;
        self.cx.views.late_head = None;
        for m in self.cx.members.keys() {
            if self.cx.members[m].sealed {
                self.send_views(m);
            }
        }
    }

    /// Sends the table of the volume's snapshots to device `m`, if it has recorded this client's fencing token and
    /// lacks the table (rule V8).
    ///
    /// Each table comes with one watermark per replica group, which tells the device up to which write its replica is
    /// complete. If a watermark from an old connection may still arrive, the table first gets a new sequence number, so
    /// that the device rejects that watermark. Otherwise:
    ///
    /// - A watermark is still unread when the connection closes. The device rejoins with an empty replica. It then
    ///   reads the watermark, and serves zeroes to snapshot readers.
    /// - A watermark of zero is still unread. The device is filled and gets its real watermark, and the client
    ///   detaches. The device then reads the zero, and stops serving snapshots.
    pub(super) fn ensure_table_sent(&mut self, m: MemberId) {
        let member = &self.cx.members[m];
        if !self.cx.views.is_needed || !member.sealed || member.view_sync.is_sent || !self.cx.may_inform() {
            return;
        }
        if member.view_sync.stray_table == Some(self.cx.views.number) || self.cx.views.late_head.is_some() {
            self.send_table_to_all();
        } else {
            self.send_views(m);
        }
        self.cx.schedule_view_check();
    }

    fn send_views(&mut self, m: MemberId) {
        let views = Views {
            holder: self.cx.holder,
            number: self.cx.views.number,
            table: self.cx.views.table.clone(),
            proof: self.cx.views.lineage.views.proof.clone(),
            synced_through: self.marks_of(m),
            wants_checkpoint: self.lacks_checkpoint(m),
        };
        let viewing = &mut self.cx.members[m].view_sync;
        (viewing.is_sent, viewing.response) = (true, None);
        viewing.open += 1;
        viewing.marks.clone_from(&views.synced_through);
        let query = DeviceQuery::Views(views.number);
        self.cx.send_to_device(m, Message::Views(views), query);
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

    /// Handles a device's confirmation that it has durably stored the table of snapshots with sequence number `number`.
    pub(super) fn handle_viewed(&mut self, m: MemberId, number: TableNumber, response: Viewed) {
        let member = &mut self.cx.members[m];
        member.saw_commit(response.commit);
        member.view_sync.open -= 1;
        if number == self.cx.views.number {
            member.view_sync.response = Some(response);
        }
    }

    /// Handles a `Views` request that was rejected or will get no response, by arranging to resend the table of
    /// snapshots. `number` is the sequence number of the table that the request carried.
    pub(super) fn views_lost(&mut self, m: MemberId, number: TableNumber, failure: ReadFailure) {
        let viewing = &mut self.cx.members[m].view_sync;
        viewing.open -= 1;
        if number != self.cx.views.number {
            return;
        }
        if failure == ReadFailure::Lost {
            coverage::hit(Mark::TableMayArriveLate);
            viewing.stray_table = Some(number);
        }
        viewing.forget();
        self.cx.arm_member(m);
    }

    /// Handles a device's rejection of a request that did not match the device's table of snapshots. Returns true if
    /// the device lacks the current table.
    pub(super) fn handle_table_mismatch(&mut self, m: MemberId) -> bool {
        // Meta does not know that an earlier holder sent tables if that holder has flattened a clone without snapshots,
        // or if the metadata was recovered.
        if !std::mem::replace(&mut self.cx.views.is_needed, true) {
            self.cx.views.omitted_until = self.cx.now + self.cx.limits.retry_pause;
            for member in self.cx.members.keys() {
                self.ensure_table_sent(member);
            }
        }
        if self.cx.now < self.cx.views.omitted_until {
            let at = self.cx.now + VIEWS_PAUSE_MIN;
            self.cx.timers.set_if_earlier(Timer::Member(m), at);
        }
        self.cx.arm_member(m);
        !self.cx.members[m].view_sync.is_sent
    }

    /// Runs the periodic snapshot maintenance: notifies each device of the write up to which its replicas are complete,
    /// polls its cleanup of deleted snapshots, and chooses the next change of the snapshot or clone state to propose to
    /// the metadata service.
    pub(super) fn check_views(&mut self) {
        if !self.cx.may_inform() {
            return;
        }
        if self.cx.views.late_head.is_some() {
            self.send_table_to_all();
        }
        self.cx.views.amendment = self.next_amendment();
        for m in self.cx.members.keys() {
            self.check_view_sync(m);
        }
        let views = &self.cx.views;
        if self.applied_revision().is_none() || views.table.can_close_spans() || self.is_filled() {
            let pause = (views.pause * 2).clamp(VIEWS_PAUSE_MIN, VIEWS_PAUSE_MAX);
            self.cx.views.pause = pause;
            self.cx.timers.set_if_earlier(Timer::Views, self.cx.now + pause);
        }
    }

    fn check_view_sync(&mut self, m: MemberId) {
        let marks = self.marks_of(m);
        let viewing = &self.cx.members[m].view_sync;
        if viewing.open > VIEWS_OPEN_MAX {
            // The device is hung. Send it no more tables until it has responded to a new seal.
            self.unjoin(m);
            self.cx.arm_member(m);
        } else if !viewing.is_sent {
            self.cx.arm_member(m);
        } else if viewing.response.is_some()
            && (!viewing.is_cleaned_up() || viewing.marks != marks || self.lacks_checkpoint(m))
        {
            self.send_views(m);
        }
    }

    fn next_amendment(&mut self) -> Option<Amendment> {
        self.cx.views.awaits_stored_commits = false;
        if let Some(number) = self.attempts.overdue(self.cx.now) {
            return Some(Amendment::EndAttempt(number));
        }
        let is_tidy = || self.groups.values().all(|group| group.is_cleaned_up(&self.cx));
        let may_close_spans = self.cx.views.table.can_close_spans() && is_tidy();
        if self.cx.views.closes_spans || (may_close_spans && self.check_commits_are_stored()) {
            coverage::hit(Mark::DeadSpansClosing);
            self.cx.views.closes_spans = true;
            return Some(Amendment::CloseSpans(self.cx.views.table.revision()));
        }
        let is_flat = self.is_filled()
            && self
                .groups
                .values()
                .all(|group| group.without_checkpoint(&self.cx).is_empty());
        (is_flat && self.check_commits_are_stored())
            .then(|| Amendment::EndOrigin(self.groups.values().map(|group| group.config().epoch).collect()))
    }

    /// Returns true if the metadata service would notice a disk that loses its cleanup or its copies from the origin
    /// (rule FD16). Otherwise asks it again.
    fn check_commits_are_stored(&mut self) -> bool {
        let are_stored = self.groups.values().all(|group| group.are_commits_stored(&self.cx))
            || self.cx.has_bug(Planted::AmendedBeforeCommitsStored);
        if !are_stored {
            coverage::hit(Mark::AmendmentAwaitsStoredCommits);
            (self.cx.views.awaits_stored_commits, self.cx.meta.needs_refresh) = (true, true);
        }
        are_stored
    }
}

/// Returns true if the snapshot table `table` can be derived from `earlier` by deleting snapshots alone.
fn follows(table: &ViewTable, earlier: &ViewTable) -> bool {
    let was_there = |view: &View| earlier.view(view.layer).is_some_and(|old| old.cut == view.cut);
    table.views().iter().all(was_there)
}
