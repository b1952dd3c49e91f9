//! The cases of one round of the store benchmark, run on a new, completely written store and raw file.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_storage_node::driver::{BareDevice, DeviceFile, DevicePath, IoEngineSetting};
use cairn_storage_node::store::limits::PAGE_ENTRIES;
use cairn_storage_node::store::{ScrubCursor, StoreLimits, StoreReply, StoreRequest};

use super::driven::{Driven, format_params};
use super::raw::{Durability, Raw};
use super::report::{Fact, Outcome, Sample};
use super::work::{self, Load, Stop};

/// Operations of 1 MiB in flight in the sequential cases.
const SEQUENTIAL_DEPTH: usize = 8;
/// Depths of the random cases.
const DEPTHS: [usize; 3] = [1, 16, 64];
/// Fill level in the case of the full device.
const FULL_PERCENT: u64 = 90;
/// Fill level for the last compaction.
const MOVED_PERCENT: u64 = 80;
/// Fill level of the aged device.
const AGED_PERCENT: u64 = 86;
/// Ratio of the index's size to its memory in the case of the small index memory.
const SMALL_INDEX: u64 = 10;

/// The target that a case runs on: the store, or the raw device as a baseline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    /// The store. A write is durable when it completes.
    Store,
    /// The raw device. A write is not durable when it completes.
    Raw,
    /// The raw device, with a flush of each batch (all writes in flight) before it completes.
    RawFlush,
}

impl Side {
    /// The side's name in the table.
    pub fn name(self) -> &'static str {
        match self {
            Side::Store => "store",
            Side::Raw => "raw",
            Side::RawFlush => "raw-flush",
        }
    }
}

const WRITES: [Side; 3] = [Side::Store, Side::RawFlush, Side::Raw];
const READS: [Side; 2] = [Side::Store, Side::Raw];

/// Benchmark settings that are the same in all rounds.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Directory of the files.
    pub dir: std::path::PathBuf,
    /// Bytes of each device.
    pub size: ByteSize,
    /// Time of each case.
    pub runtime: Duration,
    /// Only cases whose name contains one of these; all when empty.
    pub only: Vec<String>,
}

/// One round of the store benchmark: the store, the raw device, and the results so far.
pub struct Round<'a> {
    setup: &'a Setup,
    number: u32,
    raw: BareDevice,
    store: Option<Driven<BareDevice>>,
    out: &'a mut Outcome,
    seed: u64,
}

impl Setup {
    fn wants(&self, case: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|part| case.contains(part.as_str()))
    }

    fn blocks(&self) -> u64 {
        self.size.0 / BLOCK_BYTES as u64
    }

    /// Blocks that most cases are spread over: half of the device.
    fn span(&self) -> u64 {
        self.blocks() / 2
    }
}

/// Runs one round.
///
/// # Errors
/// A device cannot be created, or an operation failed.
pub fn round(setup: &Setup, number: u32, out: &mut Outcome) -> anyhow::Result<()> {
    let files = tempfile::Builder::new()
        .prefix("store-bench-")
        .tempdir_in(&setup.dir)
        .map_err(|error| anyhow!("{}: {error}", setup.dir.display()))?;
    // Each round begins with another file, so that neither always has the better place on the disk.
    let mut devices = Vec::new();
    let names = if number.is_multiple_of(2) {
        ["store", "raw"]
    } else {
        ["raw", "store"]
    };
    for name in names {
        devices.push(prepare(&files.path().join(name), setup.size)?);
    }
    if names[0] == "raw" {
        devices.swap(0, 1);
    }
    let raw = devices.pop().expect("two were made");
    let mut disk = devices.pop().expect("two were made");
    disk.format(format_params())?;
    let store = disk.open(StoreLimits::default())?;
    let mut driven = Driven::new(disk, store);
    driven.create_replica()?;
    let mut round = Round {
        setup,
        number,
        raw,
        store: Some(driven),
        out,
        seed: u64::from(number) << 32,
    };
    round.sequential()?;
    round.random()?;
    round.rewritten()?;
    round.recovery()?;
    round.small_index()?;
    round.rewritten_full()?;
    round.full()?;
    round.aged()
}

/// A file that was written in full.
pub(crate) fn prepare(path: &Path, size: ByteSize) -> anyhow::Result<BareDevice> {
    let place = DevicePath {
        path: path.to_path_buf(),
        create_size: Some(size),
        volatile_cache: None,
    };
    let failed = |error: &dyn std::fmt::Display| anyhow!("{}: {error}", path.display());
    let file = DeviceFile::open(&place).map_err(|error| failed(&error))?;
    let mut device = BareDevice::new(file, IoEngineSetting::Auto).map_err(|error| failed(&error))?;
    let load = Load {
        write: true,
        random: false,
        blocks: 256,
        depth: SEQUENTIAL_DEPTH,
        span: device.geometry().blocks,
        stop: Stop::Once,
    };
    let mut raw = Raw::new(&mut device, 0, Durability::FlushPerBatch);
    work::run(&mut raw, &load, 0).map_err(|error| failed(&error))?;
    Ok(device)
}

impl Round<'_> {
    fn load(&self, write: bool, random: bool, blocks: u32, depth: usize) -> Load {
        Load {
            write,
            random,
            blocks,
            depth,
            span: self.setup.span(),
            stop: Stop::After(self.setup.runtime),
        }
    }

    fn store(&mut self) -> &mut Driven<BareDevice> {
        self.store.as_mut().expect("the store is open between cases")
    }

    /// Runs a case on each side in turn.
    fn compare(&mut self, case: &'static str, sides: &[Side], load: &Load) -> anyhow::Result<()> {
        if !self.setup.wants(case) {
            return Ok(());
        }
        let first = self.number as usize % sides.len();
        for side in sides[first..].iter().chain(&sides[..first]) {
            self.measure(case, *side, load)?;
        }
        Ok(())
    }

    fn measure(&mut self, case: &'static str, side: Side, load: &Load) -> anyhow::Result<()> {
        self.seed += 1;
        let seed = self.seed;
        let figures = match side {
            Side::Store => work::run(self.store(), load, seed),
            Side::Raw => work::run(&mut Raw::new(&mut self.raw, 0, Durability::None), load, seed),
            Side::RawFlush => work::run(&mut Raw::new(&mut self.raw, 0, Durability::FlushPerBatch), load, seed),
        };
        let sample = Sample {
            case,
            side,
            round: self.number,
            figures: figures.map_err(|error| anyhow!("{case} on {}: {error}", side.name()))?,
        };
        eprintln!("round {}: {}", self.number, super::report::line(&sample));
        self.out.samples.push(sample);
        Ok(())
    }

    fn fact(&mut self, name: &'static str, value: f64) {
        let round = self.number;
        eprintln!("round {round}: {name} {value:.2}");
        self.out.facts.push(Fact { name, round, value });
    }

    /// The first writes of the span, which every later case needs, then reads.
    fn sequential(&mut self) -> anyhow::Result<()> {
        let fill = Load {
            stop: Stop::Once,
            ..self.load(true, false, 256, SEQUENTIAL_DEPTH)
        };
        if self.setup.wants("seqwrite-1m") {
            self.compare("seqwrite-1m", &WRITES, &fill)?;
        } else {
            work::run(self.store(), &fill, 0)?;
        }
        let read = self.load(false, false, 256, SEQUENTIAL_DEPTH);
        self.compare("seqread-1m", &READS, &read)
    }

    fn random(&mut self) -> anyhow::Result<()> {
        let names = [
            ("randread-4k-qd1", "randwrite-4k-qd1"),
            ("randread-4k-qd16", "randwrite-4k-qd16"),
            ("randread-4k-qd64", "randwrite-4k-qd64"),
        ];
        for (depth, (read, _)) in DEPTHS.into_iter().zip(names) {
            self.compare(read, &READS, &self.load(false, true, 1, depth))?;
        }
        for (depth, (_, write)) in DEPTHS.into_iter().zip(names) {
            self.compare(write, &WRITES, &self.load(true, true, 1, depth))?;
        }
        Ok(())
    }

    /// Measures sequential reads of randomly written data.
    fn rewritten(&mut self) -> anyhow::Result<()> {
        if !self.setup.wants("rewritten") {
            return Ok(());
        }
        let rewrite = Load {
            stop: Stop::Once,
            ..self.load(true, true, 1, 64)
        };
        self.measure("rewritten-randwrite-qd64", Side::Store, &rewrite)?;
        let read = self.load(false, false, 256, SEQUENTIAL_DEPTH);
        self.compare("rewritten-seqread-1m", &READS, &read)?;
        self.move_all("half")?;
        self.compare("rewritten-moved-seqread-1m", &READS, &read)
    }

    /// Like `rewritten`, on a device that is 80 % full.
    fn rewritten_full(&mut self) -> anyhow::Result<()> {
        if !self.setup.wants("rewritten80") {
            return Ok(());
        }
        let capacity = self.store().store.space().capacity;
        let span = capacity * MOVED_PERCENT / 100 / 256 * 256;
        let fill = Load {
            span,
            stop: Stop::Once,
            ..self.load(true, false, 256, 4)
        };
        work::run(self.store(), &fill, 0).map_err(|error| anyhow!("filling the device: {error}"))?;
        let rewrite = Load {
            span,
            stop: Stop::Operations(2 * span),
            ..self.load(true, true, 1, 64)
        };
        self.measure("rewritten80-randwrite-qd64", Side::Store, &rewrite)?;
        let read = Load {
            span,
            ..self.load(false, false, 256, SEQUENTIAL_DEPTH)
        };
        self.compare("rewritten80-seqread-1m", &READS, &read)?;
        self.move_all("80")?;
        self.compare("rewritten80-moved-seqread-1m", &READS, &read)
    }

    /// A fresh store that is filled to 86 %, and the same after its data was overwritten twice at random.
    fn aged(&mut self) -> anyhow::Result<()> {
        if !self.setup.wants("aged") {
            return Ok(());
        }
        let mut disk = self.store.take().expect("the store is open").kill()?;
        let mut params = format_params();
        params.incarnation.0 += 1;
        disk.format(params)?;
        let store = disk.open(StoreLimits::default())?;
        self.store.insert(Driven::new(disk, store)).create_replica()?;
        let capacity = self.store().store.space().capacity;
        let span = capacity * AGED_PERCENT / 100 / 256 * 256;
        let load = |random, operations| Load {
            write: true,
            random,
            blocks: if random { 1 } else { 256 },
            depth: if random { 64 } else { SEQUENTIAL_DEPTH },
            span,
            stop: Stop::Operations(operations),
        };
        // The long runs that are kept hold 1/32 of the device.
        let burst = load(false, (capacity / 40 / 256).max(1));
        self.count_writes(
            ["aged-fresh-seqwrite-1m", "aged-fresh-seq-ops-per-write"],
            &load(false, span / 256),
        )?;
        self.count_writes(
            ["aged-fresh-randwrite-qd64", "aged-fresh-rand-ops-per-write"],
            &load(true, capacity / 16),
        )?;
        work::run(self.store(), &load(true, 2 * span), 0)?;
        self.count_writes(
            ["aged-randwrite-qd64", "aged-rand-ops-per-write"],
            &load(true, capacity / 4),
        )?;
        self.count_writes(["aged-burst-seqwrite-1m", "aged-burst-ops-per-write"], &burst)?;
        self.count_writes(
            ["aged-long-seqwrite-1m", "aged-long-ops-per-write"],
            &load(false, span / 256 / 4),
        )?;
        while self.store().store.wants_regions_cleared().is_some() {
            self.store().alone(StoreRequest::ClearRegions)?;
        }
        let counters = self.store().store.counters();
        let gained = counters.long_run_blocks.max(1) as f64;
        self.fact(
            "aged-moved-per-block-of-long-runs",
            counters.blocks_moved as f64 / gained,
        );
        self.count_writes(["aged-cleared-seqwrite-1m", "aged-cleared-ops-per-write"], &burst)
    }

    /// Runs a case on the store, and records the number of device writes for each of its writes.
    fn count_writes(&mut self, [case, fact]: [&'static str; 2], load: &Load) -> anyhow::Result<()> {
        let before = self.store().store.counters();
        self.measure(case, Side::Store, load)?;
        let after = self.store().store.counters();
        let requests = (after.batch_requests - before.batch_requests).max(1);
        self.fact(
            fact,
            (after.device_writes - before.device_writes) as f64 / requests as f64,
        );
        Ok(())
    }

    /// Compacts all fragmented data as fast as possible.
    fn move_all(&mut self, full: &str) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut blocks = 0;
        let mut is_full = false;
        let moved_for_room = self.store().store.counters().blocks_moved_for_runs;
        let mut from = ScrubCursor::START;
        loop {
            let reply = self.store().alone(StoreRequest::Compact { from })?;
            let StoreReply::Compacted {
                moved,
                is_full: short,
                next,
                ..
            } = reply
            else {
                bail!("moving was answered by {reply:?}");
            };
            blocks += u64::from(moved);
            is_full |= short;
            match next {
                Some(next) => from = next,
                None => break,
            }
        }
        let seconds = begun.elapsed().as_secs_f64();
        if is_full {
            eprintln!(
                "round {}: there was too little free space to move everything",
                self.number
            );
        }
        let moved_for_room = self.store().store.counters().blocks_moved_for_runs - moved_for_room;
        let names = match full {
            "80" => ["moved80-blocks", "moved80-blocks-for-room", "move80-mib-per-s"],
            _ => ["moved-blocks", "moved-blocks-for-room", "move-mib-per-s"],
        };
        self.fact(names[0], blocks as f64);
        self.fact(names[1], moved_for_room as f64);
        self.fact(
            names[2],
            (blocks * BLOCK_BYTES as u64) as f64 / seconds / f64::from(1 << 20),
        );
        Ok(())
    }

    /// Measures the time to open after a kill, with a log of nearly maximum length.
    fn recovery(&mut self) -> anyhow::Result<()> {
        if !self.setup.wants("recovery") {
            return Ok(());
        }
        let limits = StoreLimits::default();
        let single = self.load(true, true, 1, 1);
        let driven = self.store.as_mut().expect("the store is open");
        let begun = Instant::now();
        let mut last = driven.store.counters();
        let mut pages = 0;
        // At depth 1 each write is a batch of its own.
        while pages < limits.checkpoint_log_pages * 9 / 10 && begun.elapsed() < self.setup.runtime * 4 {
            let burst = Load {
                stop: Stop::Operations(64),
                ..single
            };
            self.seed += 1;
            work::run(driven, &burst, self.seed)?;
            let now = driven.store.counters();
            pages = if now.checkpoints == last.checkpoints {
                now.record_pages - last.record_pages
            } else {
                last = now;
                0
            };
        }
        let store = self.reopen(limits)?;
        let replayed = store.store.counters().replayed;
        self.store = Some(store);
        self.fact("recovery-replayed-batches", replayed as f64);
        Ok(())
    }

    /// Kills and reopens the store, and records the duration.
    fn reopen(&mut self, limits: StoreLimits) -> anyhow::Result<Driven<BareDevice>> {
        let driven = self.store.take().expect("the store is open");
        let mut disk = driven.kill()?;
        let begun = Instant::now();
        let store = disk.open(limits)?;
        self.fact("recovery-ms", begun.elapsed().as_secs_f64() * 1e3);
        let mut again = Driven::new(disk, store);
        again.go_on();
        Ok(again)
    }

    /// The index is ten times larger than its memory.
    fn small_index(&mut self) -> anyhow::Result<()> {
        if !self.setup.wants("index") {
            return Ok(());
        }
        let pages = self.setup.span() / u64::from(PAGE_ENTRIES);
        let limits = StoreLimits {
            // An index page in memory takes 4 KiB and a bit.
            index_memory_max: (pages / SMALL_INDEX).max(8) as usize * 4400,
            checkpoint_dirty_pages: (pages / SMALL_INDEX / 2).max(4) as usize,
            ..StoreLimits::default()
        };
        let store = self.reopen(limits)?;
        self.store = Some(store);
        self.compare("small-index-randread-4k-qd1", &READS, &self.load(false, true, 1, 1))?;
        self.compare("small-index-randread-4k-qd64", &READS, &self.load(false, true, 1, 64))?;
        self.compare("small-index-randwrite-4k-qd64", &WRITES, &self.load(true, true, 1, 64))?;
        let resident = self.store().store.counters().index_pages_resident;
        self.fact("small-index-resident-pages", resident as f64);
        let store = self.reopen(StoreLimits::default())?;
        self.store = Some(store);
        Ok(())
    }

    /// Overwrites of a device that is 90 % full, once all of it was overwritten.
    fn full(&mut self) -> anyhow::Result<()> {
        let case = "full90-randwrite-4k-qd64";
        if !self.setup.wants(case) {
            return Ok(());
        }
        let capacity = self.store().store.space().capacity;
        let span = capacity * FULL_PERCENT / 100 / 256 * 256;
        let fill = Load {
            span,
            stop: Stop::Once,
            ..self.load(true, false, 256, 4)
        };
        work::run(self.store(), &fill, 0).map_err(|error| anyhow!("filling the device: {error}"))?;
        let steady = Load {
            random: true,
            blocks: 1,
            depth: 64,
            stop: Stop::Operations(span),
            ..fill
        };
        self.measure("full90-first-overwrite-qd64", Side::Store, &steady)?;
        let load = Load {
            stop: Stop::After(self.setup.runtime),
            ..steady
        };
        self.compare(case, &WRITES, &load)
    }
}
