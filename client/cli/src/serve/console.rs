//! Starts the web console: for one local user (`cairn console` and `cairn dev`), or for a team over TLS (`cairn serve
//! console`).

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use cairn_api::MetaClient;
use cairn_console::{SignIn, Tls};
use cairn_http::TokenHash;
use cairn_meta::state::access::{Access, Rpc};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::Role;
use clap::Args;
use tokio::net::TcpListener;

use super::{Settings, StopSignals, credential, shutdown_requested};
use crate::args::Global;
use crate::context;
use crate::limits::META_DEADLINE;
use crate::output;

/// Run a local web console, using your own credential.
#[derive(Args, Debug)]
#[command(after_help = "\
The command prints a single-use login URL, and a new one after each use. Press Ctrl-C to stop the console.

Examples:
  cairn console
  ssh -t -L 7480:127.0.0.1:7480 host-1 cairn console --port 7480")]
pub(crate) struct Console {
    /// Port to listen on at 127.0.0.1 [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
}

/// Run a shared web console, with TLS and token authentication.
#[derive(Args, Debug)]
#[command(after_help = "\
Anyone who has the token gets the permissions of the console's credential.

Example:
  cairn access create console --role observer --out console.cairn
  cairn serve console --credential console.cairn --listen 0.0.0.0:7480 \\
    --token-file token --tls-cert cert.pem --tls-key key.pem")]
pub(crate) struct TeamConsole {
    /// Address to listen on, as IP:PORT
    #[arg(long, value_name = "ADDR")]
    listen: SocketAddr,
    /// File with the token that users sign in with
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// PEM file with the TLS certificate and its chain. The console only accepts requests for the host names in the
    /// certificate
    #[arg(long, value_name = "FILE")]
    tls_cert: PathBuf,
    /// PEM file with the certificate's ECDSA or RSA private key
    #[arg(long, value_name = "FILE")]
    tls_key: PathBuf,
}

pub(crate) fn run_local(global: &Global, args: &Console) -> Result<(), Failure> {
    let found = context::credential(global, &context::command_config(global)?)?;
    let announce: fn(&str) = match global.json {
        true => |url| drop(output::print(&format!("{}\n", serde_json::json!({ "url": url })))),
        false => |url| drop(output::print(&format!("Open {url}\n"))),
    };
    crate::commands::block_on(async {
        let mut signals = StopSignals::listen()?;
        let meta = context::client_of(&found.credential);
        start_on_loopback(args.port.unwrap_or(0), announce, &meta, found.path).await?;
        signals.next().await;
        Ok(())
    })
}

pub(crate) fn run_team(global: &Global, args: &TeamConsole) -> Result<(), Failure> {
    let found = context::credential(global, &context::named_config(global)?)?;
    let meta = credential::client(
        &found,
        &[Role::Observer, Role::Operator, Role::Provisioner],
        "serve a console",
    )?;
    let sign_in = SignIn::Team(
        Tls::load(&args.tls_cert, &args.tls_key)?,
        TokenHash::read(&args.token_file)?,
    );
    let settings = Settings::new(global.log.as_deref(), &Default::default(), &Default::default());
    super::run("console", &settings, |shutdown| async move {
        let address = start(args.listen, sign_in, &meta, found.path.clone()).await?;
        tracing::info!("serving the console on https://{address}/");
        credential::follow(found, meta, "console");
        super::systemd::ready();
        shutdown_requested(shutdown).await;
        Ok(())
    })
}

/// Serves the web console on a loopback `port` in a background task, and returns the bound address. `announce` is
/// called with each new single-use sign-in URL.
pub(crate) async fn start_on_loopback(
    port: u16,
    announce: fn(&str),
    meta: &MetaClient,
    credential: PathBuf,
) -> Result<SocketAddr, Failure> {
    start(
        (Ipv4Addr::LOCALHOST, port).into(),
        SignIn::Once(announce),
        meta,
        credential,
    )
    .await
}

async fn start(
    address: SocketAddr,
    sign_in: SignIn,
    meta: &MetaClient,
    credential: PathBuf,
) -> Result<SocketAddr, Failure> {
    let occupied = |error: std::io::Error| {
        Failure::new(
            FailureKind::Occupied,
            format!("can't serve the console on {address}: {error}"),
        )
        .hint("Choose another port, or stop the process that is using this one.")
    };
    let listener = TcpListener::bind(address).await.map_err(occupied)?;
    let bound = listener.local_addr().map_err(occupied)?;
    let claims = meta.identity().key().claims.clone();
    let access = Access {
        name: claims.name,
        roles: claims.roles,
        tenants: claims.tenants,
    };
    let allowed = Rpc::ALL.iter().filter(|rpc| access.check(**rpc).is_ok());
    let config = cairn_console::Config {
        meta: meta.clone().with_deadline(META_DEADLINE),
        allowed: allowed.map(|rpc| format!("{rpc:?}")).collect(),
        runbook_note: credential
            .parent()
            .filter(|_| crate::dev::owns(&credential))
            .map(dev_note),
        // Refers to the running binary, even after an upgrade has replaced the file on disk.
        program: "/proc/self/exe".into(),
        options: vec!["--credential".into(), credential.into()],
    };
    tokio::spawn(cairn_console::serve(listener, sign_in, config));
    Ok(bound)
}

fn dev_note(dir: &Path) -> String {
    let dir = quote_path(dir);
    format!(
        "This cluster was started with `cairn dev` and does not use systemd. Commands need `--config \
         {dir}/cairn.toml`. The logs are in `{dir}/log`. Instead of `systemctl`, start node N with `cairn serve node \
         --config {dir}/conf/node-N.toml`."
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn each_action_of_the_console_is_a_command_and_a_call() {
        for (call, args) in cairn_console::examples() {
            assert!(Rpc::ALL.iter().any(|rpc| format!("{rpc:?}") == call), "{call}");
            let line = ["cairn".to_string()].into_iter().chain(args);
            crate::args::Cli::try_parse_from(line).unwrap_or_else(|error| panic!("{call}: {error}"));
        }
    }
}
