//! Tests locks on snapshots: a locked snapshot must survive every attempt to delete it, and its volume must keep its
//! number of replicas (rule RC7).

use cairn_meta::state::State;
use cairn_meta::state::command::LockSnapshot;

use crate::checker::history::Violation;
use crate::sim::actors::meta::Order;
use crate::sim::swarm::Feature;
use crate::sim::world::World;

/// The duration of each lock in milliseconds. It is longer than any seed, even with clock jumps. Only a seed whose
/// true time skips days lets a lock expire.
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
        let now_ms = self.true_ms();
        self.users
            .locks
            .retain(|_, (incarnation, _, until_ms)| *incarnation == state.incarnation() && now_ms < *until_ms);
        for (at, taken) in self.users.taken.iter().enumerate() {
            if self.users.unlocked.contains(&(taken.volume, taken.layer)) {
                continue;
            }
            let lock = taken.record(state).and_then(|snapshot| snapshot.lock);
            let is_locked = lock.is_some();
            let volume = state.volumes().get(&taken.volume);
            let replicas = volume.map_or(0, |it| it.target_redundancy().replicas);
            let Some((_, least, _)) = self.users.locks.get(&at) else {
                if let Some(lock) = lock {
                    // The lock clock ignores skips, but a recovery restores a lock from its deadline in true time.
                    let may_expire = self.options.calendar && self.options.recoveries > 0;
                    let until_ms = if may_expire { lock.until_ms } else { u64::MAX };
                    // An unfinished increase of the replicas may still be cancelled, so the lock guarantees only the
                    // former number.
                    let former = volume.and_then(|it| Some(it.replica_change?.former.replicas));
                    self.users
                        .locks
                        .insert(at, (state.incarnation(), former.unwrap_or(replicas), until_ms));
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
