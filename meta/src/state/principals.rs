//! Principals: everybody who has a credential. They are created, rotated and revoked here.

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, DeviceUuid, VolumeId};
use cairn_proto::keys::{Fingerprint, REVOKED_KEYS_MAX};
use cairn_trust::{Claims, Role, Roles};

use crate::limits::{
    PRINCIPAL_LIST_MAX, PRINCIPAL_NAME_BYTES_MAX, PRINCIPALS_MAX, REVOCATIONS_RESERVED, TENANT_BYTES_MAX,
    TEXT_BYTES_MAX,
};
use crate::state::codec::record;
use crate::state::devices::formats;
use crate::state::events::{Event, EventKind};
use crate::state::model::{Device, DeviceState, State};
use crate::state::{Outcome, Refusal, is_name};

record! {
    /// What a principal is. It never changes: `--replace` makes a new principal.
    #[derive(Default)]
    pub struct Profile {
        /// Its roles.
        pub roles: Roles,
        /// Its tenants; empty for all.
        pub tenants: Vec<String>,
        /// The volumes of a guest.
        pub volumes: Vec<VolumeId>,
        /// DNS names and IP addresses for its certificate.
        pub hosts: Vec<String>,
    }
}

record! {
    /// The owner of a credential.
    pub struct Principal {
        /// What it is.
        pub profile: Profile,
        /// Its newest key.
        pub key: Fingerprint,
        /// The key before, while a rotation is not finished.
        pub old_key: Option<Fingerprint>,
        /// Whether the newest key has made a call since the rotation.
        pub is_key_used: bool,
        /// When the newest key was registered, as Unix time in milliseconds.
        pub created_ms: u64,
        /// When the principal ends, as Unix time in milliseconds.
        pub expires_ms: Option<u64>,
    }
}

record! {
    /// Registers a principal. The same key again changes nothing.
    pub struct CreatePrincipal {
        /// Its name.
        pub name: String,
        /// Its key.
        pub key: Fingerprint,
        /// What it is.
        pub profile: Profile,
        /// How long it lives, in milliseconds; `None` for ever.
        pub lifetime_ms: Option<u64>,
        /// Revokes the keys of a principal that has the name already.
        pub replace: bool,
        /// Replaces a node's principal even if a volume stops.
        pub force: bool,
        /// Devices that the proposer takes for dead.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Gives a principal a second key. The same key again changes nothing.
    pub struct RotatePrincipal {
        /// Which principal.
        pub name: String,
        /// The new key.
        pub key: Fingerprint,
        /// How long it lives from now on, in milliseconds; `None` for as long as the last time.
        pub lifetime_ms: Option<u64>,
    }
}

record! {
    /// Notes that the new key of a rotation has made a call.
    pub struct NoteKeyUsed {
        /// Which principal.
        pub name: String,
        /// The new key. If the principal has a newer one, nothing changes.
        pub key: Fingerprint,
    }
}

record! {
    /// Revokes the old key of a rotation.
    pub struct FinishRotation {
        /// Which principal.
        pub name: String,
        /// The new key. If the principal has a newer one, nothing changes.
        pub key: Fingerprint,
    }
}

record! {
    /// Shuts a principal out.
    pub struct RevokePrincipal {
        /// Which principal.
        pub name: String,
        /// Even if a volume stops without its devices.
        pub force: bool,
        /// Devices that the proposer takes for dead.
        pub silent: Vec<DeviceId>,
    }
}

record! {
    /// Lets another principal serve a device, after the disk was moved to its host.
    pub struct AssignDevice {
        /// The device, in all its formats.
        pub device: DeviceUuid,
        /// The principal.
        pub name: String,
    }
}

impl Principal {
    /// Its one or two keys, the newest first.
    pub fn keys(&self) -> impl Iterator<Item = Fingerprint> + use<> {
        std::iter::once(self.key).chain(self.old_key)
    }

    /// Whether it runs a service, so that guests or backups depend on its keys.
    pub fn is_host(&self) -> bool {
        [Role::Node, Role::Hypervisor, Role::Mover]
            .into_iter()
            .any(|role| self.profile.roles.has(role))
    }

    /// What its certificate says. Role `meta` is never in it.
    pub fn claims(&self, name: &str) -> Claims {
        Claims {
            name: name.to_string(),
            roles: self.profile.roles.without(Role::Meta),
            tenants: self.profile.tenants.clone(),
            volumes: self.profile.volumes.clone(),
            expires_unix_s: self.expires_ms.map(|end_ms| end_ms.div_ceil(1000)),
        }
    }
}

impl State {
    /// The principal of this name.
    ///
    /// # Errors
    /// `principal-not-found`.
    pub fn principal(&self, name: &str) -> Result<&Principal, Refusal> {
        check_name(name, "credential", PRINCIPAL_NAME_BYTES_MAX)?;
        self.principals.get(name).ok_or_else(|| {
            let words = format!("there is no credential `{name}`: `cairn access list` shows those that exist");
            Refusal::new(Code::PrincipalNotFound, words)
        })
    }

    /// Whether the principal that served the device was revoked.
    pub fn is_shut_out(&self, device: &Device) -> bool {
        !device.principal.is_empty() && !self.principals.contains_key(&device.principal)
    }

    pub(super) fn create_principal(&mut self, time_ms: u64, command: &CreatePrincipal) -> Result<Outcome, Refusal> {
        let CreatePrincipal { name, key, profile, .. } = command;
        check_name(name, "credential", PRINCIPAL_NAME_BYTES_MAX)?;
        check_profile(profile, command.lifetime_ms)?;
        match self.principals.get(name) {
            Some(known) if known.key == *key && known.profile == *profile => {
                return Ok(Outcome::Principal(known.clone()));
            }
            Some(_) if !command.replace => {
                let words = format!(
                    "there is a credential `{name}` already: `cairn access rotate {name}` renews it, and --replace \
                     revokes it at once"
                );
                return Err(Refusal::new(Code::NameTaken, words));
            }
            None if self.principals.len() >= PRINCIPALS_MAX => {
                let words = format!("the cluster has {PRINCIPALS_MAX} credentials, which is the limit: revoke some");
                return Err(Refusal::new(Code::TooMany, words));
            }
            _ => self.check_new_key(*key)?,
        }
        if self.principals.contains_key(name) {
            self.shut_out(time_ms, name, command.force, &command.silent)?;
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
        let message = format!("credential `{name}` ({key}) was created with role {}", profile.roles);
        self.note(Event::new(time_ms, EventKind::PrincipalCreated, message));
        Ok(Outcome::Principal(principal))
    }

    pub(super) fn rotate_principal(&mut self, time_ms: u64, command: &RotatePrincipal) -> Result<Outcome, Refusal> {
        let RotatePrincipal { name, key, lifetime_ms } = command;
        let known = self.principal(name)?.clone();
        if known.key == *key {
            return Ok(Outcome::Principal(known));
        }
        check_profile(&known.profile, *lifetime_ms)?;
        self.check_new_key(*key)?;
        // A new root gives these principals new keys, and only a new root empties a full list.
        let is_meta = known.profile.roles.has(Role::Meta);
        self.check_room_to_revoke(if is_meta {
            usize::from(known.old_key.is_some())
        } else {
            REVOCATIONS_RESERVED
        })?;
        // The key in use stays. 1. The file of a rotation is lost before it reaches its host. 2. The operator rotates
        // again. 3. If the oldest key went, the host would be shut out.
        let (kept, dropped) = match known.old_key {
            Some(old) if !known.is_key_used => (old, Some(known.key)),
            old => (known.key, old),
        };
        self.revoked.extend(dropped);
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
        let message = format!("credential `{name}` has the new key {key}");
        self.note(Event::new(time_ms, EventKind::PrincipalRotated, message));
        Ok(Outcome::Principal(principal))
    }

    pub(super) fn note_key_used(&mut self, command: &NoteKeyUsed) -> Result<Outcome, Refusal> {
        if let Some(principal) = self.principals.get_mut(&command.name) {
            principal.is_key_used |= principal.key == command.key;
        }
        Ok(Outcome::Done)
    }

    pub(super) fn finish_rotation(&mut self, time_ms: u64, command: &FinishRotation) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let mut principal = self.principal(name)?.clone();
        if let Some(old) = principal.old_key.take_if(|_| principal.key == command.key) {
            self.check_room_to_revoke(1)?;
            self.revoked.push(old);
            self.principals.insert(name.clone(), principal.clone());
            let message = format!("the old key {old} of credential `{name}` was revoked");
            self.note(Event::new(time_ms, EventKind::RotationFinished, message));
        }
        Ok(Outcome::Principal(principal))
    }

    pub(super) fn revoke_principal(&mut self, time_ms: u64, command: &RevokePrincipal) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let principal = self.shut_out(time_ms, name, command.force, &command.silent)?;
        let mut failed = Vec::new();
        let cause = format!("credential `{name}` was revoked");
        for id in Vec::from_iter(self.lookup().devices_by_principal.of(name).copied()) {
            let device = self.devices.get_mut(&id).expect("it was just found");
            if device.state == DeviceState::Active {
                (device.state, device.trouble) = (DeviceState::Failed, cause.clone());
                failed.push(id);
            }
        }
        for id in failed {
            let message = format!("{} counts as failed", self.device_message(&id));
            self.note_device(
                Event::new(time_ms, EventKind::DeviceFailed, message).because(&cause),
                id,
            );
        }
        Ok(Outcome::Principal(principal))
    }

    /// Removes a principal, revokes its keys, and takes its volumes away.
    ///
    /// The replicas of these volumes count as unequal, so a repair worker seals a new generation. *Why:* 1. A hypervisor
    /// is revoked. 2. A node restarts while meta is away, and has no list. 3. The hypervisor writes there again.
    fn shut_out(&mut self, time_ms: u64, name: &str, force: bool, silent: &[DeviceId]) -> Result<Principal, Refusal> {
        let principal = self.principal(name)?.clone();
        self.check_room_to_revoke(principal.keys().count())?;
        if !force {
            self.check_dispensable(name, silent)?;
        }
        self.revoked.extend(principal.keys());
        self.remove_principal(time_ms, name, principal.key);
        Ok(principal)
    }

    /// Removes a principal whose keys are revoked.
    pub(super) fn remove_principal(&mut self, time_ms: u64, name: &str, key: Fingerprint) {
        self.principals.remove(name);
        self.recovery.returned.remove(name);
        // Nobody waits for these, and the host's next credential shall get their names.
        for export in Vec::from_iter(self.lookup().exports_by_principal.of(name).cloned()) {
            self.exports.remove(&export);
        }
        let volumes = Vec::from_iter(self.lookup().volumes_by_holder.of(name).copied());
        let held = volumes.len();
        for id in volumes {
            let volume = self.volumes.get_mut(&id).expect("it was just found");
            (volume.holder, volume.replicas_equal, volume.holder_revoked) = (None, false, true);
        }
        let message = format!("credential `{name}` ({key}) was revoked; volumes that it held: {held}");
        self.note(Event::new(time_ms, EventKind::PrincipalRevoked, message));
    }

    /// Refuses if a group could not acknowledge writes without the devices of this principal.
    fn check_dispensable(&self, name: &str, silent: &[DeviceId]) -> Result<(), Refusal> {
        let silent = std::collections::BTreeSet::from_iter(silent);
        let is_theirs = |id: &DeviceId| self.devices[id].principal == name;
        let stays =
            |id: &&DeviceId| !is_theirs(id) && self.devices[*id].state == DeviceState::Active && !silent.contains(id);
        let devices = self.lookup().devices_by_principal.of(name);
        let groups = self.resolve(devices.flat_map(|device| self.groups_on(device)));
        for (_, volume, group) in groups.filter(|(_, _, group)| group.in_sync.iter().any(is_theirs)) {
            let needed = if volume.allow_single_replica {
                1
            } else {
                volume.write_quorum
            };
            if group.in_sync.iter().filter(stays).count() < usize::from(needed) {
                let words = format!(
                    "volume `{}` would stop without the devices of `{name}`: drain their node first, or say --force",
                    volume.name
                );
                return Err(Refusal::new(Code::NotEnoughDevices, words));
            }
        }
        Ok(())
    }

    pub(super) fn assign_device(&mut self, time_ms: u64, command: &AssignDevice) -> Result<Outcome, Refusal> {
        let AssignDevice { device: uuid, name } = command;
        if !self.principal(name)?.profile.roles.has(Role::Node) {
            let words = format!("`{name}` does not have role node: name the credential of the device's new host");
            return Err(Refusal::new(Code::InvalidArgument, words));
        }
        let mut last = None;
        self.devices.change_range(formats(*uuid), |id, device| {
            device.principal.clone_from(name);
            last = Some(*id);
        });
        let words = format!("there is no device {uuid}: `cairn node show` lists the devices of a node");
        let id = last.ok_or_else(|| Refusal::new(Code::DeviceNotFound, words))?;
        let message = format!("{} was assigned to `{name}`", self.device_message(&id));
        self.note_device(Event::new(time_ms, EventKind::DeviceAssigned, message), id);
        Ok(Outcome::Done)
    }

    fn check_new_key(&self, key: Fingerprint) -> Result<(), Refusal> {
        if self.revoked.contains(&key) || self.lookup().principals_by_key.of(key).next().is_some() {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("key {key} was used before: generate a new one"),
            ));
        }
        Ok(())
    }

    fn check_room_to_revoke(&self, keys: usize) -> Result<(), Refusal> {
        if self.revoked.len() + keys <= REVOKED_KEYS_MAX {
            return Ok(());
        }
        let words = format!(
            "the list of revoked keys has {} of {REVOKED_KEYS_MAX} entries, and the last {REVOCATIONS_RESERVED} are \
             kept for `cairn access revoke`: `cairn access rotate-root` empties the list",
            self.revoked.len()
        );
        Err(Refusal::new(Code::TooMany, words))
    }
}

/// Checks the name of a volume, a credential or a tenant.
pub(super) fn check_name(name: &str, what: &str, bytes_max: usize) -> Result<(), Refusal> {
    if is_name(name, bytes_max) {
        return Ok(());
    }
    let words = format!(
        "`{}` can't name a {what}: use 1 to {bytes_max} letters, digits, `-`, `_`, `.`, and begin with \
         a letter or a digit",
        name.escape_debug().take(40).collect::<String>()
    );
    Err(Refusal::new(Code::InvalidName, words))
}

fn check_profile(profile: &Profile, lifetime_ms: Option<u64>) -> Result<(), Refusal> {
    let Profile {
        roles,
        tenants,
        volumes,
        hosts,
    } = profile;
    let refuse = |words: &str| Err(Refusal::new(Code::InvalidArgument, words));
    let has_any = |wanted: &[Role]| wanted.iter().any(|role| roles.has(*role));
    let is_host = |host: &String| is_name(host, TEXT_BYTES_MAX) || host.parse::<std::net::IpAddr>().is_ok();
    if !has_any(&Role::ALL) {
        return refuse("a credential needs a role: say --role");
    }
    if tenants.len().max(volumes.len()).max(hosts.len()) > PRINCIPAL_LIST_MAX {
        return refuse(&format!(
            "name at most {PRINCIPAL_LIST_MAX} tenants, volumes and hosts each"
        ));
    }
    if !hosts.iter().all(is_host) || hosts.iter().map(String::len).sum::<usize>() > TEXT_BYTES_MAX {
        return refuse(&format!(
            "give hosts as DNS names or IP addresses, at most {TEXT_BYTES_MAX} bytes in all"
        ));
    }
    if roles.has(Role::Guest) && *roles != Roles::of(&[Role::Guest]) {
        return refuse("a guest can have no other role: create two credentials");
    }
    if roles.has(Role::Guest) == volumes.is_empty() {
        return refuse("--role guest and --volume go together: give both, or limit other roles with --tenant");
    }
    if !tenants.is_empty() && has_any(&[Role::Operator, Role::Meta, Role::Mover, Role::Guest]) {
        return refuse("tenants can't limit the roles operator, meta, mover and guest: leave --tenant out");
    }
    if lifetime_ms.is_some() && has_any(&[Role::Meta, Role::Node, Role::Hypervisor]) {
        return refuse("the roles meta, node and hypervisor never expire, or disks would stop: leave --expires out");
    }
    tenants
        .iter()
        .try_for_each(|tenant| check_name(tenant, "tenant", TENANT_BYTES_MAX))
}
