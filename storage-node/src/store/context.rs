//! What the parts of the store share: the way to the device, the index, and the space.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_proto::disk::DiskError;
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;

use crate::store::api::StoreError;
use crate::store::format::superblock::Identity;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::load::For;
use crate::store::index::shown::Missing;
use crate::store::index::{Effects, Index, Unknown};
use crate::store::io::Io;
use crate::store::limits::{MAP_MEMORY_UNCOUNTED, StoreLimits};
use crate::store::space::SpaceMap;

/// What every part needs and none owns. A part borrows it for the length of a call, and keeps nothing of it.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) identity: Identity,
    /// Nothing of a higher feature level may be written. A durable superblock has it.
    pub(crate) level: Level,
    pub(crate) limits: StoreLimits,
    /// A write may be lost with the power until a flush has made it durable.
    pub(crate) has_volatile_cache: bool,
    pub(crate) io: Io,
    pub(crate) index: Index,
    pub(crate) space: SpaceMap,
    /// For these volumes the device is full (rule N1).
    pub(crate) full_volumes: Arc<BTreeSet<VolumeId>>,
}

impl Context {
    /// Loads parts of the index that are not in memory. Returns whether there was nothing to load; fails if a part was
    /// tried in vain since the request was last looked at.
    pub(crate) fn load(&mut self, unknown: impl IntoIterator<Item = Unknown>, purpose: For) -> Result<bool, DiskError> {
        self.index.load(unknown, purpose, &mut self.space, &mut self.io)
    }

    /// Loads what a request waits for, and keeps it until the request is tried again. Fails if a part can't be had.
    pub(crate) fn fetch(&mut self, missing: Missing, purpose: For) -> Result<(), StoreError> {
        if missing.unknown.contains(&Unknown::Broken) {
            return Err(StoreError::IndexDamaged);
        }
        self.load(missing.unknown, purpose).map_err(StoreError::Unreadable)?;
        self.index.pin(purpose, missing.pins);
        Ok(())
    }

    /// Bytes of memory that the index may take beside the free-space map; at least half of what both may.
    pub(crate) fn index_memory_max(&self) -> usize {
        let both = self.limits.index_memory_max;
        both - self.space.memory().saturating_sub(MAP_MEMORY_UNCOUNTED).min(both / 2)
    }

    /// Accounts for what a change of the index did to space.
    pub(crate) fn settle(&mut self, effects: Effects) {
        self.io.counters.blocks_freed += self.space.settle(effects);
    }

    /// The data of a block is not what the index says, or can't be read.
    pub(crate) fn note_damaged(&mut self, key: ChunkKey, block: u32) {
        self.io.counters.blocks_damaged += 1;
        self.index.note_damaged(key, block);
    }
}
