//! A member that joins, or has forgotten something, is compared with a complete one (rules 21, 22 and 27).

use super::damage::blocks_of;
use crate::block::{Content, Cursor};
use crate::ids::{ChunkIndex, Version};
use crate::message::Collected;
use crate::replication::attachment::context::Context;
use crate::replication::group::listing::{Stream, is_ended, names_views, next_segment};
use crate::replication::group::{Ask, Group, Replica, Slot};

/// The comparison of such a member with a complete one.
pub(crate) struct Compare {
    id: u64,
    source: Slot,
    /// All chunks before this one are compared.
    chunk: ChunkIndex,
    /// What the source holds, and what the member holds.
    streams: [Stream; 2],
}

impl Compare {
    /// The slot of the complete member.
    pub(crate) fn source(&self) -> Slot {
        self.source
    }

    /// Views have merged, so the lists begin anew (rule V16). Chunks that were equal in each view are still equal.
    pub(crate) fn repeat_chunk(&mut self, id: u64) {
        self.id = id;
        self.streams = [Stream::from_chunk(self.chunk), Stream::from_chunk(self.chunk)];
    }
}

impl Group {
    /// Continues the comparison of a member. False if there is no complete member to compare it with.
    pub(super) fn go_on_compare(&mut self, cx: &mut Context, target: Slot) -> bool {
        let refusing = self.slots(|replica| replica.health.refuses.is_some());
        let (silent, given_up) = (self.slots(|replica| replica.silent), self.given_up(cx));
        let usable = |replica: &Replica| replica.joined && replica.is_complete() && !replica.behind;
        let settled = self.is_base_final();
        let complete = self.slots(usable).and(self.readable()).and(self.sources());
        let sources = complete.minus(silent);
        if let Some(compare) = &self.replicas[target].compare
            && !sources.contains(compare.source)
        {
            self.replicas[target].compare = None;
        }
        if self.replicas[target].compare.is_none() {
            let willing = sources.minus(refusing);
            let Some(source) = willing.iter().chain(sources.iter()).next() else {
                // A silent member may answer again, or copies on their way may complete one.
                let copies = self.replicas.values().any(|replica| !replica.jobs.is_empty());
                return copies || !complete.minus(given_up).is_empty();
            };
            let id = self.next_job;
            self.next_job += 1;
            // The source may list a block before it gets an acknowledged write of it: such blocks count as lacking.
            for write in self.io.writes.values() {
                if write.acknowledged && !write.pending.contains(target) {
                    self.replicas[target].dirty.insert(write.layer, write.range);
                }
            }
            self.replicas[target].compare = Some(Compare {
                id,
                source,
                chunk: ChunkIndex(0),
                streams: [Stream::new(), Stream::new()],
            });
        }
        let replica = &mut self.replicas[target];
        let compare = replica.compare.as_mut().expect("made above");
        let mut rotten = Vec::new();
        let (generation, by_highest) = (cx.holder.generation, cx.limits.resync_by_highest());
        while replica.dirty.exact_chunks() < cx.limits.lack_chunks_exact_max.max(2) - 1
            && let Some(segment) = next_segment(&mut compare.streams)
        {
            let (source, own) = (segment.states[0], segment.states[1]);
            compare.chunk = segment.range.chunk();
            self.lost.saw(segment.layer, segment.range, source.version);
            // A higher version of this generation is a write that came after the source was asked. Any other higher
            // version is a write that nobody was told of, and is replaced (rule 21).
            if source.content == Content::Damaged && self.lost.intersects(segment.layer, segment.range) {
                // No member has the block, except perhaps this one.
                if own.version < source.version {
                    replica.dirty.insert(segment.layer, segment.range);
                } else if own.version > source.version || own.content != Content::Damaged {
                    replica.may_have_lost = true;
                }
                continue;
            }
            let live = own.version.generation() == generation;
            let higher = own.version > source.version.max(Version::OF_ORIGIN) && !live && !by_highest;
            if higher && self.lost.intersects(segment.layer, segment.range) {
                // The source has an older version of a lost block, and this one may be the newest. It is kept until all
                // members are compared.
                for block in blocks_of(segment.range).filter(|block| !self.lost.intersects(segment.layer, *block)) {
                    replica.dirty.insert(segment.layer, block);
                }
                replica.may_have_lost = true;
            } else if higher && !settled {
                replica.higher = true;
            } else if own.version < source.version || higher || own.content == Content::Damaged {
                replica.dirty.insert(segment.layer, segment.range);
                if own.content == Content::Damaged {
                    rotten.push((segment.layer, segment.range));
                }
            }
        }
        let (id, source) = (compare.id, compare.source);
        let ended = is_ended(&compare.streams);
        let asks = [(source, compare.streams[0].ask()), (target, compare.streams[1].ask())];
        if ended {
            replica.compare = None;
            replica.stale = false;
            self.touch(cx);
        }
        self.tell_damages(cx, target, &rotten);
        for (slot, from) in asks {
            if let Some(from) = from {
                let what = Ask::Compare { target, id };
                self.collect(cx, slot, (from, Cursor::END), Version::ZERO, what);
            }
        }
        true
    }

    /// A page of one of the two lists.
    pub(crate) fn compare_page(&mut self, cx: &mut Context, target: Slot, id: u64, slot: Slot, page: Collected) {
        let compare = self.replicas[target].compare.as_mut();
        let Some(compare) = compare.filter(|compare| compare.id == id) else {
            return;
        };
        let stream = usize::from(slot != compare.source);
        if !names_views(&page, &cx.views.table) || !compare.streams[stream].take(page) {
            let m = self.replicas[slot].member;
            cx.refused(m, "it listed its blocks out of order, or in unknown views".to_string());
            return self.compare_lost(cx, target, id);
        }
        self.touch(cx);
    }

    /// This comparison can't continue: it starts anew.
    pub(crate) fn compare_lost(&mut self, cx: &mut Context, target: Slot, id: u64) {
        let compare = &mut self.replicas[target].compare;
        compare.take_if(|compare| compare.id == id);
        self.arm_retry(cx);
    }
}
