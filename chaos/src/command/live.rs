//! Implements the commands `chaos live` and `chaos nightly`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use cairn_chaos::live::report::{FailureKind, Timeline};
use cairn_chaos::live::run::{RunOptions, VolumeOptions};
use cairn_chaos::live::scenario::{self, Outcome, Plan, Scenario, quantiles};
use cairn_chaos::live::{operators, size, upgrade};
use cairn_client::planted::{Planted, VARIABLE};
use cairn_testkit::cluster::ClusterOptions;
use cairn_testkit::tools;
use clap::{Args, ValueEnum};

use super::size::{Play, SizeArgs};

/// Size of each node's device in bytes. The file takes disk space only as it is written.
const DEVICE_BYTES: u64 = 1 << 30;

/// Time for which a node must be unresponsive before its replicas are rebuilt elsewhere. It is longer than most faults
/// last, so that they start no rebuild.
const REBUILD_AFTER: Duration = Duration::from_secs(15);

/// Arguments of `chaos live`.
#[derive(Args)]
pub(crate) struct LiveArgs {
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Duration in minutes [default: one pass of the scenario, such as every fault once, or all of `--cuts`]
    #[arg(long)]
    pub(crate) minutes: Option<f64>,
    /// Injects only this fault, given by its name in the result table or in `chaos list`; may be repeated
    #[arg(long)]
    pub(crate) only: Vec<String>,
    /// The scenario to run
    #[arg(long, value_enum, default_value_t = Story::Faults)]
    scenario: Story,
    /// With `--scenario power`: number of power cuts of the whole cluster
    #[arg(long, default_value_t = 20)]
    cuts: u64,
    /// With `--scenario operators`: number of random operator actions
    #[arg(long, default_value_t = 100)]
    steps: usize,
    /// With `--scenario random-operator`: number of concurrent users
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) users: u8,
    /// With `--scenario upgrade`: the `cairn` program of the previous release [default: upgrade a `canary` build to the
    /// test-only feature level]
    #[arg(long, value_name = "PROGRAM")]
    old: Option<PathBuf>,
    /// Enables this planted bug in `cairn`, which must be built with the feature `canary`
    #[arg(long, value_name = "BUG", value_parser = Planted::named)]
    pub(crate) planted: Option<Planted>,
    #[command(flatten)]
    pub(crate) place: PlaceArgs,
    #[command(flatten)]
    size: SizeArgs,
}

/// Arguments shared by the commands that run real processes: the cluster's setup, its directory, and the output format.
#[derive(Clone, Args)]
pub(crate) struct PlaceArgs {
    /// The `cairn` program to test [default: the one beside this program, or on PATH]
    #[arg(long)]
    pub(crate) program: Option<PathBuf>,
    /// Directory for all files of the run; keep the path short, as it holds Unix sockets [default: a new temporary
    /// directory]
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Number of storage nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,
    /// Number of racks; nodes are assigned to them in turn, and a volume's replicas go to distinct racks [default:
    /// none]
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=9))]
    racks: Option<u8>,
    /// Lets nodes use their device files directly, which disables disk faults; a power cut then only kills the
    /// processes
    #[arg(long)]
    no_shims: bool,
    /// Lets processes connect directly instead of through proxies, which disables network faults
    #[arg(long)]
    no_proxies: bool,
    /// Runs each process in its own network namespace instead of behind a proxy, so that the link between any two can
    /// be cut. It needs root and `ip`
    #[arg(long, conflicts_with = "no_proxies")]
    namespaces: bool,
    /// Makes devices acknowledge flushes without performing them. This checks the test itself: the run must then fail
    #[arg(long, conflicts_with = "no_shims")]
    lying_flushes: bool,
    /// Puts the metadata servers' files behind shims too, so that a power cut loses their unflushed writes. It needs
    /// root and loop devices
    #[arg(long, conflicts_with = "no_shims")]
    meta_disks: bool,
    /// Also runs a QEMU virtual machine, which writes and syncs files on ext4 and is powered off at random times
    #[arg(long)]
    guest: bool,
    /// Keeps the run's directory even if the run did not fail
    #[arg(long)]
    pub(crate) keep: bool,
    /// Prints no progress messages
    #[arg(long)]
    pub(crate) quiet: bool,
    /// Prints the result as one JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Story {
    /// Every fault in turn
    Faults,
    /// Faults drawn at random, for the duration of `--minutes`
    Random,
    /// Encrypted volumes get new key-encryption keys under load, twice or for the duration of `--minutes`
    Rekey,
    /// All metadata is lost under load, and is recovered from a surviving server, an old backup, or only the devices
    Recover,
    /// Snapshots of a QEMU guest with a database, while a node, the export and the leader are killed. It needs sqlite3
    Snapshots,
    /// Each process is upgraded to the new program, downgraded, and upgraded again; then the upgrade is finished
    Upgrade,
    /// Repeated power cuts of the whole cluster
    Power,
    /// Random operator actions, whose results are checked against a model of the cluster
    Operators,
    /// Several users run all commands that change volumes, on two paired clusters whose hosts fail. A model checks
    /// bytes and protection. The users work for nine minutes or the duration of `--minutes`
    RandomOperator,
    /// Unauthenticated peers send garbage to every socket, for three minutes or the duration of `--minutes`
    Garbage,
    /// Faults on three devices that have the index of a full volume but no data, checked against limits on their I/O.
    /// It needs root and loop devices
    Size,
    /// `cairn dev`: random writes all over a thin volume, then everything is killed
    LargeVolume,
    /// `cairn dev`: many guests write a little each, then everything is killed
    ManyGuests,
    /// `cairn dev`: random writes while busy loops compete for the CPUs
    Busy,
}

/// Arguments of `chaos nightly`.
#[derive(Args)]
pub(crate) struct NightlyArgs {
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Duration of the random faults in minutes, not counting the operator actions before them
    #[arg(long, default_value_t = 30.0)]
    minutes: f64,
    #[command(flatten)]
    place: PlaceArgs,
}

/// Number of random operator actions with which a nightly run begins.
const NIGHTLY_STEPS: usize = 60;

/// Runs `chaos nightly`, and returns an exit code that names the kind of failure, if any. With `--quiet` the output is
/// a single line. The directory of a failed run is kept.
pub(crate) fn nightly(args: &NightlyArgs) -> ExitCode {
    if let Err(code) = operators(&args.place, args.seed, NIGHTLY_STEPS) {
        return code;
    }
    let span = Duration::from_secs_f64(args.minutes * 60.0);
    let plan = Plan {
        scenario: Scenario::Nightly,
        only: Vec::new(),
        span: Some(span),
    };
    let (outcome, dir) = match outcome(&args.place, args.seed, &plan, None) {
        Ok(outcome) => outcome,
        Err(code) => return code,
    };
    if args.place.json {
        println!("{}", outcome.json(args.seed));
    } else {
        if !args.place.quiet {
            println!("{}", outcome.table);
        }
        println!("{}", night(&outcome, args.seed));
    }
    end(&args.place, &outcome, &dir)
}

/// Returns a one-line summary of a nightly run.
fn night(outcome: &Outcome, seed: u64) -> String {
    let rows = outcome.table.rows();
    let faults: u64 = rows.iter().map(|row| row.times).sum();
    let ios: u64 = rows.iter().map(|row| row.tally.done).sum();
    let minutes = outcome.took.as_secs_f64() / 60.0;
    let what = format!(
        "seed {seed}, {NIGHTLY_STEPS} steps of operators, {minutes:.1} minutes, {faults} faults of {} kinds, {ios} I/Os checked",
        rows.len()
    );
    match (&outcome.failure, outcome.first_io.last()) {
        (Some((failure, _)), _) if failure.kind == FailureKind::Stopped => {
            format!("night STOPPED: {} ({what})", failure.words)
        }
        (Some((failure, dir)), _) => {
            let kind = failure.kind.name();
            let words = &failure.words;
            format!(
                "night FAILED: {kind}: {words} ({what}); all that is known of it is in {}",
                dir.display()
            )
        }
        (None, Some(first_io)) => format!(
            "night ok: {what}; the power of everything failed last, and all guests were answered {:.1} s after it was back",
            first_io.as_secs_f64()
        ),
        (None, None) => format!("night ok: {what}"),
    }
}

/// Runs `steps` random operator actions on a new cluster, and prints the result. The error is the exit code.
fn operators(place: &PlaceArgs, seed: u64, steps: usize) -> Result<(), ExitCode> {
    listen()?;
    let dir = new_dir(place, "operators-")?;
    let options = cluster_options(place, dir.clone())?;
    let steps = operators::walk(seed, steps);
    let mut timeline = match std::fs::create_dir_all(&dir) {
        Ok(()) => Timeline::new(&dir, !place.quiet),
        Err(error) => {
            eprintln!("{} can't be made: {error}; say --dir DIR", dir.display());
            return Err(ExitCode::from(2));
        }
    };
    let mut count = 0;
    let mut dirs = || {
        count += 1;
        dir.join(format!("walk-{count}"))
    };
    let result = operators::play_and_shrink(&options, &steps, &mut timeline, &mut dirs);
    match result {
        Err(failure) if failure.kind == FailureKind::Stopped => {
            println!("seed {seed}: a walk of operators: {failure}");
            if !place.keep {
                // Ignore errors, because leftover files do no harm.
                let _ = std::fs::remove_dir_all(&dir);
            }
            Err(ExitCode::from(failure.kind.exit_code()))
        }
        Ok(()) => {
            if !place.quiet {
                eprintln!(
                    "seed {seed}: a walk of {} steps of operators, all as it must be",
                    steps.len()
                );
            }
            if !place.keep {
                // Ignore errors, because leftover files do no harm.
                let _ = std::fs::remove_dir_all(&dir);
            }
            Ok(())
        }
        Err(failure) => {
            println!("seed {seed}: a walk of operators FAILED: {failure}");
            println!("  everything that is known of it is in {}", dir.display());
            Err(ExitCode::from(failure.kind.exit_code()))
        }
    }
}

pub(crate) fn new_dir(place: &PlaceArgs, prefix: &str) -> Result<PathBuf, ExitCode> {
    if let Some(dir) = &place.dir {
        let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
        return Ok(if prefix.is_empty() {
            dir
        } else {
            dir.join(prefix.trim_end_matches('-'))
        });
    }
    let made = tempfile::Builder::new().prefix(&format!("cairn-{prefix}")).tempdir();
    made.map(tempfile::TempDir::keep).map_err(|error| {
        eprintln!("a directory for temporary files can't be made: {error}; say --dir DIR");
        ExitCode::from(2)
    })
}

pub(crate) fn cluster_options(place: &PlaceArgs, dir: PathBuf) -> Result<ClusterOptions, ExitCode> {
    let Some(program) = place.program.clone().or_else(beside).or_else(|| tools::find("cairn")) else {
        eprintln!("there is no `cairn` beside this program or on PATH: build it, or say --program FILE");
        return Err(ExitCode::from(2));
    };
    Ok(ClusterOptions {
        program: std::path::absolute(&program).unwrap_or(program),
        dir,
        metas: 3,
        nodes: place.nodes,
        device_bytes: DEVICE_BYTES,
        rebuild_after: REBUILD_AFTER,
        env: Vec::new(),
    })
}

pub(crate) fn run(args: &LiveArgs) -> ExitCode {
    let code = |result: Result<(), ExitCode>| result.err().unwrap_or(ExitCode::SUCCESS);
    let at_size = |play: Play| code(super::size::run(play, &args.size, &args.place, args.seed, &args.only));
    let scenario = match args.scenario {
        Story::Faults => Scenario::Faults,
        Story::Random => Scenario::Random,
        Story::Recover => Scenario::Recover,
        Story::Snapshots => Scenario::Snapshots,
        Story::Rekey => Scenario::Rekey,
        Story::Upgrade => match cluster_options(&args.place, PathBuf::new()) {
            Ok(options) => Scenario::Upgrade(upgrade::Programs {
                old: args.old.clone().map(|old| std::path::absolute(&old).unwrap_or(old)),
                new: options.program,
            }),
            Err(code) => return code,
        },
        Story::Power => Scenario::Power(args.cuts),
        Story::Garbage => Scenario::Garbage,
        Story::Operators => return code(operators(&args.place, args.seed, args.steps)),
        Story::RandomOperator => return code(super::random_operator::run(args)),
        Story::Size => return at_size(size::faults::play),
        Story::LargeVolume => return at_size(size::dev::large_volume),
        Story::ManyGuests => return at_size(size::dev::many_guests),
        Story::Busy => return at_size(size::dev::busy),
    };
    if let Err(name) = scenario::chosen(&args.only) {
        eprintln!("there is no fault `{name}`: `chaos live --help` and `chaos list` name them");
        return ExitCode::from(2);
    }
    if args.scenario == Story::Random && args.minutes.is_none() {
        eprintln!("--scenario random needs --minutes");
        return ExitCode::from(2);
    }
    let plan = Plan {
        scenario,
        only: args.only.clone(),
        span: args.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0)),
    };
    play(&args.place, args.seed, &plan, args.planted)
}

/// Runs `plan` on a new cluster, with the planted `bug` if there is one. Returns the outcome and the run's directory.
pub(crate) fn outcome(
    place: &PlaceArgs,
    seed: u64,
    plan: &Plan,
    bug: Option<Planted>,
) -> Result<(Outcome, PathBuf), ExitCode> {
    listen()?;
    let mut cluster = cluster_options(place, new_dir(place, "")?)?;
    cluster
        .env
        .extend(bug.map(|bug| (VARIABLE.to_string(), bug.name().to_string())));
    let dir = cluster.dir.clone();
    let volume = |name: &str, mib: u64, export| VolumeOptions {
        name: name.to_string(),
        bytes: mib << 20,
        export,
        kek: None,
    };
    let options = RunOptions {
        cluster,
        seed,
        volumes: vec![volume("a", 192, 1), volume("b", 64, 1), volume("c", 128, 2)],
        has_shims: !place.no_shims,
        has_lying_flushes: place.lying_flushes,
        has_proxies: !place.no_proxies,
        has_namespaces: place.namespaces,
        racks: place.racks.unwrap_or(0),
        has_meta_disks: place.meta_disks,
        has_vm: place.guest,
        is_told: !place.quiet,
    };
    Ok((scenario::run(options, plan), dir))
}

/// Runs `plan` like [`outcome`], prints the result, and returns the exit code.
pub(crate) fn play(place: &PlaceArgs, seed: u64, plan: &Plan, bug: Option<Planted>) -> ExitCode {
    let (outcome, dir) = match outcome(place, seed, plan, bug) {
        Ok(outcome) => outcome,
        Err(code) => return code,
    };
    if place.json {
        println!("{}", outcome.json(seed));
    } else {
        tell(&outcome, seed);
    }
    end(place, &outcome, &dir)
}

/// Returns the exit code for `outcome`. Removes the run's directory, unless `--keep` is given or there is a failure to
/// investigate.
fn end(place: &PlaceArgs, outcome: &Outcome, dir: &Path) -> ExitCode {
    let kind = outcome.failure.as_ref().map(|(failure, _)| failure.kind);
    if !place.keep && matches!(kind, None | Some(FailureKind::Stopped)) {
        // Ignore errors, because leftover files do no harm.
        let _ = std::fs::remove_dir_all(dir);
    }
    kind.map_or(ExitCode::SUCCESS, |kind| ExitCode::from(kind.exit_code()))
}

/// Installs the signal handlers, so that a signal stops the run and its processes cleanly.
pub(crate) fn listen() -> Result<(), ExitCode> {
    cairn_testkit::signals::listen(FailureKind::Stopped.exit_code()).map_err(|words| {
        eprintln!("{words}");
        ExitCode::from(2)
    })
}

/// The `cairn` in the directory of this program.
fn beside() -> Option<PathBuf> {
    let program = std::env::current_exe().ok()?.with_file_name("cairn");
    program.is_file().then_some(program)
}

fn tell(outcome: &Outcome, seed: u64) {
    println!("{}", outcome.table);
    if let Some(words) = upgrade::summary(&outcome.table) {
        println!("{words}");
    }
    if !outcome.first_io.is_empty() {
        let (least, median, most) = quantiles(&outcome.first_io);
        println!(
            "{} cuts of the power of everything; until all guests were answered: {least} ms at least, {median} ms median, {most} ms at most",
            outcome.first_io.len()
        );
    }
    let minutes = outcome.took.as_secs_f64() / 60.0;
    match &outcome.failure {
        None => println!("seed {seed}: {minutes:.1} minutes, all promises kept"),
        Some((failure, _)) if failure.kind == FailureKind::Stopped => {
            println!("seed {seed}: {minutes:.1} minutes: {failure}");
        }
        Some((failure, dir)) => {
            println!("seed {seed}: FAILED after {minutes:.1} minutes: {failure}");
            println!("  everything that is known of it is in {}", dir.display());
        }
    }
}
