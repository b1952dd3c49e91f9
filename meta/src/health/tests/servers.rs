//! Problems of the metadata servers.

use std::time::Duration;

use cairn_api::ProblemCode;
use cairn_proto::level::Level;

use super::{Case, Cured};
use crate::leader::testing::{OWN_ID, Rig, VERSION, member};
use crate::limits::{BACKUP_OLD_S, CLOCK_TOLERANCE_MS};
use crate::state::command::{AddMember, RemoveMember};

pub(super) fn a_server_reports_no_leader_until_one_is_elected(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("", |rig| rig.elect(0))
        .cured_by(|rig| rig.elect(2))
}

pub(super) fn health_is_unknown_until_all_nodes_have_reported_to_a_new_leader(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("", |rig| rig.elect(OWN_ID))
        .cured_by(|rig| rig.pass(1))
}

pub(super) fn metadata_server_is_reported_down_until_its_messages_resume(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("3", |rig| {
            rig.stopped_members.insert(3);
            rig.pass(4);
        })
        .cured_by(|rig| {
            rig.stopped_members.clear();
            rig.pass(1);
        })
}

#[test]
fn server_that_lost_part_of_its_log_is_reported_with_and_without_a_leader() {
    Case(ProblemCode::MetaDown)
        .given(Rig::new(3))
        .caused_by("3", |rig| rig.set_lost_members(&[3]))
        .mentions("has lost part of its Raft log")
        .cured_by(|rig| rig.set_lost_members(&[]));
    Case(ProblemCode::NoLeader)
        .given(Rig::new(3))
        .caused_by("", |rig| {
            rig.set_lost_members(&[3]);
            rig.elect(0);
        })
        .mentions("server 3 lost part of the Raft log")
        .cured_by(|rig| rig.elect(2));
}

pub(super) fn too_few_metadata_servers_are_reported_until_a_third_joins(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("", |rig| {
            rig.apply(RemoveMember { id: 3 });
        })
        .cured_by(|rig| {
            rig.apply(AddMember {
                id: 4,
                address: member(4).address,
                directory: member(4).directory,
                level: Level::FIRST,
            });
        })
}

pub(super) fn slow_commits_are_reported_until_one_is_fast(case: Case) -> Cured {
    let commit = |rig: &mut Rig, ms| rig.leader.record_commit_latency(Duration::from_millis(ms), rig.now);
    case.given(Rig::new(3))
        .caused_by("", |rig| rig.pass_with(12, |rig| commit(rig, 900)))
        .cured_by(|rig| commit(rig, 5))
}

pub(super) fn a_clock_is_wrong_while_it_disagrees_with_the_majority(case: Case) -> Cured {
    let skew = |rig: &mut Rig, ms| {
        rig.clock_skew_ms.insert(2, ms);
        rig.pass(1);
    };
    case.given(Rig::new(3))
        .caused_by("2", |rig| skew(rig, CLOCK_TOLERANCE_MS + 1))
        .cured_by(|rig| skew(rig, CLOCK_TOLERANCE_MS))
}

pub(super) fn versions_are_mixed_while_one_node_runs_another(case: Case) -> Cured {
    let install = |rig: &mut Rig, version: &str| {
        rig.node(1).version = version.into();
        rig.start_node(1);
    };
    case.given(Rig::new(3))
        .caused_by("", |rig| install(rig, "2"))
        .cured_by(|rig| install(rig, VERSION))
}

pub(super) fn metadata_backup_is_reported_overdue_until_a_new_one_is_taken(case: Case) -> Cured {
    case.given(Rig::new(3))
        .caused_by("", |rig| {
            // Only the wall clock matters here, and ticking through a whole day would take too long.
            rig.unix_ms += BACKUP_OLD_S * 1000;
            rig.pass(1);
        })
        .cured_by(|rig| rig.leader.record_metadata_backup(rig.unix_ms))
}
