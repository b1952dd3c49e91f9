//! Schedules with a window, regular verification, and the expiry of backups.

use cairn_api::admin;

use super::*;
use crate::convert::schedules::tests::{nightly, set};
use crate::leader::backups::jobs::to_job;
use crate::leader::backups::upkeep::UpkeepPlanner;
use crate::state::State;
use crate::state::command::{CancelExpiry, DeleteVolume, VolumeRef};
use crate::state::volumes::trash::tests::trash;

const DAY: u64 = 24 * HOUR;
/// The time at which the window of `nightly` opens on 2 January 1970.
const START: u64 = DAY + 90 * 60_000;

impl Leader {
    fn with_schedule(volumes: usize, schedule: &admin::Schedule) -> Leader {
        let mut leader = Leader::with_volumes(volumes);
        leader.apply(set(schedule)).unwrap();
        leader
    }

    /// Job 1 has made the first backup of `schedule`, at `START`.
    fn after_first_night(schedule: &admin::Schedule) -> Leader {
        let mut leader = Leader::with_schedule(1, schedule);
        assert_eq!(leader.pass(START), [1]);
        leader.apply(done(1)).unwrap();
        leader
    }

    /// Queues the upkeep that is due at `unix_ms`, and returns the job's id.
    fn upkeep_at(&mut self, unix_ms: u64) -> Option<u64> {
        self.unix_ms = unix_ms;
        self.poll_jobs(1, &[]);
        let job = UpkeepPlanner::default()
            .step(&self.fixture.0, &self.movers, unix_ms)
            .pop()?;
        self.apply(job).unwrap();
        assert_eq!(State::decode(&self.fixture.0.encode()).as_ref(), Ok(&self.fixture.0));
        Some(self.fixture.0.backups.last_job)
    }

    fn delete(&mut self) {
        let volume = VolumeRef::Id(V);
        self.apply(DeleteVolume { volume, force: false }).unwrap();
    }

    fn drops_all(&self, job: u64) -> bool {
        let retention = to_job(&self.fixture.0, job, None).retention;
        retention.is_some_and(|it| it.drop_all)
    }

    fn open_backups(&self) -> usize {
        let open = self.fixture.0.backups.open.values();
        open.filter(|job| job.spec.kind == JobKind::Backup).count()
    }
}

fn expiring(days: u64) -> admin::Schedule {
    admin::Schedule {
        keep_within_ms: Some(4 * DAY),
        expire_deleted_ms: Some(days * DAY),
        ..nightly()
    }
}

#[test]
fn scheduled_backup_starts_once_per_window_and_never_outside_it() {
    let mut leader = Leader::with_schedule(1, &nightly());
    assert_eq!(leader.pass(START - 1), NONE);
    assert_eq!(leader.pass(1), [1]);
    leader.apply(done(1)).unwrap();
    leader.write();
    for (step_ms, backups) in [(HOUR, 0), (DAY + 3 * HOUR, 0), (20 * HOUR, 1)] {
        leader.pass(step_ms);
        assert_eq!(leader.open_backups(), backups, "after {step_ms} ms");
    }
}

#[test]
fn number_of_backups_queued_in_a_window_is_limited_per_mover() {
    let mut leader = Leader::with_schedule(100, &nightly());
    leader.pass(START);
    (0..5).for_each(|_| drop(leader.pass(1000)));
    let most = WINDOW_JOBS_PER_MOVER + SCHEDULED_AT_ONCE_MAX;
    assert!((WINDOW_JOBS_PER_MOVER..=most).contains(&leader.open_backups()));
}

#[test]
fn queued_backup_uses_the_current_retention_after_its_schedule_is_changed_or_removed() {
    let mut leader = Leader::with_schedule(1, &nightly());
    assert_eq!(leader.pass(START), [1]);
    leader.apply(set(&admin::Schedule { keep: 30, ..nightly() })).unwrap();
    assert_eq!(to_job(&leader.fixture.0, 1, None).keep, 30);
    let schedules = [("nightly".into(), None)].into();
    leader.apply(ChangeSchedules { schedules }).unwrap();
    let job = to_job(&leader.fixture.0, 1, None);
    assert_eq!((job.keep, job.retention), (0, None));
}

/// longhorn#3055
#[test]
fn retention_waits_for_a_restore_from_its_series() {
    let mut leader = Leader::after_first_night(&expiring(30));
    let spec = JobSpec {
        series: "series".into(),
        ..restore("v0", "new")
    };
    leader.apply(queue(77, spec)).unwrap();
    let restoring = leader.fixture.0.backups.last_job;
    assert_eq!(leader.upkeep_at(START + 9 * DAY), None);
    leader.write();
    leader.pass(DAY);
    assert_eq!(leader.open_backups(), 1);
    let mut open = leader.fixture.0.backups.open.iter();
    let backup = *open.find(|(_, job)| job.spec.kind == JobKind::Backup).unwrap().0;
    assert_eq!(to_job(&leader.fixture.0, backup, None).keep, 0);

    leader.apply(failed(restoring, Code::StoreUnreachable)).unwrap();
    assert!(to_job(&leader.fixture.0, backup, None).keep > 0);
    leader.apply(done(backup)).unwrap();
    assert!(leader.upkeep_at(leader.unix_ms).is_some());
}

#[test]
fn a_verification_runs_once_in_its_interval_and_a_failed_one_is_reported_and_retried() {
    let mut leader = Leader::after_first_night(&admin::Schedule {
        verify_every_ms: Some(7 * DAY),
        ..nightly()
    });
    let next_week = START + 7 * DAY;
    assert_eq!(leader.upkeep_at(START), None);
    assert_eq!(leader.upkeep_at(next_week + 5 * HOUR), None, "the window is closed");
    let job = leader.upkeep_at(next_week + DAY).unwrap();
    assert_eq!(leader.fixture.0.backups.open[&job].spec.kind, JobKind::Verify);
    leader.apply(failed(job, Code::StoreUnreachable)).unwrap();
    assert_eq!(crate::health::upkeep::failing(&leader.fixture.0).count(), 1);
    assert_eq!(leader.upkeep_at(leader.unix_ms + UPKEEP_RETRY_MS - 1), None);
    let job = leader.upkeep_at(leader.unix_ms + 1).unwrap();
    leader.apply(done(job)).unwrap();
    assert_eq!(crate::health::upkeep::failing(&leader.fixture.0).count(), 0);
    assert_eq!(leader.upkeep_at(leader.unix_ms + 1), None);
}

#[test]
fn the_backups_of_a_volume_expire_only_after_it_has_left_the_trash() {
    let mut leader = Leader::after_first_night(&expiring(30));
    leader.apply(trash("v0", false)).unwrap();
    assert_eq!(leader.upkeep_at(100 * DAY), None);
    leader.delete();
    assert_eq!(leader.upkeep_at(130 * DAY - 1), None);
    let job = leader.upkeep_at(130 * DAY).unwrap();
    assert!(leader.drops_all(job));
    leader.apply(done(job)).unwrap();
    assert_eq!(leader.fixture.0.upkeep, Default::default());
}

#[test]
fn job_queued_before_volume_deletion_neither_expires_its_backups_nor_cancels_expiry() {
    let mut leader = Leader::after_first_night(&expiring(30));
    let job = leader.upkeep_at(10 * DAY).unwrap();
    leader.delete();
    assert!(!leader.drops_all(job));
    leader.apply(done(job)).unwrap();
    assert!(leader.upkeep_at(40 * DAY).is_some());
}

#[test]
fn a_queued_expiry_can_be_postponed_and_cancelled() {
    let remove = ChangeSchedules {
        schedules: [("nightly".into(), None)].into(),
    };
    let cancel = CancelExpiry { volume: "v0".into() };
    let changes: [(Command, bool); 4] = [
        (set(&expiring(60)).into(), true),
        (set(&nightly()).into(), false),
        (remove.into(), false),
        (cancel.into(), false),
    ];
    for (change, expires_later) in changes {
        let mut leader = Leader::after_first_night(&expiring(30));
        leader.delete();
        let job = leader.upkeep_at(40 * DAY).unwrap();
        leader.apply(change).unwrap();
        assert!(!leader.drops_all(job));
        leader.apply(done(job)).unwrap();
        assert_eq!(leader.upkeep_at(70 * DAY).is_some(), expires_later);
    }
}

#[test]
fn a_backup_under_a_clock_that_is_ahead_does_not_date_the_later_ones() {
    let mut leader = Leader::with_volumes(1);
    let mut names = Vec::new();
    for (job, unix_ms) in (1..).zip([365 * DAY, DAY, DAY]) {
        leader.unix_ms = unix_ms;
        let command = crate::state::backups::tests::backup(&leader.fixture.0, &[V]);
        leader.apply(command).unwrap();
        names.push(leader.fixture.0.backups.open[&job].spec.backup.clone());
        leader.apply(done(job)).unwrap();
    }
    assert_eq!(names, ["19710101T000000Z", "19700102T000000Z", "19700102T000001Z"]);
}

fn restore_from_the_series() -> Command {
    let spec = JobSpec {
        series: "series".into(),
        backup: "b".into(),
        ..restore("v0", "new")
    };
    queue(77, spec).into()
}

#[test]
fn a_queued_expiry_deletes_nothing_once_a_restore_is_queued_or_the_volume_is_in_the_trash() {
    for change in [restore_from_the_series(), trash("v0", false).into()] {
        let mut leader = Leader::after_first_night(&expiring(30));
        let job = leader.upkeep_at(START + 9 * DAY).unwrap();
        assert!(to_job(&leader.fixture.0, job, None).keep > 0);
        leader.apply(change).unwrap();
        assert_eq!(to_job(&leader.fixture.0, job, None).keep, 0);
    }
}

#[test]
fn a_queued_expiry_of_a_deleted_volume_waits_for_a_later_restore() {
    let mut leader = Leader::after_first_night(&expiring(30));
    leader.delete();
    let job = leader.upkeep_at(100 * DAY).unwrap();
    leader.apply(restore_from_the_series()).unwrap();
    assert!(!leader.drops_all(job));
    leader.apply(done(job)).unwrap();
    leader.apply(failed(job + 1, Code::StoreUnreachable)).unwrap();
    let again = leader.upkeep_at(101 * DAY).unwrap();
    assert!(leader.drops_all(again));
}

#[test]
fn a_backup_that_a_restore_job_needs_cannot_be_deleted() {
    let mut leader = Leader::after_first_night(&nightly());
    leader.apply(restore_from_the_series()).unwrap();
    for (backup, code) in [
        ("b", Some(Code::BackupInUse)),
        ("", Some(Code::BackupInUse)),
        ("other", None),
    ] {
        let spec = JobSpec {
            series: "series".into(),
            backup: backup.into(),
            ..order(JobKind::Delete, "v0")
        };
        assert_eq!(leader.apply(queue(78, spec)).err().map(|it| it.code), code);
    }
}
