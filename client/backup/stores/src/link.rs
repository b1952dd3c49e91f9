//! Rate limiting, timeouts and retries for the requests to one backup store, shared by all jobs.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_backup::{Error, ErrorKind, Result};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::blocking::BlockingCalls;
use crate::limits::{
    EXPECTED_BYTES_MAX, EXPECTED_RATE, FIRST_TRIES, HALVINGS_MAX, PAUSE_MAX, PAUSE_MIN, REQUEST_TIMEOUT,
    SMALL_TRANSFER_BYTES, TRIES,
};

/// Counters for the traffic between this process and a backup store, including retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Number of requests of any kind.
    pub requests: u64,
    /// Bytes of object data uploaded.
    pub sent_bytes: u64,
    /// Bytes of object data downloaded.
    pub received_bytes: u64,
}

/// Direction and size in bytes of the object data that a request transfers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Transfer {
    None,
    Upload(u64),
    DownloadAtMost(u64),
}

#[derive(Debug)]
pub(crate) struct Link {
    rate: Option<u64>,
    state: Mutex<State>,
    pub(crate) blocking: BlockingCalls,
}

#[derive(Debug, Default)]
struct State {
    traffic: Traffic,
    /// Earliest time at which the next transfer may start without exceeding the rate limit, given the bytes of all
    /// earlier transfers.
    next_transfer_at: Option<Instant>,
    /// The same for a small transfer, which waits only for other small ones. Otherwise each catalog that a deletion or
    /// a sweep reads would wait for all packs that the backups have queued.
    next_small_transfer_at: Option<Instant>,
    /// Number of times that the transfer rate assumed for computing request timeouts is currently halved, because
    /// earlier requests timed out.
    halvings: u32,
    has_succeeded: bool,
    /// Time for which a request is retried even after its last regular attempt.
    patience: Duration,
}

impl Link {
    pub(crate) fn new(rate: Option<u64>) -> Link {
        Link {
            rate,
            state: Mutex::default(),
            blocking: BlockingCalls::new(),
        }
    }

    pub(crate) fn set_patience(&self, patience: Duration) {
        self.state().patience = patience;
    }

    pub(crate) fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    /// Counts a request and, for an upload, waits until the rate limit allows it.
    pub(crate) async fn begin(&self, load: Transfer) {
        self.state().traffic.requests += 1;
        if let Transfer::Upload(bytes) = load {
            self.pace(bytes).await;
            self.state().traffic.sent_bytes += bytes;
        }
    }

    /// Counts downloaded bytes, and waits as long as the rate limit requires.
    pub(crate) async fn received(&self, bytes: usize) {
        self.state().traffic.received_bytes += bytes as u64;
        self.pace(bytes as u64).await;
    }

    /// Runs `attempt` with a timeout, and retries it with backoff while the store is unreachable.
    pub(crate) async fn request<T, F>(&self, url: &str, load: Transfer, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut tries = 0;
        let first_attempt = Instant::now();
        loop {
            self.begin(load).await;
            let began = Instant::now();
            let limit = self.time_limit(load);
            let result = timeout(limit, attempt()).await;
            self.adapt_rate(load, limit, began.elapsed());
            let error = match result {
                Ok(Err(error)) if error.kind == ErrorKind::Unreachable => error,
                Ok(result) => {
                    self.state().has_succeeded |= result.is_ok();
                    return result;
                }
                Err(_) => Error::new(
                    ErrorKind::Unreachable,
                    format!("{url} did not respond within {limit:.0?}"),
                ),
            };
            tries += 1;
            let allowed = if self.state().has_succeeded { TRIES } else { FIRST_TRIES };
            let is_patient = first_attempt.elapsed() < self.state().patience;
            if tries >= allowed && !is_patient {
                return Err(error.hint(
                    "Check the endpoint, the network and the server. If the server uses a private CA, set `ca_file`.",
                ));
            }
            match tries >= allowed {
                true => tracing::warn!("{}; retrying", error.what),
                false => tracing::info!("{}; retrying", error.what),
            }
            sleep(PAUSE_MAX.min(PAUSE_MIN * (1 << (tries.min(TRIES) - 1)))).await;
        }
    }

    async fn pace(&self, bytes: u64) {
        if let Some(turn) = self.reserve(bytes, Instant::now()) {
            sleep_until(turn).await;
        }
    }

    /// Reserves bandwidth for `bytes` and returns the time at which the transfer may start. Returns `None` if no rate
    /// limit applies.
    fn reserve(&self, bytes: u64, now: Instant) -> Option<Instant> {
        let rate = self.rate.filter(|_| bytes > 0)?;
        let mut state = self.state();
        let turn = state.next_transfer_at.map_or(now, |at| at.max(now));
        state.next_transfer_at = Some(turn + time_for(bytes, rate));
        if bytes > SMALL_TRANSFER_BYTES {
            return Some(turn);
        }
        let turn = state.next_small_transfer_at.map_or(now, |at| at.max(now));
        state.next_small_transfer_at = Some(turn + time_for(bytes, rate));
        Some(turn)
    }

    /// Returns the timeout for a request. It grows with the request's size, because with a fixed timeout a large object
    /// could never cross a slow link.
    fn time_limit(&self, load: Transfer) -> Duration {
        let bytes = match load {
            Transfer::None => 0,
            Transfer::Upload(bytes) => bytes,
            Transfer::DownloadAtMost(bytes) => bytes.min(EXPECTED_BYTES_MAX),
        };
        REQUEST_TIMEOUT
            + time_for(
                bytes << self.state().halvings,
                self.rate.unwrap_or(u64::MAX).min(EXPECTED_RATE),
            )
    }

    /// Adjusts the transfer rate assumed for computing timeouts, after a request: halves it on a timeout, and doubles
    /// it again after a fast, large put. Gets do not count as fast, because they may have returned little data.
    fn adapt_rate(&self, load: Transfer, limit: Duration, took: Duration) {
        let mut state = self.state();
        if took >= limit {
            state.halvings = HALVINGS_MAX.min(state.halvings + 1);
        } else if matches!(load, Transfer::Upload(EXPECTED_RATE..)) && took < (limit - REQUEST_TIMEOUT) / 4 {
            state.halvings = state.halvings.saturating_sub(1);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn time_for(bytes: u64, rate: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / rate as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACK: u64 = 16 << 20;

    /// The tries that a pack needs on a line of so many bytes a second.
    fn tries(link: &Link, line: u64) -> Option<u32> {
        (1..=TRIES).find(|_| {
            let limit = link.time_limit(Transfer::Upload(PACK));
            let needed = time_for(PACK, line);
            link.adapt_rate(Transfer::Upload(PACK), limit, needed.min(limit));
            needed < limit
        })
    }

    #[test]
    fn only_the_first_pack_upload_is_retried_on_a_two_megabit_link() {
        let link = Link::new(None);
        let slow = 250_000;
        let fast = 1 << 30;
        assert_eq!(
            [slow, slow, fast, fast].map(|line| tries(&link, line)),
            [3, 1, 1, 1].map(Some)
        );
        assert_eq!(link.state().halvings, 0);
        assert_eq!(tries(&Link::new(Some(slow)), slow), Some(1));
    }

    #[test]
    fn small_requests_overtake_packs_but_count_against_the_bandwidth_limit() {
        let link = Link::new(Some(SMALL_TRANSFER_BYTES));
        let start = Instant::now();
        let turn = |units| (link.reserve(units * SMALL_TRANSFER_BYTES, start).unwrap() - start).as_secs();
        assert_eq!([100, 1, 1, 100].map(turn), [0, 0, 1, 102]);
    }

    #[test]
    fn bandwidth_limit_queues_requests_and_idle_time_allows_no_burst() {
        let link = Link::new(Some(1 << 20));
        let start = Instant::now();
        let turn = |now_s| (link.reserve(PACK, start + Duration::from_secs(now_s)).unwrap() - start).as_secs();
        assert_eq!([0, 0, 20, 1000, 1000].map(turn), [0, 16, 32, 1000, 1016]);
    }
}
