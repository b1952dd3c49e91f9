//! Log record type 5: a seal, which is the highest generation seen for a volume.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{Generation, VolumeId};

use super::Record;

/// Body size in bytes of a `Seal` log record, which fences off a volume's older writers: volume id, writer generation,
/// four zero bytes.
pub(crate) const BYTES: usize = 16;

pub(crate) fn encode(out: &mut impl Put, volume: VolumeId, generation: Generation) {
    out.put_u64(volume.0);
    out.put_u32(generation.get());
    out.put_u32(0);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    let volume = VolumeId(reader.u64()?);
    let generation = Generation::new(reader.u32()?).ok_or(DecodeError::Invalid("generation"))?;
    reader.zeroes(4)?;
    Ok(Record::Seal { volume, generation })
}
