//! Every bound of the driver.

use std::time::Duration;

use cairn_proto::limits::{FRAME_CONTROL_BYTES_MAX, FRAME_HEADER_BYTES, REQUEST_BYTES_IN_FLIGHT_MAX};

use crate::core::limits::CoreLimits;
use crate::nbd::limits::PAYLOAD_BYTES_MAX;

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
/// Watched processes that it looks at in one [`DEADLINE_CHECK`].
pub const WATCHED_PER_CHECK: usize = 8;
/// Characters of a guest's ID in logs and events.
pub const GUEST_ID_SHOWN_MAX: usize = 40;

/// NBD connections at a time. Strangers have places of their own.
pub const GUESTS_MAX: usize = 256;
/// NBD connections with one certificate, so that one guest can't take all places.
pub const GUESTS_PER_KEY_MAX: usize = 64;
/// NBD connections of one user of `[export.users]`. libvirt runs all its VMs as one user.
pub const GUESTS_PER_USER_MAX: usize = 192;
/// Bytes read at once during the handshake of an NBD connection.
pub const HANDSHAKE_READ_BYTES: usize = 4096;
/// Bytes of TLS records read at once after that handshake.
pub const GUEST_RECORDS_BYTES: usize = 64 << 10;
/// Steps of NBD clients' TLS handshakes in one turn of the loop. Each delays all I/O by a signature or two.
pub const TLS_STEPS_MAX: u32 = 4;
/// How long an export with a TCP port waits at its start for the list of revoked keys.
pub const REVOKED_KEYS_DEADLINE: Duration = Duration::from_secs(5);
/// Connections that wait at a Unix socket until they are accepted.
pub const BACKLOG_MAX: i32 = 4096;
/// Refusals of NBD clients that are logged in one [`REFUSAL_LOG_PERIOD`]. The others are only counted.
pub const REFUSALS_LOGGED_MAX: u32 = 64;
/// See [`REFUSALS_LOGGED_MAX`].
pub const REFUSAL_LOG_PERIOD: Duration = Duration::from_secs(60);
/// How long a read of the very start of a volume may be that only probes, on an export that writes.
pub const PROBE_BYTES_MAX: u32 = 64 << 10;
/// How many of the first operations of an NBD connection may be such reads. A hypervisor probes the format and guesses
/// the geometry before its guest runs; a guest that has started must soon hold the volume, as it relies on what it
/// reads.
pub const PROBES_MAX: u32 = 2;
/// How long a client may be silent during its handshake.
pub const HANDSHAKE_IDLE: Duration = Duration::from_secs(60);
/// After how long a silence the host of an NBD client on TCP is asked whether it is there.
pub const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
/// How often it is asked.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often it may leave that unanswered.
pub const KEEPALIVE_PROBES: u32 = 3;
/// Bytes of payload that all guests of one thread hold before each is kept to one request at a time.
pub const GUEST_BYTES_MAX: u64 = 256 << 20;
/// vhost-user sockets of one export.
pub const VHOST_SOCKETS_MAX: usize = 4096;
/// vhost-user connections at a time.
pub const VHOST_CONNECTIONS_MAX: usize = 256;
/// Requests taken from one disk's rings before the others have their turn.
pub const RING_REQUESTS_PER_TURN: usize = 32;
/// How long the source of a migration waits for meta to note its handover. After that only the target waits.
pub const HANDOVER_DEADLINE: Duration = Duration::from_secs(5);
/// How long memory stays mapped after a hypervisor has removed it.
pub const REMOVED_MEMORY_KEPT: Duration = Duration::from_secs(10);
/// Bytes of all hypervisors' memory that a process maps: half of its address space.
pub const MAPPED_BYTES_MAX: u64 = 64 << 40;
/// Mappings that wait for the thread that ends them.
pub const UNMAP_QUEUE_MAX: usize = 1024;
/// Bytes of a question or an answer on the control socket.
pub const CONTROL_BYTES_MAX: u64 = 4096;
/// How long both may take together.
pub const CONTROL_DEADLINE: Duration = Duration::from_secs(10);
/// Members of a group that meta is told of at the most.
pub const REPORTED_MEMBERS_MAX: usize = 16;
/// Volumes that are only repaired, at a time.
pub const REPAIRING_MAX: usize = 8;
/// Threads of one export.
pub const THREADS_MAX: usize = 8;
/// Threads that an export chooses by itself: one for two cores, up to this many. The other cores are for the guests.
pub const THREADS_DEFAULT_MAX: usize = 4;
/// Volumes whose thread an export remembers. Further ones get a thread by their id.
pub const HOMES_MAX: usize = 65_536;
/// Open volumes of one thread at a time.
pub const VOLUMES_MAX: usize = 1024;

/// Bytes read ahead on a device's connection.
pub const FRAME_READ_AHEAD_BYTES: usize = 128 << 10;
const _: () = assert!(FRAME_READ_AHEAD_BYTES >= FRAME_HEADER_BYTES + FRAME_CONTROL_BYTES_MAX);
/// Bytes queued for one device. The core keeps well below: beyond it the connection is closed.
pub const DEVICE_OUTBOX_BYTES_MAX: u64 = 2 * REQUEST_BYTES_IN_FLIGHT_MAX;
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
/// The pause before meta is asked again for NBD clients that wait.
pub const DESCRIBE_PAUSE: Duration = Duration::from_secs(1);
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
const _: () = assert!(GUEST_BYTES_MAX >= PAYLOAD_BYTES_MAX as u64);
const _: () = assert!(LIBRARY_BYTES_MAX >= PAYLOAD_BYTES_MAX as usize);
const _: () = assert!(DESCRIBE_AGAIN_DEADLINE.as_millis() < DESCRIBE_DEADLINE.as_millis());

/// How long the answer to a task may take. The leader repeats a task that has no answer.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(2);
/// Batches of tasks that wait for the driver's thread.
pub const TASK_BATCHES_MAX: usize = 64;

/// How often meta is told which snapshots are open.
pub const READING_INTERVAL: Duration = Duration::from_secs(2);
/// How long that report may take. Closing a snapshot waits for it.
pub const READING_DEADLINE: Duration = Duration::from_secs(2);
/// How long an NBD client waits for each answer of meta about dirty bitmaps. After that it gets none.
pub const BITMAPS_DEADLINE: Duration = Duration::from_secs(3);
