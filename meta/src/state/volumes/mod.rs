//! Creates, grows and deletes volumes, and grants and releases their attachments.

pub mod compression;
mod growth;
mod keys;
pub mod labels;
pub mod on_full;
pub mod reclaim;
pub mod settings;
pub mod trash;

use cairn_api::Code;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::ids::*;
use cairn_proto::layout::Layout;
use cairn_proto::limits::{REPLICAS_MAX, SECTOR_BYTES, VOLUME_BYTES_MAX};
use cairn_proto::units::{ByteSize, nearest_sizes};

use crate::limits::{TEXT_BYTES_MAX, VOLUMES_MAX};
use crate::state::command::{
    Attach, CreateVolume, DeleteVolume, Detach, GrowVolume, NoteProbe, VolumeRef, VolumeSettings,
};
use crate::state::events::{ClientName, Event, EventCause, EventDetails};
use crate::state::guests::Guests;
use crate::state::model::{Group, Holder, State, Volume, VolumeKey};
use crate::state::placement::Placer;
use crate::state::policy::qos::{VolumeQos, check_qos};
use crate::state::policy::tenants::{QuotaUsage, check_volume_name};
use crate::state::recovery::holder_unknown;
use crate::state::volumes::growth::target_group_bytes;
use crate::state::volumes::labels::VolumeAttributes;
use crate::state::{Outcome, Refusal};

pub(super) fn check_size(size_bytes: u64) -> Result<(), Refusal> {
    let refuse = |why: &str| {
        let size = ByteSize(size_bytes);
        Err(Refusal::new(
            Code::InvalidSize,
            format!("invalid volume size of {size_bytes} bytes ({size}): {why}"),
        ))
    };
    if size_bytes == 0 {
        return refuse("the size must be greater than zero");
    }
    if size_bytes > VOLUME_BYTES_MAX {
        return refuse("the maximum size is 256 TiB");
    }
    if !size_bytes.is_multiple_of(SECTOR_BYTES as u64) {
        return refuse(&format!(
            "the size must be a multiple of 512, such as {}",
            nearest_sizes(size_bytes)
        ));
    }
    Ok(())
}

/// Formats `bytes` as a size argument for the command line, without rounding.
fn exact_size(bytes: u64) -> String {
    let short = ByteSize(bytes).to_string().replace(' ', "");
    if short.parse().ok() == Some(ByteSize(bytes)) {
        short
    } else {
        bytes.to_string()
    }
}

pub(super) fn not_found(selector: &VolumeRef) -> Refusal {
    let message = format!("volume {selector} not found: see `cairn volume list`");
    Refusal::new(Code::VolumeNotFound, message)
}

impl Detach {
    /// Returns whether this `Detach` command only gives up the client's write access to the volume, without reporting
    /// anything about the state of the replicas.
    pub(super) fn claims_nothing(&self) -> bool {
        !self.replicas_equal && self.table_revision.is_none() && self.next_write.is_none()
    }
}

impl State {
    /// Looks up a volume by id or name. A volume in the trash is found by its id.
    ///
    /// # Errors
    /// The volume does not exist, or is out of service because of a metadata recovery.
    pub fn find(&self, selector: &VolumeRef) -> Result<(VolumeId, &Volume), Refusal> {
        let id = match selector {
            VolumeRef::Id(id) => Some(*id),
            VolumeRef::Name(name) => self.names.get(name).copied().or_else(|| self.retained_as(name)),
        };
        let found = id.and_then(|id| self.volumes.get_key_value(&id));
        found
            .map(|(id, volume)| (*id, volume))
            .ok_or_else(|| self.not_served(selector))
    }

    /// Looks up a volume like [`find`](Self::find), for a client that attached it with the fencing token `grant`. Fails
    /// if the client may have attached it before a metadata recovery, and has not reported this to the recovered
    /// metadata service yet.
    pub(super) fn find_for_holder(
        &self,
        selector: &VolumeRef,
        grant: Generation,
    ) -> Result<(VolumeId, &Volume), Refusal> {
        match self.find(selector)? {
            (id, _) if self.awaits_holder(id, grant) => Err(holder_unknown()),
            found => Ok(found),
        }
    }

    /// Returns the number of in-sync replicas missing from the volume's most degraded group.
    pub fn replicas_missing(&self, id: VolumeId) -> usize {
        let missing =
            |(_, group): (_, &Group)| usize::from(self.volumes[&id].replicas).saturating_sub(group.in_sync.len());
        self.groups_of(id).map(missing).max().unwrap_or(0)
    }

    pub(super) fn find_mut(&mut self, selector: &VolumeRef) -> Result<(VolumeId, &mut Volume), Refusal> {
        let id = self.find(selector)?.0;
        let volume = self.volumes.get_mut(&id).expect("it was just found");
        Ok((id, volume))
    }

    pub(super) fn create_volume(&mut self, time_ms: u64, command: &CreateVolume) -> Result<Outcome, Refusal> {
        let name = &command.name;
        let VolumeSettings {
            replicas,
            write_quorum,
            allow_single_replica,
            on_full,
            compression,
            kek,
            spread,
            profile,
            shared,
            labels,
            tcp_takeover,
            tcp_without_id,
            limits,
            description,
            schedules,
        } = command.settings.clone();
        let attributes = VolumeAttributes {
            labels,
            description,
            schedules,
        };
        check_volume_name(name, &command.tenant)?;
        check_size(command.size_bytes)?;
        check_copies(replicas, write_quorum)?;
        attributes.check()?;
        check_qos(limits)?;
        let key = kek.as_deref().map(VolumeKey::ungenerated).transpose()?;
        self.check_name_is_free(name)?;
        let more = QuotaUsage {
            volumes: 1,
            provisioned_bytes: command.size_bytes.into(),
            ..QuotaUsage::default()
        };
        self.check_quotas(&command.tenant, more)?;
        if self.volumes.len() >= VOLUMES_MAX {
            return Err(Refusal::new(
                Code::TooMany,
                format!(
                    "the cluster has reached the limit of {VOLUMES_MAX} volumes: delete unused volumes and purge the \
                     trash"
                ),
            ));
        }
        if !profile.is_empty() {
            self.profile(&profile)?;
        }
        let id = VolumeId(self.last_volume + 1);
        let mut volume = Volume {
            name: name.clone(),
            identity: self.identity_from(time_ms, id, &command.tenant, command.identity),
            is_replaced: false,
            tenant: command.tenant.clone(),
            attributes,
            trash: None,
            size_bytes: command.size_bytes,
            // Placeholder: the real layout is chosen below, from the device sizes.
            layout: Layout::choose(command.size_bytes, command.size_bytes),
            replicas,
            write_quorum,
            allow_single_replica,
            on_full,
            compression,
            tcp_takeover,
            tcp_without_id,
            qos: VolumeQos {
                own: limits,
                ..VolumeQos::default()
            },
            checksum: ChecksumAlgorithm::Xxh3,
            key,
            spread,
            profile,
            layer: Layer(0),
            history: Default::default(),
            named: (self.incarnation, self.last_event()),
            revision: Revision(1),
            revision_needed: Revision(0),
            generation_floor: 0,
            unclaimed: false,
            generation: Generation::NONE,
            holder: None,
            guests: Guests {
                shared,
                ..Guests::default()
            },
            created_ms: time_ms,
            replicas_equal: true,
            holder_revoked: false,
            replica_change: None,
            lowered_from: None,
            losses: Default::default(),
            test_level_noted_ms: None,
            mirror: None,
        };
        volume.qos.inherited = self.defaults_of(&volume);
        self.check_floor_quota(&volume.tenant, volume.qos.floor())?;
        let placer = Placer::new(self, None, &volume, None, &command.unresponsive);
        let chosen = || Layout::choose(command.size_bytes, target_group_bytes(placer.capacities()));
        volume.layout = command.layout.unwrap_or_else(chosen);
        let medium = placer.rule.medium;
        let placed = placer.place_from(&volume, 0)?;
        if !command.force {
            self.check_overcommit(medium, volume.size_bytes, volume.replicas)?;
        }
        self.last_volume = id.0;
        self.names.insert(name.clone(), id);
        self.volumes.insert(id, volume.clone());
        self.add_groups(id, placed);
        let details = EventDetails::VolumeCreated {
            size_bytes: command.size_bytes,
            replicas,
            missing: self.replicas_missing(id) as u64,
        };
        self.log_event(Event::new(time_ms, details).of_volume(id, name));
        Ok(Outcome::Volume(id, volume))
    }

    pub(super) fn grow_volume(&mut self, time_ms: u64, command: &GrowVolume) -> Result<Outcome, Refusal> {
        check_size(command.size_bytes)?;
        let (id, volume) = self.find_live(&command.volume)?;
        volume.check_no_import(None)?;
        if command.size_bytes < volume.size_bytes {
            return Err(Refusal::new(
                Code::InvalidSize,
                format!(
                    "volume `{0}` is {1} and cannot be shrunk, because that could destroy data at its end. Shrink \
                     its file system, then run: cairn volume copy {0} NEW --size {2}",
                    volume.name,
                    ByteSize(volume.size_bytes),
                    exact_size(command.size_bytes)
                ),
            ));
        }
        if command.size_bytes > volume.size_bytes {
            let growth = self.plan_growth(id, command.size_bytes, command.force, &command.unresponsive)?;
            self.grow(time_ms, id, growth);
        }
        Ok(Outcome::Volume(id, self.volumes[&id].clone()))
    }

    /// Checks that the existing volume `id` may be deleted or moved to the trash.
    pub(crate) fn check_may_delete(&self, id: VolumeId, force: bool) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        self.check_not_cloned(volume, force || volume.trash.is_some())?;
        if !force {
            self.check_no_initiators(id)?;
            self.check_no_requested_backup(id)?;
            volume.check_unused(", or evict it with --force")?;
        }
        Ok(())
    }

    pub(super) fn delete_volume(&mut self, time_ms: u64, command: &DeleteVolume) -> Result<Outcome, Refusal> {
        let id = self.find(&command.volume)?.0;
        self.volumes[&id].check_not_retained(id)?;
        self.volumes[&id].check_unlocked("until then its volume can be moved to the trash, but not purged")?;
        self.check_may_delete(id, command.force)?;
        self.leave_mirror(time_ms, id);
        self.start_expiry(time_ms, id);
        self.remove_groups(id);
        let volume = self.volumes.remove(&id).expect("it was just found");
        self.remove_from_sets(id);
        self.targets.forget_volume(id);
        self.compression.forget_volume(id);
        self.protection.forget_volume(id);
        self.waits.forget_volume(id);
        self.late_writes.forget(id, |_| true);
        if volume.trash.is_none() {
            self.names.remove(&volume.name);
        }
        self.recovery.newer.remove(&id);
        self.recovery.with_late_writes.remove(&id);
        self.recovery.disconnected.remove(&id);
        self.deletions += 1;
        let holder = volume.holder.as_ref().filter(|holder| !holder.repair_worker);
        let cause = holder.map(|holder| EventCause::ForcedDelete { client: holder.into() });
        let mut event = Event::new(time_ms, EventDetails::VolumeDeleted).with_cause(cause);
        event.tenant.clone_from(&volume.tenant);
        self.log_event(event.of_volume(id, &volume.name));
        if let Some(origin) = &volume.history.origin {
            self.release_origin(time_ms, id, origin);
        }
        Ok(Outcome::Volume(id, volume))
    }

    pub(super) fn attach(&mut self, time_ms: u64, by: &str, command: &Attach) -> Result<Outcome, Refusal> {
        if command.address.len().max(command.process.name.len()) > TEXT_BYTES_MAX {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!("the description of a client must be at most {TEXT_BYTES_MAX} bytes long"),
            ));
        }
        if !command.repair_worker {
            self.find_live(&command.volume)?
                .1
                .check_no_import(Some(command.client))?;
        }
        self.find(&command.volume)?.1.check_turn(command, self.incarnation)?;
        self.check_target_attach(by, command)?;
        let (id, volume) = self.find_mut(&command.volume)?;
        if command.after.is_some_and(|after| after != volume.generation) {
            coverage::hit(Mark::AttachAfterOtherGeneration);
            return Err(Refusal::new(
                Code::StaleGeneration,
                format!(
                    "volume `{}` was attached again in the meantime (now generation {}): check its status before \
                     attaching it",
                    volume.name, volume.generation
                ),
            ));
        }
        let in_the_way = |holder: &&Holder| {
            // Client ids are not secret, so the principal must match too.
            let is_same = holder.client == command.client && holder.principal == by;
            if command.repair_worker {
                // A repair worker never fences a live guest, regardless of its client id or of `force`.
                !(holder.repair_worker && is_same) && command.displace != Some(holder.generation)
            } else {
                !is_same && !holder.repair_worker && !command.force
            }
        };
        if let Some(holder) = volume.holder.as_ref().filter(in_the_way) {
            return Err(Refusal::new(
                Code::VolumeAttached,
                format!(
                    "volume `{}` is in use by {}: detach it there first, or force the attachment, which disconnects \
                     that client",
                    volume.name,
                    describe_holder(holder)
                ),
            ));
        }
        if volume.unclaimed && command.repair_worker && command.displace != Some(volume.generation) {
            return Err(holder_unknown());
        }
        let generation = volume.next_generation()?;
        volume.guests.is_displaced |= command.repair_worker && volume.is_guest_held();
        volume.guests.is_displaced &= command.turn.is_none();
        coverage::hit_if(
            command.repair_worker && volume.guests.named().is_some(),
            Mark::RepairKeepsGuest,
        );
        // A holder that renews its attachment still serves the evicted guest, so the eviction must stay pending.
        let is_renewal = command.turn.is_none() && volume.generation_held_by(command.client, by).is_some();
        coverage::hit_if(is_renewal, Mark::GenerationRenewed);
        let evicted = volume.history.evicted.filter(|_| volume.is_evicted() && is_renewal);
        (volume.generation, volume.unclaimed) = (generation, false);
        (volume.replicas_equal, volume.holder_revoked) = (false, false);
        volume.history.record_grant(generation, command.repair_worker);
        volume.history.evicted = evicted;
        if evicted.is_some() {
            // The descriptor names the generation that awaits the fence (rule M11).
            volume.revise_urgently();
        }
        let former = volume.holder.replace(Holder {
            client: command.client,
            principal: by.to_string(),
            address: command.address.clone(),
            process: command.process.clone(),
            generation,
            since_ms: time_ms,
            repair_worker: command.repair_worker,
        });
        let volume = volume.clone();
        self.recovery.disconnected.remove(&id);
        // A change of the export that serves initiators is no takeover, and its claim has logged it.
        let former = former.filter(|it| it.repair_worker || command.turn.is_none() || self.target(id).is_none());
        self.follow_holder(time_ms, id, command.turn.is_some());
        self.log_event(attached(time_ms, command, former.as_ref(), &volume).of_volume(id, &volume.name));
        let groups = self.groups_of(id).map(|(_, group)| group.clone()).collect();
        Ok(Outcome::Attached { id, volume, groups })
    }

    pub(super) fn note_probe(&mut self, time_ms: u64, by: &str, command: &NoteProbe) -> Result<Outcome, Refusal> {
        let (id, volume) = self.find(&command.volume)?;
        let details = EventDetails::Probed { reader: by.to_string() };
        self.log_event(Event::new(time_ms, details).of_volume(id, &volume.name));
        Ok(Outcome::Done)
    }

    pub(super) fn detach(&mut self, time_ms: u64, command: &Detach) -> Result<Outcome, Refusal> {
        self.find_for_holder(&command.volume, command.generation)?;
        let (id, volume) = self.find_mut(&command.volume)?;
        if command.generation == Generation::NONE || command.generation > volume.generation {
            return Err(Refusal::new(
                Code::InvalidArgument,
                format!(
                    "attachment generation {} of volume `{}` does not exist",
                    command.generation, volume.name
                ),
            ));
        }
        // An older attachment has already ended, so there is nothing to release.
        let is_last = command.generation == volume.generation;
        if let Some(holder) = volume.holder.take_if(|_| is_last) {
            // A holder from before a metadata recovery may be reporting on a different set of members.
            let is_current = command.generation.get() >= volume.generation_floor;
            volume.replicas_equal = command.replicas_equal && is_current && command.revision >= volume.revision_needed;
            volume.history.table_applied =
                is_current && command.table_revision == Some(volume.history.table.revision());
            if !holder.repair_worker {
                volume.history.changes.end(command.generation, command.next_write);
            }
            let name = volume.name.clone();
            let client = ClientName::from(&holder);
            let details = match holder.repair_worker {
                true => EventDetails::RepairWorkerDone { worker: client },
                false => EventDetails::Detached { client },
            };
            let cause = (!command.replicas_equal).then_some(EventCause::ReplicasDiffer);
            self.log_event(Event::new(time_ms, details).of_volume(id, &name).with_cause(cause));
            if self.volumes[&id].replicas_equal {
                self.note_survivors_compared(id);
            }
            self.advance_redundancy(time_ms, id);
            self.follow_holder(time_ms, id, false);
        }
        Ok(Outcome::Done)
    }
}

impl Volume {
    /// Returns the generation of the next attachment.
    pub(in crate::state) fn next_generation(&self) -> Result<Generation, Refusal> {
        Generation::new(self.generation_floor.max(self.generation.get() + 1)).ok_or_else(|| {
            let (name, limit) = (&self.name, Generation::MAX);
            let text = format!("volume `{name}` has reached the limit of {limit} attachments over its lifetime");
            Refusal::new(Code::GenerationsExhausted, text)
        })
    }
}

pub(super) fn check_copies(replicas: u8, write_quorum: u8) -> Result<(), Refusal> {
    let refuse = |why: String| Err(Refusal::new(Code::InvalidArgument, why));
    if replicas == 0 || usize::from(replicas) > REPLICAS_MAX {
        return refuse(format!(
            "a volume must have 1 to {REPLICAS_MAX} replicas, not {replicas}"
        ));
    }
    if write_quorum > replicas || u16::from(write_quorum) * 2 <= u16::from(replicas) {
        return refuse(format!(
            "{replicas} replicas need a write quorum of {} to {replicas}, not {write_quorum}",
            replicas / 2 + 1
        ));
    }
    Ok(())
}

/// Builds the event that records a successful attach.
fn attached(time_ms: u64, command: &Attach, former: Option<&Holder>, volume: &Volume) -> Event {
    let client = ClientName {
        id: command.client,
        host: command.address.clone(),
        generation: volume.generation,
    };
    let details = match former.filter(|former| former.client != command.client) {
        _ if command.repair_worker => EventDetails::RepairWorkerBegan { worker: client },
        // For a guest, the claim has already logged a takeover event that names both parties.
        Some(former) if command.turn.is_none() || volume.guests.shared || former.repair_worker => {
            EventDetails::ClientTookOver {
                client,
                previous: former.into(),
            }
        }
        _ => EventDetails::Attached { client },
    };
    let cause = match former {
        Some(former) if former.client == command.client => Some(EventCause::Reattached),
        Some(former) if command.repair_worker && former.repair_worker => Some(EventCause::WorkerUnresponsive),
        Some(_) if command.repair_worker => Some(EventCause::ClientUnresponsive),
        Some(former) if former.repair_worker => Some(EventCause::WorkerPreempted),
        Some(_) => Some(EventCause::ForcedAttach),
        None => command.repair_worker.then_some(EventCause::RepairNeeded),
    };
    Event::new(time_ms, details).with_cause(cause)
}

fn describe_holder(holder: &Holder) -> String {
    ClientName::from(holder).to_string()
}
