//! The operators' commands and the leader's background tasks that act on a mirror as a whole.

use cairn_meta::limits::MIRROR_TICKET_MS;
use cairn_meta::state::Refusal;
use cairn_meta::state::mirrors::{
    BookmarkPoints, CreateMirror, DeleteMirror, DemoteMirror, MirrorRole, MirrorSource, PromoteMirror,
    RemoveMirrorVolumes, TestMirror, UpdateMirror,
};
use cairn_proto::ids::VolumeId;

use super::cluster::{MIRROR, PEER};
use super::hostile::SIZE_LIMIT_BYTES;
use super::require;
use super::world::{PERMANENT_MEMBER, Side, World};

/// The number of volumes in a cluster at which the operator creates no more.
const VOLUMES_MAX: usize = 5;

impl World {
    fn creation(&mut self, name: &str, peer: &str) -> CreateMirror {
        let mut command = CreateMirror {
            request: self.request_id(),
            name: name.to_string(),
            peer: peer.to_string(),
            ..CreateMirror::default()
        };
        command.edits.max_size_bytes = self.has_hostile_peer().then_some(SIZE_LIMIT_BYTES);
        command
    }

    pub(super) fn create_mirror(
        &mut self,
        side: Side,
        name: &str,
        peer: &str,
        volumes: Vec<VolumeId>,
    ) -> Result<(), Refusal> {
        let command = CreateMirror {
            volumes,
            ..self.creation(name, peer)
        };
        self.clusters[side].apply(command)
    }

    pub(super) fn follow(&mut self, side: Side) -> Result<(), Refusal> {
        let peer = &self.clusters[1 - side];
        let described = peer
            .state
            .mirror_state(MIRROR, PEER, peer.now_ms)?
            .public
            .unwrap_or_default();
        let command = CreateMirror {
            source: Some(MirrorSource::of(&described)?),
            ..self.creation(MIRROR, PEER)
        };
        self.clusters[side].apply(command)
    }

    /// Deletes this side of the mirror with its volumes, and follows the primary again.
    pub(super) fn follow_again(&mut self, side: Side) -> Result<(), Refusal> {
        if !self.clusters[1 - side].has_role(MirrorRole::Primary) {
            return Ok(());
        }
        if let Ok(mirror) = self.clusters[side].state.mirror_ref(MIRROR) {
            self.clusters[side].apply_at_rest(DeleteMirror { mirror })?;
        }
        // Check the volumes that have left the mirror before they are deleted. The result can be ignored here, because
        // the world stores a violation for the next check.
        let _ = self.check();
        self.delete_unmirrored(side)?;
        self.follow(side)
    }

    /// Deletes the volumes on `side` that are in no mirror: the clones made by failover drills, and former members. A
    /// round may need their names for new volumes.
    pub(super) fn delete_unmirrored(&mut self, side: Side) -> Result<(), Refusal> {
        let unmirrored = self.clusters[side]
            .state
            .volumes()
            .iter()
            .filter(|(_, it)| it.mirror.is_none());
        Vec::from_iter(unmirrored.map(|(id, _)| *id))
            .into_iter()
            .rev()
            .try_for_each(|id| self.delete_volume(side, id))
    }

    /// Promotes `side` to primary. Without `force`, a follower only requests a switchover (opens a ticket), and a side
    /// that has offered to hand over withdraws its offer.
    pub(super) fn promote(&mut self, side: Side, force: bool) -> Result<(), Refusal> {
        let request = self.request_id();
        let mirror = self.clusters[side].state.mirror(MIRROR)?;
        let command = PromoteMirror {
            mirror: mirror.to_ref(),
            request,
            epoch: mirror.epoch,
            force,
        };
        self.clusters[side].apply_at_rest(command)?;
        self.checker.is_forced |= force;
        Ok(())
    }

    pub(super) fn demote(&mut self, side: Side) -> Result<(), Refusal> {
        let request = self.request_id();
        let mirror = self.clusters[side].state.mirror(MIRROR)?;
        let command = DemoteMirror {
            mirror: mirror.to_ref(),
            request,
            epoch: mirror.epoch,
        };
        self.clusters[side].apply_at_rest(command)?;
        self.checker.is_forced = true;
        Ok(())
    }

    /// Demotes `side` if the peer is the primary. Promotes it if the peer is not, and no switchover is in progress.
    pub(super) fn restore_one_primary(&mut self, side: Side) -> Result<(), Refusal> {
        if self.clusters[1 - side].has_role(MirrorRole::Primary) {
            if !self.clusters[side].has_role(MirrorRole::Follower) {
                self.clusters[side].stop_guests()?;
                return self.demote(side);
            }
        } else if self.checker.is_forced
            && self
                .clusters
                .iter()
                .filter_map(|it| it.mirror())
                .all(|it| it.ticket.is_none())
        {
            return self.promote(side, true);
        }
        Ok(())
    }

    pub(super) fn expire_ticket(&mut self, side: Side) -> Result<(), Refusal> {
        let cluster = &mut self.clusters[side];
        cluster.now_ms += MIRROR_TICKET_MS;
        cluster
            .state
            .due_ticket_expiry(MIRROR, cluster.now_ms)
            .map_or(Ok(()), |close| cluster.apply(close))
    }

    pub(super) fn bookmark_points(&mut self, side: Side) -> Result<(), Refusal> {
        let mirror = self.clusters[side].state.mirror_ref(MIRROR)?;
        self.clusters[side].apply(BookmarkPoints { mirror })
    }

    pub(super) fn drill(&mut self, side: Side) -> Result<(), Refusal> {
        let mirror = self.clusters[side].state.mirror_ref(MIRROR)?;
        let request = self.request_id();
        self.clusters[side].apply(TestMirror {
            mirror,
            request,
            suffix: "-drill".to_string(),
            unresponsive: Vec::new(),
        })
    }

    pub(super) fn add_member(&mut self, side: Side) -> Result<(), Refusal> {
        let mirror = self.clusters[side].state.mirror_ref(MIRROR)?;
        if self.clusters[side].state.volumes().len() >= VOLUMES_MAX {
            return Ok(());
        }
        // Reuse the name "log" if it is free here. The peer may still have a former member with that name, which tests
        // rule MR16.
        let name = match self.clusters[side].state.names().contains_key("log") {
            true => format!("disk-{}", self.next_number()),
            false => "log".to_string(),
        };
        let id = self.create_volume(side, &name)?;
        self.write(side, id)?;
        self.clusters[side].apply(UpdateMirror {
            mirror,
            add: vec![id],
            ..UpdateMirror::default()
        })
    }

    /// Removes a member from the mirror, or deletes it.
    pub(super) fn remove_member(&mut self, side: Side, id: VolumeId) -> Result<(), Refusal> {
        if self.clusters[side].volume(id).name == PERMANENT_MEMBER {
            return Ok(());
        }
        if self.rng.chance(1, 2) {
            return self.delete_volume(side, id);
        }
        let mirror = self.clusters[side].state.mirror_ref(MIRROR)?;
        let request = self.request_id();
        self.clusters[side].apply_at_rest(RemoveMirrorVolumes {
            mirror,
            request,
            volumes: vec![id],
        })
    }

    pub(super) fn back_up_metadata(&mut self, side: Side) -> Result<(), Refusal> {
        self.clusters[side].backup = self.clusters[side].state.clone();
        Ok(())
    }

    /// Loses and recovers the metadata, at most once in a walk: two losses may leave no complete point anywhere.
    pub(super) fn lose_metadata(&mut self, side: Side) -> Result<(), Refusal> {
        if self.clusters.iter().any(|it| it.state.recovery().has_begun) {
            return Ok(());
        }
        for id in self.clusters[side].members() {
            if self.rng.chance(1, 2) {
                self.clusters[side].repair(id)?;
            }
        }
        let outdated = self.clusters[side].undelivered();
        let needs_point = self.clusters[side].has_delivered_points();
        self.clusters[side].recover().expect("all devices report");
        self.checker.accept_recovery(side, &outdated);
        let has_point = self.clusters[side].mirror().is_some_and(|it| !it.points.is_empty());
        self.record(require(
            has_point || !needs_point,
            "a recovered follower has no complete point",
        ));
        Ok(())
    }
}
