//! Problems of volumes whose I/O is far slower than usual.

use cairn_api::admin::{ClusterStatus, Stages};
use cairn_api::internal::{CpuWait, IoSample, PathSample, ReportVolumeLoadRequest, VolumeSample};
use cairn_trust::Role;

use super::{Case, Cured, with_volume};
use crate::health::operator;
use crate::leader::testing::Rig;
use crate::state::access::Caller;
use crate::state::history::tests::V;
use crate::state::tests::{attach, device};

/// Returns a second of `depth` concurrent writes that take `mean_us` each, of which `network_us` in the network.
fn writes(depth: u32, mean_us: u32, network_us: u32) -> VolumeSample {
    let operations = u64::from(depth * 1_000_000 / mean_us);
    VolumeSample {
        volume_id: V.0,
        span_ms: 1000,
        write: Some(IoSample {
            operations,
            bytes: operations * 4096,
            mean_us,
            ..IoSample::default()
        }),
        paths: vec![PathSample {
            device: Some(device(1).into()),
            network_us,
            waited_percent: 100,
            ..PathSample::default()
        }],
        ..VolumeSample::default()
    }
}

fn report(rig: &mut Rig, hypervisor: &Caller, seconds: u64, sample: &VolumeSample) -> ClusterStatus {
    rig.pass_with(seconds, |rig| {
        let volumes = vec![sample.clone()];
        rig.call_as(hypervisor, |leader, cx, access| {
            leader.handle_volume_load(cx, access, ReportVolumeLoadRequest { volumes })
        })
        .unwrap();
    });
    rig.call(|leader, cx| leader.handle_status_request(cx, &operator()))
}

fn is_problem(status: &ClusterStatus) -> bool {
    status.problems.iter().any(|it| it.code == "volume-slow")
}

/// Returns a cluster in which the writes of volume `v` usually take 1 ms.
fn with_usual_latency() -> (Rig, Caller) {
    let mut rig = with_volume();
    let hypervisor = rig.add_principal("hypervisor", 100, Role::Hypervisor);
    rig.apply_as(&hypervisor, attach("v", 1, false));
    report(&mut rig, &hypervisor, 10, &writes(1, 1000, 100));
    (rig, hypervisor)
}

pub(super) fn volume_with_high_network_latency_is_reported_slow_until_latency_is_normal(case: Case) -> Cured {
    let (mut rig, hypervisor) = with_usual_latency();
    let slow = writes(1, 90_500, 89_000);
    assert_eq!(report(&mut rig, &hypervisor, 2, &slow).slow_volumes, ["v"]);
    case.given(rig)
        .caused_by("v", |rig| drop(report(rig, &hypervisor, 30, &slow)))
        .mentions("90 times the usual")
        .mentions("network round trip")
        .cured_by(|rig| drop(report(rig, &hypervisor, 7, &writes(1, 1000, 100))))
}

#[test]
fn latency_from_queue_depth_or_qos_limit_does_not_mark_a_volume_as_slow() {
    let limited = VolumeSample {
        write_stages: Some(Stages {
            limit_us: 89_000,
            ..Stages::default()
        }),
        ..writes(1, 90_000, 100)
    };
    for sample in [writes(128, 90_000, 80_000), limited] {
        let (mut rig, hypervisor) = with_usual_latency();
        let status = report(&mut rig, &hypervisor, 60, &sample);
        assert!(status.slow_volumes.is_empty() && !is_problem(&status), "{sample:?}");
    }
}

#[test]
fn a_busy_host_is_a_problem_only_after_five_minutes() {
    let (mut rig, hypervisor) = with_usual_latency();
    let starved = VolumeSample {
        cpu: Some(CpuWait {
            percent: 90,
            ..CpuWait::default()
        }),
        ..writes(1, 90_000, 100)
    };
    let status = report(&mut rig, &hypervisor, 120, &starved);
    assert!(status.slow_volumes == ["v"] && !is_problem(&status));
    assert!(is_problem(&report(&mut rig, &hypervisor, 190, &starved)));
}
