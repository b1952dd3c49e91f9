//! Describes a mirror to the local movers, and through them to the peer.

use cairn_api::internal::{
    IncomingPoint, MemberState, MirrorState, PeerMirror, PeerOffer, PeerPoint, PeerSkippedVolume, PeerVolume,
    PointSnapshot, RoundCursor,
};
use cairn_api::limits::MIRROR_VOLUMES_MAX;
use cairn_api::{FreeText, admin};
use cairn_proto::ids::{Layer, VolumeId};

use super::{Mirror, MirrorRole, Point, SkippedVolumes, mirror_not_found};
use crate::limits::SKIP_REASON_BYTES_MAX;
use crate::state::Refusal;
use crate::state::model::{State, Volume};

impl MirrorRole {
    pub(crate) fn to_proto(self) -> admin::MirrorRole {
        match self {
            MirrorRole::Primary => admin::MirrorRole::Primary,
            MirrorRole::Follower => admin::MirrorRole::Follower,
            MirrorRole::Recovered => admin::MirrorRole::Recovered,
        }
    }
}

fn peer_volume(key: u64, volume: &Volume, size_bytes: u64) -> PeerVolume {
    PeerVolume {
        key,
        name: volume.name.rsplit('/').next().unwrap_or_default().to_string(),
        size_bytes,
        identity: Some(volume.identity.into()),
        encrypted: volume.key.is_some(),
        shared: volume.guests.shared,
    }
}

fn peer_skipped(skipped: &SkippedVolumes) -> Vec<PeerSkippedVolume> {
    let volumes = skipped.iter().map(|(key, it)| PeerSkippedVolume {
        key: *key,
        name: it.name.clone(),
        reason: Some(admin::JobFailure {
            code: it.reason.code.clone(),
            message: FreeText(&it.reason.message).truncate(SKIP_REASON_BYTES_MAX).to_line(),
        }),
    });
    volumes.take(MIRROR_VOLUMES_MAX).collect()
}

impl State {
    /// Returns the mirror `name`. To any other cluster than its peer it seems not to exist (MR13).
    pub(crate) fn mirror_of_peer(&self, name: &str, peer: &str) -> Result<&Mirror, Refusal> {
        Some(self.mirror(name)?)
            .filter(|it| it.peer == peer)
            .ok_or_else(|| mirror_not_found(name))
    }

    /// Describes the mirror `name` at the Unix time `now_ms`, for a mover that works with `peer`.
    ///
    /// # Errors
    /// `mirror-not-found`, or `recovering`.
    pub fn mirror_state(&self, name: &str, peer: &str, now_ms: u64) -> Result<MirrorState, Refusal> {
        let mirror = self.mirror_of_peer(name, peer)?;
        let current = self
            .mirror_members(mirror)
            .filter(|(_, it)| !it.is_retired())
            .take(MIRROR_VOLUMES_MAX);
        let public = PeerMirror {
            id: mirror.id,
            role: mirror.role.to_proto().into(),
            epoch: mirror.offer_epoch(),
            every_ms: mirror.settings.every_ms,
            volumes: current.map(|(key, it)| peer_volume(key, it, it.size_bytes)).collect(),
            points: mirror
                .points
                .iter()
                .filter_map(|it| self.peer_point(mirror, it, now_ms))
                .collect(),
            offer: mirror.offer.map(|it| PeerOffer {
                ticket: it.ticket,
                point: it.point,
            }),
        };
        Ok(MirrorState {
            public: Some(public),
            generation: mirror.generation,
            must_free_space: self.is_mirror_filled_to(mirror, crate::limits::JOB_YIELD_PERCENT),
            ticket: mirror.ticket.map(|it| it.id),
            incoming: mirror.incoming.as_ref().map(|it| IncomingPoint {
                id: it.id,
                cursor: Some(RoundCursor {
                    member: it.cursor.0,
                    block: it.cursor.1,
                }),
            }),
            incoming_members: mirror.incoming.iter().flat_map(|it| it.sizes.keys().copied()).collect(),
            skipped: peer_skipped(&mirror.skipped),
            members: mirror
                .members
                .iter()
                .map(|(key, id)| (*key, self.member_state(mirror, *key, *id)))
                .collect(),
        })
    }

    fn peer_point(&self, mirror: &Mirror, point: &Point, now_ms: u64) -> Option<PeerPoint> {
        let volumes = point.layers.iter().map(|(key, layer)| {
            let volume = &self.volumes[&mirror.members[key]];
            Some(peer_volume(
                *key,
                volume,
                volume.history.snapshots.get(layer)?.size_bytes,
            ))
        });
        Some(PeerPoint {
            id: point.id,
            age_ms: now_ms.saturating_sub(point.taken_ms),
            volumes: volumes.collect::<Option<_>>()?,
            bookmark: point.is_bookmark,
            skipped: peer_skipped(&point.skipped),
            policy: (mirror.points.last() == Some(point)).then(|| self.own_policy(mirror)),
        })
    }

    fn member_state(&self, mirror: &Mirror, key: u64, id: VolumeId) -> MemberState {
        let volume = &self.volumes[&id];
        let snapshot = |layer: Layer| {
            let name = volume.history.snapshots.get(&layer)?.name.clone();
            Some(PointSnapshot { layer: layer.0, name })
        };
        let points = mirror.points.iter();
        let snapshots = points.filter_map(|point| Some((point.id, snapshot(*point.layers.get(&key)?)?)));
        MemberState {
            volume_id: id.0,
            name: volume.name.clone(),
            size_bytes: volume.size_bytes,
            snapshots: snapshots.collect(),
            last_point: volume.last_point().and_then(|it| snapshot(it.layer)),
        }
    }
}
