//! Holds back a lowering of the number of replicas until the devices have verified them (rule RC6). The leader collects
//! their results in `leader/heal/verifications.rs`.

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::{Epoch, Generation, Revision, VolumeId};
use cairn_proto::limits::REPLICAS_MAX;
use cairn_proto::planted::Planted;

use super::{ReplicaChange, adjusted};
use crate::state::codec::record;
use crate::state::model::{Group, State};
use crate::state::{Outcome, Refusal};

record! {
    /// Command with which the leader reports that all in-sync replicas of a volume are intact (rule RC6).
    pub struct FinishVerification {
        /// The volume that is to get fewer replicas.
        pub volume: VolumeId,
        /// The volume's revision that has requested the verification.
        pub revision: Revision,
        /// The epoch of each group, which identifies the members that were verified.
        pub epochs: Vec<Epoch>,
    }
}

impl State {
    /// Whether `change` removes a replica of volume `id` that may have the only intact copy of a block (rule RC6).
    pub(super) fn needs_verification(&self, id: VolumeId, change: ReplicaChange) -> bool {
        let has_surplus = |group: &Group| {
            let listed = group.in_sync.len() + group.joining.len() + group.stale.len();
            listed - group.rebuilding.len() > usize::from(change.target.replicas)
        };
        change.lowers_members()
            && self.volumes[&id].generation != Generation::NONE
            && self.groups_of(id).any(|(_, group)| has_surplus(group))
            && !self.planted.is(Planted::LowerUnverified)
    }

    pub(super) fn request_verification(&mut self, id: VolumeId, change: ReplicaChange) {
        coverage::hit(Mark::LoweringAwaitsVerification);
        let volume = self.volumes.get_mut(&id).expect("the caller has found it");
        // The devices may have the descriptor of an announcement that this withdraws.
        volume.revise_urgently();
        volume.replica_change = Some(ReplicaChange {
            announced: None,
            verification: Some(volume.revision),
            ..change
        });
    }

    /// Withdraws an announced lowering of volume `id` after a member was admitted. A resync copies only what differs,
    /// so that member may have old damage, and it may be the one that stays (rule RC6).
    pub(in crate::state) fn verify_admitted(&mut self, id: VolumeId) {
        let announced = self.volumes[&id].replica_change.filter(|it| it.announced.is_some());
        if let Some(change) = announced.filter(|it| self.needs_verification(id, *it)) {
            self.request_verification(id, change);
        }
    }

    /// Keeps the replicas that were admitted for a raise of volume `id`, which a metadata recovery has just ended,
    /// until all members are verified. The holder would otherwise eject them at once (rule RC6).
    pub(in crate::state) fn verify_after_lost_raise(&mut self, id: VolumeId) {
        let members = |group: &Group| {
            let has_moved = group.moving.as_ref().is_some_and(|it| group.in_sync.contains(&it.to));
            group.in_sync.len() - usize::from(has_moved)
        };
        let most = self.groups_of(id).map(|(_, group)| members(group)).max();
        let desired_replicas = most.unwrap_or(0).min(REPLICAS_MAX) as u8;
        let volume = self.volumes.get_mut(&id).expect("the volume is served");
        if !volume.losses.redundancy || volume.replica_change.is_some() || desired_replicas <= volume.replicas {
            return;
        }
        volume.replica_change = Some(ReplicaChange {
            target: volume.redundancy(),
            former: volume.redundancy(),
            desired_replicas,
            guaranteed_quorum: volume.write_quorum,
            announced: None,
            verification: Some(volume.revision),
        });
        for (group_id, group) in self.remove_groups(id) {
            let group = adjusted(self, &group, &self.volumes[&id], false);
            self.put_group(group_id, group);
        }
    }

    pub(in crate::state) fn finish_verification(
        &mut self,
        time_ms: u64,
        command: &FinishVerification,
    ) -> Result<Outcome, Refusal> {
        let id = command.volume;
        let epochs = Vec::from_iter(self.groups_of(id).map(|(_, group)| group.epoch));
        let is_current = |it: &ReplicaChange| it.verification == Some(command.revision) && epochs == command.epochs;
        let Some(change) = self
            .volumes
            .get(&id)
            .and_then(|it| it.replica_change)
            .filter(is_current)
        else {
            let message = format!("volume {id} has changed since its replicas were verified");
            return Err(Refusal::new(Code::StaleEpoch, message));
        };
        self.announce(time_ms, id, change);
        Ok(Outcome::Done)
    }
}
