//! Data verification for an inspection: reads data blocks in device order and checks them against their checksums.

use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::disk::{DeviceBlock, DiskError};
use cairn_proto::limits::BLOCK_BYTES;

use super::report::{Damage, DamageKind, DamageList, DamagedBlocks};
use super::{BlockReader, InspectProgress};

/// Number of blocks that are collected, sorted by device location, and read together (16 MiB).
const BLOCKS_TOGETHER: usize = 4096;
/// Maximum number of blocks in one read.
const READ_BLOCKS_MAX: u32 = 64;

/// A data block to verify, with its location and expected checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockCheck {
    pub(super) at: DamagedBlocks,
    pub(super) place: u64,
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
        blocks.sort_by_key(|block| block.place);
        let reads = reads(&blocks);
        let results = reader.read(&reads);
        let mut left = blocks.as_slice();
        for ((start, count), result) in reads.into_iter().zip(results) {
            let (these, rest) = left.split_at(left.partition_point(|block| block.place < start.0 + u64::from(count)));
            left = rest;
            match result {
                Ok(content) => these.iter().for_each(|block| {
                    let at = (block.place - start.0) as usize * BLOCK_BYTES;
                    compare(block, &content[at..at + BLOCK_BYTES], damage);
                }),
                // One bad block fails the entire read, so retry block by block.
                Err(_) => {
                    let single: Vec<_> = these.iter().map(|block| (DeviceBlock(block.place), 1)).collect();
                    for (block, result) in these.iter().zip(reader.read(&single)) {
                        match result {
                            Ok(content) => compare(block, &content, damage),
                            Err(error) => unreadable(block, error, damage),
                        }
                    }
                }
            }
        }
        self.done += blocks.len() as u64;
        progress(InspectProgress::Data(self.done, self.total, damage.total));
    }
}

/// Coalesces the sorted `blocks` into reads of adjacent device blocks. Duplicate locations, which were already reported
/// as damage, are read once.
fn reads(blocks: &[BlockCheck]) -> Vec<(DeviceBlock, u32)> {
    let mut reads: Vec<(DeviceBlock, u32)> = Vec::new();
    for block in blocks {
        let place = block.place;
        match reads.last_mut() {
            Some((start, count)) if place < start.0 + u64::from(*count) => {}
            Some((start, count)) if place == start.0 + u64::from(*count) && *count < READ_BLOCKS_MAX => *count += 1,
            _ => reads.push((DeviceBlock(place), 1)),
        }
    }
    reads
}

fn compare(block: &BlockCheck, content: &[u8], damage: &mut DamageList) {
    let found = block_checksum(block.at.group.volume, block.at.volume_block(), content);
    if found != Checksum(block.checksum) {
        damage.add(Damage {
            kind: DamageKind::Checksum,
            blocks: Some(block.at),
            place: Some(DeviceBlock(block.place)),
            description: format!(
                "checksum mismatch: computed {:08x}, expected {:08x}",
                found.0, block.checksum
            ),
        });
    }
}

fn unreadable(block: &BlockCheck, error: DiskError, damage: &mut DamageList) {
    damage.add(Damage {
        kind: DamageKind::Unreadable,
        blocks: Some(block.at),
        place: Some(DeviceBlock(block.place)),
        description: error.to_string(),
    });
}
