//! The in-memory form of an index page: normally packed (compressed), and unpacked while it is being modified.

use std::cell::Cell;

use crate::store::format::entry::{Entry, UniformHole};
use crate::store::format::page::{PackedPage, PageBlock, PlainPage, decode_plain};
use crate::store::index::chunk::{PageKey, PagePointer};
use crate::store::limits::PAGE_ENTRIES;

/// An index page in memory. It does not reflect small writes that are still buffered in its chunk.
#[derive(Clone, Debug)]
pub(crate) struct ResidentPage {
    form: PageForm,
    /// On-disk location of the page's current content, or `None` if it is dirty.
    pub(crate) pointer: Option<PagePointer>,
    /// Value of the checkpoint counter `Index::epoch` at the page's last change, or zero if it is unchanged since it
    /// was read.
    pub(crate) epoch: u64,
    /// Recently-used bit: whether the page was accessed since eviction last examined it.
    pub(crate) used: Cell<bool>,
}

#[derive(Clone, Debug)]
enum PageForm {
    /// Decompressed for a recent modification, and not recompressed yet.
    Unpacked(Box<PlainPage>),
    /// Uncompressed, because the compressed form would not fit into a device block.
    Plain(Box<PlainPage>),
    Packed(PackedPage),
}

/// Estimated memory overhead of a resident page in bytes, excluding its entries. The key counts twice, because B-tree
/// nodes are half full when keys are inserted in order.
const OWN_MEMORY: usize = allocated(size_of::<ResidentPage>()) + 2 * size_of::<PageKey>();
/// Maximum memory of one resident index page, in bytes.
pub(crate) const PAGE_MEMORY: usize = OWN_MEMORY + size_of::<PlainPage>();

impl ResidentPage {
    /// Creates an index page that has no on-disk copy, with all entries set to the absent or zero state `uniform`.
    pub(crate) fn new(uniform: UniformHole) -> ResidentPage {
        let entries = Box::new([uniform.entry(); PAGE_ENTRIES as usize]);
        ResidentPage::of(PageForm::Plain(entries), None)
    }

    fn of(form: PageForm, home: Option<PagePointer>) -> ResidentPage {
        ResidentPage {
            form,
            pointer: home,
            epoch: 0,
            used: Cell::new(false),
        }
    }

    /// Decodes index page number `page` from the `block` read at `home`. Returns `None` if the block is corrupt.
    pub(crate) fn decode(block: &[u8], home: PagePointer, page: u8, end: u64) -> Option<ResidentPage> {
        ResidentPage::in_block(&PageBlock::decode(block, home.crc)?, home, page, end)
    }

    /// Extracts page number `page` from `block`. Returns `None` if the page is not in the block or is malformed.
    pub(crate) fn in_block(block: &PageBlock<'_>, home: PagePointer, page: u8, end: u64) -> Option<ResidentPage> {
        let form = match block {
            PageBlock::Plain(block) => PageForm::Plain(decode_plain(block, end)?),
            PageBlock::Packed(mask, _) if mask >> page & 1 == 0 => return None,
            PageBlock::Packed(mask, pages) => {
                let before = (mask & ((1 << page) - 1)).count_ones();
                PageForm::Packed(PackedPage::decode(pages[before as usize], end)?)
            }
        };
        Some(ResidentPage::of(form, Some(home)))
    }

    pub(crate) fn get(&self, slot: usize) -> Entry {
        match &self.form {
            PageForm::Unpacked(entries) | PageForm::Plain(entries) => entries[slot],
            PageForm::Packed(packed) => packed.get(slot),
        }
    }

    pub(crate) fn entries(&self) -> PlainPage {
        match &self.form {
            PageForm::Unpacked(entries) | PageForm::Plain(entries) => **entries,
            PageForm::Packed(packed) => packed.unpack(),
        }
    }

    /// Returns the entries for modification, or `None` unless `unpack` has unpacked the page.
    pub(crate) fn entries_mut(&mut self) -> Option<&mut PlainPage> {
        match &mut self.form {
            PageForm::Unpacked(entries) => Some(entries),
            PageForm::Plain(_) | PageForm::Packed(_) => None,
        }
    }

    /// Unpacks the page so that it can be modified.
    pub(super) fn unpack(&mut self) {
        self.form = PageForm::Unpacked(Box::new(self.entries()));
    }

    /// Compresses an unpacked page, if the result fits into a block.
    pub(super) fn pack(&mut self) {
        if let PageForm::Unpacked(entries) = &self.form {
            self.form = PackedPage::of(entries).map_or_else(|| PageForm::Plain(entries.clone()), PageForm::Packed);
        }
    }

    pub(super) fn packed(&self) -> Option<&PackedPage> {
        match &self.form {
            PageForm::Packed(packed) => Some(packed),
            PageForm::Unpacked(_) | PageForm::Plain(_) => None,
        }
    }

    /// Returns the page's packed size in bytes, or `None` if it cannot be packed and needs a block of its own.
    pub(super) fn packed_bytes(&self) -> Option<usize> {
        match &self.form {
            PageForm::Unpacked(entries) => PackedPage::bytes_of(entries),
            PageForm::Plain(_) => None,
            PageForm::Packed(packed) => Some(packed.bytes().len()),
        }
    }

    /// Returns the memory used by the page, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.packed()
            .map_or(PAGE_MEMORY, |packed| OWN_MEMORY + allocated(packed.bytes().len()))
    }
}

/// Returns the actual size of a heap allocation of `bytes`. The allocator (mimalloc) has four size classes between
/// consecutive powers of two.
pub(super) const fn allocated(bytes: usize) -> usize {
    bytes.next_multiple_of(if bytes <= 64 { 16 } else { bytes.next_power_of_two() / 8 })
}

/// Returns the absent or zero state, with its version, that all of `entries` share. `None` if they differ, or have data
/// or damage.
pub(super) fn uniform(entries: &PlainPage) -> Option<UniformHole> {
    UniformHole::of(&entries[0]).filter(|_| entries.iter().all(|entry| *entry == entries[0]))
}

#[cfg(test)]
mod tests {
    use cairn_proto::checksum::Checksum;
    use cairn_proto::ids::Version;
    use cairn_proto::limits::BLOCK_BYTES;

    use super::*;

    const END: u64 = 1000;

    fn entries() -> PlainPage {
        let mut entries = ResidentPage::new(UniformHole::NEVER).entries();
        entries[3] = Entry::data(Version::from_bits(8), Checksum(9), 77);
        entries[4] = Entry::damaged(Version::from_bits(7));
        entries
    }

    #[test]
    fn both_page_forms_round_trip_and_detect_bit_flips() {
        let mut plain = vec![0; BLOCK_BYTES];
        let mut packed = vec![0; BLOCK_BYTES];
        let pages =
            [ResidentPage::new(UniformHole::NEVER).entries(), entries()].map(|page| PackedPage::of(&page).unwrap());
        PageBlock::encode_plain(&mut plain, &entries());
        PageBlock::encode_packed(&mut packed, 1 << 2 | 1 << 63, pages.iter());
        let home_of = |block: &[u8]| PagePointer {
            place: 9,
            crc: crc32fast::hash(block),
        };
        assert!(ResidentPage::decode(&packed, home_of(&packed), 5, END).is_none());
        for block in [plain, packed] {
            let home = home_of(&block);
            let read = ResidentPage::decode(&block, home, 63, END).unwrap();
            assert_eq!((read.entries(), read.epoch, read.pointer), (entries(), 0, Some(home)));
            for byte in 0..BLOCK_BYTES {
                let mut bad = block.clone();
                bad[byte] ^= 1 << (byte % 8);
                assert!(ResidentPage::decode(&bad, home, 63, END).is_none(), "byte {byte}");
            }
            assert!(ResidentPage::decode(&block[..512], home, 63, END).is_none());
            assert!(
                ResidentPage::decode(&block, home, 63, 50).is_none(),
                "a place after the end"
            );
        }
    }

    #[test]
    fn uniform_hole_page_is_detected() {
        assert_eq!(uniform(&entries()), None);
        assert_eq!(
            uniform(&ResidentPage::new(UniformHole::NEVER).entries()),
            Some(UniformHole::NEVER)
        );
    }
}
