//! All timeouts, polling intervals and size limits of the `cairn` command.

use std::time::Duration;

use cairn_client::driver::limits::{DRAIN_DEADLINE, RELEASE_DEADLINE};
use cairn_meta::limits::{FIRST_REPORTS_MS, MEMBER_SILENCE_MS, MOVERS_KNOWN_MS, NODE_SILENCE_MS};
use cairn_proto::units::ByteSize;

/// Total time that a command waits for a response from the metadata servers, including retries.
pub(crate) const META_DEADLINE: Duration = Duration::from_secs(7);
// A new leader responds "try again" until it has learned which processes are alive, and a command's deadline must
// outlast that period. The command's last attempt may come a second before its deadline.
const _: () = {
    let last_attempt_ms = META_DEADLINE.as_millis() as u64 - 1000;
    assert!(last_attempt_ms > MOVERS_KNOWN_MS);
    assert!(last_attempt_ms > NODE_SILENCE_MS);
    assert!(last_attempt_ms > FIRST_REPORTS_MS);
    assert!(last_attempt_ms > MEMBER_SILENCE_MS);
};
/// Time that a command waits for a mover (the process that runs backup jobs) to read one page of the list of backups
/// from a backup store.
pub(crate) const STORE_DEADLINE: Duration = Duration::from_secs(120);
/// Time that `cairn backup create` waits for the snapshots that the backup needs.
pub(crate) const BACKUP_SNAPSHOT_BOUND: Duration = Duration::from_secs(120);
/// Interval at which a command polls the status of a backup job.
pub(crate) const JOB_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a command that watches a backup job keeps retrying while the metadata servers are unreachable.
pub(crate) const JOB_WATCH_DEADLINE: Duration = Duration::from_secs(300);
/// Time that a backup job may wait without running before the command that watches it prints the reason. Also the
/// maximum wait, after a restore job, for the process that ran the job to detach the restored volume.
pub(crate) const JOB_QUIET_BOUND: Duration = Duration::from_secs(10);
/// Timeout for the heartbeat that an export process, which serves volumes to VMs, sends to the metadata leader. Short,
/// so that after a leader change the process finds the new leader before being marked as down.
pub(crate) const EXPORT_REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// Time that `cairn serve export --replace` waits for the old export process to hand all volumes over to the new one.
/// The systemd units' `TimeoutStartSec` is longer, so that this timeout expires first.
pub(crate) const REPLACE_BOUND: Duration = Duration::from_secs(300);
/// Watchdog timeout (systemd's `WatchdogSec`) assumed by an export process that `cairn serve export --replace` starts
/// to take over from the running one. A constant is needed because systemd passes the real value only to a service's
/// first process.
pub(crate) const REPLACE_WATCHDOG: Duration = Duration::from_secs(5);
/// Interval at which a process with `--probes` checks that its I/O threads make progress.
pub(crate) const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time without such progress after which `/livez` fails.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a metadata server or storage node with `--probes` queries the leader for its readiness.
pub(crate) const READINESS_INTERVAL: Duration = Duration::from_secs(5);
/// Delay between the attempts of a `cairn kubernetes` command.
pub(crate) const KUBERNETES_RETRY: Duration = Duration::from_secs(1);
/// Time for which the API server must deny a pod's StatefulSet before the pod concludes that it was uninstalled. An API
/// server that has just started may deny requests for a moment.
pub(crate) const UNINSTALL_CONFIRMATION: Duration = Duration::from_secs(15);
/// Time after which a pod stops although that pauses a volume with too few replicas, which would otherwise block each
/// update for good. During a drain, the volume's own pod needs this time to unmount it.
pub(crate) const PAUSE_DELAY: Duration = Duration::from_secs(120);
/// Time without a leader after which a metadata server's pod may stop. The server is then not part of any quorum.
pub(crate) const LEADERLESS_STOP_DELAY: Duration = Duration::from_secs(120);
/// Delay between attempts to open a log file or to write a PID file.
pub(crate) const OPTIONAL_PART_RETRY: Duration = Duration::from_secs(2);
/// Time that `cairn support-bundle` waits for one server's diagnostics.
pub(crate) const DIAGNOSTICS_DEADLINE: Duration = Duration::from_millis(2 * cairn_api::limits::DIAGNOSTICS_WAIT_MS);
/// Maximum number of servers that `cairn support-bundle` queries concurrently.
pub(crate) const COLLECTED_AT_ONCE_MAX: usize = 32;
/// Maximum uncompressed size of one server's diagnostics in a support bundle, in bytes.
pub(crate) const DIAGNOSTICS_UNPACKED_BYTES_MAX: u64 = 16 << 20;
/// Maximum number of bytes of recent log output that a server keeps in memory for support bundles.
pub(crate) const RECENT_LOG_BYTES_MAX: usize = 256 << 10;
/// Time that a command waits for the cluster's health status to change from `Unknown`. Covers a metadata leader
/// election plus the 5 s that a new leader needs to collect status reports from the other processes.
pub(crate) const KNOWN_BOUND: Duration = Duration::from_secs(12);
/// Time that `cairn device locate` waits for the storage node to confirm that it has switched on the LED of the disk's
/// slot. The request and its result travel with the node's heartbeats, so this takes two heartbeats.
pub(crate) const LOCATE_BOUND: Duration = Duration::from_secs(10);
/// Polling interval of commands that wait for the cluster, such as `cairn status --check`, `cairn device locate` and
/// `cairn setup`.
pub(crate) const CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Lowest nonzero rate allowed for scrubbing and compaction, in bytes per second. A rate of 0 disables the work.
pub(crate) const RATE_MIN: ByteSize = ByteSize(64 << 10);
/// Maximum allowed value of `scrub_interval`, the time between two scrubs of a device.
pub(crate) const SCRUB_INTERVAL_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// Upper limit for the `busy_poll` setting, the time that a thread spins for new work before it sleeps.
pub(crate) const BUSY_POLL_MAX: Duration = Duration::from_millis(65);
/// Maximum number of storage nodes that `cairn dev` starts.
pub(crate) const DEV_NODES_MAX: i64 = 32;
/// Default memory budget (`memory` setting) of all storage nodes of `cairn dev` combined.
pub(crate) const DEV_MEMORY: ByteSize = ByteSize(512 << 20);
/// Maximum number of metadata servers that `cairn dev` starts.
pub(crate) const DEV_METAS_MAX: u32 = 5;
/// Time that a server process may take to shut down gracefully. `cairn dev` waits longer than this before it kills a
/// process.
pub(crate) const SHUTDOWN_BOUND: Duration = Duration::from_secs(8);
/// Interval at which `cairn upgrade wait` retries its request to the metadata leader for permission to restart a host
/// during a rolling upgrade.
pub(crate) const RESTART_POLL: Duration = Duration::from_millis(500);
/// Listen backlog of the CSI plugin's Unix socket.
pub(crate) const CSI_BACKLOG: u32 = 1024;
/// Number of times per systemd watchdog period that a server checks that its threads are making progress.
pub(crate) const WATCHDOG_LOOKS: u32 = 8;
/// Time for which `cairn serve linger`, which delays a host's shutdown while VMs depend on the host, tries to reach a
/// metadata leader. After this time it concludes that the whole cluster has stopped and lets the shutdown proceed.
pub(crate) const LINGER_LEADERLESS: Duration = Duration::from_secs(15);
/// Minimum and maximum delay between the requests with which `cairn serve linger` asks the metadata leader whether this
/// host may shut down without stalling any VM's I/O.
pub(crate) const LINGER_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// Delay between two polls of `cairn serve linger` (which asks the metadata leader whether this host may shut down), as
/// a multiple of the last response time. This backoff keeps many hosts that shut down together from overloading the
/// leader.
pub(crate) const LINGER_PAUSE_FACTOR: u32 = 10;
/// Maximum number of bytes read from a `members` file, which caches the metadata servers' addresses.
pub(crate) const MEMBERS_FILE_BYTES_MAX: u64 = 4096;
/// Time that `cairn setup` waits for the cluster to report the host's services as up.
pub(crate) const SETUP_BOUND: Duration = Duration::from_secs(120);
/// Time that `cairn device add` and `replace` wait for another command that changes the host's configuration.
pub(crate) const CONFIG_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which `cairn device add` and `replace` signal the node again while the new disk is not online.
pub(crate) const NODE_RELOAD_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which `cairn device replace` polls the progress of its drain.
pub(crate) const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two lines about the progress of that drain.
pub(crate) const DRAIN_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum length of a host name, in bytes. With the suffix `-export`, the name must still be a valid credential name.
pub(crate) const HOST_NAME_BYTES_MAX: usize = 57;
/// Maximum clock difference between a host and the cluster that `cairn setup` and `cairn doctor` accept, in
/// milliseconds.
pub(crate) const CLOCK_OFF_MS_MAX: u64 = 1000;
/// Minimum free disk space that a host needs for metadata, metadata backups and logs.
pub(crate) const STATE_FREE_MIN: ByteSize = ByteSize(2 << 30);
/// Minimum RAM per TiB of device capacity that `cairn setup` requires for a storage node's in-memory block index. This
/// is a tenth of what the complete index takes for one TiB of data written in large requests.
pub(crate) const INDEX_MIN_PER_TIB: ByteSize = ByteSize(150 << 20);
/// RAM that a storage node needs in addition to the memory for its block indexes, as (fixed amount, amount per device).
pub(crate) const NODE_MEMORY_BESIDE: (ByteSize, ByteSize) = (ByteSize(64 << 20), ByteSize(192 << 20));
/// Number of Tokio worker threads for a server's control plane. The data paths have their own threads.
pub(crate) const WORKER_THREADS: usize = 2;
/// Time that `cairn dev` waits after SIGTERM before it kills a child process.
pub(crate) const STOP_BOUND: Duration = Duration::from_secs(9);
/// Time that `cairn dev` waits for its mover (the process that runs backup jobs) to come up, once the volumes are
/// ready.
pub(crate) const MOVER_START_BOUND: Duration = Duration::from_secs(20);
/// Number of times that `cairn doctor` checks each network path.
pub(crate) const PATH_ATTEMPTS: usize = 5;
/// Maximum number of network paths that `cairn doctor` checks at the same time.
pub(crate) const PATH_CHECKS_AT_ONCE: usize = 64;
/// Time that `cairn doctor` waits for a backup store to open.
pub(crate) const STORE_CHECK_BOUND: Duration = Duration::from_secs(20);
/// Time to wait for a process to exit after SIGKILL.
pub(crate) const KILL_BOUND: Duration = Duration::from_secs(5);
/// Time that a `cairn dev` cluster may take from its start until its volumes are usable.
pub(crate) const START_BOUND: Duration = Duration::from_secs(60);
/// General polling interval for short local waits, such as `cairn dev` waiting for the cluster to start or stop.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time that `cairn meta recover` waits for each old metadata server when checking whether the cluster still has a
/// leader.
pub(crate) const RECOVERY_QUERY_DEADLINE: Duration = Duration::from_secs(2);
/// Interval between polls of a metadata recovery's status.
pub(crate) const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the repeated request for a metadata recovery's status, after the first request has timed out. Long,
/// because the recovering metadata server may be busy processing all of the cluster's volumes.
pub(crate) const RECOVERY_PATIENCE: Duration = Duration::from_secs(600);
/// Initial and maximum backoff delay before `cairn dev` restarts a process that has died.
pub(crate) const RESTART_PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// Uptime after which `cairn dev` resets a process's restart backoff to the initial delay.
pub(crate) const RESTART_CALM: Duration = Duration::from_secs(60);
/// Maximum length, in bytes, of the directory path in which `cairn dev` keeps its sockets. A Unix socket path has at
/// most 107 bytes, so this leaves space for `/vhost/NAME.sock` with a 20-byte name.
pub(crate) const SOCKET_DIR_BYTES_MAX: usize = 75;
/// Range of TCP ports from which `cairn dev` picks ports for its processes.
pub(crate) const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Maximum number of ports that `cairn dev` tries when looking for a free one.
pub(crate) const PORT_ATTEMPTS_MAX: u32 = 2000;
/// Size above which `cairn dev` rotates a process's log to `*.log.old` when it starts the process.
pub(crate) const LOG_BYTES_MAX: u64 = 64 << 20;
/// Number of trailing log lines that `cairn dev` shows when a process dies during startup.
pub(crate) const LOG_TAIL_LINES: usize = 8;
/// Number of bytes read from the end of a log file to find its last `LOG_TAIL_LINES` lines.
pub(crate) const LOG_TAIL_BYTES: u64 = 16 << 10;

const _: () = assert!(SHUTDOWN_BOUND.as_millis() < STOP_BOUND.as_millis());
// A stuck operation must not keep an export from releasing its other volumes at shutdown. Otherwise their next holders
// would have to wait for the read grants to expire.
const _: () = assert!(DRAIN_DEADLINE.as_millis() + RELEASE_DEADLINE.as_millis() < SHUTDOWN_BOUND.as_millis());
/// Maximum number of volumes that `cairn dev` test-reads concurrently at startup. Concurrency matters after a crash,
/// when the first read of each volume waits a second for the crashed client's read leases to expire.
pub(crate) const PROBES_MAX: usize = 256;
/// Interval at which `cairn dev --foreground-logs` polls the log files for new lines.
pub(crate) const LOG_FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a running `cairn dev` checks for a request to add storage nodes.
pub(crate) const GROWTH_INTERVAL: Duration = Duration::from_millis(250);
/// Deadline of `cairn notify test`, which waits for one delivery.
pub(crate) const RECEIVER_TEST_DEADLINE: Duration = Duration::from_millis(2 * cairn_meta::limits::DELIVERY_TIMEOUT_MS);
/// Interval at which `cairn events --follow` polls for new events.
pub(crate) const EVENTS_INTERVAL: Duration = Duration::from_secs(1);
/// Default number of events that `cairn events` shows.
pub(crate) const EVENTS_SHOWN: u32 = 50;
/// Maximum number of clients listed in the text output of `cairn status`.
pub(crate) const CLIENTS_SHOWN_MAX: usize = 16;
/// Maximum number of repairs listed in the text output of `cairn status`.
pub(crate) const REPAIRS_SHOWN_MAX: usize = 20;
/// Refresh interval of `cairn top`.
pub(crate) const TOP_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which `cairn top` polls for key presses.
pub(crate) const TOP_KEY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which `cairn dev` reports what it is waiting for during startup.
pub(crate) const TIMEOUT_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a command waits for a local device that is in use, since the process that holds it may be about to exit.
pub(crate) const IN_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the progress lines of a long-running command when stderr is not a terminal.
pub(crate) const PROGRESS_INTERVAL_LOG: Duration = Duration::from_secs(10);

/// Interval at which a server process re-reads its credential file.
pub(crate) const CREDENTIAL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which `cairn setup` waits for another process that is writing a credential file.
pub(crate) const FILES_LOCK_BOUND: Duration = Duration::from_secs(10);
/// Minimum time between two requests of a service for the same update of its credential file.
pub(crate) const REFRESH_RETRY: Duration = Duration::from_secs(10);
/// Time after which a service reports that the requested update of its credential file has not happened.
pub(crate) const REFRESH_BOUND: Duration = Duration::from_secs(60);

/// Pause before a metadata server that has run out of space or descriptors restarts itself.
pub(crate) const META_RESTART_PAUSE: Duration = Duration::from_millis(500);

/// Interval at which `cairn access rotate-root --finish` polls whether all hosts and users have updated their
/// credentials for the current step of the root key rotation.
pub(crate) const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for which `cairn access rotate-root --finish` keeps waiting while the metadata servers do not respond.
pub(crate) const ROOT_OUTAGE_BOUND: Duration = Duration::from_secs(60);

/// Minimum and maximum delay between the scans in which `cairn dev` looks for volumes without a vhost-user socket.
pub(crate) const SOCKETS_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// `cairn dev` waits this multiple of the last volume listing's duration before the next listing, to limit CPU use when
/// there are many volumes.
pub(crate) const SOCKETS_PAUSE_FACTOR: u32 = 50;
/// Time for which a command that has opened a backup store waits for it during an outage.
pub(crate) const STORE_OUTAGE_BOUND: Duration = Duration::from_secs(3600);

/// Default time for which a command waits until denied NVMe hosts are fenced.
pub(crate) const FENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which a command polls whether denied NVMe hosts are fenced.
pub(crate) const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a command reports that it is still waiting for such a fence.
pub(crate) const FENCE_NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a command repeats a change of a mirror while the leader waits for the peer or the volumes.
pub(crate) const MIRROR_CHANGE_BOUND: Duration = Duration::from_secs(120);
/// Time without progress after which a command stops watching a mirror whose rounds fail.
pub(crate) const MIRROR_STALL_BOUND: Duration = Duration::from_secs(120);
/// Time that a command waits for a mover to query another cluster. A forced promotion is delayed by at most this time.
pub(crate) const PEER_PROBE_BOUND: Duration = Duration::from_secs(15);
/// Time for which `cairn mirror pair --accept` retries its test of the connection.
pub(crate) const PAIRING_BOUND: Duration = Duration::from_secs(10);
