//! Limits and intervals of a repair worker.

use std::time::Duration;

/// Maximum number of repair tasks accepted from one response of the metadata servers.
pub const TASKS_MAX: usize = 4;
/// Maximum number of volumes that one node has attached for repair at a time.
pub const HELD_MAX: usize = cairn_api::limits::TASKS_PER_NODE_MAX;
/// Delay before retrying a volume that could not be attached for repair.
pub const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Interval at which the repair worker checks for tasks that are due.
pub const TICK: Duration = Duration::from_secs(1);

const _: () = assert!(HELD_MAX <= crate::driver::limits::REPAIRING_MAX);
