//! Log record types 22 and 23: the records of the previous batch that recovery has skipped, and a change to the doubts.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{CommitSeq, GroupId};

use super::{GROUP_BYTES, Record, get_group, put_group};
use crate::store::doubts::DoubtChange;

/// Body size of a change: kind, three zero bytes, group or zeroes, commit or zero.
pub(crate) const CHANGE_BYTES: usize = 4 + GROUP_BYTES + 8;

pub(crate) fn encode_skipped(out: &mut impl Put, skipped: &[u16]) {
    skipped.iter().for_each(|number| out.put_u16(*number));
}

pub(crate) fn decode_skipped(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let skipped: Vec<u16> = (0..reader.remaining() / 2)
        .map(|_| reader.u16())
        .collect::<Result<_, _>>()?;
    if !skipped.is_sorted_by(|one, next| one < next) {
        return Err(DecodeError::Invalid("order of skipped records"));
    }
    Ok(Record::Skipped(skipped))
}

pub(crate) fn encode_change(out: &mut impl Put, change: DoubtChange) {
    let (kind, group, commit): (u8, Option<GroupId>, _) = match change {
        DoubtChange::Mark(group) => (1, Some(group), CommitSeq(0)),
        DoubtChange::Settle(group, commit) => (2, Some(group), commit),
        DoubtChange::MarkAll(commit) => (3, None, commit),
        DoubtChange::Verify {
            commit,
            has_reported_loss,
        } => (4 + u8::from(has_reported_loss), None, commit),
    };
    out.put_bytes(&[kind, 0, 0, 0]);
    match group {
        Some(group) => put_group(out, group),
        None => out.put_bytes(&[0; GROUP_BYTES]),
    }
    out.put_u64(commit.0);
}

pub(crate) fn decode_change(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let kind = reader.u8()?;
    reader.zeroes(3)?;
    let group = match kind {
        1 | 2 => Some(get_group(reader)?),
        _ => reader.zeroes(GROUP_BYTES).map(|()| None)?,
    };
    let change = match (kind, group, CommitSeq(reader.u64()?)) {
        (1, Some(group), CommitSeq(0)) => DoubtChange::Mark(group),
        (2, Some(group), commit) => DoubtChange::Settle(group, commit),
        (3, None, commit) => DoubtChange::MarkAll(commit),
        (4 | 5, None, commit) => DoubtChange::Verify {
            commit,
            has_reported_loss: kind == 5,
        },
        _ => return Err(DecodeError::Invalid("change of doubts")),
    };
    Ok(Record::Doubts(change))
}
