//! Cancels a lowering of a volume's redundancy, after a new lock (rule RC7) or a recovery of the metadata (rule RC4).

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use super::{ReplicaChange, adjusted};
use crate::state::collections::map::Map;
use crate::state::command::{Command, Logged};
use crate::state::events::EventDetails;
use crate::state::model::{Group, State, Volume};

impl State {
    /// Cancels the lowerings of the volumes that the command `logged` has made protected (rule RC7). `before` has the
    /// volumes before the command.
    pub(in crate::state) fn follow_locks(&mut self, logged: &Logged, before: &Map<VolumeId, Volume>) {
        let is_locked = |volume: Option<&Volume>| volume.is_some_and(|it| it.history.locked_until_ms().is_some());
        let has_new_lock = || {
            let mut changes = self.volumes.changes_since(before);
            changes.any(|(_, old, new)| is_locked(new) && !is_locked(old))
        };
        // A recovery also finds locks of clones that it does not serve.
        let may_protect = matches!(logged.command, Command::Recovery(_)) || has_new_lock();
        if !may_protect || self.planted.is(Planted::LowerDespiteLock) {
            return;
        }
        self.update_lookup();
        for id in Vec::from_iter(self.changing_volumes()) {
            let former = self.volumes[&id].former_redundancy();
            if !self.volumes[&id].target_redundancy().is_at_least(former) && self.is_protected(id) {
                let details = EventDetails::LoweringCancelledByLock {
                    replicas: former.replicas,
                    write_quorum: former.write_quorum,
                };
                self.log_volume_event(id, logged.time_ms, details);
                self.set_target(logged.time_ms, id, former);
            }
        }
    }

    /// Gives volume `id`, which a metadata recovery has just served with the lower values of an unconfirmed lowering,
    /// its former redundancy again. Until a holder confirms that, only the lower quorum is guaranteed (rule RC4).
    pub(in crate::state) fn cancel_unconfirmed_lowering(&mut self, time_ms: u64, id: VolumeId) {
        let volume = self.volumes.get_mut(&id).expect("the volume is served");
        let Some(former) = volume.lowered_from.take() else {
            return;
        };
        let is_single_allowed = volume.allow_single_replica;
        let is_unchanged = volume.redundancy() == former;
        // A group can be smaller only after a confirmation, or after an accepted loss.
        let is_large_enough = |group: &Group| {
            group.in_sync.len() + group.joining.len() + group.stale.len() >= usize::from(former.replicas)
                && (group.in_sync.len() >= usize::from(former.write_quorum) || is_single_allowed)
        };
        let is_possible = is_unchanged || self.groups_of(id).all(|(_, group)| is_large_enough(group));
        if is_possible && !self.planted.is(Planted::RecoveryLowersQuorum) {
            let volume = self.volumes.get_mut(&id).expect("the volume is served");
            volume.replica_change = (volume.write_quorum < former.write_quorum).then_some(ReplicaChange {
                target: former,
                former,
                desired_replicas: former.replicas,
                guaranteed_quorum: volume.write_quorum,
                announced: Some(volume.revision),
                verification: None,
            });
            (volume.replicas, volume.write_quorum) = (former.replicas, former.write_quorum);
            let details = EventDetails::LoweringCancelledByRecovery {
                replicas: former.replicas,
                write_quorum: former.write_quorum,
            };
            self.log_volume_event(id, time_ms, details);
        }
        for (group_id, group) in self.remove_groups(id) {
            let group = adjusted(self, &group, &self.volumes[&id], false);
            self.put_group(group_id, group);
        }
    }
}
