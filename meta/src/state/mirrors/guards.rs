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
    /// because the leader runs their checks before it proposes them.
    pub(in crate::state) fn check_mirror_guards(&self, by: &str, command: &Command) -> Result<(), Refusal> {
        let not_follower = |volume: &VolumeRef| self.find(volume).map_or(Ok(()), |(_, it)| it.check_not_follower());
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
            Command::Guest(GuestCommand::Attach(attach)) if !attach.repair_worker => {
                self.check_writer(&attach.volume, attach.client, by)
            }
            Command::Guest(GuestCommand::ArbitrateClaim(ArbitrateClaim { volume, claim, .. }))
                if !claim.kind.is_leaving() =>
            {
                self.check_writer(volume, claim.run, by)
            }
            Command::Guest(GuestCommand::AllowInitiator(it)) => not_follower(&it.volume),
            Command::Volume(VolumeCommand::GrowVolume(it)) => not_follower(&it.volume),
            Command::Guest(GuestCommand::EvictVolume(it)) => not_follower(&it.volume),
            Command::Volume(VolumeCommand::TrashVolume(it)) => not_follower(&it.volume),
            Command::Volume(VolumeCommand::DeleteVolume(it)) if !it.force => not_follower(&it.volume),
            Command::Volume(VolumeCommand::DeleteVolume(it)) => self
                .find(&it.volume)
                .map_or(Ok(()), |(_, it)| self.check_not_switching(it)),
            Command::Volume(VolumeCommand::UpdateVolume(it)) if it.import.is_some() => not_follower(&it.volume),
            Command::Volume(VolumeCommand::CloneHead(it)) => not_follower(&VolumeRef::Id(it.source)),
            Command::Backup(BackupCommand::QueueRestoreInPlace(it)) => not_follower(&VolumeRef::Id(it.volume)),
            Command::Snapshot(SnapshotCommand::LockSnapshot(it)) => not_point(it.snapshot, "locked"),
            Command::Snapshot(SnapshotCommand::PublishSnapshot(it)) => not_point(it.snapshot, "published"),
            Command::Policy(PolicyCommand::DeleteTenant(it)) => match self
                .mirrors
                .values()
                .find(|mirror| !it.name.is_empty() && mirror.tenant == it.name)
            {
                Some(mirror) => {
                    let message = format!(
                        "tenant `{}` still has mirror `{}`: delete it first",
                        it.name, mirror.name
                    );
                    Err(Refusal::new(Code::TenantInUse, message))
                }
                None => Ok(()),
            },
            _ => Ok(()),
        }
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
        match self.fenced_rounds.contains_key(&client) {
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
