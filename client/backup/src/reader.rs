//! Reads one backup, either one pack (data object) at a time for a restore, or by byte range. Missing data is never
//! silently returned as zeroes.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK, CHUNK_BYTES};
use cairn_proto::planted::Planted;

use crate::Cursor;
use crate::RunId;
use crate::cursor::{Position, RestorePosition};
use crate::fetch::Indexes;
use crate::format::manifest::Manifest;
use crate::format::map::{Map, Pack};
use crate::format::names::{Item, ObjectId};
use crate::format::pack::{Frame, frame_offsets};
use crate::format::page::{BlockLocation, Page};
use crate::format::seal::SealedBytes;
use crate::format::{BLOCK, FormatError, FormatResult, byte_range, invalid, volume_block};
use crate::limits::CURSOR_STEP_BYTES;
use crate::limits::DAMAGED_OBJECTS_MAX;
use crate::limits::{MEASURED_SECTIONS_MAX, SECTION_BYTES, SECTION_CHUNKS, STORE_REQUESTS_MAX, VOLUME_REQUESTS_MAX};
use crate::snapshot::{ReadAhead, Scan, pieces};
use crate::window::Window;
use crate::{
    Backup, Damage, Error, ErrorKind, Extents, Phase, Progress, Ranges, Result, SeriesId, Sink, Source, Store, Uuid,
    VolumeInfo,
};

pub(crate) const CHECKED: &str = "the map was checked when it was loaded";

/// Reader for one backup. Keeps the block map of only one 64 GiB section in memory at a time.
pub struct Reader {
    store: Store,
    /// The run that has made the backup.
    run: RunId,
    manifest: Manifest,
    /// Number of the 64 GiB section of the volume whose block map is loaded in `map`, if any.
    section: Option<u32>,
    map: Map,
    indexes: Indexes,
    gaps: GapHandler,
}

/// Result of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreOutcome {
    /// Bytes of data written to the volume.
    pub written_bytes: u64,
    /// Ranges that were left as zeroes because their data was lost or damaged. The caller must report them to the user.
    pub zeroed: Ranges,
}

impl Store {
    /// Opens a backup for reading. With `skip_damaged`, lost and damaged blocks read as zeroes; otherwise they cause an
    /// error.
    pub async fn reader(&self, series: SeriesId, backup: &Backup, skip_damaged: bool) -> Result<Reader> {
        let gaps = GapHandler {
            store: self.clone(),
            series,
            backup: backup.label.name.clone(),
            skip_damaged,
            zeroed: Ranges::default(),
            maps: Vec::new(),
            objects: Vec::new(),
        };
        let (manifest, _) = self.folder(series).manifest(backup.run).await?.map_err(|error| {
            self.note_damage(series, backup.run.object(Item::Manifest), error);
            let what = gaps.describe(backup.run.object(Item::Manifest), error, &(0..backup.size_bytes).into());
            Error::new(ErrorKind::Damaged, what).hint("Restore another backup, or try `--as-of`.")
        })?;
        Ok(Reader {
            store: self.clone(),
            run: backup.run,
            manifest,
            section: None,
            map: Map::default(),
            indexes: Indexes::default(),
            gaps,
        })
    }
}

impl Reader {
    /// Returns the size and settings of the volume that was backed up.
    pub fn volume(&self) -> &VolumeInfo {
        &self.manifest.volume
    }

    /// Returns the ranges that have so far been read as zeroes because their data was lost or damaged.
    pub fn zeroed(&self) -> &Ranges {
        &self.gaps.zeroed
    }

    /// Returns a text that identifies the bytes that this reader returns. `None` if it replaces damaged data with
    /// zeroes, because the bytes then depend on the moment.
    pub fn content_id(&self) -> Option<String> {
        (!self.gaps.skip_damaged).then(|| format!("{}/{}", self.gaps.series, self.run))
    }

    /// Estimates the size of the backup's data after compression, from the packs of a few evenly spread sections.
    ///
    /// # Errors
    /// One of these sections' maps is damaged, or the store can't be read.
    pub async fn compressed_bytes(&mut self) -> Result<u64> {
        let sections = Vec::from_iter(self.manifest.sections.keys().copied());
        let step = sections.len().div_ceil(MEASURED_SECTIONS_MAX).max(1);
        let (mut packed, mut raw) = (0, 0);
        for number in sections.into_iter().step_by(step) {
            self.load(number).await?;
            for pack in self.map.packs.values() {
                packed += u64::from(pack.shape.length) * u64::from(pack.live) / u64::from(pack.blocks.max(1));
                raw += u64::from(pack.live) * BLOCK;
            }
        }
        let scaled = u128::from(self.manifest.data_bytes()) * u128::from(packed.min(raw));
        Ok((scaled / u128::from(raw.max(1))) as u64)
    }

    /// Writes all of the backup's data to `sink`, starting at the cursor of `progress`. Each data object is fetched
    /// once, in full.
    ///
    /// # Errors
    /// [`ErrorKind::Damaged`], naming the object and the affected ranges. If the backup lacks blocks that were
    /// unreadable when it was made, the restore fails before anything is written.
    pub async fn restore(&mut self, sink: &dyn Sink, progress: &Progress) -> Result<RestoreOutcome> {
        let mut position = match progress.position_in(self.gaps.series) {
            Some(Position::Restore(position)) if position.run == self.run => position,
            _ => RestorePosition {
                run: self.run,
                ..RestorePosition::default()
            },
        };
        self.gaps.zeroed = position.zeroed.clone();
        self.gaps.objects = position.damaged.clone();
        // The earlier attempt has not recorded its findings (BI4).
        for id in &position.damaged {
            self.store.note_damage(self.gaps.series, *id, FormatError::Unreadable);
        }
        progress.enter(Phase::Restoring, position.written_bytes, self.manifest.data_bytes());
        let mut sections = Vec::from_iter(0..self.volume().sections());
        sections.sort_by_key(|number| self.manifest.sections.get(number).is_none_or(|it| it.lost == 0));
        for number in sections.into_iter().skip(position.sections as usize) {
            self.load(number).await?;
            if self.map.lost > 0 && position.packs == 0 {
                self.gaps
                    .lost(ranges_of(&self.map, self.volume().size_bytes, BlockLocation::LOST, &[]))?;
            }
            if !sink.is_blank() {
                self.clear_holes(number, sink).await?;
            }
            self.restore_section(sink, progress, &mut position).await?;
            position.sections += 1;
            position.packs = 0;
            self.publish(&mut position, progress);
        }
        Ok(RestoreOutcome {
            written_bytes: position.written_bytes,
            zeroed: self.gaps.zeroed.clone(),
        })
    }

    /// Moves the job's cursor to `position`. All writes up to there must have completed (JC1).
    fn publish(&self, position: &mut RestorePosition, progress: &Progress) {
        position.zeroed = self.gaps.zeroed.clone();
        position.damaged = self.gaps.objects.clone();
        progress.set_position(self.gaps.series, Position::Restore(position.clone()));
    }

    /// Clears all ranges of the loaded section `number` for which the backup has no data.
    async fn clear_holes(&self, number: u32, sink: &dyn Sink) -> Result<()> {
        let section = self.volume().bytes_of(number);
        let mut offset = section.start;
        for chunk in self.map.pages.keys() {
            let mut holes = Vec::new();
            for (blocks, place) in self.map.page(*chunk).expect(CHECKED).extents {
                let bytes = byte_range(*chunk, &blocks, self.volume().size_bytes);
                if place.is_pack() {
                    holes.extend((offset < bytes.start).then_some(offset..bytes.start));
                    offset = bytes.end;
                }
            }
            sink.clear(&holes).await?;
        }
        sink.clear(&Vec::from_iter((offset < section.end).then_some(offset..section.end)))
            .await
    }

    async fn restore_section(
        &mut self,
        sink: &dyn Sink,
        progress: &Progress,
        position: &mut RestorePosition,
    ) -> Result<()> {
        let folder = self.store.folder(self.gaps.series);
        let size = self.manifest.volume.size_bytes;
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        let mut writes = Window::new(VOLUME_REQUESTS_MAX);
        let mut packs = self.map.packs.iter().skip(position.packs as usize);
        let mut page = (None, Page::zero());
        let mut unpublished_bytes = 0;
        loop {
            while gets.has_room()
                && let Some((&place, &pack)) = packs.next()
            {
                let get = folder.get_range(pack.id(), 0..pack.shape.length);
                gets.push(pack.shape.length.into(), async move { Ok((place, pack, get.await?)) });
            }
            let Some((place, pack, object)) = writes.drive_while(gets.next()).await? else {
                break;
            };
            progress.status().transferred_bytes += u64::from(pack.shape.length);
            let offsets = object
                .as_ref()
                .map_or(Vec::new(), |object| frame_offsets(object, pack.shape));
            let mut frames = Frames::new(object, offsets);
            let mut found = Vec::new();
            for frame in frames.by_ref() {
                if page.0 != Some(frame.chunk) {
                    page = (Some(frame.chunk), self.map.page(frame.chunk).expect(CHECKED));
                }
                for (offset, data) in live_data(frame, &page.1, place, size) {
                    let length = data.len() as u64;
                    found.extend(offset / BLOCK..(offset + length).div_ceil(BLOCK));
                    position.written_bytes += length;
                    progress.status().done_bytes += length;
                    writes.push(length, sink.write(offset, data));
                    gets.drive_while(writes.wait_for_room()).await?;
                }
            }
            if found.len() != pack.live as usize {
                self.gaps
                    .damaged(pack.id(), frames.error(), ranges_of(&self.map, size, place, &found))?;
                if !sink.is_blank() {
                    let missing = missing_blocks(&self.map, size, place, &found);
                    gets.drive_while(writes.drive_while(sink.clear(&missing))).await?;
                }
            }
            position.packs += 1;
            unpublished_bytes += u64::from(pack.shape.length);
            // Waiting for the writes costs nothing while the next pack has not arrived.
            if unpublished_bytes >= CURSOR_STEP_BYTES || !gets.has_result() {
                if !self.store.has_bug(Planted::CursorBeforeWrites) {
                    gets.drive_while(writes.finish()).await?;
                }
                self.publish(position, progress);
                unpublished_bytes = 0;
            }
        }
        writes.finish().await
    }

    /// Lists the backup's byte ranges that are not known to be zero: those with data, and those that were unreadable at
    /// backup time. The result extends from `offset` to the end of the next chunk that has such ranges, but not past
    /// the current 64 GiB section.
    pub async fn extents(&mut self, offset: u64) -> Result<Extents> {
        let size = self.volume().size_bytes;
        let section = (offset / SECTION_BYTES) as u32;
        self.load(section).await?;
        let Some((&chunk, _)) = self.map.pages.range((offset / CHUNK_BYTES) as u32..).next() else {
            return Ok(Extents {
                ranges: Vec::new(),
                end: self.volume().bytes_of(section).end,
            });
        };
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for (blocks, place) in self.map.page(chunk).expect(CHECKED).extents {
            let bytes = byte_range(chunk, &blocks, size);
            match ranges.last_mut() {
                _ if place == BlockLocation::ZERO || bytes.end <= offset => {}
                Some(last) if last.end == bytes.start => last.end = bytes.end,
                _ => ranges.push(bytes.start.max(offset)..bytes.end),
            }
        }
        Ok(Extents {
            ranges,
            end: size.min(u64::from(chunk + 1) * CHUNK_BYTES),
        })
    }

    /// Reads a byte range of at most 64 MiB from the backup. For each chunk, sends one store request to each pack (data
    /// object) involved. Bytes past the end of the volume read as zeroes.
    pub async fn read(&mut self, range: Range<u64>) -> Result<Bytes> {
        assert!(
            range.start <= range.end && range.end - range.start <= CHUNK_BYTES,
            "a read of {range:?}"
        );
        let blocks = range.start / BLOCK..range.end.div_ceil(BLOCK);
        let mut data = vec![0; (blocks.end - blocks.start) as usize * BLOCK_BYTES];
        for chunk in range.start / CHUNK_BYTES..range.end.min(self.volume().size_bytes).div_ceil(CHUNK_BYTES) {
            self.read_chunk(chunk as u32, blocks.clone(), &mut data).await?;
        }
        Ok(Bytes::from(data).slice((range.start % BLOCK) as usize..(range.end - blocks.start * BLOCK) as usize))
    }

    /// Reads from the backup the part of the block range `blocks` that lies in `chunk`, into `data`. The start of
    /// `data` corresponds to `blocks.start`.
    async fn read_chunk(&mut self, chunk: u32, blocks: Range<u64>, data: &mut [u8]) -> Result<()> {
        self.load(chunk / SECTION_CHUNKS).await?;
        let folder = self.store.folder(self.gaps.series);
        let size = self.manifest.volume.size_bytes;
        let mut wanted = BTreeMap::<BlockLocation, Vec<u64>>::new();
        for (own, place) in self.map.page(chunk).expect(CHECKED).extents {
            let both = volume_block(chunk, own.start).max(blocks.start)..volume_block(chunk, own.end).min(blocks.end);
            if place != BlockLocation::ZERO && !both.is_empty() {
                wanted.entry(place).or_default().extend(both);
            }
        }
        if let Some(lost) = wanted.remove(&BlockLocation::LOST) {
            self.gaps.lost(ranges_without(lost, &[], size))?;
        }
        let packs = wanted.keys().map(|place| self.map.packs[place]).collect();
        self.indexes.load(folder, chunk, packs).await?;
        let mut gets = Window::new(STORE_REQUESTS_MAX);
        loop {
            while gets.has_room()
                && let Some((place, own)) = wanted.pop_first()
            {
                let pack = self.map.packs[&place];
                let index = self.indexes.of(&pack).ok();
                let (range, offsets) = index.and_then(|it| frames_with(&it.frames, &pack, &own)).unzip();
                let range = range.unwrap_or(0..pack.shape.length);
                gets.push(range.len() as u64, async move {
                    Ok((pack, own, offsets, folder.get_range(pack.id(), range).await?))
                });
            }
            let Some((pack, own, offsets, object)) = gets.next().await? else {
                return Ok(());
            };
            let offsets = offsets.or_else(|| Some(frame_offsets(object.as_ref().ok()?, pack.shape)));
            let mut frames = Frames::new(object, offsets.unwrap_or_default());
            let mut found = Vec::new();
            for frame in frames.by_ref() {
                for (block, bytes) in frame.contents().filter(|(block, _)| own.binary_search(block).is_ok()) {
                    data[(block - blocks.start) as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(bytes);
                    found.push(block);
                }
            }
            if found != own {
                self.gaps
                    .damaged(pack.id(), frames.error(), ranges_without(own, &found, size))?;
            }
        }
    }

    /// Compares the backup with the snapshot `source`, which must be at least as large. Returns the ranges that differ
    /// or that the cluster cannot read. Blocks that have changed in `source` since the snapshot `since` are skipped.
    pub async fn compare(&mut self, source: &dyn Source, since: Option<Uuid>, progress: &Progress) -> Result<Ranges> {
        let size = self.volume().size_bytes;
        let mut different = Ranges::default();
        let first_chunk = match progress.position_in(self.gaps.series) {
            Some(Position::Compare { run, chunk }) if run == self.run => chunk,
            _ => 0,
        };
        let rest = size.min(u64::from(first_chunk) * CHUNK_BYTES)..size;
        let mut allocated = Scan::new(source, None, rest.clone());
        let mut changes = Scan::new(source, since, rest);
        let mut reads = ReadAhead::new(source, progress);
        for chunk in first_chunk..size.div_ceil(CHUNK_BYTES) as u32 {
            // The cursor stops at the first difference, so that the next attempt reports it too.
            if different.bytes == 0 {
                progress.set_position(self.gaps.series, Position::Compare { run: self.run, chunk });
            }
            progress.enter(
                Phase::Comparing,
                byte_range(chunk, &(0..BLOCKS_PER_CHUNK), size).start,
                size,
            );
            self.load(chunk / SECTION_CHUNKS).await?;
            let changed = if since.is_some() {
                changes.blocks(chunk).await?
            } else {
                Vec::new()
            };
            let used = allocated.blocks(chunk).await?;
            let mut pieces = pieces(&self.map.page(chunk).expect(CHECKED), Some(&changed), Some(&used));
            pieces.retain(|piece| !piece.is_changed && (piece.is_allocated || piece.location != BlockLocation::ZERO));
            let (Some(first), Some(last)) = (pieces.first(), pieces.last()) else {
                continue;
            };
            let span = first.blocks.start..last.blocks.end;
            let stored = self.read(byte_range(chunk, &span, size)).await?;
            pieces
                .iter()
                .for_each(|piece| reads.enqueue(byte_range(chunk, &piece.blocks, size)));
            for piece in pieces {
                for block in piece.blocks {
                    let own = &stored[(block - span.start) as usize * BLOCK_BYTES..];
                    if reads
                        .next()
                        .await?
                        .is_none_or(|data| !data.starts_with(&own[..own.len().min(BLOCK_BYTES)]))
                    {
                        different.add(byte_range(chunk, &(block..block + 1), size));
                    }
                }
            }
        }
        progress.set_cursor(Cursor::default());
        Ok(different)
    }

    async fn load(&mut self, number: u32) -> Result<()> {
        if self.section == Some(number) {
            return Ok(());
        }
        (self.section, self.map) = (None, Map::default());
        if let Some(section) = self.manifest.sections.get(&number)
            && !self.gaps.maps.contains(&number)
        {
            let map = self.store.folder(self.gaps.series).map(number, *section).await?;
            match map.and_then(|map| map.check(self.volume().size_bytes).map(|()| map)) {
                Ok(map) => self.map = map,
                Err(error) => {
                    let ranges = self.volume().bytes_of(number).into();
                    self.gaps
                        .damaged(section.run.object(Item::Map(number)), error, ranges)?;
                    self.gaps.maps.push(number);
                }
            }
        }
        self.section = Some(number);
        Ok(())
    }
}

/// Handles lost or damaged data while a backup is read: either fails the read, or substitutes zeroes and records the
/// affected ranges.
struct GapHandler {
    store: Store,
    series: SeriesId,
    backup: String,
    skip_damaged: bool,
    zeroed: Ranges,
    /// Numbers of the volume's 64 GiB sections that are treated as all zeroes because their block maps are damaged.
    maps: Vec<u32>,
    /// The first damaged objects that were met.
    objects: Vec<ObjectId>,
}

impl GapHandler {
    fn describe(&self, id: ObjectId, error: FormatError, ranges: &Ranges) -> String {
        let damage = Damage {
            object: id.name(self.series),
            reason: error.to_string(),
            backups: vec![self.backup.clone()],
            ranges: ranges.clone(),
        };
        damage.to_string()
    }

    fn damaged(&mut self, id: ObjectId, error: FormatError, ranges: Ranges) -> Result<()> {
        self.store.note_damage(self.series, id, error);
        if self.objects.len() < DAMAGED_OBJECTS_MAX && !self.objects.contains(&id) {
            self.objects.push(id);
        }
        self.skip(self.describe(id, error, &ranges), ranges)
    }

    fn lost(&mut self, ranges: Ranges) -> Result<()> {
        self.skip(
            format!(
                "backup {} is missing {ranges}: that data was unreadable in the cluster at backup time",
                self.backup
            ),
            ranges,
        )
    }

    fn skip(&mut self, what: String, ranges: Ranges) -> Result<()> {
        if !self.skip_damaged {
            return Err(Error::new(ErrorKind::Damaged, what)
                .hint("Use another backup, or add `--skip-damaged` to fill the damaged ranges with zeroes."));
        }
        self.zeroed.append(ranges);
        Ok(())
    }
}

/// Iterator over the undamaged compressed groups of blocks in a backup's data object. Skips groups whose block numbers
/// do not ascend, so that no block is counted twice.
pub(crate) struct Frames {
    pack: FormatResult<SealedBytes>,
    offsets: std::vec::IntoIter<u32>,
    last_block: Option<(u32, u32)>,
    error: Option<FormatError>,
}

impl Frames {
    pub(crate) fn new(pack: FormatResult<SealedBytes>, offsets: Vec<u32>) -> Frames {
        Frames {
            error: pack.as_ref().err().copied(),
            pack,
            offsets: offsets.into_iter(),
            last_block: None,
        }
    }

    /// Returns the error to report when the pack (data object) has not yielded all expected blocks: the first damage
    /// encountered, or else a generic format error.
    pub(crate) fn error(&self) -> FormatError {
        self.error.unwrap_or(invalid("blocks"))
    }
}

impl Iterator for Frames {
    type Item = Frame;

    fn next(&mut self) -> Option<Frame> {
        loop {
            match Frame::open(self.pack.as_ref().ok()?, self.offsets.next()?) {
                Ok(frame) if Some((frame.chunk, frame.blocks[0])) > self.last_block => {
                    self.last_block = frame.blocks.last().map(|block| (frame.chunk, *block));
                    return Some(frame);
                }
                other => self.error = self.error.or(other.err()),
            }
        }
    }
}

/// Computes the ranged read that fetches `blocks` from the data object `pack`. Returns the byte range to read, and the
/// offset of each compressed group of blocks in that range. Returns `None` if the table `frames` does not
/// cover `blocks`.
pub(crate) fn frames_with(frames: &[(u64, u32)], pack: &Pack, blocks: &[u64]) -> Option<(Range<u32>, Vec<u32>)> {
    let behind = |block: &u64| frames.partition_point(|(first, _)| first <= block);
    let start = behind(blocks.first()?).checked_sub(1)?;
    let end = behind(blocks.last()?);
    let bytes = frames[start].1
        ..frames
            .get(end)
            .map_or(u32::MAX, |next| next.1)
            .min(pack.shape.index_offset);
    (!bytes.is_empty()).then(|| (bytes, frames[start..end].iter().map(|(_, offset)| *offset).collect()))
}

/// Filters `frame`, a group of blocks read from the data object `place`, down to the blocks that this backup still uses
/// according to the location table `page`. Returns pairs of volume offset and data, with adjacent blocks merged.
fn live_data(frame: Frame, page: &Page, place: BlockLocation, size: u64) -> Vec<(u64, Bytes)> {
    let data = Bytes::from(frame.data);
    let mut live = Vec::from_iter(frame.blocks.into_iter().enumerate());
    live.retain(|(_, block)| page.location_of(*block) == place && volume_block(frame.chunk, *block) * BLOCK < size);
    let joined = live.chunk_by(|a, b| a.1 + 1 == b.1).map(|row| {
        let (at, first) = row[0];
        let Range { start, end } = byte_range(frame.chunk, &(first..first + row.len() as u32), size);
        (
            start,
            data.slice(at * BLOCK_BYTES..at * BLOCK_BYTES + (end - start) as usize),
        )
    });
    joined.collect()
}

/// Returns the volume byte ranges that the block map `map` assigns to the location `place`, excluding the blocks in
/// `found`.
pub(crate) fn ranges_of(map: &Map, size: u64, place: BlockLocation, found: &[u64]) -> Ranges {
    let mut ranges = Ranges::default();
    let visited = map.visit(size, |bytes, at| {
        if at == place {
            ranges.append(ranges_without(
                bytes.start / BLOCK..bytes.end.div_ceil(BLOCK),
                found,
                size,
            ));
        }
    });
    visited.expect(CHECKED);
    ranges
}

/// Returns the byte range of each block that `map` assigns to the location `place`, except for the blocks in `found`.
fn missing_blocks(map: &Map, size: u64, place: BlockLocation, found: &[u64]) -> Vec<Range<u64>> {
    let mut blocks = Vec::new();
    let visited = map.visit(size, |bytes, at| {
        if at == place {
            blocks.extend(bytes.start / BLOCK..bytes.end.div_ceil(BLOCK));
        }
    });
    visited.expect(CHECKED);
    blocks.retain(|block| found.binary_search(block).is_err());
    Vec::from_iter(
        blocks
            .into_iter()
            .map(|block| block * BLOCK..size.min((block + 1) * BLOCK)),
    )
}

fn ranges_without(blocks: impl IntoIterator<Item = u64>, found: &[u64], size: u64) -> Ranges {
    let mut ranges = Ranges::default();
    for block in blocks.into_iter().filter(|block| found.binary_search(block).is_err()) {
        ranges.add(size.min(block * BLOCK)..size.min((block + 1) * BLOCK));
    }
    ranges
}
