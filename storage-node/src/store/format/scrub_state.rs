//! Scrub progress, persisted on the device so that a pass resumes after a restart.

use cairn_proto::block::Cursor;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::ids::{ChunkIndex, GroupId, GroupIndex, Layer, VolumeId};

use crate::store::format::record::{get_group, put_group};

/// Position in a scan of all blocks on a device, ordered by replication group, then by chunk, snapshot layer and block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ScrubCursor {
    /// Group that the scan has reached.
    pub group: GroupId,
    /// Position of the scan within `group`: the chunk, the snapshot layer and the block.
    pub at: Cursor,
}

impl ScrubCursor {
    /// Start of a scan. From here, a scrub first verifies the superblocks and checkpoints.
    pub const START: ScrubCursor = ScrubCursor {
        group: GroupId {
            volume: VolumeId(0),
            index: GroupIndex(0),
        },
        at: Cursor {
            chunk: ChunkIndex(0),
            layer: Layer(0),
            block: 0,
        },
    };
}

/// Progress of the current scrub pass, and the result of the last completed one. All zero on a device that has never
/// been scrubbed.
///
/// Times are in seconds since the Unix epoch, by the caller's clock, or zero if unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubState {
    /// Number of the latest scrub pass, starting from 1. The pass is in progress if `cursor` is `Some`.
    pub pass: u64,
    /// Position at which the scrub pass continues, or `None` between passes.
    pub cursor: Option<ScrubCursor>,
    /// Start time of the scrub pass, in Unix seconds.
    pub begun_s: u64,
    /// Number of data blocks that the scrub pass has verified.
    pub checked: u64,
    /// Number of damaged data blocks that the scrub pass has found.
    pub damaged: u64,
    /// End time of the last completed scrub pass, in Unix seconds. Zero if there is none or the time was unknown.
    pub finished_s: u64,
    /// Number of the last completed scrub pass, or zero if there is none.
    pub finished_pass: u64,
    /// Number of blocks that the last completed scrub pass verified.
    pub finished_checked: u64,
    /// Number of damaged blocks that the last completed scrub pass found.
    pub finished_damaged: u64,
}

impl ScrubState {
    pub(crate) const BYTES: usize = 96;

    /// Encodes the state: pass (`u64`), a flag (`u8`: 1 in progress, else 0), three zero bytes, group, cursor (three
    /// `u32`), four zero bytes, then as `u64`: `begun_s`, `checked`, `damaged`, `finished_s`, `finished_pass`,
    /// `finished_checked`, `finished_damaged`. Group and cursor are zero between passes.
    pub(crate) fn encode(&self, out: &mut impl Put) {
        let cursor = self.cursor.unwrap_or(ScrubCursor::START);
        out.put_u64(self.pass);
        out.put_u8(u8::from(self.cursor.is_some()));
        out.put_bytes(&[0; 3]);
        put_group(out, cursor.group);
        cursor.at.encode(out);
        out.put_u32(0);
        for number in [
            self.begun_s,
            self.checked,
            self.damaged,
            self.finished_s,
            self.finished_pass,
            self.finished_checked,
            self.finished_damaged,
        ] {
            out.put_u64(number);
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<ScrubState, DecodeError> {
        let pass = reader.u64()?;
        let kind = reader.u8()?;
        reader.zeroes(3)?;
        let cursor = ScrubCursor {
            group: get_group(reader)?,
            at: Cursor::decode(reader)?,
        };
        reader.zeroes(4)?;
        let cursor = match kind {
            0 if cursor == ScrubCursor::START => None,
            1 => Some(cursor),
            _ => return Err(DecodeError::Invalid("scrub cursor")),
        };
        Ok(ScrubState {
            pass,
            cursor,
            begun_s: reader.u64()?,
            checked: reader.u64()?,
            damaged: reader.u64()?,
            finished_s: reader.u64()?,
            finished_pass: reader.u64()?,
            finished_checked: reader.u64()?,
            finished_damaged: reader.u64()?,
        })
    }
}
