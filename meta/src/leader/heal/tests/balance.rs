//! Balancing, levels of fullness, profiles, and their explanations. Devices have 1 TiB, and full groups 3 % of that.

use cairn_proto::replication::Room;

use super::*;
use crate::leader::heal::balance::Phase;
use crate::leader::heal::explain::{Diagnosis, explain};
use crate::leader::retention::ViewBytes;
use crate::state::command::VolumeSettings;
use crate::state::placement::Obstacle;
use crate::state::policy::profiles::{Medium, Profile};

const TIB: u64 = 1 << 40;
const V: VolumeId = VolumeId(1);

impl Story {
    /// A node in each of these racks, and a full volume of so many groups with a guest.
    fn filled(racks: &[&str], groups: u64) -> Story {
        let story = Story::filled_with(racks, create("v", groups * 32 * GIB));
        assert_eq!(story.fixture.0.groups().len() as u64, groups);
        story
    }

    /// Builds the same filled cluster, but with `volume` as its volume.
    fn filled_with(racks: &[&str], volume: CreateVolume) -> Story {
        let mut story = Story::new();
        (story.fixture, story.alive) = (Fixture::new(0), vec![]);
        story.view.reset(story.now);
        racks.iter().for_each(|rack| story.add(rack));
        story.fixture.apply(volume).unwrap();
        story.attach(1, false);
        story.measure();
        story
    }

    fn add(&mut self, rack: &str) {
        let number = self.fixture.0.nodes().len() as u8 + 1;
        self.fixture
            .apply(node(
                &format!("n{number}"),
                ["", rack, ""],
                vec![registration(device(number))],
            ))
            .unwrap();
        self.alive.push(number);
    }

    pub(super) fn uses(number: u8, used_bytes: u64) -> ReportDevices {
        let report = DeviceReport {
            id: device(number),
            capacity_bytes: TIB,
            used_bytes,
            commit_seq: CommitSeq(0),
            failed: false,
            error: String::new(),
        };
        ReportDevices { devices: vec![report] }
    }

    /// The devices report what they hold.
    fn measure(&mut self) {
        for (number, count) in (1..).zip(self.counts()) {
            self.fixture
                .apply(Story::uses(number, count as u64 * 32 * GIB))
                .unwrap();
            self.view.usage.begin_report(device(number));
            let is_held = |id: &&GroupId| self.fixture.0.groups()[*id].in_sync.contains(&device(number));
            for id in self.fixture.0.groups_on(&device(number)).iter().filter(is_held) {
                let views = vec![(
                    Layer(0),
                    ViewBytes {
                        new: 32 * GIB,
                        exclusive: 0,
                    },
                )];
                self.view
                    .usage
                    .record(&self.fixture.0, &device(number), *id, views, None, self.now);
            }
            self.view.usage.end_report(device(number));
        }
    }

    fn counts(&self) -> Vec<usize> {
        let state = &self.fixture.0;
        state
            .devices()
            .keys()
            .map(|id| state.groups().values().filter(|it| it.in_sync.contains(id)).count())
            .collect()
    }

    fn moves(&self) -> Vec<(GroupId, Move)> {
        self.fixture
            .0
            .groups()
            .iter()
            .filter_map(|(id, it)| Some((*id, it.moving.clone()?)))
            .collect()
    }

    fn change(&mut self, id: GroupId, change: impl FnOnce(&mut Group)) {
        let mut group = self.fixture.0.groups()[&id].clone();
        change(&mut group);
        group.in_sync.sort();
        self.fixture.0.put_group(id, group);
    }

    /// Returns the number of moves that the holder has carried out.
    fn move_for_a_second(&mut self) -> usize {
        self.pass(1);
        let moves = self.moves();
        for (id, moving) in &moves {
            self.finish_move(*id, moving);
        }
        moves.len()
    }

    fn finish_move(&mut self, id: GroupId, moving: &Move) {
        self.change(id, |group| {
            group.in_sync.retain(|it| *it != moving.from);
            group.in_sync.push(moving.to);
            (group.stale, group.rebuilding, group.moving) = (vec![moving.from], vec![], None);
        });
    }

    /// The holder carries out all moves for two minutes, and devices report late. Returns the number of moves.
    fn settle(&mut self) -> usize {
        let mut count = 0;
        for second in 0..120 {
            count += self.move_for_a_second();
            if second % 30 == 0 {
                self.measure();
            }
        }
        count
    }

    fn set(&mut self, number: u8, weight: u32, medium: Option<Medium>) {
        let device = device(number);
        let weight = Some(weight);
        let medium = Some(medium);
        self.fixture
            .apply(UpdateDevice {
                device,
                weight,
                medium,
                iops: None,
            })
            .unwrap();
    }

    fn phase(&self) -> Phase {
        self.view.balancing.pools[&None].phase
    }

    fn first_why(&self) -> Diagnosis {
        explain(&self.fixture.0, &self.view, self.now, None, |_| true)
            .0
            .remove(0)
            .diagnosis
    }
}

#[test]
fn new_devices_fill_up_and_no_replica_moves_twice() {
    let mut story = Story::filled(&[""; 3], 22);
    (0..3).for_each(|_| story.add(""));
    assert_eq!(
        (story.settle(), story.counts(), story.phase()),
        (33, vec![11; 6], Phase::Balanced)
    );
    story.set(1, 50, None);
    story.settle();
    assert_eq!((story.counts(), story.settle()), (vec![6, 12, 12, 12, 12, 12], 0));
}

#[test]
fn balancing_keeps_rack_separation_and_reports_it() {
    let mut story = Story::filled(&["a", "b", "c"], 20);
    story.add("a");
    assert_eq!(
        (story.settle(), story.counts(), story.phase()),
        (10, vec![10, 20, 20, 10], Phase::Blocked)
    );
    let (_, obstacles) = story.view.balancing.pools[&None].blocked.as_ref().unwrap();
    assert_eq!(obstacles.counts[&Obstacle::Closer], 2);
    let pool = story.fixture.0.pools(|_| false, |_| 0).remove(0);
    assert_eq!(pool.writable_bytes / GIB, 972 - 640, "the fourth device adds nothing");
}

#[test]
fn draining_replica_without_a_target_does_not_block_the_drain_of_another() {
    let volume = CreateVolume {
        settings: VolumeSettings {
            spread: Spread::Rack,
            ..Default::default()
        },
        ..create("v", GIB)
    };
    let mut story = Story::filled_with(&["a", "b", "c"], volume);
    story.add("c");
    story.add("b");
    for number in [2, 3] {
        let drain = DrainNode {
            node: NodeId(number),
            drain: true,
            unresponsive: vec![],
        };
        story.fixture.apply(drain).unwrap();
    }
    story.dies(5);
    story.pass_with(None, 10);
    let moving = story.group().moving.expect("rack c has a target");
    assert_eq!((moving.from, moving.to), (device(3), device(4)));
}

#[test]
fn device_grown_event_is_logged_only_for_a_significant_capacity_increase() {
    let mut story = Story::filled(&["a", "b", "c"], 1);
    for (capacity_bytes, events) in [(TIB + GIB, 0), (2 * TIB, 1), (2 * TIB, 1), (TIB, 1)] {
        let mut report = Story::uses(1, 0);
        report.devices[0].capacity_bytes = capacity_bytes;
        story.fixture.apply(report).unwrap();
        assert_eq!(story.count(EventKind::DeviceGrown), events, "at {capacity_bytes}");
    }
}

#[test]
fn replicas_that_have_moved_away_count_as_writable_until_they_are_freed() {
    let mut story = Story::filled(&["a", "b", "c"], 20);
    story.add("a");
    assert_eq!((0..60).map(|_| story.move_for_a_second()).sum::<usize>(), 10);
    story.fixture.apply(Story::uses(4, 320 * GIB)).unwrap();
    let leftover = |story: &Story| story.view.usage.leftover_bytes(&story.fixture.0, &device(1)) / GIB;
    assert_eq!((leftover(&story), story.phase()), (320, Phase::Freeing));

    story.add("d");
    let state = &story.fixture.0;
    let usage = &story.view.usage;
    let before = state.pools(|_| false, |id| usage.leftover_bytes(state, id))[0].writable_bytes;
    story.measure();
    let after = story.fixture.0.pools(|_| false, |_| 0)[0].writable_bytes;
    assert_eq!((leftover(&story), after), (0, before));
}

#[test]
fn replicas_move_off_nearly_full_devices_despite_weights_and_do_not_move_back() {
    let mut story = Story::filled(&[""; 3], 29);
    assert_eq!(story.fixture.refused(create("w", GIB)), Code::NoSpace);
    story.add("");
    story.set(4, 1, None);
    assert_eq!(
        (story.settle(), story.counts(), story.settle()),
        (6, vec![27, 27, 27, 6], 0)
    );
}

#[test]
fn a_single_replica_does_not_move_back_before_its_new_device_has_reported_its_space() {
    let mut story = Story::filled_with(&[""; 2], single_replica(32 * GIB));
    // With these weights, the replica fills 31 % of device 1, or 12 % of device 2.
    story.set(1, 10, None);
    story.set(2, 25, None);
    let moves: usize = (0..60).map(|_| story.move_for_a_second()).sum();
    assert_eq!((moves, story.counts()), (1, vec![0, 1]));
}

#[test]
fn moves_stop_for_pause_and_for_repair() {
    let mut story = Story::filled(&[""; 3], 20);
    story.add("");
    for (is_paused, moves) in [
        (false, BALANCE_MOVES_PER_DEVICE),
        (true, 0),
        (false, BALANCE_MOVES_PER_DEVICE),
    ] {
        story
            .fixture
            .apply(ChangeSettings {
                balance_paused: Some(is_paused),
                ..Default::default()
            })
            .unwrap();
        story.pass(15);
        assert_eq!(story.moves().len(), moves);
    }
    let (id, moving) = story.moves().remove(0);
    story.change(id, |group| {
        let other = group.in_sync.iter().position(|it| *it != moving.from).unwrap();
        group.joining.push(group.in_sync.remove(other));
    });
    story.pass(5);
    assert_eq!((story.settle(), story.phase()), (1, Phase::AwaitsRepairs));
}

#[test]
fn ejected_replica_on_full_device_is_rebuilt_once_a_target_exists() {
    let mut story = Story::filled(&[""; 3], 1);
    story.add("");
    story.set(4, 0, None);
    story.fixture.apply(Story::uses(3, TIB / 100 * 95)).unwrap();
    story.configure(&[1, 2], &[]);
    story.pass(2);
    let why = story.first_why();
    let expected = "the device is full; no device can hold the replica: of 4 devices, 3 are already in the replica \
                    group, 1 is at weight 0";
    assert_eq!((why.message.as_str(), story.group().stale), (expected, vec![device(3)]));
    story.set(4, 100, None);
    assert_eq!(story.first_why().reason, "queued");
    story.pass(1);
    assert_eq!(story.group().rebuilding, [device(4)]);
}

#[test]
fn profile_counts_devices_that_have_not_reported_their_medium_yet() {
    let mut story = Story::filled(&[""; 3], 8);
    (1..=2).for_each(|number| story.set(number, 100, Some(Medium::Ssd)));
    let profile = SetProfile {
        name: "p".into(),
        profile: Some(Profile {
            medium: None,
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread: Spread::Host,
            qos: Default::default(),
            on_full: Default::default(),
            compresses: true,
        }),
    };
    story.fixture.apply(profile).unwrap();
}

#[test]
fn volume_stays_on_hdd_or_ssd_until_its_profile_selects_another_medium() {
    let mut story = Story::filled(&[""; 3], 8);
    (0..3).for_each(|_| story.add(""));
    (1..=6).for_each(|number| story.set(number, 100, Some(if number < 4 { Medium::Hdd } else { Medium::Ssd })));
    assert_eq!((story.settle(), story.fixture.0.medium_of(V)), (0, Some(Medium::Hdd)));
    let profile = |medium, spread| SetProfile {
        name: "p".into(),
        profile: Some(Profile {
            medium: Some(medium),
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread,
            qos: Default::default(),
            on_full: Default::default(),
            compresses: true,
        }),
    };
    assert_eq!(
        story.fixture.refused(profile(Medium::Hdd, Spread::Rack)),
        Code::NotEnoughDevices
    );
    story.fixture.apply(profile(Medium::Hdd, Spread::Host)).unwrap();
    story
        .fixture
        .apply(crate::state::volumes::labels::tests::update("v", |it| {
            it.settings.profile = Some("p".into())
        }))
        .unwrap();
    story.fixture.apply(profile(Medium::Ssd, Spread::Host)).unwrap();
    assert_eq!((story.settle(), story.counts()), (24, vec![0, 0, 0, 8, 8, 8]));

    let unforced = |name, bytes| CreateVolume {
        force: false,
        ..create(name, bytes)
    };
    assert_eq!(
        story.fixture.refused(unforced("w", 4 * TIB - 255 * GIB)),
        Code::Overcommitted
    );
    story.fixture.apply(unforced("w", 4 * TIB - 256 * GIB)).unwrap();
    story.fixture.apply(Story::uses(4, TIB / 10 * 9)).unwrap();
    assert_eq!(
        (story.fixture.refused(create("x", GIB)), story.counts()[0]),
        (Code::NoSpace, 0)
    );
}

#[test]
fn days_until_full_forecast_ignores_a_one_day_usage_spike() {
    let mut state = Fixture::new(1).0;
    let forecasts = Vec::from_iter((1..).zip([10, 20, 30, 700, 710]).map(|(day, gib)| {
        let time_ms = day * 86_400_000;
        let command = Story::uses(1, gib * GIB).into();
        state
            .apply(&Logged {
                time_ms,
                by: None,
                command,
            })
            .unwrap();
        state.days_until_full(&state.pools(|_| false, |_| 0)[0], time_ms)
    }));
    assert_eq!(forecasts, [None, None, None, Some(27), Some(26)]);
}

impl Story {
    /// The devices report that each group uses `bytes(index)` bytes.
    fn measure_thin(&mut self, bytes: impl Fn(u8) -> u64) {
        for number in 1..=self.fixture.0.nodes().len() as u8 {
            let groups = self.fixture.0.groups().iter();
            let held = Vec::from_iter(
                groups
                    .filter(|(_, it)| it.in_sync.contains(&device(number)))
                    .map(|it| *it.0),
            );
            let used = held.iter().map(|id| bytes(id.index.0)).sum();
            self.fixture.apply(Story::uses(number, used)).unwrap();
            self.view.usage.begin_report(device(number));
            for id in held {
                let size = ViewBytes {
                    new: bytes(id.index.0),
                    exclusive: 0,
                };
                self.view.usage.record(
                    &self.fixture.0,
                    &device(number),
                    id,
                    vec![(Layer(0), size)],
                    None,
                    self.now,
                );
            }
            self.view.usage.end_report(device(number));
        }
    }

    /// Three nodes with a volume of `size` bytes whose groups use `bytes(index)` bytes, and three new nodes.
    fn thin_and_grown(size: u64, bytes: impl Fn(u8) -> u64 + Copy) -> Story {
        let mut story = Story::filled_with(&[""; 3], create("v", size));
        story.measure_thin(bytes);
        (0..3).for_each(|_| story.add(""));
        story.measure_thin(bytes);
        story
    }

    fn settle_thin(&mut self, bytes: impl Fn(u8) -> u64 + Copy) -> usize {
        let second = |_| {
            let moves = self.move_for_a_second();
            self.measure_thin(bytes);
            moves
        };
        (0..120).map(second).sum()
    }

    fn room(&self) -> Vec<Room> {
        let state = &self.fixture.0;
        let of_group = |group| self.view.room_in(state, &state.volumes()[&V], group, |_| true);
        state.groups().values().map(of_group).collect()
    }
}

#[test]
fn the_unwritten_groups_of_a_thin_volume_spread_over_new_devices() {
    // A file system has touched each group in the second case.
    for touched in [0, GIB / 32] {
        let bytes = |index| if index < 10 { 64 * GIB } else { touched };
        let mut story = Story::thin_and_grown(2 * TIB, bytes);
        story.settle_thin(bytes);
        let counts = story.counts();
        assert!(counts.iter().all(|count| (15..=17).contains(count)), "{counts:?}");
        assert_eq!(story.settle_thin(bytes), 0);
    }
}

#[test]
fn empty_group_moves_again_only_when_no_data_is_moving() {
    let bytes = |index: u8| if index < 10 { 64 * GIB } else { 0 };
    let mut story = Story::thin_and_grown(2 * TIB, bytes);
    let mut moved = std::collections::BTreeSet::new();
    // The holder finishes only the moves of empty replicas.
    for _ in 0..30 {
        story.pass(1);
        for (id, moving) in story.moves().into_iter().filter(|(id, _)| bytes(id.index.0) == 0) {
            assert!(moved.insert(id), "group {id} moves twice");
            story.finish_move(id, &moving);
        }
        story.measure_thin(bytes);
    }
    assert!(!moved.is_empty() && !story.moves().is_empty());
    let members = |story: &Story| Vec::from_iter(moved.iter().map(|id| story.fixture.0.groups()[id].in_sync.clone()));
    let before = members(&story);
    story.settle_thin(bytes);
    assert_ne!(members(&story), before);
}

#[test]
fn empty_replicas_are_exempt_from_the_per_device_move_limit() {
    let mut story = Story::thin_and_grown(2 * TIB, |_| 0);
    let at_once = (0..30).map(|_| story.move_for_a_second()).max().unwrap();
    assert!(at_once >= 24, "{at_once}");
}

#[test]
fn empty_replicas_are_not_rebalanced_if_they_cannot_overfill_their_device() {
    assert_eq!(Story::thin_and_grown(TIB / 2, |_| 0).settle_thin(|_| 0), 0);
}

#[test]
fn full_device_expects_free_space_only_while_rebalancing_has_a_target() {
    let mut story = Story::filled(&["a", "b", "c"], 31);
    story.pass(15);
    assert!(story.room().iter().all(|room| *room == Room::Exhausted));
    story.add("a");
    assert!(!story.room().contains(&Room::Exhausted), "no round has seen the device");
    story.add("b");
    story.measure();
    story.pass(2);
    assert!(story.moves().is_empty() && story.room().iter().all(|room| *room == Room::Expected));
    for number in [4, 5] {
        story.set(number, 0, None);
    }
    story.pass(5);
    assert!(story.room().iter().all(|room| *room == Room::Exhausted));
}
