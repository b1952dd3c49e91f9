//! Measures the cost of an I/O: CPU time of the machine and of each process, and a breakdown of the latency by stage.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use cairn_testkit::scrape;

/// Ticks a second of the times in `/proc/PID/stat`: the same on every Linux.
const TICKS_PER_S: f64 = 100.0;

/// A monitored process: the name under which its CPU time is aggregated, and its process id.
pub type Role = (&'static str, i32);

/// Cumulative CPU time of the machine, the monitored processes and the load generator at one point in time.
#[derive(Debug)]
pub struct Cpu {
    machine: Machine,
    roles: BTreeMap<&'static str, f64>,
    /// Time of this process's exited children, which generate the load.
    load: f64,
}

/// CPU time in microseconds per I/O.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct CpuPerIo {
    /// Time of the whole machine, including unrelated processes.
    pub machine_us: f64,
    /// Time of the load generator.
    pub load_us: f64,
    /// Time of the target's processes, summed by role.
    pub roles_us: BTreeMap<&'static str, f64>,
}

impl Cpu {
    /// Samples the CPU time of these processes. One that has exited counts as zero.
    pub fn now(roles: &[Role]) -> Cpu {
        let mut sums = BTreeMap::new();
        for (role, pid) in roles {
            *sums.entry(*role).or_default() += process_us(*pid);
        }
        Cpu {
            machine: Machine::now(),
            roles: sums,
            load: CpuTimes::read("/proc/self/stat").children_us,
        }
    }

    /// Returns the CPU time per I/O since this sample.
    pub fn per_io(&self, roles: &[Role], ios: u64) -> CpuPerIo {
        let now = Cpu::now(roles);
        let ios = ios.max(1) as f64;
        let since = |role: &&'static str| (now.roles[*role] - self.roles.get(*role).copied().unwrap_or(0.0)) / ios;
        CpuPerIo {
            machine_us: self.machine.busy_us_until(&now.machine) / ios,
            load_us: (now.load - self.load) / ios,
            roles_us: now.roles.keys().map(|role| (*role, since(role))).collect(),
        }
    }

    /// Returns the percentage of one CPU that each role has used since this sample.
    pub fn percent_of_one(&self, roles: &[Role]) -> BTreeMap<&'static str, f64> {
        let now = Cpu::now(roles);
        let us = (now.machine.at - self.machine.at).as_secs_f64() * 1e6;
        let since = |role: &&'static str| now.roles[*role] - self.roles.get(*role).copied().unwrap_or(0.0);
        now.roles.keys().map(|role| (*role, since(role) / us * 100.0)).collect()
    }
}

/// Returns the user and system time of a process in microseconds, or 0 if the process does not exist.
fn process_us(pid: i32) -> f64 {
    CpuTimes::read(&format!("/proc/{pid}/stat")).own_us
}

/// The sums of user and system time in a `/proc/PID/stat` file.
#[derive(PartialEq, Debug)]
struct CpuTimes {
    own_us: f64,
    /// Time of the children that have exited and were waited for.
    children_us: f64,
}

impl CpuTimes {
    fn read(path: &str) -> CpuTimes {
        CpuTimes::parse(&fs::read_to_string(path).unwrap_or_default())
    }

    fn parse(stat: &str) -> CpuTimes {
        // The process name may contain spaces and parentheses. It is followed by 11 fields, and then by utime, stime,
        // cutime and cstime.
        let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        let sum_us = |first| {
            let ticks = fields.split_whitespace().skip(first).take(2);
            ticks.filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() * 1e6 / TICKS_PER_S
        };
        CpuTimes {
            own_us: sum_us(11),
            children_us: sum_us(13),
        }
    }
}

/// The machine's busy and total time from `/proc/stat`, in ticks summed over all CPUs.
#[derive(Debug)]
struct Machine {
    busy: f64,
    all: f64,
    processors: usize,
    at: Instant,
}

impl Machine {
    fn now() -> Machine {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let first = stat.lines().next().unwrap_or_default();
        let words = first.split_whitespace().skip(1);
        let ticks: Vec<f64> = words.filter_map(|word| word.parse().ok()).collect();
        // user nice system idle iowait irq softirq steal; guest time is part of user time.
        let all: f64 = ticks.iter().take(8).sum();
        let idle: f64 = ticks.iter().skip(3).take(2).sum();
        Machine {
            busy: all - idle,
            all,
            // Count all CPUs, including those on which this process may not run.
            processors: processors(&stat),
            at: Instant::now(),
        }
    }

    fn busy_us_until(&self, now: &Machine) -> f64 {
        let share = (now.busy - self.busy) / (now.all - self.all).max(1.0);
        share * now.processors as f64 * (now.at - self.at).as_secs_f64() * 1e6
    }
}

/// The lines `cpu0`, `cpu1`, … of `/proc/stat`, below the one with their sum.
fn processors(stat: &str) -> usize {
    let lines = stat.lines().skip(1);
    lines.take_while(|line| line.starts_with("cpu")).count()
}

/// Sum and sample count of each of the export's latency histograms at one point in time.
#[derive(Clone, Debug)]
pub struct Counted(BTreeMap<&'static str, (f64, f64)>);

/// The stages that the export measures, each with the name and the label of its histogram.
const HISTOGRAMS: [(&str, &str, &str); 7] = [
    ("operation", "cairn_client_operation_seconds", "op=\"read\""),
    ("operation-write", "cairn_client_operation_seconds", "op=\"write\""),
    ("round-trip", "cairn_client_device_round_trip_seconds", ""),
    ("queue", "cairn_client_device_stage_seconds", "stage=\"queue\""),
    ("read", "cairn_client_device_stage_seconds", "stage=\"read\""),
    ("write", "cairn_client_device_stage_seconds", "stage=\"write\""),
    ("flush", "cairn_client_device_stage_seconds", "stage=\"flush\""),
];

/// Mean time in microseconds that an I/O spends in each stage. The stages add up to the latency that the load generator
/// saw.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Stages {
    /// Time in the load generator, its socket, and the export's decoding and encoding.
    pub front_us: f64,
    /// Time from the decoded request to the complete reply, excluding the wait for devices: ordering, splitting,
    /// encoding and wake-ups. It is negative if the response that completes an I/O arrives earlier than the average
    /// response.
    pub client_us: f64,
    /// The network round trip, including the node's decoding, encoding and wake-ups.
    pub network_us: f64,
    /// Time in the node's queue, until the operation is submitted to its device.
    pub queue_us: f64,
    /// Reading or writing on the device.
    pub device_us: f64,
    /// The device's flush.
    pub flush_us: f64,
}

impl Counted {
    /// Parses the export's metrics.
    pub fn of(metrics: &str) -> Counted {
        let one = |(key, name, label): (&'static str, &str, &str)| {
            let part = |suffix: &str| scrape::sum(metrics, &format!("{name}_{suffix}"), label);
            (key, (part("sum"), part("count")))
        };
        Counted(HISTOGRAMS.into_iter().map(one).collect())
    }

    /// Splits the latency `mean_us` that the load saw between this sample and `after` into stages. Returns `None` if no
    /// I/O was counted.
    pub fn until(&self, after: &Counted, mean_us: f64, is_read: bool) -> Option<Stages> {
        let mean = |key: &str| {
            let (sum, count) = self.0[key];
            let (sum_after, count_after) = after.0[key];
            let counted = count_after - count;
            if counted > 0.0 {
                (sum_after - sum) / counted * 1e6
            } else {
                0.0
            }
        };
        let operation = mean(if is_read { "operation" } else { "operation-write" });
        let round_trip = mean("round-trip");
        let queue = mean("queue");
        let flush = mean("flush");
        let device = mean(if is_read { "read" } else { "write" });
        (operation > 0.0).then_some(Stages {
            front_us: mean_us - operation,
            client_us: operation - round_trip,
            network_us: round_trip - queue - device - flush,
            queue_us: queue,
            device_us: device,
            flush_us: flush,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_count_is_parsed_from_proc_stat() {
        let stat = "cpu  9 0 3\ncpu0 4 0 1\ncpu1 5 0 2\nintr 7\ncpufreq 1\n";
        assert_eq!(processors(stat), 2);
    }

    #[test]
    fn latency_breakdown_from_metrics_sums_to_the_measured_latency() {
        let text = |n: f64| {
            let line = |name: &str, label: &str, us: f64| {
                format!("{name}_sum{{{label}}} {}\n{name}_count{{{label}}} {n}\n", us * n / 1e6)
            };
            let stage = |name: &str, us| line("cairn_client_device_stage_seconds", &format!("stage=\"{name}\""), us);
            line("cairn_client_operation_seconds", "op=\"write\"", 200.0)
                + &line("cairn_client_device_round_trip_seconds", "x=\"y\"", 180.0)
                + &stage("queue", 10.0)
                + &stage("write", 60.0)
                + &stage("flush", 70.0)
        };
        let before = Counted::of(&text(10.0));
        let after = Counted::of(&text(30.0));
        let stages = before.until(&after, 250.0, false).unwrap();
        let parts = [
            stages.front_us,
            stages.client_us,
            stages.network_us,
            stages.queue_us,
            stages.device_us,
            stages.flush_us,
        ];
        let rounded = parts.map(|part| part.round());
        assert_eq!(rounded, [50.0, 20.0, 40.0, 10.0, 60.0, 70.0]);
        assert_eq!(before.until(&before, 250.0, false), None);
    }

    #[test]
    fn the_time_of_a_process_excludes_that_of_its_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 90 80 70 60 1 2 30 40 20 0 1 0";
        let expected = CpuTimes {
            own_us: 30_000.0,
            children_us: 700_000.0,
        };
        assert_eq!(CpuTimes::parse(stat), expected);
    }

    #[test]
    fn cpu_time_of_an_exited_child_is_attributed_to_the_load_generator() {
        let roles = [("self", std::process::id() as i32)];
        let before = Cpu::now(&roles);
        let busy = std::process::Command::new("sh")
            .args(["-c", "i=0; while [ $i -lt 300000 ]; do i=$((i+1)); done"])
            .status();
        assert!(busy.unwrap().success());
        let cpu = before.per_io(&roles, 10);
        assert!(cpu.load_us > 0.0, "{cpu:?}");
        assert!(cpu.machine_us > 0.0, "{cpu:?}");
    }
}
