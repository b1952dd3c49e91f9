//! I/O load history of the last hour, in buckets of 10 s. The sums are floats, which are compact and cannot be
//! overflowed by any report.

use std::collections::VecDeque;
use std::time::Duration;

use cairn_api::admin::{IoLoad, LoadPoint};
use cairn_api::internal::IoSample;
use cairn_proto::time::Time;

use crate::limits::{LOAD_DEVICE_HISTORIES_MAX, LOAD_STEP_MS, LOAD_STEPS, LOAD_VOLUME_HISTORIES_MAX};

const _: () = assert!(
    (LOAD_DEVICE_HISTORIES_MAX + LOAD_VOLUME_HISTORIES_MAX + 1) * LOAD_STEPS as usize * size_of::<[Sums; 2]>()
        <= 32 << 20
);

/// Accumulated load samples of reads or of writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sums {
    operations: f32,
    bytes: f32,
    pub(super) time_us: f32,
    /// Sum of each sample's median latency, weighted by its number of operations.
    medians_us: f32,
    p99_us: u32,
}

impl Sums {
    /// Adds the fraction `part` of the I/O statistics in `sample` to these sums.
    pub(crate) fn add(&mut self, sample: Option<IoSample>, part: f32) {
        let sample = sample.unwrap_or_default();
        let operations = sample.operations as f32 * part;
        self.operations += operations;
        self.bytes += sample.bytes as f32 * part;
        self.time_us += sample.mean_us as f32 * operations;
        self.medians_us += sample.p50_us as f32 * operations;
        self.p99_us = self.p99_us.max(sample.p99_us);
    }

    /// Converts the sums to rates and latencies, given that they cover `seconds`. Without operations the means are NaN,
    /// which becomes 0.
    pub(crate) fn load(&self, seconds: f32) -> IoLoad {
        IoLoad {
            iops: ((self.operations / seconds).round() as u64).max((self.operations > 0.0).into()),
            bytes_per_second: (self.bytes / seconds).round() as u64,
            mean_us: (self.time_us / self.operations).round() as u64,
            p50_us: (self.medians_us / self.operations).round() as u64,
            p99_us: self.p99_us.into(),
        }
    }
}

/// Read and write load in consecutive time buckets of `LOAD_STEP_MS`.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// Index of the first bucket in `steps`: its start time divided by `LOAD_STEP_MS`.
    first: u64,
    steps: VecDeque<[Sums; 2]>,
}

fn millis(time: Time) -> u64 {
    time.as_nanos() / 1_000_000
}

impl History {
    /// Distributes read and write samples that cover the last `span_ms` over the buckets that they overlap. Otherwise a
    /// steady load would look like a sawtooth.
    pub(super) fn add(&mut self, now: Time, span_ms: u32, samples: [Option<IoSample>; 2]) {
        let from = millis(now).saturating_sub(span_ms.into());
        let to = millis(now);
        if self.is_expired(now) {
            *self = History {
                first: from / LOAD_STEP_MS,
                steps: VecDeque::with_capacity(LOAD_STEPS as usize),
            };
        }
        while self.end() <= to / LOAD_STEP_MS {
            if self.steps.len() == LOAD_STEPS as usize {
                self.steps.pop_front();
                self.first += 1;
            }
            self.steps.push_back(Default::default());
        }
        for step in (from / LOAD_STEP_MS).max(self.first)..to.div_ceil(LOAD_STEP_MS) {
            let overlap = to.min((step + 1) * LOAD_STEP_MS) - from.max(step * LOAD_STEP_MS);
            for (sums, sample) in self.steps[(step - self.first) as usize].iter_mut().zip(samples) {
                sums.add(sample, overlap as f32 / span_ms as f32);
            }
        }
    }

    fn end(&self) -> u64 {
        self.first + self.steps.len() as u64
    }

    /// Whether the history has no data from the last hour.
    pub(super) fn is_expired(&self, now: Time) -> bool {
        self.steps.is_empty() || self.end() + LOAD_STEPS <= millis(now) / LOAD_STEP_MS
    }

    /// Returns the load in each time bucket that ended at least `lag` ago, oldest first. Later buckets are omitted
    /// because they may still be missing reports.
    pub(crate) fn points(&self, now: Time, unix_ms: u64, lag: Duration) -> Vec<LoadPoint> {
        if self.steps.is_empty() {
            return Vec::new();
        }
        let end = millis(now).saturating_sub(lag.as_millis() as u64) / LOAD_STEP_MS;
        let point = |step: u64| {
            let sums = self
                .steps
                .get((step - self.first) as usize)
                .copied()
                .unwrap_or_default();
            let [read, write] = sums.map(|sums| Some(sums.load(LOAD_STEP_MS as f32 / 1000.0)));
            LoadPoint {
                unix_ms: unix_ms.saturating_sub(millis(now) - step * LOAD_STEP_MS),
                read,
                write,
            }
        };
        (self.first.max(end.saturating_sub(LOAD_STEPS))..end)
            .map(point)
            .collect()
    }
}
