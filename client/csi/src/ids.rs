//! Ids (rule C8). They consist of numbers that are never used again, so a late call can't hit a namesake.

use std::fmt;

use cairn_proto::ids::{ClientId, ClusterId, Layer, VolumeId};
use tonic::Status;

use crate::errors::required;

/// The id of a volume: `CLUSTER:NUMBER`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct VolumeHandle {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its number there.
    pub volume: VolumeId,
}

impl VolumeHandle {
    /// Reads a required field. Check the other fields first: `INVALID_ARGUMENT` goes before `NOT_FOUND`.
    ///
    /// # Errors
    /// `INVALID_ARGUMENT` if it is empty. `NOT_FOUND` if it has another form, since no volume has such an id.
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

/// The id of a snapshot: `CLUSTER:NUMBER@LAYER`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SnapshotHandle {
    pub(crate) volume: VolumeHandle,
    pub(crate) layer: Layer,
}

impl SnapshotHandle {
    /// As [`VolumeHandle::parse`].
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

/// The id of a group snapshot: `CLUSTER:REQUEST:TIME`. A later group of the same name differs in its time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupHandle {
    pub(crate) cluster: ClusterId,
    pub(crate) request: ClientId,
    pub(crate) taken_unix_ms: u64,
}

impl GroupHandle {
    /// As [`VolumeHandle::parse`].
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
        "there is no {noun} `{text:.128}`: Cairn's ids have the form {form}"
    ))
}
