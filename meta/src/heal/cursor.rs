//! Look-ups in rising order, for what the leader does with every volume each second.

use std::collections::{BTreeMap, btree_map};
use std::iter::Peekable;

/// Walks through a map once, instead of searching it for each key.
pub(super) struct Cursor<'a, K, V>(Peekable<btree_map::Iter<'a, K, V>>);

impl<'a, K: Ord, V> Cursor<'a, K, V> {
    pub(super) fn new(map: &'a BTreeMap<K, V>) -> Self {
        Cursor(map.iter().peekable())
    }

    /// The value of a key that is greater than all keys asked for before.
    pub(super) fn seek(&mut self, key: &K) -> Option<&'a V> {
        loop {
            let (found, value) = self.0.next_if(|(found, _)| *found <= key)?;
            if found == key {
                return Some(value);
            }
        }
    }
}
