//! What meta's leader tells the holder of a volume about snapshots, and what the holder answers.
//!
//! A task says how things stand. Tasks may be lost, late or repeated, and the leader repeats each one until it has its
//! answer. So a holder answers a repeated task again, and ignores a task whose views are older than its own.

use std::time::Duration;

use crate::ids::{Generation, GroupIndex, Layer, Revision, Version, VolumeId};
use crate::signed::TableProof;
use crate::views::ViewTable;

/// What meta has committed about the views of a volume.
///
/// The attempt with number `n` is committed if the table's head is `n`. It can never be committed any more if
/// `last_number` is above `n`. Nothing else ends an attempt after [`Reply::Ready`] (rule V17).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeViews {
    /// The table.
    pub table: ViewTable,
    /// The last layer number that was given out.
    pub last_number: Layer,
    /// No view has data beyond this offset. After a rollback it may be above the size of the volume.
    pub extent_bytes: u64,
    /// Whether the devices lack something that only a holder can tell them. Readers of snapshots may wait for that.
    pub is_untold: bool,
    /// The last generation in which blocks changed without getting a newer version: by flattening, by the closing of
    /// dead spans, or by a recovery. A watermark up to it says nothing of a device that was away then (rule 72).
    pub rewritten: Generation,
    /// What the holder shows devices with the table.
    pub proof: Box<TableProof>,
}

/// The snapshot from which a clone reads what it has not written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CloneOrigin {
    /// The snapshot's volume.
    pub volume: VolumeId,
    /// Its view.
    pub layer: Layer,
    /// Its cut.
    pub cut: Version,
    /// Its size.
    pub size_bytes: u64,
}

/// A message from the leader to the holder of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Task {
    /// The volume.
    pub volume: VolumeId,
    /// The holder's grant. A holder with another one ignores the task.
    pub generation: Generation,
    /// Of the volume's descriptor. A holder with an older one asks for the groups, without delaying the step.
    pub revision: Revision,
    /// The holder takes these first.
    pub views: VolumeViews,
    /// What it does then.
    pub step: Step,
}

/// What a holder shall do. The number of the attempt is [`VolumeViews::last_number`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Nothing more, and no answer.
    Refresh,
    /// Answer [`Reply::Prepared`] if you could close the head now.
    Prepare,
    /// Close the head, once for each number.
    Close {
        /// For how long at most to hold back acknowledgements and reads above the cut.
        hold: Option<Duration>,
    },
    /// All holders have closed their heads: let go what you hold back.
    GoOn,
    /// For a repair worker: release the volume as soon as its in-sync replicas are equal. A rollback waits for that.
    Settle,
}

/// A message from the holder of a volume to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaskAnswer {
    /// The volume.
    pub volume: VolumeId,
    /// The holder's grant.
    pub generation: Generation,
    /// The [`VolumeViews::last_number`] of the task.
    pub number: Layer,
    /// How far the holder is.
    pub reply: Reply,
}

/// How far a holder is with an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// It could close the head now.
    Prepared,
    /// It has closed the head, and holds back.
    Closed,
    /// Each write below the cut has ended (rule V9). If it held back, it let go because of [`Step::GoOn`].
    Ready {
        /// The cut.
        cut: Version,
        /// The size of the volume at the cut.
        size_bytes: u64,
    },
    /// It has let go before it was told to, and has given the attempt up.
    LetGo,
    /// It has given the attempt up.
    GivenUp {
        /// The group that was not ready in time. Without one, the leader tries again.
        group: Option<GroupIndex>,
    },
}
