//! Determines which root key this server signs with, and which roots it trusts. Both are derived from the replicated
//! state and the credential file.

use std::sync::{Arc, Mutex};

use cairn_proto::keys::Roots;
use cairn_trust::{Authority, Credential, Identity, Role, RootStep};
use tokio::sync::watch;

use crate::process::lock;
use cairn_meta::state::access::root::RootHistory;

/// Holds the server's current signing root and its TLS identities. Shared by the driver thread and the gRPC services.
pub(crate) struct Signer {
    /// The server's own identity, and the operator identity that it uses to read the list of metadata servers.
    identities: [(Identity, Role); 2],
    current: Mutex<SignerState>,
}

struct SignerState {
    files: watch::Receiver<Credential>,
    /// The most recent version of the server's credential file that contained a usable cluster key.
    file: Credential,
    history: RootHistory,
    authority: Arc<Authority>,
}

/// Returns the credential `file` adjusted to `history`, the replicated record of root key rotations: with the root keys
/// that are currently trusted, and with the cluster key (old or new) that should sign at the current rotation step.
/// `None` if the file has no trusted cluster key.
pub(crate) fn effective_credential(file: &Credential, history: &RootHistory) -> Option<Credential> {
    let change = history.change.as_ref();
    // A server that replays its log passes through rotation steps that its credential file has already completed.
    let change = change.filter(|change| !file.former_roots.contains(&change.roots.old));
    let mut roots = change.map_or_else(|| file.roots.clone(), |change| change.both());
    roots.0.retain(|root| !history.former.contains(root));
    let mut keys = file
        .old_cluster_key
        .iter()
        .chain(&file.cluster_key)
        .filter(|key| roots.0.contains(&key.root().public()));
    let key = match change.is_some_and(|change| change.number() == 2) {
        true => keys.next_back()?,
        false => keys.next()?,
    };
    Some(Credential {
        cluster_key: Some(key.clone()),
        roots,
        ..file.clone()
    })
}

impl Signer {
    /// Creates a signer from the credential in `files`. Returns `None` if it lacks the cluster key.
    pub(crate) fn new(files: watch::Receiver<Credential>, operator: Identity) -> Option<Signer> {
        let file = files.borrow().clone();
        let history = RootHistory::default();
        let chosen = effective_credential(&file, &history)?;
        let authority = Arc::new(chosen.authority()?);
        Some(Signer {
            identities: [
                (Identity::new(&chosen.self_issued(Role::Meta)?), Role::Meta),
                (operator, Role::Operator),
            ],
            current: Mutex::new(SignerState {
                files,
                file,
                history,
                authority,
            }),
        })
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identities[0].0
    }

    pub(crate) fn authority(&self) -> Arc<Authority> {
        lock(&self.current).authority.clone()
    }

    /// Returns, as one consistent snapshot, the root key that currently signs, all trusted root keys, and their
    /// certificates. There are two roots during a root key rotation.
    pub(crate) fn roots(&self) -> (Arc<Authority>, Roots, Vec<Vec<u8>>) {
        let now = lock(&self.current);
        let authority = now.authority.clone();
        let roots = self.identity().roots();
        let change = now.history.change.clone();
        drop(now);
        let certificates = change.map_or_else(|| vec![authority.root_certificate().0], |it| it.roots.certificates);
        (authority, roots, certificates)
    }

    /// Returns the step of the root key rotation that this server has reached. Returns the default value (no step
    /// reached) while its credential file lacks the new cluster key.
    pub(crate) fn step(&self) -> RootStep {
        let now = lock(&self.current);
        let key = self.identity().key();
        let is_new = now.file.old_cluster_key.is_some() && now.file.roots.newest() == key.roots().newest();
        if is_new || key.issuer == key.roots().newest() {
            key.step
        } else {
            RootStep::default()
        }
    }

    /// Updates the signing and trusted root keys from `history` (the replicated record of root key rotations) and from
    /// the credential file. Returns whether either has changed.
    pub(crate) fn follow(&self, history: &RootHistory) -> bool {
        let mut now = lock(&self.current);
        if now.history == *history && !now.files.has_changed().unwrap_or(false) {
            return false;
        }
        now.history = history.clone();
        let file = now.files.borrow_and_update().clone();
        let own = self.identity().key();
        if file.roots.0.iter().any(|root| own.roots().0.contains(root))
            && effective_credential(&file, history).is_some()
        {
            now.file = file;
        }
        let chosen = effective_credential(&now.file, history);
        let Some((authority, chosen)) = chosen.as_ref().and_then(Credential::authority).zip(chosen) else {
            tracing::error!("this server's cluster key was replaced: install a new credential and restart the server");
            return false;
        };
        if (&chosen.roots, authority.root().public()) == (own.roots(), own.issuer) {
            return false;
        }
        now.authority = Arc::new(authority);
        for (identity, role) in &self.identities {
            identity.replace(&chosen.self_issued(*role).expect("it has the cluster key"));
        }
        true
    }
}
