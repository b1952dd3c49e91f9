//! The high-water mark: a second record of how far a member's log and vote had got, stored apart from both. A log that
//! has silently lost its end looks like an intact one, and only such a record can tell them apart (rule RL1 in
//! `meta/DESIGN.md`).
//!
//! Encoding: `u64` incarnation, `u64` term, `u64` vote, the last position, `u8` standing (0 intact, 1 lost, 2
//! refilling, followed by its position), and the progress table. A position is `u64` term and `u64` index. The table
//! is a `u32` count, and for each member `u64` id, `u64` term and `u64` commit index.

use std::collections::BTreeMap;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::ClusterIncarnation;

use crate::limits::PROGRESS_MEMBERS_MAX;

/// The term and index of a log entry. Positions are ordered as Raft compares logs in an election.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// Term in which the entry was created.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

/// Whether a member still has all that it has promised to others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Standing {
    /// No loss is known.
    #[default]
    Intact,
    /// The member has lost log entries or a vote, and does not know which. It takes no part in Raft.
    Lost,
    /// The member has learned that nothing it lost lies beyond this position, and its log has yet to get there.
    Refilling(Position),
}

/// Two numbers that a member has had on its disk, and that never decrease unless the disk loses data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reached {
    /// The member's term.
    pub term: u64,
    /// Index of a committed entry in the member's log. Unlike the last entry, no leader ever replaces it.
    pub commit: u64,
}

/// How far each member is known to have got, by member id. Every message carries the sender's table (rule RL3).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProgressTable(pub BTreeMap<u64, Reached>);

/// A member's high-water mark. It is never ahead of an intact log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mark {
    /// The incarnation of the cluster whose log this is; the default until the member has had a state.
    pub incarnation: ClusterIncarnation,
    /// A term that was durable.
    pub term: u64,
    /// The durable vote in that term, or 0.
    pub vote: u64,
    /// The end of the durable log.
    pub last: Position,
    /// Whether the member knows that it has lost state.
    pub standing: Standing,
    /// This member's knowledge of all members, including itself.
    pub progress: ProgressTable,
}

impl Position {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(self.term);
        out.put_u64(self.index);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Position, DecodeError> {
        Ok(Position {
            term: reader.u64()?,
            index: reader.u64()?,
        })
    }
}

impl ProgressTable {
    /// Returns how far member `id` is known to have got.
    pub fn of(&self, id: u64) -> Reached {
        self.0.get(&id).copied().unwrap_or_default()
    }

    /// Records that member `id` has got at least as far as `reached`.
    pub fn raise(&mut self, id: u64, reached: Reached) {
        if self.0.len() < PROGRESS_MEMBERS_MAX || self.0.contains_key(&id) {
            let known = self.0.entry(id).or_default();
            known.term = known.term.max(reached.term);
            known.commit = known.commit.max(reached.commit);
        }
    }

    /// Whether the table lists a member other than `id`.
    pub fn has_other_than(&self, id: u64) -> bool {
        self.0.keys().any(|other| *other != id)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.0.len() as u32);
        for (id, reached) in &self.0 {
            out.put_u64(*id);
            out.put_u64(reached.term);
            out.put_u64(reached.commit);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<ProgressTable, DecodeError> {
        let mut table = ProgressTable::default();
        for _ in 0..reader.count("members", PROGRESS_MEMBERS_MAX)? {
            let (id, term, commit) = (reader.u64()?, reader.u64()?, reader.u64()?);
            table.raise(id, Reached { term, commit });
        }
        Ok(table)
    }
}

impl Mark {
    /// Maximum size in bytes of the encoding.
    pub const BYTES_MAX: usize = 24 + 16 + 17 + 4 + 24 * PROGRESS_MEMBERS_MAX;

    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.incarnation.0);
        out.put_u64(self.term);
        out.put_u64(self.vote);
        self.last.encode(out);
        match self.standing {
            Standing::Intact => out.put_u8(0),
            Standing::Lost => out.put_u8(1),
            Standing::Refilling(floor) => {
                out.put_u8(2);
                floor.encode(out);
            }
        }
        self.progress.encode(out);
    }

    /// Decodes a mark.
    ///
    /// # Errors
    /// The input is truncated or malformed.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Mark, DecodeError> {
        Ok(Mark {
            incarnation: ClusterIncarnation(reader.u64()?),
            term: reader.u64()?,
            vote: reader.u64()?,
            last: Position::decode(reader)?,
            standing: match reader.u8()? {
                0 => Standing::Intact,
                1 => Standing::Lost,
                2 => Standing::Refilling(Position::decode(reader)?),
                _ => return Err(DecodeError::Invalid("standing")),
            },
            progress: ProgressTable::decode(reader)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_log_mark_round_trips_at_the_maximum_encoded_size() {
        let mut mark = Mark {
            incarnation: ClusterIncarnation(8),
            term: 1,
            vote: 2,
            last: Position { term: 3, index: 4 },
            standing: Standing::Refilling(Position { term: 5, index: 6 }),
            progress: ProgressTable::default(),
        };
        (1..100).for_each(|id| mark.progress.raise(id, Reached { term: 7, commit: id }));
        let mut bytes = Vec::new();
        mark.encode(&mut bytes);
        assert_eq!(bytes.len(), Mark::BYTES_MAX);
        assert_eq!(Mark::decode(&mut Reader::new(&bytes)), Ok(mark));
    }
}
