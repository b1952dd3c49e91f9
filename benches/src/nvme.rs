//! Compares an export's CPU time per I/O over NVMe/TCP and over NBD, and measures the pause of a fail-over. The devices
//! are in memory.
//!
//! Both clients send each request with one system call and take one response at a time, so that the export can batch
//! both protocols equally well.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::{Cluster, ClusterOptions, Part};
use cairn_testkit::dev::DevDir;
use cairn_testkit::nvme::limits::{COMMAND_TIMEOUT, LINUX_KEEP_ALIVE};
use cairn_testkit::nvme::{Command, ConnectOptions, Controller, Host};
use cairn_testkit::{addresses, nbd, process};

use crate::cost::Cpu;
use crate::store::content::Content;
use crate::store::stats::Spread;
use crate::store::work::{self, Load, Stop, Target, Work};
use crate::targets::{build_cairn, check_room, device_size};

const HOST: &str = "nqn.2014-08.org.example:bench";
const SIZE: ByteSize = ByteSize(16 << 20);
/// The highest ratio of the CPU times.
const AIM_RATIO: f64 = 1.1;
const AIM_KILL_S: f64 = 2.0;
const AIM_FREEZE_S: f64 = 10.0;
/// How long the host writes before a fault. It exceeds the time for which an export keeps a volume (rule NV4).
const SETTLING_TIME: Duration = Duration::from_secs(4);

/// Options of the benchmark.
#[derive(clap::Args, Debug)]
pub struct NvmeOptions {
    /// How often each case and each fault is measured; the spread is over the rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement of CPU time.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub runtime: u32,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
}

/// Measures, and prints each figure beside its aim.
pub fn run(options: &NvmeOptions) -> anyhow::Result<()> {
    let memory = Path::new("/dev/shm");
    let device_bytes = device_size(ByteSize(2 * SIZE.0)).0;
    check_room(memory, ByteSize(3 * device_bytes))?;
    let dir = DevDir::new(memory)?;
    let mut cluster = Cluster::new(ClusterOptions {
        program: std::path::absolute(options.cairn.clone().map_or_else(build_cairn, Ok)?)?,
        dir: dir.path().into(),
        metas: 1,
        nodes: 3,
        device_bytes,
        rebuild_after: Duration::from_secs(600),
        env: Vec::new(),
    })?;
    cluster.begin()?;
    let nbd_address = addresses::unused();
    cluster.add_arguments(Part::Export(1), &["--nbd-tcp", &nbd_address.to_string(), "--plain-tcp"]);
    cluster.start_nvme_export(1)?;
    cluster.start_nvme_export(2)?;
    for volume in ["nvme", "nbd"] {
        cluster.create_volume(volume, &SIZE.0.to_string())?;
    }
    let target = cluster.allow_with_paths(2, &["nvme", "--host", HOST, "--no-secret", "--from", "127.0.0.1/32"])?;
    let mut host = ConnectOptions::new(HOST, target["subsystem_nqn"].as_str().context("no subsystem")?);
    host.keep_alive = LINUX_KEEP_ALIVE;
    compare_cpu_time(options, &cluster, &host, nbd_address)?;
    measure_pauses(options, &mut cluster, &host)
}

fn compare_cpu_time(
    options: &NvmeOptions,
    cluster: &Cluster,
    host: &ConnectOptions,
    nbd_address: SocketAddr,
) -> anyhow::Result<()> {
    let mut clients = [
        Client::new(Link::Nvme(Controller::connect(host, cluster.nvme_address(1))?)),
        Client::new(Link::Nbd(nbd::Connection::open_tcp(nbd_address, "nbd:bench")?)),
    ];
    let load = |write, depth, stop| Load {
        write,
        random: true,
        blocks: 1,
        depth,
        span: SIZE.0 / BLOCK_BYTES as u64,
        stop,
    };
    for client in &mut clients {
        work::run(client, &load(true, 32, Stop::Once), 0)?;
    }
    let roles = [("export", cluster.pid(Part::Export(1)))];
    let stop = Stop::After(Duration::from_secs(options.runtime.into()));
    println!("CPU time of the export for a random I/O of 4 KiB:");
    for (name, write, depth) in [
        ("read", false, 1),
        ("read", false, 32),
        ("write", true, 1),
        ("write", true, 32),
    ] {
        let mut rounds = vec![[0.0; 2]; options.rounds as usize];
        for (round, cpu_us) in rounds.iter_mut().enumerate() {
            for side in [round % 2, 1 - round % 2] {
                let before = Cpu::now(&roles);
                let figures = work::run(&mut clients[side], &load(write, depth, stop), round as u64)?;
                cpu_us[side] = before.per_io(&roles, figures.ops).roles_us["export"];
            }
        }
        let [nvme, nbd] = [0, 1].map(|side| Spread::of(rounds.iter().map(|cpu_us| cpu_us[side])).median);
        let ratio = judge(Spread::of(rounds.iter().map(|[nvme, nbd]| nvme / nbd)), AIM_RATIO);
        println!("  {name:5} at depth {depth:2}: NVMe {nvme:.1} µs, NBD {nbd:.1} µs, ratio {ratio}");
    }
    Ok(())
}

fn measure_pauses(options: &NvmeOptions, cluster: &mut Cluster, host: &ConnectOptions) -> anyhow::Result<()> {
    let mut host = Host::connect(host, &[1, 2].map(|export| cluster.nvme_address(export)))?;
    println!("Seconds from a fault of the serving export to the end of the next write:");
    for (name, is_kill, aim) in [("kill", true, AIM_KILL_S), ("freeze", false, AIM_FREEZE_S)] {
        let mut pauses = Vec::new();
        for _ in 0..options.rounds {
            host.wait_for_paths()?;
            let connected_at = Instant::now();
            while connected_at.elapsed() < SETTLING_TIME {
                host.write(0, &[1; BLOCK_BYTES])?;
            }
            let export = Part::Export(host.current_path() as u8 + 1);
            let failed_at = Instant::now();
            match is_kill {
                true => cluster.kill(&[export]),
                false => process::freeze(cluster.pid(export)),
            }
            host.write(0, &[2; BLOCK_BYTES])?;
            pauses.push(failed_at.elapsed().as_secs_f64());
            match is_kill {
                true => cluster.start(export)?,
                false => process::resume(cluster.pid(export)),
            }
        }
        println!("  {name}: {}", judge(Spread::of(pauses), aim));
    }
    Ok(())
}

fn judge(figure: Spread, aim: f64) -> String {
    let verdict = if figure.median <= aim { "met" } else { "MISSED" };
    format!("{figure}; aim: at most {aim}, {verdict}")
}

enum Link {
    Nvme(Controller),
    Nbd(nbd::Connection),
}

struct Client {
    link: Link,
    content: Content,
    /// Requests that the next `wait` sends, because `submit` can't fail.
    queued: Vec<(usize, Work)>,
    /// The workload's id of each request in flight, by the protocol's id.
    in_flight: BTreeMap<u64, usize>,
}

impl Client {
    fn new(link: Link) -> Client {
        Client {
            link,
            content: Content::new(),
            queued: Vec::new(),
            in_flight: BTreeMap::new(),
        }
    }
}

impl Link {
    /// Sends a write of `data`, or else a read of one block.
    fn send(&mut self, offset: u64, data: Option<&[u8]>) -> anyhow::Result<u64> {
        let length = BLOCK_BYTES as u32;
        Ok(match (self, data) {
            (Link::Nvme(path), Some(data)) => path.io.submit(Command::write(offset, data))?.into(),
            (Link::Nvme(path), None) => path.io.submit(Command::read(offset, BLOCK_BYTES))?.into(),
            (Link::Nbd(nbd), Some(data)) => nbd.submit(nbd::Command::Write { fua: false }, offset, length, data)?,
            (Link::Nbd(nbd), None) => nbd.submit(nbd::Command::Read, offset, length, &[])?,
        })
    }

    fn receive(&mut self) -> anyhow::Result<u64> {
        match self {
            Link::Nvme(path) => Ok(path.io.receive(COMMAND_TIMEOUT)?.checked()?.id.into()),
            Link::Nbd(nbd) => {
                let reply = nbd.poll(COMMAND_TIMEOUT)?.context("an NBD request has timed out")?;
                ensure!(reply.error == 0, "NBD error {}", reply.error);
                Ok(reply.handle)
            }
        }
    }
}

impl Target for Client {
    fn submit(&mut self, id: usize, work: Work) {
        self.queued.push((id, work));
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        for (id, work) in self.queued.drain(..) {
            let data = work.write.then(|| self.content.next(1));
            let sent = self.link.send(work.block * BLOCK_BYTES as u64, data.as_deref())?;
            self.in_flight.insert(sent, id);
        }
        done.extend(self.in_flight.remove(&self.link.receive()?));
        Ok(())
    }

    fn device_bytes(&self) -> u64 {
        0
    }
}
