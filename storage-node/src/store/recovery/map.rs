//! Loads the free-space map during recovery: its journal, and a few of its pages.

use super::reads::BlockRead;
use super::{Phase, Recovery};
use crate::store::limits::{MAP_JOURNAL_STEP, MAP_PAGES_AT_OPENING, SWEEP_MAP_PAGES};
use crate::store::space::map::{MapPage, MapPointer};
use crate::store::status::OpenError;

/// Free-space map blocks being read during recovery. Each is stored twice; the reads are all first copies, followed by
/// all second copies if `copies` is 2.
#[derive(Debug)]
pub(super) struct MapRead {
    pointers: Vec<(MapPage, MapPointer)>,
    copies: usize,
}

impl Recovery {
    /// Starts reading the free-space map's journal at its block `from`. After the last block, continues with the map
    /// pages.
    pub(super) fn read_journal(&mut self, from: usize) -> Result<(), OpenError> {
        let map = &self.loaded.map;
        let from = MapPage((map.pages() + from) as u32);
        let homes: Vec<_> = map.pointers(from).take(MAP_JOURNAL_STEP).collect();
        if !homes.is_empty() {
            let is_long = map.journal.blocks().len() > MAP_JOURNAL_STEP && !self.is_inspection;
            self.read_map(homes, if is_long { 1 } else { 2 });
            return Ok(());
        }
        let header = self.header();
        if header.data_blocks.checked_add(header.index_blocks) != Some(map.count()) {
            return self.try_checkpoint("the free-space map is inconsistent with its checkpoint");
        }
        self.loaded.index_blocks = header.index_blocks;
        let places = map.pointers(MapPage(0)).flat_map(|(_, home)| home.places);
        self.loaded.metadata.extend(places);
        self.read_pages(MapPage(0));
        Ok(())
    }

    /// Starts reading the first free-space map pages (all of them on a small device) and the last stored one, which
    /// shows how much of a file is in use. An inspection reads all pages, starting at `from`.
    fn read_pages(&mut self, from: MapPage) {
        let map = &self.loaded.map;
        let stored = map
            .pointers(from)
            .take_while(|(page, _)| (page.0 as usize) < map.pages());
        let homes: Vec<_> = if self.is_inspection {
            stored.take(MAP_JOURNAL_STEP).collect()
        } else {
            let last = map.used().rev().find_map(|(page, ..)| Some((page, map.pointer(page)?)));
            let first = stored.take_while(|(page, _)| (page.0 as usize) < self.first_pages());
            let last = last.filter(|(page, _)| *page >= from && page.0 as usize >= self.first_pages());
            first.chain(last).collect()
        };
        if !homes.is_empty() {
            return self.read_map(homes, 2);
        }
        let first = (0..self.first_pages().min(map.pages()) as u32).map(MapPage);
        self.loaded.page_in_unstored(first.collect());
        self.read_recent();
    }

    fn first_pages(&self) -> usize {
        let pages = if self.loaded.index.has_orphans() {
            SWEEP_MAP_PAGES
        } else {
            MAP_PAGES_AT_OPENING
        };
        pages.min(self.limits.map_pages_max())
    }

    fn read_map(&mut self, homes: Vec<(MapPage, MapPointer)>, copies: usize) {
        let places = (0..copies).flat_map(|copy| homes.iter().map(move |(_, home)| home.places[copy]));
        self.read(places.collect());
        self.phase = Phase::Map(MapRead {
            pointers: homes,
            copies,
        });
    }

    pub(super) fn handle_map(&mut self, read: MapRead, results: Vec<BlockRead>) -> Result<(), OpenError> {
        let MapRead {
            pointers: homes,
            copies,
        } = read;
        let is_good =
            |(block, (_, home)): (BlockRead, &(MapPage, MapPointer))| block.ok().filter(|block| home.matches(block));
        let blocks: Vec<_> = results.into_iter().zip(homes.iter().cycle()).map(is_good).collect();
        if copies == 1 && blocks.contains(&None) {
            self.read_map(homes, 2);
            return Ok(());
        }
        let pages = self.loaded.map.pages();
        for (i, (number, _)) in homes.iter().enumerate() {
            let mut good = blocks[i..].iter().step_by(homes.len()).flatten();
            let Some(block) = good.next() else {
                return self.try_checkpoint("a block of the free-space map can't be read");
            };
            if (number.0 as usize) < pages {
                self.loaded.map.page_in(*number, Some(block));
            } else if !self.loaded.map.restore(block) {
                return self.try_checkpoint("the free-space map's journal has an invalid entry");
            }
            if 1 + good.count() < copies {
                self.loaded.map_copies_damaged += 1;
                self.loaded.map.rewrite(*number);
            }
        }
        let next = homes.last().expect("something was read").0.0 as usize + 1;
        if next > pages {
            self.progress.metadata_blocks += homes.len() as u64;
            return self.read_journal(next - pages);
        }
        self.read_pages(MapPage(next as u32));
        Ok(())
    }
}

impl super::ReplayState {
    /// Brings those free-space map `pages` into memory that have no on-disk copy, and so need no read.
    pub(super) fn page_in_unstored(&mut self, pages: Vec<MapPage>) {
        for page in pages {
            if self.map.pointer(page).is_none() && !self.map.resident().contains(&page) {
                self.map.page_in(page, None);
            }
        }
    }
}
