//! Measures what a quiet guest keeps of its rate beside a loud one, on real processes. Both use one thread of one
//! export, over NBD, and the export reaches the devices over TCP and TLS.

use std::path::Path;
use std::time::Duration;

use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Figures, Target};

use crate::neighbours::{NeighboursOptions, QUIET_AIM};
use crate::store::stats::Spread;
use crate::targets::{Medium, build_cairn, check_room, device_size, stop_flushing};

const SIZE: ByteSize = ByteSize(64 << 20);
/// How much longer than its runtime fio may take.
const GRACE: Duration = Duration::from_secs(60);
/// Time that a guest runs before it is measured. The loud one reaches its rate in it.
const RAMP_S: u64 = 1;

/// The name of a load, and its arguments of fio.
type Workload = (&'static str, [&'static str; 3]);

const QUIET: [Workload; 2] = [
    ("reads 4 KiB × 1", ["--rw=randread", "--bs=4k", "--iodepth=1"]),
    ("writes 4 KiB × 1", ["--rw=randwrite", "--bs=4k", "--iodepth=1"]),
];
const LOUD: [Workload; 2] = [
    ("writes 1 MiB × 8", ["--rw=write", "--bs=1M", "--iodepth=8"]),
    ("reads 1 MiB × 8", ["--rw=read", "--bs=1M", "--iodepth=8"]),
];

/// Prints a table.
pub(crate) fn run(options: &NeighboursOptions, dir: &Path) -> anyhow::Result<()> {
    let cluster = bring_up(options, dir)?;
    println!(
        "| guest | beside | I/O a second | % of alone; aim {QUIET_AIM} | p99, µs | loud guest, MiB/s | % of alone |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|");
    let measure = |guests: &[(&str, Workload)]| run_together(&cluster, guests, options.runtime);
    for quiet in QUIET {
        for loud in LOUD {
            let mut rounds = Vec::new();
            for _ in 0..options.rounds {
                let quiet_alone = measure(&[("quiet", quiet)])?[0];
                let loud_alone = measure(&[("loud", loud)])?[0];
                let both = measure(&[("quiet", quiet), ("loud", loud)])?;
                rounds.push([
                    both[0].iops,
                    100.0 * both[0].iops / quiet_alone.iops,
                    both[0].p99_us,
                    both[1].iops,
                    100.0 * both[1].iops / loud_alone.iops,
                ]);
            }
            let [rate, kept, p99, mib, loud_kept] =
                [0, 1, 2, 3, 4].map(|it| Spread::of(rounds.iter().map(|round| round[it])));
            println!(
                "| {} | {} | {:.0} | {kept} | {:.0} | {:.0} | {loud_kept} |",
                quiet.0, loud.0, rate.median, p99.median, mib.median
            );
        }
    }
    Ok(())
}

fn bring_up(options: &NeighboursOptions, dir: &Path) -> anyhow::Result<Dev> {
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    let device = device_size(SIZE).0;
    check_room(dir, ByteSize(3 * device))?;
    let dev = DevOptions::new(cairn)
        .local_tls(true)
        .volumes(&[&format!("quiet:{}", SIZE.0), &format!("loud:{}", SIZE.0)])
        .device_size(&device.to_string())
        .args(&["--export-threads", "1"]);
    let mut cluster = Dev::start(dev, DevDir::new(dir)?)?;
    if options.medium == Medium::Memory {
        stop_flushing(&mut cluster)?;
    }
    // As much as a device holds, so that no measurement writes to a part of its file for the first time.
    let sizes = [format!("--size={}", SIZE.0), format!("--io_size={}", device / 2)];
    let fill = ["--rw=write", "--bs=1M", "--iodepth=8", &sizes[0], &sizes[1]];
    for volume in ["quiet", "loud"] {
        fio::run("fill", &Target::Nbd(cluster.uri(volume)), &fill, GRACE)?;
    }
    Ok(cluster)
}

/// Runs each workload on its volume, all at the same time. Returns their figures in the same order.
fn run_together(cluster: &Dev, guests: &[(&str, Workload)], runtime_s: u64) -> anyhow::Result<Vec<Figures>> {
    let times = [
        format!("--size={}", SIZE.0),
        format!("--ramp_time={RAMP_S}"),
        format!("--runtime={runtime_s}"),
    ];
    let start = |(volume, (_, args)): &(&str, Workload)| {
        let args = [&args[..], &["--time_based", &times[0], &times[1], &times[2]]].concat();
        fio::start(volume, &Target::Nbd(cluster.uri(volume)), &args)
    };
    let running = Vec::from_iter(guests.iter().map(start));
    let finish = |fio: fio::Running| {
        let report = fio.finish(Duration::from_secs(runtime_s) + GRACE)?;
        Ok(if report.read.ios > 0 { report.read } else { report.write })
    };
    running.into_iter().map(finish).collect()
}
