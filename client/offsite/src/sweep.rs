//! The sweep, which is the garbage collection of a backup series. It deletes objects that no backup needs (BK8 to
//! BK10), and checks that the needed ones exist with the right length (BK12).

use std::time::Duration;

use cairn_proto::planted::Planted;

use crate::fetch::{Folder, Lister};
use crate::format::Flaw;
use crate::format::names::ObjectId;
use crate::limits::{RUN_ABANDONED_AFTER, STORE_REQUESTS_MAX};
use crate::needed::Needed;
use crate::run::{Entry, Log};
use crate::window::Window;
use crate::{Damage, Result, RunId, Series, Store};

/// Result of sweeping (garbage-collecting) one backup series.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Swept {
    /// If set, the reason why the sweep could not safely delete anything.
    pub skipped: Option<String>,
    /// Number of objects deleted, including log entries.
    pub deleted_objects: u64,
    /// Total size in bytes of the deleted packs, maps and manifests.
    pub deleted_bytes: u64,
    /// Total size in bytes of the remaining packs, maps and manifests.
    pub kept_bytes: u64,
    /// Objects needed by listed backups that are missing or damaged. Pass them to [`Store::record_damage`].
    pub damage: Vec<Damage>,
}

impl Store {
    /// Deletes the objects of a series that no catalog has referenced within the last `grace`. Safe to run concurrently
    /// with any other job.
    pub async fn sweep(&self, series: Series, grace: Duration) -> Result<Swept> {
        self.check_writable()?;
        let folder = self.folder(series.id);
        let mut sweep = Sweep {
            folder,
            needed: Needed::default(),
            deletes: Window::new(STORE_REQUESTS_MAX),
            swept: Swept::default(),
        };
        let mut log = folder.log(None).await?;
        let Some(mut top) = folder.top(&log, series.confirmed).await? else {
            // Without a catalog, the leftovers of a failed first run cannot be distinguished from backups whose log was
            // lost.
            return Ok(Swept {
                skipped: Some("the series has no catalog".to_string()),
                ..sweep.swept
            });
        };
        let now = self.now_unix_ms().await?;
        let age = |entry: &Entry| Duration::from_millis(now.saturating_sub(entry.stamp_unix_ms));
        if log
            .entries
            .back()
            .is_some_and(|last| !last.is_catalog && age(last) > RUN_ABANDONED_AFTER)
        {
            // Supersede the abandoned run with an empty one. Otherwise the last run of a deleted volume could block the
            // sweep forever.
            let run = self.change(series, &|_| Ok(())).await?.run;
            log = folder.log(None).await?;
            top = folder.top(&log, Some(run)).await?.ok_or_else(|| folder.overtaken())?;
        }
        // The floor is the catalog that was the latest when the grace period began.
        let is_old = |entry: &Entry| age(entry) >= grace || self.has_bug(Planted::SweepWithoutGrace);
        let mut floor = log
            .entries
            .iter()
            .rfind(|entry| entry.is_catalog && is_old(entry))
            .map(|entry| entry.run);
        sweep.needed.add(folder, top.manifests()).await?;
        sweep.swept.skipped = sweep.unreadable();
        if log.highest() != log.top && !self.has_bug(Planted::SweepUnsettled) {
            sweep.swept.skipped = Some("a run has begun and not ended".to_string());
        }
        if let Some(floor) = floor
            && sweep.swept.skipped.is_none()
        {
            sweep.swept.skipped = sweep.keep_older(&log, floor).await?;
        }
        floor = floor.filter(|_| sweep.swept.skipped.is_none());
        sweep.delete_below(&log, floor).await?;
        while let Some((id, _)) = sweep.needed.pop() {
            sweep.needed.note(id, Flaw::Missing);
        }
        sweep.swept.damage = folder.locate(&top, &sweep.needed.flaws).await?;
        Ok(sweep.swept)
    }
}

struct Sweep<'a> {
    folder: Folder<'a>,
    needed: Needed,
    deletes: Window<'a, ()>,
    swept: Swept,
}

impl Sweep<'_> {
    /// Returns a message if a manifest or map was unreadable, so that the set of needed objects is incomplete (BK9).
    fn unreadable(&self) -> Option<String> {
        let (id, flaw) = self.needed.flaws.first_key_value()?;
        let reason = format!("can't read {}: {flaw}", id.name(self.folder.series));
        (!self.folder.store.has_bug(Planted::SweepFailsOpen)).then_some(reason)
    }

    /// Marks as needed everything referenced by the catalogs from `floor` up to the latest. Returns a message if any of
    /// it is unreadable.
    async fn keep_older(&mut self, log: &Log, floor: RunId) -> Result<Option<String>> {
        for entry in &log.entries {
            if entry.is_catalog && entry.run >= floor && Some(entry.run) != log.top {
                match self.folder.catalog(entry.run).await? {
                    Ok(catalog) => self.needed.add(self.folder, catalog.manifests()).await?,
                    Err(flaw) => {
                        return Ok(Some(format!(
                            "can't read {}: {flaw}",
                            entry.run.catalog_name(self.folder.series)
                        )));
                    }
                }
            }
        }
        Ok(self.unreadable())
    }

    /// Deletes the log entries and unneeded data objects of runs below `floor`. Afterwards `needed` holds only the
    /// objects that are missing from the store.
    async fn delete_below(&mut self, log: &Log, floor: Option<RunId>) -> Result<()> {
        let Folder { store, series } = self.folder;
        // Delete log entries first, so that `--as-of` never finds a catalog whose data is gone.
        for entry in &log.entries {
            if Some(entry.run) < floor {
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
        while let Some(object) = self.deletes.beside(listing.next()).await? {
            let Some(id) = ObjectId::of_name(series, &object.name) else {
                continue;
            };
            let found = object.length;
            match self.needed.remove(id).map(u64::from) {
                None if floor.is_some_and(|floor| id.run < floor || store.has_bug(Planted::SweepHigherRuns)) => {
                    self.swept.deleted_bytes = self.swept.deleted_bytes.saturating_add(found);
                    self.delete(object.name).await?;
                    continue;
                }
                Some(expected) if expected != found => self.needed.note(id, Flaw::Length { found, expected }),
                _ => {}
            }
            self.swept.kept_bytes = self.swept.kept_bytes.saturating_add(found);
        }
        self.deletes.finish().await
    }

    async fn delete(&mut self, name: String) -> Result<()> {
        let objects = &self.folder.store.objects;
        self.swept.deleted_objects += 1;
        self.deletes.push(0, async move { objects.delete(&name).await });
        self.deletes.wait_for_room().await
    }
}
