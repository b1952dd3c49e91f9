//! Limits and intervals shared by the clients and servers of the metadata API.

/// Maximum number of volumes in a cluster.
pub const VOLUMES_MAX: usize = 1_000_000;
/// Maximum number of damaged volumes reported in one node heartbeat.
pub const DAMAGED_VOLUMES_MAX: usize = 64;
/// Maximum number of replicas in the cluster that are being verified before their volumes get fewer replicas.
pub const VERIFICATIONS_MAX: usize = 4096;
/// Maximum number of changes to a storage node's list of attached volumes that one heartbeat reports.
pub const HELD_VOLUMES_MAX: usize = 4096;
/// Maximum size in bytes of a node heartbeat that another metadata server may forward to the leader. Larger ones go
/// directly to the leader.
pub const RELAYED_BYTES_MAX: usize = 16 << 10;
/// Timeout for the response of a relay (a metadata server that forwards heartbeats to the leader) to a node's
/// heartbeat.
pub const RELAY_TIMEOUT_MS: u64 = 1000;
/// Per-server timeout when a node resends a heartbeat to the leader, after the metadata server that should have relayed
/// it failed.
pub const RELAY_FALLBACK_MS: u64 = 2000;
/// Number of heartbeats that a node sends directly to the leader after its relay (the metadata server that normally
/// forwards them) failed.
pub const RELAY_SHUNNED_HEARTBEATS: u32 = 30;
/// Maximum number of entries in each list of the periodic report in which a process that exports volumes describes its
/// connected VMs to the metadata service.
pub const REPORTED_GUESTS_MAX: usize = 1024;
/// Maximum number of concurrent requests on one gRPC connection.
pub const RPCS_PER_CONNECTION_MAX: u32 = 48;
/// Maximum number of concurrent repair tasks on one node, including urgent ones that a caller is waiting for. One more
/// than the ordinary limit, so that an urgent task need not wait for ordinary repairs, which can take hours.
pub const URGENT_TASKS_PER_NODE_MAX: usize = REPAIRS_PER_NODE_MAX + 1;
/// Maximum number of volumes that one node repairs concurrently.
pub const REPAIRS_PER_NODE_MAX: usize = 2;
/// Maximum number of clones that one node flattens concurrently, besides its repairs and urgent tasks.
pub const FLATTENS_PER_NODE_MAX: usize = 1;
/// Maximum number of volumes that one node holds as a repair worker, for tasks of all kinds.
pub const TASKS_PER_NODE_MAX: usize = URGENT_TASKS_PER_NODE_MAX + FLATTENS_PER_NODE_MAX;
/// Maximum interval in milliseconds between two messages from the leader on a `Watch` stream, on which it pushes
/// updates to clients.
pub const WATCH_INTERVAL_MS: u64 = 1000;
/// Interval in milliseconds between the liveness reports that an export (a process that serves volumes to VMs) sends to
/// the leader.
pub const EXPORT_REPORT_MS: u64 = 1000;
/// Maximum compressed size of one process's contribution to a support bundle.
pub const DIAGNOSTICS_BYTES_MAX: usize = 240 << 10;
/// Time the leader waits for a process's contribution to a support bundle.
pub const DIAGNOSTICS_WAIT_MS: u64 = 10_000;
/// Time for which an optional part of a service must have failed before it is reported. After a take-over, the old
/// export keeps the metrics port for a moment.
pub const IMPAIRMENT_GRACE: std::time::Duration = std::time::Duration::from_secs(5);
/// Shortest interval between the reports of a service with a failed optional part.
pub const IMPAIRMENT_INTERVAL_MIN: std::time::Duration = std::time::Duration::from_secs(2);
/// Longest interval between those reports, used when thousands of services send them.
pub const IMPAIRMENT_INTERVAL_MAX: std::time::Duration = std::time::Duration::from_secs(60);
/// Maximum size of one gRPC response.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum size in bytes of the XML of a libvirt domain in a backup.
pub const DOMAIN_XML_BYTES_MAX: usize = 64 << 10;

/// Shortest interval between load reports of clients and nodes, used in small clusters.
pub const LOAD_INTERVAL_MIN: std::time::Duration = std::time::Duration::from_secs(2);
/// Longest interval between load reports of clients and nodes, used in the largest clusters.
pub const LOAD_INTERVAL_MAX: std::time::Duration = std::time::Duration::from_secs(300);
/// Maximum number of volumes or devices in one load report.
pub const LOAD_SAMPLES_MAX: usize = 128;
/// Maximum number of devices for which a load report lists one volume's I/O statistics.
pub const LOAD_PATHS_MAX: usize = 8;
/// Maximum number of volumes for which a load report lists their share of one device's load.
pub const LOAD_SHARES_MAX: usize = 5;

/// Maximum number of jobs that one mover (backup worker process) runs concurrently in one store, reserved slots
/// included.
pub const JOBS_PER_STORE_MAX: usize = 10;
/// Maximum number of backup stores per mover (backup worker process), and per cluster.
pub const STORES_MAX: usize = 16;
/// Maximum length of a backup store's name.
pub const STORE_NAME_BYTES_MAX: usize = 32;
/// Maximum number of damaged backup series (a series is all backups of one volume) that one job reports.
pub const DAMAGED_SERIES_MAX: usize = 64;
/// Maximum stored length of a text about a job, such as its failure message.
pub const JOB_TEXT_BYTES_MAX: usize = 2048;

/// Maximum number of failing network paths in one report.
pub const PATH_FAILURES_MAX: usize = 128;

/// Maximum number of physical disks whose health is reported for one device.
pub const DISKS_PER_DEVICE_MAX: usize = 8;
/// Maximum number of warnings that are reported for one disk.
pub const DISK_WARNINGS_MAX: usize = 8;
/// Maximum number of series whose sizes a mover reports in one request.
pub const USAGE_SERIES_MAX: usize = 64;

/// Maximum number of volumes in a mirror.
pub const MIRROR_VOLUMES_MAX: usize = 64;
/// Maximum number of points in the description of a mirror.
pub const MIRROR_POINTS_MAX: usize = 8;
/// Maximum length of the name of a mirror or a peer.
pub const MIRROR_NAME_BYTES_MAX: usize = 32;
/// Maximum number of clusters with which one mover is paired.
pub const PEERS_MAX: usize = 16;
/// Maximum number of rounds that one mover runs concurrently with one peer.
pub const ROUNDS_PER_PEER_MAX: usize = 8;
/// Maximum number of probes that one mover runs concurrently with one peer.
pub const PROBES_PER_PEER_MAX: usize = 4;
