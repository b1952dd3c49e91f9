//! Finds the blocks to copy to a member that is joining or has lost writes, by comparing it with a complete member
//! (rules 21, 22 and 27).

use super::damage::blocks_of;
use crate::block::{BlockState, Content, Cursor};
use crate::ids::{ChunkIndex, Seq, Version};
use crate::message::Collected;
use crate::planted::Planted;
use crate::replication::attachment::context::Context;
use crate::replication::group::listing::{ListStream, Segment, has_only_known_views, is_ended, next_segment};
use crate::replication::group::{Group, GroupQuery, Replica, Role, Slot};

/// A running comparison of a replica that needs a resync (the target) with an up-to-date replica, the source. It
/// compares which write each block comes from, to find the blocks that must be copied.
pub(crate) struct ResyncComparison {
    id: u64,
    source: Slot,
    /// Source and target of the resync agree on all writes up to this version, so they list only blocks that are newer
    /// or damaged (rule 72).
    above: Version,
    /// Version of the last write issued before the resync comparison started. Used to recognize the writes that started
    /// during the comparison, which have higher versions.
    cut: Version,
    /// The block lists of the source and of the target, in this order.
    streams: [ListStream; 2],
}

impl ResyncComparison {
    /// Returns the slot (member index) of the up-to-date member that the resync target is compared with.
    pub(crate) fn source(&self) -> Slot {
        self.source
    }

    /// Restarts the comparison of the two replicas at `chunk`, under the new request id `id`. Needed when a snapshot is
    /// deleted during the comparison: its blocks move to the next snapshot, so the block lists in flight are out of
    /// date (rule V16). The chunks before `chunk` stay equal, and are not compared again.
    pub(crate) fn repeat_chunk(&mut self, id: u64, chunk: ChunkIndex) {
        self.id = id;
        self.streams = [ListStream::from_chunk(chunk), ListStream::from_chunk(chunk)];
    }
}

impl Group {
    /// Advances the resync of the replica `target`, which compares it with an up-to-date replica to find the blocks
    /// that must be copied. Returns false if there is no up-to-date replica and none is expected.
    pub(super) fn advance_compare(&mut self, cx: &mut Context, target: Slot) -> bool {
        let refusing = self.slots(|replica| replica.health.refusals.is_some());
        let unresponsive = self.slots(|replica| replica.unresponsive);
        let given_up = self.abandoned_members(cx);
        let usable = |replica: &Replica| replica.joined && replica.is_complete() && !replica.behind;
        let complete = self.slots(usable).and(self.readable()).and(self.sources());
        let sources = complete.minus(unresponsive);
        self.replicas[target]
            .compare
            .take_if(|compare| !sources.contains(compare.source));
        if self.replicas[target].compare.is_none() {
            let rank = |slot: &Slot| (refusing.contains(*slot), self.is_slow(cx, *slot));
            let Some(source) = sources.iter().min_by_key(rank) else {
                // Not stuck yet: an unresponsive member may recover, or in-flight copies may make a member complete.
                let copies = self.replicas.values().any(|replica| !replica.jobs.is_empty());
                return copies || !complete.minus(given_up).is_empty();
            };
            self.start_compare(cx, target, source);
        }
        let mut compare = self.replicas[target].compare.take().expect("made above");
        while self.replicas[target].dirty.has_room()
            && let Some(segment) = next_segment(&mut compare.streams)
        {
            self.replicas[target].compared = segment.range.chunk();
            self.note_difference(cx, target, &compare, &segment);
            if self.replicas[target].doubts.is_newer {
                return true;
            }
        }
        for (slot, stream) in [compare.source, target].into_iter().zip(&mut compare.streams) {
            if let Some(from) = stream.next_request() {
                let what = GroupQuery::Compare { target, id: compare.id };
                self.collect(cx, slot, (from, Cursor::END), compare.above, what);
            }
        }
        if is_ended(&compare.streams) {
            self.replicas[target].stale = false;
            self.touch(cx);
        } else {
            self.replicas[target].compare = Some(compare);
        }
        true
    }

    /// Starts comparing `target` with `source`, resuming at the chunk where an interrupted comparison stopped.
    fn start_compare(&mut self, cx: &Context, target: Slot, source: Slot) {
        let id = self.next_job;
        self.next_job += 1;
        // The source may list a block before it receives an acknowledged write of it, so mark such blocks dirty.
        for write in self.io.writes.values() {
            if write.acknowledged && !write.pending.contains(target) {
                self.replicas[target].dirty.insert(write.layer, write.range);
            }
        }
        let above = self.shared_until(cx, target);
        // A source that has forgotten its damage lists no lost block up to `above`, and the target has all of those.
        self.replicas[target].may_hold_lost_blocks |= above > Version::ZERO && !self.lost.is_empty();
        let chunk = self.replicas[target].compared;
        self.replicas[target].compare = Some(ResyncComparison {
            id,
            source,
            above,
            cut: self.last_version(cx),
            streams: [ListStream::from_chunk(chunk), ListStream::from_chunk(chunk)],
        });
    }

    /// Returns the version of the last write up to which the returning replica `target` is known to match the others,
    /// so that its resync can skip older blocks. This is the watermark stored on the replica, or zero if older blocks
    /// may have changed since (rule 72).
    fn shared_until(&self, cx: &Context, target: Slot) -> Version {
        let replica = &self.replicas[target];
        let is_rewritten = cx.flattens() || self.is_watermark_outdated(cx, target);
        let stable = replica.complete_through();
        let is_trusted = replica.role == Role::Joining && !replica.has_lost_commits;
        match is_trusted && (!is_rewritten || cx.has_bug(Planted::OldWatermarkTrusted)) {
            _ if cx.has_bug(Planted::WholeRejoin) => Version::ZERO,
            true if replica.stable.generation() == cx.holder.generation => stable,
            // Disks that lied about flushes may have lost writes above their own watermarks before this holder could
            // notice. If an earlier holder has continued without such writes, the last of them prove it (rule FD9).
            true => {
                let seq =
                    Seq::new(stable.seq().get().saturating_sub(cx.limits.rechecked_writes)).expect("it is not higher");
                Version::new(stable.generation(), seq).min(self.compared_above)
            }
            false => Version::ZERO,
        }
    }

    /// Returns true if the group's blocks may have changed, or gone back, below the watermark of the replica `target`.
    fn is_watermark_outdated(&self, cx: &Context, target: Slot) -> bool {
        self.replicas[target].stable.generation() <= cx.views.lineage.views.rewritten
            || self.config.origin.loss_accepted
            || self.has_dropped_writes
    }

    /// Marks a segment of blocks as dirty on `target` if it differs from the source there.
    fn note_difference(&mut self, cx: &mut Context, target: Slot, compare: &ResyncComparison, segment: &Segment) {
        let layer = segment.layer;
        let range = segment.range;
        let source = segment.states[0];
        let mut own = segment.states[1];
        if own == BlockState::ABSENT && source.version <= compare.above {
            // The source listed the block only because it is damaged there. The target has that version.
            own.version = source.version;
        }
        self.lost.observe_version(layer, range, source.version);
        let is_lost = self.lost.intersects(layer, range);
        let is_settled = self.is_base_final();
        let proves_loss = self.proves_loss(cx, target, own.version);
        let is_hidden = self.has_written_back_older(cx, source.version, own.version);
        let replica = &mut self.replicas[target];
        // A higher version of this generation is a write that arrived after the source was listed. Any other higher
        // version is a write that was never acknowledged, and is replaced (rule 21).
        let is_live = own.version.generation() == cx.holder.generation;
        let is_higher = own.version > source.version.max(compare.above).max(Version::OF_ORIGIN)
            && !is_live
            && !cx.has_bug(Planted::ResyncByHighest);
        if is_higher {
            replica.higher_blocks.insert(layer, range);
            replica.has_higher_snapshot |= layer != cx.head();
            if is_lost {
                replica.note_higher_lost(range);
            }
        }
        // A device forgets its damage when it restarts, so the source may list a lost block as intact.
        replica.may_hold_lost_blocks |= is_lost && own.version == source.version && own.content != Content::Damaged;
        if source.content == Content::Damaged && is_lost {
            // No member has a good copy of the block, except perhaps the target.
            if own.version < source.version {
                replica.dirty.insert(layer, range);
            }
            replica.may_hold_lost_blocks |= own.version > source.version;
            return;
        }
        let lacks =
            own.version < source.version && !Group::is_tracked(&self.io.writes, cx, source.version, compare.cut);
        if is_higher && is_lost {
            // The source has an older version of a lost block, and the target's may be the newest. Keep it until all
            // members are compared.
            for block in blocks_of(range).filter(|block| !self.lost.intersects(layer, *block)) {
                replica.dirty.insert(layer, block);
            }
            replica.may_hold_lost_blocks = true;
        } else if (is_higher || is_hidden) && proves_loss {
            self.keep_newer_replica(cx, target);
        } else if is_higher && !is_settled {
            replica.higher = true;
        } else if lacks || is_higher || own.content == Content::Damaged {
            replica.dirty.insert(layer, range);
            if own.content == Content::Damaged {
                self.report_damaged_range(cx, target, &[(layer, range)]);
            }
        }
    }

    /// Handles a page of the source's or the target's block list for the comparison `id`.
    pub(crate) fn compare_page(&mut self, cx: &mut Context, target: Slot, id: u64, slot: Slot, page: Collected) {
        let compare = self.replicas[target].compare.as_mut();
        let Some(compare) = compare.filter(|compare| compare.id == id) else {
            return;
        };
        let stream = usize::from(slot != compare.source);
        if !has_only_known_views(&page, &cx.views.table) || !compare.streams[stream].take(page) {
            let m = self.replicas[slot].member;
            cx.log_refusal(
                m,
                "protocol error: the device listed blocks out of order, or in unknown snapshots".to_string(),
            );
            return self.compare_lost(cx, target, id);
        }
        self.touch(cx);
    }

    /// Aborts the comparison `id` of the replica `target` with its resync source. A later comparison resumes where it
    /// stopped.
    pub(crate) fn compare_lost(&mut self, cx: &mut Context, target: Slot, id: u64) {
        let compare = &mut self.replicas[target].compare;
        compare.take_if(|compare| compare.id == id);
        self.arm_retry(cx);
    }
}
