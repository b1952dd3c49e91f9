//! Protects everything that a locked snapshot depends on: its origins, their keys, and the nodes with their replicas.
//! Also bounds what a lock can block. `meta/DESIGN.md` has the rules LK1 to LK8, each with the attack that it prevents.
//!
//! A volume is *protected* while it has a locked snapshot, or is a direct or indirect origin of a volume that has one.

mod admission;
mod former_keys;
mod guards;
mod lock_limit;
mod places;
#[cfg(test)]
pub(crate) mod tests;

use cairn_api::Code;
use cairn_proto::ids::{Revision, VolumeId};
use cairn_proto::keys::Fingerprint;

pub use self::admission::AdmitPrincipal;
pub use self::former_keys::{DropFormerKeys, FormerKey};
pub(in crate::state) use self::lock_limit::format_length;
use crate::limits::ORIGINS_MAX;
use crate::state::Refusal;
use crate::state::codec::parts::tables;
use crate::state::collections::map::Map;
use crate::state::model::State;

tables! {
    /// The replicated records that protect locked snapshots and volume keys.
    pub(crate) struct Protection {
        /// Monotonic clock by which snapshot deletion locks expire: total time in milliseconds during which the cluster
        /// had both a leader and a locked snapshot.
        lock_clock_ms: u64,
        /// The valid keys of node credentials that are not admitted, each with the name of its principal.
        unadmitted: Map<Fingerprint, String>,
        /// The wrapped keys that rekeys have replaced. An undo returns to the last entry of a list. No list is empty.
        former_keys: Map<VolumeId, Vec<FormerKey>>,
        /// For each volume that has had a lock, the first revision of its descriptor after the latest end of a lock.
        lock_ends: Map<VolumeId, Revision>,
    }
}

impl Protection {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let Protection {
            // From the backup, or zero: only differences count.
            lock_clock_ms: _,
            // Derived: a node that returns by its certificate alone is not admitted.
            unadmitted: _,
            // From the backup, or lost: a rekey can then not be undone. The current key is in the descriptor.
            former_keys: _,
            // From the backup, or lost: a lock that has ended may then return, but none ends early.
            lock_ends: _,
        } = self;
    }

    /// Returns the wrapped keys that rekeys have replaced, by volume.
    pub(crate) fn former_keys(&self) -> &Map<VolumeId, Vec<FormerKey>> {
        &self.former_keys
    }

    /// Advances the lock clock to `clock_ms`. It never goes back.
    pub(super) fn advance_lock_clock(&mut self, clock_ms: u64) {
        self.lock_clock_ms = self.lock_clock_ms.max(clock_ms);
    }

    /// Returns the first revision of the descriptor of volume `id` after the latest end of a lock.
    pub(super) fn lock_end(&self, id: VolumeId) -> Option<&Revision> {
        self.lock_ends.get(&id)
    }

    /// Records that a lock of volume `id` has ended with this `revision` of its descriptor.
    pub(super) fn note_lock_end(&mut self, id: VolumeId, revision: Revision) {
        self.lock_ends.insert(id, revision);
    }

    /// Removes the records of all principals.
    pub(super) fn forget_principals(&mut self) {
        self.unadmitted.clear();
    }

    /// Removes the records of a volume that no longer exists.
    pub(super) fn forget_volume(&mut self, id: VolumeId) {
        self.former_keys.remove(&id);
        self.lock_ends.remove(&id);
    }
}

impl State {
    /// Returns the reading of the monotonic clock by which locks expire, in milliseconds.
    pub(crate) fn lock_clock_ms(&self) -> u64 {
        self.protection.lock_clock_ms
    }

    /// Returns whether a locked snapshot needs volume `id`: one of its own, or one of a direct or indirect clone.
    /// Volumes that a metadata recovery has found but does not serve count too.
    pub fn is_protected(&self, id: VolumeId) -> bool {
        let may_have_locks = !self.watchlist().locked.is_empty() || !self.discovered().is_empty();
        may_have_locks && self.find_locked(id, ORIGINS_MAX).is_some()
    }

    /// Returns `id` if that volume has a locked snapshot, or else such a clone of it, at most `depth` clones away.
    fn find_locked(&self, id: VolumeId, depth: usize) -> Option<VolumeId> {
        let is_discovered_locked = self.discovered().get(&id).is_some_and(|found| {
            let is_described = found.record.iter().any(|it| !it.history.described_locks.is_empty());
            is_described || found.history.snapshots.values().any(|it| it.lock.is_some())
        });
        match is_discovered_locked || self.watchlist().locked.contains(&id) {
            true => Some(id),
            false => self.find_locked_clone(id, depth),
        }
    }

    fn find_locked_clone(&self, id: VolumeId, depth: usize) -> Option<VolumeId> {
        let depth = depth.checked_sub(1)?;
        let served = self.lookup().locked_or_cloned_by_origin.of(id);
        let mut clones = served.chain(self.lookup().discovered_by_origin.of(id));
        clones.find_map(|clone| self.find_locked(*clone, depth))
    }

    /// Iterates over volume `id` and all volumes that it reads from.
    fn with_origins(&self, id: VolumeId) -> impl Iterator<Item = VolumeId> + use<> {
        let origins = self.origins_of(id).into_iter().map(|origin| origin.volume);
        std::iter::once(id).chain(origins)
    }

    /// Fails with `snapshot-locked` if volume `id` is protected. `effect` says what the lock forbids.
    pub(in crate::state) fn check_unprotected(&self, id: VolumeId, effect: &str) -> Result<(), Refusal> {
        if let Some(volume) = self.volumes.get(&id) {
            volume.check_unlocked(effect)?;
        }
        match self.find_locked(id, ORIGINS_MAX) {
            Some(locked) => Err(self.locked_refusal(id, locked, effect)),
            None => Ok(()),
        }
    }

    /// Builds the error for a change of volume `id` that a lock of volume `locked` forbids. The message never names
    /// a volume of another tenant.
    fn locked_refusal(&self, id: VolumeId, locked: VolumeId, effect: &str) -> Refusal {
        let reason = match (self.volumes.get(&id), self.volumes.get(&locked)) {
            _ if id == locked => "has a locked snapshot".to_string(),
            (Some(origin), Some(clone)) if origin.tenant == clone.tenant => {
                format!("is the origin of `{}`, which has a locked snapshot", clone.name)
            }
            _ => "is the origin of a clone that has a locked snapshot".to_string(),
        };
        let message = format!("volume {} {reason}: {effect}", self.quoted_name(id));
        Refusal::new(Code::SnapshotLocked, message)
    }

    /// Returns the name of volume `id` for a message, or its id if the volume is not served.
    fn quoted_name(&self, id: VolumeId) -> String {
        match self.volumes.get(&id) {
            Some(volume) => format!("`{}`", volume.name),
            None => id.to_string(),
        }
    }
}
