//! A compact sparse array of a chunk's index pages, 24 bytes per page, indexed through a bitmask.

use crate::store::index::chunk::Page;
use crate::store::index::resident::allocated;
use crate::store::limits::PAGES_PER_CHUNK;

/// Sparse array of a chunk's index pages, ordered by page number. Missing pages take the chunk's default absent or zero
/// state, `Chunk::floor`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PageTable {
    mask: u64,
    pages: Vec<Page>,
}

impl PageTable {
    pub(crate) const EMPTY: PageTable = PageTable {
        mask: 0,
        pages: Vec::new(),
    };

    /// Returns the bitmask of the page numbers that are present.
    pub(crate) fn mask(&self) -> u64 {
        self.mask
    }

    /// Creates a table from a bitmask of page numbers and one page per set bit.
    pub(crate) fn of(mask: u64, pages: Vec<Page>) -> PageTable {
        assert_eq!(mask.count_ones() as usize, pages.len(), "pages of a chunk");
        PageTable { mask, pages }
    }

    pub(crate) fn len(&self) -> usize {
        self.pages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.mask == 0
    }

    /// Returns the position that page `number` has or would have in `pages`, and whether it is present.
    fn index(&self, number: u8) -> (usize, bool) {
        assert!(u32::from(number) < PAGES_PER_CHUNK, "page {number} of a chunk");
        let bit = 1u64 << number;
        ((self.mask & (bit - 1)).count_ones() as usize, self.mask & bit != 0)
    }

    pub(crate) fn get(&self, number: &u8) -> Option<&Page> {
        let (index, there) = self.index(*number);
        there.then(|| &self.pages[index])
    }

    pub(crate) fn get_mut(&mut self, number: &u8) -> Option<&mut Page> {
        let (index, there) = self.index(*number);
        there.then(|| &mut self.pages[index])
    }

    /// Returns page `number`, inserting `page` first if it is missing.
    pub(crate) fn get_or_insert(&mut self, number: u8, page: Page) -> &mut Page {
        let (index, there) = self.index(number);
        if !there {
            self.mask |= 1 << number;
            self.pages.insert(index, page);
        }
        &mut self.pages[index]
    }

    pub(crate) fn remove(&mut self, number: u8) -> Option<Page> {
        let (index, there) = self.index(number);
        there.then(|| {
            self.mask &= !(1 << number);
            self.pages.remove(index)
        })
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = u8> + use<> {
        ones(self.mask)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Page> {
        self.pages.iter()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (u8, &Page)> {
        self.keys().zip(&self.pages)
    }

    /// Returns the pages that are present within `numbers`.
    pub(crate) fn range(&self, numbers: std::ops::RangeInclusive<u8>) -> impl Iterator<Item = (u8, &Page)> {
        let skip = self.index(*numbers.start()).0;
        let listed = self.mask >> numbers.start() << numbers.start();
        let end = *numbers.end();
        ones(listed)
            .take_while(move |number| *number <= end)
            .zip(&self.pages[skip..])
    }

    /// Returns the heap memory used by the table, in bytes.
    pub(crate) fn memory(&self) -> usize {
        allocated(self.pages.capacity() * size_of::<Page>())
    }

    /// Frees the table's unused capacity if it exceeds a few entries.
    pub(crate) fn shrink(&mut self) {
        if self.pages.capacity() > self.pages.len() + 4 {
            self.pages.shrink_to_fit();
        }
    }
}

/// Returns the positions of the set bits of `mask`, in ascending order.
pub(super) fn ones(mut mask: u64) -> impl Iterator<Item = u8> {
    std::iter::from_fn(move || {
        let next = (mask != 0).then(|| mask.trailing_zeros() as u8);
        mask &= mask.wrapping_sub(1);
        next
    })
}

const _: () = assert!(size_of::<Page>() == 24);
const _: () = assert!(PAGES_PER_CHUNK == u64::BITS);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::store::index::chunk::PagePointer;

    fn place(page: &Page) -> u64 {
        match page {
            Page::OnDisk(home) => home.place,
            other => panic!("{other:?}"),
        }
    }

    fn page(place: u64) -> Page {
        Page::OnDisk(PagePointer { place, crc: 0 })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn page_table_behaves_like_a_map(ops in prop::collection::vec((0..64u8, any::<u64>(), any::<bool>()), 0..200), from in 0..64u8, to in 0..64u8) {
            let mut table = PageTable::default();
            let mut model = BTreeMap::new();
            for (number, value, insert) in ops {
                if insert {
                    *table.get_or_insert(number, page(0)) = page(value);
                    model.insert(number, value);
                } else {
                    prop_assert_eq!(table.remove(number).as_ref().map(place), model.remove(&number));
                }
                prop_assert_eq!(table.len(), model.len());
                prop_assert_eq!(table.is_empty(), model.is_empty());
                prop_assert_eq!(table.get(&number).map(place), model.get(&number).copied());
            }
            let all: Vec<(u8, u64)> = table.iter().map(|(number, page)| (number, place(page))).collect();
            prop_assert_eq!(all, model.iter().map(|(number, value)| (*number, *value)).collect::<Vec<_>>());
            if from <= to {
                let some: Vec<u8> = table.range(from..=to).map(|(number, _)| number).collect();
                prop_assert_eq!(some, model.range(from..=to).map(|(number, _)| *number).collect::<Vec<_>>());
            }
        }
    }
}
