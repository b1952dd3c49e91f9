//! The file format of metadata backups: the replicated state and its timestamp. A backup contains no secret keys.
//!
//! The file is a stream of parts: a header with the magic `CAIRNBAK` and the Unix time in milliseconds, then the state,
//! encoded as in a Raft snapshot.

use std::io::{self, Read, Write};
use std::path::Path;

use crate::log::LogError;
use crate::state::State;
use crate::state::codec::parts::{PartReader, PartWriter};
use crate::state::codec::snapshot::{StateError, check_level};

const HEAD: &[u8; 8] = b"CAIRNBAK";

/// A backup of the cluster's metadata: the replicated state at one point in time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    /// Time at which the backup was taken, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The replicated metadata state at `time_ms`.
    pub state: State,
}

impl Backup {
    /// Writes the content of a backup file. The URLs and passwords of receivers are left out.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut head = PartWriter::new(out, HEAD)?;
        head.record(&self.time_ms)?;
        head.finish()?;
        self.state.without_secrets().write(out)
    }

    /// Decodes the content of a backup file.
    ///
    /// # Errors
    /// Returns a human-readable message if `bytes` is not a backup or is damaged.
    pub fn decode(mut bytes: &[u8]) -> Result<Backup, String> {
        Backup::read(&mut bytes).map_err(explain)
    }

    fn read(input: &mut dyn Read) -> Result<Backup, StateError> {
        let mut head = PartReader::new(input, HEAD)?;
        let time_ms = head.record()?;
        head.finish()?;
        State::read(input).map(|state| Backup { time_ms, state })
    }

    /// Whether the file at `path` starts with the magic bytes of a metadata backup.
    pub fn is_at(path: &Path) -> bool {
        let mut head = [0; HEAD.len()];
        std::fs::File::open(path)
            .and_then(|mut file| file.read_exact(&mut head))
            .is_ok()
            && head == *HEAD
    }

    /// Reads and decodes the backup file at `path`.
    ///
    /// # Errors
    /// Fails in the same cases as [`decode`](Self::decode), if the file cannot be read, or if this program does not
    /// support its feature level.
    pub fn load(path: &Path) -> Result<Backup, LogError> {
        let doing = format!("can't use {}", path.display());
        let why = match std::fs::File::open(path).map(|mut file| Backup::read(&mut file)) {
            Ok(Ok(backup)) => {
                let checked = check_level(cairn_api::program_level(), backup.state.feature_level());
                return checked.map(|()| backup).map_err(|error| LogError::Level(doing, error));
            }
            Ok(Err(StateError::Level(error))) => return Err(LogError::Level(doing, error)),
            Ok(Err(error)) => explain(error),
            Err(error) => error.to_string(),
        };
        Err(LogError::Foreign {
            what: format!("{doing}: {why}"),
        })
    }
}

fn explain(error: StateError) -> String {
    match error {
        StateError::NotAState => "the file is not a metadata backup that this version of Cairn can read".to_string(),
        StateError::Checksum => "the metadata backup is corrupt: checksum mismatch".to_string(),
        StateError::Damaged(why) => format!("the metadata backup is corrupt: {why}"),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Fixture;

    #[test]
    fn a_damaged_or_short_backup_is_refused() {
        let state = Fixture::new(1).0;
        let backup = Backup { time_ms: 7, state };
        let mut bytes = Vec::new();
        backup.write(&mut bytes).unwrap();
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert!(
                Backup::decode(&bytes).is_err() && Backup::decode(&bytes[..at]).is_err(),
                "byte {at}"
            );
            bytes[at] ^= 1;
        }
        assert_eq!(Backup::decode(&bytes), Ok(backup));
    }
}
