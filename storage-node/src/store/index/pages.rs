//! Low-level operations that copy, edit or remove one layer's index page. They never free data blocks, because pages of
//! other layers may share them.

use std::ops::Range;

use cairn_proto::ids::Version;

use crate::store::format::entry::{Entry, UniformHole};
use crate::store::index::chunk::{Page, PageKey};
use crate::store::index::resident::uniform;
use crate::store::index::visible::Entries;
use crate::store::index::{Effects, Index};
use crate::store::limits::PAGE_ENTRIES;

/// A range of slots in an index page, and the entry to store in all of them.
pub(super) type Edit = (Range<usize>, Entry);

impl Index {
    /// Copies the in-memory index page `from` to `to`, the page for the same blocks at another point in the volume's
    /// snapshot history. If `from` is `None`, all blocks of the copy are absent.
    pub(super) fn copy_page(&mut self, from: Option<PageKey>, to: PageKey, effects: &mut Effects) {
        let entries = match self.entries_of(from).expect("the page is in memory") {
            Entries::Uniform(hole) => return self.edit_page(to, &[(0..PAGE_ENTRIES as usize, hole)], effects),
            listed => listed.plain(),
        };
        self.change(to.chunk, effects, |chunk, pages| {
            pages.detach(chunk, to.page);
            *pages.materialise(chunk, to.page).expect("the page is new") = entries;
            chunk.newest = entries
                .iter()
                .fold(chunk.newest, |newest, entry| newest.max(entry.version()));
            0
        });
    }

    /// Applies `edits` to index page `key`. The page must be in memory, unless the edit sets all its blocks to one
    /// absent or zero value.
    pub(super) fn edit_page(&mut self, key: PageKey, edits: &[Edit], effects: &mut Effects) {
        let Some((first_slots, first)) = edits.first() else {
            return;
        };
        self.change(key.chunk, effects, |chunk, pages| {
            chunk.newest = edits
                .iter()
                .fold(chunk.newest, |newest, (_, entry)| newest.max(entry.version()));
            let mut hole = UniformHole::of(first);
            if first_slots.len() < PAGE_ENTRIES as usize {
                let page = pages.materialise(chunk, key.page).expect("the page is not lost");
                edits.iter().for_each(|(slots, entry)| page[slots.clone()].fill(*entry));
                hole = hole.and_then(|_| uniform(page));
            }
            if let Some(hole) = hole {
                pages.detach(chunk, key.page);
                chunk.add_hole(key.page, hole);
            }
            0
        });
    }

    /// Removes index page `key` from the index. If the page is not in memory, its data blocks are unknown and may stay
    /// allocated with nothing referring to them.
    pub(super) fn drop_page(&mut self, key: PageKey, effects: &mut Effects) {
        self.has_orphans |= self.entries_of(Some(key)).is_none();
        self.change(key.chunk, effects, |chunk, pages| {
            pages.detach(chunk, key.page);
            0
        });
    }

    /// Marks the index pages `keys` as lost: they stay in the index, but the state of their blocks is unknown.
    pub(super) fn mark_pages_lost(&mut self, keys: impl IntoIterator<Item = PageKey>, effects: &mut Effects) {
        for key in keys {
            self.losses.suspects.insert(key.chunk.group);
            self.change(key.chunk, effects, |chunk, pages| {
                pages.detach(chunk, key.page);
                chunk.pages.get_or_insert(key.page, Page::Lost);
                // Ensures that no listing of changed blocks skips this chunk.
                chunk.newest = Version::MAX;
                0
            });
        }
    }
}
