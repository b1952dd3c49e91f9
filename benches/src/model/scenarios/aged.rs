//! Devices that guests have overwritten, and the space of deleted data.

use super::runner::{Bound, Runner};
use crate::model::figures::Figures;

const ONE_DEVICE: &str = "--nodes 1 --gbit 100";
/// Size of an aged device in GiB, at scale 1.
const AGED_GIB: f64 = 4.0;
/// Length of a rest for each GiB of the device. Compaction at its default rate could move an eighth of the device.
const REST_MS_PER_GIB: f64 = 15_000.0;
const WRITE_IN_ORDER: &str = "+sw:1m:8:x=1";
const READ_IN_ORDER: &str = "+sr:1m:8:x=1";
const READS_PER_MIB: Bound = Bound::AtMost(12.0);

/// The small writes that age a device.
#[derive(Clone, Copy)]
pub(super) enum Wear {
    Uniform,
    /// Nine of ten writes go to a tenth of the volume.
    Skewed,
    /// The guest writes as fast as it can, and then rests.
    Burst,
}

/// Returns the options for an aged device of `gib` GiB at scale 1, and the step with which it rests.
fn scaled(runner: &Runner, gib: f64) -> (String, String) {
    let gib = gib * runner.scale();
    (
        format!("{ONE_DEVICE} --gib {gib}"),
        format!("rest:{:.0}", gib * REST_MS_PER_GIB),
    )
}

/// Returns the blocks that the store has moved during `steps`, for each block that their streams have written.
fn moves_per_block(steps: &[Figures]) -> f64 {
    let moved: u64 = steps.iter().map(|step| step.moved_blocks).sum();
    moved as f64 / steps.iter().map(Figures::blocks).sum::<f64>()
}

fn reads_per_mib(step: &Figures) -> f64 {
    step.devices[0].reads as f64 / step.mib()
}

pub(super) fn homes(runner: &mut Runner, options: &str, wear: Wear) -> anyhow::Result<()> {
    let (device, rest) = scaled(runner, AGED_GIB);
    let ageing = match wear {
        Wear::Uniform => "+rw:4k:8:x=1:rate=10000".to_string(),
        Wear::Skewed => "+rw:16k:8:x=2:rate=2500:hot=0.1".to_string(),
        Wear::Burst => format!("+rw:4k:64:x=1 {rest}"),
    };
    let read_step = 1 + ageing.split(' ').count();
    let command = format!("{device} {options} {WRITE_IN_ORDER} {ageing} {READ_IN_ORDER} +sw:1m:8:x=0.3");
    runner.row("device reads for a MiB in order", READS_PER_MIB, |runner| {
        Ok(reads_per_mib(&runner.steps(&command)?[read_step]))
    })?;
    runner.row("device writes for a MiB in order", Bound::AtMost(5.0), |runner| {
        let step = runner.last_step(&command)?;
        Ok(step.devices[0].writes as f64 / step.mib())
    })?;
    runner.row("moves for a block of a small write", Bound::AtMost(1.05), |runner| {
        Ok(moves_per_block(&runner.steps(&command)?[1..read_step]))
    })
}

/// The volume is first written in random order, so its blocks have no places to return to.
pub(super) fn homeless(runner: &mut Runner) -> anyhow::Result<()> {
    let (device, rest) = scaled(runner, AGED_GIB / 2.0);
    let command = format!("{device} --full 0.86 +rw:4k:8:x=1:rate=10000:once=1 +rw:4k:8:x=1:rate=10000 {rest}");
    runner.row("moves for a block of a small write", Bound::AtMost(2.0), |runner| {
        Ok(moves_per_block(runner.steps(&command)?))
    })
}

pub(super) fn long_writes(runner: &mut Runner) -> anyhow::Result<()> {
    let (device, rest) = scaled(runner, AGED_GIB);
    let command = format!("{device} --full 0.86 {WRITE_IN_ORDER} {WRITE_IN_ORDER} {rest}");
    runner.row("blocks moved on a fresh device", Bound::AtMost(0.0), |runner| {
        Ok(runner
            .steps(&command)?
            .iter()
            .map(|step| step.moved_blocks as f64)
            .sum())
    })
}

/// The size is fixed, because the reference depends on it.
pub(super) fn deep_writes(runner: &mut Runner) -> anyhow::Result<()> {
    let command = format!("{ONE_DEVICE} --gib 1 --full 0.86 {WRITE_IN_ORDER} rw:4k:64:x=1");
    runner.row("rw:4k:64 ÷ reference", Bound::AtLeast(0.95), |runner| {
        runner.part_of_reference(&command, 0)
    })
}

/// The guest overwrites a twenty-fifth of its volume after each snapshot. The last three snapshots are kept.
pub(super) fn snapshots(runner: &mut Runner) -> anyhow::Result<()> {
    const TAKEN: usize = 24;
    const KEPT: usize = 3;
    const ROUND: &str = "snapshot +rw:4k:8:x=0.04:rate=10000 ";
    let (device, rest) = scaled(runner, AGED_GIB);
    let rounds = ROUND.repeat(KEPT) + &format!("unsnapshot {ROUND}").repeat(TAKEN - KEPT);
    let deletions = "unsnapshot ".repeat(KEPT);
    let command = format!("{device} --full 0.75 {WRITE_IN_ORDER} {rounds}{deletions}{rest} {READ_IN_ORDER}");
    runner.row("device reads for a MiB in order", READS_PER_MIB, |runner| {
        Ok(reads_per_mib(runner.last_step(&command)?))
    })
}

/// The only volume of a device is deleted. It was written in order, so all of its blocks are in long runs.
pub(super) fn discards(runner: &mut Runner) -> anyhow::Result<()> {
    let command = format!("{ONE_DEVICE} --gib 2 --full 0.5 {WRITE_IN_ORDER} delete rest:180000");
    runner.row(
        "part of the written blocks that is discarded",
        Bound::AtLeast(0.9),
        |runner| {
            let written = runner.steps(&command)?[0].mapped_blocks;
            Ok(1.0 - runner.last_step(&command)?.mapped_blocks as f64 / written as f64)
        },
    )
}
