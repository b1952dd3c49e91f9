//! The operator's decisions in a metadata recovery: found volumes are put back into service, or discarded.

use std::collections::BTreeSet;

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::*;
use cairn_proto::limits::VOLUME_NAME_BYTES_MAX;
use cairn_proto::planted::Planted;
use cairn_proto::replication::{GroupConfig, Provenance};

use super::{DiscoveredVolume, Losses, NO_NODE, NO_RUN};
use crate::limits::{RECOVERY_STEP, STALE_MAX};
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails};
use crate::state::guests::Guests;
use crate::state::model::{Device, DeviceState, Group, Move, State, Volume};
use crate::state::volumes::trash::TrashRecord;
use crate::state::{Outcome, Refusal};

record! {
    /// Command that finishes a metadata recovery, and puts all volumes with enough replicas back into service.
    pub struct FinishRecovery {
        /// Devices that the operator declares lost, so that the recovery does not wait for them. They must be powered
        /// off.
        pub lost: Vec<DeviceUuid>,
        /// Volumes to put into service even though acknowledged writes may be missing.
        pub accept_loss: Vec<VolumeId>,
    }
}

record! {
    /// Command that puts into service a volume that had too few replicas when the metadata recovery finished, and
    /// acknowledges its losses. A volume that is already in service gets only the acknowledgement.
    pub struct AdoptVolume {
        /// The volume to put into service, which the recovery has found on devices.
        pub volume: VolumeId,
        /// Devices that the operator declares lost, so that the command does not wait for them. They must be powered
        /// off.
        pub lost: Vec<DeviceUuid>,
        /// Whether to serve the volume even though acknowledged writes may be missing.
        pub accept_loss: bool,
        /// The losses that the operator has seen. Any others remain a problem (rule M13).
        pub acknowledge: Losses,
    }
}

record! {
    /// Command that deletes a volume which a metadata recovery found but did not put into service. If the volume is in
    /// service, the command instead discards the replicas that devices reported after the recovery had finished, and
    /// that were kept because they may be newer than the served data.
    pub struct DiscardFound {
        /// The volume whose replicas are discarded.
        pub volume: VolumeId,
    }
}

impl State {
    /// Returns the devices that must report their replicas, or be declared lost by the operator, before the metadata
    /// recovery can finish or a remaining volume can be put back into service (rule M8).
    pub fn missing_devices(&self) -> BTreeSet<DeviceId> {
        let registered = self.devices.keys().copied().filter(|_| self.is_recovering());
        self.missing_of(
            self.discovered()
                .values()
                .flat_map(DiscoveredVolume::listed_devices)
                .chain(registered),
        )
    }

    fn missing_of(&self, devices: impl Iterator<Item = DeviceId>) -> BTreeSet<DeviceId> {
        devices
            .filter(|id| self.awaits_replica_report(id) && !self.recovery.lost.contains(id) && !self.is_gone(id))
            .collect()
    }

    /// Returns whether the device has been removed or reformatted.
    fn is_gone(&self, id: &DeviceId) -> bool {
        match self.devices.get(id) {
            Some(device) => matches!(device.state, DeviceState::Replaced | DeviceState::Removed),
            None => self
                .devices_with(id.uuid)
                .any(|(other, _)| self.recovery.reported.contains(other)),
        }
    }

    pub(in crate::state) fn finish_recovery(
        &mut self,
        time_ms: u64,
        command: &FinishRecovery,
    ) -> Result<Outcome, Refusal> {
        if !self.is_recovering() {
            let text = "no metadata recovery is in progress: use `cairn volume adopt` to bring back a volume that a \
                 recovery left out";
            return Err(Refusal::new(Code::NotRecovering, text));
        }
        if self.devices.is_empty() && self.recovery.source_ms == 0 {
            let text = "no device has reported yet: start the storage nodes, and check that they can reach this server";
            return Err(Refusal::new(Code::NotEnoughDevices, text));
        }
        let missing = self.missing_devices();
        self.check_declared_lost(&missing, &command.lost)?;
        for id in &command.accept_loss {
            self.plan(*id, Some(&command.lost))?;
        }
        self.recovery.is_active = false;
        self.declare_lost(time_ms, missing);
        // U2 covers the holders too, but their volumes are not served yet.
        let has_old_holder = self
            .discovered()
            .values()
            .filter_map(|found| found.holder.as_ref())
            .any(|it| !it.repair_worker && it.process.level == self.feature_level);
        if let Some(level) = self.level_to_regain().filter(|_| !has_old_holder) {
            coverage::hit(Mark::RecoveryRegainsLevel);
            // If a process lacks the level, the leader raises it later, and reports a problem until then.
            let _ = self.enter_level(time_ms, level);
        }

        for id in Vec::from_iter(self.discovered().keys().copied()) {
            if let Ok(groups) = self.plan(id, command.accept_loss.contains(&id).then_some(&command.lost)) {
                self.serve(time_ms, id, groups);
            }
        }
        for id in Vec::from_iter(self.volumes.keys().copied()) {
            self.link_clones(id);
        }
        for id in Vec::from_iter(self.volumes.keys().copied()) {
            self.rejoin_mirror(time_ms, id, command.accept_loss.contains(&id));
        }
        for id in &command.accept_loss {
            self.note_reverted(*id);
        }
        if !command.accept_loss.is_empty() {
            self.withdraw_reports(time_ms, &command.lost);
        }
        let recovered = self.volumes.len() as u64;
        let left = self.discovered().len() as u64;
        let details = EventDetails::RecoveryFinished { recovered, left };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn adopt_volume(&mut self, time_ms: u64, command: &AdoptVolume) -> Result<Outcome, Refusal> {
        self.check_not_recovering()?;
        let id = command.volume;
        if !self.volumes.contains_key(&id) {
            let missing = self.missing_of(
                self.discovered()
                    .get(&id)
                    .into_iter()
                    .flat_map(DiscoveredVolume::listed_devices),
            );
            self.check_declared_lost(&missing, &command.lost)?;
            let groups = self.plan(id, command.accept_loss.then_some(&command.lost))?;
            self.declare_lost(time_ms, missing);
            self.serve(time_ms, id, groups);
            self.link_clones(id);
            self.rejoin_mirror(time_ms, id, command.accept_loss);
            if command.accept_loss {
                self.note_reverted(id);
                self.withdraw_reports(time_ms, &command.lost);
            }
            let name = &self.volumes[&id].name;
            self.log_event(Event::new(time_ms, EventDetails::VolumeAdopted).of_volume(id, name));
        }
        let remaining = self.volumes[&id].losses.without(command.acknowledge);
        if remaining != self.volumes[&id].losses {
            let volume = self.volumes.get_mut(&id).expect("the volume is served");
            volume.losses = remaining;
            volume.revise();
            self.log_volume_event(id, time_ms, EventDetails::VolumeAdopted);
        }
        Ok(Outcome::Volume(id, self.volumes[&id].clone()))
    }

    /// Puts into service those of the found volumes `ids` that need no decision of an operator.
    pub(in crate::state) fn adopt_complete(&mut self, time_ms: u64, ids: Vec<VolumeId>) {
        let mut served = Vec::new();
        for id in ids {
            let missing = self.missing_of(self.discovered()[&id].listed_devices());
            if missing.is_empty()
                && let Ok(groups) = self.plan(id, None)
            {
                self.serve(time_ms, id, groups);
                served.push(id);
            }
        }
        for id in &served {
            self.link_clones(*id);
        }
        for id in served {
            self.rejoin_mirror(time_ms, id, false);
            self.log_volume_event(id, time_ms, EventDetails::VolumeAdopted);
        }
    }

    pub(in crate::state) fn discard_found(&mut self, time_ms: u64, command: &DiscardFound) -> Result<Outcome, Refusal> {
        self.check_not_recovering()?;
        let id = command.volume;
        // An unread descriptor may have locks. One of a level that no process supports is forged, and protects nothing.
        if self.level_to_regain().is_some() {
            self.check_not_deferred(id)?;
        }
        self.check_is_no_origin(id)?;
        self.check_discovered_unlocked(time_ms, id)?;
        let (name, details) = match (self.recovery.discovered.remove(&id), self.recovery.newer.remove(&id)) {
            (Some(found), _) => (
                found.record.map(|volume| volume.name),
                EventDetails::AllReplicasDiscarded { id },
            ),
            (None, Some(_)) => (
                self.volumes.get(&id).map(|volume| volume.name.clone()),
                EventDetails::LateReplicasDiscarded { id },
            ),
            (None, None) => return Err(not_listed(id)),
        };
        if !self.volumes.contains_key(&id) {
            self.protection.forget_volume(id);
            self.late_writes.forget(id, |_| true);
            self.targets.forget_volume(id);
        }
        self.deletions += 1;
        let event = Event::new(time_ms, details);
        self.log_event(event.of_volume(id, &name.unwrap_or_default()));
        Ok(Outcome::Done)
    }

    fn check_not_deferred(&self, id: VolumeId) -> Result<(), Refusal> {
        if self.discovered().get(&id).is_none_or(|found| found.deferred.is_none()) {
            return Ok(());
        }
        let remedy = match self.check_ready() {
            _ if self.is_recovering() => "finish the recovery without it first".to_string(),
            Err(refusal) => refusal.message,
            Ok(()) => "run `cairn upgrade finish`".to_string(),
        };
        let text = format!(
            "volume {id} waits for feature level {}: {remedy}",
            self.feature_level.next()
        );
        Err(Refusal::new(Code::FeatureLevel, text))
    }

    fn check_declared_lost(&self, missing: &BTreeSet<DeviceId>, lost: &[DeviceUuid]) -> Result<(), Refusal> {
        let mut awaited = missing.iter().filter(|id| !lost.contains(&id.uuid));
        let Some(first) = awaited.next() else { return Ok(()) };
        let others = match awaited.count() {
            0 => "has".to_string(),
            count => format!("and {count} more have"),
        };
        let text = format!(
            "{} {others} not reported: start the node, or power off the device and use --lost {}",
            self.describe_device(first),
            first.uuid
        );
        Err(Refusal::new(Code::NotEnoughDevices, text))
    }

    /// Treats the absent devices among `lost` as if they had never reported, because an accepted loss continues
    /// without them where it can (rule FD21). If one of them returns after all, it reports again, and the replicas that
    /// were left out are kept as late ones (rule M5).
    fn withdraw_reports(&mut self, time_ms: u64, lost: &[DeviceUuid]) {
        let is_withdrawn = |id: &&DeviceId| {
            let device = self.devices.get(*id);
            lost.contains(&id.uuid) && device.is_some_and(|it| it.is_in_use() && it.is_absent())
        };
        let withdrawn = BTreeSet::from_iter(self.recovery.reported.iter().filter(is_withdrawn).copied());
        self.recovery.reported.retain(|id| !withdrawn.contains(id));
        self.declare_lost(time_ms, withdrawn);
    }

    /// Marks `devices` as lost and failed, so that their replicas are rebuilt elsewhere immediately. They may register
    /// again later.
    fn declare_lost(&mut self, time_ms: u64, devices: BTreeSet<DeviceId>) {
        for id in devices {
            coverage::hit(Mark::AwaitedDeviceDeclaredLost);
            self.recovery.lost.insert(id);
            let device = self.devices.get_or_insert_with(id, placeholder_device);
            (device.state, device.problem) = (
                DeviceState::Failed,
                "declared lost during a metadata recovery".to_string(),
            );
            let details = EventDetails::DeviceDeclaredLost {
                device: self.device_name(&id),
            };
            self.log_device_event(Event::new(time_ms, details), id);
        }
    }

    /// Computes the group configurations with which volume `id`, found by a metadata recovery, would be put back into
    /// service. `accepted_loss` has the devices that the operator has declared lost, if they accept a loss in it.
    fn plan(&self, id: VolumeId, accepted_loss: Option<&[DeviceUuid]>) -> Result<Vec<Group>, Refusal> {
        let accept_loss = accepted_loss.is_some();
        let found = self.discovered().get(&id).ok_or_else(|| not_listed(id))?;
        // A descriptor of a level that no process supports is forged, and must not block the volume for good.
        if !accept_loss || self.level_to_regain().is_some() {
            self.check_not_deferred(id)?;
        }
        let known = found.record.as_ref().zip(found.configs(self, accepted_loss));
        let groups = known.and_then(|(volume, all)| {
            all.into_iter()
                .map(|config| self.with_raised_epoch(volume, config))
                .collect()
        });
        groups.ok_or_else(|| {
            let way = if accept_loss {
                "`cairn meta recover discard`"
            } else {
                "--accept-loss"
            };
            let text = format!(
                "too few devices have reported a replica of volume {id}: bring the other devices online, or use {way}"
            );
            Refusal::new(Code::NotEnoughDevices, text)
        })
    }

    /// Builds a group's first configuration after a metadata recovery from `old`, the newest one found. Raises the
    /// epoch by `RECOVERY_STEP`, to exceed any that the recovery may have missed (M5). Returns `None` if the group
    /// would have fewer members than the volume's replica count.
    fn with_raised_epoch(&self, volume: &Volume, old: GroupConfig) -> Option<Group> {
        let sorted = |list: &[DeviceId]| Vec::from_iter(BTreeSet::from_iter(list.iter().copied()));
        let in_sync = sorted(&old.in_sync);
        // A joining member that has not reported may have a newer replica, so the holder must ask the metadata service
        // before filling it.
        let mut joining = sorted(&old.joining);
        joining.retain(|device| !self.awaits_replica_report(device));
        let mut stale = Vec::new();
        for device in old.stale.iter().chain(&old.joining) {
            if ![&in_sync, &joining, &stale].iter().any(|list| list.contains(device)) && stale.len() < STALE_MAX {
                stale.push(*device);
            }
        }
        let is_filled = |device: &DeviceId| joining.contains(device) || stale.contains(device);
        let moving = old.moving.filter(|it| {
            in_sync.contains(&it.from)
                && (is_filled(&it.to) || self.must_source_leave(volume, &in_sync, it.from, it.to))
        });
        let write_quorum = volume.lowered_from.map_or(volume.write_quorum, |it| it.write_quorum);
        let group = Group {
            epoch: Epoch(old.epoch.0 + u64::from(RECOVERY_STEP)),
            origin: Provenance {
                incarnation: self.incarnation,
                found: if old.origin.is_recovered() {
                    old.origin.found
                } else {
                    old.epoch
                },
                ..old.origin
            },
            rescue: if in_sync.len() < write_quorum.into() {
                sorted(&old.rescue)
            } else {
                Vec::new()
            },
            rebuilding: Vec::from_iter(moving.map(|it| it.to).filter(is_filled)),
            moving: moving.map(|it| Move {
                purpose: crate::state::model::MovePurpose::Safety,
                from: it.from,
                to: it.to,
            }),
            in_sync,
            joining,
            stale,
        };
        (group.in_sync.len() + group.joining.len() + group.stale.len() >= volume.replicas.into()).then_some(group)
    }

    /// Returns which of the volumes found by a metadata recovery keeps the name `name`: the one that got it most
    /// recently. Any others with that name must have been deleted or renamed since their record was saved.
    fn owner_of_name(&self, name: &str) -> Option<VolumeId> {
        let ids = self.lookup().discovered_by_name.of(name);
        let records = ids.filter_map(|id| Some((self.discovered().get(id)?.record.as_ref()?, *id)));
        let live = records.filter(|(volume, _)| volume.trash.is_none());
        live.max_by_key(|(volume, _)| volume.named).map(|(_, id)| id)
    }

    /// Returns the name under which the recovered volume `id` goes back into service: `name` if no other volume has a
    /// better claim to it, and otherwise `NAME-ID` (M6).
    fn free_name(&self, id: VolumeId, name: &str) -> String {
        let suffixes = [String::new(), format!("-{id}")]
            .into_iter()
            .chain((2u64..).map(|n| format!("-{id}-{n}")));
        let mut names = suffixes.map(|end| format!("{name:.*}{end}", VOLUME_NAME_BYTES_MAX - end.len()));
        let is_free =
            |name: &String| !self.names.contains_key(name) && self.owner_of_name(name).is_none_or(|own| own == id);
        names.find(is_free).expect("there are more suffixes than volumes")
    }

    fn serve(&mut self, time_ms: u64, id: VolumeId, groups: Vec<Group>) {
        let name = self.free_name(id, self.discovered()[&id].name().unwrap_or_default());
        let found = self.recovery.discovered.remove(&id).expect("the volume has a plan");
        let old = found.record.expect("the volume has a plan");
        // An earlier recovery that the holder has missed too made the record look newer, but learned nothing from it.
        if found.holder.is_none() && !old.unclaimed {
            self.recovery.served_from.insert(id, (found.described_by, old.revision));
        }
        let revision = Revision(found.revision.0.saturating_add(RECOVERY_STEP));
        let highest = found.generation.get().max(old.generation_floor);
        let is_revoked = |name: &str| !name.is_empty() && !self.principals.contains_key(name);
        // A later attachment has done the fencing, and does not raise the revision of the record.
        let awaits_fence = old.holder_revoked && old.generation == found.generation;
        let holder_revoked = awaits_fence
            || found
                .holder
                .as_ref()
                .is_some_and(|holder| is_revoked(&holder.principal));
        let mut volume = Volume {
            name: match old.trash {
                Some(_) => old.name.clone(),
                None => name,
            },
            trash: old.trash.map(|stay| TrashRecord { until_ms: None, ..stay }),
            revision,
            revision_needed: revision,
            generation: found.generation,
            generation_floor: highest.saturating_add(self.recovery.generation_step),
            unclaimed: found.holder.is_none() && !awaits_fence,
            holder: found.holder.filter(|_| !holder_revoked),
            holder_revoked,
            replicas_equal: false,
            // For rule D4, a recovery counts as a grant to a guest and starts a new turn.
            guests: Guests {
                turn: GuestTurn::after_recovery(self.incarnation),
                ..old.guests.for_descriptor().restored()
            },
            ..old
        };
        // A backup has supplied the schedules that the descriptor lacks. A follower gets them from its primary.
        volume.losses.schedules &= volume.attributes.schedules.is_empty() && !volume.is_follower();
        if self.planted.is(Planted::LossesNotReported) {
            volume.losses = Losses::NONE;
        }
        coverage::hit_if(volume.losses.any(), Mark::ProtectionLost);
        let locks = std::mem::take(&mut volume.history.described_locks);
        self.restore_history(time_ms, id, &mut volume, found.history);
        if volume.trash.is_none() {
            self.names.insert(volume.name.clone(), id);
        }
        if !volume.tenant.is_empty() {
            self.tenants.get_or_insert_with(volume.tenant.clone(), Default::default);
        }
        // The devices know of a later use of the volume, so its initiators have been denied since the backup.
        if volume.guests.is_taken() || volume.trash.is_some() || volume.history.import.is_some() {
            self.targets.forget_volume(id);
        }
        let has_late_writes = volume.history.has_late_writes;
        self.volumes.insert(id, volume);
        if has_late_writes {
            self.recovery.with_late_writes.insert(id);
        }
        self.restore_locks(time_ms, id, &locks);
        for (mut group, index) in groups.into_iter().zip((0..).map(GroupIndex)) {
            for device in group.listed_devices() {
                self.devices.get_or_insert_with(*device, || {
                    let mut gone = placeholder_device();
                    gone.retire(DeviceState::Replaced, time_ms);
                    gone
                });
            }
            let group_id = GroupId { volume: id, index };
            if let Some(known) = found.groups.get(&index) {
                group.epoch = group.epoch.max(Epoch(known.epoch.0 + u64::from(RECOVERY_STEP)));
                for (device, shown) in known.copies.iter().filter(|(device, _)| !group.has(device)) {
                    let has_missed_earlier_recovery = shown.may_be_newer_than(&known.config.origin);
                    if has_missed_earlier_recovery || self.may_have_forgotten_late_writes(group_id, device) {
                        self.keep_newer(time_ms, id, *device);
                    }
                }
            }
            self.put_group(group_id, group);
        }
        // A device can have a replica of an added group without the descriptor that has the larger size.
        let missed = found.groups.range(GroupIndex(self.volumes[&id].group_count())..);
        for device in missed.flat_map(|(_, group)| group.copies.keys()) {
            if self.keeps_missed_groups() {
                self.keep_newer(time_ms, id, *device);
            }
        }
        self.cancel_unconfirmed_lowering(time_ms, id);
        self.verify_after_lost_raise(id);
        self.releases += 1;
        self.deletions += 1;
    }
}

/// Returns a placeholder record for a device of which only the id is known.
fn placeholder_device() -> Device {
    Device {
        node: NO_NODE,
        principal: String::new(),
        addresses: Vec::new(),
        capacity_bytes: 0,
        used_bytes: 0,
        state: DeviceState::Failed,
        commit_seq: CommitSeq(0),
        lost_writes: false,
        problem: String::new(),
        unresponsive: true,
        run: NO_RUN,
        attributes: Default::default(),
    }
}

fn not_listed(id: VolumeId) -> Refusal {
    let text =
        format!("volume {id} has no replicas waiting to be adopted or discarded: see `cairn meta recover status`");
    Refusal::new(Code::InvalidArgument, text)
}
