//! Collections for what every operation goes through, whose iteration order is the same in every run.

use std::collections::VecDeque;
use std::hash::{BuildHasherDefault, Hasher};

/// A hash map with a fixed, cheap hasher. Not for keys that an unauthenticated peer may choose: those go into a
/// `BTreeMap`.
#[expect(
    clippy::disallowed_types,
    reason = "with a fixed hasher its order is the same in every run"
)]
pub type Map<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<NumberHasher>>;

/// A hash set with the same hasher.
#[expect(
    clippy::disallowed_types,
    reason = "with a fixed hasher its order is the same in every run"
)]
pub type Set<K> = std::collections::HashSet<K, BuildHasherDefault<NumberHasher>>;

/// Hashes keys that consist of numbers: a multiplication for each, whose upper half is folded into the lower.
#[derive(Clone, Copy, Debug, Default)]
pub struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut number = [0; 8];
            number[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(number));
        }
    }

    #[inline]
    fn write_u8(&mut self, number: u8) {
        self.write_u64(number.into());
    }

    #[inline]
    fn write_u32(&mut self, number: u32) {
        self.write_u64(number.into());
    }

    #[inline]
    fn write_u64(&mut self, number: u64) {
        // Fractional parts of the golden ratio and of pi: any odd numbers without a pattern do.
        let product = u128::from(self.0 ^ number ^ 0x243f_6a88_85a3_08d3) * 0x9e37_79b9_7f4a_7c15;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    #[inline]
    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// Things to look at, each of them once, the least first. For a few at a time: it keeps its memory, so that one thing put in
/// and taken out after every event costs no allocation.
#[derive(Clone, Debug)]
pub struct Todo<T> {
    /// The greatest first.
    items: Vec<T>,
}

impl<T> Default for Todo<T> {
    fn default() -> Todo<T> {
        Todo { items: Vec::new() }
    }
}

impl<T: Ord> Todo<T> {
    /// Puts one in, unless it is in.
    pub fn insert(&mut self, item: T) {
        if let Err(place) = self.items.binary_search_by(|other| item.cmp(other)) {
            self.items.insert(place, item);
        }
    }

    /// Takes out the least.
    pub fn pop_first(&mut self) -> Option<T> {
        self.items.pop()
    }
}

/// Values under numbers that only grow, most of which go in about the order in which they came: a queue of which any place can
/// be looked up and taken out.
#[derive(Clone, Debug)]
pub struct Numbered<T> {
    entries: VecDeque<(u64, T)>,
}

impl<T> Default for Numbered<T> {
    fn default() -> Numbered<T> {
        Numbered {
            entries: VecDeque::new(),
        }
    }
}

impl<T> Numbered<T> {
    /// Adds a value. Panics unless its number is above all that are there.
    pub fn insert(&mut self, number: u64, value: T) {
        let last = self.entries.back().map(|(last, _)| *last);
        assert!(last < Some(number), "{number} comes after {last:?}");
        self.entries.push_back((number, value));
    }

    /// Adds a value whose number may be below others. Panics if the number is there.
    pub fn insert_between(&mut self, number: u64, value: T) {
        assert!(self.place(&number).is_none(), "{number} is there already");
        let place = self.entries.partition_point(|(other, _)| *other < number);
        self.entries.insert(place, (number, value));
    }

    /// The value under a number.
    pub fn get(&self, number: &u64) -> Option<&T> {
        self.place(number).map(|place| &self.entries[place].1)
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, number: &u64) -> Option<&mut T> {
        self.place(number).map(|place| &mut self.entries[place].1)
    }

    /// Takes a value out.
    pub fn remove(&mut self, number: &u64) -> Option<T> {
        let place = self.place(number)?;
        self.entries.remove(place).map(|(_, value)| value)
    }

    /// Takes out what `keep` says no to.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        self.entries.retain(|(_, value)| keep(value));
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Numbers and values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&u64, &T)> {
        self.entries.iter().map(|(number, value)| (number, value))
    }

    /// The numbers, in order.
    pub fn keys(&self) -> impl Iterator<Item = &u64> {
        self.entries.iter().map(|(number, _)| number)
    }

    /// The values, in order.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.entries.iter().map(|(_, value)| value)
    }

    /// The same, to be changed.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, value)| value)
    }

    /// The same, taken out.
    pub fn into_values(self) -> impl Iterator<Item = T> {
        self.entries.into_iter().map(|(_, value)| value)
    }

    fn place(&self, number: &u64) -> Option<usize> {
        // What stands before it is at most every number since the first, and mostly just that.
        let most = usize::try_from(number.checked_sub(self.entries.front()?.0)?).ok()?;
        if self.entries.get(most).is_some_and(|(found, _)| found == number) {
            return Some(most);
        }
        self.entries.binary_search_by_key(number, |(number, _)| *number).ok()
    }
}

impl<T> std::ops::Index<&u64> for Numbered<T> {
    type Output = T;

    fn index(&self, number: &u64) -> &T {
        self.get(number).expect("there is one of this number")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::hash::{BuildHasher, Hash};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_that_follow_each_other_spread_over_a_table() {
        let low_bits = |key: u64| BuildHasherDefault::<NumberHasher>::default().hash_one(key) % 1024;
        for step in [1, 2, 4096, 1 << 40] {
            let hit: BTreeSet<u64> = (0..1024).map(|key| low_bits(key * step)).collect();
            // 647 are to be expected of a good hash.
            assert!(hit.len() > 500, "steps of {step} hit {} places", hit.len());
        }
        let hash = |key: &dyn Fn(&mut NumberHasher)| {
            let mut hasher = NumberHasher::default();
            key(&mut hasher);
            hasher.finish()
        };
        assert_ne!(
            hash(&|hasher| (1u32, 2u32).hash(hasher)),
            hash(&|hasher| (2u32, 1u32).hash(hasher))
        );
    }

    #[test]
    fn each_thing_to_do_comes_once_and_in_order() {
        let mut todo = Todo::default();
        [5, 1, 3, 5, 1].into_iter().for_each(|item| todo.insert(item));
        let order: Vec<i32> = std::iter::from_fn(|| todo.pop_first()).collect();
        assert_eq!(order, [1, 3, 5]);
    }

    proptest! {
        #[test]
        fn numbered_values_are_a_map(steps in prop::collection::vec((any::<bool>(), 1u64..4), 1..60)) {
            let (mut numbered, mut model) = (Numbered::default(), BTreeMap::new());
            let mut last = 0;
            for (add, step) in steps {
                if add {
                    last += step;
                    numbered.insert(last, last * 2);
                    model.insert(last, last * 2);
                } else {
                    let number = model.keys().nth(step as usize).copied().unwrap_or(last + 1);
                    prop_assert_eq!(numbered.get(&number), model.get(&number));
                    prop_assert_eq!(numbered.remove(&number), model.remove(&number));
                }
                prop_assert!(numbered.iter().eq(model.iter()));
                prop_assert_eq!(numbered.len(), model.len());
            }
        }
    }
}
