//! The messages between a host and an export. A path has the id of its session.

use bytes::Bytes;
use cairn_client::fencing::api::{Challenge, PathNotice, SessionId};
use cairn_client::volume::api::{Comparison, OpId, VolumeError, VolumeOp, VolumeReply};
use cairn_proto::ids::{ClaimNumber, ClientId, Generation, GuestName};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use super::BLOCKS;

const SECTOR_BYTES: usize = 512;

/// A command of a host. The first sector of each block is a register, and the second is a counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Io {
    /// Reads the register and the counter of a block.
    Read(usize),
    /// Writes a value to the register of a block.
    Write(usize, u64),
    /// Increments the counter of a block by a compare-and-write, if it has this value.
    Increment(usize, u64),
    /// Writes to a block that is never read. Only the outcome of the command is checked.
    Scratch,
}

/// The outcome of one attempt at a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Completion {
    /// The data was written.
    Written,
    /// The counter had another value.
    Mismatch,
    /// The values of the register and the counter.
    Read(u64, u64),
    /// The host must retry the command.
    PathError,
    /// The host passes this error to its application.
    Failed(VolumeError),
}

/// A message from a host to an export.
#[derive(Clone, Copy, Debug)]
pub enum HostMessage {
    /// The host with this index opens the path.
    Connect(usize),
    /// One attempt at a command.
    Command(OpId, Io),
    /// The response to a challenge.
    Response(Challenge),
    /// The host has closed the path.
    Disconnect,
}

/// A message from an export to a host.
#[derive(Clone, Debug)]
pub enum ExportMessage {
    /// The path has a session under this name.
    Connected(GuestName),
    /// A challenge, or a change of the path's state.
    Notice(PathNotice),
    /// The outcome of an attempt.
    Completed(OpId, Completion),
    /// The export has refused or closed the path.
    Closed,
}

/// An event in an export that concerns the hosts or the checker.
#[derive(Debug)]
pub enum ExportEvent {
    /// The export sends a message on a path.
    Sent(SessionId, ExportMessage),
    /// An attempt has ended under this generation, even if its path is closed.
    Completed(OpId, Completion, Option<Generation>),
    /// The export sends or retries a claim.
    Claimed(ClientId, ClaimNumber),
    /// The leader has acknowledged the report that was sent at this time with these hosts.
    Reported(Time, Vec<GuestName>),
}

fn sector(value: u64) -> Bytes {
    value.to_le_bytes().repeat(SECTOR_BYTES / size_of::<u64>()).into()
}

impl From<Io> for VolumeOp {
    fn from(io: Io) -> VolumeOp {
        let start = |block: usize| (block * BLOCK_BYTES) as u64;
        match io {
            Io::Read(block) => VolumeOp::Read {
                offset: start(block),
                length: 2 * SECTOR_BYTES as u32,
            },
            Io::Write(block, value) => VolumeOp::Write {
                offset: start(block),
                data: sector(value),
            },
            Io::Increment(block, value) => VolumeOp::CompareAndWrite(Box::new(Comparison {
                offset: start(block) + SECTOR_BYTES as u64,
                expected: sector(value),
                data: sector(value + 1),
            })),
            Io::Scratch => VolumeOp::Write {
                offset: start(BLOCKS),
                data: vec![1; BLOCK_BYTES].into(),
            },
        }
    }
}

impl From<Result<VolumeReply, VolumeError>> for Completion {
    fn from(result: Result<VolumeReply, VolumeError>) -> Completion {
        match result {
            Ok(VolumeReply::Read(pieces)) => {
                let data = pieces.concat();
                let [register, counter] = [&data[..SECTOR_BYTES], &data[SECTOR_BYTES..]].map(|bytes| {
                    let value = u64::from_le_bytes(*bytes.first_chunk().expect("two sectors were read"));
                    assert_eq!(sector(value), bytes, "a sector is torn");
                    value
                });
                Completion::Read(register, counter)
            }
            Ok(VolumeReply::Mismatch) => Completion::Mismatch,
            Ok(_) => Completion::Written,
            Err(VolumeError::Fenced | VolumeError::Shutdown) => Completion::PathError,
            Err(error) => Completion::Failed(error),
        }
    }
}
