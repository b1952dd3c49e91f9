//! Tasks of the leader, and what a holder says about tables when it releases its volume.

use cairn_proto::tasks::{Reply, Step, Task};

use super::*;

impl Bench {
    fn task(&mut self, generation: u32, step: Step) {
        let generation = Generation::new(generation).unwrap();
        let views = self.lineage.views.clone();
        self.tell(Event::Task(Task {
            volume: VolumeId(5),
            generation,
            revision: Revision(0),
            views,
            step,
        }));
    }

    fn commit(&mut self, cut: Version) {
        let views = &mut self.lineage.views;
        (views.table, views.last_number) = (views.table.snapshot(Layer(1), cut).unwrap(), Layer(1));
    }

    fn told(&self) -> Option<TableRevision> {
        let Some(MetaCall::Detach {
            table_revision: told, ..
        }) = self.asked.last()
        else {
            panic!("{:?}", self.asked)
        };
        *told
    }
}

#[test]
fn holder_missing_the_snapshot_outcome_queries_meta_and_updates_devices() {
    for (seconds, told) in [(1, None), (11, Some(TableRevision(1)))] {
        let mut bench = Bench::new();
        bench.write(1, 0);
        bench.lineage.views.last_number = Layer(1);
        bench.task(2, Step::Close { hold: None });
        bench.task(1, Step::Close { hold: None });
        let [Reply::Ready { cut, size_bytes }] = bench.answers[..] else {
            panic!("{:?}", bench.answers)
        };
        assert_eq!(size_bytes, bench.metadata.size.0);
        bench.commit(cut);
        bench.pass(Duration::from_secs(seconds));
        bench.tell(Event::CloseVolume { volume: V });
        bench.pass(Duration::from_secs(1));
        assert_eq!(bench.told(), told);
    }
}

#[test]
fn repair_worker_stays_until_devices_have_the_snapshot_table_or_a_rollback_is_pending() {
    for settles in [false, true] {
        let mut bench = Bench::new();
        bench.commit(Version::end_of(Generation::NONE));
        bench.nodes.get_mut(&device(3)).unwrap().refuses = "Views";
        bench.tell(Event::RepairVolume {
            volume: VolumeHandle(2),
            description: description(),
        });
        bench.pass(Duration::from_secs(20));
        assert!(!bench.closed);
        match settles {
            true => bench.task(1, Step::Settle),
            false => bench.nodes.get_mut(&device(3)).unwrap().refuses = "",
        }
        bench.pass(Duration::from_secs(5));
        assert_eq!(bench.told().is_none(), settles);
    }
}

#[test]
fn repair_worker_without_repairs_releases_when_the_devices_have_the_snapshot_table() {
    let mut bench = Bench::new();
    bench.commit(Version::end_of(Generation::NONE));
    bench.nodes.get_mut(&device(3)).unwrap().refuses = "Views";
    bench.tell(Event::RepairVolume {
        volume: VolumeHandle(2),
        description: description(),
    });
    bench.pass(Duration::from_secs(3));
    super::repair::advise(&mut bench, true, 0);
    assert!(!bench.closed);
    bench.nodes.get_mut(&device(3)).unwrap().refuses = "";
    bench.pass(Duration::from_millis(1500));
    assert_eq!(bench.told(), Some(TableRevision(1)));
}

#[test]
fn repair_worker_releases_a_degraded_volume_once_it_has_sent_the_snapshot_table() {
    for needs_distribution in [true, false] {
        let mut bench = Bench::new();
        bench.commit(Version::end_of(Generation::NONE));
        bench.lineage.views.needs_distribution = needs_distribution;
        bench.configs[0].in_sync.pop();
        bench.tell(Event::RepairVolume {
            volume: VolumeHandle(2),
            description: description(),
        });
        bench.pass(Duration::from_secs(15));
        // Without that task the worker has come for the missing replica, and waits for it.
        assert_eq!(bench.closed, needs_distribution);
        if needs_distribution {
            assert_eq!(bench.told(), Some(TableRevision(1)));
        }
    }
}

#[test]
fn repair_worker_releases_a_degraded_volume_once_its_flatten_has_ended() {
    let mut bench = Bench::new();
    bench.lineage.flattens = true;
    bench.configs[0].in_sync.pop();
    bench.tell(Event::RepairVolume {
        volume: VolumeHandle(2),
        description: description(),
    });
    bench.pass(Duration::from_secs(2));
    bench.lineage.flattens = false;
    bench.pass(Duration::from_secs(30));
    assert!(bench.closed);
}

#[test]
fn open_volume_rejects_writes_beyond_its_rolled_back_size() {
    let mut bench = Bench::new();
    (bench.metadata.size, bench.lineage.views.extent_bytes) = (ByteSize(1 << 20), 1 << 30);
    bench.write(1, 0);
    bench.write(2, 1 << 20);
    assert!(matches!(bench.replies[&OpId(2)], Err(VolumeError::Invalid(_))));
}
