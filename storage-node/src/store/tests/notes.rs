//! How long notes live, and that a full device takes them. The workload of the power cuts has notes too.

use cairn_proto::ids::{ClusterIncarnation, Epoch, Generation, Revision, VolumeId};

use super::full::fill;
use super::rig::*;
use crate::store::limits::NOTE_BYTES_MAX;
use crate::store::{Note, NoteSubject, StoreError, StoreLimits, StoreReply, StoreRequest};

const SUBJECTS: [NoteSubject; 3] = [
    NoteSubject::Cluster,
    NoteSubject::Volume(GROUP.volume),
    NoteSubject::Group(GROUP),
];

fn note(incarnation: u64, bytes: usize) -> Note {
    Note {
        incarnation: ClusterIncarnation(incarnation),
        revision: Revision(0),
        bytes: vec![7; bytes].into(),
    }
}

fn keep(rig: &mut Rig, subject: NoteSubject, note: Note) -> StoreReply {
    if let NoteSubject::Volume(volume) = subject {
        let generation = Generation::new(1).unwrap();
        rig.call(StoreRequest::Seal { volume, generation });
    }
    rig.call(match subject {
        NoteSubject::Group(group) => StoreRequest::CreateReplica {
            group,
            role: 1,
            epoch: Epoch(1),
            config: note,
        },
        _ => StoreRequest::PutNote { subject, note },
    })
}

fn kept(rig: &Rig) -> [Option<u64>; 3] {
    SUBJECTS.map(|subject| rig.store.note(subject).map(|note| note.incarnation.0))
}

#[test]
fn newest_metadata_note_is_kept_until_its_replica_or_volume_is_removed() {
    let mut rig = Rig::new(600, StoreLimits::tiny(), 1);
    for subject in SUBJECTS {
        for incarnation in [1, 3, 2] {
            keep(&mut rig, subject, note(incarnation, NOTE_BYTES_MAX));
        }
        let reply = keep(&mut rig, subject, note(4, NOTE_BYTES_MAX + 1));
        assert!(matches!(reply, StoreReply::Failed(StoreError::Invalid(_))));
    }
    // First from the log, then from a checkpoint.
    for _ in 0..2 {
        rig = rig.reopen(true);
        rig.settle();
        assert_eq!(kept(&rig), [Some(3); 3]);
    }
    rig.call(StoreRequest::DropReplica {
        group: GROUP,
        epoch: Epoch(1),
    });
    assert_eq!(kept(&rig), [Some(3), Some(3), None]);
    rig.call(StoreRequest::RemoveSeal { volume: GROUP.volume });
    rig.call(StoreRequest::PutNote {
        subject: SUBJECTS[1],
        note: note(5, 1),
    });
    assert_eq!(kept(&rig), [Some(3), None, None]);
}

#[test]
fn full_device_refuses_metadata_notes_of_new_volumes_but_updates_existing_ones() {
    let limits = StoreLimits {
        overwrite_reserve_blocks: 128,
        ..StoreLimits::tiny()
    };
    let mut rig = Rig::new(600, limits, 1);
    for subject in &SUBJECTS[1..] {
        keep(&mut rig, *subject, note(1, 200));
    }
    fill(&mut rig, 0, 1);
    let is_refused = |id: &u64| {
        let reply = keep(&mut rig, NoteSubject::Volume(VolumeId(1000 + id)), note(1, 2100));
        matches!(reply, StoreReply::Failed(StoreError::NoSpace))
    };
    assert!((0..100).find(is_refused).is_some_and(|taken| taken > 10));
    for round in 2..40 {
        for subject in SUBJECTS {
            keep(&mut rig, subject, note(round, 400));
        }
        assert_eq!(kept(&rig), [Some(round); 3]);
        assert!(matches!(rig.write(0, 0, 1, round), StoreReply::Durable { .. }));
    }
    rig = rig.reopen(true);
    rig.settle();
    assert_eq!(kept(&rig), [Some(39); 3]);
    rig.store.check_invariants();
}
