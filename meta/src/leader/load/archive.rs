//! The leader's side of the load archive: collects the totals that it proposes, and turns stored series into points.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::admin::{IoLoad, LoadHistory, LoadPoint};
use cairn_api::internal::IoSample;
use cairn_proto::ids::{DeviceId, VolumeId};
use cairn_proto::time::Time;

use crate::limits::{
    ARCHIVED_LOAD_SPAN_MS_MAX, ARCHIVED_LOADS_MAX, LOAD_ARCHIVE_INTERVAL, LOAD_ARCHIVE_INTERVAL_PER_SERIES,
    LOAD_RESOLUTIONS, LOAD_STEP_MS, LOAD_STEPS, LOAD_VOLUMES_MAX,
};
use crate::state::State;
use crate::state::collections::map::Map;
use crate::state::monitoring::load_archive::{IoTotals, LoadSeries, LoadTotals, NoteLoad};

/// The I/O that was reported since the leader's last `NoteLoad`.
#[derive(Debug, Default)]
pub(crate) struct PendingLoad {
    /// Start of the period that the totals cover. `None` without I/O, so that an idle cluster proposes nothing.
    since: Option<Time>,
    /// End of the last proposed period.
    proposed_at: Time,
    totals: NoteLoad,
}

fn totals(samples: [Option<IoSample>; 2]) -> LoadTotals {
    let [read, write] = samples.map(Option::unwrap_or_default).map(|it| IoTotals {
        operations: it.operations,
        bytes: it.bytes,
        time_us: it.operations.saturating_mul(it.mean_us.into()),
    });
    LoadTotals { read, write }
}

fn collect<K: Ord>(all: &mut BTreeMap<K, LoadTotals>, key: K, totals: LoadTotals) {
    if all.len() < LOAD_VOLUMES_MAX || all.contains_key(&key) {
        all.entry(key).or_default().add(totals, |total| total);
    }
}

/// Keeps the totals that the archive has room for: those with a series, then the busiest.
fn select<K: Ord + Clone>(all: BTreeMap<K, LoadTotals>, stored: &Map<K, LoadSeries>) -> BTreeMap<K, LoadTotals> {
    let mut all = Vec::from_iter(all);
    all.sort_by_cached_key(|(key, totals)| Reverse((stored.contains_key(key), totals.operations())));
    let known = all.partition_point(|(key, _)| stored.contains_key(key));
    all.truncate(known + ARCHIVED_LOADS_MAX.saturating_sub(stored.len()));
    BTreeMap::from_iter(all)
}

impl PendingLoad {
    /// Opens a period if there is none. Returns the totals of `samples`, unless they have no I/O.
    fn begin(&mut self, now: Time, span_ms: u32, samples: [Option<IoSample>; 2]) -> Option<LoadTotals> {
        let totals = Some(totals(samples)).filter(|it| it.operations() > 0)?;
        let idle = now.saturating_since(self.proposed_at);
        let start = self.proposed_at + idle.saturating_sub(Duration::from_millis(span_ms.into()));
        self.since.get_or_insert(start);
        Some(totals)
    }

    pub(super) fn add_volume(&mut self, now: Time, id: VolumeId, span_ms: u32, samples: [Option<IoSample>; 2]) {
        if let Some(totals) = self.begin(now, span_ms, samples) {
            self.totals.cluster.add(totals, |total| total);
            collect(&mut self.totals.volumes, id, totals);
        }
    }

    pub(super) fn add_device(&mut self, now: Time, id: DeviceId, span_ms: u32, samples: [Option<IoSample>; 2]) {
        if let Some(totals) = self.begin(now, span_ms, samples) {
            collect(&mut self.totals.devices, id, totals);
        }
    }

    /// Returns the command that archives the collected totals, once their period is long enough, and forgets them.
    pub(crate) fn due(&mut self, state: &State, now: Time) -> Option<NoteLoad> {
        let span = now.saturating_since(self.since?);
        let series = [self.totals.volumes.len(), self.totals.devices.len()].map(|it| it.min(ARCHIVED_LOADS_MAX));
        let interval = LOAD_ARCHIVE_INTERVAL_PER_SERIES * series.iter().sum::<usize>() as u32;
        if span < interval.max(LOAD_ARCHIVE_INTERVAL) {
            return None;
        }
        let totals = std::mem::take(&mut self.totals);
        self.since = None;
        self.proposed_at = now;
        let span_ms = span.as_millis() as u64;
        // The state would squeeze a longer period into the maximum, and show a peak that never happened.
        let can_store = span_ms <= ARCHIVED_LOAD_SPAN_MS_MAX;
        can_store.then(|| NoteLoad {
            span_ms,
            cluster: totals.cluster,
            volumes: select(totals.volumes, &state.load_archive.volumes),
            devices: select(totals.devices, &state.load_archive.devices),
        })
    }
}

/// Returns the mean load in the step of the resolution `index` that contains `unix_ms`. The series is known to be
/// complete until `end_ms`.
fn stored_point(series: &LoadSeries, index: usize, unix_ms: u64, end_ms: u64) -> LoadPoint {
    let step_ms = LOAD_RESOLUTIONS[index].0;
    let step = unix_ms / step_ms;
    let stored = series.resolutions.get(index).and_then(|steps| steps.get(&step));
    let totals = stored.copied().unwrap_or_default();
    // The first and the last step are covered only in part.
    let start_ms = step * step_ms;
    let covered_ms = start_ms
        .saturating_add(step_ms)
        .min(end_ms)
        .saturating_sub(start_ms.max(series.first_ms));
    let rate = |total: u64| (total as f64 * 1000.0 / covered_ms.max(1) as f64).round() as u64;
    let [read, write] = [totals.read, totals.write].map(|it| {
        Some(IoLoad {
            iops: rate(it.operations).max((it.operations > 0).into()),
            bytes_per_second: rate(it.bytes),
            mean_us: it.time_us.checked_div(it.operations).unwrap_or(0),
            ..IoLoad::default()
        })
    });
    LoadPoint { unix_ms, read, write }
}

/// Returns the history of the last `span_ms` before `now_ms`, at the finest resolution that covers it. `live` has the
/// points that this leader has in memory. For the last hour they take precedence, and `series` supplies older ones.
pub(crate) fn history(series: Option<&LoadSeries>, live: Vec<LoadPoint>, span_ms: u64, now_ms: u64) -> LoadHistory {
    let covers = |(step_ms, count): &(u64, u64)| step_ms * count >= span_ms;
    let index = LOAD_RESOLUTIONS
        .iter()
        .position(covers)
        .unwrap_or(LOAD_RESOLUTIONS.len() - 1);
    let Some(series) = series.filter(|it| !it.resolutions.is_empty()) else {
        return LoadHistory {
            step_ms: LOAD_STEP_MS as u32,
            points: live,
        };
    };
    // Shortly after the last total, the next one may still be pending. Later its absence means that there was no I/O.
    let is_pending = now_ms.saturating_sub(series.last_ms) < 2 * LOAD_RESOLUTIONS[0].0;
    let end_ms = if is_pending { series.last_ms.min(now_ms) } else { now_ms };
    let point = |unix_ms| stored_point(series, index, unix_ms, end_ms);
    if let (0, Some(first)) = (index, live.first()) {
        let missing = LOAD_STEPS.saturating_sub(live.len() as u64);
        let times = (1..=missing)
            .rev()
            .filter_map(|steps| first.unix_ms.checked_sub(steps * LOAD_STEP_MS));
        let mut points = Vec::from_iter(times.filter(|unix_ms| *unix_ms >= series.first_ms).map(point));
        points.extend(live);
        return LoadHistory {
            step_ms: LOAD_STEP_MS as u32,
            points,
        };
    }
    let (step_ms, count) = LOAD_RESOLUTIONS[index];
    let end = end_ms.div_ceil(step_ms);
    let steps = (series.first_ms / step_ms).max(end.saturating_sub(count))..end;
    LoadHistory {
        step_ms: step_ms as u32,
        points: steps.map(|step| point(step * step_ms)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::internal::VolumeSample;

    use super::*;
    use crate::leader::testing::{OWN_ID, Rig};
    use crate::state::Outcome;
    use crate::state::command::MonitoringCommand;
    use crate::state::command::{Command, VolumeRef};
    use crate::state::samples::create_volume;
    use crate::{health, queries};

    const HOUR_MS: u64 = 3_600_000;
    const WEEK_MS: u64 = 168 * HOUR_MS;

    /// Creates a volume, which then writes at 100 IOPS for `seconds`.
    fn write(rig: &mut Rig, name: &str, seconds: u64) -> VolumeId {
        let Outcome::Volume(id, _) = rig.apply(create_volume(name, 1 << 20)) else {
            panic!("no volume");
        };
        let sample = VolumeSample {
            volume_id: id.0,
            span_ms: 1000,
            write: Some(IoSample {
                operations: 100,
                bytes: 100 << 12,
                mean_us: 700,
                ..Default::default()
            }),
            ..Default::default()
        };
        rig.pass_with(seconds, |rig| {
            rig.leader.term.load.record_volume(rig.now, sample.clone())
        });
        id
    }

    fn writes(rig: &mut Rig, volume: Option<VolumeId>, span_ms: u64) -> Vec<IoLoad> {
        let volume = volume.map(VolumeRef::Id);
        let history = rig.call(|leader, cx| {
            queries::load::history(&leader.view(cx), &health::operator(), volume, "", span_ms).unwrap()
        });
        history.points.iter().map(|it| it.write.unwrap()).collect()
    }

    fn archivals(rig: &Rig) -> usize {
        rig.proposed
            .iter()
            .filter(|it| matches!(it, Command::Monitoring(MonitoringCommand::NoteLoad(_))))
            .count()
    }

    #[test]
    fn the_history_survives_a_change_of_leader_and_a_snapshot() {
        let mut rig = Rig::new(3);
        let id = write(&mut rig, "vm", 300);
        rig.fixture.0 = State::decode(&rig.state().encode()).unwrap();
        rig.elect(OWN_ID);
        for volume in [None, Some(id)] {
            for span_ms in [HOUR_MS, 24 * HOUR_MS, WEEK_MS] {
                let load = writes(&mut rig, volume, span_ms)[0];
                assert!(
                    load.iops.abs_diff(100) <= 5 && load.mean_us.abs_diff(700) <= 1,
                    "{span_ms}: {load:?}"
                );
            }
        }

        // The new leader's own points continue the stored ones.
        rig.pass(10);
        write(&mut rig, "other", 60);
        let hour = writes(&mut rig, None, HOUR_MS);
        assert!(hour.len() >= 33 && hour.iter().all(|it| it.iops <= 110), "{hour:?}");
    }

    #[test]
    fn an_idle_cluster_proposes_nothing() {
        let mut rig = Rig::new(3);
        rig.pass(60);
        assert_eq!(archivals(&rig), 0);
        write(&mut rig, "other", 5);
        rig.pass(60);
        assert_eq!(archivals(&rig), 1);
    }

    #[test]
    fn weekly_load_history_has_hourly_points_with_zeroes_for_idle_hours() {
        let mut series = LoadSeries::default();
        let mut load = LoadTotals::default();
        load.write.operations = 36_000;
        for hour in 0..200 {
            series.add(hour * HOUR_MS, hour * HOUR_MS + 60_000, load);
        }
        let week = history(Some(&series), Vec::new(), WEEK_MS, 202 * HOUR_MS);
        let iops = Vec::from_iter(week.points.iter().map(|it| it.write.unwrap().iops));
        assert_eq!(iops, [vec![10; 166], vec![0; 2]].concat());
        assert_eq!(week.points[0].unix_ms, 34 * HOUR_MS);
    }

    #[test]
    fn nearly_full_load_archive_takes_existing_series_and_only_the_busiest_new_one() {
        let stored = Map::from_iter((1..ARCHIVED_LOADS_MAX).map(|id| (id, LoadSeries::default())));
        let load = |operations| {
            totals([
                None,
                Some(IoSample {
                    operations,
                    ..Default::default()
                }),
            ])
        };
        let all = BTreeMap::from([(1, load(1)), (5000, load(2)), (5001, load(3))]);
        assert_eq!(Vec::from_iter(select(all, &stored).into_keys()), [1, 5001]);
    }
}
