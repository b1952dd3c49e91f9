//! What one storage node must be told.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_http::HttpPort;
use cairn_proto::limits::DEVICE_FULL_PERCENT;
use cairn_proto::units::ByteSize;

use crate::driver::DriverLimits;
use crate::host::BackgroundConfig;
use crate::host::limits::HostLimits;
use crate::process::memory;
use crate::store::StoreLimits;

/// Devices of one node at the most.
pub const DEVICES_MAX: usize = 64;

/// One storage node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// As the operator names hosts apart; 1 to 128 of letters, digits, `-`, `_`, `.`. No two nodes have the same.
    pub name: String,
    /// Its devices: 1 to 64.
    pub devices: Vec<DeviceConfig>,
    /// Where clients connect, for all devices. With port 0 the system chooses, and it may choose another one at the
    /// next start.
    pub listen: SocketAddr,
    /// `host:port` where clients reach it; empty for where it listens.
    pub advertise: String,
    /// The metadata servers, and who the node is. Its principal needs role `node`.
    pub meta: MetaClient,
    /// Where it stands.
    pub domain: FailureDomain,
    /// Where Prometheus metrics are served; `None` for nowhere.
    pub metrics_listen: Option<HttpPort>,
    /// What its devices do when nobody asks. The wall clock is the machine's, whatever it says here.
    pub background: BackgroundConfig,
    /// For the indexes and the lists of recent changes of all its devices: see [`memory`].
    pub memory: ByteSize,
    /// Bounds, for tests and unusual machines.
    pub limits: NodeLimits,
}

/// One device of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceConfig {
    /// A block device or a file.
    pub path: PathBuf,
    /// A file that does not exist yet is made with this size; without it a missing file is an error.
    pub create_size: Option<ByteSize>,
    /// Whether completed writes are lost when power fails before a flush; `None` to find out. To say no to a device
    /// that has a volatile cache loses data.
    pub volatile_cache: Option<bool>,
}

impl DeviceConfig {
    /// A device at this path, that must exist.
    pub fn new(path: impl Into<PathBuf>) -> DeviceConfig {
        DeviceConfig {
            path: path.into(),
            create_size: None,
            volatile_cache: None,
        }
    }
}

/// Where a node stands, from the outside in. Empty means not told apart.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FailureDomain {
    /// The room.
    pub room: String,
    /// The rack within the room.
    pub rack: String,
    /// The host within the rack.
    pub host: String,
}

/// Bounds of a node.
#[derive(Clone, Debug)]
pub struct NodeLimits {
    /// How often a device is tried again that could not be used when the node was started, and how long one is left
    /// alone at first that has failed since.
    pub retry_interval: Duration,
    /// Of each device's host.
    pub host: HostLimits,
    /// Of each device's store. Its memory comes from [`NodeConfig::memory`]. `takes_room` and `zero_ahead` are set for
    /// files and cleared for block devices.
    pub store: StoreLimits,
    /// Of each device's driver.
    pub driver: DriverLimits,
}

impl Default for NodeLimits {
    fn default() -> NodeLimits {
        NodeLimits {
            retry_interval: Duration::from_secs(30),
            host: HostLimits::default(),
            store: StoreLimits {
                headroom_percent: 100 - DEVICE_FULL_PERCENT,
                ..StoreLimits::default()
            },
            driver: DriverLimits::default(),
        }
    }
}

impl NodeConfig {
    /// For one of its devices, until the node shares its memory by how busy they are.
    pub(crate) fn store_limits(&self, is_block_device: bool) -> StoreLimits {
        let mut limits = StoreLimits {
            takes_room: !is_block_device,
            zero_ahead: !is_block_device,
            ..self.limits.store.clone()
        };
        limits.set_memory(memory::even_share(self.memory, self.devices.len()));
        limits
    }
}
