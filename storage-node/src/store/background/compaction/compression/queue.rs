//! A queue of index pages that compression must visit once their changes are old enough.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};
use cairn_proto::time::Time;

use crate::store::background::window::{Walk, Walker};
use crate::store::index::chunk::ChunkKey;
use crate::store::limits::{COMPRESSION_CHUNKS_MAX, COMPRESSION_INTERVALS_MAX};

/// Index pages of one replica that are to be visited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PageSet {
    pub(super) group: GroupId,
    /// The chunk of the pages, or `None` for all pages of the replica.
    chunk: Option<ChunkIndex>,
    /// Lowest layer of the chunk to visit.
    layer: Layer,
    /// Bitmask of the chunk's pages.
    pages: u64,
    /// Highest version of the blocks that are cold at the time of the visit.
    pub(super) cold_through: Version,
}

impl PageSet {
    /// Returns the `pages` of chunk `key`, in its layer and all higher ones.
    pub(super) fn of_chunk(key: ChunkKey, pages: u64, cold_through: Version) -> PageSet {
        PageSet {
            group: key.group,
            chunk: Some(key.chunk),
            layer: key.layer,
            pages,
            cold_through,
        }
    }

    pub(super) fn of_replica(group: GroupId, cold_through: Version) -> PageSet {
        PageSet {
            group,
            chunk: None,
            layer: Layer(0),
            pages: 0,
            cold_through,
        }
    }

    pub(super) fn walk(&self) -> Walk {
        let mut walk = match self.chunk {
            Some(chunk) => Walk::over_pages(ChunkKey::lowest(self.group, chunk).in_layer(self.layer), self.pages),
            None => Walk::over_replica(self.group),
        };
        walk.set_walker(Walker::Compression);
        walk
    }

    fn key(&self) -> SetKey {
        (self.group, self.chunk)
    }

    fn include(&mut self, other: PageSet) {
        self.layer = self.layer.min(other.layer);
        self.pages |= other.pages;
        self.cold_through = self.cold_through.max(other.cold_through);
    }
}

type SetKey = (GroupId, Option<ChunkIndex>);

/// The pages that were changed within one interval of time. Never empty.
#[derive(Debug)]
struct Interval {
    first_change: Time,
    last_change: Time,
    sets: BTreeMap<SetKey, PageSet>,
}

/// Pages to visit, oldest changes first. Kept in memory only.
///
/// The `delay` after which a change is due is an argument of each call, because it shrinks as the device fills.
#[derive(Debug, Default)]
pub(super) struct PageQueue {
    intervals: VecDeque<Interval>,
    /// Total number of sets in all intervals.
    sets: usize,
}

impl PageQueue {
    /// Whether the queue is too long to take `set`. Entire replicas are always taken, since their number is bounded.
    pub(super) fn is_full_for(&self, set: &PageSet) -> bool {
        self.sets >= COMPRESSION_CHUNKS_MAX && set.chunk.is_some()
    }

    /// Adds pages that were changed at `now`.
    pub(super) fn push(&mut self, now: Time, delay: Duration, set: PageSet) {
        let is_closed = |last: &Interval| now.saturating_since(last.first_change) > delay / 2;
        if self.intervals.back().is_none_or(is_closed) && self.intervals.len() < COMPRESSION_INTERVALS_MAX {
            self.intervals.push_back(Interval {
                first_change: now,
                last_change: now,
                sets: BTreeMap::new(),
            });
        }
        let interval = self.intervals.back_mut().expect("an interval is open");
        interval.last_change = now;
        let held = interval.sets.entry(set.key()).or_insert_with(|| {
            self.sets += 1;
            set
        });
        held.include(set);
    }

    /// Returns the time from which the oldest pages are due, or `None` if the queue is empty.
    pub(super) fn due_at(&self, delay: Duration) -> Option<Time> {
        self.intervals.front().map(|oldest| oldest.last_change + delay)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Whether any pages of the replica of `group` are queued.
    pub(super) fn has_pages_of(&self, group: GroupId) -> bool {
        let mut firsts = self
            .intervals
            .iter()
            .filter_map(|it| it.sets.range((group, None)..).next());
        firsts.any(|(_, set)| set.group == group)
    }

    /// Removes the next pages that are due at `now`. A chunk that is due for several intervals is returned once.
    pub(super) fn pop(&mut self, now: Time, delay: Duration) -> Option<PageSet> {
        self.due_at(delay).filter(|at| *at <= now)?;
        let mut next = *self.intervals.front()?.sets.values().next()?;
        for interval in self.intervals.iter_mut().take_while(|it| it.last_change + delay <= now) {
            if let Some(set) = interval.sets.remove(&next.key()) {
                self.sets -= 1;
                next.include(set);
            }
        }
        self.intervals.retain(|interval| !interval.sets.is_empty());
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn set(chunk: u32, pages: u64, version: u64) -> PageSet {
        let key = ChunkKey::lowest(ChunkKey::MIN.group, ChunkIndex(chunk));
        PageSet::of_chunk(key, pages, Version::from_bits(version))
    }

    #[test]
    fn constantly_written_chunk_is_due_for_compression_only_for_its_old_writes() {
        let minute = |number| Time::ZERO + Duration::from_secs(60 * number);
        let mut queue = PageQueue::default();
        for number in 0..90 {
            queue.push(minute(number), HOUR, set(0, 1, number));
            assert_eq!(queue.pop(minute(number), HOUR), None);
        }
        assert_eq!(queue.pop(minute(90), HOUR), Some(set(0, 1, 30)));
        assert_eq!(queue.pop(minute(90), HOUR), None);
        assert_eq!(queue.pop(minute(90), Duration::ZERO), Some(set(0, 1, 89)));
        assert_eq!((queue.due_at(HOUR), queue.sets), (None, 0));
    }
}
