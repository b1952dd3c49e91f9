//! The traits through which the mirror protocol reaches the local cluster and the peer.

use std::ops::Range;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use cairn_api::internal::{GetMirrorStateRequest, MirrorState, PointSnapshot, StepMirrorRequest, StepMirrorResponse};
use cairn_backup::Extents;
use cairn_proto::ids::{ClientId, VolumeId};

use crate::Result;

/// A volume of the local cluster, or one of its snapshots.
#[derive(Clone, PartialEq, Debug)]
pub struct Disk {
    /// The volume. An implementation that opens it by name must check this id.
    pub volume: VolumeId,
    /// The name of the volume, with its tenant.
    pub name: String,
    /// `None` for the volume's current contents. The first access to those attaches the volume.
    pub snapshot: Option<PointSnapshot>,
}

/// The local cluster, as one round or one connection of the peer uses it. All ranges are in bytes, are not empty, and
/// lie within the disk.
#[async_trait(?Send)]
pub trait Site {
    /// Returns the id of the client that attaches volumes. No two rounds may have the same one.
    async fn client(&self) -> Result<ClientId>;

    /// Calls `GetMirrorState` at the metadata leader.
    async fn state(&self, request: GetMirrorStateRequest) -> Result<MirrorState>;

    /// Calls `StepMirror` at the metadata leader.
    async fn step(&self, request: StepMirrorRequest) -> Result<StepMirrorResponse>;

    /// Lists the parts of `range` that may differ from the snapshot or bookmark `since`, or for `None` those that may
    /// hold data. Fails with `bookmark-unusable` if `since` is gone, or can't be compared with the disk.
    async fn extents(&self, disk: &Disk, since: Option<&PointSnapshot>, range: Range<u64>) -> Result<Extents>;

    /// Reads a range. Returns `None` if the cluster has lost a block of it.
    async fn read(&self, disk: &Disk, range: Range<u64>) -> Result<Option<Bytes>>;

    /// Writes `data` durably.
    async fn write(&self, disk: &Disk, offset: u64, data: Bytes) -> Result<()>;

    /// Durably sets a range to zeroes, and frees its space.
    async fn clear(&self, disk: &Disk, range: Range<u64>) -> Result<()>;

    /// Closes all disks, and detaches the volumes.
    async fn close(&self);

    /// Returns the time since an arbitrary instant. It only decides when a cursor is saved.
    fn elapsed(&self) -> Duration;
}

/// An authenticated channel to the peer's movers.
#[async_trait(?Send)]
pub trait Link {
    /// Sends an encoded request to a [`Responder`](crate::Responder), and returns its encoded response. Calls may
    /// overlap. After an error, the request may still take effect at any later time.
    async fn call(&self, request: Vec<u8>) -> Result<Vec<u8>>;
}
