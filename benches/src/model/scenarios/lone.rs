//! A guest or a rebuild that is alone must not pay for the rules of sharing.

use super::THREE_NODES;
use super::runner::{Bound, Runner};

const DEVICE_STREAMS: [&str; 10] = [
    "rr:4k:1",
    "rw:4k:1",
    "rw:4k:2",
    "rr:4k:64",
    "rw:4k:64",
    "rw:64k:128",
    "sr:1m:8",
    "sw:1m:8",
    "copy:256k:8",
    "fetch:256k:8",
];

const CLUSTER_STREAMS: [&str; 19] = [
    "rr:4k:1",
    "rw:4k:1",
    "rr:4k:64",
    "rw:4k:128",
    "sw:512:1",
    "sw:512:32",
    "sw:64k:16",
    "sw:64k:16:shift=512",
    "rw:8k:1",
    "rw:8k:32",
    "rw:16k:1",
    "rw:16k:32",
    "rw:64k:1",
    "rw:64k:32",
    "sr:4k:1",
    "sr:128k:1",
    "sr:1m:1",
    "sr:1m:8",
    "sw:1m:8",
];

pub(super) fn on_device(runner: &mut Runner, device: &str, warm_ms: u32, time_ms: u32) -> anyhow::Result<()> {
    rows(
        runner,
        &format!("{device} --warm {warm_ms} --time {time_ms}"),
        &DEVICE_STREAMS,
    )
}

pub(super) fn in_cluster(runner: &mut Runner) -> anyhow::Result<()> {
    rows(runner, &format!("{THREE_NODES} --warm 30 --time 70"), &CLUSTER_STREAMS)
}

fn rows(runner: &mut Runner, setup: &str, streams: &[&str]) -> anyhow::Result<()> {
    for stream in streams {
        runner.row(&format!("{stream} ÷ reference"), Bound::AtLeast(0.95), |runner| {
            runner.part_of_reference(&format!("{setup} fill {stream}"), 0)
        })?;
    }
    Ok(())
}
