//! Runs the fio cases while a lost replica is rebuilt, on Cairn and on the systems that it is compared with.
//!
//! Only one target is up at a time, because a rebuild would slow the others down. Each round uses a new cluster.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::ensure;
use cairn_testkit::fio::Figures;

use crate::guest::Access;
use crate::matrix::{Case, LARGE_WRITES, Plan, SMALL_WRITES};
use crate::rebuild;
use crate::store::stats::Spread;
use crate::store::work::{Load, Stop};
use crate::targets::{Kind, Up, VOLUME};

/// How long it may take until the copy begins.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time after which the cases stop although the rebuild has not ended.
const MEASURING_MAX: Duration = Duration::from_secs(30);
/// Time by which a cluster may report the end of its rebuild late. Measurements that end within it are left out.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The measurements of one rebuild.
struct Round {
    target: Kind,
    before: Vec<(Case, Figures)>,
    /// Only measurements that lay wholly within the rebuild. A case may have several, or none.
    during: Vec<(Case, Figures)>,
    /// Duration of the rebuild. `None` if it took longer than `MEASURING_MAX`.
    duration: Option<Duration>,
}

/// Measures all targets of `plan`, and prints the table.
///
/// # Errors
/// A target can't lose a replica, its rebuild does not begin, or an I/O fails.
pub(crate) fn run(plan: &Plan<'_>) -> anyhow::Result<()> {
    for kind in &plan.targets {
        ensure!(kind.can_rebuild(), "--rebuild can't measure the target {}", kind.name());
    }
    let mut rounds = Vec::new();
    for _ in 0..plan.options.rounds * plan.options.clusters {
        for kind in &plan.targets {
            rounds.push(measure(plan, plan.start(*kind)?)?);
        }
    }
    print!("{}", table(&rounds, &plan.targets, &plan.cases));
    Ok(())
}

fn measure(plan: &Plan<'_>, mut up: Up) -> anyhow::Result<Round> {
    // The guest stays connected between the cases. Otherwise a node would take over Cairn's rebuild in each gap.
    let _held = match (&up.access, &up.cluster) {
        (Access::Fio(..), Some(cluster)) => Some(rebuild::hold_of(&cluster.socket(), VOLUME)?),
        _ => None,
    };
    let mut guest = up.access.connect(&Load {
        depth: 64,
        ..LARGE_WRITES.load(plan.setup.size, Stop::Once)
    })?;
    let mut run = |case: &Case, runtime| guest.run(&case.load(plan.setup.size, Stop::After(runtime)), 1);
    let before = plan.cases.iter().map(|case| Ok((*case, run(case, plan.runtime())?)));
    let before = before.collect::<anyhow::Result<_>>()?;
    up.lose_replica()?;
    let lost_at = Instant::now();
    while !up.is_rebuilding()? {
        ensure!(
            lost_at.elapsed() < START_TIMEOUT,
            "no rebuild of {} was seen within {START_TIMEOUT:?}. If it was too short, take a larger --size",
            up.kind.name()
        );
        // Cairn ejects a replica only when it misses writes.
        run(&SMALL_WRITES, Duration::from_millis(200))?;
    }
    let began = Instant::now();
    let mut measured = Vec::new();
    let mut duration = None;
    for case in plan.cases.iter().cycle() {
        let figures = run(case, plan.runtime())?;
        eprintln!("{} {}: {:.0} IO/s", up.kind.name(), case.name, figures.iops);
        let ended = began.elapsed();
        if !up.is_rebuilding()? {
            duration = Some(ended);
            break;
        }
        measured.push((ended, (*case, figures)));
        if ended >= MEASURING_MAX {
            break;
        }
    }
    measured.retain(|(ended, _)| duration.is_none_or(|duration| *ended + REPORT_DELAY <= duration));
    Ok(Round {
        target: up.kind,
        before,
        during: measured.into_iter().map(|(_, sample)| sample).collect(),
        duration,
    })
}

fn rates<'a>(samples: &'a [(Case, Figures)], case: &'a Case) -> impl Iterator<Item = f64> + 'a {
    samples.iter().filter(move |(of, _)| of == case).map(|(_, it)| it.iops)
}

fn table(rounds: &[Round], targets: &[Kind], cases: &[Case]) -> String {
    let of = |target: Kind| rounds.iter().filter(move |round| round.target == target);
    let mut out = String::from("| case | target | IO/s before | during the rebuild | kept | measurements |\n");
    out.push_str("|---|---|---:|---:|---:|---:|\n");
    for case in cases {
        for target in targets {
            let before = Spread::of(of(*target).flat_map(|round| rates(&round.before, case))).median;
            let during = Vec::from_iter(of(*target).flat_map(|round| rates(&round.during, case)));
            let count = during.len();
            let figures = match count {
                0 => "the rebuild was too short: take a larger --size |".to_string(),
                _ => {
                    let rate = Spread::of(during).median;
                    format!("{rate:.0} | {:.2}", rate / before)
                }
            };
            let _ = writeln!(
                out,
                "| {} | {} | {before:.0} | {figures} | {count} |",
                case.name,
                target.name()
            );
        }
    }
    out.push('\n');
    for target in targets {
        let durations = of(*target).map(|round| match round.duration {
            Some(duration) => format!("{:.0} s", duration.as_secs_f64()),
            None => format!("over {} s", MEASURING_MAX.as_secs()),
        });
        let durations = Vec::from_iter(durations).join(", ");
        let _ = writeln!(
            out,
            "The rebuild of {} took {durations} under this load.",
            target.name()
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matrix::CASES;

    #[test]
    fn table_shows_no_result_for_a_case_that_did_not_run_during_the_rebuild() {
        let sample = |case: usize, iops| {
            (
                CASES[case],
                Figures {
                    iops,
                    ..Figures::default()
                },
            )
        };
        let round = Round {
            target: Kind::Ceph,
            before: vec![sample(0, 200.0), sample(1, 300.0)],
            during: vec![sample(0, 50.0)],
            duration: None,
        };
        let table = table(&[round], &[Kind::Ceph], &CASES[..2]);
        assert!(table.contains("| 200 | 50 | 0.25 | 1 |"), "{table}");
        assert!(table.contains("| 300 | the rebuild was too short"), "{table}");
        assert!(table.contains("took over 30 s"), "{table}");
    }
}
