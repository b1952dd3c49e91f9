//! Timeouts and limits for handling encryption keys.

use std::time::Duration;

/// Timeout for one run of an external key command.
pub const COMMAND_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum size of a key command's output, in bytes.
pub const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// Maximum number of attempts to store a wrapped key while other clients change it concurrently.
pub const STORE_TRIES: u32 = 4;
