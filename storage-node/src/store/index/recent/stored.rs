//! The list of recent changes in checkpoints. Its blocks stay where they are until their segment goes, so a checkpoint
//! writes only what is new. Nothing depends on them but speed: a full device does without, and so does one that can't
//! read them.

use bytes::Bytes;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{GroupId, Version};

use super::change::{CHANGES_PER_BLOCK, GroupNumber, decode_block, encode_block};
use super::{Group, Recent, Segment};
use crate::store::format::place::{PLACE_BYTES, check_place, get_place, put_place};
use crate::store::format::record::{GROUP_BYTES, get_group, put_group};
use crate::store::index::Index;
use crate::store::index::chunk::{ChunkKey, Home, KEY_BYTES};
use crate::store::limits::RECENT_SEGMENT_BLOCKS_MAX;

/// What the root keeps of the list.
#[derive(Clone, Debug)]
pub(crate) enum RecentEntry {
    Group(GroupId, GroupNumber, Group),
    /// Pages of a chunk that may have damaged blocks.
    Damaged(ChunkKey, u64),
    /// The blocks of a segment. The oldest segment comes first.
    Segment(Vec<Home>),
}

impl RecentEntry {
    pub(crate) const GROUP: u8 = 9;
    pub(crate) const DAMAGED: u8 = 10;
    pub(crate) const SEGMENT: u8 = 20;
    /// Bytes of the largest one, without its head.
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

    /// Reads the body of an entry of one of the three types. `end` is the first block after the space.
    pub(crate) fn decode(number: u8, body: &mut Reader<'_>, end: u64) -> Result<RecentEntry, DecodeError> {
        match number {
            RecentEntry::GROUP => {
                let (id, number) = (get_group(body)?, GroupNumber::decode(body)?);
                let (floor, stable) = (Version::from_bits(body.u64()?), Version::from_bits(body.u64()?));
                Ok(RecentEntry::Group(id, number, Group { floor, stable }))
            }
            RecentEntry::DAMAGED => Ok(RecentEntry::Damaged(ChunkKey::decode(body)?, body.u64()?)),
            _ => {
                let mut homes = Vec::new();
                while body.remaining() > 0 && homes.len() < RECENT_SEGMENT_BLOCKS_MAX {
                    let (place, crc) = (get_place(body)?, body.u32()?);
                    check_place(place, end)?;
                    homes.push(Home { place, crc });
                }
                Ok(RecentEntry::Segment(homes))
            }
        }
    }
}

impl Segment {
    /// The first of its blocks that the next checkpoint writes, and the changes from there on.
    fn unwritten(&self) -> (usize, &[super::Change]) {
        match self.stored == self.changes.len() {
            true => (self.homes.len(), &[]),
            false => {
                let first = self.stored / CHANGES_PER_BLOCK;
                (first, &self.changes[first * CHANGES_PER_BLOCK..])
            }
        }
    }
}

impl Recent {
    fn segments_mut(&mut self) -> impl Iterator<Item = &mut Segment> {
        self.sorted.iter_mut().chain([&mut self.open])
    }

    /// The blocks that it has on the device.
    pub(crate) fn places(&self) -> impl Iterator<Item = u64> {
        let homes = self.segments().flat_map(|segment| &segment.homes);
        homes.map(|home| home.place).chain(self.stale.iter().copied())
    }

    /// How many these are.
    pub(crate) fn blocks(&self) -> u64 {
        (self.segments().map(|segment| segment.homes.len()).sum::<usize>() + self.stale.len()) as u64
    }

    /// The next checkpoint writes the segments anew that have such a block.
    pub(crate) fn rewrite(&mut self, is_in_the_way: impl Fn(u64) -> bool) {
        for segment in self.segments_mut() {
            if segment.homes.iter().any(|home| is_in_the_way(home.place)) {
                segment.stored = 0;
            }
        }
    }

    /// Blocks that [`Recent::store`] writes.
    pub(crate) fn blocks_to_write(&self) -> usize {
        let blocks = |segment: &Segment| segment.unwritten().1.len().div_ceil(CHANGES_PER_BLOCK);
        self.segments().map(blocks).sum()
    }

    /// A checkpoint begins. Returns the blocks that it has to write, each with the next of `places`.
    pub(crate) fn store(&mut self, mut places: impl Iterator<Item = u64>) -> Vec<(u64, Bytes)> {
        let (mut blocks, mut stale) = (Vec::new(), Vec::new());
        for segment in self.segments_mut() {
            let (first, changes) = segment.unwritten();
            let encoded: Vec<_> = changes.chunks(CHANGES_PER_BLOCK).map(encode_block).collect();
            stale.extend(segment.homes.drain(first..).map(|home| home.place));
            for (block, crc) in encoded {
                let place = places.next().expect("a place for each block");
                segment.homes.push(Home { place, crc });
                blocks.push((place, block));
            }
            segment.stored = segment.changes.len();
        }
        self.stale.extend(stale);
        blocks
    }

    /// The next checkpoint has nothing of the list.
    pub(crate) fn give_up_blocks(&mut self) {
        self.stale = self.places().collect();
        self.segments_mut()
            .for_each(|segment| (segment.homes, segment.stored) = (Vec::new(), 0));
    }

    /// A checkpoint begins. Returns the blocks that it does without.
    pub(crate) fn take_stale(&mut self) -> Vec<u64> {
        self.has_new_stable = false;
        std::mem::take(&mut self.stale)
    }

    /// What the root keeps, after [`Recent::store`]. A group whose damage is not all noted is left out.
    pub(crate) fn entries(&self) -> impl Iterator<Item = RecentEntry> {
        let groups = self
            .numbers
            .iter()
            .map(|(id, number)| (*id, *number, self.groups[number]));
        let groups = groups.filter(|(.., group)| group.floor != Version::MAX);
        let segments = self.segments().filter(|segment| !segment.homes.is_empty());
        groups
            .map(|(id, number, group)| RecentEntry::Group(id, number, group))
            .chain(
                self.damaged
                    .iter()
                    .map(|(key, pages)| RecentEntry::Damaged(*key, *pages)),
            )
            .chain(segments.map(|segment| RecentEntry::Segment(segment.homes.clone())))
    }

    /// Bytes of these entries at the most, if each has a head of so many bytes.
    pub(crate) fn root_bytes(&self, head_bytes: usize) -> usize {
        let homes = |segment: &Segment| segment.changes.len().div_ceil(CHANGES_PER_BLOCK) * (PLACE_BYTES + 4);
        self.numbers.len() * (head_bytes + GROUP_BYTES + 20)
            + self.damaged.len() * (head_bytes + KEY_BYTES + 8)
            + self.segments().map(|one| head_bytes + homes(one)).sum::<usize>()
    }

    /// Takes an entry of the root. Returns whether it is allowed there.
    pub(crate) fn restore(&mut self, entry: RecentEntry) -> bool {
        match entry {
            RecentEntry::Group(id, number, group) => {
                self.next_number = self.next_number.max(number.0);
                self.numbers.insert(id, number).is_none() && self.groups.insert(number, group).is_none()
            }
            RecentEntry::Damaged(key, pages) => self.damaged.insert(key, pages).is_none(),
            RecentEntry::Segment(homes) => {
                self.sorted.push_back(Segment {
                    homes,
                    ..Segment::default()
                });
                true
            }
        }
    }

    /// Fills the segments that the root has listed. `None` if a block is not what was written.
    fn read(&mut self, mut blocks: impl Iterator<Item = Option<Bytes>>) -> Option<()> {
        for segment in &mut self.sorted {
            for home in &segment.homes {
                segment.changes.extend(decode_block(&blocks.next()??, *home)?);
            }
            segment.stored = segment.changes.len();
            (segment.stored.div_ceil(CHANGES_PER_BLOCK) == segment.homes.len()).then_some(())?;
            // A dropped replica's number is not given out again while the list has changes of it.
            let numbers = segment.changes.iter().map(|change| change.group.0);
            self.next_number = numbers.fold(self.next_number, u32::max);
        }
        self.open = self.sorted.pop_back().unwrap_or_default();
        self.sorted.iter_mut().for_each(Segment::sort);
        Some(())
    }
}

impl Index {
    /// Takes what was read at the list's [places](Recent::places), after the root and before the log. Of a replica
    /// that the checkpoint does not tell about, the list knows only what comes later.
    pub(crate) fn restore_recent(&mut self, blocks: impl Iterator<Item = Option<Bytes>>) {
        let recent = &mut self.recent;
        let is_read = recent.read(blocks).is_some();
        if !is_read {
            recent.give_up_blocks();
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
