//! The named scenarios. Each runs commands of the model, and compares figures with their bounds.

mod aged;
mod lone;
mod neighbours;
mod reads;
mod runner;

use anyhow::{Context as _, ensure};

use self::aged::Wear;
use self::runner::Runner;

/// The setups with one device, for which the network is no limit.
const NVME: &str = "--device nvme --nodes 1 --gbit 100 --gib 16 --full 0.01";
const FIFO: &str = "--device nvme-fifo --nodes 1 --gbit 100 --gib 16 --full 0.01";
const FLUSH: &str = "--device nvme-flush --nodes 1 --gbit 100 --gib 16 --full 0.01";
const SATA: &str = "--device sata --nodes 1 --gbit 100 --gib 16 --full 0.01";
const HDD: &str = "--device hdd --nodes 1 --gbit 100 --gib 4";
/// The setup with three nodes.
const THREE_NODES: &str = "--full 0.05";

type Scenario = fn(&mut Runner) -> anyhow::Result<()>;

const SCENARIOS: &[(&str, Scenario)] = &[
    ("lone-nvme", |runner| lone::on_device(runner, NVME, 50, 100)),
    ("lone-fifo", |runner| lone::on_device(runner, FIFO, 50, 100)),
    ("lone-flush", |runner| lone::on_device(runner, FLUSH, 100, 200)),
    ("lone-sata", |runner| lone::on_device(runner, SATA, 200, 600)),
    ("lone-hdd", |runner| lone::on_device(runner, HDD, 1000, 5000)),
    ("lone-cluster", lone::in_cluster),
    ("neighbours-nvme", |runner| neighbours::on_fast_device(runner, NVME)),
    ("neighbours-fifo", |runner| neighbours::on_fast_device(runner, FIFO)),
    ("neighbours-sata", |runner| {
        neighbours::on_slow_device(runner, SATA, 1200, 1000)
    }),
    ("neighbours-hdd", |runner| {
        neighbours::on_slow_device(runner, HDD, 2000, 10_000)
    }),
    ("sparse-guest", neighbours::sparse_guest),
    ("export-near", |runner| neighbours::export_on_nvme(runner, 100)),
    ("export-far", |runner| neighbours::export_on_nvme(runner, 500)),
    ("export-sata", neighbours::export_on_sata),
    ("commits", neighbours::commits),
    ("frees", neighbours::frees),
    ("homes-86-uniform", |runner| {
        aged::homes(runner, "--full 0.86", Wear::Uniform)
    }),
    ("homes-86-skewed", |runner| {
        aged::homes(runner, "--full 0.86", Wear::Skewed)
    }),
    ("homes-86-burst", |runner| {
        aged::homes(runner, "--full 0.86", Wear::Burst)
    }),
    ("homes-93-uniform", |runner| {
        aged::homes(runner, "--full 0.93", Wear::Uniform)
    }),
    ("homes-93-skewed", |runner| {
        aged::homes(runner, "--full 0.93", Wear::Skewed)
    }),
    ("homes-93-burst", |runner| {
        aged::homes(runner, "--full 0.93", Wear::Burst)
    }),
    ("homes-buffered", |runner| {
        aged::homes(runner, "--full 0.86 --buffered", Wear::Uniform)
    }),
    ("homeless", aged::homeless),
    ("long-writes", aged::long_writes),
    ("deep-writes", aged::deep_writes),
    ("snapshots", aged::snapshots),
    ("discards", aged::discards),
    ("stall", reads::stall),
    ("spread", reads::spread),
    ("shifted", reads::shifted),
    ("sectors", reads::sectors),
];

/// The scenarios and rows to run.
#[derive(clap::Args, Clone, Debug)]
#[group(conflicts_with = "steps")]
#[command(about = None, long_about = None)]
pub(super) struct Selection {
    /// Only list the names of the scenarios.
    #[arg(long)]
    list: bool,
    /// Only scenarios whose name begins with one of these, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Only rows whose name contains this.
    #[arg(long, default_value = "")]
    rows: String,
    /// Factor for the size of the devices that are aged, for a shorter run. The bounds are meant for 1.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// Also print each command, and the figures of its steps.
    #[arg(long)]
    verbose: bool,
    /// Measure the reference rates with this build, and print them as the lines of `reference.tsv`.
    #[arg(long)]
    record: bool,
}

/// Prints the selected rows as a table. Fails if one misses its bound, or if a scenario can't run.
pub(super) fn run(selection: &Selection) -> anyhow::Result<()> {
    for prefix in &selection.only {
        let mut names = SCENARIOS.iter().map(|(name, _)| name);
        let found = names.find(|name| name.starts_with(prefix));
        found.with_context(|| format!("no scenario begins with `{prefix}`: --list names them"))?;
    }
    ensure!(
        (0.0625..=16.0).contains(&selection.scale),
        "--scale must be between 0.0625 and 16"
    );
    let is_selected = |name: &str| selection.only.is_empty() || selection.only.iter().any(|it| name.starts_with(it));
    let selected = SCENARIOS.iter().filter(|(name, _)| is_selected(name));
    if selection.list {
        selected.for_each(|(name, _)| println!("{name}"));
        return Ok(());
    }
    let mut runner = Runner::new(selection.clone());
    for (name, scenario) in selected {
        runner.run_scenario(name, *scenario);
    }
    runner.finish()
}
