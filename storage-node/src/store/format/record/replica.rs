//! Log record types 6 and 7: type 6 creates or updates a group's replica with its role and epoch, and type 7 drops it.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{Epoch, GroupId};

use super::{get_group, put_group};

/// Body size in bytes of a replica record: group, role, three zero bytes, epoch. In record type 6 (create or update),
/// the group's configuration follows. In type 7 (drop), role and epoch are zero.
pub(crate) const BYTES: usize = 24;

pub(crate) fn encode(out: &mut impl Put, group: GroupId, role: u8, epoch: Epoch) {
    put_group(out, group);
    out.put_u8(role);
    out.put_bytes(&[0; 3]);
    out.put_u64(epoch.0);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<(GroupId, u8, Epoch), DecodeError> {
    let group = get_group(reader)?;
    let role = reader.u8()?;
    reader.zeroes(3)?;
    Ok((group, role, Epoch(reader.u64()?)))
}
