//! Benchmarks a cluster at production size, comparing a full 1 TiB volume with a 1 GiB one. Uses hollow devices: sparse
//! files with a real index but no data.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use cairn_chaos::live::size::figures::mib;
use cairn_chaos::live::size::rig::{Counts, NODES, Rig, RigOptions, whole_chunks};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::Part;
use cairn_testkit::dev::DevDir;
use cairn_testkit::fio::{self, Running, Target};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::tools;
use cairn_testkit::wait::wait_for;

use crate::store::stats::Spread;
use crate::targets::build_cairn;

const LARGE: &str = "large";
const SMALL: &str = "small";
const SMALL_SIZE: ByteSize = ByteSize(1 << 30);
const TIB: f64 = (1u64 << 40) as f64;
/// How long an attach may take, and how much longer than its runtime fio may take.
const BOUND: Duration = Duration::from_secs(120);
/// Minimum ratio of the rate on the large volume to that on the small one.
const RANDOM_AIM: f64 = 0.85;
/// Minimum fraction of its rate that a guest keeps while another volume is compared.
const NEIGHBOUR_AIM: f64 = 0.5;
/// Maximum number of seconds from the start of all processes to the first reply.
const FIRST_IO_AIM_S: f64 = 3.0;

/// What to run.
#[derive(clap::Args, Debug)]
pub struct SizeOptions {
    /// Bytes of the large volume, a multiple of 64MiB.
    #[arg(long, default_value = "1TiB", value_parser = whole_chunks)]
    pub size: ByteSize,
    /// The setting `memory` of each node. The aim for random I/O is for an index that fits.
    #[arg(long, default_value = "2GiB")]
    pub memory: ByteSize,
    /// How often random I/O is measured on both volumes; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub runtime: u32,
    /// Where the sparse files lie; the device under it is what is measured.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints each figure beside its aim. It needs root and loop devices.
pub fn run(options: &SizeOptions) -> Result<()> {
    tools::find("fio").context("fio is not installed (package fio)")?;
    let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = DevDir::new(&std::path::absolute(options.dir.as_ref().unwrap_or(&default_dir))?)?;
    let rig = Rig::new(&RigOptions {
        program: std::path::absolute(options.cairn.clone().map_or_else(build_cairn, Ok)?)?,
        dir: dir.path().to_path_buf(),
        volumes: vec![(LARGE, options.size), (SMALL, SMALL_SIZE)],
        memory: options.memory,
        is_stable: false,
    })?;
    let mut bench = Bench { options, rig };
    // This process keeps both volumes attached, and fio would be refused beside a living guest (rule D10).
    for volume in [LARGE, SMALL] {
        bench.cairn(&["volume", "set", volume, "--shared"])?;
    }
    println!("{} on each of three devices, memory = {}", options.size, options.memory);
    let index = bench.per_tib(bench.rig.index_bytes);
    println!("index and log on a device: {index:.0} MiB for each TiB");
    let _held = bench.comparison()?;
    bench.random("randread")?;
    bench.random("randwrite")?;
    let _held = bench.kill_all()?;
    bench.scrub()?;
    bench.rebuild()
}

struct Bench<'a> {
    options: &'a SizeOptions,
    rig: Rig,
}

impl Bench<'_> {
    /// The first attach of the large volume compares everything. Returns the connections that keep both attached.
    fn comparison(&mut self) -> Result<[Connection; 2]> {
        let small = self.attach(SMALL)?;
        self.rig.wait_healed()?;
        let alone = self.rate(SMALL, "randwrite", 4)?;
        let begun = Instant::now();
        let large = self.attach(LARGE)?;
        let beside = self.rate(SMALL, "randwrite", 4)?;
        let is_over = self.rig.counts(NODES[0])?.repair_read == self.rig.counts(NODES[0])?.repair_read;
        self.rig.wait_healed()?;
        println!("a comparison of everything: {:.0} s", begun.elapsed().as_secs_f64());
        let verdict = match is_over {
            true => "not judged, for the comparison ended too soon",
            false => verdict(beside / alone >= NEIGHBOUR_AIM),
        };
        println!(
            "a neighbour's random writes at depth 4: {alone:.0} a second alone, {beside:.0} meanwhile, {:.2} of its \
             rate; aim: at least {NEIGHBOUR_AIM}; {verdict}",
            beside / alone
        );
        let memory = self.per_tib(self.rig.counts(NODES[0])?.index_memory);
        println!("index in memory after that: {memory:.0} MiB for each TiB");
        Ok([small, large])
    }

    fn random(&self, pattern: &str) -> Result<()> {
        let mut ratios = Vec::new();
        for round in 1..=self.options.rounds {
            let small = self.rate(SMALL, pattern, 64)?;
            let before = self.guest_reads()?;
            let large = self.rate(LARGE, pattern, 64)?;
            let operations = large * f64::from(self.options.runtime);
            let reads = (self.guest_reads()? - before) as f64 / BLOCK_BYTES as f64 / operations;
            eprintln!(
                "{pattern} {round}: {small:.0} IOPS on {SMALL_SIZE}, {large:.0} with {reads:.2} blocks read for each"
            );
            ratios.push(large / small);
        }
        let ratio = Spread::of(ratios);
        println!(
            "{pattern} of 4 KiB at depth 64, {} / {SMALL_SIZE}: {ratio}; aim: at least {RANDOM_AIM}; {}",
            self.options.size,
            verdict(ratio.median >= RANDOM_AIM)
        );
        Ok(())
    }

    /// Kills all processes under random writes. Returns the connection that got the first reply.
    fn kill_all(&mut self) -> Result<Connection> {
        let writing = self.start(LARGE, "randwrite", 64);
        std::thread::sleep(self.runtime() * 2 / 3);
        let all = self.rig.cluster.running();
        self.rig.cluster.kill(&all);
        drop(writing);
        let begun = Instant::now();
        self.rig.start(&all)?;
        let held = self.attach(LARGE)?;
        let took = begun.elapsed().as_secs_f64();
        let opening = self.rig.all_counts()?.values().map(|it| it.opening_read).max();
        println!(
            "first read after everything was killed: {took:.1} s, and opening read {:.0} MiB; aim: at most \
             {FIRST_IO_AIM_S} s; {}",
            mib(opening.unwrap_or(0)),
            verdict(took <= FIRST_IO_AIM_S)
        );
        self.rig.wait_healed()?;
        Ok(held)
    }

    fn scrub(&self) -> Result<()> {
        self.cairn(&["node", "scrub", &NODES[2].to_string()])?;
        // The node learns of the change with its next heartbeat.
        std::thread::sleep(Duration::from_secs(2));
        self.extrapolate("scrub on request, at most scrub_rate", NODES[2], |it| it.scrub_read)
    }

    fn rebuild(&mut self) -> Result<()> {
        self.rig.cluster.kill(&[NODES[2]]);
        // A holder ejects a member only for writes that it misses.
        self.rate(LARGE, "randwrite", 1)?;
        let spare = self.rig.begin_rebuild()?;
        self.extrapolate("rebuild onto one device, without guests", spare, |it| it.copied)
    }

    fn extrapolate(&self, what: &str, node: Part, bytes: impl Fn(&Counts) -> u64) -> Result<()> {
        let rate = self.rig.rate(node, self.runtime() * 3, bytes)?;
        let hours = TIB / rate as f64 / 3600.0;
        println!("{what}: {:.0} MiB/s, so {hours:.1} h for each TiB", mib(rate));
        Ok(())
    }

    fn cairn(&self, args: &[&str]) -> Result<()> {
        let said = self.rig.cluster.ask(args);
        said.is_success().then_some(()).ok_or_else(|| anyhow!(said.err))
    }

    fn attach(&self, volume: &str) -> Result<Connection> {
        let connection = wait_for(BOUND, || Connection::open(&self.rig.cluster.socket(1), volume).ok());
        let mut connection = connection.context("the export does not answer")?;
        // A read at the start would only probe.
        connection.ask(Command::Read, connection.size / 2, BLOCK_BYTES as u32, &[], BOUND)?;
        Ok(connection)
    }

    fn start(&self, volume: &str, pattern: &str, depth: u32) -> Running {
        let uri = cairn_testkit::nbd::uri(&self.rig.cluster.socket(1), volume);
        let args = format!(
            "--rw={pattern} --bs=4k --iodepth={depth} --norandommap --randrepeat=0 --random_generator=tausworthe64 \
             --time_based --runtime={}",
            self.options.runtime
        );
        fio::start(volume, &Target::Nbd(uri), &args.split(' ').collect::<Vec<_>>())
    }

    /// Operations a second.
    fn rate(&self, volume: &str, pattern: &str, depth: u32) -> Result<f64> {
        let report = self.start(volume, pattern, depth).finish(self.runtime() + BOUND)?;
        Ok(report.read.iops + report.write.iops)
    }

    /// Bytes that all devices have read for guests.
    fn guest_reads(&self) -> Result<u64> {
        Ok(self.rig.all_counts()?.values().map(|it| it.guest_read).sum())
    }

    fn runtime(&self) -> Duration {
        Duration::from_secs(self.options.runtime.into())
    }

    /// MiB for each TiB of data.
    fn per_tib(&self, bytes: u64) -> f64 {
        mib(bytes) * TIB / (self.options.size.0 + SMALL_SIZE.0) as f64
    }
}

fn verdict(is_met: bool) -> &'static str {
    if is_met { "met" } else { "MISSED" }
}
