//! History of the software versions that the cluster has run. It shows an operator which version to go back to, long
//! after the events have been dropped.

use cairn_proto::level::Level;

use crate::limits::{META_MEMBERS_MAX, VERSIONS_MAX};
use crate::state::codec::record;
use crate::state::{Outcome, Refusal, State};

// The history must fit one version per member, or the members' versions could evict each other forever.
const _: () = assert!(VERSIONS_MAX >= META_MEMBERS_MAX);

record! {
    /// Command that appends a software version to the cluster's version history.
    pub struct NoteVersion {
        /// Software version, as printed by `--version`.
        pub version: String,
        /// Highest feature level (cluster-wide version of formats and commands) that this software version supports.
        pub level: Level,
    }
}

impl State {
    /// Returns the command that records a version which a metadata server runs but the history lacks, if there is one.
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

    pub(in crate::state) fn add_version(&mut self, time_ms: u64, command: &NoteVersion) -> Result<Outcome, Refusal> {
        if self.lacks_version(command) {
            self.versions.push((time_ms, command.clone()));
            self.versions.drain(..self.versions.len().saturating_sub(VERSIONS_MAX));
        }
        Ok(Outcome::Done)
    }
}
