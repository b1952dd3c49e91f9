//! Paces the attempts to start an optional thread on a host that is at its limit of threads or descriptors.

use std::io;

use cairn_proto::time::Time;

use crate::limits::THREAD_START_RETRY_PAUSE;

/// The state of the attempts to start the threads of one pool.
#[derive(Default, Debug)]
pub struct ThreadStarter {
    /// The earliest time for the next attempt, if the last one has failed.
    retry_at: Option<Time>,
}

impl ThreadStarter {
    /// Calls `start`, unless a call has failed less than [`THREAD_START_RETRY_PAUSE`] ago. Returns its result if it
    /// succeeds. The first of several failures in a row is logged, with the words `problem`.
    pub fn attempt<T>(&mut self, now: Time, problem: &str, start: impl FnOnce() -> io::Result<T>) -> Option<T> {
        if self.retry_at.is_some_and(|at| now < at) {
            return None;
        }
        let has_failed_before = self.retry_at.take().is_some();
        let result = start().inspect_err(|error| {
            self.retry_at = Some(now + THREAD_START_RETRY_PAUSE);
            if !has_failed_before {
                tracing::warn!(%error, "{problem}: raise `ulimit -u`, `ulimit -n` or the cgroup's `pids.max`");
            }
        });
        result.ok()
    }
}
