//! Sizes and timeouts of the initiator.

use std::time::Duration;

/// How long a command may take, including the retries of a multipath host.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);
/// The default keep-alive timeout of Linux.
pub const LINUX_KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The pause before a reconnect, as with `nvme connect --reconnect-delay=1`.
pub const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The pause before a command is retried.
pub const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Entries of an admin queue.
pub const ADMIN_QUEUE_ENTRIES: u16 = 32;
/// Entries of an I/O queue.
pub const IO_QUEUE_ENTRIES: u16 = 128;
/// Maximum amount of data in a command capsule. More is sent when the target requests it.
pub const CAPSULE_DATA_BYTES_MAX: usize = 8192;
/// Bytes that are read from a socket at once.
pub const READ_BYTES: usize = 256 << 10;
