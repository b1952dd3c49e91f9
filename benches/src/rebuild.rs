//! Measures how a rebuild affects guests: random writes at queue depth 4 before a node is lost, and while its replicas
//! are rebuilt.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Figures, Target};
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::tools;
use cairn_testkit::wait::{busy_wait_for, wait_for};
use serde_json::Value;

use crate::targets::build_cairn;

/// Name of the volume.
const VOLUME: &str = "demo";
/// Time for which a node must be unresponsive before its replicas are rebuilt. A member is ejected after 10 s.
pub(crate) const REBUILD_AFTER: &str = "5s";
/// How long anything but the rebuild may take.
const BOUND: Duration = Duration::from_secs(120);
/// How long a rebuild may take.
const REBUILD_BOUND: Duration = Duration::from_secs(480);

/// Options for the rebuild benchmark.
#[derive(Clone, Debug)]
pub struct RebuildOptions {
    /// Size of the volume, which is written in full first.
    pub size: ByteSize,
    /// Seconds of a run of fio.
    pub runtime_s: u32,
    /// Whether the rebuild runs without guests.
    pub idle: bool,
    /// Measure balancing instead of a rebuild.
    pub balance: bool,
    /// Directory of the files.
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built when not given.
    pub cairn: Option<PathBuf>,
}

/// Loses one of four nodes, and prints the latency of random writes before and while its replicas are rebuilt on the
/// fourth.
pub fn run(options: &RebuildOptions) -> anyhow::Result<()> {
    if tools::find("fio").is_none() {
        bail!("fio is not installed (package fio)");
    }
    let cairn = match &options.cairn {
        Some(program) => program.clone(),
        None => build_cairn()?,
    };
    let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = options.dir.clone().unwrap_or(default_dir);
    let dir = DevDir::new(&dir).map_err(|error| anyhow!("{}: {error}", dir.display()))?;
    let device = ByteSize(options.size.0 * 2);
    let dev = DevOptions::new(cairn)
        .local_tls(true)
        .volumes(&["first:1M"])
        .device_size(&device.0.to_string())
        .args(&[
            "--nodes",
            if options.balance { "3" } else { "4" },
            "--rebuild-after",
            REBUILD_AFTER,
        ]);
    let mut dev = Dev::start(dev, dir)?;
    // With a single group the lost node has the whole volume. Balancing needs many.
    let create = [
        "volume",
        "create",
        VOLUME,
        &options.size.0.to_string(),
        "--group-size",
        if options.balance { "128M" } else { "256T" },
    ];
    // `cairn dev` always makes a volume.
    for args in [["volume", "delete", "first", "--yes", "--now", "--force"], create] {
        let ran = dev.cairn(&args).output()?;
        anyhow::ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    }
    let target = Target::Nbd(dev.uri(VOLUME));
    let size = format!("--size={}", options.size.0);
    let fill = ["--rw=write", "--bs=1M", "--iodepth=8", &size];
    fio::run("fill", &target, &fill, BOUND)?;

    // Keep the volume attached, so that its guest's client does the rebuild instead of a repair worker.
    let held = hold(&dev.socket())?;
    if options.balance {
        return balance(&dev, &target, options);
    }
    line("before", write(&target, options)?);
    let node = wait_for(BOUND, || host_of(&dev, VOLUME)).context("the volume is on no node")?;
    dev.kill(&node);
    line("node lost", write(&target, options)?);
    let begun = busy_wait_for(BOUND, || repair(&dev).map(|_| Instant::now())).context("no replica is made anew")?;
    let mut rounds = 0;
    let ended = busy_wait_for(REBUILD_BOUND, || {
        if !options.idle && repair(&dev).is_some_and(|(_, left)| left > options.size.0 / 16) {
            match write(&target, options) {
                Ok(figures) => line("while it is rebuilt", figures),
                Err(why) => return Some(Err(why)),
            }
            rounds += 1;
        }
        repair(&dev).is_none().then(|| Ok(begun.elapsed()))
    });
    drop(held);
    let took = ended.context("the rebuild does not end")??;
    if rounds == 0 && !options.idle {
        bail!("the rebuild was over before anything was measured: take a larger volume");
    }
    let rate = options.size.0 as f64 / took.as_secs_f64() / f64::from(1 << 20);
    println!(
        "rebuilt {} in {:.1} s, {rate:.0} MiB/s",
        options.size,
        took.as_secs_f64()
    );
    line("after", write(&target, options)?);
    Ok(())
}

/// Adds three nodes, and prints the latency of random writes before, while and after replicas move to them.
fn balance(dev: &Dev, target: &Target, options: &RebuildOptions) -> anyhow::Result<()> {
    let before = write(target, options)?;
    line("before", before);
    let mut grow = dev.cairn(&[
        "dev",
        "--nodes",
        "6",
        "--device-size",
        &(options.size.0 * 2).to_string(),
        "--dir",
    ]);
    anyhow::ensure!(
        grow.arg(dev.path()).output()?.status.success(),
        "the cluster does not grow"
    );
    let is_moving = || json(dev, &["balance", "status"]).is_some_and(|it| it["pools"][0]["balance"] == "moving");
    let begun = busy_wait_for(BOUND, || is_moving().then(Instant::now)).context("nothing moves")?;
    let mut rates = Vec::new();
    while is_moving() {
        anyhow::ensure!(begun.elapsed() < REBUILD_BOUND, "balancing does not end");
        let figures = write(target, options)?;
        line("while replicas move", figures);
        rates.push(figures.iops);
    }
    let took = begun.elapsed().as_secs();
    let after = write(target, options)?;
    line("after", after);
    let mean = rates.iter().sum::<f64>() / rates.len() as f64;
    println!(
        "balanced in {took} s at {:.2} of the rate before, and {:.2} of that after (aim: 0.8)",
        mean / before.iops,
        mean / after.iops
    );
    Ok(())
}

fn write(target: &Target, options: &RebuildOptions) -> anyhow::Result<Figures> {
    let runtime = format!("--runtime={}", options.runtime_s);
    let size = format!("--size={}", options.size.0);
    let load = [
        "--rw=randwrite",
        "--bs=4k",
        "--iodepth=4",
        "--time_based",
        &runtime,
        &size,
    ];
    let report = fio::run("write", target, &load, BOUND)?;
    Ok(report.write)
}

/// Attaches the volume, and keeps it.
pub(crate) fn hold(socket: &Path) -> anyhow::Result<Connection> {
    hold_of(socket, VOLUME)
}

/// Attaches this volume, and keeps it.
pub(crate) fn hold_of(socket: &Path, volume: &str) -> anyhow::Result<Connection> {
    let failed = |error: std::io::Error| anyhow!("{volume} can't be attached: {error}");
    let mut connection = Connection::open(socket, volume).map_err(failed)?;
    connection.ask(Command::Read, 0, 4096, &[], BOUND).map_err(failed)?;
    Ok(connection)
}

fn line(what: &str, figures: Figures) {
    println!(
        "{what:22} {:>7.0} I/O a s, mean {:>6.0} us, p50 {:>6.0} us, p99 {:>6.0} us, p99.9 {:>6.0} us, longest {:>6.1} ms",
        figures.iops,
        figures.mean_us,
        figures.p50_us,
        figures.p99_us,
        figures.p999_us,
        figures.max_us / 1e3
    );
}

fn shown(dev: &Dev, volume: &str) -> Option<Value> {
    json(dev, &["volume", "show", volume])
}

/// Runs a command with `--json`. Returns `None` if it prints no JSON.
pub(crate) fn json(dev: &Dev, args: &[&str]) -> Option<Value> {
    let output = dev.cairn(args).arg("--json").output().ok()?;
    serde_json::from_slice(&output.stdout).ok()
}

/// Returns a node that has a replica of `volume`.
pub(crate) fn host_of(dev: &Dev, volume: &str) -> Option<String> {
    let copy = &shown(dev, volume)?["placement"]["groups"][0]["in_sync"][0];
    copy["host"].as_str().map(str::to_string)
}

/// Whether a replica of the volume is being filled. `None` if the cluster does not respond.
pub(crate) fn has_joiner(dev: &Dev, volume: &str) -> Option<bool> {
    let shown = shown(dev, volume)?;
    let mut groups = shown["placement"]["groups"].as_array()?.iter();
    Some(groups.any(|group| group["joining"].as_array().is_some_and(|joining| !joining.is_empty())))
}

/// Returns the bytes copied and the bytes missing of the replica that is being rebuilt.
fn repair(dev: &Dev) -> Option<(u64, u64)> {
    let shown = shown(dev, VOLUME)?;
    let repairs = shown["health"]["repairs"].as_array()?.clone();
    let is_open = |repair: &&Value| repair["state"] == "copying" || repair["state"] == "comparing";
    let open: Vec<&Value> = repairs.iter().filter(is_open).collect();
    let sum = |key: &str| open.iter().filter_map(|repair| repair[key].as_u64()).sum();
    (!open.is_empty()).then(|| (sum("copied_bytes"), sum("remaining_bytes")))
}
