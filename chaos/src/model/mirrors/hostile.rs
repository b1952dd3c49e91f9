//! A hostile peer (rule MR13): forged requests, well-formed false responses, and mutated bytes.

use std::collections::BTreeMap;

use cairn_api::internal::peer_request::Operation;
use cairn_api::internal::{
    DescribeMirrorRequest, ListBlocksRequest, MakeOfferRequest, PeerMirror, PeerOffer, PeerPoint, PeerRequest,
    PeerResponse, PeerSkippedVolume, PeerVolume, ReadBlocksRequest, ReleasePointsRequest, TakePointRequest,
};
use cairn_api::{Code, admin};
use cairn_meta::state::Refusal;
use cairn_meta::state::mirrors::Mirror;
use cairn_meta::state::model::Volume;
use cairn_proto::ids::VolumeId;
use prost::Message as _;

use super::cluster::{Cluster, MIRROR};
use super::replicas::{BLOCK, SECTOR};
use super::world::{Scenario, Side, World};
use super::{Verdict, require};
use crate::fuzz::mutate::mutated;

/// The size limit (`--max-size`) that both clusters set for the mirror.
pub(super) const SIZE_LIMIT_BYTES: u64 = 24 * BLOCK;
/// The name of a mirror with a third cluster, and of its volume.
const FOREIGN: &str = "foreign";
/// The name of a volume that is in no mirror.
const UNMIRRORED: &str = "unmirrored";
const EDGE_VALUES: [u64; 8] = [0, 1, 2, SECTOR, 5 * BLOCK, SIZE_LIMIT_BYTES, 1 << 47, u64::MAX];

/// The volumes and the mirror of one cluster that have nothing to do with the hostile peer, and that it must not be
/// able to change.
pub(super) struct Bystanders {
    volumes: BTreeMap<VolumeId, Volume>,
    mirror: Mirror,
}

impl Bystanders {
    pub(super) fn has(&self, id: VolumeId) -> bool {
        self.volumes.contains_key(&id)
    }

    /// Checks that the records are unchanged, and that the peer has stayed within its space.
    pub(super) fn check(&self, cluster: &Cluster) -> Verdict {
        let state = &cluster.state;
        require(
            self.volumes.iter().all(|(id, it)| state.volumes().get(id) == Some(it)),
            "the peer changes a foreign volume",
        )?;
        require(
            state.mirrors().get(FOREIGN) == Some(&self.mirror),
            "the peer changes a foreign mirror",
        )?;
        let total_bytes: u64 = cluster
            .members()
            .iter()
            .map(|id| cluster.volume(*id).extent_bytes())
            .sum();
        require(total_bytes <= SIZE_LIMIT_BYTES, "the peer exceeds the size limit")
    }
}

impl World {
    pub(super) fn has_hostile_peer(&self) -> bool {
        self.scenario == Scenario::Hostile
    }

    pub(super) fn add_bystanders(&mut self, side: Side) -> Result<(), Refusal> {
        let ids = [
            self.create_volume(side, FOREIGN)?,
            self.create_volume(side, UNMIRRORED)?,
        ];
        self.create_mirror(side, FOREIGN, "third", vec![ids[0]])?;
        let point = self.next_number();
        let cluster = &mut self.clusters[side];
        let (names, details) = cluster.state.point_request(FOREIGN, point)?;
        cluster.take_snapshots(names, details)?;
        self.checker.sites[side].bystanders = Some(Bystanders {
            volumes: ids.map(|id| (id, cluster.volume(id).clone())).into(),
            mirror: cluster.state.mirror(FOREIGN)?.clone(),
        });
        Ok(())
    }

    /// Returns the bytes that arrive in place of `message`. `falsify` makes a well-formed replacement.
    pub(super) fn intercept(
        &mut self,
        message: Vec<u8>,
        falsify: impl FnOnce(&mut World, &[u8]) -> Vec<u8>,
    ) -> Vec<u8> {
        if let Some(transcript) = &mut self.transcript {
            return transcript.pass(message);
        }
        match self.has_hostile_peer().then(|| self.rng.below(50)) {
            Some(0) => mutated(&[message], &mut self.rng),
            Some(1..7) => falsify(self, &message),
            _ => message,
        }
    }

    /// Returns one of the `plausible` values, or sometimes an extreme one.
    fn guess(&mut self, plausible: impl IntoIterator<Item = u64>) -> u64 {
        let value = self
            .choose(&Vec::from_iter(plausible))
            .filter(|_| self.rng.chance(7, 8));
        value.unwrap_or_else(|| *self.rng.pick(&EDGE_VALUES))
    }

    /// Returns one of the victim's mirrors. The attacker knows all their ids.
    fn target(&mut self, victim: Side) -> Mirror {
        let name = *self.rng.pick(&[MIRROR, MIRROR, FOREIGN]);
        self.clusters[victim].state.mirrors()[name].clone()
    }

    pub(super) fn forge_request(&mut self, victim: Side) -> Vec<u8> {
        let target = self.target(victim);
        let [point, other_point] = [(); 2].map(|()| self.guess(target.points.iter().map(|it| it.id)));
        let member = self.guess(target.members.keys().copied());
        let ticket = self.guess(target.offer.map(|it| it.ticket));
        let operation = match self.rng.below(7) {
            0 => Operation::Describe(DescribeMirrorRequest {}),
            1 => Operation::TakePoint(TakePointRequest {}),
            2 => Operation::ReleasePoints(ReleasePointsRequest {
                points: vec![point],
                committed: other_point,
                skipped: vec![PeerSkippedVolume {
                    key: member,
                    ..PeerSkippedVolume::default()
                }],
            }),
            3 => Operation::MakeOffer(MakeOfferRequest {
                ticket,
                epoch: self.guess([target.offer_epoch()]),
            }),
            4 => Operation::TakeOffer(PeerOffer { ticket, point }),
            5 => Operation::ListBlocks(ListBlocksRequest {
                point,
                member,
                base: self.rng.chance(1, 2).then_some(other_point),
                from_block: self.guess(0..4),
            }),
            _ => Operation::ReadBlocks(ReadBlocksRequest {
                point,
                member,
                blocks: vec![self.guess(0..2), self.guess(1..4)],
                hashes: vec![0; *self.rng.pick(&[0, 0, 15, 16])],
            }),
        };
        let request = PeerRequest {
            mirror: self.target(victim).name,
            id: self.guess([target.id]),
            operation: Some(operation),
        };
        request.encode_to_vec()
    }

    pub(super) fn falsify_response(&mut self, victim: Side, encoded: &[u8]) -> Vec<u8> {
        let mut response = PeerResponse::decode(encoded).expect("a responder has encoded it");
        if let Some(mirror) = &mut response.mirror {
            self.falsify_description(victim, mirror);
            response.point = mirror.points.last().map_or(0, |it| it.id);
        } else if let Some(list) = &mut response.list {
            list.end_block = self.guess([list.end_block, list.end_block + 1]);
            list.listed = vec![self.guess(0..2), self.guess(1..3)];
            list.holes = vec![self.guess(0..2), self.guess(1..3)];
        } else if response.failure.take().is_none() {
            let codes = [
                Code::MarkUnusable,
                Code::PointDamaged,
                Code::SwitchoverRefused,
                Code::Denied,
            ];
            response.failure = Some(admin::JobFailure::new(*self.rng.pick(&codes), "\u{1b}[2J".to_string()));
        }
        response.encode_to_vec()
    }

    fn falsify_description(&mut self, victim: Side, mirror: &mut PeerMirror) {
        let target = self.target(victim);
        mirror.set_role(admin::MirrorRole::Primary);
        let Some(point) = mirror.points.last_mut() else { return };
        self.falsify_point(&target, point);
        mirror.offer = target.ticket.map(|it| PeerOffer {
            ticket: it.id,
            point: point.id,
        });
    }

    fn falsify_point(&mut self, target: &Mirror, point: &mut PeerPoint) {
        let at = self.rng.index(point.volumes.len());
        let unused = format!("forged-{}", self.next_number());
        let name = self
            .rng
            .pick::<&str>(&[&unused, &unused, FOREIGN, UNMIRRORED, "tenant/db", "db@x", ""])
            .to_string();
        let key = self.guess(target.members.keys().copied().chain([1, 2]));
        match self.rng.below(8) {
            0 => point.id = self.guess(target.points.iter().map(|it| it.id)),
            1 => point.age_ms = self.guess([]),
            2 | 3 => point.volumes[at].size_bytes = self.guess([SECTOR, BLOCK, 9 * BLOCK, SIZE_LIMIT_BYTES]),
            4 if at == 0 => point.skipped.push(PeerSkippedVolume {
                key: point.volumes.remove(at).key,
                name,
                reason: None,
            }),
            4 => drop(point.volumes.remove(at)),
            5 => {
                point.volumes[at] = PeerVolume {
                    key,
                    name,
                    ..point.volumes[at].clone()
                }
            }
            _ => point.volumes.push(PeerVolume {
                key,
                name,
                encrypted: self.rng.chance(1, 8),
                ..point.volumes[at].clone()
            }),
        }
        point.volumes.sort_by_key(|it| it.key);
    }
}
