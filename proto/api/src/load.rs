//! Load measurement for clients and nodes: latency histograms and CPU wait time. Recording a sample takes a few
//! additions and reads no clock.

use std::time::Duration;

use crate::internal::{CpuWait, IoSample, ReportLoadResponse};
use crate::limits::{LOAD_INTERVAL_MAX, LOAD_INTERVAL_MIN};

/// Number of histogram buckets: four per power of two of microseconds.
const BUCKETS: usize = 128;

/// Histogram of operation latencies, with totals of bytes and time.
#[derive(Clone, Debug)]
pub struct Latencies {
    counts: [u64; BUCKETS],
    bytes: u64,
    sum_us: u64,
}

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies {
            counts: [0; BUCKETS],
            bytes: 0,
            sum_us: 0,
        }
    }
}

impl Latencies {
    /// Records an operation that took `took_us` microseconds and transferred `bytes`.
    #[inline]
    pub fn record(&mut self, took_us: u32, bytes: u64) {
        let shift = (took_us | 4).ilog2() - 2;
        self.counts[(4 * shift + (took_us >> shift)) as usize] += 1;
        self.bytes += bytes;
        self.sum_us += u64::from(took_us);
    }

    /// Summarizes the recorded operations. Each percentile is the upper bound of its histogram bucket.
    pub fn sample(&self) -> IoSample {
        let operations: u64 = self.counts.iter().sum();
        let percentile = |percent: u64| {
            let mut seen = 0;
            let below = self.counts.iter().take_while(|count| {
                seen += **count;
                seen * 100 < operations * percent
            });
            let bucket = below.count() as u64;
            let shift = (bucket / 4).saturating_sub(1);
            (((bucket - 4 * shift + 1) << shift) - 1) as u32
        };
        IoSample {
            operations,
            bytes: self.bytes,
            mean_us: mean(self.sum_us, operations),
            p50_us: percentile(50),
            p99_us: percentile(99),
        }
    }
}

/// Converts a duration to whole microseconds, saturating at `u32::MAX` (71 minutes).
#[inline]
pub fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// Returns `sum / count`, or 0 if `count` is 0.
pub fn mean(sum: u64, count: u64) -> u32 {
    u32::try_from(sum.checked_div(count).unwrap_or(0)).unwrap_or(u32::MAX)
}

/// Returns `part` as a percentage of `total`, from 0 to 100.
pub fn percent(part: u64, total: u64) -> u32 {
    mean(part.saturating_mul(100), total).min(100)
}

/// Formats a latency given in microseconds, for example `85 µs`, `1.4 ms`, `41 ms` or `2.0 s`.
pub fn latency_text(us: u64) -> String {
    match us {
        0..1000 => format!("{us} µs"),
        1000..9950 => format!("{:.1} ms", us as f64 / 1e3),
        9950..999_500 => format!("{:.0} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// Tracks the time the calling thread has spent waiting for a CPU, from the kernel's scheduler statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunQueue {
    waited_us: u64,
    runs: u64,
}

impl RunQueue {
    /// Returns the CPU wait since the previous call, which was `span` ago. Zero if the kernel has no scheduler
    /// statistics.
    pub fn take(&mut self, span: Duration) -> CpuWait {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let mut numbers = text.split_whitespace().skip(1).map_while(|it| it.parse::<u64>().ok());
        let (Some(waited_ns), Some(runs)) = (numbers.next(), numbers.next()) else {
            return CpuWait::default();
        };
        let last = std::mem::replace(
            self,
            RunQueue {
                waited_us: waited_ns / 1000,
                runs,
            },
        );
        let waited_us = self.waited_us.saturating_sub(last.waited_us);
        CpuWait {
            percent: percent(waited_us, micros(span).into()),
            mean_us: mean(waited_us, runs.saturating_sub(last.runs)),
        }
    }
}

impl ReportLoadResponse {
    /// Returns the load report interval requested by the leader, clamped to the allowed range.
    pub fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms.into()).clamp(LOAD_INTERVAL_MIN, LOAD_INTERVAL_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_percentiles_are_accurate_within_25_percent() {
        assert_eq!(Latencies::default().sample(), IoSample::default());
        for slow_us in (3..5000).chain([1 << 31, u32::MAX]) {
            let mut latencies = Latencies::default();
            for at in 0..100 {
                latencies.record(if at < 98 { 3 } else { slow_us }, 10);
            }
            let it = latencies.sample();
            assert_eq!((it.operations, it.bytes, it.p50_us), (100, 1000, 3));
            assert!(
                it.p99_us >= slow_us && it.p99_us - slow_us <= slow_us / 4,
                "{slow_us}: {it:?}"
            );
        }
    }
}
