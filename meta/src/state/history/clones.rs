//! Clones: volumes that read from a snapshot of another volume what they have not written.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{Epoch, Generation, Layer, VolumeId};
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::units::ByteSize;

use super::{DeleteSnapshots, Kind, Snapshot};
use crate::limits::{CLONES_NAMED_MAX, ORIGINS_MAX};
use crate::state::codec::record;
use crate::state::command::{CreateVolume, Selector};
use crate::state::events::EventKind;
use crate::state::model::{State, Volume};
use crate::state::{Outcome, Refusal};

record! {
    /// Creates a volume with an origin. The same again is no error.
    pub struct CloneVolume {
        /// The snapshot.
        pub source: (VolumeId, Layer),
        /// The new volume. The clone of an encrypted volume is encrypted too, by default under the same KEK.
        pub volume: CreateVolume,
    }
}

record! {
    /// Clones a volume as it is now. Clones of an unchanged volume share one hidden snapshot (rule C8).
    pub struct CloneHead {
        /// The volume.
        pub source: VolumeId,
        /// A snapshot that was just taken for this. It gets hidden, or deleted if a hidden one equals it.
        pub taken: Option<Layer>,
        /// As in [`CloneVolume`].
        pub volume: CreateVolume,
    }
}

record! {
    /// Asks the holders of a clone to copy its origin. A volume without an origin is no error.
    pub struct FlattenVolume {
        /// The clone.
        pub volume: Selector,
    }
}

record! {
    /// Each replica of a clone has all of its origin. The same again is no error.
    pub struct EndOrigin {
        /// The clone.
        pub volume: Selector,
        /// The grant of its holder.
        pub generation: Generation,
        /// Of the configurations whose members the holder has checked, in the order of the groups.
        pub epochs: Vec<Epoch>,
    }
}

impl State {
    /// The origin of a volume, that one's origin, and so on. The list ends before one that a recovery has not found.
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

    /// Whether the origin behind [`origins_of`](Self::origins_of) can't come back: its volume is deleted, or is served
    /// without that snapshot, and neither a holder nor a device may still bring a newer table.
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

    /// The volumes that have one of these among their origins.
    pub fn clones_of(&self, origins: impl IntoIterator<Item = VolumeId>) -> BTreeSet<VolumeId> {
        let (mut open, mut clones) = (Vec::from_iter(origins), BTreeSet::new());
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

    /// The snapshot that an origin names.
    pub fn source_of(&self, origin: &CloneOrigin) -> Option<&Snapshot> {
        let snapshot = self.volumes.get(&origin.volume)?.history.snapshots.get(&origin.layer);
        snapshot.filter(|snapshot| snapshot.cut == origin.cut && snapshot.kind != Kind::Mark)
    }

    pub(in crate::state) fn clone_volume(&mut self, time_ms: u64, command: &CloneVolume) -> Result<Outcome, Refusal> {
        let (id, layer) = command.source;
        self.find_for_snapshot(id)?.snapshot(layer)?;
        self.add_clone(time_ms, command.source, command.volume.clone())
    }

    pub(in crate::state) fn clone_head(&mut self, time_ms: u64, command: &CloneHead) -> Result<Outcome, Refusal> {
        let (id, source) = self.find_live(&Selector::Id(command.source))?;
        let taken = command.taken.map(|layer| source.snapshot(layer)).transpose()?;
        let mut hidden = source
            .history
            .snapshots
            .iter()
            .filter(|(_, it)| it.kind == Kind::Hidden);
        let shared = hidden.find(|(_, it)| taken.map_or(!source.may_differ_from(it), |taken| taken.equals(it)));
        let layer = shared.map(|(layer, _)| *layer).or(command.taken);
        let layer = layer.ok_or_else(|| source.no_snapshot("that is hidden and equals it"))?;
        let outcome = self.add_clone(time_ms, (id, layer), command.volume.clone())?;
        if let Some(layer) = command.taken {
            let deletion = DeleteSnapshots {
                snapshots: vec![(id, layer)],
                when_unused: true,
                cause: "it was taken only for a clone".into(),
                ..Default::default()
            };
            // A lock or a recovery may keep the snapshot. The clone is good all the same.
            let _ = self.delete_snapshots(time_ms, &deletion);
        }
        Ok(outcome)
    }

    /// The snapshot must exist, with its data.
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
        create.kek = create.kek.or_else(|| Some(source.key.as_ref()?.kek.clone()));
        if let Some(id) = self
            .names
            .get(&create.name)
            .filter(|id| self.volumes[*id].is_clone_like(origin, &create))
        {
            return Ok(self.outcome_of(*id));
        }
        if create.size_bytes < origin.size_bytes {
            let words = format!(
                "`{name}` has {}: give its clone at least that size",
                ByteSize(origin.size_bytes)
            );
            return Err(Refusal::new(Code::InvalidSize, words));
        }
        if self.origins_of(volume).len() >= ORIGINS_MAX {
            let words = format!(
                "a clone has at most {ORIGINS_MAX} origins: run `cairn volume flatten {}` first",
                source.name
            );
            return Err(Refusal::new(Code::TooDeep, words));
        }
        self.create_volume(time_ms, &create)?;
        let id = self.names[&create.name];
        self.volumes.get_mut(&id).expect("it was just created").history.origin = Some(origin);
        self.change_source(&origin, |source| source.clones.extend([id]));
        self.note_of(
            id,
            time_ms,
            EventKind::VolumeCloned,
            format!("volume `{}` is a clone of `{name}`", create.name),
        );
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
            let message = format!("volume `{}` gets its own copy of its origin", volume.name);
            self.note_of(id, time_ms, EventKind::FlattenBegan, message);
        }
        Ok(self.outcome_of(id))
    }

    /// A holder ends an origin only after a user has asked for that. The clone's snapshots read the origin too.
    pub(in crate::state) fn check_flattens(&self, volume: &Selector) -> Result<(), Refusal> {
        let (_, volume) = self.find(volume)?;
        if volume.history.origin.is_none() || volume.history.flatten {
            return Ok(());
        }
        let words = format!(
            "volume `{}` is not being flattened: run `cairn volume flatten` first",
            volume.name
        );
        Err(Refusal::new(Code::StaleTable, words))
    }

    pub(in crate::state) fn end_origin(&mut self, time_ms: u64, command: &EndOrigin) -> Result<Outcome, Refusal> {
        let (id, volume) = self.held_mut(&command.volume, command.generation)?;
        let (Some(origin), name) = (volume.history.origin, volume.name.clone()) else {
            return Ok(self.outcome_of(id));
        };
        if !self.groups_of(id).map(|(_, group)| &group.epoch).eq(&command.epochs) {
            return Err(Refusal::new(
                Code::StaleEpoch,
                format!("a group of volume `{name}` has changed: check its members again"),
            ));
        }
        let (_, volume) = self.find_mut(&command.volume)?;
        (volume.history.origin, volume.history.flatten) = (None, false);
        volume.note_rewritten();
        volume.revise_at_once();
        self.note_of(
            id,
            time_ms,
            EventKind::Flattened,
            format!("volume `{name}` needs its origin no more"),
        );
        self.release_origin(time_ms, id, &origin);
        Ok(self.outcome_of(id))
    }

    /// Changes what a snapshot knows of its clones, and notes in the table whether it has any.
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
        // It fails only when the revisions are used up. The list of clones protects the snapshot all the same.
        if let Ok(table) = volume.history.table.set_cloned(origin.layer, snapshot.is_cloned()) {
            volume.set_table(table);
        }
    }

    /// A clone was deleted or flattened. A hidden snapshot goes with its last clone.
    pub(in crate::state) fn release_origin(&mut self, time_ms: u64, clone: VolumeId, origin: &CloneOrigin) {
        self.change_source(origin, |source| {
            source.clones.remove(&clone);
        });
        if self
            .source_of(origin)
            .is_some_and(|source| source.kind == Kind::Hidden && !source.is_cloned())
            && let Some(volume) = self.volumes.get_mut(&origin.volume)
            && let Ok(table) = volume.history.table.delete(origin.layer)
            && let Some(snapshot) = volume.history.snapshots.remove(&origin.layer)
        {
            volume.set_table(table);
            let message = format!(
                "snapshot `{}@{}` was deleted after its last clone",
                volume.name, snapshot.name
            );
            self.note_of(origin.volume, time_ms, EventKind::SnapshotDeleted, message);
        }
        self.end_retention(time_ms, origin.volume);
    }

    /// Refuses to delete a volume that a clone may need.
    pub(in crate::state) fn check_not_cloned(&self, volume: &Volume, force: bool) -> Result<(), Refusal> {
        volume.history.snapshots.values().try_for_each(|snapshot| {
            self.check_no_clones(volume, snapshot)?;
            volume.check_clones_known(snapshot, force)
        })
    }

    /// The refusal names no volume of another tenant.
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
            true => ". An operator can flatten those of other tenants, after `cairn trash restore` if need be",
            false => "",
        };
        let mut names: Vec<String> = own.take(CLONES_NAMED_MAX).map(say).collect();
        match snapshot.clones.len() - names.len() {
            0 => {}
            count if names.is_empty() => names.push(format!("{count} of other tenants")),
            count => names.push(format!("and {count} more")),
        }
        let words = format!(
            "snapshot `{}@{}` has clones ({}): flatten them, or delete them and `cairn trash purge` them, or say \
             --when-unused{foreign}",
            volume.name,
            snapshot.name,
            names.join(", ")
        );
        Err(Refusal::new(Code::HasClones, words))
    }
}

impl Volume {
    pub(super) fn check_clones_known(&self, snapshot: &Snapshot, force: bool) -> Result<(), Refusal> {
        if force || !snapshot.may_have_clones {
            return Ok(());
        }
        let words = format!(
            "snapshot `{}@{}` may have had clones before the metadata was recovered: check that no volume is \
             missing, and say --force",
            self.name, snapshot.name
        );
        Err(Refusal::new(Code::HasClones, words))
    }

    /// Whether the same request may have made this volume. Once a guest has held it, it is no fresh clone any more.
    fn is_clone_like(&self, origin: CloneOrigin, create: &CreateVolume) -> bool {
        (self.history.origin, self.history.guest_generation) == (Some(origin), Generation::NONE)
            && (&self.tenant, self.size_bytes, self.replicas) == (&create.tenant, create.size_bytes, create.replicas)
            && self.key.as_ref().map(|key| &key.kek) == create.kek.as_ref()
    }
}
