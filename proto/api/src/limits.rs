//! The bounds that both sides of a call must know.

/// Volumes of one cluster at the most.
pub const VOLUMES_MAX: usize = 1_000_000;
/// Volumes with damage in one heartbeat of a node at the most.
pub const DAMAGED_VOLUMES_MAX: usize = 64;
/// Changes of attachments in one heartbeat of a node at the most.
pub const HELD_VOLUMES_MAX: usize = 4096;
/// A larger heartbeat goes to the leader, not to a relay.
pub const RELAYED_BYTES_MAX: usize = 16 << 10;
/// How long a node waits for the answer of a relay.
pub const RELAY_ANSWER_MS: u64 = 1000;
/// How long it then waits for each other server.
pub const RELAY_FALLBACK_MS: u64 = 2000;
/// Heartbeats that it then sends to the leader.
pub const RELAY_SHUNNED_HEARTBEATS: u32 = 30;
/// Entries of each list in an export's report of its guests.
pub const REPORTED_GUESTS_MAX: usize = 1024;
/// Requests in work at one gRPC connection at the most.
pub const RPCS_PER_CONNECTION_MAX: u32 = 48;
/// The same with volumes that somebody waits for. Repairs may take hours.
pub const URGENT_TASKS_PER_NODE_MAX: usize = REPAIRS_PER_NODE_MAX + 1;
/// Volumes that one node repairs at the same time.
pub const REPAIRS_PER_NODE_MAX: usize = 2;
/// How often the leader sends a notice on `Watch` at the least.
pub const WATCH_INTERVAL_MS: u64 = 1000;
/// How often an export says that it runs.
pub const EXPORT_REPORT_MS: u64 = 1000;
/// Bytes of one process's part of a support bundle at the most, packed.
pub const DIAGNOSTICS_BYTES_MAX: usize = 240 << 10;
/// How long the leader waits for that part.
pub const DIAGNOSTICS_WAIT_MS: u64 = 10_000;
/// Bytes of one answer at the most.
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

/// How often clients and nodes report their load in a small cluster.
pub const LOAD_INTERVAL_MIN: std::time::Duration = std::time::Duration::from_secs(2);
/// The same in the largest one.
pub const LOAD_INTERVAL_MAX: std::time::Duration = std::time::Duration::from_secs(300);
/// Volumes or devices in one such report.
pub const LOAD_SAMPLES_MAX: usize = 128;
/// Devices that the sample of a volume names.
pub const LOAD_PATHS_MAX: usize = 8;
/// Volumes that the sample of a device names.
pub const LOAD_SHARES_MAX: usize = 5;

/// Jobs that one mover works on at the same time.
pub const JOBS_PER_MOVER_MAX: usize = 4;
/// Stores of one mover, and of one cluster.
pub const STORES_MAX: usize = 16;
/// Bytes in the name of a store.
pub const STORE_NAME_BYTES_MAX: usize = 32;
/// Damaged series that one job reports.
pub const DAMAGED_SERIES_MAX: usize = 64;
/// Bytes that the cluster keeps of a text about a job.
pub const JOB_TEXT_BYTES_MAX: usize = 2048;
