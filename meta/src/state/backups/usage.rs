//! The bytes that each series occupies in its store, and the free space of each store, as movers last measured them.
//!
//! Records are keyed by the series id in the store, not by a volume id. They therefore outlive their volume, as the
//! backups do. Only a sweep that no longer finds the series, or the removal of the store, removes a record.

use std::collections::BTreeMap;

use super::{JobKind, JobSpec, QueueJob, no_job, tenant_of};
use crate::limits::{MEASURED_SERIES_MAX, STORE_FREE_BYTES_MIN, STORE_FREE_PERCENT_MIN};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::history::RequestId;
use crate::state::{Outcome, Refusal, State};

tables! {
    /// The sizes of all backup stores, and the requests to free their space early.
    pub struct Usage {
        /// Totals by store name.
        stores: Map<String, StoreUsage>,
        /// Sizes by store name and series id, each with the id of the newest job at the time of the measurement.
        series: Map<(String, String), (SeriesUsage, u64)>,
        /// Grace periods in milliseconds that override those of the stores, by the id of the sweep job.
        graces: BTreeMap<u64, u64>,
    }
}

record! {
    /// The totals of one backup store.
    #[derive(Default)]
    pub struct StoreUsage {
        /// Stored bytes by tenant. The empty name holds those of all other series.
        pub tenants: BTreeMap<String, u64>,
        /// The limits of the store's size.
        pub space: StoreSpace,
    }
}

record! {
    /// The known limits of a backup store's size.
    #[derive(Default)]
    pub struct StoreSpace {
        /// Free and total bytes of a directory's file system.
        pub file_system: Option<(u64, u64)>,
        /// The `capacity` in the mover's configuration, in bytes.
        pub capacity_bytes: Option<u64>,
    }
}

record! {
    /// The size of one series in its store.
    #[derive(Default)]
    pub struct SeriesUsage {
        /// Full name of the volume that owns the series. Empty if it is unknown.
        pub volume: String,
        /// Bytes of all its data objects, including those that no backup needs.
        pub stored_bytes: u64,
        /// A committed run. Only a sweep changes the objects of the runs up to this one, so the measurement after a
        /// backup does not list them again. Empty if there is none.
        pub settled_run: String,
        /// The part of `stored_bytes` that belongs to the runs up to `settled_run`.
        pub settled_bytes: u64,
    }
}

record! {
    /// Command that records the sizes that a mover has measured during a job. Idempotent.
    #[derive(Default)]
    pub struct NoteUsage {
        /// Id of the open job, which identifies the store.
        pub job: u64,
        /// Sizes by series id.
        pub series: BTreeMap<String, SeriesUsage>,
        /// The limits of the store's size.
        pub space: StoreSpace,
        /// Whether the job has now measured every series in the store.
        pub is_complete: bool,
    }
}

record! {
    /// Command that queues a sweep with its own grace period. Idempotent by request id.
    pub struct QueueSweep {
        /// Request id, used to recognise retries.
        pub request: RequestId,
        /// Name of the store.
        pub store: String,
        /// The grace period in milliseconds.
        pub grace_ms: u64,
    }
}

impl StoreUsage {
    /// Returns the bytes of all series in the store.
    pub fn stored_bytes(&self) -> u64 {
        self.tenants.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }

    /// Returns the bytes that the store can still take, or `None` if it has no known limit.
    pub fn free_bytes(&self) -> Option<u64> {
        let capacity = self.space.capacity_bytes;
        let below_capacity = capacity.map(|bytes| bytes.saturating_sub(self.stored_bytes()));
        let on_disk = self.space.file_system.map(|(free, _)| free);
        below_capacity.into_iter().chain(on_disk).min()
    }

    /// Returns whether the store is about to run out of space. The free space is compared with the size of the backups,
    /// because a small store on a large, shared file system is not in danger when that is 90 % full.
    pub fn is_nearly_full(&self) -> bool {
        let Some(free) = self.free_bytes() else { return false };
        let margin = |bytes: u64| bytes / 100 * STORE_FREE_PERCENT_MIN;
        let is_disk_low = |(free, total)| free < margin(total).min(STORE_FREE_BYTES_MIN);
        free < margin(self.stored_bytes().saturating_add(free)) || self.space.file_system.is_some_and(is_disk_low)
    }
}

impl Usage {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let Usage {
            // Derived: movers measure the stores again.
            stores: _,
            series: _,
            // Lost with the jobs.
            graces,
        } = self;
        graces.clear();
    }

    /// Returns the totals of `store`, or `None` if no mover has measured it.
    pub fn totals(&self, store: &str) -> Option<&StoreUsage> {
        self.stores.get(store)
    }

    /// Returns the bytes of all series in `store`, or `None` if no mover has measured it.
    pub fn of_store(&self, store: &str) -> Option<u64> {
        self.totals(store).map(StoreUsage::stored_bytes)
    }

    /// Returns the bytes that the series of `tenant` occupy in `store`, including those of deleted volumes.
    pub fn of_tenant(&self, store: &str, tenant: &str) -> u64 {
        let bytes = self.totals(store).and_then(|it| it.tenants.get(tenant));
        bytes.copied().unwrap_or(0)
    }

    /// Returns the bytes that the series with the id `series` occupies in `store`, if it has a record.
    pub fn of_series(&self, store: &str, series: &str) -> Option<u64> {
        self.measurement(store, series).map(|it| it.stored_bytes)
    }

    /// Returns the last measurement of the series with the id `series` in `store`.
    pub fn measurement(&self, store: &str, series: &str) -> Option<&SeriesUsage> {
        let record = self.series.get(&(store.to_string(), series.to_string()));
        record.map(|(usage, _)| usage)
    }

    /// Returns the grace period in milliseconds that was requested for the sweep `job`, if any.
    pub(crate) fn grace_of(&self, job: u64) -> Option<u64> {
        self.graces.get(&job).copied()
    }

    /// Replaces the record of a series, and updates the totals. A size of zero removes the record.
    fn set(&mut self, store: &str, series: &str, mut usage: SeriesUsage, last_job: u64) {
        let key = (store.to_string(), series.to_string());
        let tenants = &mut self
            .stores
            .get_or_insert_with(key.0.clone(), StoreUsage::default)
            .tenants;
        if let Some((old, _)) = self.series.remove(&key) {
            let tenant = tenant_of(&old.volume);
            if let Some(rest) = tenants.remove(tenant).filter(|bytes| *bytes > old.stored_bytes) {
                tenants.insert(tenant.to_string(), rest - old.stored_bytes);
            }
            if usage.volume.is_empty() {
                usage.volume = old.volume;
            }
        }
        if usage.stored_bytes > 0 && self.series.len() < MEASURED_SERIES_MAX {
            let total = tenants.entry(tenant_of(&usage.volume).to_string()).or_default();
            *total = total.saturating_add(usage.stored_bytes);
            self.series.insert(key, (usage, last_job));
        }
    }

    /// Removes the records of the series in `store` that were last measured before `job` was queued.
    fn remove_older(&mut self, store: &str, job: u64) {
        let from = self.series.range((store.to_string(), String::new())..);
        let own = from.take_while(|((name, _), _)| name == store);
        let older = own.filter(|(_, (_, last_job))| *last_job < job);
        for series in Vec::from_iter(older.map(|((_, series), _)| series.clone())) {
            self.set(store, &series, SeriesUsage::default(), job);
        }
    }

    pub(super) fn forget(&mut self, store: &str) {
        self.remove_older(store, u64::MAX);
        self.stores.remove(store);
    }
}

impl State {
    pub(in crate::state) fn note_usage(&mut self, command: &NoteUsage) -> Result<Outcome, Refusal> {
        let backups = &self.backups;
        let job = backups.open.get(&command.job).ok_or_else(|| no_job(command.job))?;
        let store = &job.spec.store;
        let usage = &mut self.store_usage;
        usage
            .stores
            .get_or_insert_with(store.clone(), StoreUsage::default)
            .space = command.space.clone();
        for (series, measured) in &command.series {
            usage.set(store, series, measured.clone(), backups.last_job);
        }
        if command.is_complete {
            usage.remove_older(store, command.job);
        }
        if job.spec.kind == JobKind::Sweep {
            let store = store.clone();
            for (series, measured) in &command.series {
                self.note_outside_change(&store, series, measured);
            }
        }
        Ok(Outcome::Done)
    }

    /// Makes the schedules back a volume up again if its series has a newer run than this cluster has confirmed. That
    /// run may have deleted the backup for which the schedules skip the idle volume (rule ID7).
    fn note_outside_change(&mut self, store: &str, series_id: &str, measured: &SeriesUsage) {
        let Some(id) = self.names.get(&measured.volume).copied() else {
            return;
        };
        let series = self.backups.series_in(store, id);
        let has_newer_run = series.is_some_and(|it| it.id == series_id && it.run < measured.settled_run);
        // A job commits its run in the store before it reports the run to the cluster.
        let may_be_its_author = |spec: &JobSpec| {
            spec.owner == Some(id)
                && spec.store == store
                && matches!(spec.kind, JobKind::Backup | JobKind::Delete | JobKind::Expire)
        };
        if has_newer_run && !self.backups.open.values().any(|job| may_be_its_author(&job.spec)) {
            let series = self.backups.series_mut(store, id);
            series.expect("it was just found").mark_incomplete();
        }
    }

    pub(in crate::state) fn queue_sweep(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &QueueSweep,
    ) -> Result<Outcome, Refusal> {
        let spec = Box::new(JobSpec {
            kind: JobKind::Sweep,
            store: command.store.clone(),
            ..JobSpec::default()
        });
        let request = command.request;
        let last_job = self.backups.last_job;
        let outcome = self.queue_job(time_ms, by, &QueueJob { request, spec })?;
        let backups = &self.backups;
        self.store_usage.graces.retain(|id, _| backups.open.contains_key(id));
        if backups.last_job > last_job {
            self.store_usage.graces.insert(backups.last_job, command.grace_ms);
        }
        Ok(outcome)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    pub(crate) fn measured(volume: &str, stored_bytes: u64) -> SeriesUsage {
        SeriesUsage {
            volume: volume.into(),
            stored_bytes,
            ..SeriesUsage::default()
        }
    }

    #[test]
    fn backup_usage_totals_track_growth_renames_and_removed_series() {
        let mut usage = Usage::default();
        let totals = |usage: &Usage| ["a", "b", ""].map(|tenant| usage.of_tenant("s3", tenant));
        usage.set("s3", "1", measured("a/v", 10), 1);
        usage.set("s3", "2", measured("a/w", 5), 2);
        usage.set("s3", "3", measured("v", 1), 2);
        usage.set("s4", "1", measured("a/v", 100), 2);
        assert_eq!(totals(&usage), [15, 0, 1]);

        // A series whose catalog is unreadable keeps its tenant.
        usage.set("s3", "1", measured("", 20), 3);
        usage.set("s3", "2", measured("b/w", 5), 4);
        assert_eq!(totals(&usage), [20, 5, 1]);

        usage.remove_older("s3", 3);
        assert_eq!((usage.of_store("s3"), usage.of_series("s3", "3")), (Some(25), None));
        usage.forget("s3");
        assert_eq!((usage.of_store("s3"), usage.of_store("s4")), (None, Some(100)));
        assert_eq!(usage.series.len(), 1);
    }

    #[test]
    fn store_is_nearly_full_only_if_free_space_is_small_relative_to_its_backups_or_tiny() {
        let is_nearly_full = |stored, file_system, capacity_bytes| {
            let usage = StoreUsage {
                tenants: [(String::new(), stored)].into(),
                space: StoreSpace {
                    file_system,
                    capacity_bytes,
                },
            };
            usage.is_nearly_full()
        };
        assert!(!is_nearly_full(900 * GIB, None, None));
        assert!(!is_nearly_full(800 * GIB, None, Some(1000 * GIB)));
        assert!(is_nearly_full(900 * GIB, None, Some(1000 * GIB)));
        assert!(is_nearly_full(900 * GIB, Some((100 * GIB, 1000 * GIB)), None));
        assert!(!is_nearly_full(GIB, Some((10 * GIB, 1000 * GIB)), None));
        assert!(is_nearly_full(0, Some((GIB / 2, 1000 * GIB)), None));
        assert!(!is_nearly_full(0, Some((GIB / 2, GIB)), None));
    }
}
