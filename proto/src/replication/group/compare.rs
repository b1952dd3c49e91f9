//! Replica comparison at attach (rules 9 to 11). The members of a group are compared block by block, and a member that
//! lacks a block's highest version (its *base*) gets a copy. Members that delay this are skipped (rule 31). Guests wait
//! only for a short comparison; `early` serves them during a long one.
//!
//! Members list their block versions in order, page by page; one page per member is held at a time. Blocks that a
//! member lacks go into its dirty map. The comparison pauses while that map is full, so memory is bounded regardless of
//! the group's size.

use std::time::Duration;

use super::listing::{ListStream, Segment, has_only_known_views, is_ended, next_segment};
use super::replica::SkipReason;
use super::undecided::UndecidedWrites;
use super::{Group, GroupQuery, LostBlocks, Phase, Replica, Slot, SlotMask, Step};
use crate::block::{BlockState, Content, Cursor};
use crate::coverage::{self, Mark};
use crate::doubt::Doubt;
use crate::frame::Class;
use crate::ids::{ChunkIndex, Layer, Seq, Version};
use crate::message::{Blocks, Collect, Collected, Message};
use crate::planted::Planted;
use crate::replication::api::Notice;
use crate::replication::attachment::Timer;
use crate::replication::attachment::context::Context;
use crate::replication::limits::{EARLY_REPAIRS_MIN, HANG_MAX};
use crate::time::Time;
use crate::units::BlockRange;

/// State of a running comparison of a group's replicas, by which a client that has just attached the volume finds and
/// repairs their differences. It compares which write each block comes from, not the data.
pub(super) struct Comparison {
    /// Distinguishes responses to this comparison from responses to an earlier one.
    pub(super) id: u64,
    /// The members being compared. They are a large enough part of the in-sync set to overlap every write quorum, so
    /// together they have every acknowledged write.
    slots: Vec<Slot>,
    /// All compared replicas have every write up to this version, so they list only blocks that are newer or damaged
    /// (rule 30). The exception is blocks copied into a clone from its parent snapshot: these may be missing, because
    /// the parent still provides them.
    above: Version,
    /// Intact writes up to this version are not copied, even if they are listed. A faulty disk may have brought back
    /// writes that a rollback had removed, and they must not replace the content of the other members.
    settled: Version,
    /// Version of the last write issued before the replica comparison started. Used to recognize the writes that
    /// started during the comparison, which have higher versions.
    cut: Version,
    had_open_writes: bool,
    /// The block list of each compared member, in the order of `slots`.
    streams: Vec<ListStream>,
    /// Progress: the lists have been merged for all chunks before this one.
    chunk: ChunkIndex,
    merged: bool,
    pub(super) began: Time,
    pub(super) undecided: UndecidedWrites,
}

impl Comparison {
    /// Returns true if all members' block lists have been merged to the end.
    pub(super) fn is_merged(&self) -> bool {
        self.merged
    }

    /// Returns the chunk that is currently being compared.
    pub(super) fn chunk(&self) -> ChunkIndex {
        self.chunk
    }

    /// Returns true if `segment` has no damage, and its newest version is a write up to [`settled`](Self::settled).
    fn is_settled(&self, segment: &Segment) -> bool {
        let states = &segment.states[..self.slots.len()];
        let is_old = |state: &BlockState| state.version <= self.settled && state.content != Content::Damaged;
        states.iter().all(is_old) && states.iter().any(|state| state.version > Version::OF_ORIGIN)
    }

    /// Returns the members being compared.
    pub(super) fn participants(&self) -> SlotMask {
        self.slots.iter().copied().collect()
    }
}

/// Returns true if the replica comparison with id `comparison` must wait for the response to a request of kind `query`.
fn blocks_comparison(query: GroupQuery, comparison: u64) -> bool {
    match query {
        GroupQuery::Reconcile { id } => id == comparison,
        GroupQuery::HoleScan { .. } | GroupQuery::CopyRead { .. } | GroupQuery::CopyWrite { .. } => true,
        _ => false,
    }
}

impl Group {
    /// Starts comparing the replicas of `participants`, to find and repair their differences. These devices must have
    /// recorded this client's fencing token and joined the group, and be enough to overlap every write quorum.
    pub(super) fn start_reconcile(&mut self, cx: &mut Context, participants: SlotMask) {
        let joined = self.joined().and(self.in_sync);
        assert_eq!(
            participants.minus(joined),
            SlotMask::NONE,
            "only members that have joined are compared"
        );
        assert!(
            participants.len() >= self.seal_quorum(cx),
            "an acknowledged version may be on none of {participants:?}"
        );
        assert!(self.change.is_none(), "no change is under way when a comparison starts");
        self.io.draining = false;
        self.lost = LostBlocks::new();
        for replica in self.replicas.values_mut() {
            replica.forget_blocks(&cx.limits);
        }
        let id = self.next_job;
        self.next_job += 1;
        self.io.early.abandon_review();
        let stable = participants.iter().map(|slot| self.replicas[slot].complete_through());
        // While a clone has its origin, a hole reads the same as a block copied by flattening, which will fill it
        // later. A full device rejects such copies, so the group must not wait for them.
        let floor = match cx.origin_blocks() {
            0 => Version::ZERO,
            _ => Version::OF_ORIGIN,
        };
        coverage::hit_if(floor != Version::ZERO, Mark::CloneComparedAboveOrigin);
        let above = stable.min().unwrap_or_default();
        if self.stable == Version::ZERO {
            self.compared_above = above;
        }
        // Blocks may have changed below such a watermark. The end of a wait may have rolled a member back (rule FD8),
        // and a faulty disk may have lost the copies of a flattening, which have the lowest version (rule 30).
        let is_outdated = above.generation() <= cx.views.lineage.views.rewritten;
        // Until a group whose wait was ended has been served again, some member is missing or has doubts.
        let has_doubts = |slot: Slot| !self.replicas[slot].doubts.writes().is_empty();
        let is_unsettled = participants != self.in_sync || participants.iter().any(has_doubts);
        let settled = if is_unsettled { Version::ZERO } else { above };
        let above = if is_outdated { floor } else { above.max(floor) };
        self.phase = Phase::Comparing(Comparison {
            id,
            slots: participants.iter().collect(),
            above,
            settled,
            cut: self.last_version(cx),
            had_open_writes: !self.io.open_writes.is_empty(),
            streams: participants.iter().map(|_| ListStream::new()).collect(),
            chunk: ChunkIndex(0),
            merged: false,
            began: cx.now,
            undecided: self.initial_undecided(cx, participants, above),
        });
        self.log_phase(cx);
        self.request_pages(cx);
        self.arm_timeout(cx);
        self.serve_early_from(cx, cx.now + cx.limits.early_after);
        // Members that were behind can receive the in-flight writes now.
        self.send_open_writes(cx);
    }

    fn arm_timeout(&mut self, cx: &mut Context) {
        let at = cx.now + cx.limits.reconcile_timeout / 2;
        cx.timers.set(Timer::Timeout(self.index), at);
    }

    /// Excludes from the replica comparison the members that have made no progress for a long time while the others
    /// respond (rule 31). A stuck device or frozen host must not block the volume (promise 4), even if its connection
    /// stays open.
    pub(super) fn skip_stalled(&mut self, cx: &mut Context) {
        let Some(reconcile) = self.phase.comparison() else {
            return;
        };
        let participants = reconcile.participants();
        let timeout = cx.limits.reconcile_timeout;
        let mut stalled = SlotMask::NONE;
        let mut late = SlotMask::NONE;
        let mut hanging = SlotMask::NONE;
        for (_, sent) in cx
            .requests
            .of_group(self.index)
            .filter(|(query, _)| blocks_comparison(*query, reconcile.id))
        {
            for slot in sent.to.and(participants).iter() {
                let unresponsive = self.unresponsive_for(cx, slot, sent.at);
                if unresponsive >= timeout {
                    stalled.insert(slot);
                } else if unresponsive * 2 >= timeout {
                    late.insert(slot);
                }
                if unresponsive >= cx.limits.eject_after {
                    hanging.insert(slot);
                }
            }
        }
        if !self.is_awaited(cx, stalled) {
            // Guest I/O is not blocked, so slow members get the same long timeout as in a served group.
            late = late.or(stalled);
            stalled = stalled.and(hanging);
        }
        let others_respond = late.minus(stalled).is_empty();
        // An unresponsive member may respond soon. It is worth waiting for, up to a limit, because a replacement device
        // would have to be filled first.
        let enough = if stalled.minus(hanging).is_empty() {
            self.needed_to_continue(cx)
        } else {
            self.compared_min(cx)
        };
        let skipped = others_respond && self.restart_compare_without(cx, stalled, SkipReason::Unresponsive, enough);
        if !skipped {
            cx.meta.needs_refresh |= !cx.is_meta_fresh() && !late.is_empty();
            self.arm_timeout(cx);
        }
    }

    /// Returns the time for which the replica at index `slot` has made no progress on a request sent at `at`.
    /// Completing other requests of this client counts as progress (rule 73), but only for up to `HANG_MAX`, because
    /// one request may hang on a bad sector while the others succeed.
    pub(super) fn unresponsive_for(&self, cx: &Context, slot: Slot, at: Time) -> Duration {
        match cx.waited(at) {
            waited if waited >= HANG_MAX || cx.has_bug(Planted::Impatient) => waited,
            _ => cx.waited(at.max(cx.members[self.member_at(slot)].progressed)),
        }
    }

    /// Restarts the replica comparison without the members in `slots`, provided that at least `enough` others are
    /// available and the metadata service is reachable to eject the excluded ones. Returns true if it did.
    pub(super) fn restart_compare_without(
        &mut self,
        cx: &mut Context,
        slots: SlotMask,
        why: SkipReason,
        enough: usize,
    ) -> bool {
        // No member can be ejected without meta, so skipping one would be pointless.
        let fresh = cx.is_meta_fresh();
        cx.meta.needs_refresh |= !fresh && !slots.is_empty();
        // Also include members that have joined since, and those that rejected requests earlier but may have recovered.
        let refused = self.slots(|replica| replica.joined && replica.skipped == Some(SkipReason::Refused));
        let willing = refused.iter().filter(|slot| !self.is_refusing(cx, *slot));
        let willing = willing.collect::<SlotMask>().and(self.in_sync).minus(self.ignored);
        let rest = self.present().or(willing).minus(slots);
        if slots.is_empty() || !fresh || rest.len() < enough {
            return false;
        }
        let since = self.startup.enough_since;
        for slot in rest.iter() {
            self.replicas[slot].skipped = None;
        }
        for slot in slots.iter() {
            coverage::hit(Mark::MemberSkipped);
            self.skip(cx, slot, why);
        }
        self.reconcile_lost(cx);
        self.startup.enough_since = since;
        true
    }

    /// Returns the minimum number of members that must take part in the replica comparison at attach, so that the
    /// absent ones can be ejected.
    pub(super) fn compared_min(&self, cx: &Context) -> usize {
        let remaining_min = cx.settings.quorums.in_sync_min().min(self.in_sync.len());
        self.seal_quorum(cx).max(remaining_min)
    }

    /// Excludes a member from the next replica comparison, and logs that.
    fn skip(&mut self, cx: &mut Context, slot: Slot, why: SkipReason) {
        let replica = &mut self.replicas[slot];
        replica.skipped = Some(why);
        let group = self.index;
        let device = cx.members[replica.member].device;
        cx.notice(Notice::Skipped { group, device });
    }

    /// Handles any response from a member: if it was excluded from the replica comparison as unresponsive, it is
    /// included again.
    pub(crate) fn note_response(&mut self, cx: &mut Context, slot: Slot) {
        let skipped = &mut self.replicas[slot].skipped;
        if skipped.take_if(|why| *why == SkipReason::Unresponsive).is_some() {
            self.include_late_member(cx, slot);
            self.update_phase(cx);
            self.touch(cx);
        }
    }

    fn request_pages(&mut self, cx: &mut Context) {
        for i in 0..self.replicas.len() {
            let Some(reconcile) = self.phase.comparison_mut() else {
                return;
            };
            let (id, above, Some(slot)) = (reconcile.id, reconcile.above, reconcile.slots.get(i).copied()) else {
                return;
            };
            if let Some(from) = reconcile.streams[i].next_request() {
                let what = GroupQuery::Reconcile { id };
                self.collect(cx, slot, (from, Cursor::END), above, what);
            }
        }
    }

    /// Sends a `Collect` request, for a replica to list its blocks between two positions. Only blocks written after the
    /// write with version `above` are listed.
    pub(super) fn collect(
        &mut self,
        cx: &mut Context,
        slot: Slot,
        (from, to): (Cursor, Cursor),
        above: Version,
        query: GroupQuery,
    ) {
        let collect = Message::Collect(Collect {
            holder: cx.holder,
            group: self.index,
            from,
            to,
            above,
            blocks: Blocks::Born(cx.views.number),
        });
        self.send(cx, SlotMask::one(slot), Class::Repair, collect, query);
    }

    /// Handles a page of a member's block list for the comparison `id`.
    pub(super) fn reconcile_page(&mut self, cx: &mut Context, id: u64, slot: Slot, page: Collected) {
        let reconcile = self.phase.comparison_mut();
        let Some(reconcile) = reconcile.filter(|reconcile| reconcile.id == id) else {
            return;
        };
        let i = reconcile.slots.iter().position(|other| *other == slot);
        let i = i.expect("only compared members were asked");
        let is_long = page.next.is_some();
        if !has_only_known_views(&page, &cx.views.table) || !reconcile.streams[i].take(page) {
            let m = self.replicas[slot].member;
            cx.log_refusal(
                m,
                "protocol error: the device listed blocks out of order, or in unknown snapshots".to_string(),
            );
            return self.reconcile_lost(cx);
        }
        if is_long {
            self.serve_early_from(cx, cx.now);
        }
        self.touch(cx);
    }

    /// Advances the replica comparison, pausing for copies while a member's dirty map (the set of blocks it lacks) is
    /// full. At the end, either starts normal I/O or plans to eject the members that were not compared.
    pub(super) fn advance_reconcile(&mut self, cx: &mut Context) {
        let has_room = |group: &Group, participants: SlotMask| {
            participants.iter().all(|slot| group.replicas[slot].dirty.has_room())
        };
        let Some(participants) = self.phase.comparison().map(Comparison::participants) else {
            return;
        };
        while has_room(self, participants)
            && let Some(reconcile) = self.phase.comparison_mut()
            && !reconcile.merged
            && !reconcile.undecided.is_full()
        {
            let Some(segment) = next_segment(&mut reconcile.streams) else {
                reconcile.merged = is_ended(&reconcile.streams);
                break;
            };
            reconcile.chunk = segment.range.chunk();
            if reconcile.is_settled(&segment) {
                continue;
            }
            let above = reconcile.above;
            let reverted = self.behind_watermark(cx, participants, &segment, above);
            let reverted = reverted.or(self.with_undone_write(cx, participants, &segment, above));
            if !reverted.is_empty() {
                return self.distrust_behind_watermark(cx, reverted);
            }
            self.note_differences(cx, &segment);
        }
        let lacks_much = |slot: Slot| self.replicas[slot].dirty.blocks() >= EARLY_REPAIRS_MIN;
        if participants.iter().any(lacks_much) || !has_room(self, participants) {
            self.serve_early_from(cx, cx.now);
        }
        if !self.awaited_for_undecided_writes(cx).is_empty() && self.continue_undecided(cx, participants) {
            return;
        }
        self.review_damaged_writes(cx);
        let merged = self.phase.comparison().is_some_and(Comparison::is_merged);
        if !merged {
            return self.request_pages(cx);
        }
        let mut equal = participants.iter().map(|slot| &self.replicas[slot]);
        if equal.all(Replica::is_complete) {
            self.reconciled(cx, participants);
            self.ignore_missing(cx);
        } else if cx.has_bug(Planted::ProposeBeforeRepair) {
            self.reconsider(cx);
        }
    }

    /// Keeps guests going while the comparison of `participants` waits for missing members (rule FD5). Returns true if
    /// it has restarted the comparison, because one of them has arrived.
    fn continue_undecided(&mut self, cx: &mut Context, participants: SlotMask) -> bool {
        coverage::hit(Mark::WaitsForUndecidedWrite);
        self.serve_early_from(cx, cx.now);
        let is_proposed = self.change.is_some_and(|change| change.step != Step::Planned);
        if !self.present().minus(participants).is_empty() && !is_proposed {
            let since = self.startup.enough_since;
            self.reconcile_lost(cx);
            self.startup.enough_since = since;
            self.update_phase(cx);
            return true;
        }
        // No I/O is served early while members are ignored (rule 34), and only their ejection would end that.
        if !self.ignored.is_empty() && participants.len() >= self.compared_min(cx) && !self.awaits_renewal {
            self.await_renewal(cx);
        }
        false
    }

    /// Records that a segment of blocks must be copied to each compared replica that lacks the latest write to them.
    fn note_differences(&mut self, cx: &mut Context, segment: &Segment) {
        let reconcile = self.phase.comparison().expect("the caller merges its lists");
        let above = reconcile.above;
        let cut = reconcile.cut;
        let participants = reconcile.participants();
        let layer = segment.layer;
        let range = segment.range;
        let states = &segment.states[..participants.len()];
        let base = states.iter().map(|state| state.version).max();
        let base = base.expect("some member is compared");
        let is_damaged = |state: &BlockState| state.content == Content::Damaged;
        let has_damage = states.iter().any(is_damaged);
        let reconcile = self.phase.comparison_mut().expect("the caller merges its lists");
        reconcile.undecided.supersede_doubts(layer, range, base);
        if !has_damage && Group::is_tracked(&self.io.writes, cx, base, cut) {
            return;
        }
        // Up to the watermark only damaged blocks are listed, so a member that omits a block has its highest version.
        let is_base = |state: &BlockState| {
            (state.version == base && !is_damaged(state)) || (base <= above && *state == BlockState::ABSENT)
        };
        let is_lost = !states.iter().any(is_base) || (cx.has_bug(Planted::LostTooEarly) && has_damage);
        let having = states.iter().filter(|state| state.version == base).count();
        let had_quorum = self.in_sync.len() - having < self.seal_quorum(cx);
        let is_undecided = !states.iter().any(is_base) && !had_quorum && self.may_be_unacknowledged(cx, layer, base);
        if is_undecided {
            self.add_undecided_damage(cx, Doubt { range, version: base });
        } else if is_lost {
            self.note_lost(cx, layer, range, base);
        }
        for (slot, state) in participants.iter().zip(states) {
            // A lost block's version is copied too, so that it stays lost whichever members remain (rule 37).
            if !(is_undecided || is_base(state) || (is_lost && state.version == base)) {
                coverage::hit_if(layer != cx.head(), Mark::SnapshotBlockDiffers);
                self.replicas[slot].dirty.insert(layer, range);
            }
            if is_damaged(state) {
                coverage::hit_if(!is_lost, Mark::DamagedMemberGetsCopy);
                self.report_damaged_range(cx, slot, &[(layer, range)]);
            }
        }
    }

    /// Records that no replica can read the data that the write `version` stored in `range`. If guests have written
    /// during the replica comparison, the loss is only presumed, because a write may have replaced the blocks since the
    /// replicas listed them.
    pub(super) fn note_lost(&mut self, cx: &Context, layer: Layer, range: BlockRange, version: Version) {
        let before_writes = Version::new(cx.holder.generation, Seq::default());
        match self.has_written_early() {
            true => self.lost.presume_lost(version.max(before_writes), layer, range),
            false => self.lost.insert(layer, range),
        }
    }

    /// Returns true if any write has been in flight during the current replica comparison.
    pub(super) fn has_written_early(&self) -> bool {
        let has_written = |it: &Comparison| it.had_open_writes || it.cut.seq().get() + 1 < self.next_seq;
        self.phase.comparison().is_some_and(has_written)
    }

    /// Finishes the replica comparison once the replicas of `participants` are identical: starts normal I/O, restarts
    /// to include members that arrived late, or plans to eject the members that were not compared.
    fn reconciled(&mut self, cx: &mut Context, participants: SlotMask) {
        let settled = self.change.is_some_and(|change| change.step != Step::Planned);
        let refilled = self.reverted().and(self.present()).minus(participants);
        if self.in_sync == participants.or(refilled) {
            // A change that was planned meanwhile would eject the members that are about to be refilled.
            self.change.take_if(|_| !settled && !refilled.is_empty());
            if self.change.is_none() && !self.has_undecided_writes(cx) {
                self.serve(cx, refilled);
            }
            return;
        }
        let came = self.present().minus(participants);
        let few = participants.len() < self.compared_min(cx);
        if settled || came.is_empty() || !few && self.startup.restarts >= cx.limits.reconcile_restarts_max {
            return self.reconsider(cx);
        }
        // Compare the members that arrived in the meantime too, instead of ejecting them.
        self.startup.restarts += 1;
        (self.change, self.phase) = (None, Phase::Waiting);
        self.update_phase(cx);
    }

    /// Returns the in-sync set that results from ejecting the members that were absent from the replica comparison.
    /// `None` if none was absent, or until the compared members have durably received the blocks they lacked (rule 10).
    pub(super) fn reconciled_in_sync(&self, cx: &Context) -> Option<SlotMask> {
        let reconcile = self.phase.comparison().filter(|reconcile| reconcile.merged)?;
        let participants = reconcile.participants();
        let mut equal = participants.iter().map(|slot| &self.replicas[slot]);
        let equal = equal.all(Replica::is_complete) || cx.has_bug(Planted::ProposeBeforeRepair);
        let enough = participants.len() >= self.compared_min(cx);
        (equal && enough && participants != self.in_sync && !self.has_undecided_writes(cx)).then_some(participants)
    }

    /// Aborts the replica comparison because a member or one of its responses was lost. It restarts once enough members
    /// are available.
    pub(super) fn reconcile_lost(&mut self, cx: &mut Context) {
        if !self.phase.is_comparing() {
            return;
        }
        self.phase = Phase::Waiting;
        self.startup.enough_since = None;
        self.io.early.abandon_review();
        if self.change.is_some_and(|change| change.step == Step::Planned) {
            self.change = None;
        }
        for replica in self.replicas.values_mut() {
            replica.dirty.clear();
            replica.jobs.clear();
        }
        self.arm_retry(cx);
        self.log_phase(cx);
    }
}
