//! Pins, which protect a backup from the sweep of any cluster while a volume is being filled from it (IR5).

use bytes::Bytes;

use crate::{Object, Result, RunId, SeriesId, Store};

/// One pin in the log of a series.
pub(crate) struct Pin {
    pub(crate) name: String,
    /// The run that has made the pinned backup.
    pub(crate) run: RunId,
    pub(crate) stamp_unix_ms: u64,
}

impl Pin {
    /// Returns `None` if `object`, which is in the log `prefix`, is not a pin.
    pub(crate) fn of(prefix: &str, object: &Object) -> Option<Pin> {
        let (run, _) = object.name.strip_prefix(prefix)?.split_once(".pin.")?;
        Some(Pin {
            name: object.name.clone(),
            run: run.parse().ok()?,
            stamp_unix_ms: object.modified_unix_ms,
        })
    }
}

impl RunId {
    /// Returns the number by which the descriptor of a volume identifies the backup of this run (IR7).
    pub fn tag(&self) -> u64 {
        u128::from_le_bytes(self.random) as u64
    }
}

impl Store {
    /// Pins the backup of `run` for `PIN_LIFETIME`. `user` has the ids of the cluster and the volume that need it.
    ///
    /// # Errors
    /// The backup's manifest can't be read, or the store can't be written.
    pub async fn pin(&self, series: SeriesId, run: RunId, user: SeriesId) -> Result<()> {
        self.check_writable()?;
        // The pin of a backup that is gone would stop the sweep (BK9).
        self.folder(series).required_manifest(run).await?;
        let name = self.random_name(&pin_prefix(series, run, user));
        self.objects.put(&name, Bytes::new()).await
    }

    /// Deletes the pins that [`pin`](Self::pin) has put with the same arguments.
    pub async fn unpin(&self, series: SeriesId, run: RunId, user: SeriesId) -> Result<()> {
        self.check_writable()?;
        let prefix = pin_prefix(series, run, user);
        for pin in self.folder(series).log(Some(run)).await?.pins {
            if pin.name.starts_with(&prefix) {
                self.objects.delete(&pin.name).await?;
            }
        }
        Ok(())
    }

    /// Returns the run of the pinned backup with this `tag`, which a catalog may no longer name.
    pub async fn find_pinned(&self, series: SeriesId, tag: u64) -> Result<Option<RunId>> {
        let log = self.folder(series).log(None).await?;
        Ok(log.pins.iter().map(|pin| pin.run).find(|run| run.tag() == tag))
    }
}

fn pin_prefix(series: SeriesId, run: RunId, user: SeriesId) -> String {
    format!("{series}/log/{run}.pin.{user}.")
}
