//! Problems of the backups of volume `v` in store `s3`.

use cairn_api::Code;
use cairn_api::ProblemCode;
use cairn_api::admin::SafeguardKind;
use cairn_api::internal::PollJobsRequest;
use cairn_api::limits::DAMAGED_SERIES_MAX;
use cairn_proto::level::Level;
use cairn_trust::Role;

use super::{Case, Cured, SCHEDULE_EVERY_S, schedule, with_volume};
use crate::leader::testing::{Rig, VERSION};
use crate::limits::{MOVER_LEASE_MS, SCHEDULE_TIMEOUT_MS};
use crate::state::access::Caller;
use crate::state::backups::usage::tests::measured;
use crate::state::backups::usage::{NoteUsage, StoreSpace};

use crate::state::backups::tests::{backup, done, failed, order, queue};

use crate::state::backups::{Damage, FinishJob, JobKind};
use crate::state::history::tests::V;
use crate::state::tests::attach;
use crate::state::volumes::labels::UpdateVolume;
use crate::state::volumes::labels::tests::update;

/// Lets `seconds` pass in which `mover` reports that it serves the store.
fn pass_with_mover(rig: &mut Rig, mover: &Caller, seconds: u64) {
    rig.pass_with(seconds, |rig| {
        let request = PollJobsRequest {
            mover: 1,
            stores: vec!["s3".into()],
            version: VERSION.into(),
            ..PollJobsRequest::default()
        };
        rig.call_as(mover, |leader, cx, access| {
            leader.handle_mover_report(cx, access, Level::FIRST, request)
        })
        .unwrap();
    });
}

/// Returns a cluster with a backup schedule and its mover. The first job is queued, and has not finished.
fn with_schedule() -> (Rig, Caller) {
    let mut rig = with_volume();
    let mover = rig.add_principal("mover", 100, Role::Mover);
    rig.apply(schedule(Some("s3")));
    pass_with_mover(&mut rig, &mover, 5);
    (rig, mover)
}

/// Ends the only open job with the command that `result` builds from the job's id.
fn finish_job(rig: &mut Rig, result: impl FnOnce(u64) -> FinishJob) {
    let open = Vec::from_iter(rig.state().backups.open.keys().copied());
    let [id] = open[..] else {
        panic!("expected one open job: {open:?}")
    };
    rig.apply(result(id));
    rig.call(|leader, cx| leader.handle_job_finished(cx, id));
}

/// Runs a manual backup, which ends with `result`.
fn back_up(rig: &mut Rig, result: impl FnOnce(u64) -> FinishJob) {
    rig.apply(backup(rig.state(), &[V]));
    finish_job(rig, result);
    rig.pass(2);
}

pub(super) fn a_backup_is_late_after_two_intervals_until_its_job_finishes(case: Case) -> Cured {
    let (mut rig, mover) = with_schedule();
    pass_with_mover(&mut rig, &mover, SCHEDULE_EVERY_S);
    case.given(rig)
        .caused_by("s3", |rig| pass_with_mover(rig, &mover, SCHEDULE_EVERY_S))
        .mentions("`v`")
        .cured_by(|rig| finish_job(rig, done))
}

pub(super) fn backups_are_failing_until_one_succeeds(case: Case) -> Cured {
    case.given(with_volume())
        .caused_by("s3", |rig| back_up(rig, |id| failed(id, Code::StoreMissing)))
        .mentions("`v`")
        .cured_by(|rig| back_up(rig, done))
}

pub(super) fn backup_store_is_reported_full_until_a_backup_succeeds(case: Case) -> Cured {
    case.given(with_volume())
        .caused_by("s3", |rig| back_up(rig, |id| failed(id, Code::StoreFull)))
        .mentions("`v`")
        .cured_by(|rig| back_up(rig, done))
}

pub(super) fn backup_store_is_reported_nearly_full_until_its_usage_drops(case: Case) -> Cured {
    let measure = |rig: &mut Rig, stored_bytes| {
        rig.apply(backup(rig.state(), &[V]));
        rig.apply(NoteUsage {
            job: rig.state().backups.last_job,
            series: [("series".to_string(), measured("v", stored_bytes))].into(),
            space: StoreSpace {
                file_system: None,
                capacity_bytes: Some(1000),
            },
            is_complete: false,
        });
        finish_job(rig, done);
        rig.pass(2);
    };
    let rig = with_volume();
    case.given(rig)
        .caused_by("s3", |rig| measure(rig, 900))
        .mentions("free")
        .cured_by(|rig| measure(rig, 800))
}

pub(super) fn a_backup_that_lacks_data_is_damaged_until_a_complete_one_follows(case: Case) -> Cured {
    let incomplete = |id| {
        let mut finish = done(id);
        finish.end.lost_bytes = 4096;
        finish
    };
    case.given(with_volume())
        .caused_by("s3", |rig| back_up(rig, incomplete))
        .mentions("`v`")
        .cured_by(|rig| back_up(rig, done))
}

pub(super) fn missing_mover_is_reported_for_a_scheduled_store_until_one_reports(case: Case) -> Cured {
    let (mut rig, mover) = with_schedule();
    finish_job(&mut rig, done);
    case.given(rig)
        .caused_by("s3", |rig| rig.pass(MOVER_LEASE_MS / 1000 + 2))
        .cured_by(|rig| pass_with_mover(rig, &mover, 1))
}

pub(super) fn a_volume_that_lost_its_schedule_is_reported_until_it_is_exempted(case: Case) -> Cured {
    let (mut rig, _) = with_schedule();
    finish_job(&mut rig, done);
    let change = |rig: &mut Rig, edit: fn(&mut UpdateVolume)| {
        rig.apply(update("v", edit));
        rig.pass(2);
    };
    case.given(rig)
        .caused_by("s3", |rig| {
            change(rig, |it| it.settings.schedules = [("often".into(), None)].into())
        })
        .mentions("`v`")
        .cured_by(|rig| {
            change(rig, |it| {
                it.settings.labels = [("cairn/backup".into(), Some("none".into()))].into()
            })
        })
}

#[test]
fn idle_volume_is_backed_up_again_after_a_sweep_finds_a_run_of_another_cluster() {
    let (mut rig, mover) = with_schedule();
    finish_job(&mut rig, done);
    let own_run = rig.state().backups.series_in("s3", V).unwrap().run.clone();
    for (number, settled_run, expected_jobs) in [(1, own_run.as_str(), 0), (2, "9", 1)] {
        rig.apply(queue(number, order(JobKind::Sweep, "")));
        let mut usage = measured("v", 1);
        usage.settled_run = settled_run.into();
        rig.apply(NoteUsage {
            job: rig.state().backups.last_job,
            series: [("series".into(), usage)].into(),
            ..NoteUsage::default()
        });
        finish_job(&mut rig, done);
        pass_with_mover(&mut rig, &mover, SCHEDULE_EVERY_S + 5);
        let jobs = rig.state().backups.open.values();
        let backups = jobs.filter(|job| job.spec.kind == JobKind::Backup);
        assert_eq!(backups.count(), expected_jobs, "after run {settled_run}");
    }
}

#[test]
fn backup_that_gets_no_snapshot_is_a_shortfall_of_the_backups() {
    let mut rig = with_volume();
    let mover = rig.add_principal("mover", 100, Role::Mover);
    super::stop_nodes(&mut rig, &[1, 2]);
    rig.apply(attach("v", 1, false));
    rig.apply(schedule(Some("s3")));
    pass_with_mover(&mut rig, &mover, SCHEDULE_TIMEOUT_MS / 1000 + 5);
    let mut found = super::protection::shortfalls(&mut rig, V);
    found.retain(|(_, code)| *code == ProblemCode::ScheduleFailing);
    assert_eq!(found, [(SafeguardKind::Backups, ProblemCode::ScheduleFailing)]);
    let problem = super::problems(&mut rig, ProblemCode::ScheduleFailing).remove(0);
    assert!(
        problem.message.starts_with("scheduled backups are failing"),
        "{problem:?}"
    );
}

#[test]
fn failed_backup_verification_is_reported_until_a_verification_succeeds() {
    let mut rig = with_volume();
    for (number, code, expected) in [
        (1, Some(Code::KeyUnavailable), 1),
        (2, Some(Code::Cancelled), 1),
        (3, None, 0),
    ] {
        rig.apply(queue(number, order(JobKind::Verify, "")));
        finish_job(&mut rig, |id| code.map_or(done(id), |code| failed(id, code)));
        assert_eq!(
            super::problems(&mut rig, ProblemCode::BackupFailing).len(),
            expected,
            "job {number}"
        );
    }
}

#[test]
fn successful_verification_drops_full_backup_requests_only_for_orphaned_series() {
    let mut rig = with_volume();
    back_up(&mut rig, done);
    let damage = Damage {
        volume: "v".into(),
        message: "differs".into(),
    };
    rig.apply(queue(1, order(JobKind::Verify, "")));
    finish_job(&mut rig, |id| FinishJob {
        damage: [("series".into(), damage.clone()), ("orphan".into(), damage)].into(),
        needs_full_backup: ["series".into(), "orphan".into()].into(),
        ..failed(id, Code::BackupDamaged)
    });
    rig.apply(queue(2, order(JobKind::Verify, "")));
    finish_job(&mut rig, done);
    let requests = &rig.state().backups.stores["s3"].needs_full_backup;
    assert_eq!(Vec::from_iter(requests.keys()), ["series"]);
}

#[test]
fn full_backup_is_forced_even_beyond_the_limit_of_damaged_series() {
    let mut rig = with_volume();
    back_up(&mut rig, done);
    let damage = Damage {
        volume: "v".into(),
        message: "differs".into(),
    };
    let others = (0..=DAMAGED_SERIES_MAX).map(|number| format!("other-{number}"));
    let series = Vec::from_iter(others.chain(["series".into()]));
    rig.apply(queue(1, order(JobKind::Verify, "")));
    finish_job(&mut rig, |id| FinishJob {
        damage: series.iter().map(|it| (it.clone(), damage.clone())).collect(),
        needs_full_backup: series.iter().cloned().collect(),
        ..failed(id, Code::BackupDamaged)
    });
    let requests = &rig.state().backups.stores["s3"].needs_full_backup;
    assert_eq!(requests.len(), DAMAGED_SERIES_MAX + 1);

    back_up(&mut rig, done);
    assert!(rig.state().backups.ended.values().last().unwrap().spec.full);
}

#[test]
fn damage_found_by_verification_forces_full_backups_until_one_succeeds() {
    let mut rig = with_volume();
    back_up(&mut rig, done);
    let damage = Damage {
        volume: "v".into(),
        message: "differs".into(),
    };
    rig.apply(queue(1, order(JobKind::Verify, "")));
    finish_job(&mut rig, |id| FinishJob {
        damage: [("series".into(), damage)].into(),
        needs_full_backup: ["series".into()].into(),
        ..failed(id, Code::BackupDamaged)
    });
    assert_eq!(super::problems(&mut rig, ProblemCode::BackupDamaged)[0].extent, 1);
    for (succeeds, is_full) in [(false, true), (true, true), (true, false)] {
        back_up(&mut rig, |id| {
            if succeeds {
                done(id)
            } else {
                failed(id, Code::StoreUnreachable)
            }
        });
        assert_eq!(rig.state().backups.ended.values().last().unwrap().spec.full, is_full);
    }
}
