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

/// `[cluster]`: where the cluster is.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ClusterSection {
    /// The credential file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub credential: Option<PathBuf>,
    /// Addresses of metadata servers, `host:port`, to try instead of those in the credential.
    pub meta: Vec<String>,
    /// Each server keeps the present addresses below this directory, instead of rewriting its credential.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_dir: Option<PathBuf>,
}

/// `[meta]`: one metadata server.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetaSection {
    /// Its number among the metadata servers, from 1; never used again after it was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    /// Where it keeps its log and state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
    /// Where it listens.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// How others reach it, `host:port`; where it listens unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// The file that gets a line of JSON for each change, read and backup; `audit.log` in `dir` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub audit_log: Option<PathBuf>,
    /// A directory that gets a copy of each backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_to: Option<PathBuf>,
    /// Where it serves metrics, instead of `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// With an empty directory the server joins the credential's cluster.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub join: bool,
}

/// `[node]`: one storage node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct NodeSection {
    /// Its name in the cluster; the host's name unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Where it listens for clients and other nodes. All its devices share this port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// How others reach it, `host:port`; where it listens unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Its block devices or files, each as `"/dev/sdb"` or `{ path = "/dev/sdb", write_cache = "none" }`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<DeviceSection>,
    /// How large a device file is made that does not exist yet; without it a missing file is an error.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub device_size: Option<ByteSize>,
    /// For the indexes of all its devices; a quarter of the host's memory, or of the cgroup's limit, unless told
    /// otherwise.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub memory: Option<ByteSize>,
    /// How it performs I/O: `"io_uring"`, or the slower `"threads"`. The default `"auto"` uses io_uring where it is
    /// available.
    #[serde(skip_serializing_if = "Option::is_none", with = "io_engine")]
    pub io_engine: Option<IoEngineSetting>,
    /// Bytes a second that each device scrubs at the most; by default `"256MiB"`, and `"0"` for no scrubs.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub scrub_rate: Option<ByteSize>,
    /// The time from the start of one scrub to the start of the next; by default `"7d"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_interval: Option<Span>,
    /// Bytes a second that each device compacts at the most; by default `"8MiB"`, and `"0"` for no compaction.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub compaction_rate: Option<ByteSize>,
    /// The host, as a failure domain; the node's name unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The rack that the host stands in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The room that the rack stands in.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub room: Option<String>,
    /// Where it serves metrics, instead of `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

/// `[export]`: volumes served over NBD and vhost-user-blk.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ExportSection {
    /// The directory for `nbd.sock`, `control.sock` and the vhost-user sockets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dir: Option<PathBuf>,
    /// Whether `cairn attach --block` makes block devices here. The export then needs root with `CAP_SYS_ADMIN`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub block_devices: bool,
    /// Whether the export makes the vhost-user sockets by itself, and freezes guests for snapshots.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub libvirt: bool,
    /// The socket of the service that uses libvirt for the export; by default `/run/cairn-libvirt.sock`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub helper_socket: Option<PathBuf>,
    /// Whether hypervisors of all users may share memory that is not sealed. Each of them can then stall the export.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub vhost_unsealed: bool,
    /// The Unix socket for NBD, if it is not in `dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_unix: Option<PathBuf>,
    /// The mode of the Unix socket; by default `0600`, or `0660` with a group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_mode: Option<SocketMode>,
    /// The group of the Unix socket, by name or number.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub socket_group: Option<String>,
    /// The TCP address. Clients need TLS and a guest's certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_tcp: Option<SocketAddr>,
    /// Where it serves metrics, instead of `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// Whether TCP clients may do without TLS, and then open all volumes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub plain_tcp: bool,
    /// NBD connections at a time; by default 4096. One user gets at most half of what the others leave.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nbd_connections: Option<usize>,
    /// Whether writes are refused.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// How many threads serve the volumes; by default one for two cores, and at most four.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threads: Option<usize>,
    /// Memory of each thread for blocks that clones read from their origins; by default `"256MiB"`.
    #[serde(skip_serializing_if = "Option::is_none", with = "size")]
    pub snapshot_cache: Option<ByteSize>,
    /// Only these volumes; all of them when empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// The volumes that each user of the Unix socket may open. A `*` in a volume's name stands for any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub users: Option<BTreeMap<String, Vec<String>>>,
}

/// `[mover]`: the process that copies between the cluster and the stores of this file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct MoverSection {
    /// Its name in lists of jobs and stores; the host's name unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// How often a long backup saves its progress in the store; by default `"5m"`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commit_interval: Option<Span>,
    /// Where it serves metrics, instead of `metrics` under `[process]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
}

/// `[process]`: what every process does beside its task.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ProcessSection {
    /// What is logged: a level, or a filter as `info,cairn_meta=debug`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<String>,
    /// Where logs are appended; standard error unless told otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_file: Option<PathBuf>,
    /// Where metrics are served over HTTP for Prometheus.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<SocketAddr>,
    /// The file with the bearer token that HTTP clients must show. Every address but loopback needs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_token_file: Option<PathBuf>,
    /// Where the process writes its id while it runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid_file: Option<PathBuf>,
    /// How long threads that serve I/O look for work before they sleep; by default `"200us"`, at most `"65ms"`.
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
    fn a_size_is_written_exactly() {
        let section = NodeSection {
            device_size: Some(ByteSize((1 << 30) + 512)),
            ..NodeSection::default()
        };
        let text = toml::to_string(&section).unwrap();
        assert_eq!(text, "device_size = \"1073742336\"\n");
        assert_eq!(toml::from_str::<NodeSection>(&text).unwrap(), section);
    }
}
