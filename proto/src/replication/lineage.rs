//! Types for a coordinator's knowledge of the volume's snapshots and clone origin, the changes it proposes to them, and
//! its reads from the origin.

use super::api::ReadOutcome;
use crate::ids::{Epoch, GroupIndex, Layer, TableRevision};
use crate::qos::Rates;
use crate::tasks::VolumeViews;
use crate::units::ByteSize;

/// A volume's snapshot and clone state, plus settings for its holder, as committed by meta. The default describes a new
/// volume that is not a clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The volume's table of snapshots and writable head, with related state.
    pub views: VolumeViews,
    /// Size of the clone's origin; `None` if the volume has no origin.
    pub origin_size: Option<ByteSize>,
    /// True if the holder should flatten the clone: copy the origin's blocks, then detach from the origin.
    pub flattens: bool,
    /// True if the holder should retry writes that fail for lack of space. The coordinator still fails them; the layer
    /// above it retries.
    pub waits_when_full: bool,
    /// Rate limits that the holder enforces, in the layer above the coordinator.
    pub rates: Rates,
}

/// A change to the [`Lineage`] that the holder proposes to meta. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Amendment {
    /// Abort the snapshot attempt identified by this layer number, unless meta has already committed it (rule V17).
    EndAttempt(Layer),
    /// In the snapshot table with this revision, reassign the dead spans (version ranges of rolled-back history whose
    /// snapshots were all deleted) to the writable head, which frees their table entries. Safe because no member still
    /// has index pages of that history (rule V15).
    CloseSpans(TableRevision),
    /// Detach the clone from its origin snapshot, because every member has all the origin's blocks. Holds, in group
    /// order, the epoch of each group's configuration for whose members that was verified.
    EndOrigin(Vec<Epoch>),
}

/// Id that matches a read from a clone's origin to its result. Unique within one attachment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OriginRead {
    pub(super) group: GroupIndex,
    pub(super) number: u64,
}

/// Result of a read from a clone's origin. Covers a non-empty prefix of the requested range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OriginBlocks {
    /// This number of blocks read as zeroes.
    Zeroes(u32),
    /// At most 256 blocks, encrypted and checksummed for the clone. Their versions are meaningless.
    Read(ReadOutcome),
}
