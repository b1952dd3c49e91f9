//! Paths, users and systemd units of a Cairn host. The names must match those in `client/deploy/systemd/`.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use cairn_cli::config::Config;
use cairn_client::accounts::group_id;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Credential, Role, atomic_file};
use rustix::fs::FlockOperation;

use crate::args::Global;
use crate::limits::{FILES_LOCK_BOUND, POLL_INTERVAL};

/// A Cairn service that can run on a host. The variants are in start order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Service {
    Meta,
    Node,
    Export,
    Mover,
    Console,
}

impl Service {
    pub(super) const ALL: [Service; 5] = [
        Service::Meta,
        Service::Node,
        Service::Export,
        Service::Mover,
        Service::Console,
    ];

    pub(super) fn role(self) -> Role {
        [Role::Meta, Role::Node, Role::Hypervisor, Role::Mover, Role::Console][self as usize]
    }

    /// Returns the name of the service's systemd unit, which is also the name of its Unix user and group.
    pub(super) fn unit(self) -> String {
        format!("cairn-{self}")
    }

    /// Returns a hint that tells the user how to view the service's log.
    pub(super) fn see_log(self) -> String {
        format!("See `journalctl -e -u cairn-{self}` for the cause.")
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(["meta", "node", "export", "mover", "console"][*self as usize])
    }
}

pub(super) struct Host {
    pub(super) root: PathBuf,
    pub(super) has_systemd: bool,
}

impl Host {
    pub(super) fn new(global: &Global, prefix: Option<&Path>) -> Result<Host, Failure> {
        if global.config.is_some() || global.credential.is_some() {
            return Err(
                Failure::usage("this command always uses the configuration and credentials in /etc/cairn")
                    .hint("Omit --config and --credential."),
            );
        }
        if prefix.is_none() && !rustix::process::geteuid().is_root() {
            return Err(Failure::new(FailureKind::Denied, "this command must be run as root").hint("Run it with sudo."));
        }
        let root = prefix.unwrap_or(Path::new("/"));
        let missing = |error| Failure::usage(format!("can't use {}: {error}", root.display()));
        Ok(Host {
            root: root.canonicalize().map_err(missing)?,
            has_systemd: prefix.is_none(),
        })
    }

    /// Takes a lock that prevents a concurrent `cairn setup` on this host. Locks an existing directory instead of
    /// creating a lock file, so that a setup that fails its checks leaves nothing behind.
    pub(super) fn lock(&self) -> Result<File, Failure> {
        let path = self.root.join(if self.has_systemd { "var/lib" } else { "" });
        let dir = File::open(&path).map_err(|error| Failure::unwritable(&path, &error))?;
        match rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) => Err(Failure::new(
                FailureKind::Occupied,
                "another `cairn setup` is already running on this host",
            )
            .hint("Wait for it to finish.")),
            _ => Ok(dir),
        }
    }

    /// Takes the lock that keeps the services and `cairn setup refresh` from writing a credential file while a command
    /// replaces or deletes it. Returns `None` if the host has no such files yet, or after `FILES_LOCK_BOUND`: any user
    /// can hold this lock, and must not be able to block root with it.
    pub(super) fn lock_files(&self) -> Option<File> {
        let dir = File::open(self.etc()).ok()?;
        let end = Instant::now() + FILES_LOCK_BOUND;
        while rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive).is_err() {
            if Instant::now() > end {
                return None;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Some(dir)
    }

    /// Returns a copy of `credential` with the metadata server addresses that a server on this host would use,
    /// including cached and configured ones.
    pub(super) fn addressed(&self, config: &Config, credential: &Credential) -> Credential {
        let mut credential = credential.clone();
        crate::members::load_cached(&self.state(), &mut credential);
        if !config.cluster.meta.is_empty() {
            credential.meta.clone_from(&config.cluster.meta);
        }
        credential
    }

    /// Returns the path of the file that exists while the services are being moved to a new address.
    pub(super) fn relocation_marker(&self) -> PathBuf {
        self.etc().join(".relocating")
    }

    /// Returns the path of the file in which `cairn setup leave` records its decision.
    pub(super) fn departure(&self) -> PathBuf {
        self.etc().join(".departure")
    }

    pub(super) fn etc(&self) -> PathBuf {
        self.root.join("etc/cairn")
    }

    pub(super) fn state(&self) -> PathBuf {
        self.root.join("var/lib/cairn")
    }

    pub(super) fn config(&self) -> PathBuf {
        self.etc().join("cairn.toml")
    }

    pub(super) fn credential(&self, service: Service) -> PathBuf {
        self.etc().join(format!("{service}.cairn"))
    }

    /// Returns the temporary path at which `cairn setup new` keeps the credential for `service` while it creates the
    /// cluster. The credential is installed at its final path only after the new cluster's metadata is durable.
    pub(super) fn staged_credential(&self, service: Service) -> PathBuf {
        self.etc().join(format!(".{service}.staged-credential"))
    }

    /// Returns the temporary path at which a new private key for `service` is kept until its certificate has been
    /// issued.
    pub(super) fn staged_key(&self, service: Service) -> PathBuf {
        self.etc().join(format!(".{service}.staged-key"))
    }

    /// Returns the temporary path at which a credential that several services have shared is kept until it is revoked.
    pub(super) fn staged_shared_credential(&self) -> PathBuf {
        self.etc().join(".shared.staged-credential")
    }

    /// Atomically writes the secret `text` to `path`, readable only by the owner and, on a systemd host, by `group`.
    pub(super) fn write_secret(&self, path: &Path, group: &str, text: &str) -> Result<(), Failure> {
        let group = self
            .has_systemd
            .then(|| group_id(group))
            .transpose()
            .map_err(Failure::failed)?;
        let mode = if group.is_some() { 0o640 } else { 0o600 };
        atomic_file::write_with_owner(path, mode, (None, group), text)
            .map_err(|error| Failure::unwritable(path, &error))
    }

    /// Atomically replaces the configuration with `text`, and saves the previous one as `cairn.toml.old`. Both files
    /// get the owner and the permissions of the previous one.
    pub(super) fn write_config(&self, text: &str) -> Result<(), Failure> {
        let path = self.config();
        if path.exists() {
            let copy = path.with_extension("toml.old");
            std::fs::read_to_string(&path)
                .and_then(|previous| atomic_file::write_like(&copy, &path, &previous))
                .map_err(|error| Failure::unwritable(&copy, &error))?;
        }
        atomic_file::rewrite(&path, 0o644, text).map_err(|error| Failure::unwritable(&path, &error))
    }

    /// Returns whether the service's systemd unit has a main process, which may still be starting.
    pub(super) fn is_running(&self, service: Service) -> bool {
        systemctl(&["show", "--value", "--property=MainPID"], service).is_ok_and(|id| id.trim() != "0")
    }

    /// Returns whether the service's systemd unit is in `state`: `active`, `enabled` or `failed`. Always false without
    /// systemd.
    pub(super) fn is_in_state(&self, state: &str, service: Service) -> bool {
        self.has_systemd && systemctl(&[&format!("is-{state}")], service).is_ok()
    }
}

pub(super) fn systemctl(args: &[&str], service: Service) -> Result<String, Failure> {
    let said = match Command::new("systemctl").args(args).arg(service.unit()).output() {
        Ok(ran) if ran.status.success() => return Ok(String::from_utf8_lossy(&ran.stdout).into_owned()),
        Ok(ran) => String::from_utf8_lossy(&ran.stderr).trim().to_string(),
        Err(error) => error.to_string(),
    };
    Err(
        Failure::failed(format!("`systemctl {} cairn-{service}` failed: {said}", args.join(" ")))
            .hint(service.see_log()),
    )
}
