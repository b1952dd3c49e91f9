//! The rows of the table. Each command is applied by a row, or has an exemption.

use cairn_proto::ids::Layer;

use super::sites::Protection::*;
use super::sites::*;
use crate::state::backups::tests::{done, order, queue, restore};
use crate::state::backups::{JobKind, JobSpec};
use crate::state::command::*;
use crate::state::history::{RequestId, RollbackTarget};
use crate::state::mirrors::MirrorEdits;
use crate::state::protection::tests::lock;
use crate::state::replicas::redundancy::tests::profile;
use crate::state::tests::{GIB, by_name};
use crate::state::volumes::labels::tests::update;
use crate::state::volumes::trash::tests::{retain, trash};

type Step = fn(&mut Sites) -> Result;

/// An operator's command, with the steps that the cluster takes for it.
pub(super) struct Operation {
    pub(super) name: &'static str,
    pub(super) run: Step,
    pub(super) undo: Option<Step>,
    /// The protections that an operator ends on purpose with this operation.
    pub(super) ends: &'static [Protection],
}

const fn row(name: &'static str, run: Step) -> Operation {
    Operation {
        name,
        run,
        undo: None,
        ends: &[],
    }
}

impl Operation {
    const fn undo(self, undo: Step) -> Operation {
        Operation {
            undo: Some(undo),
            ..self
        }
    }

    const fn ends(self, ends: &'static [Protection]) -> Operation {
        Operation { ends, ..self }
    }
}

/// What a deleted volume no longer needs.
const OF_CONTENTS: &[Protection] = &[
    Replicas,
    Encryption,
    SnapshotsByLabel,
    OwnSnapshots,
    BackupsByLabel,
    OwnBackups,
    ScheduledLocks,
];
const SCHEDULES: &[Protection] = &[
    SnapshotsByLabel,
    OwnSnapshots,
    BackupsByLabel,
    OwnBackups,
    ScheduledLocks,
];
const MIRRORS: &[Protection] = &[MirrorByName, MirrorByLabel];

pub(super) const OPERATIONS: &[Operation] = &[
    row("volume create; delete --now", |it| it.run(volume("t/new"))).undo(|it| delete_now(it, "t/new")),
    row("volume resize", resize),
    row("volume rename; back", |it| rename(it, "t/x")).undo(|it| rename(it, "t/db")),
    row("volume rename, create under the old name", recreate).ends(&[Encryption, OwnSnapshots, OwnBackups]),
    row("volume clone, exchange the names", replace_by_clone),
    row(
        "volume delete --when-unused, clone under the old name",
        delete_and_clone,
    ),
    row("volume set --remove-label; --label", |it| label(it, None)).undo(|it| label(it, Some("gold"))),
    row("volume set --label of another value; back", |it| label(it, Some("tin"))).undo(|it| label(it, Some("gold"))),
    row("volume set --replicas; back", |it| replicas(it, "t/db", 1))
        .undo(|it| replicas(it, "t/db", 3))
        .ends(&[Replicas]),
    row("volume set --replicas of the origin; back", |it| {
        replicas(it, "t/image", 1)
    })
    .undo(|it| replicas(it, "t/image", 3)),
    row("profile set --replicas of the origin; back", |it| it.run(profile(1))).undo(|it| it.run(profile(3))),
    row("volume limit", limit),
    row("volume compact", |it| {
        it.run(StartCompaction {
            volume: by_name("t/image"),
        })
    }),
    row("volume rekey; --undo", |it| rekey(it, "k", "new")).undo(|it| rekey(it, "new", "k")),
    row("volume clone; delete --now", clone).undo(|it| delete_now(it, "t/new")),
    row("volume copy", copy),
    row("volume flatten; its end", |it| {
        it.run(FlattenVolume {
            volume: by_name("t/db"),
        })
    })
    .undo(Sites::end_origin),
    row("volume import --onto; its undoing", import).undo(undo_import),
    row("volume delete; trash restore", |it| it.ask(trash("t/db", false)))
        .undo(untrash)
        .ends(OF_CONTENTS),
    row("volume delete --force; trash restore", |it| it.ask(trash("t/db", true)))
        .undo(untrash)
        .ends(OF_CONTENTS),
    row("volume delete --when-unused; trash restore", |it| {
        it.ask(retain("t/db"))
    })
    .undo(untrash)
    .ends(OF_CONTENTS),
    row("volume delete; trash purge", |it| it.ask(trash("t/db", false)))
        .undo(purge)
        .ends(OF_CONTENTS),
    row("volume delete --now", |it| delete_now(it, "t/db")).ends(OF_CONTENTS),
    row("volume delete --when-unused of the origin", |it| {
        it.ask(retain("t/image"))
    }),
    row("snapshot create; delete", |it| it.snapshot(DB, "new").map(drop)).undo(|it| delete_snapshot(it, "new")),
    row("snapshot delete", |it| delete_snapshot(it, "first")),
    row("snapshot lock; unlock", |it| it.run(lock(DB, FIRST, 8)))
        .undo(unlock)
        .ends(&[LockedSnapshot]),
    row("snapshot publish; back", |it| publish(it, true)).undo(|it| publish(it, false)),
    row("snapshot rollback", roll_back),
    row("schedule remove; set", |it| it.set_schedule(false))
        .undo(|it| it.set_schedule(true))
        .ends(SCHEDULES),
    row("setting set max-lock; back", |it| cluster_lock_limit(it, 1)).undo(|it| cluster_lock_limit(it, 30)),
    row("tenant set --max-lock; back", |it| tenant_lock_limit(it, 1)).undo(|it| tenant_lock_limit(it, 30)),
    row("backup create; delete --all", back_up).undo(delete_backups),
    row("backup cancel", |it| it.run(CancelJob { id: it.last_job() })).ends(&[RunningBackup]),
    row("store forget", |it| it.run(ForgetStore { name: "s3".into() })).ends(&[RunningBackup]),
    row("backup restore --in-place; cancel", restore_in_place).undo(|it| it.run(CancelJob { id: it.last_job() })),
    row("backup restore --take-over; create --take-back", |it| {
        replace(it, "t/heir", true, false)
    })
    .undo(take_back),
    row("volume rename, backup restore --take-over", |it| {
        replace(it, "t/db", true, false)
    }),
    row("volume rename, backup restore", |it| replace(it, "t/db", false, false)),
    row("volume rename, backup restore --now --take-over; fill", |it| {
        replace(it, "t/db", true, true)
    })
    .undo(Sites::end_origin),
    row("volume delete --now, backup restore", delete_and_restore),
    row("mirror sync", sync),
    row("mirror test", drill),
    row("mirror set --label=; back", |it| select(it, ""))
        .undo(|it| select(it, "tier=gold"))
        .ends(&[MirrorByLabel]),
    row("mirror remove; add", remove_member).undo(add_member).ends(MIRRORS),
    row("mirror delete; create", delete_mirror)
        .undo(recreate_mirror)
        .ends(MIRRORS),
    row("mirror promote; back", Sites::switch_over).undo(Sites::switch_over),
    row("mirror promote --force; demote, and back", fail_over).undo(fail_back),
];

/// Returns why `command` needs no row. `None` if it needs one.
pub(super) fn exemption(command: &Command) -> Option<&'static str> {
    match (command, command.tag().1) {
        (Command::Cluster(_), "ChangeSettings") => None,
        (
            Command::Cluster(_) | Command::Node(_) | Command::Access(_) | Command::Login(_) | Command::Monitoring(_),
            _,
        ) => Some("it changes no setting of a volume"),
        (Command::Guest(_), _) => Some("it decides only who uses a volume"),
        (Command::Replica(_), _) => Some("it implements the requested redundancy, and `volumes-degraded` checks that"),
        (Command::Recovery(_), _) => Some("a recovery lists its losses, which an operator must acknowledge (M13)"),
        (Command::Volume(_), "SetVolumeKey" | "DropFormerKeys" | "EndCompaction")
        | (
            Command::Snapshot(_),
            "NumberLayers" | "EndAttempt" | "ConfirmSnapshots" | "AdvanceLockClock" | "EndLocks" | "CloseSpans",
        )
        | (Command::Policy(_), "NoteTenantUsage" | "InheritLimits")
        | (
            Command::Backup(_),
            "SaveCheckpoint" | "ClaimTarget" | "NoteOriginDamage" | "DropSeries" | "NoteUsage" | "ExpectBackups"
            | "NoteDomain",
        )
        | (Command::Mirror(_), "FenceMirror" | "SaveCursor" | "CloseTicket" | "BookmarkPoints" | "AdoptInterval") => {
            Some("it records the progress of other work")
        }
        (Command::Mirror(_), "SkipMember") => Some("both sides report a skipped member as `mirror-failing` (MR19)"),
        (Command::Policy(_), "DeleteTenant" | "CancelExpiry") | (Command::Backup(_), "QueueSweep") => {
            Some("it concerns no existing volume")
        }
        (
            Command::Volume(_) | Command::Snapshot(_) | Command::Policy(_) | Command::Backup(_) | Command::Mirror(_),
            _,
        ) => None,
    }
}

fn request(sites: &mut Sites) -> RequestId {
    RequestId([sites.serial(); 16])
}

fn delete_now(sites: &mut Sites, name: &str) -> Result {
    let volume = by_name(name);
    sites.ask(DeleteVolume { volume, force: false })
}

fn resize(sites: &mut Sites) -> Result {
    sites.run(GrowVolume {
        volume: by_name("t/db"),
        size_bytes: 2 * GIB,
        force: false,
        unresponsive: Vec::new(),
    })
}

fn rename(sites: &mut Sites, name: &str) -> Result {
    sites.rename(&sites.name.clone(), name)?;
    sites.name = name.into();
    Ok(())
}

/// The new volume is another disk with settings of its own. But the follower has other data under its name.
pub(super) fn recreate(sites: &mut Sites) -> Result {
    rename(sites, "t/old")?;
    sites.run(gold("t/db"))?;
    sites.name = "t/db".into();
    Ok(())
}

/// Creates a clone of [`DB`] with its encryption, but without its labels and schedules, as the CLI does.
fn clone_as(sites: &mut Sites, name: &str) -> Result {
    let mut volume = volume(name);
    volume.settings.kek = Some("k".into());
    let source = (DB, FIRST);
    sites.run(CloneVolume { source, volume })?;
    let id = sites.state().names[name];
    sites.hold(id, |it| {
        Command::from(SetVolumeKey {
            volume: VolumeRef::Id(id),
            generation: it.generation,
            key: key("k"),
        })
    })
}

pub(super) fn replace_by_clone(sites: &mut Sites) -> Result {
    clone_as(sites, "t/new")?;
    sites.rename("t/db", "t/old")?;
    sites.rename("t/new", "t/db")
}

fn delete_and_clone(sites: &mut Sites) -> Result {
    sites.ask(retain("t/db"))?;
    sites.announced.clear();
    clone_as(sites, "t/db")
}

fn label(sites: &mut Sites, value: Option<&str>) -> Result {
    sites.update(|it| it.settings.labels = [("tier".into(), value.map(String::from))].into())
}

fn replicas(sites: &mut Sites, name: &str, count: u8) -> Result {
    sites.ask(update(name, |it| it.settings.replicas = Some(count)))
}

fn limit(sites: &mut Sites) -> Result {
    let mut own = cairn_proto::qos::Qos::default();
    own.rates.iops.per_second = 3000;
    let volume = by_name("t/db");
    sites.run(SetVolumeLimits { volume, own })
}

fn rekey(sites: &mut Sites, old: &str, new: &str) -> Result {
    let (volume, old, new) = (by_name("t/db"), key(old), key(new));
    sites.run(RekeyVolume { volume, old, new })
}

fn clone(sites: &mut Sites) -> Result {
    let (source, volume) = ((DB, FIRST), volume("t/new"));
    sites.run(CloneVolume { source, volume })
}

fn copy(sites: &mut Sites) -> Result {
    let (taken, volume) = (Some(sites.snapshot(DB, "copy")?), volume("t/new"));
    sites.run(CloneHead {
        source: DB,
        taken,
        volume,
    })
}

fn import(sites: &mut Sites) -> Result {
    let undo = sites.snapshot(DB, "undo")?;
    sites.hold(DB, |it| begin_import(it, Some(undo)).into())
}

fn undo_import(sites: &mut Sites) -> Result {
    let import = sites.state().volumes[&DB].history.import.unwrap();
    sites.run(UndoImport { volume: DB, import })
}

fn untrash(sites: &mut Sites) -> Result {
    // What was announced for the deletion does not excuse a loss after its undoing.
    sites.announced.clear();
    let volume = VolumeRef::Id(DB);
    sites.run(RestoreVolume { volume, name: None })
}

fn purge(sites: &mut Sites) -> Result {
    sites.run(PurgeVolume {
        volume: VolumeRef::Id(DB),
        trash_record: sites.state().volumes[&DB].trash,
        cause: String::new(),
    })
}

fn layer(sites: &Sites, name: &str) -> Layer {
    let mut snapshots = sites.state().volumes[&DB].history.snapshots.iter();
    *snapshots.find(|(_, it)| it.name == name).unwrap().0
}

fn delete_snapshot(sites: &mut Sites, name: &str) -> Result {
    sites.run(DeleteSnapshots {
        snapshots: vec![(DB, layer(sites, name))],
        ..DeleteSnapshots::default()
    })
}

fn unlock(sites: &mut Sites) -> Result {
    let snapshots = vec![(DB, FIRST)];
    sites.run(UnlockSnapshots { snapshots })
}

fn publish(sites: &mut Sites, public: bool) -> Result {
    let snapshot = (IMAGE, FIRST);
    sites.run(PublishSnapshot { snapshot, public })
}

fn roll_back(sites: &mut Sites) -> Result {
    let volume = &sites.state().volumes[&DB];
    let target = RollbackTarget {
        volume: DB,
        snapshot: FIRST,
        generation: volume.generation,
        head: volume.layer,
    };
    let id = request(sites);
    sites.run(RollBack {
        id,
        targets: vec![target],
        force: false,
        keep_undone: true,
    })
}

fn cluster_lock_limit(sites: &mut Sites, days: u64) -> Result {
    sites.run(ChangeSettings {
        max_lock_ms: Some(days * DAY_MS),
        ..ChangeSettings::default()
    })
}

fn tenant_lock_limit(sites: &mut Sites, days: u64) -> Result {
    sites.run(SetTenant {
        name: TENANT.into(),
        max_lock_ms: Some(Some(days * DAY_MS)),
        ..SetTenant::default()
    })
}

fn back_up(sites: &mut Sites) -> Result {
    let job = sites.start_backup(false)?;
    sites.run(done(job))
}

fn delete_backups(sites: &mut Sites) -> Result {
    let spec = JobSpec {
        owner: Some(DB),
        series: "series".into(),
        ..order(JobKind::Delete, "t/db")
    };
    sites.run(queue(1, spec))?;
    sites.run(done(sites.last_job()))
}

fn restore_in_place(sites: &mut Sites) -> Result {
    let request = request(sites);
    sites.run(QueueRestoreInPlace {
        request,
        spec: Box::new(restore("t/db", "t/db")),
        volume: DB,
        size_bytes: GIB,
    })
}

/// Restores the backup as `target`. The original stays, under another name if necessary.
pub(super) fn replace(sites: &mut Sites, target: &str, take_over: bool, now: bool) -> Result {
    let original = sites.state().volumes[&DB].clone();
    if target == original.name {
        rename(sites, "t/old")?;
    }
    sites.restore(&original, target, take_over, now)
}

fn take_back(sites: &mut Sites) -> Result {
    sites.sites[0].queue_take_back(DB);
    sites.name = "t/db".into();
    sites.run(done(sites.last_job()))
}

fn delete_and_restore(sites: &mut Sites) -> Result {
    let original = sites.state().volumes[&DB].clone();
    delete_now(sites, "t/db")?;
    sites.announced.clear();
    sites.restore(&original, "t/db", false, false)
}

fn sync(sites: &mut Sites) -> Result {
    let mirror = sites.mirror();
    sites.run_at(1, SyncMirror { mirror })?;
    sites.round()
}

fn drill(sites: &mut Sites) -> Result {
    let test = TestMirror {
        mirror: sites.mirror(),
        request: request(sites),
        suffix: "-drill".into(),
        unresponsive: Vec::new(),
    };
    sites.run_at(1, test)
}

pub(super) fn select(sites: &mut Sites, label: &str) -> Result {
    let edits = MirrorEdits {
        label: Some(label.into()),
        ..MirrorEdits::default()
    };
    sites.run(UpdateMirror {
        mirror: sites.mirror(),
        edits: Box::new(edits),
        ..UpdateMirror::default()
    })
}

pub(super) fn remove_member(sites: &mut Sites) -> Result {
    let removal = RemoveMirrorVolumes {
        mirror: sites.mirror(),
        request: request(sites),
        volumes: vec![sites.id()],
    };
    sites.run(removal)
}

pub(super) fn add_member(sites: &mut Sites) -> Result {
    sites.run(UpdateMirror {
        mirror: sites.mirror(),
        add: vec![sites.id()],
        ..UpdateMirror::default()
    })
}

fn delete_mirror(sites: &mut Sites) -> Result {
    let mirror = sites.mirror();
    sites.run_at(1, DeleteMirror { mirror: mirror.clone() })?;
    sites.run(DeleteMirror { mirror })
}

fn recreate_mirror(sites: &mut Sites) -> Result {
    let volume = by_name("t/db");
    sites.run_at(1, DeleteVolume { volume, force: false })?;
    sites.start_mirror()
}

pub(super) fn fail_over(sites: &mut Sites) -> Result {
    sites.run_at(1, sites.sites[1].promotion(true))?;
    sites.at = 1;
    Ok(())
}

pub(super) fn fail_back(sites: &mut Sites) -> Result {
    sites.run_at(0, sites.sites[0].demotion())?;
    sites.round()?;
    sites.switch_over()
}
