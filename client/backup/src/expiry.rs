//! Drops the backups of a schedule without adding one: by their age, or because their volume is deleted (BK11).

use crate::error::Result;
use crate::format::catalog::{Catalog, Owner};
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

impl Store {
    /// Drops the backups of `schedule` that have expired, and returns the new catalog and their names. Writes nothing
    /// and returns `None` if none has expired, or if `owner` no longer owns the series.
    pub async fn expire(
        &self,
        series: Series,
        owner: &Owner,
        schedule: &str,
        expiry: &Expiry,
    ) -> Result<Option<(Catalog, Vec<String>)>> {
        let Some(mut latest) = self.catalog(series).await? else {
            return Ok(None);
        };
        let mut dropped = latest.expire(owner, schedule, expiry);
        if dropped.is_empty() {
            return Ok(None);
        }
        // The run decides again from its own parent: a take-over or a finding of damage may have come in between.
        let edit = |catalog: &mut Catalog| {
            catalog.expire(owner, schedule, expiry);
            Ok(())
        };
        let catalog = self.change(series, &edit).await?;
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
