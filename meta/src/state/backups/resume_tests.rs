//! Restores that outlive their mover, and restores in place.

use cairn_proto::ids::ClientId;
use cairn_trust::Role;

use super::tests::{done, queue, restore};
use super::*;
use crate::limits::{JOB_CHECKPOINT_BYTES_MAX, UNDONE_KEPT_MS};
use crate::state::access::tests::{apply, principal};
use crate::state::command::{Command, DeleteVolume, UndoImport};
use crate::state::history::tests::{V, delete};
use crate::state::history::{Import, ImportStep};
use crate::state::tests::{Fixture, GIB, attach, by_name, create};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::retain;

const MOVER: Option<(&str, u8)> = Some(("mover", 9));

fn with_mover() -> Fixture {
    let mut fixture = Fixture::with_volume();
    fixture.apply(principal("mover", 9, &[Role::Mover])).unwrap();
    fixture
}

fn claim(client: u8) -> ClaimTarget {
    ClaimTarget {
        id: 1,
        client: ClientId([client; 16]),
    }
}

fn in_place(size_bytes: u64) -> QueueRestoreInPlace {
    let QueueJob { request, spec } = queue(1, restore("v", "v"));
    QueueRestoreInPlace {
        request,
        spec,
        volume: V,
        size_bytes,
    }
}

fn undo(state: &State, volume: VolumeId) -> UndoImport {
    let import = state.volumes[&volume].history.import.unwrap();
    UndoImport { volume, import }
}

#[test]
fn interrupted_restore_is_taken_over_by_another_client_with_its_checkpoint() {
    let mut fixture = with_mover();
    let partial = VolumeId(2);
    fixture.apply(queue(1, restore("v", "new"))).unwrap();
    apply(&mut fixture.0, MOVER, create("new.restoring", GIB)).unwrap();
    assert_eq!(
        fixture.apply(claim(1)),
        Ok(crate::state::Outcome::Done),
        "a guest may have written"
    );
    let begin = ImportStep {
        import: Import {
            client: ClientId([1; 16]),
            undo: None,
        },
        finish: false,
        size_bytes: 0,
    };
    apply(&mut fixture.0, MOVER, attach("new.restoring", 1, false)).unwrap();
    apply(
        &mut fixture.0,
        MOVER,
        update("new.restoring", |it| it.import = Some(begin)),
    )
    .unwrap();
    let save = |bytes| SaveCheckpoint {
        id: 1,
        checkpoint: vec![7; bytes],
    };
    apply(&mut fixture.0, MOVER, save(3)).unwrap();
    assert_eq!(
        fixture.refused(save(JOB_CHECKPOINT_BYTES_MAX + 1)),
        Code::InvalidArgument
    );

    apply(&mut fixture.0, MOVER, claim(2)).unwrap();
    assert_eq!(fixture.refused(undo(&fixture.0, partial)), Code::Busy);
    assert_eq!(
        apply(&mut fixture.0, MOVER, attach("new.restoring", 1, true)),
        Err(Code::Recovering)
    );
    apply(&mut fixture.0, MOVER, attach("new.restoring", 2, false)).unwrap();
    apply(&mut fixture.0, MOVER, claim(2)).unwrap();
    assert!(
        fixture.0.volumes[&partial].holder.is_some(),
        "a repeated claim changes nothing"
    );
    assert_eq!(
        State::decode(&fixture.0.encode()).unwrap().backups.checkpoints[&1],
        [7; 3]
    );

    fixture
        .apply(FinishJob {
            restored: partial,
            ..done(1)
        })
        .unwrap();
    assert_eq!(fixture.0.names["new"], partial);
    assert!(fixture.0.backups.checkpoints.is_empty());
    assert_eq!(fixture.refused(save(3)), Code::JobNotFound);
}

#[test]
fn in_place_restore_blocks_guests_and_keeps_the_old_contents_for_a_day() {
    let mut fixture = with_mover();
    let old_bytes = fixture.0.volumes[&V].size_bytes;
    for _ in 0..2 {
        fixture.apply(in_place(old_bytes / 2)).unwrap();
    }
    assert_eq!(fixture.refused(attach("v", 3, true)), Code::Recovering);
    apply(&mut fixture.0, MOVER, claim(1)).unwrap();
    apply(&mut fixture.0, MOVER, attach("v", 1, false)).unwrap();
    let delete = DeleteVolume {
        volume: by_name("v"),
        force: true,
    };
    for command in [Command::from(delete), update("v", |_| ()).into()] {
        assert_eq!(apply(&mut fixture.0, MOVER, command), Err(Code::VolumeNotFound));
    }
    fixture.apply(FinishJob { restored: V, ..done(1) }).unwrap();
    let volume = &fixture.0.volumes[&V];
    assert_eq!((volume.size_bytes, volume.history.import), (old_bytes / 2, None));
    let snapshots = Vec::from_iter(volume.history.snapshots.values());
    assert_eq!((snapshots.len(), snapshots[0].size_bytes), (1, old_bytes));
    assert!(snapshots[0].expires_ms >= Some(UNDONE_KEPT_MS));
    assert_eq!(
        apply(&mut fixture.0, MOVER, attach("v", 1, true)),
        Err(Code::VolumeNotFound)
    );
}

#[test]
fn unfinished_restore_does_not_retain_a_deleted_volume() {
    let mut fixture = Fixture::with_volume();
    let own = fixture.take(V, "own");
    fixture.apply(in_place(GIB)).unwrap();
    fixture.apply(retain("v")).unwrap();
    let before = fixture.history().import.unwrap().undo.unwrap();
    let refusal = fixture.apply(delete(before)).unwrap_err();
    assert!(refusal.message.contains("`cairn trash restore`"), "{refusal}");
    assert!(fixture.0.volumes[&V].is_retained());
    fixture.apply(delete(own)).unwrap();
    assert!(!fixture.0.volumes[&V].is_retained());
}

#[test]
fn volume_that_a_restore_holds_is_refused_with_a_hint_at_the_job() {
    let mut fixture = Fixture::with_volume();
    fixture.apply(in_place(GIB)).unwrap();
    fixture.apply(claim(1)).unwrap();
    fixture.apply(attach("v", 1, false)).unwrap();
    let (volume, force) = (by_name("v"), false);
    let refusal = fixture.apply(DeleteVolume { volume, force }).unwrap_err();
    assert_eq!(refusal.code, Code::VolumeAttached);
    assert!(refusal.message.contains("`cairn backup jobs`"), "{refusal}");
}

#[test]
fn a_restore_in_place_that_does_not_succeed_changes_nothing() {
    let mut fixture = with_mover();
    let before = fixture.0.clone();
    let old_bytes = before.volumes[&V].size_bytes;
    assert_eq!(fixture.refused(in_place(old_bytes + 1)), Code::InvalidSize);
    assert_eq!(fixture.0, before);

    fixture.apply(in_place(2 * old_bytes)).unwrap();
    assert_eq!(fixture.0.volumes[&V].size_bytes, 2 * old_bytes);
    assert_eq!(fixture.refused(undo(&fixture.0, V)), Code::Busy);
    fixture.apply(CancelJob { id: 1 }).unwrap();
    fixture.apply(undo(&fixture.0, V)).unwrap();
    let volume = &fixture.0.volumes[&V];
    assert_eq!((volume.size_bytes, volume.history.snapshots.len()), (old_bytes, 0));

    let mut fixture = with_mover();
    fixture.apply(attach("v", 3, false)).unwrap();
    assert_eq!(fixture.refused(in_place(old_bytes)), Code::VolumeAttached);
}
