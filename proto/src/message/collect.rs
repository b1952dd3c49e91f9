//! The `Collect` request and its response: a paginated list of a replica's block versions, used to compare replicas
//! (rules 9 and 21).

use bytes::Bytes;

use super::{Blocks, Holder, get_group_index, no_data};
use crate::block::{Cursor, Run};
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{CommitSeq, GroupIndex, Version};
use crate::limits::COLLECT_RUNS_MAX;

/// Request to list a replica's blocks between two positions, each with the version of the write that produced it. Used
/// to find the blocks on which replicas differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Collect {
    pub holder: Holder,
    pub group: GroupIndex,
    /// Start position, inclusive.
    pub from: Cursor,
    /// End position, exclusive. The response may extend slightly beyond it.
    pub to: Cursor,
    /// Filter for the listing: only blocks written after the write with this version are listed.
    pub above: Version,
    /// Selects the blocks to list. `Born`: for every snapshot and for the volume's current state, only the blocks
    /// written since the preceding snapshot. `Visible`: all blocks readable in the one snapshot or current state
    /// identified by `from.layer`.
    pub blocks: Blocks,
}

impl Collect {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        out.put_u8(self.group.0);
        out.put_bytes(&[0; 3]);
        out.put_u64(self.above.to_bits());
        self.from.encode(out);
        self.to.encode(out);
        self.blocks.encode(out);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Collect, DecodeError> {
        no_data(&data)?;
        let holder = Holder::decode(reader)?;
        let group = get_group_index(reader)?;
        let above = Version::from_bits(reader.u64()?);
        Ok(Collect {
            holder,
            group,
            from: Cursor::decode(reader)?,
            to: Cursor::decode(reader)?,
            above,
            blocks: Blocks::decode(reader)?,
        })
    }
}

/// Response to `Collect`: one page of the replica's block versions at the time of the request. Lists durable blocks
/// only.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Collected {
    /// The device's current count of durable commits.
    pub commit: CommitSeq,
    /// The listed blocks, as extents of consecutive blocks from the same write, ordered by chunk, then snapshot number,
    /// then block.
    pub runs: Vec<Run>,
    /// Start position of the next page; `None` if the list is complete.
    pub next: Option<Cursor>,
}

impl Collected {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        out.put_u64(self.commit.0);
        out.put_u32(u32::try_from(self.runs.len()).expect("an answer is bounded"));
        out.put_u8(u8::from(self.next.is_some()));
        out.put_bytes(&[0; 3]);
        self.next.unwrap_or_default().encode(out);
        out.put_u32(0);
        self.runs.iter().for_each(|run| run.encode(out));
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Collected, DecodeError> {
        no_data(&data)?;
        let commit = CommitSeq(reader.u64()?);
        let count = reader.count("runs", COLLECT_RUNS_MAX)?;
        let more = reader.bool("more")?;
        reader.zeroes(3)?;
        let next = Cursor::decode(reader)?;
        if !more && next != Cursor::default() {
            return Err(DecodeError::Invalid("cursor"));
        }
        reader.zeroes(4)?;
        let runs = (0..count).map(|_| Run::decode(reader)).collect::<Result<Vec<_>, _>>()?;
        Ok(Collected {
            commit,
            runs,
            next: more.then_some(next),
        })
    }
}
