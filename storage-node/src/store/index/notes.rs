//! The notes of a device. There is at most one for each subject.

use std::collections::BTreeMap;

use crate::store::format::directory::note_bytes_max;
use crate::store::format::note::{Note, Subject};
use crate::store::index::Index;

#[derive(Debug, Default)]
pub(crate) struct Notes {
    by_subject: BTreeMap<Subject, Note>,
    /// Bytes that they take in a checkpoint's root at the most. Every write asks for it, so it is kept up to date.
    root_bytes: usize,
}

impl Notes {
    pub(crate) fn get(&self, subject: Subject) -> Option<&Note> {
        self.by_subject.get(&subject)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Subject, &Note)> {
        self.by_subject.iter()
    }

    pub(crate) fn root_bytes(&self) -> usize {
        self.root_bytes
    }

    pub(super) fn put(&mut self, subject: Subject, note: Note) {
        self.remove(subject);
        if !note.bytes.is_empty() {
            self.root_bytes += note_bytes_max(&note);
            self.by_subject.insert(subject, note);
        }
    }

    pub(super) fn remove(&mut self, subject: Subject) {
        self.root_bytes -= self.by_subject.remove(&subject).as_ref().map_or(0, note_bytes_max);
    }
}

impl Index {
    pub(crate) fn notes(&self) -> &Notes {
        &self.notes
    }

    /// Whether a note would be kept: its subject is here, and has neither this note nor a newer one.
    pub(crate) fn takes_note(&self, subject: Subject, note: &Note) -> bool {
        let is_here = match subject {
            Subject::Cluster | Subject::Revoked(_) | Subject::Server => true,
            Subject::Volume(volume) => self.seals.contains_key(&volume),
            Subject::Group(group) => self.has_replica(group),
        };
        is_here
            && self
                .notes
                .get(subject)
                .is_none_or(|held| note != held && !note.is_older_than(held))
    }

    /// Returns whether the note was kept.
    pub(super) fn keep_note(&mut self, subject: Subject, note: &Note) -> bool {
        let is_taken = self.takes_note(subject, note);
        if is_taken {
            self.notes.put(subject, note.clone());
        }
        is_taken
    }
}
