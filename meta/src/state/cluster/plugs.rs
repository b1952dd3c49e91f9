//! The volumes that VMs have plugged in, but not claimed yet (rule HO7). A guest claims its disk with its first
//! request, which a paused VM, or one that ignores a hot-plugged disk, may not send for days.

use std::collections::BTreeMap;

use cairn_proto::ids::{ClientId, VolumeId};

use crate::state::codec::record;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Record of a volume that a VM has plugged in.
    pub struct Plug {
        /// Description of the VM.
        pub guest: String,
        /// The first client id of the export process that has reported the plug. It changes with each restart.
        pub run: ClientId,
    }
}

/// The plugs of one export.
pub type Plugs = BTreeMap<VolumeId, Plug>;

record! {
    /// Command with which the leader replaces the plugs of an export. It has already limited their number and size.
    pub struct NotePlugs {
        /// Name of the export.
        pub export: String,
        pub plugs: Plugs,
    }
}

impl State {
    pub(in crate::state) fn note_plugs(&mut self, command: &NotePlugs) -> Result<Outcome, Refusal> {
        if command.plugs.is_empty() {
            self.plugs.remove(&command.export);
        } else if self.exports.contains_key(&command.export) {
            self.plugs.insert(command.export.clone(), command.plugs.clone());
        }
        Ok(Outcome::Done)
    }
}
