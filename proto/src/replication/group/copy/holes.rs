//! Copies holes (absent or zero ranges) to a member efficiently: a discarded chunk takes one message instead of
//! per-block copies.
//!
//! If a member lacks an extent that is too long for one copy request, the source first lists that extent's blocks (a
//! *hole scan*). Each hole at least as long as one copy request is sent as one [`CopyHole`], under the same rules as
//! other copies; the rest is read and copied as data. At most one hole scan per target member is in flight.

use crate::block::{BlockState, Cursor};
use crate::frame::Class;
use crate::ids::{Layer, Version};
use crate::message::{Collect, Collected, CopyHole, Message};
use crate::replication::attachment::context::Context;
use crate::replication::group::copy::job::CopyJob;
use crate::replication::group::{Group, GroupQuery, Slot, SlotMask};
use crate::units::BlockRange;

/// The holes (absent or zero ranges) found in a source member's block list for a range.
#[derive(PartialEq, Eq, Debug)]
struct HoleScan {
    /// The holes and their block states, in block order.
    holes: Vec<(BlockRange, BlockState)>,
    /// Offset, within the chunk, of the first block that the source member's list does not cover.
    end: u32,
}

impl HoleScan {
    /// Extracts the holes (absent or zero ranges) of `range` from a page of a member's block list. `None` if the page
    /// is out of order or covers nothing of the range.
    fn of(layer: Layer, range: BlockRange, page: &Collected) -> Option<HoleScan> {
        let at = |block| Cursor {
            chunk: range.chunk(),
            layer,
            block,
        };
        let end = match page.next {
            Some(next) if next <= at(range.start()) => return None,
            Some(next) if next < at(range.end()) => next.block,
            _ => range.end(),
        };
        let mut survey = HoleScan { holes: Vec::new(), end };
        let mut known = range.start();
        for run in &page.runs {
            if (run.range.chunk(), run.layer) != (range.chunk(), layer) || run.range.start() >= end {
                break;
            }
            if run.range.end() <= known {
                return None;
            }
            // Only the first run may start before the requested position.
            if run.range.start() < known && known > range.start() {
                return None;
            }
            survey.add(range, (known, run.range.start()), BlockState::ABSENT);
            let start = run.range.start().max(known);
            known = run.range.end().min(end);
            if run.state.content.is_hole() {
                survey.add(range, (start, known), run.state);
            }
        }
        survey.add(range, (known, end), BlockState::ABSENT);
        Some(survey)
    }

    fn add(&mut self, range: BlockRange, (start, end): (u32, u32), state: BlockState) {
        let Some(hole) = BlockRange::new(range.chunk(), start, end.saturating_sub(start)) else {
            return;
        };
        match self.holes.last_mut() {
            Some((last, same)) if *same == state && last.end() == start => {
                let longer = BlockRange::new(range.chunk(), last.start(), end - last.start());
                *last = longer.expect("both lie in the chunk");
            }
            _ => self.holes.push((hole, state)),
        }
    }
}

impl Group {
    /// Requests from `source` the block list of `range`, an extent that `target` lacks and that is too long for one
    /// copy request. Absent or zero ranges found in the list can then be copied without transferring data.
    pub(crate) fn start_hole_scan(
        &mut self,
        cx: &mut Context,
        target: Slot,
        source: Slot,
        layer: Layer,
        range: BlockRange,
    ) {
        let collect = Collect {
            holder: cx.holder,
            group: self.index,
            from: Cursor {
                chunk: range.chunk(),
                layer,
                block: range.start(),
            },
            to: Cursor::after(layer, &range),
            above: Version::ZERO,
            blocks: crate::message::Blocks::Born(cx.views.number),
        };
        let job = self.add_job(target, CopyJob::new(layer, range, source));
        let replica = &mut self.replicas[target];
        // Take the range out now: a block that becomes dirty from here on may be newer than the list, and must stay in
        // the map.
        replica.dirty.take(layer, range);
        replica.jobs.get_mut(&job).expect("it was just added").is_hole_scan = true;
        let what = GroupQuery::HoleScan { target, job };
        self.send(
            cx,
            SlotMask::one(source),
            Class::Repair,
            Message::Collect(collect),
            what,
        );
    }

    fn add_job(&mut self, target: Slot, state: CopyJob) -> u64 {
        let job = self.next_job;
        self.next_job += 1;
        self.replicas[target].jobs.insert(job, state);
        job
    }

    /// Handles the source's block list for an extent that `target` lacks. Sends each absent or zero range of at least
    /// `copy_blocks` blocks to `target` as one message, and leaves the rest to be copied as data.
    pub(crate) fn handle_hole_scan(&mut self, cx: &mut Context, target: Slot, job: u64, page: &Collected) {
        let limits = cx.limits;
        let replica = &mut self.replicas[target];
        let Some(scan) = replica.jobs.get(&job) else { return };
        let layer = scan.layer;
        let range = scan.range;
        let source = scan.source;
        let survey = HoleScan::of(layer, range, page).filter(|_| replica.joined);
        let Some(HoleScan { holes, mut end }) = survey else {
            return self.copy_lost(cx, target, job);
        };
        let scan = replica.jobs.remove(&job).expect("it was just there");
        let mut from = range.start();
        for (hole, state) in holes.into_iter().filter(|(hole, _)| hole.count() >= limits.copy_blocks) {
            if !self.replicas[target].takes_copy(&limits) {
                // The remainder is listed again later.
                end = hole.start();
                break;
            }
            self.mark_dirty_again(target, &scan, (from, hole.start()));
            from = hole.end();
            let mut copied = CopyJob::new(layer, hole, source);
            scan.written(hole)
                .into_iter()
                .for_each(|run| copied.supersede(layer, run));
            let job = self.add_job(target, copied);
            self.note_copy(cx, 1);
            let copy = Message::CopyHole(CopyHole {
                holder: cx.holder,
                group: self.index,
                layer,
                range: hole,
                source: self.copy_source(cx, target),
                state,
                table: cx.views.number,
            });
            self.send_copy(cx, target, job, copy);
        }
        self.mark_dirty_again(target, &scan, (from, range.end()));
        let replica = &mut self.replicas[target];
        replica.copy_from = (range.chunk(), layer, range.start());
        replica.holes_scanned = Some((range.chunk(), layer, end));
        self.touch(cx);
    }

    fn mark_dirty_again(&mut self, target: Slot, job: &CopyJob, (start, end): (u32, u32)) {
        let Some(part) = BlockRange::new(job.range.chunk(), start, end - start) else {
            return;
        };
        let replica = &mut self.replicas[target];
        for run in job.lacking(part) {
            replica.dirty.put_back(job.layer, run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block::{Content, Run};
    use crate::checksum::Checksum;
    use crate::ids::ChunkIndex;

    fn range(start: u32, count: u32) -> BlockRange {
        BlockRange::new(ChunkIndex(3), start, count).unwrap()
    }

    fn state(content: Content, version: u64) -> BlockState {
        let version = Version::from_bits(version);
        BlockState { content, version }
    }

    fn page(runs: &[(BlockRange, BlockState)], next: Option<u32>) -> Collected {
        let run = |(range, state): &(BlockRange, BlockState)| Run {
            layer: Layer(0),
            range: *range,
            state: *state,
        };
        Collected {
            runs: runs.iter().map(run).collect(),
            next: next.map(|block| Cursor {
                chunk: ChunkIndex(3),
                layer: Layer(0),
                block,
            }),
            ..Collected::default()
        }
    }

    #[test]
    fn hole_scan_returns_zeroed_ranges_and_treats_unlisted_blocks_as_unwritten() {
        let zero = state(Content::Zero, 7);
        let data = state(Content::Data(Checksum(1)), 8);
        let runs = [
            (range(90, 20), zero),
            (range(110, 5), zero),
            (range(120, 10), data),
            (range(130, 4), state(Content::Damaged, 9)),
            (range(140, 100), zero),
        ];
        let survey = HoleScan::of(Layer(0), range(100, 100), &page(&runs, None)).unwrap();
        let expected = [
            (range(100, 15), zero),
            (range(115, 5), BlockState::ABSENT),
            (range(134, 6), BlockState::ABSENT),
            (range(140, 60), zero),
        ];
        assert_eq!((survey.holes.as_slice(), survey.end), (expected.as_slice(), 200));
        let part = HoleScan::of(Layer(0), range(100, 100), &page(&runs[..3], Some(130))).unwrap();
        assert_eq!(
            (part.holes.len(), part.end),
            (2, 130),
            "nothing is said of what follows"
        );
        let none = HoleScan::of(Layer(0), range(100, 100), &page(&[], None)).unwrap();
        assert_eq!(none.holes, [(range(100, 100), BlockState::ABSENT)]);
    }

    #[test]
    fn list_ending_early_gives_no_result_for_the_range() {
        let data = state(Content::Data(Checksum(1)), 8);
        let page = page(&[(range(100, 10), data)], Some(199));
        let survey = HoleScan::of(Layer(0), range(100, 100), &page).unwrap();
        assert_eq!(
            (survey.holes.as_slice(), survey.end),
            ([(range(110, 89), BlockState::ABSENT)].as_slice(), 199)
        );
    }

    #[test]
    fn unordered_or_non_advancing_hole_list_is_rejected() {
        let zero = state(Content::Zero, 7);
        let of = |runs: &[_], next| HoleScan::of(Layer(0), range(100, 100), &page(runs, next));
        assert_eq!(of(&[(range(120, 5), zero), (range(110, 5), zero)], None), None);
        assert_eq!(of(&[(range(120, 5), zero), (range(122, 5), zero)], None), None);
        assert_eq!(of(&[], Some(100)), None);
    }
}
