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

/// The read-ahead state of one volume. Tracks a single scan: a series of guest reads in which each begins where the
/// previous one ended.
pub(super) struct ReadAhead {
    limits: ReadAheadLimits,
    is_allowed: bool,
    /// Byte offset at which the guest's next read must begin to count as sequential; `None` before the first read.
    next: Option<u64>,
    /// Number of bytes in the guest's current series of sequential reads, excluding its first read.
    scanned: u64,
    /// Lowest byte offset at which the next read-ahead request may begin, so that no range is requested twice.
    planned: u64,
    /// Number of sequentially read bytes (`scanned`) at which read-ahead resumes, after it was paused because the guest
    /// had many bytes in flight by itself.
    paused_until: u64,
    /// Whether the guest has continued reading sequentially since the last call of [`age`](Self::age).
    has_moved: bool,
    /// The ranges (windows) that have been or are being read ahead, in offset order. None is further from the guest's
    /// read position than `bytes_max` plus the size of one window.
    windows: VecDeque<Window>,
    /// Number of read-ahead requests in flight, including those whose data is no longer wanted.
    reading: usize,
    bytes: ReadAheadBytes,
}

struct Window {
    span: Span,
    /// The data that was read ahead for this range, or `Err` with the token of the read request while that is in
    /// flight.
    content: Result<Vec<Bytes>, OpToken>,
}

/// The result of looking up a guest's read in the data that was read ahead.
pub(super) enum CacheLookup {
    /// The ranges that were read ahead don't cover the whole read, so it must go to the devices.
    Miss,
    /// Read-ahead covers the whole read, but one of its requests is still in flight.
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

    /// Enables read-ahead, once this client has exclusive write access to the volume. No read from an earlier period of
    /// access is still in flight.
    pub(super) fn allow(&mut self) {
        (self.is_allowed, self.reading) = (true, 0);
    }

    /// Disables read-ahead and drops all data read ahead, because other clients may write from now on.
    pub(super) fn forbid(&mut self) {
        self.is_allowed = false;
        self.end_scan();
    }

    /// Returns an upper bound on the bytes of the read-ahead requests in flight.
    pub(super) fn bytes_in_flight(&self) -> u64 {
        self.reading as u64 * self.limits.window_bytes
    }

    pub(super) fn take_bytes(&mut self) -> ReadAheadBytes {
        std::mem::take(&mut self.bytes)
    }

    /// Returns whether the guest has read enough bytes sequentially to trigger read-ahead.
    pub(super) fn is_scanning(&self) -> bool {
        self.scanned >= self.limits.window_bytes
    }

    /// Drops the data read ahead and resets the detection of sequential reads, if the guest has not continued reading
    /// sequentially since the last call.
    pub(super) fn age(&mut self) {
        if !std::mem::take(&mut self.has_moved) {
            self.end_scan();
        }
    }

    fn end_scan(&mut self) {
        (self.next, self.scanned, self.planned, self.paused_until) = (None, 0, 0, 0);
        self.windows.clear();
    }

    /// Records a guest read. Returns whether it continues a series of sequential reads that is long enough for
    /// read-ahead.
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
    /// devices busy by itself, and read-ahead would only add requests. It then stays paused for a while, so that it
    /// does not restart whenever such a guest's queue runs empty for a moment.
    pub(super) fn is_needed(&mut self, bytes_in_flight: u64) -> bool {
        if bytes_in_flight > self.limits.bytes_max {
            self.paused_until = self.scanned + AHEAD_PAUSE_FACTOR * self.limits.bytes_max;
        }
        self.scanned >= self.paused_until
    }

    /// Returns the next byte range to read ahead in a volume of `size` bytes, if one is due. Never returns a range
    /// twice.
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

    /// Records that the read-ahead request `token` for the byte range `span` has started.
    pub(super) fn began(&mut self, token: OpToken, span: Span) {
        self.reading += 1;
        self.windows.push_back(Window {
            span,
            content: Err(token),
        });
    }

    /// Records that the read-ahead request `token` has ended, and stores its data. `content` is `None` if the request
    /// was skipped or failed.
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

    /// Drops the read-ahead buffers that overlap the byte range `span`, which is about to be written.
    pub(super) fn forget(&mut self, span: Span) {
        if !self.windows.is_empty() {
            self.windows.retain(|window| !window.span.overlaps(span));
        }
    }

    /// Looks up the byte range `span` of a guest's read in the read-ahead buffers. On a hit, drops the buffers that the
    /// read has consumed to their end.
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
