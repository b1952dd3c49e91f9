//! Every bound of the command, in one place.

use std::time::Duration;

use cairn_client::driver::limits::{DRAIN_DEADLINE, RELEASE_DEADLINE};
use cairn_meta::limits::{FIRST_REPORTS_MS, MEMBER_SILENCE_MS, MOVERS_KNOWN_MS, NODE_SILENCE_MS};
use cairn_proto::units::ByteSize;

/// How long a command waits for the metadata servers in all.
pub(crate) const META_DEADLINE: Duration = Duration::from_secs(7);
// A new leader answers "try again" until it knows who is there, and a command must outlast that. Its last attempt may
// come a second before its deadline.
const _: () = {
    let last_attempt_ms = META_DEADLINE.as_millis() as u64 - 1000;
    assert!(last_attempt_ms > MOVERS_KNOWN_MS);
    assert!(last_attempt_ms > NODE_SILENCE_MS);
    assert!(last_attempt_ms > FIRST_REPORTS_MS);
    assert!(last_attempt_ms > MEMBER_SILENCE_MS);
};
/// How long a command waits for a mover to read a page of a store.
pub(crate) const STORE_DEADLINE: Duration = Duration::from_secs(120);
/// How long `backup create` waits for its snapshots.
pub(crate) const BACKUP_SNAPSHOT_BOUND: Duration = Duration::from_secs(120);
/// How often a command asks how its job is.
pub(crate) const JOB_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long it goes on asking while the metadata servers are away.
pub(crate) const JOB_WATCH_DEADLINE: Duration = Duration::from_secs(300);
/// How long it waits for a mover without a word.
pub(crate) const JOB_QUIET_BOUND: Duration = Duration::from_secs(10);
/// How long an export waits for the answer to a report. It must find a new leader before that takes it for down.
pub(crate) const EXPORT_REPORT_DEADLINE: Duration = Duration::from_secs(2);
/// How long `cairn serve export --replace` waits for the last volume. `TimeoutStartSec` of the units is longer.
pub(crate) const REPLACE_BOUND: Duration = Duration::from_secs(300);
/// The `WatchdogSec` that the new export assumes. systemd tells the real one only to a service's first process.
pub(crate) const REPLACE_WATCHDOG: Duration = Duration::from_secs(5);
/// How long `cairn support-bundle` waits for one server.
pub(crate) const DIAGNOSTICS_DEADLINE: Duration = Duration::from_millis(2 * cairn_api::limits::DIAGNOSTICS_WAIT_MS);
/// Servers that it asks at a time.
pub(crate) const COLLECTED_AT_ONCE_MAX: usize = 32;
/// Bytes that it takes from one server, unpacked.
pub(crate) const DIAGNOSTICS_UNPACKED_BYTES_MAX: u64 = 16 << 20;
/// Bytes of its log that a server keeps for that.
pub(crate) const RECENT_LOG_BYTES_MAX: usize = 256 << 10;
/// How long a command waits while the cluster's health is not known yet: an election, and the new leader's 5 s.
pub(crate) const KNOWN_BOUND: Duration = Duration::from_secs(12);
/// How long `cairn device locate` waits for the node's answer. That takes two heartbeats.
pub(crate) const LOCATE_BOUND: Duration = Duration::from_secs(10);
/// How often these commands ask again.
pub(crate) const ASK_INTERVAL: Duration = Duration::from_millis(250);
/// The lowest rate of background work, in bytes a second, beside none.
pub(crate) const RATE_MIN: ByteSize = ByteSize(64 << 10);
/// The longest time between two scrubs of a device.
pub(crate) const SCRUB_INTERVAL_MAX: Duration = Duration::from_secs(3650 * 86_400);
/// The longest `busy_poll`.
pub(crate) const BUSY_POLL_MAX: Duration = Duration::from_millis(65);
/// Storage nodes that `cairn dev` starts at the most.
pub(crate) const DEV_NODES_MAX: i64 = 32;
/// The `memory` of all nodes of `cairn dev` together, unless told otherwise.
pub(crate) const DEV_MEMORY: ByteSize = ByteSize(512 << 20);
/// Metadata servers that `cairn dev` starts at the most.
pub(crate) const DEV_METAS_MAX: u32 = 5;
/// How long a process may take to stop in good order. `cairn dev` waits longer than this before it kills.
pub(crate) const SHUTDOWN_BOUND: Duration = Duration::from_secs(8);
/// How often `cairn upgrade wait` asks.
pub(crate) const RESTART_POLL: Duration = Duration::from_millis(500);
/// Connections that wait until the CSI plugin accepts them.
pub(crate) const CSI_BACKLOG: u32 = 1024;
/// How often a server looks at its threads within the time of systemd's watchdog.
pub(crate) const WATCHDOG_LOOKS: u32 = 8;
/// How long a host that shuts down looks for a leader.
pub(crate) const LINGER_LEADERLESS: Duration = Duration::from_secs(15);
/// The shortest and the longest pause before it asks the leader again.
pub(crate) const LINGER_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The pause is so many times as long as the answer took, so that many hosts do not keep the leader busy.
pub(crate) const LINGER_PAUSE_FACTOR: u32 = 10;
/// What is read of a file with the addresses of the metadata servers.
pub(crate) const MEMBERS_FILE_BYTES_MAX: u64 = 4096;
/// How long `cairn setup` waits until the cluster hears the host.
pub(crate) const SETUP_BOUND: Duration = Duration::from_secs(120);
/// The longest name of a host. With `-export` it must be the name of a credential.
pub(crate) const HOST_NAME_BYTES_MAX: usize = 57;
/// How far the clock of a host may be off.
pub(crate) const CLOCK_OFF_MS_MAX: u64 = 1000;
/// What a host needs free for metadata, backups and logs.
pub(crate) const STATE_FREE_MIN: ByteSize = ByteSize(2 << 30);
/// A tenth of the index of a TiB that was written in large requests.
pub(crate) const INDEX_MIN_PER_TIB: ByteSize = ByteSize(150 << 20);
/// What a node needs beside its indexes: once, and for each device.
pub(crate) const NODE_MEMORY_BESIDE: (ByteSize, ByteSize) = (ByteSize(64 << 20), ByteSize(192 << 20));
/// Threads of a process's control plane. The data paths have threads of their own.
pub(crate) const WORKER_THREADS: usize = 2;
/// How long `cairn dev` waits for processes that it asked to stop before it kills them.
pub(crate) const STOP_BOUND: Duration = Duration::from_secs(9);
/// How long `cairn dev` waits for its mover, once the volumes are ready.
pub(crate) const MOVER_START_BOUND: Duration = Duration::from_secs(20);
/// How long `cairn doctor` waits for a store.
pub(crate) const STORE_CHECK_BOUND: Duration = Duration::from_secs(20);
/// How long a killed process may take to be gone.
pub(crate) const KILL_BOUND: Duration = Duration::from_secs(5);
/// How long a cluster may take from its start until its volumes can be used.
pub(crate) const START_BOUND: Duration = Duration::from_secs(60);
/// How often `cairn dev` looks whether what it waits for has come.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long `meta recover` waits for each old server to say that it still leads.
pub(crate) const RECOVERY_ASK_DEADLINE: Duration = Duration::from_secs(2);
/// The pause between two looks at a recovery.
pub(crate) const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a server may take to go through all volumes of a recovery.
pub(crate) const RECOVERY_PATIENCE: Duration = Duration::from_secs(600);
/// The pause before a process that died is started again: the first, and the longest.
pub(crate) const RESTART_PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// A process that ran this long before it died is started again without a longer pause.
pub(crate) const RESTART_CALM: Duration = Duration::from_secs(60);
/// The longest directory in which `cairn dev` keeps its sockets. A socket's path has at most 107 bytes, so this leaves
/// room for `/vhost/NAME.sock` with a name of 20 bytes.
pub(crate) const SOCKET_DIR_BYTES_MAX: usize = 75;
/// Ports that `cairn dev` chooses from.
pub(crate) const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// Ports that are tried before one is found.
pub(crate) const PORT_ATTEMPTS_MAX: u32 = 2000;
/// A log that is longer than this at the start of its process is put aside as `*.log.old`.
pub(crate) const LOG_BYTES_MAX: u64 = 64 << 20;
/// Lines of a log that are shown when its process dies during the start.
pub(crate) const LOG_TAIL_LINES: usize = 8;
/// Bytes at the end of a log that those lines are looked for in.
pub(crate) const LOG_TAIL_BYTES: u64 = 16 << 10;

const _: () = assert!(SHUTDOWN_BOUND.as_millis() < STOP_BOUND.as_millis());
// An operation that never ends does not keep an export from releasing its other volumes, whose next holders would else
// wait until the read grants have run out.
const _: () = assert!(DRAIN_DEADLINE.as_millis() + RELEASE_DEADLINE.as_millis() < SHUTDOWN_BOUND.as_millis());
/// Volumes whose first read is under way at the same time. After a crash each waits a second for read grants to end.
pub(crate) const PROBES_MAX: usize = 256;
/// How often `cairn dev --foreground-logs` looks for new lines.
pub(crate) const LOG_FOLLOW_INTERVAL: Duration = Duration::from_millis(100);
/// How often `cairn dev` looks for a request to add nodes.
pub(crate) const GROWTH_INTERVAL: Duration = Duration::from_millis(250);
/// How often `cairn events --follow` asks.
pub(crate) const EVENTS_INTERVAL: Duration = Duration::from_secs(1);
/// Events that are shown unless told otherwise.
pub(crate) const EVENTS_SHOWN: u32 = 50;
/// Clients that `cairn status` shows to people at the most.
pub(crate) const CLIENTS_SHOWN_MAX: usize = 16;
/// Repairs that `cairn status` shows to people at the most.
pub(crate) const REPAIRS_SHOWN_MAX: usize = 20;
/// How often `cairn top` asks.
pub(crate) const TOP_INTERVAL: Duration = Duration::from_secs(1);
/// How often it looks for a key.
pub(crate) const TOP_KEY_INTERVAL: Duration = Duration::from_millis(50);
/// How often `cairn dev` says what it waits for.
pub(crate) const TIMEOUT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a command waits for a device or volume that is in use. Its user may just be ending.
pub(crate) const IN_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a long command says how far it is, if there is no terminal.
pub(crate) const PROGRESS_INTERVAL_LOG: Duration = Duration::from_secs(10);

/// How often a process reads its credential file.
pub(crate) const CREDENTIAL_INTERVAL: Duration = Duration::from_secs(5);
/// How often `cairn access rotate-root --finish` asks who is missing.
pub(crate) const ROOT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest and the longest pause between two looks of `cairn dev` for volumes without a vhost-user socket.
pub(crate) const SOCKETS_PAUSE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The pause is so many times as long as the last look took, so that many volumes keep no CPU busy.
pub(crate) const SOCKETS_PAUSE_FACTOR: u32 = 50;
