//! `cairn csi`: runs the Container Storage Interface (CSI) plugin on a Unix socket.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use cairn_api::MetaClient;
use cairn_csi::node::Node;
use cairn_csi::server::Plugin;
use cairn_export::block::Driver;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::Role;
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use tokio::net::{UnixListener, UnixSocket};

use super::{Settings, credential, shutdown_requested};
use crate::args::{Global, ip_port};
use crate::commands::attach::Attachment;
use crate::commands::block;
use crate::context;
use crate::limits::{CREDENTIAL_INTERVAL, CSI_BACKLOG};

/// Run the CSI plugin, which lets Kubernetes and Nomad create and mount volumes.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("services").required(true).multiple(true))]
#[command(after_help = "\
Examples:
  cairn access create csi --role provisioner --out csi.cairn
  cairn csi --endpoint unix:///csi/csi.sock --controller --credential csi.cairn
  cairn csi --endpoint unix:///csi/csi.sock --node host-1")]
pub(crate) struct Csi {
    /// Socket to listen on, as unix:///PATH
    #[arg(long, value_name = "URL", env = "CSI_ENDPOINT", hide_env_values = true, value_parser = socket_path)]
    endpoint: PathBuf,
    /// Run the CSI controller service, which creates, expands and deletes volumes and snapshots. Requires a credential
    /// with the provisioner role
    #[arg(long, group = "services")]
    controller: bool,
    /// Run the CSI node service, which mounts volumes on this host. NAME is the host's name in Kubernetes or Nomad.
    /// Requires an export on this host
    #[arg(long, value_name = "NAME", group = "services", value_parser = NonEmptyStringValueParser::new())]
    node: Option<String>,
    /// Runtime directory of the export that creates the block devices [default: same as for `cairn attach --block`]
    #[arg(long, value_name = "DIR", requires = "node")]
    dir: Option<PathBuf>,
    /// Block device driver: nbd, or loop for testing only
    #[arg(long, value_name = "DRIVER", default_value = "nbd", requires = "node")]
    block: Driver,
    /// Serve probes at http://ADDR/livez and /readyz, and Prometheus metrics at /metrics, without authentication
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    probes: Option<SocketAddr>,
}

pub(crate) fn run(global: &Global, args: &Csi) -> Result<(), Failure> {
    let mut plugin = Plugin::default();
    let mut root_follower = None;
    if args.controller {
        let found = context::credential(global, &context::command_config(global)?)?;
        let meta = credential::client(&found, &[Role::Provisioner, Role::Operator], "run a CSI controller")?;
        // The leader's response also replaces the client's addresses, which must not override those of `--meta`.
        root_follower = (found.has_own_addresses || found.has_cached_addresses).then(|| meta.clone());
        credential::follow(found, meta.clone(), "csi");
        plugin = plugin.with_controller(meta);
    }
    if let Some(name) = &args.node {
        let dir = block::locate(
            global,
            &Attachment {
                guest: None,
                dir: args.dir.clone(),
            },
        )?;
        plugin = plugin.with_node(Node::new(name.clone(), dir, args.block));
    }
    let settings = Settings::new(global.log.as_deref(), &Default::default(), &Default::default());
    let settings = settings.with_public_metrics(args.probes);
    super::run("csi", &settings, |shutdown| async move {
        let listener = listen(&args.endpoint)?;
        tracing::info!("serving CSI on unix://{}", args.endpoint.display());
        super::systemd::ready();
        if let Some(meta) = root_follower {
            tokio::spawn(follow_root(meta));
        }
        // In-flight calls are not awaited, because any call may safely be interrupted and retried (C1).
        let result = tokio::select! {
            result = plugin.serve(listener) => result,
            () = shutdown_requested(shutdown) => Ok(()),
        };
        remove_if_dead(&args.endpoint);
        result.map_err(|error| Failure::failed(format!("can't serve CSI: {error}")))
    })
}

/// Takes part in rotations of the cluster's root key. A provisioner may not open the leader's stream, so it polls.
async fn follow_root(meta: MetaClient) {
    loop {
        tokio::time::sleep(CREDENTIAL_INTERVAL).await;
        if let Err(error) = meta.follow_root(&[]).await {
            tracing::debug!(%error, "can't query the cluster's root keys");
        }
    }
}

fn socket_path(text: &str) -> Result<PathBuf, &'static str> {
    match text
        .strip_prefix("unix://")
        .or(text.strip_prefix("unix:"))
        .unwrap_or(text)
    {
        path if path.is_empty() || path.contains("://") => Err("CSI needs a Unix socket, such as unix:///csi/csi.sock"),
        path => Ok(path.into()),
    }
}

/// Binds the CSI socket at `path` with mode 0660. Access is limited to the plugin's user and group, because any client
/// that connects acts with the plugin's rights.
fn listen(path: &Path) -> Result<UnixListener, Failure> {
    remove_if_dead(path);
    let listener = UnixSocket::new_stream().and_then(|socket| {
        socket.bind(path)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
        socket.listen(CSI_BACKLOG)
    });
    listener.map_err(|error| {
        let what = format!("can't listen on {}: {error}", path.display());
        match error.kind() {
            ErrorKind::AddrInUse => Failure::new(FailureKind::Occupied, what)
                .hint("Stop the process that is using the socket, or choose another path."),
            _ => Failure::failed(what).hint("Choose a short path in a directory that this user can write to."),
        }
    })
}

/// Removes `path` if it is a stale Unix socket that no process listens on.
fn remove_if_dead(path: &Path) {
    let is_socket = path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket());
    let refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    if is_socket && std::os::unix::net::UnixStream::connect(path).is_err_and(refused) {
        // If removal fails, the next `bind` reports the error.
        let _ = std::fs::remove_file(path);
    }
}
