//! A sparse, copy-on-write map from block numbers to values.

use std::ops::Range;
use std::sync::Arc;

use cairn_proto::collections::Map;

/// Number of consecutive blocks that are stored, shared and copied together.
const EXTENT_BLOCKS: u64 = 32;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Extent<T> {
    values: [Option<T>; EXTENT_BLOCKS as usize],
    /// Number of values that are present. An empty extent is removed.
    len: usize,
}

/// A map from block numbers to values. A clone shares each extent with the original until one of them changes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct BlockMap<T> {
    extents: Map<u64, Arc<Extent<T>>>,
}

/// Returns the number of the extent that contains the block `at`, and the block's index in it.
fn locate(at: u64) -> (u64, usize) {
    (at / EXTENT_BLOCKS, (at % EXTENT_BLOCKS) as usize)
}

impl<T: Clone> BlockMap<T> {
    pub(super) fn new() -> BlockMap<T> {
        BlockMap {
            extents: Map::default(),
        }
    }

    pub(super) fn clear(&mut self) {
        self.extents.clear();
    }

    pub(super) fn get(&self, at: u64) -> Option<&T> {
        let (number, index) = locate(at);
        self.extents.get(&number)?.values[index].as_ref()
    }

    pub(super) fn get_mut(&mut self, at: u64) -> Option<&mut T> {
        let (number, index) = locate(at);
        let extent = self.extents.get_mut(&number).filter(|it| it.values[index].is_some())?;
        Arc::make_mut(extent).values[index].as_mut()
    }

    /// Sets the value of a block, and returns its previous one.
    pub(super) fn insert(&mut self, at: u64, value: T) -> Option<T> {
        let (number, index) = locate(at);
        let extent = Arc::make_mut(self.extents.entry(number).or_insert_with(|| {
            let values = [const { None }; EXTENT_BLOCKS as usize];
            Arc::new(Extent { values, len: 0 })
        }));
        let previous = extent.values[index].replace(value);
        extent.len += usize::from(previous.is_none());
        previous
    }

    pub(super) fn remove(&mut self, at: u64) -> Option<T> {
        let (number, index) = locate(at);
        let extent = Arc::make_mut(self.extents.get_mut(&number).filter(|it| it.values[index].is_some())?);
        let previous = extent.values[index].take();
        extent.len -= 1;
        if extent.len == 0 {
            self.extents.remove(&number);
        }
        previous
    }

    /// Iterates over the entries within `blocks`, in ascending order.
    pub(super) fn range(&self, blocks: Range<u64>) -> impl Iterator<Item = (u64, &T)> {
        let wanted = blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS);
        // Walk whichever is shorter: the range or the map.
        let mut numbers: Vec<u64> = match wanted.end - wanted.start < self.extents.len() as u64 {
            true => wanted.filter(|number| self.extents.contains_key(number)).collect(),
            false => self
                .extents
                .keys()
                .copied()
                .filter(|number| wanted.contains(number))
                .collect(),
        };
        numbers.sort_unstable();
        numbers
            .into_iter()
            .flat_map(|number| (number * EXTENT_BLOCKS..).zip(&self.extents[&number].values))
            .filter_map(|(at, value)| Some((at, value.as_ref()?)))
            .filter(move |(at, _)| blocks.contains(at))
    }

    /// Iterates over all entries, in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.range(0..u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::Prng;

    #[test]
    fn block_map_and_its_clones_behave_like_tree_maps() {
        let mut prng = Prng::new(1);
        // With the larger strides, extents often become empty.
        for stride in [1, 7, 40] {
            let mut pairs = vec![(BlockMap::new(), BTreeMap::new()); 2];
            for step in 0..2000 {
                let chosen = prng.below(2) as usize;
                let (map, model) = &mut pairs[chosen];
                let at = prng.below(200 / stride) * stride;
                match prng.below(10) {
                    0..4 => assert_eq!(map.insert(at, step), model.insert(at, step)),
                    4..8 => assert_eq!(map.remove(at), model.remove(&at)),
                    8 => map
                        .get_mut(at)
                        .into_iter()
                        .chain(model.get_mut(&at))
                        .for_each(|value| *value += 1),
                    _ => pairs[1 - chosen] = pairs[chosen].clone(),
                }
                assert_eq!(pairs[0].0 == pairs[1].0, pairs[0].1 == pairs[1].1);
                let end = at + prng.below(200);
                for (map, model) in &pairs {
                    assert_eq!(map.get(at), model.get(&at));
                    assert!(map.iter().eq(model.iter().map(|(at, value)| (*at, value))));
                    assert!(
                        map.range(at..end)
                            .eq(model.range(at..end).map(|(at, value)| (*at, value)))
                    );
                }
            }
        }
    }
}
