//! Snapshot tasks that meta's leader sends to the holder of a volume, and the holder's replies.
//!
//! Each task carries the complete current state. Tasks may be lost, delayed or duplicated, and the leader resends each
//! one until it gets a reply. A holder therefore replies to duplicates again, and ignores a task whose views are older
//! than its own.

use std::time::Duration;

use crate::ids::{Generation, GroupIndex, Layer, Revision, Version, VolumeId};
use crate::signed::TableProof;
use crate::views::ViewTable;

/// The state of a volume's views (snapshots and head), as committed by meta.
///
/// The snapshot attempt with layer number `n` is committed if the table's head is `n`. It can never be committed once
/// `last_number` is above `n`. Nothing else ends an attempt after [`Reply::Ready`] (rule V17).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeViews {
    pub table: ViewTable,
    /// The last layer number that meta has allocated.
    pub last_number: Layer,
    /// Offset beyond which no view has data. After a rollback it may exceed the size of the volume.
    pub extent_bytes: u64,
    /// True if the devices lack view state that only a holder can send them. Snapshot readers may be waiting for it.
    pub needs_distribution: bool,
    /// The last generation in which blocks changed without getting a newer version: through flattening, the closing of
    /// dead spans, or a metadata recovery. A watermark up to this generation can't be trusted for a device that was
    /// offline then (rule 72).
    pub rewritten: Generation,
    /// The signed proof that the holder sends to devices along with the table.
    pub proof: Box<TableProof>,
}

/// The origin of a clone: the snapshot from which it reads the blocks it has not written itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CloneOrigin {
    /// Volume that the snapshot belongs to.
    pub volume: VolumeId,
    /// Layer number that identifies the snapshot's view.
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
    /// Current revision of the volume's descriptor. A holder with an older one queries meta for the groups, without
    /// delaying the step.
    pub revision: Revision,
    /// The committed views, which the holder adopts before executing `step`.
    pub views: VolumeViews,
    /// Action for the holder to take after adopting `views`.
    pub step: Step,
}

/// Action that a task requests from a holder. The layer number of the snapshot attempt is [`VolumeViews::last_number`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Only adopt the task's views. No reply is expected.
    Refresh,
    /// Reply with [`Reply::Prepared`] if the head could be closed now.
    Prepare,
    /// Close the head for a snapshot, at most once per layer number.
    Close {
        /// For a multi-volume snapshot: the maximum time to hold back acknowledgements and reads of writes above the
        /// cut.
        hold: Option<Duration>,
    },
    /// Release the held-back acknowledgements, because all holders have closed their heads.
    Resume,
    /// For a repair worker: release the volume as soon as its in-sync replicas are equal. A rollback is waiting for
    /// that.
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
    /// The holder could close the head now.
    Prepared,
    /// The holder has closed the head, and is holding back write acknowledgements.
    Closed,
    /// Every write below the cut has finished, so meta may commit the snapshot (rule V9). Any held-back
    /// acknowledgements were released only after [`Step::Resume`].
    Ready {
        /// The snapshot's cut: the highest version that it contains.
        cut: Version,
        /// The size of the volume at the cut.
        size_bytes: u64,
    },
    /// The holder released its held-back acknowledgements before the leader allowed it, and has aborted the attempt.
    HoldExpired,
    /// The holder has aborted the attempt.
    Aborted {
        /// The group that was not ready in time. If `None`, the leader starts another attempt.
        group: Option<GroupIndex>,
    },
}
