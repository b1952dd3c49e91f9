//! Collects a server's contribution to a support bundle. The data comes from memory and `/proc`, never from files that
//! could contain secrets.

use std::collections::VecDeque;
use std::io::{self, Read as _};
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_api::MetaClient;
use cairn_api::limits::DIAGNOSTICS_BYTES_MAX;
use cairn_cli::config::Config;
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::limits::{DIAGNOSTICS_UNPACKED_BYTES_MAX, RECENT_LOG_BYTES_MAX};

/// Log target for messages that may quote the configuration file. Such messages are excluded from support bundles.
pub(super) const PRIVATE_LOG: &str = "cairn::config";

static LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());
static CONFIG: Mutex<String> = Mutex::new(String::new());

/// One server's contribution to a support bundle: process information, redacted configuration, recent log and metrics.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Diagnostics {
    pub(crate) process: String,
    pub(crate) config: String,
    pub(crate) log: String,
    pub(crate) metrics: String,
}

impl Diagnostics {
    /// Collects the diagnostics of this process as gzip-compressed JSON.
    pub(crate) fn collect() -> Vec<u8> {
        let log = String::from_utf8_lossy(lock(&LOG).make_contiguous()).into_owned();
        let config = lock(&CONFIG).clone();
        Diagnostics {
            process: process(),
            config,
            log,
            metrics: cairn_http::metrics_text(),
        }
        .pack()
    }

    /// Serialises the diagnostics as gzip-compressed JSON, repeatedly halving the longest text until the result fits in
    /// one request.
    fn pack(mut self) -> Vec<u8> {
        loop {
            let json = serde_json::to_vec(&self).expect("it has only text");
            let mut packed = Vec::new();
            GzEncoder::new(&json[..], Compression::default())
                .read_to_end(&mut packed)
                .expect("all is in memory");
            if packed.len() <= DIAGNOSTICS_BYTES_MAX && json.len() as u64 <= DIAGNOSTICS_UNPACKED_BYTES_MAX {
                return packed;
            }
            let texts = [&mut self.process, &mut self.config, &mut self.log, &mut self.metrics];
            let longest = texts.into_iter().max_by_key(|text| text.len()).expect("there are four");
            let end = longest.as_bytes()[..longest.len() / 2]
                .iter()
                .rposition(|byte| *byte == b'\n');
            longest.replace_range(end.unwrap_or(0).., "\n# Truncated: size limit reached.\n");
        }
    }

    pub(crate) fn unpack(packed: &[u8]) -> io::Result<Diagnostics> {
        let mut json = Vec::new();
        GzDecoder::new(packed)
            .take(DIAGNOSTICS_UNPACKED_BYTES_MAX)
            .read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

/// Describes this process and its host for a support bundle: version, command line and selected `/proc` files. Omits
/// the environment variables, which may contain an access token for an external command that fetches encryption keys.
fn process() -> String {
    let args = Vec::from_iter(std::env::args_os().map(|arg| arg.to_string_lossy().into_owned())).join(" ");
    let mut text = format!(
        "version: {}\nhost: {}\ncommand: {args}\n",
        crate::VERSION.as_str(),
        super::host_name()
    );
    for name in [
        "version",
        "uptime",
        "loadavg",
        "meminfo",
        "diskstats",
        "self/status",
        "self/limits",
    ] {
        let content = std::fs::read_to_string(format!("/proc/{name}")).unwrap_or_else(|error| format!("{error}\n"));
        text += &format!("\n/proc/{name}:\n{content}");
    }
    text
}

/// Stores the most recently loaded configuration for support bundles. Redacts backup store URLs and the external
/// commands that fetch encryption keys, because both may contain access tokens.
pub(super) fn note_config(config: &Config) {
    let mut config = config.clone();
    for key in config.keys.values_mut().filter(|key| !key.command.is_empty()) {
        key.command = vec!["(redacted)".to_string()];
    }
    for store in config.stores.values_mut() {
        store.url = "(redacted)".to_string();
        store.endpoint = store.endpoint.as_ref().map(|_| store.url.clone());
    }
    *lock(&CONFIG) = toml::to_string(&config).unwrap_or_default();
}

/// Spawns a task that sends this process's diagnostics whenever the metadata leader requests them for the process name
/// in `name`, and another that reports its failed optional parts.
pub(super) fn spawn_responder(meta: MetaClient, name: watch::Receiver<String>) {
    tokio::spawn(cairn_api::impairments::report(meta.clone(), name.clone()));
    let mut wanted = meta.diagnostics_requests();
    tokio::spawn(async move {
        while wanted.changed().await.is_ok() {
            let process = name.borrow().clone();
            if !wanted.borrow().contains(&process) {
                continue;
            }
            let data = tokio::task::spawn_blocking(Diagnostics::collect)
                .await
                .unwrap_or_default();
            match meta
                .report_diagnostics(cairn_api::internal::Diagnostics { process, data })
                .await
            {
                Ok(_) => tracing::info!("sent diagnostics for a support bundle"),
                Err(error) => tracing::warn!("can't send diagnostics for a support bundle: {error}"),
            }
            // Discard repeats of the request that arrived while the response was being prepared.
            wanted.mark_unchanged();
        }
    });
}

/// Log writer that keeps the most recent `RECENT_LOG_BYTES_MAX` bytes of log lines in memory, for support bundles.
pub(super) struct RecentLog;

impl RecentLog {
    /// Returns whether a log line may go into support bundles. Excludes `PRIVATE_LOG`, and the `debug` and `trace`
    /// levels, at which libraries may log the data that they send and receive.
    pub(super) fn keeps(line: &tracing::Metadata<'_>) -> bool {
        *line.level() <= tracing::Level::INFO && line.target() != PRIVATE_LOG
    }
}

impl io::Write for RecentLog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut log = lock(&LOG);
        log.extend(line);
        while log.len() > RECENT_LOG_BYTES_MAX {
            io::BufRead::skip_until(&mut *log, b'\n')?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn diagnostics_keep_the_log_tail_and_truncate_oversized_metrics() {
        let line = |n: u64| format!("ä {:x}\n", cairn_proto::checksum::element_hash([n]));
        (0..50_000).for_each(|n| RecentLog.write_all(line(n).as_bytes()).unwrap());
        let own = Diagnostics::unpack(&Diagnostics::collect()).unwrap();
        assert!(own.log.len() <= RECENT_LOG_BYTES_MAX && own.log.starts_with('ä') && own.log.ends_with(&line(49_999)));

        let packed = Diagnostics {
            metrics: (0..50_000).map(line).collect(),
            ..Diagnostics::default()
        }
        .pack();
        let metrics = Diagnostics::unpack(&packed).unwrap().metrics;
        assert!(packed.len() <= DIAGNOSTICS_BYTES_MAX);
        assert!(metrics.starts_with(&line(0)) && metrics.ends_with("size limit reached.\n"));
    }
}
