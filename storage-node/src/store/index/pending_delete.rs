//! Pending deletes: dropped replicas that are no longer visible but whose space has yet to be reclaimed.

use std::ops::{Bound, RangeInclusive};

use cairn_proto::ids::{GroupId, GroupIndex, Layer, VolumeId};

use crate::store::format::note::NoteSubject;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::leaf::{Leaf, LeafState};
use crate::store::index::stack::RequiredParts;
use crate::store::index::{Effects, Index};
use crate::store::limits::PAGES_PER_CHUNK;

fn group_start(group: GroupId) -> ChunkKey {
    ChunkKey { group, ..ChunkKey::MIN }
}

/// Returns the first chunk key after all keys of `group`, or `None` for the last possible group.
fn group_end(group: GroupId) -> Option<ChunkKey> {
    let next = match group.index.0.checked_add(1) {
        Some(index) => GroupId {
            index: GroupIndex(index),
            ..group
        },
        None => GroupId {
            volume: VolumeId(group.volume.0.checked_add(1)?),
            index: GroupIndex(0),
        },
    };
    Some(group_start(next))
}

impl Index {
    /// Whether chunk `key` belongs to a dropped replica.
    pub(crate) fn is_deleted(&self, key: &ChunkKey) -> bool {
        self.pending_deletes.contains(&key.group)
    }

    /// Drops the replica of `group`. It becomes invisible immediately, and its space is reclaimed later.
    pub(crate) fn drop_replica(&mut self, group: GroupId) {
        if self.replicas.remove(&group).is_some() {
            self.notes.remove(NoteSubject::Group(group));
            self.tables.remove_replica(group);
            self.doubts.remove(group);
            self.take_counts(group);
            self.pending_deletes.insert(group);
        }
    }

    /// Returns the index pages and leaves that must be in memory to free the pages `pages` of a dropped replica's chunk
    /// `key`, in all its snapshots.
    pub(crate) fn needs_to_reclaim(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> RequiredParts {
        let mut needs = RequiredParts::default();
        needs.add_leaves(self, key.all_layers());
        for (key, chunk) in self.layers_of(key) {
            needs
                .for_freeing
                .extend(pages.clone().filter(|page| chunk.has(*page)).map(|page| key.page(page)));
        }
        needs
    }

    /// Removes the index pages `pages` of a dropped replica's chunk, in all its snapshots, and frees their data. A
    /// block shared by several snapshots is freed once.
    pub(crate) fn reclaim(&mut self, key: ChunkKey, pages: RangeInclusive<u8>, effects: &mut Effects) {
        let mut freed = Vec::new();
        for key in self.needs_to_reclaim(key, pages).for_freeing {
            let data = self
                .entries_of(Some(key))
                .into_iter()
                .flat_map(|entries| entries.data());
            for (slot, entry) in data {
                // A container belongs to the page as a whole.
                let owner = (!entry.is_compressed()).then_some(slot);
                freed.extend(entry.places().map(|place| (key.page, owner, place)));
            }
            self.drop_page(key, effects);
        }
        freed.sort_unstable();
        freed.dedup();
        effects.freed.extend(freed.into_iter().map(|(.., place)| place));
    }

    /// Returns the leaves whose key ranges overlap the keys of `group`.
    pub(crate) fn leaves_of(&self, group: GroupId) -> impl Iterator<Item = (&ChunkKey, &Leaf)> {
        let (from, _) = self.leaf_of(group_start(group));
        self.leaves.range(from..).take_while(move |(key, _)| key.group <= group)
    }

    /// Whether any live or dropped replica may have chunks in the key range `from..end`.
    fn has_replica_in(&self, from: ChunkKey, end: Option<ChunkKey>) -> bool {
        let mut groups = self.replicas.keys().chain(&self.pending_deletes);
        groups.any(|group| {
            group_end(*group).is_none_or(|after| after > from) && end.is_none_or(|end| group_start(*group) < end)
        })
    }

    /// Finishes reclaiming the space of the dropped replica of `group`. Any remaining chunks are in index leaves that
    /// are lost, or that were unreadable while the space was being reclaimed. They are removed so that they cannot
    /// reappear in the group's next replica.
    pub(crate) fn finish_reclaim(&mut self, group: GroupId, effects: &mut Effects) {
        self.pending_deletes.remove(&group);
        let keys: Vec<ChunkKey> = self.chunks_of(group).map(|(key, _)| key.in_layer(Layer(0))).collect();
        for key in keys {
            self.reclaim(key, 0..=PAGES_PER_CHUNK as u8 - 1, effects);
        }
        self.reset_lost_leaves(group);
        self.losses.remove_group(group);
    }

    /// Replaces the parts of lost index leaves that overlap the keys of `group` with empty leaves, so that a new
    /// replica of the group can be written. The rest of such a leaf's key range is reset too if no other replica has
    /// keys there.
    fn reset_lost_leaves(&mut self, group: GroupId) {
        let start = group_start(group);
        let end = group_end(group);
        let (from, _) = self.leaf_of(start);
        let last = end.map_or(Bound::Unbounded, Bound::Excluded);
        let leaves = self.leaves.range((Bound::Included(from), last));
        let lost = leaves.filter(|(_, leaf)| leaf.state == LeafState::Lost);
        let lost: Vec<ChunkKey> = lost.map(|(key, _)| *key).collect();
        self.has_orphans |= !lost.is_empty();
        for from in lost {
            let lost = self.leaves[&from].clone();
            let leaf_end = self.leaf_end(from);
            let beyond = end.filter(|end| leaf_end.is_none_or(|after| after > *end));
            if let Some(end) = beyond.filter(|end| self.has_replica_in(*end, leaf_end)) {
                self.leaves.insert(end, lost);
            }
            let empty = Leaf {
                epoch: self.epoch,
                ..Leaf::empty()
            };
            let from = match from < start && self.has_replica_in(from, Some(start)) {
                true => start,
                false => from,
            };
            if self.leaves.contains_key(&from) {
                self.preserve_leaf(from);
            }
            self.leaves.insert(from, empty);
            self.loaded.insert(from);
            self.dirty_leaves.insert(from);
        }
    }
}
