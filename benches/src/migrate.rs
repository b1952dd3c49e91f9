//! Measures how live migration affects a guest: between two exports over vhost-user, compared with the same migration
//! on a raw file.
//!
//! The guest's CPUs are emulated, so QEMU itself causes much of the throughput dip and of the pause. The run on a raw
//! file shows how much.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::machine::{Guest, Machine, Monitor, VHOST_USER, said};
use cairn_testkit::process::Guarded;
use cairn_testkit::wait::wait_until;
use serde_json::json;

use crate::store::stats::Spread;
use crate::targets::{VOLUME, build_cairn};

/// Writes and reads with direct I/O, and prints a line for each 32 requests.
const WORK: &str = "
while true; do
  must dd if=/dev/zero of=/dev/vda bs=4096 count=16 oflag=direct
  must dd if=/dev/vda of=/dev/null bs=4096 count=16 iflag=direct
  say tick
done
";
const SIZE: u64 = 16 << 20;
/// How long each rate is measured.
const SPAN: Duration = Duration::from_secs(3);
/// Bytes of memory a second, while the rate is measured: the copy must outlast that.
const SLOW_COPY: u64 = 8 << 20;
/// Interval between two polls of the guest's output.
const LOOK: Duration = Duration::from_millis(4);
/// How long a start or a migration may take.
const BOUND: Duration = Duration::from_secs(90);

/// What to run.
#[derive(clap::Args, Debug)]
pub struct MigrateOptions {
    /// How often a guest is migrated on each kind of disk; the spread is over the rounds.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Where the files lie.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// The throughput dip and the pause that a guest saw during one live migration.
#[derive(Clone, Copy, Debug)]
struct Felt {
    /// The guest's rate while its memory is copied, as a part of its rate before.
    rate: f64,
    /// Milliseconds from its last line at the source to its first line at the target.
    pause_ms: f64,
}

/// Measures, and prints the figures beside their aims.
pub fn run(options: &MigrateOptions) -> anyhow::Result<()> {
    let guest = Guest::new().context("a guest can't be made here: see the line above")?;
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = DevDir::new(options.dir.as_ref().unwrap_or(&default_dir))?;
    let volumes = DevOptions::new(cairn).volumes(&[&format!("{VOLUME}:{SIZE}")]);
    let cluster = Dev::start(volumes, dir)?;
    let (_export, there) = second_export(&cluster)?;
    let vhost = [cluster.vhost_socket(VOLUME), there].map(|socket| format!("{VHOST_USER}{}", socket.display()));
    let image = cluster.path().join("image");
    std::fs::write(&image, vec![0; SIZE as usize])?;
    let file = [(); 2].map(|()| format!("file={},format=raw", image.display()));
    let mut sides = [("vhost", vhost, Vec::new()), ("file", file, Vec::new())];
    for round in 1..=options.rounds {
        for (name, drives, felt) in &mut sides {
            let one = migrate(&guest, drives)?;
            eprintln!(
                "round {round}: {name}: rate {:.2}, pause {:.0} ms",
                one.rate, one.pause_ms
            );
            felt.push(one);
        }
    }
    println!(
        "{:<6} {:<44} pause in ms (aim: below 300)",
        "disk", "rate while copied / before (aim: 0.9)"
    );
    for (name, _, felt) in &sides {
        let rate = Spread::of(felt.iter().map(|felt| felt.rate)).to_string();
        let pause = Spread::of(felt.iter().map(|felt| felt.pause_ms));
        println!("{name:<6} {rate:<44} {pause}");
    }
    Ok(())
}

/// Starts an export beside that of the cluster. Returns it with the volume's socket.
fn second_export(cluster: &Dev) -> anyhow::Result<(Guarded, PathBuf)> {
    let dir = cluster.path().join("x");
    let mut export = cluster.cairn(&["serve", "export", "--dir"]);
    let export = Guarded::new(export.arg(&dir).stderr(Stdio::null()).spawn()?);
    let is_attached = || {
        let attached = cluster.cairn(&["attach", VOLUME, "--dir"]).arg(&dir).output();
        attached.is_ok_and(|attached| attached.status.success())
    };
    match wait_until(BOUND, is_attached) {
        true => Ok((export, dir.join(format!("vhost/{VOLUME}.sock")))),
        false => Err(anyhow!("the second export does not serve after {BOUND:?}")),
    }
}

fn migrate(guest: &Guest, [here, there]: &[String; 2]) -> anyhow::Result<Felt> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let qmp = dirs[0].path().join("monitor");
    let incoming = dirs[1].path().join("incoming");
    let uri = format!("unix:{}", incoming.display());
    let source = guest.boot_with(here, WORK, &[], dirs[0].path(), &["-qmp", &Monitor::option(&qmp)]);
    let target = guest.boot_with(there, WORK, &[], dirs[1].path(), &["-incoming", &uri]);
    let mut monitor = Monitor::connect(&qmp);
    if !wait_until(BOUND, || ticks(&source) >= 20 && incoming.exists()) {
        bail!("the guest does not work:\n{}", source.console());
    }
    let before = rate(&source);
    monitor.run(
        "migrate-set-parameters",
        json!({"max-bandwidth": SLOW_COPY, "downtime-limit": 50}),
    );
    monitor.run("migrate", json!({ "uri": uri }));
    let rate = rate(&source) / before;
    monitor.run("migrate-set-parameters", json!({"max-bandwidth": 1u64 << 30}));
    let began = Instant::now();
    let mut seen = ticks(&source);
    let mut seen_at = Instant::now();
    while ticks(&target) == 0 {
        if began.elapsed() > BOUND {
            bail!("the guest does not go on at its target:\n{}", target.console());
        }
        let now = ticks(&source);
        if now > seen {
            (seen, seen_at) = (now, Instant::now());
        }
        std::thread::sleep(LOOK);
    }
    let pause_ms = seen_at.elapsed().as_secs_f64() * 1e3;
    Ok(Felt { rate, pause_ms })
}

fn ticks(machine: &Machine) -> usize {
    said(&machine.console()).iter().filter(|line| *line == "tick").count()
}

/// Ticks in one [`SPAN`].
fn rate(machine: &Machine) -> f64 {
    let before = ticks(machine);
    std::thread::sleep(SPAN);
    (ticks(machine) - before) as f64
}
