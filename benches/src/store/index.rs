//! Measures the cost of the index of a large, densely written volume: its size, the bytes written per random write, the
//! device reads per read, and the cost of opening. The store runs alone on an in-memory device that discards the data,
//! so all results are counts.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_storage_node::store::StoreLimits;
use cairn_storage_node::testing::store::dense::{DenseStore, scaled_limits};

use super::spin::resident_bytes;

const MIB: f64 = (1 << 20) as f64;
/// The volume that the large one is compared with.
const SMALL_BYTES: u64 = 1 << 30;
/// Bytes of index for each TiB that was written in requests of 1 MiB, at the most: 1.5 GiB.
const INDEX_PART_MAX: f64 = 1.5 / 1024.0;
const COST_RATIO_MAX: f64 = 1.3;
const OPENING_BYTES_MAX: f64 = 512.0 * MIB;
/// Writes over which their cost is counted: several checkpoints.
const COUNTED_WRITES: u64 = 2_000_000;
const READS: u64 = 20_000;

/// What to run.
#[derive(clap::Args, Debug)]
pub struct IndexOptions {
    /// Bytes of the volume, in steps of 64M. For each TiB this program takes about 6 GiB of memory.
    #[arg(long, default_value = "1T")]
    pub size: ByteSize,
    /// Random writes of 4 KiB before their cost is counted.
    #[arg(long, default_value_t = 30_000_000)]
    pub writes: u64,
    /// Bytes of memory for the index during these.
    #[arg(long, default_value = "1G")]
    pub memory: ByteSize,
    /// Divides sizes, writes, memory, and the distance of checkpoints by this power of two, for a quick look.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=256))]
    pub scale: u64,
}

/// Prints measurements, and collects the names of those that exceeded their bound.
#[derive(Default)]
struct Figures {
    missed: Vec<&'static str>,
}

impl Figures {
    fn note(name: &str, value: f64) {
        println!("{name:<64}{value:>10.2}");
    }

    fn judge(&mut self, name: &'static str, value: f64, max: f64) {
        let verdict = if value <= max { "met" } else { "MISSED" };
        println!("{name:<64}{value:>10.2}   at most {max:.2}: {verdict}");
        self.missed.extend((value > max).then_some(name));
    }
}

/// Measures, and prints each figure beside its bound.
///
/// # Errors
/// A bound was missed.
pub fn run(options: &IndexOptions) -> anyhow::Result<()> {
    if !options.scale.is_power_of_two() || options.size.0 == 0 || !options.size.0.is_multiple_of(64 << 20) {
        bail!("--scale must be a power of two, and --size a multiple of 64M");
    }
    let limits = |memory: u64| scaled_limits(options.scale as usize, memory as usize);
    let blocks = |bytes: u64| (bytes / options.scale / BLOCK_BYTES as u64).next_multiple_of(256);
    let writes = options.writes / options.scale;
    let counted = COUNTED_WRITES / options.scale;
    let mut figures = Figures::default();

    let mut small = DenseStore::filled(blocks(SMALL_BYTES), limits(options.memory.0));
    small.overwrite(counted);
    let small_cost = small.bytes_per_write(counted);
    drop(small);

    let mut dense = DenseStore::filled(blocks(options.size.0), limits(u64::MAX));
    let index_max = (options.size.0 / options.scale) as f64 * INDEX_PART_MAX / MIB;
    let counters = dense.store.counters();
    let on_device = index_mib(&dense);
    let in_memory = counters.index_bytes_resident as f64 / MIB;
    figures.judge("filled: MiB of index on the device", on_device, index_max);
    figures.judge("filled: MiB of index in memory", in_memory, index_max);
    Figures::note("filled: MiB that the process holds beside the device", held_mib(&dense));
    figures.judge("filled: most device reads for a read", most_reads(&mut dense), 1.0);

    dense.reopen(limits(options.memory.0));
    let (longest, memory) = overwrite(&mut dense, writes);
    let cost = dense.bytes_per_write(counted);
    Figures::note("overwritten: MiB of index on the device", index_mib(&dense));
    Figures::note("overwritten: most MiB of index in memory", memory as f64 / MIB);
    Figures::note(
        "overwritten: longest time of 64 writes, ms",
        longest.as_secs_f64() * 1e3,
    );
    Figures::note("bytes for a write over 1 GiB", small_cost);
    Figures::note("bytes for a write over the volume", cost);
    figures.judge("their ratio", cost / small_cost, COST_RATIO_MAX);
    dense.settle();
    figures.judge("overwritten: most device reads for a read", most_reads(&mut dense), 2.0);
    open(&mut dense, limits(options.memory.0), options.scale, &mut figures);
    match figures.missed.is_empty() {
        true => Ok(()),
        false => Err(anyhow!("bounds were missed: {}", figures.missed.join("; "))),
    }
}

/// Returns the longest time of 64 writes, and the most memory that the index took.
fn overwrite(dense: &mut DenseStore, writes: u64) -> (Duration, u64) {
    let mut longest = Duration::ZERO;
    let mut memory = 0;
    for _ in 0..writes / 64 {
        let begun = Instant::now();
        let held = dense.device.memory();
        dense.overwrite(64);
        // Ignore the time in which the in-memory device drops freed blocks, which is slow.
        if dense.device.memory() + (1 << 20) >= held {
            longest = longest.max(begun.elapsed());
        }
        memory = memory.max(dense.store.counters().index_bytes_resident);
    }
    (longest, memory)
}

fn open(dense: &mut DenseStore, limits: StoreLimits, scale: u64, figures: &mut Figures) {
    dense.kill_before_checkpoint();
    let begun = Instant::now();
    let read = dense.reopen(limits) as f64 / MIB;
    Figures::note("killed: seconds of opening", begun.elapsed().as_secs_f64());
    // The search for the end of the log is the same at any scale.
    let max = (OPENING_BYTES_MAX / scale as f64 / MIB).max(32.0);
    figures.judge("killed: MiB that opening reads", read, max);
    figures.judge(
        "killed: device reads in a row before the first answer",
        dense.read().read_rounds as f64,
        3.0,
    );
}

fn most_reads(dense: &mut DenseStore) -> f64 {
    (0..READS).map(|_| dense.read().reads).max().unwrap_or(0) as f64
}

fn index_mib(dense: &DenseStore) -> f64 {
    (dense.store.counters().index_blocks * BLOCK_BYTES as u64) as f64 / MIB
}

fn held_mib(dense: &DenseStore) -> f64 {
    resident_bytes().saturating_sub(dense.device.memory() as u64) as f64 / MIB
}
