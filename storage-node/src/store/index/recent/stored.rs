//! Persists the list of recent changes in checkpoints. A segment's blocks stay in place until the segment is dropped,
//! so a checkpoint writes only the new changes. The list only affects speed: a device that is full, or cannot read
//! these blocks, works without them.

use bytes::Bytes;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{GroupId, Version};

use super::change::{CHANGES_PER_BLOCK, GroupNumber, decode_block, encode_block};
use super::{GroupWatermarks, RecentChanges, Segment};
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::format::record::{GROUP_BYTES, get_group, put_group};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, KEY_BYTES, PagePointer};
use crate::store::limits::RECENT_SEGMENT_BLOCKS_MAX;

/// An entry in a checkpoint's directory that describes the list of recent changes (the store's bounded log of its
/// latest writes).
#[derive(Clone, Debug)]
pub(crate) enum RecentEntry {
    Group(GroupId, GroupNumber, GroupWatermarks),
    /// A chunk, and the bitmask of its index pages that may contain damaged blocks.
    Damaged(ChunkKey, u64),
    /// On-disk locations of the blocks that hold one segment of the list of recent changes. These entries are stored
    /// oldest segment first.
    Segment(Vec<PagePointer>),
}

impl RecentEntry {
    pub(crate) const GROUP: u8 = 9;
    pub(crate) const DAMAGED: u8 = 10;
    pub(crate) const SEGMENT: u8 = 20;
    /// Size in bytes of the largest `RecentEntry`, excluding its header.
    pub(crate) const BYTES_MAX: usize = RECENT_SEGMENT_BLOCKS_MAX * (PLACE_BYTES + 4);

    pub(crate) fn number(&self) -> u8 {
        match self {
            RecentEntry::Group(..) => RecentEntry::GROUP,
            RecentEntry::Damaged(..) => RecentEntry::DAMAGED,
            RecentEntry::Segment(_) => RecentEntry::SEGMENT,
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            RecentEntry::Group(id, number, group) => {
                put_group(out, *id);
                out.put_u32(number.0);
                out.put_u64(group.floor.to_bits());
                out.put_u64(group.stable.to_bits());
            }
            RecentEntry::Damaged(key, pages) => {
                key.encode(out);
                out.put_u64(*pages);
            }
            RecentEntry::Segment(homes) => homes.iter().for_each(|home| {
                put_place(out, home.place);
                out.put_u32(home.crc);
            }),
        }
    }

    /// Decodes the body of a checkpoint directory entry of type `number`. `end` is the exclusive upper bound for valid
    /// device block numbers.
    pub(crate) fn decode(number: u8, body: &mut Reader<'_>, end: u64) -> Result<RecentEntry, DecodeError> {
        match number {
            RecentEntry::GROUP => {
                let id = get_group(body)?;
                let number = GroupNumber::decode(body)?;
                let floor = Version::from_bits(body.u64()?);
                let stable = Version::from_bits(body.u64()?);
                Ok(RecentEntry::Group(id, number, GroupWatermarks { floor, stable }))
            }
            RecentEntry::DAMAGED => Ok(RecentEntry::Damaged(ChunkKey::decode(body)?, body.u64()?)),
            _ => {
                let mut homes = Vec::new();
                while body.remaining() > 0 && homes.len() < RECENT_SEGMENT_BLOCKS_MAX {
                    let place = get_place(body)?;
                    let crc = body.u32()?;
                    check_place(place, end)?;
                    homes.push(PagePointer { place, crc });
                }
                Ok(RecentEntry::Segment(homes))
            }
        }
    }
}

impl Segment {
    /// Returns the part of this segment of the recent-changes list that the next checkpoint must write: the position of
    /// the first such block within the segment, and the changes from that block on.
    fn unwritten(&self) -> (usize, &[super::Change]) {
        match self.stored == self.changes.len() {
            true => (self.pointers.len(), &[]),
            false => {
                let first = self.stored / CHANGES_PER_BLOCK;
                (first, &self.changes[first * CHANGES_PER_BLOCK..])
            }
        }
    }
}

impl RecentChanges {
    fn segments_mut(&mut self) -> impl Iterator<Item = &mut Segment> {
        self.sorted.iter_mut().chain([&mut self.open])
    }

    /// Returns the device blocks that the list of recent changes occupies.
    pub(crate) fn places(&self) -> impl Iterator<Item = u64> {
        let homes = self.segments().flat_map(|segment| &segment.pointers);
        homes.map(|home| home.place).chain(self.stale.iter().copied())
    }

    /// Returns the number of device blocks that the list of recent changes occupies.
    pub(crate) fn blocks(&self) -> u64 {
        (self.segments().map(|segment| segment.pointers.len()).sum::<usize>() + self.stale.len()) as u64
    }

    /// Makes the next checkpoint rewrite each segment of the recent-changes list that has a device block satisfying
    /// `is_in_the_way`, so that compaction can empty that part of the device.
    pub(crate) fn rewrite(&mut self, is_in_the_way: impl Fn(u64) -> bool) {
        for segment in self.segments_mut() {
            if segment.pointers.iter().any(|home| is_in_the_way(home.place)) {
                segment.stored = 0;
            }
        }
    }

    /// Returns the number of blocks that [`RecentChanges::store`] would write.
    pub(crate) fn blocks_to_write(&self) -> usize {
        let blocks = |segment: &Segment| segment.unwritten().1.len().div_ceil(CHANGES_PER_BLOCK);
        self.segments().map(blocks).sum()
    }

    /// Encodes the entries of the recent-changes list that no checkpoint has stored yet, for the checkpoint that is
    /// starting. Returns the blocks to write, each with a device location taken from `places`.
    pub(crate) fn store(&mut self, mut places: impl Iterator<Item = u64>) -> Vec<(u64, Bytes)> {
        let mut blocks = Vec::new();
        let mut stale = Vec::new();
        for segment in self.segments_mut() {
            let (first, changes) = segment.unwritten();
            let encoded: Vec<_> = changes.chunks(CHANGES_PER_BLOCK).map(encode_block).collect();
            stale.extend(segment.pointers.drain(first..).map(|home| home.place));
            for (block, crc) in encoded {
                let place = places.next().expect("a place for each block");
                segment.pointers.push(PagePointer { place, crc });
                blocks.push((place, block));
            }
            segment.stored = segment.changes.len();
        }
        self.stale.extend(stale);
        blocks
    }

    /// Releases all device blocks of the recent-changes list, so that the next checkpoint does not include the list.
    pub(crate) fn release_blocks(&mut self) {
        self.stale = self.places().collect();
        self.segments_mut()
            .for_each(|segment| (segment.pointers, segment.stored) = (Vec::new(), 0));
    }

    /// Returns the device blocks of the recent-changes list that the checkpoint now starting no longer uses. Also
    /// resets `has_new_stable`, since that checkpoint persists how far each group's replicas are in sync.
    pub(crate) fn take_stale(&mut self) -> Vec<u64> {
        self.has_new_stable = false;
        std::mem::take(&mut self.stale)
    }

    /// Returns the entries that describe the recent-changes list in a checkpoint's directory; call it after
    /// [`RecentChanges::store`]. Groups with more damaged blocks than can be tracked are omitted.
    pub(crate) fn entries(&self) -> impl Iterator<Item = RecentEntry> {
        let groups = self
            .numbers
            .iter()
            .map(|(id, number)| (*id, *number, self.groups[number]));
        let groups = groups.filter(|(.., group)| group.floor != Version::MAX);
        let segments = self.segments().filter(|segment| !segment.pointers.is_empty());
        groups
            .map(|(id, number, group)| RecentEntry::Group(id, number, group))
            .chain(
                self.damaged
                    .iter()
                    .map(|(key, pages)| RecentEntry::Damaged(*key, *pages)),
            )
            .chain(segments.map(|segment| RecentEntry::Segment(segment.pointers.clone())))
    }

    /// Returns the maximum total size in bytes of the entries that describe the recent-changes list in a checkpoint's
    /// directory, given a header of `head_bytes` for each.
    pub(crate) fn root_bytes(&self, head_bytes: usize) -> usize {
        let homes = |segment: &Segment| segment.changes.len().div_ceil(CHANGES_PER_BLOCK) * (PLACE_BYTES + 4);
        self.numbers.len() * (head_bytes + GROUP_BYTES + 20)
            + self.damaged.len() * (head_bytes + KEY_BYTES + 8)
            + self.segments().map(|one| head_bytes + homes(one)).sum::<usize>()
    }

    /// Restores part of the recent-changes list from one entry of a checkpoint's directory. Returns `false` if the
    /// entry is a duplicate.
    pub(crate) fn restore(&mut self, entry: RecentEntry) -> bool {
        match entry {
            RecentEntry::Group(id, number, group) => {
                self.next_number = self.next_number.max(number.0);
                self.numbers.insert(id, number).is_none() && self.groups.insert(number, group).is_none()
            }
            RecentEntry::Damaged(key, pages) => self.damaged.insert(key, pages).is_none(),
            RecentEntry::Segment(homes) => {
                self.sorted.push_back(Segment {
                    pointers: homes,
                    ..Segment::default()
                });
                true
            }
        }
    }

    /// Fills the segments of the recent-changes list that the checkpoint's directory names from the loaded `blocks`.
    /// Returns `None` if a block is missing or corrupt.
    fn read(&mut self, mut blocks: impl Iterator<Item = Option<Bytes>>) -> Option<()> {
        for segment in &mut self.sorted {
            for home in &segment.pointers {
                segment.changes.extend(decode_block(&blocks.next()??, *home)?);
            }
            segment.stored = segment.changes.len();
            (segment.stored.div_ceil(CHANGES_PER_BLOCK) == segment.pointers.len()).then_some(())?;
            // A dropped replica's number must not be reused while the list still has its changes.
            let numbers = segment.changes.iter().map(|change| change.group.0);
            self.next_number = numbers.fold(self.next_number, u32::max);
        }
        self.open = self.sorted.pop_back().unwrap_or_default();
        self.sorted.iter_mut().for_each(Segment::sort);
        Some(())
    }
}

impl Index {
    /// Restores the list of recent changes from the blocks read at its [device locations](RecentChanges::places).
    /// Called after the checkpoint's directory is loaded and before log replay. For a replica that the stored list does
    /// not cover, only later changes will be known.
    pub(crate) fn restore_recent(&mut self, blocks: impl Iterator<Item = Option<Bytes>>) {
        let recent = &mut self.recent;
        let is_read = recent.read(blocks).is_some();
        if !is_read {
            recent.release_blocks();
            recent.sorted.clear();
        }
        for (id, replica) in self.replicas.iter().filter(|(_, one)| one.newest != Version::ZERO) {
            if !is_read || !recent.numbers.contains_key(id) {
                let (_, group) = recent.group_mut(*id);
                group.floor = group.floor.max(replica.newest);
            }
        }
    }
}
