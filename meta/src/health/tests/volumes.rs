//! Problems of volumes.

use cairn_api::ProblemCode;
use cairn_api::admin::RebuildOutlook;
use cairn_proto::ids::NodeId;

use super::{Case, Cured, eject_device_1, fill_device_1, problems, schedule, start_nodes, stop_nodes, with_volume};
use crate::health::operator;
use crate::leader::testing::Rig;
use crate::limits::{COMMAND_SILENCE_MS, SCHEDULE_PAUSE_MS, SNAPSHOT_FREE_PERCENT_MIN};
use crate::state::command::{Attach, ChangeSettings, DeleteVolume};
use crate::state::history::tests::{V, clone};
use crate::state::replicas::redundancy::tests::{create_with, set};
use crate::state::tests::{GIB, attach, by_name, create};

fn report_damage(rig: &mut Rig, is_damaged: bool) {
    rig.node(1).heartbeat.damaged = Vec::from_iter(is_damaged.then_some(V.0));
    rig.pass(2);
}

pub(super) fn a_volume_is_unavailable_while_it_has_no_write_quorum(case: Case) -> Cured {
    let mut rig = with_volume();
    stop_nodes(&mut rig, &[1]);
    case.given(rig)
        .caused_by("", |rig| stop_nodes(rig, &[2]))
        .mentions("`v`")
        .cured_by(|rig| start_nodes(rig, &[1]))
}

pub(super) fn volume_with_one_replica_left_is_reported_until_a_second_returns(case: Case) -> Cured {
    let mut rig = with_volume();
    stop_nodes(&mut rig, &[1]);
    case.given(rig)
        .caused_by("", |rig| stop_nodes(rig, &[2]))
        .mentions("`v` (1 of 3 replicas)")
        .cured_by(|rig| start_nodes(rig, &[2]))
}

pub(super) fn a_volume_is_degraded_while_a_replica_is_down(case: Case) -> Cured {
    case.given(with_volume())
        .caused_by("", |rig| stop_nodes(rig, &[1]))
        .mentions("`v` (2 of 3 replicas)")
        .mentions("No other device can hold the missing replicas")
        .cured_by(|rig| start_nodes(rig, &[1]))
}

pub(super) fn a_lost_replica_has_no_spare_until_a_node_is_added(case: Case) -> Cured {
    let mut rig = with_volume();
    rig.apply(ChangeSettings {
        rebuild_after_ms: Some(20_000),
        ..ChangeSettings::default()
    });
    stop_nodes(&mut rig, &[1]);
    eject_device_1(&mut rig);
    case.given(rig)
        .caused_by("", |rig| rig.pass(30))
        .mentions("`v`")
        .cured_by(|rig| {
            rig.add_node(4);
            rig.pass(15);
        })
}

pub(super) fn a_volume_is_damaged_while_a_node_reports_corrupt_blocks(case: Case) -> Cured {
    case.given(with_volume())
        .caused_by("", |rig| report_damage(rig, true))
        .mentions("`v`")
        .cured_by(|rig| report_damage(rig, false))
}

pub(super) fn a_repair_worker_is_reported_until_its_volume_is_repaired(case: Case) -> Cured {
    let mut rig = with_volume();
    report_damage(&mut rig, true);
    let is_assigned = |number: &u8| !rig.leader.repair_tasks(NodeId((*number).into())).is_empty();
    let worker = (1..=3).find(is_assigned).expect("the leader assigns the repair");
    let worker = rig.node(worker).caller.clone();
    case.given(rig)
        .caused_by("", |rig| {
            let attach = Attach {
                repair_worker: true,
                ..attach("v", 1, false)
            };
            rig.apply_as(&worker, attach);
            rig.pass(1);
        })
        .mentions("`v`")
        .cured_by(|rig| report_damage(rig, false))
}

pub(super) fn a_clone_is_blocked_while_no_replica_of_its_origin_is_reachable(case: Case) -> Cured {
    let mut rig = with_volume();
    let layer = rig.fixture.take(V, "s");
    rig.apply(clone(V, layer, "w"));
    stop_nodes(&mut rig, &[1, 2]);
    case.given(rig)
        .caused_by("", |rig| stop_nodes(rig, &[3]))
        .mentions("`w`")
        .cured_by(|rig| start_nodes(rig, &[1]))
}

pub(super) fn a_schedule_is_failing_until_a_retry_succeeds(case: Case) -> Cured {
    let mut rig = with_volume();
    fill_device_1(&mut rig, 100 - SNAPSHOT_FREE_PERCENT_MIN + 1);
    case.given(rig)
        .caused_by("", |rig| {
            rig.apply(schedule(None));
            rig.pass(5);
        })
        .mentions("`v`")
        .cured_by(|rig| {
            fill_device_1(rig, 0);
            rig.pass(SCHEDULE_PAUSE_MS / 1000 + 5);
            assert!(!rig.fixture.snapshot_names().is_empty());
        })
}

pub(super) fn abandoned_volume_copy_is_reported_until_it_is_deleted(case: Case) -> Cured {
    let mut rig = Rig::new(3);
    rig.apply(create("v.copying", GIB));
    case.given(rig)
        .caused_by("v.copying", |rig| rig.pass(COMMAND_SILENCE_MS / 1000))
        .cured_by(|rig| {
            rig.apply(DeleteVolume {
                volume: by_name("v.copying"),
                force: false,
            });
        })
}

pub(super) fn low_replica_count_is_reported_once_more_nodes_exist_until_replicas_are_added(case: Case) -> Cured {
    let mut rig = Rig::new(1);
    rig.apply(create_with(1));
    case.given(rig)
        .caused_by("v", |rig| {
            rig.add_node(2);
            rig.pass(2);
        })
        .mentions("cairn volume set v --replicas 2")
        .cured_by(|rig| {
            rig.apply(set(2));
            rig.apply(attach("v", 1, false));
            rig.pass(3);
            assert_eq!(rig.fixture.configure(1, 3, &[1], &[2]), Ok(None));
            assert_eq!(rig.fixture.configure(1, 4, &[1, 2], &[]), Ok(None));
        })
}

#[test]
fn status_promises_a_rebuild_only_with_a_spare_and_enough_replicas() {
    let outlook = |rig: &mut Rig| {
        let status = rig.call(|leader, cx| leader.handle_status_request(cx, &operator()));
        let is_announced = status.problems.iter().any(|it| it.message.contains("Cairn rebuilds"));
        (status.unhealthy[0].repairs[0].outlook(), is_announced)
    };
    let mut rig = with_volume();
    stop_nodes(&mut rig, &[1]);
    assert_eq!(outlook(&mut rig), (RebuildOutlook::NoSpare, false));
    rig.add_node(4);
    rig.pass(2);
    assert_eq!(outlook(&mut rig), (RebuildOutlook::Possible, true));
    stop_nodes(&mut rig, &[2]);
    assert_eq!(outlook(&mut rig), (RebuildOutlook::TooFewReplicas, false));
}

#[test]
fn one_replica_left_advises_bringing_devices_back_only_if_one_is_down() {
    let advises_it = |rig: &mut Rig| {
        let reported = problems(rig, ProblemCode::OneReplicaLeft);
        assert!(
            !reported[0].message.contains("are up"),
            "a device may have died unnoticed"
        );
        reported[0].message.contains("back online")
    };
    let mut rig = Rig::new(2);
    let mut volume = create_with(2);
    volume.settings.allow_single_replica = true;
    rig.apply(volume);
    rig.apply(attach("v", 1, false));
    assert_eq!(rig.fixture.configure(1, 1, &[2], &[]), Ok(None));
    rig.pass(2);
    assert!(!advises_it(&mut rig));
    stop_nodes(&mut rig, &[1]);
    assert!(advises_it(&mut rig));
}
