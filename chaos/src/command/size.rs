//! The scenarios of `chaos live` that run at realistic production scale.

use std::process::ExitCode;
use std::time::Duration;

use cairn_chaos::live::report::{Failure, FailureKind, Timeline};
use cairn_chaos::live::size::figures::Figures;
use cairn_chaos::live::size::rig::whole_chunks;
use cairn_chaos::live::size::{SizeOptions, faults};
use cairn_chaos::live::stop;
use cairn_proto::units::ByteSize;
use cairn_testkit::cluster::ClusterOptions;
use clap::Args;
use serde_json::json;

use super::live::{PlaceArgs, cluster_options, listen, new_dir};

/// Function that runs one large-scale scenario and records its measurements.
pub(crate) type Play = fn(&SizeOptions, &mut Figures) -> Result<(), Failure>;

/// Arguments of the scenarios `size`, `large-volume`, `many-guests` and `busy`.
#[derive(Args)]
#[command(next_help_heading = "Scenarios size, large-volume, many-guests and busy")]
pub(crate) struct SizeArgs {
    /// Size of each volume, a multiple of 64MiB [default, by scenario: 1TiB, 256GiB, 20GiB, 1GiB]
    #[arg(long, value_parser = whole_chunks)]
    size: Option<ByteSize>,
    /// How long a node is down in `size`, and how long guests write in the other scenarios [default, by scenario: 60,
    /// 70, 60, 120]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// In `size`: the setting `memory` of each node
    #[arg(long, default_value = "1GiB")]
    memory: ByteSize,
    /// In `many-guests`: the number of guests
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=200))]
    guests: u32,
    /// In `busy`: the number of threads that run busy loops
    #[arg(long, default_value_t = 24, value_parser = clap::value_parser!(u32).range(..=1000))]
    busy_loops: u32,
}

/// Runs the scenario `play`, and prints its measurements. The error is the exit code.
pub(crate) fn run(play: Play, args: &SizeArgs, place: &PlaceArgs, seed: u64, only: &[String]) -> Result<(), ExitCode> {
    let names = faults::names();
    if let Some(name) = only.iter().find(|name| !names.contains(&name.as_str())) {
        eprintln!("there is no fault `{name}` at size: choose from {}", names.join(", "));
        return Err(ExitCode::from(2));
    }
    listen()?;
    let ClusterOptions { program, dir, .. } = cluster_options(place, new_dir(place, "size-")?)?;
    if let Err(error) = std::fs::create_dir_all(&dir) {
        eprintln!("{} can't be made: {error}; say another --dir", dir.display());
        return Err(ExitCode::from(2));
    }
    let options = SizeOptions {
        program,
        dir: dir.clone(),
        seed,
        size: args.size,
        memory: args.memory,
        span: args.seconds.map(Duration::from_secs),
        only: only.to_vec(),
        guests: args.guests,
        busy_loops: args.busy_loops,
    };
    let mut figures = Figures::new(Timeline::new(&dir, !place.quiet));
    let result = play(&options, &mut figures).and_then(|()| figures.verdict());
    let failure = result.err().map(stop::judged);
    let minutes = figures.timeline.elapsed().as_secs_f64() / 60.0;
    let is_kept = place.keep || failure.as_ref().is_some_and(|it| it.kind != FailureKind::Stopped);
    if place.json {
        let failure = failure.as_ref();
        let failure = failure.map(|it| json!({"kind": it.kind.name(), "message": it.words, "dir": dir}));
        println!(
            "{}",
            json!({"seed": seed, "figures": figures.json(), "failure": failure})
        );
    } else if let Some(failure) = &failure {
        println!("{figures}seed {seed}: FAILED after {minutes:.1} minutes: {failure}");
        if is_kept {
            println!("  everything that is known of it is in {}", dir.display());
        }
    } else {
        println!("{figures}seed {seed}: {minutes:.1} minutes, all promises kept");
    }
    if !is_kept {
        // Ignore errors, because leftover files do no harm.
        let _ = std::fs::remove_dir_all(&dir);
    }
    failure.map_or(Ok(()), |failure| Err(ExitCode::from(failure.kind.exit_code())))
}
