//! What each command means for the table. A new command needs an entry here.

use std::collections::BTreeSet;

use super::hosts::HostOperation::{self, *};
use super::volumes::{MirrorOperation as OnMirror, VolumeOperation as OnVolume};
use crate::state::command::Command;

/// The part of a command in long operations.
pub(super) enum Entry {
    /// It is the main command of these long operations on a host, a node or a device. Each is a row and a column.
    Starts(&'static [HostOperation]),
    /// The command starts these long operations on a volume. Each is also paired with those on the volume's mirror.
    StartsOnVolume(&'static [OnVolume]),
    /// The command starts these long operations on a mirror.
    StartsOnMirror(&'static [OnMirror]),
    /// It advances or ends one of those operations.
    Step,
    /// The command gives a volume to a guest or takes it away, which never waits for another operation.
    OnGuests,
    /// It acts on credentials or the root key, and neither moves a replica nor stops a server.
    OnCredentials,
    /// It belongs to a recovery of the metadata, during which all operations on hosts are refused.
    InRecovery,
    /// It is complete when it has been applied.
    Immediate,
}

/// The entries, each with the names of its commands.
const ENTRIES: &[(Entry, &str)] = &[
    (Entry::Starts(&[MaintainHost]), "StartHostMaintenance"),
    (Entry::Starts(&[MaintainNode]), "SetMaintenance"),
    (Entry::Starts(&[Restart]), "ReserveRestart"),
    (Entry::Starts(&[Upgrade]), "RaiseFeatureLevel"),
    (Entry::Starts(&[DrainNode]), "DrainNode"),
    (Entry::Starts(&[DrainDevice]), "DrainDevice"),
    (Entry::Starts(&[RemoveNode]), "RemoveNode"),
    (Entry::Starts(&[RemoveDevice, ReplaceDevice]), "RemoveDevice"),
    (Entry::Starts(&[RemoveHost]), "DrainHost"),
    (Entry::Starts(&[RemoveMember]), "RemoveMember"),
    (Entry::Starts(&[AddDevice]), "RegisterNode"),
    (Entry::Starts(&[LowerWeight]), "UpdateDevice"),
    (Entry::StartsOnVolume(&[OnVolume::Flatten]), "FlattenVolume"),
    (Entry::StartsOnVolume(&[OnVolume::Copy]), "CloneVolume"),
    (Entry::StartsOnVolume(&[OnVolume::Compact]), "StartCompaction"),
    (
        Entry::StartsOnVolume(&[OnVolume::LowerReplicas, OnVolume::RaiseReplicas, OnVolume::Import]),
        "UpdateVolume",
    ),
    (Entry::StartsOnVolume(&[OnVolume::ChangeProfile]), "SetProfile"),
    (Entry::StartsOnVolume(&[OnVolume::Move]), "MoveMember"),
    (Entry::StartsOnVolume(&[OnVolume::Resize]), "GrowVolume"),
    (Entry::StartsOnVolume(&[OnVolume::Rekey]), "RekeyVolume"),
    (
        Entry::StartsOnVolume(&[OnVolume::Snapshot, OnVolume::Backup, OnVolume::Verify]),
        "CreateSnapshots",
    ),
    (Entry::StartsOnVolume(&[OnVolume::DeleteSnapshot]), "DeleteSnapshots"),
    (Entry::StartsOnVolume(&[OnVolume::RollBack]), "RollBack"),
    (
        Entry::StartsOnVolume(&[OnVolume::Restore, OnVolume::TakeOver, OnVolume::DeleteBackups]),
        "QueueJob",
    ),
    (Entry::StartsOnVolume(&[OnVolume::Sweep]), "QueueSweep"),
    (
        Entry::StartsOnVolume(&[OnVolume::RestoreInPlace]),
        "QueueRestoreInPlace",
    ),
    (Entry::StartsOnVolume(&[OnVolume::CancelRestore]), "CancelJob"),
    (Entry::StartsOnVolume(&[OnVolume::RestoreNow]), "QueueInstantRestore"),
    (Entry::StartsOnVolume(&[OnVolume::Delete]), "DeleteVolume"),
    (Entry::StartsOnVolume(&[OnVolume::DeleteWhenUnused]), "TrashVolume"),
    (Entry::StartsOnMirror(&[OnMirror::Follow]), "CreateMirror"),
    (Entry::StartsOnMirror(&[OnMirror::Sync]), "SyncMirror"),
    (
        Entry::StartsOnMirror(&[OnMirror::Add, OnMirror::Throttle]),
        "UpdateMirror",
    ),
    (Entry::StartsOnMirror(&[OnMirror::Remove]), "RemoveMirrorVolumes"),
    (Entry::StartsOnMirror(&[OnMirror::Drill]), "TestMirror"),
    (Entry::StartsOnMirror(&[OnMirror::Switchover]), "PromoteMirror"),
    (Entry::StartsOnMirror(&[OnMirror::Failover]), "DemoteMirror"),
    (Entry::StartsOnMirror(&[OnMirror::Delete]), "DeleteMirror"),
    (
        Entry::Step,
        "EndHostMaintenance CancelRestart FinishHostDrain RemoveHost NoteProgram NoteReady Expire ReportDevices \
         NoteDevices ConfigureGroups ReplaceMember RestoreVolume PurgeVolume EndOrigin UndoImport EndCompaction \
         NumberLayers EndAttempt ConfirmSnapshots CloseSpans FinishJob SaveCheckpoint ClaimTarget \
         FinishInstantRestore NoteOriginDamage ExpectBackups FenceMirror ClaimMirror BeginPoint SaveCursor \
         SkipMember CommitPoint PreparePoint ReleasePoints MakeOffer TakeOffer FinishSwitchover CloseTicket \
         BookmarkPoints Attach Detach ConfirmQuorum AddReplica FinishVerification EndWaits",
    ),
    (
        Entry::OnGuests,
        "EvictVolume ArbitrateClaim AllowInitiator DenyInitiator AdvanceDenials EvictGuests",
    ),
    (
        Entry::OnCredentials,
        "CreatePrincipal RotatePrincipal NoteKeyUsed FinishRotation RevokePrincipal SplitPrincipal AdmitPrincipal \
         ConfirmPrincipal RotateRoot NoteRootStep EndRootStep",
    ),
    (
        Entry::InRecovery,
        "NoteFound NoteHolding ReadmitPrincipal RestoreRevoked FinishRecovery DiscardFound AdoptVolume",
    ),
    (
        Entry::Immediate,
        "InitCluster NoteVersion NoteTestLevel AddMember UpdateMember NoteMemberLoss ChangeSettings RegisterExport \
         RemoveExport NotePlugs RegisterPortal NoteTwin SetTenant DeleteTenant NoteTenantUsage ChangeSchedules \
         CancelExpiry NoteHardware UpdateNode AssignDevice RegisterHost NoteMemberCredential SetPassword \
         CreateSignInCode OpenSession CloseSession NoteFailedSignIn NoteWaits NoteLoad NoteGuestErrors \
         AcknowledgeGuestErrors MuteProblem EndMute NoteProblems AddReceiver RemoveReceiver NoteDelivery NoteProbe \
         NoteRead NoteBackup CreateVolume CloneHead SetVolumeKey DropFormerKeys SetVolumeLimits InheritLimits \
         LockSnapshot AdvanceLockClock EndLocks UnlockSnapshots PublishSnapshot ForgetStore DropSeries NoteUsage \
         NoteDomain AdoptInterval NoteWriteChecks AcceptLoss AbandonReplicas",
    ),
];

fn operations<T: Copy + 'static>(of: fn(&Entry) -> &'static [T]) -> Vec<T> {
    ENTRIES.iter().flat_map(|(entry, _)| of(entry)).copied().collect()
}

/// Returns the long operations on a host.
pub(super) fn host_operations() -> Vec<HostOperation> {
    operations(|entry| if let Entry::Starts(all) = entry { all } else { &[] })
}

/// Returns the long operations on a volume.
pub(super) fn volume_operations() -> Vec<OnVolume> {
    operations(|entry| {
        if let Entry::StartsOnVolume(all) = entry {
            all
        } else {
            &[]
        }
    })
}

/// Returns the long operations on a mirror.
pub(super) fn mirror_operations() -> Vec<OnMirror> {
    operations(|entry| {
        if let Entry::StartsOnMirror(all) = entry {
            all
        } else {
            &[]
        }
    })
}

#[test]
fn each_command_has_one_entry() {
    let mut missing = BTreeSet::from_iter(Command::NAMES.iter().copied());
    for name in ENTRIES.iter().flat_map(|(_, names)| names.split_whitespace()) {
        assert!(missing.remove(name), "{name} is no command, or has two entries");
    }
    assert!(missing.is_empty(), "add an entry for {missing:?}");
}
