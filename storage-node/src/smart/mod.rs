//! The disks' own health data: SMART, and the NVMe health log.
//!
//! Querying a disk needs privileges that the node does not have. So `cairn serve smart` runs `smartctl --json` from a
//! unit of its own, and stores one report for each disk in a directory. The node only reads these files.

mod disks;
mod monitor;
mod report;

pub use disks::{PhysicalDisk, disks_behind};
pub(crate) use monitor::SmartMonitor;
pub use report::may_replace_report;

/// Default directory of the reports.
pub const DEFAULT_DIR: &str = "/run/cairn-smart";
