//! Timeouts, intervals and resource limits of the driver.

use std::time::Duration;

use cairn_proto::limits::{
    CHANNEL_WINDOW_BYTES, CHANNELS_MAX, FRAME_CONTROL_BYTES_MAX, FRAME_DATA_BYTES_MAX, FRAME_HEADER_BYTES,
    REQUEST_BYTES_IN_FLIGHT_MAX,
};

use crate::core::limits::CoreLimits;
use crate::volume::api::OP_BYTES_MAX;

/// Maximum number of events fetched by one `epoll_wait` call.
pub const EVENTS_MAX: usize = 256;
/// Maximum number of accepts or reads on one socket before other sockets are served.
pub const ROUNDS_MAX: usize = 16;
/// Interval at which connection deadlines are checked. Also the maximum delay of timers after the machine resumes from
/// suspend.
pub const DEADLINE_CHECK: Duration = Duration::from_millis(250);

/// Maximum number of attempts to acquire write access to a volume. The request is a compare-and-swap on the volume's
/// generation number, and is retried if that number changed after it was read.
pub const ATTACH_TRIES: u32 = 4;
/// Timeout for one request to the metadata servers for ownership of a volume on behalf of a VM or tool. The request is
/// retried only if that VM or tool is still present.
pub const CLAIM_DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of guest processes that an export watches for exit. Also the maximum number of marker files, each of
/// which records a process that reads a volume without the metadata servers' knowledge.
pub const WATCHED_MAX: usize = 2048;
/// Maximum number of bytes read from a QEMU process's command line.
pub const COMMAND_LINE_BYTES_MAX: u64 = 256 << 10;
/// Number of watched guest processes checked for exit in each [`DEADLINE_CHECK`] interval.
pub const WATCHED_PER_CHECK: usize = 8;
/// Maximum number of characters of a guest's ID shown in logs and events.
pub const GUEST_ID_SHOWN_MAX: usize = 40;

/// Maximum number of warnings about peers that one thread logs per [`WARNING_PERIOD`].
pub const WARNINGS_MAX: u32 = 64;
/// The period to which the log rate limit [`WARNINGS_MAX`] applies.
pub const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Number of volumes after which a volume listing for a frontend is truncated.
pub const LISTED_VOLUMES_MAX: usize = 16384;
/// Time for which a starting client waits to learn whether the metadata servers refuse its credential.
pub const START_DEADLINE: Duration = Duration::from_secs(1);
/// Time for which a starting export with a TCP port waits for the list of revoked keys.
pub const REVOKED_KEYS_DEADLINE: Duration = Duration::from_secs(5);
/// Total payload bytes that the guests of one thread may buffer before each guest is limited to [`GUEST_BYTES_KEPT`].
pub const GUEST_BYTES_MAX: u64 = 256 << 20;
/// Maximum payload bytes of guests that wait for free space that do not count against the other guests of the thread.
pub const WAITING_BYTES_MAX: u64 = 1 << 30;
/// Payload bytes guaranteed to each guest: below this, its next request is accepted regardless of other guests' usage.
pub const GUEST_BYTES_KEPT: u64 = 1 << 20;
/// Maximum number of members per group in a status report to the metadata servers.
pub const REPORTED_MEMBERS_MAX: usize = 16;
/// Maximum number of volumes that a driver thread has open for repair at a time.
pub const REPAIRING_MAX: usize = 8;
/// Maximum number of driver threads in one export.
pub const THREADS_MAX: usize = 8;
/// Maximum number of volumes whose assigned thread an export remembers. Further volumes get a thread computed from
/// their id.
pub const HOMES_MAX: usize = 65_536;
/// Maximum number of open volumes per thread.
pub const VOLUMES_MAX: usize = 1024;
/// Maximum number of devices with their own metric series, per thread. Further devices share one series.
pub const NAMED_DEVICES_MAX: usize = 128;
/// Maximum number of open volumes with their own metric series, per process. Further volumes share one series.
pub const NAMED_VOLUMES_MAX: usize = 512;

/// Size of the receive buffer of a connection to a storage node.
pub const FRAME_READ_AHEAD_BYTES: usize = 128 << 10;
const _: () = assert!(FRAME_READ_AHEAD_BYTES >= FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX);
/// Maximum number of bulk threads of one driver thread: one for each of three replicas, and one for a further node.
pub const BULK_THREADS_MAX: usize = 4;
/// Cost of the frames that wait for the driver thread, from which another thread stops reading their connection.
pub const UNDELIVERED_BYTES_MAX: u64 = 8 * FRAME_DATA_BYTES_MAX as u64;
/// Maximum number of jobs that the bulk threads of one driver thread have. The driver thread runs further jobs itself.
/// Its guests reach this only with [`GUEST_BYTES_MAX`] in requests of the smallest size that gets a job.
pub const BULK_JOBS_MAX: usize = 4096;
/// Number of jobs that a bulk thread gets while it is awake, before a sleeping one is woken for the next.
pub const BULK_JOBS_PER_AWAKE_THREAD: usize = 4;
/// Time after which a bulk thread starts no further job before it has served its sockets.
pub const BULK_JOB_SLICE: Duration = Duration::from_millis(1);
/// Age from which a job counts as the cause of its guest's wait.
pub const BULK_JOB_OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// Number of frames in one [`DEADLINE_CHECK`] interval from which a connection moves to a network thread, if the queue
/// is deep. Below a quarter of it, the connection moves back.
pub const BUSY_CONNECTION_FRAMES_MIN: usize = 8;
/// Time without a frame after which a connection with bulk lanes is pinged, if nothing is expected on it.
pub const IDLE_LANE_PING_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a session does without a bulk lane after it has failed to open one.
pub const LANE_RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Minimum time between two warnings of one thread that a bulk lane could not be opened.
pub const LANE_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum bytes queued for sending to one device; beyond this the connection is closed. The core's flow control stays
/// well below it.
pub const DEVICE_OUTBOX_BYTES_MAX: u64 = 2 * REQUEST_BYTES_IN_FLIGHT_MAX;
/// Maximum bytes queued on a connection shared by several devices. The flow-control windows of its channels stay below
/// it.
pub const SHARED_OUTBOX_BYTES_MAX: u64 = 2 * (CHANNELS_MAX * CHANNEL_WINDOW_BYTES) as u64;
/// Maximum number of dedicated connections to devices, per thread. Further busy sessions stay on their channels.
pub const DEDICATED_CONNECTIONS_MAX: usize = 64;
/// Maximum bytes of the frames that wait for a `Switch` on their session's other path, per thread. Beyond it, a
/// session of the node that has sent the most is closed.
pub const EARLY_BYTES_MAX: u64 = 2 * REQUEST_BYTES_IN_FLIGHT_MAX;
/// Connect timeout for one address of a device, after which the next address is tried.
pub const ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// Period after the loss of a connection to a device during which each attempt to reconnect to it is delayed by a
/// random jitter.
pub const LOST_LATELY: Duration = Duration::from_secs(5);
/// Maximum random delay before reconnecting to a recently lost device, in addition to the core's exponential backoff.
pub const RECONNECT_JITTER_MAX: Duration = Duration::from_millis(50);
/// Maximum number of devices remembered as recently disconnected.
pub const LOST_MAX: usize = 1024;
/// Maximum number of addresses tried for one device.
pub const ADDRESSES_MAX: usize = 8;

/// Maximum number of waiting requests to the metadata servers in each of a driver thread's request queues. There are
/// several queues, so that slow kinds of request don't block others.
pub const META_QUEUE_MAX: usize = 256;
/// Maximum number of concurrent requests to the metadata servers for each class of request (each class has its own
/// queue), across all driver threads.
pub const META_CONCURRENCY_MAX: usize = 32;
// The threads share one connection. One lane's requests plus the threads' `Watch` streams must leave capacity for other
// lanes.
const _: () = assert!(META_CONCURRENCY_MAX + THREADS_MAX < cairn_api::limits::RPCS_PER_CONNECTION_MAX as usize);
/// Timeout for fetching a volume's description from the metadata servers.
pub const DESCRIBE_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for fetching a volume's description when a cached one is available as a fallback.
pub const DESCRIBE_AGAIN_DEADLINE: Duration = Duration::from_millis(500);

/// Maximum number of concurrent operations on one library `Volume`. Further operations wait.
pub const LIBRARY_OPS_MAX: usize = 256;
/// Maximum payload bytes in flight on one library `Volume`, accounted in units of [`LIBRARY_PERMIT_BYTES`].
pub const LIBRARY_BYTES_MAX: usize = 64 << 20;
/// Number of payload bytes that one permit of a library `Volume`'s semaphore represents.
pub const LIBRARY_PERMIT_BYTES: usize = 4096;

/// Time for which a graceful shutdown waits for operations in flight. Longer than it takes to detect an unresponsive
/// device and continue without it.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
/// Time for which a graceful shutdown waits for write access to its volumes to be given up, after `DRAIN_DEADLINE`.
pub const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

const _: () = assert!(DRAIN_DEADLINE.as_millis() > CoreLimits::DEFAULT.silence_timeout.as_millis());
const _: () = assert!(GUEST_BYTES_MAX >= OP_BYTES_MAX as u64);
const _: () = assert!(LIBRARY_BYTES_MAX >= OP_BYTES_MAX as usize);
const _: () = assert!(DESCRIBE_AGAIN_DEADLINE.as_millis() < DESCRIBE_DEADLINE.as_millis());

/// Timeout for sending the response to a task of the metadata leader. The leader resends unanswered tasks.
pub const TASK_RESPONSE_DEADLINE: Duration = Duration::from_secs(2);
/// Maximum number of batches of tasks from the metadata leader, such as taking a snapshot, that may be queued for a
/// driver thread.
pub const TASK_BATCHES_MAX: usize = 64;

/// Interval at which the client reports its open snapshots to the metadata servers.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for reporting the open snapshots to the metadata servers. Closing a snapshot waits for this report.
pub const READING_DEADLINE: Duration = Duration::from_secs(2);
