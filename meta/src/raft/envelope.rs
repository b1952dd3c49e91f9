//! What metadata servers send each other: a Raft message or a step of an inquiry, with the evidence by which the
//! recipient can notice that it has lost state (rules RL3 to RL7 in `meta/DESIGN.md`).
//!
//! Encoding: `u8` format (1), `u64` to, `u64` from, `u64` incarnation, `u8` lost flag, the progress table (see
//! `log/mark.rs`), `u8` kind, and then by kind:
//!
//! - 0, Raft: the matched position, and the message (see `message.rs`);
//! - 1, query: `u64` run, `u64` tick;
//! - 2, report: the query, `u64` term, the last position, `u8` leader flag, `u64` applied index, `u32` count and `u64`
//!   ids of the voters.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::ClusterIncarnation;
use raft::eraftpb::Message;

use super::message::{decode_message, encode_message};
use crate::limits::PROGRESS_MEMBERS_MAX;
use crate::log::mark::{Position, ProgressTable, Reached};

/// Version of the encoding; the first byte of each envelope.
const FORMAT: u8 = 1;

/// One message between two members.
#[derive(Clone, PartialEq, Debug)]
pub struct Envelope {
    /// Member id of the recipient.
    pub to: u64,
    /// Member id of the sender.
    pub from: u64,
    /// The incarnation of the cluster to which the sender's log belongs; the default if it has never had a state.
    pub incarnation: ClusterIncarnation,
    /// Whether the sender has lost state, and has not caught up yet.
    pub is_lost: bool,
    /// How far the sender knows each member to have got.
    pub progress: ProgressTable,
    /// The content.
    pub body: Body,
}

/// The content of an [`Envelope`].
#[derive(Clone, PartialEq, Debug)]
pub enum Body {
    /// A message of the Raft protocol.
    Raft {
        /// From a leader: the last entry that the recipient has acknowledged in the message's term. Its term is 0 if
        /// the leader has compacted it away. All zero from other members.
        matched: Position,
        /// The message.
        message: Box<Message>,
    },
    /// A member that has lost state asks how far the recipient has got.
    Query(Query),
    /// The response to a query.
    Report(Report),
}

/// Identifies a query, so that its sender can tell that a report is recent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Query {
    /// The sender's run id.
    pub run: u64,
    /// The sender's tick count.
    pub tick: u64,
}

/// The Raft state of a member that has received a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The query that this report answers.
    pub query: Query,
    /// The member's current term.
    pub term: u64,
    /// The end of its durable log, or the position up to which it is refilling.
    pub last: Position,
    /// Whether it is the leader of that term.
    pub is_leader: bool,
    /// Index of its last applied entry.
    pub applied: u64,
    /// The members of the group as of that entry.
    pub voters: Vec<u64>,
}

impl Envelope {
    /// Encodes the envelope. Returns `None` for a Raft message of a type that is local to one member.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut out = vec![FORMAT];
        out.put_u64(self.to);
        out.put_u64(self.from);
        out.put_u64(self.incarnation.0);
        out.put_u8(u8::from(self.is_lost));
        self.progress.encode(&mut out);
        match &self.body {
            Body::Raft { matched, message } => {
                out.put_u8(0);
                matched.encode(&mut out);
                out.put_bytes(&encode_message(message)?);
            }
            Body::Query(query) => {
                out.put_u8(1);
                query.encode(&mut out);
            }
            Body::Report(report) => {
                out.put_u8(2);
                report.encode(&mut out);
            }
        }
        Some(out)
    }

    /// Decodes an envelope received from the network.
    ///
    /// # Errors
    /// The envelope is malformed, or has a newer format.
    pub fn decode(bytes: &[u8]) -> Result<Envelope, DecodeError> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(DecodeError::Invalid("envelope format"));
        }
        let (to, from) = (reader.u64()?, reader.u64()?);
        let incarnation = ClusterIncarnation(reader.u64()?);
        let is_lost = reader.bool("lost flag")?;
        let progress = ProgressTable::decode(&mut reader)?;
        let body = match reader.u8()? {
            0 => {
                let matched = Position::decode(&mut reader)?;
                let message = Box::new(decode_message(reader.bytes(reader.remaining())?)?);
                if (message.to, message.from) != (to, from) {
                    return Err(DecodeError::Invalid("member ids"));
                }
                Body::Raft { matched, message }
            }
            1 => Body::Query(Query::decode(&mut reader)?),
            2 => Body::Report(Report::decode(&mut reader)?),
            _ => return Err(DecodeError::Invalid("envelope kind")),
        };
        reader.finish()?;
        Ok(Envelope {
            to,
            from,
            incarnation,
            is_lost,
            progress,
            body,
        })
    }
}

impl Query {
    fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(self.run);
        out.put_u64(self.tick);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Query, DecodeError> {
        Ok(Query {
            run: reader.u64()?,
            tick: reader.u64()?,
        })
    }
}

impl Report {
    fn encode(&self, out: &mut Vec<u8>) {
        self.query.encode(out);
        out.put_u64(self.term);
        self.last.encode(out);
        out.put_u8(u8::from(self.is_leader));
        out.put_u64(self.applied);
        out.put_u32(self.voters.len() as u32);
        self.voters.iter().for_each(|id| out.put_u64(*id));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Report, DecodeError> {
        Ok(Report {
            query: Query::decode(reader)?,
            term: reader.u64()?,
            last: Position::decode(reader)?,
            is_leader: reader.bool("leader flag")?,
            applied: reader.u64()?,
            voters: (0..reader.count("members", PROGRESS_MEMBERS_MAX)?)
                .map(|_| reader.u64())
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Returns an envelope of each kind, with a distinct value in each field.
pub fn samples() -> [Envelope; 3] {
    let mut message = Box::<Message>::default();
    message.set_msg_type(raft::eraftpb::MessageType::MsgHeartbeat);
    (message.to, message.from) = (1, 2);
    let matched = Position { term: 6, index: 7 };
    let query = Query { run: 8, tick: 9 };
    let report = Report {
        query,
        term: 10,
        last: Position { term: 11, index: 12 },
        is_leader: true,
        applied: 13,
        voters: vec![14, 15],
    };
    [
        Body::Raft { matched, message },
        Body::Query(query),
        Body::Report(report),
    ]
    .map(|body| Envelope {
        to: 1,
        from: 2,
        incarnation: ClusterIncarnation(16),
        is_lost: true,
        progress: ProgressTable([(3, Reached { term: 4, commit: 5 })].into()),
        body,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn envelopes_round_trip_and_truncated_ones_are_rejected() {
        for envelope in samples() {
            let bytes = envelope.encode().unwrap();
            assert_eq!(Envelope::decode(&bytes), Ok(envelope));
            assert!((0..bytes.len()).all(|cut| Envelope::decode(&bytes[..cut]).is_err()));
        }
    }
}
