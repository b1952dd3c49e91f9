//! The log of a series, and the run: the one way to change a series (BK1 to BK4).

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::planted::Planted;

use crate::fetch::{Folder, Lister};
use crate::format::Flaw;
use crate::format::seal::{Kind, Sealer};
use crate::limits::{FORMAT, LOG_ENTRIES_MAX, RUN_NUMBER_MAX};
use crate::store::{random, unfit};
use crate::{Catalog, Error, ErrorKind, Result, RunId};

/// A begin or a catalog.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) run: RunId,
    pub(crate) is_catalog: bool,
    pub(crate) stamp_unix_ms: u64,
}

/// What one listing of a log has shown.
#[derive(Default)]
pub(crate) struct Log {
    /// In rising order.
    pub(crate) entries: VecDeque<Entry>,
    /// The highest run with a catalog.
    pub(crate) top: Option<RunId>,
}

impl Log {
    pub(crate) fn highest(&self) -> Option<RunId> {
        self.entries.back().map(|entry| entry.run)
    }
}

/// Says whether a run can build on a parent. The first run of a series has none.
pub(crate) type Admit<'a> = &'a (dyn Fn(Option<&Catalog>) -> Result<()> + Sync);

impl Folder<'_> {
    /// Lists the log from the catalog of the run `from` on.
    pub(crate) async fn log(self, from: Option<RunId>) -> Result<Log> {
        let (prefix, mut log) = (format!("{}/log/", self.series), Log::default());
        let mut listing = Lister::new(
            &*self.store.objects,
            &prefix,
            from.map(|run| run.begin_name(self.series)),
        );
        while let Some(object) = listing.next().await? {
            let name = object.name.strip_prefix(&prefix).and_then(|name| name.split_once('.'));
            let Some((run, kind @ ("begin" | "catalog"))) = name else {
                continue;
            };
            let (is_catalog, stamp_unix_ms) = (kind == "catalog", object.modified_unix_ms);
            if let Ok(run) = run.parse()
                && self.store.as_of_unix_ms.is_none_or(|time| stamp_unix_ms <= time)
            {
                if log.entries.len() == LOG_ENTRIES_MAX {
                    log.entries.pop_front();
                }
                log.entries.push_back(Entry {
                    run,
                    is_catalog,
                    stamp_unix_ms,
                });
                log.top = is_catalog.then_some(run).or(log.top);
            }
        }
        Ok(log)
    }

    /// The highest catalog of a log, which must have come as far as `confirmed` (BK9).
    pub(crate) async fn top(self, log: &Log, confirmed: Option<RunId>) -> Result<Option<Catalog>> {
        if log.top.is_none() {
            self.store.check().await?;
        }
        if let Some(run) = confirmed
            && log.top < confirmed
            && !self.store.has_bug(Planted::LogBehindAccepted)
        {
            let what = format!("the store has lost run {} of series {}", run.number, self.series);
            return Err(Error::coded(ErrorKind::StoreBehind, what)
                .hint("Find out who has deleted objects. Restore with `--as-of`; go on with a backup with `--full`."));
        }
        let Some(run) = log.top else { return Ok(None) };
        let name = run.catalog_name(self.series);
        match self.catalog(run).await? {
            Ok(catalog) => Ok(Some(catalog)),
            Err(Flaw::Format(format)) if format > FORMAT => Err(Error::newer_format(&name, format.into())),
            // Since the listing, a higher run has ended and a sweep has followed.
            Err(Flaw::Missing) => Err(self.overtaken()),
            Err(flaw) => Err(
                Error::new(ErrorKind::Damaged, format!("the catalog {name} is damaged: {flaw}")).hint(
                    "Restore with `--as-of`. To go on from the catalog before it, remove it and back up with `--full`.",
                ),
            ),
        }
    }

    /// Begins a run above `confirmed`. Returns the start of its catalog: a copy of its parent's (BK4).
    pub(crate) async fn begin(
        self,
        confirmed: Option<RunId>,
        may_be_behind: bool,
        admit: Admit<'_>,
    ) -> Result<Catalog> {
        self.store.check_writable()?;
        let required = confirmed.filter(|_| !may_be_behind);
        let before = self.log(required).await?;
        let mut parent = self.top(&before, required).await?;
        // A run that will be refused must not begin: it would overtake the owner's backup, and hold up the sweep.
        admit(parent.as_ref())?;
        let run = self.run_above(before.highest().max(confirmed).unwrap_or_default())?;
        self.store
            .objects
            .put(&run.begin_name(self.series), Bytes::new())
            .await?;
        if !self.store.has_bug(Planted::ParentBeforeBegin) {
            let after = self.log(before.top).await?;
            self.check_highest(&after, run)?;
            if after.top != before.top {
                parent = self.top(&after, before.top).await?;
                admit(parent.as_ref())?;
            }
        }
        let parent = parent.unwrap_or_default();
        Ok(Catalog {
            series: self.series,
            run,
            // It never falls: an older program knows by the highest catalog that it must leave the series alone.
            level: parent.level.max(self.store.level),
            ..parent
        })
    }

    /// Ends a run. All that its catalog names must be in the store (BK1). Success means that it is confirmed (BK2).
    pub(crate) async fn commit(self, catalog: &mut Catalog) -> Result<()> {
        catalog.tidy();
        let name = catalog.run.catalog_name(self.series);
        let bytes = Sealer::new(self.store.key.of_object(&name)).finish(Kind::Catalog, catalog);
        self.store.objects.put(&name, bytes).await?;
        if self.store.has_bug(Planted::RunUnconfirmed) {
            return Ok(());
        }
        self.check_highest(&self.log(Some(catalog.run)).await?, catalog.run)
    }

    fn run_above(self, highest: RunId) -> Result<RunId> {
        if highest.number >= RUN_NUMBER_MAX {
            let what = format!("no run can follow {}/log/{highest}", self.series);
            return Err(Error::new(ErrorKind::Damaged, what).hint("Cairn has not written this entry. Remove it."));
        }
        let is_reused = self.store.has_bug(Planted::RunNameReused);
        Ok(RunId {
            number: highest.number + 1,
            random: if is_reused { [0; 16] } else { random(&*self.store.host) },
        })
    }

    fn check_highest(self, log: &Log, run: RunId) -> Result<()> {
        match log.highest().cmp(&Some(run)) {
            std::cmp::Ordering::Less => Err(unfit("does not list what was just put")),
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(self.overtaken()),
        }
    }

    pub(crate) fn overtaken(self) -> Error {
        Error::new(
            ErrorKind::Overtaken,
            format!("another job has begun to change series {}", self.series),
        )
        .hint("Try again when it has ended.")
    }
}
