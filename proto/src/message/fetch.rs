//! Fetch: read blocks from another device and write them as it has them, like a [`Copy`] whose content takes the short
//! way, from node to node. Answered with `Durable`, or with what went wrong.

use std::sync::Arc;

use bytes::Bytes;

use super::{Blocks, Copy, CopySource, Holder, Read, ReadAnswer, check_blocks_bounded, get_place, no_data, put_place};
use crate::block::{BlockState, Content};
use crate::buffer::joined;
use crate::capability::Capability;
use crate::card::DeviceCard;
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{CommitSeq, GroupIndex, Layer, TableNumber};
use crate::units::BlockRange;

/// Read blocks from another device, and write them as it has them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fetch {
    /// Who coordinates. The other device must be sealed for exactly this holder too.
    pub holder: Holder,
    /// Into which group, and from which.
    pub group: GroupIndex,
    /// Into which layer.
    pub layer: Layer,
    /// Where; at most 256 blocks.
    pub range: BlockRange,
    /// Why, and so when it applies.
    pub why: CopySource,
    /// The number of the holder's table. A device with another one refuses (rule V16).
    pub table: TableNumber,
    /// The device that has the blocks, and how to reach it.
    pub from: Arc<DeviceCard>,
    /// The commit sequence that device has recovered at its start, as its hello has told the coordinator: it names the
    /// run of its process.
    pub recovered: CommitSeq,
    /// The highest commit sequence that the coordinator has seen of it: who shows a lower one has forgotten something.
    pub commit: CommitSeq,
    /// The proof that the holder may read there.
    pub capability: Box<Capability>,
    /// Empty, or the blocks as the holder has read them there. Then exactly these are written, also lost ones.
    pub expected: Vec<BlockState>,
}

impl Fetch {
    /// What the other device is asked.
    pub fn read(&self) -> Read {
        Read {
            holder: self.holder,
            group: self.group,
            layer: self.layer,
            range: self.range,
            blocks: Blocks::Born(self.table),
        }
    }

    /// The copy that it comes to, with what the other device has answered. Block checksums are not looked at here.
    ///
    /// # Errors
    /// In words, when the answer can't be copied.
    pub fn copy(&self, answer: ReadAnswer) -> Result<Copy, &'static str> {
        if answer.blocks.len() != self.range.count() as usize {
            return Err("it answered with another number of blocks");
        }
        if answer.commit < self.commit {
            return Err("it has forgotten something that it had acknowledged");
        }
        if !self.expected.is_empty() && self.expected != answer.blocks {
            return Err("it has other blocks there than the client has read");
        }
        if self.expected.is_empty() && answer.blocks.iter().any(|block| block.content == Content::Damaged) {
            return Err("it has damaged blocks there");
        }
        let newer = |version: crate::ids::Version| version.generation() > self.holder.generation;
        if answer.blocks.iter().any(|block| newer(block.version)) {
            return Err("it holds blocks of a newer attachment");
        }
        Ok(Copy {
            holder: self.holder,
            group: self.group,
            layer: self.layer,
            range: self.range,
            source: self.why,
            table: self.table,
            blocks: answer.blocks,
            bytes: joined(answer.bytes),
        })
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        put_place(out, self.group, self.layer, self.range);
        self.why.encode(out);
        out.put_u32(self.table.0);
        out.put_u64(self.recovered.0);
        out.put_u64(self.commit.0);
        self.capability.encode(out);
        self.from.encode(out);
        out.put_u32(self.expected.len() as u32);
        self.expected.iter().for_each(|block| block.encode(out));
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Fetch, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let (group, layer, range) = get_place(reader)?;
        check_blocks_bounded(range)?;
        let why = CopySource::decode(reader)?;
        let table = TableNumber(reader.u32()?);
        let (recovered, commit) = (CommitSeq(reader.u64()?), CommitSeq(reader.u64()?));
        let capability = Box::new(Capability::decode(reader)?);
        let from = Arc::new(DeviceCard::decode(reader)?);
        let expected = (0..reader.count("blocks", range.count() as usize)?).map(|_| BlockState::decode(reader));
        Ok(Fetch {
            holder,
            group,
            layer,
            range,
            why,
            table,
            from,
            recovered,
            commit,
            capability,
            expected: expected.collect::<Result<_, _>>()?,
        })
    }
}
