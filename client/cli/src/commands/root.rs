//! `cairn access rotate-root` and `cairn access refresh`: replace the cluster's root key and update credential files
//! accordingly. The new cluster key is generated locally and never sent over the network.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use cairn_api::{Json, admin};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::keys::{ClusterKey, Roots};
use cairn_trust::{Authority, Credential, Peer, Role, generate_key, random};
use clap::Args;
use serde_json::json;

use super::access::{AccessSession, has};
use crate::limits::{ROOT_OUTAGE_BOUND, ROOT_POLL_INTERVAL};
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
Run this on a metadata server host. If a host was stolen, revoke its credential first. Manually copy each new
credential file over the old file on its host. Guest I/O continues during the rotation. `cairn access list` shows
which credentials the rotation is still waiting for.

Examples:
  cairn access rotate-root --out new-root
  cairn access rotate-root --finish")]
pub(crate) struct RotateRoot {
    /// Start the rotation: create this directory, with a new file for each credential that has the meta role
    #[arg(
        long,
        value_name = "DIR",
        required_unless_present = "finish",
        conflicts_with = "finish"
    )]
    pub(crate) out: Option<PathBuf>,
    /// Finish the rotation: wait until the old root certificate is no longer needed, then retire it
    #[arg(long)]
    pub(crate) finish: bool,
    /// Do not wait for this credential or node; it is locked out until it gets a new credential file. May be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "out")]
    pub(crate) without: Vec<String>,
}

/// Returns a one-line status of the rotation of the cluster's root signing key: the current step and what that step is
/// waiting for.
pub(super) fn progress(rotation: &admin::RootRotation) -> String {
    let next = match &rotation.missing[..] {
        [] => "`cairn access rotate-root --finish`".to_string(),
        missing => missing.join(", "),
    };
    format!(
        "root CA rotation in progress: step {} of 3 is waiting for {next}",
        rotation.step
    )
}

/// Describes how to complete the rotation that has written `files`.
pub(super) fn next_steps(files: &[String]) -> String {
    format!(
        "wrote credential files with the new cluster key: {}\n1. on each metadata server host, replace the \
                 old credential file with its new one, and send SIGHUP to the metadata server\n2. run `cairn access \
                 rotate-root --finish`\n",
        files.join(", ")
    )
}

impl AccessSession {
    pub(super) async fn rotate_root(&self, args: &RotateRoot) -> Result<(), Failure> {
        match &args.out {
            Some(dir) => {
                let files = self.write_new_root(dir).await?;
                output::show(self.json, &json!({ "files": files }), || next_steps(&files))
            }
            None => self.finish_root(&args.without).await,
        }
    }

    /// Starts rotating the cluster's root signing key. Writes credential files with the new private key to `dir`, one
    /// per metadata server, before registering its public key with the cluster, so that the rotation never depends on a
    /// key that was not saved. Returns the paths of the files.
    pub(super) async fn write_new_root(&self, dir: &Path) -> Result<Vec<String>, Failure> {
        let failed = || self.map_error("rotate the root CA".to_string());
        let all = self.meta.all_principals().await.map_err(failed())?;
        let owners = Vec::from_iter(all.principals.iter().filter(|it| has(it, Role::Meta)));
        if all.root_rotation.is_some_and(|rotation| rotation.step == 2) {
            return Err(Failure::new(
                FailureKind::Refused,
                "a root CA rotation is already in progress, and the new CA is signing certificates",
            )
            .hint("Run `cairn access rotate-root --finish` first."));
        }
        self.meta.follow_root(&[]).await.map_err(failed())?;
        let own = self
            .credential
            .refreshed(&self.meta.identity().roots(), None, None)
            .unwrap_or_else(|| self.credential.clone());
        let old = own.old_cluster_key.clone().or(own.cluster_key.clone()).ok_or_else(|| {
            Failure::new(
                FailureKind::Denied,
                format!("credential `{}` does not contain the cluster key", own.name),
            )
            .hint("Run this command on a metadata server host.")
        })?;
        if owners.is_empty() {
            return Err(Failure::new(FailureKind::Refused, "no credential has the role `meta`")
                .hint("Run `cairn access create NAME --role meta` first."));
        }
        DirBuilder::new()
            .mode(0o700)
            .create(dir)
            .map_err(|error| Failure::unwritable(dir, &error).hint("Specify a directory that does not exist yet."))?;
        let new = ClusterKey(*random());
        let authority = Authority::new(own.cluster, &new);
        let roots = Roots(vec![old.root().public(), new.root().public()]);
        let mut file = Credential {
            roots,
            cluster_key: Some(new),
            old_cluster_key: Some(old),
            ..own
        };
        let mut files = Vec::new();
        for owner in owners {
            (file.name, file.key) = (owner.name.clone(), generate_key());
            let request = admin::RotatePrincipalRequest {
                name: owner.name.clone(),
                public_key: file.key.public().0.to_vec(),
                lifetime_ms: None,
            };
            let issued = self.meta.rotate_principal(request).await.map_err(failed())?;
            let peer = Peer::of(&issued.certificate, file.cluster, &file.roots)
                .map_err(|why| Failure::failed(why.to_string()))?;
            file.cluster_name = issued.cluster_name;
            (file.meta, file.certificate) = (
                issued.members,
                authority.certify(file.key.public(), &peer.claims, &owner.hosts),
            );
            let path = dir.join(format!("{}.cairn", owner.name));
            file.save(&path).map_err(|error| Failure::unwritable(&path, &error))?;
            files.push(path.display().to_string());
        }
        let request = admin::RotateRootRequest {
            public_key: authority.root().public().0.to_vec(),
            certificate: authority.root_certificate().0,
        };
        self.meta.rotate_root(request).await.map_err(failed())?;
        Ok(files)
    }

    async fn finish_root(&self, without: &[String]) -> Result<(), Failure> {
        let mut said = String::new();
        let failed = || self.map_error("finish the root CA rotation".to_string());
        if self
            .meta
            .all_principals()
            .await
            .map_err(failed())?
            .root_rotation
            .is_none_or(|it| it.step == 0)
        {
            self.refresh_file().await?;
            return Err(
                Failure::new(FailureKind::Refused, "no root CA rotation is in progress").hint(
                    "Check `cairn events` to see whether a rotation has already finished. Start one with `cairn \
                     access rotate-root --out DIR`.",
                ),
            );
        }
        let mut last_response = Instant::now();
        loop {
            let rotation = match self.request_finish(without).await {
                // Each step makes all processes reconnect, so the leader may be slow to respond for a while.
                Err(failure)
                    if failure.kind == FailureKind::Unreachable && last_response.elapsed() < ROOT_OUTAGE_BOUND =>
                {
                    tokio::time::sleep(ROOT_POLL_INTERVAL).await;
                    continue;
                }
                rotation => rotation?,
            };
            last_response = Instant::now();
            if rotation.step == 0 {
                return output::show(self.json, &Json(&rotation), || {
                    "root CA rotation finished: older cluster keys no longer grant access\nstore a new copy of a \
                     metadata server's credential file, and a new metadata backup, outside the cluster\n"
                        .to_string()
                });
            }
            if said != progress(&rotation) {
                said = progress(&rotation);
                output::print_stderr(&said);
            }
            tokio::time::sleep(ROOT_POLL_INTERVAL).await;
        }
    }

    /// Requests the end of the rotation's current step, and returns its progress. The call can be repeated.
    async fn request_finish(&self, without: &[String]) -> Result<admin::RootRotation, Failure> {
        // The rotation also waits for the caller's own credential file to be updated.
        self.refresh_file().await?;
        let request = admin::FinishRootRotationRequest {
            without: without.to_vec(),
        };
        let response = self.meta.finish_root_rotation(request).await;
        let rotation = response.map_err(self.map_error("finish the root CA rotation".to_string()))?;
        if rotation.step == 0 {
            self.refresh_file().await?;
        }
        Ok(rotation)
    }

    pub(super) async fn refresh(&self) -> Result<(), Failure> {
        let path = self.path.display().to_string();
        let changed = self.refresh_file().await?;
        output::show(self.json, &json!({ "file": path, "changed": changed }), || {
            format!("{path} {}\n", if changed { "was updated" } else { "is up to date" })
        })
    }

    /// Updates the certificate and trusted root keys in the caller's credential file to match the current step of the
    /// root key rotation, and reports this progress to the metadata servers. Returns whether the file changed.
    async fn refresh_file(&self) -> Result<bool, Failure> {
        let identity = self.meta.identity();
        let failed = || self.map_error("refresh the credential".to_string());
        self.meta.follow_root(&[]).await.map_err(failed())?;
        let file = Credential::load(&self.path)?;
        let key = identity.key();
        if file
            .authority()
            .is_some_and(|own| own.root().public() != key.roots().newest())
        {
            let what = format!("{} still contains the old cluster key", self.path.display());
            return Err(Failure::new(FailureKind::Refused, what)
                .hint("Replace it with the new credential file written by `cairn access rotate-root --out`."));
        }
        let next = key.refreshed_file(&file);
        if let Some(next) = &next {
            next.save(&self.path)
                .map_err(|error| Failure::unwritable(&self.path, &error))?;
        }
        let stored = identity.file_progress();
        stored.set(next.as_ref().unwrap_or(&file).step());
        self.meta.follow_root(&[]).await.map_err(failed())?;
        Ok(next.is_some())
    }
}
