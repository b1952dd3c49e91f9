//! The state of a `volume compact` request on one replica: its first pass, and the retries of the pages that it left.

use super::queue::PageSet;
use crate::store::api::CompactProgress;
use crate::store::limits::{COMPACT_RETRIES_MAX, COMPACT_RETRY_PAGES_MAX};

/// A request to compress one replica now (rule CP13).
#[derive(Debug, Default)]
pub(super) struct Request {
    pub(super) progress: CompactProgress,
    /// The pages in which the current pass has left blocks.
    left: Vec<PageSet>,
    /// Number of passes after the first that have begun.
    retries: u32,
    /// Whether the next rewrite is the first of a retry.
    pub(super) is_retry_starting: bool,
}

impl Request {
    pub(super) fn new(id: u64) -> Request {
        let mut request = Request::default();
        request.progress.request = id;
        request
    }

    /// Records that the current pass has left `blocks` blocks in `page`.
    pub(super) fn note_left(&mut self, page: PageSet, blocks: u64) {
        self.progress.left_blocks += blocks;
        if blocks > 0 && self.left.len() < COMPACT_RETRY_PAGES_MAX {
            self.left.push(page);
        }
    }

    /// Ends the current pass, and returns the pages of the next one. Returns none if the request is done.
    pub(super) fn end_pass(&mut self) -> Vec<PageSet> {
        let left = std::mem::take(&mut self.left);
        if left.is_empty() || self.retries == COMPACT_RETRIES_MAX {
            self.progress.is_done = true;
            return Vec::new();
        }
        self.retries += 1;
        self.is_retry_starting = true;
        self.progress.left_blocks = 0;
        match left.len() < COMPACT_RETRY_PAGES_MAX {
            true => left,
            false => vec![PageSet::of_replica(left[0].group, left[0].cold_through)],
        }
    }
}
