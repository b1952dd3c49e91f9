//! The choice of a replica for a read, and writes of partial blocks.

use super::THREE_NODES;
use super::runner::{Bound, Runner};

/// The local replica stops for 10 ms. The measurement begins a second later.
pub(super) fn stall(runner: &mut Runner) -> anyhow::Result<()> {
    let setup = format!("{THREE_NODES} --rtt 500 --local --warm 1010 --time 500");
    for (name, stream) in [
        ("without a stall", "rr:4k:1"),
        ("1 s after a stall", "rr:4k:1:stall=10"),
    ] {
        runner.row(
            &format!("part of the reads that is local, {name}"),
            Bound::AtLeast(0.95),
            |runner| {
                let step = runner.last_step(&format!("{setup} fill +rr:4k:1:x=0.05 {stream}"))?;
                Ok(step.devices[0].reads as f64 / step.device_reads() as f64)
            },
        )?;
    }
    Ok(())
}

/// One SATA drive serves 91,000 reads a second.
pub(super) fn spread(runner: &mut Runner) -> anyhow::Result<()> {
    runner.row(
        "rr:4k:64 on three SATA drives, a second",
        Bound::AtLeast(200_000.0),
        |runner| {
            runner.iops(
                &format!("{THREE_NODES} --device sata --warm 200 --time 100 fill rr:4k:64"),
                0,
            )
        },
    )
}

pub(super) fn shifted(runner: &mut Runner) -> anyhow::Result<()> {
    let aligned = format!("{THREE_NODES} --warm 30 --time 70 fill sw:64k:16");
    runner.row("sw:64k:16:shift=512 ÷ sw:64k:16", Bound::AtLeast(0.4), |runner| {
        Ok(runner.iops(&format!("{aligned}:shift=512"), 0)? / runner.iops(&aligned, 0)?)
    })
}

/// A block has eight sectors, so one write in eight has to read. The devices also read blocks in order to move them
/// home, which the scenarios of aged devices bound.
pub(super) fn sectors(runner: &mut Runner) -> anyhow::Result<()> {
    for stream in ["sw:512:1", "sw:512:32"] {
        runner.row(
            &format!("{stream}: reads of the holder for a write"),
            Bound::AtMost(0.13),
            |runner| {
                let step = runner.last_step(&format!("{THREE_NODES} --warm 30 --time 500 fill {stream}"))?;
                let reads: u64 = step.devices.iter().map(|device| device.read_messages).sum();
                Ok(reads as f64 / step.streams[0].requests)
            },
        )?;
    }
    Ok(())
}
