//! `cairn setup leave`: the local end of `cairn host remove`. Stops the services, and deletes their credentials, their
//! state and the configuration.
//!
//! - Nothing changes while the cluster accepts a credential of this host, or can't be reached, except with `--force`.
//! - The decision is recorded before the first change, because a second run may have no credential left to repeat it.
//! - Key-encryption keys and backups are never deleted: this host may have their only copy.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_api::Code;
use cairn_cli::config::Config;
use cairn_ops::{Failure, FailureKind};
use cairn_trust::{Credential, atomic_file};
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::erase::Unerased;
use super::host::{Host, Service};
use super::{erase, steps};
use crate::args::Global;
use crate::commands::block_on;
use crate::context::client_of;
use crate::limits::KNOWN_BOUND;
use crate::output;

/// Units that the services have started, and that would outlive them.
const HELPER_UNITS: [&str; 4] = [
    "cairn-linger.service",
    "cairn-*.timer",
    "cairn-*.socket",
    "cairn-refresh@*.service",
];

#[derive(Args, Debug)]
#[command(after_help = "\
Run `cairn host remove NAME` on another host first. This command then stops and disables the services, and deletes their
credentials, the metadata and the configuration. It keeps key-encryption keys and backups, and the old configuration as
cairn.toml.old.

Examples:
  cairn setup leave
  cairn setup leave --erase --yes")]
pub(crate) struct Leave {
    /// Also erase all data on this host's storage devices
    #[arg(long)]
    erase: bool,
    /// Leave even if this host is still a member of its cluster, or can't reach it; this can destroy the last copy of
    /// volumes, of the metadata and of the cluster key
    #[arg(long)]
    force: bool,
    /// Do not prompt for confirmation; required when not run from a terminal
    #[arg(long, short)]
    yes: bool,
    /// Run the checks and print the planned actions, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Use neither systemd nor root, on a host that was set up with the same option
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
}

/// The recorded decision to leave. The record stays until the devices are erased, or the host is set up again.
#[derive(Serialize, Deserialize)]
struct Departure {
    /// Id of the cluster, unless no credential was readable.
    cluster: Option<String>,
    devices: Vec<PathBuf>,
}

enum Step {
    Record,
    Stop,
    Delete(PathBuf),
    RetireConfig,
    Erase(PathBuf),
}

fn credential_files(host: &Host) -> Vec<PathBuf> {
    let of = |service| {
        [
            host.credential(service),
            host.staged_credential(service),
            host.staged_key(service),
        ]
    };
    let all = Service::ALL.into_iter().flat_map(of);
    let all = all.chain([host.staged_shared_credential()]);
    all.filter(|path| path.symlink_metadata().is_ok()).collect()
}

fn is_installed(host: &Host) -> bool {
    host.config().exists() || !credential_files(host).is_empty()
}

/// Fails if `cairn setup leave` was interrupted before it had deleted the host's files.
pub(super) fn check_not_leaving(host: &Host) -> Result<(), Failure> {
    if host.departure().exists() && is_installed(host) {
        let what = "`cairn setup leave` was interrupted on this host";
        return Err(Failure::new(FailureKind::Refused, what).hint("Run it again, and then this command."));
    }
    Ok(())
}

pub(super) fn run(global: &Global, args: &Leave) -> Result<(), Failure> {
    let host = Host::new(global, args.prefix.as_deref())?;
    let _lock = host.lock()?;
    let _files = host.lock_files();
    let config = match host.config().exists() {
        true => Config::load(&host.config())?,
        false => Config::default(),
    };
    let departure = block_on(decide(&host, &config, args.force))?;
    let kept = kept_paths(&host, &config);
    let steps = missing(&host, &config, &departure, &kept, args.erase);
    if !steps.is_empty() && !args.dry_run {
        output::confirm(&prompt(&departure, args), args.yes)?;
    }
    let say = |text: &str| if global.json { Ok(()) } else { output::print(text) };
    let descriptions = Vec::from_iter(steps.iter().map(|step| step.describe(&host)));
    let mut erase_failure = None;
    let mut dead = Vec::new();
    for (step, description) in steps.iter().zip(&descriptions) {
        say(&format!("{}{description}\n", if args.dry_run { "would " } else { "" }))?;
        match step {
            _ if args.dry_run => {}
            // One disk that can't be erased must not leave the data on the others.
            Step::Erase(path) => match erase::erase(path, departure.cluster.as_deref()) {
                Ok(()) => {}
                Err(Unerased::Failed(failure)) => erase_failure = erase_failure.or(Some(failure)),
                Err(Unerased::Dead(error)) => {
                    warn_of_dead_disk(path, &error);
                    dead.push(path);
                }
            },
            _ => step.apply(&host, &departure).map_err(super::with_rerun_hint)?,
        }
    }
    if let Some(failure) = erase_failure {
        return Err(failure.add_hint("The host has left its cluster all the same.".to_string()));
    }
    let unerased = if args.erase { &[][..] } else { &departure.devices[..] };
    // The record lets a later run erase a disk that has returned.
    if !args.dry_run && unerased.is_empty() && dead.is_empty() {
        steps::remove(&host.departure())?;
    }
    let kept = Vec::from_iter(
        kept.iter()
            .filter(|path| !departure.devices.contains(path))
            .chain(unerased),
    );
    let changed = !steps.is_empty() && !args.dry_run;
    let result = json!({ "changed": changed, "steps": descriptions, "kept": kept, "not_erased": dead });
    output::show(global.json, &result, || {
        let mut text = String::from_iter(kept.iter().map(|path| format!("keep {}\n", path.display())));
        if !args.dry_run {
            text += "This host belongs to no cluster.\n";
        }
        if !args.dry_run && !unerased.is_empty() {
            text += "Its devices still contain data: `cairn setup leave --erase` erases them.\n";
        }
        text
    })
}

fn warn_of_dead_disk(path: &Path, error: &std::io::Error) {
    output::print_stderr(format!(
        "warning: {} was not erased, because it is dead or gone ({error}). It may still contain data: destroy the \
         disk, or reconnect it and run this command again",
        path.display()
    ));
}

/// Returns the recorded decision to leave, or checks that this host may leave and makes a new one.
async fn decide(host: &Host, config: &Config, force: bool) -> Result<Departure, Failure> {
    check_idle(host, config).await?;
    let record = host.departure();
    if let Ok(text) = fs::read_to_string(&record) {
        let damaged = |_| Failure::failed(format!("{} is damaged: delete it", record.display()));
        return serde_json::from_str(&text).map_err(damaged);
    }
    let paths = Service::ALL.into_iter().map(|service| host.credential(service));
    let files = Vec::from_iter(paths.filter_map(|path| Credential::load(path).ok()));
    if is_installed(host) && !force {
        if files.is_empty() {
            return Err(unknown("this host has no readable credential"));
        }
        for file in &files {
            check_removed(&for_other_servers(host.addressed(config, file), config)).await?;
        }
    }
    let devices = config.node.iter().flat_map(|node| &node.devices);
    Ok(Departure {
        cluster: files.first().map(|file| file.cluster.to_string()),
        devices: devices.map(|device| device.path.clone()).collect(),
    })
}

/// Drops the address of this host's own metadata server from `credential`, unless it is the only one. A server that was
/// off during its removal still runs, and its responses would hide the refusals of the others.
fn for_other_servers(mut credential: Credential, config: &Config) -> Credential {
    let section = config.meta.clone().unwrap_or_default();
    let own = section.advertise.or(section.listen.map(|listen| listen.to_string()));
    if credential.meta.len() > 1 {
        credential.meta.retain(|address| Some(address) != own.as_ref());
    }
    credential
}

fn unknown(why: &str) -> Failure {
    let what = format!("can't check that this host was removed from its cluster, so nothing was changed: {why}");
    Failure::new(FailureKind::Unreachable, what)
        .hint("Pass --force if `cairn host list` on another host no longer shows it, or if the cluster is gone.")
}

/// Fails unless the metadata servers have revoked `credential`, or have replaced the root that it trusts.
async fn check_removed(credential: &Credential) -> Result<(), Failure> {
    let meta = client_of(credential).with_deadline(KNOWN_BOUND);
    let name = &credential.name;
    let is_valid = match credential.cluster_key {
        // The cluster key authenticates until it is replaced, even if its credential is revoked.
        Some(_) => (meta.all_principals().await).map(|all| all.principals.iter().any(|it| it.name == *name)),
        None => meta.refresh_credential(Default::default()).await.map(|_| true),
    };
    match is_valid {
        Ok(false) => Ok(()),
        Err(error) if matches!(error.code, Code::Unauthenticated | Code::Impostor) => Ok(()),
        Err(error) => Err(unknown(&error.message)),
        Ok(true) => {
            let what = format!("this host still belongs to its cluster, with the credential `{name}`");
            // `setup` names a service's credential after its host.
            let mut stripped = Service::ALL
                .into_iter()
                .filter_map(|it| name.strip_suffix(&format!("-{it}")));
            let host = stripped.find(|_| credential.cluster_key.is_none()).unwrap_or(name);
            Err(Failure::new(FailureKind::Refused, what).hint(format!(
                "Run `cairn host remove {host}` on another host first. If this is the only host, --force destroys the \
                 cluster and its volumes."
            )))
        }
    }
}

/// Fails if a block device is attached, or if a server runs that this command can't stop.
async fn check_idle(host: &Host, config: &Config) -> Result<(), Failure> {
    if host.has_systemd {
        let Some(dir) = crate::commands::block::configured_dir(config) else {
            return Ok(());
        };
        let attached = cairn_export::block::list(&dir).await.unwrap_or_default();
        return attached.first().map_or(Ok(()), |device| {
            let path = device.path.display();
            Err(
                Failure::new(FailureKind::Refused, format!("`{}` is attached as {path}", device.name))
                    .hint(format!("Unmount it, and run `cairn detach {path}`.")),
            )
        });
    }
    let is_taken = |address: &SocketAddr| {
        TcpListener::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
    };
    match super::plan::ports(config)
        .into_iter()
        .find(|port| is_taken(&port.address))
    {
        None => Ok(()),
        Some(port) => {
            let what = format!("cairn-{} is still listening on {}", port.service, port.address);
            Err(Failure::new(FailureKind::Occupied, what).hint("Stop the servers of this host first."))
        }
    }
}

/// Returns the existing paths of the configuration that hold keys, backups or volume data.
fn kept_paths(host: &Host, config: &Config) -> Vec<PathBuf> {
    let keys = config.keys.values().filter_map(|key| key.file.clone());
    let secrets = config.stores.values().filter_map(|store| store.secret_file.clone());
    let stores = config
        .stores
        .keys()
        .filter_map(|name| config.store(name).ok()?.directory());
    let devices = config.node.iter().flat_map(|node| &node.devices);
    let backups = config.meta.as_ref().and_then(|meta| meta.backup_to.clone());
    // A directory that the operator has chosen may hold other files too.
    let metadata = config.meta.as_ref().and_then(|meta| meta.dir.clone());
    let metadata = metadata.filter(|dir| *dir != host.state().join("meta") || dir.is_symlink());
    let all = keys.chain(config.kek_dir.clone()).chain(secrets).chain(stores);
    let console = config
        .console
        .iter()
        .flat_map(|it| it.tls_cert.iter().chain(&it.tls_key));
    let all = all.chain(backups).chain(metadata).chain(console.cloned());
    let all = all.chain(devices.map(|device| device.path.clone()));
    all.filter(|path| path.exists()).collect()
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let found = dir.read_dir().into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(found.map(|entry| entry.path()));
    paths.sort();
    paths
}

fn missing(host: &Host, config: &Config, departure: &Departure, kept: &[PathBuf], erases: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    if is_installed(host) {
        steps.push(Step::Record);
        steps.extend(host.has_systemd.then_some(Step::Stop));
        // The directories themselves stay, because they may be mount points.
        let names = Service::ALL.map(|service| service.to_string());
        let dirs = names.iter().map(String::as_str).chain(["block"]);
        let dirs = dirs.map(|name| host.state().join(name)).filter(|dir| !dir.is_symlink());
        let state = dirs.flat_map(|dir| entries(&dir));
        let is_unfinished = |path: &PathBuf| {
            path.file_name()
                .is_some_and(|it| it.to_string_lossy().starts_with(".new-"))
        };
        let unfinished = entries(&host.etc()).into_iter().filter(is_unfinished);
        let token = config.process.http_token_file.clone();
        let token = token.filter(|path| *path == host.etc().join("http.token") && path.exists());
        let marker = Some(host.relocation_marker()).filter(|path| path.exists());
        let kept = Vec::from_iter(kept.iter().filter_map(|path| path.canonicalize().ok()));
        let is_kept = |path: &PathBuf| {
            path.canonicalize()
                .is_ok_and(|it| kept.iter().any(|kept| kept.starts_with(&it)))
        };
        let files = state
            .chain(unfinished)
            .chain(token)
            .chain(marker)
            .chain(super::pairing::files(config))
            .chain(credential_files(host));
        steps.extend(files.filter(|path| !is_kept(path)).map(Step::Delete));
        steps.extend(host.config().exists().then_some(Step::RetireConfig));
    }
    if erases {
        steps.extend(departure.devices.iter().cloned().map(Step::Erase));
    }
    steps
}

fn prompt(departure: &Departure, args: &Leave) -> String {
    let mut text = "Stop this host's Cairn services, and delete their credentials and metadata".to_string();
    if args.erase && !departure.devices.is_empty() {
        let paths = Vec::from_iter(departure.devices.iter().map(|path| path.display().to_string()));
        text += &format!(", and all data on {}", paths.join(", "));
    }
    text += "?";
    if args.force {
        text += " Guests on this host lose their disks. The cluster's last copy of a volume, of the metadata or of the \
                 cluster key may be here";
    }
    text
}

impl Step {
    fn describe(&self, host: &Host) -> String {
        match self {
            Step::Record => format!("write {}", host.departure().display()),
            Step::Stop => "stop and disable the services".to_string(),
            Step::Delete(path) => format!("remove {}", path.display()),
            Step::RetireConfig => format!("rename {0} to {0}.old", host.config().display()),
            Step::Erase(path) => format!("erase {}", path.display()),
        }
    }

    fn apply(&self, host: &Host, departure: &Departure) -> Result<(), Failure> {
        let unwritable = |path: &Path, result: std::io::Result<()>| result.map_err(|it| Failure::unwritable(path, &it));
        match self {
            Step::Record => {
                let text = serde_json::to_string(departure).map_err(|error| Failure::failed(error.to_string()))?;
                unwritable(&host.departure(), atomic_file::write(&host.departure(), 0o600, &text))
            }
            Step::Stop => stop_units(),
            Step::Delete(path) if path.is_dir() && !path.is_symlink() => unwritable(path, fs::remove_dir_all(path)),
            Step::Delete(path) => steps::remove(path),
            Step::RetireConfig => {
                // The state must be gone from the disk before the host counts as not set up.
                let state = fs::File::open(host.state());
                unwritable(&host.state(), state.map_or(Ok(()), |dir| Ok(rustix::fs::syncfs(&dir)?)))?;
                let path = host.config();
                let renamed = fs::rename(&path, path.with_extension("toml.old"));
                unwritable(&path, renamed.and_then(|()| fs::File::open(host.etc())?.sync_all()))
            }
            Step::Erase(_) => unreachable!("`run` erases, because it goes on after a failure"),
        }
    }
}

fn stop_units() -> Result<(), Failure> {
    let systemctl = |verb: &[&str], units: &[&str]| Command::new("systemctl").args(verb).args(units).output();
    let services = Service::ALL.map(Service::unit);
    let services = Vec::from_iter(services.iter().map(String::as_str).chain(["cairn-block"]));
    let reason = match systemctl(&["disable", "--now"], &services) {
        Ok(ran) if ran.status.success() => {
            // The helpers hold no credential, and the next boot does not start them, so a failure here is harmless.
            let _ = systemctl(&["stop"], &HELPER_UNITS);
            let _ = systemctl(&["reset-failed"], &["cairn-*"]);
            return Ok(());
        }
        Ok(ran) => String::from_utf8_lossy(&ran.stderr).trim().to_string(),
        Err(error) => error.to_string(),
    };
    Err(Failure::failed(format!("can't stop the services: {reason}")).hint("See `systemctl status 'cairn-*'`."))
}
