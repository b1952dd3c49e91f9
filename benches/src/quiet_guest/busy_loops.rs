//! Keeps each CPU busy at normal priority, as the guests of a full hypervisor do.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use cairn_testkit::dev::Dev;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::guests::SetOnDrop;

/// Runs `measure` beside a busy loop on each CPU that this thread may use.
pub(super) fn run_during<T>(cluster: &Dev, measure: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    check_scheduling_group(cluster)?;
    let allowed = sched_getaffinity(None)?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = SetOnDrop(&is_over);
        for cpu in (0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)) {
            let is_over = &is_over;
            scope.spawn(move || spin(cpu, is_over));
        }
        measure()
    })
}

fn spin(cpu: usize, is_over: &AtomicBool) {
    let mut own = CpuSet::new();
    own.set(cpu);
    sched_setaffinity(None, &own).expect("a thread may choose among the CPUs of its parent");
    while !is_over.load(Ordering::Relaxed) {
        std::hint::spin_loop();
    }
}

/// Fails if a process of `cluster` is in another cgroup than this one, or in another autogroup, as after `setsid`. The
/// kernel divides the CPUs between groups first, so the priorities of that process's threads would not count.
fn check_scheduling_group(cluster: &Dev) -> anyhow::Result<()> {
    // A kernel without autogroups has no such file for any process.
    let groups_of = |process: &str| {
        ["cgroup", "autogroup"].map(|file| std::fs::read_to_string(format!("/proc/{process}/{file}")).ok())
    };
    for (part, pid) in cluster.pids() {
        ensure!(
            groups_of(&pid.to_string()) == groups_of("self"),
            "{part} has ended, or is in another scheduling group than the busy loops"
        );
    }
    Ok(())
}
