//! Computes the set of objects that given backups need. Garbage collection keeps these objects, `verify` reads them,
//! and retention locks protect them.

use std::collections::BTreeMap;

use crate::fetch::SeriesFolder;
use crate::format::FormatError;
use crate::format::key::MARKER;
use crate::format::names::{Item, ObjectId};
use crate::limits::{DAMAGED_OBJECTS_MAX, STORE_REQUESTS_MAX};
use crate::window::Window;
use crate::{Error, ErrorKind, Result, RunId, Series, Store};

/// The set of objects that some backups need, with their lengths. Uses about 25 bytes of memory per object.
#[derive(Default)]
pub(crate) struct ReachableSet {
    lengths: BTreeMap<RunId, BTreeMap<Item, u32>>,
    /// Objects found to be damaged. If an index object is among them, the objects that it references are unknown, so
    /// the set of needed objects may be incomplete.
    pub(crate) damaged: BTreeMap<ObjectId, FormatError>,
}

impl ReachableSet {
    /// Adds all objects needed by the backups that `runs` identifies: each backup's manifest (top-level index) and
    /// every object that it references, directly or indirectly. Reads each manifest and each block map's index once.
    pub(crate) async fn add(&mut self, folder: SeriesFolder<'_>, mut runs: Vec<RunId>) -> Result<()> {
        runs.retain(|run| !self.contains(run.object(Item::Manifest)));
        let mut manifests = Window::new(STORE_REQUESTS_MAX);
        let mut indexes = Window::new(STORE_REQUESTS_MAX);
        let mut maps = Vec::new();
        loop {
            while manifests.has_room()
                && let Some(run) = runs.pop()
            {
                manifests.push(0, async move {
                    Ok((run.object(Item::Manifest), folder.manifest(run).await?))
                });
            }
            if indexes.has_room()
                && maps.is_empty()
                && let Some((id, manifest)) = indexes.drive_while(manifests.next()).await?
            {
                match manifest {
                    Ok((manifest, length)) => {
                        self.insert(id, length);
                        maps = Vec::from_iter(manifest.sections);
                    }
                    Err(format_error) => self.record_damage(id, format_error),
                }
            } else if indexes.has_room()
                && let Some((number, section)) = maps.pop()
            {
                let id = section.run.object(Item::Map(number));
                let shape = section.shape;
                if self.insert(id, shape.length) {
                    // A decoded index is several times larger than its stored form.
                    let bytes = 8 * u64::from(shape.length - shape.index_offset);
                    indexes.push(bytes, async move { Ok((id, folder.map_index(number, section).await?)) });
                }
            } else {
                match manifests.drive_while(indexes.next()).await? {
                    None => return Ok(()),
                    Some((id, Err(format_error))) => self.record_damage(id, format_error),
                    Some((_, Ok(index))) => {
                        for pack in index.packs.values() {
                            self.insert(pack.id(), pack.shape.length);
                        }
                    }
                }
            }
        }
    }

    fn contains(&self, id: ObjectId) -> bool {
        self.lengths
            .get(&id.run)
            .is_some_and(|items| items.contains_key(&id.item))
    }

    /// Adds an object. Returns true if it was not already in the set.
    fn insert(&mut self, id: ObjectId, length: u32) -> bool {
        self.lengths
            .entry(id.run)
            .or_default()
            .insert(id.item, length)
            .is_none()
    }

    pub(crate) fn remove(&mut self, id: ObjectId) -> Option<u32> {
        self.lengths.get_mut(&id.run)?.remove(&id.item)
    }

    /// Removes and returns an object from the set, with its length in bytes. Objects written by newer backups come
    /// first.
    pub(crate) fn pop(&mut self) -> Option<(ObjectId, u32)> {
        loop {
            let mut run = self.lengths.last_entry()?;
            match run.get_mut().pop_first() {
                Some((item, length)) => return Some((run.key().object(item), length)),
                None => run.remove(),
            };
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.lengths
            .values()
            .flat_map(BTreeMap::values)
            .map(|length| u64::from(*length))
            .sum()
    }

    pub(crate) fn record_damage(&mut self, id: ObjectId, format_error: FormatError) {
        if self.damaged.len() < DAMAGED_OBJECTS_MAX {
            self.damaged.entry(id).or_insert(format_error);
        }
    }
}

impl Store {
    /// Extends the retention lock (protection against deletion) on every object needed to restore the current backups
    /// of `series` (BK15). Returns the number of objects locked.
    ///
    /// # Errors
    /// [`ErrorKind::Damaged`] if an object is missing or unreadable. All other objects that could be found are still
    /// locked.
    pub async fn extend_lock(&self, series: Series, until_unix_ms: u64) -> Result<u64> {
        let Some(catalog) = self.catalog(series).await? else {
            return Ok(0);
        };
        let mut needed = ReachableSet::default();
        let mut names = Vec::from(self.key_object.names(self.id()));
        needed.add(self.folder(series.id), catalog.manifests()).await?;
        names.extend([MARKER.to_string(), catalog.run.catalog_name(series.id)]);
        let mut trouble = needed
            .damaged
            .first_key_value()
            .map(|(id, format_error)| format!("{}: {format_error}", id.name(series.id)));
        let mut requests = Window::new(STORE_REQUESTS_MAX);
        let mut locked = 0;
        loop {
            while requests.has_room()
                && let Some(name) = names.pop().or_else(|| Some(needed.pop()?.0.name(series.id)))
            {
                requests.push(0, async move { self.objects.retain(&name, until_unix_ms).await });
            }
            match requests.next().await {
                Ok(None) => break,
                Ok(Some(())) => locked += 1,
                Err(error) if error.kind == ErrorKind::NotFound => trouble = Some(error.what),
                Err(error) => return Err(error),
            }
        }
        trouble.map_or(Ok(locked), |trouble| {
            Err(Error::new(
                ErrorKind::Damaged,
                format!(
                    "can't apply the object lock to all backups of {}: {trouble}",
                    catalog.owner.name
                ),
            )
            .hint("Run `cairn backup verify` to list the damaged backups."))
        })
    }
}
