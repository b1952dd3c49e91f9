//! State shared by all components of the store: the I/O queue, the index and the free-space map.

use std::collections::BTreeSet;
use std::sync::Arc;

use cairn_proto::disk::DiskError;
use cairn_proto::ids::VolumeId;
use cairn_proto::level::Level;

use crate::store::api::StoreError;
use crate::store::format::superblock::Identity;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::load::RequestKind;
use crate::store::index::visible::MissingParts;
use crate::store::index::{Effects, Index, MissingPart};
use crate::store::io::Io;
use crate::store::limits::{MAP_MEMORY_UNCOUNTED, StoreLimits};
use crate::store::space::SpaceMap;

/// State shared by all components of the store. A component borrows it for one call and keeps no reference.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) identity: Identity,
    /// Highest feature level of the on-disk format that the store may write. A durable superblock records this level.
    pub(crate) level: Level,
    pub(crate) limits: StoreLimits,
    /// Whether completed writes can be lost in a power failure until they are flushed.
    pub(crate) has_volatile_cache: bool,
    pub(crate) io: Io,
    pub(crate) index: Index,
    pub(crate) space: SpaceMap,
    /// Volumes whose new data is refused as if the device were full (rule N1).
    pub(crate) full_volumes: Arc<BTreeSet<VolumeId>>,
}

impl Context {
    /// Starts loading the index parts in `unknown`. Returns `true` if there was nothing to load. Fails if loading one
    /// of them has failed since the request that needs them was last evaluated.
    pub(crate) fn load(
        &mut self,
        unknown: impl IntoIterator<Item = MissingPart>,
        purpose: RequestKind,
    ) -> Result<bool, DiskError> {
        self.index.load(unknown, purpose, &mut self.space, &mut self.io)
    }

    /// Starts loading the index parts that a request is missing, and pins them in memory until the request is retried.
    /// Fails if a part is lost or unreadable.
    pub(crate) fn fetch(&mut self, missing: MissingParts, purpose: RequestKind) -> Result<(), StoreError> {
        if missing.parts.contains(&MissingPart::Lost) {
            return Err(StoreError::IndexDamaged);
        }
        self.load(missing.parts, purpose).map_err(StoreError::Unreadable)?;
        self.index.pin(purpose, missing.pins);
        Ok(())
    }

    /// Returns the memory limit of the index in bytes: the limit that it shares with the free-space map minus the map's
    /// usage, but at least half of the shared limit.
    pub(crate) fn index_memory_max(&self) -> usize {
        let both = self.limits.index_memory_max;
        both - self.space.memory().saturating_sub(MAP_MEMORY_UNCOUNTED).min(both / 2)
    }

    /// Applies the `effects` of an index change (blocks used and freed) to the free-space map.
    pub(crate) fn apply_effects(&mut self, effects: Effects) {
        self.io.counters.blocks_freed += self.space.apply_effects(effects);
    }

    /// Records that `block` of chunk `key` does not match its checksum, cannot be read, or is a loss marker.
    pub(crate) fn note_damaged(&mut self, key: ChunkKey, block: u32, is_marker: bool) {
        // The replica may have been dropped while the block was read or decoded. No repair would ever clear its mark.
        if !self.index.is_present(&key) {
            return;
        }
        self.io.counters.blocks_damaged += 1;
        self.io.counters.loss_markers_found += u64::from(is_marker);
        self.index.note_damaged(key, block, is_marker);
    }
}
