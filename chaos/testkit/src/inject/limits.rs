//! Limits that keep the resource use of the fault injectors bounded, whatever traffic they handle.

use std::time::Duration;

/// Maximum size of a command, and of its response.
pub const COMMAND_BYTES_MAX: usize = 4096;
/// Maximum number of concurrent connections to a control socket.
pub const CONTROLLERS_MAX: usize = 8;
/// Timeout for the response on a control socket.
pub const ANSWER_BOUND: Duration = Duration::from_secs(20);

/// Maximum number of concurrent connections through a proxy. Further ones are closed immediately.
pub const PROXY_CONNECTIONS_MAX: usize = 1024;
/// Maximum number of bytes in flight in one direction of one connection.
pub const PROXY_QUEUE_BYTES: usize = 4 << 20;
/// Bytes read, and delayed, at a time.
pub const PROXY_CHUNK_BYTES: usize = 64 << 10;
/// The longest time for which bytes are delayed.
pub const PROXY_DELAY_MAX: Duration = Duration::from_secs(600);

const _: () = assert!(PROXY_CHUNK_BYTES <= PROXY_QUEUE_BYTES);

/// Sectors of 512 bytes that a shim's write cache holds; above it writes some back, as devices do.
pub const SHIM_CACHE_SECTORS: usize = (64 << 20) / 512;
/// Writes to one sector among which a power cut chooses.
pub const SHIM_VERSIONS: usize = 4;
/// Maximum number of active rules of a shim.
pub const SHIM_RULES_MAX: usize = 64;
/// The longest time for which a shim delays I/O.
pub const SHIM_DELAY_MAX: Duration = Duration::from_secs(600);
/// Bytes of one request to a shim.
pub const SHIM_REQUEST_BYTES: u32 = 1 << 20;
/// Maximum number of background requests that the kernel has in flight in a shim.
pub const SHIM_REQUESTS_MAX: u16 = 64;

/// Maximum number of bytes that one flooding peer sends.
pub const GARBAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of connections that unauthenticated peers keep open.
pub const GARBAGE_CONNECTIONS_MAX: usize = 512;
/// Timeout of an unauthenticated peer for connecting, sending and receiving.
pub const GARBAGE_ANSWER_BOUND: Duration = Duration::from_millis(100);
/// Maximum number of memory samples that are kept for a process.
pub const GARBAGE_SAMPLES_MAX: usize = 1000;

/// Maximum number of namespaces in one network.
pub const NAMESPACES_MAX: u8 = 99;
