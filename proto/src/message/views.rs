//! Views and its answer: the holder brings the volume's table to a device (rule V8).

use bytes::Bytes;

use super::{Holder, get_group_index, no_data};
use crate::codec::{DecodeError, Put, Reader};
use crate::frame::DataPart;
use crate::ids::{CommitSeq, GroupIndex, TableNumber, Version};
use crate::limits::{FRAME_CONTROL_BYTES_MAX, GROUPS_PER_VOLUME_MAX};
use crate::signed::TableProof;
use crate::views::{TableStamp, ViewTable};

const _: () = assert!(
    ViewTable::BYTES_MAX + 24 + TableProof::BYTES + GROUPS_PER_VOLUME_MAX as usize * 12 <= FRAME_CONTROL_BYTES_MAX
);

/// Work with this table from now on. Requests that came earlier are done by the table before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Views {
    /// Who asks.
    pub holder: Holder,
    /// Higher for each other table that this holder sends. The same table may come again under the same number.
    pub number: TableNumber,
    /// The table.
    pub table: ViewTable,
    /// The root's signature of the table without its attempt (rule T2).
    pub proof: Box<TableProof>,
    /// The device's copy of each of these groups has every version up to this one. At most 32.
    pub whole: Vec<(GroupIndex, Version)>,
    /// Whether the device should write a checkpoint soon. The answer does not wait for it.
    pub wants_checkpoint: bool,
}

impl Views {
    /// The place of this table among all that the volume's holders send.
    pub fn stamp(&self) -> TableStamp {
        TableStamp {
            generation: self.holder.generation,
            number: self.number,
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        out.put_u32(self.number.0);
        out.put_u32(self.wants_checkpoint.into());
        put_group_versions(out, &self.whole);
        self.table.encode(out);
        out.put_bytes(&self.proof.to_bytes());
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Views, DecodeError> {
        no_data(&data)?;
        let (holder, number) = (Holder::decode(reader)?, TableNumber(reader.u32()?));
        let wants_checkpoint = reader.bool("checkpoint")?;
        reader.zeroes(3)?;
        let whole = get_group_versions(reader)?;
        let table = ViewTable::decode(reader)?;
        Ok(Views {
            holder,
            number,
            table,
            proof: TableProof::decode(reader)?,
            whole,
            wants_checkpoint,
        })
    }
}

/// Appends a count `u32`, and for each group its index `u8`, three zero bytes and a version `u64`.
pub(super) fn put_group_versions(out: &mut Vec<u8>, versions: &[(GroupIndex, Version)]) {
    out.put_u32(versions.len() as u32);
    for (group, version) in versions {
        out.put_u32(group.0.into());
        out.put_u64(version.to_bits());
    }
}

pub(super) fn get_group_versions(reader: &mut Reader<'_>) -> Result<Vec<(GroupIndex, Version)>, DecodeError> {
    (0..reader.count("groups", GROUPS_PER_VOLUME_MAX.into())?)
        .map(|_| Ok((get_group_index(reader)?, Version::from_bits(reader.u64()?))))
        .collect()
}

/// The table is durable, and so is what [`Views::whole`] said of the copies that the device has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Viewed {
    /// Who asked.
    pub holder: Holder,
    /// False only if the removal of all pages of deleted views is durable.
    pub pages_left: bool,
    /// The device's commit sequence.
    pub commit: CommitSeq,
    /// The last commit that a durable checkpoint has.
    pub checkpointed: CommitSeq,
}

impl Viewed {
    pub(super) fn encode(&self, out: &mut Vec<u8>) -> DataPart {
        self.holder.encode(out);
        out.put_u32(self.pages_left.into());
        out.put_u64(self.commit.0);
        out.put_u64(self.checkpointed.0);
        DataPart::new()
    }

    pub(super) fn decode(reader: &mut Reader<'_>, data: Bytes) -> Result<Viewed, DecodeError> {
        no_data(&data)?;
        let (holder, pages_left) = (Holder::decode(reader)?, reader.bool("pages left")?);
        reader.zeroes(3)?;
        let (commit, checkpointed) = (CommitSeq(reader.u64()?), CommitSeq(reader.u64()?));
        Ok(Viewed {
            holder,
            pages_left,
            commit,
            checkpointed,
        })
    }
}

/// Which blocks a read or a list is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Blocks {
    /// All that the view shows, also those that it inherits.
    Shown,
    /// Those born in the view; the others count as never written (rule V13). A device whose table has another number
    /// refuses (rule V16).
    Born(TableNumber),
}

impl Blocks {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let (born, number) = match self {
            Blocks::Shown => (0, 0),
            Blocks::Born(number) => (1, number.0),
        };
        out.put_u32(born);
        out.put_u32(number);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Blocks, DecodeError> {
        match (reader.u32()?, reader.u32()?) {
            (0, 0) => Ok(Blocks::Shown),
            (1, number) => Ok(Blocks::Born(TableNumber(number))),
            _ => Err(DecodeError::Invalid("blocks")),
        }
    }
}
