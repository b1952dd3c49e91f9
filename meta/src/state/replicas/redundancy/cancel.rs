//! Cancels a lowering of a volume's redundancy, after a new lock (rule RC7).

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use crate::state::collections::map::Map;
use crate::state::command::{Command, Logged};
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};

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
}
