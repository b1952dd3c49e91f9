//! The gRPC service `Access`: creates, lists and revokes principals (the cluster's users and hosts), and rotates their
//! keys.

use std::ops::Bound;

use cairn_api::admin::*;
use cairn_api::{Code, admin};
use cairn_meta::convert::{self, invalid, page_size};
use cairn_meta::leader::ClusterView;
use cairn_meta::state::access::principals::{Principal, PrincipalProfile};
use cairn_meta::state::access::{Access, Rpc};
use cairn_meta::state::command::{Command, VolumeRef};
use cairn_meta::state::{Outcome, Refusal, command};
use cairn_proto::ids::DeviceUuid;
use cairn_proto::keys::PublicKey;
use cairn_trust::{Role, Roles};
use tonic::Status;

use crate::api::call::{Call, ServiceContext, refusal_status};
use crate::api::logins::{create_sign_in_code, set_password, sign_in, sign_out};
use crate::api::root::{finish_root_rotation, refresh_credential, rotate_root};
use crate::api::split::split_credential;

service! {
    "cairn.admin.v1.Access" {
        CreatePrincipal: unary(create_principal),
        RotatePrincipal: unary(rotate_principal),
        SplitCredential: unary(split_credential),
        FinishRotation: unary(finish_rotation),
        RevokePrincipal: unary(revoke_principal),
        ListPrincipals: unary(list_principals),
        RefreshCredential: unary(refresh_credential),
        RotateRoot: unary(rotate_root),
        FinishRootRotation: unary(finish_root_rotation),
        SetPassword: unary(set_password),
        CreateSignInCode: unary(create_sign_in_code),
        SignIn: unary(sign_in),
        SignOut: unary(sign_out),
        ConfirmPrincipal: unary(confirm_principal),
        AdmitPrincipal: unary(admit_principal),
        AssignDevice: unary(assign_device),
    }
}

pub(super) fn public_key(bytes: &[u8]) -> Result<PublicKey, Status> {
    bytes.try_into().map(PublicKey).map_err(|_| {
        refusal_status(invalid(
            "invalid public key: an Ed25519 public key must be 32 bytes long",
        ))
    })
}

fn to_principal(name: &str, principal: &Principal, is_admitted: bool) -> admin::Principal {
    let PrincipalProfile {
        roles,
        tenants,
        volumes,
        hosts,
    } = principal.profile.clone();
    admin::Principal {
        name: name.to_string(),
        roles: roles.iter().map(|role| role.to_string()).collect(),
        tenants,
        volume_ids: volumes.iter().map(|id| id.0).collect(),
        hosts,
        keys: principal
            .keys()
            .filter(|key| !key.is_placeholder())
            .map(|key| key.to_string())
            .collect(),
        has_password: false,
        new_key_used: principal.old_key.is_some() && principal.is_key_used,
        created_unix_ms: principal.created_ms,
        expires_unix_ms: principal.expires_ms,
        unconfirmed: false,
        admitted: roles.has(Role::Node).then_some(is_admitted),
    }
}

/// A principal after a change, with what the response needs from the state.
pub(super) struct ChangedPrincipal {
    principal: Principal,
    is_admitted: bool,
    has_password: bool,
    /// The addresses of the metadata servers.
    members: Vec<String>,
    cluster_name: String,
}

impl ChangedPrincipal {
    pub(super) fn new(cluster: &ClusterView<'_>, principal: Principal) -> ChangedPrincipal {
        ChangedPrincipal {
            is_admitted: cluster.state.is_admitted(&principal),
            has_password: cluster.state.owner_has_password(principal.key),
            principal,
            members: convert::addresses(cluster),
            cluster_name: cluster.state.cluster_name(),
        }
    }

    pub(super) fn to_api(&self, name: &str) -> admin::Principal {
        admin::Principal {
            has_password: self.has_password,
            ..to_principal(name, &self.principal, self.is_admitted)
        }
    }
}

/// Proposes the command that `make` builds to change a principal.
pub(super) async fn change(
    call: Call,
    make: impl FnOnce(&ClusterView<'_>, &Access) -> Result<Command, Refusal> + Send + 'static,
) -> Result<ChangedPrincipal, Status> {
    let then = |outcome, cluster: &ClusterView<'_>| match outcome {
        Outcome::Principal(principal) => ChangedPrincipal::new(cluster, principal),
        other => unreachable!("not the outcome of a command on a principal: {other:?}"),
    };
    call.propose(make, then).await
}

/// Signs a certificate for `key` and builds the credential. Call this only after the commit, so that every certified
/// key is in the replicated state and can be revoked.
pub(super) fn issue_credential(
    calls: &ServiceContext,
    name: &str,
    key: PublicKey,
    changed: ChangedPrincipal,
) -> IssuedCredential {
    let principal = &changed.principal;
    let (authority, roots, root_certificates) = calls.succession().signer.roots();
    IssuedCredential {
        certificate: authority
            .certify(key, &principal.claims(name), &principal.profile.hosts)
            .0,
        root_certificates,
        roots: roots.to_bytes(),
        principal: Some(changed.to_api(name)),
        cluster_name: Some(changed.cluster_name),
        members: changed.members,
    }
}

/// Returns the unresponsive devices, which are needed to check that volumes stay available without the principal
/// `name`. Empty if that check does not apply: `force` is set, or the principal serves no device.
fn unresponsive_devices(
    cluster: &ClusterView<'_>,
    name: &str,
    force: bool,
) -> Result<Vec<cairn_proto::ids::DeviceId>, Refusal> {
    match !force && cluster.state.lookup().devices_by_principal.of(name).next().is_some() {
        true => cluster.leader.known_unresponsive(cluster.state, cluster.now),
        false => Ok(Vec::new()),
    }
}

async fn create_principal(call: Call, request: CreatePrincipalRequest) -> Result<IssuedCredential, Status> {
    let calls = call.calls.clone();
    let name = request.name.clone();
    let key = public_key(&request.public_key)?;
    let without_key = request.without_key;
    let changed = change(call, move |cluster, _| {
        let roles: Result<Vec<Role>, String> = request.roles.iter().map(|role| role.parse()).collect();
        let volume = |name| Ok(cluster.state.find(&VolumeRef::Name(name))?.0);
        let profile = PrincipalProfile {
            roles: Roles::of(&roles.map_err(invalid)?),
            tenants: request.tenants,
            volumes: request
                .volumes
                .into_iter()
                .map(volume)
                .collect::<Result<_, Refusal>>()?,
            hosts: request.hosts,
        };
        let key = match without_key {
            true => cluster
                .state
                .placeholder_for(&request.name, key.fingerprint(), &profile, request.replace)?,
            false => key.fingerprint(),
        };
        Ok(Command::from(command::CreatePrincipal {
            unresponsive: unresponsive_devices(cluster, &request.name, request.force || !request.replace)?,
            name: request.name,
            key,
            profile,
            lifetime_ms: request.lifetime_ms,
            replace: request.replace,
            force: request.force,
        }))
    });
    let mut issued = issue_credential(&calls, &name, key, changed.await?);
    if without_key {
        // The key is not registered, so its certificate could not be revoked.
        issued.certificate.clear();
    }
    Ok(issued)
}

async fn rotate_principal(call: Call, request: RotatePrincipalRequest) -> Result<IssuedCredential, Status> {
    let calls = call.calls.clone();
    let key = public_key(&request.public_key)?;
    let rotate = command::RotatePrincipal {
        name: request.name.clone(),
        key: key.fingerprint(),
        lifetime_ms: request.lifetime_ms,
    };
    let changed = change(call, |cluster, _| {
        match cluster.leader.is_key_use_pending(&rotate.name) {
            // The first use of the new key is not committed yet, so the state machine would treat that key as lost and
            // revoke it.
            true => Err(Refusal::new(
                Code::Busy,
                "the previous key rotation is still taking effect: try again",
            )),
            false => Ok(rotate.into()),
        }
    });
    Ok(issue_credential(&calls, &request.name, key, changed.await?))
}

async fn finish_rotation(call: Call, request: FinishRotationRequest) -> Result<admin::Principal, Status> {
    let name = request.name.clone();
    let changed = change(call, |cluster, _| {
        let known = cluster.state.principal(&name)?;
        if known.is_host() && known.old_key.is_some() && !known.is_key_used && !cluster.leader.is_key_use_pending(&name)
        {
            let message = format!(
                "`{name}` has not used its new key yet and would lose access to the cluster: install the new \
                     credential file first"
            );
            return Err(Refusal::new(Code::KeyNotUsed, message));
        }
        Ok(command::FinishRotation { name, key: known.key }.into())
    });
    Ok(changed.await?.to_api(&request.name))
}

async fn revoke_principal(call: Call, request: RevokePrincipalRequest) -> Result<admin::Principal, Status> {
    let RevokePrincipalRequest { name, force } = request.clone();
    let changed = change(call, move |cluster, _| {
        let unresponsive = unresponsive_devices(cluster, &name, force)?;
        Ok(command::RevokePrincipal {
            name,
            force,
            unresponsive,
        }
        .into())
    });
    // A revoked credential is not admitted, and the state no longer records whether it was.
    Ok(to_principal(&request.name, &changed.await?.principal, false))
}

async fn list_principals(call: Call, request: ListPrincipalsRequest) -> Result<ListPrincipalsResponse, Status> {
    let read = call.read(move |cluster, access| {
        let reaches = |tenant: &str| access.permits(Rpc::ListPrincipals, tenant, false);
        let is_own = |tenants: &[String]| !tenants.is_empty() && tenants.iter().all(|tenant| reaches(tenant));
        cluster.check_leader()?;
        let mut found = cluster
            .state
            .principals()
            .range((Bound::Excluded(request.after), Bound::Unbounded))
            .filter(|(_, it)| reaches("") || is_own(&it.profile.tenants));
        let principals = found.by_ref().take(page_size(request.limit));
        Ok(ListPrincipalsResponse {
            principals: principals
                .map(|(name, principal)| admin::Principal {
                    unconfirmed: principal
                        .keys()
                        .any(|key| cluster.state.recovery().unconfirmed.contains_key(&key)),
                    has_password: cluster.state.has_password(name),
                    ..to_principal(name, principal, cluster.state.is_admitted(principal))
                })
                .collect(),
            more: found.next().is_some(),
            revoked_keys: cluster.state.revoked().len() as u64,
            root_rotation: access.tenants.is_empty().then(|| cluster.root_rotation(&[])).flatten(),
        })
    });
    read.await
}

async fn assign_device(call: Call, request: AssignDeviceRequest) -> Result<AssignDeviceResponse, Status> {
    let assigned = AssignDeviceResponse {
        device: request.device.clone(),
        name: request.name.clone(),
    };
    let make = move |cluster: &ClusterView<'_>, _: &Access| {
        let device = convert::parse::<DeviceUuid>(&request.device, "the device UUID")?;
        let name = request.name;
        for (id, known) in cluster
            .state
            .devices_with(device)
            .filter(|(_, known)| known.principal != name)
        {
            cluster.leader.check_known(id, cluster.now)?;
            if cluster.leader.is_served(id, cluster.now) {
                let message = format!(
                    "{} is still served with credential `{}`: stop that storage node first",
                    cluster.state.describe_device(id),
                    known.principal
                );
                return Err(Refusal::new(Code::DeviceElsewhere, message));
            }
        }
        Ok(command::AssignDevice { device, name }.into())
    };
    call.propose(make, |_, _| assigned).await
}

async fn confirm_principal(call: Call, request: ConfirmPrincipalRequest) -> Result<admin::Principal, Status> {
    let name = request.name.clone();
    let changed = change(call, |cluster, _| {
        cluster.state.principal(&name)?;
        Ok(command::ConfirmPrincipal { name }.into())
    });
    Ok(changed.await?.to_api(&request.name))
}

async fn admit_principal(call: Call, request: AdmitPrincipalRequest) -> Result<admin::Principal, Status> {
    let AdmitPrincipalRequest { name, key: expected } = request.clone();
    let changed = change(call, move |cluster, _| {
        let key = cluster.state.principal(&name)?.key;
        if key.to_string() != expected {
            return Err(invalid(format!(
                "the newest key of credential `{name}` is {key}, not the one to admit: see `cairn events`"
            )));
        }
        Ok(command::AdmitPrincipal { name, key }.into())
    });
    Ok(changed.await?.to_api(&request.name))
}
