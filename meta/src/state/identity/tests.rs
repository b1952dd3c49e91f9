//! The identity of each volume after each operation. `mirrors/tests.rs` has those of mirrors.

use cairn_proto::ids::{ClusterId, Layer};
use cairn_proto::planted::BUILT_IN;
use cairn_trust::Role;
use proptest::prelude::*;

use super::*;
use crate::leader::testing::Rig;
use crate::state::access::tests::{apply, principal};
use crate::state::backups::tests::{backup, done, failed, queue, restore};
use crate::state::backups::{CancelJob, JobSpec};
use crate::state::command::{CreateVolume, FinishJob, RestoreVolume, UpdateVolume, VolumeRef};
use crate::state::history::tests::{V, W, clone};
use crate::state::recovery::tests::{finish, recovered, told};
use crate::state::targets::{AllowInitiator, DenyInitiator};
use crate::state::tests::{Fixture, GIB, attach, by_name, create};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::trash;

impl Fixture {
    pub(crate) fn identity(&self, name: &str) -> DiskIdentity {
        self.0.volumes[&self.0.names[name]].identity
    }

    /// Restores a backup of `v` as `new` with a take-over. The mover reports `end`, and that the volume replaces `v`.
    fn replace_v(&mut self, identity: DiskIdentity, end: FinishJob) {
        self.restore_v(restore_of(V, true), identity, end);
    }

    /// Queues a backup with which volume `id` takes the series back, and returns the job's id.
    pub(crate) fn queue_take_back(&mut self, id: VolumeId) -> u64 {
        let mut command = backup(&self.0, &[id]);
        command.snapshots[0].closed = self.ready(id, "").snapshots[0].closed;
        command.details.job.as_mut().unwrap().series = "series".into();
        self.apply(command).unwrap();
        *self.0.backups.open.keys().next().unwrap()
    }

    fn restore_v(&mut self, spec: JobSpec, identity: DiskIdentity, end: FinishJob) {
        self.apply(principal("mover", 9, &[Role::Mover])).unwrap();
        self.apply(queue(1, spec)).unwrap();
        // `apply` compares the state with its decoded copy, which has no planted bug.
        let planted = std::mem::take(&mut self.0.planted);
        apply(&mut self.0, Some(("mover", 9)), create("new.restoring", GIB)).unwrap();
        self.0.plant(planted);
        self.0.volumes.get_mut(&W).unwrap().history.import = Some(crate::state::history::Import {
            client: Default::default(),
            undo: None,
        });
        self.apply(FinishJob {
            restored: W,
            identity: Some(IdentitySource::Inherited(identity)),
            ..end
        })
        .unwrap();
    }

    fn job_note(&self, id: u64) -> &str {
        &self.0.backups.ended[&id].end.as_ref().unwrap().note
    }

    fn untrash(&mut self, id: VolumeId) -> DiskIdentity {
        let volume = VolumeRef::Id(id);
        match self.apply(RestoreVolume { volume, name: None }) {
            Ok(Outcome::Volume(_, volume)) => volume.identity,
            other => panic!("{other:?}"),
        }
    }
}

/// Runs `test` without a bug. In a build with planted bugs, it must also fail with each of `bugs`.
pub(in crate::state) fn passes_only_without(bugs: &[Planted], test: fn(Planted)) {
    test(Planted::Nothing);
    for &bug in bugs {
        assert_eq!(std::panic::catch_unwind(|| test(bug)).is_err(), BUILT_IN, "{bug}");
    }
}

#[track_caller]
fn assert_unrelated(one: DiskIdentity, other: DiskIdentity) {
    assert!(
        one.uuid != other.uuid && one.serial != other.serial,
        "{one:?} {other:?}"
    );
}

fn with_volume() -> (Fixture, DiskIdentity) {
    let fixture = Fixture::with_volume();
    let identity = fixture.identity("v");
    (fixture, identity)
}

/// Returns a job that restores a backup of the series of `owner` as `new`.
fn restore_of(owner: VolumeId, take_over: bool) -> JobSpec {
    let mut spec = restore("v", "new");
    (spec.owner, spec.series) = (Some(owner), "series".into());
    spec.restore.as_mut().unwrap().take_over = take_over;
    spec
}

/// Returns a state in which job 1 has backed up `v`, and the identity of `v`.
fn with_backup() -> (Fixture, DiskIdentity) {
    let (mut fixture, original) = with_volume();
    let job = fixture.back_up(&[V]);
    fixture.apply(done(job)).unwrap();
    (fixture, original)
}

fn allow(rig: &mut Rig, volume: &str, nqn: &str) -> Result<(), Code> {
    let command = AllowInitiator {
        new_paths: rig.state().portals().keys().cloned().collect(),
        ..AllowInitiator::new(by_name(volume), nqn)
    };
    rig.fixture.apply(command).map(drop).map_err(|it| it.code)
}

fn set_serial(force: bool) -> UpdateVolume {
    update("v", |it| (it.serial, it.force) = ("root".parse().ok(), force))
}

#[test]
fn new_volumes_and_clones_get_new_identities() {
    let bugs = [Planted::IdentityFromCounters];
    passes_only_without(&bugs, |planted| {
        let mut fixture = Fixture::new(3);
        fixture.0.plant(planted);
        fixture.apply(create("v", GIB)).unwrap();
        let original = fixture.identity("v");
        let snapshot = fixture.ready(V, "s");
        fixture.apply(snapshot).unwrap();
        fixture.apply(clone(V, Layer(0), "clone")).unwrap();
        assert_unrelated(fixture.identity("clone"), original);

        let mut elsewhere = Fixture::new(3);
        elsewhere.0.plant(planted);
        elsewhere.0.cluster = Some(ClusterId([8; 16]));
        elsewhere.apply(create("v", GIB)).unwrap();
        assert_unrelated(elsewhere.identity("v"), original);
    });
}

#[test]
fn rollback_trash_and_rename_keep_the_identity() {
    let (mut fixture, original) = with_volume();
    let snapshot = fixture.ready(V, "s");
    fixture.apply(snapshot).unwrap();
    fixture.apply(fixture.rollback(Layer(0), false)).unwrap();
    fixture.apply(trash("v", false)).unwrap();
    fixture.untrash(V);
    fixture.apply(update("v", |it| it.name = Some("w".into()))).unwrap();
    assert_eq!(fixture.identity("w"), original);
}

#[test]
fn replaced_volume_gets_a_new_identity_once_it_is_detached() {
    let bugs = [Planted::ReplacedKeepsIdentity, Planted::IdentityRenewedInUse];
    passes_only_without(&bugs, |planted| {
        for is_attached in [false, true] {
            let (mut fixture, original) = with_volume();
            fixture.0.plant(planted);
            if is_attached {
                fixture.apply(attach("v", 1, false)).unwrap();
            }
            fixture.replace_v(original, done(1));
            if is_attached {
                assert_eq!(fixture.identity("v"), original);
                fixture.release(V, true);
            }
            assert_unrelated(fixture.identity("v"), original);
            assert_eq!(fixture.identity("new"), original);
        }
    });
}

#[test]
fn failed_restore_leaves_the_identity_with_the_original() {
    let (mut fixture, original) = with_volume();
    fixture.replace_v(original, failed(1, Code::StoreMissing));
    assert_eq!(fixture.identity("v"), original);
}

#[test]
fn restored_copy_gets_a_new_uuid_unless_it_takes_over_the_originals_backup_series() {
    let bugs = [Planted::AnyRestoreTakesUuid];
    passes_only_without(&bugs, |planted| {
        for spec in [restore_of(V, false), restore_of(VolumeId(9), true)] {
            let (mut fixture, original) = with_volume();
            fixture.0.plant(planted);
            fixture.restore_v(spec, original, done(1));
            assert_eq!(fixture.identity("v"), original);
            let new = fixture.identity("new");
            assert!(new.serial == original.serial && new.uuid != original.uuid);
        }
    });
}

#[test]
fn reclaiming_a_backup_series_returns_the_disk_identity_even_if_the_job_is_cancelled() {
    let (mut fixture, original) = with_backup();
    fixture.replace_v(original, done(2));
    let id = fixture.back_up(&[V]);
    assert_unrelated(fixture.identity("v"), original);
    fixture.apply(CancelJob { id }).unwrap();
    for (volume, winner, loser) in [(V, "v", "new"), (W, "new", "v")] {
        let id = fixture.queue_take_back(volume);
        fixture.apply(CancelJob { id }).unwrap();
        assert_eq!(fixture.identity(winner), original);
        assert_unrelated(fixture.identity(loser), original);
    }
}

#[test]
fn reclaiming_a_backup_series_returns_the_identity_lost_while_in_the_trash() {
    let (mut fixture, original) = with_backup();
    fixture.apply(trash("v", false)).unwrap();
    fixture.restore_v(restore_of(V, false), original, done(2));
    assert_eq!(fixture.identity("new"), original);
    assert_unrelated(fixture.untrash(V), original);
    fixture.apply(trash("new", false)).unwrap();
    fixture.queue_take_back(V);
    assert_eq!(fixture.identity("v"), original);
}

#[test]
fn reclaiming_a_backup_series_warns_while_another_volume_has_the_uuid() {
    let (mut fixture, original) = with_backup();
    fixture.apply(trash("v", false)).unwrap();
    fixture.restore_v(restore_of(V, false), original, done(2));
    let DiskIdentity { uuid, .. } = fixture.untrash(V);
    let id = fixture.queue_take_back(V);
    fixture.apply(done(id)).unwrap();
    assert!(fixture.job_note(id).contains("volume `new` has it"));
    assert_eq!(fixture.identity("v"), DiskIdentity { uuid, ..original });
    assert_eq!(fixture.identity("new"), original);

    fixture.apply(trash("new", false)).unwrap();
    let id = fixture.queue_take_back(V);
    fixture.apply(done(id)).unwrap();
    assert_eq!((fixture.identity("v"), fixture.job_note(id)), (original, ""));
    assert!(fixture.0.events().any(|(_, it)| it.message().contains("another UUID")));
}

#[test]
fn restore_that_takes_over_a_series_warns_only_if_it_gets_a_new_uuid() {
    for owner in [V, VolumeId(9)] {
        let (mut fixture, original) = with_volume();
        fixture.restore_v(restore_of(owner, true), original, done(1));
        assert_eq!(fixture.job_note(1).contains("new UUID, because volume `v`"), owner != V);
    }
}

#[test]
fn attached_original_keeps_its_identity_after_reclaiming_its_backup_series() {
    let (mut fixture, original) = with_backup();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.replace_v(original, done(2));
    fixture.queue_take_back(V);
    assert_unrelated(fixture.identity("new"), original);
    fixture.release(V, true);
    assert_eq!(fixture.identity("v"), original);
}

#[test]
fn reclaiming_a_backup_series_warns_instead_of_changing_an_attached_volumes_identity() {
    let (mut fixture, original) = with_backup();
    fixture.replace_v(original, done(2));
    fixture.apply(attach("v", 1, false)).unwrap();
    for is_attached in [true, false] {
        let id = fixture.queue_take_back(V);
        fixture.apply(done(id)).unwrap();
        let end = fixture.0.backups.ended[&id].end.as_ref().unwrap();
        assert_eq!(end.note.contains(original.serial.as_str()), is_attached);
        assert_eq!(fixture.identity("v") != original, is_attached);
        if is_attached {
            fixture.release(V, true);
        }
    }
}

#[test]
fn attached_original_keeps_its_identity_if_the_replacement_is_deleted() {
    let (mut fixture, original) = with_volume();
    fixture.apply(attach("v", 1, false)).unwrap();
    fixture.replace_v(original, done(1));
    fixture.apply(trash("new", false)).unwrap();
    assert_unrelated(fixture.untrash(W), original);
    fixture.release(V, true);
    assert_eq!(fixture.identity("v"), original);
}

#[test]
fn replaced_volume_gets_a_new_identity_when_restored_from_the_trash() {
    let (mut fixture, original) = with_volume();
    fixture.apply(trash("v", false)).unwrap();
    fixture.replace_v(original, done(1));
    assert_unrelated(fixture.untrash(V), original);
    assert_eq!(fixture.identity("new"), original);
}

#[test]
fn recovery_from_outdated_descriptors_leaves_the_identity_with_the_replacement() {
    let (mut old, original) = with_volume();
    old.apply(attach("v", 1, false)).unwrap();
    let outdated = told(&old, V);
    old.replace_v(original, done(1));
    old.apply(attach("new", 2, false)).unwrap();

    let mut new = recovered(&State::default(), 10);
    new.hear(&[1, 2, 3], &[&outdated, &told(&old, W)]);
    new.apply(finish(&[], &[])).unwrap();
    assert_eq!(new.identity("v"), original, "its guest may still run");
    new.apply(attach("v", 1, true)).unwrap();
    new.release(V, true);
    assert_unrelated(new.identity("v"), original);
    assert_eq!(new.identity("new"), original);
}

#[test]
fn serial_of_a_volume_in_use_changes_only_by_force() {
    let (mut fixture, original) = with_volume();
    fixture.apply(attach("v", 1, false)).unwrap();
    assert_eq!(fixture.refused(set_serial(false)), Code::VolumeAttached);
    let revision = fixture.0.volumes[&V].revision;
    fixture.apply(set_serial(true)).unwrap();
    let changed = fixture.identity("v");
    assert_eq!((changed.uuid, changed.serial.as_str()), (original.uuid, "root"));
    assert!(fixture.0.volumes[&V].revision_needed > revision);
}

#[test]
fn nvme_host_is_allowed_on_the_replacement_volume_only_once_denied_on_the_original() {
    let bugs = [Planted::UuidOfferedTwice, Planted::SerialSetWithHosts];
    passes_only_without(&bugs, |planted| {
        let rig = &mut Rig::with_portals(true);
        rig.fixture.0.plant(planted);
        let original = rig.fixture.identity("v");
        allow(rig, "v", "nqn.a").unwrap();
        assert_eq!(rig.fixture.refused(set_serial(true)), Code::VolumeAttached);
        // The UUID alone must be enough for the refusal.
        let serial = "other".parse().unwrap();
        rig.fixture.replace_v(DiskIdentity { serial, ..original }, done(1));
        assert_eq!(rig.fixture.identity("v"), original);
        assert_eq!(allow(rig, "new", "nqn.a"), Err(Code::VolumeAttached));
        rig.apply(DenyInitiator {
            volume: by_name("v"),
            nqn: None,
            strays: Vec::new(),
        });
        assert_unrelated(rig.fixture.identity("v"), original);
        allow(rig, "new", "nqn.a").unwrap();
    });
}

#[test]
fn nvme_host_cannot_be_allowed_on_two_volumes_with_the_same_serial() {
    let rig = &mut Rig::with_portals(false);
    rig.apply(CreateVolume {
        identity: IdentitySource::WithSerial(rig.fixture.identity("v").serial),
        ..create("drill", GIB)
    });
    allow(rig, "v", "nqn.a").unwrap();
    assert_eq!(allow(rig, "drill", "nqn.a"), Err(Code::VolumeAttached));
    allow(rig, "drill", "nqn.b").unwrap();
}

#[test]
fn tenant_neither_takes_nor_blocks_the_identity_of_another() {
    let bugs = [Planted::UuidCrossesTenants];
    passes_only_without(&bugs, |planted| {
        let rig = &mut Rig::with_portals(false);
        rig.fixture.0.plant(planted);
        let original = rig.fixture.identity("v");
        rig.fixture.0.tenants.insert("t".into(), Default::default());
        rig.apply(CreateVolume {
            tenant: "t".into(),
            identity: IdentitySource::Inherited(original),
            ..create("t/v", GIB)
        });
        let other = rig.fixture.identity("t/v");
        assert!(other.serial == original.serial && other.uuid != original.uuid);
        allow(rig, "t/v", "nqn.a").unwrap();
        allow(rig, "v", "nqn.a").unwrap();
        assert_eq!(rig.fixture.identity("v"), original);
    });
}

#[test]
fn invariant_check_reports_two_owners_of_a_uuid() {
    let (mut fixture, original) = with_volume();
    fixture.apply(create("w", GIB)).unwrap();
    fixture.0.volumes.get_mut(&W).unwrap().identity = original;
    assert!(fixture.0.check_invariants().unwrap_err().contains("both own UUID"));
}

proptest! {
    #[test]
    fn visible_uuid_has_exactly_one_owner_after_any_command_sequence(steps in prop::collection::vec((0..5u8, 1..5u64), 0..30)) {
        let (mut fixture, original) = with_backup();
        fixture.apply(attach("v", 1, false)).unwrap();
        fixture.replace_v(original, done(2));
        for (step, id) in steps {
            let id = VolumeId(id);
            let known = fixture.0.volumes.get(&id).cloned();
            let is_held = known.as_ref().is_some_and(|it| it.holder.is_some());
            let name = known.map_or_else(|| format!("v{}", id.0), |it| it.name);
            let identity = IdentitySource::Inherited(original);
            // A step may be refused.
            let _ = match step {
                0 => fixture.apply(CreateVolume { identity, ..create(&name, GIB) }),
                1 => fixture.apply(trash(&name, false)),
                2 => fixture.apply(RestoreVolume { volume: VolumeRef::Id(id), name: None }),
                3 if is_held => {
                    fixture.release(id, true);
                    Ok(Outcome::Done)
                }
                3 => fixture.apply(attach(&name, 1, false)),
                _ => {
                    let mut take_back = backup(&fixture.0, &[id]);
                    take_back.details.job.as_mut().unwrap().series = "series".into();
                    fixture.apply(take_back)
                }
            };
            let shown = Vec::from_iter(fixture.0.volumes_with(original.uuid).filter(|(_, it)| it.shows_identity()));
            prop_assert_eq!(shown.iter().filter(|(_, it)| !it.is_replaced).count(), shown.len().min(1));
            prop_assert!(shown.iter().all(|(_, it)| !it.is_replaced || it.holder.is_some()));
        }
    }
}
