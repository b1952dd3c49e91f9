//! The space of a store: measuring it, and freeing it when the store is full (SF1 to SF4).

use bytes::Bytes;
use cairn_proto::planted::Planted;

use crate::fetch::{Lister, SeriesFolder};
use crate::format::key::is_random;
use crate::format::names::{Item, ObjectId};
use crate::limits::{RESERVE_OBJECT_BYTES, RESERVE_OBJECTS, STORE_REQUESTS_MAX};
use crate::store::random;
use crate::window::Window;
use crate::{Catalog, ErrorKind, Result, RunId, Series, SeriesId, Store};

/// Name prefix of the objects that only hold space.
const RESERVE: &str = "reserve/";

/// The size of a series' data objects, including those that no backup needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SeriesSize {
    /// Bytes of all runs.
    pub stored_bytes: u64,
    /// A committed run, if there is one. Only a sweep changes the size of the runs up to this one.
    pub settled_run: Option<RunId>,
    /// Bytes of the runs up to `settled_run`.
    pub settled_bytes: u64,
}

impl Store {
    /// Measures `series`. Lists only the runs above the settled ones of `earlier`, a previous measurement or the
    /// default. `committed` is the highest run that is known to have its catalog.
    pub async fn measure(&self, series: SeriesId, earlier: SeriesSize, committed: Option<RunId>) -> Result<SeriesSize> {
        let mut size = SeriesSize {
            stored_bytes: earlier.settled_bytes,
            settled_run: earlier.settled_run.max(committed),
            ..earlier
        };
        let prefix = format!("{series}/data/");
        let after = earlier.settled_run.map(|run| last_name(series, run));
        let mut listing = Lister::new(&*self.objects, &prefix, after);
        while let Some(object) = listing.next().await? {
            if let Some(id) = ObjectId::from_name(series, &object.name) {
                size.stored_bytes = size.stored_bytes.saturating_add(object.length);
                if Some(id.run) <= size.settled_run {
                    size.settled_bytes = size.settled_bytes.saturating_add(object.length);
                }
            }
        }
        Ok(size)
    }

    /// Writes the missing objects of the reserve, which holds the space that a deletion needs in a full store (SF1).
    ///
    /// # Errors
    /// [`ErrorKind::StoreFull`] if they do not fit. No backup should begin then.
    pub async fn fill_reserve(&self) -> Result<()> {
        self.check_writable()?;
        for _ in self.reserve_objects().await?.len()..RESERVE_OBJECTS {
            // An empty listing may come from a missing store, in which nothing may be written (BK9).
            self.check().await?;
            // Random bytes take their full space also where the store compresses.
            let mut bytes = vec![0; RESERVE_OBJECT_BYTES];
            self.host.fill_random(&mut bytes);
            let name = format!("{RESERVE}{:032x}", u128::from_be_bytes(random(&*self.host)));
            self.objects.put(&name, Bytes::from(bytes)).await?;
        }
        Ok(())
    }

    async fn reserve_objects(&self) -> Result<Vec<String>> {
        let mut listing = Lister::new(&*self.objects, RESERVE, None);
        let mut names = Vec::new();
        while names.len() < RESERVE_OBJECTS
            && let Some(object) = listing.next().await?
        {
            if object.name.strip_prefix(RESERVE).is_some_and(is_random) {
                names.push(object.name);
            }
        }
        Ok(names)
    }

    /// Runs `attempt`. While the store is full, deletes a part of the reserve and runs it again (SF1).
    pub(crate) async fn with_reserve<T, F>(&self, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        for _ in 0..RESERVE_OBJECTS {
            let full = match attempt().await {
                Err(error) if error.kind == ErrorKind::StoreFull => error,
                result => return result,
            };
            let names = self.reserve_objects().await?;
            if names.is_empty() {
                return Err(full);
            }
            // A run puts two objects. If a store limits their number, each attempt's marker would take a single slot.
            for name in names.iter().take(2) {
                self.objects.delete(name).await?;
            }
        }
        attempt().await
    }

    /// Ends the runs of `series` that have no catalog, and deletes their objects at once (SF3). With `drop_unfinished`,
    /// also drops the checkpoint of an unfinished backup. Returns the deleted bytes.
    ///
    /// This is safe at any time, but a job that is still running has to start again. A run with a manifest may be a
    /// backup whose catalog was lost, so its objects are left to the sweep, which keeps them for the grace period.
    pub async fn abandon_runs(&self, series: Series, drop_unfinished: bool) -> Result<u64> {
        self.with_reserve(|| self.folder(series.id).abandon_runs(series.confirmed, drop_unfinished))
            .await
    }
}

/// Returns a name that sorts after all objects of `run`, and before those of higher runs.
fn last_name(series: SeriesId, run: RunId) -> String {
    format!("{series}/data/{run}/~")
}

impl SeriesFolder<'_> {
    async fn abandon_runs(self, confirmed: Option<RunId>, drop_unfinished: bool) -> Result<u64> {
        let log = self.log(confirmed).await?;
        let has_catalog = self.latest_catalog(&log, confirmed).await?.is_some();
        if !has_catalog && (log.highest().is_none() || self.has_manifest(None).await?) {
            return Ok(0);
        }
        if self.store.has_bug(Planted::AbandonUnfenced) {
            self.delete_runs(log.latest_catalog, |_| true).await?;
        }
        // The last parent that `begin` checks is the one that it chooses.
        let parent = std::sync::Mutex::new(None);
        let note_parent = |catalog: Option<&Catalog>| {
            *parent.lock().expect("no holder panics") = catalog.map(|it| it.run);
            Ok(())
        };
        let mut catalog = self
            .begin(confirmed.max(log.latest_catalog), false, &note_parent)
            .await?;
        let parent = *parent.lock().expect("no holder panics");
        if parent.is_none() {
            catalog.owner.cluster = self.series.cluster;
            catalog.owner.volume = self.series.volume;
        }
        catalog.unfinished.take_if(|_| drop_unfinished);
        self.commit(&mut catalog).await?;
        // An overtaken run may have committed just before this one. Its catalog was then the highest for a moment, and
        // the grace period protects what it names (BK10).
        let log = self.log(parent).await?;
        let is_overtaken = |run: RunId| Some(run) > parent && run < catalog.run;
        let has_committed = log.entries.iter().any(|it| it.is_catalog && is_overtaken(it.run));
        if has_committed || self.has_manifest(parent).await? {
            return Ok(0);
        }
        self.delete_runs(parent, is_overtaken).await
    }

    /// Returns whether a run above `after` has a manifest. Such a run may be a backup whose catalog was lost.
    async fn has_manifest(self, after: Option<RunId>) -> Result<bool> {
        let prefix = format!("{}/data/", self.series);
        let mut listing = Lister::new(
            &*self.store.objects,
            &prefix,
            after.map(|run| last_name(self.series, run)),
        );
        while let Some(object) = listing.next().await? {
            if ObjectId::from_name(self.series, &object.name).is_some_and(|id| id.item == Item::Manifest) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Deletes the objects of `run`, a backup that has found the store full before it put its catalog (SF2). Ignores
    /// errors, because the credentials of a backup need not allow deletions.
    pub(crate) async fn discard_run(self, run: RunId) {
        let below = RunId {
            number: run.number - 1,
            random: [u8::MAX; 16],
        };
        let _ = self.delete_runs(Some(below), |other| other == run).await;
    }

    /// Deletes the data objects of the runs above `after` that `is_garbage` selects. Returns their bytes.
    async fn delete_runs(self, after: Option<RunId>, is_garbage: impl Fn(RunId) -> bool) -> Result<u64> {
        let objects = &*self.store.objects;
        let prefix = format!("{}/data/", self.series);
        let mut listing = Lister::new(objects, &prefix, after.map(|run| last_name(self.series, run)));
        let mut deletes = Window::new(STORE_REQUESTS_MAX);
        let mut deleted_bytes = 0u64;
        while let Some(object) = deletes.drive_while(listing.next()).await? {
            if ObjectId::from_name(self.series, &object.name).is_some_and(|id| is_garbage(id.run)) {
                deleted_bytes = deleted_bytes.saturating_add(object.length);
                deletes.push(0, async move { objects.delete(&object.name).await });
                deletes.wait_for_room().await?;
            }
        }
        deletes.finish().await?;
        Ok(deleted_bytes)
    }
}
