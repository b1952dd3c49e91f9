//! The dirty map (rule 14): which blocks a member lacks, in bounded memory.

use std::collections::BTreeMap;

use crate::ids::{ChunkIndex, Layer};
use crate::limits::BLOCKS_PER_CHUNK;
use crate::units::BlockRange;

const WORDS: usize = (BLOCKS_PER_CHUNK / 64) as usize;

/// A set of blocks. It always has every block that was put in; without room for exact chunks it has whole chunks
/// instead.
#[derive(Clone, Debug)]
pub(super) struct DirtyMap {
    chunks: BTreeMap<(ChunkIndex, Layer), Blocks>,
    exact: usize,
    exact_max: usize,
    blocks: u64,
}

#[derive(Clone, Debug)]
enum Blocks {
    Exact(Box<Bits>),
    All,
}

#[derive(Clone, Debug)]
struct Bits {
    words: [u64; WORDS],
    count: u32,
}

impl Bits {
    fn new(value: u64) -> Box<Bits> {
        Box::new(Bits {
            words: [value; WORDS],
            count: if value == 0 { 0 } else { BLOCKS_PER_CHUNK },
        })
    }

    /// Calls `f` with each word that the range touches and the mask of its bits.
    fn for_words(range: BlockRange, mut f: impl FnMut(usize, u64)) {
        let (mut block, end) = (range.start(), range.end());
        while block < end {
            let bit = block % 64;
            let bits = (64 - bit).min(end - block);
            let mask = (u64::MAX >> (64 - bits)) << bit;
            f((block / 64) as usize, mask);
            block += bits;
        }
    }

    fn set(&mut self, range: BlockRange) {
        let (words, mut count) = (&mut self.words, self.count);
        Bits::for_words(range, |word, mask| {
            count += (mask & !words[word]).count_ones();
            words[word] |= mask;
        });
        self.count = count;
    }

    fn clear(&mut self, range: BlockRange) {
        let (words, mut count) = (&mut self.words, self.count);
        Bits::for_words(range, |word, mask| {
            count -= (mask & words[word]).count_ones();
            words[word] &= !mask;
        });
        self.count = count;
    }

    fn intersects(&self, range: BlockRange) -> bool {
        let mut any = false;
        Bits::for_words(range, |word, mask| any |= self.words[word] & mask != 0);
        any
    }

    fn get(&self, block: u32) -> bool {
        self.words[(block / 64) as usize] >> (block % 64) & 1 != 0
    }

    /// The first run from a block on, of at most `max` blocks.
    fn run_from(&self, from: u32, max: u32) -> Option<(u32, u32)> {
        let mut start = from;
        while start < BLOCKS_PER_CHUNK && !self.get(start) {
            // To the next bit of this word, or to the next word.
            let rest = self.words[(start / 64) as usize] >> (start % 64);
            start += rest.trailing_zeros().min(64 - start % 64);
        }
        let mut end = start;
        while end < BLOCKS_PER_CHUNK && end - start < max && self.get(end) {
            end += 1;
        }
        (end > start).then_some((start, end - start))
    }
}

impl DirtyMap {
    pub(super) fn new(exact_max: usize) -> DirtyMap {
        DirtyMap {
            chunks: BTreeMap::new(),
            exact: 0,
            exact_max,
            blocks: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// How many blocks are in it.
    pub(super) fn blocks(&self) -> u64 {
        self.blocks
    }

    /// How many chunks are noted block by block.
    pub(super) fn exact_chunks(&self) -> usize {
        self.exact
    }

    pub(super) fn clear(&mut self) {
        self.chunks.clear();
        self.exact = 0;
        self.blocks = 0;
    }

    pub(super) fn insert(&mut self, layer: Layer, range: BlockRange) {
        self.insert_within(layer, range, self.exact_max);
    }

    /// Puts back blocks that were taken out of an exact chunk, and keeps the chunk exact even without room. If it
    /// became a whole chunk instead, taking out and putting back might never end. The caller bounds how much is out at
    /// a time.
    pub(super) fn put_back(&mut self, layer: Layer, range: BlockRange) {
        self.insert_within(layer, range, usize::MAX);
    }

    fn insert_within(&mut self, layer: Layer, range: BlockRange, exact_max: usize) {
        let key = (range.chunk(), layer);
        if !self.chunks.contains_key(&key) {
            let whole = range == BlockRange::whole(range.chunk());
            if whole || self.exact >= exact_max {
                self.chunks.insert(key, Blocks::All);
                self.blocks += u64::from(BLOCKS_PER_CHUNK);
                return;
            }
            self.exact += 1;
            self.chunks.insert(key, Blocks::Exact(Bits::new(0)));
        }
        if let Some(Blocks::Exact(bits)) = self.chunks.get_mut(&key) {
            let before = bits.count;
            bits.set(range);
            self.blocks += u64::from(bits.count - before);
        }
    }

    /// Moves the blocks of each layer to another one, or drops them. Exact chunks stay exact.
    pub(super) fn move_layers(&mut self, to: impl Fn(Layer) -> Option<Layer>) {
        for ((chunk, layer), blocks) in std::mem::take(&mut self.chunks) {
            let Some(layer) = to(layer) else { continue };
            let both = match (blocks, self.chunks.remove(&(chunk, layer))) {
                (blocks, None) => blocks,
                (Blocks::Exact(mut bits), Some(Blocks::Exact(more))) => {
                    bits.words
                        .iter_mut()
                        .zip(more.words)
                        .for_each(|(word, more)| *word |= more);
                    bits.count = bits.words.iter().map(|word| word.count_ones()).sum();
                    Blocks::Exact(bits)
                }
                _ => Blocks::All,
            };
            self.chunks.insert((chunk, layer), both);
        }
        (self.exact, self.blocks) = self.chunks.values().fold((0, 0), |(exact, sum), blocks| match blocks {
            Blocks::Exact(bits) => (exact + 1, sum + u64::from(bits.count)),
            Blocks::All => (exact, sum + u64::from(BLOCKS_PER_CHUNK)),
        });
    }

    /// The layers that have blocks, once for each chunk.
    pub(super) fn layers(&self) -> impl Iterator<Item = Layer> {
        self.chunks.keys().map(|(_, layer)| *layer)
    }

    /// The layers that have blocks in this chunk.
    pub(super) fn layers_of(&self, chunk: ChunkIndex) -> impl Iterator<Item = Layer> {
        self.chunks
            .range((chunk, Layer(0))..=(chunk, Layer::HEAD))
            .map(|((_, layer), _)| *layer)
    }

    /// Whether one of several layers has a block of the range.
    pub(super) fn intersects_any(&self, range: BlockRange, is_meant: impl Fn(Layer) -> bool) -> bool {
        !self.is_empty()
            && self
                .layers_of(range.chunk())
                .any(|layer| self.intersects(layer, range) && is_meant(layer))
    }

    /// Takes blocks out. A chunk that is not exact stays whole if there is no room to make it exact.
    pub(super) fn remove(&mut self, layer: Layer, range: BlockRange) {
        let key = (range.chunk(), layer);
        let Some(blocks) = self.chunks.get_mut(&key) else {
            return;
        };
        if let Blocks::All = blocks {
            if range == BlockRange::whole(range.chunk()) {
                self.chunks.remove(&key);
                self.blocks -= u64::from(BLOCKS_PER_CHUNK);
                return;
            }
            if self.exact >= self.exact_max {
                return;
            }
            self.exact += 1;
            *blocks = Blocks::Exact(Bits::new(u64::MAX));
        }
        if let Blocks::Exact(bits) = blocks {
            let before = bits.count;
            bits.clear(range);
            self.blocks -= u64::from(before - bits.count);
            if bits.count == 0 {
                self.chunks.remove(&key);
                self.exact -= 1;
            }
        }
    }

    pub(super) fn intersects(&self, layer: Layer, range: BlockRange) -> bool {
        match self.chunks.get(&(range.chunk(), layer)) {
            None => false,
            Some(Blocks::All) => true,
            Some(Blocks::Exact(bits)) => bits.intersects(range),
        }
    }

    /// Sets `left` to false for each block of the range that is in the set.
    pub(super) fn take_out(&self, layer: Layer, range: BlockRange, left: &mut [bool]) {
        match self.chunks.get(&(range.chunk(), layer)) {
            None => {}
            Some(Blocks::All) => left.fill(false),
            Some(Blocks::Exact(bits)) => {
                for (block, left) in (range.start()..range.end()).zip(left) {
                    *left &= !bits.get(block);
                }
            }
        }
    }

    /// The first run of at most `max` blocks at or after a position. Its chunk is exact from then on, so that the run
    /// can be taken out.
    pub(super) fn run_from(
        &mut self,
        chunk: ChunkIndex,
        layer: Layer,
        block: u32,
        max: u32,
    ) -> Option<(Layer, BlockRange)> {
        for ((c, l), blocks) in self.chunks.range_mut((chunk, layer)..) {
            let start = if (*c, *l) == (chunk, layer) { block } else { 0 };
            if let Blocks::All = blocks {
                self.exact += 1;
                *blocks = Blocks::Exact(Bits::new(u64::MAX));
            }
            let Blocks::Exact(bits) = blocks else { continue };
            if let Some((start, count)) = bits.run_from(start, max) {
                return BlockRange::new(*c, start, count).map(|range| (*l, range));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn range(chunk: u32, start: u32, count: u32) -> BlockRange {
        BlockRange::new(ChunkIndex(chunk), start, count).unwrap()
    }

    #[test]
    fn without_room_a_chunk_is_lacking_as_a_whole_until_all_of_it_is_taken_out() {
        let mut dirty = DirtyMap::new(1);
        dirty.insert(Layer(0), range(0, 5, 1));
        dirty.insert(Layer(0), range(1, 5, 1));
        assert!(!dirty.intersects(Layer(0), range(0, 6, 1)));
        assert!(dirty.intersects(Layer(0), range(1, 6, 1)), "not noted exactly");
        dirty.remove(Layer(0), range(1, 5, 1));
        assert!(
            dirty.intersects(Layer(0), range(1, 5, 1)),
            "no room to note what is left"
        );
        assert_eq!(
            dirty.run_from(ChunkIndex(1), Layer(0), 100, 64),
            Some((Layer(0), range(1, 100, 64)))
        );
        dirty.remove(Layer(0), BlockRange::whole(ChunkIndex(1)));
        dirty.put_back(Layer(0), range(1, 100, 64));
        assert_eq!(dirty.blocks(), 65, "what is put back is noted exactly");
        dirty.remove(Layer(0), range(0, 5, 1));
        dirty.remove(Layer(0), BlockRange::whole(ChunkIndex(1)));
        assert!(dirty.is_empty());
        assert_eq!((dirty.exact_chunks(), dirty.blocks()), (0, 0));
    }

    proptest! {
        #[test]
        fn with_room_it_is_the_set_that_was_put_in(
            steps in prop::collection::vec((any::<bool>(), 0u32..3, 0u32..200, 1u32..130), 1..40)
        ) {
            let mut dirty = DirtyMap::new(8);
            let mut model = BTreeSet::new();
            for (insert, chunk, start, count) in steps {
                let range = range(chunk, start, count);
                for block in start..start + count {
                    if insert { model.insert((chunk, block)); } else { model.remove(&(chunk, block)); }
                }
                if insert { dirty.insert(Layer(1), range) } else { dirty.remove(Layer(1), range) }
            }
            prop_assert_eq!(dirty.blocks(), model.len() as u64);
            prop_assert_eq!(dirty.is_empty(), model.is_empty());
            let mut left = vec![true; 300];
            dirty.take_out(Layer(1), range(1, 10, 300), &mut left);
            let is_left = |block: u32| !model.contains(&(1, block));
            prop_assert!((10..310).map(is_left).eq(left));
            let mut found = BTreeSet::new();
            let (mut chunk, mut block) = (ChunkIndex(0), 0);
            while let Some((_, run)) = dirty.run_from(chunk, Layer(1), block, 7) {
                prop_assert!(dirty.intersects(Layer(1), run));
                found.extend((run.start()..run.end()).map(|block| (run.chunk().0, block)));
                (chunk, block) = (run.chunk(), run.end());
                if block == BLOCKS_PER_CHUNK {
                    break;
                }
            }
            prop_assert_eq!(found, model);
        }
    }
}
