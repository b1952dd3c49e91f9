//! Admission: the statement, made with the cluster key, that a node's credential belongs to a real storage host. Only
//! admitted nodes receive replicas of protected volumes (rule LK5).
//!
//! Admission belongs to keys, not to names, because an operator can give a name a new key. The state lists the keys
//! that are *not* admitted.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_trust::Role;

use crate::state::access::principals::Principal;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::command::{AccessCommand, Command, Logged, RecoveryCommand};
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Group, State};
use crate::state::{Outcome, Refusal};

record! {
    /// Command that admits the credential of a storage node. Needs the cluster key. Idempotent.
    pub struct AdmitPrincipal {
        /// Name of the principal.
        pub name: String,
        /// Fingerprint of the key to admit. The command is refused unless this is the principal's only key.
        pub key: Fingerprint,
    }
}

impl State {
    /// Returns whether all valid keys of `principal` are admitted. Meaningful only for the role `node`.
    pub fn is_admitted(&self, principal: &Principal) -> bool {
        !principal
            .keys()
            .any(|key| self.protection.unadmitted.contains_key(&key))
    }

    /// Returns whether the credential that may serve `device` is admitted, and not revoked.
    pub(crate) fn is_device_admitted(&self, device: &DeviceId) -> bool {
        self.devices.get(device).is_some_and(|device| {
            let principal = self.principals.get(&device.principal);
            device.principal.is_empty() || principal.is_some_and(|it| self.is_admitted(it))
        })
    }

    /// Returns whether only admitted nodes may receive replicas of volume `id`.
    pub(crate) fn needs_admission(&self, id: VolumeId) -> bool {
        self.is_protected(id)
    }

    /// Returns whether `device` may not receive a replica of volume `id`, because its node is not admitted.
    pub(crate) fn lacks_admission(&self, id: VolumeId, device: &DeviceId) -> bool {
        self.needs_admission(id) && !self.is_device_admitted(device)
    }

    /// Returns whether `group` of volume `id` has fewer in-sync replicas on admitted nodes than the volume should have.
    pub(in crate::state) fn lacks_admitted_replicas(&self, id: VolumeId, group: &Group) -> bool {
        let admitted = group.in_sync.iter().filter(|device| self.is_device_admitted(device));
        admitted.count() < usize::from(self.volumes[&id].replicas)
    }

    /// Returns the credentials that are not admitted, and whose nodes have an in-sync replica of volume `id` or of one
    /// of its origins. The result is empty unless the volume has a locked snapshot.
    pub(crate) fn exposing_principals(&self, id: VolumeId) -> BTreeSet<&str> {
        if self.protection.unadmitted.is_empty() || !self.watchlist().locked.contains(&id) {
            return BTreeSet::new();
        }
        let groups = self.with_origins(id).flat_map(|id| self.groups_of(id));
        let names = groups
            .flat_map(|(_, group)| &group.in_sync)
            .map(|device| self.devices[device].principal.as_str());
        names
            .filter(|name| self.principals.get(*name).is_some_and(|it| !self.is_admitted(it)))
            .collect()
    }

    pub(in crate::state) fn admit_principal(
        &mut self,
        time_ms: u64,
        AdmitPrincipal { name, key }: &AdmitPrincipal,
    ) -> Result<Outcome, Refusal> {
        let principal = self.principal(name)?.clone();
        let refuse = |message: String| Err(Refusal::new(Code::InvalidArgument, message));
        if !principal.profile.roles.has(Role::Node) {
            return refuse(format!(
                "credential `{name}` does not have role node, so it needs no admission"
            ));
        }
        if principal.key != *key {
            return refuse(format!(
                "credential `{name}` now has the key {}: check who has rotated it with `cairn events`",
                principal.key
            ));
        }
        // The real host may still work with the old key, while an attacker has the new one.
        if principal.old_key.is_some() && !self.is_admitted(&principal) {
            return refuse(format!(
                "credential `{name}` has two keys: install the new file on its host, and run `cairn access rotate \
                 {name} --finish` first"
            ));
        }
        if self.protection.unadmitted.remove(key).is_some() {
            let details = EventDetails::PrincipalAdmitted {
                credential: name.clone(),
                key: *key,
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Principal(principal))
    }

    /// Records the admission of the keys that `logged` has added, and forgets the keys that it has removed. `before`
    /// has the principals before that command.
    pub(in crate::state) fn follow_admissions(&mut self, before: &Map<String, Principal>, logged: &Logged) {
        // A certificate does not show who had it issued, so a recovery can't trust it.
        let is_readmission = matches!(logged.command, Command::Recovery(RecoveryCommand::ReadmitPrincipal(_)));
        let has_cluster_key = logged
            .by
            .as_ref()
            .is_none_or(|caller| caller.has_cluster_key() && !is_readmission);
        // The services of a host inherit the admission of the credential that they have shared (rule SP2).
        let is_inherited = matches!(
            &logged.command,
            Command::Access(AccessCommand::SplitPrincipal(split))
                if before.get(&split.name).is_some_and(|it| self.is_admitted(it))
        );
        let after = self.principals.clone();
        for (name, old, new) in after.changes_since(before) {
            let was_admitted = old.is_some_and(|it| self.is_admitted(it));
            let [old_keys, new_keys] =
                [old, new].map(|it| BTreeSet::from_iter(it.into_iter().flat_map(Principal::keys)));
            for key in old_keys.difference(&new_keys) {
                self.protection.unadmitted.remove(key);
            }
            if has_cluster_key || is_inherited || !new.is_some_and(|it| it.profile.roles.has(Role::Node)) {
                continue;
            }
            for key in new_keys.difference(&old_keys) {
                self.protection.unadmitted.insert(*key, name.clone());
                if was_admitted && !is_readmission {
                    self.set_last_event_cause(EventCause::AdmissionEnded);
                }
            }
        }
    }
}
