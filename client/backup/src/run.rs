//! The log of a backup series (all backups of one volume in a store), and the protocol of a run, which is the only way
//! to change a series (BK1 to BK4).
//!
//! A run writes a `begin` marker, builds on the latest catalog (list of backups), writes its own catalog, and succeeds
//! only if no run with a higher id has begun in the meantime. No lock is needed.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::planted::Planted;

use crate::fetch::{Lister, SeriesFolder};
use crate::format::FormatError;
use crate::format::seal::{Kind, Sealer};
use crate::limits::{FORMAT, LOG_ENTRIES_MAX, RUN_NUMBER_MAX};
use crate::lost::Losses;
use crate::pins::Pin;
use crate::store::{random, unsuitable_store};
use crate::{Catalog, Error, ErrorKind, Result, RunId};

/// One object in the change log of a volume's backups. Each change, such as a backup or a deletion, writes two: a
/// `begin` marker when it starts, and the new list of backups when it commits.
#[derive(Clone, Copy)]
pub(crate) struct Entry {
    pub(crate) run: RunId,
    pub(crate) is_catalog: bool,
    pub(crate) stamp_unix_ms: u64,
}

/// A listing of the change log of one volume's backups in the store.
#[derive(Default)]
pub(crate) struct Log {
    /// Log entries in ascending order of the id of the change that wrote them, oldest first.
    pub(crate) entries: VecDeque<Entry>,
    /// Id of the newest committed change, that is, the highest one that has written a catalog (list of backups).
    pub(crate) latest_catalog: Option<RunId>,
    /// The pins of backups from which volumes are being filled (IR5).
    pub(crate) pins: Vec<Pin>,
    /// The markers of lost catalogs (BK17).
    pub(crate) losses: Losses,
}

impl Log {
    pub(crate) fn highest(&self) -> Option<RunId> {
        self.entries.back().map(|entry| entry.run)
    }
}

/// Callback that checks whether a change to a volume's backups may build on the given catalog (the current list of
/// backups). The argument is `None` if there is no catalog yet.
pub(crate) type ParentCheck<'a> = &'a (dyn Fn(Option<&Catalog>) -> Result<()> + Sync);

impl SeriesFolder<'_> {
    /// Lists the change log of the volume's backups, starting at the commit of the change `from`, or at the beginning
    /// for `None`.
    pub(crate) async fn log(self, from: Option<RunId>) -> Result<Log> {
        let prefix = format!("{}/log/", self.series);
        let mut log = Log::default();
        let mut listing = Lister::new(
            &*self.store.objects,
            &prefix,
            from.map(|run| run.begin_name(self.series)),
        );
        while let Some(object) = listing.next().await? {
            let name = object.name.strip_prefix(&prefix).and_then(|name| name.split_once('.'));
            let Some((run, kind @ ("begin" | "catalog"))) = name else {
                log.losses.note(&prefix, &object);
                if log.pins.len() < LOG_ENTRIES_MAX {
                    log.pins.extend(Pin::of(&prefix, &object));
                }
                continue;
            };
            let is_catalog = kind == "catalog";
            let stamp_unix_ms = object.modified_unix_ms;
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
                log.latest_catalog = is_catalog.then_some(run).or(log.latest_catalog);
            }
        }
        Ok(log)
    }

    /// Reads the latest catalog (list of backups) in `log`, if any. Fails if it is older than `confirmed`, a change
    /// known to have been committed, because the store has then lost data (BK9).
    pub(crate) async fn latest_catalog(self, log: &Log, confirmed: Option<RunId>) -> Result<Option<Catalog>> {
        if log.latest_catalog.is_none() {
            self.store.check().await?;
        }
        if let Some(run) = confirmed
            && log.latest_catalog < confirmed
            && !self.store.has_bug(Planted::LogBehindAccepted)
        {
            let what = format!(
                "the backup store has lost data: committed update {} of backup series {} is missing",
                run.number, self.series
            );
            return Err(Error::with_code(ErrorKind::StoreBehind, what).hint(
                "Find out what deleted objects from the store, and put them back if you can. Use `--as-of` to restore \
                 from an earlier state. A backup with `--full` resumes backups, and keeps the data of the lost ones.",
            ));
        }
        let Some(run) = log.latest_catalog else { return Ok(None) };
        let name = run.catalog_name(self.series);
        match self.catalog(run).await? {
            Ok(catalog) => Ok(Some(catalog)),
            Err(FormatError::Format(format)) if format > FORMAT => Err(Error::newer_format(&name, format.into())),
            // Since the listing, a higher run has finished and a sweep has deleted this catalog.
            Err(FormatError::Missing) => Err(self.superseded()),
            Err(error) => Err(Error::new(
                ErrorKind::Damaged,
                format!("the backup catalog {name} is damaged: {error}"),
            )
            .hint(
                "Restore with `--as-of`. To continue from the previous catalog, delete the damaged one and back \
                     up with `--full`.",
            )),
        }
    }

    /// Begins a change to the volume's backups, such as a backup or a deletion. Returns a copy of the latest list of
    /// backups for the caller to edit and commit (BK4). The change gets an id above all ids in the store's change log,
    /// and above `confirmed`, the last change known to be committed.
    pub(crate) async fn begin(
        self,
        confirmed: Option<RunId>,
        may_be_behind: bool,
        admit: ParentCheck<'_>,
    ) -> Result<Catalog> {
        Ok(self.begin_dated(confirmed, may_be_behind, admit).await?.0)
    }

    /// Like [`begin`](Self::begin), and also returns the time at which the run has begun, in Unix milliseconds by the
    /// store's clock.
    pub(crate) async fn begin_dated(
        self,
        confirmed: Option<RunId>,
        may_be_behind: bool,
        admit: ParentCheck<'_>,
    ) -> Result<(Catalog, u64)> {
        self.store.check_writable()?;
        let required = confirmed.filter(|_| !may_be_behind);
        let before = self.log(required).await?;
        let mut parent = self.latest_catalog(&before, required).await?;
        // Check before writing the marker: a run that is going to be rejected would still supersede the owner's backup
        // and block the sweep.
        admit(parent.as_ref())?;
        let run = self.run_above(before.highest().max(confirmed).unwrap_or_default())?;
        self.store
            .objects
            .put(&run.begin_name(self.series), Bytes::new())
            .await?;
        let mut store_unix_ms = u64::MAX;
        if !self.store.has_bug(Planted::ParentBeforeBegin) {
            let after = self.log(before.latest_catalog).await?;
            self.check_highest(&after, run)?;
            store_unix_ms = after.entries.back().map_or(0, |own| own.stamp_unix_ms);
            if after.latest_catalog != before.latest_catalog {
                parent = self.latest_catalog(&after, before.latest_catalog).await?;
                admit(parent.as_ref())?;
            }
        }
        if may_be_behind && parent.as_ref().map(|it| it.run) < confirmed {
            self.spare_lost(run).await?;
        }
        let parent = parent.unwrap_or_default();
        let catalog = Catalog {
            series: self.series,
            run,
            // The level never decreases, because an older program relies on the latest catalog's format to know that it
            // must not touch the series.
            level: parent.level.max(self.store.level),
            ..parent
        };
        Ok((catalog, store_unix_ms))
    }

    /// Commits a change to the volume's backups by writing `catalog`, the new list of backups. Every object that it
    /// references must already be in the store (BK1). Succeeds only if no change with a higher id has begun in the
    /// meantime (BK2).
    pub(crate) async fn commit(self, catalog: &mut Catalog) -> Result<()> {
        catalog.prune_stale_records();
        let name = catalog.run.catalog_name(self.series);
        let bytes = Sealer::new(self.store.key.object_key(&name)).finish(Kind::Catalog, catalog);
        self.store.objects.put(&name, bytes).await?;
        if self.store.has_bug(Planted::RunUnconfirmed) {
            return Ok(());
        }
        self.check_highest(&self.log(Some(catalog.run)).await?, catalog.run)
    }

    fn run_above(self, highest: RunId) -> Result<RunId> {
        if highest.number >= RUN_NUMBER_MAX {
            let what = format!(
                "can't update the backup store: the sequence number of log entry {}/log/{highest} is too high",
                self.series
            );
            return Err(Error::new(ErrorKind::Damaged, what)
                .hint("This entry was not written by Cairn. Delete it from the store."));
        }
        let is_reused = self.store.has_bug(Planted::RunNameReused);
        Ok(RunId {
            number: highest.number + 1,
            random: if is_reused { [0; 16] } else { random(&*self.store.host) },
        })
    }

    fn check_highest(self, log: &Log, run: RunId) -> Result<()> {
        match log.highest().cmp(&Some(run)) {
            std::cmp::Ordering::Less => Err(unsuitable_store("does not list an object that was just written")),
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(self.superseded()),
        }
    }

    pub(crate) fn superseded(self) -> Error {
        Error::new(
            ErrorKind::Superseded,
            format!("another job has started modifying backup series {}", self.series),
        )
        .hint("Try again when that job has finished.")
    }
}
