//! Measures the cost of snapshots and clones, and compares it with the performance goals. Each case gets a new cluster,
//! and uses the client library.

mod cases;
mod rig;

use std::path::PathBuf;

use anyhow::{anyhow, bail};
use cairn_proto::units::ByteSize;

use self::rig::Rig;
use crate::store::stats::Spread;
use crate::targets::build_cairn;

/// The unit of all sizes.
const MIB: u64 = 1 << 20;
/// A smaller image would need more snapshots than a volume may have, to fill the client's cache.
const SIZE_MIN: ByteSize = ByteSize(4 * MIB);

/// What to measure.
#[derive(Clone, Debug, clap::Args)]
pub struct SnapshotsOptions {
    /// How often each ratio is measured; the spread is over the rounds. A busy machine needs 30 or more.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=40))]
    rounds: u32,
    /// Seconds of each load.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    runtime: u64,
    /// Bytes of a volume, in whole MiB. The disk needs room for 3 × (rounds + 4) times as many.
    #[arg(long, default_value = "128M")]
    size: ByteSize,
    /// Snapshots of the volume that has many.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=250))]
    snapshots: u64,
    /// Clones of one image.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(10..=10_000))]
    clones: u64,
    /// Bytes of the image that each clone reads, in whole MiB.
    #[arg(long, default_value = "8M")]
    boot: ByteSize,
    /// Only these cases, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = cases::ALL.map(|(name, _)| name))]
    only: Vec<String>,
    /// Where the files lie; the device under it is what is measured.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// The `cairn` program; built in the profile of this one when not given.
    #[arg(long)]
    cairn: Option<PathBuf>,
}

/// A performance goal: an upper or lower bound for the median of a measurement.
#[derive(Clone, Copy)]
enum Aim {
    AtMost(f64),
    AtLeast(f64),
}

/// Runs the cases, and prints a line for each aim.
///
/// # Errors
/// The sizes do not fit, or an operation failed. A missed aim is no error.
pub fn run(options: &SnapshotsOptions) -> anyhow::Result<()> {
    let size = options.size.0;
    let boot = options.boot.0;
    if !size.is_multiple_of(MIB) || !boot.is_multiple_of(MIB) || !(MIB..=size).contains(&boot) {
        bail!("give --size and --boot in whole MiB, with --boot no larger than --size");
    }
    if size < SIZE_MIN.0 {
        bail!("give --size as {SIZE_MIN} or more");
    }
    let cairn = options.cairn.clone().map_or_else(build_cairn, Ok)?;
    let mut failures = Vec::new();
    for (name, case) in cases::ALL {
        if options.only.is_empty() || options.only.iter().any(|only| only == name) {
            let failure = case(&Rig::start(options, &cairn)?).err();
            failures.extend(failure.map(|words| format!("{name}: {words}")));
        }
    }
    if failures.is_empty() {
        Ok(())
    } else {
        Err(anyhow!(failures.join("\n")))
    }
}

fn report(what: &str, aim: Aim, figures: impl IntoIterator<Item = f64>) {
    let Spread {
        lowest,
        median,
        highest,
    } = Spread::of(figures);
    let (sign, bound, is_met) = match aim {
        Aim::AtMost(bound) => ('≤', bound, median <= bound),
        Aim::AtLeast(bound) => ('≥', bound, median >= bound),
    };
    let verdict = if is_met { "met" } else { "MISSED" };
    println!("{what:<66} {median:>7.2} ({lowest:.2} to {highest:.2})  {sign} {bound}: {verdict}");
}
