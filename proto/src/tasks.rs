//! Snapshot tasks that meta's leader sends to the holder of a volume, and the holder's replies.
//!
//! Each task carries the complete current state. Tasks may be lost, delayed or duplicated, and the leader resends each
//! one until it gets a reply. A holder therefore replies to duplicates again, and ignores a task whose views are older
//! than its own.

use std::time::Duration;

use crate::ids::{Generation, GroupIndex, Layer, Revision, Version, VolumeId};
use crate::signed::TableProof;
use crate::views::ViewTable;

/// The state of a volume's views (its snapshots and its writable head), as committed by meta.
///
/// A snapshot attempt is identified by the layer number `n` that it gives to the new head. It is committed if the
/// table's head is `n`. It can never be committed once `last_number` is above `n`. Nothing else ends an attempt after
/// [`Reply::Ready`] (rule V17).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeViews {
    pub table: ViewTable,
    /// The last layer number that meta has allocated. Each snapshot attempt or rollback takes a new one, to tag the
    /// writes that follow it.
    pub last_number: Layer,
    /// Offset beyond which neither the volume nor any of its snapshots has data. After a rollback it may exceed the
    /// size of the volume.
    pub extent_bytes: u64,
    /// True if the devices lack snapshot state, such as the current table of snapshots, that only a holder can send
    /// them. Snapshot readers may be waiting for it.
    pub needs_distribution: bool,
    /// The last generation in which blocks changed without getting a newer version: by copying a clone's origin into
    /// it, by reclaiming the version ranges of rolled-back history, or by a metadata recovery. A device that was
    /// offline then can't be resynced by comparing only newer versions (rule 72).
    pub rewritten: Generation,
    /// The root key's signature of `table`, with the limits that it covers. The holder sends it to devices along with
    /// the table.
    pub proof: Box<TableProof>,
}

/// The origin of a clone: the snapshot from which it reads the blocks it has not written itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CloneOrigin {
    /// Volume that the snapshot belongs to.
    pub volume: VolumeId,
    /// Layer number that identifies the snapshot within its volume.
    pub layer: Layer,
    /// The snapshot's cut: the highest version that it contains.
    pub cut: Version,
    /// Size of the snapshot.
    pub size_bytes: u64,
}

/// A snapshot-related instruction from meta's leader to the holder of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Task {
    pub volume: VolumeId,
    /// Generation of the addressed holder. A holder with a different generation ignores the task.
    pub generation: Generation,
    /// Current revision of the volume's descriptor (the record of its size and settings). A holder with an older one
    /// queries meta for the volume's groups, without delaying the task.
    pub revision: Revision,
    /// The volume's snapshots as committed by meta, which the holder adopts before executing `step`.
    pub views: VolumeViews,
    /// Action for the holder to take after adopting the snapshot state in `views`.
    pub step: Step,
}

/// Action that a snapshot task from meta requests from a holder. The snapshot attempt concerned is identified by
/// [`VolumeViews::last_number`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Only adopt the snapshot state that the task carries. No reply is expected.
    Refresh,
    /// Reply with [`Reply::Prepared`] if the holder could take a snapshot now.
    Prepare,
    /// Fix the snapshot point: earlier writes belong to the snapshot, and later ones to a new writable head. Done at
    /// most once per snapshot attempt.
    Close {
        /// For a multi-volume snapshot: the maximum time to hold back acknowledgements and reads of writes made after
        /// the snapshot point, while the other volumes fix theirs.
        hold: Option<Duration>,
    },
    /// Release the write acknowledgements held back for a multi-volume snapshot, because all volumes have fixed their
    /// snapshot point.
    Resume,
    /// For a repair worker (a node that attaches an unused volume to repair it): release the volume as soon as its
    /// in-sync replicas hold identical data. A rollback is waiting for that.
    Settle,
}

/// A holder's reply to a `Task` from meta's leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaskResponse {
    pub volume: VolumeId,
    /// Generation of the replying holder.
    pub generation: Generation,
    /// The [`VolumeViews::last_number`] of the task, which identifies the snapshot attempt.
    pub number: Layer,
    /// The holder's progress with the snapshot attempt.
    pub reply: Reply,
}

/// A holder's progress with a snapshot attempt, as reported to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The holder could take the snapshot now.
    Prepared,
    /// The holder has fixed the snapshot point, and is holding back write acknowledgements until the other volumes of a
    /// multi-volume snapshot have done so too.
    Closed,
    /// Every write that belongs to the snapshot has finished, so meta may commit it (rule V9). In a multi-volume
    /// snapshot, this also confirms that the holder held back its write acknowledgements until [`Step::Resume`].
    Ready {
        /// The snapshot's cut: the highest version that it contains.
        cut: Version,
        /// Size of the volume at the instant of the snapshot.
        size_bytes: u64,
    },
    /// In a multi-volume snapshot, the time limit for holding back write acknowledgements expired before the leader
    /// allowed the holder to resume. The holder has released them and aborted the snapshot attempt.
    HoldExpired,
    /// The holder has aborted the snapshot attempt.
    Aborted {
        /// The group that was not ready for the snapshot in time. If `None`, the leader starts another attempt.
        group: Option<GroupIndex>,
    },
}
