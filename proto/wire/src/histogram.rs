//! A histogram of durations. It belongs to one thread, which counts in plain integers and publishes them now and then,
//! so that a million of them each second cost next to nothing.

use std::time::Duration;

use metrics::{Counter, Gauge, Label, counter, gauge};

/// Upper bounds of the buckets of [`Seconds`].
const SECONDS_BUCKETS: [f64; 16] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0,
    5.0,
];

/// Those of [`Seconds::coarse`].
const COARSE_BUCKETS: [f64; 8] = [0.000_1, 0.000_25, 0.001, 0.002_5, 0.01, 0.025, 0.1, 1.0];

/// Durations by size, published as the series of a Prometheus histogram: `NAME_bucket` by `le`, `NAME_sum` in seconds
/// and `NAME_count`. Several of one name and with the same labels, of several threads or one after the other, are added
/// up.
pub struct Seconds {
    bounds: &'static [f64],
    /// Not published yet: those of each bucket alone; the last one is without a bound.
    counts: [u64; SECONDS_BUCKETS.len() + 1],
    sum: Duration,
    buckets: Vec<Counter>,
    published_sum: Gauge,
    published_count: Counter,
}

impl Seconds {
    /// An empty one, under this name, which should end in `_seconds`.
    pub fn new(name: &'static str, labels: Vec<Label>) -> Seconds {
        Seconds::with_bounds(name, labels, &SECONDS_BUCKETS)
    }

    /// The same with half of the buckets, for a label that has many values.
    pub fn coarse(name: &'static str, labels: Vec<Label>) -> Seconds {
        Seconds::with_bounds(name, labels, &COARSE_BUCKETS)
    }

    fn with_bounds(name: &'static str, labels: Vec<Label>, bounds: &'static [f64]) -> Seconds {
        let part = |suffix: &str| format!("{name}_{suffix}");
        let bucket = |index: usize| {
            let bound = bounds.get(index).map_or("+Inf".to_string(), f64::to_string);
            let labels = labels.iter().cloned().chain([Label::new("le", bound)]);
            counter!(part("bucket"), labels.collect::<Vec<_>>())
        };
        Seconds {
            bounds,
            counts: [0; SECONDS_BUCKETS.len() + 1],
            sum: Duration::ZERO,
            buckets: (0..=bounds.len()).map(bucket).collect(),
            published_sum: gauge!(part("sum"), labels.clone()),
            published_count: counter!(part("count"), labels),
        }
    }

    /// Counts one.
    pub fn record(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = self.bounds.partition_point(|bound| *bound < seconds);
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(took);
    }

    /// Makes what was counted visible to whoever asks for metrics.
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
