//! Where the index has changed lately, so that a list of what is new needs no walk over the whole index.
//!
//! Of each group it is known which pages have blocks in newer versions than a floor. Who asks for less than the floor
//! has the whole index walked through. A page may be noted though nothing in it is new, never the other way round.
//! Checkpoints keep what is known, as far as that is worth its room. Of a group of which they have nothing, the floor
//! is what its blocks had when the device was opened: nothing that was found there is of a later generation than the
//! seal of its volume.

use std::collections::BTreeMap;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, Generation, GroupId, Layer, Seq, Version};
use cairn_proto::units::BlockRange;

use crate::store::index::chunk::{ChunkKey, page_of};

/// Chunks noted for one group: those of 1 TiB that is written all over. With more of them the floor is raised instead.
const CHUNKS_MAX: usize = 16_384;

/// Chunks noted for all groups of a device, which take some 5 MiB. With more of them each group keeps no more than an
/// equal share of half as many.
const CHUNKS_OF_ALL: usize = 65_536;

/// Chunks of which a checkpoint tells at the most: a MiB of it.
const CHUNKS_KEPT_MAX: usize = 16_384;

/// What has changed, of all groups.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    groups: BTreeMap<GroupId, Group>,
    /// Chunks noted in all of them.
    chunks: usize,
    /// How many there may be before every group makes room.
    room: usize,
}

#[derive(Debug, Default)]
struct Group {
    /// All blocks above this are in `chunks`.
    floor: Version,
    /// All members of the group hold every version up to this one, as this one was told.
    stable: Version,
    /// The checkpoint had it.
    was_kept: bool,
    /// What is not above this may be forgotten, which raises the floor.
    settled: Version,
    chunks: BTreeMap<(ChunkIndex, Layer), Changed>,
    /// How many there may be before those that are stable are looked for.
    room: usize,
}

/// Pages of a chunk that have changed. In two parts, so that a chunk that is written all the time does not keep them
/// for ever.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Changed {
    older: Pages,
    newer: Pages,
    /// Those with blocks that are damaged, whatever their version.
    damaged: u64,
}

/// Pages, and the highest version that one of them has got.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Pages {
    newest: Version,
    mask: u64,
}

impl Pages {
    fn above(&self, version: Version) -> u64 {
        if self.newest > version { self.mask } else { 0 }
    }
}

/// What a checkpoint tells of a group beside its chunks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Known {
    pub(crate) floor: Version,
    pub(crate) stable: Version,
}

impl Known {
    pub(crate) const BYTES: usize = 16;

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(self.floor.to_bits());
        out.put_u64(self.stable.to_bits());
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Known, DecodeError> {
        Ok(Known {
            floor: Version::from_bits(reader.u64()?),
            stable: Version::from_bits(reader.u64()?),
        })
    }
}

impl Changed {
    pub(crate) const BYTES: usize = 40;

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for pages in [self.older, self.newer] {
            out.put_u64(pages.newest.to_bits());
            out.put_u64(pages.mask);
        }
        out.put_u64(self.damaged);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Changed, DecodeError> {
        let mut pages = || {
            Ok(Pages {
                newest: Version::from_bits(reader.u64()?),
                mask: reader.u64()?,
            })
        };
        Ok(Changed {
            older: pages()?,
            newer: pages()?,
            damaged: reader.u64()?,
        })
    }

    fn newest(&self) -> Version {
        self.older.newest.max(self.newer.newest)
    }
}

/// The pages that a range lies on, a bit for each.
pub(crate) fn pages_mask(range: BlockRange) -> u64 {
    let (first, last) = (page_of(range.start()), page_of(range.end() - 1));
    (u64::MAX >> (63 - (last - first))) << first
}

impl Recent {
    /// A checkpoint tells of a group. False if it did already.
    pub(crate) fn restore(&mut self, group: GroupId, known: Known) -> bool {
        let Known { floor, stable } = known;
        let group = self.groups.entry(group).or_default();
        (group.floor, group.stable) = (floor, stable);
        !std::mem::replace(&mut group.was_kept, true)
    }

    /// A checkpoint tells of a chunk of such a group. False if it did already, or has not told of the group.
    pub(crate) fn restore_chunk(&mut self, key: ChunkKey, changed: Changed) -> bool {
        let Some(group) = self.groups.get_mut(&key.group) else {
            return false;
        };
        self.chunks += 1;
        group.chunks.insert((key.chunk, key.layer), changed).is_none()
    }

    /// The device was opened, with replicas of these groups, under these seals of their volumes.
    pub(crate) fn opened(&mut self, groups: impl Iterator<Item = (GroupId, Generation)>) {
        for (group, seal) in groups {
            let group = self.groups.entry(group).or_default();
            if !group.was_kept {
                group.floor = match seal {
                    Generation::NONE => Version::from_bits(u64::MAX),
                    seal => Version::new(seal, Seq::MAX),
                };
            }
        }
    }

    /// The groups of which a checkpoint tells: none where it would help nobody, and rather many small ones than a large
    /// one.
    pub(crate) fn worth_keeping(&mut self) -> Vec<GroupId> {
        let mut groups: Vec<(usize, GroupId)> = Vec::new();
        for (id, group) in &mut self.groups {
            group.forget(group.settled);
            if group.floor <= group.stable {
                groups.push((group.chunks.len(), *id));
            }
        }
        self.chunks = self.groups.values().map(|group| group.chunks.len()).sum();
        groups.sort_unstable();
        let mut left = CHUNKS_KEPT_MAX;
        let fits = |(chunks, _): &(usize, GroupId)| {
            left = left.saturating_sub(*chunks);
            left > 0
        };
        groups.into_iter().take_while(fits).map(|(_, group)| group).collect()
    }

    /// What is known of a group, and of its chunks.
    pub(crate) fn known(&self, id: GroupId) -> (Known, impl Iterator<Item = (ChunkKey, &Changed)>) {
        let group = &self.groups[&id];
        let chunks = group.chunks.iter().map(move |((chunk, layer), changed)| {
            let (group, chunk, layer) = (id, *chunk, *layer);
            (ChunkKey { group, chunk, layer }, changed)
        });
        let Group { floor, stable, .. } = *group;
        (Known { floor, stable }, chunks)
    }

    /// What all members of each group are known to hold, where anything is.
    pub(crate) fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        let groups = self.groups.iter().map(|(id, group)| (*id, group.stable));
        groups.filter(|(_, stable)| *stable != Version::ZERO)
    }

    /// A replica was dropped, with all that it had.
    pub(crate) fn dropped(&mut self, group: GroupId) {
        let had = self.groups.remove(&group).map_or(0, |group| group.chunks.len());
        self.chunks -= had;
    }

    /// Views of a group are gone: what was noted of each layer now belongs to `view_of` it.
    pub(crate) fn merge(&mut self, group: GroupId, view_of: impl Fn(Layer) -> Option<Layer>) {
        let Some(group) = self.groups.get_mut(&group) else {
            return;
        };
        self.chunks -= group.chunks.len();
        for ((chunk, layer), old) in std::mem::take(&mut group.chunks) {
            let Some(view) = view_of(layer) else { continue };
            let both = group.chunks.entry((chunk, view)).or_default();
            both.damaged |= old.damaged;
            for (both, old) in [(&mut both.older, old.older), (&mut both.newer, old.newer)] {
                both.newest = both.newest.max(old.newest);
                both.mask |= old.mask;
            }
        }
        self.chunks += group.chunks.len();
    }

    /// Pages of a chunk have got blocks in versions up to this one.
    pub(crate) fn note(&mut self, key: ChunkKey, pages: u64, version: Version) {
        let group = self.groups.entry(key.group).or_default();
        let had = group.chunks.len();
        let changed = group.chunks.entry((key.chunk, key.layer)).or_default();
        if changed.older.newest <= group.settled {
            group.floor = group.floor.max(changed.older.newest);
            changed.older = std::mem::take(&mut changed.newer);
        }
        changed.newer.newest = changed.newer.newest.max(version);
        changed.newer.mask |= pages;
        if group.chunks.len() > group.room {
            group.make_room(CHUNKS_MAX);
        }
        self.chunks = self.chunks + group.chunks.len() - had;
        if self.chunks > self.room {
            self.make_room();
        }
    }

    /// Groups forget so much that it is long until they have to again.
    fn make_room(&mut self) {
        if self.chunks > CHUNKS_OF_ALL {
            let share = CHUNKS_OF_ALL / 2 / self.groups.len();
            self.groups.values_mut().for_each(|group| group.make_room(share));
            self.chunks = self.groups.values().map(|group| group.chunks.len()).sum();
        }
        self.room = CHUNKS_OF_ALL.max(self.chunks * 2);
    }

    /// A block of a page is damaged.
    pub(crate) fn note_damage(&mut self, key: ChunkKey, pages: u64) {
        let group = self.groups.entry(key.group).or_default();
        let had = group.chunks.len();
        group.chunks.entry((key.chunk, key.layer)).or_default().damaged |= pages;
        self.chunks += group.chunks.len() - had;
    }

    /// All members of the group have every version up to this one. Others may know that so many writes later.
    pub(crate) fn set_stable(&mut self, group: GroupId, stable: Version, lag: u64) {
        let Some(group) = self.groups.get_mut(&group) else {
            return;
        };
        group.stable = group.stable.max(stable);
        if let Some(settled) = stable.seq().get().checked_sub(lag).and_then(Seq::new) {
            group.settled = group.settled.max(Version::new(stable.generation(), settled));
        }
    }

    /// Whether all blocks of a group above a version are among those noted.
    pub(crate) fn knows(&self, group: GroupId, above: Version) -> bool {
        self.groups.get(&group).is_some_and(|group| group.floor <= above)
    }

    /// Chunks of a group from one on, with the pages that may have damaged blocks or some above a version.
    pub(crate) fn changed(&self, from: ChunkKey, above: Version) -> impl Iterator<Item = (ChunkKey, u64)> {
        let group = self.groups.get(&from.group).into_iter();
        let chunks = group.flat_map(move |group| group.chunks.range((from.chunk, from.layer)..));
        chunks.filter_map(move |((chunk, layer), changed)| {
            let pages = changed.damaged | changed.older.above(above) | changed.newer.above(above);
            let (chunk, layer) = (*chunk, *layer);
            (pages != 0).then_some((ChunkKey { chunk, layer, ..from }, pages))
        })
    }
}

impl Group {
    /// Forgets what is settled; or all that there is, if more than so many chunks are left.
    fn make_room(&mut self, chunks_max: usize) {
        self.forget(self.settled);
        if self.chunks.len() > chunks_max {
            self.forget(Version::from_bits(u64::MAX));
        }
        self.room = (self.chunks.len() * 2).clamp(64, CHUNKS_MAX.max(self.chunks.len()));
    }

    /// Forgets chunks with nothing above a version. What is damaged stays.
    fn forget(&mut self, settled: Version) {
        self.chunks.retain(|_, changed| {
            if changed.newest() <= settled {
                self.floor = self.floor.max(changed.newest());
                (changed.older, changed.newer) = Default::default();
            }
            changed.newest() > settled || changed.damaged != 0
        });
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::{GroupIndex, VolumeId};

    use super::*;

    fn key(chunk: u32) -> ChunkKey {
        ChunkKey {
            group: GroupId {
                volume: VolumeId(1),
                index: GroupIndex(0),
            },
            chunk: ChunkIndex(chunk),
            layer: Layer(0),
        }
    }

    fn version(seq: u64) -> Version {
        Version::new(Generation::new(2).unwrap(), Seq::new(seq).unwrap())
    }

    #[test]
    fn a_chunk_that_is_written_all_the_time_names_its_last_pages_only() {
        let mut recent = Recent::default();
        let last = 1000;
        for seq in 1..=last {
            recent.set_stable(key(0).group, version(seq), 1);
            recent.note(key(0), 1 << (seq % 64), version(seq));
        }
        let (_, pages) = recent.changed(key(0), version(last - 1)).next().unwrap();
        assert!(pages & 1 << (last % 64) != 0 && pages.count_ones() <= 2, "{pages:b}");
        assert!(recent.changed(key(0), version(last)).next().is_none());
        // A list from below the floor looks at everything.
        assert!(recent.knows(key(0).group, version(last - 1)) && !recent.knows(key(0).group, version(last - 4)));
    }

    #[test]
    fn with_too_many_chunks_less_is_known_and_nothing_wrong() {
        let mut recent = Recent::default();
        recent.note_damage(key(3), 1);
        let many = CHUNKS_MAX as u64 * 3;
        (1..=many).for_each(|seq| recent.note(key(seq as u32 - 1), 1, version(seq)));
        let group = key(0).group;
        assert!(recent.groups[&group].chunks.len() <= CHUNKS_MAX + 1);
        assert!(!recent.knows(group, Version::ZERO) && recent.knows(group, version(many)));
        let floor = recent.groups[&group].floor;
        let named: Vec<u32> = recent.changed(key(0), floor).map(|(key, _)| key.chunk.0).collect();
        let newer = (floor.seq().get()..many).map(|chunk| chunk as u32);
        assert_eq!(named, [3].into_iter().chain(newer).collect::<Vec<_>>());
    }

    #[test]
    fn thousands_of_volumes_written_here_and_there_share_what_is_noted() {
        let mut recent = Recent::default();
        let in_volume = |volume, chunk| ChunkKey {
            group: GroupId {
                volume: VolumeId(volume),
                index: GroupIndex(0),
            },
            ..key(chunk)
        };
        recent.note_damage(in_volume(1, 70_000), 1);
        for seq in 1..=100 {
            for volume in 1..=2000 {
                recent.note(in_volume(volume, seq), 1, version(seq.into()));
                assert!(recent.chunks <= CHUNKS_OF_ALL);
            }
        }
        assert_eq!(
            recent.chunks,
            recent.groups.values().map(|group| group.chunks.len()).sum::<usize>()
        );
        // The last writes of all are known, and so is damage.
        assert!((1..=2000).all(|volume| recent.knows(in_volume(volume, 0).group, version(99))));
        assert_eq!(recent.changed(in_volume(1, 70_000), version(100)).count(), 1);
        (1..=2000).for_each(|volume| recent.dropped(in_volume(volume, 0).group));
        assert_eq!(recent.chunks, 0);
    }

    #[test]
    fn what_was_there_at_the_start_is_not_known_until_a_later_generation() {
        let mut recent = Recent::default();
        let group = key(0).group;
        recent.opened([(group, Generation::new(2).unwrap())].into_iter());
        assert!(!recent.knows(group, version(7)));
        let next = Version::new(Generation::new(3).unwrap(), Seq::MAX);
        assert!(recent.knows(group, next));
    }
}
