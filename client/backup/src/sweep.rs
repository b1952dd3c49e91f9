//! The sweep, which is the garbage collection of a backup series (one volume's backups in a store). It deletes objects
//! that no backup needs (BK8 to BK10), and checks that the needed ones exist with the right length (BK12).

use std::time::Duration;

use cairn_proto::planted::Planted;

use crate::fetch::{Lister, SeriesFolder};
use crate::format::FormatError;
use crate::format::names::ObjectId;
use crate::limits::{PIN_LIFETIME, RUN_ABANDONED_AFTER, STORE_REQUESTS_MAX};
use crate::reachable::ReachableSet;
use crate::run::{Entry, Log};
use crate::window::Window;
use crate::{Damage, ErrorKind, Result, RunId, Series, Store};

/// Result of sweeping (garbage-collecting) the backups of one volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SweepReport {
    /// If set, the reason why garbage collection could not safely delete anything.
    pub skipped: Option<String>,
    /// Number of objects that garbage collection deleted, including entries of the backups' change log.
    pub deleted_objects: u64,
    /// Total size in bytes of the deleted data and index objects.
    pub deleted_bytes: u64,
    /// Total size in bytes of the data and index objects that remain in the store.
    pub kept_bytes: u64,
    /// Name of the series' volume, if the sweep spares backups whose catalogs were lost: see [`Store::give_up_lost`].
    pub lost_backups_of: Option<String>,
    /// Time since the highest run began, if it has no catalog. Its job may be dead: see [`Store::abandon_runs`].
    pub open_run_age: Option<Duration>,
    /// Time since the last checkpoint of an unfinished backup, if there is one.
    pub unfinished_age: Option<Duration>,
    /// Objects needed by listed backups that are missing or damaged. Pass them to [`Store::record_damage`].
    pub damage: Vec<Damage>,
}

impl Store {
    /// Garbage-collects the backups of one volume: deletes the objects of `series` that no listed backup has referenced
    /// within the last `grace` period. Safe to run concurrently with any other job.
    pub async fn sweep(&self, series: Series, grace: Duration) -> Result<SweepReport> {
        self.check_writable()?;
        let folder = self.folder(series.id);
        let mut sweep = Sweep {
            folder,
            reachable: ReachableSet::default(),
            deletes: Window::new(STORE_REQUESTS_MAX),
            spared_below: None,
            report: SweepReport::default(),
        };
        let mut log = folder.log(None).await?;
        let top = folder.latest_catalog(&log, series.confirmed).await?;
        let now = self.sweep_time(&log, grace).await?;
        let age = |entry: &Entry| Duration::from_millis(now.saturating_sub(entry.stamp_unix_ms));
        let open_run_age = |log: &Log| log.entries.back().filter(|last| !last.is_catalog).map(age);
        let Some(mut top) = top else {
            // Without a catalog, the leftovers of a failed first run cannot be distinguished from backups whose log was
            // lost.
            return Ok(SweepReport {
                skipped: Some("the backup series has no catalog".to_string()),
                open_run_age: open_run_age(&log),
                ..sweep.report
            });
        };
        if open_run_age(&log).is_some_and(|age| age > RUN_ABANDONED_AFTER) {
            // Supersede the abandoned run with an empty one. Otherwise the last run of a deleted volume could block the
            // sweep forever.
            let run = self.change(series, &|_| Ok(())).await?.run;
            log = folder.log(None).await?;
            top = folder
                .latest_catalog(&log, Some(run))
                .await?
                .ok_or_else(|| folder.superseded())?;
        }
        sweep.report.open_run_age = open_run_age(&log);
        // A sweep may have deleted the checkpoint's own catalog. The next entry is then the best estimate.
        let since = |run: RunId| log.entries.iter().find(|entry| entry.is_catalog && entry.run >= run);
        sweep.report.unfinished_age = top.unfinished.and_then(|it| since(it.run)).map(age);
        // The floor is the catalog that was the latest when the grace period began.
        let is_old = |entry: &Entry| age(entry) >= grace || self.has_bug(Planted::SweepWithoutGrace);
        let mut floor = log
            .entries
            .iter()
            .rfind(|entry| entry.is_catalog && is_old(entry))
            .map(|entry| entry.run);
        sweep.reachable.add(folder, top.manifests()).await?;
        sweep.report.skipped = sweep.unreadable();
        if log.highest() != log.latest_catalog && !self.has_bug(Planted::SweepUnsettled) {
            sweep.report.skipped = Some("another job on this backup series has started and not finished".to_string());
        }
        if let Some(floor) = floor
            && sweep.report.skipped.is_none()
        {
            sweep.report.skipped = sweep.keep_older(&log, floor).await?;
        }
        if sweep.report.skipped.is_none() {
            sweep.report.skipped = sweep.keep_pinned(&log, now).await?;
        }
        floor = floor.filter(|_| sweep.report.skipped.is_none());
        sweep.spared_below = log.losses.spared_below(now, grace);
        sweep.report.lost_backups_of = log.losses.unreleased().map(|_| top.owner.name.clone());
        sweep.delete_below(&log, floor).await?;
        while let Some((id, _)) = sweep.reachable.pop() {
            sweep.reachable.record_damage(id, FormatError::Missing);
        }
        // A command without a cluster may have recorded damage. The cluster learns of it only from this report (BI4).
        for id in top.damaged.keys() {
            sweep.reachable.record_damage(*id, FormatError::Recorded);
        }
        sweep.report.damage = folder.locate(&top, &sweep.reachable.damaged).await?;
        Ok(sweep.report)
    }

    /// Returns the time by the store's clock, in Unix milliseconds. If a full store refuses the probe, returns the time
    /// of the newest entry in `log`, which is earlier and therefore only keeps more objects (SF4).
    async fn sweep_time(&self, log: &Log, grace: Duration) -> Result<u64> {
        let probed = match grace.is_zero() {
            true => self.now_unix_ms().await,
            false => self.with_reserve(|| self.now_unix_ms()).await,
        };
        match probed {
            Err(error) if error.kind == ErrorKind::StoreFull => {
                Ok(log.entries.back().map_or(0, |entry| entry.stamp_unix_ms))
            }
            probed => probed,
        }
    }
}

struct Sweep<'a> {
    folder: SeriesFolder<'a>,
    reachable: ReachableSet,
    deletes: Window<'a, ()>,
    /// The objects of lower runs stay, because lost catalogs may have named them (BK17).
    spared_below: Option<RunId>,
    report: SweepReport,
}

impl Sweep<'_> {
    /// Returns an error message if one of a backup's index objects was unreadable. Garbage collection then does not
    /// know all the objects that are needed, so it may delete nothing (BK9).
    fn unreadable(&self) -> Option<String> {
        let (id, error) = self.reachable.damaged.first_key_value()?;
        let reason = format!("can't read {}: {error}", id.name(self.folder.series));
        (!self.folder.store.has_bug(Planted::SweepFailsOpen)).then_some(reason)
    }

    /// Protects recently deleted backups from garbage collection: marks every object referenced by any version of the
    /// backup list that was current during the grace period. `floor` is the id of the oldest such version. Returns an
    /// error message if a backup list or index object is unreadable.
    async fn keep_older(&mut self, log: &Log, floor: RunId) -> Result<Option<String>> {
        for entry in &log.entries {
            if entry.is_catalog && entry.run >= floor && Some(entry.run) != log.latest_catalog {
                match self.folder.catalog(entry.run).await? {
                    Ok(catalog) => self.reachable.add(self.folder, catalog.manifests()).await?,
                    Err(error) => {
                        return Ok(Some(format!(
                            "can't read {}: {error}",
                            entry.run.catalog_name(self.folder.series)
                        )));
                    }
                }
            }
        }
        Ok(self.unreadable())
    }

    /// Marks the objects of the pinned backups, and deletes the pins that have expired by `now_unix_ms` (IR5). Returns
    /// an error message if an index object is unreadable.
    async fn keep_pinned(&mut self, log: &Log, now_unix_ms: u64) -> Result<Option<String>> {
        let mut runs = Vec::new();
        for pin in &log.pins {
            if Duration::from_millis(now_unix_ms.saturating_sub(pin.stamp_unix_ms)) >= PIN_LIFETIME {
                self.delete(pin.name.clone()).await?;
            } else if !self.folder.store.has_bug(Planted::SweepIgnoresPins) {
                runs.push(pin.run);
            }
        }
        self.deletes.finish().await?;
        runs.dedup();
        self.reachable.add(self.folder, runs).await?;
        Ok(self.unreadable())
    }

    /// Sweep phase of garbage collection: deletes the change log entries and unneeded objects written before `floor`,
    /// the oldest version of the backup list that must be kept. `None` deletes nothing. Afterwards `reachable` holds
    /// only the needed objects that are missing from the store.
    async fn delete_below(&mut self, log: &Log, floor: Option<RunId>) -> Result<()> {
        let SeriesFolder { store, series } = self.folder;
        let spared_below = self.spared_below;
        // Delete log entries first, so that `--as-of` never finds a catalog whose data is gone.
        for entry in &log.entries {
            if (spared_below..floor).contains(&Some(entry.run)) {
                let name = if entry.is_catalog {
                    RunId::catalog_name
                } else {
                    RunId::begin_name
                };
                self.delete(name(entry.run, series)).await?;
            }
        }
        self.deletes.finish().await?;
        let prefix = format!("{series}/data/");
        let mut listing = Lister::new(&*store.objects, &prefix, None);
        while let Some(object) = self.deletes.drive_while(listing.next()).await? {
            let Some(id) = ObjectId::from_name(series, &object.name) else {
                continue;
            };
            let found = object.length;
            match self.reachable.remove(id).map(u64::from) {
                None if Some(id.run) < spared_below => {}
                None if floor.is_some_and(|floor| id.run < floor || store.has_bug(Planted::SweepHigherRuns)) => {
                    self.report.deleted_bytes = self.report.deleted_bytes.saturating_add(found);
                    self.delete(object.name).await?;
                    continue;
                }
                Some(expected) if expected != found => self
                    .reachable
                    .record_damage(id, FormatError::Length { found, expected }),
                _ => {}
            }
            self.report.kept_bytes = self.report.kept_bytes.saturating_add(found);
        }
        self.deletes.finish().await?;
        if floor.is_some() && spared_below.is_none() {
            self.folder.delete_markers(&log.losses).await?;
        }
        Ok(())
    }

    async fn delete(&mut self, name: String) -> Result<()> {
        let objects = &self.folder.store.objects;
        self.report.deleted_objects += 1;
        self.deletes.push(0, async move { objects.delete(&name).await });
        self.deletes.wait_for_room().await
    }
}
