//! Tracks the use of caller keys on the leader, to finish key rotations and to rate-limit audit events about reads.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_proto::time::Time;

use crate::leader::Leader;
use crate::limits::{OLD_KEY_GRACE_MS, PROBE_EVENT_INTERVAL_MS, PROBES_NOTED_MAX, ROTATION_SCAN_MS};
use crate::state::State;
use crate::state::access::Caller;
use crate::state::command::{Command, FinishRotation, NoteKeyUsed};

/// The leader's in-memory state for key rotations and read audit events. Uses the monotonic clock, so a wall clock jump
/// revokes no key. A new leader restarts all timers.
#[derive(Debug, Default)]
pub(crate) struct KeyUse {
    /// For each principal whose key is being rotated, the new key if it has been used in a request and that first use
    /// has not yet been committed to the replicated state.
    used: BTreeMap<String, Fingerprint>,
    /// Key rotations whose new key is in use, with the time at which the old key's grace period began on this leader.
    finishing: BTreeMap<(String, Fingerprint), Time>,
    scanned: Time,
    /// For each reader's key and each snapshot or volume that it has read without attaching, the time of the last audit
    /// event about that access. Used to rate-limit those events.
    probes: BTreeMap<(Fingerprint, ReadTarget), Time>,
}

/// The target of a read by a client that has not attached the volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReadTarget {
    /// The volume's current data, read without attaching the volume, so that its writer is not displaced.
    Probe(VolumeId),
    /// The volume's snapshot with the given number or, if that is `None`, the snapshots from which the volume was
    /// cloned.
    Snapshot(VolumeId, Option<Layer>),
}

fn has_passed(ms: u64, since: Time, now: Time) -> bool {
    now.saturating_since(since) >= Duration::from_millis(ms)
}

impl KeyUse {
    /// Records that `caller` has made a request with its key, which may advance or delay a key rotation.
    pub(crate) fn record_use(&mut self, state: &State, caller: &Caller) {
        let known = state.principals.get(&caller.name);
        if known.is_some_and(|known| known.old_key.is_some() && !known.is_key_used && known.key == caller.key) {
            self.used.insert(caller.name.clone(), caller.key);
        }
        // The old key's hour of grace restarts whenever a host uses that key. *Why:* 1. An operator tests the new
        // credential file. 2. It is not installed that day. 3. An hour later the host's guests get I/O errors.
        if let Some(known) = known.filter(|known| known.old_key == Some(caller.key) && known.is_host()) {
            self.finishing.remove(&(caller.name.clone(), known.key));
        }
    }

    /// Whether the principal `name`, whose key is being rotated, has used its new key, and that first use has yet to be
    /// committed to the replicated state.
    pub(crate) fn is_pending(&self, name: &str) -> bool {
        self.used.contains_key(name)
    }

    /// Returns the command for the next step of a key rotation, if one is due.
    pub(crate) fn due(&mut self, state: &State, now: Time) -> Option<Command> {
        let is_news = |name: &String, key: &mut Fingerprint| {
            state
                .principals
                .get(name)
                .is_some_and(|known| known.key == *key && !known.is_key_used)
        };
        self.used.retain(is_news);
        if let Some((name, key)) = self.used.first_key_value() {
            return Some(
                NoteKeyUsed {
                    name: name.clone(),
                    key: *key,
                }
                .into(),
            );
        }
        if has_passed(ROTATION_SCAN_MS, self.scanned, now) {
            self.scanned = now;
            let open = state
                .principals
                .iter()
                .filter(|(_, known)| known.old_key.is_some() && known.is_key_used)
                // A recovery does not know which of two keys is the newer one.
                .filter(|(name, _)| !state.recovery().returned.contains(*name));
            let open = open.map(|(name, known)| (name.clone(), known.key));
            self.finishing = open
                .map(|id| (id.clone(), self.finishing.get(&id).copied().unwrap_or(now)))
                .collect();
        }
        let over = self
            .finishing
            .iter()
            .find(|(_, since)| has_passed(OLD_KEY_GRACE_MS, **since, now))?
            .0
            .clone();
        self.finishing.remove(&over);
        Some(
            FinishRotation {
                name: over.0,
                key: over.1,
            }
            .into(),
        )
    }

    /// Whether `read` by the key `reader` needs an audit event, because none was logged in the last
    /// `PROBE_EVENT_INTERVAL_MS`.
    pub(crate) fn needs_read_audit(&self, reader: Fingerprint, read: ReadTarget, now: Time) -> bool {
        let noted = self.probes.get(&(reader, read));
        noted.is_none_or(|at| has_passed(PROBE_EVENT_INTERVAL_MS, *at, now))
    }

    /// Records that an audit event was logged for `read` by the key `reader`.
    pub(crate) fn record_read_audit(&mut self, reader: Fingerprint, read: ReadTarget, now: Time) {
        if self.probes.len() >= PROBES_NOTED_MAX {
            self.probes.clear();
        }
        self.probes.insert((reader, read), now);
    }
}

impl Leader {
    /// Whether the principal `name` has used its new key, and that first use has yet to be committed.
    pub fn is_key_use_pending(&self, name: &str) -> bool {
        self.term.keys.is_pending(name)
    }

    /// Whether `read` by the key `reader` needs an audit event, because none was logged recently.
    pub fn needs_read_audit(&self, reader: Fingerprint, read: ReadTarget, now: Time) -> bool {
        self.term.keys.needs_read_audit(reader, read, now)
    }

    /// Records that an audit event was committed for `read` by the key `reader`.
    pub fn record_read_audit(&mut self, reader: Fingerprint, read: ReadTarget, now: Time) {
        self.term.keys.record_read_audit(reader, read, now);
    }
}

#[cfg(test)]
mod tests {
    use cairn_trust::Role;

    use super::*;
    use crate::state::access::tests::{apply, caller, cluster, principal, rotate};

    #[test]
    fn an_old_key_is_revoked_an_hour_after_the_host_has_changed_to_the_new_one() {
        let mut state = cluster();
        let mut keys = KeyUse::default();
        let mut valid_at = |state: &mut State, minute: u64, calling| {
            keys.record_use(state, &caller("h", calling));
            while let Some(command) = keys.due(state, Time::ZERO + Duration::from_secs(60 * minute)) {
                apply(state, None, command).unwrap();
            }
            [10, 11].map(|key| state.access(&caller("h", key), 0).is_ok())
        };
        apply(&mut state, None, principal("h", 10, &[Role::Hypervisor])).unwrap();
        apply(&mut state, None, rotate("h", 11)).unwrap();
        for (minute, calling) in [(1, 10), (500, 10), (900, 11), (999, 10), (1000, 10), (1059, 11)] {
            assert_eq!(valid_at(&mut state, minute, calling), [true, true], "minute {minute}");
        }
        assert_eq!(valid_at(&mut state, 1060, 11), [false, true]);
    }
}
