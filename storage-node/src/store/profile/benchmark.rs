//! A short workload that lets the meter measure every figure of the profile. It writes only to free blocks, which it
//! keeps allocated meanwhile, so it is safe beside requests and at a power failure.

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::limits::BLOCK_BYTES;

use crate::store::context::Context;
use crate::store::format::record::Extent;
use crate::store::io::Purpose;
use crate::store::limits::REQUEST_BLOCKS_MAX;
use crate::store::space::allocator::RunKind;

/// Number of times that the steps are repeated. A median of three survives one outlier.
const ROUNDS: usize = 3;
/// Number of concurrent operations in a step with scattered blocks.
const SCATTERED_OPERATIONS: u32 = 32;

#[derive(Clone, Copy, Debug)]
enum Step {
    WriteOne,
    Flush,
    WriteAll,
    WriteScattered,
    ReadBesideFlush,
    ReadOne,
    ReadAll,
    ReadScattered,
}

/// Reads follow the writes, because a drive serves reads of unwritten blocks without accessing its medium.
const STEPS: [Step; 8] = [
    Step::WriteOne,
    Step::Flush,
    Step::WriteAll,
    Step::WriteScattered,
    Step::ReadBesideFlush,
    Step::ReadOne,
    Step::ReadAll,
    Step::ReadScattered,
];

/// A benchmark in progress.
#[derive(Debug)]
pub(crate) struct Benchmark {
    area: Extent,
    content: Bytes,
    steps_begun: usize,
    in_flight: u32,
}

impl Benchmark {
    /// Allocates the area of a benchmark. Returns `None` if there is no run of free blocks for it.
    pub(crate) fn new(cx: &mut Context) -> Option<Benchmark> {
        let area = cx.space.allocator.allocate_open_run(REQUEST_BLOCKS_MAX, RunKind::Any)?;
        if area.count < 2 * SCATTERED_OPERATIONS {
            area.places().for_each(|place| cx.space.allocator.release(place));
            return None;
        }
        cx.space.note_used(area.end());
        // Some drives optimise away writes of zeroes.
        let mut content = BlockBuf::for_overwrite(area.count as usize);
        content.fill(0xa5);
        Some(Benchmark {
            area,
            content: content.freeze(),
            steps_begun: 0,
            in_flight: 0,
        })
    }

    pub(crate) fn operation_done(&mut self) {
        self.in_flight -= 1;
    }

    /// Begins the next step once the previous one has ended. Returns `true` when the benchmark has ended, and has freed
    /// its area.
    pub(crate) fn advance(&mut self, cx: &mut Context) -> bool {
        while self.in_flight == 0 {
            if self.steps_begun == ROUNDS * STEPS.len() {
                self.area.places().for_each(|place| cx.space.allocator.release(place));
                return true;
            }
            self.begin(cx, STEPS[self.steps_begun % STEPS.len()]);
            self.steps_begun += 1;
        }
        false
    }

    fn begin(&mut self, cx: &mut Context, step: Step) {
        let stride = self.area.count / SCATTERED_OPERATIONS;
        let scattered = (0..SCATTERED_OPERATIONS).map(|number| number * 13 % SCATTERED_OPERATIONS * stride);
        match step {
            Step::WriteOne => self.write(cx, 0, 1),
            Step::Flush => self.flush(cx),
            Step::WriteAll => self.write(cx, 0, self.area.count),
            Step::WriteScattered => scattered.for_each(|offset| self.write(cx, offset, 1)),
            Step::ReadBesideFlush => {
                self.flush(cx);
                self.read(cx, self.area.count - 1, 1);
            }
            Step::ReadOne => self.read(cx, self.area.count / 2, 1),
            Step::ReadAll => self.read(cx, 0, self.area.count),
            Step::ReadScattered => scattered.for_each(|offset| self.read(cx, offset, 1)),
        }
    }

    fn write(&mut self, cx: &mut Context, offset: u32, blocks: u32) {
        let content = self.content.slice(..blocks as usize * BLOCK_BYTES);
        let place = self.area.place + u64::from(offset);
        cx.io.begin_write(Purpose::BenchmarkWrite, place, vec![content]);
        self.in_flight += 1;
    }

    fn read(&mut self, cx: &mut Context, offset: u32, blocks: u32) {
        let place = self.area.place + u64::from(offset);
        cx.io.begin_read(Purpose::BenchmarkRead, place, blocks);
        self.in_flight += 1;
    }

    fn flush(&mut self, cx: &mut Context) {
        if cx.has_volatile_cache {
            cx.io.begin_flush(Purpose::BenchmarkFlush);
            self.in_flight += 1;
        }
    }
}
