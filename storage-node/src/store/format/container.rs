//! Containers: device blocks that hold the frames of compressed blocks. The layout is in DESIGN.md, "Container".
//!
//! A container has no CRC. Each block is checked against its index entry after decoding, so damage affects only the
//! blocks whose bytes or table entries it has hit (rule CP8).

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::limits::FRAME_BYTES_MAX;

/// First bytes of a container. The second one names the codec, zstd.
pub(crate) const MAGIC: [u8; 2] = *b"CZ";
/// Size in bytes of the magic, the length of the carried part, and the number of frames.
const HEADER_BYTES: usize = MAGIC.len() + 2 + 1;
/// Size in bytes of a frame's slot and length in the table.
const TABLE_ENTRY_BYTES: usize = 3;
const CAPACITY: usize = BLOCK_BYTES - HEADER_BYTES;

const _: () = assert!(
    FRAME_BYTES_MAX + TABLE_ENTRY_BYTES < CAPACITY,
    "a frame touches at most two containers"
);

/// Containers for consecutive device blocks.
#[derive(Debug)]
pub(crate) struct Packed {
    pub(crate) content: Bytes,
    /// For each packed frame, the number of the container in which it starts, and whether it continues in the next.
    pub(crate) locations: Vec<(u32, bool)>,
}

/// Returns the number of bytes that `frame` takes in containers.
pub(crate) fn stored_bytes(frame: &Bytes) -> usize {
    TABLE_ENTRY_BYTES + frame.len()
}

/// Returns the number of consecutive containers needed for frames of `bytes` [stored bytes](stored_bytes) in total.
/// Padding occasionally takes one more.
pub(crate) fn containers_for(bytes: usize) -> usize {
    bytes.div_ceil(CAPACITY)
}

/// Packs as many of the leading `frames`, each given with its slot, as fit into `blocks_max` consecutive containers.
pub(crate) fn pack(frames: &[(u8, Bytes)], blocks_max: u32) -> Packed {
    let mut out: Vec<u8> = Vec::new();
    let mut locations = Vec::with_capacity(frames.len());
    let mut carried = Vec::new();
    for number in 0..blocks_max {
        let remaining = &frames[locations.len()..];
        if remaining.is_empty() && carried.is_empty() {
            break;
        }
        let mut room = CAPACITY - carried.len();
        let mut count = 0;
        for (_, frame) in remaining.iter().take(u8::MAX.into()) {
            let continues = stored_bytes(frame) > room;
            if room <= TABLE_ENTRY_BYTES || (continues && number + 1 == blocks_max) {
                break;
            }
            room = room.saturating_sub(stored_bytes(frame));
            locations.push((number, continues));
            count += 1;
        }
        let end = out.len() + BLOCK_BYTES;
        out.put_bytes(&MAGIC);
        out.put_u16(carried.len() as u16);
        out.put_bytes(&carried);
        out.put_u8(count as u8);
        for (slot, frame) in &remaining[..count] {
            out.put_u8(*slot);
            out.put_u16(frame.len() as u16);
        }
        remaining[..count].iter().for_each(|(_, frame)| out.put_bytes(frame));
        out.resize(end.max(out.len()), 0);
        carried = out.split_off(end);
    }
    Packed {
        content: BlockBuf::copied_from(&out).freeze(),
        locations,
    }
}

/// Returns the frame of `slot`, which starts in the container `first` and, if `second` is given, continues there.
/// Returns `None` if the containers are malformed or do not hold such a frame.
pub(crate) fn extract(slot: u8, first: &Bytes, second: Option<&Bytes>) -> Option<Bytes> {
    let mut reader = Reader::new(first);
    carried_part(&mut reader)?;
    let count = usize::from(reader.u8().ok()?);
    let (table, _) = reader.bytes(count * TABLE_ENTRY_BYTES).ok()?.as_chunks();
    let length = |[_, low, high]: &[u8; TABLE_ENTRY_BYTES]| usize::from(u16::from_le_bytes([*low, *high]));
    let position = table.iter().position(|entry| entry[0] == slot)?;
    reader.bytes(table[..position].iter().map(length).sum()).ok()?;
    let bytes = Some(length(&table[position])).filter(|bytes| (1..=FRAME_BYTES_MAX).contains(bytes))?;
    let Some(second) = second else {
        return Some(first.slice_ref(reader.bytes(bytes).ok()?));
    };
    let head = reader.bytes(reader.remaining()).ok()?;
    let tail = carried_part(&mut Reader::new(second))?;
    (head.len() + tail.len() == bytes).then(|| [head, tail].concat().into())
}

/// Reads the start of a container, and returns the end of the previous container's last frame.
fn carried_part<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    reader.array().ok().filter(|magic| *magic == MAGIC)?;
    let bytes = reader.u16().ok()?;
    reader.bytes(bytes.into()).ok()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn frames_of(lengths: &[usize]) -> Vec<(u8, Bytes)> {
        let frame = |(slot, length): (u8, &usize)| (slot, (0..*length).map(|i| (i % 251) as u8 ^ slot).collect());
        (0..=u8::MAX).zip(lengths).map(frame).collect()
    }

    fn container(packed: &Packed, number: u32) -> Bytes {
        packed
            .content
            .slice(number as usize * BLOCK_BYTES..)
            .slice(..BLOCK_BYTES)
    }

    proptest! {
        #[test]
        fn packed_frames_can_be_extracted(
            lengths in prop_oneof![vec(1..=FRAME_BYTES_MAX, 1..40), vec(1..12usize, 256), vec(2040..2046usize, 9)],
            blocks_max in 1..30u32,
        ) {
            let frames = frames_of(&lengths);
            let packed = pack(&frames, blocks_max);
            let (last, continues) = *packed.locations.last().unwrap();
            let used = last + 1 + u32::from(continues);
            prop_assert_eq!(packed.content.len(), used as usize * BLOCK_BYTES);
            prop_assert!(used == blocks_max || (used < blocks_max && packed.locations.len() == frames.len()));
            for ((slot, frame), (number, continues)) in frames.iter().zip(&packed.locations) {
                let second = continues.then(|| container(&packed, number + 1));
                prop_assert_eq!(extract(*slot, &container(&packed, *number), second.as_ref()), Some(frame.clone()));
            }
        }
    }

    #[test]
    fn wrong_lengths_are_rejected() {
        let packed = pack(&frames_of(&[3000, 3000]), 2);
        let second = container(&packed, 1);
        assert!(extract(1, &container(&packed, 0), Some(&second)).is_some());
        assert_eq!(extract(1, &container(&packed, 0), None), None);
        // The offsets are those of the carried length, the count, and both frame lengths.
        for offset in [2, 3, 4, 6, 7, 9, 10] {
            let mut first = container(&packed, 0).to_vec();
            first[offset] = 0xff;
            assert_eq!(extract(1, &first.into(), Some(&second)), None, "byte {offset}");
        }
    }
}
