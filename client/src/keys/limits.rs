//! Every bound of the work with keys.

use std::time::Duration;

/// How long a key command may take.
pub const COMMAND_DEADLINE: Duration = Duration::from_secs(10);
/// Bytes of a key command's answer at the most.
pub const ANSWER_BYTES_MAX: usize = 16 << 10;
/// How often a client tries to store a wrapped key while other clients change it.
pub const STORE_TRIES: u32 = 4;
