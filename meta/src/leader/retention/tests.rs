//! A leader with a clock that the test moves.

use cairn_api::Code;
use cairn_proto::ids::{GroupId, GroupIndex};

use super::*;
use crate::leader::heal::Observations;
use crate::leader::snapshot_jobs::Action;
use crate::state::command::{ChangeSettings, Detach, GrowVolume, Logged, VolumeRef};
use crate::state::history::tests::{V, clone};
use crate::state::history::{Import, ImportStep};
use crate::state::schedules::{Schedule, Timing};
use crate::state::tests::{Fixture, GIB, attach, create, device};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::{retain, trash};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

struct Leader {
    fixture: Fixture,
    retention: Retention,
    snapshot_jobs: SnapshotJobs,
    usage: Usage,
    read: Option<Layer>,
    unix_ms: u64,
    clocks_agree: bool,
    failures: Vec<String>,
}

impl Leader {
    /// Volume `v` has the snapshot `mine`, and an hourly schedule.
    fn keeping(keep: u32) -> Leader {
        let mut fixture = Fixture::with_volume();
        fixture.take(V, "mine");
        fixture
            .apply(update("v", |it| {
                it.settings.schedules = [(
                    "hourly".into(),
                    Some(Schedule {
                        every_ms: HOUR,
                        keep,
                        ..Schedule::default()
                    }),
                )]
                .into()
            }))
            .unwrap();
        let (retention, snapshot_jobs, usage, failures) = Default::default();
        Leader {
            fixture,
            retention,
            snapshot_jobs,
            usage,
            read: None,
            unix_ms: 0,
            clocks_agree: true,
            failures,
        }
    }

    /// Lets time pass, and does all that is due then. Returns the names of the snapshots, without their date.
    fn pass(&mut self, ms: u64) -> String {
        self.unix_ms += ms;
        let state = &mut self.fixture.0;
        let unix_ms = self.unix_ms;
        let now = Time::ZERO + Duration::from_millis(unix_ms);
        let logged = |command| Logged {
            time_ms: unix_ms,
            by: None,
            command,
        };
        for _ in 0..8 {
            let moment = PlanInputs {
                state,
                usage: &self.usage,
                queues: &Queues::default(),
                is_read: &|_, layer| self.read == Some(layer),
                is_in_doubt: &|_| false,
                now,
                unix_ms: self.clocks_agree.then_some(unix_ms),
            };
            let plan = self.retention.plan(&moment, &mut self.snapshot_jobs);
            self.failures.extend(plan.failures);
            for command in plan.commands {
                state.apply(&logged(command)).unwrap();
            }
            for action in self.snapshot_jobs.step(state, &mut Observations::default(), now) {
                if let Action::Propose { proposal, command, .. } = action {
                    self.snapshot_jobs.applied(proposal, state.apply(&logged(command)));
                }
            }
        }
        self.fixture.snapshot_names().join(" ").replace("auto-19700101T", "")
    }

    /// The same after a guest has used the volume.
    fn work(&mut self, ms: u64) -> String {
        self.fixture.apply(attach("v", 1, false)).unwrap();
        self.fixture.release(V, true);
        self.pass(ms)
    }

    /// The same after a guest has only read.
    fn look(&mut self, ms: u64) -> String {
        self.fixture.apply(attach("v", 1, false)).unwrap();
        let volume = &self.fixture.0.volumes[&V];
        let detach = Detach {
            volume: VolumeRef::Id(V),
            generation: volume.generation,
            replicas_equal: true,
            revision: volume.revision,
            table_revision: Some(volume.history.table.revision()),
            next_write: Some(1),
        };
        self.fixture.apply(detach).unwrap();
        self.pass(ms)
    }

    /// Reports that each of these views has so many bytes of its own.
    fn report(&mut self, volume: VolumeId, layers: std::ops::Range<u32>, bytes: u64) {
        let id = GroupId {
            volume,
            index: GroupIndex(0),
        };
        let now = Time::ZERO + Duration::from_millis(self.unix_ms);
        let views = layers.map(|layer| {
            (
                Layer(layer),
                ViewBytes {
                    new: bytes,
                    exclusive: bytes,
                },
            )
        });
        self.usage
            .record(&self.fixture.0, &device(1), id, views.collect(), None, now);
    }

    /// Three scheduled snapshots, and three volumes in the trash. Each frees 20 bytes, but the first volume nothing.
    fn with_things_to_purge(purge_when_full: bool) -> Leader {
        let mut leader = Leader::keeping(9);
        for volume in (2..5).map(VolumeId) {
            leader.work(HOUR);
            leader.fixture.apply(create("t", GIB)).unwrap();
            leader.fixture.apply(trash("t", false)).unwrap();
            leader.report(volume, 0..1, if volume.0 == 2 { 0 } else { 20 });
        }
        leader.report(V, 0..4, 20);
        let change = ChangeSettings {
            purge_when_full: Some(purge_when_full),
            ..Default::default()
        };
        leader.fixture.apply(change).unwrap();
        leader
    }

    /// What is left after a look at the free space: the snapshots, and the ids in the trash.
    fn make_room(&mut self) -> (String, Vec<u64>) {
        self.fixture.0.volumes.get_mut(&V).unwrap().history.table_applied = true;
        let snapshots = self.pass(ROOM_INTERVAL_MS);
        (
            snapshots,
            self.fixture.0.volumes.keys().skip(1).map(|id| id.0).collect(),
        )
    }

    /// Client 1 holds the volume, and takes a step of an import.
    fn import(&mut self, name: &str, undo: Option<Layer>, finish: bool) -> Result<(), Code> {
        let import = Import {
            client: attach(name, 1, false).client,
            undo,
        };
        let step = update(name, |it| {
            it.import = Some(ImportStep {
                import,
                finish,
                size_bytes: 2 * GIB,
            })
        });
        self.fixture.apply(step).map(drop).map_err(|refusal| refusal.code)
    }

    fn set_free(&mut self, bytes_of_1000: u64) {
        self.fixture.0.devices.change_range(.., |_, device| {
            (device.capacity_bytes, device.used_bytes) = (1000, 1000 - bytes_of_1000);
        });
    }
}

#[test]
fn snapshot_schedule_skips_idle_hours_catches_up_once_and_prunes_unused_snapshots() {
    let mut leader = Leader::keeping(2);
    assert_eq!(leader.pass(0), "mine 0000Z");
    assert_eq!(leader.work(MINUTE), "mine 0000Z");
    assert_eq!(leader.pass(5 * HOUR), "mine 0000Z 0501Z");
    assert_eq!(leader.pass(HOUR), "mine 0000Z 0501Z");
    leader.read = Some(Layer(1));
    leader.fixture.apply(clone(V, Layer(2), "c")).unwrap();
    assert_eq!(leader.work(HOUR), "mine 0000Z 0501Z 0701Z");
    leader.read = None;
    assert_eq!(leader.work(HOUR), "mine 0501Z 0701Z 0801Z");
    assert_eq!(leader.work(HOUR), "mine 0501Z 0801Z 0901Z");
    assert!(leader.failures.is_empty());
}

#[test]
fn a_refused_snapshot_is_reported_once_and_tried_again() {
    let mut leader = Leader::keeping(1);
    leader.set_free(10);
    assert_eq!((leader.pass(0).as_str(), leader.failures.len()), ("mine", 1));
    assert!(
        leader
            .retention
            .failing()
            .any(|(_, why)| why.message.contains("5 % free"))
    );
    leader.set_free(500);
    assert_eq!(leader.pass(MINUTE), "mine 0001Z");
    assert_eq!(leader.retention.failing().count(), 0);
}

#[test]
fn read_only_guest_does_not_rotate_out_snapshots() {
    let mut leader = Leader::keeping(2);
    leader.pass(0);
    assert_eq!(leader.work(HOUR), "mine 0000Z 0100Z");
    for _ in 0..3 {
        assert_eq!(leader.look(HOUR), "mine 0000Z 0100Z");
    }
    assert_eq!(leader.work(HOUR), "mine 0100Z 0500Z");
}

const ALL: &str = "mine 0100Z 0200Z 0300Z";

#[test]
fn low_space_purge_needs_to_be_enabled_and_more_than_one_node_reporting_low_space() {
    let mut leader = Leader::with_things_to_purge(false);
    leader.set_free(0);
    assert_eq!(leader.make_room(), (ALL.into(), vec![2, 3, 4]));
    let mut leader = Leader::with_things_to_purge(true);
    leader.set_free(500);
    leader.fixture.0.devices.get_mut(&device(1)).unwrap().used_bytes = 1000;
    assert_eq!(leader.make_room(), (ALL.into(), vec![2, 3, 4]));
}

#[test]
fn low_space_purges_only_as_much_as_needed() {
    let mut leader = Leader::with_things_to_purge(true);
    for (free, snapshots, trash) in [
        (100, ALL, vec![2, 3, 4]),
        (90, ALL, vec![2, 4]),
        (70, "mine 0200Z 0300Z", vec![2]),
        (0, "mine 0300Z", vec![2]),
        (0, "mine 0300Z", vec![2]),
    ] {
        leader.set_free(free);
        assert_eq!(leader.make_room(), (snapshots.into(), trash), "{free}");
    }
}

#[test]
fn low_space_purge_first_deletes_snapshots_of_the_growing_volume() {
    let mut leader = Leader::with_things_to_purge(true);
    leader.report(V, 0..5, 25);
    leader.set_free(0);
    assert_eq!(leader.make_room(), ("mine 0200Z 0300Z".into(), vec![2, 3, 4]));
}

#[test]
fn locked_snapshot_survives_rotation_low_space_and_trash_purge_until_lock_expiry() {
    let mut leader = Leader::with_things_to_purge(true);
    let locking = |hours| {
        let schedule = Schedule {
            every_ms: HOUR,
            keep: 1,
            lock_ms: Some(hours * HOUR),
            ..Schedule::default()
        };
        update("v", |it| {
            it.settings.schedules = [("hourly".into(), Some(schedule))].into()
        })
    };
    assert_eq!(leader.fixture.refused(locking(201)), Code::InvalidArgument);
    leader.fixture.apply(locking(48)).unwrap();
    leader.work(HOUR);
    assert_eq!(leader.work(HOUR), "mine 0400Z 0500Z");
    leader.report(V, 3..6, 20);
    leader.set_free(0);
    assert_eq!(leader.make_room().0, "mine 0400Z 0500Z");
    leader.fixture.apply(trash("v", false)).unwrap();
    assert_eq!(leader.pass(46 * HOUR), "mine 0400Z 0500Z");
    leader.clocks_agree = false;
    leader.pass(HOUR);
    let volume = VolumeRef::Id(V);
    let name = None;
    leader
        .fixture
        .apply(crate::state::command::RestoreVolume { volume, name })
        .unwrap();
    assert_eq!(leader.pass(0), "mine 0400Z 0500Z");
    leader.clocks_agree = true;
    assert_eq!(leader.pass(0), "mine 0500Z");
}

#[test]
fn nothing_expires_while_the_clocks_disagree() {
    let mut leader = Leader::with_things_to_purge(false);
    leader.clocks_agree = false;
    leader.work(48 * HOUR);
    assert_eq!(leader.make_room(), (ALL.into(), vec![2, 3, 4]));
    leader.clocks_agree = true;
    assert!(leader.make_room().1.is_empty());
}

#[test]
fn unfinished_import_is_rolled_back_before_a_guest_can_attach() {
    for finishes in [false, true] {
        let mut leader = Leader::keeping(1);
        leader.pass(0);
        assert_eq!(leader.import("v", Some(Layer(0)), false), Err(Code::StaleGeneration));
        leader.fixture.apply(attach("v", 1, false)).unwrap();
        let undo = leader.fixture.take(V, "undo");
        leader.import("v", Some(undo), false).unwrap();
        assert_eq!(leader.pass(48 * HOUR), "mine 0000Z undo");
        let head = leader.fixture.0.volumes[&V].layer;
        let volume = VolumeRef::Id(V);
        let size_bytes = 3 * GIB;
        assert_eq!(
            leader
                .fixture
                .apply(GrowVolume {
                    force: true,
                    volume,
                    size_bytes,
                    unresponsive: Vec::new()
                })
                .unwrap_err()
                .code,
            Code::Recovering
        );
        if finishes {
            (0..2).for_each(|_| leader.import("v", None, true).unwrap());
        }
        leader.fixture.release(V, true);
        let early = leader.fixture.0.clone();
        let came = Fixture(early)
            .apply(attach("v", 2, false))
            .map(drop)
            .map_err(|it| it.code);
        assert_eq!(came, if finishes { Ok(()) } else { Err(Code::Recovering) });
        assert!(!leader.pass(0).contains("undo"));
        let state = &leader.fixture.0;
        assert_eq!(
            state.events().any(|(_, it)| it.cause().contains("did not complete")),
            !finishes
        );
        assert_eq!(
            leader.fixture.0.volumes[&V].size_bytes,
            if finishes { 2 * GIB } else { GIB }
        );
        assert!(finishes || leader.fixture.0.volumes[&V].layer != head);
        assert_eq!(leader.import("v", None, true).is_ok(), finishes);
        leader.fixture.apply(attach("v", 2, false)).unwrap();
    }
}

#[test]
fn new_volume_of_abandoned_import_is_deleted() {
    let mut leader = Leader::keeping(1);
    leader.fixture.apply(create("n", GIB)).unwrap();
    leader.fixture.apply(attach("n", 1, false)).unwrap();
    leader.import("n", None, false).unwrap();
    leader.pass(48 * HOUR);
    assert!(!leader.fixture.0.is_deleted(VolumeId(2)));
    leader.fixture.release(VolumeId(2), false);
    leader.pass(0);
    assert!(leader.fixture.0.is_deleted(VolumeId(2)));
}

#[test]
fn trashed_volumes_and_rollback_undo_snapshots_are_purged_after_a_day() {
    let mut leader = Leader::keeping(1);
    leader.fixture.apply(leader.fixture.rollback(Layer(0), false)).unwrap();
    leader.fixture.apply(create("t", GIB)).unwrap();
    leader.fixture.apply(trash("t", false)).unwrap();
    for (ms, stay) in [(24 * HOUR, true), (MINUTE, false)] {
        assert_eq!(leader.pass(ms).contains("undone"), stay);
        assert_eq!(leader.fixture.0.is_deleted(VolumeId(2)), !stay);
    }
}

#[test]
fn scheduled_volumes_are_spread_over_the_interval() {
    for minute in 0..60 {
        let slot = |id, minute| Timing::Spread { every_ms: HOUR }.period(VolumeId(id), minute * MINUTE);
        let due = (1..=600)
            .filter(|id| slot(*id, minute) != slot(*id, minute + 1))
            .count();
        assert!((7..=13).contains(&due), "{due} in minute {minute}");
    }
}

#[test]
fn retained_volume_starts_its_trash_timer_once_only_scheduled_snapshots_remain() {
    let mut leader = Leader::keeping(2);
    leader.work(HOUR);
    let snapshots = &mut leader.fixture.0.volumes.get_mut(&V).unwrap().history.snapshots;
    snapshots.get_mut(&Layer(0)).unwrap().expires_ms = Some(100 * HOUR);
    leader.fixture.apply(retain("v")).unwrap();
    let both = leader.pass(98 * HOUR);
    assert_eq!(both, format!("mine {}", leader.pass(HOUR)));
    assert_eq!(leader.fixture.0.volumes[&V].trash.unwrap().until_ms, Some(124 * HOUR));
}
