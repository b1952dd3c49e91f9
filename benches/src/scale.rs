//! Measures the cost of an idle cluster, and whether the cost per I/O stays constant at scale: with a thousand volumes
//! instead of one, and on a volume a hundred times as large.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::nbd::Connection;
use cairn_testkit::{process, tools};

use crate::cost::Cpu;
use crate::rebuild::hold_of;
use crate::store::stats::Spread;
use crate::targets::{build_cairn, check_room, roles_of};

/// The volume that is measured.
const VOLUME: &str = "bench";
/// How much larger the large volume is.
const LARGER: u64 = 100;
/// Number of replicas that `cairn dev` keeps.
const COPIES: u64 = 3;
/// Overwrites allocate new space before they free the old, so a device has twice the size of its volume.
const TWICE: u64 = 2;
/// Number of volumes that stay attached.
const ATTACHED: usize = 200;
/// Time for which an idle cluster settles before it is measured.
const SETTLE: Duration = Duration::from_secs(5);
/// How long anything may take.
const BOUND: Duration = Duration::from_secs(1800);

/// Options for the scaling benchmark.
#[derive(Clone, Debug)]
pub struct ScaleOptions {
    /// How often each case runs on each cluster.
    pub rounds: u32,
    /// Seconds of each case. An idle cluster is measured for as long, but for at least ten seconds.
    pub runtime_s: u32,
    /// Bytes of the small volume.
    pub size: ByteSize,
    /// Volumes of the cluster with many.
    pub volumes: usize,
    /// Only the idle cluster.
    pub idle_only: bool,
    /// Directory of the files.
    pub dir: Option<PathBuf>,
    /// The `cairn` program; built when not given.
    pub cairn: Option<PathBuf>,
}

/// A cluster with one completely written volume, and connections that keep other volumes attached.
struct Grown {
    name: String,
    dev: Dev,
    size: ByteSize,
    _held: Vec<Connection>,
}

/// Runs the benchmark, and prints two tables.
pub fn run(options: &ScaleOptions) -> anyhow::Result<()> {
    if tools::find("fio").is_none() {
        bail!("fio is not installed (package fio)");
    }
    let cairn = match &options.cairn {
        Some(program) => program.canonicalize()?,
        None => build_cairn()?,
    };
    let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = options.dir.clone().unwrap_or(default_dir);
    if !options.idle_only {
        check_room(&dir, ByteSize(options.size.0.saturating_mul(LARGER * COPIES * TWICE)))?;
    }
    let one = Grown::start("1 volume", &cairn, &dir, options.size, 1)?;
    one.idle(options.runtime_s.max(10));
    if options.idle_only {
        return Ok(());
    }
    let name = format!("{} volumes", options.volumes);
    let many = Grown::start(&name, &cairn, &dir, options.size, options.volumes)?;
    many.idle(options.runtime_s.max(10));
    let size = ByteSize(options.size.0 * LARGER);
    let large = Grown::start("100 times the size", &cairn, &dir, size, 1)?;
    let all = [one, many, large];
    for grown in &all {
        let begun = Instant::now();
        grown.fill()?;
        let seconds = begun.elapsed().as_secs_f64();
        eprintln!(
            "{}: written in full with {} twice in {seconds:.0} s",
            grown.name, grown.size
        );
    }

    println!(
        "\n{:<10} {:<20} {:>10} {:>22} {:>22}  export, nodes, metas",
        "case", "cluster", "I/O a s", "CPU µs per I/O", "/ with 1 volume"
    );
    for case in ["randwrite", "randread"] {
        let mut found: BTreeMap<&str, Vec<Cost>> = BTreeMap::new();
        for round in 0..options.rounds as usize {
            for index in 0..all.len() {
                let grown = &all[(index + round) % all.len()];
                let sample = grown.measure(case, options.runtime_s)?;
                found.entry(&grown.name).or_default().push(sample);
            }
        }
        for grown in &all {
            let mine = &found[grown.name.as_str()];
            let base = &found[all[0].name.as_str()];
            println!("{case:<10} {:<20} {}", grown.name, line(mine, base));
        }
    }
    Ok(())
}

/// Throughput and CPU cost of random I/O in one round.
#[derive(Clone, PartialEq, Debug)]
struct Cost {
    /// Operations a second.
    iops: f64,
    /// CPU per operation of the cluster's own processes in microseconds, by role.
    roles_us: BTreeMap<&'static str, f64>,
}

impl Cost {
    fn all_us(&self) -> f64 {
        self.roles_us.values().sum()
    }
}

/// Formats the rounds of one cluster beside those of the first.
fn line(mine: &[Cost], base: &[Cost]) -> String {
    let role = |role: &str| {
        let rounds = mine.iter().map(|cost| cost.roles_us.get(role).copied().unwrap_or(0.0));
        format!("{:.1}", Spread::of(rounds).median)
    };
    format!(
        "{:>10.0} {:>22} {:>22}  {}",
        Spread::of(mine.iter().map(|cost| cost.iops)).median,
        Spread::of(mine.iter().map(Cost::all_us)).to_string(),
        Spread::of(mine.iter().zip(base).map(|(mine, base)| mine.all_us() / base.all_us())).to_string(),
        ["export", "nodes", "metas"].map(role).join(", "),
    )
}

impl Grown {
    fn start(name: &str, cairn: &Path, dir: &Path, size: ByteSize, volumes: usize) -> anyhow::Result<Grown> {
        let dir = DevDir::new(dir).map_err(|error| anyhow!("{}: {error}", dir.display()))?;
        let device = ByteSize((size.0 * TWICE).max(1 << 30));
        let options = DevOptions::new(cairn)
            .volumes(&[&format!("{VOLUME}:{}", size.0)])
            .device_size(&device.0.to_string());
        let dev = Dev::start(options, dir)?;
        let begun = Instant::now();
        let mut held = Vec::new();
        for number in 1..volumes {
            let volume = format!("other-{number}");
            let made = dev.cairn(&["volume", "create", &volume, &size.0.to_string()]).output();
            let made = made.map_err(|error| anyhow!("{volume}: {error}"))?;
            if !made.status.success() {
                bail!("{volume}: {}", String::from_utf8_lossy(&made.stderr));
            }
            if held.len() < ATTACHED {
                held.push(hold_of(&dev.socket(), &volume)?);
            }
        }
        held.push(hold_of(&dev.socket(), VOLUME)?);
        eprintln!("{name}: up, made in {:.0} s", begun.elapsed().as_secs_f64());
        let grown = Grown {
            name: name.to_string(),
            dev,
            size,
            _held: held,
        };
        Ok(grown)
    }

    /// Prints the resource use of the idle cluster.
    fn idle(&self, seconds: u32) {
        std::thread::sleep(SETTLE);
        let roles = roles_of(&self.dev);
        let before = Cpu::now(&roles);
        std::thread::sleep(Duration::from_secs(seconds.into()));
        let percent = before.percent_of_one(&roles);
        let all: f64 = percent.values().sum();
        print!("{}, attached and idle: {all:.2} % of one CPU", self.name);
        for (role, percent) in &percent {
            print!(", {role} {percent:.2}");
        }
        print!("; resident MiB");
        for (part, pid) in self.dev.pids() {
            let resident = process::resident(pid).map_or(0, |resident| resident.now);
            print!(", {part} {}", resident >> 20);
        }
        println!();
    }

    fn measure(&self, case: &str, runtime_s: u32) -> anyhow::Result<Cost> {
        let target = Target::Nbd(self.dev.uri(VOLUME));
        let size = format!("--size={}", self.size.0);
        let failed = |error: fio::FioError| anyhow!("{}: {error}", self.name);
        let roles = roles_of(&self.dev);
        let rw = format!("--rw={case}");
        let runtime = format!("--runtime={runtime_s}");
        let load = [&rw, "--bs=4k", "--iodepth=64", "--time_based", &runtime, &size];
        let cpu = Cpu::now(&roles);
        let report = fio::run(case, &target, &load, BOUND).map_err(failed)?;
        let figures = if case == "randread" { report.read } else { report.write };
        Ok(Cost {
            iops: figures.iops,
            roles_us: cpu.per_io(&roles, figures.ios).roles_us,
        })
    }

    /// Writes all of the volume.
    fn fill(&self) -> anyhow::Result<()> {
        let size = format!("--size={}", self.size.0);
        let fill = ["--rw=write", "--bs=1M", "--iodepth=8", &size];
        let target = Target::Nbd(self.dev.uri(VOLUME));
        // Twice, as for the fio matrix.
        for _ in 0..2 {
            fio::run("fill", &target, &fill, BOUND).map_err(|error| anyhow!("{}: {error}", self.name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_room_is_refused_before_anything_is_started() {
        let dir = tempfile::tempdir().unwrap();
        let why = check_room(dir.path(), ByteSize(1 << 60)).unwrap_err().to_string();
        assert!(why.contains("free") && why.contains("--size"), "{why}");
    }

    #[test]
    fn cpu_cost_ratios_to_the_baseline_are_computed_per_round() {
        let cost = |export: f64, nodes: f64| Cost {
            iops: 1000.0,
            roles_us: BTreeMap::from([("export", export), ("nodes", nodes)]),
        };
        let base = [cost(10.0, 30.0), cost(20.0, 60.0)];
        let mine = [cost(10.0, 40.0), cost(20.0, 60.0)];
        let line = line(&mine, &base);
        assert!(line.contains("1.12 (1.00–1.25)"), "{line}");
        assert!(line.ends_with("15.0, 50.0, 0.0"), "{line}");
    }
}
