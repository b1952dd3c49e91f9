//! Limits and timeouts of the CSI plugin.

use std::time::Duration;

/// Maximum time before a CSI call gets a response, even if the caller's deadline is later. The work continues in the
/// background.
pub(crate) const CALL_TIME_MAX: Duration = Duration::from_secs(100);
/// Time before the caller's deadline at which an unfinished call responds with `ABORTED` and the reason for the wait.
pub(crate) const DEADLINE_MARGIN: Duration = Duration::from_secs(1);
/// Maximum number of per-volume locks held at once, and thus of volumes that can have a CSI call in progress. Further
/// calls fail with `UNAVAILABLE`.
pub(crate) const TURNS_MAX: usize = 10_000;
/// Maximum number of concurrent `mkfs` runs. Each writes to a file in memory, so a slow disk cannot block it.
pub(crate) const MKFS_AT_ONCE_MAX: usize = 2;
/// Volume size above which `mkfs` caps the XFS log size and makes fewer copies of the ext4 group descriptors. This
/// limits the memory that formatting uses.
pub(crate) const LARGE_FILE_SYSTEM_BYTES: u64 = 512 << 30;
/// Maximum number of characters of an external tool's output that are included in an error message.
pub(crate) const TOOL_MESSAGE_CHARS_MAX: usize = 500;
/// Maximum number of attempts to remove a block device that is still in use. udev and starting containers hold devices
/// open briefly.
pub(crate) const DETACH_TRIES_MAX: u32 = 10;
/// Delay between attempts to remove a block device that is still in use.
pub(crate) const DETACH_PAUSE: Duration = Duration::from_millis(200);
/// Timeout for a request to the Kubernetes API server, and for fetching a pod together with its owner.
pub(crate) const API_SERVER_TIME_MAX: Duration = Duration::from_secs(20);
/// Maximum size of a response of the Kubernetes API server, in bytes. The server itself accepts objects of up to 3 MiB.
pub(crate) const API_RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent gRPC calls per connection. Further calls queue in the client.
pub(crate) const CALLS_PER_CONNECTION_MAX: u32 = 1024;
/// Maximum size of an HTTP/2 frame, and of the headers of one call, in bytes. This is the HTTP/2 default, which the
/// server never raises.
pub(crate) const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum size of the HPACK dynamic table, in bytes. This is the HTTP/2 default, which the server never raises.
pub(crate) const HEADER_TABLE_BYTES_MAX: usize = 4 << 10;
/// Delay before accepting connections again after a failed `accept`.
pub(crate) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Maximum length of a name in a CSI request, in bytes, as set by the specification.
pub(crate) const NAME_BYTES_MAX: usize = 128;
/// Maximum length of a label value, in bytes, matching the metadata servers' limit.
pub(crate) const LABEL_BYTES_MAX: usize = 256;
/// Size of a new volume if the request specifies none, in bytes.
pub(crate) const VOLUME_BYTES_DEFAULT: u64 = 1 << 30;
/// Smallest size of a new volume for ext4, in bytes. Below 8 MiB `mke2fs` creates no journal, or fails, and the file
/// system would not get a journal when it grows. The journal takes 4 MiB.
pub(crate) const EXT4_BYTES_MIN: u64 = 16 << 20;
/// Space at the end of a device that a fully grown file system may leave unused, in bytes. ext4 and XFS omit a last
/// group that is too small for its own metadata.
pub(crate) const UNUSED_TAIL_BYTES_MAX: u64 = 32 << 20;
/// Smallest device size that `mkfs.xfs` accepts, in bytes.
pub(crate) const XFS_BYTES_MIN: u64 = 300 << 20;
/// Maximum number of the controller's in-flight requests to the metadata servers, excluding requests that create
/// snapshots.
pub(crate) const REQUESTS_MAX: usize = 8;
/// Maximum number of entries in one page of a CSI list response.
pub(crate) const PAGE_MAX: usize = 1000;
/// Maximum number of pages fetched from the metadata servers to fill one CSI `ListSnapshots` page. Several may be
/// needed, because the servers' pages also contain entries that the plugin filters out, such as deleted snapshots kept
/// for their clones.
pub(crate) const PAGES_SEARCHED_MAX: usize = 16;
/// Maximum number of volumes in a group snapshot, matching the metadata servers' limit.
pub(crate) const GROUP_VOLUMES_MAX: usize = 64;
/// Maximum number of attempts at a mutating metadata request within one CSI call. A request is retried if its outcome
/// is unknown, or if it raced with the last request of a killed plugin instance.
pub(crate) const ATTEMPTS_MAX: usize = 3;
/// Time that `DeleteVolume` waits for a volume that is still attached to be released. Its last user may have just
/// stopped, with the release message still on its way to the metadata servers.
pub(crate) const RELEASE_WAIT: Duration = Duration::from_secs(3);
/// Interval at which `DeleteVolume` retries while the volume is still attached.
pub(crate) const RELEASE_POLL: Duration = Duration::from_millis(200);
/// Maximum time that the plugin waits for a snapshot to be taken. The client that has the volume attached must take
/// part in a snapshot, and if it has died the cluster replaces it only after a minute, so this timeout is longer than
/// that.
pub(crate) const SNAPSHOT_WAIT: Duration = Duration::from_secs(120);
/// Lifetime of the temporary snapshot taken to clone a volume, in milliseconds. The expiry cleans it up if the plugin
/// dies before creating the clone.
pub(crate) const CLONE_SNAPSHOT_LIFETIME_MS: u64 = 600_000;
/// Depth of a chain of clones (a clone of a snapshot of a clone, and so on) at which the plugin flattens the newest
/// clone, that is, copies in its inherited data so that it no longer depends on the chain. The metadata servers allow
/// chains twice as long.
pub(crate) const FLATTEN_AT_ORIGINS: usize = 8;
