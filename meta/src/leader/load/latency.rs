//! Detects volumes whose I/O takes far longer than it usually does.
//!
//! A guest can raise its own latency at will, with more or larger requests. A sample therefore counts as slow only if
//! it exceeds the usual latency at that load, and if [`diagnose`](super::diagnose) finds a cause outside the guest.

use std::time::Duration;

use cairn_api::internal::VolumeSample;
use cairn_proto::time::Time;

use super::diagnose::{self, Cause, Finding};
use crate::limits::{
    SLOW_KEPT, SLOW_OPERATIONS_MIN, SLOW_SEEN_MIN, SLOW_VOLUME_AFTER, SLOW_VOLUME_FACTOR, SLOW_VOLUME_HARMLESS_US,
    SLOW_VOLUME_REQUEST_BYTES, SLOW_VOLUME_SUSPECT_FACTOR,
};

/// The mean latency of reads or writes without the wait for the volume's own limit, and the load at which it was
/// measured.
#[derive(Clone, Copy, Debug, Default)]
struct Latency {
    time_us: f32,
    /// Mean number of concurrent requests, with large requests counted several times. At least 1.
    pressure: f32,
}

impl Latency {
    /// Extracts the latencies of reads and of writes. Each is `None` if there were too few operations.
    fn of(sample: &VolumeSample) -> [Option<Latency>; 2] {
        let stages = diagnose::stages(sample);
        let kinds = [sample.read, sample.write].map(Option::unwrap_or_default);
        let time_us = |kind: usize| (u64::from(kinds[kind].mean_us) - stages[kind].limit_us) as f32;
        let busy_us: f32 = (0..2).map(|kind| time_us(kind) * kinds[kind].operations as f32).sum();
        let concurrency = (busy_us / 1000.0 / sample.span_ms as f32).max(1.0);
        [0, 1].map(|kind| {
            let io = kinds[kind];
            let is_long = io.operations > 0 && io.mean_us / 100 >= sample.span_ms;
            (io.operations >= SLOW_OPERATIONS_MIN || is_long).then(|| Latency {
                time_us: time_us(kind),
                pressure: concurrency * (io.bytes as f32 / io.operations as f32 / SLOW_VOLUME_REQUEST_BYTES).max(1.0),
            })
        })
    }
}

/// A period in which a volume has been slow.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlowPeriod {
    pub(crate) is_write: bool,
    pub(crate) time_us: u64,
    pub(crate) usual_us: u64,
    /// The most significant cause in the latest slow sample.
    pub(crate) finding: Finding,
    since: Time,
    pub(super) last_at: Time,
    /// Whether a disk or a link was the cause in at least one sample, and not only load.
    has_fault: bool,
}

impl SlowPeriod {
    /// Returns whether the period is long enough to be a health problem. A cluster that is merely busy gets as long as
    /// the setting `slow-after`.
    pub(crate) fn is_problem(&self, slow_after: Duration) -> bool {
        let duration = self.last_at.saturating_since(self.since);
        duration >= slow_after || (self.has_fault && duration >= SLOW_VOLUME_AFTER)
    }
}

/// Tracks one volume's usual latencies, and whether it is currently slow.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LatencyTracker {
    /// For reads and for writes: the usual latency, and the number of seconds of samples that it covers.
    usual: [(Latency, f32); 2],
    pub(super) period: Option<SlowPeriod>,
    pub(super) updated_at: Time,
}

impl LatencyTracker {
    /// Records `sample`. `causes` diagnoses it, and is called only if its latency is suspicious.
    pub(super) fn record(&mut self, now: Time, sample: &VolumeSample, causes: impl Fn() -> Vec<Finding>) {
        self.updated_at = now;
        for (kind, latency) in Latency::of(sample).into_iter().enumerate() {
            let Some(latency) = latency else { continue };
            let factor = self.factor(kind, latency);
            let is_external = |it: &Finding| it.cause != Cause::Limit && it.waited_percent > 0;
            let finding = (factor > SLOW_VOLUME_SUSPECT_FACTOR).then(|| causes().into_iter().find(is_external));
            match finding.flatten() {
                // Finding a cause takes a few samples. An outlier must not become usual meanwhile.
                None if factor > SLOW_VOLUME_FACTOR => {}
                None => self.learn(kind, latency, sample.span_ms as f32 / 1000.0),
                Some(finding) if factor > SLOW_VOLUME_FACTOR && latency.time_us > SLOW_VOLUME_HARMLESS_US => {
                    let is_fault = matches!(finding.cause, Cause::Device(_) | Cause::Network { .. });
                    self.period = Some(SlowPeriod {
                        is_write: kind == 1,
                        time_us: latency.time_us as u64,
                        usual_us: self.usual[kind].0.time_us as u64,
                        finding,
                        since: self.period.map_or(now, |it| it.since),
                        last_at: now,
                        has_fault: is_fault || self.period.is_some_and(|it| it.has_fault),
                    });
                }
                Some(_) => {}
            }
        }
    }

    /// Returns the ratio of `latency` to what is usual at its load, or 0 while too little is known.
    fn factor(&self, kind: usize, latency: Latency) -> f32 {
        let (usual, seconds) = self.usual[kind];
        if seconds < SLOW_SEEN_MIN.as_secs_f32() {
            return 0.0;
        }
        latency.time_us / (usual.time_us.max(1.0) * (latency.pressure / usual.pressure).max(1.0))
    }

    fn learn(&mut self, kind: usize, latency: Latency, span_seconds: f32) {
        let (usual, seconds) = &mut self.usual[kind];
        *seconds = (*seconds + span_seconds).min(SLOW_KEPT.as_secs_f32());
        let weight = span_seconds / *seconds;
        // Average the logarithms, so that a few slow samples hardly count.
        usual.time_us = usual.time_us.max(1.0).powf(1.0 - weight) * latency.time_us.max(1.0).powf(weight);
        usual.pressure = usual.pressure.max(1.0).powf(1.0 - weight) * latency.pressure.powf(weight);
    }
}
