//! Tracks the index pages that contain loss markers: entries of blocks that no member could read (rule 37).
//!
//! A replaced device keeps its replica only while a member reports damage (rule 74). That report must therefore survive
//! a restart, and must not wait for a read of the block. Markers are durable, and so is the list of pages that have
//! ever had damage. The store checks those pages when it opens, and checks a page with markers whenever it changes.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_proto::ids::{GroupId, Layer, VolumeId};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;

use crate::store::api::StoreError;
use crate::store::context::Context;
use crate::store::format::record::Target;
use crate::store::index::chunk::{ChunkKey, PageKey};
use crate::store::index::load::RequestKind;
use crate::store::index::recent::RecentEntry;
use crate::store::limits::{DAMAGED_KNOWN_MAX, PAGE_ENTRIES};

/// Bounds of the backoff after an index page could not be read. Each read of a bad sector can stall a disk.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(3600);
/// Number of chunks with markers that the checkpoint of a nearly full device records. They take less than one block.
const RESERVED_CHUNKS_MAX: usize = 120;

/// The index pages that have loss markers, or may have some. Both maps hold a non-zero bitmask of pages per chunk.
#[derive(Debug, Default)]
pub(crate) struct LossMarkers {
    /// Pages that count as having markers. Only a check that finds none removes a page.
    suspected: BTreeMap<ChunkKey, u64>,
    /// The subset of `suspected` that awaits a check.
    unchecked: BTreeMap<ChunkKey, u64>,
    /// Earliest time at which the checks are repeated, if one has failed with a read error.
    retry_at: Option<Time>,
    backoff: Duration,
}

impl LossMarkers {
    /// Records that the pages in the bitmask `pages` may have markers. Tracks up to [`DAMAGED_KNOWN_MAX`] chunks.
    pub(crate) fn suspect(&mut self, key: ChunkKey, pages: u64) {
        if pages != 0 && (self.suspected.len() < DAMAGED_KNOWN_MAX || self.suspected.contains_key(&key)) {
            *self.suspected.entry(key).or_default() |= pages;
            *self.unchecked.entry(key).or_default() |= pages;
        }
    }

    /// Records a write to the pages in the bitmask `pages`, which may have replaced their last marker.
    pub(super) fn note_write(&mut self, key: ChunkKey, pages: u64) {
        if let Some(&suspected) = self.suspected.get(&key) {
            self.suspect(key, suspected & pages);
        }
    }

    /// Moves the pages of `group` to the views that have inherited their blocks, and drops those without such a view.
    pub(super) fn merge(&mut self, group: GroupId, view_of: impl Fn(Layer) -> Option<Layer>) {
        let moved = Vec::from_iter(
            self.suspected
                .iter()
                .filter(|(key, _)| key.group == group)
                .filter_map(|(key, pages)| Some((key.in_layer(view_of(key.layer)?), *pages))),
        );
        self.remove_group(group);
        moved.into_iter().for_each(|(key, pages)| self.suspect(key, pages));
    }

    pub(super) fn remove_group(&mut self, group: GroupId) {
        self.suspected.retain(|key, _| key.group != group);
        self.unchecked.retain(|key, _| key.group != group);
    }

    /// Iterates over the volumes that have markers, or may have some. A volume may appear several times.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.suspected.keys().map(|key| key.group.volume)
    }

    /// Iterates over the checkpoint entries for which space is reserved even on a full device.
    pub(crate) fn reserved_entries(&self) -> impl ExactSizeIterator<Item = RecentEntry> {
        let chunks = self.suspected.iter().take(RESERVED_CHUNKS_MAX);
        chunks.map(|(key, pages)| RecentEntry::Damaged(*key, *pages))
    }

    fn next_unchecked(&mut self, now: Time) -> Option<PageKey> {
        if self.unchecked.is_empty() && self.retry_at.take_if(|at| *at <= now).is_some() {
            self.unchecked = self.suspected.clone();
        }
        let (key, pages) = self.unchecked.first_key_value()?;
        Some(key.page(pages.trailing_zeros() as u8))
    }

    fn schedule_retry(&mut self, now: Time) {
        if self.retry_at.is_none() {
            self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.retry_at = Some(now + self.backoff);
        }
    }
}

fn remove_page(masks: &mut BTreeMap<ChunkKey, u64>, page: PageKey) {
    let rest = masks.remove(&page.chunk).unwrap_or(0) & !(1 << page.page);
    if rest != 0 {
        masks.insert(page.chunk, rest);
    }
}

/// Checks the pages that await a check, until one of them must first be loaded from the device.
pub(crate) fn check_pages(now: Time, cx: &mut Context) {
    while let Some(page) = cx.index.loss_markers.next_unchecked(now) {
        let result = has_marker(cx, page);
        let markers = &mut cx.index.loss_markers;
        match result {
            Ok(None) => return,
            Ok(Some(true)) => {}
            Err(StoreError::Unreadable(_)) => markers.schedule_retry(now),
            // After any other error the view is gone, or the index is lost and the replica is filled again.
            Ok(Some(false)) | Err(_) => remove_page(&mut markers.suspected, page),
        }
        remove_page(&mut markers.unchecked, page);
    }
}

/// Returns whether `page` has a marker that was written in its own view, or `None` while the page is being loaded.
fn has_marker(cx: &mut Context, page: PageKey) -> Result<Option<bool>, StoreError> {
    let key = page.chunk;
    cx.index.check_view(key)?;
    let range = BlockRange::new(key.chunk, u32::from(page.page) * PAGE_ENTRIES, PAGE_ENTRIES);
    let at = Target::new(key.group, key.layer, range.expect("a page lies within its chunk"));
    let missing = match cx.index.visible_entries(&at) {
        Ok(visible) => return Ok(Some(visible.entries(true).any(|entry| entry.is_damaged()))),
        Err(missing) => missing,
    };
    cx.fetch(missing, RequestKind::Read).map(|()| None)
}
