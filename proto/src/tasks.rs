//! Snapshot tasks that meta's leader sends to the holder of a volume, and the holder's replies.
//!
//! Each task carries the complete current state. Tasks may be lost, delayed or duplicated, and the leader resends each
//! one until it gets a reply. A holder therefore replies to duplicates again, and ignores a task whose views are older
//! than its own.

use std::time::Duration;

use crate::ids::{Generation, GroupIndex, Layer, Revision, Version, VolumeId};
use crate::signed::TableProof;
use crate::views::ViewTable;

/// A volume's table of snapshots and related state, as committed by the metadata service.
///
/// Each attempt to take a snapshot gets a new number `n`, which tags the writes made after the snapshot. The snapshot
/// is committed if the table's head, the volume's writable state, has number `n`. It can never be committed once
/// `last_number` is above `n`. Nothing else ends an attempt after the client has sent [`Reply::Ready`] (rule V17).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeViews {
    pub table: ViewTable,
    /// The last snapshot number that the metadata service has allocated for this volume. Each snapshot attempt or
    /// rollback takes a new one, to tag the writes that follow it.
    pub last_number: Layer,
    /// Offset beyond which neither the volume nor any of its snapshots has data. After a rollback it may exceed the
    /// size of the volume.
    pub extent_bytes: u64,
    /// True if the volume's devices lack snapshot state, such as the current table of snapshots, that only a client
    /// with the volume attached can send them. Snapshot readers may be waiting for it.
    pub needs_distribution: bool,
    /// Generation (fencing token) of the last client session in which blocks changed without getting a higher write
    /// sequence number, through clone flattening, cleanup of rolled-back writes, or metadata recovery. A device that
    /// was offline during that session would miss these changes in an incremental resync (rule 72).
    pub rewritten: Generation,
    /// The cluster root key's signature of `table`, with the limits that it covers. The attached client sends it to
    /// devices so that they can verify the table.
    pub proof: Box<TableProof>,
}

/// The origin of a clone: the snapshot from which it reads the blocks it has not written itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CloneOrigin {
    /// Volume that the snapshot belongs to.
    pub volume: VolumeId,
    /// Number that identifies the origin snapshot within its volume.
    pub layer: Layer,
    /// Sequence number of the last write that the snapshot includes.
    pub cut: Version,
    /// Size of the snapshot.
    pub size_bytes: u64,
}

impl CloneOrigin {
    /// Value of `volume` if the origin is a backup in a store. No volume has this id.
    pub const BACKUP_VOLUME: VolumeId = VolumeId(0);
    /// Snapshot number under which movers serve the backup of a volume. No snapshot has it, so a capability for it
    /// gives no access to devices.
    pub const BACKUP_LAYER: Layer = Layer(u32::MAX - 1);

    /// Returns the origin for the backup with this `tag`, a random number that identifies it in any store.
    pub fn backup(tag: u64, size_bytes: u64) -> CloneOrigin {
        CloneOrigin {
            volume: Self::BACKUP_VOLUME,
            layer: Self::BACKUP_LAYER,
            cut: Version::from_bits(tag),
            size_bytes,
        }
    }

    /// Returns whether the origin is a backup. `cut` then holds the backup's tag.
    pub fn is_backup(&self) -> bool {
        self.volume == Self::BACKUP_VOLUME
    }
}

/// A snapshot-related instruction from the metadata leader to the client that has attached a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Task {
    pub volume: VolumeId,
    /// Fencing token of the client session that this task is addressed to. A client with a different token ignores the
    /// task.
    pub generation: Generation,
    /// Current revision of the volume's size and settings. A client that has an older revision reloads the volume's
    /// replication groups from the metadata service, without delaying the task.
    pub revision: Revision,
    /// The volume's snapshot state as committed by the metadata service, which the client adopts before executing
    /// `step`.
    pub views: VolumeViews,
    /// Action for the attached client to take after adopting the snapshot state in `views`.
    pub step: Step,
}

/// Step of the snapshot protocol that the metadata leader requests from the client that has attached the volume. The
/// snapshot attempt concerned is identified by [`VolumeViews::last_number`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Only adopt the snapshot state that the task carries. No reply is expected.
    Refresh,
    /// Check whether a snapshot could be taken now, and if so reply with [`Reply::Prepared`].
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

/// A client's reply to a snapshot instruction (`Task`) from the metadata leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaskResponse {
    pub volume: VolumeId,
    /// Fencing token of the replying client, which identifies its session with the volume.
    pub generation: Generation,
    /// The [`VolumeViews::last_number`] of the task, which identifies the snapshot attempt.
    pub number: Layer,
    /// The client's progress in taking the snapshot.
    pub reply: Reply,
}

/// A client's progress in taking a snapshot of its attached volume, as reported to the metadata leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The client is ready to take the snapshot, but has not done so yet.
    Prepared,
    /// The client has fixed the snapshot point, and is holding back write acknowledgements until the other volumes of a
    /// multi-volume snapshot have done so too.
    Closed,
    /// Every write that belongs to the snapshot has finished, so the metadata service may commit it (rule V9). In a
    /// multi-volume snapshot, this also confirms that the client held back its write acknowledgements until
    /// [`Step::Resume`].
    Ready {
        /// Sequence number of the last write that the snapshot includes.
        cut: Version,
        /// Size of the volume at the instant of the snapshot.
        size_bytes: u64,
    },
    /// In a multi-volume snapshot, the time limit for holding back write acknowledgements expired before the metadata
    /// leader allowed the client to resume. The client has released them and aborted the snapshot attempt.
    HoldExpired,
    /// The client has aborted its attempt to take the snapshot.
    Aborted {
        /// The replication group that was not ready for the snapshot in time. If `None`, the metadata leader retries
        /// the snapshot.
        group: Option<GroupIndex>,
    },
}
