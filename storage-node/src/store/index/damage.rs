//! Tracks blocks that the index lists as data but that were found damaged on the device.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::views::ViewTable;

use crate::store::format::entry::Entry;
use crate::store::format::record::Record;
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, page_of};
use crate::store::limits::DAMAGED_KNOWN_MAX;

/// Damaged blocks found by reads and the scrub, keyed by the snapshot or live volume state in which they were written.
/// Such a block may be repaired with a copy of the same write from another replica.
#[derive(Debug, Default)]
pub(super) struct Damage {
    /// Each block with whether it is a loss marker (rule 37). A repair copies those to healthy disks too.
    blocks: BTreeMap<(ChunkKey, u32), bool>,
}

impl Index {
    /// Returns whether the replica of chunk `key` exists, and is not being deleted.
    pub(crate) fn is_present(&self, key: &ChunkKey) -> bool {
        self.replicas.contains_key(&key.group) && !self.is_deleted(key)
    }

    /// Records that `block` of chunk `key` does not match its checksum, cannot be read, or is a loss marker.
    pub(crate) fn note_damaged(&mut self, key: ChunkKey, block: u32, is_marker: bool) {
        let blocks = &mut self.damage.blocks;
        if blocks.len() >= DAMAGED_KNOWN_MAX {
            blocks.clear();
        }
        blocks.insert((key, block), is_marker);
        self.recent.note_damage(key, 1 << page_of(block));
    }

    /// Clears the damage mark of `block` of chunk `key`, after a read has matched its checksum.
    pub(crate) fn note_intact(&mut self, key: ChunkKey, block: u32) {
        if !self.damage.blocks.is_empty() {
            self.damage.blocks.remove(&(key, block));
        }
    }

    pub(crate) fn is_damaged(&self, key: ChunkKey, block: u32) -> bool {
        self.damage.blocks.contains_key(&(key, block))
    }

    /// Returns the known damaged blocks of chunk `key` within `blocks`.
    pub(crate) fn damaged_in(&self, key: ChunkKey, blocks: Range<u32>) -> impl Iterator<Item = u32> {
        let found = self.damage.blocks.range((key, blocks.start)..(key, blocks.end));
        found.map(|((_, block), _)| *block)
    }

    /// Returns all known damaged blocks, ordered by chunk key and block.
    pub(crate) fn damaged(&self) -> impl ExactSizeIterator<Item = &(ChunkKey, u32)> {
        self.damage.blocks.keys()
    }

    /// Returns the number of known damaged blocks that are not loss markers.
    pub(crate) fn corrupt_blocks(&self) -> usize {
        self.damage.blocks.values().filter(|is_marker| !**is_marker).count()
    }

    /// Removes the marks of known damaged blocks from those snapshots of `volume` that its new snapshot table `new`
    /// deletes or merges with a deleted one, and likewise from the live volume. Returns the removed marks of blocks
    /// whose index pages are in memory, so that they can be restored under the new table. Other damage is rediscovered
    /// by the next read.
    pub(super) fn take_damage(
        &mut self,
        volume: VolumeId,
        new: &ViewTable,
        merged: &BTreeSet<Layer>,
    ) -> Vec<(ChunkKey, u32, Entry)> {
        let changes = |(key, _): &(ChunkKey, u32)| {
            key.group.volume == volume && new.view_of_layer(key.layer).is_none_or(|view| merged.contains(&view))
        };
        let taken = self.damage.blocks.keys().copied().filter(changes);
        let known = taken
            .filter_map(|(key, block)| Some((key, block, self.entry(key, block)?)))
            .collect();
        self.damage.blocks.retain(|block, _| !changes(block));
        known
    }

    /// Restores the damage marks that `take_damage` removed before a volume's table of snapshots changed, for those
    /// `blocks` that a remaining snapshot or the writable head still contains.
    pub(super) fn restore_damage(&mut self, blocks: Vec<(ChunkKey, u32, Entry)>) {
        for (key, block, entry) in blocks {
            if let Some(key) = self
                .birth_key(key, entry.version())
                .filter(|key| self.entry(*key, block) == Some(entry))
            {
                self.note_damaged(key, block, entry.is_damaged());
            }
        }
    }

    /// Clears the damage marks of blocks that the applied `records` have overwritten or removed. Returns the number of
    /// marks cleared.
    pub(crate) fn note_repaired(&mut self, records: &[Record]) -> u64 {
        let before = self.damage.blocks.len();
        if before == 0 {
            return 0;
        }
        let mut damage = std::mem::take(&mut self.damage);
        let mut is_gone = false;
        for record in records {
            match record {
                Record::Data { at, .. } | Record::Copy { at, .. } => {
                    for block in at.range.start()..at.range.end() {
                        damage.blocks.remove(&(at.key(), block));
                    }
                }
                Record::Zero { .. }
                | Record::Discard { .. }
                | Record::ResyncHole { .. }
                | Record::DropReplica { .. } => is_gone = true,
                _ => {}
            }
        }
        if is_gone {
            damage.blocks.retain(|(key, block), _| {
                let born_above = self.views(key.group.volume).born_above(key.layer);
                let entry = self.entry(*key, *block).map(|entry| entry.if_above(born_above));
                let is_hole = entry.is_some_and(|entry| entry.data_place().is_none() && !entry.is_damaged());
                self.is_present(key) && !is_hole
            });
        }
        self.damage = damage;
        (before - self.damage.blocks.len()) as u64
    }
}
