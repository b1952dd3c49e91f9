//! Splits the credential of a host into one credential for each of its services, so that a compromised service has
//! neither the key nor the role of another one. Rules SP1 to SP3 in `meta/DESIGN.md` give the reasons.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::keys::Fingerprint;
use cairn_trust::{Role, Roles};

use crate::state::access::principals::{CreatePrincipal, Principal, PrincipalProfile, RevokePrincipal};
use crate::state::codec::record;
use crate::state::model::State;
use crate::state::{Outcome, Refusal, invalid};

/// The roles into which a credential can be split, each with the suffix that the new credential's name gets.
const SERVICES: [(Role, &str); 3] = [
    (Role::Node, "node"),
    (Role::Hypervisor, "export"),
    (Role::Mover, "mover"),
];

record! {
    /// Command with which a principal registers a key for each of its services, or revokes itself afterwards.
    /// Repeating it with the same keys changes nothing.
    pub struct SplitPrincipal {
        /// Name of the principal to split, which must be the caller.
        pub name: String,
        /// For each service: its single role, and the fingerprint of its new key.
        pub services: Vec<(Roles, Fingerprint)>,
        /// Whether to revoke the principal, because its services have stored their credentials.
        pub finish: bool,
    }
}

/// Returns the name of the credential that a split of `name` creates for the service with `roles`.
///
/// # Errors
/// `invalid-argument`: `roles` is not exactly one of `node`, `hypervisor` and `mover`.
pub fn service_name(name: &str, roles: Roles) -> Result<String, Refusal> {
    let service = SERVICES.iter().find(|(role, _)| Roles::of(&[*role]) == roles);
    let invalid = || invalid("each service needs exactly one of the roles node, hypervisor and mover".to_string());
    service
        .map(|(_, suffix)| format!("{name}-{suffix}"))
        .ok_or_else(invalid)
}

/// Returns whether a credential with `roles` can run several services, and can therefore be split.
pub fn is_shared(roles: Roles) -> bool {
    !roles.has(Role::Meta) && SERVICES.iter().filter(|(role, _)| roles.has(*role)).count() > 1
}

impl SplitPrincipal {
    fn has_role(&self, role: Role) -> bool {
        self.services.iter().any(|(roles, _)| roles.has(role))
    }
}

impl State {
    pub(in crate::state) fn split_principal(
        &mut self,
        time_ms: u64,
        command: &SplitPrincipal,
    ) -> Result<Outcome, Refusal> {
        self.check_not_recovering()?;
        let shared = self.principal(&command.name)?.clone();
        self.check_may_split(&shared, command)?;
        // A refused command must change nothing, and each registration can still be refused.
        let mut next = self.clone();
        for (roles, key) in &command.services {
            next.register_service(time_ms, (&command.name, &shared), *roles, *key)?;
            next.update_lookup();
        }
        if command.finish {
            let revoke = RevokePrincipal {
                name: command.name.clone(),
                force: false,
                unresponsive: Vec::new(),
            };
            next.revoke_principal(time_ms, &revoke)?;
        }
        *self = next;
        Ok(Outcome::Done)
    }

    fn check_may_split(&self, shared: &Principal, command: &SplitPrincipal) -> Result<(), Refusal> {
        let name = &command.name;
        let own = shared.profile.roles;
        if !is_shared(own) {
            return Err(invalid(format!(
                "credential `{name}` can't be split: it needs two of the roles node, hypervisor and mover, and must \
                 not have role meta"
            )));
        }
        let mut names = BTreeSet::new();
        for (roles, _) in &command.services {
            if !names.insert(service_name(name, *roles)?) || !roles.iter().all(|role| own.has(role)) {
                return Err(invalid(format!(
                    "credential `{name}` has role {own}: request each of these roles at most once"
                )));
            }
        }
        if let Some(id) = self.lookup().volumes_by_holder.of(name).next() {
            return Err(invalid(format!(
                "credential `{name}` is still in use for volume `{}`: stop the services that use the credential, \
                 including cairn-block",
                self.volumes[id].name
            )));
        }
        let has_devices = self.lookup().devices_by_principal.of(name).next().is_some();
        if has_devices && !command.has_role(Role::Node) {
            return Err(invalid(format!(
                "a storage node still uses credential `{name}`: create a credential for each host"
            )));
        }
        Ok(())
    }

    /// Registers `key` for the service of `shared` that has `roles`. A node's credential takes over the nodes and
    /// devices of `shared`.
    fn register_service(
        &mut self,
        time_ms: u64,
        (shared_name, shared): (&str, &Principal),
        roles: Roles,
        key: Fingerprint,
    ) -> Result<(), Refusal> {
        let name = service_name(shared_name, roles)?;
        match self.principals.get(&name) {
            Some(known) if known.key == key && known.profile.roles == roles => return Ok(()),
            Some(known) if known.profile.roles != roles || known.created_ms >= shared.created_ms => {
                let message = format!(
                    "credential `{name}` already exists: choose another name for this host's credential, or issue a \
                     newer one with `cairn access rotate {shared_name}` if the host was reinstalled"
                );
                return Err(Refusal::new(Code::NameTaken, message));
            }
            _ => {}
        }
        let tenants = match roles.has(Role::Hypervisor) {
            true => shared.profile.tenants.clone(),
            false => Vec::new(),
        };
        let create = CreatePrincipal {
            name: name.clone(),
            key,
            profile: PrincipalProfile {
                roles,
                tenants,
                volumes: Vec::new(),
                hosts: shared.profile.hosts.clone(),
            },
            lifetime_ms: None,
            replace: true,
            // The devices stay with the name, so no volume loses a replica.
            force: true,
            unresponsive: Vec::new(),
        };
        if !self.is_admitted(shared) {
            self.check_may_create(&create)?;
        }
        let nodes = Vec::from_iter(self.lookup().nodes_by_principal.of(shared_name).copied());
        let devices = Vec::from_iter(self.lookup().devices_by_principal.of(shared_name).copied());
        self.create_principal(time_ms, &create)?;
        if roles.has(Role::Node) {
            for id in nodes {
                let node = self.nodes.get_mut(&id).expect("the index lists it");
                node.principal.clone_from(&name);
            }
            for id in devices {
                let device = self.devices.get_mut(&id).expect("the index lists it");
                device.principal.clone_from(&name);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::level::FEATURE_LEVEL;
    use cairn_trust::Role::{Hypervisor, Mover, Node, Operator};

    use super::*;
    use crate::state::access::tests::{apply, cluster, principal};
    use crate::state::command::RegisterNode;
    use crate::state::tests::{attach, device, node, registration};

    const HOST: Option<(&str, u8)> = Some(("h", 10));

    fn register_node() -> RegisterNode {
        RegisterNode {
            feature_level: FEATURE_LEVEL.0,
            ..node("h", [""; 3], vec![registration(device(10))])
        }
    }

    /// Returns a cluster with the credential `h`, which `creator` has created, and whose node has a device.
    fn with_host(creator: Option<(&str, u8)>) -> State {
        let mut state = cluster();
        apply(&mut state, None, principal("anna", 9, &[Operator])).unwrap();
        let mut host = principal("h", 10, &[Node, Hypervisor]);
        host.profile.hosts = vec!["h.example".to_string()];
        apply(&mut state, creator, host).unwrap();
        apply(&mut state, HOST, register_node()).unwrap();
        state
    }

    fn split(services: &[(Role, u8)]) -> SplitPrincipal {
        let service = |(role, key): &(Role, u8)| (Roles::of(&[*role]), Fingerprint([*key; 32]));
        SplitPrincipal {
            name: "h".to_string(),
            services: services.iter().map(service).collect(),
            finish: services.is_empty(),
        }
    }

    #[test]
    fn credential_split_gives_each_service_one_role_and_revokes_the_shared_key() {
        let state = &mut with_host(None);
        assert_eq!(apply(state, HOST, split(&[])), Err(Code::InvalidArgument));
        for _ in 0..2 {
            apply(state, HOST, split(&[(Node, 11), (Hypervisor, 12)])).unwrap();
        }
        apply(state, HOST, split(&[])).unwrap();
        for (name, role) in [("h-node", Node), ("h-export", Hypervisor)] {
            let profile = &state.principals[name].profile;
            assert_eq!(profile.roles, Roles::of(&[role]));
            assert_eq!(profile.hosts, ["h.example"]);
        }
        assert_eq!(state.revoked(), [Fingerprint([10; 32])]);
        assert_eq!(apply(state, HOST, split(&[])), Err(Code::Unauthenticated));
        assert_eq!(state.lookup().devices_by_principal.of("h-node").count(), 1);
        let again = register_node();
        apply(state, Some(("h-node", 11)), again).unwrap();
    }

    #[test]
    fn credential_split_grants_no_role_or_admission_that_the_original_lacks() {
        let state = &mut with_host(None);
        for services in [
            [(Node, 11), (Mover, 12)],
            [(Node, 11), (Operator, 12)],
            [(Node, 11), (Node, 12)],
            [(Node, 11), (Hypervisor, 11)],
        ] {
            assert_eq!(apply(state, HOST, split(&services)), Err(Code::InvalidArgument));
        }
        assert_eq!(apply(state, Some(("a", 4)), split(&[(Node, 11)])), Err(Code::Denied));
        for (creator, is_admitted) in [(None, true), (Some(("anna", 9)), false)] {
            let state = &mut with_host(creator);
            apply(state, HOST, split(&[(Node, 11)])).unwrap();
            assert_eq!(state.is_admitted(&state.principals["h-node"]), is_admitted);
        }
    }

    #[test]
    fn service_key_is_replaced_only_by_splitting_a_newer_credential() {
        let state = &mut with_host(None);
        apply(state, HOST, split(&[(Node, 11)])).unwrap();
        assert_eq!(apply(state, HOST, split(&[(Node, 12)])), Err(Code::NameTaken));
        state.principals.get_mut("h-node").unwrap().created_ms -= 1;
        state.update_lookup();
        apply(state, HOST, split(&[(Node, 12)])).unwrap();
        assert_eq!(state.revoked(), [Fingerprint([11; 32])]);
        assert_eq!(state.lookup().devices_by_principal.of("h-node").count(), 1);
    }

    #[test]
    fn credential_with_an_attached_volume_cannot_be_split() {
        let state = &mut with_host(None);
        apply(state, HOST, attach("v", 1, false)).unwrap();
        assert_eq!(apply(state, HOST, split(&[(Node, 11)])), Err(Code::InvalidArgument));
    }
}
