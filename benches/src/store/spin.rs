//! Runs the store on a no-op device, to measure its own cost in CPU time, instructions and memory.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{anyhow, bail};
use cairn_storage_node::store::StoreLimits;
use serde_json::{Value, json};

use super::driven;
use super::work::{self, Load, Stop};

/// Workload options for running the store on a no-op device.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct SpinOptions {
    /// Write, or write all of the span once and then read.
    pub write: bool,
    /// In random order.
    pub random: bool,
    /// Operations in flight.
    pub depth: usize,
    /// Blocks of one operation.
    pub blocks: u32,
    /// Number of operations. Zero means as many as touch the whole span once.
    pub count: u64,
    /// Number of blocks that the operations are spread over.
    pub span: u64,
    /// Blocks of the device.
    pub device_blocks: u64,
}

/// Runs the workload, and returns its results as JSON.
///
/// # Errors
/// The store refused an operation.
pub fn run(options: &SpinOptions) -> anyhow::Result<Value> {
    let limits = StoreLimits {
        // Nothing can be read back from a device that keeps nothing.
        index_memory_max: usize::MAX,
        ..StoreLimits::default()
    };
    let mut driven = driven::on_null_device(options.device_blocks, limits)?;
    let load = Load {
        write: options.write,
        random: options.random,
        blocks: options.blocks,
        depth: options.depth,
        span: options.span,
        stop: match options.count {
            0 => Stop::Once,
            count => Stop::Operations(count),
        },
    };
    if !options.write {
        let fill = Load {
            write: true,
            random: false,
            blocks: 256,
            depth: 8,
            stop: Stop::Once,
            ..load
        };
        work::run(&mut driven, &fill, 0)?;
    }
    let before = driven.store.counters();
    let memory = resident_bytes();
    let begun = Instant::now();
    let figures = work::run(&mut driven, &load, 1)?;
    let seconds = begun.elapsed().as_secs_f64();
    let after = driven.store.counters();
    Ok(json!({
        "ops": figures.ops,
        "seconds": seconds,
        "cpu_us_per_op": figures.cpu_us_per_op,
        "write_amplification": figures.amplification,
        "requests_per_batch": (after.batch_requests - before.batch_requests) as f64 / (after.batches - before.batches).max(1) as f64,
        "checkpoints": after.checkpoints - before.checkpoints,
        "checkpoint_blocks": after.checkpoint_blocks - before.checkpoint_blocks,
        "record_pages": after.record_pages - before.record_pages,
        "index_pages": after.index_pages_resident,
        "data_blocks": driven.store.space().data,
        "memory_grown": resident_bytes().saturating_sub(memory),
    }))
}

/// Bytes of memory that this process holds.
pub(super) fn resident_bytes() -> u64 {
    let statm = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = statm
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.parse::<u64>().ok());
    pages.unwrap_or(0) * 4096
}

/// Runs the workload in a separate process, so that its memory is counted from zero.
///
/// # Errors
/// The process cannot be started, or fails.
pub fn run_apart(options: &SpinOptions) -> anyhow::Result<Value> {
    let own = std::env::current_exe().map_err(|error| anyhow!("the path of this program is not known: {error}"))?;
    let mut command = Command::new(own);
    command
        .arg("spin")
        .arg(if options.write { "--write" } else { "--read" });
    if options.random {
        command.arg("--random");
    }
    for (name, value) in [
        ("--depth", options.depth as u64),
        ("--blocks", options.blocks.into()),
        ("--count", options.count),
        ("--span", options.span),
        ("--device-blocks", options.device_blocks),
    ] {
        command.arg(name).arg(value.to_string());
    }
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| anyhow!("this program can't be run again: {error}"))?;
    if !output.status.success() {
        bail!("measuring memory failed");
    }
    serde_json::from_slice(&output.stdout).map_err(|error| anyhow!("measuring memory gave nonsense: {error}"))
}
