//! Hosts: the machines that an operator manages as a unit, each with its services and their credentials.
//! `meta/DESIGN.md` has the rules HO1 to HO6.
//!
//! A host has no record of its own. A credential belongs to a host, and a service follows its credential.
//! `inventory.rs` derives the hosts from that. Commands list the parts of a host explicitly, so `apply` does not depend
//! on the derivation.

mod exposure;
mod inventory;
mod maintenance;
mod removal;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, NodeId};
use cairn_trust::Role;

pub(crate) use self::inventory::{Inventory, host_of, hosts_of_node};
pub use self::maintenance::{EndHostMaintenance, HostProcesses, MaintenanceWindow, StartHostMaintenance};
pub use self::removal::{DrainHost, FinishHostDrain, HostDrain, RemoveHost, RemovedHost};
use crate::limits::{PRINCIPAL_LIST_MAX, PRINCIPAL_NAME_BYTES_MAX};
use crate::state::access::principals::check_name;
use crate::state::access::{Access, Rpc};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

tables! {
    /// The replicated records about hosts.
    pub(crate) struct Hosts {
        /// The recorded host of each credential, by the credential's name.
        pub(crate) credentials: Map<String, String>,
        /// The name of the credential that each metadata server runs with, by member id.
        pub(crate) members: BTreeMap<u64, String>,
        /// The hosts in maintenance.
        pub(crate) maintenance: Map<String, MaintenanceWindow>,
        /// The hosts that are being drained for their removal.
        pub(crate) drains: Map<String, HostDrain>,
        /// The latest removals, so that a repeated request gets the result.
        pub(crate) removed: Map<String, RemovedHost>,
        /// The nodes of removed hosts that groups still list. The leader removes each once it is empty.
        pub(crate) retired_nodes: BTreeSet<NodeId>,
        /// The metadata servers of removed hosts that are still members. The leader removes them one at a time.
        pub(crate) retired_members: BTreeSet<u64>,
        /// The removed hosts and revoked credentials that had the cluster key, each with the number of former roots at
        /// which the newest key that it may have is replaced.
        pub(crate) exposures: Map<String, u32>,
    }
}

record! {
    /// The services and credentials of one host.
    #[derive(Default)]
    pub struct HostParts {
        /// Names of the credentials that only this host uses.
        pub credentials: BTreeSet<String>,
        pub nodes: BTreeSet<NodeId>,
        /// Ids of the metadata servers.
        pub members: BTreeSet<u64>,
        /// Names of the exports.
        pub exports: BTreeSet<String>,
    }
}

record! {
    /// Command that records that credentials belong to a host. Idempotent.
    pub struct RegisterHost {
        /// Name of the host.
        pub host: String,
        /// Names of the credentials.
        pub credentials: BTreeSet<String>,
    }
}

record! {
    /// Command that records the credential that a metadata server runs with.
    pub struct NoteMemberCredential {
        /// Raft member id of the server.
        pub member: u64,
        /// Name of the credential.
        pub credential: String,
    }
}

impl Hosts {
    /// Drops what a metadata recovery invalidates. Member ids may be used again, and a removal that was cancelled
    /// after the backup must not resume.
    pub(super) fn reset_for_recovery(&mut self) {
        let Hosts {
            // From the backup, or lost.
            credentials: _,
            retired_nodes: _,
            exposures: _,
            // Lost on purpose.
            members,
            retired_members,
            maintenance,
            drains,
            removed,
        } = self;
        members.clear();
        retired_members.clear();
        maintenance.clear();
        drains.clear();
        removed.clear();
    }

    pub(super) fn forget_member(&mut self, id: u64) {
        self.members.remove(&id);
        self.retired_members.remove(&id);
    }
}

impl State {
    /// Iterates over the devices of `nodes`, including replaced and removed ones.
    pub(crate) fn devices_of_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) -> impl Iterator<Item = DeviceId> {
        let devices = nodes.into_iter().flat_map(|node| self.devices_of(node));
        devices.map(|(id, _)| *id)
    }

    /// Returns the number of replicas that groups list on `nodes`.
    pub(crate) fn replicas_on_nodes(&self, nodes: &BTreeSet<NodeId>) -> usize {
        let devices = self.devices_of_nodes(nodes.iter().copied());
        devices.map(|device| self.groups_on(&device).len()).sum()
    }

    /// Checks that the caller may record `command`. A service may register only its own credential, and only once, so
    /// that a compromised host can't escape its removal (rule HO1).
    pub(super) fn check_may_register(&self, access: &Access, command: &RegisterHost) -> Result<(), Refusal> {
        access.check(Rpc::RegisterHost)?;
        if access.roles.has(Role::Operator) {
            return Ok(());
        }
        if command.credentials.iter().any(|name| *name != access.name) {
            return Err(access.denied("register other credentials: use a credential with role operator"));
        }
        match self.hosts.credentials.get(&access.name) {
            Some(host) if *host != command.host => Err(access.denied(&format!(
                "leave host `{host}`: an operator can run `cairn host assign {} {}`",
                command
                    .host
                    .escape_debug()
                    .take(PRINCIPAL_NAME_BYTES_MAX)
                    .collect::<String>(),
                access.name
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn register_host(&mut self, time_ms: u64, command: &RegisterHost) -> Result<Outcome, Refusal> {
        let RegisterHost { host, credentials } = command;
        check_name(host, "host", PRINCIPAL_NAME_BYTES_MAX)?;
        if credentials.len() > PRINCIPAL_LIST_MAX {
            let message = format!("at most {PRINCIPAL_LIST_MAX} credentials can be assigned per request");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        credentials.iter().try_for_each(|name| self.principal(name).map(drop))?;
        for credential in credentials {
            if self
                .hosts
                .credentials
                .insert(credential.clone(), host.clone())
                .as_deref()
                != Some(host)
            {
                let details = EventDetails::HostAssigned {
                    host: host.clone(),
                    credential: credential.clone(),
                };
                self.log_event(Event::new(time_ms, details));
            }
        }
        Ok(Outcome::Done)
    }

    /// Returns the command that records the `credential` of metadata server `member`, unless that is recorded already.
    pub(crate) fn member_credential_update(&self, member: u64, credential: &str) -> Option<NoteMemberCredential> {
        let is_new = self.hosts.members.get(&member).is_none_or(|known| known != credential);
        let is_valid = self.members().contains_key(&member) && self.principals.contains_key(credential);
        (is_new && is_valid).then(|| NoteMemberCredential {
            member,
            credential: credential.to_string(),
        })
    }

    pub(super) fn note_member_credential(&mut self, command: &NoteMemberCredential) -> Result<Outcome, Refusal> {
        if let Some(update) = self.member_credential_update(command.member, &command.credential) {
            self.hosts.members.insert(update.member, update.credential);
        }
        Ok(Outcome::Done)
    }
}
