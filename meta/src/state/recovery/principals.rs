//! Revocations outlast a recovery, and a certificate alone gives no person rights (rule M9).

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::keys::{Fingerprint, REVOKED_KEYS_MAX};
use cairn_trust::{Role, Roles};

use crate::state::access::Caller;
use crate::state::codec::record;
use crate::state::command::Command;
use crate::state::events::{Event, EventKind};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Revokes keys again that a device has kept. The proposer has checked the root's signature.
    pub struct RestoreRevoked {
        /// The keys.
        pub keys: BTreeSet<Fingerprint>,
    }
}

record! {
    /// Gives a principal that was listed again all its roles.
    pub struct ConfirmPrincipal {
        /// Which principal.
        pub name: String,
    }
}

/// The roles on which running guests depend. They can't wait for a person.
pub(super) fn host_roles(roles: Roles) -> Roles {
    Roles(roles.0 & Roles::of(&[Role::Node, Role::Hypervisor]).0)
}

impl State {
    pub(in crate::state) fn restore_revoked(
        &mut self,
        time_ms: u64,
        command: &RestoreRevoked,
    ) -> Result<Outcome, Refusal> {
        let known = BTreeSet::from_iter(self.revoked.iter().copied());
        for &key in command.keys.difference(&known) {
            if self.revoked.len() < REVOKED_KEYS_MAX {
                self.revoked.push(key);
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
                None => self.remove_principal(time_ms, &name, key),
            }
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn confirm_principal(
        &mut self,
        time_ms: u64,
        command: &ConfirmPrincipal,
    ) -> Result<Outcome, Refusal> {
        let (name, principal) = (&command.name, self.principal(&command.name)?.clone());
        for key in principal.keys() {
            if self.recovery.unconfirmed.remove(&key).is_some() {
                let message = format!("credential `{name}` ({key}) was confirmed");
                self.note(Event::new(time_ms, EventKind::PrincipalConfirmed, message));
            }
        }
        Ok(Outcome::Principal(principal))
    }

    /// Those of a caller's roles that count.
    pub(in crate::state) fn confirmed_roles(&self, caller: &Caller, roles: Roles) -> Result<Roles, Refusal> {
        if !self.recovery.unconfirmed.contains_key(&caller.key) {
            return Ok(roles);
        }
        let name = &caller.name;
        let words = format!(
            "`{name}` has no rights since the recovery of the metadata: on a metadata host, run \
             `cairn access confirm {name}`"
        );
        Some(host_roles(roles))
            .filter(|left| *left != Roles::default())
            .ok_or(Refusal::new(Code::Unauthenticated, words))
    }

    /// Until a device has told the revoked keys, only the cluster key decides anything. *Why:* 1. An operator is
    /// revoked after the backup. 2. It calls the recovery first, and creates another credential for itself.
    pub(in crate::state) fn check_revocations_known(&self, caller: &Caller, command: &Command) -> Result<(), Refusal> {
        let is_report = matches!(
            command,
            Command::RegisterNode(_)
                | Command::NoteFound(_)
                | Command::RestoreRevoked(_)
                | Command::NoteHolding(_)
                | Command::NoteRootStep(_)
        );
        match is_report || caller.own_roles.is_some() || !self.recovery.heard.is_empty() {
            true => Ok(()),
            false => self.check_not_recovering(),
        }
    }
}
