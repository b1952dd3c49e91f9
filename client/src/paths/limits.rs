//! Intervals and thresholds for the monitoring of network paths.

use std::time::Duration;

/// Number of interruptions from which a path counts as failing even while it works.
pub const FLAPPING_INTERRUPTIONS: u32 = 3;
/// Time without an interruption after which a path's earlier interruptions are forgotten.
pub const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Interval at which a client sends a large message on each connection to a device, even if its guests are idle.
pub const ECHO_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between two reports about a client's connections.
pub const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(1500);
/// Pause between two rounds of checks while the leader has not set another one.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Deadline of one report to the leader.
pub const REPORT_DEADLINE: Duration = Duration::from_secs(5);
/// Interval at which a connection's count of retransmitted TCP segments is read.
pub const LOSS_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Share of retransmitted segments, in percent, from which a path counts as lossy. Congestion causes far less.
pub const LOSS_PERCENT: u32 = 10;
/// Number of retransmitted segments below which a sample proves nothing.
pub const LOSS_SEGMENTS_MIN: u32 = 5;
/// Number of segments after which a sample without heavy loss ends.
pub const LOSS_SAMPLE_SEGMENTS: u32 = 100;
