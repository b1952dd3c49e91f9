//! Problems of devices. Each affects the device of node `n1`.

use cairn_api::admin::DeviceScrub;
use cairn_api::internal::{DeviceSample, IoSample, ReportDeviceLoadRequest};
use cairn_proto::ids::{DeviceId, Incarnation};

use super::{Case, Cured, DEVICE_1, eject_device_1, start_nodes, with_volume};
use crate::health::operator;
use crate::leader::testing::{Rig, disk};
use crate::state::access::tests::revoke;
use crate::state::command::ChangeSettings;
use crate::state::tests::device;

fn uuid() -> String {
    device(1).uuid.to_string()
}

fn report_scrub(rig: &mut Rig, scrub: DeviceScrub) {
    rig.disk(1).scrub = Some(scrub);
    rig.pass(1);
}

/// Lets `seconds` pass in which writes take `mean_us` on device 1, and 1 ms on the others.
fn report_write_times(rig: &mut Rig, seconds: u64, mean_us: u32) {
    rig.pass_with(seconds, |rig| {
        for (number, mean_us) in [(1, mean_us), (2, 1000), (3, 1000)] {
            let devices = vec![DeviceSample {
                device: Some(device(number).into()),
                span_ms: 1000,
                write: Some(IoSample {
                    operations: 100,
                    mean_us,
                    ..IoSample::default()
                }),
                ..DeviceSample::default()
            }];
            let caller = rig.node(number).caller.clone();
            rig.call_as(&caller, |leader, cx, access| {
                leader.handle_device_load(cx, access, ReportDeviceLoadRequest { devices })
            })
            .unwrap();
        }
    });
}

pub(super) fn device_missing_from_node_heartbeats_is_reported_down_until_it_returns(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by(&uuid(), |rig| {
            rig.node(1).heartbeat.devices.clear();
            rig.pass(30);
        })
        .mentions(DEVICE_1)
        .mentions(&format!("`cairn device remove {}`", uuid()))
        .cured_by(|rig| {
            rig.node(1).heartbeat.devices.push(disk(1));
            rig.pass(1);
        })
}

pub(super) fn a_device_has_failed_until_it_accepts_writes_again(case: Case) -> Cured {
    let mut rig = with_volume();
    rig.add_node(4);
    case.given(rig)
        .caused_by(&uuid(), |rig| {
            rig.disk(1).failed = true;
            rig.disk(1).error = "I/O error".into();
            rig.pass(1);
        })
        .mentions(DEVICE_1)
        .mentions("I/O error")
        .mentions(&format!("`cairn device drain {}`", uuid()))
        .cured_by(|rig| {
            *rig.disk(1) = disk(1);
            rig.pass(1);
        })
}

pub(super) fn a_device_that_lost_writes_is_reported_until_it_is_reformatted(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    rig.disk(1).commit_seq = 9;
    start_nodes(&mut rig, &[1]);
    case.given(rig)
        .caused_by(&uuid(), |rig| {
            rig.disk(1).commit_seq = 8;
            start_nodes(rig, &[1]);
        })
        .mentions(DEVICE_1)
        .cured_by(|rig| {
            let reformatted = DeviceId {
                incarnation: Incarnation(2),
                ..device(1)
            };
            rig.disk(1).id = Some(reformatted.into());
            start_nodes(rig, &[1]);
        })
}

pub(super) fn a_revoked_device_is_reported_until_its_replicas_are_replaced(case: Case) -> Cured {
    let mut rig = with_volume();
    rig.add_node(4);
    case.given(rig)
        .caused_by(&uuid(), |rig| {
            rig.apply(revoke("n1", false));
            rig.pass(1);
        })
        .mentions(DEVICE_1)
        .cured_by(|rig| {
            eject_device_1(rig);
            rig.pass(15);
        })
}

pub(super) fn a_device_is_damaged_until_a_scrub_finds_no_damage(case: Case) -> Cured {
    let damaged = DeviceScrub {
        damaged_blocks: 2,
        ..DeviceScrub::default()
    };
    case.given(Rig::new(3))
        .caused_by(&uuid(), |rig| report_scrub(rig, damaged))
        .mentions(DEVICE_1)
        .cured_by(|rig| report_scrub(rig, DeviceScrub::default()))
}

pub(super) fn a_device_is_slow_until_it_keeps_up_with_its_peers_again(case: Case) -> Cured {
    let mut rig = with_volume();
    rig.apply(ChangeSettings {
        slow_after_ms: Some(10_000),
        ..ChangeSettings::default()
    });
    report_write_times(&mut rig, 15, 1000);
    case.given(rig)
        .caused_by(&uuid(), |rig| report_write_times(rig, 15, 50_000))
        .mentions(DEVICE_1)
        .mentions(&format!("`cairn device drain {}`", uuid()))
        .cured_by(|rig| report_write_times(rig, 5, 1000))
}

pub(super) fn a_scrub_is_overdue_until_it_finishes(case: Case) -> Cured {
    let overdue = DeviceScrub {
        overdue: true,
        ..DeviceScrub::default()
    };
    case.given(Rig::new(3))
        .caused_by(&uuid(), |rig| report_scrub(rig, overdue))
        .mentions(DEVICE_1)
        .cured_by(|rig| report_scrub(rig, DeviceScrub::default()))
}

#[test]
fn a_failed_device_does_not_count_as_up() {
    let mut rig = Rig::new(3);
    rig.disk(1).failed = true;
    rig.pass(1);
    let status = rig.call(|leader, cx| leader.handle_status_request(cx, &operator()));
    assert_eq!((status.devices_up, status.devices), (Some(2), 3));
}
