//! Helpers for reading a snapshot sequentially: its changed or allocated extents, and its blocks.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};

use crate::format::page::{BlockLocation, Page};
use crate::format::{BLOCK, byte_range};
use crate::limits::{EXTENTS_BYTES_MAX, READ_BYTES_MAX, VOLUME_REQUESTS_MAX};
use crate::window::Window;
use crate::{Error, ErrorKind, Progress, Result, Source, Uuid};

/// Forward-only cursor over a snapshot's extents: those changed since a base snapshot, or without a base those that
/// hold data.
pub(crate) struct Scan<'a> {
    source: &'a dyn Source,
    since: Option<Uuid>,
    ranges: VecDeque<Range<u64>>,
    /// Byte range that has not been queried from the source yet.
    unqueried: Range<u64>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(source: &'a dyn Source, since: Option<Uuid>, bytes: Range<u64>) -> Self {
        Scan {
            source,
            since,
            ranges: VecDeque::new(),
            unqueried: bytes,
        }
    }

    /// Returns the first byte offset at or after `offset` that lies in one of the snapshot's changed extents (or
    /// allocated extents, if `since` is `None`). Returns `None` if no extent remains.
    pub(crate) async fn first_from(&mut self, offset: u64) -> Result<Option<u64>> {
        self.skip_to(offset);
        while self.ranges.is_empty() && !self.unqueried.is_empty() {
            self.fetch_extents().await?;
        }
        Ok(self.ranges.front().map(|range| range.start.max(offset)))
    }

    /// Returns the snapshot's changed extents (or allocated extents, if `since` is `None`) within `chunk`, as block
    /// ranges relative to the chunk.
    pub(crate) async fn blocks(&mut self, chunk: u32) -> Result<Vec<Range<u32>>> {
        let Range { start, end } = byte_range(chunk, &(0..BLOCKS_PER_CHUNK), self.unqueried.end);
        self.skip_to(start);
        while self.unqueried.start < end {
            self.fetch_extents().await?;
        }
        let blocks = self.ranges.iter().take_while(|range| range.start < end).map(|range| {
            (range.start.saturating_sub(start) / BLOCK) as u32..(range.end.min(end) - start).div_ceil(BLOCK) as u32
        });
        Ok(blocks.collect())
    }

    fn skip_to(&mut self, offset: u64) {
        self.ranges
            .drain(..self.ranges.partition_point(|range| range.end <= offset));
        self.unqueried.start = self.unqueried.start.max(offset);
    }

    async fn fetch_extents(&mut self) -> Result<()> {
        let start = self.unqueried.start;
        let extents = self
            .source
            .extents(self.since, start..self.unqueried.end.min(start + EXTENTS_BYTES_MAX))
            .await?;
        if extents.end <= start || !extents.ranges.is_sorted_by(|a, b| a.end <= b.start) {
            return Err(Error::new(
                ErrorKind::Failed,
                format!("the snapshot's extents are out of order at byte {start}"),
            ));
        }
        let end = extents.end.min(self.unqueried.end);
        let clipped = extents
            .ranges
            .into_iter()
            .map(|range| range.start.max(start)..range.end.min(end));
        self.ranges.extend(clipped.filter(|range| !range.is_empty()));
        self.unqueried.start = end;
        Ok(())
    }
}

/// A range of blocks in a chunk that a backup can treat alike: all have the same location in the older backup, all or
/// none have changed since then, and all or none are allocated.
pub(crate) struct Piece {
    pub(crate) blocks: Range<u32>,
    pub(crate) location: BlockLocation,
    pub(crate) is_changed: bool,
    pub(crate) is_allocated: bool,
}

/// Splits a chunk into block ranges that a backup can treat uniformly, by cutting at every extent boundary of three
/// lists: the blocks' locations in a backup (`page`), the `changed` blocks and the `allocated` blocks. A list that is
/// `None` is taken to cover all blocks.
pub(crate) fn pieces(page: &Page, changed: Option<&[Range<u32>]>, allocated: Option<&[Range<u32>]>) -> Vec<Piece> {
    let look_up = |list: Option<&[Range<u32>]>, block: u32| match list
        .and_then(|list| list.get(list.partition_point(|range| range.end <= block)))
    {
        Some(range) if range.start <= block => (true, range.end),
        Some(range) => (false, range.start),
        None => (list.is_none(), BLOCKS_PER_CHUNK),
    };
    let mut pieces = Vec::with_capacity(page.extents.len());
    let mut start = 0;
    for (blocks, place) in &page.extents {
        while start < blocks.end {
            let (is_changed, one) = look_up(changed, start);
            let (is_allocated, other) = look_up(allocated, start);
            let end = blocks.end.min(one).min(other);
            pieces.push(Piece {
                blocks: start..end,
                location: *place,
                is_changed,
                is_allocated,
            });
            start = end;
        }
    }
    pieces
}

/// Reads queued ranges of a snapshot ahead of time, and returns their blocks one at a time.
pub(crate) struct ReadAhead<'a> {
    source: &'a dyn Source,
    progress: &'a Progress,
    queued: VecDeque<Range<u64>>,
    pub(crate) window: Window<'a, Vec<Option<Bytes>>>,
    ready: std::vec::IntoIter<Option<Bytes>>,
}

impl<'a> ReadAhead<'a> {
    pub(crate) fn new(source: &'a dyn Source, progress: &'a Progress) -> Self {
        ReadAhead {
            source,
            progress,
            queued: VecDeque::new(),
            window: Window::new(VOLUME_REQUESTS_MAX),
            ready: Vec::new().into_iter(),
        }
    }

    pub(crate) fn enqueue(&mut self, bytes: Range<u64>) {
        match self.queued.back_mut() {
            Some(last) if last.end == bytes.start => last.end = bytes.end,
            _ => self.queued.push_back(bytes),
        }
    }

    /// Returns the next block queued with `enqueue`, or `None` if the cluster cannot read that block.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.ready.len() == 0 {
            while self.window.has_room()
                && let Some(Range { start, end }) = self.queued.pop_front()
            {
                let cut = end.min((start + 1).next_multiple_of(READ_BYTES_MAX));
                if cut < end {
                    self.queued.push_front(cut..end);
                }
                self.window.push(cut - start, read_blocks(self.source, start..cut));
            }
            self.ready = self.window.next().await?.unwrap_or_default().into_iter();
            self.progress.status().read_bytes += self.ready.len() as u64 * BLOCK;
        }
        Ok(self.ready.next().expect("each block is wanted before it is taken"))
    }
}

/// Reads the blocks of `range`. An unreadable range is bisected, so that only the damaged blocks come back as `None`.
async fn read_blocks(source: &dyn Source, range: Range<u64>) -> Result<Vec<Option<Bytes>>> {
    let mut blocks = Vec::new();
    let mut open = vec![range];
    while let Some(Range { start, end }) = open.pop() {
        let count = (end - start).div_ceil(BLOCK);
        match source.read(start..end).await? {
            None if count == 1 => blocks.push(None),
            None => open.extend([start + count / 2 * BLOCK..end, start..start + count / 2 * BLOCK]),
            Some(data) if data.len() as u64 != end - start => {
                let what = format!(
                    "reading the range {start}..{end} of the snapshot returned an unexpected length of {} bytes",
                    data.len()
                );
                return Err(Error::new(ErrorKind::Failed, what));
            }
            Some(mut data) => {
                if !data.len().is_multiple_of(BLOCK_BYTES) {
                    let mut padded = data.to_vec();
                    padded.resize((count * BLOCK) as usize, 0);
                    data = padded.into();
                }
                blocks.extend((0..count).map(|_| Some(data.split_to(BLOCK_BYTES))));
            }
        }
    }
    Ok(blocks)
}
