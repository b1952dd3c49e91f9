//! Measures a mirror between two clusters on this machine: its traffic, the duration of a switchover, and the impact of
//! rounds on a guest.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cairn_proto::units::ByteSize;
use cairn_testkit::dev::{Dev, DevDir, DevOptions};
use cairn_testkit::fio::{self, Target};
use cairn_testkit::nbd::Connection;
use cairn_testkit::peer_link::PeerLink;
use cairn_testkit::rng::Rng;
use cairn_testkit::stamped::BLOCK;
use rustix::io::Errno;
use rustix::process::{Pid, setpriority_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::store::stats::Spread;
use crate::targets::{build_cairn, check_room, device_size, run_cairn};

const TRAFFIC_AIM: f64 = 1.05;
const SWITCHOVER_AIM: f64 = 10.0;
const GUEST_AIM: f64 = 0.8;
const IDLE_VOLUMES: usize = 8;
/// The `Nice` of `cairn-mover.service`.
const MOVER_NICE: i32 = 10;
const FIO_BOUND: Duration = Duration::from_secs(1800);
/// Size of the range that the guest writes. It is small, so that points need little space.
const GUEST_BYTES: u64 = 32 << 20;

/// The options of the bench.
#[derive(clap::Args, Debug)]
pub struct MirrorOptions {
    /// Number of repetitions of each measurement.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement of the guest. The mirror copies the whole volume, and then the guest's writes.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=600))]
    pub runtime: u32,
    /// Bytes of the volume, which do not compress; at least 32M.
    #[arg(long, default_value = "512M")]
    pub size: ByteSize,
    /// The follower's `--rate`; 0 means no limit.
    #[arg(long, default_value = "0")]
    pub rate: ByteSize,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Two paired clusters. Between measurements, `a` is the primary of the mirrors `db` and `idle`.
struct Sites<'a> {
    options: &'a MirrorOptions,
    a: Dev,
    b: Dev,
    link: PeerLink,
}

/// Measures, and prints the ratios beside their aims.
///
/// # Errors
/// The disk is too small, or a command fails. A missed aim is no error.
pub fn run(options: &MirrorOptions) -> anyhow::Result<()> {
    ensure!(
        options.size.0 >= GUEST_BYTES,
        "--size must be at least {}",
        ByteSize(GUEST_BYTES)
    );
    let sites = Sites::start(options)?;
    let repeat = |measure: &dyn Fn(u64) -> anyhow::Result<f64>| {
        (0..u64::from(options.rounds))
            .map(measure)
            .collect::<anyhow::Result<Vec<_>>>()
            .map(Spread::of)
    };
    let verdict = |is_met| if is_met { "met" } else { "MISSED" };
    let at_most = |figure: &str, aim: f64, ratio: Spread| {
        println!("{figure}: {ratio}; at most {aim}: {}", verdict(ratio.median <= aim));
    };
    at_most(
        "bytes on the link / changed, in a round",
        TRAFFIC_AIM,
        repeat(&|seed| sites.round_traffic(seed))?,
    );
    let failback = repeat(&|seed| sites.failback_traffic(seed))?;
    at_most(
        "bytes on the link / changed on both sides, in a failback",
        TRAFFIC_AIM,
        failback,
    );
    let figure = format!("switchover of {IDLE_VOLUMES} idle volumes / their snapshot");
    at_most(
        &figure,
        SWITCHOVER_AIM,
        repeat(&|number| sites.switchover_time(number))?,
    );
    for depth in [1, 32] {
        let kept = repeat(&|_| sites.guest_rate(depth))?;
        let verdict = verdict(kept.median >= GUEST_AIM);
        println!("guest's IOPS at depth {depth}, during rounds / alone: {kept}; at least {GUEST_AIM}: {verdict}");
    }
    Ok(())
}

impl Sites<'_> {
    fn start(options: &MirrorOptions) -> anyhow::Result<Sites<'_>> {
        let dir = std::env::temp_dir();
        let device = device_size(options.size).0;
        check_room(&dir, ByteSize(device * 6))?;
        let cluster = DevOptions::new(options.cairn.clone().map_or_else(build_cairn, Ok)?)
            .volumes(&["local:1M"])
            .device_size(&device.to_string());
        let start = || -> anyhow::Result<Dev> { Ok(Dev::start(cluster.clone(), DevDir::new(&dir)?)?) };
        let (a, b, link) = start_sites(start, start)?;
        let sites = Sites { options, a, b, link };
        command(&sites.a, &format!("volume create db {}", options.size.0))?;
        sites.fill()?;
        let idle = idle_volumes("");
        for name in idle.split(' ') {
            command(&sites.a, &format!("volume create {name} 1M"))?;
            Connection::open(&sites.a.socket(), name)?.write(0, &[1; BLOCK as usize]);
        }
        for (mirror, members) in [("db", "db"), ("idle", &idle)] {
            command(
                &sites.a,
                &format!("mirror create {mirror} {members} --peer b --every 1d"),
            )?;
            command(
                &sites.b,
                &format!("mirror follow {mirror} --peer a --rate {}", options.rate.0),
            )?;
        }
        Ok(sites)
    }

    fn start_fio(&self, args: &str) -> fio::Running {
        let args = Vec::from_iter(args.split(' ').chain(["--refill_buffers"]));
        fio::start("db", &Target::Nbd(self.a.uri("db")), &args)
    }

    fn fill(&self) -> anyhow::Result<()> {
        self.start_fio(&format!(
            "--rw=write --bs=1M --iodepth=8 --size={}",
            self.options.size.0
        ))
        .finish(FIO_BOUND)?;
        Ok(())
    }

    /// Returns the bytes on the link during a command, for each byte of the `changed` blocks.
    fn traffic(&self, dev: &Dev, line: &str, changed: &BTreeSet<u64>) -> anyhow::Result<f64> {
        let before = self.link.bytes();
        command(dev, line)?;
        Ok((self.link.bytes() - before) as f64 / (changed.len() as u64 * BLOCK) as f64)
    }

    fn round_traffic(&self, seed: u64) -> anyhow::Result<f64> {
        self.traffic(
            &self.b,
            "mirror sync db",
            &scatter(&self.a, Rng::stream(seed, "round"))?,
        )
    }

    fn failback_traffic(&self, seed: u64) -> anyhow::Result<f64> {
        command(&self.b, "mirror promote db --force --yes")?;
        let mut changed = scatter(&self.a, Rng::stream(seed, "winner"))?;
        changed.extend(scatter(&self.b, Rng::stream(seed, "loser"))?);
        self.traffic(&self.b, "mirror demote db --yes", &changed)
    }

    fn switchover_time(&self, number: u64) -> anyhow::Result<f64> {
        let snapshot_s = command(
            &self.a,
            &format!("snapshot create {}", idle_volumes(&format!("@s{number}"))),
        )?;
        let there_s = command(&self.b, "mirror promote idle")?;
        let back_s = command(&self.a, "mirror promote idle")?;
        eprintln!("snapshot {snapshot_s:.3} s; switchover {there_s:.3} s, and back {back_s:.3} s");
        Ok((there_s + back_s) / 2.0 / snapshot_s)
    }

    fn guest_rate(&self, depth: u32) -> anyhow::Result<f64> {
        self.fill()?;
        let alone = self.iops(depth, false)?;
        let beside = self.iops(depth, true)?;
        eprintln!("depth {depth}: {alone:.0} IOPS alone, {beside:.0} during rounds");
        Ok(beside / alone)
    }

    fn iops(&self, depth: u32, has_rounds: bool) -> anyhow::Result<f64> {
        let load = "--rw=randrw --rwmixread=70 --bs=4k --time_based";
        let runtime = self.options.runtime;
        let mut guest = self.start_fio(&format!(
            "{load} --iodepth={depth} --size={GUEST_BYTES} --runtime={runtime}"
        ));
        while has_rounds && guest.is_running() {
            let before = self.link.bytes();
            let seconds = command(&self.b, "mirror sync db")?;
            eprintln!(
                "a round copied {} in {seconds:.1} s",
                ByteSize(self.link.bytes() - before)
            );
        }
        let report = guest.finish(FIO_BOUND)?;
        Ok(report.read.iops + report.write.iops)
    }
}

/// Starts two clusters, and pairs them under the names `a` and `b`. Real sites share no CPUs, so each gets half of
/// those of this thread. Afterwards this thread, and with it any guest that it starts, has those of `a`.
pub(crate) fn start_sites(
    start_a: impl FnOnce() -> anyhow::Result<Dev>,
    start_b: impl FnOnce() -> anyhow::Result<Dev>,
) -> anyhow::Result<(Dev, Dev, PeerLink)> {
    // Processes and threads inherit this thread's affinity, so the link runs on the CPUs of `b`.
    let [cpus_of_a, cpus_of_b] = split_cpus()?;
    sched_setaffinity(None, &cpus_of_a)?;
    let a = start_a()?;
    lower_mover_priority(&a)?;
    sched_setaffinity(None, &cpus_of_b)?;
    let b = start_b()?;
    lower_mover_priority(&b)?;
    let link = PeerLink::pair(&a, &b);
    sched_setaffinity(None, &cpus_of_a)?;
    Ok((a, b, link))
}

/// Divides the CPUs of this thread into two halves. A single CPU is in both.
fn split_cpus() -> anyhow::Result<[CpuSet; 2]> {
    let allowed = sched_getaffinity(None)?;
    let cpus = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)));
    let middle = cpus.len() / 2;
    Ok([&cpus[..middle.max(1)], &cpus[middle..]].map(|half| {
        let mut set = CpuSet::new();
        half.iter().for_each(|cpu| set.set(*cpu));
        set
    }))
}

/// Gives the cluster's mover the CPU priority that the package gives it.
fn lower_mover_priority(site: &Dev) -> anyhow::Result<()> {
    // Linux keeps a priority for each thread.
    for thread in std::fs::read_dir(format!("/proc/{}/task", site.pid("mover")))? {
        let id = Pid::from_raw(thread?.file_name().to_string_lossy().parse()?);
        match setpriority_process(id, MOVER_NICE) {
            // The thread has ended, or already has a lower priority.
            Err(Errno::SRCH | Errno::ACCESS) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Runs a command, and returns its duration in seconds.
pub(crate) fn command(dev: &Dev, line: &str) -> anyhow::Result<f64> {
    let began = Instant::now();
    run_cairn(dev, &Vec::from_iter(line.split(' '))).with_context(|| format!("cairn {line}"))?;
    Ok(began.elapsed().as_secs_f64())
}

fn idle_volumes(suffix: &str) -> String {
    Vec::from_iter((0..IDLE_VOLUMES).map(|number| format!("idle-{number}{suffix}"))).join(" ")
}

/// Writes random bytes to 1 % of the blocks of `db`, and returns their numbers.
fn scatter(dev: &Dev, mut rng: Rng) -> anyhow::Result<BTreeSet<u64>> {
    let mut guest = Connection::open(&dev.socket(), "db")?;
    let count = guest.size / BLOCK;
    let blocks = BTreeSet::from_iter((0..count / 100).map(|_| rng.below(count)));
    let mut data = [0; BLOCK as usize];
    for block in &blocks {
        rng.fill(&mut data);
        guest.write(block * BLOCK, &data);
    }
    Ok(blocks)
}
