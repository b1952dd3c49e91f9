//! Configuration of a storage node.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cairn_api::MetaClient;
use cairn_http::HttpPort;
use cairn_proto::limits::{DEVICE_FULL_PERCENT, JOB_FULL_PERCENT};
use cairn_proto::units::ByteSize;

use crate::driver::DriverLimits;
use crate::host::BackgroundConfig;
use crate::host::limits::HostLimits;
use crate::process::memory;
use crate::store::StoreLimits;

/// Maximum number of devices per node.
pub const DEVICES_MAX: usize = 64;
/// Default of [`NodeConfig::salvage_dir`].
pub const SALVAGE_DIR: &str = "/var/lib/cairn/node/salvage";

/// Configuration of one storage node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Unique name of the node, chosen by the operator: 1 to 128 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// The 1 to 64 devices that the node serves.
    pub devices: Vec<DeviceConfig>,
    /// Listening address for clients, shared by all devices. With port 0 the OS picks a port, which may differ at each
    /// start.
    pub listen: SocketAddr,
    /// The `host:port` at which clients reach the node. Empty means the listening address.
    pub advertise: String,
    /// Client for calls to the metadata servers, which also holds the node's TLS identity. The credential that it uses
    /// must have role `node`.
    pub meta: MetaClient,
    /// Physical location of the node: room, rack and host.
    pub domain: FailureDomain,
    /// HTTP port for Prometheus metrics. `None` disables the endpoint.
    pub metrics_listen: Option<HttpPort>,
    /// Settings for the devices' background work (scrub and compaction). The wall-clock time given here is ignored in
    /// favour of the machine's clock.
    pub background: BackgroundConfig,
    /// Memory budget shared by all devices of the node, for their block indexes and their lists of recent writes (used
    /// to compare replicas quickly): see [`memory`].
    pub memory: ByteSize,
    /// Directory with the reports of `smartctl` about the disks: see [`smart`](crate::smart).
    pub smart_dir: PathBuf,
    /// Directory in which the node saves writes that a group has discarded while a device was away (rule FD11).
    pub salvage_dir: PathBuf,
    /// Limits that only tests and unusual machines need to change.
    pub limits: NodeLimits,
}

/// Configuration of one device of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceConfig {
    /// Path of a block device or a regular file.
    pub path: PathBuf,
    /// Size with which to create the file if it does not exist. With `None`, a missing file is an error.
    pub create_size: Option<ByteSize>,
    /// Whether the device has a volatile write cache, which loses unflushed writes on power failure. `None` means
    /// detect it. Setting `false` for a device with a volatile cache loses data.
    pub volatile_cache: Option<bool>,
}

impl DeviceConfig {
    /// Creates the default configuration for an existing device at `path`.
    pub fn new(path: impl Into<PathBuf>) -> DeviceConfig {
        DeviceConfig {
            path: path.into(),
            create_size: None,
            volatile_cache: None,
        }
    }
}

/// Physical location of a node, from the largest failure domain to the smallest. An empty string means that the level
/// is not distinguished.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FailureDomain {
    /// Name of the room that the node is in.
    pub room: String,
    /// The rack within the room.
    pub rack: String,
    /// The host within the rack.
    pub host: String,
}

/// Limits and timeouts of a node.
#[derive(Clone, Debug)]
pub struct NodeLimits {
    /// Interval between attempts to open a device that was unusable when the node started. Also the initial delay
    /// before reopening a device that fails later.
    pub retry_interval: Duration,
    /// Limits of each device's `DeviceHost`, the state machine that checks and schedules client requests.
    pub host: HostLimits,
    /// Limits of each device's block store. Its memory limits are derived from [`NodeConfig::memory`]. Its options
    /// `preallocates` and `zero_ahead` are overridden: on for regular files, off for block devices. `discards` is the
    /// reverse.
    pub store: StoreLimits,
    /// Limits of each device's I/O driver.
    pub driver: DriverLimits,
}

impl Default for NodeLimits {
    fn default() -> NodeLimits {
        NodeLimits {
            retry_interval: Duration::from_secs(30),
            host: HostLimits::default(),
            store: StoreLimits {
                headroom_percent: 100 - DEVICE_FULL_PERCENT,
                job_margin_percent: DEVICE_FULL_PERCENT - JOB_FULL_PERCENT,
                ..StoreLimits::default()
            },
            driver: DriverLimits::default(),
        }
    }
}

impl NodeConfig {
    /// Returns the initial store limits of one device. It gets an equal share of the memory until the node
    /// redistributes memory by load.
    pub(crate) fn store_limits(&self, is_block_device: bool) -> StoreLimits {
        let mut limits = StoreLimits {
            preallocates: !is_block_device,
            zero_ahead: !is_block_device,
            discards: is_block_device,
            program_level: cairn_api::program_level(),
            ..self.limits.store.clone()
        };
        limits.set_memory(memory::even_share(self.memory, self.devices.len()));
        limits
    }
}
