//! Which root this server signs with, and which roots it accepts. Both follow from the state and the credential file.

use std::sync::{Arc, Mutex};

use cairn_proto::keys::Roots;
use cairn_trust::{Authority, Credential, Identity, Role, RootStep};
use tokio::sync::watch;

use super::lock;
use crate::state::root::RootHistory;

/// Shared by the driver and the services.
pub(crate) struct Signer {
    /// The server, and the operator in whose name it reads the list of servers.
    identities: [(Identity, Role); 2],
    now: Mutex<Now>,
}

struct Now {
    files: watch::Receiver<Credential>,
    /// The last file that was of use, and the state that it was used for.
    file: Credential,
    history: RootHistory,
    authority: Arc<Authority>,
}

/// The file with the roots that count, and with the cluster key that signs. `None` if it has no key that counts.
pub(crate) fn in_force(file: &Credential, history: &RootHistory) -> Option<Credential> {
    let change = history.change.as_ref();
    // A server that applies its log again passes steps that its file has left behind.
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
    /// `None` if the file lacks the cluster key.
    pub(crate) fn new(files: watch::Receiver<Credential>, operator: Identity) -> Option<Signer> {
        let (file, history) = (files.borrow().clone(), RootHistory::default());
        let chosen = in_force(&file, &history)?;
        let authority = Arc::new(chosen.authority()?);
        Some(Signer {
            identities: [
                (Identity::new(&chosen.self_made(Role::Meta)?), Role::Meta),
                (operator, Role::Operator),
            ],
            now: Mutex::new(Now {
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
        lock(&self.now).authority.clone()
    }

    /// The root that signs, all roots, and their certificates, as of one moment.
    pub(crate) fn roots(&self) -> (Arc<Authority>, Roots, Vec<Vec<u8>>) {
        let now = lock(&self.now);
        let (authority, roots, change) = (
            now.authority.clone(),
            self.identity().roots(),
            now.history.change.clone(),
        );
        drop(now);
        let certificates = change.map_or_else(|| vec![authority.root_certificate().0], |it| it.roots.certificates);
        (authority, roots, certificates)
    }

    /// How far this server is. It has taken no step until it has the new cluster key.
    pub(crate) fn step(&self) -> RootStep {
        let (now, key) = (lock(&self.now), self.identity().key());
        let is_new = now.file.old_cluster_key.is_some() && now.file.roots.newest() == key.roots().newest();
        if is_new || key.issuer == key.roots().newest() {
            key.step
        } else {
            RootStep::default()
        }
    }

    /// Follows the state and the file. Returns whether the roots have changed, or the one that signs.
    pub(crate) fn follow(&self, history: &RootHistory) -> bool {
        let mut now = lock(&self.now);
        if now.history == *history && !now.files.has_changed().unwrap_or(false) {
            return false;
        }
        now.history = history.clone();
        let (file, own) = (now.files.borrow_and_update().clone(), self.identity().key());
        if file.roots.0.iter().any(|root| own.roots().0.contains(root)) && in_force(&file, history).is_some() {
            now.file = file;
        }
        let chosen = in_force(&now.file, history);
        let Some((authority, chosen)) = chosen.as_ref().and_then(Credential::authority).zip(chosen) else {
            tracing::error!("the cluster key of this server was replaced: give it a new credential, and restart it");
            return false;
        };
        if (&chosen.roots, authority.root().public()) == (own.roots(), own.issuer) {
            return false;
        }
        now.authority = Arc::new(authority);
        for (identity, role) in &self.identities {
            identity.replace(&chosen.self_made(*role).expect("it has the cluster key"));
        }
        true
    }
}
