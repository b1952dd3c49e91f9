//! Instant restores.

use cairn_proto::tasks::CloneOrigin;
use cairn_trust::Role;

use super::instant::*;
use super::tests::{done, failed, order, queue, restore};
use super::*;
use crate::limits::TENANT_BACKUP_ORIGINS_MAX;
use crate::state::access::tests::{apply, principal};
use crate::state::command::{CreateVolume, EndOrigin, RestoreVolume, TrashVolume, VolumeRef, VolumeSettings};
use crate::state::model::VolumeKey;
use crate::state::tests::{Fixture, GIB, attach, by_name, create};

const MOVER: Option<(&str, u8)> = Some(("mover", 9));
const NEW: VolumeId = VolumeId(2);
const TAG: u64 = 77;

fn instant(number: u64, resume: bool) -> QueueInstantRestore {
    let QueueJob { request, spec } = queue(number, restore("v", "new"));
    QueueInstantRestore { request, spec, resume }
}

fn link(job: u64, tag: u64) -> FinishInstantRestore {
    FinishInstantRestore {
        finish: Box::new(FinishJob {
            restored: NEW,
            ..done(job)
        }),
        run: "run".into(),
        backup: "b1".into(),
        tag,
        key: None,
    }
}

fn created(kek: Option<&str>) -> Fixture {
    let mut fixture = Fixture::with_volume();
    fixture.apply(principal("mover", 9, &[Role::Mover])).unwrap();
    fixture.apply(instant(1, false)).unwrap();
    let create = CreateVolume {
        settings: VolumeSettings {
            kek: kek.map(String::from),
            ..Default::default()
        },
        ..create("new.restoring", GIB)
    };
    apply(&mut fixture.0, MOVER, create).unwrap();
    fixture
}

fn filling() -> Fixture {
    let mut fixture = created(None);
    for _ in 0..2 {
        apply(&mut fixture.0, MOVER, link(1, TAG)).unwrap();
    }
    fixture
}

#[test]
fn instant_restore_volume_is_unusable_until_linked_to_its_backup() {
    let mut fixture = created(None);
    assert!(fixture.0.volumes[&NEW].is_filling());
    assert_eq!(fixture.refused(attach("new.restoring", 1, true)), Code::Recovering);
    fixture.apply(*link(1, TAG).finish).unwrap();
    assert!(fixture.0.is_deleted(NEW) && fixture.0.backups.open.is_empty());
}

#[test]
fn instant_restore_of_an_encrypted_volume_finishes_only_with_its_key() {
    let mut fixture = created(Some("kek"));
    assert_eq!(fixture.refused(link(1, TAG)), Code::JobFailed);
    let key = Some(VolumeKey {
        kek: "kek".into(),
        wrapped: vec![1],
    });
    fixture
        .apply(FinishInstantRestore {
            key: key.clone(),
            ..link(1, TAG)
        })
        .unwrap();
    assert_eq!(fixture.0.volumes[&NEW].key, key);
}

#[test]
fn later_jobs_cannot_delete_an_instantly_restored_volume_or_change_its_source_backup() {
    let mut fixture = filling();
    fixture.apply(attach("new", 1, false)).unwrap();
    let before = fixture.0.volumes[&NEW].clone();
    assert_eq!(before.history.origin, Some(CloneOrigin::backup(TAG, GIB)));
    fixture.0.backups.origins.clear();
    assert!(!fixture.0.is_origin_gone(NEW));
    for job in 2..=4 {
        fixture.apply(instant(job, true)).unwrap();
    }
    for id in 1..=2 {
        fixture.apply(CancelJob { id }).unwrap();
    }
    fixture.apply(failed(3, Code::StoreMissing)).unwrap();
    assert_eq!(fixture.refused(link(4, TAG + 1)), Code::JobFailed);
    assert_eq!(fixture.0.volumes[&NEW], before);
    fixture.apply(link(4, TAG)).unwrap();
    assert_eq!(fixture.0.backup_origin(NEW).unwrap().name(), "v@b1");
    assert_eq!(State::decode(&fixture.0.encode()), Ok(fixture.0));
}

#[test]
fn source_backup_cannot_be_deleted_until_the_instant_restore_has_copied_all_data() {
    let mut fixture = filling();
    let delete = |number, backup: &str| {
        queue(
            number,
            JobSpec {
                series: "old".into(),
                backup: backup.into(),
                ..order(JobKind::Delete, "v")
            },
        )
    };
    fixture
        .apply(TrashVolume {
            volume: by_name("new"),
            force: false,
            when_unused: false,
            dead: None,
        })
        .unwrap();
    for backup in ["b1", ""] {
        assert_eq!(fixture.refused(delete(2, backup)), Code::BackupInUse);
    }
    assert_eq!(fixture.refused(ForgetStore { name: "s3".into() }), Code::BackupInUse);
    fixture.apply(delete(3, "b2")).unwrap();
    fixture
        .apply(RestoreVolume {
            volume: VolumeRef::Id(NEW),
            name: None,
        })
        .unwrap();
    assert!(fixture.0.volumes[&NEW].history.flatten);

    fixture.apply(attach("new", 1, false)).unwrap();
    let end = EndOrigin {
        volume: by_name("new"),
        generation: fixture.0.volumes[&NEW].generation,
        epochs: fixture.0.groups_of(NEW).map(|(_, group)| group.epoch).collect(),
    };
    fixture.apply(end).unwrap();
    assert!(fixture.0.backups.origins.is_empty());
    fixture.apply(delete(4, "b1")).unwrap();
    assert_eq!(fixture.refused(instant(5, true)), Code::InvalidArgument);
}

#[test]
fn zero_filling_requires_user_consent() {
    let mut fixture = filling();
    let damage = |zeroed| NoteOriginDamage {
        volume: NEW,
        message: "bytes 0 to 4095".into(),
        zeroed,
    };
    assert_eq!(fixture.refused(damage(true)), Code::JobNotFound);
    apply(&mut fixture.0, MOVER, damage(false)).unwrap();
    assert_eq!(fixture.0.backups.stores["s3"].damaged["old"].message, "bytes 0 to 4095");
}

#[test]
fn instant_restores_in_progress_are_limited_per_tenant() {
    let mut state = filling().0;
    let mut origin = state.backups.origins[&NEW].clone();
    origin.spec = restore("v", "busy/new");
    for number in 0..TENANT_BACKUP_ORIGINS_MAX as u64 {
        assert_eq!(state.check_filling_limits(&origin.spec), Ok(()));
        state.volumes.insert(VolumeId(10 + number), state.volumes[&NEW].clone());
        state.backups.origins.insert(VolumeId(10 + number), origin.clone());
    }
    assert_eq!(
        state.check_filling_limits(&origin.spec).unwrap_err().code,
        Code::TooMany
    );
    assert_eq!(state.check_filling_limits(&restore("v", "other/new")), Ok(()));
}

#[test]
fn deleted_volume_is_filled_and_reported_only_while_a_live_clone_needs_it() {
    use crate::state::command::{DeleteSnapshots, DeleteVolume};
    use crate::state::history::tests::clone;
    use crate::state::volumes::trash::tests::{retain, trash};

    let mut rig = crate::leader::testing::Rig::new(3);
    rig.apply(create("v", GIB));
    let mover = rig.add_principal("mover", 9, Role::Mover);
    rig.apply(instant(1, false));
    rig.pass(1);
    rig.apply_as(&mover, create("new.restoring", GIB));
    rig.apply_as(&mover, link(1, TAG));
    let layer = rig.fixture.take(NEW, "s");
    rig.apply(clone(NEW, layer, "clone"));
    rig.apply(DeleteSnapshots {
        snapshots: vec![(NEW, layer)],
        when_unused: true,
        ..Default::default()
    });
    rig.apply(retain("new"));
    assert!(rig.state().volumes[&NEW].history.flatten);

    // A recovery without a backup of the metadata loses the location.
    rig.fixture.0.backups.origins.clear();
    let missing = |rig: &mut crate::leader::testing::Rig| {
        let problems = crate::health::tests::all_problems(rig).into_iter();
        String::from_iter(problems.filter(|it| it.code == "origin-missing").map(|it| it.message))
    };
    assert!(missing(&mut rig).contains("`cairn trash restore --id 2 --name deleted-2`"));
    let mut followed = Fixture(rig.state().clone());
    let restore = RestoreVolume {
        volume: VolumeRef::Id(NEW),
        name: Some("deleted-2".into()),
    };
    followed.apply(restore).unwrap();
    let mut resume = instant(2, true);
    resume.spec.restore.as_mut().unwrap().target = "deleted-2".into();
    followed.apply(resume).unwrap();
    followed.apply(link(2, TAG)).unwrap();
    assert!(followed.0.backup_origin(NEW).is_some());

    rig.apply(trash("clone", false));
    assert_eq!(missing(&mut rig), "");
    rig.apply(DeleteVolume {
        volume: VolumeRef::Id(VolumeId(3)),
        force: true,
    });
    assert!(!rig.state().volumes[&NEW].history.flatten);
}

#[test]
fn deferred_lock_of_a_clone_is_set_when_its_deleted_origin_is_filled() {
    use crate::state::command::Attach;
    use crate::state::history::tests::clone;
    use crate::state::volumes::trash::tests::retain;

    let mut fixture = filling();
    let layer = fixture.take(NEW, "s");
    fixture.apply(clone(NEW, layer, "clone")).unwrap();
    fixture.apply(retain("new")).unwrap();
    let id = VolumeId(3);
    let mut scheduled = fixture.ready(id, "auto");
    scheduled.details.schedule = "daily".into();
    scheduled.details.lock_ms = Some(60_000);
    fixture.apply(scheduled).unwrap();
    let is_locked = |fixture: &Fixture| {
        let mut snapshots = fixture.0.volumes[&id].history.snapshots.values();
        snapshots.any(|it| it.lock.is_some())
    };
    assert!(!is_locked(&fixture));

    let worker = Attach {
        volume: VolumeRef::Id(NEW),
        repair_worker: true,
        ..attach("new", 1, false)
    };
    fixture.apply(worker).unwrap();
    let end = EndOrigin {
        volume: VolumeRef::Id(NEW),
        generation: fixture.0.volumes[&NEW].generation,
        epochs: fixture.0.groups_of(NEW).map(|(_, group)| group.epoch).collect(),
    };
    fixture.apply(end).unwrap();
    assert!(is_locked(&fixture));
}
