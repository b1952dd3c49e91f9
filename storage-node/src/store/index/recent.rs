//! The list of recent changes: the newest writes of the device, so that a list of what is new reads no index page.
//!
//! Invariant, for each group: a block whose version is above the group's *floor* has a change of that version in the
//! list, or a [`Kind::Look`] on its page whose version is no lower. An exact change that no longer holds is overruled
//! by one of a higher version, or by a look whose version is no lower. So the order of the changes does not matter,
//! and any change may leave the list if the floor rises to its version.
//!
//! The list is a queue of segments. Writes are appended to the last one, which is sorted when it is full. When the list
//! is full the oldest segment goes, so all groups reach equally far back in time.

mod change;
mod stored;

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use cairn_proto::collections::Map;
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, Version};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

pub(crate) use self::change::{CHANGE_BYTES, Change, Kind, newest_of, pages_mask};
use self::change::{CHANGES_PER_BLOCK, GroupNumber};
pub(crate) use self::stored::RecentEntry;
use crate::store::format::entry::Entry;
use crate::store::format::record::{Record, Target};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, Home};
use crate::store::limits::{DAMAGED_KNOWN_MAX, RECENT_CHUNK_CHANGES_MAX, RECENT_SEGMENT_BLOCKS_MAX, StoreLimits};

/// A sorted segment notes the highest version of each group that has more changes in it than this.
const LONG_RUN: usize = 64;

/// What has changed, of all groups.
#[derive(Debug)]
pub(crate) struct Recent {
    /// A replica that is not here has never had a block.
    numbers: BTreeMap<GroupId, GroupNumber>,
    groups: Map<GroupNumber, Group>,
    next_number: u32,
    /// The oldest first, each by group and chunk.
    sorted: VecDeque<Segment>,
    open: Segment,
    changes_max: usize,
    /// Pages that may have damaged blocks, whatever their version: a bit for each, by view.
    damaged: BTreeMap<ChunkKey, u64>,
    /// Blocks of segments that are gone. The last checkpoint has them.
    stale: Vec<u64>,
    /// A watermark has risen since the last checkpoint began.
    has_new_stable: bool,
    planted: Planted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Group {
    /// The list knows all blocks above this version.
    floor: Version,
    /// All members of the group hold every version up to this one, as this one was told.
    stable: Version,
}

#[derive(Debug, Default)]
struct Segment {
    changes: Vec<Change>,
    /// See [`LONG_RUN`]; ascending.
    newest: Vec<(GroupNumber, Version)>,
    /// Its blocks in the last checkpoint that began.
    homes: Vec<Home>,
    /// How many of the first changes these blocks have.
    stored: usize,
}

/// The chunks of a group that have changes above a version or damage, in order.
pub(crate) struct ChangedChunks<'a> {
    /// The group's changes in each segment, and how many of them were taken.
    sources: Vec<(Cow<'a, [Change]>, usize)>,
    damaged: std::iter::Peekable<std::collections::btree_map::Range<'a, ChunkKey, u64>>,
    above: Version,
}

/// What is new in a chunk.
pub(crate) struct ChangedChunk {
    pub(crate) chunk: ChunkIndex,
    /// In no order. `None` if they are so many that the index pages tell it sooner.
    pub(crate) changes: Option<Vec<Change>>,
    /// Views, and their pages that may have damaged blocks.
    pub(crate) damaged: Vec<(Layer, u64)>,
}

impl Recent {
    pub(crate) fn new(limits: &StoreLimits) -> Recent {
        Recent {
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

    /// With it, each list of the group is a walk over all pages.
    #[cfg(test)]
    pub(crate) fn knowing_nothing(limits: &StoreLimits, group: GroupId) -> Recent {
        let mut recent = Recent::new(limits);
        recent.group_mut(group).1.floor = Version::MAX;
        recent
    }

    /// Takes another bound.
    pub(crate) fn set_changes_max(&mut self, changes_max: usize) {
        self.changes_max = changes_max;
        self.make_room();
    }

    /// Changes in the list.
    pub(crate) fn len(&self) -> usize {
        self.segments().map(|segment| segment.changes.len()).sum()
    }

    fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.sorted.iter().chain([&self.open])
    }

    fn segment_changes(&self) -> usize {
        (self.changes_max / 8).clamp(1, RECENT_SEGMENT_BLOCKS_MAX * CHANGES_PER_BLOCK)
    }

    fn group_mut(&mut self, id: GroupId) -> (GroupNumber, &mut Group) {
        let number = *self.numbers.entry(id).or_insert_with(|| {
            self.next_number = self.next_number.checked_add(1).expect("numbers of replicas are left");
            GroupNumber(self.next_number)
        });
        (number, self.groups.entry(number).or_default())
    }

    fn note(&mut self, at: &Target, kind: Kind, version: Version) {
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

    /// Drops the oldest segments until another one fits.
    fn make_room(&mut self) {
        while self.len() - self.open.changes.len() + self.segment_changes() > self.changes_max {
            let Some(oldest) = self.sorted.pop_front() else { return };
            self.stale.extend(oldest.homes.iter().map(|home| home.place));
            self.drop_changes(&oldest.changes);
        }
    }

    /// Changes above their group's watermark are appended again, as far as they fit. Otherwise:
    ///
    /// 1. A guest stops writing. Its last writes are above the watermark, since no later write tells a higher one.
    /// 2. Other guests fill the list, and the floor rises above the watermark.
    /// 3. Each later attach of the idle volume walks its whole index.
    ///
    /// Groups with few such changes come first. An eighth of the segment stays for new changes.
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

    /// A block of these pages is damaged. With too much damage to note, all lists of the group walk its index.
    pub(crate) fn note_damage(&mut self, key: ChunkKey, pages: u64) {
        if self.damaged.len() < DAMAGED_KNOWN_MAX || self.damaged.contains_key(&key) {
            self.group_mut(key.group);
            *self.damaged.entry(key).or_default() |= pages;
        } else {
            self.group_mut(key.group).1.floor = Version::MAX;
        }
    }

    /// A replica was dropped, with all that it had. Its changes stay until their segments go, under a number that no
    /// group gets again.
    fn dropped(&mut self, group: GroupId) {
        if let Some(number) = self.numbers.remove(&group) {
            self.groups.remove(&number);
            self.damaged.retain(|key, _| key.group != group);
        }
    }

    /// Views of a group are gone: the damage of each layer now belongs to `view_of` it.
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

    /// All members of the group have every version up to this one.
    pub(crate) fn set_stable(&mut self, group: GroupId, stable: Version) {
        let (_, group) = self.group_mut(group);
        if group.stable < stable {
            group.stable = stable;
            self.has_new_stable = true;
        }
    }

    /// Whether a watermark has risen since the last checkpoint began.
    pub(crate) fn has_new_stable(&self) -> bool {
        self.has_new_stable
    }

    /// What all members of each group are known to hold, where anything is.
    pub(crate) fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        let stables = self
            .numbers
            .iter()
            .map(|(id, number)| (*id, self.groups[number].stable));
        stables.filter(|(_, stable)| *stable != Version::ZERO)
    }

    /// Whether the list knows all blocks of a group above a version.
    pub(crate) fn knows(&self, group: GroupId, above: Version) -> bool {
        self.floor(group) <= above && self.floor(group) != Version::MAX
    }

    fn floor(&self, group: GroupId) -> Version {
        let number = self.numbers.get(&group);
        number.map_or(Version::ZERO, |number| self.groups[number].floor)
    }

    /// The pages of a view's chunk that may have damaged blocks, a bit for each.
    pub(crate) fn damaged_pages(&self, key: ChunkKey) -> u64 {
        match self.floor(key.group) {
            Version::MAX => u64::MAX,
            _ => self.damaged.get(&key).copied().unwrap_or(0),
        }
    }

    /// What is new in these chunks of a group. `chunks` is not empty.
    pub(crate) fn changed(&self, id: GroupId, chunks: RangeInclusive<ChunkIndex>, above: Version) -> ChangedChunks<'_> {
        let mut sources = Vec::new();
        if let Some(&group) = self.numbers.get(&id) {
            let (first, last) = ((group, *chunks.start()), (group, *chunks.end()));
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
    /// Notes where a record puts blocks, and up to which version. The record is not applied yet.
    pub(super) fn note_recent(&mut self, record: &Record) {
        let (at, kind, version) = match record {
            Record::Data { at, version, .. } => (*at, Kind::Data, *version),
            Record::Zero { at, version } => (*at, Kind::Zero, *version),
            Record::Discard { at, version } => (*at, Kind::Absent, *version),
            Record::ResyncHole { at, hole, .. } => (*at, Kind::Look, hole.version),
            Record::Copy { at, entries } => {
                if entries.iter().any(Entry::is_damaged) {
                    self.recent.note_damage(at.key(), pages_mask(at.range));
                }
                let newest = entries.iter().map(Entry::version).max();
                (*at, Kind::Look, newest.unwrap_or_default())
            }
            Record::Floor {
                group,
                layer,
                chunk,
                version,
            } => {
                let whole = BlockRange::whole(*chunk);
                (Target::new(*group, *layer, whole), Kind::Look, *version)
            }
            Record::DropReplica { group } => {
                self.recent.dropped(*group);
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
            | Record::Merge { .. }
            | Record::Marker { .. }
            | Record::Scrub(_) => return,
        };
        if let Some(replica) = self.replicas.get_mut(&at.group) {
            (replica.newest, replica.top) = (replica.newest.max(version), replica.top.max(at.layer));
        }
        // A copy may replace a higher version. Its look must overrule that change, and stay as long.
        let replaced = match kind == Kind::Look && !self.planted.is(Planted::RecentTrustsReplicas) {
            true => self.layers_of(at.key()).map(|(_, chunk)| chunk.newest).max(),
            false => None,
        };
        self.recent.note(&at, kind, version.max(replaced.unwrap_or_default()));
    }
}
