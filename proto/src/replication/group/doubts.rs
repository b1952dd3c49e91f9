//! Members that may have lost acknowledged writes (rules FD3, FD4, FD9, FD12, FD14 and FD15): what the holder knows of
//! their doubts, which members it compares, and when it tells a device that its doubts are settled.

use super::change::Step;
use super::listing::Segment;
use super::{Group, Replica, Role, Slot, SlotMask};
use crate::block::{BlockState, Content};
use crate::coverage::{self, Mark};
use crate::doubt::{Doubt, DoubtUpdate, Doubts};
use crate::ids::{CommitSeq, Version};
use crate::message::Joined;
use crate::planted::Planted;
use crate::replication::api::Notice;
use crate::replication::attachment::context::Context;
use crate::units::BlockRange;

/// The holder's view of the doubts about one replica.
#[derive(Default)]
pub(super) struct ReplicaDoubts {
    /// The doubts in the device's last response to a `Join`.
    reported: Doubts,
    settlement: Settlement,
    /// The commit that the metadata servers knew of at the grant, until the device has checked it (rule FD3).
    known_commit: Option<CommitSeq>,
    /// True if the device has yet to record that this replica may lack acknowledged writes.
    needs_mark: bool,
    /// The update in the last `Join` that was sent.
    sent: DoubtUpdate,
    /// True if the device has lost commits that it had acknowledged, and the replica has not been refilled since.
    pub(super) is_reverted: bool,
    /// True if this joining replica has acknowledged writes that the group has lost. It gets no copies (rule FD9).
    pub(super) is_newer: bool,
    /// The writes in doubt that may have been acknowledged. They are lost if this is the only member (rule FD12).
    lost_writes: Vec<Doubt>,
}

/// Progress in settling the doubts that a device has reported.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Settlement {
    /// The replica may lack the writes in doubt.
    Open,
    /// The replica is equal to the others, and its device has yet to learn that.
    Due,
    #[default]
    Done,
}

impl ReplicaDoubts {
    /// Returns the writes that the replica may have acknowledged and then lost.
    pub(super) fn writes(&self) -> &[Doubt] {
        match self.settlement {
            Settlement::Open => &self.reported.writes,
            Settlement::Due | Settlement::Done => &[],
        }
    }

    /// Returns the lowest version for which one of [`writes`](Self::writes) may stand, if the device has merged them.
    pub(super) fn merged_from(&self) -> Option<Version> {
        self.reported.merged_from.filter(|_| !self.writes().is_empty())
    }

    /// Returns true if the replica may have lost a write to `range` that is newer than `version`.
    pub(super) fn has_write_above(&self, range: BlockRange, version: Version) -> bool {
        let mut writes = self.writes().iter();
        writes.any(|write| write.range.overlaps(&range) && write.version > version)
    }

    /// Records that the replica is equal to the others.
    pub(super) fn settle(&mut self) {
        (self.is_reverted, self.needs_mark) = (false, false);
        self.lost_writes.clear();
        if self.settlement == Settlement::Open {
            self.settlement = Settlement::Due;
        }
    }

    /// Settles the replica even if it has no doubts, which makes its device commit a batch. A `Join` that is already
    /// in flight does not count.
    pub(super) fn settle_with_commit(&mut self) {
        self.settle();
        (self.settlement, self.sent) = (Settlement::Due, DoubtUpdate::Keep);
    }

    /// Returns true if the device has no doubts left, and needs no update.
    pub(super) fn is_settled(&self) -> bool {
        self.settlement == Settlement::Done && !self.needs_mark
    }

    /// Returns true if the device must get a `Join`, even if it has the configuration.
    pub(super) fn needs_update(&self) -> bool {
        self.needs_mark || self.settlement == Settlement::Due
    }

    /// Returns the update for a `Join` that is about to be sent. `has_unreported_loss` is that of the device.
    pub(super) fn next_update(&mut self, has_unreported_loss: bool) -> DoubtUpdate {
        self.sent = match (self.needs_mark, self.settlement) {
            _ if has_unreported_loss => DoubtUpdate::DeviceReverted,
            (true, _) => DoubtUpdate::LostCommits,
            (false, Settlement::Due) => DoubtUpdate::Settle(self.reported.recorded_at),
            (false, _) => self.known_commit.map_or(DoubtUpdate::Keep, DoubtUpdate::Check),
        };
        self.sent
    }

    /// Takes the doubts in the response to a `Join`. Returns true if there are some that the holder did not know.
    fn take_response(&mut self, doubts: &Doubts) -> bool {
        self.known_commit = None;
        match std::mem::take(&mut self.sent) {
            DoubtUpdate::LostCommits | DoubtUpdate::DeviceReverted => self.needs_mark = false,
            // A device that keeps its doubts all the same must not get the request for ever.
            DoubtUpdate::Settle(_) if self.settlement == Settlement::Due => self.settlement = Settlement::Done,
            DoubtUpdate::Keep | DoubtUpdate::Check(_) | DoubtUpdate::Settle(_) => {}
        }
        if *doubts == self.reported {
            return false;
        }
        self.reported = doubts.clone();
        self.settlement = match doubts.is_empty() {
            true => Settlement::Done,
            false => Settlement::Open,
        };
        !doubts.is_empty()
    }
}

/// Returns true if the device of `replica` has lost commits, or the replica itself, and has not been refilled since.
fn may_lack_any_block(replica: &Replica) -> bool {
    replica.doubts.is_reverted || replica.has_lost_commits
}

/// Iterates over the writes that only `replica` had, that it has lost, and that have not been overwritten since.
fn lacking_writes(replica: &Replica) -> impl Iterator<Item = Doubt> {
    let writes = replica.doubts.lost_writes.iter().copied();
    writes.filter(move |write| replica.dirty.intersects_any(write.range, |_| true))
}

/// Returns true if the write `version` is in a committed snapshot of its own generation. Such a snapshot has waited for
/// all its writes (rules V9 and V10). A write of an earlier generation may have been open when its holder died.
fn is_confirmed_by_snapshot(cx: &Context, version: Version) -> bool {
    let (table, generation) = (&cx.views.table, version.generation());
    let cut = || table.committed_cut(table.view_of_version(version)?);
    // Meta has a member start empty if the volume may have given up writes of its snapshots (rule T3).
    generation > cx.views.lineage.views.rewritten && cut().is_some_and(|cut| cut.generation() == generation)
}

impl Group {
    /// Records the commit of the device in `slot` that the metadata servers knew of at the grant.
    pub(crate) fn set_known_commit(&mut self, slot: Slot, commit: CommitSeq) {
        self.replicas[slot].doubts.known_commit = Some(commit);
    }

    /// Returns true if the device in `slot` has lost commits, and has yet to record that for this replica.
    pub(crate) fn has_unrecorded_loss(&self, slot: Slot) -> bool {
        let doubts = &self.replicas[slot].doubts;
        doubts.needs_mark && doubts.is_reverted
    }

    /// Handles a member whose device has reconnected with fewer commits than it had reported to this holder (rule 27).
    /// The device records that in its next `Join`, so that later holders know it too.
    pub(crate) fn member_reverted(&mut self, cx: &mut Context, slot: Slot) {
        let replica = &mut self.replicas[slot];
        if replica.role != Role::Out {
            (replica.doubts.is_reverted, replica.doubts.needs_mark) = (true, true);
        }
        self.member_lost_commits(cx, slot);
    }

    /// Handles the doubts in a member's response to `Join`. Must run before the member counts for any read or quorum.
    pub(super) fn handle_doubts(&mut self, cx: &mut Context, slot: Slot, doubts: &Doubts) {
        let is_only_member = self.phase.is_serving() && self.in_sync == SlotMask::one(slot);
        let replica = &mut self.replicas[slot];
        let own = &mut replica.doubts;
        if own.sent == DoubtUpdate::DeviceReverted {
            cx.members[replica.member].has_unreported_loss = false;
        }
        // The only member's earlier doubts must not count twice, or a power cut would need an operator (rule FD12):
        //
        // 1. A power cut tears `w`. The holder sends `w` again, and acknowledges it.
        // 2. The power fails again before the doubt is settled.
        // 3. The device reports that doubt beside a new one, and `w` seems to be lost.
        let mut handled = match is_only_member {
            true => own.reported.clone(),
            false => Doubts::default(),
        };
        let has_asked_for_mark = matches!(own.sent, DoubtUpdate::LostCommits | DoubtUpdate::DeviceReverted);
        if !own.take_response(doubts) {
            return;
        }
        let is_new_mark = doubts.has_lost_commits && !handled.has_lost_commits;
        let is_reverted = is_new_mark && !cx.has_bug(Planted::LostCommitsTrusted);
        // Any other mark during a refill may stand for a second loss, which has undone the copies so far.
        let is_known = own.is_reverted && has_asked_for_mark;
        if is_reverted && !is_known {
            own.is_reverted = true;
            self.member_lost_commits(cx, slot);
        }
        for write in &doubts.writes {
            // A device may merge the ranges of its doubts, so only the versions are compared.
            if let Some(at) = handled.writes.iter().position(|it| it.version == write.version) {
                handled.writes.swap_remove(at);
            } else {
                self.doubt_write(cx, slot, write);
            }
        }
        if is_only_member {
            // Doubts that have come back must be settled again, which happens when the member is logged as caught up.
            self.log_behind(cx, slot);
        }
        let replica = &self.replicas[slot];
        if replica.role == Role::Joining && !replica.doubts.is_newer {
            match self.proposed_with(slot) {
                // The lost write may have replaced a discarded one, which only a comparison finds (rule 21).
                None => self.replicas[slot].distrust(),
                // The member has committed a batch since its last copy (rule FD1). But meta may defer its admission,
                // and the next proposal waits until the new doubts are settled.
                Some(_) => self.replicas[slot].is_commit_requested = false,
            }
        }
        let compared = self.phase.comparison().map(|comparison| comparison.participants());
        if compared.is_some_and(|compared| compared.contains(slot)) {
            self.reconcile_lost(cx);
        }
    }

    /// Stops relying on the member in `slot` for a write that it may have acknowledged and then lost (rule FD5).
    fn doubt_write(&mut self, cx: &mut Context, slot: Slot, doubt: &Doubt) {
        // A device accepts no repair in a snapshot that it is told to have completely (rule T3).
        self.replicas[slot].synced_through = Version::ZERO;
        let is_own = doubt.version.generation() == cx.holder.generation;
        let write = self.io.writes.get_mut(&doubt.version.seq().get());
        let open = write.filter(|write| is_own && !write.acknowledged);
        let is_open = open.is_some();
        if let Some(write) = open
            && write.durable.remove(slot)
        {
            write.unsent.insert(slot);
            write.doubtful.insert(slot);
        }
        let Some(view) = cx.views.table.view_of_version(doubt.version) else {
            return;
        };
        let others = self.in_sync.minus(SlotMask::one(slot));
        let remaining = self.proposed_with(slot).map_or(others, |proposed| others.and(proposed));
        let lacks = match is_open {
            // A power cut may tear a write on all members. The last one still counts as having the earlier content.
            true => remaining
                .iter()
                .any(|other| self.replicas[other].holds(view, doubt.range)),
            // A copy to the only member came from the origin of a clone, and nobody could repair it.
            false => is_own || !others.is_empty(),
        };
        if lacks && self.phase.is_serving() && !cx.has_bug(Planted::DoubtIgnored) {
            coverage::hit(Mark::DoubtInServedGroup);
            self.mark_dirty(slot, view, doubt.range);
            // A pending change may make this the only member, although there are others now.
            let lost_writes = &mut self.replicas[slot].doubts.lost_writes;
            if !is_open && !lost_writes.contains(doubt) {
                lost_writes.push(*doubt);
            }
        }
        // The doubts are settled when the member is logged as caught up.
        self.log_behind(cx, slot);
    }

    /// Returns the new in-sync set, if a served group has proposed the admission of the joining member in `slot`.
    fn proposed_with(&self, slot: Slot) -> Option<SlotMask> {
        let change = self
            .change
            .filter(|change| change.step != Step::Planned && self.phase.is_serving())?;
        change
            .in_sync
            .minus(self.in_sync)
            .contains(slot)
            .then_some(change.in_sync)
    }

    /// Records that a member is equal to the others, and has its device forget its doubts.
    pub(super) fn trust(&mut self, cx: &mut Context, slot: Slot) {
        self.replicas[slot].trust();
        if self.replicas[slot].doubts.needs_update() {
            self.join(cx, slot);
        }
    }

    /// Returns the in-sync members that have lost commits, and have not been refilled since.
    pub(super) fn reverted(&self) -> SlotMask {
        self.slots(|replica| replica.doubts.is_reverted).and(self.in_sync)
    }

    /// Has the client attach the volume again if the only available member of a served group may have lost writes. A
    /// served group can't compare a single member, so it could neither report its wait nor admit a replacement.
    pub(super) fn renew_if_last_member_is_in_doubt(&mut self, cx: &mut Context) {
        let available = self.in_sync.minus(self.abandoned_members(cx));
        let is_in_doubt = |slot: Slot| {
            let replica = &self.replicas[slot];
            let doubts = &replica.doubts;
            let has_doubts = doubts.is_reverted || !doubts.writes().is_empty();
            replica.joined && !replica.is_complete() && has_doubts && !doubts.needs_mark
        };
        let has_other_copy = available != self.in_sync || self.may_need_rescue_set();
        if available.len() != 1 || !available.iter().all(is_in_doubt) || !has_other_copy || self.awaits_renewal {
            return;
        }
        match cx.is_meta_fresh() {
            true => self.await_renewal(cx),
            false => cx.meta.needs_refresh = true,
        }
    }

    /// Returns true if a member may have returned to a state that is older than the rescue set (rule FD4). A write in
    /// doubt is newer than that set, so a new attachment would give it up without a wait.
    fn may_need_rescue_set(&self) -> bool {
        !self.config.rescue.is_empty() && !self.reverted().is_empty()
    }

    /// Returns the only in-sync member of a served group if it has lost acknowledged writes that no rescue set can have
    /// (rule FD12). Empty once an operator has accepted the loss, because the renewal is due then.
    pub(super) fn only_member_with_loss(&self) -> SlotMask {
        let is_only_copy = self.phase.is_serving() && self.in_sync.len() == 1 && !self.may_need_rescue_set();
        if !is_only_copy || self.is_renewal_due || self.awaits_renewal {
            return SlotMask::NONE;
        }
        let lacking = self.slots(|replica| may_lack_any_block(replica) || lacking_writes(replica).next().is_some());
        lacking.and(self.in_sync)
    }

    /// Returns the writes that the only member has lost, oldest first. Empty if any block may be affected.
    pub(super) fn writes_lost_by_only_member(&self) -> Vec<Doubt> {
        let members = self.only_member_with_loss().minus(self.slots(may_lack_any_block));
        let writes = members.iter().flat_map(|slot| lacking_writes(&self.replicas[slot]));
        let mut writes: Vec<Doubt> = writes.collect();
        writes.sort_by_key(|write| write.version);
        writes
    }

    /// Returns the members to compare, out of the `present` ones (rule FD4). Those that have lost commits are left out
    /// if no other is missing, and the rest suffices: they may also have blocks that were undone long ago.
    pub(super) fn members_to_compare(&self, cx: &Context, present: SlotMask) -> SlotMask {
        let witnesses = present.minus(self.reverted());
        match present == self.in_sync && witnesses.len() >= self.seal_quorum(cx) {
            true => witnesses,
            false => present,
        }
    }

    /// Returns the devices for which the comparison waits, because members have lost commits and the others are too few
    /// to have every acknowledged write (rule FD4). Otherwise:
    ///
    /// 1. a and b acknowledge `v`, and c lags.
    /// 2. a returns to an earlier state, and b is down.
    /// 3. a and c agree on the old value. b is ejected, and its resync undoes `v`.
    pub(super) fn awaited_for_lost_commits(&self, cx: &Context) -> SlotMask {
        let (present, reverted) = (self.present(), self.reverted());
        let needed = self.seal_quorum(cx);
        if present.len() < needed || present.minus(reverted).len() >= needed || cx.has_bug(Planted::LostCommitsTrusted)
        {
            return SlotMask::NONE;
        }
        // A group that has continued with a single replica keeps an older one, which may now be the newest. The
        // destination of an only replica's move has got each write too.
        let rescue = self.slots(|replica| self.config.rescue.contains(&cx.members[replica.member].device));
        let rescue = match reverted == self.in_sync {
            true if self.in_sync.len() == 1 => rescue.or(self.joining),
            true => rescue,
            false => SlotMask::NONE,
        };
        let awaited = self.in_sync.or(rescue).minus(present);
        awaited.minus(self.startup.loss_accepted)
    }

    /// Returns true if a member's response shows that this holder had got further than it remembers (rule FD15).
    pub(crate) fn has_forgotten_writes(&self, cx: &Context, joined: &Joined) -> bool {
        let is_own_above =
            |theirs: Version, ours: Version| theirs.generation() == cx.holder.generation && theirs > ours;
        // New writes may have used up the forgotten numbers before the member responds. They can't raise the watermark.
        let is_ahead = is_own_above(joined.newest, self.last_version(cx)) || is_own_above(joined.stable, self.stable);
        is_ahead && !cx.has_bug(Planted::ForgottenWritesIgnored)
    }

    /// Returns true if the group may have undone the write `version` on purpose, so that its absence proves nothing.
    fn may_have_given_up(&self, cx: &Context, version: Version) -> bool {
        // The writes that a generation gives up are older than itself. So its own writes remain a proof, although their
        // watermark no longer shortens a resync (rule 72).
        version.generation() < cx.views.lineage.views.rewritten
            || self.config.origin.loss_accepted
            || self.has_dropped_writes
    }

    /// Returns the compared members that lack a write which all of them once had, by the watermark of one (rule FD14).
    /// They have listed `segment`, and no intact block up to the version `above`.
    pub(super) fn behind_watermark(
        &self,
        cx: &Context,
        compared: SlotMask,
        segment: &Segment,
        above: Version,
    ) -> SlotMask {
        let listed = || compared.iter().zip(&segment.states);
        let is_proof = |(slot, state): &(Slot, &BlockState)| {
            let replica = &self.replicas[*slot];
            state.version > above.max(Version::OF_ORIGIN)
                && state.version <= replica.stable
                && state.version.generation() < cx.holder.generation
                && !replica.doubts.is_reverted
                && !self.may_have_given_up(cx, state.version)
                && !cx.has_bug(Planted::WatermarkGapIgnored)
        };
        let Some(proven) = listed().filter(is_proof).map(|(_, state)| state.version).max() else {
            return SlotMask::NONE;
        };
        // Another member's doubt counts too, because this one may have been filled from it (rule 33).
        let is_in_doubt = |version| {
            compared
                .iter()
                .any(|it| self.replicas[it].doubts.has_write_above(segment.range, version))
        };
        let has_lost = |(slot, state): &(Slot, &BlockState)| {
            state.version < proven
                && state.content != Content::Damaged
                && !self.replicas[*slot].doubts.is_reverted
                && !is_in_doubt(state.version)
        };
        listed().filter(has_lost).map(|(slot, _)| slot).collect()
    }

    /// Returns the compared members that have lost the resync which had undone one of their writes (rule FD14): another
    /// member lacks that write, although its watermark is of a later generation. They have listed `segment`, and no
    /// intact block up to the version `above`.
    pub(super) fn with_undone_write(
        &self,
        cx: &Context,
        compared: SlotMask,
        segment: &Segment,
        above: Version,
    ) -> SlotMask {
        let listed = || compared.iter().zip(&segment.states);
        let is_unsound = |(slot, state): (Slot, &BlockState)| {
            let replica = &self.replicas[slot];
            state.content == Content::Damaged
                || may_lack_any_block(replica)
                || replica.doubts.has_write_above(segment.range, Version::ZERO)
        };
        if listed().any(is_unsound) || cx.has_bug(Planted::WatermarkGapIgnored) {
            return SlotMask::NONE;
        }
        let is_undone = |version: Version| {
            let is_witness = |(slot, state): (Slot, &BlockState)| {
                state.version < version && version.generation() < self.replicas[slot].stable.generation()
            };
            version > above.max(Version::OF_ORIGIN) && listed().any(is_witness) && !self.may_have_given_up(cx, version)
        };
        // A write below the member's own watermark is evidence against the others instead.
        let has_undone = |(slot, state): &(Slot, &BlockState)| {
            state.version > self.replicas[*slot].stable && is_undone(state.version)
        };
        listed().filter(has_undone).map(|(slot, _)| slot).collect()
    }

    /// Returns true if the newest write of one of `members` is below another's watermark, some member is missing, and the
    /// comparison has yet to show whether commits were lost (rule FD14).
    pub(super) fn may_be_behind_watermark(&self, cx: &Context, members: SlotMask) -> bool {
        if self.in_sync.minus(members).is_empty() || self.phase.comparison().is_some_and(|it| it.is_merged()) {
            return false;
        }
        let replicas = |slots: SlotMask| slots.iter().map(|slot| &self.replicas[slot]);
        // A member that is too slow for a read has reported its watermark all the same.
        let known = members.or(self.joined().and(self.in_sync));
        // The first watermark of a generation has the number zero, and names no write.
        let stable_writes = replicas(known).map(|it| it.stable.min(it.newest));
        let proven = stable_writes.filter(|it| it.seq().get() > 0).max().unwrap_or_default();
        !self.may_have_given_up(cx, proven) && replicas(members).any(|it| it.newest < proven)
    }

    /// Treats `members` as having lost commits, and starts the comparison again (rule FD14).
    pub(super) fn distrust_behind_watermark(&mut self, cx: &mut Context, members: SlotMask) {
        for slot in members.iter() {
            let m = self.member_at(slot);
            let (group, device) = (self.index, cx.members[m].device);
            cx.notice(Notice::BehindWatermark { group, device });
            cx.members.behind_watermark.push(m);
            self.distrust_unless_served(cx, slot);
        }
    }

    /// Treats the in-sync member in `slot` as having lost commits, because some group has found its device behind a
    /// watermark (rule FD14). A served group has compared all its members, so it has no use for that.
    pub(crate) fn distrust_unless_served(&mut self, cx: &mut Context, slot: Slot) {
        if self.phase.is_serving() || !self.in_sync.minus(self.reverted()).contains(slot) {
            return;
        }
        self.member_reverted(cx, slot);
        self.join(cx, slot);
        // These reads may have counted the member's responses.
        self.queue_early_reads();
        self.reconcile_lost(cx);
        self.touch(cx);
    }

    /// Returns true if the joining member `target` has a write that is known to be acknowledged, and that the group has
    /// lost since (rule FD9). `own` is its version of a block of which the group has only an older one.
    pub(super) fn proves_loss(&self, cx: &Context, target: Slot, own: Version) -> bool {
        let replica = &self.replicas[target];
        replica.role == Role::Joining
            && (own <= replica.stable || is_confirmed_by_snapshot(cx, own))
            && !self.may_have_given_up(cx, own)
            && !cx.has_bug(Planted::NewerReplicaOverwritten)
    }

    /// Returns true if the group's version `source` of a block is a write-back of content that is older than `own`, the
    /// version of a joining member. The higher version of the write-back would otherwise hide that loss (rule FD9).
    pub(super) fn has_written_back_older(&self, cx: &Context, source: Version, own: Version) -> bool {
        let base = self.write_back_bases.get(&source.seq().get());
        source.generation() == cx.holder.generation
            && own.generation() < cx.holder.generation
            && base.is_some_and(|base| own > Version::OF_ORIGIN.max(*base))
    }

    /// Stops the resync of `target`, which has writes that the group has lost. Its device records that, so that a later
    /// holder does not skip the blocks below its watermark.
    pub(super) fn keep_newer_replica(&mut self, cx: &mut Context, target: Slot) {
        coverage::hit(Mark::NewerReplicaKept);
        let replica = &mut self.replicas[target];
        (replica.doubts.is_newer, replica.doubts.needs_mark) = (true, true);
        replica.has_lost_commits = true;
        replica.distrust();
        replica.dirty.clear();
        self.join(cx, target);
    }
}
