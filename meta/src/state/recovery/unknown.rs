//! Tracks the volume ids that may have been allocated before a metadata recovery, but of which the recovered cluster
//! knows nothing.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use cairn_proto::ids::VolumeId;

use crate::state::codec::record;

record! {
    /// A set of volume ids, stored as ranges, that lost metadata may have allocated. An id is removed when its volume
    /// is found, so that a later deletion is final.
    #[derive(Default)]
    pub struct UnknownIds {
        /// Maps the first id of each range to its last id, inclusive. Ranges do not overlap.
        pub ranges: BTreeMap<u64, u64>,
    }
}

impl UnknownIds {
    pub(super) fn insert(&mut self, ids: RangeInclusive<u64>) {
        if !ids.is_empty() {
            self.ranges.insert(*ids.start(), *ids.end());
        }
    }

    pub(super) fn contains(&self, id: VolumeId) -> bool {
        self.range_of(id).is_some()
    }

    pub(super) fn remove(&mut self, id: VolumeId) {
        if let Some((first, last)) = self.range_of(id) {
            self.ranges.remove(&first);
            self.insert(first..=id.0 - 1);
            self.insert(id.0 + 1..=last);
        }
    }

    fn range_of(&self, id: VolumeId) -> Option<(u64, u64)> {
        let (first, last) = self.ranges.range(..=id.0).next_back()?;
        (id.0 <= *last).then_some((*first, *last))
    }
}
