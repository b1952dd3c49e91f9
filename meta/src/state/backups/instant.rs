//! Instant restores: the new volume is a clone whose origin is a backup, and flattening fills it. The job ends as soon
//! as the volume is usable, so nothing that happens to a job can affect a guest's writes. `client/backup/DESIGN.md` has
//! the rules IR1 to IR8.

use cairn_api::Code;
use cairn_proto::ids::{ClientId, VolumeId};
use cairn_proto::tasks::CloneOrigin;

use super::{Damage, FinishJob, JobSpec, no_job};
use crate::limits::{BACKUP_ORIGINS_MAX, TENANT_BACKUP_ORIGINS_MAX};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::history::{Import, RequestId};
use crate::state::model::{Volume, VolumeKey};
use crate::state::{Outcome, Refusal, State};

record! {
    /// The details of a restore job whose volume is usable before it is filled.
    #[derive(Copy)]
    pub struct InstantJob {
        /// The existing volume that only gets the location of its backup again; `None` if the job creates a volume.
        pub resumed: Option<VolumeId>,
    }
}

record! {
    /// Command that queues an instant restore. Idempotent by request id.
    pub struct QueueInstantRestore {
        /// Request id, used to recognise retries.
        pub request: RequestId,
        /// The parameters of the restore job.
        pub spec: Box<JobSpec>,
        /// Whether the target exists, and only gets the location of its backup again.
        pub resume: bool,
    }
}

record! {
    /// Command that links the target of an instant restore to its backup, and finishes the job. Idempotent.
    pub struct FinishInstantRestore {
        /// The result of the job.
        pub finish: Box<FinishJob>,
        /// The run that has made the backup.
        pub run: String,
        /// Name of the backup.
        pub backup: String,
        /// Random number that identifies the backup in any store.
        pub tag: u64,
        /// The key of a new encrypted volume. Movers need it before any client attaches the volume (rule IR4).
        pub key: Option<VolumeKey>,
    }
}

record! {
    /// Command that records damage in the backup from which a volume is being filled.
    pub struct NoteOriginDamage {
        /// The volume that is being filled.
        pub volume: VolumeId,
        /// Human-readable description of the byte ranges and the object.
        pub message: String,
        /// Whether the volume gets zeroes in place of the damaged blocks.
        pub zeroed: bool,
    }
}

record! {
    /// The location of the backup from which a volume is being filled.
    pub struct BackupOrigin {
        /// The parameters of the restore, with the name of the backup that it has found.
        pub spec: JobSpec,
        /// The run that has made the backup.
        pub run: String,
    }
}

impl BackupOrigin {
    /// Returns the backup's name as `VOLUME@NAME`.
    pub(crate) fn name(&self) -> String {
        format!("{}@{}", self.spec.volume, self.spec.backup)
    }
}

impl JobSpec {
    fn target_tenant(&self) -> &str {
        super::tenant_of(self.target().unwrap_or_default())
    }

    pub(crate) fn skips_damaged(&self) -> bool {
        self.restore.as_ref().is_some_and(|it| it.skip_damaged)
    }
}

impl Volume {
    /// Returns whether the volume's origin is a backup.
    pub(crate) fn is_filling(&self) -> bool {
        self.history.origin.is_some_and(|it| it.is_backup())
    }
}

impl State {
    /// Returns the location of the backup from which volume `id` is being filled.
    pub(crate) fn backup_origin(&self, id: VolumeId) -> Option<&BackupOrigin> {
        // The devices may have had a newer record of the volume than the copy from which the metadata was recovered.
        self.backups
            .origins
            .get(&id)
            .filter(|_| self.volumes.get(&id).is_some_and(Volume::is_filling))
    }

    /// Iterates over the volumes that are being filled from a known location, including those in the trash.
    pub(crate) fn filling_volumes(&self) -> impl Iterator<Item = (VolumeId, &BackupOrigin)> {
        self.backups
            .origins
            .keys()
            .filter_map(|id| Some((*id, self.backup_origin(*id)?)))
    }

    /// Fails if a volume is being filled from `backup` of `series` in `store` (rule IR5). An empty name matches all.
    pub(super) fn check_backup_unused(&self, store: &str, series: &str, backup: &str) -> Result<(), Refusal> {
        let is_meant = |it: &JobSpec| {
            it.store == store && ["", &it.series].contains(&series) && ["", &it.backup].contains(&backup)
        };
        let Some((id, origin)) = self.filling_volumes().find(|(_, it)| is_meant(&it.spec)) else {
            return Ok(());
        };
        let volume = &self.volumes[&id];
        let user = match volume.tenant == super::tenant_of(&origin.spec.volume) {
            true => format!("volume `{}`", volume.display_name()),
            false => "a volume of another tenant".to_string(),
        };
        let message = format!(
            "{user} is still being filled from backup {}: wait with `cairn volume flatten`, or delete and purge the \
             volume",
            origin.name()
        );
        Err(Refusal::new(Code::BackupInUse, message))
    }

    pub(in crate::state) fn queue_instant_restore(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &QueueInstantRestore,
    ) -> Result<Outcome, Refusal> {
        if !self.backups.jobs_of(by, command.request).is_empty() {
            return Ok(Outcome::Done);
        }
        let spec = JobSpec::clone(&command.spec);
        let resumed = command.resume.then(|| self.resumable_target(&spec)).transpose()?;
        // The check of a restore's options requires a free name.
        let checked = JobSpec {
            restore: spec.restore.clone().filter(|_| !command.resume),
            ..spec.clone()
        };
        self.check_job_spec(&checked, &[&spec.volume])?;
        let is_counted = resumed.is_some_and(|id| self.backups.origins.contains_key(&id));
        if !is_counted {
            self.check_filling_limits(&spec)?;
        }
        self.queue(time_ms, by, command.request, vec![(spec, None)]);
        let job = self.backups.open.get_mut(&self.backups.last_job);
        job.expect("it was just queued").instant = Some(InstantJob { resumed });
        Ok(Outcome::Done)
    }

    fn instant_job(&self, id: u64) -> Option<InstantJob> {
        self.backups.open.get(&id)?.instant
    }

    /// Fails if the cluster, or the tenant of the target of `spec`, can't fill one more volume.
    pub(super) fn check_filling_limits(&self, spec: &JobSpec) -> Result<(), Refusal> {
        let tenant = spec.target_tenant();
        let queued = self
            .backups
            .open
            .values()
            .filter_map(|job| job.instant.map(|_| &job.spec));
        let all = Vec::from_iter(self.filling_volumes().map(|(_, it)| &it.spec).chain(queued));
        let own = all.iter().filter(|it| it.target_tenant() == tenant).count();
        let volumes = if all.len() >= BACKUP_ORIGINS_MAX {
            format!("{BACKUP_ORIGINS_MAX} volumes")
        } else if !tenant.is_empty() && own >= TENANT_BACKUP_ORIGINS_MAX {
            format!("{own} volumes of tenant `{tenant}`")
        } else {
            return Ok(());
        };
        let message = format!("{volumes} are being filled from backups: wait, or omit --now");
        Err(Refusal::new(Code::TooMany, message))
    }

    fn resumable_target(&self, spec: &JobSpec) -> Result<VolumeId, Refusal> {
        let (id, volume) = self.find_live(&VolumeRef::Name(spec.target().unwrap_or_default().to_string()))?;
        if !volume.is_filling() {
            let message = format!(
                "volume `{}` is not being filled from a backup, so there is nothing to resume",
                volume.name
            );
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        if spec.skips_damaged() {
            self.check_unprotected(id, "--skip-damaged would put zeroes into the snapshot")?;
        }
        Ok(id)
    }

    /// Makes the volume `id`, which a mover has just created for `job`, a clone that no client can attach (rule IR1).
    pub(super) fn reserve_instant_target(&mut self, job: u64, id: VolumeId) {
        if self.instant_job(job).is_some()
            && let Some(volume) = self.volumes.get_mut(&id)
        {
            let client = ClientId(self.backups.open[&job].request.0);
            volume.history.import = Some(Import { client, undo: None });
            volume.history.origin = Some(CloneOrigin::backup(0, volume.size_bytes));
        }
    }

    pub(in crate::state) fn finish_instant_restore(
        &mut self,
        time_ms: u64,
        command: &FinishInstantRestore,
    ) -> Result<Outcome, Refusal> {
        let finish = &command.finish;
        let job = self.backups.job(finish.id)?;
        if job.end.is_some() || finish.end.failure.is_some() {
            return self.finish_job(time_ms, finish);
        }
        let id = finish.restored;
        let origin = BackupOrigin {
            spec: JobSpec {
                backup: command.backup.clone(),
                ..job.spec.clone()
            },
            run: command.run.clone(),
        };
        let linked = self.linked_volume(&origin.spec, command)?;
        let details = EventDetails::FillBegan {
            backup: origin.name(),
            store: origin.spec.store.clone(),
        };
        self.volumes.insert(id, linked);
        self.backups.origins.insert(id, origin);
        let outcome = self.finish_job(time_ms, finish);
        if self.volumes.contains_key(&id) {
            self.log_volume_event(id, time_ms, details);
        }
        outcome
    }

    /// Returns the record that the target of the open job `spec` has after `command`.
    fn linked_volume(&self, spec: &JobSpec, command: &FinishInstantRestore) -> Result<Volume, Refusal> {
        let job = command.finish.id;
        let resumed = self.instant_job(job).ok_or_else(|| no_job(job))?.resumed;
        let refusal = |why: &str| Refusal::new(Code::JobFailed, format!("{why}: run the command again"));
        let target = resumed.or_else(|| self.partial_volume(spec.target()?));
        let target = target.filter(|id| *id == command.finish.restored);
        let volume = target.and_then(|id| self.volumes.get(&id));
        let volume = volume.filter(|it| it.is_filling() && it.trash.is_none());
        let mut volume = volume
            .ok_or_else(|| refusal("the volume was changed during the restore"))?
            .clone();
        let origin = volume
            .history
            .origin
            .map(|it| CloneOrigin::backup(command.tag, it.size_bytes));
        if resumed.is_none() {
            command.key.iter().try_for_each(VolumeKey::check)?;
            let key = command.key.clone().filter(VolumeKey::is_generated);
            if key.as_ref().map(|it| &it.kek) != volume.key.as_ref().map(|it| &it.kek) {
                return Err(refusal("the volume's key was changed during the restore"));
            }
            volume.key = key;
        } else if origin != volume.history.origin {
            return Err(refusal("the volume was restored from another backup"));
        }
        volume.history.origin = origin;
        volume.history.flatten = true;
        volume.revise();
        Ok(volume)
    }

    /// Returns whether the successful job of `command` only resumes a volume. Fails if the job is an instant restore
    /// whose volume has not been linked to its backup.
    pub(super) fn is_resumption(&self, command: &FinishJob) -> Result<bool, Refusal> {
        let Some(InstantJob { resumed }) = self.instant_job(command.id) else {
            return Ok(false);
        };
        let linked = self.backup_origin(command.restored).map(|_| resumed.is_some());
        linked.ok_or_else(|| {
            Refusal::new(
                Code::JobFailed,
                "the mover has not linked the volume to its backup: run the command again",
            )
        })
    }

    pub(in crate::state) fn note_origin_damage(
        &mut self,
        time_ms: u64,
        command: &NoteOriginDamage,
    ) -> Result<Outcome, Refusal> {
        let origin = self.backup_origin(command.volume);
        let Some(origin) = origin.filter(|it| it.spec.skips_damaged() == command.zeroed) else {
            return Err(Refusal::new(
                Code::JobNotFound,
                "the restore has ended, or its options have changed",
            ));
        };
        let spec = origin.spec.clone();
        let damage = Damage {
            volume: spec.volume.clone(),
            message: command.message.clone(),
        };
        if self.backups.stores.contains_key(&spec.store) {
            self.note_damage(&spec, false, &[(spec.series.clone(), damage)].into());
        }
        let details = EventDetails::FillDamaged {
            damage: command.message.clone(),
            zeroed: command.zeroed,
        };
        self.log_volume_event(command.volume, time_ms, details);
        Ok(Outcome::Done)
    }
}
