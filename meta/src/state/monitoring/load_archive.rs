//! The I/O load of the last week, for charts. It is replicated, so it survives a change of leader. Neither placement
//! nor healing reads it.
//!
//! Invariants:
//!
//! - An operation is counted at most once. The leader proposes each total once, even if the outcome is unknown.
//! - The size is bounded by counts, never by times, so a wrong clock can't make it grow.
//! - A series is complete from its first total on, except for the totals that a leader had not proposed when it
//!   stopped. A step without a total therefore had no I/O.

use std::collections::BTreeMap;

use cairn_proto::ids::{DeviceId, VolumeId};

use crate::limits::{ARCHIVED_LOAD_SPAN_MS_MAX, ARCHIVED_LOADS_MAX, LOAD_RESOLUTIONS};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::{Outcome, Refusal, State};

record! {
    /// The sums of the reads, or of the writes, of a period.
    #[derive(Copy, Default)]
    pub struct IoTotals {
        /// Number of completed operations.
        pub operations: u64,
        /// Number of bytes that the operations transferred.
        pub bytes: u64,
        /// Sum of the operations' latencies, in microseconds.
        pub time_us: u64,
    }
}

record! {
    /// The I/O of a period.
    #[derive(Copy, Default)]
    pub struct LoadTotals {
        /// The sums of the reads.
        pub read: IoTotals,
        /// The sums of the writes.
        pub write: IoTotals,
    }
}

record! {
    /// The past load of the cluster, a volume or a device.
    #[derive(Default)]
    pub struct LoadSeries {
        /// Start of the first recorded period, as Unix time in milliseconds.
        pub first_ms: u64,
        /// End of the last recorded period, as Unix time in milliseconds.
        pub last_ms: u64,
        /// For each resolution, finest first: the newest steps that had I/O, by their start divided by their length.
        pub resolutions: Vec<BTreeMap<u64, LoadTotals>>,
    }
}

record! {
    /// Command that adds the I/O of a period to the load archive.
    #[derive(Default)]
    pub struct NoteLoad {
        /// Length of the period in milliseconds. The period ends at the time of the command.
        pub span_ms: u64,
        /// The I/O of all volumes.
        pub cluster: LoadTotals,
        /// The I/O of single volumes.
        pub volumes: BTreeMap<VolumeId, LoadTotals>,
        /// The I/O of single devices.
        pub devices: BTreeMap<DeviceId, LoadTotals>,
    }
}

tables! {
    /// The series of the cluster, and of the volumes and devices that had I/O in the last week.
    pub(crate) struct LoadArchive {
        pub(crate) cluster: LoadSeries,
        pub(crate) volumes: Map<VolumeId, LoadSeries>,
        pub(crate) devices: Map<DeviceId, LoadSeries>,
    }
}

impl LoadArchive {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let LoadArchive {
            // From the backup, or lost: these are statistics.
            cluster: _,
            volumes: _,
            devices: _,
        } = self;
    }
}

impl IoTotals {
    fn combine(self, other: IoTotals, operation: &impl Fn(u64, u64) -> u64) -> IoTotals {
        IoTotals {
            operations: operation(self.operations, other.operations),
            bytes: operation(self.bytes, other.bytes),
            time_us: operation(self.time_us, other.time_us),
        }
    }
}

impl LoadTotals {
    /// Adds to each sum the result of `part` for the same sum of `other`.
    pub(crate) fn add(&mut self, other: LoadTotals, part: impl Fn(u64) -> u64) {
        let add_part = |sum: u64, more: u64| sum.saturating_add(part(more));
        self.read = self.read.combine(other.read, &add_part);
        self.write = self.write.combine(other.write, &add_part);
    }

    pub(crate) fn operations(&self) -> u64 {
        self.read.operations.saturating_add(self.write.operations)
    }
}

impl LoadSeries {
    /// Distributes `totals` over the steps that the period overlaps. `from_ms` must be less than `to_ms`.
    pub(crate) fn add(&mut self, from_ms: u64, to_ms: u64, totals: LoadTotals) {
        if self.resolutions.is_empty() {
            self.first_ms = from_ms;
            self.resolutions = vec![BTreeMap::new(); LOAD_RESOLUTIONS.len()];
        }
        self.first_ms = self.first_ms.min(from_ms);
        self.last_ms = to_ms;
        // The parts are differences of this function, so that rounding loses no operation.
        let share_until = |total: u64, ms: u64| {
            let elapsed = ms.clamp(from_ms, to_ms) - from_ms;
            (u128::from(total) * u128::from(elapsed) / u128::from(to_ms - from_ms)) as u64
        };
        for (steps, (step_ms, count)) in self.resolutions.iter_mut().zip(LOAD_RESOLUTIONS) {
            for step in from_ms / step_ms..to_ms.div_ceil(step_ms) {
                let start = step * step_ms;
                let part = |total| share_until(total, start.saturating_add(step_ms)) - share_until(total, start);
                steps.entry(step).or_default().add(totals, part);
            }
            while steps.len() as u64 > count + 1 {
                steps.pop_first();
            }
        }
    }
}

/// Adds `totals` to their series. First drops the series that have expired or whose subject is gone.
fn archive<K: Ord + Clone>(
    all: &mut Map<K, LoadSeries>,
    totals: &BTreeMap<K, LoadTotals>,
    (from_ms, to_ms): (u64, u64),
    exists: impl Fn(&K) -> bool,
) {
    let [.., (step_ms, count)] = LOAD_RESOLUTIONS;
    let is_obsolete = |key: &K| !exists(key) || to_ms.saturating_sub(all[key].last_ms) > step_ms * count;
    let obsolete = Vec::from_iter(all.keys().filter(|key| is_obsolete(key)).cloned());
    for key in obsolete {
        all.remove(&key);
    }
    for (key, totals) in totals {
        if exists(key) && (all.len() < ARCHIVED_LOADS_MAX || all.contains_key(key)) {
            let series = all.get_or_insert_with(key.clone(), LoadSeries::default);
            series.add(from_ms, to_ms, *totals);
        }
    }
}

impl State {
    pub(in crate::state) fn note_load(&mut self, time_ms: u64, command: &NoteLoad) -> Result<Outcome, Refusal> {
        let from_ms = time_ms.saturating_sub(command.span_ms.min(ARCHIVED_LOAD_SPAN_MS_MAX));
        if from_ms == time_ms {
            return Ok(Outcome::Done);
        }
        let period = (from_ms, time_ms);
        let stored = &mut self.load_archive;
        stored.cluster.add(from_ms, time_ms, command.cluster);
        archive(&mut stored.volumes, &command.volumes, period, |id| {
            self.volumes.contains_key(id)
        });
        archive(&mut stored.devices, &command.devices, period, |id| {
            self.devices.get(id).is_some_and(|it| it.is_in_use())
        });
        Ok(Outcome::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK_MS: u64 = 7 * 86_400_000;

    fn writes(operations: u64) -> LoadTotals {
        let mut totals = LoadTotals::default();
        totals.write.operations = operations;
        totals
    }

    #[test]
    fn load_sample_is_split_across_time_buckets_without_losing_operations() {
        let mut series = LoadSeries::default();
        series.add(50_000, 80_000, writes(100));
        assert_eq!(
            series.resolutions[0],
            BTreeMap::from([(0, writes(33)), (1, writes(67))])
        );
        assert_eq!(series.resolutions[2], BTreeMap::from([(0, writes(100))]));
    }

    #[test]
    fn load_series_size_is_bounded_for_any_timestamps_and_values() {
        let mut series = LoadSeries::default();
        let times = (1..3000).map(|step| step * 600_000).chain([u64::MAX, 600_000]);
        for to_ms in times {
            series.add(to_ms - 600_000, to_ms, writes(u64::MAX));
        }
        assert_eq!(
            Vec::from_iter(series.resolutions.iter().map(BTreeMap::len)),
            [61, 97, 169]
        );
    }

    #[test]
    fn load_series_of_deleted_or_idle_subjects_are_dropped_to_make_room() {
        let mut all = Map::default();
        let crowd = BTreeMap::from_iter((0..=ARCHIVED_LOADS_MAX).map(|id| (id, writes(1))));
        archive(&mut all, &crowd, (0, 1000), |_| true);
        assert!(all.len() == ARCHIVED_LOADS_MAX && !all.contains_key(&ARCHIVED_LOADS_MAX));
        archive(&mut all, &crowd, (1000, 2000), |id| *id != 0);
        assert!(!all.contains_key(&0) && all.contains_key(&ARCHIVED_LOADS_MAX));
        archive(
            &mut all,
            &BTreeMap::from([(7, writes(1))]),
            (WEEK_MS + 2000, WEEK_MS + 3000),
            |_| true,
        );
        assert_eq!(Vec::from_iter(all.keys().copied()), [7]);
    }
}
