//! Detects sequential reads, and buffers the data that was read ahead (rule 67).
//!
//! A *scan* is a run of reads in which each begins where the previous one ended. A *window* is the data that one
//! request reads ahead. The longer a scan lasts, the more windows lie ahead of it.
//!
//! Invariant: a window holds exactly what a read would return now. So windows exist only while this client is the only
//! writer, and a window is dropped when a write to its blocks begins.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::OpToken;

use super::api::ReadAheadBytes;
use super::limits::{AHEAD_PAUSE_FACTOR, ReadAheadLimits, WINDOWS_READING_MAX};
use super::piece::Span;

/// The read-ahead state of one volume, which tracks a single sequential scan.
pub(super) struct ReadAhead {
    limits: ReadAheadLimits,
    is_allowed: bool,
    /// Offset at which the scan's next read is expected.
    next: Option<u64>,
    /// Number of bytes read sequentially, excluding the scan's first read.
    scanned: u64,
    /// Lowest offset at which the next read-ahead window may begin.
    planned: u64,
    /// Read-ahead is paused until `scanned` reaches this value.
    paused_until: u64,
    /// Whether the scan has advanced since the last call of [`age`](Self::age).
    has_moved: bool,
    /// The read-ahead windows, in offset order. None is further from the scan's position than `bytes_max` plus one
    /// window.
    windows: VecDeque<Window>,
    /// Number of read-ahead requests in flight, including those of dropped windows.
    reading: usize,
    bytes: ReadAheadBytes,
}

struct Window {
    span: Span,
    /// The window's data, or the token of its read while that is in flight.
    content: Result<Vec<Bytes>, OpToken>,
}

/// The result of looking up a read in the read-ahead windows.
pub(super) enum CacheLookup {
    /// The windows don't cover the whole read.
    Miss,
    /// The windows cover the whole read, but one of them is still being read.
    Pending,
    /// The complete data of the read.
    Hit(Vec<Bytes>),
}

impl ReadAhead {
    pub(super) fn new(limits: ReadAheadLimits) -> ReadAhead {
        ReadAhead {
            limits,
            is_allowed: false,
            next: None,
            scanned: 0,
            planned: 0,
            paused_until: 0,
            has_moved: false,
            windows: VecDeque::new(),
            reading: 0,
            bytes: ReadAheadBytes::default(),
        }
    }

    /// Enables read-ahead, once this client is the only writer. No read of an earlier attachment is still in flight.
    pub(super) fn allow(&mut self) {
        (self.is_allowed, self.reading) = (true, 0);
    }

    /// Disables read-ahead and drops all windows, because other clients may write from now on.
    pub(super) fn forbid(&mut self) {
        self.is_allowed = false;
        self.end_scan();
    }

    pub(super) fn take_bytes(&mut self) -> ReadAheadBytes {
        std::mem::take(&mut self.bytes)
    }

    /// Returns whether the sequential scan is long enough to trigger read-ahead.
    pub(super) fn is_scanning(&self) -> bool {
        self.scanned >= self.limits.window_bytes
    }

    /// Ends the scan if it has not advanced since the last call.
    pub(super) fn age(&mut self) {
        if !std::mem::take(&mut self.has_moved) {
            self.end_scan();
        }
    }

    fn end_scan(&mut self) {
        (self.next, self.scanned, self.planned, self.paused_until) = (None, 0, 0, 0);
        self.windows.clear();
    }

    /// Records a guest read. Returns whether it continues a scan for which windows should be read ahead.
    pub(super) fn note_read(&mut self, offset: u64, length: u64) -> bool {
        if self.next == Some(offset) {
            (self.scanned, self.has_moved) = (self.scanned + length, true);
            self.windows
                .retain(|window| window.span.end() + self.limits.bytes_max > offset);
        } else if self.is_scanning() && length < self.limits.ending_bytes {
            return false;
        } else {
            self.end_scan();
        }
        self.next = Some(offset + length);
        self.is_allowed && self.is_scanning()
    }

    /// Returns whether read-ahead is useful for a guest with `bytes_in_flight`. Above `bytes_max`, the guest keeps the
    /// devices busy by itself. Read-ahead then pauses for a while, because such a guest's queue also runs empty
    /// briefly, and windows would only add requests.
    pub(super) fn is_needed(&mut self, bytes_in_flight: u64) -> bool {
        if bytes_in_flight > self.limits.bytes_max {
            self.paused_until = self.scanned + AHEAD_PAUSE_FACTOR * self.limits.bytes_max;
        }
        self.scanned >= self.paused_until
    }

    /// Returns the next window to read ahead in a volume of `size` bytes, if one is due. Never returns a window twice.
    pub(super) fn next_window(&mut self, size: u64) -> Option<Span> {
        let next = self.next.filter(|_| self.reading < WINDOWS_READING_MAX)?;
        let offset = self.planned.max(next) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        let goal = size.min(next + self.scanned.min(self.limits.bytes_max));
        if self.planned.max(next) >= goal {
            return None;
        }
        self.planned = (offset + 1).next_multiple_of(self.limits.window_bytes);
        let length = self.planned.min(size) - offset;
        Some(Span { offset, length })
    }

    /// Records that the read of the window `span` has started.
    pub(super) fn began(&mut self, token: OpToken, span: Span) {
        self.reading += 1;
        self.windows.push_back(Window {
            span,
            content: Err(token),
        });
    }

    /// Records that a window's read has ended. `content` is `None` if the read was skipped or failed.
    pub(super) fn ended(&mut self, token: OpToken, content: Option<Vec<Bytes>>) {
        self.reading -= 1;
        self.bytes.read += content.iter().flatten().map(|bytes| bytes.len() as u64).sum::<u64>();
        let is_it = |window: &Window| window.content.as_ref().err() == Some(&token);
        match (self.windows.iter().position(is_it), content) {
            (Some(at), Some(content)) => self.windows[at].content = Ok(content),
            (Some(at), None) => drop(self.windows.remove(at)),
            (None, _) => {}
        }
    }

    /// Drops the windows that overlap `span`, which is about to be written.
    pub(super) fn forget(&mut self, span: Span) {
        if !self.windows.is_empty() {
            self.windows.retain(|window| !window.span.overlaps(span));
        }
    }

    /// Looks up the data of the read `span`. On a hit, drops the windows that the read has consumed to their end.
    pub(super) fn take(&mut self, span: Span) -> CacheLookup {
        if self.windows.is_empty() {
            return CacheLookup::Miss;
        }
        let windows = self.windows.iter().filter(|window| window.span.overlaps(span));
        let covered = windows.clone().map(|window| window.span.common_bytes(span));
        if covered.sum::<u64>() < span.length {
            return CacheLookup::Miss;
        }
        let mut found = Vec::new();
        for window in windows {
            let Ok(content) = &window.content else {
                return CacheLookup::Pending;
            };
            let mut offset = window.span.offset;
            for bytes in content {
                let end = offset + bytes.len() as u64;
                let from = offset.max(span.offset);
                let to = end.min(span.end());
                if from < to {
                    found.push(bytes.slice((from - offset) as usize..(to - offset) as usize));
                }
                offset = end;
            }
        }
        self.windows
            .retain(|window| !window.span.overlaps(span) || window.span.end() > span.end());
        self.bytes.used += span.length;
        CacheLookup::Hit(found)
    }
}
