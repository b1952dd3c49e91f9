//! The init containers of a metadata server's pod. A server belongs to its host, and not to the pod's ordinal, so its
//! id comes from the host's directory or from the leader.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_api::admin::{RemoveMemberRequest, State};
use cairn_api::internal::CheckHostRequest;
use cairn_cli::config::Config;
use cairn_ops::Failure;
use cairn_trust::{Credential, atomic_file};
use clap::Args;

use super::data_dir::{DataDir, META_CREDENTIAL};
use super::{meta_failure, pending, retry};
use crate::args::{Global, ip_port};
use crate::limits::META_DEADLINE;
use crate::{context, output};

/// The output of `inspect-host` for a host that has never been part of a cluster.
pub(super) const UNUSED: &str = "unused";
/// The output of `inspect-host` for any other host.
pub(super) const USED: &str = "used";

/// Report whether this host has been part of a cluster.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  cairn kubernetes inspect-host --dir /var/lib/cairn --out /dev/termination-log")]
pub(crate) struct InspectHost {
    /// The host's data directory
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// File that receives the result, `used` or `unused`
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

/// Wait until this host's metadata server can start or join, and write its configuration.
#[derive(Args, Debug)]
#[command(after_help = "\
A host without metadata joins as a new server. It replaces a server that had its address, and is down.

Example:
  cairn kubernetes prepare-meta --config base.toml --dir /var/lib/cairn --listen 10.0.0.1:7401 --out cairn.toml")]
pub(crate) struct PrepareMeta {
    /// The host's data directory
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Address on which the server will listen, as IP:PORT
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    listen: SocketAddr,
    /// File that receives the configuration of --config, with a completed section `meta`
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
}

pub(super) fn inspect(args: &InspectHost) -> Result<String, Failure> {
    let result = if DataDir(&args.dir).is_used() { USED } else { UNUSED };
    std::fs::write(&args.out, result).map_err(|error| Failure::unwritable(&args.out, &error))?;
    Ok(format!("this host is {result}"))
}

pub(super) async fn prepare(global: &Global, args: &PrepareMeta) -> Result<String, Failure> {
    let host = DataDir(&args.dir);
    let config = context::named_config(global)?;
    // While this command waits, the operator may need the file for `cairn meta recover`.
    write_config(&config, args, None)?;
    let id = retry(async || {
        if context::credential_path(global, &config).is_some_and(|path| !path.exists()) {
            let reason = format!("the Secret {META_CREDENTIAL} has not arrived");
            return Err(pending(reason).hint("See the log of the job cairn-setup."));
        }
        let credential = context::credential(global, &config)?.credential;
        host.keep_key(&credential)?;
        match host.has_metadata() {
            true => Ok(None),
            false => request_id(credential, &args.listen.to_string()).await.map(Some),
        }
    });
    let id = id.await?;
    write_config(&config, args, id)?;
    Ok(match id {
        Some(id) => format!("this host joins as metadata server {id}"),
        None => "this host has metadata".to_string(),
    })
}

fn write_config(base: &Config, args: &PrepareMeta, id: Option<u64>) -> Result<(), Failure> {
    let mut config = base.clone();
    let section = config.meta.get_or_insert_default();
    section.id = id;
    section.dir = Some(DataDir(&args.dir).metadata());
    section.listen = Some(args.listen);
    section.join = true;
    atomic_file::write(&args.out, 0o644, &config.to_toml()).map_err(|error| Failure::unwritable(&args.out, &error))
}

/// Returns an unused id for a new server at `address`, after removing the one that its host had before.
async fn request_id(mut credential: Credential, address: &str) -> Result<u64, Failure> {
    // The leader offers one id to each name, and all hosts share this credential.
    credential.name = format!("{META_CREDENTIAL}-{:08x}", crc32fast::hash(address.as_bytes()));
    let meta = context::client_of(&credential).with_deadline(META_DEADLINE);
    let request = CheckHostRequest {
        wants_member_id: true,
        ..Default::default()
    };
    let offer = meta.check_host(request).await.map_err(|error| {
        meta_failure(&meta)(error).hint(
            "This host has no metadata, and joins once the other servers have a leader. If they have lost theirs \
             too, see \"Lost metadata\" on the guide's page about storage inside Kubernetes.",
        )
    })?;
    let members = meta.status().await.map_err(meta_failure(&meta))?.members;
    if let Some(former) = members.iter().find(|member| member.address == address) {
        let id = former.id;
        if former.state() != State::Down {
            return Err(pending(format!(
                "metadata server {id} has this host's address, and is not down"
            )));
        }
        let removed = meta.remove_member(RemoveMemberRequest { id }).await;
        removed.map_err(|error| {
            pending(format!(
                "can't remove metadata server {id}, whose data is lost: {error}"
            ))
        })?;
        output::print_stderr(format_args!(
            "removed metadata server {id}, whose data this host has lost"
        ));
    }
    offer.member_id.ok_or_else(|| {
        Failure::usage("the credential lacks the cluster key").hint(format!("Restore the Secret {META_CREDENTIAL}."))
    })
}
