//! Finds the homes of an index page, and the blocks that lie elsewhere (rules HM1 and HM2).

use crate::store::format::entry::Entry;
use crate::store::limits::{HOME_REACH_BLOCKS, MOVE_EXTENT_BLOCKS};

/// A block that lies outside its home.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Stray {
    pub(super) slot: u8,
    /// Current device location.
    pub(super) from: u64,
    /// Location in the home. It may be in use, or lie beyond the end of the device.
    pub(super) to: u64,
}

/// The blocks of an index page that have the same base: place minus slot.
#[derive(Clone, Copy, Debug)]
struct Alignment {
    base: i64,
    blocks: u32,
    first_slot: u8,
    last_slot: u8,
}

impl Alignment {
    /// Returns the number of slots by which `slot` lies outside the span of these blocks.
    fn distance(&self, slot: u8) -> u8 {
        self.first_slot
            .saturating_sub(slot)
            .max(slot.saturating_sub(self.last_slot))
    }
}

/// The arrangement of an index page's data on the device.
#[derive(Debug)]
pub(super) struct PageLayout {
    /// Sorted by base.
    alignments: Vec<Alignment>,
    /// The alignments that have enough blocks to be homes.
    homes: Vec<Alignment>,
}

impl PageLayout {
    /// Analyses `shown`, all entries of a page including inherited ones. `home_blocks_min` blocks with the same base
    /// make a home.
    pub(super) fn new(shown: &[Entry], home_blocks_min: u32) -> PageLayout {
        let mut bases: Vec<(i64, u8)> = data(shown).map(|(slot, place)| (base(slot, place), slot)).collect();
        bases.sort_unstable();
        let alignment = |blocks: &[(i64, u8)]| Alignment {
            base: blocks[0].0,
            blocks: blocks.len() as u32,
            first_slot: blocks[0].1,
            last_slot: blocks[blocks.len() - 1].1,
        };
        let alignments: Vec<_> = bases.chunk_by(|one, next| one.0 == next.0).map(alignment).collect();
        let homes = alignments.iter().filter(|it| it.blocks >= home_blocks_min);
        PageLayout {
            homes: homes.copied().collect(),
            alignments,
        }
    }

    /// Returns the strays among `own`, the entries of the page that were born in its view.
    pub(super) fn strays(&self, own: &[Entry]) -> Vec<Stray> {
        if self.homes.is_empty() {
            return Vec::new();
        }
        data(own).filter_map(|(slot, from)| self.stray(slot, from)).collect()
    }

    fn stray(&self, slot: u8, from: u64) -> Option<Stray> {
        let found = self.alignments.binary_search_by_key(&base(slot, from), |it| it.base);
        let aligned = self.alignments[found.ok()?].blocks;
        if aligned >= MOVE_EXTENT_BLOCKS {
            return None;
        }
        // The nearest home goes first: beyond the end of a home lie the places of other pages.
        let larger = self.homes.iter().filter(|home| home.blocks > 2 * aligned);
        let home = larger.min_by_key(|home| (home.distance(slot), u32::MAX - home.blocks))?;
        let to = u64::try_from(home.base + i64::from(slot)).ok()?;
        // The blocks of a neighbouring home never were in this one, so their places there belong to another page.
        let has_home = self.homes.iter().any(|home| home.base == base(slot, from));
        let reach = if has_home { 0 } else { HOME_REACH_BLOCKS };
        (home.distance(slot) <= reach).then_some(Stray { slot, from, to })
    }
}

fn data(entries: &[Entry]) -> impl Iterator<Item = (u8, u64)> {
    let slots = (0..=u8::MAX).zip(entries);
    slots.filter_map(|(slot, entry)| Some((slot, entry.raw_place()?)))
}

fn base(slot: u8, place: u64) -> i64 {
    place as i64 - i64::from(slot)
}

#[cfg(test)]
mod tests {
    use cairn_proto::checksum::Checksum;
    use cairn_proto::ids::Version;

    use super::*;

    fn page(place_of: impl Fn(u64) -> u64) -> Vec<Entry> {
        let entry = |slot| Entry::data(Version::from_bits(1), Checksum(0), place_of(slot));
        (0..256).map(entry).collect()
    }

    fn strays(page: &[Entry]) -> Vec<(u8, u64)> {
        let strays = PageLayout::new(page, 12).strays(page);
        strays.iter().map(|stray| (stray.slot, stray.to)).collect()
    }

    #[test]
    fn home_extent_needs_twelve_aligned_blocks_and_reaches_sixteen_blocks_further() {
        let with_aligned = |blocks| page(|slot| if slot < blocks { 1000 + slot } else { 5000 + 2 * slot });
        assert_eq!(strays(&with_aligned(11)), []);
        let expected: Vec<_> = (12..28).map(|slot| (slot, 1000 + u64::from(slot))).collect();
        assert_eq!(strays(&with_aligned(12)), expected);
    }

    #[test]
    fn displaced_block_is_assigned_to_the_enclosing_extent_not_a_larger_neighbour() {
        let page = page(|slot| match slot {
            35 => 9000,
            ..40 => 1000 + slot,
            _ => 2000 + slot,
        });
        assert_eq!(strays(&page), [(35, 1035)]);
    }

    #[test]
    fn long_run_is_not_moved() {
        let with_run = |blocks: u64| {
            page(|slot| {
                slot + if (100..100 + blocks).contains(&slot) {
                    9000
                } else {
                    1000
                }
            })
        };
        assert_eq!(strays(&with_run(31)).len(), 31);
        assert_eq!(strays(&with_run(32)), []);
    }

    #[test]
    fn inherited_blocks_help_locate_the_home_extent_but_are_not_moved() {
        let shown = page(|slot| {
            if slot == 7 || slot == 9 {
                9000 - slot
            } else {
                1000 + slot
            }
        });
        let mut own = vec![Entry::ABSENT; 256];
        own[9] = shown[9];
        let expected = Stray {
            slot: 9,
            from: 8991,
            to: 1009,
        };
        assert_eq!(PageLayout::new(&shown, 12).strays(&own), [expected]);
    }
}
