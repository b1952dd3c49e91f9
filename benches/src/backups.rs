//! Measures the cost of a backup to MinIO: its CPU time compared with an export piped through `zstd -3`, and its impact
//! on the volume's guest.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::s3::Server;

use crate::cost::Cpu;
use crate::store::stats::Spread;
use crate::targets::{build_cairn, check_room, device_size, run_cairn};

const CPU_AIM: f64 = 1.5;
const GUEST_AIM: f64 = 0.8;
const FIO_BOUND: Duration = Duration::from_secs(1800);
const BACKUP: [&str; 6] = ["backup", "create", "db", "--to", "s3", "--full"];
/// Size of the range that the guest writes. It is small, so that snapshots need little space.
const GUEST_BYTES: u64 = 32 << 20;

/// What to run.
#[derive(clap::Args, Debug)]
pub struct BackupsOptions {
    /// How often all is measured; the spread is over the rounds.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement of the guest. Full backups follow each other for so long.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=600))]
    pub runtime: u32,
    /// Bytes of the volume, which compress to about a third.
    #[arg(long, default_value = "1G")]
    pub size: ByteSize,
    /// The store's `rate`; without it there is no limit.
    #[arg(long)]
    pub rate: Option<ByteSize>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints the ratios beside their aims.
pub fn run(options: &BackupsOptions) -> anyhow::Result<()> {
    let server = Server::minio(false).context("MinIO is missing")?;
    let dev = bring_up(options, &server)?;
    let mut cpu = Vec::new();
    let mut guest = [(1, Vec::new()), (32, Vec::new())];
    for round in 1..=options.rounds {
        let backup = cpu_s(&dev, || run_cairn(&dev, &BACKUP))?;
        let export = cpu_s(&dev, || export(&dev))?;
        eprintln!("round {round}: CPU time of the backup {backup:.2} s, of the export {export:.2} s");
        cpu.push(backup / export);
    }
    for round in 1..=options.rounds {
        for (depth, ratios) in &mut guest {
            let alone = iops(&dev, options, *depth, false)?;
            let beside = iops(&dev, options, *depth, true)?;
            eprintln!("round {round}: depth {depth}: {alone:.0} IOPS alone, {beside:.0} during backups");
            ratios.push(beside / alone);
        }
    }
    let verdict = |is_met| if is_met { "met" } else { "MISSED" };
    let cpu = Spread::of(cpu);
    println!(
        "CPU time, backup / (export + zstd -3): {cpu}; at most {CPU_AIM}: {}",
        verdict(cpu.median <= CPU_AIM)
    );
    for (depth, ratios) in guest {
        let kept = Spread::of(ratios);
        let verdict = verdict(kept.median >= GUEST_AIM);
        println!("guest's IOPS at depth {depth}, during its backup / alone: {kept}; at least {GUEST_AIM}: {verdict}");
    }
    Ok(())
}

fn bring_up(options: &BackupsOptions, server: &Server) -> anyhow::Result<Dev> {
    let dir = std::env::temp_dir();
    let device = device_size(ByteSize(options.size.0 + 2 * GUEST_BYTES)).0;
    check_room(
        &dir,
        ByteSize(device * 3 + options.size.0 * 2 * u64::from(options.rounds)),
    )?;
    let cluster = DevOptions::new(options.cairn.clone().map_or_else(build_cairn, Ok)?)
        .volumes(&[&format!("db:{}", options.size.0)])
        .device_size(&device.to_string());
    let mut dev = Dev::start(cluster, DevDir::new(&dir)?)?;
    server.create_bucket("backups", false);
    let rate = options.rate.map(|rate| format!("rate = '{}'\n", rate.0));
    dev.add_store("s3", &(server.section("s3", "backups") + &rate.unwrap_or_default()));
    run_cairn(&dev, &["store", "init", "s3", "--yes"])?;
    start_fio(
        &dev,
        &format!("--rw=write --bs=1M --iodepth=8 --size={}", options.size.0),
    )
    .finish(FIO_BOUND)?;
    run_cairn(&dev, &["snapshot", "create", "db@full"])?;
    Ok(dev)
}

fn start_fio(dev: &Dev, args: &str) -> fio::Running {
    let args = args
        .split(' ')
        .chain(["--refill_buffers", "--buffer_compress_percentage=67"]);
    fio::start("db", &Target::Nbd(dev.uri("db")), &Vec::from_iter(args))
}

fn export(dev: &Dev) -> anyhow::Result<()> {
    let mut zstd = Command::new("zstd")
        .arg("-3")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    let pipe = zstd.stdin.take().context("zstd has no input")?;
    let ran = dev
        .cairn(&["volume", "export", "db@full", "-o", "-"])
        .stdout(pipe)
        .output()?;
    ensure!(
        zstd.wait()?.success() && ran.status.success(),
        "{}",
        String::from_utf8_lossy(&ran.stderr)
    );
    Ok(())
}

/// Returns the CPU seconds of the commands and the mover during `work`. The nodes are excluded because they read the
/// same for both sides, and the store because a real one is another machine.
fn cpu_s(dev: &Dev, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let roles = [("mover", dev.pid("mover"))];
    let before = Cpu::now(&roles);
    work()?;
    let used = before.per_io(&roles, 1);
    Ok((used.load_us + used.roles_us["mover"]) / 1e6)
}

fn iops(dev: &Dev, options: &BackupsOptions, depth: u32, is_backed_up: bool) -> anyhow::Result<f64> {
    let size = options.size.0.min(GUEST_BYTES);
    let runtime = options.runtime;
    let load = "--rw=randrw --rwmixread=70 --bs=4k --time_based";
    let mut guest = start_fio(
        dev,
        &format!("{load} --iodepth={depth} --size={size} --runtime={runtime}"),
    );
    while is_backed_up && guest.is_running() {
        run_cairn(dev, &BACKUP)?;
    }
    let report = guest.finish(FIO_BOUND)?;
    Ok(report.read.iops + report.write.iops)
}
