//! Locks on snapshots: a locked snapshot outlasts each deletion, and its volume keeps its replicas (rule RC7).

use cairn_meta::state::State;
use cairn_meta::state::command::LockSnapshot;

use crate::checker::history::Violation;
use crate::sim::actors::meta::Order;
use crate::sim::swarm::Feature;
use crate::sim::world::World;

/// The length of each lock: longer than any seed, with all jumps of its clocks.
const LOCK_MS: u64 = 24 * 3600 * 1000;

impl World {
    /// Locks some snapshot, if the seed has locks.
    pub(super) fn lock_one(&mut self) -> Option<Result<(), Violation>> {
        if !self.options.draw.has(Feature::Locks) {
            return None;
        }
        let at = self.any_snapshot(|it| !it.may_vanish)?;
        let taken = &self.users.taken[at];
        let command = LockSnapshot {
            snapshot: (taken.volume, taken.layer),
            length_ms: LOCK_MS,
        };
        Some(self.order(Order::Command(command.into()), Vec::new()))
    }

    /// Records the new locks in `state`, the newest one, and checks the earlier ones. A recovery of the metadata may
    /// lose a lock that had not reached the devices, so each incarnation starts afresh.
    pub(super) fn check_locks(&mut self, state: &State) -> Result<(), Violation> {
        self.users
            .locks
            .retain(|_, (incarnation, _)| *incarnation == state.incarnation());
        for (at, taken) in self.users.taken.iter().enumerate() {
            let is_locked = taken.record(state).is_some_and(|snapshot| snapshot.lock.is_some());
            let volume = state.volumes().get(&taken.volume);
            let replicas = volume.map_or(0, |it| it.target_redundancy().replicas);
            let Some((_, least)) = self.users.locks.get(&at) else {
                if is_locked {
                    // A raise that has not finished may still be taken back.
                    let former = volume.and_then(|it| Some(it.replica_change?.former.replicas));
                    self.users
                        .locks
                        .insert(at, (state.incarnation(), former.unwrap_or(replicas)));
                    *self.users.counts.entry("locked").or_default() += 1;
                }
                continue;
            };
            if !is_locked || replicas < *least {
                let message = format!(
                    "view {} of volume {} was locked with {least} replicas. Locked now: {is_locked}, replicas: {replicas}",
                    taken.layer, taken.volume
                );
                return Err(self.broken("a lock keeps a snapshot and its replicas", message));
            }
        }
        Ok(())
    }
}
