//! Finds a guest that reads sequentially, and keeps what was read ahead (rule 67).
//!
//! A *scan* is a run of reads of which each begins where the last one ended. A *window* is what one request reads
//! ahead. The longer a scan lasts, the more windows lie ahead of it.
//!
//! Invariant: a window holds what a read would return now. So it exists only while this client is the only writer,
//! and it goes when a write to its blocks begins.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::replication::OpToken;

use super::api::AheadBytes;
use super::limits::{AHEAD_PAUSE_FACTOR, AheadLimits, WINDOWS_READING_MAX};
use super::piece::Span;

/// The scan of one volume.
pub(super) struct ReadAhead {
    limits: AheadLimits,
    is_allowed: bool,
    /// Where the scan's next read begins.
    next: Option<u64>,
    /// Bytes of the scan, without its first read.
    scanned: u64,
    /// Where the next window begins at the earliest.
    planned: u64,
    /// No window begins until `scanned` has reached this.
    paused_until: u64,
    /// Whether the scan has gone on since [`age`](Self::age).
    has_moved: bool,
    /// In order. None is further from the scan than `bytes_max` and a window.
    windows: VecDeque<Window>,
    /// Reads that are under way, also those of forgotten windows.
    reading: usize,
    bytes: AheadBytes,
}

struct Window {
    span: Span,
    /// What it holds, or the read that will tell.
    content: Result<Vec<Bytes>, OpToken>,
}

/// What the windows have of a read.
pub(super) enum Found {
    /// Not all of it.
    Nothing,
    /// All of it, when a read under way has ended.
    Soon,
    /// All of it.
    Bytes(Vec<Bytes>),
}

impl ReadAhead {
    pub(super) fn new(limits: AheadLimits) -> ReadAhead {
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
            bytes: AheadBytes::default(),
        }
    }

    /// The client has become the only writer. No read of an earlier attachment is under way.
    pub(super) fn allow(&mut self) {
        (self.is_allowed, self.reading) = (true, 0);
    }

    /// Others may write from now on.
    pub(super) fn forbid(&mut self) {
        self.is_allowed = false;
        self.end_scan();
    }

    pub(super) fn take_bytes(&mut self) -> AheadBytes {
        std::mem::take(&mut self.bytes)
    }

    /// Whether the scan is long enough for read-ahead.
    pub(super) fn is_scanning(&self) -> bool {
        self.scanned >= self.limits.window_bytes
    }

    /// Ends a scan that has not gone on since the last call.
    pub(super) fn age(&mut self) {
        if !std::mem::take(&mut self.has_moved) {
            self.end_scan();
        }
    }

    fn end_scan(&mut self) {
        (self.next, self.scanned, self.planned, self.paused_until) = (None, 0, 0, 0);
        self.windows.clear();
    }

    /// The guest reads. Returns whether windows should follow.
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

    /// Whether a guest with so many bytes in flight needs windows. With more than `bytes_max` it keeps the devices busy by
    /// itself. Its queue also runs empty for moments, and windows would then only add requests. So read-ahead pauses.
    pub(super) fn is_needed(&mut self, bytes_in_flight: u64) -> bool {
        if bytes_in_flight > self.limits.bytes_max {
            self.paused_until = self.scanned + AHEAD_PAUSE_FACTOR * self.limits.bytes_max;
        }
        self.scanned >= self.paused_until
    }

    /// The next window that is due in a volume of this size. It never returns a window twice.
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

    /// The read of a window has begun.
    pub(super) fn began(&mut self, token: OpToken, span: Span) {
        self.reading += 1;
        self.windows.push_back(Window {
            span,
            content: Err(token),
        });
    }

    /// The read of a window has ended, with these bytes or without any.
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

    /// These bytes are about to be written.
    pub(super) fn forget(&mut self, span: Span) {
        if !self.windows.is_empty() {
            self.windows.retain(|window| !window.span.overlaps(span));
        }
    }

    /// The bytes of a read. Windows that it has read to their end go.
    pub(super) fn take(&mut self, span: Span) -> Found {
        if self.windows.is_empty() {
            return Found::Nothing;
        }
        let windows = self.windows.iter().filter(|window| window.span.overlaps(span));
        let covered = windows.clone().map(|window| window.span.common_bytes(span));
        if covered.sum::<u64>() < span.length {
            return Found::Nothing;
        }
        let mut found = Vec::new();
        for window in windows {
            let Ok(content) = &window.content else {
                return Found::Soon;
            };
            let mut offset = window.span.offset;
            for bytes in content {
                let end = offset + bytes.len() as u64;
                let (from, to) = (offset.max(span.offset), end.min(span.end()));
                if from < to {
                    found.push(bytes.slice((from - offset) as usize..(to - offset) as usize));
                }
                offset = end;
            }
        }
        self.windows
            .retain(|window| !window.span.overlaps(span) || window.span.end() > span.end());
        self.bytes.used += span.length;
        Found::Bytes(found)
    }
}
