//! CSI ids of volumes, snapshots and group snapshots (rule C8). They consist of numbers that are never reused, so a
//! delayed call cannot affect a newer object with the same name.

use std::fmt;

use cairn_proto::ids::{ClientId, ClusterId, Layer, VolumeId};
use tonic::Status;

use crate::errors::required;

/// CSI id of a volume, formatted as `CLUSTER:NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeHandle {
    /// Id of the cluster that the volume belongs to.
    pub cluster: ClusterId,
    /// Numeric id of the volume within its cluster.
    pub volume: VolumeId,
}

impl VolumeHandle {
    /// Parses the volume id `text` from the required request field `field`. Validate the other fields first, because
    /// `INVALID_ARGUMENT` takes precedence over `NOT_FOUND`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if `text` is empty. `NOT_FOUND` if it is malformed, since no volume has such an id.
    pub fn parse(field: &str, text: &str) -> Result<VolumeHandle, Status> {
        VolumeHandle::read(required(field, text)?).ok_or_else(|| unknown("volume", text, "CLUSTER:NUMBER"))
    }

    fn read(text: &str) -> Option<VolumeHandle> {
        let (cluster, volume) = text.split_once(':')?;
        Some(VolumeHandle {
            cluster: cluster.parse().ok()?,
            volume: VolumeId(volume.parse().ok()?),
        })
    }
}

impl fmt::Display for VolumeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.cluster, self.volume)
    }
}

/// CSI id of a snapshot, formatted as `CLUSTER:NUMBER@LAYER`: the volume's CSI id, then `@` and the snapshot's number.
/// That number is unique within the volume and is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SnapshotHandle {
    pub(crate) volume: VolumeHandle,
    pub(crate) layer: Layer,
}

impl SnapshotHandle {
    /// Parses the required `snapshot_id` field, with the same errors as [`VolumeHandle::parse`].
    pub(crate) fn parse(text: &str) -> Result<SnapshotHandle, Status> {
        let read = required("snapshot_id", text)?
            .split_once('@')
            .and_then(|(volume, layer)| {
                Some(SnapshotHandle {
                    volume: VolumeHandle::read(volume)?,
                    layer: Layer(layer.parse().ok()?),
                })
            });
        read.ok_or_else(|| unknown("snapshot", text, "CLUSTER:NUMBER@LAYER"))
    }
}

impl fmt::Display for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.layer)
    }
}

/// CSI id of a group snapshot (snapshots of several volumes taken at the same instant), formatted as
/// `CLUSTER:REQUEST:TIME`. `REQUEST` is a hash of the name in the CSI request, so the creation time `TIME` is needed to
/// distinguish it from a later group snapshot with the same name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupHandle {
    pub(crate) cluster: ClusterId,
    pub(crate) request: ClientId,
    pub(crate) taken_unix_ms: u64,
}

impl GroupHandle {
    /// Parses the required `group_snapshot_id` field, with the same errors as [`VolumeHandle::parse`].
    pub(crate) fn parse(text: &str) -> Result<GroupHandle, Status> {
        let read = required("group_snapshot_id", text)?
            .split_once(':')
            .and_then(|(cluster, rest)| {
                let (request, time) = rest.split_once(':')?;
                Some(GroupHandle {
                    cluster: cluster.parse().ok()?,
                    request: request.parse().ok()?,
                    taken_unix_ms: time.parse().ok()?,
                })
            });
        read.ok_or_else(|| unknown("group snapshot", text, "CLUSTER:REQUEST:TIME"))
    }
}

impl fmt::Display for GroupHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.cluster, self.request, self.taken_unix_ms)
    }
}

fn unknown(noun: &str, text: &str, form: &str) -> Status {
    Status::not_found(format!(
        "{noun} `{text:.128}` not found: Cairn ids have the form {form}"
    ))
}
