//! Measures how accurately a volume's QoS limits are enforced, with fio over NBD and with libblkio over vhost-user.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::process;

use crate::store::work::{Load, Stop};
use crate::targets::build_cairn;

const VOLUME_BLOCKS: u64 = 4096;
const DEPTH: usize = 8;
/// How far a rate may be from its limit.
const TOLERANCE: f64 = 0.05;

/// What to run.
#[derive(clap::Args, Debug)]
pub struct LimitsOptions {
    /// Seconds of each case. A burst lasts a third of that.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(6..=3600))]
    pub runtime: u64,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Prints a table.
///
/// # Errors
/// A rate is more than 5 % off, or the cluster fails.
pub fn run(options: &LimitsOptions) -> anyhow::Result<()> {
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    let volumes = [
        "nbd-0:16M",
        "nbd-1:16M",
        "nbd-2:16M",
        "vhost-0:16M",
        "vhost-1:16M",
        "vhost-2:16M",
    ];
    let dev = DevOptions::new(cairn).volumes(&volumes).device_size("256M");
    let dev = Dev::start(dev, DevDir::new(Path::new("/dev/shm"))?)?;
    let runtime = options.runtime;
    let burst = options.runtime / 3;
    let cases = [
        ("--iops 1000".to_string(), 1, 1000.0),
        ("--mib 20".to_string(), 16, 320.0),
        (
            format!("--iops 500 --burst 2000:{burst}s"),
            1,
            500.0 + (1500 * burst) as f64 / runtime as f64,
        ),
    ];
    println!("| frontend | limit | KiB | IOPS | expected | ratio |\n|---|---|---:|---:|---:|---:|");
    let mut is_met = true;
    for (number, (limit, blocks, expected)) in cases.into_iter().enumerate() {
        for (frontend, measure) in ["nbd", "vhost"].into_iter().zip([over_nbd, over_vhost]) {
            let volume = format!("{frontend}-{number}");
            process::run(dev.cairn(&["volume", "limit", &volume]).args(limit.split(' '))).expect_success();
            let iops = measure(&dev, &volume, blocks, runtime)?;
            let ratio = iops / expected;
            println!(
                "| {frontend} | `{limit}` | {} | {iops:.0} | {expected:.0} | {ratio:.3} |",
                blocks * 4
            );
            is_met &= (ratio - 1.0).abs() <= TOLERANCE;
        }
    }
    ensure!(is_met, "a rate is more than 5 % off its limit");
    Ok(())
}

fn over_nbd(dev: &Dev, volume: &str, blocks: u32, seconds: u64) -> anyhow::Result<f64> {
    let args = format!(
        "--rw=randrw --bs={}k --iodepth={DEPTH} --size=16M --time_based --runtime={seconds}",
        blocks * 4
    );
    let target = Target::Nbd(dev.uri(volume));
    let bound = Duration::from_secs(seconds + 60);
    let report = fio::run(volume, &target, &Vec::from_iter(args.split(' ')), bound)?;
    Ok(report.read.iops + report.write.iops)
}

fn over_vhost(dev: &Dev, volume: &str, blocks: u32, seconds: u64) -> anyhow::Result<f64> {
    let stop = Stop::After(Duration::from_secs(seconds));
    let load = Load {
        write: true,
        random: true,
        blocks,
        depth: DEPTH,
        span: VOLUME_BLOCKS,
        stop,
    };
    Ok(crate::guest::vhost::run(&dev.vhost_socket(volume), &load, 1)?.iops)
}
