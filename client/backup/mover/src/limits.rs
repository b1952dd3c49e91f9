//! Limits and timeouts of the mover.

use std::time::Duration;

/// Minimum interval between two polls of the metadata leader.
pub(crate) const CALL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// Delay before polling the metadata leader again after a failed request.
pub(crate) const CALL_PAUSE: Duration = Duration::from_millis(500);
/// Maximum time that a backup worker waits at shutdown for its jobs to exit, and again for the metadata leader to
/// acknowledge the shutdown.
pub(crate) const LEAVE_BOUND: Duration = Duration::from_secs(2);
/// Time for which a restore that has begun is retried without progress.
pub(crate) const RESTORE_PATIENCE: Duration = Duration::from_secs(86_400);
/// Time for which any other job that has begun is retried without progress. Its failure discards less work, and later
/// jobs of its series wait for it.
pub(crate) const JOB_PATIENCE: Duration = Duration::from_secs(3600);
/// Time for which a job that has not begun is retried.
pub(crate) const START_PATIENCE: Duration = Duration::from_secs(600);
/// Interval at which a job checks whether a checkpoint is due.
pub(crate) const CHECKPOINT_POLL: Duration = Duration::from_millis(50);
/// Time after which a job stores a checkpoint, however little it has done since the last one.
pub(crate) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// A fast job also stores a checkpoint after each of this many equal parts of its bytes.
pub(crate) const CHECKPOINT_PARTS: u64 = 128;
/// Minimum size in bytes of such a part.
pub(crate) const CHECKPOINT_PART_BYTES_MIN: u64 = 8 << 20;
/// Maximum number of ranges that a restore clears at the same time.
pub(crate) const CLEARS_AT_ONCE: usize = 16;
/// Maximum number of attempts of a job that has not begun, after transient failures such as unreachable metadata
/// servers or a conflict with another mover.
pub(crate) const ATTEMPTS_MAX: u32 = 15;
/// Number of times that a job is retried without progress after the devices have rejected its data. It then fails,
/// which frees the space that it has taken.
pub(crate) const SPACE_RETRIES_MAX: u32 = 2;
/// Linear backoff step: the delay between a job's attempts grows by this amount each time.
pub(crate) const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);
/// Timeout for one read or write of a volume. Long enough for a host to reboot.
pub(crate) const IO_BOUND: Duration = Duration::from_secs(900);
/// Maximum time that a job waits for the metadata servers to learn that it has closed its snapshot.
pub(crate) const CLOSE_BOUND: Duration = Duration::from_secs(10);
/// Number of recent progress reports from which a job's rate and remaining time are estimated.
pub(crate) const RATE_SAMPLES_MAX: usize = 30;
/// Maximum number of requests to list the backups of one store that the mover serves concurrently. The metadata leader
/// resends any excess requests later.
pub(crate) const QUERIES_MAX: usize = 16;
/// Soft limit on the number of backups in one page of a backup listing. Once it is reached, the backups of further
/// volumes go to the next page.
pub(crate) const PAGE_BACKUPS: usize = 1000;
/// Soft limit on the time spent building one page of a backup listing. Once it has passed, the backups of further
/// volumes go to the next page.
pub(crate) const PAGE_TIME: Duration = Duration::from_secs(2);
/// Timeout for listing the backups in a store.
pub(crate) const QUERY_BOUND: Duration = Duration::from_secs(20);
/// Number of volumes whose backups are processed concurrently when a store is listed or garbage-collected.
pub(crate) const SERIES_AT_ONCE: usize = 8;
/// Maximum number of series whose settings one page of a list contains. The settings of one may take about 50 KiB.
pub(crate) const PAGE_SETTINGS: usize = 16;
/// Maximum number of attempts to record damage in a catalog while other jobs supersede that change.
pub(crate) const RECORD_ATTEMPTS_MAX: u32 = 3;
/// Time after which a sweep drops the checkpoint of an unfinished backup that no job has resumed.
pub(crate) const CHECKPOINT_KEPT: Duration = Duration::from_secs(7 * 86_400);

/// Number of threads that serve backups to volumes which are being filled.
pub(crate) const ORIGIN_THREADS: usize = 4;
/// Number of blocks that one miss of a guest fetches: four frames.
pub(crate) const GUEST_UNIT_BLOCKS: u32 = 128;
/// Number of blocks that the filling of a volume fetches at once.
pub(crate) const FILL_UNIT_BLOCKS: u32 = 1024;
/// Number of such units that are fetched ahead of the filling.
pub(crate) const FILL_UNITS_AHEAD: u32 = 2;
/// Maximum bytes in each of a store's two caches of blocks, including those that are being fetched.
pub(crate) const BLOCK_CACHE_BYTES: usize = 128 << 20;
/// Maximum bytes in a store's cache of block lists.
pub(crate) const LIST_CACHE_BYTES: usize = 16 << 20;
/// Bytes that a cache entry counts at least, which bounds the number of entries. The longest block list has this size.
pub(crate) const CACHE_ENTRY_BYTES_MIN: usize = 64 << 10;
/// Maximum number of units that are being fetched for guests from one store.
pub(crate) const GUEST_LOADS_MAX: usize = 32;
/// Maximum number of units that are being fetched from one store to fill volumes.
pub(crate) const FILL_LOADS_MAX: usize = 6;
/// Time for which a fetched unit is kept for the filling that has requested it. Without it, many volumes would evict
/// each other's units before they are used.
pub(crate) const FILL_UNIT_RESERVED: Duration = Duration::from_secs(10);
/// Time for which a failure, or a unit with damage, is served from a cache.
pub(crate) const FAILURE_CACHED: Duration = Duration::from_secs(2);
/// Time after which a client is told to retry a request. Clients close a connection that is silent for 10 s.
pub(crate) const ORIGIN_RESPONSE_BOUND: Duration = Duration::from_secs(6);
/// Time for which the failure to read a backup is reported unless a read succeeds. Longer than a request's retries.
pub(crate) const ORIGIN_ERROR_KEPT: Duration = Duration::from_secs(120);
/// Maximum number of connections to the restore listener.
pub(crate) const ORIGIN_CONNECTIONS_MAX: usize = 2048;
/// Maximum number of such connections from one IP address.
pub(crate) const ORIGIN_CONNECTIONS_PER_HOST_MAX: usize = 128;
/// Maximum bytes of one request, apart from its frame header.
pub(crate) const ORIGIN_REQUEST_BYTES_MAX: u32 = 1024;
/// Timeout for sending one response on such a connection.
pub(crate) const ORIGIN_SEND_BOUND: Duration = Duration::from_secs(10);
/// Time without a request after which such a connection is closed.
pub(crate) const ORIGIN_IDLE_BOUND: Duration = Duration::from_secs(300);
/// Interval at which a mover pins each backup that it serves (IR5).
pub(crate) const PIN_INTERVAL: Duration = Duration::from_secs(86_400);
/// Delay before a failed pin is put again.
pub(crate) const PIN_RETRY: Duration = Duration::from_secs(3600);
/// Maximum number of backups in one store that are being pinned or unpinned.
pub(crate) const PINS_AT_ONCE: usize = 4;
