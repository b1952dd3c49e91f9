//! Guests and rebuilds that share a device or an export.

use anyhow::{Context as _, ensure};

use super::runner::{Bound, Runner};
use super::{SATA, THREE_NODES};

const READER: &str = "rr:4k:1";
const WRITER: &str = "rw:4k:1";

/// Pairs of a quiet guest and its neighbour.
const BESIDE_REBUILD: [(&str, &str); 3] = [
    (READER, "copy:256k:8"),
    (READER, "fetch:256k:8"),
    (WRITER, "copy:256k:8"),
];
const BESIDE_GUEST: [(&str, &str); 2] = [(READER, "sw:1m:8:vol=1"), (WRITER, "sw:1m:8:vol=1")];
/// Volume 2 is on the reader's thread, and volume 1 on another thread of its export.
const IN_EXPORT: [(&str, &str); 5] = [
    (READER, "sw:1m:8:vol=2"),
    (READER, "sr:1m:8:vol=2"),
    (READER, "rw:4k:128:vol=2"),
    (READER, "sw:1m:8:vol=1"),
    (READER, "sr:1m:8:vol=1"),
];

pub(super) fn on_fast_device(runner: &mut Runner, device: &str) -> anyhow::Result<()> {
    let setup = format!("{device} --warm 300 --time 100");
    pairs(
        runner,
        &setup,
        &BESIDE_REBUILD,
        Bound::AtLeast(0.7),
        Bound::AtLeast(0.8),
    )?;
    pairs(runner, &setup, &BESIDE_GUEST, Bound::AtLeast(0.7), Bound::AtLeast(0.8))
}

/// A flush or a seek stops all requests here, so the rebuild has to give up most of its rate. Two guests are equals.
pub(super) fn on_slow_device(runner: &mut Runner, device: &str, warm_ms: u32, time_ms: u32) -> anyhow::Result<()> {
    let setup = format!("{device} --warm {warm_ms} --time {time_ms}");
    pairs(
        runner,
        &setup,
        &BESIDE_REBUILD,
        Bound::AtLeast(0.65),
        Bound::AtLeast(0.08),
    )?;
    pairs(runner, &setup, &BESIDE_GUEST, Bound::None, Bound::None)
}

pub(super) fn export_on_nvme(runner: &mut Runner, rtt_us: u32) -> anyhow::Result<()> {
    let setup = format!("{THREE_NODES} --hosts 1 --rtt {rtt_us} --warm 150 --time 100");
    pairs(runner, &setup, &IN_EXPORT, Bound::AtLeast(0.4), Bound::AtLeast(0.85))
}

pub(super) fn export_on_sata(runner: &mut Runner) -> anyhow::Result<()> {
    let setup = format!("{THREE_NODES} --hosts 1 --device sata --warm 700 --time 700");
    pairs(runner, &setup, &IN_EXPORT, Bound::None, Bound::AtLeast(0.8))
}

/// Adds two rows for each pair: the part of its lone rate that the quiet guest keeps, and the neighbour's rate divided
/// by its reference.
fn pairs(
    runner: &mut Runner,
    setup: &str,
    streams: &[(&str, &str)],
    quiet_bound: Bound,
    neighbour_bound: Bound,
) -> anyhow::Result<()> {
    for (quiet, neighbour) in streams {
        let command = format!("{setup} fill {quiet},{neighbour}");
        runner.row(&format!("{quiet},{neighbour}: first ÷ alone"), quiet_bound, |runner| {
            Ok(runner.iops(&command, 0)? / runner.iops(&format!("{setup} fill {quiet}"), 0)?)
        })?;
        runner.row(
            &format!("{quiet},{neighbour}: second ÷ reference"),
            neighbour_bound,
            |runner| runner.part_of_reference(&command, 1),
        )?;
    }
    Ok(())
}

/// A rebuild must not pause for a guest that is nearly always away.
pub(super) fn sparse_guest(runner: &mut Runner) -> anyhow::Result<()> {
    let setup = format!("{SATA} --warm 500 --time 2000");
    for (guest, rebuild) in BESIDE_REBUILD {
        let streams = format!("{rebuild},{guest}:rate=10");
        runner.row(&format!("{streams}: first ÷ alone"), Bound::AtLeast(0.8), |runner| {
            let beside = runner.iops(&format!("{setup} fill {streams}"), 0)?;
            Ok(beside / runner.iops(&format!("{setup} fill {rebuild}"), 0)?)
        })?;
    }
    Ok(())
}

/// Two writers must share a slow flush.
pub(super) fn commits(runner: &mut Runner) -> anyhow::Result<()> {
    let command = |depth: u32| format!("{SATA} --warm 200 --time 1000 fill rw:4k:{depth}");
    runner.row("rw:4k:2 ÷ rw:4k:1", Bound::AtLeast(1.8), |runner| {
        Ok(runner.iops(&command(2), 0)? / runner.iops(&command(1), 0)?)
    })
}

/// A discard of 1 GiB must not occupy the device's thread in one piece. The guest only reads, so it frees nothing.
pub(super) fn frees(runner: &mut Runner) -> anyhow::Result<()> {
    const VOLUME_BLOCKS: u64 = 1 << 18;
    let command = format!("--nodes 1 --gib 2 --full 0.5 fill +{READER}:vol=1:x=0.01 trim:256m:4:x=1,{READER}:vol=1");
    runner.row("blocks that one batch frees", Bound::AtMost(16_384.0), |runner| {
        let frees = runner.last_step(&command)?.frees.context("the step counts no frees")?;
        ensure!(
            frees.blocks >= VOLUME_BLOCKS,
            "the discard has freed only {} blocks",
            frees.blocks
        );
        Ok(frees.turn_blocks_max as f64)
    })
}
