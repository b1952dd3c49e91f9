//! What each command means for the table. A new command needs an entry here.

use std::collections::BTreeSet;

use super::hosts::HostOperation::{self, *};
use crate::state::command::Command;

/// The part of a command in long operations.
pub(super) enum Entry {
    /// It is the main command of these long operations on a host, a node or a device. Each is a row and a column.
    Starts(&'static [HostOperation]),
    /// It advances or ends one of those operations.
    Step,
    /// It acts on volumes or mirrors, and not on a host. Their long operations have no rows yet.
    OnVolumes,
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
    (
        Entry::Step,
        "EndHostMaintenance CancelRestart FinishHostDrain RemoveHost NoteProgram NoteReady Expire ReportDevices \
         NoteDevices ConfigureGroups ReplaceMember MoveMember",
    ),
    (
        Entry::OnVolumes,
        "CreateVolume GrowVolume DeleteVolume UpdateVolume TrashVolume RestoreVolume PurgeVolume CloneVolume \
         CloneHead FlattenVolume EndOrigin UndoImport RollBack SetVolumeKey RekeyVolume DropFormerKeys \
         SetVolumeLimits StartCompaction EndCompaction NumberLayers EndAttempt CreateSnapshots ConfirmSnapshots \
         DeleteSnapshots LockSnapshot AdvanceLockClock EndLocks UnlockSnapshots PublishSnapshot CloseSpans QueueJob \
         FinishJob QueueRestoreInPlace SaveCheckpoint ClaimTarget QueueInstantRestore FinishInstantRestore \
         NoteOriginDamage CancelJob ForgetStore DropSeries NoteUsage QueueSweep ExpectBackups NoteDomain \
         CreateMirror UpdateMirror RemoveMirrorVolumes DeleteMirror SyncMirror TestMirror PromoteMirror \
         DemoteMirror FenceMirror ClaimMirror BeginPoint SaveCursor SkipMember CommitPoint PreparePoint \
         ReleasePoints MakeOffer TakeOffer FinishSwitchover CloseTicket BookmarkPoints AdoptInterval Attach Detach \
         EvictVolume ArbitrateClaim AllowInitiator DenyInitiator AdvanceDenials EvictGuests ConfirmQuorum AddReplica \
         EndWaits NoteWriteChecks FinishVerification SetProfile InheritLimits AcceptLoss AbandonReplicas AdoptVolume",
    ),
    (
        Entry::OnCredentials,
        "CreatePrincipal RotatePrincipal NoteKeyUsed FinishRotation RevokePrincipal SplitPrincipal AdmitPrincipal \
         ConfirmPrincipal RotateRoot NoteRootStep EndRootStep",
    ),
    (
        Entry::InRecovery,
        "NoteFound NoteHolding ReadmitPrincipal RestoreRevoked FinishRecovery DiscardFound",
    ),
    (
        Entry::Immediate,
        "InitCluster NoteVersion NoteTestLevel AddMember UpdateMember NoteMemberLoss ChangeSettings RegisterExport \
         RemoveExport NotePlugs RegisterPortal NoteTwin SetTenant DeleteTenant NoteTenantUsage ChangeSchedules \
         CancelExpiry NoteHardware UpdateNode AssignDevice RegisterHost NoteMemberCredential SetPassword \
         CreateSignInCode OpenSession CloseSession NoteFailedSignIn NoteWaits NoteLoad NoteGuestErrors \
         AcknowledgeGuestErrors MuteProblem EndMute NoteProblems AddReceiver RemoveReceiver NoteDelivery NoteProbe \
         NoteRead NoteBackup",
    ),
];

/// Returns the long operations on a host.
pub(super) fn host_operations() -> Vec<HostOperation> {
    let lists = ENTRIES.iter().filter_map(|(entry, _)| match entry {
        Entry::Starts(operations) => Some(*operations),
        Entry::Step | Entry::OnVolumes | Entry::OnCredentials | Entry::InRecovery | Entry::Immediate => None,
    });
    lists.flatten().copied().collect()
}

#[test]
fn each_command_has_one_entry() {
    let mut missing = BTreeSet::from_iter(Command::NAMES.iter().copied());
    for name in ENTRIES.iter().flat_map(|(_, names)| names.split_whitespace()) {
        assert!(missing.remove(name), "{name} is no command, or has two entries");
    }
    assert!(missing.is_empty(), "add an entry for {missing:?}");
}
