//! The sweep: it deletes what no backup needs (BK8 to BK10), and compares names and lengths of the rest (BK12).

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

/// What a sweep of one series has done.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Swept {
    /// Why it could not delete.
    pub skipped: Option<String>,
    /// The objects that it has deleted, with those of the log.
    pub deleted_objects: u64,
    /// The bytes of packs, maps and manifests among them.
    pub deleted_bytes: u64,
    /// The bytes of those that stay.
    pub kept_bytes: u64,
    /// What listed backups lack. Pass it to [`Store::record_damage`].
    pub damage: Vec<Damage>,
}

impl Store {
    /// Deletes the objects of a series that no catalog has named within `grace`. It is safe beside any other job.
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
            // Without a catalog nothing tells the leftovers of a first run from the data of a log that is lost.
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
            // Else the last run of a deleted volume could hold up the sweep for ever.
            let run = self.change(series, &|_| Ok(())).await?.run;
            log = folder.log(None).await?;
            top = folder.top(&log, Some(run)).await?.ok_or_else(|| folder.overtaken())?;
        }
        // The floor is the catalog that readers took when the grace period began.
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
    /// Why it does not know all that is needed (BK9).
    fn unreadable(&self) -> Option<String> {
        let (id, flaw) = self.needed.flaws.first_key_value()?;
        let reason = format!("can't read {}: {flaw}", id.name(self.folder.series));
        (!self.folder.store.has_bug(Planted::SweepFailsOpen)).then_some(reason)
    }

    /// Adds what the catalogs between the floor and the highest one name. Returns why that failed.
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

    /// Lists `data/`. Afterwards `needed` holds only what is missing.
    async fn delete_below(&mut self, log: &Log, floor: Option<RunId>) -> Result<()> {
        let Folder { store, series } = self.folder;
        // The log goes first, so that `--as-of` finds no catalog without its data.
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
