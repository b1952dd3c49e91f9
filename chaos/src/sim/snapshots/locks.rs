//! Tests locks on snapshots: a locked snapshot must survive every attempt to delete it, and its volume must keep its
//! number of replicas (rule RC7).

use cairn_meta::state::State;
use cairn_meta::state::command::LockSnapshot;

use crate::checker::history::Violation;
use crate::sim::actors::meta::Order;
use crate::sim::swarm::Feature;
use crate::sim::world::World;

/// The duration of each lock in milliseconds. It is longer than any seed, even with clock jumps, so no lock expires.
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

    /// Records the new locks in `state`, the newest state of the metadata, and checks that the earlier locks still
    /// hold. A metadata recovery may lose a lock that had not reached the devices, so the records are cleared after
    /// each recovery.
    pub(super) fn check_locks(&mut self, state: &State) -> Result<(), Violation> {
        self.users
            .locks
            .retain(|_, (incarnation, _)| *incarnation == state.incarnation());
        for (at, taken) in self.users.taken.iter().enumerate() {
            if self.users.unlocked.contains(&(taken.volume, taken.layer)) {
                continue;
            }
            let is_locked = taken.record(state).is_some_and(|snapshot| snapshot.lock.is_some());
            let volume = state.volumes().get(&taken.volume);
            let replicas = volume.map_or(0, |it| it.target_redundancy().replicas);
            let Some((_, least)) = self.users.locks.get(&at) else {
                if is_locked {
                    // An unfinished increase of the replicas may still be cancelled, so the lock guarantees only the
                    // former number.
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
