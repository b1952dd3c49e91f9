//! The `preStop` hook of metadata servers and storage nodes. It reserves the restart as `cairn upgrade wait` does, so a
//! pod stops only when that is safe, whoever has deleted it (rule KU5).

use std::net::SocketAddr;
use std::time::Instant;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use cairn_api::admin::ReserveRestartRequest;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_cli::config::Config;
use cairn_csi::kubernetes::{self as api, ApiError};
use cairn_ops::{Failure, FailureKind};
use cairn_trust::Credential;
use clap::Args;

use super::data_dir::DataDir;
use super::{meta_failure, pending, retry};
use crate::args::Global;
use crate::commands::since;
use crate::limits::{LEADERLESS_STOP_DELAY, META_DEADLINE, PAUSE_DELAY, UNINSTALL_CONFIRMATION};
use crate::{context, output};

/// Wait until this pod's metadata server or storage node can stop without blocking I/O, and reserve its restart.
#[derive(Args, Debug)]
#[command(after_help = "\
Does not wait if the pod's StatefulSet has been deleted, because the whole cluster is then being stopped. The
configuration must have a section [meta] with `listen`, or a section [node] with `name`.

Example:
  cairn kubernetes await-stop --config cairn.toml --namespace cairn --stateful-set cairn-storage")]
pub(crate) struct AwaitStop {
    /// Namespace of this pod
    #[arg(long, value_name = "NAME")]
    namespace: String,
    /// Name of the StatefulSet that owns this pod
    #[arg(long, value_name = "NAME")]
    stateful_set: String,
}

enum Server {
    Meta(SocketAddr),
    Node(String),
}

pub(super) async fn run(global: &Global, args: &AwaitStop) -> Result<String, Failure> {
    let config = context::named_config(global)?;
    let section = config.meta.clone().unwrap_or_default();
    let credential = match section.dir.as_ref().and_then(|dir| dir.parent()) {
        Some(dir) => sync_cluster_key(global, &config, &DataDir(dir))?,
        None => context::credential(global, &config)?.credential,
    };
    let server = match (section.listen, config.node.and_then(|node| node.name)) {
        (Some(address), _) => Server::Meta(address),
        (None, Some(name)) => Server::Node(name),
        (None, None) => return Err(Failure::usage("the configuration names no metadata server and no node")),
    };
    let meta = context::client_of(&credential).with_deadline(META_DEADLINE);
    let token = u64::from_le_bytes(*cairn_trust::random()).max(1);
    let began = Instant::now();
    let mut leader_seen = began;
    let mut installation_seen = began;
    retry(async || {
        if !seems_uninstalled(args).await {
            installation_seen = Instant::now();
        } else if installation_seen.elapsed() > UNINSTALL_CONFIRMATION {
            return Ok("the cluster is being uninstalled".to_string());
        }
        let allow_pause = began.elapsed() > PAUSE_DELAY;
        let error = match reserve(&meta, &server, token, allow_pause).await {
            Ok(message) => return Ok(message),
            // A server with a revoked credential serves nothing.
            Err(error) if error.code == Code::Unauthenticated => return Ok(error.message),
            Err(error) => error,
        };
        let failure = meta_failure(&meta)(error);
        if failure.kind != FailureKind::Unreachable {
            leader_seen = Instant::now();
        } else if matches!(server, Server::Meta(_)) && leader_seen.elapsed() > LEADERLESS_STOP_DELAY {
            return Ok("this metadata server is not part of a quorum".to_string());
        }
        Err(pending(failure.message))
    })
    .await
}

/// Returns the cluster key, and updates the host's copy, because the key may have been replaced since the pod has
/// started. Without the Secret it returns that copy: a hook that fails lets its pod stop at once.
fn sync_cluster_key(global: &Global, config: &Config, host: &DataDir<'_>) -> Result<Credential, Failure> {
    match context::credential(global, config) {
        Ok(loaded) => {
            if let Err(failure) = host.keep_key(&loaded.credential) {
                output::print_stderr(failure);
            }
            Ok(loaded.credential)
        }
        Err(failure) => host.key()?.ok_or(failure),
    }
}

/// Returns whether this pod's token is unexpired. The kubelet does not renew it once the pod terminates.
fn is_token_current() -> bool {
    let expiry_ms = || {
        let token = api::token().ok()?;
        let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let seconds = serde_json::from_slice::<serde_json::Value>(&claims).ok()?["exp"].as_u64()?;
        Some(seconds.saturating_mul(1000))
    };
    expiry_ms().is_some_and(|time_ms| since(time_ms) == 0)
}

/// Helm deletes the pod's role together with its StatefulSet, so the denial of a current token counts too.
async fn seems_uninstalled(args: &AwaitStop) -> bool {
    let path = format!(
        "/apis/apps/v1/namespaces/{}/statefulsets/{}",
        args.namespace, args.stateful_set
    );
    match api::get(&path).await {
        Ok(object) => !object["metadata"]["deletionTimestamp"].is_null(),
        Err(ApiError::NotFound(_)) => true,
        Err(ApiError::Denied(_)) => is_token_current(),
        Err(ApiError::Failed(_)) => false,
    }
}

async fn reserve(meta: &MetaClient, server: &Server, token: u64, allow_pause: bool) -> Result<String, ClientError> {
    let process = match server {
        Server::Node(name) => format!("node/{name}"),
        Server::Meta(address) => {
            // A follower's list of members may be outdated. This call fails unless a leader responds.
            meta.check_host(Default::default()).await?;
            let members = meta.status().await?.members;
            match members.iter().find(|member| member.address == address.to_string()) {
                Some(member) => format!("meta/{}", member.id),
                None => return Ok(format!("the cluster has no metadata server at {address}")),
            }
        }
    };
    let request = ReserveRestartRequest {
        host: process.clone(),
        token,
        allow_pause,
        // The hook runs in the container of the server, and can cause no restart after that has ended.
        ends_with_restart: true,
    };
    match meta.reserve_restart(request).await {
        Err(error) if error.code == Code::NodeNotFound => Ok(format!("the cluster has no {process}")),
        reserved => reserved.map(|_| format!("it is safe to restart {process}")),
    }
}
