//! Runs a scenario from start to finish, and collects its outcome.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::report::{Failure, FailureKind, Table};
use super::run::{Run, RunOptions};
use super::scenarios::disk::power_cut as cut;
use super::steps::{self, Fault};
use super::{foreign, recover, rekey, snapshots, stop, upgrade};

/// Duration of the load before the first fault.
const CALM: Duration = Duration::from_secs(2);
/// Default duration of the garbage scenario.
const GARBAGE_SPAN: Duration = Duration::from_secs(180);
/// Faults that last too long to be part of a mix.
const LONG: &[&str] = &[
    "freeze-node-60s",
    "restart-without-meta",
    "empty-meta",
    "node-gone",
    "node-back",
    "node-lost",
    "rack-gone",
    "device-wiped",
    "device-replaced",
];

/// The scenarios that `chaos live` can run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scenario {
    /// Every fault in turn, at least once, and repeatedly until the time is over.
    Faults,
    /// Faults drawn at random.
    Random,
    /// Repeated replacement of the key-encryption key of encrypted volumes.
    Rekey,
    /// Repeated loss and recovery of all metadata.
    Recover,
    /// A virtual machine with a database gets snapshots while processes are killed.
    Snapshots,
    /// Upgrade of all processes to the new program, a downgrade, and another upgrade.
    Upgrade(upgrade::Programs),
    /// This number of power cuts of the whole cluster.
    Power(u64),
    /// Garbage from unauthenticated peers at every socket, for the plan's duration.
    Garbage,
    /// Random faults, and finally a power cut of the whole cluster, from which it must recover unattended.
    Nightly,
}

/// The scenario to run, with its fault filter and duration.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The scenario to run.
    pub scenario: Scenario,
    /// Names of the faults to inject; all if empty.
    pub only: Vec<String>,
    /// Duration of the run.
    pub span: Option<Duration>,
}

/// Result of a test run.
#[derive(Debug)]
pub struct Outcome {
    /// Results for each fault.
    pub table: Table,
    /// The failure, and the directory with its evidence.
    pub failure: Option<(Failure, std::path::PathBuf)>,
    /// Duration of the run.
    pub took: Duration,
    /// For each power cut of the whole cluster: the time until every guest had a reply.
    pub first_io: Vec<Duration>,
}

impl Outcome {
    /// Returns the outcome as JSON.
    pub fn json(&self, seed: u64) -> Value {
        let (low, median, high) = quantiles(&self.first_io);
        json!({
            "seed": seed,
            "took_ms": self.took.as_millis() as u64,
            "faults": self.table.json(),
            "power_cuts": self.first_io.len(),
            "first_io_ms": { "min": low, "median": median, "max": high },
            "failure": self.failure.as_ref().map(|(failure, dir)| json!({
                "kind": failure.kind.name(),
                "words": failure.words,
                "story": failure.story,
                "dir": dir,
            })),
        })
    }
}

/// Returns the minimum, median and maximum in milliseconds.
pub fn quantiles(spans: &[Duration]) -> (u64, u64, u64) {
    let mut millis: Vec<u64> = spans.iter().map(|span| span.as_millis() as u64).collect();
    millis.sort_unstable();
    let at = |index: usize| millis.get(index).copied().unwrap_or(0);
    (at(0), at(millis.len() / 2), at(millis.len().saturating_sub(1)))
}

/// Returns the faults with these names, or all if `only` is empty. The error is the first unknown name. A fault's own
/// name selects only that fault; a name from the catalogue selects all faults of that kind.
pub fn chosen(only: &[String]) -> Result<Vec<&'static Fault>, String> {
    for name in only {
        if !steps::all().any(|fault| fault.name == name || fault.catalogue == name) {
            return Err(name.clone());
        }
    }
    let is_own = |name: &str| steps::all().any(|fault| fault.name == name);
    let means = |name: &String, fault: &Fault| fault.name == name || (fault.catalogue == name && !is_own(name));
    let wanted = |fault: &&Fault| only.is_empty() || only.iter().any(|name| means(name, fault));
    Ok(steps::all().filter(wanted).collect())
}

/// Runs the plan. After a failure, all evidence is kept in the cluster's directory.
pub fn run(mut options: RunOptions, plan: &Plan) -> Outcome {
    if matches!(plan.scenario, Scenario::Rekey | Scenario::Recover) {
        rekey::prepare(&mut options);
    }
    if let Scenario::Upgrade(programs) = &plan.scenario {
        upgrade::prepare(&mut options, programs);
    }
    let begun = Instant::now();
    let dir = options.cluster.dir.clone();
    let mut first_io = Vec::new();
    let mut run = match Run::begin(options) {
        Ok(run) => run,
        Err(failure) => {
            return Outcome {
                table: Table::default(),
                failure: Some((stop::judged(failure), dir)),
                took: begun.elapsed(),
                first_io,
            };
        }
    };
    let result = play(&mut run, plan, begun, &mut first_io).and_then(|()| run.finish());
    let table = run.table.clone();
    let failure = result.err().map(|failure| {
        let failure = stop::judged(failure);
        // Do not delay a requested stop by collecting evidence.
        if failure.kind == FailureKind::Stopped {
            return (failure, dir);
        }
        let dir = run.keep(&failure);
        (failure, dir)
    });
    Outcome {
        table,
        failure,
        took: begun.elapsed(),
        first_io,
    }
}

fn play(run: &mut Run, plan: &Plan, begun: Instant, first_io: &mut Vec<Duration>) -> Result<(), Failure> {
    run.load(CALM)?;
    let faults =
        chosen(&plan.only).map_err(|name| Failure::new(FailureKind::Setup, format!("there is no fault `{name}`")))?;
    let faults: Vec<_> = faults.into_iter().filter(|fault| fault.is_possible(run)).collect();
    let is_over = || plan.span.is_none_or(|span| begun.elapsed() >= span);
    match plan.scenario {
        Scenario::Faults => loop {
            for fault in &faults {
                fault.step(run)?;
                if plan.span.is_some() && is_over() {
                    return Ok(());
                }
            }
            if is_over() {
                return Ok(());
            }
        },
        Scenario::Random | Scenario::Nightly => {
            let named = !plan.only.is_empty();
            let faults: Vec<_> = faults
                .into_iter()
                .filter(|fault| named || !LONG.contains(&fault.name))
                .collect();
            while !is_over() {
                let fault = *run.rng.pick(&faults);
                fault.step(run)?;
            }
            if plan.scenario == Scenario::Nightly {
                power_cut(run, first_io)?;
            }
            Ok(())
        }
        Scenario::Garbage => {
            let span = plan.span.unwrap_or(GARBAGE_SPAN);
            run.step("garbage", Some(steps::PAUSE_MAX), |run| {
                foreign::unauthenticated_peers(run, span)
            })
            .map(drop)
        }
        Scenario::Snapshots => snapshots::play(run, is_over),
        Scenario::Recover => recover::play(run, is_over),
        Scenario::Rekey => rekey::play(run, is_over),
        Scenario::Upgrade(ref programs) => upgrade::play(run, programs),
        Scenario::Power(cuts) => {
            for _ in 0..cuts {
                power_cut(run, first_io)?;
                if plan.span.is_some() && is_over() {
                    break;
                }
            }
            Ok(())
        }
    }
}

/// Cuts the power of the whole cluster at a random moment under load, and restarts all processes in random order.
pub fn power_cut(run: &mut Run, first_io: &mut Vec<Duration>) -> Result<(), Failure> {
    let recovery = run.step("power-cut", None, cut)?;
    first_io.push(recovery.first_io);
    run.timeline.note(format!(
        "   power cut {}: all guests were answered {:.2} s after the last process was started",
        first_io.len(),
        recovery.first_io.as_secs_f64()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_selected_by_own_name_or_catalogue_name() {
        let names = |only: &[&str]| {
            let only: Vec<String> = only.iter().map(ToString::to_string).collect();
            chosen(&only).map(|faults| faults.len())
        };
        assert_eq!(names(&[]), Ok(steps::all().count()));
        assert_eq!(names(&["kill-meta-leader"]), Ok(1));
        assert_eq!(names(&["kill-meta"]), Ok(3));
        assert_eq!(names(&["kill-node"]), Ok(1), "a fault's own name comes first");
        assert_eq!(names(&["zombie", "nonsense"]), Err("nonsense".to_string()));
        assert!(LONG.iter().all(|name| steps::all().any(|fault| fault.name == *name)));
    }

    #[test]
    fn quantiles_of_empty_sample_are_zero() {
        let millis = |count: &[u64]| {
            count
                .iter()
                .map(|count| Duration::from_millis(*count))
                .collect::<Vec<_>>()
        };
        assert_eq!(quantiles(&[]), (0, 0, 0));
        assert_eq!(quantiles(&millis(&[5, 1, 3])), (1, 3, 5));
    }
}
