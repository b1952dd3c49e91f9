//! The invariants of mirrors, numbered as in `client/backup/mirror/DESIGN.md`. The checker compares the data on the
//! devices with what the guests have written.

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::limits::MIRROR_POINTS_MAX;
use cairn_meta::state::mirrors::{Mirror, MirrorRole};
use cairn_proto::ids::VolumeId;

use super::cluster::Cluster;
use super::hostile::Bystanders;
use super::replicas::Image;
use super::world::{Scenario, Side};
use super::{Verdict, require};

/// The contents of a mirror's volumes (its *members*), by member key.
type Contents = BTreeMap<u64, Image>;

#[derive(Default)]
pub(super) struct Checker {
    pub(super) sites: [SiteHistory; 2],
    /// Whether a forced promotion, a demotion or a recovery has happened. Invariant 2 (at most one primary, and no
    /// write lost in a switchover) then no longer applies.
    pub(super) is_forced: bool,
    pub(super) has_damage: bool,
    /// Whether the member that all points have may be unreadable, so that a round may have nothing to copy.
    pub(super) is_permanent_member_damaged: bool,
    is_hostile: bool,
    has_common_point: bool,
    /// The number of points that had been taken when the metadata was recovered. They do not count as common points:
    /// the recovery may have lost a commit, after which the peer releases the older points.
    points_before_recovery: usize,
    /// The id of each point that was ever taken, and what the guests had written by then. Oldest first.
    points: Vec<(u64, Contents)>,
    /// The most recent contents of the primary's volumes. A switchover must hand exactly these to the new primary.
    latest: Contents,
}

/// The checker's knowledge of one cluster.
#[derive(Default)]
pub(super) struct SiteHistory {
    /// The contents that the guests expect, for each volume that takes guests.
    pub(super) expected: BTreeMap<VolumeId, Image>,
    /// The contents that volumes had when they stopped serving guests, as long as the peer has not received them. A
    /// snapshot must preserve each of them (invariant 4).
    pub(super) unreplicated: Vec<(VolumeId, PointImage)>,
    pub(super) bystanders: Option<Bystanders>,
    /// The last complete point of each follower volume.
    last_points: BTreeMap<VolumeId, PointImage>,
    /// The mirror at the previous check.
    mirror: Option<Mirror>,
    tickets: BTreeSet<u64>,
    /// The tickets (this cluster's requests for a switchover) that were already closed when the peer took its newest
    /// point.
    outdated_tickets: BTreeSet<u64>,
}

/// The contents of one volume in a point.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PointImage {
    point: u64,
    pub(super) image: Image,
}

/// Returns whether `snapshot` preserves `image`. The snapshot may be longer, because a recovery of the metadata gives
/// each snapshot the largest size that its volume has had.
pub(super) fn preserves(snapshot: &Image, image: &Image) -> bool {
    snapshot.starts_with(image)
}

impl Checker {
    pub(super) fn new(scenario: Scenario) -> Checker {
        Checker {
            is_hostile: scenario == Scenario::Hostile,
            ..Checker::default()
        }
    }

    /// Takes note of a recovery, in which the `outdated` volumes lose the changes that had not reached the devices.
    pub(super) fn accept_recovery(&mut self, side: Side, outdated: &[VolumeId]) {
        self.is_forced = true;
        self.has_common_point = false;
        self.points_before_recovery = self.points.len();
        let site = &mut self.sites[side];
        outdated.iter().for_each(|id| site.forget(*id));
        site.mirror = None;
    }

    /// Checks the invariants after a change on `side`.
    pub(super) fn check(&mut self, clusters: &[Cluster; 2], side: Side) -> Verdict {
        let cluster = &clusters[side];
        self.sites[side]
            .bystanders
            .iter()
            .try_for_each(|it| it.check(cluster))?;
        if let Some(mirror) = cluster.mirror().filter(|_| !self.is_hostile) {
            self.check_tickets(side, mirror)?;
            self.record_points(side, mirror);
        }
        self.check_followers(cluster, side)?;
        self.sites[side].check_writable(cluster)?;
        self.sites[side].check_unreplicated(cluster)?;
        self.sites[side].check_points(cluster)?;
        if !self.is_hostile {
            self.check_primaries(clusters, side)?;
            self.check_common_point(clusters)?;
            self.check_gaps_are_marked(clusters, side)?;
        }
        self.sites[side].mirror = cluster.mirror().cloned();
        Ok(())
    }

    fn position(&self, point: u64) -> Option<usize> {
        self.points.iter().position(|(id, _)| *id == point)
    }

    fn record_points(&mut self, side: Side, mirror: &Mirror) {
        for point in &mirror.points {
            if self.position(point.id).is_none() {
                self.points.push((point.id, self.sites[side].contents(mirror)));
                let peer = &mut self.sites[1 - side];
                let open = peer.mirror.as_ref().and_then(|it| Some(it.ticket?.id));
                peer.outdated_tickets
                    .extend(peer.tickets.iter().filter(|id| Some(**id) != open));
            }
        }
    }

    /// Records the switchover ticket of the mirror on `side`, and checks that this side makes no new offer for an
    /// outdated ticket of the peer (rule MR12).
    fn check_tickets(&mut self, side: Side, mirror: &Mirror) -> Verdict {
        self.sites[side].tickets.extend(mirror.ticket.map(|it| it.id));
        let known = self.sites[side].mirror.as_ref().and_then(|it| Some(it.offer?.ticket));
        let new = mirror.offer.filter(|it| Some(it.ticket) != known);
        let is_outdated = new.is_some_and(|it| self.sites[1 - side].outdated_tickets.contains(&it.ticket));
        require(
            !is_outdated,
            "a primary hands over for a switchover that has long ended",
        )
    }

    /// Invariant 1: the last point of each following volume has the primary's contents, until a newer one replaces it.
    fn check_followers(&mut self, cluster: &Cluster, side: Side) -> Verdict {
        for (id, volume) in cluster.state.volumes().iter().filter(|(_, it)| it.is_follower()) {
            let site = &mut self.sites[side];
            let written = site.expected.remove(id);
            let Some((last, member)) = volume.last_point().zip(volume.mirror.as_ref()) else {
                require(
                    written.is_none() && !site.last_points.contains_key(id),
                    "a volume has lost its last point",
                )?;
                continue;
            };
            let current = PointImage {
                point: last.id,
                image: cluster.view(*id, last.layer).image(),
            };
            site.unreplicated
                .extend(written.map(|image| (*id, PointImage { point: last.id, image })));
            let previous = site.last_points.insert(*id, current.clone());
            require(
                previous.as_ref().is_none_or(|it| it.point != last.id || *it == current),
                "a point has changed",
            )?;
            if self.is_hostile {
                continue;
            }
            let position = self.position(last.id);
            let original = position.and_then(|at| self.points[at].1.get(&member.key));
            require(original == Some(&current.image), "a point differs between the sites")?;
            let is_newer = position >= previous.and_then(|it| self.position(it.point));
            require(is_newer || self.is_forced, "a follower is set back to an older point")?;
            self.sites[1 - side].unreplicated.retain(|(_, it)| *it != current);
        }
        Ok(())
    }

    /// Checks invariant 2: unless an operator has used force, there is at most one primary, and a switchover loses no
    /// write.
    fn check_primaries(&mut self, clusters: &[Cluster; 2], side: Side) -> Verdict {
        let Some(mirror) = clusters[side]
            .mirror()
            .filter(|it| it.role == MirrorRole::Primary && !self.is_forced)
        else {
            return Ok(());
        };
        require(
            !clusters[1 - side].has_role(MirrorRole::Primary),
            "two primaries without --force",
        )?;
        let site = &self.sites[side];
        let is_promoted = site.mirror.as_ref().is_some_and(|it| it.role != MirrorRole::Primary);
        let previous = std::mem::replace(&mut self.latest, site.contents(mirror));
        require(!is_promoted || previous == self.latest, "a switchover has lost writes")
    }

    /// Checks that a follower's last point has each member that the primary had then and still has, or is marked as
    /// lacking it (rule MR19).
    fn check_gaps_are_marked(&self, clusters: &[Cluster; 2], side: Side) -> Verdict {
        if let Some((own, peer)) = clusters[side].mirror().zip(clusters[1 - side].mirror())
            && (own.role, peer.role) == (MirrorRole::Follower, MirrorRole::Primary)
            && let Some(last) = own.points.last().filter(|_| !self.is_forced)
            && let Some(position) = self.position(last.id)
        {
            let keys = self.points[position].1.keys();
            let mut missing = keys.filter(|key| peer.members.contains_key(key) && !last.layers.contains_key(key));
            let is_marked = missing.all(|key| own.skipped.contains_key(key));
            return require(is_marked, "a point lacks a member, and is not marked");
        }
        Ok(())
    }

    /// Checks that the two sides keep a common point (rule MR3).
    fn check_common_point(&mut self, clusters: &[Cluster; 2]) -> Verdict {
        let had_common_point = std::mem::take(&mut self.has_common_point);
        let Some((one, other)) = clusters[0].mirror().zip(clusters[1].mirror()) else {
            return Ok(());
        };
        self.has_common_point = one
            .points
            .iter()
            .filter(|point| self.position(point.id) >= Some(self.points_before_recovery))
            .any(|point| other.points.iter().any(|it| it.id == point.id));
        // Damage excuses the loss of the common point: a round releases a point that it finds damaged, even if an
        // earlier round had copied that point intact.
        require(
            self.has_common_point || !had_common_point || self.has_damage,
            "the common point is lost",
        )
    }
}

impl SiteHistory {
    /// Drops all expectations about a volume.
    pub(super) fn forget(&mut self, id: VolumeId) {
        self.expected.remove(&id);
        self.last_points.remove(&id);
        self.unreplicated.retain(|(own, _)| *own != id);
    }

    pub(super) fn contents(&self, mirror: &Mirror) -> Contents {
        mirror
            .members
            .iter()
            .filter_map(|(key, id)| Some((*key, self.expected.get(id)?.clone())))
            .collect()
    }

    /// Invariants 1 and 3: a promotion or a drill starts from one point, except for the members that it is marked as
    /// lacking. Afterwards only guests change a volume.
    fn check_writable(&mut self, cluster: &Cluster) -> Verdict {
        let mut points = BTreeSet::new();
        for (id, volume) in cluster
            .state
            .volumes()
            .iter()
            .filter(|(_, it)| !it.is_follower() && it.trash.is_none())
        {
            let image = cluster.head(*id).image();
            if let Some(expected) = self.expected.get(id) {
                require(*expected == image, "a volume differs from what its guest has written")?;
                continue;
            }
            let start = match volume.history.origin {
                Some(origin) => self.mirror.as_ref().and(self.last_points.get(&origin.volume)).cloned(),
                None => self.last_points.remove(id),
            };
            if let Some(start) = start {
                require(start.image == image, "guests get a state that the primary never had")?;
                let before = self.mirror.as_ref().zip(volume.mirror.as_ref());
                let was_skipped = before.is_some_and(|(mirror, member)| mirror.skipped.contains_key(&member.key));
                let is_of_point = (volume.mirror.is_some() && !was_skipped) || volume.history.origin.is_some();
                points.extend(is_of_point.then_some(start.point));
            }
            self.unreplicated.retain(|(own, it)| own != id || it.image != image);
            self.expected.insert(*id, image);
        }
        let is_live = |id| cluster.state.volumes().get(id).is_some_and(|it| it.trash.is_none());
        require(
            self.expected.keys().chain(self.last_points.keys()).all(is_live),
            "a mirror has deleted a volume",
        )?;
        require(points.len() <= 1, "guests get volumes from different points")
    }

    /// Checks invariant 4: writes that the peer never received are still kept in a snapshot.
    fn check_unreplicated(&self, cluster: &Cluster) -> Verdict {
        let is_kept = |(id, state): &(VolumeId, PointImage)| {
            cluster.state.volumes().get(id).is_some_and(|volume| {
                let mut layers = volume
                    .history
                    .snapshots
                    .keys()
                    .filter(|it| volume.snapshot(**it).is_ok());
                layers.any(|layer| preserves(&cluster.view(*id, *layer).image(), &state.image))
            })
        };
        require(
            self.unreplicated.iter().all(is_kept),
            "writes that the peer never received are gone",
        )
    }

    /// Checks that the number of points is bounded, and that a follower keeps its last point until it has committed the
    /// next one (rule MR13).
    fn check_points(&self, cluster: &Cluster) -> Verdict {
        let Some((mirror, before)) = cluster.mirror().zip(self.mirror.as_ref()) else {
            return Ok(());
        };
        require(mirror.points.len() <= MIRROR_POINTS_MAX, "a mirror has too many points")?;
        for id in mirror.members.values() {
            let volume = cluster.volume(*id);
            let fallback = volume.mirror.as_ref().and_then(|it| Some(it.fallback?.layer));
            let snapshots = volume
                .history
                .snapshots
                .iter()
                .filter(|(layer, it)| it.is_point() && Some(**layer) != fallback);
            require(
                snapshots.count() <= mirror.points.len() + 1,
                "the snapshots of released points remain",
            )?;
        }
        let last = |it: &Mirror| it.points.last().map(|point| point.id);
        let is_committed = before.incoming.as_ref().is_some_and(|it| Some(it.id) == last(mirror));
        let follows = [mirror.role, before.role] == [MirrorRole::Follower; 2];
        require(
            !follows || is_committed || last(mirror) == last(before),
            "a follower has lost its last point",
        )
    }
}
