//! Determines when a released block may be reused: only after all reads issued before its release have completed.

use std::collections::VecDeque;

/// Sequence number that tags device reads, so that a released block is reused only after all reads issued before its
/// release have completed. All reads issued between two calls of `ReadFence::cut` share one number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadNumber(u64);

/// Counts the reads in flight per `ReadNumber`, to determine when released blocks may be reused.
#[derive(Debug, Default)]
pub(super) struct ReadFence {
    /// The `ReadNumber` that the first element of `counts` stands for. All device reads tagged with a lower number have
    /// completed.
    oldest: u64,
    /// Number of device reads in flight for each `ReadNumber`, starting at `oldest`. New reads count in the last
    /// element.
    counts: VecDeque<u32>,
}

impl ReadFence {
    /// Returns a number that separates the reads in flight, which have lower numbers, from all future reads.
    pub(super) fn cut(&mut self) -> ReadNumber {
        if self.counts.back().is_some_and(|count| *count > 0) {
            self.counts.push_back(0);
        }
        ReadNumber(self.oldest + (self.counts.len().max(1) - 1) as u64)
    }

    /// Returns the `ReadNumber` below which all device reads have completed. Blocks released before that point can be
    /// reused.
    pub(super) fn oldest(&self) -> ReadNumber {
        ReadNumber(self.oldest)
    }

    pub(super) fn begin(&mut self) -> ReadNumber {
        if self.counts.is_empty() {
            self.counts.push_back(0);
        }
        *self.counts.back_mut().expect("it has one") += 1;
        ReadNumber(self.oldest + self.counts.len() as u64 - 1)
    }

    pub(super) fn end(&mut self, read: ReadNumber) {
        let count = read
            .0
            .checked_sub(self.oldest)
            .and_then(|at| self.counts.get_mut(at as usize));
        let count = count.filter(|count| **count > 0);
        *count.unwrap_or_else(|| panic!("{read:?} is in flight")) -= 1;
        while self.counts.len() > 1 && self.counts[0] == 0 {
            self.counts.pop_front();
            self.oldest += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuse_of_freed_blocks_waits_only_for_reads_started_earlier() {
        let mut reads = ReadFence::default();
        assert_eq!(reads.cut(), reads.oldest(), "nothing is in flight");
        let first = reads.begin();
        let second = reads.begin();
        let freed = reads.cut();
        assert_eq!(reads.cut(), freed, "no read has begun since");
        let third = reads.begin();
        let later = reads.cut();
        reads.end(second);
        assert!(reads.oldest() < freed);
        reads.end(first);
        assert!((freed..later).contains(&reads.oldest()), "the third began after it");
        reads.end(third);
        assert!(reads.oldest() >= later);
        assert_eq!(reads.counts.len(), 1, "nothing is kept of what is over");
    }
}
