//! The fio matrix: runs the same cases on every target. The targets take turns within each round, so that drift in the
//! machine's performance affects all of them equally.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, STOP_BOUND};
use cairn_testkit::fio::{self, Figures};
use cairn_testkit::wait::wait_until;
use cairn_testkit::{process, tools};
use rustix::process::Signal;

use crate::calls::{self, CallsPerIo, SystemCalls, WakeUps};
use crate::cost::{Counted, Cpu, CpuPerIo, Stages};
use crate::store::work::Load;
use crate::targets::{Kind, Medium, Up, VOLUME, bring_up, build_cairn, device_size};
use crate::{aims, attach, fan_out, library, report, vhost};

/// How much longer than its runtime a case may take.
const CASE_GRACE: Duration = Duration::from_secs(60);
/// How long writing the whole span may take.
const FILL_BOUND: Duration = Duration::from_secs(1800);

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
    /// What the files lie on.
    pub medium: Medium,
    /// Where the files lie; `target/bench` or `/dev/shm` when not given.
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
    /// Its name.
    pub name: &'static str,
    rw: &'static str,
    bs: &'static str,
    depth: u32,
}

const fn case(name: &'static str, rw: &'static str, bs: &'static str, depth: u32) -> Case {
    Case { name, rw, bs, depth }
}

/// The cases, in the order in which they run: the first reads find what was written sequentially, the last ones what
/// random writes have scattered where a target never writes in place.
pub const CASES: [Case; 10] = [
    case("seqwrite-1m-qd8", "write", "1M", 8),
    case("seqread-order-qd8", "read", "1M", 8),
    case("scan-order-qd1", "read", "128k", 1),
    case("randwrite-4k-qd1", "randwrite", "4k", 1),
    case("randwrite-4k-qd16", "randwrite", "4k", 16),
    case("randwrite-4k-qd64", "randwrite", "4k", 64),
    case("randread-4k-qd1", "randread", "4k", 1),
    case("randread-4k-qd64", "randread", "4k", 64),
    case("scan-128k-qd1", "read", "128k", 1),
    case("seqread-1m-qd8", "read", "1M", 8),
];

impl Case {
    /// Whether it reads.
    pub fn reads(&self) -> bool {
        matches!(self.rw, "read" | "randread")
    }

    /// The same over all of so many bytes, for what runs without fio.
    fn load(&self, size: ByteSize, time: Duration) -> anyhow::Result<Load> {
        let bytes: ByteSize = self.bs.parse().map_err(|error| anyhow!("{}: {error}", self.name))?;
        let random = self.rw.starts_with("rand");
        Ok(library::load(
            !self.reads(),
            random,
            bytes.0 as u32,
            self.depth as usize,
            size.0,
            time,
        ))
    }
}

/// The measurements of one case on one target in one round.
#[derive(Clone, PartialEq, Debug)]
pub struct Sample {
    /// Which case.
    pub case: &'static str,
    /// On what.
    pub target: Kind,
    /// In which round, from 1.
    pub round: u32,
    /// What fio reports.
    pub figures: Figures,
    /// CPU time per I/O.
    pub cpu: CpuPerIo,
    /// What the kernel was asked for.
    pub calls: CallsPerIo,
    /// Where the time of an I/O went; of Cairn only.
    pub stages: Option<Stages>,
    /// Of 1 MiB writes over vhost-user: what [`fan_out`] has cost right afterwards, in µs.
    pub fan_out_us: Option<f64>,
}

/// Runs the matrix, and prints the table.
pub fn run(options: &MatrixOptions) -> anyhow::Result<()> {
    if tools::find("fio").is_none() {
        bail!("fio is not installed (package fio)");
    }
    let size: ByteSize = options.size.parse().map_err(|error| anyhow!("--size: {error}"))?;
    let cases: Vec<Case> = CASES
        .into_iter()
        .filter(|case| wanted(&options.cases, case.name))
        .collect();
    if cases.is_empty() {
        let names: Vec<_> = CASES.iter().map(|case| case.name).collect();
        bail!("no case is called like this; there are {}", names.join(", "));
    }
    let cairn = match &options.cairn {
        Some(program) => program.clone(),
        None if options.targets.iter().any(|kind| kind.is_cairn()) => build_cairn()?,
        None => PathBuf::new(),
    };
    let mut targets = options.targets.clone();
    if options.before.is_some() {
        targets.insert(targets.len().min(1), Kind::CairnBefore);
    }
    let default_dir = match options.medium {
        Medium::Disk => Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench"),
        Medium::Memory => "/dev/shm".into(),
    };
    let dir = options.dir.clone().unwrap_or(default_dir);
    let dir = fs::create_dir_all(&dir).and_then(|()| dir.canonicalize());
    let dir = dir.map_err(|error| anyhow!("the directory for the files can't be made: {error}"))?;

    let mut up = Vec::new();
    let mut samples = Vec::new();
    for cluster in 0..options.clusters {
        up.clear();
        for kind in &targets {
            eprintln!("{}: up and written in full with {size}", kind.name());
            let other = options.before.as_ref().filter(|_| *kind == Kind::CairnBefore);
            let target = bring_up(*kind, options.medium, &dir, size, other.unwrap_or(&cairn))?;
            fill(&target, size)?;
            up.push(target);
        }
        for round in cluster * options.rounds + 1..=(cluster + 1) * options.rounds {
            for case in &cases {
                for target in in_turn(&up, round) {
                    empty_cache(&dir)?;
                    let sample = measure(case, target, round, size, options.runtime_s)?;
                    eprintln!("round {round}: {}", report::line(&sample));
                    samples.push(sample);
                }
            }
        }
    }
    print!("{}", report::table(&samples, &targets, &cases));
    print!("{}", report::processors(&samples, &targets, &cases));
    print!("{}", report::calls(&samples, &targets, &cases));
    print!("{}", report::stages(&samples, &cases));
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

/// A program that collects a profile for the compiler writes it when it ends in order.
fn stop_in_order(cluster: &Dev) {
    // The export first: it needs the others for its release.
    for pid in cluster.pids().into_values() {
        process::signal(pid, Signal::TERM);
        wait_until(STOP_BOUND, || !process::is_running(pid));
    }
}

fn wanted(parts: &[String], name: &str) -> bool {
    parts.is_empty() || parts.iter().any(|part| name.contains(part))
}

/// Each round starts with another target.
fn in_turn(up: &[Up], round: u32) -> impl Iterator<Item = &Up> {
    let first = round as usize % up.len();
    up[first..].iter().chain(&up[..first])
}

/// Writes the whole span, untimed, so that reads never meet holes and overwrites never allocate for the first time.
/// Then as much at random as a device holds: a target that never writes in place has been everywhere on it only then.
fn fill(up: &Up, size: ByteSize) -> anyhow::Result<()> {
    let device = format!("--io_size={}", device_size(size).0);
    let size = format!("--size={}", size.0);
    let in_order = vec!["--rw=write", "--bs=1M", "--iodepth=8", &size];
    let at_random = vec![
        "--rw=randwrite",
        "--bs=64k",
        "--iodepth=16",
        "--norandommap",
        &size,
        &device,
    ];
    for mut args in [in_order, at_random] {
        args.extend(&up.args);
        fio::run("fill", &up.target, &args, FILL_BOUND)?;
    }
    if up.cluster.is_some() {
        calls::settle();
    }
    Ok(())
}

/// Makes durable whatever the device under `dir` still has in its volatile cache. Targets whose writes are not durable
/// leave much there: the first flush of whoever came next would pay for it, with up to half a second.
fn empty_cache(dir: &Path) -> anyhow::Result<()> {
    let flushed = tempfile::tempfile_in(dir).and_then(|mut file| {
        file.write_all(&[1; 4096])?;
        file.sync_all()
    });
    flushed.map_err(|error| anyhow!("{} can't be flushed: {error}", dir.display()))
}

fn measure(case: &Case, up: &Up, round: u32, size: ByteSize, runtime_s: u32) -> anyhow::Result<Sample> {
    let owned = [
        format!("--rw={}", case.rw),
        format!("--bs={}", case.bs),
        format!("--iodepth={}", case.depth),
        format!("--size={}", size.0),
        format!("--runtime={runtime_s}"),
        "--time_based".to_string(),
    ];
    let mut args: Vec<&str> = owned.iter().map(String::as_str).collect();
    args.extend(&up.args);
    let runtime = Duration::from_secs(runtime_s.into());
    if let Some(library) = &up.library {
        library.attach()?;
    }
    let counted = counted(up);
    let system_calls = up.cluster.as_ref().map(SystemCalls::now);
    let wake_ups = WakeUps::now(&up.roles);
    let cpu = Cpu::now(&up.roles);
    let figures = match (&up.library, &up.cluster) {
        (Some(library), _) => library.run(&case.load(size, runtime)?, round.into())?,
        (None, Some(cluster)) if up.kind == Kind::CairnVhost => {
            vhost::run(&cluster.vhost_socket(VOLUME), &case.load(size, runtime)?, round.into())?
        }
        (None, _) => {
            let report = fio::run(case.name, &up.target, &args, runtime + CASE_GRACE);
            let report = report?;
            if case.reads() { report.read } else { report.write }
        }
    };
    let cpu = cpu.per_io(&up.roles, figures.ios);
    let wake_ups = wake_ups.per_io(&WakeUps::now(&up.roles), figures.ios);
    let system_calls = system_calls.zip(up.cluster.as_ref()).map(|(before, cluster)| {
        calls::settle();
        before.per_io(&SystemCalls::now(cluster), figures.ios)
    });
    let stages = counted.and_then(|before| before.until(&self::counted(up)?, figures.mean_us, case.reads()));
    let fan_out_us = (up.kind == Kind::CairnVhost && case.rw == "write").then(fan_out::cpu_us);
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
        stages: stages.filter(|_| case.rw != "read" || case.depth > 1),
        fan_out_us: fan_out_us
            .transpose()
            .map_err(|error| anyhow!("sending to three sockets: {error}"))?,
    })
}

/// What the export has measured until now, as late as [`calls::settle`] says; `None` of a target without one, or when
/// it does not say.
fn counted(up: &Up) -> Option<Counted> {
    let metrics = up.cluster.as_ref()?.metrics("export").ok()?;
    Some(Counted::of(&metrics))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_the_same_load_without_fio() {
        let loads = CASES.map(|case| case.load(ByteSize(1 << 30), Duration::from_secs(1)).unwrap());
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
