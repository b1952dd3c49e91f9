//! Sets of block numbers, and their encoding in the peer protocol.

use std::ops::Range;

use cairn_proto::limits::BLOCK_BYTES;

use crate::error::{Result, ensure};
use crate::limits::LIST_RUNS_MAX;

/// Block size in bytes, as a `u64`.
pub(crate) const BLOCK: u64 = BLOCK_BYTES as u64;

/// A set of blocks as sorted runs, which are not empty and do not touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct BlockSet(Vec<Range<u64>>);

impl BlockSet {
    pub(crate) fn runs(&self) -> &[Range<u64>] {
        &self.0
    }

    pub(crate) fn blocks(&self) -> impl Iterator<Item = u64> {
        self.0.iter().cloned().flatten()
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|run| run.end - run.start).sum()
    }

    /// Returns the block after the last one, or 0 for an empty set.
    pub(crate) fn end(&self) -> u64 {
        self.0.last().map_or(0, |run| run.end)
    }

    /// Adds a run that starts no earlier than the last one.
    pub(crate) fn push(&mut self, run: Range<u64>) {
        match self.0.last_mut() {
            _ if run.is_empty() => {}
            Some(last) if run.start <= last.end => last.end = last.end.max(run.end),
            _ => self.0.push(run),
        }
    }

    pub(crate) fn within(&self, range: Range<u64>) -> BlockSet {
        let candidates = &self.0[self.0.partition_point(|run| run.end <= range.start)..];
        let overlapping = candidates.iter().take_while(|run| run.start < range.end);
        overlapping
            .map(|run| run.start.max(range.start)..run.end.min(range.end))
            .collect()
    }

    pub(crate) fn intersects(&self, other: &BlockSet) -> bool {
        self.0.iter().any(|run| !other.within(run.clone()).0.is_empty())
    }

    pub(crate) fn union(&self, other: &BlockSet) -> BlockSet {
        let mut runs = [self.runs(), other.runs()].concat();
        runs.sort_by_key(|run| run.start);
        runs.into_iter().collect()
    }

    pub(crate) fn without(&self, other: &BlockSet) -> BlockSet {
        let mut rest = BlockSet::default();
        for run in &self.0 {
            let mut start = run.start;
            for excluded in other.within(run.clone()).0 {
                rest.push(start..excluded.start);
                start = excluded.end;
            }
            rest.push(start..run.end);
        }
        rest
    }

    /// Splits the set into consecutive sets of at most `size` blocks. The iterator is lazy, because a single run from
    /// the peer may cover the whole volume.
    pub(crate) fn batches(&self, size: u64) -> impl Iterator<Item = BlockSet> {
        let mut blocks = self.blocks();
        std::iter::from_fn(move || {
            let batch = BlockSet::from_iter(blocks.by_ref().take(size as usize).map(|block| block..block + 1));
            (!batch.0.is_empty()).then_some(batch)
        })
    }

    pub(crate) fn encode(&self) -> Vec<u64> {
        let mut end = 0;
        let pair = |run: &Range<u64>| [run.start - std::mem::replace(&mut end, run.end), run.end - run.start];
        self.0.iter().flat_map(pair).collect()
    }

    /// Decodes a set from the peer, which must lie within `bounds`.
    pub(crate) fn decode(numbers: &[u64], bounds: Range<u64>) -> Result<BlockSet> {
        let (pairs, rest) = numbers.as_chunks();
        ensure(rest.is_empty() && pairs.len() <= LIST_RUNS_MAX, "number of runs")?;
        let mut set = BlockSet::default();
        for [gap, length] in pairs {
            let start = set.end().saturating_add(*gap);
            let end = start.saturating_add(*length);
            ensure(
                bounds.start <= start && start < end && end <= bounds.end,
                "run of blocks",
            )?;
            set.push(start..end);
        }
        Ok(set)
    }
}

/// Collects runs that are sorted by their start.
impl FromIterator<Range<u64>> for BlockSet {
    fn from_iter<T: IntoIterator<Item = Range<u64>>>(runs: T) -> BlockSet {
        let mut set = BlockSet::default();
        runs.into_iter().for_each(|run| set.push(run));
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_bits(bits: u8) -> BlockSet {
        (0..8)
            .filter(|bit| bits >> bit & 1 == 1)
            .map(|bit| bit..bit + 1)
            .collect()
    }

    #[test]
    fn set_operations_match_a_bit_mask_model() {
        for first in 0..=u8::MAX {
            let set = of_bits(first);
            assert_eq!(BlockSet::decode(&set.encode(), 0..8), Ok(set.clone()));
            assert_eq!(set.within(2..6), of_bits(first & 0b11_1100));
            assert!(set.batches(3).all(|batch| batch.count() <= 3));
            assert_eq!(set.batches(3).fold(BlockSet::default(), |all, it| all.union(&it)), set);
            for second in 0..=u8::MAX {
                assert_eq!(set.union(&of_bits(second)), of_bits(first | second));
                assert_eq!(set.without(&of_bits(second)), of_bits(first & !second));
                assert_eq!(set.intersects(&of_bits(second)), first & second != 0);
            }
        }
    }

    #[test]
    fn runs_outside_the_bounds_are_refused() {
        let invalid: [&[u64]; 6] = [&[2], &[1, 1], &[2, 0], &[2, 7], &[2, 1, u64::MAX, 2], &[2, u64::MAX]];
        for numbers in invalid {
            assert!(BlockSet::decode(numbers, 2..8).is_err(), "{numbers:?}");
        }
        assert!(BlockSet::decode(&vec![1; 2 * LIST_RUNS_MAX + 2], 0..1 << 30).is_err());
    }
}
