use cairn_api::admin::{Stages, VolumeShare};
use cairn_api::internal::{CpuWait, PathSample};
use cairn_proto::ids::Incarnation;

use super::diagnose::{Cause, causes, stages};
use super::*;

const SLOW_AFTER: Duration = Duration::from_secs(300);

fn id(number: usize) -> DeviceId {
    DeviceId {
        incarnation: Incarnation(number as u64),
        ..DeviceId::default()
    }
}

fn io(mean_us: u32) -> Option<IoSample> {
    Some(IoSample {
        operations: 200,
        bytes: 200 << 12,
        mean_us,
        p50_us: mean_us,
        p99_us: mean_us,
    })
}

fn share(volume_id: u64, percent: u32) -> VolumeShare {
    VolumeShare {
        volume_id,
        percent,
        ..Default::default()
    }
}

/// Volume 1 on three devices, which take 1 ms.
struct Story {
    load: Load,
    now: Time,
    volume: VolumeSample,
    devices: [DeviceSample; 3],
}

impl Story {
    fn new() -> Story {
        let path = |at| PathSample {
            device: Some(id(at).into()),
            network_us: 100,
            node_us: 1000,
            waited_percent: 33,
        };
        let device = DeviceSample {
            span_ms: 2000,
            write: io(1000),
            guest_percent: 100,
            volumes: vec![share(1, 100)],
            backlog: 1,
            ..Default::default()
        };
        Story {
            load: Load::default(),
            now: Time::ZERO + Duration::from_secs(1001),
            volume: VolumeSample {
                volume_id: 1,
                span_ms: 2000,
                write: io(1200),
                paths: (0..3).map(path).collect(),
                ..Default::default()
            },
            devices: [device.clone(), device.clone(), device],
        }
    }

    /// Returns the causes at the end.
    fn run(&mut self, seconds: u64) -> Vec<Cause> {
        for _ in 0..seconds / 2 {
            self.now += Duration::from_secs(2);
            self.load.sweep(self.now, || 4, |_| Some(Medium::Nvme));
            self.load.record_volume(self.now, self.volume.clone());
            for (at, sample) in self.devices.iter().enumerate() {
                self.load
                    .record_device(self.now, id(at), Medium::Nvme, sample.clone(), SLOW_AFTER);
            }
        }
        causes(&self.load, self.now, &self.volume, &(0..3).map(id).collect())
            .iter()
            .map(|it| it.cause)
            .collect()
    }

    fn problems(&self) -> Vec<usize> {
        (0..3)
            .filter(|at| self.load.speeds[&id(*at)].problem(self.now).is_some())
            .collect()
    }
}

/// The causes soon after a good minute and this change.
fn after(change: impl FnOnce(&mut VolumeSample, &mut DeviceSample)) -> Vec<Cause> {
    let mut story = Story::new();
    assert_eq!(story.run(60), []);
    change(&mut story.volume, &mut story.devices[0]);
    story.run(10)
}

#[test]
fn slow_disks_are_reported_after_five_minutes_and_until_they_recover() {
    let mut story = Story::new();
    story.run(60);
    (story.devices[0].write, story.devices[2].write) = (io(5000), io(5000));
    assert!(
        matches!(story.run(290)[..], [Cause::Device(it), Cause::Device(_)] if it.is_own_past && it.usual_us == 1000)
    );
    assert!(story.problems().is_empty());
    story.run(7200);
    assert_eq!(story.problems(), [0, 2]);
    // One is well again, and clients avoid the other.
    (story.devices[0].write, story.devices[2].write) = (io(1000), None);
    story.run(30);
    assert_eq!(story.problems(), [2]);
    assert_eq!(story.run(3600), []);
}

#[test]
fn slow_disk_is_detected_by_comparison_with_peers_when_there_is_no_history() {
    for (times_us, slow) in [
        ([1000, 4000, 1000], &[1][..]),
        ([20_000, 1000, 20_000], &[0, 2]),
        ([20_000; 3], &[]),
        ([50, 1500, 50], &[]),
    ] {
        let mut story = Story::new();
        (0..3).for_each(|at| story.devices[at].write = io(times_us[at]));
        story.run(320);
        assert_eq!(story.problems(), slow, "{times_us:?}");
    }
}

#[test]
fn short_slow_periods_never_add_up_to_a_problem() {
    let mut story = Story::new();
    for mean_us in [1000, 50_000].repeat(100) {
        story.devices[0].write = io(mean_us);
        story.run(20);
        assert!(story.problems().is_empty());
    }
}

#[test]
fn disk_is_not_reported_slow_when_overloaded_or_its_host_lacks_cpu() {
    assert_eq!(
        after(|_, it| (it.write, it.pressure_percent, it.backlog) = (io(20_000), 1000, 500)),
        []
    );
    let cpu = Some(CpuWait {
        percent: 80,
        mean_us: 100,
    });
    assert_eq!(
        after(|_, it| (it.write, it.cpu) = (io(20_000), cpu)),
        [Cause::NodeStarved { percent: 80 }]
    );
}

#[test]
fn latency_is_attributed_to_a_busy_or_cpu_starved_export_before_the_network() {
    assert_eq!(
        after(|it, _| it.paths[1].network_us = 9000),
        [Cause::Network { time_us: 9000 }]
    );
    let cpu = Some(CpuWait {
        percent: 80,
        mean_us: 100,
    });
    assert_eq!(
        after(|it, _| (it.paths[1].network_us, it.cpu) = (9000, cpu)),
        [Cause::ExportStarved { percent: 80 }]
    );
    assert_eq!(
        after(|it, _| (it.paths[1].network_us, it.busy_percent) = (9000, 99)),
        [Cause::ExportBusy { percent: 99 }]
    );
}

#[test]
fn latency_is_attributed_to_a_neighbour_or_rebuild_only_if_the_device_has_a_backlog() {
    let beside = |percent, backlog| {
        after(|_, it| (it.volumes, it.backlog) = (vec![share(7, percent), share(1, 100 - percent)], backlog))
    };
    assert_eq!(
        beside(88, 100),
        [Cause::Neighbour {
            volume: VolumeId(7),
            percent: 88
        }]
    );
    assert_eq!((beside(88, 2), beside(55, 100)), (vec![], vec![]));
    let rebuild = |backlog| after(|_, it| (it.repair_percent, it.backlog) = (90, backlog));
    assert_eq!(
        (rebuild(100), rebuild(2)),
        (vec![Cause::Rebuild { percent: 90 }], vec![])
    );
}

#[test]
fn scrub_load_does_not_mask_a_noisy_neighbour_or_rebuild_as_latency_cause() {
    let beside_neighbour = after(|_, device| {
        device.volumes = vec![share(7, 53), share(1, 1)];
        device.guest_percent = 54;
        device.scrub_percent = 46;
        device.backlog = 14;
    });
    let neighbour = Cause::Neighbour {
        volume: VolumeId(7),
        percent: 53,
    };
    assert_eq!(beside_neighbour, [neighbour]);
    let beside_rebuild = after(|_, device| {
        device.volumes = vec![share(1, 5)];
        device.guest_percent = 5;
        device.repair_percent = 25;
        device.scrub_percent = 70;
        device.backlog = 14;
    });
    assert_eq!(beside_rebuild, [Cause::Rebuild { percent: 25 }]);
}

#[test]
fn index_misses_and_qos_limit_are_latency_causes_only_if_index_is_full_or_delay_is_large() {
    let index =
        |is_full| after(|volume, it| (volume.read, it.index_miss_percent, it.index_full) = (io(1200), 70, is_full));
    assert_eq!(
        (index(true), index(false)),
        (vec![Cause::Index { percent: 70 }], vec![])
    );
    let limit = |limit_us| {
        after(|it, _| {
            it.write_stages = Some(Stages {
                limit_us,
                ..Default::default()
            })
        })
    };
    assert_eq!((limit(900), limit(50)), (vec![Cause::Limit], vec![]));
}

#[test]
fn latency_stages_sum_to_the_total_for_any_reported_values() {
    for us in [0, 7, 500, u64::MAX] {
        let mut story = Story::new();
        story.volume.write_stages = Some(Stages {
            limit_us: us % 1000,
            client_us: us,
            network_us: us,
            queue_us: us,
            device_us: us,
            flush_us: us,
        });
        story.volume.read = Some(IoSample {
            operations: us,
            bytes: us,
            mean_us: us as u32,
            p50_us: 0,
            p99_us: 0,
        });
        story.volume.span_ms = us as u32;
        story.run(10);
        let [_, it] = stages(&story.volume);
        assert_eq!(
            it.limit_us + it.client_us + it.network_us + it.queue_us + it.device_us + it.flush_us,
            1200
        );
    }
}

#[test]
fn constant_load_yields_one_hour_of_identical_history_points() {
    let mut story = Story::new();
    story.run(7200);
    let points = |later| {
        story
            .load
            .cluster
            .points(story.now + Duration::from_secs(later), 1 << 40, Duration::ZERO)
    };
    assert_eq!(points(0).len(), 359);
    assert!(
        points(0)
            .iter()
            .all(|it| it.write.is_some_and(|it| (it.iops, it.mean_us) == (100, 1200)))
    );
    assert_eq!(
        (points(60).len(), points(60)[359].write),
        (360, Some(Default::default()))
    );
}

#[test]
fn load_tracking_is_bounded_and_includes_slowest_volume() {
    let Story {
        mut load,
        mut now,
        volume,
        ..
    } = Story::new();
    let count = LOAD_VOLUMES_MAX as u64 * 5 / 4;
    for batch in [0..count - 1, count - 1..count] {
        for volume_id in batch {
            load.record_volume(
                now,
                VolumeSample {
                    volume_id,
                    write: io(volume_id as u32),
                    ..volume.clone()
                },
            );
        }
        assert!(load.volumes.len() <= LOAD_VOLUMES_MAX);
        now += Duration::from_secs(60);
        load.sweep(now, || 1_000_000, |_| None);
        assert_eq!(load.volume_histories.len(), LOAD_VOLUME_HISTORIES_MAX);
    }
    assert!(load.volume_histories.contains_key(&VolumeId(count - 1)));
    assert_eq!(load.interval(), LOAD_INTERVAL_MAX);
}
