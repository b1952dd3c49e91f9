//! Connects the volumes that are being filled from backups with the movers that serve those backups. No lease is
//! involved: each mover of a store serves all of them, and clients treat the movers as replicas (rule IR3).

use std::collections::BTreeMap;

use cairn_api::internal::{BackupOrigin, DeviceRoute, GroupConfig, OriginLink, SnapshotSource};
use cairn_api::{Code, admin};
use cairn_proto::ids::{DeviceId, DeviceUuid, Incarnation, VolumeId};
use cairn_proto::limits::MEMBERS_MAX;

use super::movers::{Mover, MoverId};
use crate::convert::single_line;
use crate::leader::ClusterView;
use crate::limits::TEXT_BYTES_MAX;
use crate::state::access::principals::Principal;
use crate::state::command::{Command, FinishInstantRestore, FinishJob};
use crate::state::model::VolumeKey;
use crate::state::{Refusal, State};

/// Returns the backups that `mover` must serve.
pub(super) fn served_by(state: &State, mover: Option<&Mover>) -> Vec<BackupOrigin> {
    let Some(mover) = mover.filter(|it| !it.restore_address.is_empty()) else {
        return Vec::new();
    };
    let own = state
        .filling_volumes()
        .filter(|(_, it)| mover.stores.contains(&it.spec.store));
    Vec::from_iter(own.map(|(id, origin)| {
        let spec = &origin.spec;
        let store = state.backups.stores.get(&spec.store);
        BackupOrigin {
            volume_id: id.0,
            store: spec.store.clone(),
            store_id: store.map(|it| it.id.clone()).unwrap_or_default(),
            series: spec.series.clone(),
            run: origin.run.clone(),
            as_of_unix_ms: spec.restore.as_ref().and_then(|it| it.as_of_ms),
            skip_damaged: spec.skips_damaged(),
        }
    }))
}

/// Returns the errors in a mover's report that concern volumes which are being filled.
pub(super) fn errors_of(state: &State, reported: &BTreeMap<u64, String>) -> BTreeMap<u64, String> {
    let known = reported
        .iter()
        .filter(|(id, error)| !error.is_empty() && state.backup_origin(VolumeId(**id)).is_some());
    known
        .map(|(id, error)| (*id, single_line(error, TEXT_BYTES_MAX)))
        .collect()
}

/// Returns the command that finishes a job. The mover sends `link` for an instant restore.
pub(super) fn finish_command(finish: FinishJob, link: Option<OriginLink>) -> Command {
    let Some(link) = link else { return finish.into() };
    Command::from(FinishInstantRestore {
        finish: Box::new(finish),
        run: single_line(&link.run, TEXT_BYTES_MAX),
        backup: single_line(&link.backup, TEXT_BYTES_MAX),
        tag: link.tag,
        key: link
            .key
            .map(|admin::VolumeKey { kek, wrapped }| VolumeKey { kek, wrapped }),
    })
}

impl ClusterView<'_> {
    /// Checks that a running mover serves the backups in `store` to clients.
    ///
    /// # Errors
    /// `no-mover`.
    pub fn check_restore_listener(&self, store: &str) -> Result<(), Refusal> {
        if self.leader.term.backups.movers.listening_for(store).next().is_some() {
            return Ok(());
        }
        let message = format!(
            "no running mover serves the backups in store `{store}` to volumes: start one with `listen` under [mover] \
             in its configuration"
        );
        Err(Refusal::new(Code::NoMover, message))
    }

    /// Describes the backup from which volume `id` is being filled as a snapshot whose replicas are the movers. The
    /// caller adds the volume and the capability. `None` if the volume has no such backup, or its location is lost.
    pub fn backup_source(&self, id: VolumeId) -> Option<SnapshotSource> {
        let store = &self.state.backup_origin(id)?.spec.store;
        let origin = self.state.volumes()[&id].history.origin?;
        let movers = self.leader.term.backups.movers.listening_for(store).take(MEMBERS_MAX);
        let devices = Vec::from_iter(movers.map(|(id, mover)| self.route_to_mover(id, mover)));
        let groups = self.state.groups_of(id).map(|(index, _)| GroupConfig {
            index: index.0.into(),
            // Clients discard a response whose groups are from an earlier incarnation.
            incarnation: self.state.incarnation().0,
            in_sync: devices.iter().filter_map(|it| it.id.clone()).collect(),
            ..GroupConfig::default()
        });
        Some(SnapshotSource {
            layer: origin.layer.0,
            cut: origin.cut.to_bits(),
            size_bytes: origin.size_bytes,
            groups: groups.collect(),
            devices,
            ..SnapshotSource::default()
        })
    }

    fn route_to_mover(&self, (principal, run): &MoverId, mover: &Mover) -> DeviceRoute {
        let device = DeviceId {
            uuid: DeviceUuid(u128::from(*run).to_le_bytes()),
            incarnation: Incarnation(1),
        };
        let keys = self
            .state
            .principals
            .get(principal)
            .into_iter()
            .flat_map(Principal::keys);
        DeviceRoute {
            id: Some(device.into()),
            addresses: vec![mover.restore_address.clone()],
            keys: keys.map(|key| key.0.to_vec()).collect(),
            card: Vec::new(),
            known_commit: 0,
            stored_commit: 0,
            name: format!("mover {}", mover.host),
        }
    }
}
