//! Every bound of the driver.

use std::time::Duration;

use cairn_proto::limits::{
    CHANNEL_WINDOW_BYTES, CHANNELS_MAX, FRAME_CONTROL_BYTES_MAX, FRAME_HEADER_BYTES, REQUEST_BYTES_IN_FLIGHT_MAX,
};

use crate::core::limits::CoreLimits;
use crate::volume::api::OP_BYTES_MAX;

/// Events taken from the kernel at once.
pub const EVENTS_MAX: usize = 256;
/// Connections accepted or reads done for one socket before the others have their turn.
pub const ROUNDS_MAX: usize = 16;
/// Pieces written with one call.
pub const SLICES_MAX: usize = 64;
/// How often deadlines of connections are looked at: also how late timers are at the most after a suspended machine has
/// woken up.
pub const DEADLINE_CHECK: Duration = Duration::from_millis(250);

/// How often an attachment is asked for when the volume's generation has changed since it was read.
pub const ATTACH_TRIES: u32 = 4;
/// How long one claim for a guest may take. It is sent again only if the guest is still there.
pub const CLAIM_DEADLINE: Duration = Duration::from_secs(5);
/// Processes whose end the export looks for, and marks of readers.
pub const WATCHED_MAX: usize = 2048;
/// Bytes of a QEMU's command line that are read.
pub const COMMAND_LINE_BYTES_MAX: u64 = 256 << 10;
/// Watched processes that it looks at in one [`DEADLINE_CHECK`].
pub const WATCHED_PER_CHECK: usize = 8;
/// Characters of a guest's ID in logs and events.
pub const GUEST_ID_SHOWN_MAX: usize = 40;

/// Warnings about peers that one thread logs in a [`WARNING_PERIOD`].
pub const WARNINGS_MAX: u32 = 64;
/// See [`WARNINGS_MAX`].
pub const WARNING_PERIOD: Duration = Duration::from_secs(60);
/// Volumes after which a list for a frontend ends.
pub const LISTED_VOLUMES_MAX: usize = 16384;
/// How long a client waits at its start to hear whether its credential is refused.
pub const START_DEADLINE: Duration = Duration::from_secs(1);
/// How long an export with a TCP port waits at its start for the list of revoked keys.
pub const REVOKED_KEYS_DEADLINE: Duration = Duration::from_secs(5);
/// Bytes of payload that all guests of one thread hold before each is kept to [`GUEST_BYTES_KEPT`].
pub const GUEST_BYTES_MAX: u64 = 256 << 20;
/// A guest that holds less gets another request, whatever the others hold.
pub const GUEST_BYTES_KEPT: u64 = 1 << 20;
/// Members of a group that meta is told of at the most.
pub const REPORTED_MEMBERS_MAX: usize = 16;
/// Volumes that are only repaired, at a time.
pub const REPAIRING_MAX: usize = 8;
/// Threads of one export.
pub const THREADS_MAX: usize = 8;
/// Volumes whose thread an export remembers. Further ones get a thread by their id.
pub const HOMES_MAX: usize = 65_536;
/// Open volumes of one thread at a time.
pub const VOLUMES_MAX: usize = 1024;
/// Devices that the metrics of one thread name. Further ones share their series.
pub const NAMED_DEVICES_MAX: usize = 128;
/// Open volumes that the metrics of one process name. Further ones share their series.
pub const NAMED_VOLUMES_MAX: usize = 512;

/// Bytes read ahead on a device's connection.
pub const FRAME_READ_AHEAD_BYTES: usize = 128 << 10;
const _: () = assert!(FRAME_READ_AHEAD_BYTES >= FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX);
/// Bytes queued for one device. The core keeps well below: beyond it the connection is closed.
pub const DEVICE_OUTBOX_BYTES_MAX: u64 = 2 * REQUEST_BYTES_IN_FLIGHT_MAX;
/// Bytes queued for a shared connection. The windows of its channels keep below.
pub const SHARED_OUTBOX_BYTES_MAX: u64 = 2 * (CHANNELS_MAX * CHANNEL_WINDOW_BYTES) as u64;
/// How long one address of a device may take to answer before the next is tried.
pub const ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long a device that was lost is reached again with a pause that is drawn at random.
pub const LOST_LATELY: Duration = Duration::from_secs(5);
/// The longest such pause, on top of the core's own, which doubles.
pub const RECONNECT_JITTER_MAX: Duration = Duration::from_millis(50);
/// Devices that are remembered as lost.
pub const LOST_MAX: usize = 1024;
/// Addresses of one device that are tried.
pub const ADDRESSES_MAX: usize = 8;

/// Questions to the metadata servers that wait, of each kind.
pub const META_QUEUE_MAX: usize = 256;
/// Questions of all threads to the metadata servers at a time, of each kind.
pub const META_CONCURRENCY_MAX: usize = 32;
// The threads share one connection. One kind of question and their `Watch` streams must leave room for other kinds.
const _: () = assert!(META_CONCURRENCY_MAX + THREADS_MAX < cairn_api::limits::RPCS_PER_CONNECTION_MAX as usize);
/// How long one question for the description of an export may take.
pub const DESCRIBE_DEADLINE: Duration = Duration::from_secs(5);
/// How long it may take when an older description would do.
pub const DESCRIBE_AGAIN_DEADLINE: Duration = Duration::from_millis(500);

/// Operations of one volume handle of the library at a time; more wait for a permit.
pub const LIBRARY_OPS_MAX: usize = 256;
/// Bytes of payload of one volume handle of the library, in units of [`LIBRARY_PERMIT_BYTES`].
pub const LIBRARY_BYTES_MAX: usize = 64 << 20;
/// Bytes that one permit stands for.
pub const LIBRARY_PERMIT_BYTES: usize = 4096;

/// How long an orderly end waits for operations in flight. Longer than it takes to notice that a device is silent, and
/// to go on without it.
pub const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
/// How long it then waits for attachments to be released.
pub const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

const _: () = assert!(DRAIN_DEADLINE.as_millis() > CoreLimits::DEFAULT.silence_timeout.as_millis());
const _: () = assert!(GUEST_BYTES_MAX >= OP_BYTES_MAX as u64);
const _: () = assert!(LIBRARY_BYTES_MAX >= OP_BYTES_MAX as usize);
const _: () = assert!(DESCRIBE_AGAIN_DEADLINE.as_millis() < DESCRIBE_DEADLINE.as_millis());

/// How long the answer to a task may take. The leader repeats a task that has no answer.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(2);
/// Batches of tasks that wait for the driver's thread.
pub const TASK_BATCHES_MAX: usize = 64;

/// How often meta is told which snapshots are open.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);
/// How long that report may take. Closing a snapshot waits for it.
pub const READING_DEADLINE: Duration = Duration::from_secs(2);
