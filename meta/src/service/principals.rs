//! The calls about credentials, and the stream that tells processes of revoked keys and tasks.

use std::ops::Bound;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::v1::{
    *, {self},
};
use cairn_proto::ids::DeviceUuid;
use cairn_proto::keys::PublicKey;
use cairn_trust::{Authority, Role, Roles};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::call::{Call, Calls, refuse};
use super::convert::{
    invalid, page, {self},
};
use super::driver::World;
use crate::limits::{ATTEND_INTERVAL_MS, NOTICE_TASKS_MAX, PAGE_MAX, TASKS_QUEUED_MAX};
use crate::state::access::Access;
use crate::state::command::{
    Command, Selector, {self},
};
use crate::state::principals::{Principal, Profile};
use crate::state::{Outcome, Refusal};

fn public_key(bytes: &[u8]) -> Result<PublicKey, Status> {
    bytes
        .try_into()
        .map(PublicKey)
        .map_err(|_| refuse(invalid("an Ed25519 public key has 32 bytes")))
}

fn to_principal(name: &str, principal: &Principal) -> v1::Principal {
    let Profile {
        roles,
        tenants,
        volumes,
        hosts,
    } = principal.profile.clone();
    v1::Principal {
        name: name.to_string(),
        roles: roles.iter().map(|role| role.to_string()).collect(),
        tenants,
        volume_ids: volumes.iter().map(|id| id.0).collect(),
        hosts,
        keys: principal.keys().map(|key| key.0.to_vec()).collect(),
        new_key_used: principal.old_key.is_some() && principal.is_key_used,
        created_unix_ms: principal.created_ms,
        expires_unix_ms: principal.expires_ms,
    }
}

/// Proposes a command about a principal. Returns the principal, and the addresses of the metadata servers.
async fn change(
    call: Call,
    make: impl FnOnce(&mut World<'_>, &Access) -> Result<Command, Refusal> + Send + 'static,
) -> Result<(Principal, Vec<String>), Status> {
    let then = |outcome, world: &mut World<'_>| match outcome {
        Outcome::Principal(principal) => (principal, convert::addresses(world)),
        other => unreachable!("not the outcome of a command on a principal: {other:?}"),
    };
    call.propose(make, then).await
}

/// The certificate is signed after the commit. So every certified key is in the state, and can be revoked.
fn issued(authority: &Authority, name: &str, key: PublicKey, changed: (Principal, Vec<String>)) -> IssuedCredential {
    let (principal, members) = changed;
    IssuedCredential {
        certificate: authority
            .certify(key, &principal.claims(name), &principal.profile.hosts)
            .0,
        root_certificate: authority.root_certificate().0,
        principal: Some(to_principal(name, &principal)),
        members,
    }
}

/// The dead devices, if they decide whether volumes can do without this principal.
fn silent(world: &World<'_>, name: &str, force: bool) -> Result<Vec<cairn_proto::ids::DeviceId>, Refusal> {
    match !force && world.state.devices().values().any(|device| device.principal == name) {
        true => world.soft.known_silent(world.state, world.now),
        false => Ok(Vec::new()),
    }
}

pub(super) async fn create(
    call: Call,
    authority: &Authority,
    request: CreatePrincipalRequest,
) -> Result<IssuedCredential, Status> {
    let (name, key) = (request.name.clone(), public_key(&request.public_key)?);
    let changed = change(call, move |world, _| {
        let roles: Result<Vec<Role>, String> = request.roles.iter().map(|role| role.parse()).collect();
        let volume = |name| Ok(world.state.find(&Selector::Name(name))?.0);
        let profile = Profile {
            roles: Roles::of(&roles.map_err(invalid)?),
            tenants: request.tenants,
            volumes: request
                .volumes
                .into_iter()
                .map(volume)
                .collect::<Result<_, Refusal>>()?,
            hosts: request.hosts,
        };
        Ok(Command::from(command::CreatePrincipal {
            silent: silent(world, &request.name, request.force || !request.replace)?,
            name: request.name,
            key: key.fingerprint(),
            profile,
            lifetime_ms: request.lifetime_ms,
            replace: request.replace,
            force: request.force,
        }))
    });
    Ok(issued(authority, &name, key, changed.await?))
}

pub(super) async fn rotate(
    call: Call,
    authority: &Authority,
    request: RotatePrincipalRequest,
) -> Result<IssuedCredential, Status> {
    let key = public_key(&request.public_key)?;
    let rotate = command::RotatePrincipal {
        name: request.name.clone(),
        key: key.fingerprint(),
        lifetime_ms: request.lifetime_ms,
    };
    let changed = change(call, |world, _| match world.soft.keys.is_pending(&rotate.name) {
        // The state would take the key in use for a lost one, and revoke it.
        true => Err(Refusal::new(
            Code::Busy,
            "the last rotation is just taking effect: try again",
        )),
        false => Ok(rotate.into()),
    });
    Ok(issued(authority, &request.name, key, changed.await?))
}

pub(super) async fn finish_rotation(call: Call, request: FinishRotationRequest) -> Result<v1::Principal, Status> {
    let name = request.name.clone();
    let changed = change(call, |world, _| {
        let known = world.state.principal(&name)?;
        if known.is_host() && known.old_key.is_some() && !known.is_key_used && !world.soft.keys.is_pending(&name) {
            let words =
                format!("`{name}` has not used its new key yet, and would be shut out: install the new file first");
            return Err(Refusal::new(Code::KeyNotUsed, words));
        }
        Ok(command::FinishRotation { name, key: known.key }.into())
    });
    Ok(to_principal(&request.name, &changed.await?.0))
}

pub(super) async fn revoke(call: Call, request: RevokePrincipalRequest) -> Result<v1::Principal, Status> {
    let RevokePrincipalRequest { name, force } = request.clone();
    let changed = change(call, move |world, _| {
        let silent = silent(world, &name, force)?;
        Ok(command::RevokePrincipal { name, force, silent }.into())
    });
    Ok(to_principal(&request.name, &changed.await?.0))
}

pub(super) async fn list(call: Call, request: ListPrincipalsRequest) -> Result<ListPrincipalsResponse, Status> {
    let read = call.read(move |world, _| {
        let mut found = world
            .state
            .principals
            .range((Bound::Excluded(request.after), Bound::Unbounded));
        let principals = found.by_ref().take(page(request.limit));
        Ok(ListPrincipalsResponse {
            principals: principals
                .map(|(name, principal)| to_principal(name, principal))
                .collect(),
            more: found.next().is_some(),
            revoked_keys: world.state.revoked.len() as u64,
        })
    });
    read.await
}

pub(super) async fn assign_device(call: Call, request: AssignDeviceRequest) -> Result<AssignDeviceResponse, Status> {
    let make = move |world: &mut World<'_>, _: &Access| {
        let (device, name) = (
            DeviceUuid(convert::uuid(&request.uuid, "a device's UUID")?),
            request.name,
        );
        for (id, known) in world
            .state
            .devices_with(device)
            .filter(|(_, known)| known.principal != name)
        {
            world.soft.check_known(id, world.now)?;
            if world.soft.is_served(id, world.now) {
                let words = format!("`{}` still serves device {device}: stop that first", known.principal);
                return Err(Refusal::new(Code::DeviceElsewhere, words));
            }
        }
        Ok(command::AssignDevice { device, name }.into())
    };
    call.propose(make, |_, _| AssignDeviceResponse {}).await
}

/// The stream of `Attend`.
pub(super) type Notices = ReceiverStream<Result<Notice, Status>>;

/// Sends the revoked keys that the caller lacks, then each new one and each task at once. A notice each second shows
/// that this member still leads.
pub(super) async fn attend(calls: Calls, call: Call, request: AttendRequest) -> Result<Notices, Status> {
    let mut revoked = calls.identity().watch_revoked();
    let is_same_list = request.incarnation == calls.succession().incarnation().0;
    let mut next = Ok(notice(&calls, &call, if is_same_list { request.revoked_count } else { 0 }).await?);
    let (stream, mut tasks) = mpsc::channel(TASKS_QUEUED_MAX);
    if !request.client_id.is_empty() {
        let listed = call.look(move |world, access| {
            world
                .soft
                .listeners
                .attend(access.name.clone(), convert::client_id(&request.client_id)?, stream);
            Ok(())
        });
        listed.await?;
    }
    let (sender, notices) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut looked = Instant::now();
        loop {
            let sent = next.as_ref().ok().map(|notice| Notice {
                revoked: Vec::new(),
                ..notice.clone()
            });
            let (Ok(()), Some(last)) = (sender.send(next).await, sent) else {
                return;
            };
            let due = looked + Duration::from_millis(if last.more { 0 } else { ATTEND_INTERVAL_MS });
            let mut batch = Vec::new();
            next = tokio::select! {
                // Holders may be holding back, so tasks do not wait for another look at the state.
                1.. = tasks.recv_many(&mut batch, NOTICE_TASKS_MAX) => {
                    Ok(Notice { tasks: batch.iter().map(v1::Task::from).collect(), ..last })
                }
                _ = tokio::time::timeout_at(due, revoked.changed()) => {
                    looked = Instant::now();
                    notice(&calls, &call, last.revoked_count).await
                }
                () = sender.closed() => return,
                () = calls.stopping() => return,
            };
        }
    });
    Ok(ReceiverStream::new(notices))
}

async fn notice(calls: &Calls, call: &Call, known: u32) -> Result<Notice, Status> {
    calls.succession().check()?;
    let incarnation = calls.succession().card_bytes();
    let look = call.look(move |world, _| {
        world.check_leads()?;
        let all = &world.state.revoked;
        let start = all.len().min(known as usize);
        let end = all.len().min(start + PAGE_MAX);
        Ok(Notice {
            incarnation,
            revoked: all[start..end].iter().map(|key| key.0.to_vec()).collect(),
            revoked_count: end as u32,
            more: end < all.len(),
            tasks: Vec::new(),
            members: convert::addresses(world),
        })
    });
    look.await
}
