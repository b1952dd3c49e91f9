//! Handlers for the RPCs that rotate the cluster's root key. `state/access/root.rs` defines the steps, and
//! `leader/root_steps.rs` tracks which processes each step waits for.

use std::collections::BTreeSet;

use cairn_api::admin::*;
use cairn_meta::convert::{self, invalid};
use cairn_meta::limits::PAGE_MAX;
use cairn_meta::state::command::{EndRootStep, NoteRootStep, RotateRoot};
use cairn_trust::limits::CERTIFICATE_BYTES_MAX;
use cairn_trust::{Role, RootStep};
use tonic::Status;

use crate::api::access::public_key;
use crate::api::call::{Call, refusal_status};

pub(super) async fn refresh_credential(
    call: Call,
    request: RefreshCredentialRequest,
) -> Result<RefreshCredentialResponse, Status> {
    let key = call.caller.key;
    let step = RootStep(request.root_step);
    let public = public_key_of(&call, &request.public_key)?;
    let calls = call.calls.clone();
    let name = call.caller.name.clone();
    let read = call.read_and_update_leader(move |leader, cx, access| {
        cx.check_leader()?;
        let state = cx.state;
        if state.root_step().is_some() && !request.client_id.is_empty() {
            leader.record_client_step(cx, (convert::client_id(&request.client_id)?, access.name.clone()), step);
        }
        // Exclude keys with the `Meta` role: they are stored next to the old cluster key, so an attacker who stole that
        // has them too.
        let principal = state
            .principals()
            .get(&access.name)
            .filter(|it| !it.profile.roles.has(Role::Meta))
            .cloned();
        let is_news = request.stored
            && principal.is_some()
            && !state.refreshed().contains_key(&key)
            && state.root_step().is_some_and(|wanted| step.reaches(wanted));
        // Take the root that matches this exact state: a key revoked before step 2 must not be certified by the new
        // root.
        Ok((
            principal,
            is_news,
            state.cluster_name(),
            convert::addresses(&leader.view(cx)),
            calls.authority(),
        ))
    });
    let (principal, is_news, cluster_name, members, authority) = read.await?;
    if is_news {
        call.propose(move |_, _| Ok(NoteRootStep { key, step }.into()), |_, _| ())
            .await?;
    }
    let (_, roots, root_certificates) = call.calls.succession().signer.roots();
    let certificate = principal
        .zip(public)
        .map(|(it, key)| authority.certify(key, &it.claims(&name), &it.profile.hosts).0);
    Ok(RefreshCredentialResponse {
        cluster_name: Some(cluster_name),
        root_certificates,
        members,
        roots: roots.to_bytes(),
        certificate,
    })
}

/// Parses the public key that the caller wants certified. Returns `None` if `bytes` is empty or is not the key that the
/// caller authenticated with.
fn public_key_of(call: &Call, bytes: &[u8]) -> Result<Option<cairn_proto::keys::PublicKey>, Status> {
    let key = (!bytes.is_empty()).then(|| public_key(bytes)).transpose()?;
    Ok(key.filter(|key| key.fingerprint() == call.caller.key))
}

pub(super) async fn rotate_root(call: Call, request: RotateRootRequest) -> Result<RootRotation, Status> {
    if request.certificate.len() > CERTIFICATE_BYTES_MAX {
        return Err(refusal_status(invalid(format!(
            "the certificate must be at most {CERTIFICATE_BYTES_MAX} bytes long"
        ))));
    }
    let old = call.calls.authority();
    let rotate = RotateRoot {
        old: old.root().public(),
        new: public_key(&request.public_key)?,
        certificates: vec![old.root_certificate().0, request.certificate],
    };
    call.propose(
        |_, _| Ok(rotate.into()),
        |_, cluster| cluster.root_rotation(&[]).unwrap_or_default(),
    )
    .await
}

pub(super) async fn finish_root_rotation(
    call: Call,
    request: FinishRootRotationRequest,
) -> Result<RootRotation, Status> {
    if request.without.len() > PAGE_MAX {
        return Err(refusal_status(invalid(format!(
            "at most {PAGE_MAX} credentials and nodes can be excluded from the root rotation"
        ))));
    }
    let without = request.without.clone();
    let has_cluster_key = call.caller.has_cluster_key();
    let read = call.read(move |cluster, _| {
        cluster.check_leader()?;
        let nodes = BTreeSet::from_iter(cluster.state.nodes().values().map(|node| &node.name));
        let is_known = |name: &String| cluster.state.principals().contains_key(name) || nodes.contains(name);
        if let Some(name) = without.iter().find(|name| !is_known(name)) {
            return Err(invalid(format!(
                "credential or node `{name}` not found: see `cairn access list`"
            )));
        }
        // An excluded node loses access to the cluster, and its replicas with it (rule LK6).
        if !has_cluster_key {
            let excluded = cluster
                .state
                .nodes()
                .values()
                .filter(|node| without.contains(&node.name));
            let mut principals = excluded.map(|node| &node.principal).chain(&without);
            principals.try_for_each(|name| cluster.state.check_may_exclude(name))?;
        }
        Ok((
            cluster.root_rotation(&without).unwrap_or_default(),
            cluster.state.root_step(),
        ))
    });
    let (rotation, step) = read.await?;
    let Some(step) = step.filter(|_| rotation.missing.is_empty()) else {
        return Ok(rotation);
    };
    call.propose(
        move |_, _| Ok(EndRootStep { step }.into()),
        move |_, cluster| cluster.root_rotation(&request.without).unwrap_or_default(),
    )
    .await
}
