//! `cairn setup refresh`: updates the roots, the certificate and the addresses in the credential files of this host's
//! services, which may read those files but not write them.
//!
//! A service starts this command by connecting to `cairn-refresh.socket`. The command reads nothing from the service,
//! and takes all content from the metadata servers. *Otherwise:* a compromised service could put a root of its own into
//! a file that root's commands trust.

use std::path::{Path, PathBuf};

use cairn_api::admin::RefreshCredentialRequest;
use cairn_api::{ClientError, MetaClient};
use cairn_cli::config::Config;
use cairn_ops::Failure;
use cairn_proto::keys::Roots;
use cairn_trust::{Certificate, Credential};
use clap::Args;
use serde_json::json;

use super::cluster::failed;
use super::host::{Host, Service};
use crate::args::Global;
use crate::commands::block_on;
use crate::context::client_of;
use crate::limits::META_DEADLINE;
use crate::{members, output};

#[derive(Args, Debug)]
#[command(after_help = "\
The services start this command themselves, through cairn-refresh.socket, when the metadata servers or the root change.
It never installs a new cluster key.

Example:
  cairn setup refresh")]
pub(crate) struct Refresh {
    /// Use neither systemd nor root, on a host that was set up with the same option
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
}

pub(super) fn run(global: &Global, args: &Refresh) -> Result<(), Failure> {
    let host = Host::new(global, args.prefix.as_deref())?;
    let config = Config::load(&host.config())?;
    let mut updated = Vec::new();
    let mut failure = None;
    let paths = Service::ALL.into_iter().map(|service| host.credential(service));
    // A damaged or revoked file must not keep the others outdated.
    for path in paths.filter(|path| path.exists()) {
        match block_on(refresh(&host, &config, &path)) {
            Ok(true) => updated.push(path.display().to_string()),
            Ok(false) => {}
            Err(error) => {
                let message = format!("can't update {}: {}", path.display(), error.message);
                failure.get_or_insert(Failure { message, ..error });
            }
        }
    }
    if let Some(failure) = failure {
        return Err(failure);
    }
    output::show(global.json, &json!({ "updated": updated }), || {
        match updated.is_empty() {
            true => "the credential files are up to date\n".to_string(),
            false => format!("updated {}\n", updated.join(", ")),
        }
    })
}

/// Returns `file` with the current roots and certificate, if they differ from its own, and the addresses of the
/// metadata servers. `meta` must authenticate with `file`.
pub(crate) async fn query_refresh(
    meta: &MetaClient,
    file: &Credential,
) -> Result<(Option<Credential>, Vec<String>), ClientError> {
    let request = RefreshCredentialRequest {
        public_key: file.key.public().0.to_vec(),
        ..Default::default()
    };
    let response = meta.refresh_credential(request).await?;
    let certificate = response.certificate.map(Certificate);
    let refreshed = file.refreshed(
        &Roots::from_bytes(&response.roots),
        certificate.as_ref(),
        response.cluster_name.as_deref(),
    );
    Ok((refreshed, response.members))
}

/// Updates the credential file at `path`. Returns whether it has changed.
async fn refresh(host: &Host, config: &Config, path: &Path) -> Result<bool, Failure> {
    let client = |file: &Credential| client_of(&host.addressed(config, file)).with_deadline(META_DEADLINE);
    let file = Credential::load(path)?;
    let meta = client(&file);
    let (refreshed, current_members) = query_refresh(&meta, &file).await.map_err(failed(&meta))?;
    let has_new_step = refreshed.is_some();
    let addresses = members::updated(&file.meta, &current_members).filter(|_| config.cluster.meta.is_empty());
    if !has_new_step && addresses.is_none() {
        return Ok(false);
    }
    let mut next = refreshed.unwrap_or_else(|| file.clone());
    next.meta = addresses.unwrap_or(next.meta);
    let lock = host.lock_files();
    // The operator may have installed a new key meanwhile. The service then requests another run.
    if Credential::load(path)?.text() != file.text() {
        return Ok(false);
    }
    next.save(path).map_err(|error| Failure::unwritable(path, &error))?;
    drop(lock);
    if has_new_step && next.cluster_key.is_none() {
        // A rotation of the root also waits for the file of a service that is stopped.
        let meta = client(&next);
        let stored = meta.identity().file_progress();
        stored.set(next.step());
        meta.follow_root(&[]).await.map_err(failed(&meta))?;
    }
    Ok(true)
}
