//! Creates, rotates and revokes principals: the hosts, people and tools that have a credential for the cluster.

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::keys::{Fingerprint, REVOKED_KEYS_MAX};
use cairn_trust::{Claims, Role, Roles};

use crate::limits::{
    PRINCIPAL_LIST_MAX, PRINCIPAL_NAME_BYTES_MAX, PRINCIPALS_MAX, REVOCATIONS_RESERVED, TENANT_BYTES_MAX,
    TEXT_BYTES_MAX,
};
use crate::state::codec::record;
use crate::state::events::{Event, EventCause, EventDetails};
use crate::state::model::{Device, DeviceState, State};
use crate::state::nodes::devices::incarnation_range;
use crate::state::{Outcome, Refusal, is_name};

record! {
    /// The permissions of a principal (a host, person or tool with a credential): its roles, and the tenants or volumes
    /// that it is restricted to. Immutable: `--replace` creates a new principal instead.
    #[derive(Default)]
    pub struct PrincipalProfile {
        /// Roles granted to the principal.
        pub roles: Roles,
        /// Tenants that the principal is restricted to. Empty means all tenants.
        pub tenants: Vec<String>,
        /// For a principal with role `guest`: the volumes that it may access.
        pub volumes: Vec<VolumeId>,
        /// DNS names and IP addresses to include in the principal's certificate.
        pub hosts: Vec<String>,
    }
}

record! {
    /// Record of a principal: a host, person or tool that has a credential for the cluster.
    pub struct Principal {
        /// The principal's roles, and the tenants or volumes that it is restricted to.
        pub profile: PrincipalProfile,
        /// Fingerprint of the principal's newest key.
        pub key: Fingerprint,
        /// Fingerprint of the previous key, which stays valid until the key rotation is finished.
        pub old_key: Option<Fingerprint>,
        /// Whether any request has been made with the newest key since the rotation.
        pub is_key_used: bool,
        /// Unix time in milliseconds at which the newest key was registered.
        pub created_ms: u64,
        /// Unix time in milliseconds at which the principal expires; `None` for never.
        pub expires_ms: Option<u64>,
    }
}

record! {
    /// Command that registers a principal. Repeating it with the same key changes nothing.
    pub struct CreatePrincipal {
        /// Name of the new principal.
        pub name: String,
        /// Fingerprint of the principal's key.
        pub key: Fingerprint,
        /// The new principal's roles, and the tenants or volumes that it is restricted to.
        pub profile: PrincipalProfile,
        /// Lifetime of the principal in milliseconds; `None` means that it never expires.
        pub lifetime_ms: Option<u64>,
        /// Whether to replace an existing principal of the same name, revoking its keys.
        pub replace: bool,
        /// Whether to replace a node's principal even if that makes a volume unavailable.
        pub force: bool,
        /// Devices that the proposer considers dead. They count as down in the check that no volume becomes unavailable
        /// when an existing principal is replaced.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that starts a key rotation by giving a principal a second key. Repeating it with the same key changes
    /// nothing.
    pub struct RotatePrincipal {
        /// Name of the principal.
        pub name: String,
        /// Fingerprint of the new key.
        pub key: Fingerprint,
        /// New lifetime of the principal in milliseconds, counted from now. `None` reuses the previous lifetime.
        pub lifetime_ms: Option<u64>,
    }
}

record! {
    /// Command that records that a request has been made with a principal's new key during a key rotation.
    pub struct NoteKeyUsed {
        /// Name of the principal.
        pub name: String,
        /// Fingerprint of the new key. If the principal has an even newer key, the command does nothing.
        pub key: Fingerprint,
    }
}

record! {
    /// Command that finishes a key rotation by revoking the principal's old key.
    pub struct FinishRotation {
        /// Name of the principal.
        pub name: String,
        /// Fingerprint of the new key. If the principal has an even newer key, the command does nothing.
        pub key: Fingerprint,
    }
}

record! {
    /// Command that removes a principal and revokes its keys.
    pub struct RevokePrincipal {
        /// Name of the principal to revoke.
        pub name: String,
        /// Whether to proceed even if a volume becomes unavailable without the principal's devices.
        pub force: bool,
        /// Devices that the proposer considers dead. They count as down in the check that no volume becomes unavailable
        /// without the revoked principal's devices.
        pub unresponsive: Vec<DeviceId>,
    }
}

record! {
    /// Command that lets another principal serve a device, after the disk has been moved to that principal's host.
    pub struct AssignDevice {
        /// UUID of the disk. The assignment covers all device records of the disk, including those from before it was
        /// reformatted.
        pub device: DeviceUuid,
        /// Name of the principal that will serve the device.
        pub name: String,
    }
}

impl Principal {
    /// Iterates over the principal's valid keys, newest first: two during a rotation, otherwise one.
    pub fn keys(&self) -> impl Iterator<Item = Fingerprint> + use<> {
        std::iter::once(self.key).chain(self.old_key)
    }

    /// Returns whether the principal is the identity of a long-running service (a storage node, a hypervisor or a
    /// backup worker), so that VMs or backups depend on its keys.
    pub fn is_host(&self) -> bool {
        [Role::Node, Role::Hypervisor, Role::Mover]
            .into_iter()
            .any(|role| self.profile.roles.has(role))
    }

    /// Returns the claims (name, roles, restrictions and expiry) to put into the principal's certificate. They never
    /// include role `meta`, which only possession of the cluster key confers.
    pub fn claims(&self, name: &str) -> Claims {
        Claims {
            name: name.to_string(),
            roles: self.profile.roles.without(Role::Meta),
            tenants: self.profile.tenants.clone(),
            volumes: self.profile.volumes.clone(),
            expires_unix_s: self.expires_ms.map(|end_ms| end_ms.div_ceil(1000)),
            is_session: false,
        }
    }
}

impl State {
    /// Looks up a principal by name.
    ///
    /// # Errors
    /// `principal-not-found`.
    pub fn principal(&self, name: &str) -> Result<&Principal, Refusal> {
        check_name(name, "credential", PRINCIPAL_NAME_BYTES_MAX)?;
        self.principals.get(name).ok_or_else(|| {
            let text = format!("credential `{name}` not found: see `cairn access list`");
            Refusal::new(Code::PrincipalNotFound, text)
        })
    }

    /// Returns whether the principal that served `device` has been revoked.
    pub fn is_device_revoked(&self, device: &Device) -> bool {
        !device.principal.is_empty() && !self.principals.contains_key(&device.principal)
    }

    pub(in crate::state) fn create_principal(
        &mut self,
        time_ms: u64,
        command: &CreatePrincipal,
    ) -> Result<Outcome, Refusal> {
        let CreatePrincipal { name, key, profile, .. } = command;
        check_name(name, "credential", PRINCIPAL_NAME_BYTES_MAX)?;
        check_profile(profile, command.lifetime_ms)?;
        match self.principals.get(name) {
            Some(known) if known.key == *key && known.profile == *profile => {
                return Ok(Outcome::Principal(known.clone()));
            }
            Some(_) if !command.replace => {
                let text = format!(
                    "credential `{name}` already exists: renew it with `cairn access rotate {name}`, or use \
                     --replace to revoke it immediately and create a new one"
                );
                return Err(Refusal::new(Code::NameTaken, text));
            }
            None if self.principals.len() >= PRINCIPALS_MAX => {
                let text = format!(
                    "the cluster has reached the limit of {PRINCIPALS_MAX} credentials: revoke unused credentials"
                );
                return Err(Refusal::new(Code::TooMany, text));
            }
            _ => self.check_new_key(*key)?,
        }
        if self.principals.contains_key(name) {
            self.revoke_and_remove(time_ms, name, command.force, &command.unresponsive)?;
        }
        let principal = Principal {
            profile: profile.clone(),
            key: *key,
            old_key: None,
            is_key_used: false,
            created_ms: time_ms,
            expires_ms: command.lifetime_ms.map(|lifetime| time_ms.saturating_add(lifetime)),
        };
        self.principals.insert(name.clone(), principal.clone());
        self.note_refreshed(*key);
        let details = EventDetails::PrincipalCreated {
            credential: name.clone(),
            key: *key,
            roles: profile.roles,
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Principal(principal))
    }

    pub(in crate::state) fn rotate_principal(
        &mut self,
        time_ms: u64,
        command: &RotatePrincipal,
    ) -> Result<Outcome, Refusal> {
        let RotatePrincipal { name, key, lifetime_ms } = command;
        let known = self.principal(name)?.clone();
        if known.key == *key {
            return Ok(Outcome::Principal(known));
        }
        check_profile(&known.profile, *lifetime_ms)?;
        self.check_new_key(*key)?;
        // Principals with role `meta` may use the reserved slots: a root rotation gives them new keys, and only a root
        // rotation empties a full revocation list.
        let is_meta = known.profile.roles.has(Role::Meta);
        self.check_room_to_revoke(if is_meta {
            usize::from(known.old_key.is_some())
        } else {
            REVOCATIONS_RESERVED
        })?;
        // Keep the key that is actually in use. Otherwise:
        //
        // 1. The credential file of a rotation is lost before it reaches its host.
        // 2. The operator rotates again.
        // 3. The oldest key is revoked, and the host is locked out.
        let (kept, dropped) = match known.old_key {
            Some(old) if !known.is_key_used => (old, Some(known.key)),
            old => (known.key, old),
        };
        self.trust.revoke(dropped);
        self.recovery.returned.remove(name);
        let lifetime_ms = lifetime_ms.or(known.expires_ms.map(|end| end.saturating_sub(known.created_ms)));
        let principal = Principal {
            profile: known.profile,
            key: *key,
            old_key: Some(kept),
            is_key_used: false,
            created_ms: time_ms,
            expires_ms: lifetime_ms.map(|lifetime| time_ms.saturating_add(lifetime)),
        };
        self.principals.insert(name.clone(), principal.clone());
        self.note_refreshed(*key);
        let details = EventDetails::PrincipalRotated {
            credential: name.clone(),
            key: *key,
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Principal(principal))
    }

    pub(in crate::state) fn note_key_used(&mut self, command: &NoteKeyUsed) -> Result<Outcome, Refusal> {
        if let Some(principal) = self.principals.get_mut(&command.name) {
            principal.is_key_used |= principal.key == command.key;
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn finish_rotation(
        &mut self,
        time_ms: u64,
        command: &FinishRotation,
    ) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let mut principal = self.principal(name)?.clone();
        if let Some(old) = principal.old_key.take_if(|_| principal.key == command.key) {
            self.check_room_to_revoke(1)?;
            self.trust.revoke([old]);
            // A thief of the old key may have set a password with it (rule SI4).
            self.forget_logins(name);
            self.principals.insert(name.clone(), principal.clone());
            let details = EventDetails::RotationFinished {
                credential: name.clone(),
                old_key: old,
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Principal(principal))
    }

    pub(in crate::state) fn revoke_principal(
        &mut self,
        time_ms: u64,
        command: &RevokePrincipal,
    ) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let principal = self.revoke_with_devices(time_ms, name, command.force, &command.unresponsive)?;
        if principal.profile.roles.has(Role::Meta) {
            self.expose_root(name);
        }
        Ok(Outcome::Principal(principal))
    }

    /// Revokes a principal for good, and marks its devices as failed.
    pub(in crate::state) fn revoke_with_devices(
        &mut self,
        time_ms: u64,
        name: &str,
        force: bool,
        unresponsive: &[DeviceId],
    ) -> Result<Principal, Refusal> {
        let principal = self.revoke_and_remove(time_ms, name, force, unresponsive)?;
        self.hosts.credentials.remove(name);
        let mut failed = Vec::new();
        let cause = EventCause::CredentialRevoked {
            credential: name.to_string(),
        };
        for id in Vec::from_iter(self.lookup().devices_by_principal.of(name).copied()) {
            let device = self.devices.get_mut(&id).expect("it was just found");
            if device.state == DeviceState::Active {
                (device.state, device.problem) = (DeviceState::Failed, cause.to_string());
                failed.push(id);
            }
        }
        for id in failed {
            let details = EventDetails::DeviceRevoked {
                device: self.device_name(&id),
            };
            self.log_device_event(Event::new(time_ms, details).with_cause(cause.clone()), id);
        }
        Ok(principal)
    }

    /// Removes a principal (an authenticated host, person or tool), revokes its keys, and detaches the volumes that it
    /// has attached.
    ///
    /// The replicas of those volumes are marked as possibly different. That makes a storage node attach each volume for
    /// repair under a new fencing token, after which the devices reject the old writer. Otherwise:
    ///
    /// 1. A hypervisor is revoked.
    /// 2. A node restarts while the metadata service is down, and so has no revocation list.
    /// 3. The hypervisor writes to that node again.
    fn revoke_and_remove(
        &mut self,
        time_ms: u64,
        name: &str,
        force: bool,
        unresponsive: &[DeviceId],
    ) -> Result<Principal, Refusal> {
        let principal = self.principal(name)?.clone();
        self.check_room_to_revoke(principal.keys().count())?;
        if !force {
            self.check_dispensable(name, unresponsive)?;
        }
        self.trust.revoke(principal.keys());
        self.remove_principal(time_ms, name, principal.key);
        Ok(principal)
    }

    /// Removes a principal whose keys are already revoked. Also drops the records of its processes that export volumes
    /// to VMs, and detaches the volumes that it has attached.
    pub(in crate::state) fn remove_principal(&mut self, time_ms: u64, name: &str, key: Fingerprint) {
        self.principals.remove(name);
        self.forget_logins(name);
        self.recovery.returned.remove(name);
        // These exports will not return, and the host's next credential should be able to reuse their names.
        for export in Vec::from_iter(self.lookup().exports_by_principal.of(name).cloned()) {
            self.forget_export(&export);
        }
        let volumes = Vec::from_iter(self.lookup().volumes_by_holder.of(name).copied());
        let detached = volumes.len() as u64;
        for id in volumes {
            let volume = self.volumes.get_mut(&id).expect("it was just found");
            (volume.holder, volume.replicas_equal, volume.holder_revoked) = (None, false, true);
        }
        let details = EventDetails::PrincipalRevoked {
            credential: name.to_string(),
            key,
            detached,
        };
        self.log_event(Event::new(time_ms, details));
    }

    /// Fails if some group could not acknowledge writes without the devices of principal `name`.
    fn check_dispensable(&self, name: &str, unresponsive: &[DeviceId]) -> Result<(), Refusal> {
        let unresponsive = std::collections::BTreeSet::from_iter(unresponsive);
        let is_theirs = |id: &DeviceId| self.devices[id].principal == name;
        let stays = |id: &&DeviceId| {
            !is_theirs(id) && self.devices[*id].state == DeviceState::Active && !unresponsive.contains(id)
        };
        let devices = self.lookup().devices_by_principal.of(name);
        let groups = self.resolve(devices.flat_map(|device| self.groups_on(device)));
        for (_, volume, group) in groups.filter(|(_, _, group)| group.in_sync.iter().any(is_theirs)) {
            let needed = if volume.allow_single_replica {
                1
            } else {
                volume.write_quorum
            };
            if group.in_sync.iter().filter(stays).count() < usize::from(needed) {
                let text = format!(
                    "volume `{}` would become unavailable without the devices that use credential `{name}`: drain \
                     their node first, or use --force",
                    volume.name
                );
                return Err(Refusal::new(Code::NotEnoughDevices, text));
            }
        }
        Ok(())
    }

    pub(in crate::state) fn assign_device(&mut self, time_ms: u64, command: &AssignDevice) -> Result<Outcome, Refusal> {
        let AssignDevice { device: uuid, name } = command;
        if !self.principal(name)?.profile.roles.has(Role::Node) {
            let text =
                format!("credential `{name}` does not have role node: specify the credential of the device's new host");
            return Err(Refusal::new(Code::InvalidArgument, text));
        }
        let mut last = None;
        self.devices.change_range(incarnation_range(*uuid), |id, device| {
            device.principal.clone_from(name);
            last = Some(*id);
        });
        let text = format!("device {uuid} not found: `cairn node show` lists the devices of a node");
        let id = last.ok_or_else(|| Refusal::new(Code::DeviceNotFound, text))?;
        self.confirm_move(*uuid);
        let details = EventDetails::DeviceAssigned {
            device: self.device_name(&id),
            credential: name.clone(),
        };
        self.log_device_event(Event::new(time_ms, details), id);
        Ok(Outcome::Done)
    }

    fn check_new_key(&self, key: Fingerprint) -> Result<(), Refusal> {
        if self.revoked().contains(&key) || self.lookup().principals_by_key.of(key).next().is_some() {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("key {key} was used before: generate a new one"),
            ));
        }
        Ok(())
    }

    pub(in crate::state) fn check_room_to_revoke(&self, keys: usize) -> Result<(), Refusal> {
        if self.revoked().len() + keys <= REVOKED_KEYS_MAX {
            return Ok(());
        }
        let text = format!(
            "the key revocation list is nearly full ({} of {REVOKED_KEYS_MAX} entries, the last \
             {REVOCATIONS_RESERVED} are reserved for `cairn access revoke`): run `cairn access rotate-root` to empty \
             it",
            self.revoked().len()
        );
        Err(Refusal::new(Code::TooMany, text))
    }
}

/// Validates the name of a volume, credential, tenant or similar object. `what` names the kind in the error message.
pub(in crate::state) fn check_name(name: &str, what: &str, bytes_max: usize) -> Result<(), Refusal> {
    if is_name(name, bytes_max) {
        return Ok(());
    }
    let text = format!(
        "`{}` is not a valid {what} name: use 1 to {bytes_max} letters, digits, `-`, `_`, `.`, and begin with a \
         letter or a digit",
        name.escape_debug().take(40).collect::<String>()
    );
    Err(Refusal::new(Code::InvalidName, text))
}

fn check_profile(profile: &PrincipalProfile, lifetime_ms: Option<u64>) -> Result<(), Refusal> {
    let PrincipalProfile {
        roles,
        tenants,
        volumes,
        hosts,
    } = profile;
    let refuse = |text: &str| Err(Refusal::new(Code::InvalidArgument, text));
    let has_any = |wanted: &[Role]| wanted.iter().any(|role| roles.has(*role));
    let is_host = |host: &String| is_name(host, TEXT_BYTES_MAX) || host.parse::<std::net::IpAddr>().is_ok();
    if !has_any(&Role::ALL) {
        return refuse("a credential needs a role: specify --role");
    }
    if tenants.len().max(volumes.len()).max(hosts.len()) > PRINCIPAL_LIST_MAX {
        return refuse(&format!(
            "a credential can list at most {PRINCIPAL_LIST_MAX} each of tenants, volumes and hosts"
        ));
    }
    if !hosts.iter().all(is_host) || hosts.iter().map(String::len).sum::<usize>() > TEXT_BYTES_MAX {
        return refuse(&format!(
            "hosts must be DNS names or IP addresses, at most {TEXT_BYTES_MAX} bytes in total"
        ));
    }
    if roles.has(Role::Guest) && *roles != Roles::of(&[Role::Guest]) {
        return refuse("role guest cannot be combined with other roles: create two credentials");
    }
    if roles.has(Role::Console) && *roles != Roles::of(&[Role::Console]) {
        return refuse("role console cannot be combined with other roles: create two credentials");
    }
    if roles.has(Role::Console) && !tenants.is_empty() {
        return refuse("role console cannot be restricted to tenants: restrict the people who sign in");
    }
    if roles.has(Role::Guest) == volumes.is_empty() {
        return refuse(
            "--role guest and --volume must be used together: specify both, or restrict other roles with --tenant",
        );
    }
    if !tenants.is_empty() && has_any(&[Role::Operator, Role::Meta, Role::Mover, Role::Guest]) {
        return refuse("the roles operator, meta, mover and guest cannot be restricted to tenants: omit --tenant");
    }
    if lifetime_ms.is_some() && has_any(&[Role::Meta, Role::Node, Role::Hypervisor]) {
        return refuse(
            "credentials with role meta, node or hypervisor cannot expire, because that would stop volume I/O: omit \
             --expires",
        );
    }
    tenants
        .iter()
        .try_for_each(|tenant| check_name(tenant, "tenant", TENANT_BYTES_MAX))
}
