//! Measures what guests feel of compression on a real cluster: reads of compressed data, and a pass beside them.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::wait::wait_until;

use crate::store::stats::Spread;
use crate::targets::{Medium, build_cairn, check_room, run_cairn, stop_flushing, sum_of_nodes};

/// The share of its rate that a guest should keep, in all cases.
const AIM: f64 = 0.8;
const NODES: u64 = 3;
const FIO_BOUND: Duration = Duration::from_secs(1800);
/// Time in which the nodes' metrics must show a pass that has ended.
const METRICS_BOUND: Duration = Duration::from_secs(10);
/// The guest at queue depth 1 has a volume of its own, so that its writes do not scatter `hot`.
const GUEST_BYTES: u64 = 32 << 20;
/// Makes fio write blocks of 2,048 random bytes and 2,048 zeroes.
const HALF: &str = "--refill_buffers --buffer_compress_percentage=50 --buffer_compress_chunk=4k";
const DEEP_READS: &str = "--rw=randread --iodepth=64";
const QUIET_GUESTS: [(&str, &str); 2] = [
    ("reads", "--rw=randread --iodepth=1"),
    ("writes", "--rw=randwrite --iodepth=1"),
];

/// What to run.
#[derive(clap::Args, Debug)]
pub struct CompressionOptions {
    /// How often all is measured; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement without a pass.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=600))]
    pub runtime: u32,
    /// Bytes of the hot and of the cold volume. A pass over them must last about five seconds.
    #[arg(long, default_value = "512M")]
    pub size: ByteSize,
    /// The storage that backs the devices.
    #[arg(long, value_enum, default_value = "disk")]
    pub medium: Medium,
    /// Where the files lie.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints the ratios beside their aim.
pub fn run(options: &CompressionOptions) -> anyhow::Result<()> {
    let dev = bring_up(options)?;
    let size = options.size.0;
    let mut cold_reads = Vec::new();
    let mut quiet = QUIET_GUESTS.map(|(name, load)| (name, load, Vec::new()));
    for round in 1..=options.rounds {
        for (name, load, ratios) in &mut quiet {
            fill(&dev, "cold", size)?;
            let alone = iops(&dev, "guest", load, GUEST_BYTES, options.runtime)?;
            let began = Instant::now();
            let beside = iops_beside_pass(&dev, load, size)?;
            let took = began.elapsed();
            eprintln!("round {round}: {name}: {alone:.0} IOPS alone, {beside:.0?} beside a pass of {took:.0?}");
            ratios.extend((!beside.is_empty()).then(|| beside.iter().sum::<f64>() / beside.len() as f64 / alone));
        }
        let hot = iops(&dev, "hot", DEEP_READS, size, options.runtime)?;
        let cold = iops(&dev, "cold", DEEP_READS, size, options.runtime)?;
        eprintln!("round {round}: reads at depth 64: {hot:.0} IOPS hot, {cold:.0} cold");
        cold_reads.push(cold / hot);
    }
    report("random reads at depth 64, cold / hot", cold_reads);
    for (name, _, ratios) in quiet {
        report(&format!("random {name} at depth 1, beside a pass / alone"), ratios);
    }
    Ok(())
}

fn report(name: &str, ratios: Vec<f64>) {
    if ratios.is_empty() {
        return println!("{name}: not measured, because the passes were too short: choose a larger --size");
    }
    let kept = Spread::of(ratios);
    let verdict = if kept.median >= AIM { "met" } else { "MISSED" };
    println!("{name}: {kept}; at least {AIM}: {verdict}");
}

fn bring_up(options: &CompressionOptions) -> anyhow::Result<Dev> {
    let dir = options.dir.clone().unwrap_or_else(|| options.medium.default_dir());
    let size = options.size.0;
    // The devices stay far below 80 %, where compression would start by itself and have no rate limit.
    let device = 4 * (size + 2 * GUEST_BYTES);
    check_room(&dir, ByteSize(NODES * device))?;
    let cluster = DevOptions::new(options.cairn.clone().map_or_else(build_cairn, Ok)?)
        .local_tls(true)
        .volumes(&[
            &format!("hot:{size}"),
            &format!("cold:{size}"),
            &format!("guest:{GUEST_BYTES}"),
        ])
        .device_size(&device.to_string());
    let mut dev = Dev::start(cluster, DevDir::new(&dir)?)?;
    if options.medium == Medium::Memory {
        stop_flushing(&mut dev)?;
    }
    for (volume, bytes) in [("hot", size), ("guest", GUEST_BYTES)] {
        run_cairn(&dev, &["volume", "set", volume, "--compression", "off"])?;
        fill(&dev, volume, bytes)?;
    }
    Ok(dev)
}

/// Compacts the volume `cold`, which has `size` raw bytes. Returns the guest's IOPS in each second that lay entirely
/// within the pass: the command also waits for heartbeats, before and after it.
fn iops_beside_pass(dev: &Dev, load: &str, size: u64) -> anyhow::Result<Vec<f64>> {
    let at_start = compressed_bytes(dev)?;
    // Each second has the bytes that were compressed when it began, and the guest's rate.
    let mut seconds = Vec::new();
    std::thread::scope(|scope| {
        let mut command = dev.cairn(&["volume", "compact", "cold"]);
        let pass = scope.spawn(move || command.output());
        while !pass.is_finished() {
            seconds.push((
                compressed_bytes(dev)? - at_start,
                iops(dev, "guest", load, GUEST_BYTES, 1)?,
            ));
        }
        let ran = pass.join().expect("running a command does not panic")?;
        ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
        Ok(())
    })?;
    let nearly_all = 0.9 * (NODES * size) as f64;
    let is_compressed = || compressed_bytes(dev).is_ok_and(|bytes| bytes - at_start >= nearly_all);
    ensure!(
        wait_until(METRICS_BOUND, is_compressed),
        "the pass has left more than a tenth of the volume raw"
    );
    // Metrics lag, so the pass must still be running a second after the measured one has ended.
    let within = seconds
        .windows(3)
        .filter(|three| three[0].0 > 0.0 && three[2].0 < nearly_all);
    Ok(within.map(|three| three[0].1).collect())
}

/// Returns the raw bytes that all nodes have compressed since they started.
pub(crate) fn compressed_bytes(dev: &Dev) -> anyhow::Result<f64> {
    sum_of_nodes(dev, "cairn_node_compression_bytes_total", "outcome=\"compressed\"")
}

/// Writes the first `size` bytes of `volume` with data that compresses to half.
pub(crate) fn fill(dev: &Dev, volume: &str, size: u64) -> anyhow::Result<()> {
    run_fio(
        dev,
        volume,
        &format!("--rw=write --bs=1M --iodepth=8 --size={size} {HALF}"),
    )
    .map(drop)
}

fn iops(dev: &Dev, volume: &str, load: &str, size: u64, runtime_s: u32) -> anyhow::Result<f64> {
    let report = run_fio(
        dev,
        volume,
        &format!("{load} --bs=4k --size={size} --time_based --runtime={runtime_s}"),
    )?;
    Ok(report.read.iops + report.write.iops)
}

fn run_fio(dev: &Dev, volume: &str, args: &str) -> anyhow::Result<fio::Report> {
    let args = Vec::from_iter(args.split(' '));
    Ok(fio::run(volume, &Target::Nbd(dev.uri(volume)), &args, FIO_BOUND)?)
}
