//! Measures work on many idle volumes while one node of three is down, beside the same work on a healthy cluster.

use std::path::PathBuf;

use anyhow::ensure;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::nbd::Connection;
use cairn_testkit::stamped::BLOCK;

use crate::mirror::{command, start_sites};
use crate::targets::build_cairn;

/// How many times longer the commands may take while a node is down.
const SLOWDOWN_MAX: f64 = 2.0;
/// The names of the figures that `time_commands` returns.
const FIGURES: [&str; 3] = ["snapshots", "backups", "restores"];

/// The options of the bench.
#[derive(clap::Args, Debug)]
pub struct DegradedOptions {
    /// Number of idle volumes, which are all in one mirror.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub volumes: u8,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints the ratios.
///
/// # Errors
/// A command fails, a copy has wrong data, or a ratio exceeds its bound.
pub fn run(options: &DegradedOptions) -> anyhow::Result<()> {
    let cluster = DevOptions::new(options.cairn.clone().map_or_else(build_cairn, Ok)?).volumes(&["local:1M"]);
    let start = || -> anyhow::Result<Dev> { Ok(Dev::start(cluster.clone(), DevDir::new(&std::env::temp_dir())?)?) };
    let (mut a, mut b, _link) = start_sites(start, start)?;
    let names = Vec::from_iter((0..options.volumes).map(|number| format!("idle-{number}")));
    for name in &names {
        command(&a, &format!("volume create {name} 1M"))?;
    }
    fill(&a, &names, 1)?;
    command(
        &a,
        &format!("mirror create idle {} --peer b --every 1d", names.join(" ")),
    )?;
    command(&b, "mirror follow idle --peer a")?;
    let round_s = command(&b, "mirror sync idle")?;
    let healthy = time_commands(&a, &names, "healthy")?;

    a.kill("node-3");
    b.kill("node-3");
    let first_s = command(&b, "mirror sync idle")?;
    let second_s = command(&b, "mirror sync idle")?;
    println!("a round: {round_s:.1} s healthy; {first_s:.1} s and {second_s:.1} s with a node down at each site");
    let degraded = time_commands(&a, &names, "degraded")?;
    let mut missed = Vec::new();
    for ((figure, healthy_s), degraded_s) in FIGURES.into_iter().zip(healthy).zip(degraded) {
        let (count, ratio) = (names.len(), degraded_s / healthy_s);
        println!("{count} {figure}, degraded / healthy: {degraded_s:.1} s / {healthy_s:.1} s = {ratio:.2}");
        missed.extend((ratio > SLOWDOWN_MAX).then_some(figure));
    }

    fill(&a, &names, 2)?;
    let switchover_s = command(&b, "mirror promote idle")?;
    println!("a switchover with a node down at each site: {switchover_s:.1} s");
    for name in &names {
        let data = Connection::open(&b.socket(), name)?.read(0, BLOCK as u32);
        ensure!(
            data == block(name, 2),
            "after the switchover, {name} lacks its last write"
        );
    }
    let missed = missed.join(" and ");
    ensure!(
        missed.is_empty(),
        "with a node down, {missed} take over {SLOWDOWN_MAX} times as long"
    );
    Ok(())
}

fn block(name: &str, version: u8) -> Vec<u8> {
    let mut data = vec![version; BLOCK as usize];
    data[..name.len()].copy_from_slice(name.as_bytes());
    data
}

/// Writes the first block of each volume.
fn fill(site: &Dev, names: &[String], version: u8) -> anyhow::Result<()> {
    for name in names {
        Connection::open(&site.socket(), name)?.write(0, &block(name, version));
    }
    Ok(())
}

/// Returns the seconds that it takes to snapshot, to back up and to restore all volumes, one after the other.
fn time_commands(site: &Dev, names: &[String], phase: &str) -> anyhow::Result<[f64; 3]> {
    let in_a_row = |line: &dyn Fn(&str) -> String| -> anyhow::Result<f64> {
        names.iter().map(|name| command(site, &line(name))).sum()
    };
    Ok([
        in_a_row(&|name| format!("snapshot create {name}@{phase}"))?,
        in_a_row(&|name| format!("backup create {name} --full"))?,
        in_a_row(&|name| format!("backup restore {name}@latest {name}-{phase}"))?,
    ])
}
