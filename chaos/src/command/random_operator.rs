//! Implements `chaos live --scenario random-operator`.

use std::process::ExitCode;
use std::time::Duration;

use cairn_chaos::live::random_operator::{self, FAULTS, Options, SPAN};
use cairn_chaos::live::report::FailureKind;
use cairn_client::planted::{Planted, VARIABLE};
use cairn_testkit::cluster::ClusterOptions;

use super::live::{LiveArgs, cluster_options, listen, new_dir};

/// Runs the scenario, and prints its counts and findings. The error is the exit code of the most serious finding.
pub(crate) fn run(args: &LiveArgs) -> Result<(), ExitCode> {
    let LiveArgs { place, seed, .. } = args;
    if let Some(name) = args.only.iter().find(|name| !FAULTS.contains(&name.as_str())) {
        eprintln!("this scenario has no fault `{name}`: choose from {}", FAULTS.join(", "));
        return Err(ExitCode::from(2));
    }
    listen()?;
    let ClusterOptions { program, dir, .. } = cluster_options(place, new_dir(place, "users-")?)?;
    if let Err(error) = std::fs::create_dir_all(&dir) {
        eprintln!("{} can't be made: {error}; say another --dir", dir.display());
        return Err(ExitCode::from(2));
    }
    let tally = random_operator::run(&Options {
        program,
        env: Vec::from_iter(args.planted.map(|bug| (VARIABLE, bug.name().to_string()))),
        dir: dir.clone(),
        seed: *seed,
        users: args.users,
        span: args.minutes.map_or(SPAN, |it| Duration::from_secs_f64(it * 60.0)),
        only: args.only.clone(),
        ends_at_finding: args.planted.is_some_and(|bug| bug != Planted::Nothing),
        is_told: !place.quiet,
    });
    let has_failed = tally.worst().is_some_and(|kind| kind != FailureKind::Stopped);
    if place.json {
        println!("{}", tally.json(*seed));
    } else if has_failed {
        println!("{tally}seed {seed}: FAILED; findings: {}", tally.findings().len());
        println!("  its timeline and logs are in {}", dir.display());
    } else if tally.worst().is_some() {
        println!("{tally}seed {seed}: stopped");
    } else {
        println!("{tally}seed {seed}: all promises kept");
    }
    if !place.keep && !has_failed {
        // Ignore errors, because leftover files do no harm.
        let _ = std::fs::remove_dir_all(&dir);
    }
    tally
        .worst()
        .map_or(Ok(()), |kind| Err(ExitCode::from(kind.exit_code())))
}
