//! Keeps the objects of backups whose catalogs the store has lost, until an operator gives them up (BK17).
//!
//! Both markers are empty objects in the log. `RUN.lost` says that this run has continued a series with missing
//! catalogs. `RUN.released` cancels the markers of this run and of all lower ones.

use std::time::Duration;

use bytes::Bytes;

use crate::fetch::SeriesFolder;
use crate::limits::LOG_ENTRIES_MAX;
use crate::{Object, Result, RunId, Series, Store};

const LOST: &str = "lost";
const RELEASED: &str = "released";

/// The markers in the log of a series, each in the order of their runs.
#[derive(Default)]
pub(crate) struct Losses {
    lost: Vec<RunId>,
    /// Each with its time by the store's clock, in Unix milliseconds.
    released: Vec<(RunId, u64)>,
}

impl Losses {
    /// Adds `object`, which is in the log `prefix`, if it is a marker.
    pub(crate) fn note(&mut self, prefix: &str, object: &Object) {
        let name = object.name.strip_prefix(prefix).and_then(|name| name.split_once('.'));
        match name.and_then(|(run, kind)| Some((run.parse().ok()?, kind))) {
            Some((run, LOST)) => {
                // The highest marker spares the most, so it must not be the one that is left out.
                self.lost.truncate(LOG_ENTRIES_MAX - 1);
                self.lost.push(run);
            }
            Some((run, RELEASED)) if self.released.len() < LOG_ENTRIES_MAX => {
                self.released.push((run, object.modified_unix_ms));
            }
            _ => {}
        }
    }

    /// Returns the run below which a sweep at `now_unix_ms` must delete nothing. Like a deletion, a release takes
    /// effect only after the `grace` period.
    pub(crate) fn spared_below(&self, now_unix_ms: u64, grace: Duration) -> Option<RunId> {
        let is_old = |stamp_ms: u64| Duration::from_millis(now_unix_ms.saturating_sub(stamp_ms)) >= grace;
        let released = self.released.iter().rfind(|it| is_old(it.1)).map(|it| it.0);
        self.lost.last().copied().filter(|run| Some(*run) > released)
    }

    /// Returns the highest run with lost catalogs that no operator has given up.
    pub(crate) fn unreleased(&self) -> Option<RunId> {
        self.spared_below(u64::MAX, Duration::ZERO)
    }
}

impl SeriesFolder<'_> {
    fn marker_name(self, run: RunId, kind: &str) -> String {
        format!("{}/log/{run}.{kind}", self.series)
    }

    /// Records that `run` continues the series although catalogs are missing. Must precede the run's catalog.
    pub(crate) async fn spare_lost(self, run: RunId) -> Result<()> {
        self.store.objects.put(&self.marker_name(run, LOST), Bytes::new()).await
    }

    /// Deletes the markers of `losses`, which must spare nothing any more. The releases go last, so that a crash does
    /// not bring a loss back into force.
    pub(crate) async fn delete_markers(self, losses: &Losses) -> Result<()> {
        let lost = losses.lost.iter().map(|run| self.marker_name(*run, LOST));
        let released = losses.released.iter().map(|it| self.marker_name(it.0, RELEASED));
        for name in Vec::from_iter(lost.chain(released)) {
            self.store.objects.delete(&name).await?;
        }
        Ok(())
    }
}

impl Store {
    /// Lets the sweep delete the objects of the backups of `series` whose catalogs were lost. Returns whether it was
    /// sparing any.
    ///
    /// # Errors
    /// The store can't be listed or written.
    pub async fn give_up_lost(&self, series: Series) -> Result<bool> {
        self.check_writable()?;
        let folder = self.folder(series.id);
        let Some(run) = folder.log(None).await?.losses.unreleased() else {
            return Ok(false);
        };
        let name = folder.marker_name(run, RELEASED);
        self.with_reserve(|| self.objects.put(&name, Bytes::new())).await?;
        Ok(true)
    }
}
