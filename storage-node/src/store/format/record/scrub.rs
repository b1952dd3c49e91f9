//! Log record type 12: the scrub progress. The layout is in `scrub_state.rs`.

use cairn_proto::codec::{DecodeError, Put, Reader};

use super::Record;
use crate::store::format::scrub_state::ScrubState;

pub(crate) const BYTES: usize = ScrubState::BYTES;

pub(crate) fn encode(out: &mut impl Put, state: &ScrubState) {
    state.encode(out);
}

pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Record, DecodeError> {
    Ok(Record::Scrub(ScrubState::decode(reader)?))
}
