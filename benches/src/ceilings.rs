//! Measures the CPU time that the thread of a volume and the threads of devices take for a request. Each of them is a
//! single thread, so that time gives the highest rate that any number of cores can reach.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::dev::Dev;
use cairn_wire::limits::NETWORK_THREADS_MAX;
use cairn_wire::network_threads::NETWORK_THREAD_NAME;

use crate::calls;
use crate::guest::vhost::Guest;
use crate::matrix::{Case, DEEP_READS, DEEP_WRITES, LARGE_READS, LARGE_WRITES};
use crate::store::stats::Spread;
use crate::store::work::{self, Stop};
use crate::targets::{self, Medium, SMALL_DEVICE_SIZE as DEVICE_SIZE, SMALL_VOLUME_SIZE as VOLUME_SIZE};

/// The cases of a round. The long writes restore the order of the blocks for the long reads.
const CASES: [Case; 4] = [LARGE_WRITES, LARGE_READS, DEEP_READS, DEEP_WRITES];
/// The time for which a case of small requests runs before it is measured, so that its connections are dedicated and
/// have reached their network threads.
const WARM_UP: Duration = Duration::from_secs(3);
/// The highest allowed ratio of a thread's CPU time with network threads to its time in the other build.
const RATIO_MAX: f64 = 0.6;
/// With fewer rounds than this, a missed bound is no error.
const JUDGED_ROUNDS_MIN: u32 = 3;

/// The options of the command `ceilings`.
#[derive(clap::Args, Debug)]
pub struct CeilingsOptions {
    /// How often each case runs on each cluster; the figures are medians.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub runtime: u32,
    /// Devices in each node.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub devices: u8,
    /// The network threads of each I/O thread, in the cluster that has them.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=NETWORK_THREADS_MAX as i64))]
    pub network_threads: u8,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    pub cairn: Option<PathBuf>,
    /// The `cairn` program of another build, which runs without network threads. The run fails unless they bring this
    /// build to 0.6 of its CPU times.
    #[arg(long)]
    pub before: Option<PathBuf>,
}

/// One of the clusters that are compared.
struct Cluster {
    name: &'static str,
    // The guest disconnects before the cluster stops.
    guest: Guest,
    dev: Dev,
    /// The costs of each of [`CASES`], by round.
    costs: [Vec<Cost>; CASES.len()],
}

/// The result of one measurement. The times are microseconds of CPU time for one request of the guest.
#[derive(Clone, Copy, PartialEq, Debug)]
struct Cost {
    iops: f64,
    volume_us: f64,
    /// The sum over the threads of all devices.
    devices_us: f64,
    busiest_device_us: f64,
    /// The sum over all network threads, of the export and of the nodes.
    network_us: f64,
    /// The time of the export's busiest thread of any kind, and that of the nodes' busiest.
    busiest_us: [f64; 2],
    /// The mean number of requests that the busiest device serves for one of the guest.
    busiest_device_share: f64,
}

/// The CPU time of each thread in nanoseconds, by the name of its process, its id and its name.
type CpuTimes = BTreeMap<(String, i32, String), u64>;

/// Measures, and prints the costs, their ratios and the ceilings.
///
/// # Errors
/// A cluster or a request fails, the network threads were not used, or a ratio to `--before` is above its bound.
pub fn run(options: &CeilingsOptions) -> anyhow::Result<()> {
    let cairn = options.cairn.clone().map_or_else(targets::build_cairn, Ok)?;
    let mut clusters = Vec::new();
    if let Some(before) = &options.before {
        clusters.push(start("before", before, 0, options.devices)?);
    }
    clusters.push(start("without", &cairn, 0, options.devices)?);
    clusters.push(start("with", &cairn, options.network_threads, options.devices)?);
    let runtime = Duration::from_secs(options.runtime.into());
    for round in 0..options.rounds {
        eprintln!("round {} of {}", round + 1, options.rounds);
        for (index, case) in CASES.iter().enumerate() {
            for turn in 0..clusters.len() {
                let next = (round as usize + turn) % clusters.len();
                let cost = measure(&mut clusters[next], case, runtime, round.into())?;
                clusters[next].costs[index].push(cost);
            }
        }
    }
    print_costs(&clusters);
    print_ceilings(&clusters);
    let (with, others) = clusters.split_last().expect("there are at least two");
    let idle = |(case, costs): (&Case, &Vec<Cost>)| is_small(case) && median(costs, |it| it.network_us) == 0.0;
    ensure!(
        !CASES.iter().zip(&with.costs).any(idle),
        "the forced network threads were not used"
    );
    let highest = Vec::from_iter(others.iter().map(|other| print_ratios(with, other)));
    ensure!(
        options.before.is_none() || options.rounds < JUDGED_ROUNDS_MIN || highest[0] <= RATIO_MAX,
        "with network threads, a thread takes {:.2} of the other build's CPU time, and the bound is {RATIO_MAX}",
        highest[0]
    );
    Ok(())
}

fn is_small(case: &Case) -> bool {
    case.load(VOLUME_SIZE, Stop::Once).blocks == 1
}

fn start(name: &'static str, cairn: &Path, network_threads: u8, devices: u8) -> anyhow::Result<Cluster> {
    let dev = targets::start_small_cluster(cairn, Medium::Memory, devices, network_threads, [])?;
    let fill = LARGE_WRITES.load(VOLUME_SIZE, Stop::Once);
    let depth = DEEP_WRITES.load(VOLUME_SIZE, Stop::Once).depth;
    let mut guest = Guest::connect(&targets::vhost_socket(&dev)?, depth, fill.blocks)?;
    // These writes use all space of the volume's devices once, so that no measurement pays for new memory.
    for _ in 0..DEVICE_SIZE.0 / VOLUME_SIZE.0 {
        work::run(&mut guest, &fill, 0)?;
    }
    let costs = Default::default();
    Ok(Cluster {
        name,
        guest,
        dev,
        costs,
    })
}

fn measure(cluster: &mut Cluster, case: &Case, runtime: Duration, seed: u64) -> anyhow::Result<Cost> {
    if is_small(case) {
        work::run(&mut cluster.guest, &case.load(VOLUME_SIZE, Stop::After(WARM_UP)), seed)?;
    }
    let (bytes_before, times_before) = (device_bytes(&cluster.dev, case)?, cpu_times(&cluster.dev)?);
    let load = case.load(VOLUME_SIZE, Stop::After(runtime));
    let figures = work::run(&mut cluster.guest, &load, seed + 1)?;
    let mut times = cpu_times(&cluster.dev)?;
    for (thread, nanos) in &mut times {
        *nanos = nanos.saturating_sub(times_before.get(thread).copied().unwrap_or(0));
    }
    let bytes = device_bytes(&cluster.dev, case)?;
    let served = bytes
        .iter()
        .map(|(device, total)| total - bytes_before.get(device).unwrap_or(&0.0));
    let guest_bytes = figures.ops as f64 * f64::from(load.blocks) * BLOCK_BYTES as f64;
    let cost = Cost::of(
        &times,
        figures.ops,
        figures.iops,
        served.fold(0.0, f64::max) / guest_bytes,
    );
    ensure!(
        cost.volume_us > 0.0 && cost.devices_us > 0.0,
        "the threads of the volume and the devices show no CPU time in /proc/PID/task/TID/schedstat"
    );
    Ok(cost)
}

/// Returns the bytes that each device has read or written for guests so far, by the labels of its metric.
fn device_bytes(dev: &Dev, case: &Case) -> anyhow::Result<BTreeMap<String, f64>> {
    let metric = match case.reads() {
        true => "cairn_node_read_bytes_total{",
        false => "cairn_node_write_bytes_total{",
    };
    let mut bytes = BTreeMap::new();
    for node in dev.pids().into_keys().filter(|part| part.starts_with("node")) {
        let text = dev.metrics(&node).with_context(|| format!("{node} shows no metrics"))?;
        let series = text
            .lines()
            .filter_map(|line| line.strip_prefix(metric)?.rsplit_once(' '));
        for (labels, value) in series.filter(|(labels, _)| labels.contains("class=\"guest\"")) {
            bytes.insert(labels.to_string(), value.parse()?);
        }
    }
    Ok(bytes)
}

/// Reads the CPU times of the export's and the nodes' threads, without the kernel's workers.
fn cpu_times(dev: &Dev) -> anyhow::Result<CpuTimes> {
    let mut times = CpuTimes::new();
    let parts = dev.pids().into_iter();
    for (part, pid) in parts.filter(|(part, _)| part.starts_with("export") || part.starts_with("node")) {
        for thread in calls::threads(pid).filter(|thread| !thread.is_kernel_worker()) {
            let path = format!("/proc/{pid}/task/{}/schedstat", thread.id);
            // The thread may have exited meanwhile.
            let Ok(text) = fs::read_to_string(&path) else { continue };
            let nanos = text.split(' ').next().and_then(|field| field.parse().ok());
            let nanos = nanos.with_context(|| format!("{path} does not begin with a number"))?;
            times.insert((part.clone(), thread.id, thread.name), nanos);
        }
    }
    Ok(times)
}

impl Cost {
    /// Divides `times` among `requests`.
    fn of(times: &CpuTimes, requests: u64, iops: f64, busiest_device_share: f64) -> Cost {
        // Returns the sum and the maximum of the threads whose process and name begin like this.
        let of_threads = |process: &str, name: &str| {
            let threads = times
                .iter()
                .filter(|((part, _, own), _)| part.starts_with(process) && own.starts_with(name));
            let micros = threads.map(|(_, nanos)| *nanos as f64 / 1e3 / requests.max(1) as f64);
            micros.fold((0.0, 0.0), |(sum, most): (f64, f64), it| (sum + it, most.max(it)))
        };
        let (devices_us, busiest_device_us) = of_threads("node", "cairn-device");
        Cost {
            iops,
            volume_us: of_threads("export", "cairn-driver").0,
            devices_us,
            busiest_device_us,
            network_us: of_threads("", NETWORK_THREAD_NAME).0,
            busiest_us: ["export", "node"].map(|process| of_threads(process, "").1),
            busiest_device_share,
        }
    }

    /// Returns the requests per second at which the busiest thread would take a whole core: those of one volume, and
    /// those of one device.
    fn ceilings(&self) -> [f64; 2] {
        let [export_us, node_us] = self.busiest_us;
        [1e6 / export_us, 1e6 / node_us * self.busiest_device_share]
    }
}

fn median(costs: &[Cost], figure: impl Fn(&Cost) -> f64) -> f64 {
    Spread::of(costs.iter().map(figure)).median
}

fn print_costs(clusters: &[Cluster]) {
    println!("CPU time in µs for one request of the guest, before this build, and without and with network threads\n");
    println!("| case | cluster | IOPS | volume's thread | all devices' threads | busiest of them | network threads |");
    println!("|---|---|---:|---:|---:|---:|---:|");
    for (index, case) in CASES.iter().enumerate() {
        for Cluster { name, costs, .. } in clusters {
            let costs = &costs[index];
            println!(
                "| {} | {name} | {:.0} | {:.1} | {:.1} | {:.1} | {:.1} |",
                case.name,
                median(costs, |it| it.iops),
                median(costs, |it| it.volume_us),
                median(costs, |it| it.devices_us),
                median(costs, |it| it.busiest_device_us),
                median(costs, |it| it.network_us),
            );
        }
    }
}

fn print_ceilings(clusters: &[Cluster]) {
    println!("\nRequests per second at which the busiest thread takes a whole core; for 1 MiB, these are MiB/s\n");
    println!("| case | cluster | one volume | one device |\n|---|---|---:|---:|");
    for (index, case) in CASES.iter().enumerate() {
        for Cluster { name, costs, .. } in clusters {
            let [volume, device] = [0, 1].map(|side| median(&costs[index], |it| it.ceilings()[side]));
            println!("| {} | {name} | {volume:.0} | {device:.0} |", case.name);
        }
    }
}

/// Prints the ratios of the small cases' figures in `with` to those in `other`, round by round. Returns the highest
/// median of the ratios of CPU time.
fn print_ratios(with: &Cluster, other: &Cluster) -> f64 {
    println!(
        "\n| {} ÷ {} | IOPS | volume's thread | devices' threads |",
        with.name, other.name
    );
    println!("|---|---:|---:|---:|");
    let mut highest = 0.0_f64;
    for (index, case) in CASES.iter().enumerate().filter(|(_, case)| is_small(case)) {
        let ratio = |figure: fn(&Cost) -> f64| {
            let rounds = with.costs[index].iter().zip(&other.costs[index]);
            Spread::of(rounds.map(|(with, other)| figure(with) / figure(other)))
        };
        let (volume, devices) = (ratio(|it| it.volume_us), ratio(|it| it.devices_us));
        println!("| {} | {} | {volume} | {devices} |", case.name, ratio(|it| it.iops));
        highest = highest.max(volume.median).max(devices.median);
    }
    highest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ceiling_follows_the_busiest_thread_and_the_share_of_its_device() {
        let threads = [
            ("export", "cairn-driver-1", 10),
            ("export", "cairn-net", 20),
            ("node-1", "cairn-device", 5),
            ("node-1", "cairn-net", 2),
            ("node-2", "cairn-device", 3),
        ];
        let thread = |(id, (part, name, millis)): (i32, (&str, &str, u64))| {
            ((part.to_string(), id, name.to_string()), millis * 1_000_000)
        };
        let cost = Cost::of(&(0..).zip(threads).map(thread).collect(), 1000, 1.0, 0.5);
        let times = [cost.volume_us, cost.devices_us, cost.busiest_device_us, cost.network_us];
        assert_eq!(
            (times, cost.ceilings()),
            ([10.0, 8.0, 5.0, 22.0], [50_000.0, 100_000.0])
        );
    }
}
