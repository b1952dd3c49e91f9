//! The location of a block's data on the device, raw or compressed.

use std::ops::Range;

use bytes::Bytes;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::ids::VolumeId;

use crate::store::codec::EncodedBlock;
use crate::store::format::container;
use crate::store::limits::PAGE_ENTRIES;

/// The device blocks that hold the data of one volume block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    /// The block fills this device block.
    Raw(u64),
    /// The block's frame starts in the container at `place`, and may continue in the next device block.
    Compressed { place: u64, continues: bool },
}

impl Location {
    pub(crate) fn places(self) -> Range<u64> {
        match self {
            Location::Raw(place) => place..place + 1,
            Location::Compressed { place, continues } => place..place + 1 + u64::from(continues),
        }
    }
}

/// A volume block's location, with everything needed to verify its data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredBlock {
    pub(crate) volume: VolumeId,
    pub(crate) volume_block: u64,
    pub(crate) location: Location,
    pub(crate) checksum: Checksum,
}

impl StoredBlock {
    /// Extracts this compressed block from its containers. `read` returns the content of a device block, or `None` if
    /// that is unreadable.
    pub(crate) fn encoded(&self, read: impl Fn(u64) -> Option<Bytes>) -> EncodedBlock {
        let slot = (self.volume_block % u64::from(PAGE_ENTRIES)) as u8;
        let mut containers = self.location.places().map(read);
        let frame = match (containers.next().flatten(), containers.next()) {
            (None, _) | (_, Some(None)) => None,
            (Some(first), second) => container::extract(slot, &first, second.flatten().as_ref()),
        };
        EncodedBlock {
            frame,
            volume: self.volume,
            volume_block: self.volume_block,
            checksum: self.checksum,
        }
    }

    /// Whether the block's data matches its checksum. Decodes on the calling thread. `read` is as for
    /// [`StoredBlock::encoded`].
    pub(crate) fn is_intact(&self, read: impl Fn(u64) -> Option<Bytes>) -> bool {
        match self.location {
            Location::Raw(place) => read(place)
                .is_some_and(|content| block_checksum(self.volume, self.volume_block, &content) == self.checksum),
            Location::Compressed { .. } => self.encoded(read).is_intact(),
        }
    }
}
