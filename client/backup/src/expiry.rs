//! Drops the backups of a schedule without adding one: by their age, or because their volume is deleted (BK11).

use cairn_proto::units::utc;

use crate::error::{Error, ErrorKind, Result};
use crate::format::catalog::{Catalog, Owner};
use crate::limits::CLOCK_ERROR_MS;
use crate::series::{Retention, Series};
use crate::store::Store;

/// Selects the backups of a schedule that have expired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Expiry {
    /// The backups that the retention does not keep.
    Outdated(Retention),
    /// All backups, because their volume no longer exists.
    All,
}

/// Fails if the cluster's time `now_ms` is so far ahead of the store's that no backup may be deleted by it (BK18).
fn check_clock(now_ms: Option<u64>, store_unix_ms: u64) -> Result<()> {
    let Some(now_ms) = now_ms.filter(|it| it.saturating_sub(store_unix_ms) > CLOCK_ERROR_MS) else {
        return Ok(());
    };
    let what = format!(
        "no backups expire by time, because the cluster's clock ({}) is ahead of the store's ({})",
        utc(now_ms),
        utc(store_unix_ms)
    );
    Err(Error::new(ErrorKind::Refused, what).hint("Correct the clock that is wrong."))
}

/// Makes `retention` keep all that only its age could drop from `catalog`, if the store's clock contradicts the
/// cluster's. Returns a warning then.
pub(crate) fn distrust_clock(
    retention: &mut Option<Retention>,
    catalog: &Catalog,
    store_unix_ms: u64,
) -> Option<String> {
    let rules = &mut retention.as_mut()?.rules;
    let error = check_clock(rules.now_ms, store_unix_ms).err()?;
    rules.now_ms = None;
    let has_time_rules = !rules.is_empty();
    // The backups of another cluster are spared for a time (ID3).
    let has_foreign = catalog.backups.iter().any(|it| catalog.is_foreign(it));
    retention.take_if(|_| has_foreign);
    (has_time_rules || has_foreign).then(|| error.to_string())
}

impl Store {
    /// Drops the backups of `schedule` that have expired, and returns the new catalog and their names. Writes nothing
    /// and returns `None` if none has expired, or if `owner` no longer owns the series.
    ///
    /// # Errors
    /// [`ErrorKind::Refused`] if `now_ms`, the Unix time by which they have expired, is ahead of the store's clock.
    pub async fn expire(
        &self,
        series: Series,
        owner: &Owner,
        schedule: &str,
        expiry: &Expiry,
        now_ms: Option<u64>,
    ) -> Result<Option<(Catalog, Vec<String>)>> {
        let Some(mut latest) = self.catalog(series).await? else {
            return Ok(None);
        };
        let mut dropped = latest.expire(owner, schedule, expiry);
        if dropped.is_empty() {
            return Ok(None);
        }
        // The run decides again from its own parent: a take-over or a finding of damage may have come in between.
        let folder = self.folder(series.id);
        let run = || async {
            let (mut catalog, store_unix_ms) = folder.begin_dated(Some(latest.run), false, &|_| Ok(())).await?;
            let checked = check_clock(now_ms, store_unix_ms);
            if checked.is_ok() {
                catalog.expire(owner, schedule, expiry);
            }
            // A run without a catalog would block the sweep.
            folder.commit(&mut catalog).await?;
            checked.map(|()| catalog)
        };
        let catalog = self.with_reserve(run).await?;
        dropped.retain(|name| catalog.find(name).is_err());
        Ok(Some((catalog, dropped)))
    }
}

impl Catalog {
    /// Removes the backups of `schedule` that have expired, and returns their names. Removes none unless `owner` owns
    /// the series: after a take-over, the backups belong to a volume that exists.
    pub fn expire(&mut self, owner: &Owner, schedule: &str, expiry: &Expiry) -> Vec<String> {
        if (self.owner.cluster, self.owner.volume) != (owner.cluster, owner.volume) {
            return Vec::new();
        }
        let all = self.backups.iter();
        let own = Vec::from_iter(all.filter(|it| it.label.schedule.as_deref() == Some(schedule)));
        let mut dropped = match expiry {
            Expiry::Outdated(retention) => retention.outdated(&own),
            Expiry::All => own.iter().map(|it| it.label.name.clone()).collect(),
        };
        // A drill on a second cluster must not delete the backups that production has made.
        dropped.retain(|name| own.iter().any(|it| it.label.name == *name && !self.is_foreign(it)));
        self.backups.retain(|it| !dropped.contains(&it.label.name));
        if *expiry == Expiry::All {
            self.unfinished = None;
        }
        dropped
    }
}
