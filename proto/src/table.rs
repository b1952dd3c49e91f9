//! An append-only list indexed by a dedicated key type, so that an index into one list can't be used for another.

use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

/// A typed index into a [`Table`].
pub trait Key: Copy {
    /// Creates the key for index `place`. Panics if the index is out of range for this key type.
    fn from_index(place: usize) -> Self;

    /// Returns the index that this key stands for.
    fn index(self) -> usize;
}

/// An append-only list of values in insertion order, indexed by keys of type `K`.
#[derive(Clone, Debug)]
pub struct Table<K, T> {
    entries: Vec<T>,
    key: PhantomData<K>,
}

impl<K, T> Default for Table<K, T> {
    fn default() -> Table<K, T> {
        Table {
            entries: Vec::new(),
            key: PhantomData,
        }
    }
}

impl<K: Key, T> Table<K, T> {
    /// Appends an entry and returns its key.
    pub fn push(&mut self, entry: T) -> K {
        self.entries.push(entry);
        K::from_index(self.entries.len() - 1)
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Iterates over all keys without borrowing the table, so entries can be modified meanwhile.
    pub fn keys(&self) -> impl Iterator<Item = K> + use<K, T> {
        (0..self.entries.len()).map(K::from_index)
    }

    /// Iterates over the entries in insertion order.
    pub fn values(&self) -> std::slice::Iter<'_, T> {
        self.entries.iter()
    }

    /// Iterates mutably over the entries in insertion order.
    pub fn values_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.entries.iter_mut()
    }

    /// Iterates over the entries with their keys.
    pub fn iter(&self) -> impl Iterator<Item = (K, &T)> {
        self.keys().zip(&self.entries)
    }
}

impl<K: Key, T> Index<K> for Table<K, T> {
    type Output = T;

    fn index(&self, key: K) -> &T {
        &self.entries[key.index()]
    }
}

impl<K: Key, T> IndexMut<K> for Table<K, T> {
    fn index_mut(&mut self, key: K) -> &mut T {
        &mut self.entries[key.index()]
    }
}
