//! The growths of a device during a [crash test](super::crash), and the checks of its size after a power cut.

use cairn_proto::disk::DeviceBlock;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::limits::GROWTH_BLOCKS_MIN;
use crate::store::superblock::probe_places;
use crate::store::{Probe, Superblock, probe};
use crate::testing::{MemoryDevice, Prng};

/// A growth of the device during a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedGrowth {
    /// Number of requests that are submitted before the growth.
    pub after_requests: u64,
    /// Number of blocks that the device gains.
    pub blocks: u64,
}

impl PlannedGrowth {
    /// Draws one to three growths for a workload of `requests` requests. Some overlap.
    pub fn draw(prng: &mut Prng, requests: u64) -> Vec<PlannedGrowth> {
        let mut after_requests = prng.below(requests * 2 / 3);
        let count = prng.between(1, 3);
        let next = |_| {
            let pause = if prng.chance(1, 2) { 3 } else { requests / 6 };
            after_requests += prng.below(pause);
            PlannedGrowth {
                after_requests,
                blocks: GROWTH_BLOCKS_MIN + prng.below(400),
            }
        };
        (0..count).map(next).collect()
    }
}

/// Whether the first two superblock copies of `device` have different sizes.
pub(super) fn is_interrupted(device: &MemoryDevice) -> bool {
    let size = |place| Superblock::decode(device.peek(DeviceBlock(place))).map(|copy| copy.identity.blocks);
    size(0) != size(1)
}

/// Checks that `device` opens with at least the `used_blocks` that its store used before a power cut, even if any one
/// superblock copy is damaged then. A smaller store would lack what was written to the new space.
pub(super) fn check_size(device: &MemoryDevice, used_blocks: u64) -> Result<(), String> {
    let geometry = device.geometry();
    let [first @ .., last] = probe_places(geometry);
    for damaged in [None, Some(first[0]), Some(first[1]), Some(last)] {
        let read = |place| match damaged == Some(place) {
            true => [0xee; BLOCK_BYTES],
            false => *device.peek(place),
        };
        match probe(first.map(read).as_flattened(), &read(last), geometry) {
            Probe::Cairn(found) if found.identity.blocks >= used_blocks => {}
            found => {
                return Err(format!(
                    "the store used {used_blocks} blocks; with damage at {damaged:?} the device is {found:?}"
                ));
            }
        }
    }
    Ok(())
}
