//! Lists the blocks of a volume or snapshot that have changed since another snapshot, as needed for incremental
//! backups.

use cairn_proto::ids::Version;
use tokio::sync::oneshot;

use super::Volume;
use super::handle::Message;
use crate::driver::OpenError;
use crate::frontend::{BaseRelation, disk_id};
use crate::volume::api::{StatusExtent, VolumeError, VolumeOp, VolumeReply};

/// A query for the blocks of a volume or snapshot that have changed since another snapshot. See
/// [`Volume::changes_since`].
#[derive(Debug)]
pub struct Changes<'a> {
    volume: &'a Volume,
    base: ChangeBase,
}

/// The part of [`Changes`] that does not borrow the volume, for a caller that stores both.
#[derive(Debug)]
pub struct ChangeBase {
    above: Version,
    /// The base snapshot of the comparison, opened only if the volume does not descend from it, as after a rollback.
    /// The blocks that the base wrote after the two histories diverged then also count as changed.
    other_branch: Option<Volume>,
}

impl Volume {
    /// Prepares to list the blocks changed since a snapshot of this volume, or since a bookmark (the marker that a
    /// deleted snapshot leaves for this purpose). `name` is the part after the `@`.
    ///
    /// # Errors
    /// [`OpenError::NotFound`]; [`OpenError::MarkUnusable`] for a bookmark from which this disk does not descend; or
    /// the metadata servers are unreachable.
    pub async fn changes_since(&self, name: &str) -> Result<Changes<'_>, OpenError> {
        let (reply, receiver) = oneshot::channel();
        self.usage.address.send(Message::ListBases(reply));
        let bases = receiver
            .await
            .map_err(|_| OpenError::Unreachable("the client is overloaded or shutting down".to_string()))??;
        let since = format!("{}@{name}", bases.volume);
        let (above, other_line) = match bases
            .by_name
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, base)| *base)
        {
            None => return Err(OpenError::NotFound(since)),
            Some(BaseRelation::Unusable) => {
                let message = format!(
                    "`{}` does not descend from `{since}`, or has lost writes since, so an incremental backup is not \
                     possible: take a full backup",
                    self.name()
                );
                return Err(OpenError::MarkUnusable(message));
            }
            Some(BaseRelation::Ancestor(cut)) => (cut, None),
            Some(BaseRelation::OtherBranch(layer, parted)) => {
                let other = self.client.open(&since).await?;
                if disk_id(&other.description) != (self.description.id, Some(layer)) {
                    return Err(OpenError::NotFound(since));
                }
                (parted, Some(other))
            }
        };
        let base = ChangeBase {
            above,
            other_branch: other_line,
        };
        Ok(Changes { volume: self, base })
    }

    async fn written_above(&self, offset: u64, length: u64, above: Version) -> Result<Vec<StatusExtent>, VolumeError> {
        match self.run(VolumeOp::Changes { offset, length, above }, 0).await? {
            VolumeReply::BlockStatus(extents) => Ok(extents),
            other => panic!("a list of changes was answered with {other:?}"),
        }
    }
}

impl Changes<'_> {
    /// Lists changed and unchanged extents from `offset` on, which may cover less than `length` bytes. An extent's
    /// `data` flag means that it was written, zeroed or discarded. The list never omits a change. If another client has
    /// the volume attached for writing, everything is reported as changed.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn list(&self, offset: u64, length: u64) -> Result<Vec<StatusExtent>, VolumeError> {
        self.base.list(self.volume, offset, length).await
    }

    /// Ends the borrow of the volume.
    pub fn into_base(self) -> ChangeBase {
        self.base
    }

    /// Closes the base snapshot, if this query had to open it, and waits until it counts as closed.
    pub async fn close(self) {
        if let Some(other) = self.base.other_branch {
            other.close().await;
        }
    }
}

impl ChangeBase {
    /// Like [`Changes::list`]. `volume` must be the one for which this base was prepared.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn list(&self, volume: &Volume, offset: u64, length: u64) -> Result<Vec<StatusExtent>, VolumeError> {
        let own = volume.written_above(offset, length, self.above).await?;
        let Some(other) = &self.other_branch else {
            return Ok(own);
        };
        let listed: u64 = own.iter().map(|extent| extent.length).sum();
        let others = match other.size().0.saturating_sub(offset) {
            // The base may have shrunk after the histories diverged, so even older data differs from it here.
            0 => volume.block_status(offset, listed).await?,
            rest => other.written_above(offset, listed.min(rest), self.above).await?,
        };
        Ok(merge_changes(own, others))
    }
}

/// Merges two change lists: an extent is changed if either list says so. The result ends with the shorter list.
pub fn merge_changes(one: Vec<StatusExtent>, other: Vec<StatusExtent>) -> Vec<StatusExtent> {
    let mut one = one.into_iter().peekable();
    let mut other = other.into_iter().peekable();
    let mut both: Vec<StatusExtent> = Vec::new();
    while let (Some(a), Some(b)) = (one.peek_mut(), other.peek_mut()) {
        let length = a.length.min(b.length);
        let data = a.data || b.data;
        match both.last_mut() {
            Some(last) if last.data == data => last.length += length,
            _ => both.push(StatusExtent { length, data }),
        }
        (a.length, b.length) = (a.length - length, b.length - length);
        one.next_if(|extent| extent.length == 0);
        other.next_if(|extent| extent.length == 0);
    }
    both
}
