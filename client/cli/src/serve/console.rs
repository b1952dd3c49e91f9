//! Starts the web console: for one local user (`cairn console` and `cairn dev`), or for a team over TLS (`cairn serve
//! console`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cairn_api::MetaClient;
use cairn_cli::config::{Config, ConsoleSection};
use cairn_console::Tls;
use cairn_meta::state::access::{Access, Rpc};
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;
use cairn_trust::rustls::pki_types::DnsName;
use cairn_trust::{Credential, Role};
use clap::Args;
use tokio::net::TcpListener;

use super::credential::{self, CredentialWatcher};
use super::{Settings, StopSignals, host_name, required, shutdown_requested};
use crate::args::{Global, ip_port};
use crate::context;
use crate::limits::{CREDENTIAL_INTERVAL, META_DEADLINE};
use crate::output;

/// Run a local web console, using your own credential.
#[derive(Args, Debug)]
#[command(after_help = "\
The command prints a single-use login URL, and a new one after each use. Press Ctrl-C to stop the console.

Examples:
  cairn console
  ssh -t -L 7480:127.0.0.1:7480 host-1 cairn console --port 7480")]
pub(crate) struct Console {
    /// Port to listen on at 127.0.0.1 and ::1 [default: any free port]
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
}

/// Run a shared web console, with TLS, where each person signs in by name.
#[derive(Args, Debug)]
#[command(after_help = "\
`cairn setup` starts this service on metadata hosts. Add people with `cairn access create NAME --role ROLE --password`.

Examples:
  cairn serve console --config /etc/cairn/cairn.toml --credential /etc/cairn/console.cairn
  cairn access create console --role console --out console.cairn
  cairn serve console --credential console.cairn --listen 10.0.0.1:7480 --dir console")]
pub(crate) struct TeamConsole {
    /// Address to listen on, as IP:PORT
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    listen: Option<SocketAddr>,
    /// Directory in which the console keeps its self-signed certificate
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// DNS name or IP address for the self-signed certificate, besides the listen address and the hostname; may be
    /// repeated
    #[arg(long = "name", value_name = "NAME")]
    names: Vec<String>,
    /// PEM file with your own TLS certificate and its chain. The console only accepts requests for the host names in
    /// its certificate
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's ECDSA or RSA private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serve probes at http://ADDR/livez and /readyz, and Prometheus metrics at /metrics, without authentication
    #[arg(long, value_name = "ADDR", value_parser = ip_port)]
    probes: Option<SocketAddr>,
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
    let config = context::named_config(global)?;
    let found = context::credential(global, &config)?;
    let meta = credential::client(&found, &[Role::Console], "serve a shared console")?;
    let section = config.console.clone().unwrap_or_default();
    let listen = args.listen.or(section.listen);
    let listen = required(listen, "the listen address", "--listen", "[console] listen")?;
    let tls = load_tls(args, section, listen)?;
    let settings = Settings::new(
        global.log.as_deref(),
        &Default::default(),
        &config.process_of("console"),
    );
    let settings = settings.with_public_metrics(args.probes);
    super::run("console", &settings, |shutdown| async move {
        let listener = TcpListener::bind(listen).await.map_err(occupied(listen.port()))?;
        let address = listener.local_addr().map_err(occupied(listen.port()))?;
        tracing::info!(sha256 = tls.fingerprint(), "serving the console on https://{address}/");
        tokio::spawn(cairn_console::serve_team(listener, tls, meta.clone(), session_config));
        tokio::spawn(keep_current(CredentialWatcher::new(found, meta.clone()), meta, config));
        super::systemd::ready();
        shutdown_requested(shutdown).await;
        Ok(())
    })
}

fn load_tls(args: &TeamConsole, section: ConsoleSection, listen: SocketAddr) -> Result<Tls, Failure> {
    match (
        args.tls_cert.clone().or(section.tls_cert),
        args.tls_key.clone().or(section.tls_key),
    ) {
        (None, None) => {}
        (Some(chain), Some(key)) => return Tls::load(&chain, &key),
        _ => return Err(Failure::usage("only one of `tls_cert` and `tls_key` is set").hint("Set both, or neither.")),
    }
    let dir = args.dir.clone().or(section.dir);
    let dir = required(dir, "the directory for the certificate", "--dir", "[console] dir")?;
    let mut names = if args.names.is_empty() {
        section.names
    } else {
        args.names.clone()
    };
    names.extend((!listen.ip().is_unspecified()).then(|| listen.ip().to_string()));
    names.extend(Some(host_name()).filter(|name| DnsName::try_from(name.as_str()).is_ok()));
    // A forwarded port has this name.
    names.push("localhost".to_string());
    Tls::self_signed(&dir, &names)
}

/// Follows the roots and the members of the cluster, and keeps the credential file in step with them. A console has no
/// stream on which the leader announces a change, so it polls.
async fn keep_current(mut watcher: CredentialWatcher, meta: MetaClient, config: Config) {
    let mut logged = None;
    loop {
        let error = meta.follow_root(&[]).await.err();
        if let Some(error) = error.as_ref().filter(|it| Some(it.code) != logged) {
            tracing::warn!("nobody can sign in: {error}");
        }
        logged = error.map(|it| it.code);
        if logged.is_some() {
            meta.discover_incarnation().await;
        }
        let state_dir = config.cluster.state_dir.clone();
        let stepped = tokio::task::spawn_blocking(move || {
            watcher.step(state_dir.as_deref(), "console");
            watcher
        });
        let Ok(next) = stepped.await else { return };
        watcher = next;
        tokio::time::sleep(CREDENTIAL_INTERVAL).await;
    }
}

/// Serves the web console on a loopback `port` in the background. `announce` is called with each new single-use sign-in
/// URL.
pub(crate) async fn start_on_loopback(
    port: u16,
    announce: fn(&str),
    meta: &MetaClient,
    credential: PathBuf,
) -> Result<(), Failure> {
    let started = cairn_console::start_local(port, announce, console_config(meta, &credential)).await;
    started.map_err(occupied(port))
}

fn occupied(port: u16) -> impl Fn(std::io::Error) -> Failure {
    move |error| {
        Failure::new(
            FailureKind::Occupied,
            format!("can't serve the console on port {port}: {error}"),
        )
        .hint("Choose another address or port, or stop the process that is using this one.")
    }
}

fn session_config(credential: &Credential, path: &Path) -> cairn_console::Config {
    console_config(&MetaClient::of(credential), path)
}

/// Returns the configuration of a console that acts with `meta`, whose credential is in the file `credential`.
fn console_config(meta: &MetaClient, credential: &Path) -> cairn_console::Config {
    let claims = meta.identity().key().claims.clone();
    let is_session = claims.is_session;
    let access = Access {
        name: claims.name,
        roles: claims.roles,
        tenants: claims.tenants,
    };
    let is_allowed = |rpc: &&Rpc| access.check(**rpc).is_ok() && !(is_session && rpc.outlasts_session());
    cairn_console::Config {
        meta: meta.clone().with_deadline(META_DEADLINE),
        allowed: Rpc::ALL
            .iter()
            .filter(is_allowed)
            .map(|rpc| format!("{rpc:?}"))
            .collect(),
        runbook_note: credential
            .parent()
            .filter(|_| !is_session && crate::dev::owns(credential))
            .map(dev_note),
        // Refers to the running binary, even after an upgrade has replaced the file on disk.
        program: "/proc/self/exe".into(),
        options: vec!["--credential".into(), credential.into()],
    }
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
    fn each_console_action_maps_to_a_valid_cli_command_and_rpc() {
        for (call, args) in cairn_console::examples() {
            assert!(Rpc::ALL.iter().any(|rpc| format!("{rpc:?}") == call), "{call}");
            let line = ["cairn".to_string()].into_iter().chain(args);
            crate::args::Cli::try_parse_from(line).unwrap_or_else(|error| panic!("{call}: {error}"));
        }
    }
}
