//! What a device knows about writes that its replica may have lost (rules FD1 to FD4).
//!
//! A device can't tell whether it has acknowledged a write whose data it finds incomplete after a crash, and a disk that
//! has returned to an earlier state does not know what it lacks. The device records such *doubts* durably, and reports
//! them to each holder, until one has compared the replica with the others and *settles* them.

use crate::codec::{DecodeError, Put, Reader};
use crate::ids::{ChunkIndex, CommitSeq, Version};
use crate::limits::DOUBTS_MAX;
use crate::units::BlockRange;

/// A write of a device's last batch before a crash, whose data did not match its checksums. Either the crash tore the
/// write, or it was acknowledged and the disk has corrupted it since. The device has kept the blocks' earlier content.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Doubt {
    pub range: BlockRange,
    /// Version of the write. It also determines the view to which the blocks belong.
    pub version: Version,
}

impl Doubt {
    /// Encoded size in bytes.
    pub const WIRE_BYTES: usize = 20;

    /// Appends the wire encoding: chunk, first block and count as `u32`, then the version as `u64`.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u32(self.range.chunk().0);
        out.put_u32(self.range.start());
        out.put_u32(self.range.count());
        out.put_u64(self.version.to_bits());
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<Doubt, DecodeError> {
        let chunk = ChunkIndex(reader.u32()?);
        let range = BlockRange::new(chunk, reader.u32()?, reader.u32()?).ok_or(DecodeError::Invalid("range"))?;
        let version = Version::from_bits(reader.u64()?);
        Ok(Doubt { range, version })
    }
}

/// The unsettled doubts about one replica. The default value means that there are none.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Doubts {
    /// The device's commit that last added to these doubts. It identifies them in [`DoubtUpdate::Settle`].
    pub recorded_at: CommitSeq,
    /// True if the device has lost commits that it had acknowledged, so that any block may be out of date.
    pub has_lost_commits: bool,
    /// Set if there were too many writes, so that several were merged into one with their highest version. Each of
    /// `writes` may then stand for any write from this version on.
    pub merged_from: Option<Version>,
    /// The writes in doubt; at most [`DOUBTS_MAX`]. A replica that would have more counts as having lost commits.
    pub writes: Vec<Doubt>,
}

impl Doubts {
    /// Returns true if nothing is in doubt.
    pub fn is_empty(&self) -> bool {
        !self.has_lost_commits && self.writes.is_empty()
    }

    /// Appends the wire encoding: `recorded_at` as `u64`, `has_lost_commits` as `u8`, three zero bytes,
    /// `merged_from` as `u64` (zero for none), the number of writes as `u32`, and the writes.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u64(self.recorded_at.0);
        out.put_u8(self.has_lost_commits.into());
        out.put_bytes(&[0; 3]);
        out.put_u64(self.merged_from.unwrap_or_default().to_bits());
        out.put_u32(u32::try_from(self.writes.len()).expect("doubts are bounded"));
        self.writes.iter().for_each(|write| write.encode(out));
    }

    /// Decodes the field [`merged_from`](Self::merged_from), which devices also store.
    pub fn decode_merged_from(reader: &mut Reader<'_>) -> Result<Option<Version>, DecodeError> {
        Ok(Some(Version::from_bits(reader.u64()?)).filter(|it| *it != Version::ZERO))
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<Doubts, DecodeError> {
        let recorded_at = CommitSeq(reader.u64()?);
        let has_lost_commits = reader.bool("lost commits")?;
        reader.zeroes(3)?;
        let merged_from = Doubts::decode_merged_from(reader)?;
        let count = reader.count("doubts", DOUBTS_MAX)?;
        Ok(Doubts {
            recorded_at,
            has_lost_commits,
            merged_from,
            writes: (0..count).map(|_| Doubt::decode(reader)).collect::<Result<_, _>>()?,
        })
    }
}

impl CommitSeq {
    /// Takes the place of the known commit of a device that has lost commits before. It has used some numbers twice, so
    /// none proves that it has started with its newest state (rule FD2).
    pub const UNPROVABLE: CommitSeq = CommitSeq(u64::MAX);
}

/// The change that a holder's `Join` makes to the doubts about a replica. It is durable before the device responds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DoubtUpdate {
    /// The doubts stay as they are.
    #[default]
    Keep,
    /// The metadata servers had seen the device reach this commit when they granted the volume. A device has lost commits
    /// if it is below this one, or has started below it and has not been checked since.
    Check(CommitSeq),
    /// The holder has proof that the device has lost commits, or that its watermark must not be trusted.
    LostCommits,
    /// The device has returned with a lower commit than it had reported to this holder. This is not only about the
    /// holder's volume, so a device that trusts the holder marks all its replicas, and reports the loss.
    DeviceReverted,
    /// The replica is equal to the others. The device forgets its doubts, if they are still those with this
    /// [`recorded_at`](Doubts::recorded_at). It commits a batch for that even if it has no doubts, which the admission
    /// of a joining member relies on.
    Settle(CommitSeq),
}

impl DoubtUpdate {
    /// Appends the wire encoding: the kind as `u8`, seven zero bytes, and a commit as `u64`, or zero.
    pub fn encode(&self, out: &mut impl Put) {
        let (kind, commit) = match *self {
            DoubtUpdate::Keep => (0, 0),
            DoubtUpdate::Check(commit) => (1, commit.0),
            DoubtUpdate::LostCommits => (2, 0),
            DoubtUpdate::Settle(commit) => (3, commit.0),
            DoubtUpdate::DeviceReverted => (4, 0),
        };
        out.put_u8(kind);
        out.put_bytes(&[0; 7]);
        out.put_u64(commit);
    }

    /// Decodes the output of [`encode`](Self::encode).
    pub fn decode(reader: &mut Reader<'_>) -> Result<DoubtUpdate, DecodeError> {
        let kind = reader.u8()?;
        reader.zeroes(7)?;
        match (kind, reader.u64()?) {
            (0, 0) => Ok(DoubtUpdate::Keep),
            (1, commit) => Ok(DoubtUpdate::Check(CommitSeq(commit))),
            (2, 0) => Ok(DoubtUpdate::LostCommits),
            (3, commit) => Ok(DoubtUpdate::Settle(CommitSeq(commit))),
            (4, 0) => Ok(DoubtUpdate::DeviceReverted),
            _ => Err(DecodeError::Invalid("update of doubts")),
        }
    }
}
