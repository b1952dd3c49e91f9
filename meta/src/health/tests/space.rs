//! Problems of space: full pools, misplaced replicas and tenants' quotas.

use cairn_api::internal::{ReplicaUsage, ReportUsageRequest, ViewUsage};
use cairn_proto::limits::BLOCK_BYTES;

use super::{Case, Cured, DEVICE_1, all_problems, fill_device_1, with_volume};
use crate::leader::testing::Rig;
use crate::limits::{FULL_DEVICE_ABSENCE_MS, FULL_PERCENT, NEARLY_FULL_PERCENT};
use crate::state::command::{CreateVolume, SetProfile, SetTenant, UpdateDevice, VolumeSettings};
use crate::state::history::tests::V;
use crate::state::model::Spread;
use crate::state::policy::profiles::{Medium, Profile};
use crate::state::policy::tenants::Quotas;
use crate::state::tests::{GIB, create, device};

/// Makes all three devices report that volume `V` uses `blocks` blocks.
fn report_usage(rig: &mut Rig, blocks: u64) {
    for number in 1..=3 {
        let node = rig.node(number);
        let caller = node.caller.clone();
        let request = ReportUsageRequest {
            node_id: node.heartbeat.node_id,
            run_id: node.heartbeat.run_id.clone(),
            device: Some(device(number).into()),
            replicas: vec![ReplicaUsage {
                stored_blocks: None,
                volume_id: V.0,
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
    rig.pass(2);
}

pub(super) fn a_pool_is_nearly_full_while_a_device_is_at_the_threshold(case: Case) -> Cured {
    case.given(with_volume())
        .caused_by("ssd", |rig| fill_device_1(rig, NEARLY_FULL_PERCENT))
        .mentions(DEVICE_1)
        .cured_by(|rig| fill_device_1(rig, NEARLY_FULL_PERCENT - 1))
}

pub(super) fn a_pool_is_full_until_space_is_freed(case: Case) -> Cured {
    let mut rig = with_volume();
    fill_device_1(&mut rig, NEARLY_FULL_PERCENT);
    case.given(rig)
        .caused_by("ssd", |rig| fill_device_1(rig, FULL_PERCENT))
        .mentions(DEVICE_1)
        .cured_by(|rig| fill_device_1(rig, NEARLY_FULL_PERCENT))
}

#[test]
fn full_device_that_stays_down_is_reported_only_as_down() {
    let mut rig = with_volume();
    fill_device_1(&mut rig, FULL_PERCENT);
    let is_reported = |rig: &mut Rig| all_problems(rig).iter().any(|it| it.code == "pool-full");
    rig.stop_node(1);
    rig.pass(FULL_DEVICE_ABSENCE_MS / 2000);
    assert!(is_reported(&mut rig), "a restart must not end the problem");
    rig.pass(FULL_DEVICE_ABSENCE_MS / 1000);
    assert!(!is_reported(&mut rig));
    rig.start_node(1);
    rig.pass(2);
    assert!(is_reported(&mut rig));
}

#[test]
fn full_pool_does_not_promise_the_free_space_of_a_device_that_is_down() {
    let mut rig = with_volume();
    rig.stop_node(3);
    for number in 1..=2 {
        let disk = rig.disk(number);
        disk.used_bytes = disk.capacity_bytes / 100 * (FULL_PERCENT + 1);
    }
    rig.pass(30);
    let problems = all_problems(&mut rig);
    let full = problems.iter().find(|it| it.code == "pool-full").unwrap();
    assert!(full.message.contains("Add devices, or delete"), "{}", full.message);
}

pub(super) fn a_replica_on_the_wrong_medium_is_misplaced_until_a_suitable_device_is_added(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    rig.apply(SetProfile {
        name: "fast".into(),
        profile: Some(Profile {
            medium: Some(Medium::Ssd),
            labels: Default::default(),
            replicas: 3,
            write_quorum: 2,
            spread: Spread::Host,
            qos: Default::default(),
            on_full: Default::default(),
            compresses: true,
        }),
    });
    rig.apply(CreateVolume {
        settings: VolumeSettings {
            profile: "fast".into(),
            ..Default::default()
        },
        ..create("v", GIB)
    });
    rig.pass(20);
    case.given(rig)
        .caused_by("", |rig| {
            rig.apply(UpdateDevice {
                device: device(1),
                weight: None,
                medium: Some(Some(Medium::Hdd)),
                iops: None,
            });
            rig.pass(20);
        })
        .mentions("`v`")
        .cured_by(|rig| {
            rig.add_node(4);
            rig.pass(20);
        })
}

pub(super) fn a_tenant_is_full_while_it_uses_its_whole_quota(case: Case) -> Cured {
    const QUOTA_BLOCKS: u64 = 1000;
    let mut rig = Rig::new(3);
    rig.apply(SetTenant {
        name: "acme".into(),
        create: true,
        qos: None,
        quotas: Quotas {
            used_bytes: Some(QUOTA_BLOCKS * BLOCK_BYTES as u64),
            ..Quotas::default()
        },
        max_lock_ms: None,
    });
    rig.apply(CreateVolume {
        tenant: "acme".into(),
        ..create("acme/v", GIB)
    });
    report_usage(&mut rig, QUOTA_BLOCKS - 1);
    case.given(rig)
        .caused_by("acme", |rig| report_usage(rig, QUOTA_BLOCKS))
        .cured_by(|rig| report_usage(rig, QUOTA_BLOCKS - 1))
}
