//! Measures how failures affect guests: the maximum latency of any I/O over NBD, on a cluster of real processes.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::fio::{self, Report, Target};
use cairn_testkit::inject::proxy::{self, Proxy};
use cairn_testkit::inject::shim::{Effect, Rule, Shim};
use cairn_testkit::nbd::Command;
use cairn_testkit::{process, tools};

use crate::ceph::{Ceph, ConnectionMode};
use crate::rebuild::hold;
use crate::targets::build_cairn;

/// Name of the volume.
const VOLUME: &str = "demo";
/// Size of the volume, all of which gets I/O.
const SIZE: &str = "256M";
/// Bytes of each node's device.
const DEVICE_BYTES: u64 = 2 << 30;
/// The node that faults hit, behind a proxy.
const HIT: Part = Part::Node(2);
/// The node whose disk can be made to hang. It is a different node, so that the overhead of FUSE does not affect the
/// other faults.
const DISK: u8 = 3;
/// Time from the start of a run to its fault.
const BEFORE: Duration = Duration::from_secs(3);
/// Downtime of a process that is restarted.
const AWAY: Duration = Duration::from_secs(4);
/// How long a run may take beyond its time: I/O that never ends must not hold this up.
const LATE_MAX: Duration = Duration::from_secs(60);
/// Minimum duration in seconds of the run with a frozen OSD. Ceph waits about 50 s for it.
const CEPH_FROZEN_S: u32 = 75;
/// Interval at which the shim's backing file is synced.
const WRITE_BACK_EVERY: Duration = Duration::from_millis(500);
/// Timeout for the cluster to return to health before the next fault.
const WELL_BOUND: Duration = Duration::from_secs(120);

/// Options for the benchmark of I/O stalls during faults.
#[derive(Clone, Debug)]
pub struct StallOptions {
    /// Seconds of each run.
    pub runtime_s: u32,
    /// Only faults whose name contains one of these.
    pub only: Vec<String>,
    /// Directory of the files.
    pub dir: Option<PathBuf>,
    /// Whether Ceph is measured too, with one of its OSDs frozen and then killed.
    pub ceph: bool,
    /// The `cairn` program; built when not given.
    pub cairn: Option<PathBuf>,
}

/// The faults, in the order in which they run.
const FAULTS: [(&str, Act); 9] = [
    ("nothing", |_| Ok(())),
    ("node killed", |world| {
        world.cluster.kill(&[HIT]);
        Ok(())
    }),
    ("node killed and back", |world| {
        world.cluster.kill(&[HIT]);
        std::thread::sleep(AWAY);
        start(&mut world.cluster, HIT)
    }),
    ("node away until it is ejected, and back", |world| {
        world.cluster.kill(&[HIT]);
        // Longer than the timeout of a member.
        std::thread::sleep(Duration::from_secs(12));
        start(&mut world.cluster, HIT)
    }),
    ("node frozen", |world| {
        process::freeze(world.cluster.pid(HIT));
        Ok(())
    }),
    ("node cut off", |world| {
        world.proxy.set(proxy::Fault::BlackHole).map_err(anyhow::Error::msg)
    }),
    ("disk stuck", |world| {
        world
            .shim
            .add(Rule::always(None, Effect::Stick))
            .map_err(anyhow::Error::msg)
    }),
    ("meta leader killed", |world| {
        let leader = world.cluster.leader().context("the metadata servers have no leader")?;
        world.cluster.kill(&[leader]);
        Ok(())
    }),
    ("all of meta killed", |world| {
        let metas: Vec<Part> = world.cluster.metas().collect();
        world.cluster.kill(&metas);
        Ok(())
    }),
];

type Act = fn(&mut World) -> anyhow::Result<()>;

/// A background thread that regularly syncs the file behind a fault-injection shim, which never flushes that file
/// itself. Otherwise the kernel would write back hundreds of MiB at once after 30 s, stalling everything on the disk
/// for up to 300 ms and distorting the measurement.
struct WrittenBack {
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl WrittenBack {
    fn start(backing: &Path) -> anyhow::Result<WrittenBack> {
        let file = fs::File::open(backing)?;
        let (stop, stopped) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(WRITE_BACK_EVERY) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = file.sync_data() {
                    eprintln!("the file behind the shim can't be written back: {error}");
                    return;
                }
            }
        });
        Ok(WrittenBack {
            stop: Some(stop),
            thread: Some(thread),
        })
    }
}

impl Drop for WrittenBack {
    fn drop(&mut self) {
        drop(self.stop.take());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

struct World {
    // The field order matters: the processes must exit before their shims and proxies are dropped.
    cluster: Cluster,
    proxy: Proxy,
    shim: Shim,
    _written_back: WrittenBack,
    target: Target,
    /// Directory of fio's logs.
    logs: PathBuf,
    _dir: tempfile::TempDir,
}

/// Runs all faults, and prints the longest I/O of each.
pub fn run(options: &StallOptions) -> anyhow::Result<()> {
    if tools::find("fio").is_none() {
        bail!("fio is not installed (package fio)");
    }
    let wanted = |name: &str| options.only.is_empty() || options.only.iter().any(|part| name.contains(part.as_str()));
    let cairn = match &options.cairn {
        // Processes are started in a directory of their own.
        Some(program) => program.canonicalize()?,
        None => build_cairn()?,
    };
    let default_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/bench");
    let dir = options.dir.clone().unwrap_or(default_dir);
    fs::create_dir_all(&dir)?;
    let mut world = World::start(&cairn, &dir)?;
    println!(
        "{:40} {:>9} {:>9} {:>9} {:>9} {:>9}",
        "fault", "read ms", "write ms", "at s", "p99 us", "I/O a s"
    );
    for (name, act) in FAULTS.into_iter().filter(|(name, _)| wanted(name)) {
        let report = world
            .measure(options.runtime_s, act)
            .map_err(|why| anyhow!("{name}: {why}"))?;
        line(name, &report, longest_at(&world.logs));
        world.heal()?;
    }
    drop(world);
    if options.ceph {
        beside(&dir, options.runtime_s)
    } else {
        Ok(())
    }
}

/// The same load on Ceph, with one of its three OSDs frozen and then killed.
fn beside(dir: &Path, runtime_s: u32) -> anyhow::Result<()> {
    let size: ByteSize = SIZE.parse().expect("a size");
    let ceph = Ceph::start(dir, size, None, ConnectionMode::Crc)?;
    let target = ceph.target();
    let span = format!("--size={}", size.0);
    let fill = ["--rw=write", "--bs=1M", "--iodepth=8", &span];
    fio::run("fill", &target, &fill, WELL_BOUND)?;
    let pid = ceph.osd_pid(2).context("Ceph has no third OSD")?;
    let logs = tempfile::Builder::new().prefix("stall-").tempdir_in(dir)?;
    let measure = |name: &str, runtime_s: u32, act: &dyn Fn()| {
        let running = fio::start(
            "stall",
            &target,
            &load(&format!("--runtime={runtime_s}"), &span, &log(logs.path())),
        );
        std::thread::sleep(BEFORE);
        act();
        let bound = Duration::from_secs(runtime_s.into()) + LATE_MAX;
        let report = running.finish(bound).map_err(|why| anyhow!("{name}: {why}"))?;
        line(name, &report, longest_at(logs.path()));
        anyhow::Ok(())
    };
    measure("ceph: nothing", runtime_s, &|| {})?;
    measure("ceph: OSD frozen", runtime_s.max(CEPH_FROZEN_S), &|| {
        process::freeze(pid)
    })?;
    process::resume(pid);
    ceph.wait_well()?;
    measure("ceph: OSD killed", runtime_s, &|| process::kill(pid))
}

fn load<'a>(runtime: &'a str, size: &'a str, log: &'a str) -> [&'a str; 8] {
    [
        "--rw=randrw",
        "--rwmixread=30",
        "--bs=4k",
        "--iodepth=4",
        "--time_based",
        runtime,
        size,
        log,
    ]
}

/// Returns the argument that makes fio log the end time and the latency of each operation.
fn log(dir: &Path) -> String {
    format!("--write_lat_log={}", dir.join("stall").display())
}

/// When the longest write of the last run ended, in seconds from its fault.
fn longest_at(logs: &Path) -> Option<f64> {
    let text = fs::read_to_string(logs.join("stall_clat.1.log")).ok()?;
    longest_write_ms(&text).map(|at| at / 1e3 - BEFORE.as_secs_f64())
}

/// Returns the end time of the longest write in fio's log. Each line has the time in milliseconds, the latency, 1 for a
/// write, and further fields.
fn longest_write_ms(log: &str) -> Option<f64> {
    let writes = log.lines().filter_map(|line| {
        let mut words = line.split(',').map(str::trim);
        let at = words.next()?.parse::<f64>().ok()?;
        let took = words.next()?.parse::<u64>().ok()?;
        (words.next()? == "1").then_some((took, at))
    });
    writes.max_by_key(|(took, _)| *took).map(|(_, at)| at)
}

fn line(name: &str, report: &Report, at: Option<f64>) {
    println!(
        "{name:40} {:>9.0} {:>9.0} {:>9} {:>9.0} {:>9.0}",
        report.read.max_us / 1e3,
        report.write.max_us / 1e3,
        at.map_or("-".to_string(), |at| format!("{at:+.1}")),
        report.write.p99_us,
        report.read.iops + report.write.iops
    );
}

impl World {
    fn start(cairn: &Path, dir: &Path) -> anyhow::Result<World> {
        let dir = tempfile::Builder::new().prefix("stall-").tempdir_in(dir)?;
        let path = dir.path().canonicalize()?;
        let mut cluster = Cluster::new(ClusterOptions {
            program: cairn.to_path_buf(),
            dir: path.clone(),
            metas: 3,
            nodes: 3,
            device_bytes: DEVICE_BYTES,
            rebuild_after: Duration::from_secs(600),
            env: Vec::new(),
        })?;
        let backing = path.join("backing");
        let mount = path.join("shim");
        fs::File::create(&backing).and_then(|file| file.set_len(DEVICE_BYTES))?;
        fs::create_dir_all(&mount)?;
        let shim = Shim::start(&backing, &mount, 1)?;
        let written_back = WrittenBack::start(&backing)?;
        cluster.use_device(DISK, shim.device());
        let parse = |address: String| address.parse::<SocketAddr>().map_err(anyhow::Error::msg);
        let before = parse(cluster.address_before(HIT))?;
        let behind = parse(cluster.address(HIT))?;
        let proxy = Proxy::start(before, behind, 1)?;
        cluster.advertise(HIT, proxy.address());
        cluster.begin()?;
        cluster.create_volume(VOLUME, SIZE)?;
        // This process keeps the volume attached while fio uses it, so it has two guests.
        let shared = cluster.ask(&["volume", "set", VOLUME, "--shared"]);
        anyhow::ensure!(shared.is_success(), "the volume can't be shared: {}", shared.json);
        start(&mut cluster, Part::Export(1))?;
        let socket = cluster.socket(1);
        let target = Target::Nbd(cairn_testkit::nbd::uri(&socket, VOLUME));
        let mut world = World {
            cluster,
            proxy,
            shim,
            _written_back: written_back,
            target,
            logs: path,
            _dir: dir,
        };
        world.well()?;
        let size = format!("--size={SIZE}");
        let fill = ["--rw=write", "--bs=1M", "--iodepth=8", &size];
        fio::run("fill", &world.target, &fill, WELL_BOUND)?;
        Ok(world)
    }

    /// Reads and writes at depth 4, with the fault in the middle.
    fn measure(&mut self, runtime_s: u32, act: Act) -> anyhow::Result<Report> {
        let runtime = format!("--runtime={runtime_s}");
        let size = format!("--size={SIZE}");
        // Attach first, because that is not being measured, and groups are attached one by one.
        let mut held = hold(&self.cluster.socket(1))?;
        let bytes = SIZE.parse::<ByteSize>().expect("a size").0;
        for offset in (0..bytes).step_by(CHUNK_BYTES as usize) {
            held.ask(Command::Read, offset, 4096, &[], WELL_BOUND)?;
        }
        let running = fio::start("stall", &self.target, &load(&runtime, &size, &log(&self.logs)));
        std::thread::sleep(BEFORE);
        act(self)?;
        let bound = Duration::from_secs(runtime_s.into()) + LATE_MAX;
        running.finish(bound).map_err(anyhow::Error::msg)
    }

    /// Ends the fault, and waits until the cluster is healthy.
    fn heal(&mut self) -> anyhow::Result<()> {
        self.shim.heal();
        self.proxy.heal()?;
        for part in self.cluster.servers() {
            if self.cluster.is_running(part) {
                process::resume(self.cluster.pid(part));
            } else {
                start(&mut self.cluster, part)?;
            }
        }
        self.well()
    }

    fn well(&mut self) -> anyhow::Result<()> {
        let well = self.cluster.wait_well(WELL_BOUND);
        well.map(drop)
            .map_err(|problems| anyhow!("not well within {WELL_BOUND:?}: {}", problems.join("; ")))
    }
}

fn start(cluster: &mut Cluster, part: Part) -> anyhow::Result<()> {
    cluster.start(part).map_err(anyhow::Error::msg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_write_is_found_in_the_log_of_fio() {
        let log =
            "12, 500, 1, 4096, 0, 0\n3400, 90000, 0, 4096, 0, 0\n3600, 7000, 1, 4096, 0, 0\n3601, 600, 1, 4096, 0, 0\n";
        assert_eq!(longest_write_ms(log), Some(3600.0));
        assert_eq!(longest_write_ms(""), None);
    }
}
