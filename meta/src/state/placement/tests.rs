//! Placement in clusters that have more devices than one sample, and with devices that are absent.

use super::*;
use crate::state::command::{CreateVolume, VolumeSettings};
use crate::state::model::Spread;
use crate::state::tests::{Fixture, GIB, create, device, node, registration};

fn add_node(fixture: &mut Fixture, rack: &str, numbers: std::ops::Range<u8>) {
    let name = format!("n{}", numbers.start);
    let devices = numbers.map(|number| registration(device(number))).collect();
    fixture.apply(node(&name, ["", rack, ""], devices)).unwrap();
}

/// Devices 1 to 200, on 50 nodes in two racks.
fn large() -> Fixture {
    let mut fixture = Fixture::new(0);
    for node in 0..50u8 {
        add_node(
            &mut fixture,
            ["a", "b"][usize::from(node % 2)],
            node * 4 + 1..node * 4 + 5,
        );
    }
    fixture
}

/// Creates volumes of 8 groups, without the checks of [`Fixture::apply`].
fn fill(state: &mut State, count: usize) {
    for _ in 0..count {
        let command = create(&format!("v{}", state.last_volume), 256 * GIB);
        state.create_volume(0, &command).unwrap();
    }
    state.update_lookup();
}

#[test]
fn sampled_placement_balances_devices_and_uses_a_newly_added_one() {
    let mut fixture = large();
    fill(&mut fixture.0, 250);
    for id in fixture.0.devices.keys() {
        let groups = fixture.0.groups_on(id).len();
        let sets = fixture.0.device_entry(id).copysets.len();
        assert!((25..=35).contains(&groups), "{groups} groups, and the mean is 30");
        assert!(sets <= COPYSETS_PER_DEVICE, "{sets} replica sets");
    }
    add_node(&mut fixture, "a", 201..202);
    fill(&mut fixture.0, 30);
    let groups = fixture.0.groups_on(&device(201)).len();
    assert!(groups >= 15, "the new device has {groups} groups");

    let mut restored = State::decode(&fixture.0.encode()).unwrap();
    fill(&mut restored, 3);
    fill(&mut fixture.0, 3);
    assert!(
        restored == fixture.0,
        "a member that starts from a snapshot places alike"
    );
}

#[test]
fn the_only_device_that_fits_is_found_among_many() {
    let mut fixture = large();
    add_node(&mut fixture, "c", 201..202);
    for number in 0..10 {
        fixture
            .apply(CreateVolume {
                settings: VolumeSettings {
                    spread: Spread::Rack,
                    ..Default::default()
                },
                ..create(&format!("v{number}"), GIB)
            })
            .unwrap();
    }
    assert_eq!(fixture.0.groups_on(&device(201)).len(), 10);
    add_node(&mut fixture, "c", 202..203);
    let state = &fixture.0;
    let mut spares = SpareSelector::new(state, |id| *id == device(201), |_| None);
    for id in state.groups.keys() {
        assert_eq!(
            spares.choose(&spares.vacancy(*id, device(201)), |_| true),
            Some(device(202))
        );
    }
}

#[test]
fn a_lack_of_spares_does_not_cost_a_scan_for_each_group() {
    let mut fixture = large();
    for number in 0..20 {
        fixture.apply(create(&format!("v{number}"), GIB)).unwrap();
    }
    let state = &fixture.0;
    // Only one device can take replicas, and the first group may not use it.
    let only = state.groups.values().next().unwrap().in_sync[1];
    let host = state.devices[&only].node;
    let mut spares = SpareSelector::new(state, |id| *id != only, |_| Some(0));
    let mut without_spare = SpareSelector::new(state, |_| true, |_| Some(0));
    let visits = std::cell::Cell::new(0);
    let count_visit = |_: &DeviceId| {
        visits.set(visits.get() + 1);
        true
    };
    for (id, group) in &*state.groups {
        let lost = group.in_sync[0];
        assert_eq!(
            without_spare.choose(&without_spare.vacancy(*id, lost), count_visit),
            None
        );
        let is_apart = group.in_sync[1..]
            .iter()
            .all(|member| state.devices[member].node != host);
        assert_eq!(spares.has(*id, lost), is_apart && lost != only, "{id}");
    }
    assert!(visits.get() <= 2 * state.devices.len(), "{visits:?}");
}

#[test]
fn placement_uses_a_down_device_only_as_last_resort_and_with_a_write_quorum_up() {
    let without = |name: &str, numbers: &[u8]| CreateVolume {
        unresponsive: numbers.iter().copied().map(device).collect(),
        ..create(name, 1024 * GIB)
    };
    let mut fixture = Fixture::new(4);
    fixture.apply(without("whole", &[1])).unwrap();
    assert!(fixture.0.groups_on(&device(1)).is_empty());

    fixture.apply(without("short", &[1, 2])).unwrap();
    assert_eq!(fixture.0.unhealthy_groups().len(), 32);
    for (_, group) in fixture.0.groups_of(VolumeId(2)) {
        assert_eq!(
            (&group.in_sync[..], group.stale.len()),
            (&[device(3), device(4)][..], 1)
        );
    }
    for command in [
        without("v", &[1, 2, 3]),
        CreateVolume {
            settings: VolumeSettings {
                allow_single_replica: true,
                ..Default::default()
            },
            ..without("v", &[1, 2, 3])
        },
        CreateVolume {
            settings: VolumeSettings {
                write_quorum: 3,
                ..Default::default()
            },
            ..without("v", &[1, 2])
        },
        CreateVolume {
            settings: VolumeSettings {
                replicas: 5,
                write_quorum: 3,
                ..Default::default()
            },
            ..without("v", &[])
        },
    ] {
        assert_eq!(fixture.refused(command), Code::NotEnoughDevices);
    }
}
