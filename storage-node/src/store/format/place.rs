//! Encoding of a *place*: the number of a block on the device. It is a `u64` in memory and six bytes on disk.

use cairn_proto::codec::{DecodeError, Put, Reader};

use crate::store::format::superblock::SPACE_START;

/// Encoded size of a device block number, in bytes.
pub(crate) const PLACE_BYTES: usize = 6;

pub(crate) fn put_place(out: &mut impl Put, place: u64) {
    out.put_bytes(&place_bytes(place));
}

pub(crate) fn place_bytes(place: u64) -> [u8; PLACE_BYTES] {
    let [low @ .., 0, 0] = place.to_le_bytes() else {
        panic!("no device has block {place}")
    };
    low
}

/// Decodes a device block number without a bounds check; see [`check_place`].
pub(crate) fn get_place(reader: &mut Reader<'_>) -> Result<u64, DecodeError> {
    let mut bytes = [0; 8];
    bytes[..PLACE_BYTES].copy_from_slice(&reader.array::<PLACE_BYTES>()?);
    Ok(u64::from_le_bytes(bytes))
}

/// Checks that device block `place` lies in the allocatable area, whose exclusive upper bound is `end`.
pub(crate) fn check_place(place: u64, end: u64) -> Result<(), DecodeError> {
    if (SPACE_START..end).contains(&place) {
        Ok(())
    } else {
        Err(DecodeError::Invalid("place"))
    }
}
