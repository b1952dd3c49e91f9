//! The commands `disk-faults` and `power-cuts`, which run scripts on the simulator. They check guarantee 8 of the
//! guide: while any device has an intact copy of an acknowledged write, Cairn neither returns older data nor silently
//! destroys that copy.

use std::process::ExitCode;

use cairn_chaos::batch::run_seeds;
use cairn_chaos::sim::disk_faults::{self, Case};
use cairn_chaos::sim::power_cuts::{self, REBUILD_AFTER};
use cairn_chaos::sim::trace::Keep;
use cairn_proto::planted::Planted;

use super::{exit_code, print_verdict, which};

#[derive(clap::Args)]
pub(super) struct DiskFaultsArgs {
    /// Runs only the case with this number, and prints its trace
    #[arg(long)]
    case: Option<usize>,
    /// Runs only the cases whose description contains this text
    #[arg(long, value_name = "TEXT", conflicts_with = "case")]
    only: Option<String>,
    /// Threads; as many as there are CPUs if not given
    #[arg(long)]
    threads: Option<usize>,
}

#[derive(clap::Args)]
pub(super) struct PowerCutsArgs {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// How many power cuts, one for each seed
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Threads; as many as there are CPUs if not given
    #[arg(long)]
    threads: Option<usize>,
    /// Runs only the first seed, and prints its trace
    #[arg(long, conflicts_with = "seeds")]
    trace: bool,
}

pub(super) fn disk_faults(args: &DiskFaultsArgs) -> ExitCode {
    let all = Case::all();
    let is_chosen = |(number, case): &(usize, &Case)| {
        args.case.is_none_or(|it| it == *number) && args.only.as_ref().is_none_or(|it| case.to_string().contains(it))
    };
    let cases = Vec::from_iter(all.iter().enumerate().filter(is_chosen).map(|(_, case)| *case));
    if cases.is_empty() {
        eprintln!(
            "no case matches: they have the numbers 0 to {}, and descriptions like `{}`",
            all.len() - 1,
            all[0]
        );
        return ExitCode::from(2);
    }
    let keep = if args.case.is_some() { Keep::Print } else { Keep::Hash };
    let totals: disk_faults::Totals = run_seeds(
        which(0, Some(cases.len() as u64), None, args.threads),
        |index| disk_faults::run(cases[index as usize], Planted::Nothing, keep),
        |totals: &disk_faults::Totals, _| {
            eprintln!("{} of {} cases", totals.verdicts.values().sum::<u64>(), cases.len())
        },
    );
    for outcome in &totals.failed {
        let number = all
            .iter()
            .position(|it| *it == outcome.case)
            .expect("it is one of them");
        println!("FAILED: {}", outcome.case);
        print_verdict(&outcome.report);
        println!("  replay: chaos disk-faults --case {number}\n");
    }
    for (verdict, count) in &totals.verdicts {
        println!("{count:>5}  {}", verdict.describe());
    }
    println!("{:>5}  FAILED", totals.failed.len());
    println!(
        "In {} cases the store refused its disk, which was then replaced.",
        totals.disks_replaced
    );
    exit_code(totals.failed.is_empty())
}

pub(super) fn power_cuts(args: &PowerCutsArgs) -> ExitCode {
    let (count, keep) = if args.trace {
        (1, Keep::Print)
    } else {
        (args.seeds, Keep::Hash)
    };
    let totals: power_cuts::Totals = run_seeds(
        which(args.seed, Some(count), None, args.threads),
        |seed| power_cuts::run(seed, keep),
        |totals: &power_cuts::Totals, _| {
            eprintln!(
                "{} of {count} power cuts",
                totals.by_absence.iter().map(|it| it.cuts).sum::<u64>()
            )
        },
    );
    for report in &totals.failed {
        println!("seed {} FAILED", report.seed);
        print_verdict(report);
        println!("  replay: chaos power-cuts --seed {} --trace\n", report.seed);
    }
    for (title, counts) in ["all hosts return", "one host stays away"]
        .iter()
        .zip(totals.by_absence)
    {
        println!(
            "{title}: {} cuts, of which {} tore a write. {} of {} volumes waited for a device. Reads took up to {:.1} s",
            counts.cuts,
            counts.torn,
            counts.volumes_waited,
            counts.volumes,
            counts.longest_read.as_secs_f64()
        );
    }
    println!(
        "{} failed. `rebuild-after` was {} s.",
        totals.failed.len(),
        REBUILD_AFTER.as_secs()
    );
    exit_code(totals.failed.is_empty())
}
