//! Jobs from their request to their end.

use cairn_proto::ids::{ClientId, ClusterIncarnation};
use cairn_trust::Role;
use proptest::prelude::*;

use super::*;
use crate::limits::{ENDED_JOBS_KEPT, JOBS_PER_SHARE_MAX};
use crate::state::access::tests::{apply, principal};
use crate::state::command::{Command, CreateSnapshots, DeleteVolume, LockSnapshot};
use crate::state::history::tests::V;
use crate::state::history::{Import, ImportStep, NewSnapshot, SnapshotKind, SnapshotOptions};
use crate::state::recovery::RecoveryParams;
use crate::state::tests::{Fixture, GIB, attach, by_name, create};
use crate::state::volumes::labels::tests::update;

const MOVER: Option<(&str, u8)> = Some(("mover", 9));

pub(crate) fn order(kind: JobKind, volume: &str) -> JobSpec {
    JobSpec {
        kind,
        store: "s3".into(),
        volume: volume.into(),
        ..JobSpec::default()
    }
}

pub(crate) fn restore(volume: &str, target: &str) -> JobSpec {
    let restore = Some(RestoreOptions {
        target: target.into(),
        ..RestoreOptions::default()
    });
    JobSpec {
        restore,
        series: "old".into(),
        ..order(JobKind::Restore, volume)
    }
}

pub(crate) fn queue(number: u64, order: JobSpec) -> QueueJob {
    QueueJob {
        request: RequestId(u128::from(number).to_be_bytes()),
        spec: Box::new(order),
    }
}

pub(crate) fn done(id: u64) -> FinishJob {
    FinishJob {
        id,
        store_id: "store".into(),
        series: "series".into(),
        run: id.to_string(),
        ..FinishJob::default()
    }
}

pub(crate) fn failed(id: u64, code: Code) -> FinishJob {
    let mut finish = done(id);
    finish.end.failure = Some(Refusal::new(code, "why").into());
    finish
}

/// Backups of volumes that are at rest.
pub(crate) fn backup(state: &State, ids: &[VolumeId]) -> CreateSnapshots {
    let QueueJob { request, spec: order } = queue(1000 + state.last_event(), order(JobKind::Backup, ""));
    let new = |id: &VolumeId| {
        let (generation, head) = state
            .volumes
            .get(id)
            .map(|it| (it.generation, it.layer))
            .unwrap_or_default();
        NewSnapshot {
            volume: *id,
            name: snapshot_name("s3", request),
            generation,
            head,
            closed: None,
        }
    };
    let details = SnapshotOptions {
        id: request,
        job: Some(order),
        ..SnapshotOptions::default()
    };
    CreateSnapshots {
        snapshots: ids.iter().map(new).collect(),
        details,
    }
}

fn any_job_command() -> impl Strategy<Value = Command> {
    let kind = prop::sample::select(vec![JobKind::Backup, JobKind::Delete, JobKind::Verify, JobKind::Sweep]);
    let volume = || (0..4u64).prop_map(VolumeId);
    prop_oneof![
        2 => volume().prop_map(|id| backup(&State::default(), &[id]).into()),
        2 => (0..9u64, kind, prop::option::of(volume())).prop_map(|(number, kind, owner)| {
            queue(number, JobSpec { owner, ..order(kind, "a") }).into()
        }),
        1 => (0..9u64, "[a-c]").prop_map(|(number, name)| queue(number, restore("a", &name)).into()),
        6 => (0..9u64, volume()).prop_map(|(id, restored)| FinishJob { restored, ..done(id) }.into()),
        2 => (0..9u64).prop_map(|id| failed(id, Code::BackupDamaged).into()),
        2 => (0..9u64).prop_map(|id| CancelJob { id }.into()),
        1 => "s[34]".prop_map(|name| ForgetStore { name }.into()),
        1 => (volume(), 0..4u64).prop_map(|key| DropSeries { keys: vec![key] }.into()),
    ]
}

impl Fixture {
    pub(crate) fn back_up(&mut self, ids: &[VolumeId]) -> u64 {
        self.apply(backup(&self.0, ids)).unwrap();
        self.0.backups.last_job
    }

    fn kinds(&self) -> Vec<(u32, SnapshotKind)> {
        self.history()
            .snapshots
            .iter()
            .map(|(layer, it)| (layer.0, it.kind))
            .collect()
    }

    fn failure_of(&self, id: u64) -> Option<&str> {
        Some(&self.0.backups.ended[&id].end.as_ref()?.failure.as_ref()?.code)
    }
}

proptest! {
    /// Invariants 1 and 2.
    #[test]
    fn every_backup_snapshot_belongs_to_an_open_job_and_every_bookmark_to_a_series(
        steps in prop::collection::vec((0..4usize, any_job_command()), 0..30),
    ) {
        let mut fixture = Fixture::with_volume();
        fixture.apply(create("w", GIB)).unwrap();
        for (count, command) in steps {
            if let 1..=2 = count {
                fixture.back_up(&[V, VolumeId(2)][..count]);
            }
            let _ = fixture.apply(command);
            let backups = &fixture.0.backups;
            let jobs = backups.open.values().filter(|job| job.spec.owner == Some(V));
            let series = backups.series.iter().filter(|(key, _)| key.0 == V);
            let mut owned = Vec::from_iter(jobs.filter_map(|job| Some((job.snapshot?.0, SnapshotKind::Live))));
            owned.extend(series.filter_map(|(_, it)| Some((it.bookmark?.0, SnapshotKind::Bookmark))));
            owned.sort();
            prop_assert_eq!(fixture.kinds(), owned);
        }
        prop_assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
    }
}

#[test]
fn only_a_successful_backup_advances_the_bookmark_and_backup_names_are_unique() {
    let mut fixture = Fixture::with_volume();
    let first = backup(&fixture.0, &[V]);
    for _ in 0..2 {
        fixture.apply(first.clone()).unwrap();
        fixture.apply(done(1)).unwrap();
    }
    let [second, third, fourth] = [(); 3].map(|()| fixture.back_up(&[V]));
    fixture
        .apply(FinishJob {
            store_id: "another".into(),
            ..done(second)
        })
        .unwrap();
    assert_eq!(fixture.failure_of(second), Some("store-missing"));
    fixture.apply(CancelJob { id: third }).unwrap();
    assert_eq!(fixture.refused(done(third)), Code::JobNotFound);
    assert_eq!(fixture.kinds(), [(0, SnapshotKind::Bookmark), (3, SnapshotKind::Live)]);
    fixture.apply(done(fourth)).unwrap();
    assert_eq!(fixture.kinds(), [(3, SnapshotKind::Bookmark)]);
    let series = fixture.0.backups.series_in("s3", V).unwrap();
    assert_eq!(
        (&*series.run, &*series.last.as_ref().unwrap().backup),
        ("4", "19700101T000003Z")
    );
}

#[test]
fn a_change_of_settings_makes_a_schedule_back_up_an_unchanged_volume() {
    let mut fixture = Fixture::with_volume();
    let job = fixture.back_up(&[V]);
    fixture.apply(done(job)).unwrap();
    let series = fixture.0.backups.series_mut("s3", V).unwrap();
    series.scheduled.insert("nightly".into(), series.last.clone().unwrap());
    let mut is_current_after = |description: &str| {
        fixture
            .apply(update("v", |it| it.settings.description = Some(description.into())))
            .unwrap();
        fixture.0.backups.series_in("s3", V).unwrap().scheduled["nightly"].is_current(fixture.0.volumes.get(&V))
    };
    assert!(is_current_after(""));
    assert!(!is_current_after("new"));
}

#[test]
fn mover_may_set_limits_only_on_the_volume_it_is_restoring() {
    let (Fixture(mut state), _) = restoring();
    let limit = |name: &str| crate::state::command::SetVolumeLimits {
        volume: by_name(name),
        own: Default::default(),
    };
    assert_eq!(apply(&mut state, MOVER, limit("v")), Err(Code::VolumeNotFound));
    apply(&mut state, MOVER, limit("new.restoring")).unwrap();
}

#[test]
fn locked_backup_snapshot_is_marked_expired_instead_of_deleted_when_its_job_ends() {
    let mut fixture = Fixture::with_volume();
    let job = fixture.back_up(&[V]);
    fixture
        .apply(LockSnapshot {
            snapshot: (V, Layer(0)),
            length_ms: 60_000,
        })
        .unwrap();
    fixture.apply(done(job)).unwrap();
    assert_eq!(fixture.history().snapshots[&Layer(0)].expires_ms, Some(0));
}

/// Job 1 restores to `new`.
fn with_restore() -> Fixture {
    let mut fixture = Fixture::with_volume();
    fixture.apply(principal("mover", 9, &[Role::Mover])).unwrap();
    let mut order = restore("v", "new");
    order.restore.as_mut().unwrap().take_over = true;
    fixture.apply(queue(1, order)).unwrap();
    fixture
}

/// The same, and a mover fills volume 2.
fn restoring() -> (Fixture, FinishJob) {
    let mut fixture = with_restore();
    let import = Import {
        client: ClientId([1; 16]),
        undo: None,
    };
    let begin = Some(ImportStep {
        import,
        finish: false,
        size_bytes: 0,
    });
    apply(&mut fixture.0, MOVER, create("new.restoring", GIB)).unwrap();
    apply(&mut fixture.0, MOVER, attach("new.restoring", 1, false)).unwrap();
    apply(&mut fixture.0, MOVER, update("new.restoring", |it| it.import = begin)).unwrap();
    (
        fixture,
        FinishJob {
            restored: VolumeId(2),
            ..done(1)
        },
    )
}

#[test]
fn a_mover_changes_only_the_volume_of_an_open_restore() {
    let (Fixture(mut state), finish) = restoring();
    assert_eq!(
        apply(&mut state, MOVER, create("other.restoring", GIB)),
        Err(Code::JobNotFound)
    );
    apply(&mut state, MOVER, finish).unwrap();
    assert_eq!(state.find(&by_name("new")).unwrap().1.history.import, None);
    assert_eq!(state.backups.series_in("s3", VolumeId(2)).unwrap().id, "old");
    for name in ["v", "new"] {
        let delete = DeleteVolume {
            volume: by_name(name),
            force: true,
        };
        for command in [
            Command::from(delete),
            attach(name, 2, true).into(),
            update(name, |_| ()).into(),
        ] {
            assert_eq!(apply(&mut state, MOVER, command), Err(Code::VolumeNotFound));
        }
    }
}

#[test]
fn a_restore_to_a_new_volume_never_overwrites_and_leaves_nothing_if_it_fails() {
    let (mut fixture, finish) = restoring();
    for name in ["v", "new"] {
        assert_eq!(fixture.refused(queue(2, restore("v", name))), Code::NameTaken);
    }
    fixture.apply(create("new", GIB)).unwrap();
    fixture.apply(finish).unwrap();
    assert_eq!(fixture.failure_of(1), Some("name-taken"));
    assert_eq!(Vec::from_iter(fixture.0.volumes.keys().map(|id| id.0)), [1, 3]);

    let mut fixture = with_restore();
    fixture.apply(create("new.restoring", GIB)).unwrap();
    assert_eq!(
        apply(&mut fixture.0, MOVER, attach("new.restoring", 1, true)),
        Err(Code::VolumeNotFound)
    );
    fixture.apply(CancelJob { id: 1 }).unwrap();
    assert!(fixture.0.names.contains_key("new.restoring"), "it is a user's volume");
}

#[test]
fn tenant_may_queue_and_cancel_backup_jobs_only_for_its_own_volumes() {
    let Fixture(mut state) = with_restore();
    let mut user = principal("user", 8, &[Role::Provisioner]);
    user.profile.tenants = vec!["a".into()];
    apply(&mut state, None, user).unwrap();
    let mut ask = |command: Command| apply(&mut state, Some(("user", 8)), command).err();
    let mut plain = restore("a/v", "a/w");
    plain.restore.as_mut().unwrap().decrypt = true;
    let others = [
        order(JobKind::Delete, "b/v"),
        order(JobKind::Verify, ""),
        order(JobKind::Backup, "a/v"),
    ];
    for order in [restore("b/v", "a/w"), restore("a/v", "b/w"), plain]
        .into_iter()
        .chain(others)
    {
        assert_eq!(ask(queue(2, order).into()), Some(Code::Denied));
    }
    assert_eq!(ask(queue(2, restore("a/v", "a/w")).into()), None);
    assert_eq!(
        [1, 2].map(|id| ask(CancelJob { id }.into())),
        [Some(Code::JobNotFound), None]
    );
}

#[test]
fn no_tenant_crowds_out_jobs_or_results_of_others() {
    let mut state = Fixture::with_volume().0;
    let verify = |number: usize, volume| queue(number as u64, order(JobKind::Verify, volume));
    for number in 0..=JOBS_PER_SHARE_MAX {
        let refusal = state.queue_job(0, "a", &verify(number, "a/v")).err();
        assert_eq!(
            refusal.map(|it| it.code),
            (number == JOBS_PER_SHARE_MAX).then_some(Code::TooMany)
        );
    }
    state.finish_job(0, &done(1)).unwrap();
    for number in 0..ENDED_JOBS_KEPT + 5 {
        state.queue_job(1, "b", &verify(number, "b/v")).unwrap();
        state.finish_job(1, &done(state.backups.last_job)).unwrap();
    }
    assert!(state.backups.ended.len() == ENDED_JOBS_KEPT && state.backups.job(1).is_ok());
}

#[test]
fn full_job_queue_still_accepts_jobs_of_another_store_or_tenant() {
    let mut state = Fixture::with_volume().0;
    state
        .queue_job(0, "a", &queue(0, order(JobKind::Verify, "0/v")))
        .unwrap();
    let first = state.backups.open[&1].clone();
    for number in 1..crate::limits::MANUAL_JOBS_MAX {
        let spec = order(JobKind::Verify, &format!("{}/v", number / JOBS_PER_SHARE_MAX));
        state
            .backups
            .open
            .insert(1 + number as u64, Job { spec, ..first.clone() });
    }
    let has_room = |store: &str, volume| {
        let spec = JobSpec {
            store: store.into(),
            ..order(JobKind::Verify, volume)
        };
        state.check_job_spec(&spec, &[volume]).is_ok()
    };
    assert!(!has_room("s3", "0/v"));
    assert!(has_room("nas", "0/v") && has_room("s3", "other/v") && has_room("s3", "v"));
}

#[test]
fn recovery_cancels_open_backup_jobs_and_reuses_no_job_id() {
    let state = with_restore().0;
    let restart = RecoveryParams {
        cluster: state.cluster.unwrap(),
        incarnation: ClusterIncarnation(1 << 40),
        members: state.members().clone(),
        time_ms: 9,
        source_ms: 5,
        program_level: cairn_proto::level::FEATURE_LEVEL,
        planted: Default::default(),
    };
    let recovered = Fixture(state.recover(restart).unwrap());
    assert_eq!(
        (recovered.failure_of(1), recovered.0.backups.last_job),
        (Some("cancelled"), 1 << 40)
    );
}
