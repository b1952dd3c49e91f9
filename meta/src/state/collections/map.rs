//! Ordered collections with structural sharing, so that cloning the state is almost free.

use std::borrow::Borrow;
use std::ops::{Index, RangeBounds};
use std::sync::Arc;

use imbl::ordmap::{self, DiffItem, OrdMap};
use imbl::shared_ptr::DefaultSharedPtr;

/// An ordered set that can be cloned in constant time.
pub type Set<T> = imbl::OrdSet<T>;

/// An ordered map that can be cloned in constant time. Its methods mirror those of `BTreeMap`.
///
/// Each value has its own allocation. So a change copies one record instead of a whole leaf, and the empty half of a
/// leaf wastes only pointers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Map<K: Ord, V>(OrdMap<K, Arc<V>>);

/// Iterator over the entries of a [`Map`], in key order.
pub type Iter<'a, K, V> =
    std::iter::Map<ordmap::Iter<'a, K, Arc<V>, DefaultSharedPtr>, fn((&'a K, &'a Arc<V>)) -> (&'a K, &'a V)>;

impl<K: Ord + Clone, V: Clone> Map<K, V> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the value for `key`, if present.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key).map(Arc::as_ref)
    }

    /// Returns the stored key and the value for `key`, if present.
    pub fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        self.0.get_key_value(key).map(plain)
    }

    /// Returns whether the map contains `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.0.contains_key(key)
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        self.0.iter().map(plain)
    }

    /// Iterates over the keys in order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + ExactSizeIterator + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + ExactSizeIterator + Clone {
        self.0.iter().map(|(_, value)| &**value)
    }

    /// Iterates in key order over the entries whose keys are in `range`.
    pub fn range(&self, range: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (&K, &V)> + Clone {
        self.0.range::<_, K>(range).map(plain)
    }

    /// Iterates over the differences from `old`, an earlier clone of this map, as (key, old value, new value). The cost
    /// is proportional to the number of changes.
    pub fn changes_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)>
    where
        V: Eq,
    {
        old.0.diff(&self.0).map(|change| match change {
            DiffItem::Add(key, new) => (key, None, Some(&**new)),
            DiffItem::Update { old, new } => (new.0, Some(&**old.1), Some(&**new.1)),
            DiffItem::Remove(key, old) => (key, Some(&**old), None),
        })
    }

    /// Returns the value for `key` mutably, copying it first if it is shared with a clone of the map.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key).map(Arc::make_mut)
    }

    /// Returns the value for `key` mutably, inserting the result of `new` if the key is absent.
    pub fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        Arc::make_mut(self.0.entry(key).or_insert_with(|| Arc::new(new())))
    }

    /// Adds or replaces an entry, and returns the old value.
    pub fn insert(&mut self, key: K, value: V) -> Option<Arc<V>> {
        self.0.insert(key, Arc::new(value))
    }

    /// Removes an entry, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.0.remove(key).map(Arc::unwrap_or_clone)
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Calls `change` on each entry whose key is in `range`, with mutable access to the value.
    pub fn change_range(&mut self, range: impl RangeBounds<K>, mut change: impl FnMut(&K, &mut V)) {
        for key in Vec::from_iter(self.range(range).map(|(key, _)| key.clone())) {
            change(&key, self.get_mut(&key).expect("it was just found"));
        }
    }
}

fn plain<'a, K, V>((key, value): (&'a K, &'a Arc<V>)) -> (&'a K, &'a V) {
    (key, value)
}

impl<K: Ord, V> Default for Map<K, V> {
    fn default() -> Self {
        Map(OrdMap::new())
    }
}

impl<K: Ord + Clone + Borrow<Q>, V: Clone, Q: Ord + ?Sized> Index<&Q> for Map<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for Map<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Map(entries.into_iter().map(|(key, value)| (key, Arc::new(value))).collect())
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for Map<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        self.0
            .extend(entries.into_iter().map(|(key, value)| (key, Arc::new(value))));
    }
}

impl<'a, K: Ord + Clone, V: Clone> IntoIterator for &'a Map<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cairn_testkit::rng::Rng;

    use super::*;

    #[test]
    fn map_behaves_like_btree_map_and_changes_since_returns_the_exact_diff() {
        let mut map = Map::default();
        let mut model = BTreeMap::new();
        let mut rng = Rng::new(1);
        for round in 0..400 {
            let old_map = map.clone();
            let old_model = model.clone();
            for _ in 0..rng.index(40) {
                let key = rng.index(1000);
                match rng.index(400) > round {
                    true => assert_eq!(map.insert(key, round).map(|old| *old), model.insert(key, round)),
                    false => assert_eq!(map.remove(&key), model.remove(&key)),
                }
            }
            let from = rng.index(1000);
            map.change_range(from..from + 3, |_, value| *value += 1);
            model.range_mut(from..from + 3).for_each(|(_, value)| *value += 1);
            assert!(old_map.iter().eq(&old_model) && map.range(from..).eq(model.range(from..)));
            let expected = (0..1000).map(|key| (key, old_model.get(&key), model.get(&key)));
            let changes = map.changes_since(&old_map).map(|(key, old, new)| (*key, old, new));
            assert!(changes.eq(expected.filter(|(_, old, new)| old != new)), "round {round}");
        }
    }
}
