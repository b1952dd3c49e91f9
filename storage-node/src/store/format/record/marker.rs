//! Log record type 10: a marker that changes nothing. Its batch proves that the previous batch was durable.

use cairn_proto::codec::{DecodeError, Put, Reader};

use super::Record;

/// Body size of a marker record: kind, seven zero bytes, commit sequence number.
pub(crate) const BYTES: usize = 16;

/// Reason for writing an empty batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum MarkerKind {
    /// The log was idle.
    Idle = 1,
    /// The device was just opened. The marker's sequence number is the last commit that recovery accepted.
    Recovered = 2,
}

pub(crate) fn encode(out: &mut impl Put, kind: MarkerKind, recovered: u64) {
    out.put_u8(kind as u8);
    out.put_bytes(&[0; 7]);
    out.put_u64(recovered);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let kind = match reader.u8()? {
        1 => MarkerKind::Idle,
        2 => MarkerKind::Recovered,
        _ => return Err(DecodeError::Invalid("marker")),
    };
    reader.zeroes(7)?;
    Ok(Record::Marker {
        kind,
        recovered: reader.u64()?,
    })
}
