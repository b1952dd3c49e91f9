//! The sections of the configuration file. Every key may be left out: a flag or a default takes its place.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::IoEngineSetting;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Span;
use super::device::DeviceSection;
use super::socket_mode::SocketMode;

/// `[cluster]`: how to connect to the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// Path of the credential file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<PathBuf>,
    /// Metadata server addresses (`host:port`) to contact instead of those listed in the credential.
    pub meta: Vec<String>,
    /// Directory in which each server process caches the current metadata server addresses, in case that it can't
    /// update its credential file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_dir: Option<PathBuf>,
}

/// `[meta]`: settings of the metadata server.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetaSection {
    /// ID of this metadata server, 1 or higher. The ID of a removed server cannot be reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// Data directory for the Raft log and state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
    /// Address to listen on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Address (`host:port`) that clients and other servers connect to; by default the listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Audit log file, with one JSON line for each change, read and backup; by default `audit.log` in `dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit_log: Option<PathBuf>,
    /// Directory to which each metadata backup is copied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_to: Option<PathBuf>,
    /// Address on which this process serves metrics; overrides `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// If the data directory is empty, join the existing cluster that the credential belongs to.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub join: bool,
}

/// `[node]`: settings of the storage node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSection {
    /// Node name in the cluster; by default the hostname.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Address to listen on for clients and other nodes. All devices of the node share this port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Address (`host:port`) that clients and other servers connect to; by default the listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Block devices or files to store data on, each as `"/dev/sdb"` or `{ path = "/dev/sdb", write_cache = "none" }`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceSection>,
    /// Size with which missing device files are created. If unset, a missing file is an error.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub device_size: Option<ByteSize>,
    /// Memory budget for the indexes of all devices of the node; by default a quarter of the host's memory or of the
    /// cgroup limit.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub memory: Option<ByteSize>,
    /// I/O engine: `"io_uring"`, or the slower `"threads"`. The default, `"auto"`, uses io_uring if it is available.
    #[serde(skip_serializing_if = "Option::is_none", with = "io_engine")]
    pub io_engine: Option<IoEngineSetting>,
    /// Directory in which `cairn serve smart` stores the disks' health reports; by default `"/run/cairn-smart"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub smart_dir: Option<PathBuf>,
    /// Directory for writes that a device brings back too late, up to 1 GiB; by default
    /// `"/var/lib/cairn/node/salvage"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub salvage_dir: Option<PathBuf>,
    /// Maximum scrub rate per device, in bytes per second; by default `"256MiB"`. `"0"` disables scrubbing.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub scrub_rate: Option<ByteSize>,
    /// Interval between the starts of consecutive scrubs; by default `"7d"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_interval: Option<Span>,
    /// Maximum compaction (defragmentation) rate per device, in bytes per second; by default `"8MiB"`. `"0"` disables
    /// compaction. Overwritten blocks return to their places in the device's spare time at any other value.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub compaction_rate: Option<ByteSize>,
    /// Maximum compression rate per device, in bytes per second; by default `"64MiB"`. It does not limit a device that
    /// is more than 80 % full. With `"0"`, the node compresses only for `cairn volume compact`.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub compression_rate: Option<ByteSize>,
    /// Name of the node's host failure domain; by default the node name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Name of the node's rack failure domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// Name of the node's room failure domain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<String>,
    /// Address on which this process serves metrics; overrides `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

/// `[export]`: settings of the export, which serves volumes over NBD and vhost-user-blk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ExportSection {
    /// Runtime directory for `nbd.sock`, `control.sock` and the vhost-user sockets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
    /// Whether this export creates block devices for `cairn attach --block`. Requires root with `CAP_SYS_ADMIN`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub block_devices: bool,
    /// Enables libvirt integration: the export creates vhost-user sockets automatically, gives each VM only the disks
    /// of its domain, and freezes guest file systems for snapshots.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub libvirt: bool,
    /// Socket of the helper service that calls libvirt on behalf of the export; by default `/run/cairn-libvirt.sock`.
    /// `cairn-domains.sock` must be in the same directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub helper_socket: Option<PathBuf>,
    /// Whether hypervisors running as any user may share guest memory that is not a sealed memfd. Any of them can then
    /// stall the export.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub vhost_unsealed: bool,
    /// Path of the NBD Unix socket, if it should not be in `dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_unix: Option<PathBuf>,
    /// File mode of the Unix socket; by default `0600`, or `0660` if `socket_group` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_mode: Option<SocketMode>,
    /// Group that owns the Unix socket, as a name or GID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_group: Option<String>,
    /// TCP address on which to serve NBD. Clients must use TLS with a guest certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_tcp: Option<SocketAddr>,
    /// Address on which this process serves metrics; overrides `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// Whether NBD clients may connect over TCP without TLS. Such clients can open all volumes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub plain_tcp: bool,
    /// TCP address on which to serve NVMe, to the hosts named with `cairn volume allow`. The standard port is 4420.
    /// Requires `nvme_plain`, and can't be combined with `read_only` or `volumes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nvme_tcp: Option<SocketAddr>,
    /// Whether NVMe may be served without encryption. Anyone on the network path can then read and change the data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub nvme_plain: bool,
    /// Maximum number of concurrent NBD connections; by default 4096. One user can use at most half of the connections
    /// not used by others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_connections: Option<usize>,
    /// Whether volumes are served read-only.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Number of I/O threads; by default one per two CPU cores, at most four.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    /// Cache size per thread for blocks that clones read from their origin snapshots; by default `"256MiB"`.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub snapshot_cache: Option<ByteSize>,
    /// Volumes to serve; if empty, all volumes are served.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// For each Unix user that connects to the socket, the volumes that the user may open. `*` in a volume name is a
    /// wildcard. With `libvirt`, a VM also gets the disks of its domain, and other users get nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub users: Option<BTreeMap<String, Vec<String>>>,
}

/// `[mover]`: settings of the mover, which copies data between the cluster and the backup stores in this file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MoverSection {
    /// Mover name, as shown in job and store listings; by default the hostname.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Address at which the mover serves backups to the volumes of `cairn backup restore --now`; by default none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Address (`host:port`) that exports and storage nodes connect to; by default the listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Interval at which a long-running backup checkpoints its progress in the store; by default `"5m"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit_interval: Option<Span>,
    /// Address to listen on for the movers of other clusters, while this mover is paired with one; by default port
    /// 7405 at the address of this host's other services, or else at all addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_listen: Option<SocketAddr>,
    /// Directory in which `cairn mirror pair` installs the pairings; by default `peers` beside this file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peers_dir: Option<PathBuf>,
    /// Address on which this process serves metrics; overrides `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

/// `[console]`: settings of the shared console. They take effect when it restarts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleSection {
    /// Address to listen on for browsers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// Directory in which the console keeps its self-signed certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
    /// DNS names and IP addresses for the self-signed certificate, besides the listen address and the hostname.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// PEM file with your own TLS certificate and its chain, in place of the self-signed one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the ECDSA or RSA private key of `tls_cert`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<PathBuf>,
}

/// `[process]`: settings shared by all server processes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ProcessSection {
    /// Log level, or a log filter such as `info,cairn_meta=debug`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// File to append logs to; by default logs go to standard error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_file: Option<PathBuf>,
    /// Address on which Prometheus metrics are served over HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// File with the bearer token that HTTP clients must present. Required for any non-loopback address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_token_file: Option<PathBuf>,
    /// File that contains the process ID while the process is running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
    /// How long I/O threads busy-poll before they sleep; by default `"200us"`, at most `"65ms"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy_poll: Option<Span>,
}

impl ProcessSection {
    /// Whether it says nothing.
    pub fn is_empty(&self) -> bool {
        *self == ProcessSection::default()
    }
}

/// Sizes as people write them, `10GiB`; written back exactly, in bytes.
pub(super) mod size {
    use super::*;

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ByteSize>, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map(Some).map_err(serde::de::Error::custom)
    }

    pub(crate) fn serialize<S: Serializer>(size: &Option<ByteSize>, serializer: S) -> Result<S::Ok, S::Error> {
        match size {
            Some(size) => serializer.collect_str(&size.0),
            None => serializer.serialize_none(),
        }
    }
}

/// `io_engine` is written as its name.
mod io_engine {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    use super::IoEngineSetting;

    pub(super) fn serialize<S: Serializer>(setting: &Option<IoEngineSetting>, out: S) -> Result<S::Ok, S::Error> {
        setting.map(|setting| setting.to_string()).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<IoEngineSetting>, D::Error> {
        String::deserialize(input)?.parse().map(Some).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_round_trips_without_rounding() {
        let section = NodeSection {
            device_size: Some(ByteSize((1 << 30) + 512)),
            ..NodeSection::default()
        };
        let text = toml::to_string(&section).unwrap();
        assert_eq!(text, "device_size = \"1073742336\"\n");
        assert_eq!(toml::from_str::<NodeSection>(&text).unwrap(), section);
    }
}
