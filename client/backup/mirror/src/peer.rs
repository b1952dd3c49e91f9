//! The requests to a peer. Every response passes through this module, which checks it (MR13).

use cairn_api::internal::peer_request::Operation;
use cairn_api::internal::{
    DescribeMirrorRequest, ListBlocksRequest, MakeOfferRequest, MirrorState, PeerMirror, PeerOffer, PeerPoint,
    PeerRequest, PeerResponse, PeerVolume, ReadBlocksRequest, ReleasePointsRequest, TakePointRequest,
};
use cairn_api::limits::{JOB_TEXT_BYTES_MAX, MIRROR_POINTS_MAX, MIRROR_VOLUMES_MAX};
use cairn_api::{Code, FreeText, admin};
use cairn_proto::limits::{VOLUME_BYTES_MAX, VOLUME_NAME_BYTES_MAX};
use prost::Message as _;

use crate::batch::Batch;
use crate::block_set::BlockSet;
use crate::error::ensure;
use crate::limits::RESPONSE_BYTES_MAX;
use crate::round::local_points;
use crate::{Error, Link, Result};

/// The other side of one mirror.
pub(crate) struct Peer<'a> {
    pub(crate) link: &'a dyn Link,
    /// The local name of the other cluster.
    pub(crate) name: &'a str,
    pub(crate) mirror: &'a str,
    pub(crate) mirror_id: u64,
}

/// A checked `BlockList`.
pub(crate) struct PeerList {
    pub(crate) listed: BlockSet,
    pub(crate) holes: BlockSet,
    pub(crate) end: u64,
}

/// Fetches the description of `mirror` from the cluster named `peer`. An empty `mirror` only tests the link.
///
/// # Errors
/// The link's error, the peer's refusal, or `peer-invalid` for a description that exceeds the protocol's bounds.
pub async fn probe(link: &dyn Link, peer: &str, mirror: &str) -> Result<PeerMirror> {
    let peer = Peer {
        link,
        name: peer,
        mirror,
        mirror_id: 0,
    };
    description_in(peer.call(Operation::Describe(DescribeMirrorRequest {})).await?)
}

impl Peer<'_> {
    pub(crate) async fn describe(&self) -> Result<PeerMirror> {
        let Peer { link, name, mirror, .. } = *self;
        let description = probe(link, name, mirror).await?;
        if description.id == self.mirror_id {
            return Ok(description);
        }
        let message = format!(
            "peer `{name}` has a different mirror named `{mirror}`: run `cairn mirror delete {mirror}` here, which \
             keeps the volumes, and follow the new one"
        );
        Err(Error::new(Code::PeerInvalid, message))
    }

    /// Returns the peer's new description, and the id of the new point.
    pub(crate) async fn take_point(&self) -> Result<(PeerMirror, u64)> {
        let response = self.call(Operation::TakePoint(TakePointRequest {})).await?;
        let id = response.point;
        let mut mirror = description_in(response)?;
        // A primary without members keeps no record of its point, which is empty (MR11).
        if mirror.role() == admin::MirrorRole::Primary && mirror.volumes.is_empty() {
            mirror.points = vec![PeerPoint {
                id,
                ..PeerPoint::default()
            }];
        }
        Ok((mirror, id))
    }

    /// Releases `points`. With the `local` state, also tells the peer of the last point and of what it lacks (MR19).
    pub(crate) async fn release(&self, points: Vec<u64>, local: Option<&MirrorState>) -> Result<()> {
        let request = ReleasePointsRequest {
            points,
            committed: local.and_then(|it| local_points(it).next_back()).unwrap_or(0),
            skipped: local.map(|it| it.skipped.clone()).unwrap_or_default(),
        };
        self.call(Operation::ReleasePoints(request)).await.map(drop)
    }

    pub(crate) async fn make_offer(&self, ticket: u64, epoch: u64) -> Result<PeerMirror> {
        description_in(
            self.call(Operation::MakeOffer(MakeOfferRequest { ticket, epoch }))
                .await?,
        )
    }

    pub(crate) async fn take_offer(&self, offer: PeerOffer) -> Result<()> {
        self.call(Operation::TakeOffer(offer)).await.map(drop)
    }

    /// Fetches the next part of the list of a volume with `block_count` blocks. The list always advances.
    pub(crate) async fn list(&self, request: ListBlocksRequest, block_count: u64) -> Result<PeerList> {
        let list = self
            .call(Operation::ListBlocks(request))
            .await?
            .list
            .unwrap_or_default();
        let covered = request.from_block..list.end_block;
        ensure(!covered.is_empty() && covered.end <= block_count, "end of a list")?;
        Ok(PeerList {
            listed: BlockSet::decode(&list.listed, covered.clone())?,
            holes: BlockSet::decode(&list.holes, covered)?,
            end: list.end_block,
        })
    }

    pub(crate) async fn read(&self, point: u64, member: u64, blocks: &BlockSet, hashes: Vec<u8>) -> Result<Batch> {
        let is_compared = !hashes.is_empty();
        let request = ReadBlocksRequest {
            point,
            member,
            blocks: blocks.encode(),
            hashes,
        };
        let response = self.call(Operation::ReadBlocks(request)).await?;
        Batch::decode(&response.blocks, blocks, is_compared)
    }

    async fn call(&self, operation: Operation) -> Result<PeerResponse> {
        let request = PeerRequest {
            mirror: self.mirror.to_string(),
            id: self.mirror_id,
            operation: Some(operation),
        };
        let encoded = self.link.call(request.encode_to_vec()).await?;
        ensure(encoded.len() <= RESPONSE_BYTES_MAX, "length of a response")?;
        let response = PeerResponse::decode(&encoded[..]).map_err(|_| Error::invalid("response"))?;
        match &response.failure {
            Some(failure) => Err(self.refusal(failure)),
            None => Ok(response),
        }
    }

    fn refusal(&self, failure: &admin::JobFailure) -> Error {
        let text = FreeText(&failure.message).truncate(JOB_TEXT_BYTES_MAX).to_line();
        let message = format!("peer `{}` reports: {text}", self.name);
        Error::new(local_code(failure.known_code()), message)
    }
}

/// Converts the code of a peer's failure. Most codes would be mistaken for a state of the local cluster, and are
/// replaced. The replacement still shows whether a retry can succeed, so that no command waits in vain.
fn local_code(code: Code) -> Code {
    match code {
        Code::MirrorNotFound
        | Code::NotPrimary
        | Code::SwitchoverRefused
        | Code::VolumeAttached
        | Code::PointDamaged
        | Code::MarkUnusable
        | Code::NoSpace
        | Code::KeyUnavailable
        | Code::PeerInvalid
        | Code::JobFailed => code,
        Code::Unreachable
        | Code::Timeout
        | Code::NotLeader
        | Code::NotReady
        | Code::Internal
        | Code::Recovering
        | Code::Superseded => Code::PeerUnreachable,
        _ if code.is_transient_in_round() => Code::Busy,
        _ => Code::PeerRefused,
    }
}

/// Returns the point `id` of a description, if it can be read.
pub(crate) fn readable_point(mirror: &PeerMirror, id: u64) -> Option<&PeerPoint> {
    mirror.points.iter().find(|point| point.id == id && !point.bookmark)
}

fn description_in(response: PeerResponse) -> Result<PeerMirror> {
    let mirror = response.mirror.ok_or_else(|| Error::invalid("description"))?;
    ensure(mirror.points.len() <= MIRROR_POINTS_MAX, "number of points")?;
    ensure(
        mirror.points.iter().all(|it| it.skipped.len() <= MIRROR_VOLUMES_MAX),
        "number of skipped volumes",
    )?;
    check_volumes(&mirror.volumes)?;
    mirror
        .points
        .iter()
        .try_for_each(|point| check_volumes(&point.volumes))?;
    Ok(mirror)
}

fn check_volumes(volumes: &[PeerVolume]) -> Result<()> {
    ensure(volumes.len() <= MIRROR_VOLUMES_MAX, "number of volumes")?;
    ensure(volumes.is_sorted_by(|one, next| one.key < next.key), "order of volumes")?;
    for PeerVolume {
        name,
        size_bytes,
        identity,
        ..
    } in volumes
    {
        ensure(
            identity.as_ref().is_some_and(|it| it.parse().is_some()),
            "identity of a volume",
        )?;
        let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic());
        ensure(is_printable && name.len() <= VOLUME_NAME_BYTES_MAX, "name of a volume")?;
        ensure((1..=VOLUME_BYTES_MAX).contains(size_bytes), "size of a volume")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_of_the_peer_is_transient_here_exactly_if_it_is_transient_there() {
        for code in Code::ALL {
            // To the follower, a recovery of the peer's metadata is an outage.
            let is_transient = code.is_transient_in_round() || matches!(code, Code::Recovering | Code::Superseded);
            assert_eq!(local_code(*code).is_transient_in_round(), is_transient, "{code:?}");
        }
    }
}
