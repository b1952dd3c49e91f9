//! Reads and decodes objects from a backup store. Results are nested: the outer one says whether the store responded,
//! and the inner one whether the object is intact. An outage must never be mistaken for damage.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::format::manifest::{Manifest, Section};
use crate::format::map::{Map, MapIndex, Pack};
use crate::format::names::{Item, ObjectId};
use crate::format::pack::PackIndex;
use crate::format::seal::{Kind, ObjectShape, SealedBytes};
use crate::format::{FormatError, FormatResult, Record, volume_block};
use crate::limits::{INDEXES_KEPT_MAX, PART_BYTES_MAX, STORE_REQUESTS_MAX};
use crate::store::unsuitable_store;
use crate::window::Window;
use crate::{Catalog, Error, ErrorKind, Object, ObjectStore, Result, RunId, SeriesId, Store};

/// Iterator over an object store listing that holds one page in memory at a time.
pub(crate) struct Lister<'a> {
    objects: &'a dyn ObjectStore,
    prefix: &'a str,
    after: Option<String>,
    page: std::vec::IntoIter<Object>,
    more: bool,
}

impl<'a> Lister<'a> {
    pub(crate) fn new(objects: &'a dyn ObjectStore, prefix: &'a str, after: Option<String>) -> Self {
        Lister {
            objects,
            prefix,
            after,
            page: Vec::new().into_iter(),
            more: true,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Object>> {
        if self.page.len() == 0 && self.more {
            let page = self.objects.list(self.prefix, self.after.as_deref()).await?;
            let names = self.after.iter().chain(page.objects.iter().map(|object| &object.name));
            if !names.is_sorted_by(|a, b| a < b) || (page.more && page.objects.is_empty()) {
                return Err(unsuitable_store("does not list objects sorted by name"));
            }
            self.after = page.objects.last().map(|object| object.name.clone());
            (self.page, self.more) = (page.objects.into_iter(), page.more);
        }
        Ok(self.page.next())
    }
}

/// Accessor for the objects of one backup series (all backups of one volume) in a store.
#[derive(Clone, Copy)]
pub(crate) struct SeriesFolder<'a> {
    pub(crate) store: &'a Store,
    pub(crate) series: SeriesId,
}

impl Store {
    pub(crate) fn folder(&self, series: SeriesId) -> SeriesFolder<'_> {
        SeriesFolder { store: self, series }
    }
}

impl SeriesFolder<'_> {
    async fn get_named(self, name: String, range: Range<u32>) -> Result<FormatResult<SealedBytes>> {
        let get = || self.store.objects.get(&name, range.start.into()..range.end.into());
        let response = match get().await {
            Err(error) if error.may_concern_one_object() => {
                // The object is at fault only if it fails before and after a successful read of the marker (BI5).
                self.store.check().await?;
                get().await
            }
            response => response,
        };
        match &response {
            Err(error) if error.kind == ErrorKind::Archived => return Err(Error::archived(&name)),
            Err(error) if error.may_concern_one_object() => return Ok(Err(FormatError::Unreadable)),
            _ => {}
        }
        let Some(bytes) = response? else {
            self.store.check().await?;
            return Ok(Err(FormatError::Missing));
        };
        Ok(Ok(SealedBytes {
            key: self.store.key.object_key(&name),
            start: range.start,
            bytes,
        }))
    }

    pub(crate) async fn get_range(self, id: ObjectId, range: Range<u32>) -> Result<FormatResult<SealedBytes>> {
        self.get_named(id.name(self.series), range).await
    }

    /// Reads an object from byte `start` to its expected `length`, plus one byte, so that an object that is longer than
    /// expected is detected when its trailer is checked.
    pub(crate) async fn get_tail(self, id: ObjectId, start: u32, length: u32) -> Result<FormatResult<SealedBytes>> {
        self.get_range(id, start..length + 1).await
    }

    pub(crate) async fn index<R: Record>(
        self,
        id: ObjectId,
        shape: ObjectShape,
        kind: Kind,
    ) -> Result<FormatResult<R>> {
        Ok(self
            .get_tail(id, shape.index_offset, shape.length)
            .await?
            .and_then(|object| object.decode_last(kind)))
    }

    pub(crate) async fn catalog(self, run: RunId) -> Result<FormatResult<Catalog>> {
        let object = self
            .get_named(run.catalog_name(self.series), 0..PART_BYTES_MAX as u32)
            .await?;
        let series = self.series;
        Ok(object.and_then(|object| {
            Ok(Catalog {
                series,
                run,
                ..object.decode_last(Kind::Catalog)?
            })
        }))
    }

    /// Reads the top-level index object of the backup that `run` identifies. Also returns that object's size in bytes.
    pub(crate) async fn manifest(self, run: RunId) -> Result<FormatResult<(Manifest, u32)>> {
        let object = self
            .get_range(run.object(Item::Manifest), 0..PART_BYTES_MAX as u32)
            .await?;
        Ok(object.and_then(|object| Ok((object.decode_last(Kind::Manifest)?, object.end() as u32))))
    }

    pub(crate) async fn map(self, number: u32, section: Section) -> Result<FormatResult<Map>> {
        let object = self
            .get_tail(section.run.object(Item::Map(number)), 0, section.shape.length)
            .await?;
        Ok(object.and_then(|object| Map::open(&object, number)))
    }

    pub(crate) async fn map_index(self, number: u32, section: Section) -> Result<FormatResult<MapIndex>> {
        self.index(section.run.object(Item::Map(number)), section.shape, Kind::MapIndex)
            .await
    }
}

/// Cache of the indexes of packs (the objects that hold block data). A job that walks through a volume keeps only those
/// needed near its current position.
#[derive(Default)]
pub(crate) struct Indexes(BTreeMap<ObjectId, FormatResult<PackIndex>>);

impl Indexes {
    /// Fetches the block indexes of the data objects `packs` into the cache. Evicts the indexes of other objects whose
    /// blocks all lie before `chunk`, the job's position in the volume, or of all other objects if the cache is over
    /// its limit.
    pub(crate) async fn load(&mut self, folder: SeriesFolder<'_>, chunk: u32, mut packs: Vec<Pack>) -> Result<()> {
        let has_room = self.0.len() <= INDEXES_KEPT_MAX;
        self.0.retain(|id, index| {
            let last = index.as_ref().ok().and_then(|index| index.hashes.last());
            let is_ahead = last.is_some_and(|(block, _)| *block >= volume_block(chunk, 0));
            (has_room && is_ahead) || packs.iter().any(|pack| pack.id() == *id)
        });
        packs.retain(|pack| !self.0.contains_key(&pack.id()));
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        loop {
            while gets.has_room()
                && let Some(pack) = packs.pop()
            {
                gets.push(0, async move {
                    Ok((pack.id(), folder.index(pack.id(), pack.shape, Kind::PackIndex).await?))
                });
            }
            let Some((id, index)) = gets.next().await? else {
                return Ok(());
            };
            self.0.insert(id, index);
        }
    }

    /// Returns the index of `pack`, which must have been passed to the last `load`.
    pub(crate) fn of(&self, pack: &Pack) -> FormatResult<&PackIndex> {
        self.0[&pack.id()].as_ref().map_err(|error| *error)
    }
}
