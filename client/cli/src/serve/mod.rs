//! `cairn serve`: runs one server of a cluster (metadata server, storage node, export, mover, …) in this process.
//!
//! Each kind of server has a file that translates flags and configuration into its library's settings. This file has
//! what they share: logging, metrics, the PID file and signal handling.

pub(crate) mod args;
pub(crate) mod console;
mod credential;
pub(crate) mod csi;
mod descriptors;
pub(crate) mod diagnostics;
pub(crate) mod disks;
pub(crate) mod export;
pub(crate) mod linger;
mod log_file;
mod logging;
pub(crate) mod meta;
pub(crate) mod mover;
pub(crate) mod node;
mod parent;
pub(crate) mod pid_file;
mod probes;
mod refresh;
pub(crate) mod reload;
mod replace;
mod signals;
pub(crate) mod smart;
pub(crate) mod systemd;

use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use cairn_api::host_name;
use cairn_cli::config::ProcessSection;
use cairn_client::planted::{self, Planted};
use cairn_http::{HttpPort, MetricsError};
use cairn_ops::{Failure, FailureKind};
use cairn_wire::busy_poll::BUSY_POLL_DEFAULT;
pub(crate) use parent::PARENT_VARIABLE;
pub(crate) use signals::StopSignals;
use tokio::sync::watch;

use crate::limits::{BUSY_POLL_MAX, SHUTDOWN_BOUND, WORKER_THREADS};
use crate::serve::args::Process;

/// Log filter used when none is configured.
const DEFAULT_LOG: &str = "info";

/// Shutdown signal for a server: becomes `true` when the process should exit, and never reverts.
pub(crate) type Shutdown = watch::Receiver<bool>;

/// Waits until shutdown of the process is requested.
pub(crate) async fn shutdown_requested(mut shutdown: Shutdown) {
    // An error means that the sender was dropped, which also counts as a shutdown request.
    let _ = shutdown.wait_for(|stop| *stop).await;
}

/// Process-level settings common to all servers, merged from flags and the configuration file. Flags take precedence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) log: String,
    pub(crate) log_file: Option<PathBuf>,
    metrics: Option<std::net::SocketAddr>,
    http_token_file: Option<PathBuf>,
    probes: Option<std::net::SocketAddr>,
    /// Whether the probe port also serves the metrics.
    has_public_metrics: bool,
    pub(crate) pid_file: Option<PathBuf>,
    pub(crate) busy_poll: Duration,
}

impl Settings {
    pub(crate) fn new(log: Option<&str>, flags: &Process, section: &ProcessSection) -> Settings {
        Settings {
            log: log.or(section.log.as_deref()).unwrap_or(DEFAULT_LOG).to_string(),
            log_file: flags.log_file.clone().or_else(|| section.log_file.clone()),
            metrics: flags.metrics.or(section.metrics),
            http_token_file: flags
                .http_token_file
                .clone()
                .or_else(|| section.http_token_file.clone()),
            probes: flags.probes,
            has_public_metrics: false,
            pid_file: flags.pid_file.clone().or_else(|| section.pid_file.clone()),
            busy_poll: section
                .busy_poll
                .map_or(BUSY_POLL_DEFAULT, |span| span.0.min(BUSY_POLL_MAX)),
        }
    }

    /// Serves probes and metrics on `address`, without authentication. For processes whose metrics contain no names.
    fn with_public_metrics(self, address: Option<std::net::SocketAddr>) -> Settings {
        Settings {
            probes: address,
            has_public_metrics: true,
            ..self
        }
    }

    /// Returns the HTTP endpoint for metrics, or `None` if none is configured. Its token is read when it is served, so
    /// that a bad token file does not stop the server.
    fn http_port(&self) -> Option<HttpPort> {
        let port = |address| HttpPort::unchecked(address, self.http_token_file.as_deref());
        self.metrics.map(port)
    }

    /// Like [`http_port`](Self::http_port), but reads the token now, to validate a configuration.
    fn checked_http_port(&self) -> Result<Option<HttpPort>, Failure> {
        let port = |address| HttpPort::new(address, self.http_token_file.as_deref());
        Ok(self.metrics.map(port).transpose()?)
    }
}

/// Sets up logging, metrics and the runtime, and runs the server future `part` to completion. SIGINT or SIGTERM
/// requests a graceful shutdown; a second signal or the expiry of `SHUTDOWN_BOUND` aborts the server immediately.
pub(crate) fn run<F, T>(name: &'static str, settings: &Settings, part: F) -> Result<(), Failure>
where
    F: FnOnce(Shutdown) -> T,
    T: Future<Output = Result<(), Failure>>,
{
    refuse_canary()?;
    parent::die_with_parent()?;
    logging::init(&settings.log, settings.log_file.as_deref())?;
    cairn_api::impairments::log_all();
    descriptors::raise_limit();
    cairn_http::record_metrics(name, crate::VERSION.as_str()).map_err(metrics_failure)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .thread_name(name)
        .enable_all()
        .build()
        .map_err(|error| Failure::failed(format!("can't start the threads of the {name}: {error}")))?;
    let result = runtime.block_on(async {
        let mut signals = StopSignals::listen()?;
        let _pid_file = settings
            .pid_file
            .as_deref()
            .map(pid_file::PidFile::create)
            .transpose()?;
        tracing::info!(
            version = crate::VERSION.as_str(),
            process = std::process::id(),
            "cairn {name} starting"
        );
        let bug = planted::chosen();
        if bug != Planted::Nothing {
            tracing::warn!(
                "THIS PROCESS RUNS WITH THE INJECTED BUG {bug}: it is for testing only, and stored data will be lost"
            );
        }
        if let Some(address) = settings.probes {
            probes::spawn(address, settings.has_public_metrics);
        }
        let (sender, shutdown) = watch::channel(false);
        let part = part(shutdown);
        tokio::pin!(part);
        tokio::select! {
            result = &mut part => return result,
            signal = signals.next_but_hangup() => tracing::info!("{signal} received, stopping"),
        }
        sender.send_replace(true);
        tokio::select! {
            result = &mut part => result,
            signal = signals.next_but_hangup() => {
                Err(Failure::failed(format!("{name} was terminated immediately by a second {signal}")))
            }
            () = tokio::time::sleep(SHUTDOWN_BOUND) => Err(Failure::failed(format!(
                "{name} did not shut down within {} s and was terminated", SHUTDOWN_BOUND.as_secs()
            ))),
        }
    });
    // Do not wait for tasks that are still blocked, so that they cannot delay the exit.
    runtime.shutdown_background();
    match &result {
        Ok(()) => tracing::info!("cairn {name} stopped"),
        Err(failure) => tracing::error!("cairn {name} failed: {}", failure.message),
    }
    result
}

/// Unwraps a mandatory setting. If it is missing, returns a usage error that names the `flag` and the configuration
/// `key` that set it.
pub(crate) fn required<T>(value: Option<T>, what: &str, flag: &str, key: &str) -> Result<T, Failure> {
    value.ok_or_else(|| {
        Failure::usage(format!("{what} is not specified"))
            .hint(format!("Pass {flag}, or set `{key}` in the --config file."))
    })
}

/// Fails if this binary is too old or too new for the cluster's feature level (the version of the protocols and on-disk
/// formats in use). Call it before opening any data.
async fn check_level(meta: &cairn_api::MetaClient) -> Result<(), Failure> {
    let checked = meta.check_level().await;
    checked.map_err(|error| Failure::new(FailureKind::Refused, error.to_string()))
}

fn metrics_failure(error: MetricsError) -> Failure {
    Failure::failed(error.to_string())
}

/// Guards against accidental use of a test build that contains deliberately injected bugs (feature `canary`): in such a
/// build, fails unless the environment explicitly selects which bug to enable, or none. Always succeeds in a normal
/// build.
pub(crate) fn refuse_canary() -> Result<(), Failure> {
    planted::choose().map_err(|message| {
        Failure::new(FailureKind::Refused, message).hint("Build without the feature `canary` to serve volumes.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_override_file_which_overrides_defaults() {
        let flags = |log_file: Option<&str>| Process {
            check: false,
            watch_config: false,
            metrics: None,
            http_token_file: None,
            probes: None,
            log_file: log_file.map(PathBuf::from),
            pid_file: None,
        };
        let section = ProcessSection {
            log: Some("debug".to_string()),
            log_file: Some(PathBuf::from("file.log")),
            ..ProcessSection::default()
        };
        let settings = Settings::new(Some("trace"), &flags(Some("flag.log")), &section);
        assert_eq!(
            (settings.log.as_str(), settings.log_file),
            ("trace", Some(PathBuf::from("flag.log")))
        );
        let settings = Settings::new(None, &flags(None), &section);
        assert_eq!(
            (settings.log.as_str(), settings.log_file),
            ("debug", Some(PathBuf::from("file.log")))
        );
        let settings = Settings::new(None, &flags(None), &ProcessSection::default());
        assert_eq!((settings.log.as_str(), settings.log_file), ("info", None));
    }
}
