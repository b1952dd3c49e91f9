//! A bit for each block of a device.

use std::ops::Range;

/// A bit for each block of the device: set when it is taken.
#[derive(Clone, Debug)]
pub(crate) struct Bitmap {
    words: Vec<u64>,
}

impl Bitmap {
    /// All clear.
    pub(crate) fn new(blocks: u64) -> Bitmap {
        Bitmap {
            words: vec![0; blocks.div_ceil(64) as usize],
        }
    }

    pub(crate) fn get(&self, block: u64) -> bool {
        self.words[block as usize / 64] >> (block % 64) & 1 == 1
    }

    /// Sets a bit; returns what it was.
    pub(crate) fn set(&mut self, block: u64, value: bool) -> bool {
        let word = &mut self.words[block as usize / 64];
        let bit = 1 << (block % 64);
        let old = *word & bit != 0;
        *word = if value { *word | bit } else { *word & !bit };
        old
    }

    /// The words, 64 blocks each, lowest block in the lowest bit.
    pub(crate) fn words(&self) -> &[u64] {
        &self.words
    }

    pub(crate) fn words_mut(&mut self) -> &mut [u64] {
        &mut self.words
    }

    /// How many are set.
    pub(crate) fn count(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// The block after the last one that is set; zero if none is.
    pub(crate) fn end(&self) -> u64 {
        let last = self.words.iter().rposition(|word| *word != 0);
        last.map_or(0, |word| {
            word as u64 * 64 + 64 - u64::from(self.words[word].leading_zeros())
        })
    }

    /// Sets bits that must be clear.
    pub(crate) fn take(&mut self, place: u64, count: u32) {
        let (mut at, end) = (place, place + u64::from(count));
        while at < end {
            let stop = end.min((at / 64 + 1) * 64);
            let bits = (u64::MAX >> (64 - (stop - at))) << (at % 64);
            let word = &mut self.words[(at / 64) as usize];
            assert_eq!(*word & bits, 0, "blocks of a free run at {place} are taken");
            *word |= bits;
            at = stop;
        }
    }

    /// The bits of a word that are clear and lie in a range.
    fn clear_bits(&self, word: u64, range: &Range<u64>) -> u64 {
        let (first, end) = (word * 64, word * 64 + 64);
        let mut clear = !self.words[word as usize];
        if range.start > first {
            clear &= u64::MAX << (range.start - first);
        }
        if range.end < end {
            clear &= u64::MAX >> (end - range.end);
        }
        clear
    }

    /// How many bits of a range are clear.
    pub(crate) fn count_clear(&self, range: &Range<u64>) -> u32 {
        if range.is_empty() {
            return 0;
        }
        let words = range.start / 64..=(range.end - 1) / 64;
        words.map(|word| self.clear_bits(word, range).count_ones()).sum()
    }

    /// The length of the longest run of clear bits of a range.
    pub(crate) fn longest_clear(&self, range: &Range<u64>) -> u32 {
        if range.is_empty() {
            return 0;
        }
        let (mut longest, mut open) = (0, 0);
        for word in range.start / 64..=(range.end - 1) / 64 {
            let clear = self.clear_bits(word, range);
            longest = longest.max(open + clear.trailing_ones());
            if clear == u64::MAX {
                open += 64;
                continue;
            }
            open = clear.leading_ones();
            // Each step takes one bit of every run.
            let (mut runs, mut length) = (clear, 0);
            while runs != 0 {
                runs &= runs << 1;
                length += 1;
            }
            longest = longest.max(length);
        }
        longest
    }

    /// Where the first run of `count` clear bits of a range begins.
    pub(crate) fn find_clear(&self, range: &Range<u64>, count: u32) -> Option<u64> {
        if range.is_empty() {
            return None;
        }
        if count > 64 {
            return self.find_long_clear(range, count);
        }
        let last = (range.end - 1) / 64;
        for word in range.start / 64..=last {
            let low = self.clear_bits(word, range);
            let high = if word < last {
                self.clear_bits(word + 1, range)
            } else {
                0
            };
            // A bit stays where a run of so many begins.
            let mut begins = u128::from(low) | u128::from(high) << 64;
            let mut length = 1;
            while length < count {
                let step = length.min(count - length);
                begins &= begins >> step;
                length += step;
            }
            if begins as u64 != 0 {
                return Some(word * 64 + u64::from(begins.trailing_zeros()));
            }
        }
        None
    }

    fn find_long_clear(&self, range: &Range<u64>, count: u32) -> Option<u64> {
        let mut at = range.start;
        loop {
            let start = self.find(at, range.end, false)?;
            let limit = start + u64::from(count);
            if limit > range.end {
                return None;
            }
            match self.find(start, limit, true) {
                None => return Some(start),
                Some(taken) => at = taken,
            }
        }
    }

    /// The first block from `from` on, before `end`, whose bit is `value`.
    pub(crate) fn find(&self, from: u64, end: u64, value: bool) -> Option<u64> {
        let mut at = from;
        while at < end {
            let word = self.words[(at / 64) as usize];
            let candidates = if value { word } else { !word } >> (at % 64);
            if candidates != 0 {
                let found = at + u64::from(candidates.trailing_zeros());
                return (found < end).then_some(found);
            }
            at = (at / 64 + 1) * 64;
        }
        None
    }
}
