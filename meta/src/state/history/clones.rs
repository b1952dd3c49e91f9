//! Creates and flattens clones. A clone is a volume that reads its unwritten blocks from a snapshot of another volume,
//! called its origin.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{Epoch, Generation, Layer, VolumeId};
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::units::ByteSize;

use super::{DeleteSnapshots, Snapshot, SnapshotKind};
use crate::limits::{CLONES_NAMED_MAX, ORIGINS_MAX};
use crate::state::codec::record;
use crate::state::command::{CreateVolume, VolumeRef};
use crate::state::events::{EventCause, EventDetails};
use crate::state::identity::IdentitySource;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// Command that creates a volume as a clone of a snapshot. Idempotent.
    pub struct CloneVolume {
        /// The snapshot to clone, as (volume id, snapshot number).
        pub source: (VolumeId, Layer),
        /// Parameters of the new volume. The clone of an encrypted volume is encrypted too, by default under the same
        /// key-encryption key.
        pub volume: CreateVolume,
    }
}

record! {
    /// Command that clones the current contents of a volume, by way of a hidden snapshot that users do not see. Clones
    /// made while the volume is unchanged share one such snapshot (rule C8).
    pub struct CloneHead {
        /// The volume to clone.
        pub source: VolumeId,
        /// Number of a snapshot that was just taken to serve as the source of this clone, if any. That snapshot becomes
        /// hidden from users, or is deleted if a hidden one with identical contents exists.
        pub taken: Option<Layer>,
        /// Parameters of the new volume, as in [`CloneVolume`].
        pub volume: CreateVolume,
    }
}

record! {
    /// Command that starts flattening a clone: whichever client has the clone attached copies the source snapshot's
    /// data into it. Does nothing for a volume that is not a clone.
    pub struct FlattenVolume {
        /// The clone to flatten.
        pub volume: VolumeRef,
    }
}

record! {
    /// Command with which a client makes a clone independent of its source snapshot, once every replica of the clone
    /// has a copy of all that snapshot's data. Idempotent.
    pub struct EndOrigin {
        /// The clone that has been flattened.
        pub volume: VolumeRef,
        /// Fencing number that the requesting client got when it attached the clone. The command is refused if another
        /// client has attached it since.
        pub generation: Generation,
        /// For each replica group, in index order: the epoch of the configuration in which the client verified that all
        /// members have the source snapshot's data.
        pub epochs: Vec<Epoch>,
    }
}

impl State {
    /// Returns the chain of snapshots that clone `id` reads from: its origin, the origin's origin, and so on. The chain
    /// stops before an origin that a metadata recovery has not found.
    pub fn origins_of(&self, id: VolumeId) -> Vec<CloneOrigin> {
        let of = |id: VolumeId| {
            self.volumes
                .get(&id)?
                .history
                .origin
                .filter(|origin| self.source_of(origin).is_some())
        };
        std::iter::successors(of(id), |origin| of(origin.volume))
            .take(ORIGINS_MAX)
            .collect()
    }

    /// Returns whether clone `id` depends on a snapshot that is permanently lost: whether the chain of source snapshots
    /// from [`origins_of`](Self::origins_of) ends at a missing one that cannot reappear. That is so if the snapshot's
    /// volume is deleted, or if that volume lacks the snapshot after a metadata recovery and no client or device can
    /// still report a newer list of snapshots.
    pub fn is_origin_gone(&self, id: VolumeId) -> bool {
        let last = self.origins_of(id).last().map_or(id, |origin| origin.volume);
        let Some(origin) = self.volumes.get(&last).and_then(|volume| volume.history.origin) else {
            return false;
        };
        let is_final = match self.volumes.get(&origin.volume) {
            Some(volume) => !volume.unclaimed && !self.recovery().newer.contains_key(&origin.volume),
            None => self.is_deleted(origin.volume),
        };
        is_final && self.source_of(&origin).is_none()
    }

    /// Returns all direct and indirect clones of the volumes in `origins`.
    pub fn clones_of(&self, origins: impl IntoIterator<Item = VolumeId>) -> BTreeSet<VolumeId> {
        let mut open = Vec::from_iter(origins);
        let mut clones = BTreeSet::new();
        while let Some(id) = open.pop() {
            let snapshots = self
                .volumes
                .get(&id)
                .into_iter()
                .flat_map(|volume| volume.history.snapshots.values());
            open.extend(
                snapshots
                    .flat_map(|snapshot| &snapshot.clones)
                    .filter(|clone| clones.insert(**clone)),
            );
        }
        clones
    }

    /// Returns the snapshot that a clone's `origin` refers to, if it still exists with its data.
    pub fn source_of(&self, origin: &CloneOrigin) -> Option<&Snapshot> {
        let snapshot = self.volumes.get(&origin.volume)?.history.snapshots.get(&origin.layer);
        snapshot.filter(|snapshot| snapshot.cut == origin.cut && snapshot.kind != SnapshotKind::Bookmark)
    }

    pub(in crate::state) fn clone_volume(&mut self, time_ms: u64, command: &CloneVolume) -> Result<Outcome, Refusal> {
        let (id, layer) = command.source;
        self.find_for_snapshot(id)?.snapshot(layer)?;
        self.add_clone(time_ms, command.source, command.volume.clone())
    }

    pub(in crate::state) fn clone_head(&mut self, time_ms: u64, command: &CloneHead) -> Result<Outcome, Refusal> {
        let (id, source) = self.find_live(&VolumeRef::Id(command.source))?;
        let taken = command.taken.map(|layer| source.snapshot(layer)).transpose()?;
        let mut hidden = source
            .history
            .snapshots
            .iter()
            .filter(|(_, it)| it.kind == SnapshotKind::Hidden);
        let shared = hidden.find(|(_, it)| taken.map_or(!source.may_differ_from(it), |taken| taken.equals(it)));
        let layer = shared.map(|(layer, _)| *layer).or(command.taken);
        let layer =
            layer.ok_or_else(|| source.no_snapshot("from an earlier clone that matches its current contents"))?;
        let outcome = self.add_clone(time_ms, (id, layer), command.volume.clone())?;
        if let Some(layer) = command.taken {
            let deletion = DeleteSnapshots {
                snapshots: vec![(id, layer)],
                when_unused: true,
                ..Default::default()
            };
            // A lock or a metadata recovery may prevent the deletion. The clone is valid regardless.
            let _ = self.delete_snapshots_with_cause(time_ms, &deletion, Some(EventCause::TakenForClone));
        }
        Ok(outcome)
    }

    /// Creates a clone of the snapshot of `volume` whose number is `layer`. The snapshot must exist and still have its
    /// data.
    fn add_clone(
        &mut self,
        time_ms: u64,
        (volume, layer): (VolumeId, Layer),
        mut create: CreateVolume,
    ) -> Result<Outcome, Refusal> {
        let source = &self.volumes[&volume];
        let Snapshot {
            name, cut, size_bytes, ..
        } = &source.history.snapshots[&layer];
        let origin = CloneOrigin {
            volume,
            layer,
            cut: *cut,
            size_bytes: *size_bytes,
        };
        let name = format!("{}@{name}", source.name);
        create.settings.kek = create.settings.kek.or_else(|| Some(source.key.as_ref()?.kek.clone()));
        if let Some(id) = self
            .names
            .get(&create.name)
            .filter(|id| self.volumes[*id].is_clone_like(origin, &create))
        {
            return Ok(self.outcome_of(*id));
        }
        self.check_ordinary_place(volume, layer, "cloned")?;
        if create.size_bytes < origin.size_bytes {
            let message = format!(
                "`{name}` is {}: its clone must be at least that large",
                ByteSize(origin.size_bytes)
            );
            return Err(Refusal::new(Code::InvalidSize, message));
        }
        if self.origins_of(volume).len() >= ORIGINS_MAX {
            let message = format!(
                "a chain of clones can be at most {ORIGINS_MAX} deep: run `cairn volume flatten {}` first",
                source.name
            );
            return Err(Refusal::new(Code::TooDeep, message));
        }
        self.create_volume(time_ms, &create)?;
        let id = self.names[&create.name];
        self.volumes.get_mut(&id).expect("it was just created").history.origin = Some(origin);
        self.change_source(&origin, |source| source.clones.extend([id]));
        self.log_volume_event(id, time_ms, EventDetails::VolumeCloned { origin: name });
        Ok(self.outcome_of(id))
    }

    pub(in crate::state) fn flatten_volume(
        &mut self,
        time_ms: u64,
        command: &FlattenVolume,
    ) -> Result<Outcome, Refusal> {
        let (_, Volume { tenant, history, .. }) = self.find_live(&command.volume)?;
        if let Some(full) = self
            .tenants
            .get(tenant)
            .filter(|it| it.is_full && history.origin.is_some())
        {
            return Err(Refusal::new(Code::QuotaExceeded, full.full_message(tenant)));
        }
        let (id, volume) = self.find_mut(&command.volume)?;
        if volume.history.origin.is_some() && !volume.history.flatten {
            volume.history.flatten = true;
            volume.revise();
            self.log_volume_event(id, time_ms, EventDetails::FlattenBegan);
        }
        Ok(self.outcome_of(id))
    }

    /// Checks that a user has requested flattening (copying the source snapshot's data into the clone) before a client
    /// may remove the clone's link to that snapshot. Removing the link affects the clone's own snapshots too, because
    /// they also read through it.
    pub(in crate::state) fn check_flattens(&self, volume: &VolumeRef) -> Result<(), Refusal> {
        let (_, volume) = self.find(volume)?;
        if volume.history.origin.is_none() || volume.history.flatten {
            return Ok(());
        }
        let message = format!(
            "volume `{}` is not being flattened: run `cairn volume flatten` first",
            volume.name
        );
        Err(Refusal::new(Code::StaleTable, message))
    }

    pub(in crate::state) fn end_origin(&mut self, time_ms: u64, command: &EndOrigin) -> Result<Outcome, Refusal> {
        let (id, volume) = self.held_mut(&command.volume, command.generation)?;
        let (Some(origin), name) = (volume.history.origin, volume.name.clone()) else {
            return Ok(self.outcome_of(id));
        };
        if !self.groups_of(id).map(|(_, group)| &group.epoch).eq(&command.epochs) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!("a replica group of volume `{name}` changed during flattening: check its replicas again"),
            ));
        }
        let (_, volume) = self.find_mut(&command.volume)?;
        (volume.history.origin, volume.history.flatten) = (None, false);
        volume.note_rewritten();
        volume.revise_urgently();
        let details = match origin.is_backup() {
            true => EventDetails::Filled,
            false => EventDetails::Flattened,
        };
        self.log_volume_event(id, time_ms, details);
        self.release_origin(time_ms, id, &origin);
        Ok(self.outcome_of(id))
    }

    /// Applies `change` to the snapshot that a clone's `origin` refers to, then updates that snapshot's "has clones"
    /// flag in the snapshot tree that is sent to the devices.
    pub(in crate::state) fn change_source(&mut self, origin: &CloneOrigin, change: impl FnOnce(&mut Snapshot)) {
        if self.source_of(origin).is_none() {
            return;
        }
        let volume = self.volumes.get_mut(&origin.volume).expect("it has the snapshot");
        let snapshot = volume
            .history
            .snapshots
            .get_mut(&origin.layer)
            .expect("it was just found");
        change(snapshot);
        // This fails only when the table revisions are exhausted. The list of clones still protects the snapshot.
        if let Ok(table) = volume.history.table.set_cloned(origin.layer, snapshot.is_cloned()) {
            volume.set_table(table);
        }
    }

    /// Removes `clone`, which was deleted or made independent by flattening, from the list of clones of its source
    /// snapshot `origin`. If that snapshot was already deleted and kept only for its clones, it is removed together
    /// with the last one.
    pub(in crate::state) fn release_origin(&mut self, time_ms: u64, clone: VolumeId, origin: &CloneOrigin) {
        self.backups.forget_origin(clone);
        let may_end_retention = self.may_end_retention(origin.volume);
        self.change_source(origin, |source| {
            source.clones.remove(&clone);
        });
        if self
            .source_of(origin)
            .is_some_and(|source| source.kind == SnapshotKind::Hidden && !source.is_cloned())
            && let Some(volume) = self.volumes.get_mut(&origin.volume)
            && let Ok(table) = volume.history.table.delete(origin.layer)
            && let Some(snapshot) = volume.history.snapshots.remove(&origin.layer)
        {
            volume.set_table(table);
            let details = EventDetails::HiddenSnapshotDeleted {
                snapshot: snapshot.name,
            };
            self.log_volume_event(origin.volume, time_ms, details);
        }
        if may_end_retention {
            self.end_retention(time_ms, origin.volume);
        }
    }

    /// Checks that `volume` can be deleted: fails if a clone may still need one of its snapshots.
    pub(in crate::state) fn check_not_cloned(&self, volume: &Volume, force: bool) -> Result<(), Refusal> {
        volume.history.snapshots.values().try_for_each(|snapshot| {
            self.check_no_clones(volume, snapshot)?;
            volume.check_clones_known(snapshot, force)
        })
    }

    /// Fails with `has-clones` if `snapshot` has clones. The error message never names another tenant's volumes.
    pub(super) fn check_no_clones(&self, volume: &Volume, snapshot: &Snapshot) -> Result<(), Refusal> {
        if snapshot.clones.is_empty() {
            return Ok(());
        }
        let own = snapshot
            .clones
            .iter()
            .map(|id| &self.volumes[id])
            .filter(|clone| clone.tenant == volume.tenant);
        let say = |clone: &Volume| {
            format!(
                "`{}`{}",
                clone.name,
                if clone.trash.is_some() { " in the trash" } else { "" }
            )
        };
        let foreign = match own.clone().count() < snapshot.clones.len() {
            true => ". An operator can flatten the clones of other tenants, after `cairn trash restore` if necessary",
            false => "",
        };
        let mut names: Vec<String> = own.take(CLONES_NAMED_MAX).map(say).collect();
        match snapshot.clones.len() - names.len() {
            0 => {}
            count if names.is_empty() => names.push(format!("{count} of other tenants")),
            count => names.push(format!("and {count} more")),
        }
        let message = format!(
            "snapshot `{}@{}` has clones ({}): flatten them, delete them and run `cairn trash purge`, or use \
             --when-unused{foreign}",
            volume.name,
            snapshot.name,
            names.join(", ")
        );
        Err(Refusal::new(Code::HasClones, message))
    }
}

impl Volume {
    pub(super) fn check_clones_known(&self, snapshot: &Snapshot, force: bool) -> Result<(), Refusal> {
        if force || !snapshot.may_have_clones {
            return Ok(());
        }
        let message = format!(
            "snapshot `{}@{}` may have had clones before the metadata was recovered: check that no volume is \
             missing, then use --force",
            self.name, snapshot.name
        );
        Err(Refusal::new(Code::HasClones, message))
    }

    /// Returns whether this volume could be the result of the same clone request, making `create` a retry. A clone that
    /// has already been attached for use no longer qualifies.
    fn is_clone_like(&self, origin: CloneOrigin, create: &CreateVolume) -> bool {
        (self.history.origin, self.history.guest_generation) == (Some(origin), Generation::NONE)
            && (&self.tenant, self.size_bytes, self.replicas)
                == (&create.tenant, create.size_bytes, create.settings.replicas)
            && self.key.as_ref().map(|key| &key.kek) == create.settings.kek.as_ref()
            && !matches!(create.identity, IdentitySource::WithSerial(serial) if serial != self.identity.serial)
    }
}
