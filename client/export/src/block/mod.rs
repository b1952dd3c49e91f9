//! Volumes as block devices of this host, through the kernel's NBD client. `DESIGN.md` has rules B1 to B7.
//!
//! Reading order: this file (what a device is), `calls` (what programs ask), `devices` (how the export answers),
//! `keeper` (the life of one device), `connection` (its I/O), `record`, and `kernel`.

mod calls;
mod connection;
mod devices;
mod keeper;
mod kernel;
mod record;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub(crate) use self::calls::Call;
pub use self::calls::{attach, detach, grow, list, retire};
pub(crate) use self::connection::Port;
pub(crate) use self::devices::Devices;

/// What makes the device in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Driver {
    /// The module `nbd`.
    #[default]
    Nbd,
    /// A loop device on `nbdfuse`, for tests only. It does not grow, and is lost when the export ends.
    Loop,
}

/// What a device shows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Disk {
    /// `VOLUME` or `VOLUME@SNAPSHOT`.
    Name(String),
    /// A volume, whatever its name is now.
    Id {
        /// The id of its cluster.
        cluster: String,
        /// Its id in that cluster.
        volume: u64,
    },
}

/// A request for a device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attach {
    /// What it shows.
    pub disk: Disk,
    /// What makes it.
    pub driver: Driver,
    /// A read-only device takes the disk from nobody.
    pub read_only: bool,
    /// It may follow a living guest of this family (rule D8).
    pub family: Option<String>,
    /// It takes the disk from a living guest too.
    pub force: bool,
    /// Tells the caller's devices of one volume apart.
    pub label: String,
}

impl Attach {
    /// A request for a plain device that can write.
    pub fn new(disk: Disk) -> Attach {
        Attach {
            disk,
            driver: Driver::default(),
            read_only: false,
            family: None,
            force: false,
            label: String::new(),
        }
    }
}

/// What becomes of a device's requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// They are served.
    Serving,
    /// They wait for the export, or for the metadata servers.
    Waiting,
    /// It reads beside a guest of its family. Its first write takes the disk.
    Following,
    /// They fail, for good.
    Lost,
}

/// A block device.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// Its file in `/dev`. After a detach another device may get the same.
    pub path: PathBuf,
    /// Its name as a guest. No other device ever has it.
    pub guest: String,
    /// The name that the volume or snapshot had when it was attached last.
    pub name: String,
    /// The id of the cluster.
    pub cluster: String,
    /// The id of the volume.
    pub volume: u64,
    /// Its size in the kernel.
    #[serde(rename = "size_bytes")]
    pub size: u64,
    /// What has made it.
    pub driver: Driver,
    /// Whether it refuses writes.
    pub read_only: bool,
    /// See [`Attach::family`].
    pub family: Option<String>,
    /// See [`Attach::label`].
    pub label: String,
    /// What becomes of its requests.
    pub state: State,
    /// Why it waits or is lost.
    pub reason: String,
}

/// The answer to [`attach`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Attached {
    /// The device.
    #[serde(flatten)]
    pub device: Device,
    /// Whether this call has made it.
    pub is_new: bool,
    /// False only if the block status has just shown the whole disk as a hole.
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
        serde_json::from_value(text.into()).map_err(|_| "write nbd, or loop for a test".to_string())
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
