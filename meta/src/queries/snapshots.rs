//! Finds and describes snapshots.

use cairn_api::admin;
use cairn_api::admin::*;
use cairn_proto::ids::{Layer, VolumeId};

use crate::convert::{non_empty, selector, uuid_text};
use crate::leader::ClusterView;
use crate::state::access::{Access, Rpc};
use crate::state::history::SnapshotKind;
use crate::state::{Refusal, history, model};

impl<'a> ClusterView<'a> {
    /// Returns the volume of `snapshot` if the caller may access the volume or the snapshot is public. Otherwise fails.
    pub fn volume_of(
        &self,
        access: &Access,
        rpc: Rpc,
        snapshot: &SnapshotSelector,
    ) -> Result<(VolumeId, &'a model::Volume), Refusal> {
        let volume = selector(snapshot.volume.clone())?;
        access.check_volume(self.state, rpc, &volume, |id| self.repairs(access, id))?;
        let (id, found) = self.state.find(&volume)?;
        let is_public = || layer_of(found, snapshot).is_ok_and(|layer| self.state.is_public(id, layer));
        match self.may_access(access, rpc, id) || is_public() {
            true => Ok((id, found)),
            false => Err(access.not_found(&volume)),
        }
    }
}

/// Resolves the selector `snapshot` to the snapshot's number within `volume`. The number may belong to a deleted
/// snapshot that is still recorded as a bookmark. If the caller gave a number instead of a name, it is returned without
/// checking that it exists.
pub fn layer_of(volume: &model::Volume, snapshot: &SnapshotSelector) -> Result<Layer, Refusal> {
    let named = || volume.history.named(&snapshot.name).map(|(layer, _)| layer);
    snapshot
        .layer
        .map(Layer)
        .or_else(named)
        .ok_or_else(|| volume.no_snapshot(&format!("`{:.128}`", snapshot.name)))
}

/// Whether the devices have yet to confirm that they have all data of `snapshot` and accept no further writes to it.
/// Also checks the leader's in-memory records, which learn of a confirmation shortly before the replicated state.
pub(crate) fn is_unconfirmed(cluster: &ClusterView<'_>, id: VolumeId, snapshot: &history::Snapshot) -> bool {
    snapshot.is_unconfirmed() && cluster.leader.observations().frozen_cut(cluster.state, id) < snapshot.cut
}

/// Describes a snapshot with its space usage. `None` if volume `id` has no snapshot with the number `layer`.
pub fn to_snapshot(cluster: &ClusterView<'_>, id: VolumeId, layer: Layer) -> Option<admin::Snapshot> {
    let volume = cluster.state.volumes().get(&id)?;
    let snapshot = volume.history.snapshots.get(&layer)?;
    let bytes = match snapshot.kind {
        SnapshotKind::Bookmark => Some(Default::default()),
        SnapshotKind::Live | SnapshotKind::Hidden => {
            cluster.leader.observations().usage.of_view(cluster.state, id, layer)
        }
    };
    Some(admin::Snapshot {
        id: uuid_text(snapshot.id(id, layer)),
        volume_id: id.0,
        volume: volume.api_name(id),
        name: snapshot.name.clone(),
        layer: layer.0,
        cut: snapshot.cut.to_bits(),
        size_bytes: snapshot.size_bytes,
        taken_unix_ms: snapshot.taken_ms,
        clones: snapshot.clones.len() as u32,
        consistency_group_id: snapshot.is_multi_volume.then(|| uuid_text(snapshot.request.0)),
        schedule: non_empty(&snapshot.schedule).filter(|_| !snapshot.is_point()),
        mirror_point: snapshot.is_point(),
        expires_unix_ms: snapshot.expires_ms,
        locked_until_unix_ms: snapshot.lock.map(|lock| lock.until_ms),
        public: snapshot.public,
        frozen: snapshot.is_frozen,
        freeze_failure: snapshot.freeze_failure.clone(),
        unconfirmed: is_unconfirmed(cluster, id, snapshot),
        labels: snapshot.labels.clone(),
        creator: non_empty(&snapshot.creator),
        bookmark: snapshot.kind == SnapshotKind::Bookmark,
        view: snapshot.view.map(|view| view.0),
        hidden: snapshot.kind == SnapshotKind::Hidden,
        may_have_clones: snapshot.may_have_clones,
        new_bytes: bytes.map(|bytes| bytes.new),
        exclusive_bytes: bytes.map(|bytes| bytes.exclusive),
    })
}
