//! Problems of the disks behind devices: their own health, their copies, and the room to rebuild them.

use cairn_api::ProblemCode;
use cairn_api::admin::{DiskCondition, DiskHealth};
use cairn_api::internal::{ReplicaUsage, ReportUsageRequest, ViewUsage};
use cairn_proto::limits::BLOCK_BYTES;

use super::{Case, Cured, DEVICE_1, problems, stop_nodes};
use crate::leader::testing::Rig;
use crate::leader::twins::Sender;
use crate::limits::RIVAL_KEPT_MS;
use crate::state::command::{ChangeSettings, CreateVolume, DeviceRegistration, RegisterNode, VolumeSettings};
use crate::state::model::Spread;
use crate::state::tests::{GIB, create, device, node, registration};

fn report(rig: &mut Rig, condition: DiskCondition, warnings: &[&str], wear_percent: u32) {
    rig.disk(1).disks = vec![DiskHealth {
        disk: "sdb".into(),
        condition: condition.into(),
        warnings: Vec::from_iter(warnings.iter().map(ToString::to_string)),
        wear_percent: Some(wear_percent),
        ..DiskHealth::default()
    }];
    rig.pass(1);
}

pub(super) fn disk_health_warning_is_reported_until_the_disk_is_healthy_again(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    report(&mut rig, DiskCondition::Unknown, &[], 0);
    case.given(rig)
        .caused_by(&device(1).uuid.to_string(), |rig| {
            report(rig, DiskCondition::Warning, &["too\x1b hot"], 0)
        })
        .mentions(DEVICE_1)
        .mentions("disk sdb reports: too? hot")
        .cured_by(|rig| report(rig, DiskCondition::Good, &[], 0))
}

pub(super) fn worn_disk_is_reported_while_its_node_is_running(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by(&device(1).uuid.to_string(), |rig| {
            report(rig, DiskCondition::Worn, &[], 93)
        })
        .mentions("93 %")
        .cured_by(|rig| stop_nodes(rig, &[1]))
}

pub(super) fn duplicate_node_is_reported_until_it_stops_registering(case: Case) -> Cured {
    let copy = DeviceRegistration {
        addresses: vec!["10.0.0.9:7000".into()],
        ..registration(device(1))
    };
    let command = RegisterNode {
        run: [9; 16],
        ..node("n1", [""; 3], vec![copy])
    };
    let claim = |rig: &mut Rig| {
        let caller = rig.node(1).caller.clone();
        let screening = rig.call_as(&caller, |leader, cx, access| {
            leader.screen_registration(cx, access, &Sender::default(), &command)
        });
        assert!(!screening.is_ok_and(|it| it.admitted.is_some()));
    };
    case.given(Rig::new(3))
        .caused_by(&device(1).uuid.to_string(), |rig| rig.pass_with(5, claim))
        .mentions("node `n1` at 10.0.0.1:7000")
        .mentions("node `n1` at 10.0.0.9:7000")
        .cured_by(|rig| rig.pass(RIVAL_KEPT_MS / 1000))
}

/// Makes the devices of the nodes 1 to `nodes` report that they are `percent` % full.
fn fill(rig: &mut Rig, nodes: u8, percent: u64) {
    for number in 1..=nodes {
        let disk = rig.disk(number);
        disk.used_bytes = disk.capacity_bytes / 100 * percent;
    }
    rig.pass(2);
}

pub(super) fn four_hosts_lack_room_for_a_rebuild_until_a_fifth_is_added(case: Case) -> Cured {
    let mut rig = Rig::new(4);
    rig.apply(create("v", GIB));
    fill(&mut rig, 4, 67);
    case.given(rig)
        .caused_by("ssd", |rig| fill(rig, 4, 74))
        .mentions("if host `n")
        .cured_by(|rig| {
            rig.add_node(5);
            rig.pass(2);
        })
}

#[test]
fn three_host_cluster_is_not_warned_about_lack_of_rebuild_space() {
    let mut rig = Rig::new(3);
    rig.apply(create("v", GIB));
    fill(&mut rig, 3, 79);
    assert_eq!(problems(&mut rig, ProblemCode::NoRebuildRoom), []);
}

#[test]
fn used_space_that_may_need_no_rebuild_is_not_reported_as_lack_of_rebuild_space() {
    let mut rig = Rig::new(4);
    fill(&mut rig, 4, 79);
    assert_eq!(problems(&mut rig, ProblemCode::NoRebuildRoom), [], "no volume exists");
    let mut create_volume = |name: &str, replicas: u8| {
        rig.apply(CreateVolume {
            settings: VolumeSettings {
                replicas,
                write_quorum: replicas.div_ceil(2),
                ..Default::default()
            },
            ..create(name, GIB)
        });
        rig.pass(2);
        problems(&mut rig, ProblemCode::NoRebuildRoom)
    };
    for name in ["a", "b", "c", "d"] {
        assert_eq!(create_volume(name, 1), [], "single replicas can't be rebuilt");
    }
    assert_eq!(create_volume("e", 3), [], "the single replicas have an unknown size");
}

#[test]
fn free_space_counts_only_in_failure_domains_that_may_take_the_replica() {
    for (spread, expected) in [(Spread::Host, 0), (Spread::Rack, 1)] {
        // Three racks have two hosts each. The fourth host is full, and shares a rack with the first.
        let mut rig = Rig::new(3);
        let set_rack = |rig: &mut Rig, number: u8| {
            let id = rig.state().devices()[&device(number)].node;
            rig.fixture.0.nodes.get_mut(&id).unwrap().domain.rack = format!("r{}", number % 3);
        };
        (1..=3).for_each(|number| set_rack(&mut rig, number));
        rig.apply(ChangeSettings {
            balance_paused: Some(true),
            ..ChangeSettings::default()
        });
        rig.apply(CreateVolume {
            settings: VolumeSettings {
                spread,
                ..Default::default()
            },
            ..create("v", GIB)
        });
        for number in 4..=6 {
            rig.add_node(number);
            set_rack(&mut rig, number);
        }
        rig.disk(4).used_bytes = rig.disk(4).capacity_bytes / 100 * 90;
        rig.pass(2);
        (1..=3).for_each(|number| report_first_group(&mut rig, number));
        assert_eq!(
            problems(&mut rig, ProblemCode::NoRebuildRoom).len(),
            expected,
            "{spread:?}"
        );
    }
}

/// Makes device `number` report 64 MiB of data in the first group of the first volume.
fn report_first_group(rig: &mut Rig, number: u8) {
    let blocks = (64 << 20) / BLOCK_BYTES as u64;
    let node = rig.node(number);
    let caller = node.caller.clone();
    let request = ReportUsageRequest {
        node_id: node.heartbeat.node_id,
        run_id: node.heartbeat.run_id.clone(),
        device: Some(device(number).into()),
        replicas: vec![ReplicaUsage {
            stored_blocks: None,
            volume_id: 1,
            index: 0,
            views: vec![ViewUsage {
                layer: 0,
                new_blocks: blocks,
                exclusive_blocks: blocks,
            }],
        }],
        first: true,
        last: true,
        compactions: Vec::new(),
    };
    rig.call_as(&caller, |leader, cx, access| leader.handle_usage(cx, access, &request))
        .unwrap();
}

#[test]
fn slow_flush_drives_are_counted_in_status_without_raising_a_problem() {
    let mut rig = Rig::new(3);
    for (number, slow_flush, medium) in [(1, true, "ssd"), (2, true, "file"), (3, false, "ssd")] {
        rig.disk(number).hardware.as_mut().unwrap().medium = medium.into();
        rig.disk(number).performance = Some(cairn_api::admin::DevicePerformance {
            slow_flush,
            ..Default::default()
        });
    }
    rig.pass(3);
    let status = rig.call(|leader, cx| leader.handle_status_request(cx, &crate::health::operator()));
    assert_eq!((status.devices_with_slow_flush, status.problems), (1, vec![]));
}
