//! Forces a full backup after damage that the store's catalog does not name (rule BI4). An incremental backup would
//! refer to the damaged objects again.
//!
//! The request is an entry in [`Store::needs_full_backup`](super::Store::needs_full_backup). A backup that is queued
//! while the entry exists is a full one, and its success removes the entry.

use std::collections::BTreeSet;

use cairn_api::limits::DAMAGED_SERIES_MAX;

use super::{FinishJob, JobKind, JobSpec};
use crate::state::State;

impl State {
    /// Returns whether the job `spec` is a backup that must share no data with earlier ones.
    pub(super) fn needs_full_backup(&self, spec: &JobSpec) -> bool {
        let store = self.backups.stores.get(&spec.store);
        self.series_backed_up_by(spec)
            .zip(store)
            .is_some_and(|(series, store)| store.needs_full_backup.contains_key(&series))
    }

    /// Records the requests for full backups with which the job `spec` has ended.
    ///
    /// A verification of the whole store drops only the requests that no volume can fulfil. It does not compare backups
    /// with their volumes, so it passes a wrong backup, on which the next increment would then build.
    pub(super) fn request_full_backups(&mut self, spec: &JobSpec, is_read: bool, finish: &FinishJob) {
        let has_verified_store =
            is_read && spec.kind == JobKind::Verify && spec.backup.is_empty() && spec.series.is_empty();
        if !has_verified_store && finish.needs_full_backup.is_empty() {
            return;
        }
        let store = self.backups.stores.get_mut(&spec.store).expect("invariant 4");
        let in_store = self.backups.series.iter().filter(|(key, _)| key.1 == store.number);
        let owned = BTreeSet::from_iter(in_store.map(|(_, series)| &series.id));
        let requests = &mut store.needs_full_backup;
        if has_verified_store {
            requests.retain(|series, _| owned.contains(series));
        }
        for (series, damage) in &finish.damage {
            // The number of volumes bounds their own series. A mover could make up any number of others.
            let has_room = owned.contains(series) || requests.len() < DAMAGED_SERIES_MAX;
            if finish.needs_full_backup.contains(series) && has_room {
                requests.insert(series.clone(), damage.clone());
            }
        }
    }

    /// Removes the request for a full backup that the successful job `spec` has fulfilled.
    pub(super) fn note_full_backup(&mut self, spec: &JobSpec) {
        if let Some(series) = self.series_backed_up_by(spec).filter(|_| spec.full)
            && let Some(store) = self.backups.stores.get_mut(&spec.store)
        {
            store.needs_full_backup.remove(&series);
        }
    }

    fn series_backed_up_by(&self, spec: &JobSpec) -> Option<String> {
        let series = self.backups.series_in(&spec.store, spec.owner?)?;
        (spec.kind == JobKind::Backup).then(|| series.id.clone())
    }
}
