//! `cairn host remove`: requests the removal of a host, waits while the leader carries it out, and starts the rotation
//! of the cluster key if the host had that key.

use std::path::{Path, PathBuf};

use cairn_api::admin::remove_host_response::Rotation;
use cairn_api::admin::{GetHostRequest, Host, RemoveHostRequest, RemoveHostResponse, State};
use cairn_api::{Code, Json};
use cairn_ops::{Failure, FailureKind};
use clap::Args;
use serde_json::json;

use super::access::AccessSession;
use super::{block_on, run_confirmed};
use crate::args::Global;
use crate::limits::ROOT_POLL_INTERVAL;
use crate::output::{self, count};

#[derive(Args, Debug)]
#[command(after_help = "\
Run this on another host. A running host is drained first, and must have no guests. The credentials of a dead host are
revoked at once, and its replicas are rebuilt on other hosts. The removal continues if this command is interrupted:
run it again to wait for the result.

A metadata host has the cluster key, so its removal also starts `cairn access rotate-root`.

Examples:
  cairn host remove host4 --yes
  cairn host remove host4 --cancel")]
pub(crate) struct RemoveHost {
    /// Name of the host
    host: String,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    yes: bool,
    /// Revoke the credentials at once, without a drain, even if guests run on the host
    #[arg(long)]
    force: bool,
    /// Like --force, even if a volume becomes unavailable or loses its last replica
    #[arg(long)]
    accept_loss: bool,
    /// Proceed even if other hosts use a credential of this host; that credential stays valid
    #[arg(long)]
    keep_shared_credentials: bool,
    /// Directory to create for the files with the new cluster key [default: new-root-HOST]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Return while the host is still draining
    #[arg(long)]
    no_wait: bool,
    /// Cancel a removal that is still draining
    #[arg(long, conflicts_with_all = ["force", "accept_loss", "keep_shared_credentials", "out", "no_wait"])]
    cancel: bool,
}

pub(super) fn run(global: &Global, args: &RemoveHost) -> Result<(), Failure> {
    let session = AccessSession::open(global)?;
    block_on(async {
        let name = &args.host;
        let request = RemoveHostRequest {
            name: name.clone(),
            force: args.force,
            accept_loss: args.accept_loss,
            cancel: args.cancel,
            keep_shared_credentials: args.keep_shared_credentials,
            progress_only: false,
        };
        if args.cancel {
            let failed = session.map_error(format!("cancel the removal of host `{name}`"));
            let response = session.meta.remove_host(request).await.map_err(failed)?;
            return output::show(global.json, &Json(&response), || {
                format!("host {name} is not being removed\n")
            });
        }
        let host = find(&session, name).await?;
        if let Some(host) = host.as_ref().filter(|_| !global.json) {
            output::print(&(super::host::describe(host) + "\n"))?;
        }
        let prompt = host.as_ref().map(|host| prompt(host, args)).unwrap_or_default();
        let doing = format!("remove host `{name}`");
        let confirmation = (prompt.as_str(), args.yes || host.is_none());
        let send = async |meta: &cairn_api::MetaClient| meta.remove_host(request.clone()).await;
        let mut progress = run_confirmed(&session.meta, &doing, confirmation, send).await?;
        // Without a drain the credentials are revoked already, and the rest takes a moment.
        if !args.no_wait || progress.rotation() != Rotation::Unspecified {
            progress = wait(&session, progress).await?;
        }
        report(&session, args, host.as_ref(), progress).await
    })
}

/// Returns the host `name`, or `None` if there is none: an earlier run may have removed it.
async fn find(session: &AccessSession, name: &str) -> Result<Option<Host>, Failure> {
    let failed = || session.map_error(format!("remove host `{name}`"));
    super::status::wait_for_known_health(&session.meta)
        .await
        .map_err(failed())?;
    match session.meta.get_host(GetHostRequest { name: name.to_string() }).await {
        // The name of a node or credential must not select a host for removal.
        Ok(host) => Ok(Some(host).filter(|host| host.name == name)),
        Err(error) if error.code == Code::HostNotFound => Ok(None),
        Err(error) => Err(failed()(error)),
    }
}

fn prompt(host: &Host, args: &RemoveHost) -> String {
    let is_drained = host.state() == State::Up && !args.force && !args.accept_loss;
    let replicas = match host.replicas {
        0 => String::new(),
        replicas if is_drained => format!(" moves its {} to other hosts, and then", count(replicas, "replica")),
        replicas => format!(" gives up its {}, and", count(replicas, "replica")),
    };
    let key = match host.has_cluster_key {
        true => " The cluster key must then be replaced.",
        false => "",
    };
    format!(
        "Permanently remove host {}? This{replicas} revokes its credentials.{key}",
        host.name
    )
}

/// Polls until the removal has finished, and prints what it waits for.
async fn wait(session: &AccessSession, mut progress: RemoveHostResponse) -> Result<RemoveHostResponse, Failure> {
    let name = progress.name.clone();
    let mut printed = String::new();
    while !progress.removed {
        let Some(reason) = progress.waits_for else {
            let message = format!("the removal of host `{name}` was cancelled");
            return Err(Failure::new(FailureKind::Refused, message).hint("Run `cairn events` to see who cancelled it."));
        };
        if reason != printed {
            output::print_stderr(format_args!("removing host {name}: {reason}"));
            printed = reason;
        }
        tokio::time::sleep(ROOT_POLL_INTERVAL).await;
        let request = RemoveHostRequest {
            name: name.clone(),
            progress_only: true,
            ..RemoveHostRequest::default()
        };
        let failed = session.map_error(format!("get the progress of the removal of host `{name}`"));
        let hint = "The removal continues. Run this command again to wait for it.";
        let response = session.meta.remove_host(request).await;
        progress = response.map_err(|error| failed(error).add_hint(hint.to_string()))?;
    }
    Ok(progress)
}

/// Starts the rotation of the cluster key if that is needed and possible, and prints the result of the removal.
async fn report(
    session: &AccessSession,
    args: &RemoveHost,
    host: Option<&Host>,
    mut progress: RemoveHostResponse,
) -> Result<(), Failure> {
    let name = &args.host;
    let mut files = Vec::new();
    if progress.rotation() == Rotation::Needed && session.credential.cluster_key.is_some() {
        let dir = args.out.clone().unwrap_or_else(|| unused_directory(name));
        let hint = format!("Host {name} is removed, but its cluster key is valid. Then run this command again.");
        files = session
            .write_new_root(&dir)
            .await
            .map_err(|failure| failure.add_hint(hint))?;
        progress.set_rotation(Rotation::Started);
    }
    if session.json {
        return output::print_json(&output::MergedJson {
            message: Json(&progress),
            more: json!({ "files": files }),
        });
    }
    if !progress.removed {
        let reason = progress.waits_for();
        return output::print(&format!(
            "removing host {name}: {reason}\nrun this command again for the result\n"
        ));
    }
    let mut text = format!("removed host {name}\n");
    if !progress.credentials.is_empty() {
        text += &format!("revoked credentials: {}\n", progress.credentials.join(", "));
    }
    for shared in host
        .iter()
        .flat_map(|it| &it.credentials)
        .filter(|it| !it.shared_with.is_empty())
    {
        text += &format!(
            "credential {0} is shared, and is still valid: run `cairn access rotate {0}`\n",
            shared.name
        );
    }
    if progress.replicas_to_rebuild > 0 {
        let replicas = count(progress.replicas_to_rebuild, "replica");
        text += &format!("{replicas} must be rebuilt: `cairn status` shows whether that needs another host\n");
    }
    text += "if the host still runs, run `cairn setup leave --erase` on it\n";
    output::print(&(text + &rotation_advice(progress.rotation(), &files)))
}

fn rotation_advice(rotation: Rotation, files: &[String]) -> String {
    let advice = match rotation {
        Rotation::Unspecified | Rotation::NotNeeded => return String::new(),
        Rotation::Needed => "run `cairn access rotate-root --out DIR` on a metadata host\n".to_string(),
        Rotation::Started if files.is_empty() => {
            "a rotation has started: install its files, and run `cairn access rotate-root --finish`\n".to_string()
        }
        Rotation::Started => super::root::next_steps(files),
    };
    format!("\nthe host's copy of the cluster key has full access until the key is replaced\n{advice}")
}

/// Returns a name for the directory of the new key. An interrupted run may have left one with unregistered keys.
fn unused_directory(host: &str) -> PathBuf {
    let stem = format!("new-root-{}", host.replace('/', "_"));
    let numbered = (2..u16::MAX).map(|number| format!("{stem}-{number}"));
    let mut names = std::iter::once(stem.clone()).chain(numbered);
    let unused = names.find(|name| Path::new(name).symlink_metadata().is_err());
    unused.unwrap_or_else(|| stem.clone()).into()
}
