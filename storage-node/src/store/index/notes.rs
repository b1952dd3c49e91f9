//! The notes (opaque metadata blobs) stored on a device, at most one per subject.

use std::collections::BTreeMap;

use crate::store::format::directory::note_bytes_max;
use crate::store::format::note::{Note, NoteSubject};
use crate::store::index::Index;

#[derive(Debug, Default)]
pub(crate) struct Notes {
    by_subject: BTreeMap<NoteSubject, Note>,
    /// Maximum number of bytes that the notes (opaque metadata blobs) take in a checkpoint. Cached because the
    /// free-space check of every write needs it.
    root_bytes: usize,
}

impl Notes {
    pub(crate) fn get(&self, subject: NoteSubject) -> Option<&Note> {
        self.by_subject.get(&subject)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NoteSubject, &Note)> {
        self.by_subject.iter()
    }

    pub(crate) fn root_bytes(&self) -> usize {
        self.root_bytes
    }

    pub(super) fn put(&mut self, subject: NoteSubject, note: Note) {
        self.remove(subject);
        if !note.bytes.is_empty() {
            self.root_bytes += note_bytes_max(&note);
            self.by_subject.insert(subject, note);
        }
    }

    pub(super) fn remove(&mut self, subject: NoteSubject) {
        self.root_bytes -= self.by_subject.remove(&subject).as_ref().map_or(0, note_bytes_max);
    }
}

impl Index {
    pub(crate) fn notes(&self) -> &Notes {
        &self.notes
    }

    /// Whether the metadata blob `note` would be stored: its `subject` (such as a volume or group) exists on this
    /// device, and has neither an identical nor a newer note.
    pub(crate) fn accepts_note(&self, subject: NoteSubject, note: &Note) -> bool {
        let is_here = match subject {
            NoteSubject::Cluster | NoteSubject::Revoked(_) | NoteSubject::Server | NoteSubject::TestOnly => true,
            NoteSubject::Volume(volume) => self.seals.contains_key(&volume),
            NoteSubject::Group(group) => self.has_replica(group),
        };
        is_here
            && self
                .notes
                .get(subject)
                .is_none_or(|held| note != held && !note.is_older_than(held))
    }

    /// Stores the metadata blob `note` if its `subject` exists on this device and has neither an identical nor a newer
    /// one. Returns whether it was stored.
    pub(super) fn put_note(&mut self, subject: NoteSubject, note: &Note) -> bool {
        let is_taken = self.accepts_note(subject, note);
        if is_taken {
            self.notes.put(subject, note.clone());
        }
        is_taken
    }
}
