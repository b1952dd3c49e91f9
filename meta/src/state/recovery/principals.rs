//! Access control during a metadata recovery (rule M9): revocations survive the recovery, and a certificate alone does
//! not restore a person's rights.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::keys::{Fingerprint, PublicKey, REVOKED_KEYS_MAX};
use cairn_trust::{Role, Roles};

use crate::state::access::Caller;
use crate::state::access::root::RotateRoot;
use crate::state::codec::record;
use crate::state::command::{AccessCommand, Command, NodeCommand, RecoveryCommand};
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that restores revocations during a metadata recovery, from a list of revoked keys that a device has
    /// kept. The proposer has verified that the cluster's root key signed the list.
    pub struct RestoreRevoked {
        /// Fingerprints of the revoked keys.
        pub keys: BTreeSet<Fingerprint>,
    }
}

record! {
    /// Command that gives a principal (a host, person or tool) all its roles back, after a metadata recovery has
    /// registered it again from its certificate with only provisional rights.
    pub struct ConfirmPrincipal {
        /// Name of the principal to confirm.
        pub name: String,
    }
}

/// Returns the subset of `roles` that running guests depend on: node and hypervisor. After a metadata recovery these
/// roles take effect at once, while all others await an operator's confirmation.
pub(super) fn host_roles(roles: Roles) -> Roles {
    Roles(roles.0 & Roles::of(&[Role::Node, Role::Hypervisor]).0)
}

impl State {
    /// Removes all principals from a recovered state that has a new cluster key, because their certificates are no
    /// longer valid. Only for a state that no Raft log has yet.
    pub fn forget_principals(&mut self) {
        self.principals.clear();
        self.protection.forget_principals();
        self.hosts.credentials.clear();
        self.hosts.exposures.clear();
        self.trust.reset_for_new_root();
        self.recovery.has_new_root = true;
    }

    /// Merges a credential file's root key history, which may be newer, into a recovered state: its `former` roots, and
    /// the `rotation` that it shows to be in progress. Only for a state that no Raft log has yet.
    pub fn merge_roots(&mut self, former: &[PublicKey], rotation: Option<RotateRoot>) {
        let rotating = rotation.as_ref().map(|it| it.old);
        let unknown = self.trust.merge_roots(former, rotation);
        self.recovery.former_roots.extend(unknown.into_iter().chain(rotating));
    }

    pub(in crate::state) fn restore_revoked(
        &mut self,
        time_ms: u64,
        command: &RestoreRevoked,
    ) -> Result<Outcome, Refusal> {
        let known = BTreeSet::from_iter(self.revoked().iter().copied());
        for &key in command.keys.difference(&known) {
            if self.revoked().len() < REVOKED_KEYS_MAX {
                self.trust.revoke([key]);
            }
            self.recovery.unconfirmed.remove(&key);
            let Some(name) = self.lookup().principals_by_key.of(key).next().cloned() else {
                continue;
            };
            let Some(principal) = self.principals.get_mut(&name) else {
                continue;
            };
            match principal.keys().find(|other| *other != key) {
                Some(other) => (principal.key, principal.old_key) = (other, None),
                None => {
                    self.remove_principal(time_ms, &name, key);
                    self.hosts.credentials.remove(&name);
                }
            }
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn confirm_principal(
        &mut self,
        time_ms: u64,
        command: &ConfirmPrincipal,
    ) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let principal = self.principal(&command.name)?.clone();
        for key in principal.keys() {
            if self.recovery.unconfirmed.remove(&key).is_some() {
                let details = EventDetails::PrincipalConfirmed {
                    credential: name.clone(),
                    key,
                };
                self.log_event(Event::new(time_ms, details));
            }
        }
        Ok(Outcome::Principal(principal))
    }

    /// Returns the subset of `roles` in effect for `key`. A principal that a metadata recovery has registered again
    /// from its certificate keeps only its node and hypervisor roles until an operator confirms it.
    pub(in crate::state) fn confirmed_roles(
        &self,
        name: &str,
        key: Fingerprint,
        roles: Roles,
    ) -> Result<Roles, Refusal> {
        if !self.recovery.unconfirmed.contains_key(&key) {
            return Ok(roles);
        }
        let message = format!(
            "credential `{name}` is suspended since the metadata recovery: run `cairn access confirm {name}` on a \
             metadata host"
        );
        Some(host_roles(roles))
            .filter(|left| *left != Roles::default())
            .ok_or(Refusal::new(Code::Unauthenticated, message))
    }

    /// During a metadata recovery, refuses commands until a device has reported the list of revoked keys. Reports to
    /// the recovery, and commands from the owner of the cluster key, are exempt. Without this check:
    ///
    /// 1. An operator is revoked after the backup.
    /// 2. That operator reaches the recovering cluster first, and creates a new credential.
    pub(in crate::state) fn check_revocations_known(&self, caller: &Caller, command: &Command) -> Result<(), Refusal> {
        let is_report = matches!(
            command,
            Command::Node(NodeCommand::RegisterNode(_))
                | Command::Recovery(RecoveryCommand::NoteFound(_))
                | Command::Recovery(RecoveryCommand::RestoreRevoked(_))
                | Command::Recovery(RecoveryCommand::NoteHolding(_))
                | Command::Access(AccessCommand::NoteRootStep(_))
        );
        match is_report || caller.own_roles.is_some() || !self.recovery.reported.is_empty() {
            true => Ok(()),
            false => self.check_not_recovering(),
        }
    }
}
