//! Keeps the other commands away from the volumes of followers and from points, and keeps rounds out of the logs.
//! `meta/DESIGN.md` lists the decision for each operation.

use cairn_api::Code;
use cairn_api::names::follower_message;
use cairn_proto::ids::{ClientId, Layer, VolumeId};
use cairn_proto::planted::Planted;

use crate::state::Refusal;
use crate::state::command::{
    ArbitrateClaim, BackupCommand, Command, GuestCommand, MirrorCommand, PolicyCommand, SnapshotCommand, VolumeCommand,
    VolumeRef,
};
use crate::state::events::{Event, EventCause, EventKind};
use crate::state::model::{State, Volume};

impl Volume {
    /// Fails with `is-follower` if the volume follows a mirror (MR5).
    pub fn check_not_follower(&self) -> Result<(), Refusal> {
        match self.mirror.as_ref().filter(|it| it.is_follower) {
            Some(member) => Err(Refusal::new(
                Code::IsFollower,
                follower_message(&self.name, &member.mirror.name),
            )),
            None => Ok(()),
        }
    }
}

impl State {
    /// Returns the client and principal of the round that may attach `volume` now.
    pub(crate) fn round_writing(&self, volume: &Volume) -> Option<&(ClientId, String)> {
        let mirror = self.mirror_of(volume)?;
        let is_incoming = mirror
            .incoming
            .as_ref()?
            .sizes
            .contains_key(&volume.mirror.as_ref()?.key);
        mirror
            .claim
            .as_ref()
            .filter(|it| it.is_writing && is_incoming)
            .map(|it| &it.client)
    }

    /// Checks that no mirror forbids `command` of the principal `by`. Snapshots and rollbacks check this themselves,
    /// because the leader runs their checks before it proposes them. No match has a wildcard, so that a new command
    /// needs a decision.
    pub(in crate::state) fn check_mirror_guards(&self, by: &str, command: &Command) -> Result<(), Refusal> {
        match command {
            Command::Volume(command) => self.guard_mirrored_volume(command),
            Command::Guest(command) => self.guard_mirrored_guest(by, command),
            Command::Snapshot(command) => self.guard_mirror_points(command),
            Command::Backup(command) => match command {
                BackupCommand::QueueRestoreInPlace(it) => self.refuse_follower(&VolumeRef::Id(it.volume)),
                BackupCommand::QueueJob(_)
                | BackupCommand::FinishJob(_)
                | BackupCommand::SaveCheckpoint(_)
                | BackupCommand::ClaimTarget(_)
                | BackupCommand::QueueInstantRestore(_)
                | BackupCommand::FinishInstantRestore(_)
                | BackupCommand::NoteOriginDamage(_)
                | BackupCommand::CancelJob(_)
                | BackupCommand::ForgetStore(_)
                | BackupCommand::DropSeries(_)
                | BackupCommand::NoteUsage(_)
                | BackupCommand::QueueSweep(_)
                | BackupCommand::ExpectBackups(_)
                | BackupCommand::NoteDomain(_) => Ok(()),
            },
            Command::Policy(command) => match command {
                PolicyCommand::DeleteTenant(it) => self.check_tenant_has_no_mirror(&it.name),
                PolicyCommand::SetTenant(_)
                | PolicyCommand::NoteTenantUsage(_)
                | PolicyCommand::SetProfile(_)
                | PolicyCommand::InheritLimits(_)
                | PolicyCommand::ChangeSchedules(_)
                | PolicyCommand::CancelExpiry(_) => Ok(()),
            },
            // These maintain the mirrors themselves.
            Command::Mirror(_) | Command::Recovery(_) => Ok(()),
            // These change neither the contents of a volume nor who writes it.
            Command::Cluster(_)
            | Command::Replica(_)
            | Command::Node(_)
            | Command::Access(_)
            | Command::Login(_)
            | Command::Monitoring(_) => Ok(()),
        }
    }

    fn guard_mirrored_volume(&self, command: &VolumeCommand) -> Result<(), Refusal> {
        match command {
            VolumeCommand::GrowVolume(it) => self.refuse_follower(&it.volume),
            VolumeCommand::TrashVolume(it) => self.refuse_follower(&it.volume),
            VolumeCommand::DeleteVolume(it) if !it.force => self.refuse_follower(&it.volume),
            VolumeCommand::DeleteVolume(it) => self
                .find(&it.volume)
                .map_or(Ok(()), |(_, it)| self.check_not_switching(it)),
            // The next round would replace the labels (MR21).
            VolumeCommand::UpdateVolume(it) if it.import.is_some() || !it.settings.labels.is_empty() => {
                self.refuse_follower(&it.volume)
            }
            VolumeCommand::CloneHead(it) => self.refuse_follower(&VolumeRef::Id(it.source)),
            VolumeCommand::CreateVolume(_)
            | VolumeCommand::UpdateVolume(_)
            | VolumeCommand::RestoreVolume(_)
            | VolumeCommand::PurgeVolume(_)
            | VolumeCommand::CloneVolume(_)
            | VolumeCommand::FlattenVolume(_)
            | VolumeCommand::EndOrigin(_)
            | VolumeCommand::UndoImport(_)
            | VolumeCommand::RollBack(_)
            | VolumeCommand::SetVolumeKey(_)
            | VolumeCommand::RekeyVolume(_)
            | VolumeCommand::DropFormerKeys(_)
            | VolumeCommand::SetVolumeLimits(_)
            | VolumeCommand::StartCompaction(_)
            | VolumeCommand::EndCompaction(_) => Ok(()),
        }
    }

    fn guard_mirrored_guest(&self, by: &str, command: &GuestCommand) -> Result<(), Refusal> {
        match command {
            GuestCommand::Attach(attach) if !attach.repair_worker => {
                self.check_writer(&attach.volume, attach.client, by)
            }
            GuestCommand::ArbitrateClaim(ArbitrateClaim { volume, claim, .. }) if !claim.kind.is_leaving() => {
                self.check_writer(volume, claim.run, by)
            }
            GuestCommand::AllowInitiator(it) => self.refuse_follower(&it.volume),
            GuestCommand::EvictVolume(it) => self.refuse_follower(&it.volume),
            GuestCommand::Attach(_)
            | GuestCommand::Detach(_)
            | GuestCommand::ArbitrateClaim(_)
            | GuestCommand::DenyInitiator(_)
            | GuestCommand::AdvanceDenials(_)
            | GuestCommand::EvictGuests(_) => Ok(()),
        }
    }

    fn guard_mirror_points(&self, command: &SnapshotCommand) -> Result<(), Refusal> {
        let not_point = |(id, layer): (VolumeId, Layer), action| {
            let found = self
                .volumes
                .get(&id)
                .and_then(|it| Some((it, it.history.snapshots.get(&layer)?)));
            found.map_or(Ok(()), |(volume, snapshot)| {
                snapshot.check_not_point(&volume.name, action)
            })
        };
        match command {
            SnapshotCommand::LockSnapshot(it) => not_point(it.snapshot, "locked"),
            SnapshotCommand::PublishSnapshot(it) => not_point(it.snapshot, "published"),
            SnapshotCommand::NumberLayers(_)
            | SnapshotCommand::EndAttempt(_)
            | SnapshotCommand::CreateSnapshots(_)
            | SnapshotCommand::ConfirmSnapshots(_)
            | SnapshotCommand::DeleteSnapshots(_)
            | SnapshotCommand::AdvanceLockClock(_)
            | SnapshotCommand::EndLocks(_)
            | SnapshotCommand::UnlockSnapshots(_)
            | SnapshotCommand::CloseSpans(_) => Ok(()),
        }
    }

    fn refuse_follower(&self, volume: &VolumeRef) -> Result<(), Refusal> {
        let Ok((_, volume)) = self.find(volume) else {
            return Ok(());
        };
        let Some(mirror) = self.mirror_of(volume).filter(|it| it.has_retired(volume)) else {
            return volume.check_not_follower();
        };
        let message = format!(
            "volume `{0}` is a retired copy in mirror `{1}`: run `cairn mirror remove {1} {0}` to make it an ordinary \
             volume",
            volume.name, mirror.name
        );
        Err(Refusal::new(Code::IsFollower, message))
    }

    fn check_tenant_has_no_mirror(&self, tenant: &str) -> Result<(), Refusal> {
        let Some(mirror) = self
            .mirrors
            .by_name
            .values()
            .find(|it| !tenant.is_empty() && it.tenant == tenant)
        else {
            return Ok(());
        };
        let message = format!("tenant `{tenant}` still has mirror `{}`: delete it first", mirror.name);
        Err(Refusal::new(Code::TenantInUse, message))
    }

    /// Keeps the offered point whole on both sides. Otherwise a switchover would succeed with an older state of
    /// `volume`, or without it (MR7).
    fn check_not_switching(&self, volume: &Volume) -> Result<(), Refusal> {
        let Some(mirror) = self.mirror_of(volume).filter(|_| !volume.is_retired()) else {
            return Ok(());
        };
        let advice = match mirror.offer {
            Some(offer) if !offer.is_taken => "withdraw the offer with `cairn mirror promote`",
            _ if mirror.has_copied_offer() => "finish it with `cairn mirror promote --force`",
            _ => return Ok(()),
        };
        let message = format!(
            "a switchover of mirror `{}` needs volume `{}`: wait for it, or {advice}",
            mirror.name, volume.name
        );
        Err(Refusal::new(Code::IsFollower, message))
    }

    /// Admits only the current round to a follower's volume, and a fenced round to no volume (MR6). The role `mover`
    /// ends at a promotion anyway, but a mover's credential may have further roles.
    fn check_writer(&self, selector: &VolumeRef, client: ClientId, by: &str) -> Result<(), Refusal> {
        let Ok((_, volume)) = self.find(selector) else {
            return Ok(());
        };
        let client = (client, by.to_string());
        match self.mirrors.fenced_rounds.contains_key(&client) {
            true if self.planted.is(Planted::MirrorUnfenced) => Ok(()),
            true => Err(Refusal::new(
                Code::IsFollower,
                "another round or an operator has ended this client's round",
            )),
            false if self.round_writing(volume) == Some(&client) => Ok(()),
            false => volume.check_not_follower(),
        }
    }

    /// Returns whether every round would cause `event`: an attachment at the follower, or a repair worker that delivers
    /// the snapshots of an idle member.
    pub(in crate::state) fn is_event_of_round(&self, event: &Event) -> bool {
        let is_takeover = matches!(
            event.cause,
            Some(EventCause::ClientUnresponsive | EventCause::WorkerUnresponsive)
        );
        event
            .volume
            .and_then(|id| self.volumes.get(&id))
            .is_some_and(|volume| match event.kind() {
                EventKind::Attached | EventKind::Detached | EventKind::TakenOver => volume.is_follower(),
                EventKind::RepairWorkerBegan | EventKind::RepairWorkerDone => volume.mirror.is_some() && !is_takeover,
                _ => false,
            })
    }

    /// Returns whether `command` is a routine step of a round. The audit log omits it, unless it was refused or has
    /// caused an event.
    pub(crate) fn is_command_of_round(&self, command: &Command) -> bool {
        let is_member = |volume: &VolumeRef| self.find(volume).is_ok_and(|(_, it)| it.mirror.is_some());
        match command {
            Command::Mirror(MirrorCommand::ClaimMirror(_))
            | Command::Mirror(MirrorCommand::BeginPoint(_))
            | Command::Mirror(MirrorCommand::SaveCursor(_))
            | Command::Mirror(MirrorCommand::SkipMember(_))
            | Command::Mirror(MirrorCommand::CommitPoint(_)) => true,
            Command::Mirror(MirrorCommand::PreparePoint(_)) | Command::Mirror(MirrorCommand::ReleasePoints(_)) => true,
            Command::Snapshot(SnapshotCommand::CreateSnapshots(it)) => it.details.is_point(),
            Command::Snapshot(SnapshotCommand::NumberLayers(it)) => {
                it.volumes.iter().all(|(id, _)| is_member(&VolumeRef::Id(*id)))
            }
            Command::Snapshot(SnapshotCommand::ConfirmSnapshots(it)) => {
                it.cuts.iter().all(|(id, _)| is_member(&VolumeRef::Id(*id)))
            }
            Command::Guest(GuestCommand::Attach(it)) => is_member(&it.volume),
            Command::Guest(GuestCommand::Detach(it)) => is_member(&it.volume),
            Command::Guest(GuestCommand::ArbitrateClaim(it)) => {
                self.find(&it.volume).is_ok_and(|(_, it)| it.is_follower())
            }
            _ => false,
        }
    }
}
