//! Replacing members, and what is written down.

use std::cell::Cell;

use cairn_api::Code as ErrorCode;
use cairn_proto::ids::*;

use crate::limits::*;
use crate::state::command::*;
use crate::state::events::EventKind;
use crate::state::model::*;
use crate::state::placement::SpareSelector;
use crate::state::tests::{Fixture, GIB, attach, by_name, create, device, node, registration};

const FIRST: GroupId = GroupId {
    volume: VolumeId(1),
    index: GroupIndex(0),
};

fn replace(epoch: u64, lost: u8, spare: Option<u8>) -> ReplaceMember {
    ReplaceMember {
        volume: FIRST.volume,
        index: FIRST.index,
        epoch: Epoch(epoch),
        lost: device(lost),
        spare: spare.map(device),
        keeps_listed: false,
        cause: "it was down for 600 s".into(),
    }
}

/// A volume on devices 1 to 3 of so many, held by a client.
fn fixture(nodes: u8) -> Fixture {
    let mut fixture = Fixture::new(nodes);
    fixture.apply(create("v", GIB)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(
        fixture.0.groups()[&FIRST].in_sync,
        [device(1), device(2), device(3)],
        "the others are free"
    );
    fixture
}

fn group(fixture: &Fixture) -> Group {
    fixture.0.groups()[&FIRST].clone()
}

fn kinds(fixture: &Fixture) -> Vec<EventKind> {
    fixture.0.events().map(|(_, event)| event.kind()).collect()
}

#[test]
fn spare_replaces_lost_member_and_is_filled() {
    let mut fixture = fixture(4);
    assert_eq!(
        fixture.refused(replace(1, 3, Some(4))),
        ErrorCode::InvalidConfiguration,
        "who is in sync may hold the only replica of something: its coordinator must eject it first"
    );
    fixture.configure(1, 1, &[1, 2], &[]).unwrap();
    assert_eq!(fixture.refused(replace(1, 3, Some(4))), ErrorCode::StaleEpoch);
    fixture.apply(replace(2, 3, Some(4))).unwrap();
    let now = group(&fixture);
    assert_eq!((now.epoch, now.in_sync.len()), (Epoch(3), 2));
    assert_eq!(
        (now.stale.clone(), now.rebuilding.clone()),
        (vec![device(4)], vec![device(4)])
    );
    // The holder's change that was on its way when the spare came is told what is now.
    assert_eq!(fixture.configure(1, 2, &[1, 2], &[3]), Ok(Some(ErrorCode::StaleEpoch)));
    assert!(
        !fixture.0.may_drop_replica(FIRST, &device(3), Epoch(1)),
        "it may be needed until the group is whole"
    );
    let releases = fixture.0.releases();
    fixture.configure(1, 3, &[1, 2], &[4]).unwrap();
    assert_eq!(group(&fixture).rebuilding, [device(4)]);
    fixture.configure(1, 4, &[1, 2, 4], &[]).unwrap();
    let whole = group(&fixture);
    assert!(whole.stale.is_empty() && whole.rebuilding.is_empty());
    assert!(
        fixture.0.may_drop_replica(FIRST, &device(3), Epoch(1))
            && !fixture.0.may_drop_replica(FIRST, &device(4), Epoch(1))
    );
    let last = group(&fixture).epoch;
    assert!(
        !fixture.0.may_drop_replica(FIRST, &device(3), last),
        "it was named just now"
    );
    assert_eq!(fixture.0.releases(), releases + 1, "inventories are to be looked at");
    let tail = &kinds(&fixture)[kinds(&fixture).len() - 4..];
    use EventKind::*;
    assert_eq!(tail, [Ejected, Replaced, Joining, Admitted]);
}

#[test]
fn spare_must_be_healthy_new_to_group_and_in_separate_failure_domain() {
    let mut fixture = fixture(5);
    // Another device of node 1, and one that has forgotten something.
    fixture
        .apply(node(
            "n1",
            [""; 3],
            vec![registration(device(1)), registration(device(6))],
        ))
        .unwrap();
    for (run, seq) in [(2, 9), (3, 8)] {
        let found = DeviceRegistration {
            commit_seq: CommitSeq(seq),
            confirms_lost_writes: run == 3,
            ..registration(device(5))
        };
        let started = RegisterNode {
            run: [run; 16],
            ..node("n5", [""; 3], vec![found])
        };
        fixture.apply(started).unwrap();
    }
    fixture.configure(1, 1, &[1, 2], &[3]).unwrap();
    for (spare, why) in [
        (1, "in sync"),
        (3, "lost itself"),
        (5, "it has forgotten something"),
        (6, "on the host of device 1"),
    ] {
        assert_eq!(
            fixture.refused(replace(2, 3, Some(spare))),
            ErrorCode::InvalidConfiguration,
            "{why}"
        );
    }
    assert_eq!(fixture.refused(replace(2, 3, Some(77))), ErrorCode::DeviceNotFound);
    assert_eq!(
        fixture.refused(replace(2, 3, None)),
        ErrorCode::InvalidConfiguration,
        "two members are too few"
    );
    assert_eq!(
        fixture.refused(replace(2, 4, Some(5))),
        ErrorCode::InvalidConfiguration,
        "no member"
    );
    let elsewhere = ReplaceMember {
        index: GroupIndex(1),
        ..replace(2, 3, Some(4))
    };
    assert_eq!(fixture.refused(elsewhere), ErrorCode::VolumeNotFound);
    // A joining member can be lost as well; and a device on the host of the lost one is as good as another.
    fixture
        .apply(node(
            "n3",
            [""; 3],
            vec![registration(device(3)), registration(device(7))],
        ))
        .unwrap();
    fixture.apply(replace(2, 3, Some(7))).unwrap();
    let now = group(&fixture);
    assert_eq!((now.joining, now.stale), (vec![], vec![device(7)]));
    fixture.apply(replace(3, 7, Some(4))).unwrap();
    assert_eq!(group(&fixture).rebuilding, [device(4)], "a spare can be lost too");
}

#[test]
fn lost_member_of_the_last_quorum_stays_listed_until_the_group_regains_quorum() {
    let mut fixture = Fixture::new(4);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                replicas: 2,
                allow_single_replica: true,
                ..Default::default()
            },
            ..create("v", GIB)
        })
        .unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.configure(1, 1, &[1], &[]).unwrap();
    assert_eq!(group(&fixture).rescue, [device(1), device(2)]);
    assert_eq!(fixture.refused(replace(2, 2, None)), ErrorCode::InvalidConfiguration);
    fixture.apply(replace(2, 2, Some(3))).unwrap();
    let now = group(&fixture);
    assert_eq!(now.rescue, [device(1), device(2)]);
    assert_eq!(
        now.stale,
        [device(2), device(3)],
        "device 2 finds itself named if it comes back"
    );
    fixture.configure(1, 3, &[1], &[3]).unwrap();
    fixture.configure(1, 4, &[1, 3], &[]).unwrap();
    let now = group(&fixture);
    assert_eq!((now.rescue.len(), now.stale.clone()), (0, vec![device(2)]));
    // Now it is one too many.
    fixture.apply(replace(now.epoch.0, 2, None)).unwrap();
    assert!(fixture.0.may_drop_replica(FIRST, &device(2), Epoch(1)));
    assert_eq!(kinds(&fixture).last(), Some(&EventKind::Released));
}

#[test]
fn new_disk_replaces_dead_one_on_same_host_with_only_two_replicas() {
    for allow_single_replica in [true, false] {
        let mut fixture = Fixture::new(2);
        let volume = CreateVolume {
            settings: VolumeSettings {
                replicas: 2,
                allow_single_replica,
                ..Default::default()
            },
            ..create("v", GIB)
        };
        fixture.apply(volume).unwrap();
        fixture.apply(attach("v", 1, false)).unwrap();
        let disks = vec![registration(device(2)), registration(device(3))];
        fixture.apply(node("n2", [""; 3], disks)).unwrap();
        if allow_single_replica {
            // It was ejected, and may come back with data of the rescue set.
            fixture.configure(1, 1, &[1], &[]).unwrap();
            fixture.apply(replace(2, 2, Some(3))).unwrap();
            assert_eq!(group(&fixture).stale, [device(2), device(3)]);
        } else {
            let moved = MoveMember {
                purpose: MovePurpose::Safety,
                volume: FIRST.volume,
                index: FIRST.index,
                epoch: Epoch(1),
                from: device(2),
                to: device(3),
                cause: "it was down for 600 s".into(),
            };
            fixture.apply(moved).unwrap();
            assert_eq!(group(&fixture).rebuilding, [device(3)]);
        }
    }
}

#[test]
fn reformatted_device_can_replace_itself() {
    let mut fixture = fixture(3);
    fixture.configure(1, 1, &[1, 2], &[]).unwrap();
    let fresh = DeviceId {
        incarnation: Incarnation(2),
        ..device(3)
    };
    fixture.apply(node("n3", [""; 3], vec![registration(fresh)])).unwrap();
    assert_eq!(kinds(&fixture).last(), Some(&EventKind::DeviceReformatted));
    let own = ReplaceMember {
        spare: Some(fresh),
        ..replace(2, 3, None)
    };
    fixture.apply(own).unwrap();
    assert_eq!(group(&fixture).stale, [fresh]);
}

#[test]
fn device_outage_and_return_are_recorded_once() {
    let mut fixture = fixture(3);
    let note = |number, unresponsive| DeviceNote {
        absent_ms: 0,
        id: device(number),
        unresponsive,
        cause: "its node is down".into(),
    };
    let before = fixture.0.last_event();
    let devices = vec![note(1, true), note(2, false), note(77, true)];
    fixture
        .apply(NoteDevices {
            devices: devices.clone(),
        })
        .unwrap();
    fixture.apply(NoteDevices { devices }).unwrap();
    let noted: Vec<_> = fixture.0.events_after(before).collect();
    assert_eq!(noted.len(), 1, "only what has changed, of devices that are known");
    assert_eq!(
        (noted[0].1.kind(), noted[0].1.device),
        (EventKind::DeviceDown, Some(device(1)))
    );
    assert_eq!(noted[0].1.message(), "device 01010101 of node `n1` is down");
    fixture
        .apply(node("n1", [""; 3], vec![registration(device(1))]))
        .unwrap();
    assert!(
        fixture.0.devices()[&device(1)].unresponsive,
        "until it is heard of for a while"
    );
    fixture
        .apply(NoteDevices {
            devices: vec![note(1, false)],
        })
        .unwrap();
    assert_eq!(kinds(&fixture).last(), Some(&EventKind::DeviceBack));
    let many = vec![note(1, true); REPORTS_MAX + 1];
    assert_eq!(
        fixture.refused(NoteDevices { devices: many }),
        ErrorCode::InvalidArgument
    );
}

#[test]
fn volume_events_include_their_cause() {
    let mut fixture = fixture(3);
    fixture.apply(attach("v", 2, true)).unwrap();
    let repair = Attach {
        repair_worker: true,
        displace: Generation::new(2),
        ..attach("v", 3, false)
    };
    fixture.apply(repair).unwrap();
    let detach = Detach {
        table_revision: None,
        revision: Default::default(),
        volume: by_name("v"),
        generation: Generation::new(3).unwrap(),
        replicas_equal: true,
        next_write: None,
    };
    fixture.apply(detach.clone()).unwrap();
    fixture.apply(detach).unwrap();
    let told: Vec<(&str, String)> = fixture
        .0
        .events()
        .filter(|(_, event)| event.name == "v")
        .map(|(_, event)| (event.kind().as_str(), event.cause()))
        .collect();
    let expected = [
        ("volume-created", ""),
        ("attached", ""),
        ("taken-over", "the attachment was forced"),
        (
            "repair-worker-began",
            "the previously attached client is not responding",
        ),
        ("repair-worker-done", ""),
    ];
    assert_eq!(told, expected.map(|(kind, cause)| (kind, cause.to_string())));
}

#[test]
fn a_device_that_leaves_many_groups_of_a_volume_makes_one_event() {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", 128 * GIB)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    let count = fixture.0.volumes()[&VolumeId(1)].group_count();
    assert!(count > 2);
    let change = |index| GroupChange {
        index: GroupIndex(index),
        epoch: Epoch(1),
        in_sync: vec![device(1), device(2)],
        joining: vec![],
        cause: "slow".into(),
    };
    let before = fixture.0.last_event();
    let configure = ConfigureGroups {
        volume: by_name("v"),
        generation: Generation::new(1).unwrap(),
        changes: (0..count).map(change).collect(),
    };
    fixture.apply(configure.clone()).unwrap();
    fixture.apply(configure).unwrap();
    let noted: Vec<_> = fixture.0.events_after(before).map(|(_, event)| event).collect();
    assert_eq!(noted.len(), 1, "and the repetition none");
    let words = format!("groups 0-{} of volume `v`", count - 1);
    assert!(noted[0].message().contains(&words), "{}", noted[0].message());
    assert_eq!((noted[0].cause().as_str(), noted[0].group), ("slow", None));
}

#[test]
fn failed_spare_search_is_shared_by_groups_with_same_members() {
    let mut fixture = Fixture::new(0);
    let register = |fixture: &mut Fixture, number: u8, capacity_bytes, used_bytes| {
        let registration = DeviceRegistration {
            capacity_bytes,
            used_bytes,
            ..registration(device(number))
        };
        let name = format!("n{number}");
        fixture.apply(node(&name, [""; 3], vec![registration])).unwrap();
    };
    (1..=3).for_each(|number| register(&mut fixture, number, 1 << 40, 100 * GIB));
    for number in 0..50 {
        fixture.apply(create(&format!("large{number}"), 20 * GIB)).unwrap();
        fixture.apply(attach(&format!("large{number}"), 1, false)).unwrap();
    }
    fixture.apply(create("small", GIB)).unwrap();
    register(&mut fixture, 4, 10 * GIB, 0);

    let state = &fixture.0;
    let mut spares = SpareSelector::new(state, |unresponsive| *unresponsive == device(3), |_| None);
    let looked_at = Cell::new(0);
    let chosen = state.groups().keys().filter_map(|id| {
        let may = |_: &DeviceId| {
            looked_at.set(looked_at.get() + 1);
            true
        };
        let spare = spares.choose(&spares.vacancy(*id, device(3)), may)?;
        Some((id.volume, spare))
    });
    assert_eq!(
        chosen.collect::<Vec<_>>(),
        [(VolumeId(51), device(4))],
        "the small one has room"
    );
    assert_eq!(
        looked_at.get(),
        2 * state.devices().len(),
        "for the first large one and the small one"
    );
}
