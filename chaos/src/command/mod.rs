//! The `chaos` command, with one subcommand for each of Cairn's fault-injection and verification tools. DESIGN.md
//! explains when to use which tool.

mod faulty_disk;
mod inject;
mod live;
mod model;
mod overload;
mod planted;
mod random_operator;
mod size;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use cairn_allocator as _;
use cairn_chaos::batch::Seeds;
use cairn_chaos::sim::batch::{Totals, run_batch};
use cairn_chaos::sim::canary;
use cairn_chaos::sim::coverage::{self, Coverage};
use cairn_chaos::sim::excuses::EXCUSES;
use cairn_chaos::sim::run::{Report, run, run_seed};
use cairn_chaos::sim::swarm::{EXCLUSIONS, Overrides};
use cairn_chaos::sim::trace::{Keep, first_difference};
use cairn_chaos::{faults, store};
use cairn_proto::planted::{BUILT_IN, Planted};
use clap::{Parser, Subcommand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of trace lines that are shown for a failing seed, counted from the end.
const TRACE_TAIL: usize = 60;
/// Maximum number of untested pairs of features that the summary lists by name. With more, it prints only their count.
/// The JSON output lists all of them.
const UNMET_SHOWN_MAX: usize = 40;

/// Injects faults into Cairn clusters, and reports whether they kept their guarantees.
#[derive(Parser)]
#[command(version, about, long_version = LONG_VERSION)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

const LONG_VERSION: &str = if BUILT_IN {
    concat!(
        env!("CARGO_PKG_VERSION"),
        "\nbuilt with the feature `canary`: bugs are planted in it"
    )
} else {
    env!("CARGO_PKG_VERSION")
};

#[derive(Subcommand)]
enum Command {
    /// Simulates whole clusters, one per seed
    ///
    /// Example: chaos sim --seed 1 --seeds 1000
    Sim {
        /// The first seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many seeds, counting up from the first
        #[arg(long)]
        seeds: Option<u64>,
        /// Runs seeds for this many minutes, instead of a fixed number of seeds
        #[arg(long, conflicts_with = "seeds")]
        minutes: Option<f64>,
        /// Threads; as many as there are CPUs if not given
        #[arg(long)]
        threads: Option<usize>,
        #[command(flatten)]
        overrides: Overrides,
        /// Runs one seed with this planted bug, and prints the trace; needs a build with the feature `canary`
        #[arg(long, value_name = "BUG", value_parser = Planted::named)]
        planted: Option<Planted>,
        /// Prints the result as one JSON object
        #[arg(long)]
        json: bool,
        /// Prints the whole trace of one seed
        #[arg(long, conflicts_with_all = ["seeds", "minutes", "json"])]
        trace: bool,
    },
    /// Checks that the simulator reaches each coverage mark, and each permitted pair of features
    ///
    /// Example: chaos coverage
    Coverage {
        /// How many ordinary seeds run first, counting up from 1
        #[arg(long, default_value_t = 500)]
        seeds: u64,
        /// Threads; as many as there are CPUs if not given
        #[arg(long)]
        threads: Option<usize>,
    },
    /// Simulates each fault of one disk at a power cut, with each order in which the nodes return
    ///
    /// Example: chaos disk-faults
    DiskFaults(faulty_disk::DiskFaultsArgs),
    /// Simulates power cuts without a faulty disk, after half of which one host stays away
    ///
    /// Example: chaos power-cuts --seeds 1000
    PowerCuts(faulty_disk::PowerCutsArgs),
    /// Simulates three times the load that a cluster can serve, with its links or its disks as the bottleneck
    ///
    /// Example: chaos overload
    Overload(overload::OverloadArgs),
    /// Runs a seed twice and compares the traces byte for byte
    ///
    /// Example: chaos twice --seed 1
    Twice {
        /// The first seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many seeds, counting up from the first
        #[arg(long, default_value_t = 1)]
        seeds: u64,
    },
    /// Cuts power at every operation of the store, and of its recovery
    ///
    /// Example: chaos store --seed 1 --seeds 100
    Store {
        /// The first seed
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many seeds, counting up from the first
        #[arg(long)]
        seeds: Option<u64>,
        /// Runs seeds for this many minutes, instead of a fixed number of seeds
        #[arg(long, conflicts_with = "seeds")]
        minutes: Option<f64>,
        /// Threads; as many as there are CPUs if not given
        #[arg(long)]
        threads: Option<usize>,
        /// Enables this planted bug; needs a build with the feature `canary`
        #[arg(long, value_name = "BUG", value_parser = Planted::named)]
        planted: Option<Planted>,
        /// Cuts the power only at this crash point; use the number from a failure report to replay it
        #[arg(long)]
        moment: Option<u64>,
        /// Prints the result as one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Checks the protocol models by exhaustive searches and random walks, and disables each rule in turn to show that
    /// it is needed
    ///
    /// Example: chaos model --without 10-copies
    Model(model::ModelArgs),
    /// Injects faults into a cluster of real processes, and reports what the guests observed
    ///
    /// Exit codes: 0 all promises kept, 10 wrong data, 11 a guest got an error, 12 I/O stalled, 13 the cluster did not
    /// return to health, 14 a process exited unexpectedly, 15 memory grew, 16 an operator's command went wrong, 17 a
    /// count is out of bounds, 18 a volume silently lost protection, 20 the test could not be set up, 21 a signal
    /// stopped the run, and all its processes were ended.
    ///
    /// Example: chaos live --seed 1 --scenario power --cuts 200
    Live(live::LiveArgs),
    /// Runs a mix of `chaos live` scenarios for a cron job: random operator actions, then random faults, and finally a
    /// power cut from which the whole cluster must recover unattended. Exit codes are those of `chaos live`
    ///
    /// Example: chaos nightly --minutes 60 --seed 20
    Nightly(live::NightlyArgs),
    /// Checks that the tests with real processes find each planted bug; needs a `cairn` built with the feature `canary`
    ///
    /// Example: chaos planted --program target/checked/cairn --sound target/release/cairn
    Planted(planted::PlantedArgs),
    /// Prints the fault catalogue
    List {
        /// Prints the simulator's exclusions (faults that never meet) and excuses (failures that it tolerates) instead
        #[arg(long)]
        simulator: bool,
    },
    /// Feeds malformed input to every decoder of external data
    ///
    /// Example: chaos fuzz --target frame --seed 1 --runs 100000
    Fuzz {
        /// Runs only the fuzz target with this name
        #[arg(long)]
        target: Option<String>,
        /// Seed from which the inputs are generated
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many inputs for each target
        #[arg(long, default_value_t = 100_000)]
        runs: u64,
    },
    /// Runs a TCP proxy that injects network faults, such as delays, resets and corruption
    Proxy(inject::ProxyArgs),
    /// Serves a device file that injects disk faults on demand: power cuts, errors, hangs and silent corruption
    Shim(inject::ShimArgs),
    /// Sends a command to a running proxy or shim
    ///
    /// Example: chaos tell /tmp/proxy.sock one-way to-target
    Tell(inject::TellArgs),
    /// Switches planted bugs on, one by one, and runs seeds until each is found; for a build with the feature `canary`
    ///
    /// Example: chaos canary --name ack-before-flush
    Canary(canary::Hunt),
}

pub(crate) fn main() -> ExitCode {
    match Args::parse().command {
        Command::Sim {
            seed,
            seeds,
            minutes,
            threads,
            overrides,
            planted,
            json,
            trace,
        } => {
            if let Some(planted) = planted {
                return trace_planted(seed, planted);
            }
            if let Err(message) = overrides.validate() {
                eprintln!("{message}");
                return ExitCode::from(2);
            }
            if trace {
                return trace_one(seed, &overrides);
            }
            sim(which(seed, seeds, minutes, threads), &overrides, json)
        }
        Command::Store {
            seed,
            seeds,
            minutes,
            threads,
            planted,
            moment,
            json,
        } => {
            let prove = || {
                prove_store(
                    which(seed, seeds, minutes, threads),
                    moment,
                    planted.unwrap_or_default(),
                    json,
                )
            };
            if planted.is_some() {
                with_bugs(prove)
            } else {
                exit_code(prove())
            }
        }
        Command::Coverage { seeds, threads } => with_bugs(|| check_coverage(which(1, Some(seeds), None, threads))),
        Command::DiskFaults(args) => faulty_disk::disk_faults(&args),
        Command::PowerCuts(args) => faulty_disk::power_cuts(&args),
        Command::Overload(args) => overload::run(&args),
        Command::Twice { seed, seeds } => twice(seed, seeds),
        Command::Model(args) => model::run(&args),
        Command::Live(args) => live::run(&args),
        Command::Nightly(args) => live::nightly(&args),
        Command::Planted(args) => planted::run(&args),
        Command::List { simulator: true } => {
            println!("EXCLUSIONS\n");
            EXCLUSIONS.iter().for_each(|exclusion| println!("{exclusion}\n"));
            println!("EXCUSES\n");
            EXCUSES.iter().for_each(|excuse| println!("{excuse}\n"));
            ExitCode::SUCCESS
        }
        Command::List { simulator: false } => {
            print!("{}", faults::table());
            ExitCode::SUCCESS
        }
        Command::Fuzz { target, seed, runs } => fuzz(target.as_deref(), seed, runs),
        Command::Proxy(args) => inject::proxy(&args),
        Command::Shim(args) => inject::shim(&args),
        Command::Tell(args) => inject::tell(&args),
        Command::Canary(hunt) => with_bugs(|| canary::hunt(&hunt, |line| println!("{line}"))),
    }
}

/// Returns the batch of seeds that the command-line options select.
fn which(first: u64, seeds: Option<u64>, minutes: Option<f64>, threads: Option<usize>) -> Seeds {
    let span = minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    Seeds {
        first,
        count: if span.is_some() { None } else { Some(seeds.unwrap_or(1)) },
        span,
        threads,
    }
}

fn trace_one(seed: u64, overrides: &Overrides) -> ExitCode {
    let (report, _) = run_seed(seed, overrides, Keep::Print);
    print_verdict(&report);
    exit_code(report.broken.is_none())
}

fn exit_code(good: bool) -> ExitCode {
    if good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn sim(seeds: Seeds, overrides: &Overrides, json: bool) -> ExitCode {
    let tell = !json && seeds.count != Some(1);
    let terminal = std::io::stderr().is_terminal();
    let totals = run_batch(seeds, overrides, |totals, took| {
        if tell {
            let end = if terminal { "\r" } else { "\n" };
            let mut err = std::io::stderr();
            // A long run may be stopped before it prints its reports.
            let failed = String::from_iter(totals.failed.iter().map(|it| format!(", seed {} failed", it.seed)));
            let _ = write!(
                err,
                "{} seeds, {} failed, {} operations, {:.0} s{failed}{end}",
                totals.seeds,
                totals.failed.len(),
                totals.ops,
                took.as_secs_f64()
            );
            let _ = err.flush();
        }
    });
    if json {
        println!("{}", as_json(&totals, overrides));
    } else {
        for report in &totals.failed {
            explain(report, overrides);
        }
        print_totals(&totals, overrides);
    }
    exit_code(totals.failed.is_empty())
}

fn check_coverage(seeds: Seeds) -> bool {
    let Coverage { totals, missing } = coverage::measure(seeds, |line| eprintln!("{line}"));
    for report in &totals.failed {
        println!("seed {} FAILED: {}", report.seed, report.draw);
        print_verdict(report);
    }
    print_totals(&totals, &Overrides::default());
    for mark in &missing {
        println!(
            "NOT REACHED: {} (rule {}). Give it seeds in chaos/src/sim/coverage.rs",
            mark.name(),
            mark.rule()
        );
    }
    totals.failed.is_empty() && missing.is_empty()
}

/// Runs a failing seed again, to show what led to it.
fn explain(report: &Report, overrides: &Overrides) {
    let (again, trace) = run_seed(report.seed, overrides, Keep::Last(TRACE_TAIL));
    println!("seed {} FAILED", report.seed);
    println!("{}", report.options);
    println!("last events:");
    for line in trace.lines() {
        println!("  {line}");
    }
    print_verdict(report);
    if again.hash != report.hash {
        println!(
            "  and it ran otherwise the second time: see `chaos twice --seed {}`",
            report.seed
        );
    }
    println!("  replay: {}\n", overrides.replay(report.seed));
}

fn print_verdict(report: &Report) {
    match &report.broken {
        None => println!("seed {}: all promises kept, trace {:016x}", report.seed, report.hash),
        Some(broken) => {
            println!("broken promise: {}", broken.promise);
            println!("  at {:?}: {}", broken.at, broken.message);
            for line in &broken.story {
                println!("  | {line}");
            }
        }
    }
}

fn print_totals(totals: &Totals, overrides: &Overrides) {
    let seeds = totals.seeds.max(1);
    println!(
        "{} seeds, {} failed; {} operations ({} done) in {} sessions, {} blocks checked, {} \
         acknowledged writes looked for at once, {} frames, {} copies through coordinators and {} from node to node, \
         {} events, {} s of virtual time",
        totals.seeds,
        totals.failed.len(),
        totals.ops,
        totals.done,
        totals.sessions,
        totals.blocks,
        totals.probes,
        totals.frames,
        totals.copies,
        totals.fetched,
        totals.events,
        totals.virtual_ms / 1000,
    );
    println!(
        "CPU time: {:.1} s, {} ms per seed, the dearest ({}) {} ms",
        totals.cpu_us as f64 / 1e6,
        totals.cpu_us / seeds / 1000,
        totals.dearest.1,
        totals.dearest.0 / 1000
    );
    print_counts("scenarios", &totals.census.scenarios);
    print_counts("features", &totals.census.features);
    let unmet = totals.census.unmet_pairs(overrides);
    match unmet.len() {
        1..=UNMET_SHOWN_MAX => println!("permitted pairs that never met: {}", unmet.join(", ")),
        count => println!("permitted pairs that never met: {count}"),
    }
    print_counts("faults", &totals.faults);
    print_counts("snapshots", &totals.snapshots);
    print_counts("compression", &totals.compression);
    print_counts("seeds that reached each coverage mark", &totals.marks);
    print_counts("seeds that used each excuse", &totals.excuses);
    print_counts("errors that guests got", &totals.errors);
}

fn print_counts(title: &str, counts: &BTreeMap<impl Display, u64>) {
    let counts = Vec::from_iter(counts.iter().map(|(name, count)| format!("{name} {count}"))).join(", ");
    println!("{title}: {}", if counts.is_empty() { "none" } else { &counts });
}

fn as_json(totals: &Totals, overrides: &Overrides) -> serde_json::Value {
    let failed: Vec<serde_json::Value> = totals
        .failed
        .iter()
        .filter_map(|report| {
            let broken = report.broken.as_ref()?;
            Some(serde_json::json!({
                "seed": report.seed,
                "draw": report.draw.to_string(),
                "promise": broken.promise,
                "words": broken.message,
                "at_ns": broken.at.as_nanos(),
                "replay": overrides.replay(report.seed),
            }))
        })
        .collect();
    serde_json::json!({
        "seeds": totals.seeds,
        "failed": failed,
        "operations": totals.ops,
        "operations_done": totals.done,
        "sessions": totals.sessions,
        "blocks_checked": totals.blocks,
        "probes": totals.probes,
        "frames": totals.frames,
        "copies": totals.copies,
        "fetched": totals.fetched,
        "events": totals.events,
        "virtual_ms": totals.virtual_ms,
        "cpu_us": totals.cpu_us,
        "dearest": { "seed": totals.dearest.1, "cpu_us": totals.dearest.0 },
        "scenarios": totals.census.scenarios,
        "features": totals.census.features,
        "pairs_never_met": totals.census.unmet_pairs(overrides),
        "faults": totals.faults,
        "snapshots": totals.snapshots,
        "compression": totals.compression,
        "marks": totals.marks,
        "excuses": totals.excuses,
        "errors": totals.errors,
    })
}

fn prove_store(seeds: Seeds, moment: Option<u64>, planted: Planted, json: bool) -> bool {
    let totals = store::run(seeds, moment, planted, |totals| {
        if !json {
            eprintln!("{totals}");
        }
    });
    if json {
        println!("{}", totals.json());
    } else {
        totals.failed.iter().for_each(|failure| println!("{failure}\n"));
        println!("{totals}");
    }
    totals.failed.is_empty()
}

fn twice(first: u64, seeds: u64) -> ExitCode {
    for seed in first..first.saturating_add(seeds) {
        let (one, left) = run_seed(seed, &Overrides::default(), Keep::All);
        let (two, right) = run_seed(seed, &Overrides::default(), Keep::All);
        if let Some((line, a, b)) = first_difference(&left, &right) {
            println!("seed {seed}: the two runs differ at line {line}:");
            for before in left.lines().take(line).skip(line.saturating_sub(10)) {
                println!("    {before}");
            }
            println!("  1 {a}\n  2 {b}");
            return ExitCode::FAILURE;
        }
        if (one.hash, left.events()) != (two.hash, right.events()) {
            println!(
                "seed {seed}: the texts are equal and the hash chains are not: {:016x} {:016x}",
                one.hash, two.hash
            );
            return ExitCode::FAILURE;
        }
        println!(
            "seed {seed}: {} events, twice the same, trace {:016x}",
            left.events(),
            one.hash
        );
    }
    ExitCode::SUCCESS
}

/// Limit of the address space while fuzzing. With it, an input that makes a decoder allocate without bounds ends the
/// process with an error instead of exhausting the machine's memory.
const FUZZ_MEMORY_MAX: u64 = 2 << 30;

fn fuzz(target: Option<&str>, seed: u64, runs: u64) -> ExitCode {
    let limit = Rlimit {
        current: Some(FUZZ_MEMORY_MAX),
        maximum: getrlimit(Resource::As).maximum,
    };
    if let Err(error) = setrlimit(Resource::As, limit) {
        println!("memory can't be limited to {FUZZ_MEMORY_MAX} bytes: {error}");
        return ExitCode::FAILURE;
    }
    let chosen = cairn_chaos::fuzz::targets().filter(|candidate| target.is_none_or(|name| candidate.name == name));
    let mut count = 0;
    for target in chosen {
        count += 1;
        if let Err(failure) = cairn_chaos::fuzz::fuzz(target, seed, runs) {
            println!("{failure}");
            return ExitCode::FAILURE;
        }
        let inputs = runs.div_ceil(target.cost);
        println!("{}: {inputs} inputs of seed {seed}: {}", target.name, target.what);
    }
    if count == 0 {
        let names: Vec<&str> = cairn_chaos::fuzz::targets().map(|target| target.name).collect();
        println!("there is no such target: choose one of {}", names.join(", "));
    }
    exit_code(count > 0)
}

fn trace_planted(seed: u64, planted: Planted) -> ExitCode {
    with_bugs(|| {
        let (report, _) = run(canary::options_of(planted, seed), Keep::Print);
        print_verdict(&report);
        report.broken.is_none()
    })
}

/// Runs the check `good`, which needs a build with the feature `canary`, and returns its exit code. In any other build,
/// prints an error and returns exit code 2.
fn with_bugs(good: impl FnOnce() -> bool) -> ExitCode {
    if !BUILT_IN {
        eprintln!("this build has no planted bugs: build it with the feature `canary`");
        return ExitCode::from(2);
    }
    exit_code(good())
}
