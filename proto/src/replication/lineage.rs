//! Types for a coordinator's knowledge of the volume's snapshots and clone origin, the changes it proposes to them, and
//! its reads from the origin.

use super::api::ReadOutcome;
use crate::ids::{Epoch, GroupIndex, Layer, TableRevision};
use crate::qos::Rates;
use crate::tasks::VolumeViews;
use crate::units::ByteSize;

/// A volume's snapshot and clone state, plus I/O settings for the client that has attached it, as committed by the
/// metadata service. The default describes a new volume that is not a clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lineage {
    /// The volume's table of snapshots and writable head, with related state.
    pub views: VolumeViews,
    /// Size of the clone's origin; `None` if the volume has no origin.
    pub origin_size: Option<ByteSize>,
    /// True if the client that has attached this clone should flatten it: copy in the origin snapshot's blocks, then
    /// remove the dependency on that snapshot.
    pub flattens: bool,
    /// True if writes that fail for lack of space should be retried instead of being reported to the guest. The
    /// client's volume code does the retrying, not the replication code.
    pub waits_when_full: bool,
    /// I/O rate limits for the volume. The client enforces them before operations reach the replication code.
    pub rates: Rates,
}

/// A change to a volume's snapshot or clone state ([`Lineage`]) that the attached client proposes to the metadata
/// service. Idempotent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Amendment {
    /// Abort the attempt to take a snapshot that has this id, unless the metadata service has already committed the
    /// snapshot (rule V17).
    EndAttempt(Layer),
    /// Free the snapshot table entries that describe rolled-back writes which no snapshot retains, by merging them into
    /// the volume's current state. Applies to the table with this revision. Safe because no replica still has index
    /// pages for those writes (rule V15).
    CloseSpans(TableRevision),
    /// Remove the clone's dependency on its origin snapshot, because every replica now has all of the origin's blocks.
    /// Holds, for each replication group in order, the configuration epoch in which that was verified.
    EndOrigin(Vec<Epoch>),
}

/// Id that matches a read from a clone's origin snapshot to its result. Unique for as long as the client keeps the
/// volume attached.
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
    /// Data of at most 256 blocks from the origin snapshot, encrypted and checksummed for the clone. The write sequence
    /// numbers in the result are meaningless.
    Read(ReadOutcome),
}
