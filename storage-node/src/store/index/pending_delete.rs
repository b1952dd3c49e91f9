//! Dropped replicas: nobody sees them any more, and they still take space.

use std::ops::{Bound, RangeInclusive};

use cairn_proto::ids::{GroupId, GroupIndex, Layer, VolumeId};

use crate::store::format::note::Subject;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::leaf::{Leaf, LeafState};
use crate::store::index::stack::Needs;
use crate::store::index::{Effects, Index};
use crate::store::limits::PAGES_PER_CHUNK;

fn group_start(group: GroupId) -> ChunkKey {
    ChunkKey { group, ..ChunkKey::MIN }
}

/// Where the keys of the next group begin; `None` after the last.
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
    /// Whether a chunk is there for nobody.
    pub(crate) fn is_deleted(&self, key: &ChunkKey) -> bool {
        self.pending_deletes.contains(&key.group)
    }

    /// A replica is gone: nobody sees it any more.
    pub(crate) fn drop_replica(&mut self, group: GroupId) {
        if self.replicas.remove(&group).is_some() {
            self.notes.remove(Subject::Group(group));
            self.tables.forget_replica(group);
            self.take_counts(group);
            self.pending_deletes.insert(group);
        }
    }

    /// What a record of type reclaim needs.
    pub(crate) fn needs_to_reclaim(&self, key: ChunkKey, pages: RangeInclusive<u8>) -> Needs {
        let mut needs = Needs::default();
        needs.add_leaves(self, key.all_layers());
        for (key, chunk) in self.layers_of(key) {
            needs
                .for_freeing
                .extend(pages.clone().filter(|page| chunk.has(*page)).map(|page| key.page(page)));
        }
        needs
    }

    /// Stacks of a dropped replica give their space back. A block that several of their pages have is freed once.
    pub(crate) fn reclaim(&mut self, key: ChunkKey, pages: RangeInclusive<u8>, effects: &mut Effects) {
        let mut freed = Vec::new();
        for key in self.needs_to_reclaim(key, pages).for_freeing {
            let data = self
                .entries_of(Some(key))
                .into_iter()
                .flat_map(|entries| entries.data());
            freed.extend(data.map(|(slot, entry)| (key.page, slot, entry.place())));
            self.drop_page(key, effects);
        }
        freed.sort_unstable();
        freed.dedup();
        effects.freed.extend(freed.into_iter().map(|(.., place)| place));
    }

    /// The leaves that a group's keys lie in.
    pub(crate) fn leaves_of(&self, group: GroupId) -> impl Iterator<Item = (&ChunkKey, &Leaf)> {
        let (from, _) = self.leaf_of(group_start(group));
        self.leaves.range(from..).take_while(move |(key, _)| key.group <= group)
    }

    /// Whether some replica, or what was dropped, may have chunks in a range of keys.
    fn is_anybody_in(&self, from: ChunkKey, end: Option<ChunkKey>) -> bool {
        let mut groups = self.replicas.keys().chain(&self.pending_deletes);
        groups.any(|group| {
            group_end(*group).is_none_or(|after| after > from) && end.is_none_or(|end| group_start(*group) < end)
        })
    }

    /// All that can be given back was. What remains of a replica is in leaves that are lost, or comes from one that
    /// could not be read when its chunks were looked for: it must not come back with the next replica of the group.
    pub(crate) fn reclaimed(&mut self, group: GroupId, effects: &mut Effects) {
        self.pending_deletes.remove(&group);
        let keys: Vec<ChunkKey> = self.chunks_of(group).map(|(key, _)| key.in_layer(Layer(0))).collect();
        for key in keys {
            self.reclaim(key, 0..=PAGES_PER_CHUNK as u8 - 1, effects);
        }
        self.carve(group);
    }

    /// Takes the range of a group out of leaves that are lost, so that it can be written again; and what is beside it
    /// in them, if nobody has anything there.
    fn carve(&mut self, group: GroupId) {
        let (start, end) = (group_start(group), group_end(group));
        let (from, _) = self.leaf_of(start);
        let last = end.map_or(Bound::Unbounded, Bound::Excluded);
        let leaves = self.leaves.range((Bound::Included(from), last));
        let lost = leaves.filter(|(_, leaf)| leaf.state == LeafState::Broken);
        let lost: Vec<ChunkKey> = lost.map(|(key, _)| *key).collect();
        self.has_orphans |= !lost.is_empty();
        for from in lost {
            let lost = self.leaves[&from].clone();
            let leaf_end = self.leaf_end(from);
            let beyond = end.filter(|end| leaf_end.is_none_or(|after| after > *end));
            if let Some(end) = beyond.filter(|end| self.is_anybody_in(*end, leaf_end)) {
                self.leaves.insert(end, lost);
            }
            let empty = Leaf {
                epoch: self.epoch,
                ..Leaf::empty()
            };
            let from = match from < start && self.is_anybody_in(from, Some(start)) {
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
