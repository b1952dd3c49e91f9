//! The fio matrix: runs the same cases on every target. The targets take turns within each round, so that drift in the
//! machine's performance affects all of them equally.

use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{anyhow, ensure};
use cairn_proto::limits::{BLOCK_BYTES, BULK_BYTES_MIN};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, STOP_BOUND};
use cairn_testkit::fio::Figures;
use cairn_testkit::wait::wait_until;
use cairn_testkit::{process, tools};
use cairn_wire::local::LOCAL_TLS_VARIABLE;
use rustix::process::Signal;

use crate::calls::{self, CallsPerIo, SystemCalls, WakeUps};
use crate::cost::{Counted, Cpu, CpuPerIo, Stages};
use crate::store::work::{Load, Stop};
use crate::targets::{Condition, Kind, Medium, Setup, Up, bring_up, build_cairn};
use crate::{aims, attach, namespace, rebuilding, report};

/// The smallest volume whose aged devices have room for what a store keeps for itself.
const AGED_SIZE_MIN: ByteSize = ByteSize(256 << 20);

/// Options for a run of the fio matrix.
#[derive(Clone, Debug)]
pub struct MatrixOptions {
    /// How often every case runs on every target.
    pub rounds: u32,
    /// How often all targets are brought up anew, each time for all rounds.
    pub clusters: u32,
    /// Seconds per case.
    pub runtime_s: u32,
    /// What to measure; the first is compared with the others.
    pub targets: Vec<Kind>,
    /// Only cases whose name contains one of these; all when empty.
    pub cases: Vec<String>,
    /// Bytes that the I/O is spread over.
    pub size: String,
    /// The storage that backs the files.
    pub medium: Medium,
    /// Whether the targets are healthy, aged, or rebuilding a replica.
    pub condition: Condition,
    /// The devices of each of Cairn's nodes.
    pub devices: u8,
    /// Idle time between ageing and the first case.
    pub rest: Duration,
    /// Directory of the files; `target/bench` or `/dev/shm` by default.
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built when not given.
    pub cairn: Option<PathBuf>,
    /// The `cairn` program of another build, to be measured beside it.
    pub before: Option<PathBuf>,
    /// Where all figures are written as JSON.
    pub json: Option<PathBuf>,
}

/// One workload of the fio matrix: access pattern, block size and queue depth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Case {
    /// Name of the case.
    pub name: &'static str,
    pattern: Pattern,
    /// Blocks of one request.
    blocks: u32,
    depth: usize,
}

/// The direction and the order of a case's requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pattern {
    Read,
    Write,
    RandomRead,
    RandomWrite,
}

const fn case(name: &'static str, pattern: Pattern, kib: u32, depth: usize) -> Case {
    Case {
        name,
        pattern,
        blocks: kib * 1024 / BLOCK_BYTES as u32,
        depth,
    }
}

/// Sequential writes of 1 MiB.
pub(crate) const LARGE_WRITES: Case = case("seqwrite-1m-qd8", Pattern::Write, 1024, 8);
/// Sequential reads of 1 MiB, of data that was written in order.
pub(crate) const LARGE_READS: Case = case("seqread-order-qd8", Pattern::Read, 1024, 8);
/// Random reads at queue depth 1.
pub(crate) const SMALL_READS: Case = case("randread-4k-qd1", Pattern::RandomRead, 4, 1);
/// Random reads at queue depth 64.
pub(crate) const DEEP_READS: Case = case("randread-4k-qd64", Pattern::RandomRead, 4, 64);
/// Random writes at queue depth 1.
pub(crate) const SMALL_WRITES: Case = case("randwrite-4k-qd1", Pattern::RandomWrite, 4, 1);
/// Random writes at queue depth 64.
pub(crate) const DEEP_WRITES: Case = case("randwrite-4k-qd64", Pattern::RandomWrite, 4, 64);
/// Random writes that quickly use all space of a device.
const FILLING_WRITES: Case = case("fill", Pattern::RandomWrite, 64, 16);

/// The cases, in the order in which they run. The first reads find sequentially written data. The last reads find data
/// that random writes have fragmented, on targets that never write in place.
pub const CASES: [Case; 10] = [
    LARGE_WRITES,
    LARGE_READS,
    case("scan-order-qd1", Pattern::Read, 128, 1),
    SMALL_WRITES,
    case("randwrite-4k-qd16", Pattern::RandomWrite, 4, 16),
    DEEP_WRITES,
    SMALL_READS,
    DEEP_READS,
    case("scan-128k-qd1", Pattern::Read, 128, 1),
    case("seqread-1m-qd8", Pattern::Read, 1024, 8),
];

impl Case {
    /// Whether the case reads.
    pub fn reads(&self) -> bool {
        matches!(self.pattern, Pattern::Read | Pattern::RandomRead)
    }

    /// Returns the case as a load over `size` bytes.
    pub(crate) fn load(&self, size: ByteSize, stop: Stop) -> Load {
        Load {
            write: !self.reads(),
            random: matches!(self.pattern, Pattern::RandomRead | Pattern::RandomWrite),
            blocks: self.blocks,
            depth: self.depth,
            span: size.0 / BLOCK_BYTES as u64,
            stop,
        }
    }

    /// Returns the case as a load that transfers `total` bytes, within `size` bytes.
    fn load_of_bytes(&self, size: ByteSize, total: u64) -> Load {
        self.load(
            size,
            Stop::Operations(total / BLOCK_BYTES as u64 / u64::from(self.blocks)),
        )
    }
}

/// The measurements of one case on one target in one round.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    /// Name of the case.
    pub case: &'static str,
    /// The measured target.
    pub target: Kind,
    /// Number of the round, from 1.
    pub round: u32,
    /// The rates and latencies.
    pub figures: Figures,
    /// CPU time per I/O.
    pub cpu: CpuPerIo,
    /// Wake-ups and system calls per I/O.
    pub calls: CallsPerIo,
    /// The latency of an I/O by stage; only for Cairn.
    pub stages: Option<Stages>,
}

/// The checked options of a run.
pub(crate) struct Plan<'a> {
    pub(crate) options: &'a MatrixOptions,
    pub(crate) setup: Setup,
    /// The targets of the options, and those that other options add.
    pub(crate) targets: Vec<Kind>,
    pub(crate) cases: Vec<Case>,
    cairn: PathBuf,
}

/// Runs the matrix, and prints the table.
pub fn run(options: &MatrixOptions) -> anyhow::Result<()> {
    if options.targets.contains(&Kind::CairnLibrary) {
        enable_own_tls()?;
    }
    let plan = Plan::new(options)?;
    if options.targets.iter().any(|kind| kind.is_peer()) {
        namespace::enter_with_cubic()?;
    }
    if options.condition == Condition::Rebuilding {
        return rebuilding::run(&plan);
    }
    let mut up = Vec::new();
    let mut samples = Vec::new();
    for cluster in 0..options.clusters {
        up.clear();
        for kind in &plan.targets {
            up.push(plan.start(*kind)?);
        }
        for round in cluster * options.rounds + 1..=(cluster + 1) * options.rounds {
            if options.condition == Condition::Aged {
                age(&up, &plan, round)?;
            }
            for case in &plan.cases {
                for target in in_turn(&up, round) {
                    empty_cache(&plan.setup.dir)?;
                    let sample = measure(case, target, round, plan.setup.size, plan.runtime())?;
                    eprintln!("round {round}: {}", report::line(&sample));
                    samples.push(sample);
                }
            }
        }
    }
    let Plan { targets, cases, .. } = &plan;
    print!("{}", report::table(&samples, targets, cases));
    print!("{}", report::processors(&samples, targets, cases));
    print!("{}", report::calls(&samples, targets, cases));
    print!("{}", report::stages(&samples, targets, cases));
    print!("{}", aims::table(&samples));
    print!("{}", attach::table(&up, options.rounds)?);
    up.iter()
        .filter_map(|target| target.cluster.as_ref())
        .for_each(stop_in_order);
    if let Some(path) = &options.json {
        let text = format!("{:#}\n", report::json(&samples));
        fs::write(path, text).map_err(|error| anyhow!("{}: {error}", path.display()))?;
    }
    Ok(())
}

impl<'a> Plan<'a> {
    fn new(options: &'a MatrixOptions) -> anyhow::Result<Plan<'a>> {
        ensure!(tools::find("fio").is_some(), "fio is not installed (package fio)");
        let size: ByteSize = options.size.parse().map_err(|error| anyhow!("--size: {error}"))?;
        let is_aged = options.condition == Condition::Aged;
        ensure!(
            !is_aged || size >= AGED_SIZE_MIN,
            "--aged needs a --size of at least {AGED_SIZE_MIN}"
        );
        let cases = select_cases(&options.cases, options.condition)?;
        let cairn = match &options.cairn {
            Some(program) => program.clone(),
            None if options.targets.iter().any(|kind| kind.is_cairn()) => build_cairn()?,
            None => PathBuf::new(),
        };
        let mut targets = options.targets.clone();
        if options.before.is_some() {
            // The other build is measured over NBD, so its ratio means something only beside this build over NBD.
            targets.retain(|kind| *kind != Kind::Cairn);
            targets.splice(..0, [Kind::Cairn, Kind::CairnBefore]);
        }
        if is_aged && targets.contains(&Kind::CairnVhost) {
            targets.insert(1, Kind::CairnFresh);
        }
        let dir = options.dir.clone().unwrap_or_else(|| options.medium.default_dir());
        let dir = fs::create_dir_all(&dir).and_then(|()| dir.canonicalize());
        let setup = Setup {
            medium: options.medium,
            dir: dir.map_err(|error| anyhow!("the directory for the files can't be made: {error}"))?,
            size,
            condition: options.condition,
            // Only with a single device is it known how full the volume makes it.
            devices: if is_aged { 1 } else { options.devices },
        };
        Ok(Plan {
            options,
            setup,
            targets,
            cases,
            cairn,
        })
    }

    /// The duration of each case.
    pub(crate) fn runtime(&self) -> Duration {
        Duration::from_secs(self.options.runtime_s.into())
    }

    /// Brings a target up, and writes its volume in full.
    pub(crate) fn start(&self, kind: Kind) -> anyhow::Result<Up> {
        eprintln!("{}: starting, and writing all of its {}", kind.name(), self.setup.size);
        let mut setup = self.setup.clone();
        if kind == Kind::CairnFresh {
            setup.condition = Condition::Healthy;
        }
        let other = self.options.before.as_ref().filter(|_| kind == Kind::CairnBefore);
        let up = bring_up(kind, &setup, other.unwrap_or(&self.cairn))?;
        fill(&up, &setup)?;
        up.check_transport()?;
        Ok(up)
    }
}

/// Replaces this process by one whose client library uses TLS for local devices too, unless it is one already. The
/// library reads that from the environment, which a process can't change safely.
fn enable_own_tls() -> anyhow::Result<()> {
    if std::env::var_os(LOCAL_TLS_VARIABLE).is_some_and(|value| value == "1") {
        return Ok(());
    }
    let mut command = Command::new(std::env::current_exe()?);
    let error = command
        .args(std::env::args_os().skip(1))
        .env(LOCAL_TLS_VARIABLE, "1")
        .exec();
    Err(anyhow!("this program can't be started again: {error}"))
}

/// Returns the cases that `parts` select, in the order in which they run. A case's full name selects only that case.
fn select_cases(parts: &[String], condition: Condition) -> anyhow::Result<Vec<Case>> {
    let mut cases = CASES.to_vec();
    if condition == Condition::Aged {
        // Sequential writes put the volume in order again, so they come last. No read finds it in order.
        cases.retain(|case| !case.name.contains("order"));
        cases.reverse();
    }
    let names = Vec::from_iter(cases.iter().map(|case| case.name));
    let selects = |part: &str, name: &str| part == name || (!names.contains(&part) && name.contains(part));
    cases.retain(|case| parts.is_empty() || parts.iter().any(|part| selects(part, case.name)));
    ensure!(
        !cases.is_empty(),
        "no case is called like this; there are {}",
        names.join(", ")
    );
    Ok(cases)
}

/// Stops the cluster gracefully, because a program that collects a profile for the compiler writes it only at a clean
/// exit.
fn stop_in_order(cluster: &Dev) {
    // Stop the export first, because it needs the other processes to release its volumes.
    for pid in cluster.pids().into_values() {
        process::signal(pid, Signal::TERM);
        wait_until(STOP_BOUND, || !process::is_running(pid));
    }
}

/// Each round starts with another target.
fn in_turn(up: &[Up], round: u32) -> impl Iterator<Item = &Up> {
    let first = round as usize % up.len();
    up[first..].iter().chain(&up[..first])
}

/// Writes the whole span, untimed, so that reads never meet holes and overwrites never allocate for the first time.
/// Then writes a node's capacity at random, so that a target that never writes in place has touched all of its
/// devices. For an aged device, [`age`] does that instead.
fn fill(up: &Up, setup: &Setup) -> anyhow::Result<()> {
    run_untimed(up, &LARGE_WRITES.load(setup.size, Stop::Once), 0)?;
    if setup.condition != Condition::Aged {
        let capacity = setup.device_size().0 * u64::from(setup.devices);
        run_untimed(up, &FILLING_WRITES.load_of_bytes(setup.size, capacity), 0)?;
    }
    if up.cluster.is_some() {
        calls::settle();
    }
    Ok(())
}

/// Gives each target as many small random writes as its volume has blocks, and then lets all of them rest. The fresh
/// target is written in order instead.
fn age(targets: &[Up], plan: &Plan<'_>, round: u32) -> anyhow::Result<()> {
    let size = plan.setup.size;
    for up in targets {
        eprintln!("round {round}: preparing {}", up.kind.name());
        let load = match up.kind {
            Kind::CairnFresh => LARGE_WRITES.load(size, Stop::Once),
            _ => DEEP_WRITES.load_of_bytes(size, size.0),
        };
        run_untimed(up, &load, round.into())?;
    }
    std::thread::sleep(plan.options.rest);
    Ok(())
}

fn run_untimed(up: &Up, load: &Load, seed: u64) -> anyhow::Result<()> {
    up.access.connect(load)?.run(load, seed).map(drop)
}

/// Flushes the volatile cache of the device under `dir`. Targets whose writes are not durable leave much data there,
/// which would delay the next target's first flush by up to half a second.
fn empty_cache(dir: &Path) -> anyhow::Result<()> {
    let flushed = tempfile::tempfile_in(dir).and_then(|mut file| {
        file.write_all(&[1; 4096])?;
        file.sync_all()
    });
    flushed.map_err(|error| anyhow!("{} can't be flushed: {error}", dir.display()))
}

fn measure(case: &Case, up: &Up, round: u32, size: ByteSize, runtime: Duration) -> anyhow::Result<Sample> {
    let load = case.load(size, Stop::After(runtime));
    let mut guest = up.access.connect(&load)?;
    // The export samples no round trips on the bulk lane, so the time of a long request can't be split into stages.
    let counted = counted(up).filter(|_| case.blocks as usize * BLOCK_BYTES < BULK_BYTES_MIN);
    let system_calls = up.cluster.as_ref().map(SystemCalls::now);
    let wake_ups = WakeUps::now(&up.roles);
    let cpu = Cpu::now(&up.roles);
    let figures = guest.run(&load, round.into())?;
    let cpu = cpu.per_io(&up.roles, figures.ios);
    let wake_ups = wake_ups.per_io(&WakeUps::now(&up.roles), figures.ios);
    let system_calls = system_calls.zip(up.cluster.as_ref()).map(|(before, cluster)| {
        calls::settle();
        before.per_io(&SystemCalls::now(cluster), figures.ios)
    });
    let stages = counted.and_then(|before| before.until(&self::counted(up)?, figures.mean_us, case.reads()));
    Ok(Sample {
        case: case.name,
        target: up.kind,
        round,
        figures,
        cpu,
        calls: CallsPerIo {
            wake_ups,
            system_calls: system_calls.unwrap_or_default(),
        },
        // The export times requests to devices. In a scan those are not the guest's.
        stages: stages.filter(|_| case.pattern != Pattern::Read || case.depth > 1),
    })
}

/// Returns the export's measurements so far, which lag as [`calls::settle`] describes. Returns `None` if the target has
/// no export, or the export does not respond.
fn counted(up: &Up) -> Option<Counted> {
    let metrics = up.cluster.as_ref()?.metrics("export").ok()?;
    Some(Counted::of(&metrics))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_selected_by_name_and_reads_run_first_on_an_aged_volume() {
        let names = |parts: &[&str], condition| {
            let parts = Vec::from_iter(parts.iter().map(ToString::to_string));
            Vec::from_iter(select_cases(&parts, condition).unwrap().iter().map(|case| case.name))
        };
        assert_eq!(names(&["randwrite-4k-qd1"], Condition::Healthy), ["randwrite-4k-qd1"]);
        assert_eq!(
            names(&["seq"], Condition::Healthy),
            ["seqwrite-1m-qd8", "seqread-order-qd8", "seqread-1m-qd8"]
        );
        assert_eq!(names(&["seq"], Condition::Aged), ["seqread-1m-qd8", "seqwrite-1m-qd8"]);
    }

    #[test]
    fn loads_match_the_names_of_their_cases() {
        let loads = CASES.map(|case| case.load(ByteSize(1 << 30), Stop::Once));
        for (case, load) in CASES.iter().zip(loads) {
            assert_eq!(load.write, case.name.contains("write"), "{}", case.name);
            assert_eq!(load.random, case.name.starts_with("rand"), "{}", case.name);
            let blocks = match (load.random, load.depth) {
                (true, _) => 1,
                (false, 1) => 32,
                (false, _) => 256,
            };
            assert_eq!(load.blocks, blocks, "{}", case.name);
            assert!(case.name.ends_with(&format!("qd{}", load.depth)), "{}", case.name);
            assert_eq!(load.span, (1 << 30) / 4096);
        }
    }
}
