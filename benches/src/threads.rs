//! Compares two busy volumes on two threads of an export with the same volumes on one thread. The devices are in
//! memory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};

use crate::store::stats::Spread;
use crate::targets::{build_cairn, check_room, device_size, stop_flushing};

const VOLUMES: [&str; 2] = ["a", "b"];
const SIZE: ByteSize = ByteSize(32 << 20);
/// How much longer than its runtime fio may take.
const GRACE: Duration = Duration::from_secs(60);
/// The least ratio of the rates, on a machine with at least [`AIM_CORES`].
const AIM: f64 = 1.7;
const AIM_CORES: usize = 4;

/// What to run.
#[derive(clap::Args, Debug)]
pub struct ThreadsOptions {
    /// How often both clusters are measured; the spread is over the rounds.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub runtime: u32,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints the ratio beside its aim.
pub fn run(options: &ThreadsOptions) -> anyhow::Result<()> {
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    let clusters = [bring_up(&cairn, "1")?, bring_up(&cairn, "2")?];
    let runtime = format!("--runtime={}", options.runtime);
    let reads = ["--rw=randread", "--bs=4k", "--iodepth=64", "--time_based", &runtime];
    let bound = Duration::from_secs(options.runtime.into()) + GRACE;
    let mut ratios = Vec::new();
    for round in 1..=options.rounds as usize {
        let mut rates = [0.0; 2];
        for side in [round % 2, 1 - round % 2] {
            rates[side] = on_both(&clusters[side], &reads, bound)?;
        }
        let [one, two] = rates;
        eprintln!("round {round}: {one:.0} reads a second on one thread, {two:.0} on two");
        ratios.push(two / one);
    }
    let ratio = Spread::of(ratios);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let verdict = match (cores >= AIM_CORES, ratio.median >= AIM) {
        (false, _) => format!("not judged, for this machine has {cores} cores"),
        (true, true) => "met".to_string(),
        (true, false) => "MISSED".to_string(),
    };
    println!("random 4 KiB reads of two volumes at depth 64, two threads / one: {ratio}");
    println!("aim: at least {AIM} with {AIM_CORES} cores or more; {verdict}");
    Ok(())
}

fn bring_up(cairn: &Path, threads: &str) -> anyhow::Result<Dev> {
    let dir = Path::new("/dev/shm");
    let device = device_size(SIZE).0;
    check_room(dir, ByteSize(device * 3))?;
    let volumes = VOLUMES.map(|name| format!("{name}:{}", SIZE.0));
    let options = DevOptions::new(cairn)
        .volumes(&[&volumes[0], &volumes[1]])
        .device_size(&device.to_string())
        .args(&["--export-threads", threads]);
    let dir = DevDir::new(dir).map_err(|error| anyhow!("{}: {error}", dir.display()))?;
    let mut cluster = Dev::start(options, dir)?;
    stop_flushing(&mut cluster)?;
    on_both(&cluster, &["--rw=write", "--bs=1M", "--iodepth=8"], GRACE)?;
    Ok(cluster)
}

/// Runs fio on both volumes at once. Returns the reads a second of both together.
fn on_both(cluster: &Dev, args: &[&str], bound: Duration) -> anyhow::Result<f64> {
    let size = format!("--size={}", SIZE.0);
    let args = [args, &[&size]].concat();
    let running = VOLUMES.map(|name| fio::start(name, &Target::Nbd(cluster.uri(name)), &args));
    let reports = running.into_iter().map(|fio| fio.finish(bound));
    let rates = reports.map(|report| report.map(|report| report.read.iops).map_err(anyhow::Error::from));
    rates.sum()
}
