//! Commands that only log an audit event, for callers that obtain data without attaching a volume.

use cairn_proto::ids::{Layer, VolumeId};

use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that logs an audit event saying that the caller was given capabilities (signed access tokens) to read a
    /// snapshot and, if the volume is a clone, the snapshots that it was cloned from.
    pub struct NoteRead {
        /// The volume that the snapshot belongs to.
        pub volume: VolumeId,
        /// Number of the snapshot within its volume; `None` if the caller reads only the snapshots that the volume was
        /// cloned from.
        pub layer: Option<Layer>,
    }
}

record! {
    /// Command that logs an event saying that the caller is fetching a backup of the metadata.
    pub struct NoteBackup {
        /// Timestamp recorded in the metadata backup, as Unix time in milliseconds.
        pub time_ms: u64,
    }
}

impl State {
    pub(in crate::state) fn note_read(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &NoteRead,
    ) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&VolumeRef::Id(command.volume))?;
        let name = &volume.name;
        let reader = by.to_string();
        let details = match command.layer {
            Some(layer) => EventDetails::SnapshotRead {
                reader,
                snapshot: volume.snapshot(layer)?.name.clone(),
            },
            None => EventDetails::OriginsRead { reader },
        };
        self.log_event(Event::new(time_ms, details).of_volume(id, name));
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn note_backup(&mut self, by: &str, command: &NoteBackup) -> Result<Outcome, Refusal> {
        let reader = by.to_string();
        self.log_event(Event::new(command.time_ms, EventDetails::MetadataBackedUp { reader }));
        Ok(Outcome::Done)
    }
}
