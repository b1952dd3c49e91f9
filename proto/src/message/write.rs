//! The `Write` request and its response, `Durable`.

use std::time::Duration;

use bytes::Bytes;

use super::{Holder, check_blocks_bounded, data_of_blocks, get_location, no_data, put_location};
use crate::checksum::{Checksum, Checksums};
use crate::codec::{DecodeError, Put, Reader, put_fixed};
use crate::frame::DataPart;
use crate::ids::{CommitSeq, GroupIndex, Layer, Version};
use crate::units::BlockRange;

/// Payload of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteData {
    /// Data for the entire range (at most 256 blocks), with a checksum for each block.
    Data {
        bytes: Bytes,
        /// One checksum per block.
        checksums: Checksums,
    },
    /// Marks the range as zero, without transferring data.
    Zero,
    /// Marks the range as absent, without transferring data.
    Discard,
}

/// Why a write is made. That decides how much of a device's space it may use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum WritePurpose {
    /// A guest has requested it.
    Guest = 0,
    /// It restores the old content after a write that failed for lack of space. A full device accepts it by using its
    /// reserved space.
    Undo = 1,
    /// One of Cairn's own jobs makes it, such as a restore. It must leave room for guests (rule RM1).
    Job = 2,
}

/// Request to write a range of blocks (rule 12). All of them are stamped with one version, which orders the write among
/// others and must contain the sender's own fencing token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    pub holder: Holder,
    pub group: GroupIndex,
    pub layer: Layer,
    pub range: BlockRange,
    /// Stamp stored with every written block, which orders this write among others: the writer's fencing token and the
    /// write's sequence number.
    pub version: Version,
    /// Stable watermark: every write to the group up to this version is durable on all its in-sync members, so a later
    /// replica comparison can skip these versions (rules 11 and 30).
    pub stable: Version,
    pub data: WriteData,
    pub purpose: WritePurpose,
}

impl Write {
    /// Returns one checksum per data block; empty for zeroes and discards.
    pub(super) fn checksums(&self) -> &[Checksum] {
        match &self.data {
            WriteData::Data { checksums, .. } => checksums,
            WriteData::Zero | WriteData::Discard => &[],
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        let (kind, data) = match &self.data {
            WriteData::Data { bytes, .. } => (1, [bytes.clone()].into()),
            WriteData::Zero => (2, DataPart::new()),
            WriteData::Discard => (3, DataPart::new()),
        };
        put_fixed::<56>(out, |out| {
            self.holder.encode(out);
            put_location(out, self.group, self.layer, self.range);
            out.put_u64(self.version.to_bits());
            out.put_u64(self.stable.to_bits());
            out.put_u8(kind);
            out.put_u8(self.purpose as u8);
            out.put_bytes(&[0; 6]);
        });
        if let WriteData::Data { bytes, checksums } = &self.data {
            assert_eq!(bytes.len(), self.range.bytes(), "content of {}", self.range);
            assert_eq!(
                checksums.len(),
                self.range.count() as usize,
                "checksums of {}",
                self.range
            );
            checksums.iter().for_each(|checksum| out.put_u32(checksum.0));
        }
        data
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Write, DecodeError> {
        let holder = Holder::decode(reader)?;
        let (group, layer, range) = get_location(reader)?;
        let version = Version::from_bits(reader.u64()?);
        let stable = Version::from_bits(reader.u64()?);
        if version.generation() != holder.generation {
            return Err(DecodeError::Invalid("version"));
        }
        let kind = reader.u8()?;
        let purpose = match reader.u8()? {
            0 => WritePurpose::Guest,
            1 => WritePurpose::Undo,
            2 => WritePurpose::Job,
            _ => return Err(DecodeError::Invalid("write purpose")),
        };
        reader.zeroes(6)?;
        let data = match kind {
            1 => {
                check_blocks_bounded(range)?;
                data_of_blocks(&data, range.count() as usize)?;
                let (encoded, _) = reader.bytes(range.count() as usize * 4)?.as_chunks::<4>();
                let decode = |bytes: &[u8; 4]| Checksum(u32::from_le_bytes(*bytes));
                let checksums: Checksums = match encoded {
                    [one] => [decode(one)].into(),
                    all => all.iter().map(decode).collect(),
                };
                WriteData::Data { bytes: data, checksums }
            }
            2 => no_data(&data).map(|()| WriteData::Zero)?,
            3 => no_data(&data).map(|()| WriteData::Discard)?,
            _ => return Err(DecodeError::Invalid("write kind")),
        };
        Ok(Write {
            holder,
            group,
            layer,
            range,
            version,
            stable,
            data,
            purpose,
        })
    }
}

/// Response to a write or copy: it is durable, or a newer write that superseded it is (rule 13).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Durable {
    /// The device's current count of durable commits.
    pub commit: CommitSeq,
    /// Time the request waited in the device's queue, in microseconds.
    pub queue_us: u32,
    /// Time spent writing, in microseconds.
    pub write_us: u32,
    /// Time spent flushing, in microseconds.
    pub flush_us: u32,
}

impl Durable {
    /// Returns the time the device spent writing and flushing, excluding the queue wait.
    pub fn device_time(&self) -> Duration {
        Duration::from_micros(u64::from(self.write_us) + u64::from(self.flush_us))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        put_fixed::<24>(out, |out| {
            out.put_u64(self.commit.0);
            out.put_u32(self.queue_us);
            out.put_u32(self.write_us);
            out.put_u32(self.flush_us);
            out.put_u32(0);
        });
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Durable, DecodeError> {
        no_data(&data)?;
        let commit = CommitSeq(reader.u64()?);
        let queue_us = reader.u32()?;
        let write_us = reader.u32()?;
        let flush_us = reader.u32()?;
        reader.zeroes(4)?;
        Ok(Durable {
            commit,
            queue_us,
            write_us,
            flush_us,
        })
    }
}
