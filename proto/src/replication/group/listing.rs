//! Merges the block lists of several members, which arrive page by page in block order, into segments that can be
//! compared.

use std::collections::VecDeque;

use crate::block::{BlockState, Cursor, Run};
use crate::ids::{ChunkIndex, Layer};
use crate::limits::MEMBERS_MAX;
use crate::message::Collected;
use crate::units::BlockRange;
use crate::views::ViewTable;

/// The paginated block list of one member.
pub(super) struct ListStream {
    runs: VecDeque<Run>,
    /// Start position of the next page; `None` after the last page.
    from: Option<Cursor>,
    requested: bool,
}

impl ListStream {
    pub(super) fn new() -> ListStream {
        ListStream::from_chunk(ChunkIndex(0))
    }

    pub(super) fn from_chunk(chunk: ChunkIndex) -> ListStream {
        ListStream {
            runs: VecDeque::new(),
            from: Some(Cursor {
                chunk,
                ..Cursor::default()
            }),
            requested: false,
        }
    }

    fn is_starved(&self) -> bool {
        self.runs.is_empty() && self.from.is_some()
    }

    /// Returns the position from which to request the next page, if one is needed and not already requested. Marks it
    /// as requested.
    pub(super) fn next_request(&mut self) -> Option<Cursor> {
        if !self.is_starved() || self.requested {
            return None;
        }
        self.requested = true;
        self.from
    }

    /// Appends a received page of the member's block list. Returns false if its extents are out of order or its
    /// next-page cursor does not advance.
    pub(super) fn take(&mut self, page: Collected) -> bool {
        let Some(from) = self.from else { return false };
        self.requested = false;
        let mut at = from;
        for run in &page.runs {
            let start = Cursor {
                chunk: run.range.chunk(),
                layer: run.layer,
                block: run.range.start(),
            };
            // The first run may start before the requested position.
            let same_chunk = (start.chunk, start.layer) == (at.chunk, at.layer);
            if start < at && !(same_chunk && run.range.end() > at.block) {
                return false;
            }
            at = Cursor {
                block: run.range.end(),
                ..start
            };
        }
        if page.next.is_some_and(|next| next <= from) {
            return false;
        }
        self.from = page.next;
        self.runs.extend(page.runs);
        true
    }

    fn front(&self) -> Option<(Cursor, Run)> {
        let run = *self.runs.front()?;
        let cursor = Cursor {
            chunk: run.range.chunk(),
            layer: run.layer,
            block: run.range.start(),
        };
        Some((cursor, run))
    }

    /// Drops the extents of a replica's block list up to the end of `range`, once that range has been compared with the
    /// other replicas.
    fn advance(&mut self, layer: Layer, range: BlockRange) {
        let Some(run) = self.runs.front_mut() else { return };
        if run.layer != layer || run.range.chunk() != range.chunk() || run.range.start() >= range.end() {
            return;
        }
        let left = run.range.end().saturating_sub(range.end());
        match BlockRange::new(range.chunk(), range.end(), left) {
            Some(rest) => run.range = rest,
            None => {
                self.runs.pop_front();
            }
        }
    }
}

/// One unit of a replica comparison: a block range that is uniform on every replica, with the write version and kind of
/// content that each replica has there.
pub(super) struct Segment {
    pub(super) layer: Layer,
    pub(super) range: BlockRange,
    pub(super) states: [BlockState; MEMBERS_MAX],
}

/// Merges the replicas' block lists in `streams`: consumes and returns the next block range whose state is uniform
/// within each list. `None` if a list needs another page first, or all have ended.
pub(super) fn next_segment(streams: &mut [ListStream]) -> Option<Segment> {
    if streams.iter().any(ListStream::is_starved) {
        return None;
    }
    let (start, _) = streams
        .iter()
        .filter_map(ListStream::front)
        .min_by_key(|(cursor, _)| *cursor)?;
    let mut end = u32::MAX;
    let mut states = [BlockState::ABSENT; MEMBERS_MAX];
    for (stream, state) in streams.iter().zip(&mut states) {
        let Some((cursor, run)) = stream.front() else { continue };
        if (cursor.chunk, cursor.layer) != (start.chunk, start.layer) {
            continue;
        }
        if cursor.block > start.block {
            end = end.min(cursor.block);
        } else {
            *state = run.state;
            end = end.min(run.range.end());
        }
    }
    let range = BlockRange::new(start.chunk, start.block, end - start.block).expect("runs are not empty");
    for stream in streams {
        stream.advance(start.layer, range);
    }
    Some(Segment {
        layer: start.layer,
        range,
        states,
    })
}

/// Returns true if every extent in `page`, part of a replica's block list, belongs to a snapshot listed in `table` or
/// to the volume's current writable state.
pub(super) fn has_only_known_views(page: &Collected, table: &ViewTable) -> bool {
    page.runs.iter().all(|run| table.view(run.layer).is_some())
}

pub(super) fn is_ended(streams: &[ListStream]) -> bool {
    streams
        .iter()
        .all(|stream| stream.runs.is_empty() && stream.from.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::Content;
    use crate::ids::{Generation, Seq, Version};

    fn run(chunk: u32, start: u32, count: u32, seq: u64) -> Run {
        Run {
            layer: Layer(0),
            range: BlockRange::new(ChunkIndex(chunk), start, count).unwrap(),
            state: BlockState {
                content: Content::Zero,
                version: Version::new(Generation::new(1).unwrap(), Seq::new(seq).unwrap()),
            },
        }
    }

    fn page(runs: Vec<Run>) -> Collected {
        Collected {
            runs,
            ..Collected::default()
        }
    }

    #[test]
    fn member_listings_are_split_into_segments_with_one_state_per_member() {
        let mut streams = [ListStream::new(), ListStream::new()];
        assert!(next_segment(&mut streams).is_none(), "pages are needed first");
        assert!(streams[0].take(page(vec![run(0, 0, 10, 1), run(2, 5, 1, 4)])));
        assert!(streams[1].take(page(vec![run(0, 4, 2, 2), run(1, 0, 1, 3)])));
        let mut seen = Vec::new();
        while let Some(segment) = next_segment(&mut streams) {
            let seq = |i: usize| segment.states[i].version.seq().get();
            seen.push((segment.range.to_string(), seq(0), seq(1)));
        }
        let expected = [
            ("0:0+4", 1, 0),
            ("0:4+2", 1, 2),
            ("0:6+4", 1, 0),
            ("1:0+1", 0, 3),
            ("2:5+1", 4, 0),
        ];
        assert_eq!(seen, expected.map(|(range, a, b)| (range.to_string(), a, b)));
        assert!(is_ended(&streams));
    }

    #[test]
    fn unordered_listing_is_rejected() {
        assert!(!ListStream::new().take(page(vec![run(1, 0, 2, 1), run(0, 0, 1, 1)])));
        assert!(!ListStream::new().take(page(vec![run(1, 0, 2, 1), run(1, 0, 1, 1)])));
        let endless = Collected {
            next: Some(Cursor::default()),
            ..Collected::default()
        };
        assert!(!ListStream::new().take(endless));
    }
}
