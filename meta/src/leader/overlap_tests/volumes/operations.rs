//! The long operations on a volume, as the CLI and the server's handlers perform them.

use cairn_api::admin::{JobState, StoredBackup};
use cairn_proto::ids::{Layer, VolumeId};

use super::super::Hint;
use super::mover::STORE;
use super::operator::{Ending, Operator};
use super::world::Work;
use crate::health;
use crate::leader::snapshot_jobs::{JobRequest, Progress};
use crate::limits::FLATTEN_FREE_PERCENT_MIN;
use crate::queries::space::explain_heal;
use crate::queries::volumes::flatten_obstacle;
use crate::state::backups::{JobKind, JobSpec, RestoreOptions, snapshot_name};
use crate::state::command::{self, *};
use crate::state::history::{Import, ImportStep, RequestId, RollbackTarget, SnapshotKind, SnapshotOptions};
use crate::state::model::{Volume, VolumeKey};
use crate::state::replicas::redundancy::tests::profile;
use crate::state::tests::{GIB, create, device};
use crate::state::volumes::labels::tests::update;
use crate::state::{Refusal, State};

/// The volume on which all operations act. It is a clone, and has the profile [`PROFILE`], the snapshot [`SNAPSHOT`]
/// and a backup in [`SERIES`].
pub(super) const SUBJECT: &str = "v";
pub(super) const PROFILE: &str = "p";
pub(super) const SNAPSHOT: &str = "first";
pub(super) const SERIES: &str = "series";
/// The node that is down, if one is.
pub(super) const DOWN_NODE: u8 = 3;
/// Seconds after which an operator asks `cairn explain heal` why replicas do not move.
const PATIENCE_SECONDS: u64 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::leader::overlap_tests) enum VolumeOperation {
    Flatten,
    Copy,
    Compact,
    /// `volume set --replicas 2`.
    LowerReplicas,
    /// A new host, and `volume set --replicas 4`.
    RaiseReplicas,
    /// `profile set --replicas 2`.
    ChangeProfile,
    /// A new host, and the drain of a device.
    Move,
    Resize,
    /// The volume is encrypted in the tests that have this operation.
    Rekey,
    /// `volume import --onto`.
    Import,
    Snapshot,
    DeleteSnapshot,
    RollBack,
    Backup,
    /// `backup verify --against-volume`.
    Verify,
    /// `backup delete --all`.
    DeleteBackups,
    Sweep,
    /// `backup restore` under another name.
    Restore,
    /// `backup restore --take-over` under another name.
    TakeOver,
    RestoreInPlace,
    /// `backup restore --in-place`, `backup cancel`, and the rollback that follows.
    CancelRestore,
    /// `volume rename`, `backup restore --now --take-over` under the former name, and the fill.
    RestoreNow,
    /// `volume delete --now`.
    Delete,
    /// `volume delete --when-unused`, the deletion of its snapshots, and `trash purge`.
    DeleteWhenUnused,
}

impl VolumeOperation {
    /// Returns the work that the operation waits for, beginning with its own.
    pub(super) fn works(self) -> &'static [Work] {
        use VolumeOperation::*;
        match self {
            Flatten | Copy => &[Work::Flatten],
            Compact => &[Work::Compaction],
            LowerReplicas | RaiseReplicas | ChangeProfile | Move => &[Work::Replicas],
            VolumeOperation::Import => &[Work::Import],
            Backup | Verify | DeleteBackups | Sweep | Restore | TakeOver | RestoreInPlace => &[Work::Job],
            // A take-over waits for the earlier jobs of its series.
            RestoreNow => &[Work::Flatten, Work::Job],
            // A copy retains the volume until it is flattened.
            DeleteWhenUnused => &[Work::Flatten],
            Resize | Rekey | Snapshot | DeleteSnapshot | VolumeOperation::RollBack | CancelRestore | Delete => &[],
        }
    }

    /// Returns whether the operation takes away what another one may act on.
    pub(super) fn removes(self) -> bool {
        use VolumeOperation::*;
        matches!(self, DeleteSnapshot | RestoreNow | Delete | DeleteWhenUnused)
    }

    /// Returns whether the operation needs one more replica than the hosts that are up can hold, or must wait for the
    /// repair of the volume, which comes before any move.
    pub(super) fn needs_all_hosts(self) -> bool {
        matches!(self, VolumeOperation::RaiseReplicas | VolumeOperation::Move)
    }

    /// Returns whether the operation is allowed for a volume that follows a mirror.
    pub(super) fn applies_to_follower(self) -> bool {
        use VolumeOperation::*;
        matches!(
            self,
            Compact | LowerReplicas | RaiseReplicas | ChangeProfile | Move | Rekey
        )
    }

    pub(super) async fn run(self, it: Operator<'_>) -> Ending {
        use VolumeOperation as Op;
        let id = it.insist(async || Ok(it.find(SUBJECT)?)).await?;
        let volume = VolumeRef::Id(id);
        match self {
            Op::Flatten => it.flatten(id).await,
            Op::Copy => it.copy(id).await,
            Op::Compact => it.compact(id).await,
            Op::LowerReplicas => it.lower_replicas(set_replicas(id, 2).into()).await,
            Op::ChangeProfile => it.lower_replicas(profile(2).into()).await,
            Op::RaiseReplicas => it.raise_replicas(id).await,
            Op::Move => it.drain_device().await,
            Op::Resize => it.insist(async || Ok(it.resize(id)?)).await,
            Op::Rekey => it.insist(async || Ok(it.rekey(id)?)).await,
            Op::Import => it.insist(async || it.import(id).await).await,
            Op::Snapshot => {
                it.insist(async || it.snapshot(id, &it.new_name("s")).await.map(drop))
                    .await
            }
            Op::DeleteSnapshot => it.insist(async || it.delete_snapshot(id).await).await,
            Op::RollBack => it.insist(async || it.roll_back(id).await).await,
            Op::Backup => it.insist(async || it.read_volume(JobKind::Backup, id).await).await,
            Op::Verify => it.insist(async || it.read_volume(JobKind::Verify, id).await).await,
            Op::DeleteBackups => it.insist(async || it.delete_backups(id).await).await,
            Op::Sweep => it.insist(async || it.sweep().await).await,
            Op::Restore | Op::TakeOver => it.insist(async || it.restore(id, self == Op::TakeOver).await).await,
            Op::RestoreInPlace => it.insist(async || it.wait_for_job(it.overwrite(id)?).await).await,
            Op::CancelRestore => it.cancel_restore(id).await,
            Op::RestoreNow => it.restore_now(id).await,
            Op::Delete => it.insist_on(DeleteVolume { volume, force: false }).await,
            Op::DeleteWhenUnused => it.delete_when_unused(id).await,
        }
    }
}

/// Returns the command that creates a volume like the subject.
pub(super) fn new_volume(state: &State, name: &str, kek: Option<String>) -> CreateVolume {
    let settings = VolumeSettings {
        kek,
        ..VolumeSettings::default()
    };
    CreateVolume {
        settings: settings.with_profile(PROFILE, state.profile(PROFILE).unwrap()),
        ..create(name, GIB)
    }
}

pub(super) fn import_step(id: VolumeId, import: Import, finish: bool) -> UpdateVolume {
    let step = ImportStep {
        import,
        finish,
        size_bytes: 0,
    };
    UpdateVolume {
        import: Some(step),
        ..UpdateVolume::new(VolumeRef::Id(id), SettingsPatch::default())
    }
}

fn set_replicas(id: VolumeId, replicas: u8) -> UpdateVolume {
    let patch = SettingsPatch {
        replicas: Some(replicas),
        ..SettingsPatch::default()
    };
    UpdateVolume::new(VolumeRef::Id(id), patch)
}

fn job_spec(kind: JobKind, owner: VolumeId) -> JobSpec {
    JobSpec {
        kind,
        store: STORE.into(),
        series: SERIES.into(),
        volume: SUBJECT.into(),
        owner: Some(owner),
        ..JobSpec::default()
    }
}

fn restore_spec(owner: VolumeId, options: RestoreOptions) -> Box<JobSpec> {
    Box::new(JobSpec {
        backup: "b1".into(),
        restore: Some(options),
        ..job_spec(JobKind::Restore, owner)
    })
}

fn delete_when_unused(snapshots: Vec<(VolumeId, Layer)>) -> DeleteSnapshots {
    DeleteSnapshots {
        snapshots,
        when_unused: true,
        ..DeleteSnapshots::default()
    }
}

impl Operator<'_> {
    fn record(self, id: VolumeId) -> Result<Volume, Refusal> {
        Ok(self.site().state().find_live(&VolumeRef::Id(id))?.1.clone())
    }

    fn layer_of(self, id: VolumeId, name: &str) -> Result<Layer, Refusal> {
        let volume = self.record(id)?;
        let found = volume.history.named(name).map(|(layer, _)| layer);
        found.ok_or_else(|| volume.no_snapshot(name))
    }

    pub(super) fn kek_of(self, id: VolumeId) -> Option<String> {
        Some(self.state().volumes().get(&id)?.key.as_ref()?.kek.clone())
    }

    /// Gives the volume `name` another name, if there is one.
    pub(super) async fn rename_away(self, name: &str) -> Ending {
        if self.find(name).is_err() {
            return Ok(());
        }
        let new = self.new_name("old");
        self.insist_on(update(name, |it| it.name = Some(new))).await
    }

    pub(super) async fn flatten(self, id: VolumeId) -> Ending {
        let flatten = async || {
            let mut held = None;
            loop {
                let volume = self.record(id)?;
                if volume.history.origin.is_none() {
                    return Ok(());
                }
                if !volume.history.flatten || volume.holder.is_none() {
                    self.state().check_space(id, FLATTEN_FREE_PERCENT_MIN)?;
                }
                if !volume.history.flatten {
                    let volume = VolumeRef::Id(id);
                    self.apply(FlattenVolume { volume })?;
                }
                if volume.key.is_some() && !volume.is_held_for_guest() {
                    let caller = self.site().operator.clone();
                    let client = self.site().new_client();
                    let command = "`cairn volume flatten`";
                    drop(held.replace(self.world.attach(self.index(), &caller, (id, client), command)?));
                }
                let obstacle = self.query(|cluster| flatten_obstacle(cluster, id));
                if let Some(what) = obstacle.filter(|it| it.contains("`cairn status`")) {
                    return Err(Hint(format!("the flattening is waiting for {what}")));
                }
                self.world.sleep(1).await;
            }
        };
        self.insist(flatten).await
    }

    async fn copy(self, id: VolumeId) -> Ending {
        let clone = async || {
            let name = self.new_name("copy");
            let layer = self.snapshot(id, &name).await?;
            let volume = CreateVolume {
                size_bytes: self.record(id)?.size_bytes,
                ..new_volume(&self.state(), &name, None)
            };
            let source = (id, layer);
            let cloned = self.apply(CloneVolume { source, volume });
            self.apply(delete_when_unused(vec![source]))?;
            Ok(cloned.and_then(|()| self.find(&name))?)
        };
        self.flatten(self.insist(clone).await?).await
    }

    async fn compact(self, id: VolumeId) -> Ending {
        // Encrypted data does not compress.
        if self.kek_of(id).is_some() {
            return Ok(());
        }
        let result = || {
            self.state().find(&VolumeRef::Id(id))?;
            let shown = self.query(|it| it.leader.compaction_of(it.state, id)).unwrap();
            shown
                .error
                .map_or(Ok((!shown.running).then_some(())), |it| Err(Hint(it)))
        };
        let compact = async || {
            let volume = VolumeRef::Id(id);
            self.apply(StartCompaction { volume })?;
            self.world.watch(result).await
        };
        self.insist(compact).await
    }

    async fn lower_replicas(self, command: Command) -> Ending {
        self.insist_on(command).await?;
        let is_lowering = |it: &Volume| it.replica_change.is_some_and(|it| it.target.replicas == 2);
        let is_done = || !self.site().state().volumes().values().any(is_lowering);
        self.world.until(is_done).await;
        Ok(())
    }

    async fn raise_replicas(self, id: VolumeId) -> Ending {
        self.site().add_host();
        self.insist_on(set_replicas(id, 4)).await?;
        let is_done = |state: &State| state.volumes().get(&id).is_none_or(|it| it.replica_change.is_none());
        self.wait_for_healing(is_done).await
    }

    async fn drain_device(self) -> Ending {
        self.site().add_host();
        let drain = DrainDevice {
            device: device(1),
            drain: true,
            unresponsive: Vec::new(),
        };
        self.insist_on(drain).await?;
        self.wait_for_healing(|state| state.groups_on(&device(1)).is_empty())
            .await
    }

    /// Waits for replicas to be copied, and follows the advice of `cairn explain heal` if that takes long.
    async fn wait_for_healing(self, is_done: impl Fn(&State) -> bool) -> Ending {
        let wait = async || loop {
            let end = self.world.seconds.get() + PATIENCE_SECONDS;
            let is_done = || is_done(self.site().state());
            self.world.until(|| is_done() || self.world.seconds.get() >= end).await;
            if is_done() {
                return Ok(());
            }
            let explained = self.query(|cluster| explain_heal(cluster, &health::operator(), None))?;
            match explained.replicas.into_iter().find_map(|it| it.advice) {
                Some(advice) if advice.contains("back online") => self.site().rig.start_node(DOWN_NODE),
                Some(advice) if advice.contains("delete unneeded") => {
                    return Err(Hint(format!("{advice}, to free up space")));
                }
                Some(advice) => return Err(Hint(advice)),
                None => {}
            }
        };
        self.insist(wait).await
    }

    fn resize(self, id: VolumeId) -> Result<(), Refusal> {
        self.apply(GrowVolume {
            volume: VolumeRef::Id(id),
            size_bytes: self.record(id)?.size_bytes + GIB,
            force: false,
            unresponsive: Vec::new(),
        })
    }

    fn rekey(self, id: VolumeId) -> Result<(), Refusal> {
        let old = self.record(id)?.key.unwrap();
        let new = VolumeKey {
            kek: self.new_name("key"),
            ..old.clone()
        };
        let volume = VolumeRef::Id(id);
        self.apply(RekeyVolume { volume, old, new })
    }

    async fn import(self, id: VolumeId) -> Result<(), Hint> {
        let undo = Some(self.snapshot(id, &self.new_name("undo")).await?);
        let caller = self.site().operator.clone();
        let client = self.site().new_client();
        let command = "`cairn volume import`";
        let target = self.world.attach(self.index(), &caller, (id, client), command)?;
        let import = Import { client, undo };
        self.apply(import_step(id, import, false))?;
        target.write(Work::Import).await?;
        Ok(self.apply(import_step(id, import, true))?)
    }

    /// Repeats `request` until the leader has carried it out.
    async fn submit(self, request: JobRequest) -> Result<(), Refusal> {
        let by = Some(self.site().operator.clone());
        let submit = || {
            let rig = &mut self.site().rig;
            match rig.call(|leader, cx| leader.submit_snapshot_job(cx, by.clone(), request.clone())) {
                Progress::Done => Ok(Some(())),
                Progress::Waiting(_) => Ok(None),
                Progress::Refused(refusal) => Err(refusal),
            }
        };
        self.world.watch(submit).await
    }

    pub(super) async fn snapshot(self, id: VolumeId, name: &str) -> Result<Layer, Hint> {
        let names = vec![(id, name.to_string())];
        let details = SnapshotOptions {
            id: self.site().new_request(),
            ..SnapshotOptions::default()
        };
        let request = JobRequest::Snapshots {
            names: names.clone(),
            details,
        };
        self.submit(request).await?;
        let confirmed = || {
            let response = self.site().rig.call(|leader, cx| leader.poll_confirmation(cx, &names));
            response.map(|it| it.snapshots.first().map(|it| Layer(it.layer)))
        };
        Ok(self.world.watch(confirmed).await?)
    }

    async fn delete_snapshot(self, id: VolumeId) -> Result<(), Hint> {
        self.apply(DeleteSnapshots {
            snapshots: vec![(id, self.layer_of(id, SNAPSHOT)?)],
            ..DeleteSnapshots::default()
        })?;
        // On full devices the operator waits for the space. An idle volume frees it when it gets a repair worker.
        let is_pending = || {
            let volume = self.record(id);
            volume.is_ok_and(|it| it.history.is_table_pending() && it.holder.is_none())
        };
        self.world.until(|| !is_pending() || self.site().has_room(id)).await;
        Ok(())
    }

    async fn roll_back(self, id: VolumeId) -> Result<(), Hint> {
        let volume = self.record(id)?;
        let target = RollbackTarget {
            volume: id,
            snapshot: self.layer_of(id, SNAPSHOT)?,
            generation: volume.generation,
            head: volume.layer,
        };
        let rollback = command::RollBack {
            id: self.site().new_request(),
            targets: vec![target],
            force: false,
            keep_undone: true,
        };
        Ok(self.submit(JobRequest::RollBack(rollback)).await?)
    }

    async fn wait_for_job(self, request: RequestId) -> Result<(), Hint> {
        let result = || {
            let site = &mut *self.site();
            let jobs = site.rig.call_as(&site.operator, |leader, cx, access| {
                leader.poll_backup_request(cx, access, request)
            });
            let job = jobs?.remove(0);
            let end = (job.state() == JobState::Done).then_some(());
            job.failure.map_or(Ok(end), |it| Err(Hint(it.message)))
        };
        self.world.watch(result).await
    }

    /// Runs a job that reads a new snapshot of volume `id`.
    pub(super) async fn read_volume(self, kind: JobKind, id: VolumeId) -> Result<(), Hint> {
        let request = self.site().new_request();
        let mut spec = job_spec(kind, id);
        if kind == JobKind::Backup {
            // With a series, the backup would take that back from another volume.
            spec.series.clear();
        }
        let details = SnapshotOptions {
            id: request,
            job: Some(Box::new(spec)),
            ..SnapshotOptions::default()
        };
        let names = vec![(id, snapshot_name(STORE, request))];
        self.submit(JobRequest::Snapshots { names, details }).await?;
        self.wait_for_job(request).await
    }

    async fn run_job<C: Into<Command>>(self, queue: impl FnOnce(RequestId) -> C) -> Result<(), Hint> {
        let request = self.site().new_request();
        self.apply(queue(request))?;
        self.wait_for_job(request).await
    }

    async fn delete_backups(self, id: VolumeId) -> Result<(), Hint> {
        let spec = Box::new(job_spec(JobKind::Delete, id));
        self.run_job(|request| QueueJob { request, spec }).await
    }

    async fn sweep(self) -> Result<(), Hint> {
        let queue = |request| QueueSweep {
            request,
            store: STORE.into(),
            grace_ms: 3_600_000,
        };
        self.run_job(queue).await
    }

    /// Returns the job that restores the backup of volume `id` as `target`, unless the data can't fit.
    fn plan_restore(self, id: VolumeId, target: String, take_over: bool) -> Result<Box<JobSpec>, Refusal> {
        let options = RestoreOptions {
            target,
            take_over,
            kek: self.kek_of(id),
            ..RestoreOptions::default()
        };
        let backup = StoredBackup {
            data_bytes: GIB,
            ..StoredBackup::default()
        };
        self.state().check_restore_space(&options, &backup)?;
        Ok(restore_spec(id, options))
    }

    async fn restore(self, id: VolumeId, take_over: bool) -> Result<(), Hint> {
        let spec = self.plan_restore(id, self.new_name("restored"), take_over)?;
        self.run_job(|request| QueueJob { request, spec }).await
    }

    /// Queues a restore in place, and returns the id of the request.
    fn overwrite(self, id: VolumeId) -> Result<RequestId, Refusal> {
        let request = self.site().new_request();
        let options = RestoreOptions {
            target: self.record(id)?.name,
            ..RestoreOptions::default()
        };
        self.apply(QueueRestoreInPlace {
            request,
            spec: restore_spec(id, options),
            volume: id,
            size_bytes: GIB,
        })?;
        Ok(request)
    }

    async fn cancel_restore(self, id: VolumeId) -> Ending {
        self.insist(async || Ok(self.overwrite(id)?)).await?;
        let job = self.state().backups.last_job;
        let undo = || self.record(id).ok()?.history.import?.undo;
        let own = undo();
        self.world.sleep(1).await;
        self.insist_on(CancelJob { id: job }).await?;
        self.world.until(|| undo() != own).await;
        Ok(())
    }

    async fn restore_now(self, id: VolumeId) -> Ending {
        self.rename_away(SUBJECT).await?;
        let restore_as = async |name: String| {
            let (spec, resume) = (self.plan_restore(id, name.clone(), true)?, false);
            let queue = |request| QueueInstantRestore { request, spec, resume };
            self.run_job(queue).await?;
            Ok::<_, Hint>(self.find(&name)?)
        };
        let restore = async || match restore_as(SUBJECT.into()).await {
            Err(Hint(hint)) if hint.contains("choose another name") => restore_as(self.new_name("restored")).await,
            result => result,
        };
        let restored = self.insist(restore).await?;
        let snapshot = async || match self.layer_of(restored, SNAPSHOT) {
            Ok(layer) => Ok(layer),
            Err(_) => self.snapshot(restored, SNAPSHOT).await,
        };
        self.insist(snapshot).await?;
        self.flatten(restored).await
    }

    async fn delete_when_unused(self, id: VolumeId) -> Ending {
        let trash = TrashVolume {
            volume: VolumeRef::Id(id),
            force: false,
            when_unused: true,
            dead: None,
        };
        self.insist_on(trash).await?;
        let purge = || {
            let state = self.state();
            // The operator of the other operation may have restored or purged the volume.
            let Some(volume) = state.volumes().get(&id).filter(|it| it.trash.is_some()) else {
                return Ok(Some(()));
            };
            let mut snapshots = volume.history.snapshots.iter();
            let manual = snapshots.find(|(_, it)| it.kind == SnapshotKind::Live && it.schedule.is_empty());
            if !volume.is_retained() {
                self.apply(PurgeVolume {
                    volume: VolumeRef::Id(id),
                    trash_record: volume.trash,
                    cause: String::new(),
                })?;
            } else if let Some((layer, _)) = manual {
                self.apply(delete_when_unused(vec![(id, *layer)]))?;
            }
            Ok(None)
        };
        self.insist(async || self.world.watch(purge).await).await
    }
}
