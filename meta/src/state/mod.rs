//! The deterministic state machine of the metadata service: `State::apply` takes a command and returns an outcome or a
//! refusal.
//!
//! It uses no clock, randomness or I/O, so the same commands in the same order produce byte-identical state on every
//! member. Anything that depends on the moment, such as the time or which devices seem dead, is an argument of the
//! command.

pub mod access;
#[cfg(test)]
pub(crate) mod access_tests;
mod audit_events;
pub mod backups;
pub mod codec;
pub mod command;
pub mod compression;
pub mod devices;
mod drain;
pub mod events;
pub mod exports;
mod groups;
mod growth;
pub mod guest_errors;
pub mod guests;
mod healing;
#[cfg(test)]
mod healing_tests;
pub mod history;
pub mod hosts;
pub mod identity;
mod index;
pub mod labels;
pub mod load_archive;
pub mod logins;
#[cfg(test)]
mod logins_tests;
pub(crate) mod lookup;
pub mod map;
mod members;
pub mod mirrors;
pub mod model;
pub mod mutes;
pub mod nodes;
#[cfg(test)]
mod nodes_tests;
pub mod notifications;
pub mod on_full;
pub mod outage;
mod own_devices;
pub mod parts;
pub(crate) mod placement;
pub mod principals;
pub mod profiles;
#[cfg(test)]
mod properties;
pub mod protection;
pub mod qos;
pub mod reclaim;
pub mod recovery;
pub mod redundancy;
pub mod restarts;
pub mod root;
pub mod samples;
pub mod schedules;
pub mod sets;
pub mod settings;
pub mod severity;
pub mod snapshot;
pub mod space;
pub mod split;
pub mod targets;
pub mod tenants;
#[cfg(test)]
pub(crate) mod tests;
pub mod trash;
pub mod twins;
pub mod upgrade;
#[cfg(test)]
mod upgrade_tests;
mod versions;
mod volume_keys;
pub mod volume_settings;
mod volumes;
pub(crate) mod watchlist;

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::*;
use cairn_proto::level::Level;
use command::{Command, InitCluster, Logged};
pub use model::State;
use model::{Group, Volume};

/// The error returned when a command or request is rejected. A refused command changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// Stable, machine-readable error code.
    pub code: Code,
    /// Human-readable error message.
    pub message: String,
}

impl Refusal {
    /// Creates a refusal from an error code and a message.
    pub fn new(code: Code, message: impl Into<String>) -> Refusal {
        Refusal {
            code,
            message: message.into(),
        }
    }
}

/// Creates an `invalid-argument` error.
pub fn invalid(message: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidArgument, message)
}

/// Result of a successfully applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The command succeeded and has no return value.
    Done,
    /// The affected volume after the command or, for a deletion, just before it.
    Volume(VolumeId, Volume),
    /// The snapshot number allocated to each volume for an attempt to take a snapshot. The volume's writes after the
    /// snapshot will be stored under this number.
    Numbered(BTreeMap<VolumeId, Layer>),
    /// The decision on a request by a VM or tool for the right to use a volume.
    ClaimDecided(cairn_proto::guests::Ruling),
    /// The affected principal after the command or, for a revocation, just before it.
    Principal(principals::Principal),
    /// The client was granted exclusive write access to the volume. Includes the configurations of the volume's replica
    /// groups as of the commit.
    Attached {
        /// Id of the attached volume.
        id: VolumeId,
        /// The volume's record after the attach. Its `generation` is the fencing token just granted to the client.
        volume: Volume,
        /// The volume's group configurations, ordered by group index.
        groups: Vec<Group>,
    },
    /// Result of each requested group change, in request order: the group's index, its current configuration, and the
    /// refusal if the change was rejected.
    Configured(Vec<(GroupIndex, Group, Option<Refusal>)>),
    /// A storage node was registered. Includes the result for each of its devices.
    Registered {
        /// Id of the registered node.
        node: NodeId,
        /// Registration result of each device, in request order.
        devices: Vec<DeviceOutcome>,
    },
}

/// Result of registering one device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceOutcome {
    pub id: DeviceId,
    /// Reason why the device was refused, or `None` if it was not.
    pub refusal: Option<Refusal>,
    /// Whether the device reported a lower commit sequence (the counter of its durable commits) than before, and so
    /// seems to have lost writes. Such a device is registered only once its node has confirmed the loss.
    pub lost_writes: bool,
}

impl State {
    /// Authorizes and applies one committed command. A refused command changes nothing.
    pub fn apply(&mut self, logged: &Logged) -> Result<Outcome, Refusal> {
        if self.cluster.is_none() && !matches!(logged.command, Command::InitCluster(_) | Command::UpdateMember(_)) {
            return Err(Refusal::new(
                Code::NotReady,
                "the cluster is still being initialised: try again shortly",
            ));
        }
        let time_ms = logged.time_ms;
        if let Some(caller) = &logged.by {
            self.authorize(caller, time_ms, &logged.command)?;
            self.check_locks(caller, &self.access(caller, time_ms)?, &logged.command)?;
        }
        let by = logged.by.as_ref().map_or("", |caller| &caller.name);
        let first_event = self.last_event + 1;
        let volumes = self.volumes.clone();
        let principals = self.principals.clone();
        let targets = self.targets.clone();
        let mut outcome = self.admit(time_ms, by, &logged.command);
        self.follow_identities(time_ms, &volumes, &targets, outcome.as_mut().ok());
        self.follow_admissions(&principals, logged);
        self.follow_guests(&volumes, &logged.command);
        if let Ok(Outcome::Volume(id, _)) = &outcome {
            self.follow_settings(*id, volumes.get(id));
        }
        if let (Command::CreateVolume(_), Some(caller), Ok(Outcome::Volume(id, _))) =
            (&logged.command, &logged.by, &outcome)
        {
            self.note_creator(time_ms, caller, *id);
        }
        self.events
            .change_range(first_event.., |_, event| event.by.clone_from(&logged.by));
        self.update_lookup();
        if self.self_checks_enabled() {
            assert_eq!(self.check_invariants(), Ok(()), "after {:?}", logged.command);
            assert!(self.is_indexed(), "the index is wrong after {:?}", logged.command);
        }
        outcome
    }

    fn dispatch(&mut self, time_ms: u64, by: &str, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::InitCluster(command) => self.init_cluster(command),
            Command::RaiseFeatureLevel(command) => self.raise_feature_level(time_ms, command),
            Command::NoteProgram(command) => self.note_program(time_ms, command),
            Command::NoteVersion(command) => self.add_version(time_ms, command),
            Command::NoteTestLevel(command) => self.note_test_level(command),
            Command::NoteReady(command) => self.note_ready(time_ms, command),
            Command::ReserveRestart(command) => self.reserve_restart(time_ms, command),
            Command::CancelRestart(command) => self.cancel_restart(time_ms, command),
            Command::RegisterNode(command) => self.register_node(time_ms, by, command),
            Command::RegisterExport(command) => self.register_export(time_ms, command),
            Command::RemoveExport(command) => self.remove_export(time_ms, command),
            Command::ReportDevices(command) => self.report_devices(time_ms, command),
            Command::CreateVolume(command) => self.create_volume(time_ms, command),
            Command::GrowVolume(command) => self.grow_volume(time_ms, command),
            Command::EvictVolume(command) => self.evict_volume(time_ms, command),
            Command::UpdateVolume(command) => self.update_volume(time_ms, command),
            Command::TrashVolume(command) => self.trash_volume(time_ms, command),
            Command::RestoreVolume(command) => self.restore_volume(time_ms, command),
            Command::PurgeVolume(command) => self.purge_volume(time_ms, command),
            Command::CancelExpiry(command) => self.cancel_expiry(time_ms, command),
            Command::ChangeSchedules(command) => self.change_schedules(time_ms, command),
            Command::ArbitrateClaim(command) => self.arbitrate_claim(time_ms, by, command),
            Command::AllowInitiator(command) => self.allow_initiator(time_ms, command),
            Command::DenyInitiator(command) => self.deny_initiator(time_ms, command),
            Command::AdvanceDenials(command) => self.advance_denials(time_ms, command),
            Command::RegisterPortal(command) => self.register_portal(by, command),
            Command::CreateMirror(command) => self.create_mirror(time_ms, command),
            Command::UpdateMirror(command) => self.update_mirror(time_ms, command),
            Command::RemoveMirrorVolumes(command) => self.remove_mirror_volumes(time_ms, command),
            Command::DeleteMirror(command) => self.delete_mirror(time_ms, command),
            Command::SyncMirror(command) => self.sync_mirror(time_ms, command),
            Command::TestMirror(command) => self.test_mirror(time_ms, command),
            Command::PromoteMirror(command) => self.promote_mirror(time_ms, command),
            Command::DemoteMirror(command) => self.demote_mirror(time_ms, command),
            Command::FenceMirror(command) => self.fence_mirror(time_ms, command),
            Command::ClaimMirror(command) => self.claim_mirror(time_ms, by, command),
            Command::BeginPoint(command) => self.begin_point(time_ms, command),
            Command::SaveCursor(command) => self.save_cursor(time_ms, command),
            Command::CommitPoint(command) => self.commit_point(time_ms, command),
            Command::PreparePoint(command) => self.prepare_point(time_ms, command),
            Command::ReleasePoints(command) => self.release_points(time_ms, command),
            Command::MakeOffer(command) => self.make_offer(time_ms, command),
            Command::TakeOffer(command) => self.take_offer(time_ms, command),
            Command::FinishSwitchover(command) => self.finish_switchover(time_ms, command),
            Command::CloseTicket(command) => self.close_ticket(time_ms, command),
            Command::BookmarkPoints(command) => self.bookmark_points(time_ms, command),
            Command::AdoptInterval(command) => self.adopt_interval(time_ms, command),
            Command::DeleteVolume(command) => self.delete_volume(time_ms, command),
            Command::Attach(command) => self.attach(time_ms, by, command),
            Command::Detach(command) => self.detach(time_ms, command),
            Command::SetVolumeKey(command) => self.set_volume_key(time_ms, command),
            Command::RekeyVolume(command) => self.rekey_volume(time_ms, command),
            Command::ConfigureGroups(command) => self.configure_groups(time_ms, command),
            Command::NoteFound(command) => self.note_found(time_ms, command),
            Command::NoteHolding(command) => self.note_holding(time_ms, by, command),
            Command::ReadmitPrincipal(command) => self.readmit_principal(time_ms, by, command),
            Command::RestoreRevoked(command) => self.restore_revoked(time_ms, command),
            Command::ConfirmPrincipal(command) => self.confirm_principal(time_ms, command),
            Command::FinishRecovery(command) => self.finish_recovery(time_ms, command),
            Command::AdoptVolume(command) => self.adopt_volume(time_ms, command),
            Command::DiscardFound(command) => self.discard_found(time_ms, command),
            Command::AddMember(command) => self.add_member(time_ms, command),
            Command::RemoveMember(command) => self.remove_member(time_ms, command),
            Command::UpdateMember(command) => self.update_member(command),
            Command::ReplaceMember(command) => self.replace_member(time_ms, command),
            Command::ConfirmQuorum(command) => self.confirm_quorum(time_ms, command),
            Command::AddReplica(command) => self.add_replica(command),
            Command::NoteDevices(command) => self.note_devices(time_ms, command),
            Command::MoveMember(command) => self.move_member(time_ms, command),
            Command::DrainNode(command) => self.drain_node(time_ms, command),
            Command::DrainDevice(command) => self.drain_device(time_ms, command),
            Command::RemoveNode(command) => self.remove_node(time_ms, command),
            Command::RemoveDevice(command) => self.remove_device(time_ms, command),
            Command::SetMaintenance(command) => self.set_maintenance(time_ms, command),
            Command::RegisterHost(command) => self.register_host(time_ms, command),
            Command::NoteMemberCredential(command) => self.note_member_credential(command),
            Command::StartHostMaintenance(command) => self.start_host_maintenance(time_ms, command),
            Command::EndHostMaintenance(command) => self.end_host_maintenance(time_ms, command),
            Command::DrainHost(command) => self.drain_host(time_ms, command),
            Command::FinishHostDrain(command) => self.finish_host_drain(time_ms, &command.removal),
            Command::RemoveHost(command) => self.remove_host(time_ms, command),
            Command::Expire(command) => self.expire(time_ms, command),
            Command::MuteProblem(command) => self.mute_problem(time_ms, by, command),
            Command::EndMute(command) => self.end_mute(time_ms, command),
            Command::NoteProblems(command) => self.note_problems(time_ms, command),
            Command::AddReceiver(command) => self.add_receiver(time_ms, command),
            Command::RemoveReceiver(command) => self.remove_receiver(time_ms, command),
            Command::NoteDelivery(command) => self.note_delivery(command),
            Command::NoteWaits(command) => self.note_waits(command),
            Command::NoteGuestErrors(command) => self.note_guest_errors(time_ms, command),
            Command::AcknowledgeGuestErrors(command) => self.acknowledge_guest_errors(time_ms, command),
            Command::NoteTwin(command) => self.note_twin(command),
            Command::NoteLoad(command) => self.note_load(time_ms, command),
            Command::NoteHardware(command) => self.note_hardware(command),
            Command::SetProfile(command) => self.set_profile(time_ms, command),
            Command::StartCompaction(command) => self.start_compaction(time_ms, command),
            Command::EndCompaction(command) => self.end_compaction(time_ms, command),
            Command::SetVolumeLimits(command) => self.set_volume_limits(time_ms, command),
            Command::InheritLimits(command) => self.inherit_limits(time_ms, command),
            Command::SetTenant(command) => self.set_tenant(time_ms, command),
            Command::DeleteTenant(command) => self.delete_tenant(time_ms, command),
            Command::NoteTenantUsage(command) => self.note_tenant_usage(time_ms, command),
            Command::UpdateDevice(command) => self.update_device(time_ms, command),
            Command::UpdateNode(command) => self.update_node(time_ms, command),
            Command::ChangeSettings(command) => self.change_settings(time_ms, command),
            Command::CreatePrincipal(command) => self.create_principal(time_ms, command),
            Command::RotatePrincipal(command) => self.rotate_principal(time_ms, command),
            Command::NoteKeyUsed(command) => self.note_key_used(command),
            Command::FinishRotation(command) => self.finish_rotation(time_ms, command),
            Command::RevokePrincipal(command) => self.revoke_principal(time_ms, command),
            Command::SetPassword(command) => self.set_password(time_ms, command),
            Command::CreateSignInCode(command) => self.create_sign_in_code(time_ms, by, command),
            Command::OpenSession(command) => self.open_session(time_ms, by, command),
            Command::CloseSession(command) => self.close_session(time_ms, by, command),
            Command::NoteFailedSignIn(command) => self.note_failed_sign_in(time_ms, command),
            Command::AssignDevice(command) => self.assign_device(time_ms, command),
            Command::RotateRoot(command) => self.rotate_root(time_ms, command),
            Command::NoteRootStep(command) => self.note_root_step(command),
            Command::EndRootStep(command) => self.end_root_step(time_ms, command),
            Command::NoteRead(command) => self.note_read(time_ms, by, command),
            Command::NoteBackup(command) => self.note_backup(by, command),
            Command::NoteUsage(command) => self.note_usage(command),
            Command::QueueSweep(command) => self.queue_sweep(time_ms, by, command),
            Command::QueueJob(command) => self.queue_job(time_ms, by, command),
            Command::FinishJob(command) => self.finish_job(time_ms, command),
            Command::QueueRestoreInPlace(command) => self.queue_restore_in_place(time_ms, by, command),
            Command::SaveCheckpoint(command) => self.save_checkpoint(command),
            Command::ClaimTarget(command) => self.claim_target(time_ms, command),
            Command::QueueInstantRestore(command) => self.queue_instant_restore(time_ms, by, command),
            Command::FinishInstantRestore(command) => self.finish_instant_restore(time_ms, command),
            Command::NoteOriginDamage(command) => self.note_origin_damage(time_ms, command),
            Command::CancelJob(command) => self.cancel_job(time_ms, by, command),
            Command::ForgetStore(command) => self.forget_store(time_ms, command),
            Command::NoteDomain(command) => self.note_domain(command),
            Command::DropSeries(command) => self.drop_series(command),
            Command::ExpectBackups(command) => self.expect_backups(time_ms, command),
            Command::NoteProbe(command) => self.note_probe(time_ms, by, command),
            Command::NumberLayers(command) => self.number_layers(command),
            Command::EndAttempt(command) => self.end_attempt(command),
            Command::CreateSnapshots(command) => self.create_snapshots(time_ms, by, command),
            Command::DeleteSnapshots(command) => self.delete_snapshots(time_ms, command),
            Command::LockSnapshot(command) => self.lock_snapshot(time_ms, command),
            Command::AdvanceLockClock(command) => self.advance_lock_clock(command),
            Command::EndLocks(command) => self.end_locks(command),
            Command::UnlockSnapshots(command) => self.unlock_snapshots(time_ms, command),
            Command::SplitPrincipal(command) => self.split_principal(time_ms, command),
            Command::AdmitPrincipal(command) => self.admit_principal(time_ms, command),
            Command::DropFormerKeys(command) => self.drop_former_keys(command),
            Command::ConfirmSnapshots(command) => self.confirm_snapshots(command),
            Command::PublishSnapshot(command) => self.publish_snapshot(time_ms, command),
            Command::CloseSpans(command) => self.close_spans(command),
            Command::EvictGuests(command) => self.evict_guests(time_ms, command),
            Command::RollBack(command) => self.roll_back(time_ms, by, command),
            Command::CloneVolume(command) => self.clone_volume(time_ms, command),
            Command::CloneHead(command) => self.clone_head(time_ms, command),
            Command::FlattenVolume(command) => self.flatten_volume(time_ms, command),
            Command::UndoImport(command) => self.undo_import(time_ms, command),
            Command::EndOrigin(command) => self.end_origin(time_ms, command),
        }
    }

    fn init_cluster(&mut self, command: &InitCluster) -> Result<Outcome, Refusal> {
        if self.cluster.is_none() {
            self.cluster = Some(command.cluster);
            self.incarnation = command.incarnation;
            self.feature_level = Level(command.feature_level);
        }
        Ok(Outcome::Done)
    }

    /// Checks the invariants that must hold between any two commands. The error describes the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.backups.check()?;
        self.check_targets()?;
        self.check_mirrors()?;
        let fail = |what: String| Err(what);
        let named = self.volumes.values().filter(|volume| volume.trash.is_none()).count();
        if self.names.len() != named {
            return fail(format!(
                "the name index has {} entries for {named} volumes",
                self.names.len()
            ));
        }
        let mut groups = 0;
        for (id, volume) in &self.volumes {
            if (volume.trash.is_none() && self.names.get(&volume.name) != Some(id))
                || id.0 == 0
                || id.0 > self.last_volume
                || self.is_undecided(*id)
            {
                return fail(format!(
                    "volume {id} `{}` cannot be looked up by its name and id",
                    volume.name
                ));
            }
            if volume
                .holder
                .as_ref()
                .is_some_and(|holder| holder.generation != volume.generation)
            {
                return fail(format!(
                    "volume {id} is attached with a generation other than its latest"
                ));
            }
            let count = self.groups_of(*id).count();
            if count != usize::from(volume.group_count()) {
                return fail(format!("volume {id} has {count} of {} groups", volume.group_count()));
            }
            self.check_history(*id, volume)?;
            groups += count;
        }
        if groups != self.groups.len() {
            return fail("a replica group belongs to no volume".to_string());
        }
        let oldest = self.events.keys().next().copied();
        let has_gap = oldest.is_some_and(|id| id == 0 || id + self.events.len() as u64 != self.last_event + 1);
        if has_gap && self.events.range(self.first_recent_event()..).count() != crate::limits::EVENTS_KEPT {
            return fail("the recent events have a gap in their ids".to_string());
        }
        for (id, group) in self.groups() {
            let quorum = usize::from(self.volumes[&id.volume].write_quorum);
            if group.in_sync.is_empty() || group.epoch.0 == 0 {
                return fail(format!("group {id} has no in-sync replica"));
            }
            if group.in_sync.iter().any(|member| group.joining.contains(member)) {
                return fail(format!("a replica of group {id} is both in sync and joining"));
            }
            if group.in_sync.len() >= quorum && !group.rescue.is_empty() {
                return fail(format!(
                    "group {id} has a write quorum, but still lists replicas for restoring one"
                ));
            }
            let members = group.in_sync.len() + group.joining.len() + group.stale.len();
            if members < usize::from(self.volumes[&id.volume].replicas) {
                return fail(format!(
                    "group {id} has only {members} replicas, and no device is assigned to the missing one"
                ));
            }
            let is_filled = |device: &DeviceId| group.joining.contains(device) || group.stale.contains(device);
            if !group.rebuilding.iter().all(is_filled) {
                return fail(format!(
                    "group {id} is rebuilding on a device that is neither joining nor stale"
                ));
            }
            let has_surplus = group.in_sync.len() > usize::from(self.volumes[&id.volume].desired_replicas());
            let is_taken = |device: &DeviceId| has_surplus && group.in_sync.contains(device);
            let is_open = |moving: &model::Move| {
                group.in_sync.contains(&moving.from) && (is_filled(&moving.to) || is_taken(&moving.to))
            };
            if !group.moving.as_ref().is_none_or(is_open) {
                return fail(format!(
                    "group {id} has a replica move with an invalid source or target"
                ));
            }
            if let Some(device) = group.listed_devices().find(|device| !self.devices.contains_key(device)) {
                return fail(format!("group {id} refers to unknown device {device}"));
            }
        }
        Ok(())
    }
}

/// Returns whether `text` is a valid name for a volume or node: at most `bytes_max` ASCII letters, digits, `-`, `_` or
/// `.`, starting with a letter or digit.
pub(crate) fn is_name(text: &str, bytes_max: usize) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let first = text.chars().next();
    text.len() <= bytes_max && first.is_some_and(|c| c.is_ascii_alphanumeric()) && text.chars().all(allowed)
}
