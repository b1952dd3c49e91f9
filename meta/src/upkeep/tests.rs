//! A leader with a clock that the test moves.

use cairn_proto::ids::{GroupId, GroupIndex};

use super::*;
use crate::conductor::Action;
use crate::heal::View;
use crate::state::catalog::Schedule;
use crate::state::catalog::tests::update;
use crate::state::command::Logged;
use crate::state::history::tests::{V, clone};
use crate::state::tests::{Fixture, GIB, attach, create, device};
use crate::state::trash::tests::trash;

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

struct Leader {
    fixture: Fixture,
    upkeep: Upkeep,
    conductor: Conductor,
    usage: Usage,
    read: Option<Layer>,
    unix_ms: u64,
    failures: Vec<String>,
}

impl Leader {
    /// Volume `v` has the snapshot `mine`, and an hourly schedule.
    fn keeping(keep: u32) -> Leader {
        let mut fixture = Fixture::with_volume();
        fixture.take(V, "mine");
        fixture
            .apply(update("v", |it| {
                it.schedules = [("hourly".into(), Some(Schedule { every_ms: HOUR, keep }))].into()
            }))
            .unwrap();
        let (upkeep, conductor, usage, failures) = Default::default();
        Leader {
            fixture,
            upkeep,
            conductor,
            usage,
            read: None,
            unix_ms: 0,
            failures,
        }
    }

    /// Lets time pass, and does all that is due then. Returns the names of the snapshots, without their date.
    fn pass(&mut self, ms: u64) -> String {
        self.unix_ms += ms;
        let (state, unix_ms) = (&mut self.fixture.0, self.unix_ms);
        let now = Time::ZERO + Duration::from_millis(unix_ms);
        let logged = |command| Logged {
            time_ms: unix_ms,
            by: None,
            command,
        };
        for _ in 0..8 {
            let moment = Moment {
                state,
                usage: &self.usage,
                is_read: &|_, layer| self.read == Some(layer),
                is_in_doubt: &|_| false,
                now,
                unix_ms,
            };
            let plan = self.upkeep.plan(&moment, &mut self.conductor);
            self.failures.extend(plan.failures);
            for command in plan.commands {
                state.apply(&logged(command)).unwrap();
            }
            for action in self.conductor.step(state, &mut View::default(), now) {
                if let Action::Propose { proposal, command, .. } = action {
                    self.conductor.applied(proposal, state.apply(&logged(command)));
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

    fn set_free(&mut self, bytes_of_1000: u64) {
        for device in self.fixture.0.devices.values_mut() {
            (device.capacity_bytes, device.used_bytes) = (1000, 1000 - bytes_of_1000);
        }
    }
}

#[test]
fn a_schedule_skips_idle_hours_makes_up_once_and_keeps_its_number() {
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
    assert!(leader.upkeep.failing().any(|(_, why)| why.contains("5 % free")));
    leader.set_free(500);
    assert_eq!(leader.pass(MINUTE), "mine 0001Z");
    assert_eq!(leader.upkeep.failing().count(), 0);
}

#[test]
fn short_space_takes_just_enough_of_the_trash_and_then_of_scheduled_snapshots() {
    let mut leader = Leader::keeping(9);
    for volume in (2..5).map(VolumeId) {
        leader.work(HOUR);
        leader.fixture.apply(create("t", GIB)).unwrap();
        leader.fixture.apply(trash("t", false)).unwrap();
        let views = vec![(Layer(0), ViewBytes { new: 20, exclusive: 20 })];
        leader.usage.heard(
            &leader.fixture.0,
            &device(1),
            GroupId {
                volume,
                index: GroupIndex(0),
            },
            views,
        );
    }
    for (free, told, volumes, snapshots) in [
        (100, true, 4, "mine 0100Z 0200Z 0300Z"),
        (70, true, 2, "mine 0100Z 0200Z 0300Z"),
        (70, true, 1, "mine 0200Z 0300Z"),
        (70, false, 1, "mine 0200Z 0300Z"),
        (70, true, 1, "mine 0300Z"),
        (0, true, 1, "mine 0300Z"),
    ] {
        leader.set_free(free);
        leader.fixture.0.volumes.get_mut(&V).unwrap().history.told = told;
        assert_eq!(leader.pass(ROOM_INTERVAL_MS), snapshots);
        assert_eq!(leader.fixture.0.volumes.len(), volumes);
    }
}

#[test]
fn the_trash_and_undone_states_stay_for_a_day() {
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
fn volumes_take_their_turns_all_over_the_interval() {
    for minute in 0..60 {
        let slot = |id, minute| schedule::slot(VolumeId(id), HOUR, minute * MINUTE);
        let due = (1..=600)
            .filter(|id| slot(*id, minute) != slot(*id, minute + 1))
            .count();
        assert!((7..=13).contains(&due), "{due} in minute {minute}");
    }
}
