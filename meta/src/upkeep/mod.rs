//! What the leader does by the clock.

mod usage;

pub use usage::{Usage, ViewBytes};

use crate::state::State;
use crate::state::command::{PurgeVolume, Selector};

/// A volume whose time in the trash is over.
pub fn due_purge(state: &State, unix_ms: u64) -> Option<PurgeVolume> {
    state.volumes().iter().find_map(|(id, volume)| {
        (volume.trash?.until_ms? <= unix_ms).then(|| PurgeVolume {
            volume: Selector::Id(*id),
            stay: volume.trash,
            cause: "its time in the trash was over".to_string(),
        })
    })
}
