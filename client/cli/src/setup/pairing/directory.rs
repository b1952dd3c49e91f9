//! The directory with the pairings of this host's mover.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;

use cairn_api::limits::PEERS_MAX;
use cairn_cli::config::Config;
use cairn_mover::Pairing;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::shell::quote_path;

use super::args::PeersDir;
use crate::args::Global;
use crate::output;
use crate::setup::checks::{Report, failed_check, has_permission};
use crate::setup::host::{Host, Service};
use crate::setup::mover::MoverHost;

pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) mover: MoverHost,
}

impl Directory {
    pub(super) fn find(global: &Global, args: &PeersDir) -> Result<Directory, Failure> {
        let mover = MoverHost::find(global, args.prefix.as_deref())?;
        let path = args
            .peers_dir
            .clone()
            .or_else(|| mover.config.peers_dir())
            .ok_or_else(|| {
                Failure::usage("this host has no configuration file")
                    .hint("Run this command on a mover's host, or pass --config FILE or --peers-dir DIR.")
            })?;
        Ok(Directory { path, mover })
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        Pairing::path(&self.path, name)
    }

    /// Checks that `new` may be installed as `name`. Prompts for confirmation if it replaces another pairing.
    pub(super) fn admit(&self, name: &str, new: &Pairing, yes: bool) -> Result<(), Failure> {
        let all = Pairing::load_all(&self.path);
        let mut readable = all
            .iter()
            .filter_map(|(name, loaded)| Some((name, loaded.as_ref().ok()?)));
        match readable.find(|(_, old)| old.id() == new.id()) {
            Some((other, old)) if old.credential().certificate != new.credential().certificate => {
                let message = format!("this file is the half of the pairing that belongs to cluster `{other}`");
                Err(Failure::usage(message).hint(format!("Accept it on a mover's host in cluster {other}.")))
            }
            Some((other, _)) if other != name => {
                let message = format!("this pairing is already installed under the name `{other}`");
                Err(Failure::new(FailureKind::Exists, message)
                    .hint(format!("To rename it, run `cairn mirror unpair {other}` first.")))
            }
            Some(_) => Ok(()),
            None if self.file(name).exists() => {
                let prompt = format!(
                    "Replace the pairing with {name}? Its mirrors pause until the movers of both clusters have the new \
                     one."
                );
                output::confirm(&prompt, yes)
            }
            None if all.len() >= PEERS_MAX => {
                let message = format!("a mover supports at most {PEERS_MAX} peers");
                Err(Failure::new(FailureKind::Refused, message).hint("Remove one with `cairn mirror unpair NAME`."))
            }
            None => Ok(()),
        }
    }

    /// Creates the directory if it is missing. The mover's user must be able to list it, whatever the umask is.
    pub(super) fn create(&self) -> Result<(), Failure> {
        if self.path.is_dir() {
            return Ok(());
        }
        fs::create_dir_all(&self.path)
            .and_then(|()| fs::set_permissions(&self.path, fs::Permissions::from_mode(0o755)))
            .map_err(|error| Failure::unwritable(&self.path, &error))
    }

    /// Writes the pairing so that the mover can read it, but not change it.
    pub(super) fn install(&self, name: &str, pairing: &Pairing) -> Result<(), Failure> {
        let text = pairing.credential().text();
        self.mover
            .host
            .write_secret(&self.file(name), &Service::Mover.unit(), &text)
    }
}

/// Returns the pairing files of the mover with this configuration.
pub(in crate::setup) fn files(config: &Config) -> Vec<PathBuf> {
    let Some(dir) = config.peers_dir() else {
        return Vec::new();
    };
    Pairing::load_all(&dir)
        .keys()
        .map(|name| Pairing::path(&dir, name))
        .collect()
}

/// Adds a check for each pairing to the report of `cairn doctor`.
pub(in crate::setup) fn check(host: &Host, report: &mut Report) {
    let is_closed =
        |found: fs::Metadata| !has_permission(Service::Mover, "cairn", 0o4, &found) || found.mode() & 0o037 != 0;
    for path in Config::load(&host.config()).iter().flat_map(files) {
        let file = quote_path(&path);
        let finding = match Pairing::load(&path) {
            _ if host.has_systemd && fs::metadata(&path).is_ok_and(is_closed) => failed_check(
                format!("cairn-mover can't use {file}: the file has the wrong owner or permissions"),
                format!("Run `chown root:cairn-mover {file}; chmod 640 {file}`."),
            ),
            Ok(_) => Ok(format!("{file} is a valid pairing")),
            Err(reason) => failed_check(
                reason,
                "Copy the file from another mover, or run `cairn mirror pair` again.",
            ),
        };
        report.add("peer", finding);
    }
}
