//! Workload definitions, and the closed loop that runs them on a target: it keeps a fixed number of operations in
//! flight, replacing each as it completes.

use std::time::{Duration, Instant};

use cairn_storage_node::testing::Prng;

use super::stats::Latencies;

/// One read or write of consecutive blocks within the workload's span.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Work {
    /// Whether the operation is a write.
    pub write: bool,
    /// The first block.
    pub block: u64,
    /// Number of blocks.
    pub blocks: u32,
}

/// A benchmark target that executes reads and writes asynchronously.
pub trait Target {
    /// Submits an operation. `id` is less than the depth, and `wait` returns it once.
    fn submit(&mut self, id: usize, work: Work);
    /// Waits for at least one completion, and appends the completed ids to `done`.
    ///
    /// # Errors
    /// The device or the store failed an operation.
    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()>;
    /// Bytes written to the device so far.
    fn device_bytes(&self) -> u64;
}

/// The workload of one benchmark case.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Load {
    /// Whether the workload writes.
    pub write: bool,
    /// In random order.
    pub random: bool,
    /// Blocks of one operation.
    pub blocks: u32,
    /// Operations in flight.
    pub depth: usize,
    /// Number of blocks that the workload is spread over, from the first block on.
    pub span: u64,
    /// The condition that ends the workload.
    pub stop: Stop,
}

/// The condition that ends a workload.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Stop {
    /// After this time.
    After(Duration),
    /// After this number of operations.
    Operations(u64),
    /// When every block of the span was touched once.
    Once,
}

/// Results of running a workload: throughput, latency, CPU cost and write amplification.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Figures {
    /// Operations done.
    pub ops: u64,
    /// Operations in a second.
    pub iops: f64,
    /// Bytes in a second.
    pub bytes_per_s: f64,
    /// Mean latency, in microseconds.
    pub mean_us: f64,
    /// Median latency.
    pub p50_us: f64,
    /// 99th percentile of the latency.
    pub p99_us: f64,
    /// 99.9th percentile of the latency.
    pub p999_us: f64,
    /// Maximum latency.
    pub max_us: f64,
    /// Busy time of this process, the kernel's workers for it included, per operation.
    pub cpu_us_per_op: f64,
    /// Bytes written to the device for each byte written by the load; zero for reads.
    pub amplification: f64,
}

/// Runs a load.
///
/// # Errors
/// An operation failed: no figure is taken from such a run.
pub fn run(target: &mut dyn Target, load: &Load, seed: u64) -> anyhow::Result<Figures> {
    run_while(target, load, seed, |_, _| true)
}

/// Runs a load, and calls `continues` with the end and the latency of each operation. Once that has returned false, no
/// further operation begins.
///
/// # Errors
/// An operation failed.
pub fn run_while(
    target: &mut dyn Target,
    load: &Load,
    seed: u64,
    mut continues: impl FnMut(Instant, Duration) -> bool,
) -> anyhow::Result<Figures> {
    let mut source = Source::new(load, seed);
    let mut begun: Vec<Option<(Instant, u64)>> = vec![None; load.depth];
    let mut latencies = Latencies::default();
    let bytes_before = target.device_bytes();
    let cpu_before = cpu();
    let start = Instant::now();
    let mut idle: Vec<usize> = (0..load.depth).rev().collect();
    let mut done = Vec::with_capacity(load.depth);
    let mut now = start;
    let mut is_running = true;
    loop {
        while is_running
            && !idle.is_empty()
            && let Some(work) = source.next(now - start)
        {
            let id = idle.pop().expect("one is idle");
            begun[id] = Some((now, u64::from(work.blocks)));
            target.submit(id, work);
        }
        if idle.len() == load.depth {
            break;
        }
        target.wait(&mut done)?;
        now = Instant::now();
        for id in done.drain(..) {
            let (since, _) = begun[id].take().expect("it was begun");
            latencies.add(now - since);
            is_running &= continues(now, now - since);
            idle.push(id);
        }
    }
    let seconds = (now - start).as_secs_f64();
    let [p50_us, p99_us, p999_us, max_us] = latencies.quantiles_us([0.5, 0.99, 0.999, 1.0]);
    let ops = latencies.count();
    let bytes = source.blocks_given as f64 * 4096.0;
    Ok(Figures {
        ops,
        iops: ops as f64 / seconds,
        bytes_per_s: bytes / seconds,
        mean_us: latencies.mean_us(),
        p50_us,
        p99_us,
        p999_us,
        max_us,
        cpu_us_per_op: (cpu() - cpu_before).as_secs_f64() * 1e6 / ops.max(1) as f64,
        amplification: if load.write && bytes > 0.0 {
            (target.device_bytes() - bytes_before) as f64 / bytes
        } else {
            0.0
        },
    })
}

/// Runs a load in bursts: it submits as many operations as the load's depth, waits for all of them, and pauses. Returns
/// the number of operations.
///
/// # Errors
/// An operation failed.
pub fn run_in_bursts(target: &mut dyn Target, load: &Load, seed: u64, pause: Duration) -> anyhow::Result<u64> {
    let mut source = Source::new(load, seed);
    let start = Instant::now();
    let mut done = Vec::new();
    loop {
        let burst = Vec::from_iter((0..load.depth).map_while(|_| source.next(start.elapsed())));
        if burst.is_empty() {
            return Ok(source.given);
        }
        let mut in_flight = burst.len();
        for (id, work) in burst.into_iter().enumerate() {
            target.submit(id, work);
        }
        while in_flight > 0 {
            target.wait(&mut done)?;
            in_flight -= done.drain(..).count();
        }
        std::thread::sleep(pause);
    }
}

/// Busy time of this thread so far.
pub fn thread_cpu() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Busy time of this process so far, the kernel's workers for it included.
pub fn cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The name of the program, in parentheses, may hold anything; utime and stime are the 12th and 13th field after it.
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let ticks = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .filter_map(|field| field.parse::<u64>().ok());
    Duration::from_millis(ticks.sum::<u64>() * MILLIS_PER_TICK)
}

/// The kernel reports times in hundredths of a second (`USER_HZ`), regardless of its internal tick.
const MILLIS_PER_TICK: u64 = 10;

/// Generator of a workload's operations.
struct Source {
    load: Load,
    prng: Prng,
    given: u64,
    blocks_given: u64,
}

impl Source {
    fn new(load: &Load, seed: u64) -> Source {
        assert!(load.span >= u64::from(load.blocks), "the span holds one operation");
        Source {
            load: *load,
            prng: Prng::new(seed),
            given: 0,
            blocks_given: 0,
        }
    }

    fn next(&mut self, elapsed: Duration) -> Option<Work> {
        let slots = self.load.span / u64::from(self.load.blocks);
        let over = match self.load.stop {
            Stop::After(time) => elapsed >= time,
            Stop::Operations(count) => self.given >= count,
            Stop::Once => self.given >= slots,
        };
        if over {
            return None;
        }
        let slot = match (self.load.random, self.load.stop) {
            (false, _) => self.given % slots,
            (true, Stop::Once) => permuted(self.given, slots),
            (true, _) => self.prng.below(slots),
        };
        self.given += 1;
        self.blocks_given += u64::from(self.load.blocks);
        Some(Work {
            write: self.load.write,
            block: slot * u64::from(self.load.blocks),
            blocks: self.load.blocks,
        })
    }
}

/// A permutation of `0..count` that looks random: a Feistel network on the next even power of two, walked until it
/// falls inside.
fn permuted(index: u64, count: u64) -> u64 {
    let half = (64 - (count.max(2) - 1).leading_zeros()).div_ceil(2);
    let mask = (1 << half) - 1;
    let mut at = index;
    loop {
        let mut left = at >> half;
        let mut right = at & mask;
        for round in 0..4 {
            let mixed = Prng::new(right ^ (round << 40)).next_u64() & mask;
            (left, right) = (right, left ^ mixed);
        }
        at = left << half | right;
        if at < count {
            return at;
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn permutation_visits_every_number_once_out_of_order() {
        for count in [1, 2, 3, 100, 1000, 4096] {
            let found: Vec<u64> = (0..count).map(|index| permuted(index, count)).collect();
            let mut sorted = found.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, (0..count).collect::<Vec<_>>());
            assert!(count < 100 || found != sorted);
        }
    }

    /// A target that completes the oldest operation at each wait.
    #[derive(Default)]
    struct Fake {
        in_flight: std::collections::VecDeque<(usize, Work)>,
        deepest: usize,
        done: Vec<Work>,
    }

    impl Target for Fake {
        fn submit(&mut self, id: usize, work: Work) {
            self.in_flight.push_back((id, work));
            self.deepest = self.deepest.max(self.in_flight.len());
        }

        fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
            let (id, work) = self.in_flight.pop_front().context("nothing is in flight")?;
            done.push(id);
            self.done.push(work);
            Ok(())
        }

        fn device_bytes(&self) -> u64 {
            self.done.iter().map(|work| u64::from(work.blocks) * 4096 * 2).sum()
        }
    }

    #[test]
    fn load_loop_keeps_queue_depth_and_counts_each_request_once() {
        let mut fake = Fake::default();
        let load = Load {
            write: true,
            random: true,
            blocks: 4,
            depth: 3,
            span: 40,
            stop: Stop::Once,
        };
        let figures = run(&mut fake, &load, 1).unwrap();
        assert_eq!((figures.ops, fake.deepest), (10, 3));
        assert_eq!(figures.amplification, 2.0);
        let mut blocks: Vec<u64> = fake.done.iter().map(|work| work.block).collect();
        blocks.sort_unstable();
        assert_eq!(blocks, (0..40).step_by(4).collect::<Vec<_>>());
    }
}
