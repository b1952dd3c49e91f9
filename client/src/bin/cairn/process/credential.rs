//! The credential file of a running process: a new key is taken from it, and new addresses are written to it.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use cairn_meta::client::MetaClient;
use cairn_trust::{Credential, Role};
use tokio::signal::unix::{SignalKind, signal};

use crate::context::Found;
use crate::failure::{Failure, Kind};
use crate::limits::CREDENTIAL_INTERVAL;

/// The client of a process that needs one of these roles.
pub(super) fn client(found: &Found, roles: &[Role], doing: &str) -> Result<MetaClient, Failure> {
    let client = MetaClient::of(&found.credential);
    let own = client.identity().key().claims.roles;
    if roles.iter().any(|role| own.has(*role)) {
        return Ok(client);
    }
    let (name, path, role) = (&found.credential.name, found.path.display(), roles[0]);
    Err(Failure::new(
        Kind::Denied,
        format!("`{name}` ({path}) does not have role {role} and may not {doing}"),
    )
    .hint(format!(
        "Name another file with --credential. `cairn access create NAME --role {role}` makes one."
    )))
}

/// Reads the file on SIGHUP and every few seconds, until the runtime ends.
///
/// *Why not only on SIGHUP:* 1. A node and an export share a file. 2. The operator rotates it, and signals only the
/// node. 3. An hour later the old key is revoked, and the export's guests get errors.
pub(super) fn follow(found: Found, client: MetaClient) {
    let mut hangup = signal(SignalKind::hangup()).expect("the process listens for this signal already");
    let mut follower = Follower {
        told: client.endpoints(),
        found,
        client,
        complaint: None,
    };
    tokio::spawn(async move {
        loop {
            if tokio::time::timeout(CREDENTIAL_INTERVAL, hangup.recv()).await.is_ok() {
                tracing::info!("SIGHUP received, reading the credential");
                follower.complaint = None;
            }
            // A disk that hangs must not hold up heartbeats.
            let Ok(next) = tokio::task::spawn_blocking(move || follower.step()).await else {
                return;
            };
            follower = next;
        }
    });
}

struct Follower {
    /// As the file was read last.
    found: Found,
    client: MetaClient,
    /// The client's addresses at the last step.
    told: Vec<String>,
    /// What was logged last, so that it is not logged at each step.
    complaint: Option<String>,
}

impl Follower {
    fn step(mut self) -> Follower {
        let complaint = self.read().err();
        if let Some(words) = complaint.as_ref().filter(|_| complaint != self.complaint) {
            tracing::warn!("{words}; the process goes on with what it has");
        }
        Follower { complaint, ..self }
    }

    fn read(&mut self) -> Result<(), String> {
        let mut file = Credential::load(&self.found.path).map_err(|error| error.to_string())?;
        let identity = self.client.identity();
        if !identity.key().claims.is_self_made() && identity.rotate(&file)? {
            tracing::info!(key = %identity.key().fingerprint, "using the new key of the credential");
        }
        if !self.found.has_own_addresses || file.cluster != identity.cluster() {
            return Ok(());
        }
        let members = self.client.endpoints();
        let is_news = std::mem::replace(&mut self.told, members.clone()) != members;
        if is_news && file.meta != members {
            file.meta = members;
            rewrite(&self.found.path, &file).map_err(|error| {
                format!(
                    "can't update {} ({error}): write `meta = {:?}` there",
                    self.found.path.display(),
                    file.meta
                )
            })?;
        } else if file.meta != self.found.credential.meta {
            self.client.set_endpoints(file.meta.clone());
            self.told = self.client.endpoints();
        }
        self.found.credential = file;
        Ok(())
    }
}

fn rewrite(path: &Path, credential: &Credential) -> std::io::Result<()> {
    if std::fs::metadata(path)?.uid() != rustix::process::geteuid().as_raw() {
        return Err(std::io::Error::other("it belongs to another user"));
    }
    credential.save(path)
}
