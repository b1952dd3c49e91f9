//! Counts what an export and three nodes do for one request of a guest: copies, allocations, system calls and more.
//! Unlike times, these counts nearly repeat, so they can be compared between commits and between machines.
//!
//! The processes are real ones, with TCP and TLS. So that the counts repeat, busy polling is off, and the guest submits
//! a whole queue at once and waits for all of it.

mod meters;
mod preload;
mod probes;
mod quantity;
mod symbols;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use cairn_cli::config::Span;
use cairn_testkit::dev::Dev;

use self::meters::Meter;
use self::preload::Preload;
use self::probes::Probes;
use self::quantity::{CASES, Quantity};
use self::symbols::Symbols;
use crate::guest::vhost::Guest;
use crate::matrix::{Case, DEEP_WRITES, LARGE_READS, LARGE_WRITES};
use crate::ratchet::{self, RatchetOptions};
use crate::store::work::{self, Load, Stop};
use crate::targets::{self, Medium, SMALL_DEVICE_SIZE as DEVICE_SIZE, SMALL_VOLUME_SIZE as VOLUME_SIZE};

/// The guest's pause after each queue, in which the third replica finishes its writes.
const PAUSE: Duration = Duration::from_micros(500);
/// The time that the processes get to finish the work of a run.
const SETTLE: Duration = Duration::from_millis(100);
/// The time without a copied byte after which the repair of a replica counts as finished.
const REPAIR_IDLE: Duration = Duration::from_secs(1);
/// The number of times [`REPAIR_IDLE`] that a repair of the small volume may take.
const REPAIR_POLLS_MAX: u32 = 120;
/// The processes whose counts are summed, by the start of their names.
const ROLES: [&str; 2] = ["export", "node"];

/// The options of the command `counts`.
#[derive(clap::Args, Debug)]
pub struct CountsOptions {
    /// Devices in each node. Each number, separated by commas, gets a cluster of its own.
    #[arg(long, value_delimiter = ',', default_value = "1,2", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub devices: Vec<u8>,
    /// How often each case runs. The lowest count is reported, because a busy machine raises counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// The storage that backs the devices. The goals are for memory.
    #[arg(long, value_enum, default_value = "memory")]
    pub medium: Medium,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
    /// Test the ratchet: make the export copy each received byte once more, and run only the reads of 1 MiB.
    #[arg(long, conflicts_with = "record")]
    pub add_copy: bool,
    /// The comparison with recorded counts.
    #[command(flatten)]
    pub ratchet: RatchetOptions,
}

/// The counts for one request, by quantity and name of the case. Each has the parts of [`ROLES`].
type Counts = BTreeMap<(Quantity, &'static str), [f64; ROLES.len()]>;

/// Prints a table for each number of devices.
///
/// # Errors
/// The user is not root, a tool is missing, a request fails, or the ratchet refuses a count.
pub fn run(options: &CountsOptions) -> anyhow::Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "the kernel's counters need root: run this command with sudo"
    );
    let cairn = options.cairn.clone().map_or_else(targets::build_cairn, Ok)?;
    let symbols = Symbols::of(&cairn)?;
    let preload = Preload::build(&symbols, options.add_copy)?;
    let cases: &[Case] = if options.add_copy { &[LARGE_READS] } else { &CASES };
    let mut gated = Vec::new();
    for devices in &options.devices {
        eprintln!("counting with {devices} devices in each node");
        let cluster = start_cluster(&cairn, *devices, options.medium, &preload)?;
        let counts = count(&cluster, &symbols, &preload, cases, options.rounds)?;
        println!("Devices in each node: {devices}\n\n{}", table(&counts, cases));
        gated.extend(for_ratchet(&counts, *devices));
    }
    println!("Each cell has the sum for the export and the nodes, and the export's part in brackets.");
    println!("A sum that misses its goal is bold. Copies, zeroed bytes and allocations in rustls are counted apart.");
    match options.add_copy {
        true => options.ratchet.compare_some(&cairn, &gated),
        false => options.ratchet.apply(&cairn, &gated),
    }
}

fn start_cluster(cairn: &Path, devices: u8, medium: Medium, preload: &Preload) -> anyhow::Result<Dev> {
    let mut cluster = targets::start_small_cluster(cairn, medium, devices, 0, preload.environment())?;
    for role in ROLES {
        targets::reconfigure(&mut cluster, role, |config| {
            config.process.busy_poll = Some(Span(Duration::ZERO));
        })?;
    }
    Ok(cluster)
}

fn count(cluster: &Dev, symbols: &Symbols, preload: &Preload, cases: &[Case], rounds: u32) -> anyhow::Result<Counts> {
    let pids = ROLES.map(|role| {
        let parts = cluster.pids().into_iter().filter(|(part, _)| part.starts_with(role));
        Vec::from_iter(parts.map(|(_, pid)| pid))
    });
    let fill = LARGE_WRITES.load(VOLUME_SIZE, Stop::Once);
    let mut guest = Guest::connect(
        &targets::vhost_socket(cluster)?,
        load_of(&DEEP_WRITES).depth,
        fill.blocks,
    )?;
    let mut counts = Counts::new();
    let mut copied_bytes = 0;
    for is_probing in [false, true] {
        // These writes use all space of the devices once, and leave the volume in order.
        for _ in 0..DEVICE_SIZE.0 / VOLUME_SIZE.0 {
            work::run(&mut guest, &fill, 0)?;
        }
        let mut meters = Vec::new();
        for (role, pids) in ROLES.into_iter().zip(&pids) {
            meters.push(match is_probing {
                true => Meter::Probing {
                    probes: Probes::open(pids, symbols, preload)?,
                    cluster: (role == "export").then_some(cluster),
                },
                false => Meter::passive(pids, preload)?,
            });
        }
        for case in cases {
            for round in 0..=rounds {
                wait_for_repairs(cluster, &mut copied_bytes)?;
                let found = count_on_all_threads(&mut guest, case, round.into(), &mut meters)?;
                // Round 0 only warms caches and buffer pools up.
                if round > 0 {
                    keep_lowest(&mut counts, found);
                }
            }
        }
    }
    Ok(counts)
}

/// Waits for the copies to a replica that has fallen behind in earlier writes, which the next run would count as its
/// own work. `copied_bytes` is what the nodes had copied at the last call.
fn wait_for_repairs(cluster: &Dev, copied_bytes: &mut u64) -> anyhow::Result<()> {
    for _ in 0..REPAIR_POLLS_MAX {
        let total = targets::sum_of_nodes(cluster, "cairn_node_copied_bytes_total", "")? as u64;
        if std::mem::replace(copied_bytes, total) == total {
            return Ok(());
        }
        std::thread::sleep(REPAIR_IDLE);
    }
    bail!(
        "the idle cluster still repairs a replica after {:?}",
        REPAIR_POLLS_MAX * REPAIR_IDLE
    )
}

fn load_of(case: &Case) -> Load {
    let load = case.load(VOLUME_SIZE, Stop::Once);
    let queues = match (load.blocks, load.depth) {
        (1, 1) => 1000,
        (1, _) => 100,
        _ => 16,
    };
    case.load(VOLUME_SIZE, Stop::Operations(queues * load.depth as u64))
}

/// Like [`count_run`], but repeats a run in which a thread has started, because its counts are too low. Pools start
/// their threads on demand, and are bounded.
fn count_on_all_threads(guest: &mut Guest, case: &Case, seed: u64, meters: &mut [Meter<'_>]) -> anyhow::Result<Counts> {
    loop {
        let counts = count_run(guest, case, seed, meters)?;
        let mut has_new_threads = false;
        for meter in meters.iter_mut() {
            has_new_threads |= meter.cover_new_threads()?;
        }
        if !has_new_threads {
            return Ok(counts);
        }
    }
}

/// Runs a case once, and returns its counts. `meters` has one meter for each of [`ROLES`].
fn count_run(guest: &mut Guest, case: &Case, seed: u64, meters: &mut [Meter<'_>]) -> anyhow::Result<Counts> {
    let load = load_of(case);
    let before = meters.iter_mut().map(Meter::read).collect::<anyhow::Result<Vec<_>>>()?;
    let requests = work::run_in_bursts(guest, &load, seed, PAUSE)? as f64;
    std::thread::sleep(SETTLE);
    let mut counts = Counts::new();
    for (role, meter) in meters.iter_mut().enumerate() {
        for (quantity, total) in meter.read()?.since(&before[role]) {
            let count = total as f64 / requests / quantity.divisor(load.blocks);
            counts.entry((quantity, case.name)).or_default()[role] = count;
        }
    }
    Ok(counts)
}

fn keep_lowest(lowest: &mut Counts, found: Counts) {
    for (key, parts) in found {
        let kept = lowest.entry(key).or_insert(parts);
        if total(&parts) < total(kept) {
            *kept = parts;
        }
    }
}

fn total(parts: &[f64]) -> f64 {
    parts.iter().sum()
}

fn table(counts: &Counts, cases: &[Case]) -> String {
    let names = Vec::from_iter(cases.iter().map(|case| case.name));
    let mut out = format!("| for a request | {} |\n", names.join(" | "));
    out += &format!("|---|{}\n", "---|".repeat(cases.len()));
    for quantity in BTreeSet::from_iter(counts.keys().map(|(quantity, _)| *quantity)) {
        let cells = cases.iter().map(|case| {
            let parts = counts.get(&(quantity, case.name)).copied().unwrap_or_default();
            let (sum, export) = (total(&parts), parts[0]);
            let goal = quantity.goal(case);
            let digits = if goal.is_some_and(|goal| goal < 0.01) { 4 } else { 2 };
            match goal {
                Some(goal) if sum > goal => format!("**{sum:.digits$}** ({export:.digits$}); goal {goal}"),
                Some(goal) => format!("{sum:.digits$} ({export:.digits$}); goal {goal}"),
                None => format!("{sum:.2} ({export:.2})"),
            }
        });
        out += &format!("| {} | {} |\n", quantity.name(), Vec::from_iter(cells).join(" | "));
    }
    out
}

fn for_ratchet(counts: &Counts, devices: u8) -> Vec<ratchet::Count> {
    let mut gated = Vec::new();
    for case in &CASES {
        let of_case = counts.iter().filter(|((_, name), _)| *name == case.name);
        for ((quantity, _), parts) in of_case {
            gated.extend(quantity.tolerance(&load_of(case)).map(|tolerance| ratchet::Count {
                name: format!("devices={devices} {} {}", case.name, quantity.name()),
                value: total(parts),
                tolerance,
                goal: quantity.goal(case),
            }));
        }
    }
    gated
}
