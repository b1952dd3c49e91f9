//! SIGHUP handling for servers: reopens the log file, and reloads the configuration, HTTP token and credential.
//!
//! Everything is read and validated before anything is applied, so an invalid configuration changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use cairn_cli::config::Config;
use cairn_http::HttpPort;
use cairn_ops::Failure;
use tokio::signal::unix::{SignalKind, signal};

use super::credential::CredentialWatcher;
use super::{Settings, diagnostics, logging};
use crate::args::{Global, host_port};
use crate::context;
use crate::limits::CREDENTIAL_INTERVAL;
use crate::serve::args::Process;

/// Configuration keys whose changes take effect on SIGHUP, without a restart.
pub(crate) const LIVE_KEYS: [&str; 10] = [
    "cluster.meta",
    "process.log",
    "process.http_token_file",
    "node.devices",
    "node.device_size",
    "node.memory",
    "node.scrub_rate",
    "node.scrub_interval",
    "node.compaction_rate",
    "node.compression_rate",
];

/// Reload callback of one kind of server: validates the server's configuration section and applies the settings that
/// can change at run time. On failure it has changed nothing.
type ReloadFn = Box<dyn Fn(&Config, &Settings) -> Result<(), Failure> + Send>;

/// Reloads a server's configuration on SIGHUP. Holds the flags and configuration from startup, and handles to the
/// settings that can change at run time.
pub(super) struct Reloader {
    pub(super) global: &'static Global,
    pub(super) flags: &'static Process,
    pub(super) started: Config,
    /// Name of this server's section in the configuration file, such as `node` or `meta`.
    pub(super) section: &'static str,
    pub(super) http: Option<HttpPort>,
    pub(super) credential: CredentialWatcher,
    pub(super) reload_fn: ReloadFn,
}

/// The progress of `--watch-config`.
struct WatchedFile {
    /// The configuration that was last applied.
    applied: Config,
    /// Why the current file can't be applied, if that has been logged.
    last_error: Option<String>,
}

impl Reloader {
    /// Spawns a task that reloads the configuration on SIGHUP and periodically synchronises with the credential file.
    pub(super) fn spawn(mut self) {
        diagnostics::note_config(&self.started);
        let mut hangup = signal(SignalKind::hangup()).expect("the process listens for this signal already");
        let mut key = self.credential.identity().watch_key();
        let mut watched = WatchedFile {
            applied: self.started.clone(),
            last_error: None,
        };
        tokio::spawn(async move {
            loop {
                let is_hangup = tokio::select! {
                    waited = tokio::time::timeout(CREDENTIAL_INTERVAL, hangup.recv()) => waited.is_ok(),
                    _ = key.changed() => false,
                };
                // Run on a blocking thread, so that a hung disk cannot delay heartbeats.
                let stepped = tokio::task::spawn_blocking(move || {
                    self.reload_if_changed(&mut watched);
                    (self.step(is_hangup), watched)
                });
                let Ok(next) = stepped.await else { return };
                (self, watched) = next;
            }
        });
    }

    /// Implements `--check`: fails if a SIGHUP reload would reject the current configuration files.
    pub(super) fn check(mut self) -> Result<(), Failure> {
        self.reload()
    }

    /// Implements `--watch-config`. A failed reload is repeated, because a device that it names may still appear.
    fn reload_if_changed(&mut self, watched: &mut WatchedFile) {
        let Some(path) = self.started.path.as_ref().filter(|_| self.flags.watch_config) else {
            return;
        };
        let reloaded = match Config::load(path) {
            Ok(config) if config == watched.applied => return,
            Ok(config) => self.reload().map(|()| watched.applied = config),
            Err(error) => Err(error.into()),
        };
        let error = reloaded.err().map(|failure| failure.to_string());
        match &error {
            None => tracing::info!("the configuration file has changed, and is reloaded"),
            Some(_) if error == watched.last_error => {}
            Some(why) => tracing::error!(target: diagnostics::PRIVATE_LOG, "can't reload the configuration: {why}"),
        }
        watched.last_error = error;
    }

    fn step(mut self, is_hangup: bool) -> Reloader {
        if is_hangup {
            // Reopen the log first, so that log rotation works even if the configuration is invalid.
            if let Err(failure) = logging::reopen() {
                tracing::error!(
                    "SIGHUP: can't reopen the log file, still logging to the old one: {}",
                    failure.message
                );
            }
            match self.reload() {
                Ok(()) => tracing::info!("SIGHUP: configuration reloaded"),
                Err(failure) => {
                    tracing::error!(target: diagnostics::PRIVATE_LOG, "SIGHUP: reload failed, the configuration is \
                         unchanged: {failure}")
                }
            }
        }
        self.credential
            .step(self.started.cluster.state_dir.as_deref(), self.section);
        self
    }

    fn reload(&mut self) -> Result<(), Failure> {
        let config = match &self.started.path {
            Some(path) => Config::load(path)?,
            None => self.started.clone(),
        };
        let mut live = config.clone();
        live.cluster.credential = Some(self.credential.path().to_path_buf());
        live.process.metrics = self.started.process_of(self.section).metrics;
        let settings = Settings::new(self.global.log.as_deref(), self.flags, &live.process);
        let filter = logging::parse_filter(&settings.log)?;
        let http = settings.checked_http_port()?;
        let found = context::credential(self.global, &live)?;
        for address in &found.credential.meta {
            host_port(address)
                .map_err(|message| Failure::usage(format!("invalid address `{address}` in `meta`: {message}")))?;
        }
        (self.reload_fn)(&live, &settings)?;

        logging::set_filter(filter);
        diagnostics::note_config(&config);
        if let Some((own, new)) = self.http.as_ref().zip(http) {
            own.take_token(&new);
        }
        self.credential.reconfigure(found);
        let waiting = needing_restart(self.section, &self.started, &config);
        if !waiting.is_empty() {
            tracing::warn!(
                "these changed settings take effect only after a restart: {}",
                Vec::from_iter(waiting).join(", ")
            );
        }
        Ok(())
    }
}

/// Returns the configuration keys that differ between `old` and `new` but take effect only after a restart of the
/// server that uses `section`.
fn needing_restart(section: &str, old: &Config, new: &Config) -> BTreeSet<String> {
    let old = values(section, old);
    let new = values(section, new);
    let waits = |key: &&String| old.get(*key) != new.get(*key) && !LIVE_KEYS.contains(&key.as_str());
    old.keys().chain(new.keys()).filter(waits).cloned().collect()
}

fn values(own: &str, config: &Config) -> BTreeMap<String, toml::Value> {
    // Conversion to TOML fails only for a path that is not valid Unicode.
    let mut file = toml::Table::try_from(config).unwrap_or_default();
    let mut values = BTreeMap::new();
    for section in ["cluster", "process", own] {
        if let Some(toml::Value::Table(table)) = file.remove(section) {
            values.extend(
                table
                    .into_iter()
                    .map(|(key, value)| (format!("{section}.{key}"), value)),
            );
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reload_lists_only_this_services_changed_settings_that_need_a_restart() {
        let parse = |text| Config::parse("c.toml".as_ref(), &format!("version = 1\n{text}")).unwrap();
        let old = parse("[node]\nname = 'a'\nrack = 'r'\ncompaction_rate = '1M'");
        let new = parse("[node]\nname = 'a'\n[process]\nlog = 'debug'\nbusy_poll = '0us'\n[export]\nread_only = true");
        let named = |section| Vec::from_iter(needing_restart(section, &old, &new));
        assert_eq!(named("node"), ["node.rack", "process.busy_poll"]);
        assert_eq!(named("export"), ["export.read_only", "process.busy_poll"]);
    }
}
