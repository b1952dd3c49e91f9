//! Passes each command to its handler.

use super::command::{
    AccessCommand, BackupCommand, ClusterCommand, Command, GuestCommand, LoginCommand, MirrorCommand,
    MonitoringCommand, NodeCommand, PolicyCommand, RecoveryCommand, ReplicaCommand, SnapshotCommand, VolumeCommand,
};
use super::{Outcome, Refusal, State};

impl State {
    /// Makes the change of `command`, which the principal `by` has sent. A refusal changes nothing.
    pub(super) fn dispatch(&mut self, time_ms: u64, by: &str, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::Cluster(command) => self.dispatch_cluster(time_ms, by, command),
            Command::Policy(command) => self.dispatch_policy(time_ms, command),
            Command::Volume(command) => self.dispatch_volume(time_ms, by, command),
            Command::Guest(command) => self.dispatch_guest(time_ms, by, command),
            Command::Snapshot(command) => self.dispatch_snapshot(time_ms, by, command),
            Command::Replica(command) => self.dispatch_replica(time_ms, command),
            Command::Node(command) => self.dispatch_node(time_ms, by, command),
            Command::Access(command) => self.dispatch_access(time_ms, command),
            Command::Login(command) => self.dispatch_login(time_ms, by, command),
            Command::Backup(command) => self.dispatch_backup(time_ms, by, command),
            Command::Mirror(command) => self.dispatch_mirror(time_ms, by, command),
            Command::Recovery(command) => self.dispatch_recovery(time_ms, by, command),
            Command::Monitoring(command) => self.dispatch_monitoring(time_ms, by, command),
        }
    }

    fn dispatch_cluster(&mut self, time_ms: u64, by: &str, command: &ClusterCommand) -> Result<Outcome, Refusal> {
        match command {
            ClusterCommand::InitCluster(command) => self.init_cluster(command),
            ClusterCommand::RaiseFeatureLevel(command) => self.raise_feature_level(time_ms, command),
            ClusterCommand::NoteProgram(command) => self.note_program(time_ms, command),
            ClusterCommand::NoteReady(command) => self.note_ready(time_ms, command),
            ClusterCommand::NoteVersion(command) => self.add_version(time_ms, command),
            ClusterCommand::NoteTestLevel(command) => self.note_test_level(command),
            ClusterCommand::ReserveRestart(command) => self.reserve_restart(time_ms, command),
            ClusterCommand::CancelRestart(command) => self.cancel_restart(time_ms, command),
            ClusterCommand::AddMember(command) => self.add_member(time_ms, command),
            ClusterCommand::RemoveMember(command) => self.remove_member(time_ms, command),
            ClusterCommand::UpdateMember(command) => self.update_member(command),
            ClusterCommand::NoteMemberLoss(command) => self.note_member_loss(time_ms, command),
            ClusterCommand::ChangeSettings(command) => self.change_settings(time_ms, command),
            ClusterCommand::Expire(command) => self.expire(time_ms, command),
            ClusterCommand::RegisterExport(command) => self.register_export(time_ms, command),
            ClusterCommand::RemoveExport(command) => self.remove_export(time_ms, command),
            ClusterCommand::NotePlugs(command) => self.note_plugs(command),
            ClusterCommand::RegisterPortal(command) => self.register_portal(by, command),
            ClusterCommand::NoteTwin(command) => self.note_twin(command),
        }
    }

    fn dispatch_policy(&mut self, time_ms: u64, command: &PolicyCommand) -> Result<Outcome, Refusal> {
        match command {
            PolicyCommand::SetTenant(command) => self.set_tenant(time_ms, command),
            PolicyCommand::DeleteTenant(command) => self.delete_tenant(time_ms, command),
            PolicyCommand::NoteTenantUsage(command) => self.note_tenant_usage(time_ms, command),
            PolicyCommand::SetProfile(command) => self.set_profile(time_ms, command),
            PolicyCommand::InheritLimits(command) => self.inherit_limits(time_ms, command),
            PolicyCommand::ChangeSchedules(command) => self.change_schedules(time_ms, command),
            PolicyCommand::CancelExpiry(command) => self.cancel_expiry(time_ms, command),
        }
    }

    fn dispatch_volume(&mut self, time_ms: u64, by: &str, command: &VolumeCommand) -> Result<Outcome, Refusal> {
        match command {
            VolumeCommand::CreateVolume(command) => self.create_volume(time_ms, command),
            VolumeCommand::GrowVolume(command) => self.grow_volume(time_ms, command),
            VolumeCommand::DeleteVolume(command) => self.delete_volume(time_ms, command),
            VolumeCommand::UpdateVolume(command) => self.update_volume(time_ms, command),
            VolumeCommand::TrashVolume(command) => self.trash_volume(time_ms, command),
            VolumeCommand::RestoreVolume(command) => self.restore_volume(time_ms, command),
            VolumeCommand::PurgeVolume(command) => self.purge_volume(time_ms, command),
            VolumeCommand::CloneVolume(command) => self.clone_volume(time_ms, command),
            VolumeCommand::CloneHead(command) => self.clone_head(time_ms, command),
            VolumeCommand::FlattenVolume(command) => self.flatten_volume(time_ms, command),
            VolumeCommand::EndOrigin(command) => self.end_origin(time_ms, command),
            VolumeCommand::UndoImport(command) => self.undo_import(time_ms, command),
            VolumeCommand::RollBack(command) => self.roll_back(time_ms, by, command),
            VolumeCommand::SetVolumeKey(command) => self.set_volume_key(time_ms, command),
            VolumeCommand::RekeyVolume(command) => self.rekey_volume(time_ms, command),
            VolumeCommand::DropFormerKeys(command) => self.drop_former_keys(command),
            VolumeCommand::SetVolumeLimits(command) => self.set_volume_limits(time_ms, command),
            VolumeCommand::StartCompaction(command) => self.start_compaction(time_ms, command),
            VolumeCommand::EndCompaction(command) => self.end_compaction(time_ms, command),
        }
    }

    fn dispatch_guest(&mut self, time_ms: u64, by: &str, command: &GuestCommand) -> Result<Outcome, Refusal> {
        match command {
            GuestCommand::Attach(command) => self.attach(time_ms, by, command),
            GuestCommand::Detach(command) => self.detach(time_ms, command),
            GuestCommand::EvictVolume(command) => self.evict_volume(time_ms, command),
            GuestCommand::ArbitrateClaim(command) => self.arbitrate_claim(time_ms, by, command),
            GuestCommand::AllowInitiator(command) => self.allow_initiator(time_ms, command),
            GuestCommand::DenyInitiator(command) => self.deny_initiator(time_ms, command),
            GuestCommand::AdvanceDenials(command) => self.advance_denials(time_ms, command),
            GuestCommand::EvictGuests(command) => self.evict_guests(time_ms, command),
        }
    }

    fn dispatch_snapshot(&mut self, time_ms: u64, by: &str, command: &SnapshotCommand) -> Result<Outcome, Refusal> {
        match command {
            SnapshotCommand::NumberLayers(command) => self.number_layers(command),
            SnapshotCommand::EndAttempt(command) => self.end_attempt(command),
            SnapshotCommand::CreateSnapshots(command) => self.create_snapshots(time_ms, by, command),
            SnapshotCommand::ConfirmSnapshots(command) => self.confirm_snapshots(command),
            SnapshotCommand::DeleteSnapshots(command) => self.delete_snapshots(time_ms, command),
            SnapshotCommand::LockSnapshot(command) => self.lock_snapshot(time_ms, command),
            SnapshotCommand::AdvanceLockClock(command) => self.advance_lock_clock(command),
            SnapshotCommand::EndLocks(command) => self.end_locks(command),
            SnapshotCommand::UnlockSnapshots(command) => self.unlock_snapshots(time_ms, command),
            SnapshotCommand::PublishSnapshot(command) => self.publish_snapshot(time_ms, command),
            SnapshotCommand::CloseSpans(command) => self.close_spans(command),
        }
    }

    fn dispatch_replica(&mut self, time_ms: u64, command: &ReplicaCommand) -> Result<Outcome, Refusal> {
        match command {
            ReplicaCommand::ConfigureGroups(command) => self.configure_groups(time_ms, command),
            ReplicaCommand::ReplaceMember(command) => self.replace_member(time_ms, command),
            ReplicaCommand::MoveMember(command) => self.move_member(time_ms, command),
            ReplicaCommand::ConfirmQuorum(command) => self.confirm_quorum(time_ms, command),
            ReplicaCommand::AddReplica(command) => self.add_replica(command),
            ReplicaCommand::EndWaits(command) => self.end_waits(time_ms, command),
            ReplicaCommand::NoteWriteChecks(command) => self.note_write_checks(time_ms, command),
            ReplicaCommand::FinishVerification(command) => self.finish_verification(time_ms, command),
        }
    }

    fn dispatch_node(&mut self, time_ms: u64, by: &str, command: &NodeCommand) -> Result<Outcome, Refusal> {
        match command {
            NodeCommand::RegisterNode(command) => self.register_node(time_ms, by, command),
            NodeCommand::ReportDevices(command) => self.report_devices(time_ms, command),
            NodeCommand::NoteDevices(command) => self.note_devices(time_ms, command),
            NodeCommand::DrainNode(command) => self.drain_node(time_ms, command),
            NodeCommand::DrainDevice(command) => self.drain_device(time_ms, command),
            NodeCommand::RemoveNode(command) => self.remove_node(time_ms, command),
            NodeCommand::RemoveDevice(command) => self.remove_device(time_ms, command),
            NodeCommand::SetMaintenance(command) => self.set_maintenance(time_ms, command),
            NodeCommand::NoteHardware(command) => self.note_hardware(command),
            NodeCommand::UpdateDevice(command) => self.update_device(time_ms, command),
            NodeCommand::UpdateNode(command) => self.update_node(time_ms, command),
            NodeCommand::AssignDevice(command) => self.assign_device(time_ms, command),
            NodeCommand::RegisterHost(command) => self.register_host(time_ms, command),
            NodeCommand::NoteMemberCredential(command) => self.note_member_credential(command),
            NodeCommand::StartHostMaintenance(command) => self.start_host_maintenance(time_ms, command),
            NodeCommand::EndHostMaintenance(command) => self.end_host_maintenance(time_ms, command),
            NodeCommand::DrainHost(command) => self.drain_host(time_ms, command),
            NodeCommand::FinishHostDrain(command) => self.finish_host_drain(time_ms, &command.removal),
            NodeCommand::RemoveHost(command) => self.remove_host(time_ms, command),
        }
    }

    fn dispatch_access(&mut self, time_ms: u64, command: &AccessCommand) -> Result<Outcome, Refusal> {
        match command {
            AccessCommand::CreatePrincipal(command) => self.create_principal(time_ms, command),
            AccessCommand::RotatePrincipal(command) => self.rotate_principal(time_ms, command),
            AccessCommand::NoteKeyUsed(command) => self.note_key_used(command),
            AccessCommand::FinishRotation(command) => self.finish_rotation(time_ms, command),
            AccessCommand::RevokePrincipal(command) => self.revoke_principal(time_ms, command),
            AccessCommand::SplitPrincipal(command) => self.split_principal(time_ms, command),
            AccessCommand::AdmitPrincipal(command) => self.admit_principal(time_ms, command),
            AccessCommand::ConfirmPrincipal(command) => self.confirm_principal(time_ms, command),
            AccessCommand::RotateRoot(command) => self.rotate_root(time_ms, command),
            AccessCommand::NoteRootStep(command) => self.note_root_step(command),
            AccessCommand::EndRootStep(command) => self.end_root_step(time_ms, command),
        }
    }

    fn dispatch_login(&mut self, time_ms: u64, by: &str, command: &LoginCommand) -> Result<Outcome, Refusal> {
        match command {
            LoginCommand::SetPassword(command) => self.set_password(time_ms, command),
            LoginCommand::CreateSignInCode(command) => self.create_sign_in_code(time_ms, by, command),
            LoginCommand::OpenSession(command) => self.open_session(time_ms, by, command),
            LoginCommand::CloseSession(command) => self.close_session(time_ms, by, command),
            LoginCommand::NoteFailedSignIn(command) => self.note_failed_sign_in(time_ms, command),
        }
    }

    fn dispatch_backup(&mut self, time_ms: u64, by: &str, command: &BackupCommand) -> Result<Outcome, Refusal> {
        match command {
            BackupCommand::QueueJob(command) => self.queue_job(time_ms, by, command),
            BackupCommand::FinishJob(command) => self.finish_job(time_ms, command),
            BackupCommand::QueueRestoreInPlace(command) => self.queue_restore_in_place(time_ms, by, command),
            BackupCommand::SaveCheckpoint(command) => self.save_checkpoint(command),
            BackupCommand::ClaimTarget(command) => self.claim_target(time_ms, command),
            BackupCommand::QueueInstantRestore(command) => self.queue_instant_restore(time_ms, by, command),
            BackupCommand::FinishInstantRestore(command) => self.finish_instant_restore(time_ms, command),
            BackupCommand::NoteOriginDamage(command) => self.note_origin_damage(time_ms, command),
            BackupCommand::CancelJob(command) => self.cancel_job(time_ms, by, command),
            BackupCommand::ForgetStore(command) => self.forget_store(time_ms, command),
            BackupCommand::DropSeries(command) => self.drop_series(command),
            BackupCommand::NoteUsage(command) => self.note_usage(command),
            BackupCommand::QueueSweep(command) => self.queue_sweep(time_ms, by, command),
            BackupCommand::ExpectBackups(command) => self.expect_backups(time_ms, command),
            BackupCommand::NoteDomain(command) => self.note_domain(command),
        }
    }

    fn dispatch_mirror(&mut self, time_ms: u64, by: &str, command: &MirrorCommand) -> Result<Outcome, Refusal> {
        match command {
            MirrorCommand::CreateMirror(command) => self.create_mirror(time_ms, command),
            MirrorCommand::UpdateMirror(command) => self.update_mirror(time_ms, command),
            MirrorCommand::RemoveMirrorVolumes(command) => self.remove_mirror_volumes(time_ms, command),
            MirrorCommand::DeleteMirror(command) => self.delete_mirror(time_ms, command),
            MirrorCommand::SyncMirror(command) => self.sync_mirror(time_ms, command),
            MirrorCommand::TestMirror(command) => self.test_mirror(time_ms, command),
            MirrorCommand::PromoteMirror(command) => self.promote_mirror(time_ms, command),
            MirrorCommand::DemoteMirror(command) => self.demote_mirror(time_ms, command),
            MirrorCommand::FenceMirror(command) => self.fence_mirror(time_ms, command),
            MirrorCommand::ClaimMirror(command) => self.claim_mirror(time_ms, by, command),
            MirrorCommand::BeginPoint(command) => self.begin_point(time_ms, command),
            MirrorCommand::SaveCursor(command) => self.save_cursor(time_ms, command),
            MirrorCommand::SkipMember(command) => self.skip_member(time_ms, command),
            MirrorCommand::CommitPoint(command) => self.commit_point(time_ms, command),
            MirrorCommand::PreparePoint(command) => self.prepare_point(time_ms, command),
            MirrorCommand::ReleasePoints(command) => self.release_points(time_ms, command),
            MirrorCommand::MakeOffer(command) => self.make_offer(time_ms, command),
            MirrorCommand::TakeOffer(command) => self.take_offer(time_ms, command),
            MirrorCommand::FinishSwitchover(command) => self.finish_switchover(time_ms, command),
            MirrorCommand::CloseTicket(command) => self.close_ticket(time_ms, command),
            MirrorCommand::BookmarkPoints(command) => self.bookmark_points(time_ms, command),
            MirrorCommand::AdoptInterval(command) => self.adopt_interval(time_ms, command),
        }
    }

    fn dispatch_recovery(&mut self, time_ms: u64, by: &str, command: &RecoveryCommand) -> Result<Outcome, Refusal> {
        match command {
            RecoveryCommand::NoteFound(command) => self.note_found(time_ms, command),
            RecoveryCommand::NoteHolding(command) => self.note_holding(time_ms, by, command),
            RecoveryCommand::ReadmitPrincipal(command) => self.readmit_principal(time_ms, by, command),
            RecoveryCommand::RestoreRevoked(command) => self.restore_revoked(time_ms, command),
            RecoveryCommand::FinishRecovery(command) => self.finish_recovery(time_ms, command),
            RecoveryCommand::AdoptVolume(command) => self.adopt_volume(time_ms, command),
            RecoveryCommand::AcceptLoss(command) => self.accept_loss(time_ms, command),
            RecoveryCommand::AbandonReplicas(command) => self.abandon_replicas(time_ms, command),
            RecoveryCommand::DiscardFound(command) => self.discard_found(time_ms, command),
        }
    }

    fn dispatch_monitoring(&mut self, time_ms: u64, by: &str, command: &MonitoringCommand) -> Result<Outcome, Refusal> {
        match command {
            MonitoringCommand::NoteWaits(command) => self.note_waits(command),
            MonitoringCommand::NoteLoad(command) => self.note_load(time_ms, command),
            MonitoringCommand::NoteGuestErrors(command) => self.note_guest_errors(time_ms, command),
            MonitoringCommand::AcknowledgeGuestErrors(command) => self.acknowledge_guest_errors(time_ms, command),
            MonitoringCommand::MuteProblem(command) => self.mute_problem(time_ms, by, command),
            MonitoringCommand::EndMute(command) => self.end_mute(time_ms, command),
            MonitoringCommand::NoteProblems(command) => self.note_problems(time_ms, command),
            MonitoringCommand::AddReceiver(command) => self.add_receiver(time_ms, command),
            MonitoringCommand::RemoveReceiver(command) => self.remove_receiver(time_ms, command),
            MonitoringCommand::NoteDelivery(command) => self.note_delivery(time_ms, command),
            MonitoringCommand::NoteProbe(command) => self.note_probe(time_ms, by, command),
            MonitoringCommand::NoteRead(command) => self.note_read(time_ms, by, command),
            MonitoringCommand::NoteBackup(command) => self.note_backup(by, command),
        }
    }
}
