//! Validates and queues backup-store jobs.

use cairn_api::Code;
use cairn_api::limits::{STORE_NAME_BYTES_MAX, STORES_MAX};
use cairn_api::names::{METADATA, RESTORING};
use cairn_proto::ids::{Layer, VolumeId};

use super::{Job, JobKind, JobSpec, METADATA_ID, RestoreOptions, Series, Store, tenant_of};
use crate::limits::{BACKUP_NAME_LEAD_MS, JOBS_PER_SHARE_MAX, MANUAL_JOBS_MAX, SERIES_SCHEDULES_MAX, TEXT_BYTES_MAX};
use crate::state::access::principals::check_name;
use crate::state::codec::record;
use crate::state::events::{Event, EventDetails, JobName};
use crate::state::history::{RequestId, Snapshot, SnapshotOptions, utc_stamp};
use crate::state::policy::tenants::check_volume_name;
use crate::state::volumes::labels::check_text;
use crate::state::{Outcome, Refusal, State};

record! {
    /// Command that queues a job on an external backup store that needs no volume snapshot, such as a restore or a
    /// verification. Idempotent by request id.
    pub struct QueueJob {
        /// Request id, used to recognise retries.
        pub request: RequestId,
        /// The job's kind and parameters.
        pub spec: Box<JobSpec>,
    }
}

/// Checks that `name` is valid as the name of a backup store.
pub fn check_store_name(name: &str) -> Result<(), Refusal> {
    check_name(name, "store", STORE_NAME_BYTES_MAX)
}

/// Returns the name for a backup job's snapshot. It derives from the request id, so every retry gets the same name.
pub fn snapshot_name(store: &str, request: RequestId) -> String {
    let bits = u128::from_be_bytes(request.0);
    format!("backup-{store}-{:012x}", (bits ^ (bits >> 64)) % (1 << 48))
}

/// Returns the volume's change count (a counter that stays the same while the volume is not written) and size in bytes
/// as of `snapshot`, if known. Equal values mean equal contents. See
/// [`BackupRecord::content`](super::BackupRecord::content).
pub(super) fn content_of(snapshot: &Snapshot) -> Option<(u64, u64)> {
    Some((snapshot.changes?, snapshot.size_bytes))
}

impl State {
    pub(in crate::state) fn queue_job(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &QueueJob,
    ) -> Result<Outcome, Refusal> {
        if !self.backups.jobs_of(by, command.request).is_empty() {
            return Ok(Outcome::Done);
        }
        let mut order = JobSpec::clone(&command.spec);
        if order.kind == JobKind::Backup {
            (order.owner, order.volume) = (Some(METADATA_ID), METADATA.to_string());
        }
        self.check_job_spec(&order, &[&order.volume])?;
        self.queue(time_ms, by, command.request, vec![(order, None)]);
        Ok(Outcome::Done)
    }

    /// Checks that one backup-store job with the parameters `order` can be queued for each of `volumes`.
    pub(in crate::state) fn check_job_spec(&self, order: &JobSpec, volumes: &[&str]) -> Result<(), Refusal> {
        self.check_not_recovering()?;
        check_store_name(&order.store)?;
        for text in [&order.series, &order.volume, &order.backup] {
            check_text(text, "a backup name", TEXT_BYTES_MAX)?;
        }
        if order.kind == JobKind::Delete {
            self.check_backup_unused(&order.store, &order.series, &order.backup)?;
            self.check_not_restoring(order)?;
        }
        let stores = &self.backups.stores;
        if !stores.contains_key(&order.store) && stores.len() >= STORES_MAX {
            let message = format!(
                "the cluster has reached the limit of {STORES_MAX} backup stores: remove one with `cairn store forget`"
            );
            return Err(Refusal::new(Code::TooMany, message));
        }
        if self.is_queue_full(order, volumes) {
            return Err(Refusal::new(
                Code::TooMany,
                "too many jobs are queued: see `cairn backup jobs`, and try again later",
            ));
        }
        order.restore.as_ref().map_or(Ok(()), |it| self.check_restore(it))
    }

    /// Refuses the deletion `order` while a restore job needs one of its backups. A job that has not begun
    /// would no longer find it.
    fn check_not_restoring(&self, order: &JobSpec) -> Result<(), Refusal> {
        let restoring = self.backups.open.iter().find(|(_, Job { spec, .. })| {
            spec.kind == JobKind::Restore
                && (&spec.store, &spec.series) == (&order.store, &order.series)
                && (order.backup.is_empty() || order.backup == spec.backup)
        });
        let Some((id, job)) = restoring else { return Ok(()) };
        let message = format!(
            "job {id} is restoring backup {}@{}: wait for it, or run `cairn backup cancel {id}`",
            order.volume, job.spec.backup
        );
        Err(Refusal::new(Code::BackupInUse, message))
    }

    /// Returns whether the queue lacks room for one job like `spec` for each of `volumes`. Scheduled jobs have a limit
    /// for each store, and requested jobs for each tenant and store, so that none can crowd out the others.
    fn is_queue_full(&self, spec: &JobSpec, volumes: &[&str]) -> bool {
        let specs = self.backups.open.values().map(|job| &job.spec);
        let alike = specs.filter(|it| it.schedule.is_empty() == spec.schedule.is_empty());
        if !spec.schedule.is_empty() {
            return alike.filter(|it| it.store == spec.store).count() + volumes.len() > JOBS_PER_SHARE_MAX;
        }
        let tenants = std::collections::BTreeSet::from_iter(volumes.iter().map(|name| tenant_of(name)));
        let is_own = |it: &&JobSpec| tenants.contains(tenant_of(&it.volume)) && it.store == spec.store;
        let own = alike.clone().filter(is_own).count();
        let total_max = match own == 0 {
            true => 2 * MANUAL_JOBS_MAX,
            false => MANUAL_JOBS_MAX,
        };
        alike.count() + volumes.len() > total_max || own + volumes.len() > JOBS_PER_SHARE_MAX
    }

    /// Checks that a restore with these options could create its target volume.
    pub fn check_restore(&self, restore: &RestoreOptions) -> Result<(), Refusal> {
        let target = &restore.target;
        let partial = format!("{}{RESTORING}", restore.target);
        for name in [target, &partial] {
            check_volume_name(name, tenant_of(name))?;
        }
        if target.ends_with(RESTORING) {
            return Err(Refusal::new(
                Code::InvalidName,
                format!("volume names ending in `{RESTORING}` are reserved: choose another name"),
            ));
        }
        let taken = match self.backups.restore_into(&partial) {
            Some(_) => Some(format!("another job is already restoring to `{target}`")),
            None => self
                .names
                .get(target)
                .map(|_| format!("volume `{target}` already exists")),
        };
        if let Some(taken) = taken {
            return Err(Refusal::new(
                Code::NameTaken,
                format!("{taken}: choose another name, or overwrite an unused volume with --in-place"),
            ));
        }
        self.check_name_is_free(target)?;
        self.check_name_is_free(&partial)?;
        restore
            .kek
            .iter()
            .try_for_each(|kek| check_name(kek, "KEK", TEXT_BYTES_MAX))?;
        restore.profile.iter().try_for_each(|name| self.profile(name).map(drop))
    }

    /// Queues one backup job for each of the snapshots that a command has just taken, unless no volume has changed.
    pub(in crate::state) fn queue_for_snapshots(
        &mut self,
        time_ms: u64,
        by: &str,
        details: &SnapshotOptions,
        order: &JobSpec,
        snapshots: Vec<(VolumeId, Layer)>,
    ) {
        let request = details.id;
        let set = snapshots.first().and_then(|(id, _)| self.set_of(*id, &order.schedule));
        // Rule VS1: all members of a set get a backup, or none.
        let is_skipped = snapshots
            .iter()
            .all(|(id, layer)| self.is_unchanged(order, *id, *layer))
            && set
                .as_ref()
                .is_none_or(|set| self.is_set_complete(set, &order.schedule));
        if let Some(set) = set.filter(|_| !is_skipped) {
            let taken = snapshots.iter().map(|(id, _)| *id).collect();
            self.open_set(request, set.name, taken, &details.omitted);
        }
        let mut jobs = Vec::new();
        for (id, layer) in snapshots {
            if is_skipped {
                self.note_unchanged(time_ms, order, id);
                self.expire_snapshot(id, layer);
                continue;
            }
            let owner = Some(id);
            let volume = self.volumes[&id].name.clone();
            jobs.push((
                JobSpec {
                    owner,
                    volume,
                    ..order.clone()
                },
                Some(layer),
            ));
        }
        self.queue(time_ms, by, request, jobs);
    }

    /// Returns whether the snapshot `layer` of volume `id` has the same contents as the last backup of the requesting
    /// schedule. The new backup is then skipped, so that identical copies of an unchanged volume do not push older
    /// backups out of retention.
    fn is_unchanged(&self, order: &JobSpec, id: VolumeId, layer: Layer) -> bool {
        let content = content_of(&self.volumes[&id].history.snapshots[&layer]);
        let series = self
            .backups
            .series_in(&order.store, id)
            .filter(|it| it.failing().is_none());
        let saved = series.and_then(|it| it.scheduled.get(&order.schedule));
        content.is_some() && saved.is_some_and(|it| it.content == content)
    }

    /// Records that volume `id` still matches the last backup of the requesting schedule at `time_ms`.
    fn note_unchanged(&mut self, time_ms: u64, order: &JobSpec, id: VolumeId) {
        let series = self.backups.series_mut(&order.store, id).expect("it has a backup");
        let saved = series.scheduled.get_mut(&order.schedule).expect("it has a backup");
        saved.time_ms = time_ms;
        if let Some(last) = series.last.as_mut().filter(|last| last.content == saved.content) {
            last.time_ms = time_ms;
        }
    }

    pub(super) fn queue(&mut self, time_ms: u64, by: &str, request: RequestId, jobs: Vec<(JobSpec, Option<Layer>)>) {
        // Backup names are timestamps in whole seconds, and must be unique within a series. Backups of the same instant
        // share one name.
        let known = jobs
            .iter()
            .filter_map(|(order, _)| self.backups.series_in(&order.store, order.owner?));
        let named_ms = known
            .map(|series| series.named_ms.saturating_add(1000))
            // A name from a clock that was ahead must not date all later backups.
            .filter(|next_ms| next_ms.saturating_sub(time_ms) <= BACKUP_NAME_LEAD_MS)
            .fold(time_ms, u64::max);
        // Rule VS7: the size of a set includes the members that it leaves out, so a restore finds it incomplete.
        let requested = jobs.len() + jobs.first().map_or(0, |(order, _)| order.omitted_volumes.into());
        let group_volumes = self.sets.open.get(&request).map_or(requested, |it| it.volumes.len()) as u32;
        for (mut order, snapshot) in jobs {
            order.full |= self.needs_full_backup(&order);
            self.backups.last_job += 1;
            let id = self.backups.last_job;
            let new = || Store {
                number: id,
                since_ms: time_ms,
                ..Store::default()
            };
            let number = self.backups.stores.get_or_insert_with(order.store.clone(), new).number;
            if let (JobKind::Backup, Some(owner)) = (order.kind, order.owner) {
                let new = || Series {
                    since_ms: time_ms,
                    ..Series::default()
                };
                let series = self.backups.series.get_or_insert_with((owner, number), new);
                series.named_ms = named_ms;
                if !order.schedule.is_empty() && series.schedules.len() < SERIES_SCHEDULES_MAX {
                    series.schedules.insert(order.schedule.clone());
                }
                order.backup = utc_stamp(named_ms);
                self.take_back_identity(time_ms, &order);
            }
            if !by.is_empty() {
                self.log_event(order.event(
                    time_ms,
                    EventDetails::JobQueued {
                        job: order.job_name(id),
                    },
                ));
            }
            let job = Job {
                spec: order,
                request,
                group_volumes,
                snapshot,
                partial: None,
                creator: by.to_string(),
                created_ms: time_ms,
                end: None,
                instant: None,
            };
            self.backups.open.insert(id, job);
        }
    }
}

impl JobSpec {
    pub(super) fn event(&self, time_ms: u64, details: EventDetails) -> Event {
        let volume = &self.volume;
        // An event that mentions two tenants is shown to neither.
        let tenant = Some(tenant_of(volume)).filter(|own| self.target().is_none_or(|name| tenant_of(name) == *own));
        Event {
            name: volume.clone(),
            volume: self.owner.filter(|id| *id != METADATA_ID && tenant.is_some()),
            tenant: tenant.unwrap_or_default().to_string(),
            ..Event::new(time_ms, details)
        }
    }

    /// Returns the fields that identify job `id` in an event.
    pub(super) fn job_name(&self, id: u64) -> JobName {
        JobName {
            id,
            kind: self.kind,
            store: self.store.clone(),
            volume: self.volume.clone(),
            backup: self.backup.clone(),
            target: self.target().map(|name| name.to_string()),
        }
    }
}
