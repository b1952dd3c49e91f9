//! Rotates the cluster's root key in three steps: all processes accept both roots, the new root signs, and the old root
//! is dropped. `proto/trust/DESIGN.md`, "A new root", describes the steps and their invariants.

use cairn_api::Code;
use cairn_proto::keys::{Fingerprint, PublicKey, Roots};
use cairn_trust::limits::FORMER_ROOTS_MAX;
use cairn_trust::{Role, RootStep};

use crate::state::access::principals::Principal;
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// The cluster's former root keys (which sign certificates and access tokens), and any rotation of the root key in
    /// progress. Outside a rotation, the current root key is not stored here, but only in the credential files.
    #[derive(Default)]
    pub struct RootHistory {
        /// The root rotation in progress, if any.
        pub change: Option<RootChange>,
        /// Root keys that have been replaced, oldest first.
        pub former: Vec<PublicKey>,
        /// Number of entries that root key rotations have removed from the front of the list of revoked keys. Added to
        /// an index into that list, it gives the position among all keys ever revoked.
        pub revoked_dropped: u32,
    }
}

record! {
    /// A root key rotation in progress.
    pub struct RootChange {
        /// The command that started the rotation, with the old and new root keys.
        pub roots: RotateRoot,
        /// Length of the list of revoked credential keys at the time when the new root key began signing; `None` before
        /// that step of the rotation. The keys revoked until then have certificates only from the old root, so they are
        /// dropped from the list when the rotation ends.
        pub revoked_before: Option<u32>,
    }
}

record! {
    /// Command that starts a rotation of the cluster's root key with step 1, in which all processes learn to accept the
    /// new key as well. During step 1, it restarts the rotation with a different new key.
    pub struct RotateRoot {
        /// The root key being replaced.
        pub old: PublicKey,
        /// The new root key.
        pub new: PublicKey,
        /// DER-encoded certificates of the two root keys.
        pub certificates: Vec<Vec<u8>>,
    }
}

record! {
    /// Command that records that a credential file has been updated for a step of the root key rotation. The rotation
    /// advances only when all files have been updated.
    pub struct NoteRootStep {
        /// Fingerprint of the key in the credential file.
        pub key: Fingerprint,
        /// The step of the root key rotation that the credential file has been updated for.
        pub step: RootStep,
    }
}

record! {
    /// Command that finishes a step of the root key rotation and starts the next. The proposer has verified that all
    /// servers, clients and credential files have reached the step.
    pub struct EndRootStep {
        /// The step to finish. The command does nothing if the cluster is at another step.
        pub step: RootStep,
    }
}

impl RootChange {
    /// Returns the number of the rotation's current step: 1 (both roots are accepted) or 2 (the new root signs).
    pub fn number(&self) -> u32 {
        1 + u32::from(self.revoked_before.is_some())
    }

    /// Returns the old and the new root key.
    pub fn both(&self) -> Roots {
        Roots(vec![self.roots.old, self.roots.new])
    }

    /// Returns the current step of the root key rotation, which all servers, clients and credential files must reach
    /// before it can advance.
    pub fn step(&self) -> RootStep {
        RootStep::of(
            &self.both(),
            self.revoked_before.map_or(self.roots.old, |_| self.roots.new),
        )
    }
}

tables! {
    /// The records that decide which certificates are valid: root keys and revocations.
    pub(crate) struct Trust {
        /// Fingerprints of the revoked credential keys, oldest first. Entries are removed only when the cluster's root
        /// key is replaced.
        revoked: Vec<Fingerprint>,
        root: RootHistory,
        /// Progress of a root key rotation: the step that each credential file has reached, keyed by the fingerprint of
        /// the credential's key. Contains only files that have reached the current step.
        refreshed: Map<Fingerprint, RootStep>,
    }
}

impl Trust {
    /// Appends `keys` to the list of revoked keys. The caller has checked that it has room.
    pub(in crate::state) fn revoke(&mut self, keys: impl IntoIterator<Item = Fingerprint>) {
        self.revoked.extend(keys);
    }

    /// Drops the revocations and the rotation, for a recovery with a new cluster key, which voids all certificates.
    pub(in crate::state) fn reset_for_new_root(&mut self) {
        self.revoked.clear();
        self.root.change = None;
    }

    /// Adds the `former` roots of a credential file, and adopts its `rotation`. Returns the roots that were unknown.
    pub(in crate::state) fn merge_roots(
        &mut self,
        former: &[PublicKey],
        rotation: Option<RotateRoot>,
    ) -> Vec<PublicKey> {
        let unknown = Vec::from_iter(former.iter().filter(|it| !self.root.former.contains(it)).copied());
        self.root.former.extend(&unknown);
        // Resume the root rotation at step 2, because hosts may already have dropped the old root.
        self.root.change = rotation.map(|roots| RootChange {
            roots,
            revoked_before: Some(0),
        });
        self.refreshed.clear();
        unknown
    }

    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let Trust {
            // Recovered from the devices (M9).
            revoked: _,
            // Derived from credentials (M9).
            root: _,
            refreshed: _,
        } = self;
    }
}

impl State {
    /// Returns the revoked keys, oldest first.
    pub fn revoked(&self) -> &[Fingerprint] {
        &self.trust.revoked
    }

    /// Returns the cluster's former root keys, and the rotation of the root key that is in progress, if any.
    pub fn root(&self) -> &RootHistory {
        &self.trust.root
    }

    /// Returns the step of the current root key rotation that each key's credential file has reached.
    pub fn refreshed(&self) -> &Map<Fingerprint, RootStep> {
        &self.trust.refreshed
    }

    /// Returns the current step of the root key rotation, which all servers, clients and credential files must reach
    /// before it can advance. `None` if no rotation is in progress.
    pub fn root_step(&self) -> Option<RootStep> {
        self.trust.root.change.as_ref().map(RootChange::step)
    }

    /// Returns whether the principal's credential file has been updated for the current step of the root key rotation.
    /// Always true for files that contain the cluster key, because an operator distributes those by hand.
    pub(crate) fn is_refreshed(&self, principal: &Principal) -> bool {
        let mut in_use = principal.keys().take(if principal.is_key_used { 1 } else { 2 });
        principal.profile.roles.has(Role::Meta)
            || in_use.all(|key| key.is_placeholder() || self.trust.refreshed.contains_key(&key))
    }

    /// Records that the credential file of `key` is up to date for the current step of the root key rotation, because
    /// it was updated or is just being created. Does nothing if no rotation is in progress.
    pub(super) fn note_refreshed(&mut self, key: Fingerprint) {
        if let Some(step) = self.root_step() {
            self.trust.refreshed.insert(key, step);
        }
    }

    pub(in crate::state) fn note_root_step(&mut self, command: &NoteRootStep) -> Result<Outcome, Refusal> {
        if self.root_step().is_some_and(|step| command.step.reaches(step)) {
            self.note_refreshed(command.key);
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn rotate_root(&mut self, time_ms: u64, command: &RotateRoot) -> Result<Outcome, Refusal> {
        self.check_not_recovering()?;
        let refuse = |message: &str| Err(Refusal::new(Code::InvalidArgument, message));
        let RotateRoot { old, new, .. } = command;
        let former = &self.trust.root.former;
        match &self.trust.root.change {
            Some(change) if change.roots.new == *new => return Ok(Outcome::Done),
            Some(change) if change.number() == 2 => {
                return refuse(
                    "a root key rotation is already in progress, and the new key is in use: run `cairn access \
                     rotate-root --finish` first",
                );
            }
            _ if old == new || former.contains(old) || former.contains(new) => {
                return refuse("this root key was used before: generate a new one");
            }
            _ if former.len() >= FORMER_ROOTS_MAX => {
                return refuse(
                    "the cluster has reached the limit of root key rotations: move the volumes to a new cluster",
                );
            }
            _ => {}
        }
        self.trust.root.change = Some(RootChange {
            roots: command.clone(),
            revoked_before: None,
        });
        self.note_unexposed_root();
        self.begin_step(
            time_ms,
            EventDetails::RootAnnounced {
                new_root: new.fingerprint(),
            },
        )
    }

    pub(in crate::state) fn end_root_step(&mut self, time_ms: u64, command: &EndRootStep) -> Result<Outcome, Refusal> {
        // During a recovery, not all participants are known yet.
        self.check_not_recovering()?;
        let Some(change) = self
            .trust
            .root
            .change
            .as_mut()
            .filter(|change| change.step() == command.step)
        else {
            return Ok(Outcome::Done);
        };
        let Some(void) = change.revoked_before else {
            change.revoked_before = Some(self.trust.revoked.len() as u32);
            return self.begin_step(time_ms, EventDetails::RootSwitched);
        };
        let old = change.roots.old;
        self.trust.root.change = None;
        self.trust.root.former.push(old);
        // These keys were stored alongside the old cluster key, and have no certificate from the new root.
        for name in Vec::from_iter(self.watchlist().rotating.iter().cloned()) {
            if let Some(principal) = self
                .principals
                .get_mut(&name)
                .filter(|it| it.profile.roles.has(Role::Meta))
            {
                principal.old_key = None;
            }
        }
        self.trust.revoked.drain(..void as usize);
        self.trust.root.revoked_dropped += void;
        self.begin_step(
            time_ms,
            EventDetails::RootRetired {
                old_root: old.fingerprint(),
            },
        )
    }

    fn begin_step(&mut self, time_ms: u64, details: EventDetails) -> Result<Outcome, Refusal> {
        self.trust.refreshed.clear();
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    /// Returns the part of the revocation list that a peer lacks if it already has the first `known` keys ever revoked.
    /// The result is (number of keys revoked before the returned ones, the missing keys).
    pub fn revoked_after(&self, known: usize) -> (usize, &[Fingerprint]) {
        let dropped = self.trust.root.revoked_dropped as usize;
        let start = known.saturating_sub(dropped).min(self.trust.revoked.len());
        (dropped + start, &self.trust.revoked[start..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_revoked_after_the_first_root_rotation_step_stays_revoked_under_the_new_root() {
        let mut state = State::default();
        let [early, late] = [1, 2].map(|byte| Fingerprint([byte; 32]));
        let rotate = |old, new| RotateRoot {
            old: PublicKey([old; 32]),
            new: PublicKey([new; 32]),
            certificates: Vec::new(),
        };
        state.rotate_root(0, &rotate(1, 2)).unwrap();
        state.trust.revoked.push(early);
        // The leader and an operator both end step 1.
        let end = EndRootStep {
            step: state.root_step().unwrap(),
        };
        for _ in 0..2 {
            state.end_root_step(0, &end).unwrap();
        }
        state.trust.revoked.push(late);
        assert!(state.rotate_root(0, &rotate(2, 3)).is_err());
        state
            .end_root_step(
                0,
                &EndRootStep {
                    step: state.root_step().unwrap(),
                },
            )
            .unwrap();
        assert_eq!(
            [0, 1, 2].map(|known| state.revoked_after(known)),
            [(1, &[late][..]), (1, &[late][..]), (2, &[][..])]
        );
        assert!(state.rotate_root(0, &rotate(2, 1)).is_err());
    }
}
