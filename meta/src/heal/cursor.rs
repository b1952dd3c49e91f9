//! Look-ups in rising order, for what the leader does with every device each second.

use std::iter::Peekable;

/// Walks through a map once, instead of searching it for each key.
pub(crate) struct Cursor<I: Iterator>(Peekable<I>);

impl<'a, K: Ord + 'a, V: 'a, I: Iterator<Item = (&'a K, &'a V)>> Cursor<I> {
    pub(crate) fn new(map: impl IntoIterator<IntoIter = I>) -> Self {
        Cursor(map.into_iter().peekable())
    }

    /// The value of a key that is greater than all keys asked for before.
    pub(crate) fn seek(&mut self, key: &K) -> Option<&'a V> {
        loop {
            let (found, value) = self.0.next_if(|(found, _)| *found <= key)?;
            if found == key {
                return Some(value);
            }
        }
    }
}
