//! Data verification for an inspection: reads data blocks in device order and checks them against their checksums.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::disk::{DeviceBlock, DiskError};
use cairn_proto::limits::BLOCK_BYTES;

use super::report::{Damage, DamageKind, DamageList, DamagedBlocks};
use super::{BlockReader, InspectProgress};
use crate::store::format::location::{Location, StoredBlock};

/// Number of blocks that are collected, sorted by device location, and read together (16 MiB).
const BLOCKS_TOGETHER: usize = 4096;
/// Maximum number of blocks in one read.
const READ_BLOCKS_MAX: u32 = 64;

/// A data block to verify, with its location and expected checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockCheck {
    pub(super) at: DamagedBlocks,
    pub(super) location: Location,
    pub(super) checksum: u32,
}

/// Queue of data blocks to verify, and the progress so far.
#[derive(Debug)]
pub(super) struct DataCheck {
    enabled: bool,
    queue: Vec<BlockCheck>,
    done: u64,
    total: u64,
}

impl DataCheck {
    pub(super) fn new(wanted: bool, in_all: u64) -> DataCheck {
        DataCheck {
            enabled: wanted,
            queue: Vec::new(),
            done: 0,
            total: in_all,
        }
    }

    pub(super) fn verified(&self) -> u64 {
        self.done
    }

    pub(super) fn add(&mut self, block: BlockCheck) {
        if self.enabled {
            self.queue.push(block);
        }
    }

    /// Verifies the queued blocks in groups of `BLOCKS_TOGETHER`, leaving any remainder queued.
    pub(super) fn verify_queued(
        &mut self,
        reader: &mut dyn BlockReader,
        damage: &mut DamageList,
        progress: &mut dyn FnMut(InspectProgress),
    ) {
        while self.queue.len() >= BLOCKS_TOGETHER {
            let rest = self.queue.split_off(BLOCKS_TOGETHER);
            let blocks = std::mem::replace(&mut self.queue, rest);
            self.check(blocks, reader, damage, progress);
        }
    }

    /// Verifies all blocks that are still queued.
    pub(super) fn finish(
        &mut self,
        reader: &mut dyn BlockReader,
        damage: &mut DamageList,
        progress: &mut dyn FnMut(InspectProgress),
    ) {
        self.verify_queued(reader, damage, progress);
        let blocks = std::mem::take(&mut self.queue);
        if !blocks.is_empty() {
            self.check(blocks, reader, damage, progress);
        }
    }

    fn check(
        &mut self,
        mut blocks: Vec<BlockCheck>,
        reader: &mut dyn BlockReader,
        damage: &mut DamageList,
        progress: &mut dyn FnMut(InspectProgress),
    ) {
        blocks.sort_by_key(|block| block.location.places().start);
        let contents = read_all(
            reader,
            blocks.iter().flat_map(|block| block.location.places()).collect(),
        );
        blocks
            .iter()
            .filter_map(|block| block.damage(&contents))
            .for_each(|found| damage.add(found));
        self.done += blocks.len() as u64;
        progress(InspectProgress::Data(self.done, self.total, damage.total));
    }
}

/// The content of device blocks, or the error of their read, by place.
type Contents = BTreeMap<u64, Result<Bytes, DiskError>>;

/// Reads the device blocks `places`, adjacent ones together.
fn read_all(reader: &mut dyn BlockReader, places: BTreeSet<u64>) -> Contents {
    let mut reads: Vec<(DeviceBlock, u32)> = Vec::new();
    for place in places {
        match reads.last_mut() {
            Some((start, count)) if place == start.0 + u64::from(*count) && *count < READ_BLOCKS_MAX => *count += 1,
            _ => reads.push((DeviceBlock(place), 1)),
        }
    }
    let mut contents = Contents::new();
    for ((start, count), result) in reads.iter().zip(reader.read(&reads)) {
        let places = start.0..start.0 + u64::from(*count);
        match result {
            Ok(mut content) => contents.extend(places.map(|place| (place, Ok(content.split_to(BLOCK_BYTES))))),
            // One bad block fails the entire read, so retry block by block.
            Err(_) => {
                let single: Vec<_> = places.clone().map(|place| (DeviceBlock(place), 1)).collect();
                contents.extend(places.zip(reader.read(&single)));
            }
        }
    }
    contents
}

impl BlockCheck {
    /// Returns the damage of this block, or `None` if it is intact.
    fn damage(&self, contents: &Contents) -> Option<Damage> {
        let damage = |kind, place, description| Damage {
            kind,
            blocks: Some(self.at),
            place: Some(DeviceBlock(place)),
            description,
        };
        for place in self.location.places() {
            if let Err(error) = &contents[&place] {
                return Some(damage(DamageKind::Unreadable, place, error.to_string()));
            }
        }
        let read = |place| contents[&place].clone().ok();
        let block = StoredBlock {
            volume: self.at.group.volume,
            volume_block: self.at.volume_block(),
            location: self.location,
            checksum: Checksum(self.checksum),
        };
        if block.is_intact(read) {
            return None;
        }
        let description = match self.location {
            Location::Raw(place) => {
                let found = block_checksum(block.volume, block.volume_block, &read(place)?);
                format!(
                    "checksum mismatch: computed {:08x}, expected {:08x}",
                    found.0, self.checksum
                )
            }
            Location::Compressed { .. } => "the compressed block is malformed or fails its checksum".to_string(),
        };
        Some(damage(DamageKind::Checksum, self.location.places().start, description))
    }
}
