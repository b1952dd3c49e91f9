//! Ids (rule C8). They consist of numbers that are never used again, so a late call can't hit a namesake.

use std::fmt;

use cairn_proto::ids::{ClusterId, VolumeId};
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

fn unknown(noun: &str, text: &str, form: &str) -> Status {
    Status::not_found(format!(
        "there is no {noun} `{text:.128}`: Cairn's ids have the form {form}"
    ))
}
