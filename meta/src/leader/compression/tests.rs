use cairn_api::admin;
use cairn_api::internal::{CompactionProgress, CompressionPolicy, ReplicaUsage, ReportUsageRequest, ViewUsage};
use cairn_proto::ids::{GroupId, GroupIndex, NodeId, VolumeId};

use super::CompressionPolicies;
use crate::leader::testing::{OWN_ID, Rig};
use crate::limits::{COMPACTION_STALL_MS, COMPRESSION_VISITS_MAX};
use crate::queries::volumes::with_usage;
use crate::state::State;
use crate::state::command::*;
use crate::state::replicas::redundancy::tests::profile;
use crate::state::tests::{Fixture, GIB, by_name, create, device};
use crate::state::volumes::compression::{CompactionFailure, Compression};

const V: VolumeId = VolumeId(1);

fn cluster() -> Rig {
    Rig::new(3)
}

fn compacting() -> Rig {
    let mut rig = cluster();
    rig.apply(create("v", GIB));
    rig.apply(StartCompaction { volume: by_name("v") });
    rig.pass(2);
    rig
}

fn policy(rig: &mut Rig, node: u64) -> CompressionPolicy {
    rig.pass(1);
    rig.leader
        .term
        .compression_policies
        .of(rig.state(), NodeId(node))
        .unwrap()
}

fn shown(rig: &mut Rig) -> admin::Volume {
    rig.pass(2);
    rig.call(|leader, cx| with_usage(&leader.view(cx), V))
}

fn report(rig: &mut Rig, number: u8, content: ReportUsageRequest) {
    let node = rig.node(number);
    let caller = node.caller.clone();
    let request = ReportUsageRequest {
        node_id: node.heartbeat.node_id,
        run_id: node.heartbeat.run_id.clone(),
        device: Some(device(number).into()),
        first: true,
        last: true,
        ..content
    };
    rig.call_as(&caller, |leader, cx, access| leader.handle_usage(cx, access, &request))
        .unwrap();
}

fn report_progress(rig: &mut Rig, number: u8, id: u64, percent: u64) {
    let compactions = vec![CompactionProgress {
        volume_id: V.0,
        id,
        examined_blocks: percent,
        total_blocks: 100,
        done: percent == 100,
        left_blocks: 0,
    }];
    report(
        rig,
        number,
        ReportUsageRequest {
            compactions,
            ..Default::default()
        },
    );
}

#[test]
fn compression_exclusions_track_volume_settings_profiles_and_deletions() {
    let set_profile = |is_on| {
        let mut set = profile(3);
        set.profile.as_mut().unwrap().compresses = is_on;
        set
    };
    let mut rig = cluster();
    rig.apply(set_profile(true));
    for (name, compression) in [
        ("auto", Compression::Auto),
        ("on", Compression::On),
        ("off", Compression::Off),
        ("secret", Compression::On),
    ] {
        rig.apply(CreateVolume {
            settings: VolumeSettings {
                compression,
                profile: "p".into(),
                kek: (name == "secret").then(|| "key".into()),
                ..Default::default()
            },
            ..create(name, GIB)
        });
    }
    let first = policy(&mut rig, 1);
    assert_eq!(first.excluded_volume_ids, [3, 4]);
    rig.apply(set_profile(false));
    assert_eq!(policy(&mut rig, 1).excluded_volume_ids, [1, 3, 4]);
    rig.apply(DeleteVolume {
        volume: by_name("off"),
        force: false,
    });
    let last = policy(&mut rig, 1);
    assert_eq!(last.excluded_volume_ids, [1, 4]);
    assert_ne!(last.digest, first.digest);
    rig.elect(OWN_ID);
    assert_eq!(policy(&mut rig, 1), last);
}

#[test]
fn move_target_gets_the_compression_exclusion_of_the_incoming_volume() {
    let mut rig = Rig::new(3);
    rig.apply(CreateVolume {
        settings: VolumeSettings {
            kek: Some("key".into()),
            ..Default::default()
        },
        ..create("v", GIB)
    });
    rig.add_node(4);
    assert_eq!(policy(&mut rig, 4), CompressionPolicy::default());
    // Healing would cancel the move, for which it sees no reason.
    rig.is_log_stalled = true;
    let index = GroupIndex(0);
    rig.apply(MoveMember {
        volume: V,
        index,
        epoch: rig.state().groups()[&GroupId { volume: V, index }].epoch,
        from: device(1),
        to: device(4),
        purpose: crate::state::model::MovePurpose::Safety,
        cause: String::new(),
    });
    assert_eq!(policy(&mut rig, 4).excluded_volume_ids, [V.0]);
}

#[test]
fn compression_policy_is_withheld_until_all_volumes_are_scanned() {
    let mut fixture = Fixture::new(3);
    fixture
        .apply(CreateVolume {
            settings: VolumeSettings {
                kek: Some("key".into()),
                ..Default::default()
            },
            ..create("v", 1 << 20)
        })
        .unwrap();
    // Each volume costs four visits: one group and three devices.
    let count = COMPRESSION_VISITS_MAX / 4 + 1;
    fixture.0.repeat_volumes(count);
    let state = State::decode(&fixture.0.encode()).unwrap();
    let mut policies = CompressionPolicies::default();
    for expected in [None, Some(count)] {
        policies.step(&state);
        assert_eq!(
            policies.of(&state, NodeId(1)).map(|it| it.excluded_volume_ids.len()),
            expected
        );
    }
}

#[test]
fn compaction_survives_a_leader_change_and_ends_when_all_devices_finish() {
    let mut rig = compacting();
    let id = policy(&mut rig, 1).compactions[&V.0];
    rig.elect(OWN_ID);
    assert_eq!(policy(&mut rig, 1).compactions[&V.0], id);
    for (number, id, percent) in [(1, id, 100), (2, id, 100), (3, id, 40), (3, id - 1, 100)] {
        report_progress(&mut rig, number, id, percent);
    }
    let progress = |running, percent| {
        Some(admin::Compaction {
            id,
            running,
            percent,
            error: None,
        })
    };
    assert_eq!(shown(&mut rig).compaction, progress(true, 80));
    report_progress(&mut rig, 3, id, 100);
    assert_eq!(shown(&mut rig).compaction, progress(false, 100));
    assert_eq!(policy(&mut rig, 1), CompressionPolicy::default());
    rig.apply(StartCompaction { volume: by_name("v") });
    assert!(shown(&mut rig).compaction.is_some_and(|it| it.running && it.id != id));
}

#[test]
fn compaction_fails_if_all_replicas_are_down_compression_is_off_or_it_stalls() {
    let fails = |expected: CompactionFailure, cause: fn(&mut Rig)| {
        let mut rig = compacting();
        cause(&mut rig);
        rig.pass(6);
        assert_eq!(shown(&mut rig).compaction.unwrap().error, Some(expected.to_string()));
    };
    fails(CompactionFailure::ReplicaDown, |rig| {
        (1..=3).for_each(|number| rig.stop_node(number))
    });
    fails(CompactionFailure::CompressionOff, |rig| {
        rig.apply(UpdateVolume::new(
            by_name("v"),
            SettingsPatch {
                compression: Some(Compression::Off),
                ..Default::default()
            },
        ));
    });
    fails(CompactionFailure::Stalled, |rig| rig.pass(COMPACTION_STALL_MS / 1000));
}

#[test]
fn compaction_starts_and_ends_without_a_replica_that_is_down() {
    let mut rig = compacting();
    rig.stop_node(3);
    for _ in 0..2 {
        rig.pass(10);
        let id = policy(&mut rig, 1).compactions[&V.0];
        for number in 1..=2 {
            assert!(shown(&mut rig).compaction.unwrap().running);
            report_progress(&mut rig, number, id, 100);
        }
        let ended = shown(&mut rig).compaction.unwrap();
        assert_eq!((ended.running, ended.error), (false, None));
        rig.apply(StartCompaction { volume: by_name("v") });
    }
}

#[test]
fn compaction_fails_and_reports_the_rest_if_a_device_has_left_blocks() {
    let mut rig = compacting();
    let id = policy(&mut rig, 1).compactions[&V.0];
    for number in 1..=2 {
        report_progress(&mut rig, number, id, 100);
    }
    let mut request = ReportUsageRequest::default();
    request.compactions.push(CompactionProgress {
        volume_id: V.0,
        id,
        done: true,
        left_blocks: 512,
        ..Default::default()
    });
    report(&mut rig, 3, request);
    let error = shown(&mut rig).compaction.unwrap().error.unwrap();
    assert!(error.starts_with("2 MiB") && error.contains("lack of space"), "{error}");
}

#[test]
fn a_quota_counts_raw_bytes_and_a_rebuild_counts_stored_bytes() {
    let mut rig = cluster();
    rig.apply(SetTenant {
        name: "t".into(),
        create: true,
        qos: None,
        quotas: Default::default(),
        max_lock_ms: None,
    });
    rig.apply(CreateVolume {
        tenant: "t".into(),
        ..create("t/v", GIB)
    });
    for (stored_blocks, expected_mib) in [(Some(256), 1), (None, 4), (Some(u64::MAX), 4)] {
        let views = vec![ViewUsage {
            layer: 0,
            new_blocks: 1024,
            exclusive_blocks: 1024,
        }];
        let replicas = vec![ReplicaUsage {
            volume_id: V.0,
            index: 0,
            views,
            stored_blocks,
        }];
        report(
            &mut rig,
            1,
            ReportUsageRequest {
                replicas,
                ..Default::default()
            },
        );
        let volume = shown(&mut rig);
        assert_eq!(
            (volume.used_bytes, volume.stored_bytes),
            (Some(4 << 20), Some(expected_mib << 20))
        );
        let usage = &rig.leader.term.observations.usage;
        assert_eq!(usage.tenants.used_bytes("t"), 4 << 20);
        let group = GroupId {
            volume: V,
            index: GroupIndex(0),
        };
        assert_eq!(usage.credible_bytes(rig.state(), group), volume.stored_bytes);
    }
}
