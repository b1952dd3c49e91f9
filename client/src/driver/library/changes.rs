//! Lists of changed blocks.

use cairn_proto::ids::Version;
use tokio::sync::oneshot;

use super::Volume;
use super::handle::Message;
use crate::driver::OpenError;
use crate::frontend::{Base, disk_id};
use crate::volume::api::{StatusExtent, VolumeError, VolumeOp, VolumeReply};

/// The changes of a volume or a snapshot since another snapshot. See [`Volume::changes_since`].
#[derive(Debug)]
pub struct Changes<'a> {
    volume: &'a Volume,
    above: Version,
    /// The other snapshot, if the volume does not descend from it. What it has above the version counts too.
    other_line: Option<Volume>,
}

impl Volume {
    /// Prepares to list what differs from a snapshot or a mark of the same volume. `name` is the part behind the `@`.
    ///
    /// # Errors
    /// [`OpenError::NotFound`]; [`OpenError::MarkUnusable`] for a mark from which this disk does not descend; or the
    /// metadata servers can't be asked.
    pub async fn changes_since(&self, name: &str) -> Result<Changes<'_>, OpenError> {
        let (reply, answer) = oneshot::channel();
        self.usage.address.send(Message::ListBases(reply));
        let bases = answer
            .await
            .map_err(|_| OpenError::Unreachable("the client is busy or ends".to_string()))??;
        let since = format!("{}@{name}", bases.volume);
        let (above, other_line) = match bases
            .by_name
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, base)| *base)
        {
            None => return Err(OpenError::NotFound(since)),
            Some(Base::Unusable) => {
                let words = format!(
                    "`{}` does not descend from the bookmark `{since}`: make a full backup",
                    self.name()
                );
                return Err(OpenError::MarkUnusable(words));
            }
            Some(Base::Ancestor(cut)) => (cut, None),
            Some(Base::OtherLine(layer, parted)) => {
                let other = self.client.open(&since).await?;
                if disk_id(&other.description) != (self.description.id, Some(layer)) {
                    return Err(OpenError::NotFound(since));
                }
                (parted, Some(other))
            }
        };
        Ok(Changes {
            volume: self,
            above,
            other_line,
        })
    }

    async fn written_above(&self, offset: u64, length: u64, above: Version) -> Result<Vec<StatusExtent>, VolumeError> {
        match self.run(VolumeOp::Changes { offset, length, above }, 0).await? {
            VolumeReply::BlockStatus(extents) => Ok(extents),
            other => panic!("a list of changes was answered with {other:?}"),
        }
    }
}

impl Changes<'_> {
    /// Runs of bytes from `offset` on, perhaps fewer than were asked for. `data` says that a run was written, zeroed or
    /// discarded. The list never lacks a change. Of a volume that another client holds it names everything.
    ///
    /// # Errors
    /// See [`VolumeError`].
    pub async fn list(&self, offset: u64, length: u64) -> Result<Vec<StatusExtent>, VolumeError> {
        let own = self.volume.written_above(offset, length, self.above).await?;
        let Some(other) = self.other_line.as_ref().filter(|other| offset < other.size().0) else {
            return Ok(own);
        };
        let listed: u64 = own.iter().map(|extent| extent.length).sum();
        let length = listed.min(other.size().0 - offset);
        Ok(union(own, other.written_above(offset, length, self.above).await?))
    }

    /// Waits until the other snapshot counts as closed.
    pub async fn close(self) {
        if let Some(other) = self.other_line {
            other.close().await;
        }
    }
}

/// What either list names, as far as both reach.
fn union(one: Vec<StatusExtent>, other: Vec<StatusExtent>) -> Vec<StatusExtent> {
    let (mut one, mut other) = (one.into_iter().peekable(), other.into_iter().peekable());
    let mut both: Vec<StatusExtent> = Vec::new();
    while let (Some(a), Some(b)) = (one.peek_mut(), other.peek_mut()) {
        let (length, data) = (a.length.min(b.length), a.data || b.data);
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
