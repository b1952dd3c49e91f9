//! Mapping from a volume's chunks to its replication groups.
//!
//! A layout is chosen at creation and covers every size that the volume can ever have. A chunk therefore never changes
//! its group, and the number of groups depends only on the largest size so far. A layout can never be outdated, and
//! many small resizes give the same groups as one large resize.
//!
//! The chunks are divided into ranges. Each range is striped over its own groups:
//! 1. The first range uses the groups that the volume was created with.
//! 2. Ranges of one group each follow, up to [`EVEN_GROUPS`] groups. All groups so far have the same size.
//! 3. Each further range doubles the volume. These ranges share the remaining group indexes equally.

use crate::ids::{ChunkIndex, GroupIndex};
use crate::limits::{
    CHUNK_BYTES, EVEN_GROUPS, GROUPS_PER_VOLUME_MAX, LARGE_GROUP_BYTES, STRIPES_MAX, VOLUME_BYTES_MAX,
};

const CHUNKS_MAX: u32 = (VOLUME_BYTES_MAX / CHUNK_BYTES) as u32;

const _: () = assert!(EVEN_GROUPS <= STRIPES_MAX && CHUNKS_MAX.checked_mul(STRIPES_MAX as u32).is_some());
const _: () = assert!((GROUPS_PER_VOLUME_MAX - STRIPES_MAX) as u32 >= CHUNKS_MAX.ilog2());

/// Mapping from chunks to replication groups, valid for every size the volume may grow to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    stripes: u8,
    group_chunks: u32,
}

/// The chunks `start..end`, assigned round-robin to `groups` groups starting at `first_group`.
struct Range {
    start: u32,
    end: u32,
    first_group: u32,
    groups: u32,
}

impl Layout {
    /// Creates a layout that starts with `stripes` groups of `group_bytes` each. `None` unless `stripes` is 1 to
    /// [`STRIPES_MAX`] and `group_bytes` is a nonzero whole number of chunks within the maximum volume size.
    pub fn new(stripes: u32, group_bytes: u64) -> Option<Layout> {
        let is_valid = (1..=STRIPES_MAX.into()).contains(&stripes)
            && (1..=VOLUME_BYTES_MAX).contains(&group_bytes)
            && group_bytes.is_multiple_of(CHUNK_BYTES);
        is_valid.then_some(Layout {
            stripes: stripes as u8,
            group_chunks: (group_bytes / CHUNK_BYTES) as u32,
        })
    }

    /// Creates a layout with exactly `groups` groups at every volume size.
    ///
    /// # Panics
    /// `groups` is not in 1 to [`STRIPES_MAX`].
    pub fn fixed(groups: u8) -> Layout {
        Layout::new(groups.into(), VOLUME_BYTES_MAX).expect("a possible number of groups")
    }

    /// Chooses the layout for a new volume, aiming for groups of `wanted_bytes`. Uses larger groups if there would
    /// otherwise be too many.
    pub fn choose(size_bytes: u64, wanted_bytes: u64) -> Layout {
        let chunks = chunks_of(size_bytes);
        let wanted = chunks_of(wanted_bytes - wanted_bytes % CHUNK_BYTES);
        let most = (size_bytes / LARGE_GROUP_BYTES).clamp(EVEN_GROUPS.into(), STRIPES_MAX.into());
        let group_chunks = wanted.max(chunks.div_ceil(most as u32));
        Layout {
            stripes: chunks.div_ceil(group_chunks) as u8,
            group_chunks,
        }
    }

    /// Returns the number of groups that the volume is created with. Its first range of chunks is striped over them.
    pub fn stripes(self) -> u8 {
        self.stripes
    }

    /// Returns the size to which each of the volume's initial groups can grow.
    pub fn group_bytes(self) -> u64 {
        u64::from(self.group_chunks) * CHUNK_BYTES
    }

    /// Returns the group that stores `chunk`.
    pub fn group_of(self, chunk: ChunkIndex) -> GroupIndex {
        // Clamp the index, because a peer may send any value.
        let chunk = chunk.0.min(CHUNKS_MAX - 1);
        let range = self.range_of_chunk(chunk);
        GroupIndex((range.first_group + (chunk - range.start) % range.groups) as u8)
    }

    /// Returns the number of groups in a volume of `size_bytes`.
    pub fn group_count(self, size_bytes: u64) -> u8 {
        let chunks = chunks_of(size_bytes);
        let last = self.range_of_chunk(chunks - 1);
        self.stripes
            .max((last.first_group + last.groups.min(chunks - last.start)) as u8)
    }

    /// Returns the distance, in chunks, between consecutive chunks of the group that contains `chunk`.
    pub fn stride_at(self, chunk: ChunkIndex) -> u32 {
        self.range_of_chunk(chunk.0.min(CHUNKS_MAX - 1)).groups
    }

    /// Iterates in order over the chunks of `group` in a volume of `size_bytes`. `len` and `nth` take constant time.
    pub fn chunks(self, group: GroupIndex, size_bytes: u64) -> impl ExactSizeIterator<Item = u32> {
        let range = self.range_of_group(group.0.into());
        let first = range.start + u32::from(group.0) - range.first_group;
        (first..range.end.min(chunks_of(size_bytes))).step_by(range.groups as usize)
    }

    /// Returns the number of bytes that belong to `group` in a volume of `size_bytes`.
    pub fn bytes_of(self, group: GroupIndex, size_bytes: u64) -> u64 {
        let all = chunks_of(size_bytes);
        let bytes = self.chunks(group, size_bytes).len() as u64 * CHUNK_BYTES;
        match self.group_of(ChunkIndex(all - 1)) == group {
            true => bytes - (u64::from(all) * CHUNK_BYTES).saturating_sub(size_bytes),
            false => bytes,
        }
    }

    fn even_groups(self) -> u32 {
        self.stripes.max(EVEN_GROUPS).into()
    }

    fn range_of_chunk(self, chunk: u32) -> Range {
        match chunk / self.group_chunks {
            place if place < self.even_groups() => self.even_range(place),
            place => self.doubling_range((place / self.even_groups()).ilog2()),
        }
    }

    fn range_of_group(self, group: u32) -> Range {
        match group.checked_sub(self.even_groups()) {
            None => self.even_range(group),
            Some(beyond) => self.doubling_range(beyond / self.doubling_range(0).groups),
        }
    }

    fn even_range(self, group: u32) -> Range {
        let stripes = u32::from(self.stripes);
        let (first_group, groups) = if group < stripes { (0, stripes) } else { (group, 1) };
        Range {
            start: first_group * self.group_chunks,
            end: (first_group + groups) * self.group_chunks,
            first_group,
            groups,
        }
    }

    fn doubling_range(self, number: u32) -> Range {
        let even = self.even_groups();
        let even_chunks = even * self.group_chunks;
        let doublings = ((CHUNKS_MAX - 1) / even_chunks).max(1).ilog2() + 1;
        let groups = even.min((u32::from(GROUPS_PER_VOLUME_MAX) - even) / doublings);
        Range {
            start: even_chunks << number.min(doublings),
            end: even_chunks << (number + 1).min(doublings),
            first_group: even + number * groups,
            groups,
        }
    }
}

fn chunks_of(bytes: u64) -> u32 {
    bytes.div_ceil(CHUNK_BYTES).clamp(1, CHUNKS_MAX.into()) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn new_volume_gets_the_target_group_size_up_to_the_group_limit() {
        let groups = |size, wanted| {
            let layout = Layout::choose(size, wanted);
            (layout.group_count(size), layout.bytes_of(GroupIndex(0), size))
        };
        assert_eq!(groups(512, 0), (1, 512));
        assert_eq!(groups(3 * GIB / 2, CHUNK_BYTES), (24, CHUNK_BYTES));
        assert_eq!(groups(100 * GIB, 64 * GIB), (2, 50 * GIB));
        assert_eq!(groups(1024 * GIB, CHUNK_BYTES), (32, 32 * GIB));
        assert_eq!(groups(VOLUME_BYTES_MAX, 512 * GIB), (128, 2048 * GIB));
        for (stripes, bytes) in [(0, GIB), (129, GIB), (1, 0), (1, GIB + 1), (1, 2 * VOLUME_BYTES_MAX)] {
            assert_eq!(Layout::new(stripes, bytes), None);
        }
    }

    fn any_bytes() -> impl Strategy<Value = u64> {
        (20..=48u32).prop_flat_map(|bits| prop_oneof![1..=1u64 << bits, Just(1 << bits)])
    }

    proptest! {
        #[test]
        fn groups_partition_the_volume_and_have_bounded_size(a in any_bytes(), b in any_bytes(), wanted in any_bytes()) {
            let layout = Layout::choose(a.min(b), wanted);
            let size = a.max(b);
            prop_assert_eq!(Layout::new(layout.stripes().into(), layout.group_bytes()), Some(layout));
            prop_assert_eq!(layout.group_count(a.min(b)), layout.stripes());
            prop_assert!(layout.group_of(ChunkIndex(u32::MAX)).0 < GROUPS_PER_VOLUME_MAX);
            let mut sum = 0;
            for group in (0..=u8::MAX).map(GroupIndex) {
                let bytes = layout.bytes_of(group, size);
                let chunks = || layout.chunks(group, size);
                prop_assert_eq!(bytes > 0, group.0 < layout.group_count(size));
                prop_assert!(bytes <= layout.group_bytes().max(size / 12));
                for chunk in chunks().take(2).chain(chunks().nth(chunks().len().saturating_sub(1))) {
                    prop_assert_eq!(layout.group_of(ChunkIndex(chunk)), group);
                }
                sum += bytes;
            }
            prop_assert_eq!(sum, size);
        }
    }
}
