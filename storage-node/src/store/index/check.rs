//! Invariant checks for the index. For tests only: they scan everything that is in memory.

use std::collections::{BTreeMap, BTreeSet};

use crate::store::api::CompressedUsage;
use crate::store::format::entry::Entry;
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, Page, PageKey};
use crate::store::index::leaf::{LEAF_CAPACITY, LeafSize, LeafState};
use crate::store::index::page_table::ones;
use crate::store::space::SpaceMap;

impl Index {
    /// Panics if the index's counters and sets disagree with its actual content.
    pub(crate) fn check_invariants(&self, space: &SpaceMap) {
        self.check_places(space);
        assert!(self.counts_are_consistent(), "{:?} of {:?}", self.layers, self.replicas);
        let mut resident = 0;
        let mut memory = 0;
        let mut dirty_memory = 0;
        for (key, chunk) in &self.chunks {
            assert!(!chunk.is_unwritten(), "{key:?} says nothing");
            assert!(
                ones(chunk.buffer.mask()).all(|page| chunk.is_listed(page)),
                "{key:?} has changes of a hole"
            );
            for (page, state) in chunk.pages.iter() {
                let Page::Resident(page_state) = state else { continue };
                let key = PageKey { chunk: *key, page };
                resident += 1;
                assert!(self.cache.resident.contains(&key), "{key:?} is listed as resident");
                let dirty = page_state.epoch == self.epoch;
                assert_eq!(dirty, self.cache.dirty.contains(&key), "{key:?} is dirty");
                memory += page_state.memory();
                dirty_memory += usize::from(dirty) * page_state.memory();
                let waits = self.frozen.block_of(key).is_some();
                assert_eq!(page_state.pointer.is_none(), dirty || waits, "the home of {key:?}");
            }
        }
        assert_eq!(resident, self.cache.resident.len(), "pages in memory");
        assert_eq!(
            (memory, dirty_memory),
            (self.cache.memory, self.cache.dirty_memory),
            "bytes of pages in memory"
        );
        assert!(
            self.cache.dirty.is_subset(&self.cache.resident),
            "dirty pages are in memory"
        );
        assert!(self.leaves.contains_key(&ChunkKey::MIN), "leaves cover all keys");
        let mut totals = LeafSize::default();
        let mut dirty_memory = 0;
        for (from, leaf) in &self.leaves {
            let mut size = match leaf.state {
                LeafState::OnDisk(_) => leaf.size.stored(),
                LeafState::Loaded | LeafState::Lost => LeafSize::default(),
            };
            self.chunks_in(*from).for_each(|(_, chunk)| size.add(chunk));
            assert_eq!(size, leaf.size, "the size of leaf {from:?}");
            assert!(size.bytes <= LEAF_CAPACITY, "leaf {from:?} has {} bytes", size.bytes);
            totals.replace(LeafSize::default(), size);
            dirty_memory += usize::from(leaf.epoch == self.epoch) * size.memory;
            assert_eq!(
                leaf.state == LeafState::Loaded,
                self.loaded.contains(from),
                "leaf {from:?}"
            );
            assert_eq!(
                leaf.epoch == self.epoch,
                self.dirty_leaves.contains(from),
                "leaf {from:?} is dirty"
            );
        }
        assert_eq!(
            (totals, dirty_memory),
            (self.totals, self.dirty_chunk_memory),
            "the sizes of all leaves"
        );
        assert!(self.dirty_leaves.is_subset(&self.loaded), "dirty leaves are in memory");
        let covered = |page: &PageKey| self.dirty_leaves.contains(&self.leaf_of(page.chunk).0);
        assert!(self.cache.dirty.iter().all(covered), "a dirty page has a dirty leaf");
    }

    /// Panics if two index entries refer to the same device block, or if the free-space map disagrees with the index.
    fn check_places(&self, space: &SpaceMap) {
        let mut blocks = BTreeMap::new();
        let mut own = |place: u64, key: &ChunkKey| {
            assert!(space.marked().get(place), "block {place} of {key:?} is not in the map");
            let other = blocks.insert(place, *key);
            assert!(other.is_none(), "block {place} belongs to {key:?} and {other:?}");
        };
        // Data blocks may be shared only between different layers' entries for the same volume block.
        let mut shared = BTreeSet::new();
        let mut containers = BTreeSet::new();
        let mut compressed = 0;
        // Blocks referenced by a discarded part of the index stay in the map until recovery sweeps them.
        let mut is_all_known = !self.has_orphans && self.leaves.len() == self.loaded.len();
        for (key, chunk) in &self.chunks {
            let homes: BTreeSet<u64> = chunk
                .pages
                .values()
                .filter_map(|page| Some(page.pointer()?.place))
                .collect();
            homes.into_iter().for_each(|place| own(place, key));
            for (number, page) in chunk.pages.iter() {
                let mut shown: Vec<(usize, Entry)> = Vec::new();
                match page {
                    Page::OnDisk(_) => {
                        shown.extend(chunk.buffer.of_page(number).iter().map(|one| (one.slot(), one.entry)))
                    }
                    Page::Resident(page) => {
                        let merged = chunk.buffer.merged(number, page);
                        merged
                            .replaced
                            .iter()
                            .filter_map(Entry::raw_place)
                            .for_each(|place| own(place, key));
                        compressed += merged.replaced.iter().filter(|entry| entry.is_compressed()).count() as u64;
                        for place in merged.containers() {
                            if containers.insert((place, key.group, key.chunk, number)) {
                                own(place, key);
                            }
                        }
                        shown.extend(merged.entries.into_iter().enumerate());
                    }
                    Page::Uniform(_) | Page::Lost => {}
                }
                for (slot, entry) in shown {
                    assert!(entry.version() <= chunk.newest, "{key:?} has {entry:?}");
                    let name = (key.group, key.chunk, number, slot, entry.version());
                    if let Some(place) = entry.data_place().filter(|place| shared.insert((*place, name))) {
                        match entry.is_compressed() {
                            true => compressed += 1,
                            false => own(place, key),
                        }
                    }
                }
                is_all_known &= !matches!(page, Page::OnDisk(_) | Page::Lost);
            }
        }
        if is_all_known {
            assert_eq!(
                (blocks.len() + self.frozen.blocks.len()) as u64,
                space.data_blocks() + space.index_blocks(),
                "blocks in the map that belong to nobody"
            );
            // The counts leave out dropped replicas and deleted branches. After a lost page, all counts may be too high.
            let counted: u64 = self.replicas.values().map(|replica| replica.blocks).sum();
            let found = CompressedUsage {
                blocks: compressed,
                containers: containers.len() as u64,
            };
            if counted + found.containers == space.data_blocks() + found.blocks {
                assert_eq!(found, self.compressed().usage, "the counts of compressed data");
            }
        }
    }
}
