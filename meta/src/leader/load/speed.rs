//! Detects slow devices by comparing a device's service time with that of other devices of the same medium, and with
//! its own past.
//!
//! A busy disk is not a slow disk. Service times are therefore compared at a given *pressure*, which grows with the
//! disk's concurrent work. Twice the pressure permits twice the time.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::internal::DeviceSample;
use cairn_proto::time::Time;

use crate::limits::{
    SLOW_FACTOR, SLOW_FACTOR_OF_FASTEST, SLOW_KEPT, SLOW_OPERATIONS_MIN, SLOW_PAST, SLOW_PEERS_MIN, SLOW_SEEN_MIN,
    STARVED_PERCENT,
};
use crate::state::policy::profiles::Medium;

/// Number of load levels for which a device's usual service time is tracked separately, one for each doubling of its
/// concurrent load (`pressure`).
const LEVELS: usize = 8;

/// A device's mean service time, and the pressure (concurrent load) at which it was measured.
#[derive(Clone, Copy, Debug, Default)]
struct ServiceTime {
    time_us: f32,
    pressure: f32,
}

impl ServiceTime {
    /// Extracts the service times of reads and of writes. Each is `None` if the sample says nothing about the disk
    /// itself: too few operations, or a starved CPU.
    fn of(sample: &DeviceSample) -> [Option<ServiceTime>; 2] {
        let cpu = sample.cpu.unwrap_or_default();
        // A read that misses the index takes up to three accesses.
        let accesses = 1.0 + sample.index_miss_percent as f32 / 50.0;
        [(sample.read, accesses), (sample.write, 1.0)].map(|(io, accesses)| {
            let io = io.filter(|io| io.operations >= SLOW_OPERATIONS_MIN || io.mean_us / 100 >= sample.span_ms)?;
            (cpu.percent < STARVED_PERCENT).then(|| ServiceTime {
                time_us: (io.mean_us as f32 / accesses - 2.0 * cpu.mean_us as f32).max(io.mean_us as f32 / 4.0),
                pressure: sample.pressure_percent.max(100) as f32 / 100.0,
            })
        })
    }

    fn level(self) -> usize {
        (self.pressure.log2() as usize).min(LEVELS - 1)
    }

    /// Returns the longest service time, in microseconds, expected of this disk at the concurrent load `pressure`.
    fn expected_us(self, pressure: f32) -> f32 {
        self.time_us * (pressure / self.pressure).max(1.0)
    }
}

/// Returns the service time below which a device of `medium` never counts as slow. Caches sometimes make a disk far
/// faster than it needs to be.
fn harmless_us(medium: Medium) -> f32 {
    match medium {
        Medium::Nvme => 2000.0,
        Medium::Ssd => 5000.0,
        Medium::File => 10_000.0,
        Medium::Hdd => 30_000.0,
    }
}

/// Median and lower quartile of the devices' service times, keyed by storage medium and by reads (0) or writes (1).
#[derive(Debug, Default)]
pub(super) struct PeerBaselines(BTreeMap<(Medium, usize), [ServiceTime; 2]>);

impl PeerBaselines {
    pub(super) fn of<'a>(samples: impl Iterator<Item = (Medium, &'a DeviceSample)>) -> PeerBaselines {
        let mut all: BTreeMap<_, Vec<ServiceTime>> = BTreeMap::new();
        for (medium, sample) in samples {
            for (kind, service) in ServiceTime::of(sample).into_iter().enumerate() {
                all.entry((medium, kind)).or_default().extend(service);
            }
        }
        all.retain(|_, services| services.len() >= SLOW_PEERS_MIN);
        let ranked = all.into_iter().map(|(key, mut services)| {
            let ranks = [services.len() / 2, services.len() / 4];
            (
                key,
                ranks.map(|rank| {
                    *services
                        .select_nth_unstable_by(rank, |a, b| a.time_us.total_cmp(&b.time_us))
                        .1
                }),
            )
        });
        PeerBaselines(ranked.collect())
    }
}

/// Evidence that a device is slow: its service time, and the usual time that it was compared with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Slowness {
    pub(crate) is_write: bool,
    pub(crate) time_us: u64,
    pub(crate) usual_us: u64,
    /// Whether `usual_us` is the device's own past. Otherwise it comes from other devices of the same medium.
    pub(crate) is_own_past: bool,
}

/// Tracks one device's baseline service times and whether it is currently slow.
#[derive(Debug, Default)]
pub(crate) struct SpeedTracker {
    /// The device's usual speed, for reads and for writes at each level of concurrent load: the mean service time while
    /// the device was healthy, and the number of seconds of samples that this mean covers.
    baseline: [[(ServiceTime, f32); LEVELS]; 2],
    /// The device's most recent slow sample, with the time at which it arrived.
    last: Option<(Slowness, Time)>,
    slow_for: Duration,
    /// Total time covered by the load samples with normal speed since the device's last slow sample.
    normal_for: Duration,
    is_problem: bool,
}

impl SpeedTracker {
    pub(super) fn record(
        &mut self,
        now: Time,
        medium: Medium,
        sample: &DeviceSample,
        peers: &PeerBaselines,
        slow_after: Duration,
    ) {
        let span = Duration::from_millis(sample.span_ms.into());
        let services = ServiceTime::of(sample);
        let judged = || (0..2).filter_map(|kind| Some((kind, services[kind]?)));
        if self
            .last
            .take_if(|(_, at)| now.saturating_since(*at) >= SLOW_KEPT)
            .is_some()
        {
            (self.slow_for, self.is_problem) = (Duration::ZERO, false);
        }
        let found = judged().filter_map(|(kind, service)| self.compare(medium, kind, service, peers));
        if let Some(slowness) = found.max_by_key(|it| it.time_us) {
            // Do not update the baseline, or a slow disk would soon look normal compared with itself.
            (self.last, self.normal_for) = (Some((slowness, now)), Duration::ZERO);
            self.slow_for += span;
            self.is_problem |= self.slow_for >= slow_after;
        } else if judged().next().is_some() {
            judged().for_each(|(kind, service)| self.update_baseline(kind, service, span));
            self.normal_for += span;
            self.slow_for = self.slow_for.saturating_sub(span * 4);
            if self.normal_for >= slow_after / 10 {
                (self.slow_for, self.is_problem) = (Duration::ZERO, false);
            }
        }
    }

    fn compare(&self, medium: Medium, kind: usize, service: ServiceTime, peers: &PeerBaselines) -> Option<Slowness> {
        let (lower, higher) = self.baseline[kind].split_at(service.level());
        let past = higher
            .iter()
            .chain(lower.iter().rev())
            .find(|(_, seconds)| *seconds >= SLOW_SEEN_MIN.as_secs_f32());
        let peers = peers.0.get(&(medium, kind));
        let measures = [
            past.map(|(usual, _)| (*usual, SLOW_FACTOR, true)),
            peers.map(|[median, _]| (*median, SLOW_FACTOR, false)),
            // A new leader has no baseline, and if two of three disks are slow, so is the median.
            peers.map(|[_, fast]| (*fast, SLOW_FACTOR_OF_FASTEST, false)),
        ];
        measures.into_iter().flatten().find_map(|(usual, factor, is_own_past)| {
            let usual_us = usual.expected_us(service.pressure);
            (service.time_us > harmless_us(medium).max(usual_us * factor)).then_some(Slowness {
                is_write: kind == 1,
                time_us: service.time_us as u64,
                usual_us: usual_us as u64,
                is_own_past,
            })
        })
    }

    fn update_baseline(&mut self, kind: usize, service: ServiceTime, span: Duration) {
        let (usual, seconds) = &mut self.baseline[kind][service.level()];
        *seconds = (*seconds + span.as_secs_f32()).min(SLOW_PAST.as_secs_f32());
        let weight = span.as_secs_f32() / *seconds;
        usual.time_us += (service.time_us - usual.time_us) * weight;
        usual.pressure += (service.pressure - usual.pressure) * weight;
    }

    /// Returns the measured and usual service times if the device has been slow for at least a few seconds. The result
    /// persists after its I/O stops, because clients avoid a very slow device, which then produces no new samples.
    pub(crate) fn slowness(&self, now: Time) -> Option<Slowness> {
        let is_slow = self.is_problem || (self.normal_for.is_zero() && self.slow_for >= SLOW_SEEN_MIN);
        let (slowness, at) = self.last.filter(|_| is_slow)?;
        (now.saturating_since(at) < SLOW_KEPT).then_some(slowness)
    }

    /// Returns the measured and usual service times if the device has been slow for as long as the setting
    /// `slow-after`, which makes it a health problem.
    pub(crate) fn problem(&self, now: Time) -> Option<Slowness> {
        self.slowness(now).filter(|_| self.is_problem)
    }
}
