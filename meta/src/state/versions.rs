//! The versions that the cluster has run. They tell an operator where to go back to, long after the events are gone.

use cairn_proto::level::Level;

use super::codec::record;
use super::{Outcome, Refusal, State};
use crate::limits::{META_MEMBERS_MAX, VERSIONS_MAX};

/// From this level on the state has the history.
pub(super) const HISTORY_LEVEL: Level = Level(2);

// Otherwise the versions of the members could push each other out for ever.
const _: () = assert!(VERSIONS_MAX >= META_MEMBERS_MAX);

record! {
    /// Adds a version to the history.
    pub struct NoteVersion {
        /// As `--version` prints it.
        pub version: String,
        /// Its feature level.
        pub level: Level,
    }
}

impl State {
    /// The command for a version that a metadata server runs, and the history lacks.
    pub fn due_version(&self) -> Option<NoteVersion> {
        let mut running = self.upgrade.members.values().map(|it| NoteVersion {
            version: it.version.clone(),
            level: it.level,
        });
        running.find(|it| self.lacks_version(it))
    }

    fn lacks_version(&self, version: &NoteVersion) -> bool {
        self.versions.iter().all(|(_, known)| known != version)
    }

    pub(super) fn add_version(&mut self, time_ms: u64, command: &NoteVersion) -> Result<Outcome, Refusal> {
        if self.lacks_version(command) {
            self.versions.push((time_ms, command.clone()));
            self.versions.drain(..self.versions.len().saturating_sub(VERSIONS_MAX));
        }
        Ok(Outcome::Done)
    }
}
