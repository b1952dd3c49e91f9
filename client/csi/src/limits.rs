//! The bounds of the plugin.

use std::time::Duration;

/// A call is answered after so long, even if its caller would wait longer. Its work goes on.
pub(crate) const CALL_TIME_MAX: Duration = Duration::from_secs(100);
/// So long before the caller's deadline it learns what the call waits for.
pub(crate) const DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// Volumes with a call under way.
pub(crate) const TURNS_MAX: usize = 10_000;
/// Runs of `mkfs` at a time. Each works in memory, so no disk can hold it up.
pub(crate) const MKFS_AT_ONCE_MAX: usize = 2;
/// Above this size XFS gets no larger log, and ext4 fewer copies of its descriptors. That bounds the memory of `mkfs`.
pub(crate) const LARGE_FILE_SYSTEM_BYTES: u64 = 512 << 30;
/// So much of a tool's output goes into an error.
pub(crate) const TOOL_MESSAGE_CHARS_MAX: usize = 500;
/// Tries to remove a device that is still in use. udev holds one for a moment, and so does a container that starts.
pub(crate) const DETACH_TRIES_MAX: u32 = 10;
/// The pause between them.
pub(crate) const DETACH_PAUSE: Duration = Duration::from_millis(200);
/// So long the API server of Kubernetes may take to show a pod and its owner.
pub(crate) const API_SERVER_TIME_MAX: Duration = Duration::from_secs(20);
/// Bytes of a pod as JSON. The API server takes 3 MiB.
pub(crate) const POD_BYTES_MAX: usize = 8 << 20;
/// Calls in work on one connection. Further ones wait in the client.
pub(crate) const CALLS_PER_CONNECTION_MAX: u32 = 1024;
/// Bytes of an HTTP/2 frame, and of the headers of one call. It is HTTP/2's default, which the server never raises.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 10;
/// Bytes of HPACK's dynamic table. Likewise.
pub(crate) const HEADER_TABLE_BYTES_MAX: usize = 4 << 10;
/// The pause after a failed `accept`.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Bytes of a name, by the specification.
pub(crate) const NAME_BYTES_MAX: usize = 128;
/// Bytes of the value of a label, as the metadata servers allow.
pub(crate) const LABEL_BYTES_MAX: usize = 256;
/// The size of a volume whose request names none.
pub(crate) const VOLUME_BYTES_DEFAULT: u64 = 1 << 30;
/// `mkfs.xfs` refuses a smaller device.
pub(crate) const XFS_BYTES_MIN: u64 = 300 << 20;
/// Requests that the controller has open at the metadata servers, without those that take snapshots.
pub(crate) const REQUESTS_MAX: usize = 8;
/// Entries of one page of a list.
pub(crate) const PAGE_MAX: usize = 1000;
/// Pages of the metadata servers that are searched for one page of snapshots. They also list hidden ones.
pub(crate) const PAGES_SEARCHED_MAX: usize = 16;
/// Volumes of one group snapshot, as the metadata servers allow.
pub(crate) const GROUP_VOLUMES_MAX: usize = 64;
/// Attempts at a change whose outcome was not known, or that has met the last request of a killed plugin.
pub(crate) const ATTEMPTS_MAX: usize = 3;
/// How long a deletion waits for a goodbye that may be on its way.
pub(crate) const GOODBYE_WAIT: Duration = Duration::from_secs(3);
/// How often it asks meanwhile.
pub(crate) const GOODBYE_POLL: Duration = Duration::from_millis(200);
/// How long a snapshot waits for the volume's client. A dead one is replaced after a minute.
pub(crate) const SNAPSHOT_WAIT: Duration = Duration::from_secs(120);
/// The snapshot for a clone expires after so long, if the plugin dies before it makes the clone.
pub(crate) const CLONE_SNAPSHOT_LIFETIME_MS: u64 = 600_000;
/// A new clone with so many origins is flattened. The metadata servers allow twice as many.
pub(crate) const FLATTEN_AT_ORIGINS: usize = 8;
