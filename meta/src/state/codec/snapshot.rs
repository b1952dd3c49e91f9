//! Serialises the entire state, as carried in a Raft snapshot and stored in the snapshot file.
//!
//! The encoding is a stream of checksummed parts (`parts.rs`) with the magic `CAIRNMET`, and the fields in the order of
//! their declaration. The feature level comes first, and determines which fields follow.

use std::io::{self, Read, Write};

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};

use crate::state::codec::parts::{PartReader, PartWriter, Section as _};
use crate::state::model::State;

const MAGIC: &[u8; 8] = b"CAIRNMET";
/// Version of the container format of a serialised `State`: a stream of checksummed parts. Independent of the cluster's
/// feature level, which determines the fields inside.
pub const STATE_FORMAT: u16 = 3;

/// Error in decoding a serialised `State`.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StateError {
    /// The input does not start with the expected magic bytes.
    #[error("the data is not a Cairn metadata snapshot")]
    NotAState,
    /// The input has a different format version, given here, than this program reads.
    #[error(
        "the metadata snapshot has format {0}, but this version reads format {STATE_FORMAT}: run the version that \
         wrote it"
    )]
    Format(u16),
    /// The state was written at a feature level (a cluster-wide format version) for which this program is too old or
    /// too new.
    #[error("{0}")]
    Level(#[from] LevelError),
    /// A checksum in the serialised state does not match its data.
    #[error("the metadata snapshot is corrupt: checksum mismatch")]
    Checksum,
    /// The input is truncated or cannot be decoded.
    #[error("the metadata snapshot is corrupt: {0}")]
    Damaged(#[from] DecodeError),
    /// The decoded state violates an invariant.
    #[error("the metadata snapshot is inconsistent: {0}")]
    Inconsistent(String),
    /// Reading the input failed with an I/O error.
    #[error("cannot read the metadata snapshot: {0}")]
    Io(String),
}

impl From<io::Error> for StateError {
    fn from(error: io::Error) -> StateError {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => DecodeError::Truncated.into(),
            _ => StateError::Io(error.to_string()),
        }
    }
}

impl State {
    /// Serialises the state into a byte vector, like [`write`](Self::write).
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.write(&mut bytes)
            .expect("each record fits into a part, and into the state's level");
        bytes
    }

    /// Decodes a state from a byte slice, like [`read`](Self::read).
    ///
    /// # Errors
    /// The bytes are not valid output of [`Self::encode`].
    pub fn decode(mut bytes: &[u8]) -> Result<State, StateError> {
        let state = State::read(&mut bytes)?;
        Reader::new(bytes).finish()?;
        Ok(state)
    }

    /// Serialises the state to `out` part by part, in the format of the state's feature level. Equal states produce
    /// equal bytes.
    ///
    /// # Errors
    /// Writing to `out` fails, or the state has a value that its level can't represent.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut out = PartWriter::new(out, MAGIC)?.at_level(self.feature_level.max(Level::FIRST));
        out.record(&self.feature_level)?;
        self.write_to(&mut out)?;
        out.finish()
    }

    /// Decodes a state from `input` part by part, rebuilds its indexes, and checks its invariants.
    ///
    /// # Errors
    /// The bytes are not valid output of [`Self::write`].
    pub fn read(input: &mut dyn Read) -> Result<State, StateError> {
        let (reader, feature_level) = read_level(input)?;
        let mut reader = reader.at_level(feature_level);
        let decoded = State::read_from(&mut reader).and_then(|state| reader.finish().map(|()| state));
        // The next release has the number of the test-only level, but other fields. Its state must not be called
        // corrupt: an operator would discard a good backup, instead of installing that release.
        if matches!(decoded, Err(StateError::Damaged(_))) {
            check_level(FEATURE_LEVEL, feature_level)?;
        }
        let mut state = decoded?;
        state.feature_level = feature_level;
        if let Some(id) = state.groups.keys().find(|id| !state.volumes.contains_key(&id.volume)) {
            return Err(StateError::Inconsistent(format!("group {id} belongs to no volume")));
        }
        state.reindex();
        state.check_invariants().map_err(StateError::Inconsistent)?;
        Ok(state)
    }
}

/// Reads the header and feature level of a serialised state, and checks that this program can read the rest.
pub fn read_level(input: &mut dyn Read) -> Result<(PartReader<'_>, Level), StateError> {
    let mut reader = PartReader::new(input, MAGIC)?;
    let level = reader.record()?;
    // The caller knows whether its process runs with the test-only level.
    if level != Level::TEST_ONLY {
        check_level(FEATURE_LEVEL, level)?;
    }
    Ok((reader, level))
}

/// Checks that a program whose feature level (format version) is `program` can use a state at level `found`. A state
/// has no level before its first command, and then always passes.
pub(crate) fn check_level(program: Level, found: Level) -> Result<(), LevelError> {
    if found == Level::default() {
        return Ok(());
    }
    program.check(found, "the metadata")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::codec::parts::Section;

    /// Decodes a state of `level` that ends with a table which this program does not know.
    fn decode_with_unknown_table(level: Level) -> StateError {
        let mut bytes = Vec::new();
        let mut out = PartWriter::new(&mut bytes, MAGIC).unwrap().at_level(level);
        out.record(&level).unwrap();
        Section::write_to(&State::default(), &mut out).unwrap();
        out.record(&7_u64).unwrap();
        out.finish().unwrap();
        State::decode(&bytes).unwrap_err()
    }

    #[test]
    fn state_of_the_next_release_is_reported_as_too_new_instead_of_corrupt() {
        let next = decode_with_unknown_table(FEATURE_LEVEL.next());
        assert!(matches!(next, StateError::Level(_)), "{next}");
        let own = decode_with_unknown_table(FEATURE_LEVEL);
        assert!(matches!(own, StateError::Damaged(_)), "{own}");
    }
}
