//! A bounded map that drops the least recently used entries.

use std::collections::BTreeMap;
use std::ops::Range;

pub(super) struct Lru<K, V> {
    /// Maximum sum of the entries' weights, beyond which entries are evicted. A weight is the size that the caller
    /// assigns to an entry on insertion.
    capacity: usize,
    weight: usize,
    entries: BTreeMap<K, Entry<V>>,
    by_use: BTreeMap<u64, K>,
    uses: u64,
}

struct Entry<V> {
    /// Sequence number of the entry's most recent use.
    used: u64,
    weight: usize,
    value: V,
}

impl<K: Ord + Copy, V> Lru<K, V> {
    pub(super) fn new(capacity: usize) -> Lru<K, V> {
        Lru {
            capacity,
            weight: 0,
            entries: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
        }
    }

    pub(super) fn get(&mut self, key: K) -> Option<&mut V> {
        let entry = self.entries.get_mut(&key)?;
        self.uses += 1;
        self.by_use.remove(&std::mem::replace(&mut entry.used, self.uses));
        self.by_use.insert(self.uses, key);
        Some(&mut entry.value)
    }

    /// Iterates over the entries in `keys` without marking them as used.
    pub(super) fn range(&self, keys: Range<K>) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.entries.range(keys).map(|(key, entry)| (*key, &entry.value))
    }

    /// Inserts an entry that counts as one unit against the capacity, and evicts the least recently used entries if the
    /// capacity is exceeded.
    pub(super) fn insert(&mut self, key: K, value: V) {
        self.insert_weighted(key, value, 1);
    }

    pub(super) fn insert_weighted(&mut self, key: K, value: V, weight: usize) {
        self.remove(key);
        (self.uses, self.weight) = (self.uses + 1, self.weight + weight);
        let used = self.uses;
        self.entries.insert(key, Entry { used, weight, value });
        self.by_use.insert(used, key);
        while self.weight > self.capacity {
            let (_, oldest) = self.by_use.first_key_value().expect("only entries have weight");
            self.remove(*oldest);
        }
    }

    pub(super) fn remove(&mut self, key: K) {
        if let Some(entry) = self.entries.remove(&key) {
            self.by_use.remove(&entry.used);
            self.weight -= entry.weight;
        }
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        let gone: Vec<K> = self.entries.keys().copied().filter(|key| !keep(key)).collect();
        gone.into_iter().for_each(|key| self.remove(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_recently_used_entry_is_evicted() {
        let mut lru = Lru::new(2);
        [1, 2, 2].into_iter().for_each(|key| lru.insert(key, ()));
        assert!(lru.get(1).is_some());
        lru.insert(3, ());
        assert_eq!([1, 2, 3].map(|key| lru.get(key).is_some()), [true, false, true]);
    }
}
