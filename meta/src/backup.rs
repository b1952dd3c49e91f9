//! Backups of the metadata: the state and its time in one file. A backup holds no secret key.
//!
//! `b"CAIRNBAK"`, `u16` format, `u64` Unix time in milliseconds, the state as in a snapshot, and a `u32` CRC-32.

use std::io::Read as _;
use std::path::Path;

use cairn_proto::codec::Put as _;

use crate::state::State;

const HEAD: &[u8; 10] = b"CAIRNBAK\x01\0";

/// The state of a cluster at one time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backup {
    /// When the state was true, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The state.
    pub state: State,
}

impl Backup {
    /// The content of a backup file.
    pub fn encode(state: &State, time_ms: u64) -> Vec<u8> {
        let mut bytes = [&HEAD[..], &time_ms.to_le_bytes(), &state.encode()].concat();
        bytes.put_u32(crc32fast::hash(&bytes));
        bytes
    }

    /// Reads the content of a backup file.
    ///
    /// # Errors
    /// It is something else, or damaged; in words.
    pub fn decode(bytes: &[u8]) -> Result<Backup, String> {
        let rest = bytes
            .strip_prefix(HEAD)
            .ok_or("this is no backup that this version of Cairn can read")?;
        let parts = rest
            .split_first_chunk()
            .and_then(|(time, rest)| Some((time, rest.split_last_chunk()?)));
        let whole = parts.filter(|(_, (_, sum))| crc32fast::hash(&bytes[..bytes.len() - 4]).to_le_bytes() == **sum);
        let (time, (state, _)) = whole.ok_or("the backup is damaged: its checksum does not match")?;
        Ok(Backup {
            time_ms: u64::from_le_bytes(*time),
            state: State::decode(state).map_err(|error| error.to_string())?,
        })
    }

    /// Whether the file begins like a backup.
    pub fn is_at(path: &Path) -> bool {
        let mut head = [0; HEAD.len()];
        std::fs::File::open(path)
            .and_then(|mut file| file.read_exact(&mut head))
            .is_ok()
            && head == *HEAD
    }

    /// Reads a backup file.
    ///
    /// # Errors
    /// As [`decode`](Self::decode), or the file can't be read.
    pub fn load(path: &Path) -> Result<Backup, String> {
        let bytes = std::fs::read(path).map_err(|error| error.to_string());
        bytes
            .and_then(|bytes| Backup::decode(&bytes))
            .map_err(|why| format!("can't use {}: {why}", path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::Fixture;

    #[test]
    fn a_damaged_or_short_backup_is_refused() {
        let state = Fixture::new(1).0;
        let mut bytes = Backup::encode(&state, 7);
        for at in 0..bytes.len() {
            bytes[at] ^= 1;
            assert!(
                Backup::decode(&bytes).is_err() && Backup::decode(&bytes[..at]).is_err(),
                "byte {at}"
            );
            bytes[at] ^= 1;
        }
        assert_eq!(Backup::decode(&bytes), Ok(Backup { time_ms: 7, state }));
    }
}
