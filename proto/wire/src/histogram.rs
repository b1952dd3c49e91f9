//! A per-thread histogram of durations. The thread counts in plain integers and publishes them periodically, so a
//! million samples per second cost almost nothing.

use std::time::Duration;

use metrics::{Counter, Gauge, Label, counter, gauge};

/// Upper bounds, in seconds, of the buckets of [`DurationHistogram`].
const SECONDS_BUCKETS: [f64; 16] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0,
    5.0,
];

/// Upper bounds, in seconds, of the buckets of [`DurationHistogram::coarse`].
const COARSE_BUCKETS: [f64; 8] = [0.000_1, 0.000_25, 0.001, 0.002_5, 0.01, 0.025, 0.1, 1.0];

/// A histogram of durations, published as the Prometheus series `NAME_bucket` (by `le`), `NAME_sum` (in seconds) and
/// `NAME_count`. Instances with the same name and labels add up, whether they belong to different threads or succeed
/// each other.
pub struct DurationHistogram {
    bounds: &'static [f64],
    /// Unpublished sample count of each bucket, not cumulative. The last bucket has no upper bound.
    counts: [u64; SECONDS_BUCKETS.len() + 1],
    sum: Duration,
    buckets: Vec<Counter>,
    published_sum: Gauge,
    published_count: Counter,
}

impl DurationHistogram {
    /// Creates an empty histogram. `name` should end in `_seconds`.
    pub fn new(name: &'static str, labels: Vec<Label>) -> DurationHistogram {
        DurationHistogram::with_bounds(name, labels, &SECONDS_BUCKETS)
    }

    /// Creates a histogram with half the usual number of buckets, for use with a label that has many values.
    pub fn coarse(name: &'static str, labels: Vec<Label>) -> DurationHistogram {
        DurationHistogram::with_bounds(name, labels, &COARSE_BUCKETS)
    }

    fn with_bounds(name: &'static str, labels: Vec<Label>, bounds: &'static [f64]) -> DurationHistogram {
        let part = |suffix: &str| format!("{name}_{suffix}");
        let bucket = |index: usize| {
            let bound = bounds.get(index).map_or("+Inf".to_string(), f64::to_string);
            let labels = labels.iter().cloned().chain([Label::new("le", bound)]);
            counter!(part("bucket"), labels.collect::<Vec<_>>())
        };
        DurationHistogram {
            bounds,
            counts: [0; SECONDS_BUCKETS.len() + 1],
            sum: Duration::ZERO,
            buckets: (0..=bounds.len()).map(bucket).collect(),
            published_sum: gauge!(part("sum"), labels.clone()),
            published_count: counter!(part("count"), labels),
        }
    }

    /// Records one sample.
    pub fn record(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = self.bounds.partition_point(|bound| *bound < seconds);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(took);
    }

    /// Adds the samples recorded since the last call to the process's exported metrics.
    pub fn publish(&mut self) {
        let mut so_far = 0;
        for (count, published) in self.counts.iter_mut().zip(&self.buckets) {
            so_far += std::mem::take(count);
            if so_far > 0 {
                published.increment(so_far);
            }
        }
        if so_far > 0 {
            self.published_count.increment(so_far);
            self.published_sum
                .increment(std::mem::take(&mut self.sum).as_secs_f64());
        }
    }
}
