//! Measures the kernel work per I/O: how often threads are woken, and which system calls are made.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use cairn_testkit::dev::Dev;
use cairn_testkit::scrape;

use crate::cost::Role;

/// Maximum delay until the processes publish their plain counters: nodes do so every 500 ms, the export every 250 ms.
const TOLD_AFTER: Duration = Duration::from_millis(600);
/// Name prefix of the kernel's io_uring worker threads.
const WORKER: &str = "iou-";

/// A thread of a running process.
#[derive(Debug)]
pub(crate) struct Thread {
    pub(crate) id: i32,
    pub(crate) name: String,
    /// The number of the thread's voluntary context switches so far.
    pub(crate) sleeps: u64,
}

impl Thread {
    /// Whether the kernel has started this thread for io_uring.
    pub(crate) fn is_kernel_worker(&self) -> bool {
        self.name.starts_with(WORKER)
    }
}

/// Lists the threads of a process. One that exits meanwhile is left out.
pub(crate) fn threads(pid: i32) -> impl Iterator<Item = Thread> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten();
    entries.flatten().filter_map(|entry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        Some(Thread {
            id: entry.file_name().to_str()?.parse().ok()?,
            name: field("Name:")?.to_string(),
            sleeps: field("voluntary_ctxt_switches:")?.parse().ok()?,
        })
    })
}

/// Cumulative wake-up count of each thread at one point in time, with the name under which the thread is aggregated.
#[derive(Debug)]
pub struct WakeUps(BTreeMap<(i32, i32), (String, u64)>);

impl WakeUps {
    /// Reads the voluntary context switches of these processes' threads. The kernel's io_uring workers are counted
    /// separately.
    pub fn now(roles: &[Role]) -> WakeUps {
        let mut threads = BTreeMap::new();
        for (role, pid) in roles {
            for thread in self::threads(*pid) {
                let name = match thread.is_kernel_worker() {
                    true => format!("{role}' workers"),
                    false => role.to_string(),
                };
                threads.insert((*pid, thread.id), (name, thread.sleeps));
            }
        }
        WakeUps(threads)
    }

    /// Returns the wake-ups per I/O between this sample and `now`. Threads that have exited meanwhile are not counted.
    pub fn per_io(&self, now: &WakeUps, ios: u64) -> BTreeMap<String, f64> {
        let mut sums = BTreeMap::new();
        for (thread, (name, count)) in &now.0 {
            let before = self.0.get(thread).map_or(0, |(_, count)| *count);
            *sums.entry(name.clone()).or_insert(0.0) += count.saturating_sub(before) as f64 / ios.max(1) as f64;
        }
        sums
    }
}

/// Cumulative system call counts of a cluster's I/O threads at one point in time, by process and call.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SystemCalls(BTreeMap<String, f64>);

/// The calls that are counted: process, call, and the name and label of the counter.
const COUNTERS: [(&str, &str, &str, &str); 6] = [
    (
        "node-",
        "nodes io_uring_enter",
        "cairn_node_system_calls_total",
        "call=\"io_uring_enter\"",
    ),
    (
        "node-",
        "nodes sendmsg",
        "cairn_node_system_calls_total",
        "call=\"sendmsg\"",
    ),
    (
        "export",
        "export epoll_wait",
        "cairn_client_system_calls_total",
        "call=\"epoll_wait\"",
    ),
    (
        "export",
        "export readv",
        "cairn_client_system_calls_total",
        "call=\"readv\"",
    ),
    (
        "export",
        "export writev",
        "cairn_client_system_calls_total",
        "call=\"writev\"",
    ),
    (
        "export",
        "export io_uring_enter",
        "cairn_client_system_calls_total",
        "call=\"io_uring_enter\"",
    ),
];

impl SystemCalls {
    /// Reads the counters that the cluster's processes publish; see [`settle`]. A process that does not respond counts
    /// as zero.
    pub fn now(cluster: &Dev) -> SystemCalls {
        let parts = cluster.pids();
        let texts = parts
            .keys()
            .filter_map(|part| Some((part.clone(), cluster.metrics(part).ok()?)));
        SystemCalls::of(&texts.collect())
    }

    /// Extracts the counts from the metrics of each process.
    fn of(metrics: &BTreeMap<String, String>) -> SystemCalls {
        let mut sums = BTreeMap::new();
        for (process, call, name, label) in COUNTERS {
            let texts = metrics.iter().filter(|(part, _)| part.starts_with(process));
            let sum = texts.map(|(_, text)| scrape::sum(text, name, label)).sum();
            sums.insert(call.to_string(), sum);
        }
        SystemCalls(sums)
    }

    /// Returns the calls per I/O between this sample and `now`.
    pub fn per_io(&self, now: &SystemCalls, ios: u64) -> BTreeMap<String, f64> {
        let since = |call: &String, count: f64| (count - self.0.get(call).unwrap_or(&0.0)) / ios.max(1) as f64;
        let calls = now.0.iter();
        calls.map(|(call, count)| (call.clone(), since(call, *count))).collect()
    }
}

/// Waits until an idle cluster has published its counters.
pub fn settle() {
    std::thread::sleep(TOLD_AFTER);
}

/// Thread wake-ups and system calls per I/O, by process.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct CallsPerIo {
    /// Threads that slept and were woken.
    pub wake_ups: BTreeMap<String, f64>,
    /// System calls of the threads that serve I/O; of Cairn only.
    pub system_calls: BTreeMap<String, f64>,
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn waiting_thread_is_woken_once_per_response() {
        const ASKED: u64 = 200;
        let roles = [("self", std::process::id() as i32)];
        let (mut mine, mut others) = UnixStream::pair().unwrap();
        let other = std::thread::spawn(move || {
            let mut byte = [0];
            while others.read(&mut byte).unwrap() > 0 {
                others.write_all(&byte).unwrap();
            }
        });
        let before = WakeUps::now(&roles);
        for _ in 0..ASKED {
            mine.write_all(&[1]).unwrap();
            mine.read_exact(&mut [0]).unwrap();
        }
        let now = WakeUps::now(&roles);
        let found = before.per_io(&now, ASKED);
        drop(mine);
        other.join().unwrap();
        // Two wake-ups each are expected. Rarely a response arrives before it is waited for, and concurrent tests sleep
        // too.
        assert!(found["self"] > 1.0, "{found:?}");
        assert_eq!(before.per_io(&before, 1)["self"], 0.0);
    }

    #[test]
    fn calls_are_summed_over_nodes_by_kind() {
        let metrics = |n: u32| {
            let on_node = |call: &str, count: u32| {
                format!("cairn_node_system_calls_total{{device=\"a\",call=\"{call}\"}} {count}\n")
            };
            let node = on_node("io_uring_enter", 10 * n) + &on_node("sendmsg", 5 * n);
            let call = |call: &str, count| format!("cairn_client_system_calls_total{{call=\"{call}\"}} {count}\n");
            let export =
                call("epoll_wait", n) + &call("readv", 2 * n) + &call("writev", 3 * n) + &call("io_uring_enter", 4 * n);
            let named = |name: &str, text: &str| (name.to_string(), text.to_string());
            SystemCalls::of(&BTreeMap::from([
                named("node-1", &node),
                named("node-2", &node),
                named("export", &export),
                named("meta-1", &export),
            ]))
        };
        let found = metrics(1).per_io(&metrics(6), 5);
        let expected = [
            ("export epoll_wait", 1.0),
            ("export readv", 2.0),
            ("export writev", 3.0),
            ("export io_uring_enter", 4.0),
            ("nodes io_uring_enter", 20.0),
            ("nodes sendmsg", 10.0),
        ];
        assert_eq!(found, expected.map(|(call, count)| (call.to_string(), count)).into());
    }
}
