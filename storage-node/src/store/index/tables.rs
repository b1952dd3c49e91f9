//! The view table (snapshot tree) of each volume, and the view-related state of each replica.

use std::collections::{BTreeMap, BTreeSet};

use cairn_proto::codec::Reader;
use cairn_proto::ids::{GroupId, GroupIndex, Layer, Version, VolumeId};
use cairn_proto::views::{Span, StampedTable, View, ViewTable};

use crate::store::format::views::{VIEWS_ENTRY_BYTES_MAX, ViewsEntry, table_bytes_max};
use crate::store::index::Index;
use crate::store::index::chunk::ChunkKey;
use crate::store::index::stack::StackNumber;

/// The view tables (snapshot trees) of all volumes, and the snapshot-related state of their replicas except for block
/// counts. Persisted in every checkpoint.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    by_volume: BTreeMap<VolumeId, StampedTable>,
    /// Maximum number of bytes that the volumes' snapshot tables take in a checkpoint. Cached because the free-space
    /// check of every write needs it.
    table_bytes: usize,
    /// Bytes collected so far of the snapshot table being restored from a checkpoint, which stores it in fragments.
    pieces: Vec<u8>,
    /// Write version up to which each replica has received every write, as reported by the client that has the volume
    /// attached for writing. Replicas at version zero are omitted.
    synced_through: BTreeMap<GroupId, Version>,
    pub(super) removals: BTreeMap<GroupId, Removal>,
    /// Replicas that are unusable because their index pages do not fit the snapshot history in their volume's current
    /// table; see [`Index::inconsistent_with`].
    inconsistent: BTreeSet<GroupId>,
}

/// Progress of removing the index pages of deleted snapshots from one replica (rule V5).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Removal {
    /// Position of the background scan that removes the index pages of deleted snapshots. No such pages remain before
    /// it.
    pub(crate) next: StackNumber,
    /// Whether an entire branch of the snapshot tree was deleted, leaving index pages that no remaining snapshot or
    /// live volume inherits.
    pub(crate) has_dead_branch: bool,
}

impl Tables {
    /// Returns the table of snapshots of `volume`, if one is stored. A volume without one has no snapshots, keeps all
    /// blocks under `Layer` 0, and uses a faster path through the index.
    pub(crate) fn get(&self, volume: VolumeId) -> Option<&StampedTable> {
        self.by_volume.get(&volume)
    }

    pub(crate) fn synced_through(&self, group: GroupId) -> Version {
        self.synced_through.get(&group).copied().unwrap_or_default()
    }

    pub(crate) fn removals(&self) -> &BTreeMap<GroupId, Removal> {
        &self.removals
    }

    pub(crate) fn is_inconsistent(&self, group: GroupId) -> bool {
        self.inconsistent.contains(&group)
    }

    /// Returns the maximum number of bytes that the snapshot-related entries from [`Tables::entries`] take in a
    /// checkpoint's directory.
    pub(crate) fn root_bytes(&self) -> usize {
        self.table_bytes
            + (self.synced_through.len() + self.removals.len() + self.inconsistent.len()) * VIEWS_ENTRY_BYTES_MAX
    }

    /// Returns the entries with which a checkpoint's directory stores the snapshot tables and the snapshot-related
    /// state of each replica.
    pub(crate) fn entries(&self) -> impl Iterator<Item = ViewsEntry> {
        let tables = self
            .by_volume
            .iter()
            .flat_map(|(volume, table)| ViewsEntry::pieces(*volume, table));
        tables
            .chain(
                self.synced_through
                    .iter()
                    .map(|(group, version)| ViewsEntry::SyncedThrough(*group, *version)),
            )
            .chain(
                self.removals
                    .iter()
                    .map(|(group, removal)| ViewsEntry::Removal(*group, *removal)),
            )
            .chain(self.inconsistent.iter().copied().map(ViewsEntry::Inconsistent))
    }

    /// Restores one snapshot-related entry of a checkpoint's directory. Returns `false` if it is malformed or a
    /// duplicate.
    pub(super) fn restore(&mut self, entry: ViewsEntry) -> bool {
        match entry {
            ViewsEntry::TablePiece { volume, is_last, bytes } => {
                self.pieces.extend(bytes);
                if !is_last {
                    return self.pieces.len() <= 2 * ViewTable::BYTES_MAX;
                }
                let bytes = std::mem::take(&mut self.pieces);
                let mut reader = Reader::new(&bytes);
                StampedTable::decode(&mut reader)
                    .is_ok_and(|table| reader.remaining() == 0 && self.put(volume, table).is_none())
            }
            ViewsEntry::SyncedThrough(group, version) => self.synced_through.insert(group, version).is_none(),
            ViewsEntry::Removal(group, removal) => self.removals.insert(group, removal).is_none(),
            ViewsEntry::Inconsistent(group) => self.inconsistent.insert(group),
        }
    }

    fn put(&mut self, volume: VolumeId, table: StampedTable) -> Option<StampedTable> {
        let old = self.remove_volume(volume);
        self.table_bytes += table_bytes_max(&table);
        self.by_volume.insert(volume, table);
        old
    }

    pub(super) fn remove_volume(&mut self, volume: VolumeId) -> Option<StampedTable> {
        let old = self.by_volume.remove(&volume)?;
        self.table_bytes -= table_bytes_max(&old);
        Some(old)
    }

    pub(super) fn remove_replica(&mut self, group: GroupId) {
        self.synced_through.remove(&group);
        self.removals.remove(&group);
        self.inconsistent.remove(&group);
    }
}

impl Index {
    pub(crate) fn tables(&self) -> &Tables {
        &self.tables
    }

    /// Whether a view table (snapshot tree) is stored for the volume of `group`.
    pub(crate) fn has_table(&self, group: GroupId) -> bool {
        self.tables.get(group.volume).is_some()
    }

    /// Returns the view table (snapshot tree) of `volume`. If none is stored, returns the initial table, which has only
    /// the writable head.
    pub(crate) fn views(&self, volume: VolumeId) -> &ViewTable {
        self.tables.get(volume).map_or(ViewTable::first(), |held| &held.table)
    }

    /// Whether several index pages of `group` may point to the same data block, as they do in a volume with snapshots.
    /// Always `true` for a dropped replica, whose snapshot table may already be gone.
    pub(crate) fn may_share(&self, group: GroupId) -> bool {
        self.has_table(group) || !self.has_replica(group)
    }

    /// Returns `key` changed to refer to the snapshot or live volume state in which the write with `version` was made,
    /// or `None` if there is none. A block shared by several snapshots is scrubbed and reported under this key (rule
    /// V7).
    pub(crate) fn birth_key(&self, key: ChunkKey, version: Version) -> Option<ChunkKey> {
        Some(key.in_layer(self.views(key.group.volume).view_of_version(version)?))
    }

    /// Returns the groups of `volume` that have a replica on this device.
    pub(crate) fn groups_of(&self, volume: VolumeId) -> impl Iterator<Item = GroupId> {
        let group = |index| GroupId {
            volume,
            index: GroupIndex(index),
        };
        self.replicas.range(group(0)..=group(u8::MAX)).map(|(group, _)| *group)
    }

    /// Applies a `Views` log record: stores the volume's new snapshot table, if any, and for each group in
    /// `synced_through` the version up to which its replica has every write.
    pub(super) fn set_views(
        &mut self,
        volume: VolumeId,
        table: Option<&StampedTable>,
        synced_through: &[(GroupIndex, Version)],
    ) {
        if let Some(table) = table {
            self.set_table(volume, table);
        }
        for &(index, version) in synced_through {
            let group = GroupId { volume, index };
            if version != Version::ZERO && self.has_replica(group) {
                self.tables.synced_through.insert(group, version);
            } else {
                self.tables.synced_through.remove(&group);
            }
        }
    }

    /// Returns the replicas of `volume` whose index pages do not fit the snapshot history in the table of snapshots
    /// `new`. Using them under that table would free blocks that other pages still reference.
    ///
    /// Current members of a group are consistent with every table from a correctly behaving client (rules V11 and V15).
    /// A former member may not be:
    /// 1. It is ejected while it has pages of two branches of the snapshot tree.
    /// 2. One branch is deleted, and the `Layer` numbers that key its pages are assigned to a snapshot or the live
    ///    volume on the other branch.
    /// 3. The device receives that table. The new owner of these numbers now reads a page that inherits from the wrong
    ///    branch.
    pub(crate) fn inconsistent_with(&self, volume: VolumeId, new: &ViewTable) -> Vec<GroupId> {
        let old = self.views(volume);
        let end = |span: &Span| (span.last_layer, span.last_version);
        let first_new_cut = new
            .spans()
            .iter()
            .map(end)
            .find(|cut| old.spans().binary_search_by_key(cut, end).is_err());
        let follows = is_valid_successor(old, new);
        let revives = revives_dead_layer(old, new);
        let is_astray = |group: &GroupId| {
            let replica = self.replicas[group];
            let is_divided =
                first_new_cut.is_some_and(|(layer, cut)| layer < replica.top.max(old.head()) || cut < replica.newest);
            let has_dead_line = self.tables.removals.get(group).is_some_and(|left| left.has_dead_branch);
            replica.newest != Version::ZERO && (!follows || is_divided || (revives && has_dead_line))
        };
        self.groups_of(volume).filter(is_astray).collect()
    }

    fn set_table(&mut self, volume: VolumeId, stamped: &StampedTable) {
        let old = self.views(volume).clone();
        let new = &stamped.table;
        let merged = merged_views(&old, new);
        let damage = self.take_damage(volume, new, &merged);
        let astray = self.inconsistent_with(volume, new);
        self.tables.put(volume, stamped.clone());
        let is_deletion = new.lacks_view_of(&old);
        let ends_line = old.views().iter().any(|view| new.view_of_layer(view.layer).is_none());
        for group in self.groups_of(volume).collect::<Vec<_>>() {
            let had_dead_line = self
                .tables
                .removals
                .get(&group)
                .is_some_and(|left| left.has_dead_branch);
            if astray.contains(&group) || self.tables.is_inconsistent(group) {
                self.tables.remove_replica(group);
                self.tables.inconsistent.insert(group);
            } else if is_deletion {
                let removal = Removal {
                    next: StackNumber::default(),
                    has_dead_branch: had_dead_line || ends_line,
                };
                self.tables.removals.insert(group, removal);
                self.merge_counts(group, new, &merged);
                self.recent.merge(group, |layer| new.view_of_layer(layer));
                self.loss_markers.merge(group, |layer| new.view_of_layer(layer));
            }
        }
        self.restore_damage(damage);
    }
}

/// Returns the ids of the snapshots or live volume state in the snapshot table `new` that take over the blocks of a
/// snapshot deleted since table `old`.
pub(crate) fn merged_views(old: &ViewTable, new: &ViewTable) -> BTreeSet<Layer> {
    let gone = old.views().iter().filter(|view| new.view(view.layer).is_none());
    gone.filter_map(|view| new.view_of_layer(view.layer)).collect()
}

/// Whether the snapshot table `new` is a valid successor of `old`: the data of a snapshot in `old` is never split among
/// several snapshots in `new`, and each still inherits the same data from its ancestors.
fn is_valid_successor(old: &ViewTable, new: &ViewTable) -> bool {
    let keeps_parent = |(at, view): (usize, &View)| {
        let mut earlier = old.views()[..at].iter().map(|view| view.layer);
        new.view_of_layer(view.layer)
            .is_none_or(|owner| earlier.rfind(|layer| new.reads_layer(owner, *layer)) == view.parent)
    };
    let stays = |span: &Span| {
        span.last_layer == Layer::HEAD
            || span
                .view
                .is_none_or(|view| new.view_of_layer(view) == new.view_of_layer(span.last_layer))
    };
    old.spans().iter().all(stays) && old.views().iter().enumerate().all(keeps_parent)
}

/// Whether the snapshot table `new` claims data that has no owner in table `old`, because the entire branch of
/// snapshots that it belonged to was deleted.
fn revives_dead_layer(old: &ViewTable, new: &ViewTable) -> bool {
    old.spans()
        .iter()
        .any(|span| span.view.is_none() && new.view_of_layer(span.last_layer).is_some())
}
