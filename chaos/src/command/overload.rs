//! The command `overload`, which lets guests offer three times the load that a simulated cluster can serve.

use std::process::ExitCode;

use cairn_chaos::batch::{Tally as _, run_seeds};
use cairn_chaos::sim::overload::{self, Case, Outcome, Totals};
use cairn_chaos::sim::trace::Keep;
use cairn_proto::planted::Planted;

use super::{exit_code, print_verdict, which, with_bugs};

#[derive(clap::Args)]
pub(super) struct OverloadArgs {
    /// Runs only the case with this number, and prints its trace
    #[arg(long)]
    case: Option<usize>,
    /// Enables this planted bug; needs a build with the feature `canary`
    #[arg(long, value_name = "BUG", value_parser = Planted::named)]
    planted: Option<Planted>,
    /// Threads; as many as there are CPUs if not given
    #[arg(long)]
    threads: Option<usize>,
}

pub(super) fn run(args: &OverloadArgs) -> ExitCode {
    let all = Case::all();
    if args.case.is_some_and(|number| number >= all.len()) {
        eprintln!("there is no such case: they have the numbers 0 to {}", all.len() - 1);
        return ExitCode::from(2);
    }
    match args.planted {
        Some(_) => with_bugs(|| run_cases(args, &all)),
        None => exit_code(run_cases(args, &all)),
    }
}

/// Prints the figures of each selected case. Returns whether all have passed.
fn run_cases(args: &OverloadArgs, all: &[Case]) -> bool {
    let (first, count, keep) = match args.case {
        Some(number) => (number, 1, Keep::Print),
        None => (0, all.len(), Keep::Hash),
    };
    let mut totals: Totals = run_seeds(
        which(first as u64, Some(count as u64), None, args.threads),
        |number| overload::run(all[number as usize], args.planted.unwrap_or_default(), keep),
        |totals: &Totals, _| eprintln!("{} of {count} cases", totals.0.len()),
    );
    let number = |outcome: &Outcome| {
        all.iter()
            .position(|it| *it == outcome.case)
            .expect("it is one of them")
    };
    totals.0.sort_by_key(number);
    println!("CASE  THROUGHPUT  TRAFFIC  LATENCY AFTER");
    for outcome in &totals.0 {
        let Outcome { case, figures, report } = outcome;
        println!(
            "{:>4}  {:>10.2}  {:>7.2}  {:>13.2}  {case}",
            number(outcome),
            figures.throughput,
            figures.traffic,
            figures.latency_after
        );
        if report.broken.is_some() {
            print_verdict(report);
            println!("  replay: chaos overload --case {}\n", number(outcome));
        }
    }
    println!("{} of {} cases failed.", totals.failures(), totals.0.len());
    totals.failures() == 0
}
