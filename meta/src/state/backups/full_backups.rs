//! Forces a full backup after damage that the store's catalog does not name (rule BI4). An incremental backup would
//! refer to the damaged objects again.
//!
//! The request is an additional entry in [`Store::damaged`](super::Store::damaged). A backup that is queued while the
//! entry exists is a full one, and its success removes the entry.

use super::{JobKind, JobSpec};
use crate::state::State;

const SUFFIX: &str = "/full";

/// Returns the key of the entry that requests a full backup of `series`.
pub(crate) fn full_backup_key(series: &str) -> String {
    format!("{series}{SUFFIX}")
}

/// Returns the series for which the entry `key` requests a full backup, if it is such an entry.
pub(crate) fn series_of_full_backup_key(key: &str) -> Option<&str> {
    key.strip_suffix(SUFFIX)
}

impl State {
    /// Returns whether the job `spec` is a backup that must share no data with earlier ones.
    pub(super) fn needs_full_backup(&self, spec: &JobSpec) -> bool {
        let store = self.backups.stores.get(&spec.store);
        self.full_backup_key_of(spec)
            .zip(store)
            .is_some_and(|(key, store)| store.damaged.contains_key(&key))
    }

    /// Removes the request for a full backup that the successful job `spec` has fulfilled.
    pub(super) fn note_full_backup(&mut self, spec: &JobSpec) {
        if let Some(key) = self.full_backup_key_of(spec).filter(|_| spec.full)
            && let Some(store) = self.backups.stores.get_mut(&spec.store)
        {
            store.damaged.remove(&key);
        }
    }

    fn full_backup_key_of(&self, spec: &JobSpec) -> Option<String> {
        let series = self.backups.series_in(&spec.store, spec.owner?)?;
        (spec.kind == JobKind::Backup).then(|| full_backup_key(&series.id))
    }
}
