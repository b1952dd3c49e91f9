//! What a coordinator is told about snapshots and about the origin of a clone, and what it asks about them.

use super::api::ReadOutcome;
use crate::ids::{Epoch, GroupIndex, Layer, TableRevision};
use crate::qos::Rates;
use crate::tasks::VolumeViews;
use crate::units::ByteSize;

/// Where the blocks of a volume come from, as meta has committed it. The default is that of a new, plain volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// Its views.
    pub views: VolumeViews,
    /// Of a clone: the size of its origin.
    pub origin_size: Option<ByteSize>,
    /// Whether the holder shall copy the origin's blocks, and then end the origin.
    pub flattens: bool,
    /// Whether the holder repeats writes that found no space. The coordinator ends them all the same.
    pub waits_when_full: bool,
    /// The limits that the holder keeps, above the coordinator.
    pub rates: Rates,
}

/// A change of the [`Lineage`] that the holder proposes. Proposing it twice is harmless.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Amendment {
    /// Never commit the attempt with this number, unless it is committed already (rule V17).
    EndAttempt(Layer),
    /// No member has pages of the dead spans of this table (rule V15).
    CloseSpans(TableRevision),
    /// Each member of these configurations has all blocks of the origin. One epoch for each group, in order.
    EndOrigin(Vec<Epoch>),
}

/// Pairs blocks of the origin with the question for them. Unique within one attachment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OriginRead {
    pub(super) group: GroupIndex,
    pub(super) number: u64,
}

/// What the origin has at the start of a range: at least one block, at most the range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OriginBlocks {
    /// So many blocks read as zeroes.
    Zeroes(u32),
    /// At most 256 blocks, encrypted and with checksums for the clone. Their versions mean nothing.
    Read(ReadOutcome),
}
