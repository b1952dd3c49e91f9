//! Limits and timeouts of the NVMe protocol. Together they bound the memory that a host can occupy.

use std::time::Duration;

/// Maximum number of I/O queues of a controller. One thread serves them all, so more would only cost sockets.
pub const IO_QUEUES_MAX: u16 = 4;

/// Maximum number of commands in flight on one queue.
pub const QUEUE_DEPTH_MAX: u16 = 128;

/// Maximum size of the data that a command carries in its own PDU. Larger writes wait for a request to transfer.
pub const CAPSULE_DATA_BYTES_MAX: usize = 8 << 10;

/// Maximum size of the data of one command.
pub const TRANSFER_BYTES_MAX: usize = 1 << 20;

/// Maximum size of one step of a deallocation. A step can't be interrupted, and a take-over or a denial waits for it.
pub const DISCARD_STEP_BYTES_MAX: u64 = 256 << 20;

/// The size into which hosts should split a deallocation, so that each command completes within their timeout.
pub const DISCARD_BYTES_RECOMMENDED: u64 = 4 * DISCARD_STEP_BYTES_MAX;

/// Maximum size of the data of one command to the discovery controller, whose host is not authenticated.
pub const DISCOVERY_TRANSFER_BYTES_MAX: usize = 64 << 10;

/// Amount of data in started commands and unsent responses from which a controller starts no further command.
pub const CONTROLLER_BYTES_MAX: u64 = 32 << 20;

/// Amount of unsent output from which an admin queue, or a queue in its handshake, is no longer read.
pub const ADMIN_OUTPUT_BYTES_MAX: u64 = 16 << 10;

/// Number of unsent buffers from which no queue is read. This also bounds the invalid commands that a controller
/// rejects before the other guests of its thread get their turn.
pub const OUTPUT_PIECES_MAX: usize = 4 * QUEUE_DEPTH_MAX as usize;

/// Size of the input buffer of an admin queue, and of a queue in its handshake.
pub const ADMIN_INPUT_BYTES: usize = 2 << 10;

/// Size of the input buffer of an I/O queue.
pub const IO_INPUT_BYTES: usize = 64 << 10;

/// Time for which the first command of a fused pair waits for the second one.
pub const FUSED_TIMEOUT: Duration = Duration::from_secs(5);

/// Time by which a host may exceed its keep-alive timeout.
pub const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(2);

/// Time for which the admin queue outlives the I/O queues, so that the host can shut the controller down.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

// A transfer tag has 16 bits, and names a request and one of its two commands.
const _: () = assert!(2 * IO_QUEUES_MAX as u32 * QUEUE_DEPTH_MAX as u32 <= u16::MAX as u32);
const _: () = assert!(TRANSFER_BYTES_MAX <= cairn_client::volume::api::OP_BYTES_MAX as usize);
