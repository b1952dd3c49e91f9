//! Removal, maintenance and settings in the state machine.

use cairn_api::Code;
use cairn_proto::ids::*;

use crate::limits::{GONE_KEPT_MS, MAINTENANCE_MS_MAX};
use crate::state::command::*;
use crate::state::model::*;
use crate::state::replicas::outage::Outage;
use crate::state::tests::{Fixture, GIB, create, device, node, registration};

/// Five nodes, and a volume on the first three.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new(3);
    fixture.apply(create("v", GIB)).unwrap();
    fixture.apply(start(4, 1)).unwrap();
    fixture.apply(start(5, 1)).unwrap();
    fixture
}

fn start(number: u8, run: u8) -> RegisterNode {
    RegisterNode {
        run: [run; 16],
        ..node(&format!("n{number}"), [""; 3], vec![registration(device(number))])
    }
}

fn maintenance(node: u64, duration_ms: u64) -> SetMaintenance {
    SetMaintenance {
        node: NodeId(node),
        duration_ms,
        force: false,
        unresponsive: vec![],
    }
}

#[test]
fn only_empty_node_or_device_is_removed_and_removal_is_permanent() {
    let mut fixture = fixture();
    assert_eq!(fixture.refused(RemoveNode { node: NodeId(1) }), Code::HoldsReplicas);
    assert_eq!(fixture.refused(RemoveDevice { device: device(1) }), Code::HoldsReplicas);
    fixture.apply(RemoveNode { node: NodeId(4) }).unwrap();
    fixture.apply(RemoveDevice { device: device(5) }).unwrap();
    for number in [4, 5] {
        fixture.apply(start(number, 2)).unwrap();
        assert_eq!(fixture.0.devices()[&device(number)].state, DeviceState::Removed);
    }
    assert_eq!(fixture.0.nodes().len(), 4);
    fixture
        .apply(node("n4", [""; 3], vec![registration(device(6))]))
        .unwrap();
    assert_eq!(
        fixture.0.devices()[&device(6)].node,
        NodeId(6),
        "the name is free, the id is not"
    );
}

#[test]
fn removed_device_records_are_dropped_after_30_days_unless_a_group_lists_them() {
    let mut fixture = fixture();
    fixture.apply(RemoveNode { node: NodeId(5) }).unwrap();
    for number in [1, 4] {
        let mut formatted = start(number, 2);
        formatted.devices[0].id.incarnation = Incarnation(2);
        fixture.apply(formatted).unwrap();
    }
    assert_eq!(fixture.0.due_expiry(GONE_KEPT_MS), None);
    fixture.apply(fixture.0.due_expiry(GONE_KEPT_MS + 5).unwrap()).unwrap();
    let kept = [1, 4, 5].map(|number| fixture.0.devices().contains_key(&device(number)));
    assert_eq!((kept, fixture.0.due_expiry(u64::MAX)), ([true, false, false], None));
    assert_eq!(State::decode(&fixture.0.encode()).unwrap(), fixture.0);
}

#[test]
fn maintenance_is_refused_if_a_volume_would_stop() {
    let mut fixture = fixture();
    assert_eq!(
        fixture.refused(SetMaintenance {
            unresponsive: vec![device(2)],
            ..maintenance(1, 100)
        }),
        Code::WouldStop
    );
    assert_eq!(
        fixture.refused(maintenance(1, MAINTENANCE_MS_MAX + 1)),
        Code::InvalidArgument
    );
    fixture.apply(maintenance(1, 100)).unwrap();
    assert_eq!(fixture.refused(maintenance(2, 100)), Code::WouldStop);
    fixture.apply(maintenance(4, 100)).unwrap();
    fixture
        .apply(SetMaintenance {
            force: true,
            ..maintenance(2, 100)
        })
        .unwrap();
}

#[test]
fn maintenance_ends_on_restart_timeout_or_request() {
    let ends: [Command; 3] = [
        start(1, 2).into(),
        Expire { now_ms: 105 }.into(),
        maintenance(1, 0).into(),
    ];
    for end in ends {
        let mut fixture = fixture();
        fixture.apply(maintenance(1, 100)).unwrap();
        fixture.apply(start(1, 1)).unwrap();
        fixture.apply(Expire { now_ms: 104 }).unwrap();
        assert!(fixture.0.is_in_maintenance(&device(1)));
        fixture.apply(end).unwrap();
        assert!(!fixture.0.is_in_maintenance(&device(1)));
    }
}

#[test]
fn outage_preview_reports_single_replicas_and_other_stoppable_nodes() {
    let state = fixture().0;
    let mut outage = Outage::new(&state, [device(4)], |_, _| true);
    assert_eq!(
        [1, 2, 3, 5].map(|node| outage.try_stop(NodeId(node))),
        [true, false, false, true]
    );
    let mut pair = Fixture::new(2);
    for (name, allow_single_replica) in [("strict", false), ("single", true)] {
        pair.apply(CreateVolume {
            settings: VolumeSettings {
                replicas: 2,
                allow_single_replica,
                ..Default::default()
            },
            ..create(name, GIB)
        })
        .unwrap();
    }
    let outage = Outage::new(&pair.0, [device(1)], |_, _| true);
    assert_eq!(
        (outage.stopped, outage.one_replica_left),
        ([VolumeId(1)].into(), [VolumeId(2)].into())
    );
}

#[test]
fn device_is_not_drained_without_target() {
    let mut fixture = fixture();
    let drain = |unresponsive| DrainDevice {
        device: device(1),
        drain: true,
        unresponsive,
    };
    assert_eq!(
        fixture.refused(drain(vec![device(4), device(5)])),
        Code::NotEnoughDevices
    );
    fixture.apply(drain(vec![])).unwrap();
    fixture.apply(start(1, 2)).unwrap();
    fixture.apply(create("w", 500 * GIB)).unwrap();
    assert_eq!(
        fixture.0.replicas_on_device(device(1)).count(),
        1,
        "it gets nothing new"
    );
}
