//! The list of recent changes: the device's newest writes, kept so that the blocks changed since a version can be
//! listed without reading index pages.
//!
//! Invariant, for each group: every block whose version is above the group's *floor* has either an exact change with
//! that version in the list, or a [`ChangeKind::Lookup`] on its page with at least that version. An outdated exact
//! change is overruled by a change with a higher version, or by a `Lookup` with at least its version. The order of
//! changes is therefore irrelevant, and any change may be dropped if the floor is raised to its version.
//!
//! The list is a queue of segments. Writes are appended to the last segment, which is sorted when it is full. When the
//! list is full, the oldest segment is dropped, so the history of all groups reaches equally far back in time.

mod change;
mod stored;

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use cairn_proto::collections::Map;
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

pub(crate) use self::change::{CHANGE_BYTES, Change, ChangeKind, newest_of, pages_mask};
use self::change::{CHANGES_PER_BLOCK, GroupNumber};
pub(crate) use self::stored::RecentEntry;
use crate::store::format::entry::Entry;
use crate::store::format::record::{Record, Target};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, PagePointer};
use crate::store::limits::{DAMAGED_KNOWN_MAX, RECENT_CHUNK_CHANGES_MAX, RECENT_SEGMENT_BLOCKS_MAX, StoreLimits};

/// Threshold, in entries, for speeding up searches of the list of recent changes. If one segment of the list holds more
/// entries of a group than this, it caches the group's highest write version, so that queries for newer writes can skip
/// the segment.
const LONG_RUN: usize = 64;

/// Bounded list of the most recent block changes of all groups on the device. Answers "what changed above version V"
/// without reading the index.
#[derive(Debug)]
pub(crate) struct RecentChanges {
    /// Compact id under which each replica appears in the list of recent changes. A replica without an id has never had
    /// a block.
    numbers: BTreeMap<GroupId, GroupNumber>,
    groups: Map<GroupNumber, GroupWatermarks>,
    next_number: u32,
    /// Full segments of the list of recent changes, oldest first, each sorted by group and chunk.
    sorted: VecDeque<Segment>,
    open: Segment,
    changes_max: usize,
    /// Bitmask of the index pages that may contain damaged blocks, for each chunk of each snapshot or live volume.
    /// Listings of changed blocks must report these blocks however long ago they were written.
    damaged: BTreeMap<ChunkKey, u64>,
    /// Device blocks that held segments since dropped from the list of recent changes. The last checkpoint still
    /// references them, so they cannot be freed yet.
    stale: Vec<u64>,
    /// Whether any group's stable watermark has risen since the last checkpoint started. The watermark records how far
    /// the group's writes have reached all of its replicas.
    has_new_stable: bool,
    planted: Planted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct GroupWatermarks {
    /// Write version above which the list of recent changes is complete for this group. Older changes can be found only
    /// by scanning the index.
    floor: Version,
    /// Write version up to which every write has reached all replicas of the group, as reported to this device.
    stable: Version,
}

#[derive(Debug, Default)]
struct Segment {
    changes: Vec<Change>,
    /// Highest write version of each group that has more than [`LONG_RUN`] entries in this segment of the
    /// recent-changes list, sorted by group. Lets queries for newer writes skip these entries.
    newest: Vec<(GroupNumber, Version)>,
    /// On-disk locations of the blocks that hold this segment of the recent-changes list, as of the most recently
    /// started checkpoint.
    pointers: Vec<PagePointer>,
    /// Number of leading `changes` that a checkpoint has already put into the device blocks in `pointers`.
    stored: usize,
}

/// Iterator, in chunk order, over a group's chunks that have damaged blocks or were written after a given write
/// version.
pub(crate) struct ChangedChunks<'a> {
    /// The group's changes in each segment of the recent-changes list, with the number that the iterator has already
    /// consumed.
    sources: Vec<(Cow<'a, [Change]>, usize)>,
    damaged: std::iter::Peekable<std::collections::btree_map::Range<'a, ChunkKey, u64>>,
    above: Version,
}

/// The recent changes and known damage of one chunk.
pub(crate) struct ChangedChunk {
    pub(crate) chunk: ChunkIndex,
    /// The chunk's recent changes, unordered. `None` if they are so numerous that reading the index pages is faster.
    pub(crate) changes: Option<Vec<Change>>,
    /// Bitmask of the chunk's index pages that may contain damaged blocks, for each snapshot and for the live volume.
    pub(crate) damaged: Vec<(Layer, u64)>,
}

impl RecentChanges {
    pub(crate) fn new(limits: &StoreLimits) -> RecentChanges {
        RecentChanges {
            numbers: BTreeMap::new(),
            groups: Map::default(),
            next_number: 0,
            sorted: VecDeque::new(),
            open: Segment::default(),
            changes_max: limits.recent_changes_max,
            damaged: BTreeMap::new(),
            stale: Vec::new(),
            has_new_stable: false,
            planted: limits.planted,
        }
    }

    /// Creates a list of recent changes that is marked as incomplete for `group`, so that every listing of that group's
    /// blocks scans the index.
    #[cfg(test)]
    pub(crate) fn without_coverage(limits: &StoreLimits, group: GroupId) -> RecentChanges {
        let mut recent = RecentChanges::new(limits);
        recent.group_mut(group).1.floor = Version::MAX;
        recent
    }

    /// Sets the maximum number of changes in the list, dropping old segments if necessary.
    pub(crate) fn set_changes_max(&mut self, changes_max: usize) {
        self.changes_max = changes_max;
        self.make_room();
    }

    /// Returns the number of changes in the list.
    pub(crate) fn len(&self) -> usize {
        self.segments().map(|segment| segment.changes.len()).sum()
    }

    fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.sorted.iter().chain([&self.open])
    }

    fn segment_changes(&self) -> usize {
        (self.changes_max / 8).clamp(1, RECENT_SEGMENT_BLOCKS_MAX * CHANGES_PER_BLOCK)
    }

    fn group_mut(&mut self, id: GroupId) -> (GroupNumber, &mut GroupWatermarks) {
        let number = *self.numbers.entry(id).or_insert_with(|| {
            self.next_number = self.next_number.checked_add(1).expect("numbers of replicas are left");
            GroupNumber(self.next_number)
        });
        (number, self.groups.entry(number).or_default())
    }

    fn note(&mut self, at: &Target, kind: ChangeKind, version: Version) {
        let (number, group) = self.group_mut(at.group);
        if version <= group.floor {
            return;
        }
        if self.open.changes.len() >= self.segment_changes() {
            self.sort_open();
            self.make_room();
        }
        self.open.changes.push(Change::new(number, at, kind, version));
    }

    fn sort_open(&mut self) {
        let mut segment = std::mem::take(&mut self.open);
        if segment.stored < segment.changes.len() {
            segment.stored = 0;
        }
        segment.sort();
        self.sorted.push_back(segment);
    }

    /// Drops the oldest segments of the list of recent changes until it has capacity for one more segment.
    fn make_room(&mut self) {
        while self.len() - self.open.changes.len() + self.segment_changes() > self.changes_max {
            let Some(oldest) = self.sorted.pop_front() else { return };
            self.stale.extend(oldest.pointers.iter().map(|home| home.place));
            self.drop_changes(&oldest.changes);
        }
    }

    /// Discards `changes`, the entries of a segment dropped from the list of recent changes, and raises the version
    /// above which the list is complete for each affected group. Changes above the group's stable watermark, which may
    /// not have reached all replicas, are re-appended instead, as far as they fit. Otherwise:
    ///
    /// 1. A client stops writing. Its last writes stay above the watermark, since no later write reports a higher one.
    /// 2. Other clients fill the list, so that it no longer reaches back to the watermark.
    /// 3. Every later attach of the idle volume requests the changes above the watermark, and so scans its entire
    ///    index.
    ///
    /// Groups with the fewest such changes are re-appended first. An eighth of the segment is kept free for new
    /// changes.
    fn drop_changes(&mut self, changes: &[Change]) {
        let mut unstable: Vec<Vec<Change>> = Vec::new();
        for run in changes.chunk_by(|one, other| one.group == other.group) {
            let Some(group) = self.groups.get_mut(&run[0].group) else {
                continue;
            };
            let stable = run.iter().map(|change| change.version);
            let stable = stable.filter(|version| *version <= group.stable);
            group.floor = stable.fold(group.floor, Version::max);
            unstable.push(run.iter().copied().filter(|one| one.version > group.floor).collect());
        }
        unstable.sort_by_key(Vec::len);
        for run in unstable.into_iter().filter(|run| !run.is_empty()) {
            if self.open.changes.len() + run.len() <= self.segment_changes() * 7 / 8 {
                self.open.changes.extend(run);
            } else if !self.planted.is(Planted::RecentKeepsFloor) {
                let group = self.groups.get_mut(&run[0].group).expect("it was just found");
                group.floor = run.iter().map(|change| change.version).fold(group.floor, Version::max);
            }
        }
    }

    /// Records that the index pages in the bitmask `pages` of chunk `key` contain damaged blocks. If there is too much
    /// damage to track, all listings of the group fall back to scanning the index.
    pub(crate) fn note_damage(&mut self, key: ChunkKey, pages: u64) {
        if self.damaged.len() < DAMAGED_KNOWN_MAX || self.damaged.contains_key(&key) {
            self.group_mut(key.group);
            *self.damaged.entry(key).or_default() |= pages;
        } else {
            self.group_mut(key.group).1.floor = Version::MAX;
        }
    }

    /// Forgets the dropped replica of `group`. Its entries stay in the list of recent changes until they age out, under
    /// a `GroupNumber` that is never reused.
    fn remove_group(&mut self, group: GroupId) {
        if let Some(number) = self.numbers.remove(&group) {
            self.groups.remove(&number);
            self.damaged.retain(|key, _| key.group != group);
        }
    }

    /// Reassigns the records of damaged index pages of `group` after snapshots were deleted. `view_of` maps each old
    /// snapshot id to the snapshot or live volume state that has taken over its blocks. A record is dropped if there is
    /// none.
    pub(crate) fn merge(&mut self, group: GroupId, view_of: impl Fn(Layer) -> Option<Layer>) {
        let all = self.damaged.range(keys_of(group, ChunkIndex(0)..=ChunkIndex(u32::MAX)));
        for (key, pages) in all.map(|(key, pages)| (*key, *pages)).collect::<Vec<_>>() {
            let view = view_of(key.layer);
            if view != Some(key.layer) {
                self.damaged.remove(&key);
                view.into_iter()
                    .for_each(|view| *self.damaged.entry(key.in_layer(view)).or_default() |= pages);
            }
        }
    }

    /// Records that every write to `group` up to version `stable` has reached all of the group's replicas.
    pub(crate) fn set_stable(&mut self, group: GroupId, stable: Version) {
        let (_, group) = self.group_mut(group);
        if group.stable < stable {
            group.stable = stable;
            self.has_new_stable = true;
        }
    }

    /// Whether any group's stable watermark has risen since the last checkpoint started. The watermark records how far
    /// the group's writes have reached all of its replicas.
    pub(crate) fn has_new_stable(&self) -> bool {
        self.has_new_stable
    }

    /// Returns, for each group, the write version up to which all of its replicas are known to be in sync. Omits groups
    /// for which this is zero.
    pub(crate) fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        let stables = self
            .numbers
            .iter()
            .map(|(id, number)| (*id, self.groups[number].stable));
        stables.filter(|(_, stable)| *stable != Version::ZERO)
    }

    /// Whether the list of recent changes includes all blocks of `group` with a version higher than `above`, so that
    /// they can be listed without scanning the index.
    pub(crate) fn covers(&self, group: GroupId, above: Version) -> bool {
        self.floor(group) <= above && self.floor(group) != Version::MAX
    }

    fn floor(&self, group: GroupId) -> Version {
        let number = self.numbers.get(&group);
        number.map_or(Version::ZERO, |number| self.groups[number].floor)
    }

    /// Returns the bitmask of the index pages of chunk `key` that may contain damaged blocks.
    pub(crate) fn damaged_pages(&self, key: ChunkKey) -> u64 {
        match self.floor(key.group) {
            Version::MAX => u64::MAX,
            _ => self.listed_damage(key),
        }
    }

    /// Returns the bitmask of the index pages of chunk `key` that a checkpoint of this list records as damaged.
    pub(crate) fn listed_damage(&self, key: ChunkKey) -> u64 {
        self.damaged.get(&key).copied().unwrap_or(0)
    }

    /// Iterates over those `chunks` of group `id` that have damage or changes above version `above`. `chunks` must not
    /// be empty.
    pub(crate) fn changed(&self, id: GroupId, chunks: RangeInclusive<ChunkIndex>, above: Version) -> ChangedChunks<'_> {
        let mut sources = Vec::new();
        if let Some(&group) = self.numbers.get(&id) {
            let first = (group, *chunks.start());
            let last = (group, *chunks.end());
            for segment in self.sorted.iter().filter(|segment| segment.may_have(group, above)) {
                let changes = &segment.changes[segment.changes.partition_point(|change| change.key() < first)..];
                let changes = &changes[..changes.partition_point(|change| change.key() <= last)];
                sources.push((Cow::Borrowed(changes), 0));
            }
            let is_wanted = |change: &Change| (first..=last).contains(&change.key()) && change.version > above;
            let mut open: Vec<Change> = self.open.changes.iter().copied().filter(is_wanted).collect();
            open.sort_unstable_by_key(Change::key);
            sources.push((Cow::Owned(open), 0));
        }
        ChangedChunks {
            sources,
            damaged: self.damaged.range(keys_of(id, chunks)).peekable(),
            above,
        }
    }
}

fn keys_of(group: GroupId, chunks: RangeInclusive<ChunkIndex>) -> RangeInclusive<ChunkKey> {
    ChunkKey::lowest(group, *chunks.start())..=*ChunkKey::lowest(group, *chunks.end()).all_layers().end()
}

impl Segment {
    fn sort(&mut self) {
        self.changes.sort_unstable_by_key(Change::key);
        self.changes.shrink_to_fit();
        let runs = self.changes.chunk_by(|one, other| one.group == other.group);
        let newest = |run: &[Change]| run.iter().map(|change| change.version).max().unwrap_or_default();
        let long = runs.filter(|run| run.len() > LONG_RUN);
        self.newest = long.map(|run| (run[0].group, newest(run))).collect();
    }

    fn may_have(&self, group: GroupNumber, above: Version) -> bool {
        let found = self.newest.binary_search_by_key(&group, |(group, _)| *group);
        found.ok().is_none_or(|at| self.newest[at].1 > above)
    }
}

impl Iterator for ChangedChunks<'_> {
    type Item = ChangedChunk;

    fn next(&mut self) -> Option<ChangedChunk> {
        let above = self.above;
        self.sources.retain_mut(|(changes, taken)| {
            *taken += changes[*taken..].iter().take_while(|one| one.version <= above).count();
            *taken < changes.len()
        });
        let heads = self.sources.iter().map(|(changes, taken)| changes[*taken].chunk);
        let chunk = heads.chain(self.damaged.peek().map(|(key, _)| key.chunk)).min()?;
        let mut found = Some(Vec::new());
        for (changes, taken) in &mut self.sources {
            let rest = &changes[*taken..];
            if rest[0].chunk == chunk {
                let count = rest.partition_point(|change| change.chunk == chunk);
                *taken += count;
                if let Some(found) = &mut found {
                    found.extend(rest[..count].iter().filter(|change| change.version > above));
                }
                found.take_if(|found| found.len() > RECENT_CHUNK_CHANGES_MAX);
            }
        }
        let damaged = std::iter::from_fn(|| self.damaged.next_if(|(key, _)| key.chunk == chunk));
        Some(ChangedChunk {
            chunk,
            changes: found,
            damaged: damaged.map(|(key, pages)| (key.layer, *pages)).collect(),
        })
    }
}

impl Index {
    /// Schedules a check for loss markers in every index page that had damage before the device was opened.
    pub(crate) fn recover_loss_markers(&mut self) {
        if self.planted.is(Planted::LossForgotten) {
            return;
        }
        for (key, pages) in &self.recent.damaged {
            self.loss_markers.suspect(*key, *pages);
        }
    }

    /// Adds the block range and highest version of `record` to the list of recent changes. Must be called before the
    /// record is applied.
    pub(super) fn note_recent(&mut self, record: &Record) {
        let (at, kind, version) = match record {
            Record::Data { at, version, .. } => (*at, ChangeKind::Data, *version),
            Record::Zero { at, version } => (*at, ChangeKind::Zero, *version),
            Record::Discard { at, version } => (*at, ChangeKind::Absent, *version),
            Record::ResyncHole { at, hole, .. } => (*at, ChangeKind::Lookup, hole.version),
            Record::Copy { at, entries } => {
                if entries.iter().any(Entry::is_damaged) {
                    self.recent.note_damage(at.key(), pages_mask(at.range));
                    self.loss_markers.suspect(at.key(), pages_mask(at.range));
                }
                let newest = entries.iter().map(Entry::version).max();
                (*at, ChangeKind::Lookup, newest.unwrap_or_default())
            }
            Record::Floor {
                group,
                layer,
                chunk,
                version,
            } => {
                let full_range = BlockRange::full_chunk(*chunk);
                (Target::new(*group, *layer, full_range), ChangeKind::Lookup, *version)
            }
            Record::DropReplica { group } => {
                self.recent.remove_group(*group);
                self.loss_markers.remove_group(*group);
                self.drops += 1;
                return;
            }
            Record::Seal { .. }
            | Record::Replica { .. }
            | Record::Note { .. }
            | Record::Views { .. }
            | Record::Remove { .. }
            | Record::Removed { .. }
            | Record::Reclaim { .. }
            | Record::Reclaimed { .. }
            | Record::Move { .. }
            | Record::Compress { .. }
            | Record::Merge { .. }
            | Record::Marker { .. }
            | Record::Skipped(_)
            | Record::Doubts(_)
            | Record::Scrub(_) => return,
        };
        self.loss_markers.note_write(at.key(), pages_mask(at.range));
        if let Some(replica) = self.replicas.get_mut(&at.group) {
            (replica.newest, replica.top) = (replica.newest.max(version), replica.top.max(at.layer));
        }
        // A copy may replace a higher version. Its `Lookup` entry must overrule that change and stay in the list as
        // long.
        let replaced = match kind == ChangeKind::Lookup && !self.planted.is(Planted::RecentTrustsReplicas) {
            true => self.layers_of(at.key()).map(|(_, chunk)| chunk.newest).max(),
            false => None,
        };
        self.recent.note(&at, kind, version.max(replaced.unwrap_or_default()));
    }
}
