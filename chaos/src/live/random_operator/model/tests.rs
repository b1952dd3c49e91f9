//! Each test plays a cluster that is wrong in one way, and the same cluster without that fault.

use super::*;
use crate::live::random_operator::contents::bytes;
use crate::live::random_operator::view::{Key, Member, Mirror, Origin, Role, Schedule, Snapshot, Volume};

const BLOCKS: usize = 2;

/// A model, and the lists that the next step will see.
#[derive(Default)]
struct Rig {
    model: Model,
    a: View,
    b: View,
}

fn volume(id: u64, name: &str) -> Volume {
    Volume {
        id,
        name: name.into(),
        uuid: name.into(),
        replicas: 3,
        ..Volume::default()
    }
}

fn ok() -> Outcome {
    Outcome::of(Ok(()))
}

fn mirror(role: Role, members: &[(u64, &str)]) -> Option<Mirror> {
    let member = |(id, name): &(u64, &str)| Member {
        volume_id: *id,
        name: name.to_string(),
        retired: false,
        snapshot: Some("point".into()),
    };
    let (name, volumes) = ("m".into(), members.iter().map(member).collect());
    Some(Mirror {
        name,
        role,
        volumes,
        skipped: Vec::new(),
    })
}

fn guards_of(verdict: &Verdict) -> Vec<(&str, Guard)> {
    Vec::from_iter(verdict.losses.iter().map(|it| (it.volume.as_str(), it.guard.clone())))
}

impl Rig {
    /// Returns a rig with the volumes 1 and 2 at a, `db` and `log`. Each is filled with its id as the stamp.
    fn new() -> Rig {
        let mut rig = Rig::default();
        rig.create(volume(1, "db"), Source::Filled(BLOCKS, 1));
        rig.create(volume(2, "log"), Source::Filled(BLOCKS, 2));
        rig
    }

    fn step_at(&mut self, site: Site, effects: &[Effect], outcome: &Outcome) -> Verdict {
        let step = Step::run(site, "any command").with(effects.to_vec());
        self.model.apply(&step, outcome, [self.a.clone(), self.b.clone()])
    }

    fn step(&mut self, effects: &[Effect]) -> Verdict {
        self.step_at(Site::A, effects, &ok())
    }

    fn create(&mut self, volume: Volume, source: Source) -> Verdict {
        let new = NewVolume::new(&volume.name, source, Vec::new());
        self.a.volumes.push(volume);
        self.step(&[Effect::Creates(new)])
    }

    fn snapshot(&mut self, name: &str, layer: u32) {
        self.a.snapshots.push(Snapshot {
            volume_id: 1,
            name: name.into(),
            layer,
            ..Snapshot::default()
        });
    }

    fn back_up(&mut self, id: u64) {
        let volume = self.a.volume(id).unwrap().name.clone();
        let name = format!("b{}", self.a.backups.len());
        let mut outcome = ok();
        outcome.backups.push((volume.clone(), name.clone()));
        self.a.backups.push(Backup {
            series: format!("series-{id}"),
            name,
            volume,
            volume_id: id,
            taken_unix_ms: self.a.backups.len() as u64,
            ..Backup::default()
        });
        assert!(
            self.step_at(Site::A, &[Effect::BacksUp(id)], &outcome)
                .findings
                .is_empty()
        );
    }

    fn write(&mut self, id: u64, stamp: u32) {
        self.model.write(Site::A, id, &(0..BLOCKS), stamp, true);
    }

    /// Returns the stamps up to 9 with which `source` may be filled.
    fn permitted(&self, site: Site, source: Source) -> Vec<u32> {
        let expected = self.model.expected(site, &source);
        Vec::from_iter((0..10).filter(|stamp| expected.check(&Image::filled(BLOCKS, *stamp)).is_ok()))
    }

    /// Mirrors both volumes to the volumes 11 and 12 at b.
    fn follow(&mut self) {
        self.a.mirror = mirror(Role::Primary, &[(1, "db"), (2, "log")]);
        self.b.mirror = mirror(Role::Follower, &[(11, "db"), (12, "log")]);
        self.b.volumes = vec![volume(11, "db"), volume(12, "log")];
        self.b.volumes.iter_mut().for_each(|it| it.follower = true);
    }

    /// Takes a step at b, after which its copies are filled with `stamps`.
    fn copy(&mut self, effect: Effect, stamps: &[u32]) -> Verdict {
        let comparison = self.step_at(Site::B, &[effect], &ok()).comparison.unwrap();
        let data = Vec::from_iter(stamps.iter().map(|stamp| bytes(0..BLOCKS, *stamp)));
        self.model.compare(&comparison, &data, &ok())
    }
}

#[test]
fn a_lost_write_is_reported_once() {
    let mut rig = Rig::new();
    rig.write(1, 3);
    let mut read = || rig.model.check_read(Site::A, &Source::Volume(1), &bytes(0..BLOCKS, 1));
    assert!(read().unwrap_err().contains("from write 1 instead of 3"));
    assert_eq!(read(), Ok(()));
}

#[test]
fn a_manual_snapshot_has_the_present_state_and_a_scheduled_one_any_earlier_state() {
    let mut rig = Rig::new();
    rig.write(1, 3);
    rig.snapshot("s1", 1);
    rig.snapshot("auto-1", 2);
    rig.step(&[Effect::Snapshots(1, "s1".into())]);
    rig.write(1, 4);
    assert_eq!(rig.permitted(Site::A, Source::Snapshot(1, 1)), [3]);
    assert_eq!(rig.permitted(Site::A, Source::Snapshot(1, 2)), [1, 3]);
}

#[test]
fn a_rollback_must_have_happened_if_it_succeeds_and_may_have_if_it_fails() {
    for (outcome, stamps) in [(ok(), &[1][..]), (Outcome::default(), &[1, 3])] {
        let mut rig = Rig::new();
        rig.snapshot("s1", 1);
        rig.step(&[Effect::Snapshots(1, "s1".into())]);
        rig.write(1, 3);
        rig.snapshot("undone-1", 2);
        rig.step_at(Site::A, &[Effect::Overwrites(1, Source::Snapshot(1, 1))], &outcome);
        assert_eq!(rig.permitted(Site::A, Source::Volume(1)), stamps);
        assert_eq!(rig.permitted(Site::A, Source::Snapshot(1, 2)) == [3], outcome.is_ok);
    }
}

#[test]
fn a_command_that_succeeds_without_its_result_is_a_finding() {
    let new = NewVolume::new("new", Source::Volume(1), Vec::new());
    for effect in [
        Effect::Creates(new),
        Effect::Snapshots(1, "s1".into()),
        Effect::BacksUp(1),
    ] {
        let effects = [effect];
        assert_eq!(Rig::new().step(&effects).findings.len(), 1, "{effects:?}");
        assert!(
            Rig::new()
                .step_at(Site::A, &effects, &Outcome::default())
                .findings
                .is_empty()
        );
    }
}

#[test]
fn the_latest_backup_of_a_name_is_the_newest_one_of_the_volume_that_has_the_name_today() {
    let mut rig = Rig::new();
    rig.back_up(2);
    rig.write(2, 3);
    rig.back_up(2);
    rig.back_up(1);
    (rig.a.volumes[0].name, rig.a.volumes[1].name) = ("db-old".into(), "db".into());
    rig.step(&[]);
    rig.create(volume(3, "restored"), Source::Latest("db".into()));
    assert_eq!(rig.permitted(Site::A, Source::Volume(3)), [3]);
}

#[test]
fn a_backup_may_vanish_only_after_its_deletion() {
    for (deleted, findings) in [("b0", 0), ("another", 1)] {
        let mut rig = Rig::new();
        rig.back_up(1);
        rig.a.backups.clear();
        let verdict = rig.step(&[Effect::DeletesBackups("series-1".into(), Some(deleted.into()))]);
        assert_eq!(verdict.findings.len(), findings);
    }
}

#[test]
fn the_restore_of_an_encrypted_volume_must_be_encrypted() {
    let mut rig = Rig::new();
    rig.a.volumes[0].key = Some(Key { kek: "k".into() });
    rig.step(&[]);
    rig.back_up(1);
    let verdict = rig.create(volume(3, "restored"), Source::Latest("db".into()));
    assert_eq!(guards_of(&verdict), [("restored", Guard::Encrypted)]);
}

#[test]
fn each_protection_that_ends_unasked_is_a_loss_and_is_reported_once() {
    type Damage = fn(&mut View);
    let cases: [(Guard, Damage); 8] = [
        (Guard::Replicas(3), |view| view.volumes[0].replicas = 2),
        (Guard::Kek("k".into()), |view| {
            view.volumes[0].key = Some(Key { kek: "l".into() })
        }),
        (Guard::Schedule("daily".into()), |view| view.volumes[0].labels.clear()),
        (Guard::Mirror, |view| view.volumes[0].mirror = None),
        (Guard::Lock(1), |view| view.snapshots[0].locked_until_unix_ms = None),
        (Guard::Snapshot(2), |view| view.snapshots[1].bookmark = true),
        (Guard::Live, |view| view.volumes[0].trashed_unix_ms = Some(1)),
        (Guard::Schedule("daily".into()), |view| view.schedules.clear()),
    ];
    for ((guard, damage), is_asked) in cases.iter().flat_map(|case| [(case, false), (case, true)]) {
        let mut rig = Rig::new();
        rig.a.volumes[0].key = Some(Key { kek: "k".into() });
        rig.a.volumes[0].mirror = Some("m".into());
        rig.a.volumes[0].labels.insert("tier".into(), "gold".into());
        let (name, label) = ("daily".into(), Some("tier=gold".into()));
        rig.a.schedules.push(Schedule { name, label });
        rig.snapshot("s1", 1);
        rig.snapshot("s2", 2);
        rig.a.snapshots[0].locked_until_unix_ms = Some(1);
        rig.step(&[]);
        damage(&mut rig.a);
        let verdict = rig.step(is_asked.then(|| Effect::Ends(1, guard.clone())).as_slice());
        assert_eq!(
            guards_of(&verdict),
            Vec::from_iter((!is_asked).then(|| ("db", guard.clone())))
        );
        assert_eq!(rig.step(&[]).losses, []);
    }
}

#[test]
fn a_volume_may_vanish_only_when_it_is_purged_and_has_no_lock() {
    let purge = [Effect::Deletes(1, true)];
    for (effects, is_locked, lost) in [
        (&purge[..], false, None),
        (&purge, true, Some(Guard::Lock(1))),
        (&[Effect::Deletes(1, false)], false, Some(Guard::Exists)),
    ] {
        let mut rig = Rig::new();
        rig.snapshot("s1", 1);
        rig.a.snapshots[0].locked_until_unix_ms = is_locked.then_some(1);
        rig.step(&[]);
        rig.a.volumes.remove(0);
        assert_eq!(
            guards_of(&rig.step(effects)),
            Vec::from_iter(lost.map(|guard| ("db", guard)))
        );
    }
}

#[test]
fn lowering_an_origin_is_a_loss_for_its_clone_unless_the_command_says_so() {
    for (question, losses) in [
        ("db will have two replicas. Go on?", 1),
        ("db has a clone, and will have two replicas. Go on?", 1),
        (
            "The data that 1 of its clones read from `other` will have only 2 replicas.",
            1,
        ),
        (
            "The data that 1 of its clones read from `db` will have only 2 replicas.",
            0,
        ),
    ] {
        let mut rig = Rig::new();
        rig.a.volumes[1].origin = Some(Origin {
            volume_id: 1,
            ..Origin::default()
        });
        rig.a.volumes[0].replicas = 2;
        let question = question.to_string();
        let verdict = rig.step_at(
            Site::A,
            &[Effect::Ends(1, Guard::Replicas(3))],
            &Outcome { question, ..ok() },
        );
        assert_eq!(guards_of(&verdict), vec![("log", Guard::Replicas(3)); losses]);
    }
}

#[test]
fn a_volume_from_the_trash_must_be_mirrored_again_unless_its_deletion_said_otherwise() {
    for (question, losses) in [("Delete it?", 1), ("It leaves its mirror. Delete it?", 0)] {
        let mut rig = Rig::new();
        rig.a.volumes[0].mirror = Some("m".into());
        rig.step(&[]);
        (rig.a.volumes[0].mirror, rig.a.volumes[0].trashed_unix_ms) = (None, Some(1));
        let question = question.to_string();
        let deleted = rig.step_at(Site::A, &[Effect::Deletes(1, false)], &Outcome { question, ..ok() });
        assert_eq!(deleted.losses, []);
        rig.a.volumes[0].trashed_unix_ms = None;
        assert_eq!(guards_of(&rig.step(&[])), vec![("db", Guard::Mirror); losses]);
    }
}

#[test]
fn a_member_from_the_trash_must_rejoin_if_it_still_has_its_uuid_and_the_site_is_the_primary() {
    for (role, uuid, losses) in [
        (Role::Primary, "db", 1),
        (Role::Primary, "new", 0),
        (Role::Follower, "db", 0),
    ] {
        let mut rig = Rig::new();
        rig.a.mirror = mirror(Role::Primary, &[(1, "db")]);
        rig.a.volumes[0].mirror = Some("m".into());
        rig.step(&[]);
        (rig.a.volumes[0].mirror, rig.a.volumes[0].trashed_unix_ms) = (None, Some(1));
        let question = "`db` will leave mirror `m`.".to_string();
        rig.step_at(Site::A, &[Effect::Deletes(1, false)], &Outcome { question, ..ok() });
        rig.a.mirror = mirror(role, &[]);
        (rig.a.volumes[0].uuid, rig.a.volumes[0].trashed_unix_ms) = (uuid.into(), None);
        assert_eq!(guards_of(&rig.step(&[])), vec![("db", Guard::Mirror); losses]);
    }
}

#[test]
fn a_replacement_must_take_the_place_of_the_old_volume_in_its_mirror() {
    for takes_place in [false, true] {
        let mut rig = Rig::new();
        rig.a.volumes[0].mirror = Some("m".into());
        rig.a.volumes[0].name = "db-old".into();
        rig.step(&[]);
        rig.a.volumes.push(volume(3, "db"));
        if takes_place {
            rig.a.volumes[2].mirror = rig.a.volumes[0].mirror.take();
        }
        let effect = Effect::Creates(NewVolume {
            replaces: Some(1),
            ..NewVolume::new("db", Source::Volume(1), Vec::new())
        });
        let question = "db takes the place of db-old in its mirror. Go on?".to_string();
        let verdict = rig.step_at(Site::A, &[effect], &Outcome { question, ..ok() });
        assert_eq!(
            guards_of(&verdict),
            vec![("db", Guard::Mirror); usize::from(!takes_place)]
        );
    }
}

#[test]
fn a_point_that_is_stale_or_swapped_or_lacks_a_member_is_a_finding() {
    let mut rig = Rig::new();
    rig.follow();
    rig.write(1, 3);
    for (stamps, findings) in [([3, 2], 0), ([1, 2], 1), ([2, 3], 2)] {
        assert_eq!(rig.copy(Effect::Syncs(Site::B), &stamps).findings.len(), findings);
    }
    rig.a.mirror = mirror(Role::Primary, &[(1, "renamed"), (2, "log")]);
    assert!(rig.copy(Effect::Syncs(Site::B), &[3, 2]).findings.is_empty());
    assert_eq!(rig.copy(Effect::Syncs(Site::B), &[1, 2]).findings.len(), 1);
    rig.b.mirror = mirror(Role::Follower, &[(11, "db")]);
    assert_eq!(
        guards_of(&rig.copy(Effect::Syncs(Site::B), &[3])),
        [("log", Guard::Mirror)]
    );
}

#[test]
fn a_round_that_skips_a_member_must_have_copied_the_others() {
    for (stamp, findings) in [(3, 0), (1, 1)] {
        let mut rig = Rig::new();
        rig.follow();
        rig.write(1, 3);
        let outcome = Outcome::of(Err("copied db, but skipped: `log`: no key".into()));
        let comparison = rig
            .step_at(Site::B, &[Effect::Syncs(Site::B)], &outcome)
            .comparison
            .unwrap();
        assert_eq!(comparison.copies, [(11, "db@point".to_string())]);
        let verdict = rig.model.compare(&comparison, &[bytes(0..BLOCKS, stamp)], &outcome);
        assert_eq!((verdict.findings.len(), verdict.losses.len()), (findings, 0));
    }
}

#[test]
fn a_failover_gives_each_copy_a_state_of_its_own_member_even_if_no_point_was_compared() {
    let mut rig = Rig::new();
    rig.follow();
    rig.step(&[]);
    rig.write(1, 3);
    rig.write(2, 4);
    rig.b.volumes.iter_mut().for_each(|it| it.follower = false);
    rig.step(&[]);
    assert_eq!(rig.permitted(Site::B, Source::Volume(11)), [1, 3]);
    assert_eq!(rig.permitted(Site::B, Source::Volume(12)), [2, 4]);
}

#[test]
fn a_failover_may_lose_only_what_came_after_the_last_known_point() {
    let mut rig = Rig::new();
    rig.follow();
    rig.write(1, 3);
    rig.copy(Effect::Syncs(Site::B), &[3, 2]);
    rig.write(1, 4);
    rig.b.volumes[0].follower = false;
    rig.step(&[]);
    rig.write(1, 5);
    assert_eq!(rig.permitted(Site::B, Source::Volume(11)), [3, 4]);
}

#[test]
fn after_a_switchover_a_schedule_that_both_sites_have_must_cover_the_copy() {
    for has_label in [false, true] {
        let mut rig = Rig::new();
        rig.follow();
        let (name, label) = ("daily".into(), Some("tier=gold".into()));
        rig.a.schedules.push(Schedule { name, label });
        rig.b.schedules.clone_from(&rig.a.schedules);
        rig.a.volumes[0].labels.insert("tier".into(), "gold".into());
        rig.step(&[]);
        rig.a.volumes.iter_mut().for_each(|it| it.follower = true);
        rig.b.volumes.iter_mut().for_each(|it| it.follower = false);
        if has_label {
            rig.b.volumes[0].labels.clone_from(&rig.a.volumes[0].labels);
        }
        let lost = vec![("db", Guard::Schedule("daily".into())); usize::from(!has_label)];
        assert_eq!(guards_of(&rig.copy(Effect::SwitchesOver, &[1, 2])), lost);
    }
}
