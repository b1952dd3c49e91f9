//! Determines the node's memory budget, and divides it among the devices.
//!
//! Each device gets a fixed-size list of its recent writes, which speeds up comparing replicas. The rest is for index
//! caches. A quarter of that is divided evenly, and the remainder in proportion to each device's requests in the last
//! minute, as far as the device can use it.

use std::path::Path;

use cairn_proto::units::ByteSize;

use super::device::{Device, Phase};
use crate::host::MemoryStatus;
use crate::store::MemoryShare;
use crate::store::limits::{RECENT_CHANGE_BYTES, RECENT_CHANGES_MAX};

/// Minimum memory per device.
pub const DEVICE_MEMORY_MIN: ByteSize = ByteSize(16 << 20);
/// Divisor for the default memory budget: a node takes a quarter of the machine's memory, because guests may run on the
/// same machine.
const HOST_PARTS: u64 = 4;
/// Divisor that limits a device's in-memory list of recent writes (used to compare replicas quickly) to a quarter of
/// the memory that the device gets under an even split.
const RECENT_PARTS: u64 = 4;
/// Decay divisor of the load counters: each heartbeat reduces a device's request counts by 1/64.
const LOAD_PARTS: u64 = 64;

/// Returns the machine's total memory, or the limit of this process's cgroup if that is lower. Returns `None` if it
/// cannot be determined.
pub fn host_memory() -> Option<ByteSize> {
    system_memory(Path::new("/"))
}

fn system_memory(root: &Path) -> Option<ByteSize> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let info = read(Path::new("proc/meminfo"));
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let mut bytes = total?.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10;
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let limits = groups.filter_map(|group| read(&Path::new(mount).join(group).join(file)).trim().parse().ok());
        bytes = limits.fold(bytes, u64::min);
    }
    Some(ByteSize(bytes))
}

/// Returns the default memory budget of a node: a quarter of [`host_memory`], but at least the minimum for `devices`
/// devices.
pub fn default_budget(devices: usize) -> ByteSize {
    let part = host_memory().map_or(0, |host| host.0 / HOST_PARTS);
    ByteSize(part.max(DEVICE_MEMORY_MIN.0 * devices as u64))
}

/// Checks that `memory` is enough for `devices` devices and does not exceed the machine's memory `host`. The error
/// message states the allowed range.
pub(super) fn check(memory: ByteSize, devices: usize, host: Option<ByteSize>) -> Result<(), String> {
    let least = ByteSize(DEVICE_MEMORY_MIN.0 * devices as u64);
    if (least.0..=host.map_or(u64::MAX, |host| host.0)).contains(&memory.0) {
        return Ok(());
    }
    let most = host.map_or(String::new(), |host| {
        format!(" and at most {host} (the memory of this host, or its cgroup's limit)")
    });
    Err(format!(
        "`memory` is {memory}, but must be at least {least} ({DEVICE_MEMORY_MIN} for each device){most}"
    ))
}

/// Returns each device's share when `memory` is divided evenly among `devices` devices.
pub(crate) fn even_share(memory: ByteSize, devices: usize) -> MemoryShare {
    let each = memory.0 / devices.max(1) as u64;
    let recent_changes = RECENT_CHANGES_MAX.min((each / RECENT_PARTS) as usize / RECENT_CHANGE_BYTES);
    MemoryShare {
        index_bytes: each as usize - recent_changes * RECENT_CHANGE_BYTES,
        recent_changes,
    }
}

/// Exponentially decaying request counts of a device, covering about the last minute.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    last: MemoryStatus,
    hits: u64,
    misses: u64,
    writes: u64,
}

impl Load {
    fn note(&mut self, status: MemoryStatus) {
        let last = std::mem::replace(&mut self.last, status);
        let next = |known: u64, before: u64, now: u64| known - known.div_ceil(LOAD_PARTS) + now.saturating_sub(before);
        self.hits = next(self.hits, last.hits, status.hits);
        self.misses = next(self.misses, last.misses, status.misses);
        self.writes = next(self.writes, last.writes, status.writes);
    }

    /// Returns the index cache hit rate of recent reads in thousandths, or `None` if there were no reads.
    pub(crate) fn hits_per_mille(&self) -> Option<u32> {
        let part = (self.hits * 1000).checked_div(self.hits + self.misses);
        part.map(|part| part as u32)
    }

    fn weight(&self) -> u64 {
        self.hits + self.misses + self.writes + 1
    }
}

/// Divides `memory` among the running devices by load, and sends each its share. `places` is the number of configured
/// devices; each that is not running keeps an even share for when it opens.
pub(super) fn distribute(memory: ByteSize, places: usize, devices: &mut [Device]) {
    let even = even_share(memory, places);
    let mut served = Vec::new();
    for device in devices {
        if let (Phase::Running(thread), Some(status)) = (&device.phase, &device.last_status) {
            device.load.note(status.memory);
            served.push((thread, device.load));
        }
    }
    let loads: Vec<Load> = served.iter().map(|(_, load)| *load).collect();
    for ((thread, _), bytes) in served.iter().zip(divide(even.index_bytes as u64, &loads)) {
        let index_bytes = bytes as usize;
        // If the thread is stuck, the next heartbeat retries.
        thread.set_memory(MemoryShare { index_bytes, ..even });
    }
}

/// Divides the index cache memory among the devices according to `loads`, and returns each device's size in bytes. The
/// sizes average `even`. While other devices want more, none gets much more than twice its current use, so a busy
/// device with a small index does not take their memory.
fn divide(even: u64, loads: &[Load]) -> Vec<u64> {
    let least = even / 4;
    let mut left: u64 = (even - least) * loads.len() as u64;
    let mut weights: u64 = loads.iter().map(Load::weight).sum();
    let wanted = |at: usize| 2 * loads[at].last.used_bytes;
    let mut order: Vec<usize> = (0..loads.len()).collect();
    order.sort_by_key(|at| wanted(*at) / loads[*at].weight());
    let mut shares = vec![least; loads.len()];
    for at in order {
        let due = u128::from(left) * u128::from(loads[at].weight()) / u128::from(weights);
        let given = wanted(at).min(due as u64);
        shares[at] += given;
        left -= given;
        weights -= loads[at].weight();
    }
    shares.iter().map(|share| share + left / loads.len() as u64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The shares, in MiB, after five minutes of devices with so many requests a second and so many MiB of index.
    fn settled(even_mib: u64, devices: &[(u64, u64)]) -> Vec<u64> {
        let mut loads = vec![Load::default(); devices.len()];
        let mut shares = vec![even_mib * MIB; devices.len()];
        for second in 1..300 {
            for ((load, share), (rate, index_mib)) in loads.iter_mut().zip(&shares).zip(devices) {
                load.note(MemoryStatus {
                    used_bytes: (*share).min(index_mib * MIB),
                    hits: second * rate,
                    ..MemoryStatus::default()
                });
            }
            shares = divide(even_mib * MIB, &loads);
            assert!(shares.iter().sum::<u64>() <= even_mib * MIB * devices.len() as u64);
        }
        shares.iter().map(|share| share.div_ceil(MIB)).collect()
    }

    #[test]
    fn busy_devices_get_more_memory_than_idle_ones_up_to_what_they_can_use() {
        assert_eq!(settled(1000, &[(0, 0)]), [1000]);
        assert_eq!(settled(1000, &[(500, 9000), (500, 9000)]), [1000, 1000]);
        assert_eq!(settled(1000, &[(50_000, 9000), (0, 9000)]), [1750, 251]);
        assert_eq!(settled(1000, &[(50_000, 25), (10, 9000)]), [300, 1700]);
    }

    #[test]
    fn even_memory_share_is_split_between_index_and_recent_changes_list() {
        for (mib, devices) in [(16, 1), (1024, 1), (8192, 3), (1024, 64)] {
            let share = even_share(ByteSize(mib * MIB), devices);
            let bytes = share.index_bytes + share.recent_changes * RECENT_CHANGE_BYTES;
            assert_eq!(bytes, (mib * MIB) as usize / devices);
            assert!(share.recent_changes > 100_000 && share.index_bytes >= bytes * 3 / 4);
        }
    }

    #[test]
    fn memory_setting_out_of_range_is_rejected_with_valid_range() {
        let checked = |mib| check(ByteSize(mib * MIB), 4, Some(ByteSize(8192 * MIB)));
        assert_eq!((checked(64), checked(8192)), (Ok(()), Ok(())));
        for message in [checked(63).unwrap_err(), checked(8193).unwrap_err()] {
            assert!(
                message.contains("at least 64 MiB") && message.contains("at most 8 GiB"),
                "{message}"
            );
        }
    }

    #[test]
    fn lowest_cgroup_memory_limit_applies() {
        let root = tempfile::tempdir().unwrap();
        let with = |path: &str, text: &str| {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            system_memory(root.path()).map(|bytes| bytes.0)
        };
        assert_eq!(with("proc/self/cgroup", "4:memory:/old\n0::/a/b\n"), None);
        assert_eq!(
            with("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"),
            Some(8192)
        );
        assert_eq!(with("sys/fs/cgroup/a/b/memory.max", "max\n"), Some(8192));
        assert_eq!(with("sys/fs/cgroup/a/memory.max", "5000\n"), Some(5000));
        assert_eq!(with("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n"), Some(4000));
    }
}
