//! Exposes volumes as block devices of this host, using the kernel's NBD client. See rules BD1 to BD8 in `DESIGN.md`.
//!
//! Reading order: this file (public types), `control_client` (client side of the control requests), `devices` (server
//! side), `supervisor` (lifecycle of one device), `connection` (its I/O), `record` (its persistent state), and
//! `kernel`.

mod connection;
mod control_client;
mod devices;
mod kernel;
mod record;
mod supervisor;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub(crate) use self::connection::Spawner;
pub(crate) use self::control_client::BlockRequest;
pub use self::control_client::{attach, detach, grow, list, retire};
pub(crate) use self::devices::Devices;

/// Kernel driver that provides a block device.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// The `nbd` kernel module.
    #[default]
    Nbd,
    /// A loop device on top of `nbdfuse`, for tests only. The device cannot grow and does not survive the export's
    /// exit.
    Loop,
}

/// The volume or snapshot that a block device exposes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Disk {
    /// A volume or snapshot selected by name: `VOLUME` or `VOLUME@SNAPSHOT`.
    Name(String),
    /// A volume selected by id, regardless of its current name.
    Id {
        /// Id of the cluster that contains the volume.
        cluster: String,
        /// Id of the volume within that cluster.
        volume: u64,
    },
}

/// A request to expose a volume or snapshot as a block device of this host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttachRequest {
    /// Volume or snapshot to expose.
    pub disk: Disk,
    /// Kernel driver to use for the block device.
    pub driver: Driver,
    /// Whether the block device is read-only. A read-only device never takes exclusive access to the volume, so it does
    /// not fence a VM or other client that is using it.
    pub read_only: bool,
    /// Id that a VM keeps across its live migrations. If a running VM with the same id has exclusive access to the
    /// volume, the new block device is a migration target: it may read alongside that VM, and takes over with its first
    /// write (rule D8).
    pub family: Option<String>,
    /// Whether to take exclusive access to the volume even if a running VM or other client is using it, which fences
    /// that user.
    pub force: bool,
    /// Caller-chosen label that distinguishes several block devices of the same volume.
    pub label: String,
}

impl AttachRequest {
    /// Creates a request for a writable block device with default options.
    pub fn new(disk: Disk) -> AttachRequest {
        AttachRequest {
            disk,
            driver: Driver::default(),
            read_only: false,
            family: None,
            force: false,
            label: String::new(),
        }
    }
}

/// State of a block device, which determines what happens to its I/O requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// I/O requests are served normally.
    Serving,
    /// I/O requests block until the export or the metadata servers are available.
    Waiting,
    /// The block device is the target of a live migration: it serves reads while the source VM still has exclusive
    /// access to the volume. The device's first write takes that access over.
    Following,
    /// All I/O requests fail, permanently.
    Lost,
}

/// Description and status of a block device that exposes a volume or snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// Path of the device node in `/dev`. After a detach the path may be reused for another device.
    pub path: PathBuf,
    /// Generated unique id by which the cluster identifies this block device as a user of the volume. Never reused for
    /// another device.
    pub guest: String,
    /// Name of the volume or snapshot at the time of the most recent attach.
    pub name: String,
    /// Id of the cluster that contains the volume.
    pub cluster: String,
    /// Id of the volume that the block device exposes.
    pub volume: u64,
    /// Size of the block device in bytes, as configured in the kernel.
    #[serde(rename = "size_bytes")]
    pub size: u64,
    /// Kernel driver that provides the block device.
    pub driver: Driver,
    /// Whether the block device rejects writes.
    pub read_only: bool,
    /// Id that the VM using this device keeps across its live migrations, if the attach request gave one. See
    /// [`AttachRequest::family`].
    pub family: Option<String>,
    /// Caller-chosen label given in the attach request. See [`AttachRequest::label`].
    pub label: String,
    /// Whether I/O on the block device is currently served, blocked or failing.
    pub state: State,
    /// Human-readable reason why the block device is in state `Waiting` or `Lost`.
    pub reason: String,
}

/// Result of a successful [`attach`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AttachOutcome {
    /// The attached block device.
    #[serde(flatten)]
    pub device: Device,
    /// True if this call created the block device, false if an existing one was returned.
    pub is_new: bool,
    /// Whether the volume may contain data. False only if a block status query has just reported the entire volume as a
    /// hole.
    pub has_data: bool,
}

impl fmt::Display for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Driver {
    type Err = String;

    fn from_str(text: &str) -> Result<Driver, String> {
        serde_json::from_value(text.into())
            .map_err(|_| "unknown block device driver: use nbd (or loop, for tests only)".to_string())
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
