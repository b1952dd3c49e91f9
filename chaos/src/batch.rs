//! Runs many seeds in parallel, by default on one thread per CPU. Each seed runs entirely on one thread.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// Number of failing seeds after which a batch ends.
pub const FAILURES_MAX: usize = 10;

/// Interval between two reports of a batch's progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The range of seeds to run in a batch, with its time limit and thread count.
#[derive(Clone, Copy, Debug)]
pub struct Seeds {
    /// The first seed.
    pub first: u64,
    /// Number of seeds, or `None` for no limit.
    pub count: Option<u64>,
    /// Time after which no further seed is started. Running seeds are finished.
    pub span: Option<Duration>,
    /// Number of threads, or `None` for one for each CPU.
    pub threads: Option<usize>,
}

/// Accumulator for the results of a batch of seeds.
pub trait Tally: Default {
    /// Result of running one seed.
    type Outcome: Send;

    /// Adds the outcome of one seed.
    fn add(&mut self, outcome: Self::Outcome);

    /// Returns the number of seeds that have failed.
    fn failures(&self) -> usize;
}

/// Runs each of the seeds with `run`, and calls `progress` at intervals. Outcomes are added in the order in which the
/// seeds finish, which need not be that of their numbers.
#[expect(clippy::disallowed_methods, reason = "how long seeds take is measured in real time")]
pub fn run_seeds<T: Tally>(
    seeds: Seeds,
    run: impl Fn(u64) -> T::Outcome + Sync,
    mut progress: impl FnMut(&T, Duration),
) -> T {
    let began = Instant::now();
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let mut tally = T::default();
    let (sender, receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..seeds.threads.unwrap_or(processors) {
            let sender = sender.clone();
            let next = &next;
            let stop = &stop;
            let run = &run;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let late = seeds.span.is_some_and(|span| began.elapsed() >= span);
                    if seeds.count.is_some_and(|count| index >= count) || late {
                        return;
                    }
                    if sender.send(run(seeds.first.wrapping_add(index))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let mut told = began;
        loop {
            match receiver.recv_timeout(Duration::from_millis(500)) {
                Ok(outcome) => tally.add(outcome),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if tally.failures() >= FAILURES_MAX {
                stop.store(true, Ordering::Relaxed);
            }
            if told.elapsed() >= PROGRESS_INTERVAL {
                told = Instant::now();
                progress(&tally, began.elapsed());
            }
        }
    });
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct Odd {
        seen: Vec<u64>,
        odd: usize,
    }

    impl Tally for Odd {
        type Outcome = u64;

        fn add(&mut self, seed: u64) {
            self.seen.push(seed);
            self.odd += (seed % 2) as usize;
        }

        fn failures(&self) -> usize {
            self.odd
        }
    }

    fn seeds(first: u64, count: Option<u64>) -> Seeds {
        Seeds {
            first,
            count,
            span: None,
            threads: Some(3),
        }
    }

    #[test]
    fn each_seed_of_a_batch_runs_once() {
        let mut tally: Odd = run_seeds(seeds(5, Some(12)), |seed| seed, |_, _| {});
        tally.seen.sort_unstable();
        assert_eq!(tally.seen, (5..17).collect::<Vec<_>>());
    }

    #[test]
    fn unbounded_batch_stops_at_the_failure_limit() {
        let tally: Odd = run_seeds(seeds(1, None), |seed| seed, |_, _| {});
        assert!(tally.odd >= FAILURES_MAX);
    }
}
