//! Keeps a running server in sync with its credential file: picks up a rotated key from the file, and writes new
//! metadata server addresses and root keys back to it. For a file that it may not write, it starts root's helper.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use cairn_api::MetaClient;
use cairn_api::impairments::{self, OptionalPart};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::{Credential, Role, RootProgress};
use cairn_wire::file_system::{is_transient, publish_system_disk};
use tokio::sync::watch;

use super::refresh::RefreshRequests;
use crate::context::LoadedCredential;
use crate::limits::CREDENTIAL_INTERVAL;

/// Creates the metadata client of a storage node, export or mover (backup worker). Fails if the credential has none of
/// `roles`, or if it contains the cluster's root signing key: these processes parse input from other hosts and could be
/// compromised, so that key must not be in their memory.
pub(super) fn client(found: &LoadedCredential, roles: &[Role], doing: &str) -> Result<MetaClient, Failure> {
    let client = MetaClient::of(&found.credential);
    let own = client.identity().key().claims.roles;
    let name = &found.credential.name;
    let path = found.path.display();
    let role = roles[0];
    let problem = if found.credential.cluster_key.is_some() && !crate::dev::owns(&found.path) {
        "contains the cluster key".to_string()
    } else if roles.iter().any(|role| own.has(*role)) {
        return Ok(client);
    } else {
        format!("does not have role {role}")
    };
    Err(Failure::new(
        FailureKind::Denied,
        format!("credential `{name}` ({path}) {problem}, so it is not permitted to {doing}"),
    )
    .hint(format!(
        "Pass another credential file with --credential. Create one with `cairn access create NAME --role {role}`."
    )))
}

/// Spawns a thread that periodically re-reads the credential file and switches `meta` to a rotated key.
pub(super) fn follow(found: LoadedCredential, meta: MetaClient, service: &'static str) {
    let mut follower = CredentialWatcher::new(found, meta);
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(CREDENTIAL_INTERVAL);
            follower.step(None, service);
        }
    });
}

/// Keeps a metadata client and its credential file in sync. Re-reads the file on SIGHUP and every few seconds.
///
/// Relying on SIGHUP alone would allow this failure:
/// 1. A storage node and an export process, which serves volumes to VMs, share a credential file.
/// 2. The operator rotates its key and signals only the node.
/// 3. An hour later the old key, which the export process still uses, is revoked, and its VMs get I/O errors.
pub(super) struct CredentialWatcher {
    /// The credential as last read from its file.
    loaded: LoadedCredential,
    client: MetaClient,
    /// Metadata server addresses that `client` had at the previous periodic sync (`step`). When they change, the new
    /// addresses are written back to the credential file.
    last_addresses: Vec<String>,
    /// Most recently logged warning about synchronising the credential file, kept so that the periodic `step` does not
    /// log the same warning again.
    last_warning: Option<String>,
    /// Metadata server addresses in the file at the previous sync, without the cached ones.
    file_addresses: Option<Vec<String>>,
    address_requests: RefreshRequests,
    root_requests: RefreshRequests,
    progress: RootProgress,
    files: watch::Sender<Credential>,
}

impl CredentialWatcher {
    pub(super) fn new(found: LoadedCredential, client: MetaClient) -> CredentialWatcher {
        let progress = client.identity().file_progress();
        progress.set(found.credential.step());
        CredentialWatcher {
            file_addresses: Credential::load(&found.path).ok().map(|file| file.meta),
            progress,
            files: watch::Sender::new(found.credential.clone()),
            last_addresses: client.endpoints(),
            loaded: found,
            client,
            last_warning: None,
            address_requests: RefreshRequests::default(),
            root_requests: RefreshRequests::default(),
        }
    }

    /// Returns a channel that receives the credential whenever the root keys in its file change.
    pub(super) fn files(&self) -> watch::Receiver<Credential> {
        self.files.subscribe()
    }

    /// Returns the identity (key, certificate and trusted roots) with which this process authenticates.
    pub(super) fn identity(&self) -> &cairn_trust::Identity {
        self.client.identity()
    }

    /// Writes the trusted root keys and the certificate that this process currently uses to the credential file, if
    /// they belong to a later step of a root key rotation than those in the file.
    fn follow_root(&mut self, file: &mut Credential) -> Result<(), String> {
        let key = self.client.identity().key();
        if file.roots != self.files.borrow().roots {
            self.files.send_replace(file.clone());
        }
        if let Some(next) = key.refreshed_file(file) {
            let path = quote_path(&self.loaded.path);
            if let Err(error) = rewrite(&self.loaded.path, &next) {
                self.progress.set(file.step());
                return self.root_requests.send().map_err(|why| {
                    format!(
                        "can't update {path} ({error}), and neither has cairn-refresh.socket ({why}): run `cairn \
                         access refresh --credential {path}`"
                    )
                });
            }
            *file = next;
        }
        self.root_requests = RefreshRequests::default();
        self.progress.set(file.step());
        Ok(())
    }

    /// Keeps the addresses in `file` current, for a service that also caches them. A failure is not reported, because
    /// the cache has them.
    fn follow_members(&mut self, file: &Credential) {
        let previous = self.file_addresses.replace(file.meta.clone());
        if previous.is_some_and(|previous| previous != file.meta) && !file.meta.is_empty() {
            self.client.set_configured_endpoints(file.meta.clone());
        }
        // Before its first contact with the leader, the client knows only what the file and the cache say.
        let has_contact = self.client.identity().is_revoked_known();
        match crate::members::updated(&file.meta, &self.client.endpoints()).filter(|_| has_contact) {
            None => self.address_requests = RefreshRequests::default(),
            Some(addresses) => {
                if rewrite_addresses(&self.loaded.path, file, addresses).is_err() {
                    let _ = self.address_requests.send();
                }
            }
        }
    }

    /// Returns the path of the credential file.
    pub(super) fn path(&self) -> &Path {
        &self.loaded.path
    }

    /// Adopts the credential `found` from a reloaded configuration and applies its metadata server addresses. Ignores
    /// `found` if it is for another cluster, or contains the cluster's root signing key while the previous credential
    /// did not.
    pub(super) fn reconfigure(&mut self, found: LoadedCredential) {
        self.last_warning = None;
        if found.credential.cluster == self.client.identity().cluster() && !self.gains_cluster_key(&found.credential) {
            self.take_addresses(&found.credential);
            self.loaded = found;
        }
    }

    fn gains_cluster_key(&self, file: &Credential) -> bool {
        file.cluster_key.is_some() && self.loaded.credential.cluster_key.is_none()
    }

    /// Passes the metadata server addresses in `credential` to the client, if the operator has changed them.
    fn take_addresses(&mut self, credential: &Credential) {
        if credential.meta != self.loaded.credential.meta && !credential.meta.is_empty() {
            tracing::info!(
                "metadata server addresses in the credential file: {}",
                credential.meta.join(", ")
            );
            self.client.set_configured_endpoints(credential.meta.clone());
            self.last_addresses.clone_from(&credential.meta);
        }
    }

    /// Synchronises once with the credential file, and caches the metadata server addresses under `state_dir`. Performs
    /// blocking file I/O; errors are only logged.
    pub(super) fn step(&mut self, state_dir: Option<&Path>, service: &str) {
        publish_system_disk(state_dir.unwrap_or(&self.loaded.path));
        let unkept = state_dir.and_then(|dir| {
            let error = crate::members::save(dir, service, &self.client).err()?;
            Some(format!("can't write to {}/{service}: {error}", dir.display()))
        });
        let complaint = self.read().err().or(unkept);
        if let Some(message) = complaint.as_ref().filter(|_| complaint != self.last_warning) {
            tracing::warn!("{message}; continuing with the credential and server addresses already loaded");
        }
        impairments::record_unlogged(OptionalPart::CredentialFile, complaint.clone().map_or(Ok(()), Err));
        self.last_warning = complaint;
    }

    fn read(&mut self) -> Result<(), String> {
        let mut file = Credential::load(&self.loaded.path).map_err(|error| error.to_string())?;
        if self.gains_cluster_key(&file) {
            return Err(format!(
                "credential file {} now contains the cluster key, which this service must not hold: replace it with \
                 a credential without role meta",
                self.loaded.path.display()
            ));
        }
        let identity = self.client.identity();
        if !identity.key().claims.is_self_issued() && identity.rotate(&file)? {
            tracing::info!(key = %identity.key().fingerprint, "switched to the new key in the credential file");
        }
        if file.cluster != identity.cluster() {
            return Ok(());
        }
        let followed = self.follow_root(&mut file);
        if self.loaded.has_cached_addresses {
            self.follow_members(&file);
        }
        if !self.loaded.has_own_addresses {
            return followed;
        }
        self.take_addresses(&file);
        let members = self.client.endpoints();
        let previous = std::mem::replace(&mut self.last_addresses, members.clone());
        if previous != members && file.meta != members {
            file.meta = members;
            rewrite(&self.loaded.path, &file).map_err(|error| {
                if is_transient(&error) {
                    // The next step finds the same change, and repeats the write.
                    self.last_addresses = previous;
                }
                format!(
                    "can't update {} ({error}): set `meta = {:?}` in that file manually",
                    self.loaded.path.display(),
                    file.meta
                )
            })?;
        }
        self.loaded.credential = file;
        followed
    }
}

/// Writes `file` with `addresses` to `path`, unless that no longer holds `file`. Takes the lock of `cairn setup`, which
/// may be adding addresses that only the operator knows.
fn rewrite_addresses(path: &Path, file: &Credential, addresses: Vec<String>) -> std::io::Result<()> {
    let dir = std::fs::File::open(path.with_file_name("."))?;
    rustix::fs::flock(&dir, rustix::fs::FlockOperation::NonBlockingLockExclusive)?;
    if !Credential::load(path).is_ok_and(|found| found.text() == file.text()) {
        return Ok(());
    }
    let mut next = file.clone();
    next.meta = addresses;
    rewrite(path, &next)
}

fn rewrite(path: &Path, credential: &Credential) -> std::io::Result<()> {
    if std::fs::metadata(path)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(std::io::Error::other("the file is owned by another user"));
    }
    credential.save(path)
}
