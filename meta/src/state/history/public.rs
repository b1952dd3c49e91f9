//! Public snapshots, which all tenants may list, read and clone.
//!
//! A reader of a clone gets access to all of its origin snapshots, including blocks that the clone has overwritten. So
//! a snapshot is accessible to other tenants only while all of its origins are public too.

use cairn_api::Code;
use cairn_proto::ids::{Layer, VolumeId};

use crate::limits::PUBLIC_SNAPSHOTS_MAX;
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// Command that makes a snapshot public (readable by all tenants) or private again.
    pub struct PublishSnapshot {
        /// The snapshot to make public or private, as (volume id, snapshot number).
        pub snapshot: (VolumeId, Layer),
        /// `true` to make the snapshot public, `false` to make it private.
        pub public: bool,
    }
}

impl Volume {
    /// Iterates over the numbers of the volume's public snapshots. A volume in the trash has none, unless it was
    /// deleted with the option that keeps its snapshots usable.
    pub(crate) fn public_layers(&self) -> impl Iterator<Item = Layer> {
        let snapshots = self.history.snapshots.iter();
        snapshots
            .filter(|(_, it)| it.public && self.offers_snapshots())
            .map(|(layer, _)| *layer)
    }

    pub(crate) fn has_public(&self) -> bool {
        self.public_layers().next().is_some()
    }
}

impl State {
    /// Returns whether other tenants may read and clone the snapshot `layer` of volume `id`. The snapshot must be
    /// public and, if the volume is a clone, so must every snapshot that it descends from.
    pub(crate) fn is_public(&self, id: VolumeId, layer: Layer) -> bool {
        let volume = self.volumes.get(&id);
        volume.is_some_and(|it| it.public_layers().any(|public| public == layer) && self.is_origin_public(it))
    }

    fn is_origin_public(&self, volume: &Volume) -> bool {
        volume
            .history
            .origin
            .is_none_or(|origin| self.is_public(origin.volume, origin.layer))
    }

    pub(in crate::state) fn publish_snapshot(
        &mut self,
        time_ms: u64,
        command: &PublishSnapshot,
    ) -> Result<Outcome, Refusal> {
        let PublishSnapshot {
            snapshot: (id, layer),
            public,
        } = *command;
        let volume = self.find_for_snapshot(id)?;
        let mut snapshot = volume.snapshot(layer)?.clone();
        let name = &volume.name;
        if public && !self.is_origin_public(volume) {
            let text = format!(
                "volume `{name}` is a clone of a private snapshot, whose data would become public too: run `cairn \
                 volume flatten {name}` first"
            );
            return Err(Refusal::new(Code::PrivateOrigin, text));
        }
        if snapshot.public == public {
            return Ok(Outcome::Done);
        }
        if public && self.lookup().public_snapshots >= PUBLIC_SNAPSHOTS_MAX {
            let text = format!(
                "the cluster has reached the limit of {PUBLIC_SNAPSHOTS_MAX} public snapshots: make some of them \
                 private"
            );
            return Err(Refusal::new(Code::TooMany, text));
        }
        snapshot.public = public;
        let details = EventDetails::SnapshotSet {
            snapshot: snapshot.name.clone(),
            public,
        };
        self.find_mut(&VolumeRef::Id(id))?
            .1
            .history
            .snapshots
            .insert(layer, snapshot);
        self.log_volume_event(id, time_ms, details);
        Ok(Outcome::Done)
    }
}
