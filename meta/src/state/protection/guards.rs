//! Refuses the commands with which a caller could harm a locked snapshot without deleting it. The role table decides
//! who may send a command; these checks decide whether a lock forbids it now. `meta/DESIGN.md` lists, for each call,
//! why it is guarded or needs no guard.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, DeviceUuid, Layer, VolumeId};

use crate::limits::ORIGINS_MAX;
use crate::state::Refusal;
use crate::state::access::{Access, Caller, Rpc};
use crate::state::command::{
    AccessCommand, AssignDevice, ChangeSchedules, Command, CreatePrincipal, LockSnapshot, NodeCommand, PolicyCommand,
    RecoveryCommand, SnapshotCommand, UpdateVolume, VolumeCommand, VolumeRef,
};
use crate::state::model::{DeviceState, State};

/// The end of each message about an operation that the cluster key could carry out.
const NEEDS_KEY: &str = "this needs the cluster key, so run it on a metadata host";

impl Caller {
    /// Returns whether the caller has proved that it owns the cluster key.
    pub fn has_cluster_key(&self) -> bool {
        self.own_roles.is_some()
    }

    /// Returns the name of the credential whose file the caller uses. The owner of the cluster key calls as
    /// `NAME@cluster-key`.
    pub fn credential(&self) -> &str {
        self.name.split('@').next().unwrap_or_default()
    }
}

impl State {
    /// Checks that no lock forbids `command`, which `caller` is authorized to send. No match has a wildcard, so that a
    /// new command needs a decision.
    pub(in crate::state) fn check_locks(
        &self,
        caller: &Caller,
        access: &Access,
        command: &Command,
    ) -> Result<(), Refusal> {
        let has_key = caller.has_cluster_key();
        match command {
            Command::Volume(command) => self.check_volume_locks(has_key, access, command),
            Command::Policy(command) => match command {
                PolicyCommand::ChangeSchedules(change) => self.check_cluster_schedules(change),
                PolicyCommand::SetTenant(_)
                | PolicyCommand::DeleteTenant(_)
                | PolicyCommand::NoteTenantUsage(_)
                | PolicyCommand::SetProfile(_)
                | PolicyCommand::InheritLimits(_)
                | PolicyCommand::CancelExpiry(_) => Ok(()),
            },
            Command::Snapshot(_) | Command::Access(_) | Command::Node(_) | Command::Recovery(_) if has_key => Ok(()),
            Command::Snapshot(command) => self.check_snapshot_locks(access, command),
            Command::Access(command) => self.check_credential_locks(command),
            Command::Node(command) => self.check_node_locks(command),
            Command::Recovery(command) => self.check_recovery_locks(command),
            // These change no snapshot.
            Command::Cluster(_) | Command::Guest(_) | Command::Login(_) | Command::Monitoring(_) => Ok(()),
            // These remove snapshots and replicas only through functions that check locks, whoever the caller is.
            Command::Replica(_) | Command::Backup(_) | Command::Mirror(_) => Ok(()),
        }
    }

    fn check_volume_locks(&self, has_key: bool, access: &Access, command: &VolumeCommand) -> Result<(), Refusal> {
        match command {
            VolumeCommand::RekeyVolume(rekey) => self.check_may_rekey(rekey, has_key),
            VolumeCommand::UpdateVolume(update) => self.check_volume_schedules(access, update),
            VolumeCommand::FlattenVolume(_) | VolumeCommand::DeleteVolume(_) | VolumeCommand::PurgeVolume(_)
                if has_key =>
            {
                Ok(())
            }
            VolumeCommand::FlattenVolume(flatten) => self.check_may_flatten(&flatten.volume),
            VolumeCommand::DeleteVolume(delete) => self.check_unserved_clones(self.find(&delete.volume)?.0, None),
            VolumeCommand::PurgeVolume(purge) => self.check_unserved_clones(self.find(&purge.volume)?.0, None),
            VolumeCommand::CreateVolume(_)
            | VolumeCommand::GrowVolume(_)
            | VolumeCommand::TrashVolume(_)
            | VolumeCommand::RestoreVolume(_)
            | VolumeCommand::CloneVolume(_)
            | VolumeCommand::CloneHead(_)
            | VolumeCommand::EndOrigin(_)
            | VolumeCommand::UndoImport(_)
            | VolumeCommand::RollBack(_)
            | VolumeCommand::SetVolumeKey(_)
            | VolumeCommand::DropFormerKeys(_)
            | VolumeCommand::SetVolumeLimits(_)
            | VolumeCommand::StartCompaction(_)
            | VolumeCommand::EndCompaction(_) => Ok(()),
        }
    }

    fn check_snapshot_locks(&self, access: &Access, command: &SnapshotCommand) -> Result<(), Refusal> {
        match command {
            SnapshotCommand::LockSnapshot(lock) => self.check_may_lock(access, lock),
            SnapshotCommand::DeleteSnapshots(delete) => delete.snapshots.iter().try_for_each(|(id, layer)| {
                self.check_creator(access, (*id, *layer), "delete")?;
                self.check_unserved_clones(*id, Some(*layer))
            }),
            SnapshotCommand::NumberLayers(_)
            | SnapshotCommand::EndAttempt(_)
            | SnapshotCommand::CreateSnapshots(_)
            | SnapshotCommand::ConfirmSnapshots(_)
            | SnapshotCommand::AdvanceLockClock(_)
            | SnapshotCommand::EndLocks(_)
            | SnapshotCommand::UnlockSnapshots(_)
            | SnapshotCommand::PublishSnapshot(_)
            | SnapshotCommand::CloseSpans(_) => Ok(()),
        }
    }

    fn check_credential_locks(&self, command: &AccessCommand) -> Result<(), Refusal> {
        match command {
            AccessCommand::CreatePrincipal(create) => self.check_may_create(create),
            AccessCommand::RotatePrincipal(rotate) => self.check_may_exclude(&rotate.name),
            AccessCommand::RevokePrincipal(revoke) => self.check_may_exclude(&revoke.name),
            AccessCommand::NoteKeyUsed(_)
            | AccessCommand::FinishRotation(_)
            | AccessCommand::SplitPrincipal(_)
            | AccessCommand::AdmitPrincipal(_)
            | AccessCommand::ConfirmPrincipal(_)
            | AccessCommand::RotateRoot(_)
            | AccessCommand::NoteRootStep(_)
            | AccessCommand::EndRootStep(_) => Ok(()),
        }
    }

    fn check_node_locks(&self, command: &NodeCommand) -> Result<(), Refusal> {
        match command {
            NodeCommand::AssignDevice(assign) => self.check_may_assign(assign),
            NodeCommand::RemoveNode(remove) => self.check_may_remove(self.devices_of(remove.node).map(|(id, _)| *id)),
            NodeCommand::RemoveDevice(remove) => self.check_may_remove([remove.device].into_iter()),
            NodeCommand::RegisterNode(_)
            | NodeCommand::ReportDevices(_)
            | NodeCommand::NoteDevices(_)
            | NodeCommand::DrainNode(_)
            | NodeCommand::DrainDevice(_)
            | NodeCommand::SetMaintenance(_)
            | NodeCommand::NoteHardware(_)
            | NodeCommand::UpdateDevice(_)
            | NodeCommand::UpdateNode(_)
            | NodeCommand::RegisterHost(_)
            | NodeCommand::NoteMemberCredential(_)
            | NodeCommand::StartHostMaintenance(_)
            | NodeCommand::EndHostMaintenance(_)
            | NodeCommand::DrainHost(_)
            | NodeCommand::FinishHostDrain(_)
            | NodeCommand::RemoveHost(_) => Ok(()),
        }
    }

    fn check_recovery_locks(&self, command: &RecoveryCommand) -> Result<(), Refusal> {
        match command {
            RecoveryCommand::DiscardFound(discard) => match self.find_locked_clone(discard.volume, ORIGINS_MAX) {
                Some(clone) => Err(self.locked_refusal(discard.volume, clone, NEEDS_KEY)),
                None => Ok(()),
            },
            RecoveryCommand::FinishRecovery(finish) => self.check_may_lose(&finish.accept_loss, &finish.lost),
            RecoveryCommand::AdoptVolume(adopt) => {
                self.check_may_lose(adopt.accept_loss.then_some(adopt.volume).as_slice(), &adopt.lost)
            }
            RecoveryCommand::AcceptLoss(accept) => self.check_may_lose(&[accept.volume], &[]),
            RecoveryCommand::AbandonReplicas(abandon) => self.check_may_lose(&[abandon.volume], &[]),
            RecoveryCommand::NoteFound(_)
            | RecoveryCommand::NoteHolding(_)
            | RecoveryCommand::ReadmitPrincipal(_)
            | RecoveryCommand::RestoreRevoked(_) => Ok(()),
        }
    }

    fn check_may_lock(&self, access: &Access, lock: &LockSnapshot) -> Result<(), Refusal> {
        let (id, volume) = self.find(&VolumeRef::Id(lock.snapshot.0))?;
        self.check_creator(access, lock.snapshot, "lock")?;
        self.check_lock_limit(&volume.tenant, lock.length_ms)?;
        self.check_not_flattening(id)
    }

    /// Restricts a caller that may not delete the volume to its own snapshots. The right of a mover to delete the
    /// target of a restore does not count.
    fn check_creator(&self, access: &Access, (id, layer): (VolumeId, Layer), verb: &str) -> Result<(), Refusal> {
        let (_, volume) = self.find(&VolumeRef::Id(id))?;
        let is_foreign = volume
            .history
            .snapshots
            .get(&layer)
            .is_some_and(|it| it.creator != access.name);
        if is_foreign && !access.permits(Rpc::DeleteVolume, &volume.tenant, false) {
            return Err(access.denied(&format!(
                "{verb} snapshots that other credentials created: use a credential with role provisioner"
            )));
        }
        Ok(())
    }

    /// Checks the lock durations that `update` changes. A mover is exempt, so that a restore brings back every
    /// schedule; its snapshots get the longest lock.
    fn check_volume_schedules(&self, access: &Access, update: &UpdateVolume) -> Result<(), Refusal> {
        let (_, volume) = self.find(&update.volume)?;
        if !access.permits(Rpc::UpdateVolume, &volume.tenant, false) {
            return Ok(());
        }
        for (name, edit) in &update.settings.schedules {
            let old_ms = volume.attributes.schedules.get(name).and_then(|it| it.lock_ms);
            if let Some(new_ms) = edit.as_ref().and_then(|it| it.lock_ms).filter(|ms| Some(*ms) != old_ms) {
                self.check_lock_limit(&volume.tenant, new_ms)?;
            }
        }
        Ok(())
    }

    fn check_cluster_schedules(&self, change: &ChangeSchedules) -> Result<(), Refusal> {
        for (name, edit) in &change.schedules {
            let old_ms = self.settings.schedules.get(name).and_then(|it| it.schedule.lock_ms);
            let new_ms = edit.as_ref().and_then(|it| it.schedule.lock_ms);
            if let Some(new_ms) = new_ms.filter(|ms| Some(*ms) != old_ms) {
                self.check_lock_limit("", new_ms)?;
            }
        }
        Ok(())
    }

    /// Refuses to flatten a protected volume: only its holder knows whether the origin was copied (rule LK1).
    fn check_may_flatten(&self, volume: &VolumeRef) -> Result<(), Refusal> {
        let (id, volume) = self.find(volume)?;
        if volume.history.origin.is_none() || volume.history.flatten {
            return Ok(());
        }
        self.check_unprotected(
            id,
            &format!("flattening rewrites what the snapshot inherits; {NEEDS_KEY}"),
        )
    }

    /// Refuses the first lock that would depend on a volume which is being flattened. A protected volume is flattened
    /// only with the consent of the cluster key, so it accepts further locks.
    pub(in crate::state) fn check_not_flattening(&self, id: VolumeId) -> Result<(), Refusal> {
        let is_exposed = |id: &VolumeId| self.volumes[id].history.flatten && !self.is_protected(*id);
        let subject = match self.with_origins(id).find(is_exposed) {
            None => return Ok(()),
            Some(flattened) if flattened == id => "volume",
            Some(_) => "an origin of volume",
        };
        let message = format!(
            "{subject} {} is being flattened, and a lock could not protect the inherited data: lock the snapshot \
             when flattening has finished",
            self.quoted_name(id)
        );
        Err(Refusal::new(Code::SnapshotInUse, message))
    }

    pub(in crate::state) fn check_may_create(&self, create: &CreatePrincipal) -> Result<(), Refusal> {
        match self.principals.get(&create.name) {
            Some(known) if create.replace && known.key != create.key => self.check_may_exclude(&create.name),
            Some(_) => Ok(()),
            // The name of a revoked credential still owns its devices, and the new key could serve or reformat them.
            None => {
                let devices = self.lookup().devices_by_principal.of(&create.name);
                self.check_unlisted(&devices.copied().collect())
            }
        }
    }

    /// Checks that no locked snapshot needs the admitted devices of the credential `name`, which an operator
    /// without the cluster key is about to take out of service.
    ///
    /// # Errors
    /// `snapshot-locked`.
    pub fn check_may_exclude(&self, name: &str) -> Result<(), Refusal> {
        let devices = self.lookup().devices_by_principal.of(name);
        self.check_dispensable_devices(devices.copied())
    }

    fn check_may_assign(&self, assign: &AssignDevice) -> Result<(), Refusal> {
        let moved = self
            .devices_with(assign.device)
            .filter(|(_, it)| it.principal != assign.name);
        let moved = moved.map(|(id, _)| *id);
        if !self.is_admitted(self.principal(&assign.name)?) {
            return self.check_dispensable_devices(moved);
        }
        // A forged replica must not come to count as one on an admitted node.
        self.check_unlisted(&moved.filter(|id| !self.is_device_admitted(id)).collect())
    }

    pub(in crate::state) fn check_may_remove(&self, devices: impl Iterator<Item = DeviceId>) -> Result<(), Refusal> {
        let is_active = |id: &DeviceId| self.devices.get(id).is_some_and(|it| it.state == DeviceState::Active);
        self.check_dispensable_devices(devices.filter(is_active))
    }

    /// Checks that no protected volume needs any of the admitted ones among `devices` (rule LK6).
    fn check_dispensable_devices(&self, devices: impl Iterator<Item = DeviceId>) -> Result<(), Refusal> {
        let devices =
            BTreeSet::from_iter(devices.filter(|id| self.devices[id].is_in_use() && self.is_device_admitted(id)));
        if devices.is_empty() {
            return Ok(());
        }
        self.check_unlisted(&devices)?;
        // A device that a group no longer lists keeps its replica until the group is complete again. The state does
        // not record which devices those are.
        let mut protected = self.watchlist().locked.iter().flat_map(|id| self.with_origins(*id));
        let is_incomplete = |id: &VolumeId| self.groups_of(*id).any(|(_, it)| self.lacks_admitted_replicas(*id, it));
        let Some(id) = protected.find(is_incomplete) else {
            return Ok(());
        };
        let message = format!(
            "a locked snapshot needs volume {}, which lacks a replica on an admitted node, so any admitted device \
             may have the missing one: resolve what `cairn status` reports. Until then {NEEDS_KEY}",
            self.quoted_name(id)
        );
        Err(Refusal::new(Code::SnapshotLocked, message))
    }

    /// Checks that no protected volume lists one of `devices`, in a group or in what a recovery has found.
    fn check_unlisted(&self, devices: &BTreeSet<DeviceId>) -> Result<(), Refusal> {
        if devices.is_empty() {
            return Ok(());
        }
        let served = devices.iter().flat_map(|device| {
            let groups = self.groups_on(device).iter();
            groups.map(move |group| (group.volume, *device))
        });
        let discovered = self.discovered().iter().flat_map(|(id, found)| {
            let listed = found.listed_devices();
            listed.map(move |device| (*id, device))
        });
        let newer = self.recovery.newer.iter().flat_map(|(id, kept)| {
            let kept = kept.iter();
            kept.map(move |device| (*id, *device))
        });
        let mut replicas = served.chain(discovered).chain(newer);
        let Some((id, device)) = replicas.find(|(id, device)| devices.contains(device) && self.is_protected(*id))
        else {
            return Ok(());
        };
        let message = format!(
            "{} has a replica of volume {}, which a locked snapshot needs. Until the replica has moved, {NEEDS_KEY}",
            self.describe_device(&device),
            self.quoted_name(id)
        );
        Err(Refusal::new(Code::SnapshotLocked, message))
    }

    /// Refuses to delete volume `id`, or its snapshot `layer`, while it is the origin of a protected clone that a
    /// recovery does not serve yet. `--force` overrides the usual check, which can't know whether such a clone exists.
    fn check_unserved_clones(&self, id: VolumeId, layer: Option<Layer>) -> Result<(), Refusal> {
        for clone in self.lookup().discovered_by_origin.of(id) {
            let origin = self.discovered()[clone]
                .record
                .as_ref()
                .and_then(|it| it.history.origin);
            if origin.is_some_and(|it| layer.is_none_or(|layer| layer == it.layer)) && self.is_protected(*clone) {
                return Err(self.locked_refusal(id, *clone, NEEDS_KEY));
            }
        }
        Ok(())
    }

    /// Checks that an operator may accept a loss of data in `volumes`, and give up the devices `lost`.
    fn check_may_lose(&self, volumes: &[VolumeId], lost: &[DeviceUuid]) -> Result<(), Refusal> {
        for id in volumes {
            self.check_unprotected(*id, &format!("accepting a loss may destroy the snapshot; {NEEDS_KEY}"))?;
        }
        let missing = self.missing_devices().into_iter();
        self.check_unlisted(&missing.filter(|device| lost.contains(&device.uuid)).collect())
    }
}
