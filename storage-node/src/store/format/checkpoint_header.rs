//! The on-disk header of a checkpoint, which locates the checkpoint's root and the log that follows it. The layout is
//! in DESIGN.md, "Checkpoint header".

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::disk::DeviceBlock;
use cairn_proto::ids::{DeviceId, DeviceUuid, Incarnation};
use cairn_proto::limits::BLOCK_BYTES;

use super::crc;
use crate::store::format::directory::RootId;
use crate::store::format::place::{check_place, get_place, put_place};
use crate::store::format::record::LogAhead;
use crate::store::format::superblock::CHECKPOINT_PLACES;
use crate::store::limits::{MAP_PAGE_BLOCKS, MAP_PAGES_MAX};

const MAGIC: [u8; 8] = *b"CAIRNCKP";
const FORMAT: u16 = 1;
const CRC_FIELD: usize = 12;
/// Exclusive upper bound for valid checkpoint and commit sequence numbers. It is never reached in practice, and rules
/// out overflow when adding to them.
const SEQUENCE_END: u64 = 1 << 62;

/// On-disk header of a checkpoint, stored in one of two fixed blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CheckpointHeader {
    /// Device that wrote the header.
    pub(crate) device: DeviceId,
    /// Sequence number of the checkpoint. Its parity selects the header slot.
    pub(crate) sequence: u64,
    /// Last commit covered by the checkpoint.
    pub(crate) covered: u64,
    /// CRC of the log record of commit `covered`, or zero if there is none.
    pub(crate) covered_crc: u32,
    /// Last commit that was durable when the header was written. The checkpoint may occupy blocks that it has freed.
    pub(crate) last_durable: u64,
    /// Device locations at which the log continues after the checkpoint.
    pub(crate) ahead: LogAhead,
    /// Device location of the first block of the checkpoint's root (its top-level directory, a chain of blocks), or
    /// zero if there is none.
    pub(crate) directory: u64,
    pub(crate) directory_blocks: u32,
    /// Number of seals in the checkpoint's top-level directory. A seal records the highest writer generation seen for a
    /// volume, and fences off older writers. The following fields count the other kinds of directory entry.
    pub(crate) seals: u64,
    pub(crate) replicas: u64,
    pub(crate) leaves: u64,
    pub(crate) map_blocks: u64,
    /// Number of device blocks described by one page of the free-space map. Zero after formatting, when the map is
    /// empty.
    pub(crate) map_page_blocks: u32,
    /// Number of device blocks that hold data.
    pub(crate) data_blocks: u64,
    /// Number of device blocks that hold index pages.
    pub(crate) index_blocks: u64,
    /// One past the highest device block ever used.
    pub(crate) used_end: u64,
}

/// One of the two fixed device blocks that hold checkpoint headers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct HeaderSlot(u8);

impl HeaderSlot {
    pub(crate) const ALL: [HeaderSlot; 2] = [HeaderSlot(0), HeaderSlot(1)];

    /// Returns the slot used by the checkpoint with number `sequence`.
    pub(crate) fn of(sequence: u64) -> HeaderSlot {
        HeaderSlot((sequence % 2) as u8)
    }

    pub(crate) fn other(self) -> HeaderSlot {
        HeaderSlot(1 - self.0)
    }

    pub(crate) fn number(self) -> u8 {
        self.0
    }

    pub(crate) fn place(self) -> DeviceBlock {
        CHECKPOINT_PLACES[usize::from(self.0)]
    }
}

impl CheckpointHeader {
    /// Returns the slot in which this header is stored.
    pub(crate) fn slot(&self) -> HeaderSlot {
        HeaderSlot::of(self.sequence)
    }

    /// Returns the identifier that every block of this checkpoint's root (its top-level directory) carries, so that
    /// blocks of other checkpoints are recognized.
    pub(crate) fn root_id(&self) -> RootId {
        RootId {
            device: self.device,
            sequence: self.sequence,
            covered: self.covered,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(128);
        out.put_bytes(&MAGIC);
        out.put_u16(FORMAT);
        out.put_u8(self.slot().number());
        out.put_u8(0);
        out.put_u32(0);
        out.put_bytes(&self.device.uuid.0);
        out.put_u64(self.device.incarnation.0);
        out.put_u64(self.sequence);
        out.put_u64(self.covered);
        out.put_u32(self.covered_crc);
        put_place(&mut out, self.ahead.next);
        put_place(&mut out, self.directory);
        out.put_u32(self.directory_blocks);
        out.put_u64(self.seals);
        out.put_u64(self.replicas);
        out.put_u64(self.leaves);
        out.put_u64(self.map_blocks);
        out.put_u64(self.data_blocks);
        out.put_u64(self.index_blocks);
        out.put_u64(self.used_end);
        put_place(&mut out, self.ahead.next_run);
        out.put_u32(self.ahead.run_left);
        out.put_u32(self.map_page_blocks);
        out.put_u64(self.last_durable);
        let mut block = BlockBuf::copied_from(&out);
        crc::put(&mut block, CRC_FIELD);
        block.freeze()
    }

    /// Decodes the header read from `slot`. Returns `None` if it is invalid or was not written by `device`.
    pub(crate) fn decode(block: &[u8], slot: HeaderSlot, device: DeviceId, end: u64) -> Option<CheckpointHeader> {
        if block.len() != BLOCK_BYTES || !block.starts_with(&MAGIC) || !crc::matches(block, CRC_FIELD) {
            return None;
        }
        let header = CheckpointHeader::decode_fields(block, slot, end).ok()?;
        (header.device == device).then_some(header)
    }

    fn decode_fields(block: &[u8], slot: HeaderSlot, end: u64) -> Result<CheckpointHeader, DecodeError> {
        let mut reader = Reader::new(block);
        reader.array::<8>()?;
        if reader.u16()? != FORMAT {
            return Err(DecodeError::Invalid("format"));
        }
        if reader.u8()? != slot.number() {
            return Err(DecodeError::Invalid("slot"));
        }
        reader.zeroes(1)?;
        reader.u32()?;
        let mut header = CheckpointHeader {
            device: DeviceId {
                uuid: DeviceUuid(reader.array()?),
                incarnation: Incarnation(reader.u64()?),
            },
            sequence: reader.u64()?,
            covered: reader.u64()?,
            covered_crc: reader.u32()?,
            last_durable: 0,
            ahead: LogAhead {
                next: get_place(&mut reader)?,
                run_left: 0,
                next_run: 0,
            },
            directory: get_place(&mut reader)?,
            directory_blocks: reader.u32()?,
            seals: reader.u64()?,
            replicas: reader.u64()?,
            leaves: reader.u64()?,
            map_blocks: reader.u64()?,
            map_page_blocks: 0,
            data_blocks: reader.u64()?,
            index_blocks: reader.u64()?,
            used_end: reader.u64()?,
        };
        (header.ahead.next_run, header.ahead.run_left) = (get_place(&mut reader)?, reader.u32()?);
        header.map_page_blocks = reader.u32()?;
        header.last_durable = reader.u64()?;
        let page = u64::from(header.map_page_blocks);
        let fits = page.is_power_of_two() && (64..=MAP_PAGE_BLOCKS).contains(&page) && end / page <= MAP_PAGES_MAX;
        if !fits && (page, header.map_blocks) != (0, 0) {
            return Err(DecodeError::Invalid("page of the map"));
        }
        reader.zeroes(reader.remaining())?;
        header.ahead.check(end)?;
        if header.directory_blocks > 0 {
            check_place(header.directory, end)?;
        }
        let counted = 1..SEQUENCE_END;
        if !counted.contains(&header.sequence) || header.covered >= SEQUENCE_END {
            return Err(DecodeError::Invalid("sequence"));
        }
        if header.slot() != slot || u64::from(header.directory_blocks) > end || header.used_end > end {
            return Err(DecodeError::Invalid("count"));
        }
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_header_round_trips_and_detects_bit_flips() {
        let device = DeviceId {
            uuid: DeviceUuid([7; 16]),
            incarnation: Incarnation(2),
        };
        let header = CheckpointHeader {
            device,
            sequence: 5,
            covered: 77,
            covered_crc: 0x1234,
            ahead: LogAhead {
                next: 9,
                run_left: 1,
                next_run: 12,
            },
            directory: 11,
            directory_blocks: 3,
            seals: 1,
            replicas: 2,
            leaves: 3,
            map_blocks: 4,
            map_page_blocks: 64,
            last_durable: 80,
            data_blocks: 5,
            index_blocks: 6,
            used_end: 20,
        };
        let block = header.encode();
        let slot = header.slot();
        assert_eq!(CheckpointHeader::decode(&block, slot, device, 100), Some(header));
        assert_eq!(
            CheckpointHeader::decode(&block, slot.other(), device, 100),
            None,
            "the other slot"
        );
        assert_eq!(
            CheckpointHeader::decode(&block, slot, device, 10),
            None,
            "a place after the end"
        );
        let other = DeviceId {
            incarnation: Incarnation(3),
            ..device
        };
        assert_eq!(
            CheckpointHeader::decode(&block, slot, other, 100),
            None,
            "an older format of the device"
        );
        for byte in 0..BLOCK_BYTES {
            let mut bad = block.to_vec();
            bad[byte] ^= 1 << (byte % 8);
            assert_eq!(CheckpointHeader::decode(&bad, slot, device, 100), None, "byte {byte}");
        }
    }
}
