//! The messages between a host and an export. They travel on a *path*, which is identified by the export's session id.

use bytes::Bytes;
use cairn_client::fencing::api::{Challenge, PathNotice, SessionId};
use cairn_client::volume::api::{Comparison, OpId, VolumeError, VolumeOp, VolumeReply};
use cairn_proto::ids::{ClaimNumber, ClientId, Generation, GuestName, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::time::Time;

use super::BLOCKS;
use crate::checker::pattern::{SECTORS_PER_BLOCK, Writer, ZEROES, fill, writer_anywhere};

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
    /// The compare-and-write has failed, because the counter did not have the expected value.
    Mismatch,
    /// The values of the register and of the counter, and the block that the content belongs to, unless it is zeroes.
    Read(u64, u64, Option<usize>),
    /// The path can't serve the command, so the host must retry it.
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
    /// The export has accepted the path, and knows the host under this guest name.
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
    /// An attempt at a command has ended, under the given generation if there is one. The checker sees this event even
    /// if the path is already closed.
    Completed(OpId, Completion, Option<Generation>),
    /// The export sends or retries a claim.
    Claimed(ClientId, ClaimNumber),
    /// The leader has acknowledged a report of the export. The fields are the time at which the report was sent, and
    /// the connected hosts that it listed.
    Reported(Time, Vec<GuestName>),
}

/// Returns the data that stores `value` in sector `number`. It uses the guests' test pattern with the value as the
/// writer, so that the simulated disks and the snapshot checker recognise it.
fn sector(volume: VolumeId, number: u64, value: u64) -> Bytes {
    match Writer::try_from(value).expect("values are small") {
        ZEROES => vec![0; SECTOR_BYTES].into(),
        writer => fill(volume, number, 1, writer),
    }
}

impl Io {
    /// Returns the operation that an export performs on `volume` for this command.
    pub(crate) fn operation(self, volume: VolumeId) -> VolumeOp {
        let start = |block: usize| (block * BLOCK_BYTES) as u64;
        let register = |block: usize| (block * SECTORS_PER_BLOCK) as u64;
        match self {
            Io::Read(block) => VolumeOp::Read {
                offset: start(block),
                length: 2 * SECTOR_BYTES as u32,
            },
            Io::Write(block, value) => VolumeOp::Write {
                offset: start(block),
                data: sector(volume, register(block), value),
            },
            Io::Increment(block, value) => VolumeOp::CompareAndWrite(Box::new(Comparison {
                offset: start(block) + SECTOR_BYTES as u64,
                expected: sector(volume, register(block) + 1, value),
                data: sector(volume, register(block) + 1, value + 1),
            })),
            Io::Scratch => VolumeOp::Write {
                offset: start(BLOCKS),
                data: fill(volume, register(BLOCKS), SECTORS_PER_BLOCK, 1),
            },
        }
    }
}

impl From<Result<VolumeReply, VolumeError>> for Completion {
    fn from(result: Result<VolumeReply, VolumeError>) -> Completion {
        match result {
            Ok(VolumeReply::Read(pieces)) => {
                let data = pieces.concat();
                let [register, counter] = [&data[..SECTOR_BYTES], &data[SECTOR_BYTES..]]
                    .map(|bytes| writer_anywhere(bytes).expect("a sector is not torn"));
                let written = [register, counter].into_iter().find(|(writer, _)| *writer != ZEROES);
                let block = written.map(|(_, sector)| sector as usize / SECTORS_PER_BLOCK);
                Completion::Read(register.0.into(), counter.0.into(), block)
            }
            Ok(VolumeReply::Mismatch) => Completion::Mismatch,
            Ok(_) => Completion::Written,
            Err(VolumeError::Fenced | VolumeError::Shutdown) => Completion::PathError,
            Err(error) => Completion::Failed(error),
        }
    }
}
