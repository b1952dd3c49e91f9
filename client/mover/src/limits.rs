//! Every bound of the mover.

use std::time::Duration;

/// The least time from one call of the leader to its repetition.
pub(crate) const CALL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// The same after a failure.
pub(crate) const CALL_PAUSE: Duration = Duration::from_millis(500);
/// How long a mover that stops waits for its jobs, and then for the leader.
pub(crate) const LEAVE_BOUND: Duration = Duration::from_secs(2);
/// How often a job begins, while the metadata servers are away or another mover gets in its way.
pub(crate) const ATTEMPTS_MAX: u32 = 15;
/// The pause between two attempts grows by this each time.
pub(crate) const ATTEMPT_PAUSE: Duration = Duration::from_secs(2);
/// How long a job waits for one read or write of the cluster. A host reboots in this time.
pub(crate) const IO_BOUND: Duration = Duration::from_secs(900);
/// How long a job waits until meta knows that its snapshot is closed.
pub(crate) const CLOSE_BOUND: Duration = Duration::from_secs(10);
/// The rate and the time left of a job follow from so many reports.
pub(crate) const RATE_SAMPLES_MAX: usize = 30;
/// Listings at a time. The leader asks again for the others.
pub(crate) const QUERIES_MAX: usize = 16;
/// A listing takes no further series after so many backups.
pub(crate) const PAGE_BACKUPS: usize = 1000;
/// Nor after this time.
pub(crate) const PAGE_TIME: Duration = Duration::from_secs(2);
/// How long a listing waits for its store.
pub(crate) const QUERY_BOUND: Duration = Duration::from_secs(20);
/// Series that a listing or a sweep works on at a time.
pub(crate) const SERIES_AT_ONCE: usize = 8;
