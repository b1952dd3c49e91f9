//! Fast lookups of ascending keys in an ordered map, for the leader's once-a-second pass over all devices.

use std::iter::Peekable;

/// Looks up ascending keys in one pass over an ordered map, instead of searching the map for each key.
pub(crate) struct Cursor<I: Iterator>(Peekable<I>);

impl<'a, K: Ord + 'a, V: 'a, I: Iterator<Item = (&'a K, &'a V)>> Cursor<I> {
    pub(crate) fn new(map: impl IntoIterator<IntoIter = I>) -> Self {
        Cursor(map.into_iter().peekable())
    }

    /// Returns the value of `key`, which must be greater than all keys passed in earlier calls.
    pub(crate) fn seek(&mut self, key: &K) -> Option<&'a V> {
        loop {
            let (found, value) = self.0.next_if(|(found, _)| *found <= key)?;
            if found == key {
                return Some(value);
            }
        }
    }
}
