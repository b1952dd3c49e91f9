//! Damage that a job meets while it has another purpose than to look for it (BI4).

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_proto::planted::Planted;

use crate::format::FormatError;
use crate::format::names::ObjectId;
use crate::limits::DAMAGED_OBJECTS_MAX;
use crate::{Damage, Result, SeriesId, Store};

type DamagedObjects = BTreeMap<SeriesId, BTreeMap<ObjectId, FormatError>>;

/// The damaged objects that restores, comparisons and backups have met, and that nobody has recorded yet.
#[derive(Default)]
pub(crate) struct Findings(Mutex<DamagedObjects>);

impl Findings {
    fn lock(&self) -> MutexGuard<'_, DamagedObjects> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Store {
    /// Remembers a damaged object for [`take_findings`](Self::take_findings). Ignores damage in a past state of the
    /// store, which says nothing about the present one.
    pub(crate) fn note_damage(&self, series: SeriesId, id: ObjectId, error: FormatError) {
        if self.as_of_unix_ms.is_some() || self.has_bug(Planted::FindingsDropped) {
            return;
        }
        let mut all = self.findings.lock();
        let objects = all.entry(series).or_default();
        if objects.len() < DAMAGED_OBJECTS_MAX {
            objects.entry(id).or_insert(error);
        }
    }

    /// Returns the series in which jobs on this handle or its clones have met damage.
    pub fn series_with_findings(&self) -> Vec<SeriesId> {
        self.findings.lock().keys().copied().collect()
    }

    /// Returns the damage that jobs have met in `series`, and forgets it. Pass it to
    /// [`record_damage`](Self::record_damage). Omits objects that no listed backup needs: a sweep may have deleted
    /// them while the job was reading.
    ///
    /// # Errors
    /// A request fails, or the catalog can't be read.
    pub async fn take_findings(&self, series: SeriesId) -> Result<Vec<Damage>> {
        let objects = self.findings.lock().remove(&series).unwrap_or_default();
        match self.catalog(series.into()).await? {
            Some(catalog) => self.folder(series).locate(&catalog, &objects).await,
            None => Ok(Vec::new()),
        }
    }
}
