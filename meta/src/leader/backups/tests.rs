//! A leader and its movers, with a clock that the test moves.

mod sets;

mod calendar;

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::Code;
use cairn_api::internal::{CatalogQuery, FinishQueryRequest};
use cairn_proto::ids::VolumeId;
use cairn_proto::layout::Layout;
use cairn_proto::time::Time;

use super::due::{Queues, stalled};
use super::movers::{Mover, Movers};
use super::queries::Queries;
use super::survey::Survey;
use crate::leader::heal::Observations;
use crate::leader::retention::{PlanInputs, Retention, Usage};
use crate::leader::snapshot_jobs::{Action, SnapshotJobs};
use crate::limits::*;
use crate::state::access::tests::caller;
use crate::state::backups::tests::{done, failed, order, queue, restore};
use crate::state::backups::{Damage, FinishJob, JobKind, JobSpec};
use crate::state::command::{ChangeSchedules, Command, CreateVolume, ForgetStore, Logged};
use crate::state::history::tests::V;
use crate::state::schedules::{ClusterSchedule, Schedule, Selector};
use crate::state::tests::{Fixture, attach, create};
use crate::state::volumes::labels::tests::update;
use crate::state::{Outcome, Refusal};

const HOUR: u64 = 3_600_000;
const NONE: [u64; 0] = [];

struct Leader {
    fixture: Fixture,
    movers: Movers,
    survey: Survey,
    retention: Retention,
    snapshot_jobs: SnapshotJobs,
    unix_ms: u64,
    /// Whether a scheduled snapshot may fail.
    allows_failures: bool,
}

fn at(ms: u64) -> Time {
    Time::ZERO + Duration::from_millis(ms)
}

impl Leader {
    /// The volumes `v0`, `v1` and so on have the label `gold`.
    fn with_volumes(count: usize) -> Leader {
        let (movers, survey, retention, snapshot_jobs, unix_ms) = Default::default();
        let mut leader = Leader {
            fixture: Fixture::new(3),
            movers,
            survey,
            retention,
            snapshot_jobs,
            unix_ms,
            allows_failures: false,
        };
        for number in 0..count {
            // With many groups the state stops checking itself after each command.
            let name = format!("v{number}");
            let size = if (10..40).contains(&number) { 4 << 30 } else { 4096 };
            let layout = Some(Layout::choose(size, 64 << 20));
            leader
                .apply(CreateVolume {
                    layout,
                    ..create(&name, size)
                })
                .unwrap();
            leader
                .apply(update(&name, |it| {
                    it.settings.labels = [("gold".into(), Some(String::new()))].into()
                }))
                .unwrap();
        }
        leader
    }

    fn hourly(mut self, key: &str) -> Leader {
        let schedule = Schedule {
            every_ms: HOUR,
            keep: 2,
            store: Some("s3".into()),
            ..Schedule::default()
        };
        let selector = match key {
            "" => Selector::Metadata,
            _ => Selector::Label {
                key: key.into(),
                value: String::new(),
            },
        };
        let on = ClusterSchedule { selector, schedule };
        self.apply(ChangeSchedules {
            schedules: [("hourly".into(), Some(on))].into(),
        })
        .unwrap();
        self
    }

    fn apply(&mut self, command: impl Into<Command>) -> Result<Outcome, Refusal> {
        self.fixture.0.apply(&Logged {
            time_ms: self.unix_ms,
            by: None,
            command: command.into(),
        })
    }

    fn poll_jobs(&mut self, mover: u64, jobs: &[u64]) -> Vec<u64> {
        let state = &self.fixture.0;
        let id = (String::new(), mover);
        let heard = at(self.unix_ms);
        let jobs = jobs.iter().map(|id| (*id, Default::default())).collect();
        self.movers
            .record_report(
                state,
                &id,
                Mover {
                    stores: ["s3".into()].into(),
                    jobs,
                    last_seen: heard,
                    ..Mover::default()
                },
            )
            .unwrap();
        self.movers.assign(state, heard, &id, |_| true)
    }

    fn tick(&mut self) {
        let state = &self.fixture.0.clone();
        let now = at(self.unix_ms);
        self.movers.expire(state, now);
        let queues = &Queues::new(state, &self.movers);
        let usage = &Usage::default();
        let moment = PlanInputs {
            state,
            usage,
            queues,
            is_read: &|_, _| false,
            is_in_doubt: &|_| false,
            now,
            unix_ms: Some(self.unix_ms),
        };
        let mut plan = self.retention.plan(&moment, &mut self.snapshot_jobs);
        assert!(plan.failures.is_empty() || self.allows_failures, "{plan:?}");
        plan.commands
            .extend(queues.due_jobs(state, self.unix_ms).into_iter().map(Command::from));
        plan.commands
            .extend(self.survey.step(state, &self.movers, self.unix_ms).1.map(Command::from));
        for command in plan.commands {
            self.apply(command).unwrap();
        }
        for action in self
            .snapshot_jobs
            .step(&self.fixture.0, &mut Observations::default(), now)
        {
            if let Action::Propose { proposal, command, .. } = action {
                let outcome = self.apply(command);
                self.snapshot_jobs.applied(proposal, outcome);
            }
        }
        self.snapshot_jobs
            .step(&self.fixture.0, &mut Observations::default(), now);
    }

    /// Lets time pass while mover 1 runs, and returns its jobs.
    fn pass(&mut self, ms: u64) -> Vec<u64> {
        self.unix_ms += ms;
        self.poll_jobs(1, &[]);
        (0..3).for_each(|_| self.tick());
        self.poll_jobs(1, &[])
    }

    fn write(&mut self) {
        self.apply(attach("v0", 1, false)).unwrap();
        self.fixture.release(V, true);
    }

    fn problems(&mut self) -> String {
        self.tick();
        Vec::from_iter(
            self.survey
                .troubled()
                .flat_map(|(_, it)| &it.problems)
                .map(|it| it.as_str()),
        )
        .join(" ")
    }

    /// Job 1 has made the first backup of an hourly schedule.
    fn with_backup() -> Leader {
        let mut leader = Leader::with_volumes(1).hourly("gold");
        assert_eq!(leader.pass(0), [1]);
        leader.apply(done(1)).unwrap();
        leader
    }
}

#[test]
fn mover_gets_at_most_four_jobs_with_restores_first_and_one_per_series() {
    let mut leader = Leader::with_volumes(4);
    for id in [1, 1, 2, 3, 4] {
        leader.fixture.back_up(&[VolumeId(id)]);
    }
    leader
        .apply(queue(
            1,
            JobSpec {
                owner: Some(V),
                ..restore("v0", "new")
            },
        ))
        .unwrap();
    assert_eq!(leader.poll_jobs(1, &[]), [1, 3, 4, 6]);
    assert_eq!(leader.poll_jobs(2, &[]), [5]);
    leader.apply(done(1)).unwrap();
    assert_eq!(
        leader.poll_jobs(1, &[3, 4, 6]),
        [3, 4, 6],
        "the other mover has less to do"
    );
    assert_eq!(leader.poll_jobs(2, &[5]), [2, 5]);
}

#[test]
fn job_slots_are_per_store_and_go_to_the_tenant_with_the_fewest_jobs() {
    let mut leader = Leader::with_volumes(0);
    let jobs = [("s3", "a/v"); 16]
        .into_iter()
        .chain([("s3", "b/v"); 3])
        .chain([("nas", "a/v"); 5]);
    for (number, (store, volume)) in (1..).zip(jobs) {
        let spec = JobSpec {
            store: store.into(),
            series: number.to_string(),
            ..order(JobKind::Verify, volume)
        };
        leader.apply(queue(number, spec)).unwrap();
    }
    let id = (String::new(), 1);
    let report = Mover {
        stores: ["s3".into(), "nas".into()].into(),
        ..Mover::default()
    };
    let state = &leader.fixture.0;
    leader.movers.record_report(state, &id, report).unwrap();
    assert_eq!(
        leader.movers.assign(state, at(0), &id, |_| true),
        [1, 2, 17, 18, 20, 21, 22, 23]
    );
}

#[test]
fn scheduled_backup_is_queued_even_if_another_tenant_has_filled_the_queue() {
    let mut leader = Leader::with_volumes(1).hourly("gold");
    for number in 0..SCHEDULED_JOBS_MAX as u64 {
        let spec = JobSpec {
            schedule: "hourly".into(),
            ..order(JobKind::Verify, "busy/v")
        };
        leader.apply(queue(number, spec)).unwrap();
    }
    leader.pass(0);
    assert!(
        leader
            .fixture
            .0
            .backups
            .open
            .values()
            .any(|job| job.spec.volume == "v0")
    );
}

/// velero#3653.
#[test]
fn job_moves_off_unresponsive_mover_and_keeps_its_mover_across_leader_change() {
    let mut leader = Leader::with_volumes(1);
    let job = leader.fixture.back_up(&[V]);
    assert_eq!(leader.poll_jobs(1, &[]), [job]);
    leader.unix_ms += MOVER_LEASE_MS - 1;
    assert_eq!(leader.poll_jobs(2, &[]), NONE);
    leader.unix_ms += 1;
    assert_eq!(leader.poll_jobs(2, &[]), [job]);
    assert_eq!(leader.poll_jobs(1, &[job]), NONE);
    leader.movers = Movers::new(at(leader.unix_ms));
    assert_eq!(leader.poll_jobs(1, &[]), NONE);
    assert_eq!(leader.poll_jobs(2, &[job]), [job]);
}

/// longhorn#1547.
#[test]
fn idle_volume_skips_scheduled_backups_without_becoming_overdue() {
    let mut leader = Leader::with_backup();
    assert_eq!(leader.pass(23 * HOUR), NONE);
    assert_eq!(leader.survey.of(V)[0].age_ms, Some(0));
    assert_eq!(leader.pass(HOUR), [2]);
    assert_eq!(leader.fixture.0.backups.open[&2].spec.kind, JobKind::Sweep);
    leader.apply(done(2)).unwrap();
    leader.write();
    assert_eq!((leader.pass(1), leader.problems()), (vec![3], String::new()));
}

#[test]
fn scheduled_backup_is_dropped_if_the_guest_has_not_written() {
    let mut leader = Leader::with_backup();
    leader.apply(attach("v0", 1, false)).unwrap();
    for (name, writes, jobs) in [("read", 0, 0), ("written", 1, 1)] {
        let mut take = leader.fixture.ready(V, name);
        let closed = take.snapshots[0].closed.as_mut().unwrap();
        let seq = cairn_proto::ids::Seq::new(1 + 2 * writes).unwrap();
        closed.cut = cairn_proto::ids::Version::new(closed.cut.generation(), seq);
        take.details.job = Some(Box::new(JobSpec {
            schedule: "hourly".into(),
            ..order(JobKind::Backup, "")
        }));
        leader.apply(take).unwrap();
        assert_eq!(leader.pass(0).len(), jobs);
    }
    assert_eq!(leader.fixture.snapshot_names()[1..], ["written"]);
}

#[test]
fn a_schedule_replaces_a_deleted_damaged_or_incomplete_backup_of_an_idle_volume() {
    let mut leader = Leader::with_backup();
    let backup = leader.fixture.0.backups.ended[&1].spec.clone();
    leader
        .apply(queue(
            1,
            JobSpec {
                kind: JobKind::Delete,
                ..backup
            },
        ))
        .unwrap();
    leader.apply(done(2)).unwrap();
    assert_eq!(leader.pass(HOUR), [3]);
    let mut incomplete = done(3);
    incomplete.end.lost_bytes = 4096;
    leader.apply(incomplete).unwrap();
    assert_eq!(
        (leader.problems(), leader.pass(HOUR)),
        ("backup-damaged".into(), vec![4])
    );
    leader.apply(done(4)).unwrap();
    assert_eq!((leader.problems(), leader.pass(HOUR)), (String::new(), vec![]));
    leader.apply(queue(2, order(JobKind::Verify, ""))).unwrap();
    let damage = [(
        "series".into(),
        Damage {
            volume: "v0".into(),
            message: String::new(),
        },
    )]
    .into();
    leader
        .apply(FinishJob {
            damage,
            ..failed(5, Code::BackupDamaged)
        })
        .unwrap();
    assert_eq!(leader.pass(0), [6]);
}

#[test]
fn failed_backup_is_retried_and_snapshots_do_not_accumulate_without_mover() {
    let mut leader = Leader::with_backup();
    leader.write();
    assert_eq!(leader.pass(HOUR), [2]);
    leader.apply(failed(2, Code::StoreUnreachable)).unwrap();
    assert_eq!(
        (leader.pass(BACKUP_RETRY_MS - 1), leader.problems()),
        (vec![], "backup-failing".into())
    );
    // A new leader knows the same.
    (leader.unix_ms, leader.survey) = (2 * HOUR + 1, Survey::default());
    assert_eq!(leader.problems(), "backup-late backup-failing no-mover");
    assert_eq!(leader.fixture.snapshot_names().len(), 1);
    assert_eq!(leader.pass(0), [3]);
    leader.apply(done(3)).unwrap();
    assert_eq!(leader.problems(), "");
}

#[test]
fn schedule_retries_after_failed_command_on_idle_volume() {
    let mut leader = Leader::with_backup();
    let job = leader.fixture.back_up(&[V]);
    leader.apply(failed(job, Code::StoreUnreachable)).unwrap();
    assert_eq!(leader.pass(BACKUP_RETRY_MS), [job + 1]);
}

#[test]
fn queued_job_fails_if_its_snapshot_stays_unconfirmed_past_the_timeout() {
    let mut leader = Leader::with_volumes(2).hourly("gold");
    leader.write();
    assert_eq!(leader.pass(0), [1, 2]);
    assert!(stalled(&leader.fixture.0, UNCONFIRMED_JOB_MS - 1).is_empty());
    for finish in stalled(&leader.fixture.0, UNCONFIRMED_JOB_MS) {
        leader.apply(finish).unwrap();
    }
    let left = Vec::from_iter(
        leader
            .fixture
            .0
            .backups
            .open
            .values()
            .map(|job| job.spec.volume.as_str()),
    );
    assert_eq!(left, ["v1"]);
    assert_eq!(leader.problems(), "backup-failing");
}

#[test]
fn removed_store_leaves_no_state_to_new_store_of_same_name() {
    let mut leader = Leader::with_backup();
    leader.apply(ForgetStore { name: "s3".into() }).unwrap();
    assert_eq!(leader.pass(1), [2]);
    let backups = &leader.fixture.0.backups;
    assert_eq!(
        (&*backups.stores["s3"].id, &*backups.series_in("s3", V).unwrap().run),
        ("", "")
    );
    assert_eq!((backups.series.len(), leader.fixture.snapshot_names().len()), (1, 1));
}

#[test]
fn schedule_without_a_profile_backs_up_the_cluster_metadata_each_interval() {
    let mut leader = Leader::with_volumes(1).hourly("");
    for job in [1, 2] {
        assert_eq!(leader.pass(HOUR), [job]);
        assert_eq!(leader.fixture.0.backups.open[&job].spec.volume, "_metadata");
        leader.apply(done(job)).unwrap();
        assert_eq!(leader.pass(1), NONE);
    }
}

#[test]
fn many_volumes_due_at_once_are_all_backed_up_with_a_bounded_queue() {
    let count = SWEEP_MAX + 100;
    let mut leader = Leader::with_volumes(count).hourly("gold");
    let mut saved = BTreeSet::new();
    let mut longest = 0;
    for _ in 0..count / 10 {
        leader.pass(3000);
        longest = longest.max(leader.fixture.0.backups.open.len());
        for job in Vec::from_iter((1..=4).flat_map(|mover| leader.poll_jobs(mover, &[]))) {
            assert!(saved.insert(leader.fixture.0.backups.open[&job].spec.owner));
            leader.apply(done(job)).unwrap();
        }
    }
    assert_eq!(saved.len(), count);
    assert!(
        (SCHEDULED_JOBS_MAX..=SCHEDULED_JOBS_MAX + SCHEDULED_AT_ONCE_MAX).contains(&longest),
        "{longest}"
    );
}

#[test]
fn catalog_query_is_reassigned_after_mover_timeout_and_its_response_is_used_once() {
    let mut queries = Queries::default();
    let stores = ["s3".to_string()].into();
    let question = CatalogQuery {
        store: "s3".into(),
        ..Default::default()
    };
    let ask = |queries: &mut Queries, id| {
        queries
            .submit(caller("a", 1), question.clone(), id, at(0))
            .unwrap()
            .is_some()
    };
    assert!(!ask(&mut queries, 7) && !ask(&mut queries, 8));
    let given = [(1, 0), (2, 1), (2, MOVER_ATTENTIVE_MS)]
        .map(|(mover, ms)| queries.assign(&(String::new(), mover), &stores, at(ms)).len());
    assert_eq!(given, [1, 0, 1]);
    queries.record_response(FinishQueryRequest {
        id: 7,
        ..Default::default()
    });
    assert!(ask(&mut queries, 9) && !ask(&mut queries, 10));
}
