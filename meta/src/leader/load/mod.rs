//! I/O statistics of volumes and devices, as reported to the leader. This module does no I/O, and its data is only for
//! operators: placement and healing do not use it.
//!
//! Reading order: this file (stored samples), `history` (the last hour), `archive` (the last week), `speed`
//! (detecting slow devices), `diagnose` (diagnosing slow volumes), `latency` (detecting them).

pub(crate) mod archive;
pub(crate) mod diagnose;
pub(crate) mod history;
pub(crate) mod latency;
mod reports;
pub(crate) mod speed;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::internal::{DeviceSample, IoSample, VolumeSample};
use cairn_api::limits::{LOAD_INTERVAL_MAX, LOAD_INTERVAL_MIN, LOAD_PATHS_MAX, LOAD_SHARES_MAX};
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::time::Time;

use self::history::{History, Sums};
use self::latency::{LatencyTracker, SlowPeriod};
use self::speed::{PeerBaselines, SpeedTracker};
use crate::limits::{
    LOAD_DEVICE_HISTORIES_MAX, LOAD_SAMPLES_PER_SECOND, LOAD_SWEEP_INTERVAL, LOAD_VOLUME_HISTORIES_MAX,
    LOAD_VOLUMES_MAX, SLOW_KEPT,
};
use crate::state::policy::profiles::Medium;

/// The leader's in-memory I/O statistics: the latest samples and the histories of volumes and devices.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// The latest load sample of each volume, with the time at which it arrived.
    volumes: BTreeMap<VolumeId, (VolumeSample, Time)>,
    devices: BTreeMap<DeviceId, (DeviceSample, Time)>,
    pub(crate) speeds: BTreeMap<DeviceId, SpeedTracker>,
    latencies: BTreeMap<VolumeId, LatencyTracker>,
    peers: PeerBaselines,
    pub(crate) cluster: History,
    pub(crate) volume_histories: BTreeMap<VolumeId, History>,
    pub(crate) device_histories: BTreeMap<DeviceId, History>,
    pub(super) pending: archive::PendingLoad,
    /// Number of volumes and devices that may send load reports.
    sources: usize,
    next_sweep: Time,
}

/// Combines the `read` and `write` samples, which cover `span_ms`, into sums per second.
pub(crate) fn total(read: Option<IoSample>, write: Option<IoSample>, span_ms: u32) -> Sums {
    let mut sums = Sums::default();
    for io in [read, write] {
        sums.add(io, 1000.0 / span_ms as f32);
    }
    sums
}

/// Returns the mean latency of a volume's reads and writes, in microseconds.
pub(crate) fn latency_us(sample: &VolumeSample) -> u64 {
    total(sample.read, sample.write, 1000).load(1.0).mean_us
}

fn bounded_span(span_ms: u32) -> u32 {
    span_ms.clamp(
        LOAD_INTERVAL_MIN.as_millis() as u32 / 2,
        2 * LOAD_INTERVAL_MAX.as_millis() as u32,
    )
}

impl Load {
    /// Returns the interval at which clients and nodes should report their load. It grows with the cluster, so that the
    /// leader's work stays bounded.
    pub(crate) fn interval(&self) -> Duration {
        (Duration::from_secs(self.sources as u64) / LOAD_SAMPLES_PER_SECOND).clamp(LOAD_INTERVAL_MIN, LOAD_INTERVAL_MAX)
    }

    /// Returns a predicate that tests whether a sample received at a given time is still current. Tolerates one lost
    /// report.
    fn is_fresh(&self, now: Time) -> impl Fn(Time) -> bool + use<> {
        let bound = self.interval() * 3;
        move |received_at| now.saturating_since(received_at) < bound
    }

    pub(crate) fn record_volume(&mut self, now: Time, mut sample: VolumeSample) {
        let id = VolumeId(sample.volume_id);
        sample.span_ms = bounded_span(sample.span_ms);
        sample.paths.retain(|path| diagnose::device_of(path).is_some());
        // Copy instead of truncating, so that the stored vector has no spare capacity.
        sample.paths = sample.paths.iter().take(LOAD_PATHS_MAX).cloned().collect();
        self.track_latency(now, &sample);
        self.pending
            .add_volume(now, id, sample.span_ms, [sample.read, sample.write]);
        self.cluster.add(now, sample.span_ms, [sample.read, sample.write]);
        if self.volume_histories.len() < LOAD_VOLUME_HISTORIES_MAX || self.volume_histories.contains_key(&id) {
            self.volume_histories
                .entry(id)
                .or_default()
                .add(now, sample.span_ms, [sample.read, sample.write]);
        }
        if self.volumes.len() < LOAD_VOLUMES_MAX || self.volumes.contains_key(&id) {
            self.volumes.insert(id, (sample, now));
        }
    }

    fn track_latency(&mut self, now: Time, sample: &VolumeSample) {
        let id = VolumeId(sample.volume_id);
        let has_room = self.latencies.len() < LOAD_VOLUMES_MAX;
        let Some(mut tracker) = self.latencies.get(&id).copied().or(has_room.then(Default::default)) else {
            return;
        };
        tracker.period.take_if(|it| !self.is_fresh(now)(it.last_at));
        let devices = || sample.paths.iter().filter_map(diagnose::device_of).collect();
        tracker.record(now, sample, || diagnose::causes(self, now, sample, &devices()));
        self.latencies.insert(id, tracker);
    }

    /// Iterates over the volumes whose I/O is far slower than usual. They may have been deleted since.
    pub(crate) fn slow_volumes(&self, now: Time) -> impl Iterator<Item = (VolumeId, SlowPeriod)> {
        let is_fresh = self.is_fresh(now);
        let periods = self.latencies.iter().filter_map(|(id, it)| Some((*id, it.period?)));
        periods.filter(move |(_, period)| is_fresh(period.last_at))
    }

    pub(crate) fn record_device(
        &mut self,
        now: Time,
        id: DeviceId,
        medium: Medium,
        mut sample: DeviceSample,
        slow_after: Duration,
    ) {
        (sample.device, sample.span_ms) = (None, bounded_span(sample.span_ms));
        sample.volumes.iter_mut().for_each(|share| share.volume.clear());
        sample.volumes = sample.volumes.iter().take(LOAD_SHARES_MAX).cloned().collect();
        self.speeds
            .entry(id)
            .or_default()
            .record(now, medium, &sample, &self.peers, slow_after);
        self.pending
            .add_device(now, id, sample.span_ms, [sample.read, sample.write]);
        if self.device_histories.len() < LOAD_DEVICE_HISTORIES_MAX || self.device_histories.contains_key(&id) {
            self.device_histories
                .entry(id)
                .or_default()
                .add(now, sample.span_ms, [sample.read, sample.write]);
        }
        self.devices.insert(id, (sample, now));
    }

    pub(crate) fn volume(&self, now: Time, id: VolumeId) -> Option<&VolumeSample> {
        self.volumes
            .get(&id)
            .filter(|(_, at)| self.is_fresh(now)(*at))
            .map(|(sample, _)| sample)
    }

    pub(crate) fn device(&self, now: Time, id: &DeviceId) -> Option<&DeviceSample> {
        self.devices
            .get(id)
            .filter(|(_, at)| self.is_fresh(now)(*at))
            .map(|(sample, _)| sample)
    }

    /// Iterates over the latest samples of the volumes with recent I/O.
    pub(crate) fn volumes(&self, now: Time) -> impl Iterator<Item = &VolumeSample> {
        let is_fresh = self.is_fresh(now);
        self.volumes
            .values()
            .filter(move |(_, at)| is_fresh(*at))
            .map(|(sample, _)| sample)
    }

    /// Iterates over the latest samples of the devices with recent I/O.
    pub(crate) fn devices(&self, now: Time) -> impl Iterator<Item = (&DeviceId, &DeviceSample)> {
        let is_fresh = self.is_fresh(now);
        self.devices
            .iter()
            .filter(move |(_, (_, at))| is_fresh(*at))
            .map(|(id, (sample, _))| (id, sample))
    }

    /// Drops old load samples and recomputes the typical device speeds; does nothing if that is not yet due. `sources`
    /// counts the volumes and devices that send reports. `medium` returns a device's storage medium, or `None` if the
    /// device no longer exists.
    pub(crate) fn sweep(
        &mut self,
        now: Time,
        sources: impl FnOnce() -> usize,
        medium: impl Fn(&DeviceId) -> Option<Medium>,
    ) {
        if now < self.next_sweep {
            return;
        }
        self.sources = sources();
        self.next_sweep = now + LOAD_SWEEP_INTERVAL.max(self.interval() / 8);
        let is_fresh = self.is_fresh(now);
        self.volumes.retain(|_, (_, at)| is_fresh(*at));
        self.devices.retain(|_, (_, at)| is_fresh(*at));
        self.speeds
            .retain(|id, _| self.devices.contains_key(id) || medium(id).is_some());
        self.latencies
            .retain(|_, it| now.saturating_since(it.updated_at) < SLOW_KEPT);
        self.device_histories.retain(|_, history| !history.is_expired(now));
        self.peers = PeerBaselines::of(
            self.devices
                .iter()
                .filter_map(|(id, (sample, _))| Some((medium(id)?, sample))),
        );
        self.choose_histories();
        if self.volumes.len() >= LOAD_VOLUMES_MAX {
            // Evict the half whose guests wait least, so that every volume gets a chance to be tracked.
            let waited = |it: &VolumeSample| total(it.read, it.write, it.span_ms).time_us as u64;
            let mut all = Vec::from_iter(self.volumes.iter().map(|(id, (sample, _))| (waited(sample), *id)));
            for (_, id) in all.select_nth_unstable(LOAD_VOLUMES_MAX / 2).0 {
                self.volumes.remove(id);
            }
        }
    }

    /// Chooses the volumes for which the leader keeps a load history, at most `LOAD_VOLUME_HISTORIES_MAX`. Half of
    /// these slots go to the slowest volumes. Other volumes keep their slot until it is needed, so that volumes of
    /// similar latency do not keep evicting each other.
    fn choose_histories(&mut self) {
        let latency = |id: &VolumeId| self.volumes.get(id).map(|(sample, _)| latency_us(sample));
        let mut all = Vec::from_iter(
            self.volumes
                .iter()
                .map(|(id, (sample, _))| (Reverse(latency_us(sample)), *id)),
        );
        all.sort_unstable();
        let slowest = BTreeSet::from_iter(all.iter().take(LOAD_VOLUME_HISTORIES_MAX / 2).map(|(_, id)| *id));
        let mut others = Vec::from_iter(self.volume_histories.keys().copied().filter(|id| !slowest.contains(id)));
        others.sort_by_cached_key(|id| Reverse(latency(id)));
        for id in others.iter().skip(LOAD_VOLUME_HISTORIES_MAX - slowest.len()) {
            self.volume_histories.remove(id);
        }
        for id in slowest {
            self.volume_histories.entry(id).or_default();
        }
    }
}
