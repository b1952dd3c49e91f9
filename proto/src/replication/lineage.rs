//! Types for a coordinator's knowledge of the volume's snapshots and clone origin, the changes it proposes to them, and
//! its reads from the origin.

use super::api::ReadOutcome;
use crate::ids::{Epoch, GroupIndex, Layer, Revision, TableRevision};
use crate::qos::Rates;
use crate::quorum::Quorums;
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
    /// Treatment of writes that full devices refuse. The client's volume code retries them, not the replication code.
    pub on_full: OnFull,
    /// For each replication group in order, whether room can be expected. Empty if the metadata servers gave no
    /// forecast, which counts as [`Room::Exhausted`].
    pub room: Vec<Room>,
    /// I/O rate limits for the volume. The client enforces them before operations reach the replication code.
    pub rates: Rates,
    /// The volume's number of replicas and quorums. `None` keeps those that the client has.
    pub policy: Option<ReplicaPolicy>,
}

/// The number of replicas and the quorums that a volume's holder must use. They change while the volume is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaPolicy {
    /// Revision of the volume's record from which the policy was taken. It orders policies.
    pub revision: Revision,
    /// Number of members that each group should have now.
    pub replicas: u8,
    /// Quorum sizes for the volume's groups.
    pub quorums: Quorums,
    /// Whether the metadata service waits for [`Amendment::ConfirmQuorum`].
    pub needs_confirmation: bool,
}

/// Treatment of a write for which the devices have no room, and for which no replica move can make any. The numbers are
/// stored in the metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnFull {
    /// The write waits if its guest would see a generic I/O error, and fails if the guest can see `ENOSPC`.
    #[default]
    Auto = 0,
    /// The write waits until there is room.
    Wait = 1,
    /// The write fails.
    Error = 2,
}

impl std::fmt::Display for OnFull {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            OnFull::Auto => "auto",
            OnFull::Wait => "wait",
            OnFull::Error => "error",
        })
    }
}

/// The metadata leader's forecast for a write that a group's devices have refused. For a write that spans several
/// groups, the greatest value applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Room {
    /// The leader does not know yet that the devices are full, or whether a replica can move off them.
    Unknown,
    /// A replica move that makes room is in progress or possible.
    Expected,
    /// Only an operator or a guest can make room.
    Exhausted,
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
    /// Confirm the announced change of the number of replicas: the quorums of this revision hold for all acknowledged
    /// writes, and the devices have its descriptor (rules RC3 and RC4).
    ConfirmQuorum(Revision),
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
