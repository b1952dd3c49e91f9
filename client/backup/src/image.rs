//! Reads the blocks of a backup in any order and concurrently, for a volume that is being filled from it (IR6).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_proto::ids::ChunkIndex;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use crate::fetch::SeriesFolder;
use crate::format::manifest::Manifest;
use crate::format::map::{Map, Pack};
use crate::format::names::{Item, ObjectId};
use crate::format::pack::{PackIndex, frame_offsets};
use crate::format::page::BlockLocation;
use crate::format::seal::Kind;
use crate::format::{BLOCK, FormatError, volume_block};
use crate::image_cache::FrameTable;
use crate::limits::{SECTION_CHUNKS, STORE_REQUESTS_MAX};
use crate::reader::{CHECKED, Frames, frames_with, ranges_of};
use crate::window::Window;
use crate::{Error, ErrorKind, IndexCache, Ranges, Result, RunId, SeriesId, Store, VolumeInfo};

/// A backup that is open for random reads.
pub struct BackupImage {
    store: Store,
    series: SeriesId,
    run: RunId,
    manifest: Manifest,
    cache: Arc<IndexCache>,
}

/// The content of one block of a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ImageBlock {
    /// The backup has no data for the block.
    Zero,
    /// A whole block. Bytes beyond the end of the volume are zero.
    Data(Bytes),
    /// The block is damaged in the store, or was unreadable when the backup was made.
    Damaged,
}

/// The result of [`BackupImage::read`].
#[derive(Debug)]
pub struct ImageRead {
    /// Each block of the requested range.
    pub blocks: Vec<ImageBlock>,
    /// A description of each object that has caused damaged blocks. It does not depend on the requested range.
    pub damage: Vec<String>,
}

impl SeriesFolder<'_> {
    pub(crate) async fn required_manifest(self, run: RunId) -> Result<Manifest> {
        let name = run.object(Item::Manifest).name(self.series);
        let (manifest, _) = self.manifest(run).await?.map_err(|error| {
            Error::new(
                ErrorKind::Damaged,
                format!("can't read the backup's manifest {name}: {error}"),
            )
        })?;
        Ok(manifest)
    }
}

impl Store {
    /// Opens the backup that `run` has made. No catalog needs to name it.
    ///
    /// # Errors
    /// A request fails, or the manifest is missing or damaged.
    pub async fn image(&self, series: SeriesId, run: RunId, cache: Arc<IndexCache>) -> Result<BackupImage> {
        let manifest = self.folder(series).required_manifest(run).await?;
        Ok(BackupImage {
            store: self.clone(),
            series,
            run,
            manifest,
            cache,
        })
    }
}

impl BackupImage {
    /// Returns the size and settings of the volume that was backed up.
    pub fn volume(&self) -> &VolumeInfo {
        &self.manifest.volume
    }

    /// Returns the handle through which the image reads maps and indexes. It collects the findings (BI4).
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Lists the blocks of `chunk` that are not known to be zero, in ascending order.
    pub async fn used_blocks(&self, chunk: ChunkIndex) -> Result<Vec<Range<u32>>> {
        let Ok(map) = self.map(chunk.0 / SECTION_CHUNKS).await? else {
            return Ok(Vec::from_iter(Some(0..BLOCKS_PER_CHUNK)));
        };
        let mut ranges: Vec<Range<u32>> = Vec::new();
        for (blocks, location) in map.page(chunk.0).expect(CHECKED).extents {
            match ranges.last_mut() {
                _ if location == BlockLocation::ZERO => {}
                Some(last) if last.end == blocks.start => last.end = blocks.end,
                _ => ranges.push(blocks),
            }
        }
        Ok(ranges)
    }

    /// Reads `range`, with one request for the frames in each pack. These requests use `through`, a handle of the same
    /// store that may have a rate limit.
    ///
    /// # Errors
    /// A request fails, or the whole backup is gone. Other damage is part of the result.
    pub async fn read(&self, through: &Store, range: BlockRange) -> Result<ImageRead> {
        let mut read = ImageRead {
            blocks: vec![ImageBlock::Damaged; range.count() as usize],
            damage: Vec::new(),
        };
        if self.store.has_bug(Planted::OriginDamageAsZeroes) {
            read.blocks.fill(ImageBlock::Zero);
        }
        match self.map(range.chunk().0 / SECTION_CHUNKS).await? {
            Ok(map) => self.read_mapped(through, &map, range, &mut read).await?,
            Err(damage) => read.damage.push(damage),
        }
        if !read.damage.is_empty() {
            self.store.folder(self.series).required_manifest(self.run).await?;
        }
        Ok(read)
    }

    async fn read_mapped(&self, through: &Store, map: &Map, range: BlockRange, read: &mut ImageRead) -> Result<()> {
        let size = self.volume().size_bytes;
        let chunk = range.chunk().0;
        let page = map.page(chunk).expect(CHECKED);
        let mut wanted = BTreeMap::<BlockLocation, Vec<u64>>::new();
        for (block, content) in (range.start()..).zip(&mut read.blocks) {
            let location = page.location_of(block);
            let block = volume_block(chunk, block);
            match location == BlockLocation::ZERO || block * BLOCK >= size {
                true => *content = ImageBlock::Zero,
                false => wanted.entry(location).or_default().push(block),
            }
        }
        if wanted.remove(&BlockLocation::LOST).is_some() {
            let ranges = ranges_of(map, size, BlockLocation::LOST, &[]);
            read.damage.push(format!(
                "{ranges}: that data was unreadable in the cluster at backup time"
            ));
        }
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        loop {
            while gets.has_room()
                && let Some((location, own)) = wanted.pop_first()
            {
                let pack = map.packs[&location];
                gets.push(0, async move {
                    Ok((location, self.frames(through, pack, &own).await?, own))
                });
            }
            let Some((location, mut frames, own)) = gets.next().await? else {
                return Ok(());
            };
            let mut found = 0;
            for frame in frames.by_ref() {
                for (block, bytes) in frame.contents().filter(|(block, _)| own.binary_search(block).is_ok()) {
                    let mut data = bytes.to_vec();
                    data[BLOCK.min(size - block * BLOCK) as usize..BLOCK_BYTES].fill(0);
                    read.blocks[(block - range.volume_block(0)) as usize] = ImageBlock::Data(data.into());
                    found += 1;
                }
            }
            if found != own.len() {
                let ranges = ranges_of(map, size, location, &[]);
                read.damage
                    .push(self.note_damage(map.packs[&location].id(), frames.error(), &ranges));
            }
        }
    }

    /// Fetches the frames of `pack` that hold `blocks`, or the whole pack if its index is damaged.
    async fn frames(&self, through: &Store, pack: Pack, blocks: &[u64]) -> Result<Frames> {
        let table = self.frame_table(pack).await?;
        let (range, offsets) = table.and_then(|it| frames_with(&it, &pack, blocks)).unzip();
        let range = range.unwrap_or(0..pack.shape.length);
        let object = through.folder(self.series).get_range(pack.id(), range).await?;
        let offsets = offsets.or_else(|| Some(frame_offsets(object.as_ref().ok()?, pack.shape)));
        Ok(Frames::new(object, offsets.unwrap_or_default()))
    }

    async fn frame_table(&self, pack: Pack) -> Result<Option<Arc<FrameTable>>> {
        let key = (self.series, pack.id());
        if let Some(table) = self.cache.tables.get(key) {
            return Ok(Some(table));
        }
        let folder = self.store.folder(self.series);
        let index = folder
            .index::<PackIndex>(pack.id(), pack.shape, Kind::PackIndex)
            .await?;
        Ok(index.ok().map(|index| {
            let bytes = size_of_val(&index.frames[..]);
            self.cache.tables.insert(key, index.frames, bytes)
        }))
    }

    /// Returns the map of section `number`, or a description of its damage.
    async fn map(&self, number: u32) -> Result<Result<Arc<Map>, String>> {
        let Some(section) = self.manifest.sections.get(&number) else {
            return Ok(Ok(Arc::default()));
        };
        let id = section.run.object(Item::Map(number));
        if let Some(map) = self.cache.maps.get((self.series, id)) {
            return Ok(Ok(map));
        }
        let map = self.store.folder(self.series).map(number, *section).await?;
        Ok(
            match map.and_then(|map| map.check(self.volume().size_bytes).map(|()| map)) {
                Ok(map) => {
                    let bytes = section.shape.length as usize + 2 * map.packs.len() * size_of::<Pack>();
                    Ok(self.cache.maps.insert((self.series, id), map, bytes))
                }
                Err(error) => Err(self.note_damage(id, error, &self.volume().bytes_of(number).into())),
            },
        )
    }

    fn note_damage(&self, id: ObjectId, error: FormatError, ranges: &Ranges) -> String {
        self.store.note_damage(self.series, id, error);
        format!("up to {ranges}: backup object {} is damaged", id.name(self.series))
    }
}
