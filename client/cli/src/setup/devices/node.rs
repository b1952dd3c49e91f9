//! This host's storage node as the disk commands see it: its configuration file, its process, and its records in the
//! cluster.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Instant;

use cairn_api::admin::{Device, State};
use cairn_api::internal::{ListOwnDevicesRequest, ListOwnDevicesResponse, RetireDeviceRequest};
use cairn_api::{ClientError, MetaClient};
use cairn_cli::config::{Config, DeviceSection, NodeSection};
use cairn_ops::{Failure, FailureKind};
use cairn_trust::atomic_file;
use rustix::process::{Pid, Signal, kill_process};

use super::list_edit::{self, ListEdit};
use crate::args::Global;
use crate::limits::{CLUSTER_POLL_INTERVAL, CONFIG_LOCK_TIMEOUT, META_DEADLINE};
use crate::serve::{host_name, pid_file};
use crate::setup::host::{Host, Service, systemctl};
use crate::setup::plan::{Plan, is_same};
use crate::{context, output};

const SYSTEM_CONFIG: &str = "/etc/cairn/cairn.toml";

pub(super) struct LocalNode {
    pub(super) host: Host,
    pub(super) name: String,
    pub(super) meta: MetaClient,
    config_path: PathBuf,
    pid_file: Option<PathBuf>,
}

impl LocalNode {
    /// Finds the node of the host that was set up below `prefix`, or else of the configuration that commands use.
    pub(super) fn find(global: &Global, prefix: Option<&Path>) -> Result<LocalNode, Failure> {
        let config = match prefix {
            Some(_) => Config::load(&Host::new(global, prefix)?.config())?,
            None => context::command_config(global)?,
        };
        let (Some(config_path), Some(section)) = (config.path, config.node) else {
            return Err(Failure::usage("this host has no storage node").hint(
                "Run this command on the disk's host, or pass its node's configuration file with --config. `cairn \
                 setup join` gives a host a node.",
            ));
        };
        let is_system = config_path == Path::new(SYSTEM_CONFIG) && sd_notify::booted().unwrap_or(false);
        let is_set_up = is_system || prefix.is_some();
        let host = || match is_set_up {
            true => Host::new(&Global::default(), prefix),
            false => Ok(Host {
                root: config_path.parent().unwrap_or(Path::new("/")).to_path_buf(),
                has_systemd: false,
            }),
        };
        // Other commands prefer the export's credential to the node's.
        let own_client = match is_set_up && global.credential.is_none() && global.meta.is_empty() {
            true => Plan::from_host(host()?)?.client(),
            false => None,
        };
        let meta = own_client.map_or_else(|| context::meta_client(global), Ok)?;
        Ok(LocalNode {
            host: host()?,
            name: section.name.unwrap_or_else(host_name),
            meta: meta.with_deadline(META_DEADLINE),
            config_path,
            pid_file: config.process.pid_file,
        })
    }

    /// Reads the node's section as it is now, with absolute paths.
    pub(super) fn section(&self) -> Result<NodeSection, Failure> {
        Ok(Config::load(&self.config_path)?.node.unwrap_or_default())
    }

    /// Adds `entry` to the configuration, unless its disk is listed. Returns whether it was added.
    pub(super) fn add_entry(&self, entry: &DeviceSection) -> Result<bool, Failure> {
        self.edit(|listed| {
            let is_listed = listed.iter().any(|own| is_same(&own.path, &entry.path));
            (!is_listed).then(|| ListEdit::Add(entry.clone()))
        })
    }

    /// Removes `path` from the configuration, unless it is the only entry: a node needs a device. Returns whether it
    /// was removed.
    pub(super) fn remove_entry(&self, path: &Path) -> Result<bool, Failure> {
        self.edit(|listed| {
            let index = listed.iter().position(|own| own.path == path);
            index.filter(|_| listed.len() > 1).map(ListEdit::Remove)
        })
    }

    fn edit(&self, choose: impl FnOnce(&[DeviceSection]) -> Option<ListEdit>) -> Result<bool, Failure> {
        let _lock = self.lock()?;
        let Some(edit) = choose(&self.section()?.devices) else {
            return Ok(false);
        };
        let unwritable = |error| Failure::unwritable(&self.config_path, &error);
        let path = &self.config_path;
        let text = list_edit::apply(path, &fs::read_to_string(path).map_err(unwritable)?, &edit)?;
        atomic_file::write_like(&path.canonicalize().map_err(unwritable)?, path, &text).map_err(unwritable)?;
        Ok(true)
    }

    /// Takes the lock of `cairn setup`. It is held only for an edit, since a drain can take hours.
    fn lock(&self) -> Result<File, Failure> {
        let end = Instant::now() + CONFIG_LOCK_TIMEOUT;
        loop {
            match self.host.lock() {
                Err(failure) if failure.kind == FailureKind::Occupied && Instant::now() < end => {
                    std::thread::sleep(CLUSTER_POLL_INTERVAL);
                }
                result => return result,
            }
        }
    }

    /// Makes a running node reload its configuration and retry its missing devices. `systemctl reload` can't do that,
    /// because it fails while a listed disk does not exist.
    pub(super) fn reload(&self) {
        let is_signalled = self.pid().is_some_and(|pid| kill_process(pid, Signal::HUP).is_ok());
        if !is_signalled && !self.host.has_systemd {
            let path = self.config_path.display();
            output::print_stderr(format!("send SIGHUP to the node that uses {path}, or start it"));
        }
    }

    fn pid(&self) -> Option<Pid> {
        if self.host.has_systemd {
            self.host.is_in_state("active", Service::Node).then_some(())?;
            let shown = systemctl(&["show", "--value", "--property=MainPID"], Service::Node).ok()?;
            return Pid::from_raw(shown.trim().parse().ok()?);
        }
        let pid = pid_file::read(self.pid_file.as_ref()?)?;
        // The file may be stale, or belong to another service with the same configuration.
        let line = String::from_utf8(pid_file::command_line(pid)?).ok()?;
        line.contains("\0serve\0node").then_some(())?;
        Pid::from_raw(pid.try_into().ok()?)
    }

    /// Starts the node's unit if it is not active, as after the loss of its only disk.
    pub(super) fn start(&self) -> Result<(), Failure> {
        if self.host.has_systemd && !self.host.is_in_state("active", Service::Node) {
            systemctl(&["start", "--no-block"], Service::Node)?;
        }
        Ok(())
    }

    pub(super) fn see_log(&self) -> String {
        match self.host.has_systemd {
            true => Service::Node.see_log(),
            false => "See the node's log for the cause.".to_string(),
        }
    }

    /// Returns the node's devices in the cluster, with the removed ones, and without those that a format has replaced.
    pub(super) async fn records(&self) -> Result<ListOwnDevicesResponse, Failure> {
        let request = ListOwnDevicesRequest {
            node: self.name.clone(),
        };
        let result = self.meta.list_own_devices(request).await;
        let mut records = result.map_err(|error| self.failure("list this host's devices", &error))?;
        records.devices.retain(|device| device.state() != State::Replaced);
        Ok(records)
    }

    /// Begins the drain of `device`, or with `remove` removes it from the cluster.
    pub(super) async fn retire(&self, device: &Device, remove: bool) -> Result<(), Failure> {
        let request = RetireDeviceRequest {
            device: device.uuid.clone(),
            remove,
        };
        let doing = format!("{} device {:.8}", if remove { "remove" } else { "drain" }, device.uuid);
        let result = self.meta.retire_device(request).await;
        result.map(drop).map_err(|error| self.failure(&doing, &error))
    }

    fn failure(&self, doing: &str, error: &ClientError) -> Failure {
        Failure::of_meta(doing, &self.meta.endpoints(), error)
    }
}
