//! Sequences of commands that lead to states which random commands would hardly reach.
//!
//! A step names a command, and fixes its sender or fields only if the rest of the story depends on them.

use cairn_proto::guests::ClaimKind;
use cairn_proto::ids::{DeviceUuid, VolumeId};
use cairn_proto::keys::Fingerprint;
use cairn_trust::Role;

use super::generate::{Sender, Source};
use super::pools::{DAY_MS, backup_schedule, profile};
use crate::state::backups::{JobKind, JobSpec, RestoreOptions};
use crate::state::command::*;
use crate::state::replicas::waits::{WaitEnd, WaitEnding, WaitKind};
use crate::state::tests::{GIB, create, device};

/// One step of a run.
#[derive(Clone, Copy)]
pub(super) enum Step {
    /// Generates a command, and applies it.
    Apply(fn(&mut Source<'_>) -> Command),
    /// Loses the metadata, and starts its recovery.
    LoseMetadata,
}

macro_rules! stories {
    (@step $source:ident LoseMetadata) => { Step::LoseMetadata };
    (@step $source:ident $name:ident $(by $sender:ident)? $({ $($($field:ident).+: $value:expr),* })?) => {
        Step::Apply(|$source| {
            $($source.sender = Sender::$sender;)?
            let command: $name = $source.draw("");
            $(let mut command = command; $(command.$($field).+ = $value;)*)?
            command.into()
        })
    };
    (|$source:ident| $([$($name:ident $(by $sender:ident)? $({ $($fields:tt)* })?),* $(,)?])*) => {
        &[$(&[$(stories!(@step $source $name $(by $sender)? $({ $($fields)* })?)),*]),*]
    };
}

/// A time at which all locks are over.
const FUTURE_MS: u64 = 30_000 * DAY_MS;
/// The key of a session in a console.
const SESSION: Fingerprint = Fingerprint([7; 32]);

/// The stories. Each starts in a cluster that has one volume.
pub(super) const STORIES: &[&[Step]] = stories! { |source|
    // The cluster and its hosts.
    [NoteProgram, NoteReady { is_ready: true }, RaiseFeatureLevel, NoteTestLevel, NoteVersion, ChangeSettings]
    [ReserveRestart, CancelRestart, AddMember, UpdateMember, NoteMemberLoss, RemoveMember, SetMaintenance, Expire]
    [CreatePrincipal, RegisterHost, NoteMemberCredential, StartHostMaintenance, EndHostMaintenance, RemoveHost]
    [
        DeleteVolume, DrainHost { drain: true, parts.members: [].into() },
        FinishHostDrain { removal.parts.members: [].into() },
    ]
    [NoteHardware, NoteDevices, ReportDevices, NoteTwin, NoteDomain, NoteLoad, NoteWaits]
    [NoteProbe, NoteRead, NoteBackup, NoteFailedSignIn]
    [DeleteVolume, UpdateNode, UpdateDevice, DrainDevice, DrainNode, RemoveDevice, RemoveNode]
    [MuteProblem, EndMute, AddReceiver, NoteProblems, NoteDelivery, RemoveReceiver]
    [NoteGuestErrors, AcknowledgeGuestErrors, ChangeSchedules, SetVolumeLimits, StartCompaction, EndCompaction]
    [SetProfile, SetTenant { quotas.used_bytes: Some(GIB) }, NoteTenantUsage, DeleteTenant]
    // Credentials.
    [
        CreatePrincipal { profile: profile(&[Role::Operator]) }, SetPassword, CreateSignInCode by Principal,
        OpenSession { key: SESSION }, CloseSession { key: SESSION }, RotatePrincipal, NoteKeyUsed, FinishRotation,
        RevokePrincipal,
    ]
    [
        CreatePrincipal { profile: profile(&[Role::Operator]), lifetime_ms: None },
        CreatePrincipal by Principal { profile: profile(&[Role::Node, Role::Mover]) }, AssignDevice, AdmitPrincipal,
        SplitPrincipal,
    ]
    [RotateRoot, NoteRootStep, EndRootStep, EndRootStep]
    // Volumes and their guests.
    [CreateVolume, GrowVolume, UpdateVolume, TrashVolume, RestoreVolume, TrashVolume, PurgeVolume]
    [
        CreateVolume { settings.kek: Some("k".into()) }, Attach { repair_worker: false }, SetVolumeKey, RekeyVolume,
        DropFormerKeys,
    ]
    [
        ArbitrateClaim { claim.kind: ClaimKind::Take }, Attach { repair_worker: false }, EvictVolume, ArbitrateClaim,
        Detach,
    ]
    [
        RegisterExport { export.principal: String::new() }, NotePlugs, RegisterPortal, AllowInitiator,
        Attach { repair_worker: false }, DenyInitiator { strays: vec![source.draw("")] }, AdvanceDenials, RemoveExport,
    ]
    // Snapshots and clones.
    [
        CreateSnapshots, DeleteSnapshots, CreateSnapshots, PublishSnapshot, LockSnapshot, UnlockSnapshots,
        LockSnapshot, AdvanceLockClock { clock_ms: FUTURE_MS }, EndLocks { agreed_ms: FUTURE_MS },
    ]
    [Attach { repair_worker: false }, NumberLayers, EndAttempt, NumberLayers, CreateSnapshots, ConfirmSnapshots]
    [
        CreateSnapshots, Attach { repair_worker: false }, EvictGuests, Detach { replicas_equal: true },
        RollBack { keep_undone: false }, Attach, CloseSpans,
    ]
    [CreateSnapshots, CloneVolume, FlattenVolume, Attach, EndOrigin, CloneHead { taken: Some(source.draw("")) }]
    // Replicas.
    [Attach, MoveMember, ReplaceMember, ConfigureGroups, ConfigureGroups, ConfigureGroups]
    [
        Attach, UpdateVolume { settings: replicas(4) }, ConfirmQuorum, AddReplica,
        UpdateVolume { settings: replicas(2) }, FinishVerification, ConfirmQuorum,
    ]
    [Attach, EndWaits { waits: vec![timed_out(source)] }, NoteWriteChecks, AcceptLoss]
    [
        Attach, NoteDevices { devices: vec![down(1), down(2)] },
        AbandonReplicas { lost: uuids([1, 2]), rejecting: Vec::new() },
    ]
    // Backups.
    [QueueJob, SaveCheckpoint, NoteUsage, FinishJob, QueueSweep, CancelJob, ForgetStore]
    [
        UpdateVolume { settings.schedules: [("a".into(), Some(backup_schedule()))].into(), import: None },
        CreateSnapshots { details.job: Some(job(JobKind::Backup)) }, FinishJob { end.failure: None }, DeleteVolume,
        CancelExpiry, DropSeries { keys: vec![(VolumeId(1), 1)] },
    ]
    [QueueRestoreInPlace { spec: restore(source) }, ClaimTarget, CancelJob, UndoImport]
    [
        QueueInstantRestore { spec: restore(source) },
        CreateVolume by Owner { name: "r.restoring".into(), settings: create("", 0).settings }, ExpectBackups,
        ClaimTarget, FinishInstantRestore { finish.end.failure: None }, NoteOriginDamage,
    ]
    // Mirrors.
    [
        CreateMirror { source: None }, CreateVolume, UpdateMirror { edits.label: Some("c=c".into()) },
        CreateVolume { settings.labels: [("c".into(), "c".into())].into() }, PreparePoint,
        UpdateMirror { edits.label: Some(String::new()) }, RemoveMirrorVolumes, MakeOffer, TakeOffer,
    ]
    [
        CreateMirror { source: None }, DemoteMirror, PromoteMirror { force: true }, BookmarkPoints, ReleasePoints,
        DeleteMirror,
    ]
    [
        CreateMirror { source: Some(source.draw("")), edits: Box::default() }, AdoptInterval { every_ms: 2 * DAY_MS },
        SyncMirror, ClaimMirror, BeginPoint, SaveCursor, SkipMember, CommitPoint, TestMirror,
    ]
    // A point that lacks a volume would rule a switchover out.
    [
        CreateMirror { source: Some(source.draw("")), edits: Box::default() }, ClaimMirror,
        BeginPoint { skipped: [].into() }, CommitPoint, FenceMirror, PromoteMirror { force: false }, CloseTicket,
        PromoteMirror { force: false }, FinishSwitchover,
    ]
    // Recoveries of the metadata.
    [
        Attach, LoseMetadata, RegisterNode, NoteFound, RegisterNode, NoteFound, RegisterNode, NoteFound, NoteHolding,
        RestoreRevoked, ReadmitPrincipal by Owner { profile: profile(&[Role::Operator]) }, FinishRecovery,
        ConfirmPrincipal,
    ]
    [
        CreateVolume, LoseMetadata, RegisterNode, FinishRecovery { accept_loss: Vec::new() }, RegisterNode, NoteFound,
        RegisterNode, NoteFound, RegisterNode, NoteFound, AdoptVolume, DiscardFound,
    ]
    // A drill needs a committed point, which `SkipMember` may prevent.
    [
        CreateMirror { source: Some(source.draw("")), edits: Box::default() }, ClaimMirror,
        BeginPoint { skipped: [].into() }, CommitPoint, TestMirror,
    ]
};

fn replicas(count: u8) -> SettingsPatch {
    SettingsPatch {
        replicas: Some(count),
        ..SettingsPatch::default()
    }
}

fn down(number: u8) -> DeviceNote {
    DeviceNote {
        id: device(number),
        unresponsive: true,
        absent_ms: 0,
        cause: String::new(),
    }
}

fn uuids(numbers: [u8; 2]) -> Vec<DeviceUuid> {
    numbers.map(|number| device(number).uuid).to_vec()
}

fn timed_out(source: &mut Source<'_>) -> WaitEnd {
    let mut end: WaitEnd = source.draw("");
    (end.subject.kind, end.ending) = (WaitKind::UndecidedWrites, WaitEnding::TimedOut);
    end.subject.awaited = vec![source.draw(".from")];
    end
}

fn job(kind: JobKind) -> Box<JobSpec> {
    Box::new(JobSpec {
        kind,
        store: "s".into(),
        ..JobSpec::default()
    })
}

fn restore(source: &mut Source<'_>) -> Box<JobSpec> {
    let mut spec = job(JobKind::Restore);
    spec.restore = Some(RestoreOptions {
        target: "r".into(),
        ..source.draw("")
    });
    spec
}
