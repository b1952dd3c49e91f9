//! Decodes containers without an index, for fuzzing, and for tests that must know which blocks they have damaged.

use bytes::Bytes;
use cairn_proto::disk::DeviceBlock;
use cairn_proto::ids::Version;
use cairn_proto::limits::BLOCK_BYTES;

use super::content::DataKind;
use crate::store::codec::{compress, decompress};
use crate::store::format::container::{MAGIC, extract, pack};
use crate::testing::MemoryDevice;

type Block = [u8; BLOCK_BYTES];

/// Whether `block` begins like a container.
pub fn is_container(block: &[u8]) -> bool {
    block.starts_with(&MAGIC)
}

/// Returns the slot and content of each decodable block that begins in `first`. `second` is the next device block.
pub fn decode(first: &Block, second: Option<&Block>) -> Vec<(u8, Block)> {
    if !is_container(first) {
        return Vec::new();
    }
    let first = Bytes::copy_from_slice(first);
    let second = second.map(|second| Bytes::copy_from_slice(second));
    let decode_slot = |slot| {
        let frame = extract(slot, &first, None).or_else(|| extract(slot, &first, second.as_ref()))?;
        let mut block = [0; BLOCK_BYTES];
        decompress(&frame, &mut block).then_some((slot, block))
    };
    (0..=u8::MAX).filter_map(decode_slot).collect()
}

/// Applies `damage` to the device block `at`, and returns the former content of the blocks that this destroys: of those
/// in a container that can no longer be decoded, or else of the device block itself.
pub fn destroyed_by(device: &mut MemoryDevice, at: DeviceBlock, damage: impl FnOnce(&mut MemoryDevice)) -> Vec<Block> {
    let raw = *device.peek(at);
    let mut destroyed = decode_around(device, at);
    damage(device);
    if !is_container(&raw) {
        return vec![raw];
    }
    let intact = decode_around(device, at);
    destroyed.retain(|found| !intact.contains(found));
    destroyed.into_iter().map(|(_, (_, block))| block).collect()
}

/// Decodes the containers at `at` and just before it. Returns each block with its place and slot.
fn decode_around(device: &MemoryDevice, at: DeviceBlock) -> Vec<(u64, (u8, Block))> {
    let decode_at = |place: u64| {
        let second = (place + 1 < device.geometry().blocks).then(|| device.peek(DeviceBlock(place + 1)));
        std::iter::repeat(place).zip(decode(device.peek(DeviceBlock(place)), second))
    };
    (at.0.saturating_sub(1)..=at.0).flat_map(decode_at).collect()
}

/// Returns two consecutive containers with blocks of mixed kinds, which depend on `seed`.
pub fn sample(seed: u64) -> Bytes {
    let frame = |slot: u8| {
        Some((
            slot,
            compress(&DataKind::Mixed.block(slot.into(), Version::from_bits(seed)))?,
        ))
    };
    pack(&Vec::from_iter((0..32).filter_map(frame)), 2).content
}
