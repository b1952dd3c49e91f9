//! Converts the requests of movers, and the descriptions of peers, into commands.

use std::collections::BTreeMap;

use cairn_api::internal::step_mirror_request::Step;
use cairn_api::internal::{
    MakeOfferRequest, PeerMirror, PeerOffer, PeerSkippedVolume, PeerVolume, ReleasePointsRequest, StepMirrorRequest,
};
use cairn_api::limits::MIRROR_VOLUMES_MAX;
use cairn_api::{Code, admin};
use cairn_proto::ids::ClientId;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;

use crate::convert::{invalid, request_id, single_line};
use crate::limits::SKIP_REASON_BYTES_MAX;
use crate::state::command::Command;
use crate::state::mirrors::{
    BeginPoint, ClaimMirror, CloseTicket, CommitPoint, FinishSwitchover, MakeOffer, MirrorRef, MirrorSource,
    PreparePoint, ReleasePoints, RoundRef, SaveCursor, SkipMember, SkippedVolume, SkippedVolumes, SourceVolume,
    TakeOffer, peer_invalid,
};
use crate::state::{Refusal, State};

fn source_volumes(volumes: &[PeerVolume]) -> Result<BTreeMap<u64, SourceVolume>, Refusal> {
    if !volumes.is_sorted_by(|one, next| one.key < next.key) {
        return Err(peer_invalid("list of volumes"));
    }
    let source = |it: &PeerVolume| {
        let identity = it.identity.as_ref().and_then(admin::DiskIdentity::parse);
        let volume = SourceVolume {
            name: it.name.clone(),
            size_bytes: it.size_bytes,
            is_encrypted: it.encrypted,
            is_shared: it.shared,
            identity: identity.ok_or_else(|| peer_invalid("identity of a volume"))?,
        };
        Ok((it.key, volume))
    };
    volumes.iter().map(source).collect()
}

fn skipped_volume(volume: &PeerSkippedVolume) -> SkippedVolume {
    let reason = volume.reason.clone().unwrap_or_default();
    SkippedVolume {
        name: single_line(&volume.name, VOLUME_NAME_BYTES_MAX),
        reason: Refusal::new(reason.known_code(), single_line(&reason.message, SKIP_REASON_BYTES_MAX)).into(),
    }
}

fn skipped_volumes(volumes: &[PeerSkippedVolume]) -> Result<SkippedVolumes, Refusal> {
    if volumes.len() > MIRROR_VOLUMES_MAX {
        return Err(peer_invalid("list of skipped volumes"));
    }
    Ok(volumes.iter().map(|it| (it.key, skipped_volume(it))).collect())
}

impl MirrorSource {
    /// Converts the description of a mirror that this cluster is about to follow.
    ///
    /// # Errors
    /// `not-primary`, or `peer-invalid`.
    pub fn of(peer: &PeerMirror) -> Result<MirrorSource, Refusal> {
        if peer.role() != admin::MirrorRole::Primary {
            return Err(Refusal::new(
                Code::NotPrimary,
                "the peer is not the primary of this mirror: promote it first",
            ));
        }
        Ok(MirrorSource {
            id: peer.id,
            every_ms: peer.every_ms,
            volumes: source_volumes(&peer.volumes)?,
        })
    }
}

impl State {
    /// Returns the command for a mover's step. After that of `take_point`, the leader takes the snapshots of
    /// [`point_request`](Self::point_request).
    ///
    /// # Errors
    /// The request is malformed, or the peer has no such mirror.
    pub fn step_command(&self, request: &StepMirrorRequest) -> Result<Command, Refusal> {
        let name = self.mirror_of_peer(&request.mirror, &request.peer)?.name.clone();
        let mirror = MirrorRef { name, id: request.id };
        let round = RoundRef {
            mirror: mirror.clone(),
            generation: request.generation,
        };
        Ok(
            match request
                .step
                .clone()
                .ok_or_else(|| invalid("the request has no known step"))?
            {
                Step::Claim(client) => ClaimMirror {
                    round,
                    client: ClientId(request_id(&client)?),
                }
                .into(),
                Step::BeginPoint(point) => Command::from(BeginPoint {
                    round,
                    point: point.id,
                    age_ms: point.age_ms,
                    volumes: source_volumes(&point.volumes)?,
                    skipped: skipped_volumes(&point.skipped)?,
                    policy: point.policy.map(|it| Box::new(it.into())),
                    unresponsive: Vec::new(),
                }),
                Step::SaveCursor(point) => {
                    let cursor = point.cursor.map_or((0, 0), |it| (it.member, it.block));
                    SaveCursor {
                        round,
                        point: point.id,
                        cursor,
                    }
                    .into()
                }
                Step::SkipMember(request) => {
                    let volume = request.volume.unwrap_or_default();
                    Command::from(SkipMember {
                        round,
                        point: request.point,
                        key: volume.key,
                        volume: skipped_volume(&volume),
                    })
                }
                Step::CommitPoint(point) => CommitPoint { round, point }.into(),
                Step::Promote(PeerOffer { ticket, point }) => FinishSwitchover { round, ticket, point }.into(),
                Step::CloseTicket(ticket) => CloseTicket { round, ticket }.into(),
                Step::TakePoint(_) => PreparePoint { mirror }.into(),
                Step::ReleasePoints(ReleasePointsRequest {
                    points,
                    committed,
                    skipped,
                }) => ReleasePoints {
                    mirror,
                    points,
                    committed,
                    skipped: skipped_volumes(&skipped)?,
                }
                .into(),
                Step::MakeOffer(MakeOfferRequest { ticket, epoch }) => MakeOffer { mirror, ticket, epoch }.into(),
                Step::TakeOffer(PeerOffer { ticket, point }) => TakeOffer { mirror, ticket, point }.into(),
            },
        )
    }
}
