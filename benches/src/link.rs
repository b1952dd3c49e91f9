//! Counts the bytes that reads, writes and rebuilds put on a saturated link (rules OL1 and OL2).
//!
//! The cluster runs in a network namespace of its own, whose loopback interface is limited to 1 Gb/s. So all hosts and
//! both directions share one link.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::process;
use cairn_testkit::wait::wait_for;
use serde_json::Value;

use crate::namespace::{self, run_tool};
use crate::rebuild::{REBUILD_AFTER, hold_of, host_of, json};
use crate::targets::build_cairn;

const VOLUME: &str = "disk";
const CLONE: &str = "clone";
const MIB: u64 = 1 << 20;
const VOLUME_BYTES: u64 = 256 * MIB;
const REPLICAS: u64 = 3;
/// Maximum ratio of the bytes on the link to the necessary ones.
const TRAFFIC_MAX: f64 = 1.1;
/// Maximum duration of one step.
const BOUND: Duration = Duration::from_secs(300);

/// What to run.
#[derive(clap::Args, Debug)]
pub struct LinkOptions {
    /// Seconds of each timed case. A slow replica is ejected after 10 s.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(1..=200))]
    pub runtime: u64,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Prints a table.
///
/// # Errors
/// A case puts more than 1.1 times the necessary bytes on the link, a healthy replica is ejected, the cluster fails, or
/// the user may not create a network namespace.
pub fn run(options: &LinkOptions) -> anyhow::Result<()> {
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    namespace::enter()?;
    run_tool("tc", "qdisc add dev lo root tbf rate 1gbit burst 1m limit 64m")?;
    let dev = DevOptions::new(cairn)
        .local_tls(true)
        .volumes(&["unused:1M"])
        .device_size("768M")
        .args(&["--nodes", "5", "--rebuild-after", REBUILD_AFTER]);
    let mut dev = Dev::start(dev, DevDir::new(Path::new("/dev/shm"))?)?;
    // With a single group, a lost node has all of the volume's data.
    let size = VOLUME_BYTES.to_string();
    process::run(&mut dev.cairn(&["volume", "create", VOLUME, &size, "--group-size", "256T"])).expect_success();
    let _attachment = hold_of(&dev.socket(), VOLUME)?;
    transfer(&dev, VOLUME, "--rw=write")?;

    println!("| case | necessary MiB/s | bytes on the link ÷ necessary |\n|---|---:|---:|");
    let timed = |mode: &str| format!("--rw={mode} --time_based --runtime={}", options.runtime);
    let mut ratios = vec![
        measure("reads", || transfer(&dev, VOLUME, &timed("read")))?,
        measure("writes", || Ok(REPLICAS * transfer(&dev, VOLUME, &timed("write"))?))?,
    ];
    let snapshot = format!("{VOLUME}@origin");
    process::run(&mut dev.cairn(&["snapshot", "create", &snapshot])).expect_success();
    process::run(&mut dev.cairn(&["volume", "clone", &snapshot, CLONE])).expect_success();
    // A second pass would come from the export's cache.
    ratios.push(measure("reads of a clone", || transfer(&dev, CLONE, "--rw=read"))?);

    let mut killed = Vec::new();
    for (name, has_guest) in [("a rebuild", false), ("a rebuild beside reads", true)] {
        let node = host_of(&dev, VOLUME).context("the volume is on no node")?;
        dev.kill(&node);
        let is_rebuilt = || is_rebuilt_without(&dev, &node);
        ratios.push(measure(name, || {
            let (began, mut read_bytes) = (Instant::now(), 0);
            while has_guest && !is_rebuilt() && began.elapsed() < BOUND {
                read_bytes += transfer(&dev, VOLUME, &timed("read"))?;
            }
            wait_for(BOUND, || is_rebuilt().then_some(())).context("the rebuild does not end")?;
            Ok(VOLUME_BYTES + read_bytes)
        })?);
        killed.push(node);
    }
    println!("\nThe time of a rebuild includes the wait for the lost node.");
    ensure_only_ejected(&dev, &killed)?;
    ensure!(
        ratios.iter().all(|ratio| *ratio <= TRAFFIC_MAX),
        "a case has put more than {TRAFFIC_MAX} times the necessary bytes on the link"
    );
    Ok(())
}

/// Runs `work`, which returns the bytes that had to cross the link, and prints a row. Returns the ratio of the bytes
/// that did cross it to those.
fn measure(name: &str, work: impl FnOnce() -> anyhow::Result<u64>) -> anyhow::Result<f64> {
    let (began, before) = (Instant::now(), link_bytes()?);
    let necessary = work()? as f64;
    let rate = necessary / MIB as f64 / began.elapsed().as_secs_f64();
    // Duplicates, and the writes to the last replica, are still on their way when the guest has its responses.
    std::thread::sleep(Duration::from_secs(1));
    let ratio = (link_bytes()? - before) as f64 / necessary;
    println!("| {name} | {rate:.0} | {ratio:.3} |");
    Ok(ratio)
}

/// Runs fio with requests of 1 MiB at queue depth 32, and returns the bytes that it has read or written.
fn transfer(dev: &Dev, volume: &str, args: &str) -> anyhow::Result<u64> {
    let args = format!("--bs=1M --iodepth=32 --size={VOLUME_BYTES} {args}");
    let target = Target::Nbd(dev.uri(volume));
    let report = fio::run(volume, &target, &Vec::from_iter(args.split(' ')), BOUND)?;
    Ok((report.read.ios + report.write.ios) * MIB)
}

/// Returns the bytes that the link has carried, including the headers of TCP and IP.
fn link_bytes() -> anyhow::Result<u64> {
    let queues: Value = serde_json::from_str(&run_tool("tc", "-s -j qdisc show dev lo")?)?;
    queues[0]["bytes"].as_u64().context("tc shows no count of bytes")
}

/// Returns whether the volume has all its replicas in sync, and none of them on `node`.
fn is_rebuilt_without(dev: &Dev, node: &str) -> bool {
    let shown = json(dev, &["volume", "show", VOLUME]).unwrap_or_default();
    let is_complete = |group: &Value| {
        let in_sync = group["in_sync"].as_array().into_iter().flatten();
        in_sync.filter(|replica| replica["host"] != node).count() as u64 == REPLICAS
    };
    let groups = shown["placement"]["groups"].as_array();
    groups.is_some_and(|groups| groups.iter().all(is_complete))
}

/// Fails if a replica was ejected that is not on one of the nodes `killed`.
fn ensure_only_ejected(dev: &Dev, killed: &[String]) -> anyhow::Result<()> {
    let listed = json(dev, &["events", "--limit", "1000"]).context("the events can't be listed")?;
    let events = listed["events"].as_array().into_iter().flatten();
    let ejections = Vec::from_iter(events.filter(|event| event["kind"] == "ejected"));
    ensure!(!ejections.is_empty(), "no event reports the ejection of a killed node");
    for event in ejections {
        let message = event["message"].to_string();
        ensure!(
            killed.iter().any(|node| message.contains(node)),
            "a healthy replica was ejected: {message}"
        );
    }
    println!("No healthy replica was ejected.");
    Ok(())
}
