//! What must hold of the index at any time. Looks at all of it that is in memory: for tests.

use std::collections::{BTreeMap, BTreeSet};

use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, Page, PageKey};
use crate::store::index::leaf::{LEAF_CAPACITY, LeafSize, LeafState};
use crate::store::space::SpaceMap;

impl Index {
    /// Panics if what is counted or listed disagrees with what is there.
    pub(crate) fn check_invariants(&self, space: &SpaceMap) {
        self.check_places(space);
        assert!(self.layers_are_counted(), "{:?} of {:?}", self.layers, self.replicas);
        let mut resident = 0;
        for (key, chunk) in &self.chunks {
            assert!(!chunk.is_never(), "{key:?} says nothing");
            for (page, state) in chunk.pages.iter() {
                let Page::Resident(page_state) = state else { continue };
                let key = PageKey { chunk: *key, page };
                resident += 1;
                assert!(self.resident.contains(&key), "{key:?} is listed as resident");
                let dirty = page_state.epoch == self.epoch;
                assert_eq!(dirty, self.dirty.contains(&key), "{key:?} is dirty");
                let waits = self.frozen.pages.contains(&key);
                assert_eq!(page_state.home.is_none(), dirty || waits, "the home of {key:?}");
            }
        }
        assert_eq!(resident, self.resident.len(), "pages in memory");
        assert!(self.dirty.is_subset(&self.resident), "dirty pages are in memory");
        assert!(self.leaves.contains_key(&ChunkKey::MIN), "leaves cover all keys");
        let mut memory = 0;
        for (from, leaf) in &self.leaves {
            let mut size = LeafSize::default();
            self.chunks_in(*from).for_each(|(_, chunk)| size.add(chunk));
            assert_eq!(size, leaf.size, "the size of leaf {from:?}");
            assert!(size.bytes <= LEAF_CAPACITY, "leaf {from:?} has {} bytes", size.bytes);
            memory += size.memory;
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
        assert_eq!(memory, self.chunk_memory, "bytes of chunks in memory");
        assert!(self.dirty_leaves.is_subset(&self.loaded), "dirty leaves are in memory");
        let covered = |page: &PageKey| self.dirty_leaves.contains(&self.leaf_of(page.chunk).0);
        assert!(self.dirty.iter().all(covered), "a dirty page has a dirty leaf");
    }

    /// Panics if two entries claim a block, or the map disagrees with them.
    fn check_places(&self, space: &SpaceMap) {
        let mut blocks = BTreeMap::new();
        let mut own = |place: u64, key: &ChunkKey| {
            assert!(space.marked().get(place), "block {place} of {key:?} is not in the map");
            let other = blocks.insert(place, *key);
            assert!(other.is_none(), "block {place} belongs to {key:?} and {other:?}");
        };
        // Only the pages of one stack share blocks, and only in the same slot.
        let mut shared = BTreeSet::new();
        // What a forgotten part of the index pointed to stays in the map until it is swept.
        let mut is_all_known = !self.has_orphans && self.leaves.len() == self.loaded.len();
        for (key, chunk) in &self.chunks {
            for (number, page) in chunk.pages.iter() {
                match page {
                    Page::OnDisk(home) => own(home.place, key),
                    Page::Resident(page) => {
                        page.home.iter().for_each(|home| own(home.place, key));
                        for (slot, entry) in page.entries.iter().enumerate() {
                            assert!(entry.version() <= chunk.newest, "{key:?} has {entry:?}");
                            let name = (key.group, key.chunk, number, slot, entry.version());
                            if let Some(place) = entry.data_place().filter(|place| shared.insert((*place, name))) {
                                own(place, key);
                            }
                        }
                    }
                    Page::Uniform(_) | Page::Broken => {}
                }
                is_all_known &= !matches!(page, Page::OnDisk(_) | Page::Broken);
            }
        }
        if is_all_known {
            assert_eq!(
                (blocks.len() + self.frozen.pages.len()) as u64,
                space.data_blocks() + space.index_blocks(),
                "blocks in the map that belong to nobody"
            );
        }
    }
}
