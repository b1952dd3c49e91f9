//! Tracks the replicas that have lost part of their index, so that the device can report them without scanning it.
//!
//! The losses themselves are durable, in the leaves and the directory. After a restart, a lost page is known again once
//! its leaf has been loaded.

use std::collections::BTreeSet;

use cairn_proto::ids::{ChunkIndex, GroupId};

use crate::store::index::Index;
use crate::store::index::chunk::{Chunk, ChunkKey, Page};
use crate::store::index::leaf::LeafState;

#[derive(Debug, Default)]
pub(super) struct IndexLosses {
    /// Replicas in which a loss has been seen. The lost pages may have gone since, for example with their snapshot.
    pub(super) suspects: BTreeSet<GroupId>,
    /// Chunks with a lost page whose leaf has been evicted.
    pub(super) evicted: BTreeSet<ChunkKey>,
}

impl IndexLosses {
    pub(super) fn has_evicted(&self, group: GroupId) -> bool {
        let mut from_group = self.evicted.range(ChunkKey::lowest(group, ChunkIndex(0))..);
        from_group.next().is_some_and(|key| key.group == group)
    }

    pub(super) fn remove_group(&mut self, group: GroupId) {
        self.suspects.remove(&group);
        self.evicted.retain(|key| key.group != group);
    }
}

impl Chunk {
    pub(super) fn has_lost_page(&self) -> bool {
        self.pages.values().any(|page| matches!(page, Page::Lost))
    }
}

impl Index {
    /// Notes the replicas whose keys overlap a lost leaf.
    pub(crate) fn note_lost_leaves(&mut self) {
        let is_hit = |group: &GroupId| self.leaves_of(*group).any(|(_, leaf)| leaf.state == LeafState::Lost);
        let groups = Vec::from_iter(self.replicas.keys().copied().filter(is_hit));
        self.losses.suspects.extend(groups);
    }

    /// Whether [`Self::lost_replicas`] may yield anything. Takes constant time.
    pub(crate) fn may_have_lost_replicas(&self) -> bool {
        !self.losses.suspects.is_empty()
    }

    /// Iterates over the replicas that are known to have a lost page or leaf.
    pub(crate) fn lost_replicas(&self) -> impl Iterator<Item = GroupId> {
        let suspects = self.losses.suspects.iter().copied();
        suspects.filter(move |group| self.has_replica(*group) && self.is_index_lost(*group))
    }
}
