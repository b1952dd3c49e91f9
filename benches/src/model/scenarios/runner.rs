//! Runs the commands of scenarios, and judges and prints their rows.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, ensure};

use super::{Scenario, Selection};
use crate::model::figures::Figures;
use crate::model::script::Script;

/// The rates that rows are compared with. Each line has the requests a second of a stream, the name of the stream, and
/// a command whose last step it belongs to, separated by tabs.
const REFERENCE: &str = include_str!("reference.tsv");

/// The values that the figure of a row may have.
#[derive(Clone, Copy)]
pub(super) enum Bound {
    AtLeast(f64),
    AtMost(f64),
    /// The figure is only reported.
    None,
}

impl Bound {
    /// A figure that is not finite comes from a measurement without requests, and misses any bound.
    fn allows(self, figure: f64) -> bool {
        figure.is_finite()
            && match self {
                Bound::AtLeast(min) => figure >= min,
                Bound::AtMost(max) => figure <= max,
                Bound::None => true,
            }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bound::AtLeast(min) => write!(f, "≥ {min}"),
            Bound::AtMost(max) => write!(f, "≤ {max}"),
            Bound::None => f.write_str("none"),
        }
    }
}

pub(super) struct Runner {
    selection: Selection,
    scenario: &'static str,
    /// The figures of each step of the commands that have run. Several rows share a command.
    results: BTreeMap<String, Vec<Figures>>,
    /// The lines of a new `reference.tsv`.
    recorded: Vec<String>,
    rows: usize,
    failures: Vec<String>,
}

impl Runner {
    /// Prints the head of the table.
    pub(super) fn new(selection: Selection) -> Runner {
        println!("| scenario | row | figure | bound | |\n|---|---|---:|---|---|");
        Runner {
            selection,
            scenario: "",
            results: BTreeMap::new(),
            recorded: Vec::new(),
            rows: 0,
            failures: Vec::new(),
        }
    }

    /// Runs a scenario. An error ends only this scenario.
    pub(super) fn run_scenario(&mut self, name: &'static str, scenario: Scenario) {
        self.scenario = name;
        if let Err(error) = scenario(self) {
            println!("| {name} | {error:#} | | | FAILED |");
            self.failures.push(name.to_string());
        }
    }

    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        self.recorded.iter().for_each(|line| println!("{line}"));
        self.failures.dedup();
        ensure!(
            self.failures.is_empty(),
            "these scenarios have failed or missed a bound: {}; --verbose prints their commands",
            self.failures.join(", ")
        );
        ensure!(self.rows > 0, "no row contains `{}`", self.selection.rows);
        Ok(())
    }

    pub(super) fn scale(&self) -> f64 {
        self.selection.scale
    }

    /// Computes and prints a row, if it is selected.
    pub(super) fn row(
        &mut self,
        name: &str,
        bound: Bound,
        figure: impl FnOnce(&mut Runner) -> anyhow::Result<f64>,
    ) -> anyhow::Result<()> {
        if !name.contains(&self.selection.rows) {
            return Ok(());
        }
        let figure = figure(self)?;
        let is_met = bound.allows(figure);
        let verdict = if is_met { "ok" } else { "MISSED" };
        let digits = if figure < 1000.0 { 3 } else { 0 };
        println!(
            "| {} | {name} | {figure:.digits$} | {bound} | {verdict} |",
            self.scenario
        );
        self.rows += 1;
        if !is_met {
            self.failures.push(self.scenario.to_string());
        }
        Ok(())
    }

    /// Returns the figures of each step of `command`.
    pub(super) fn steps(&mut self, command: &str) -> anyhow::Result<&[Figures]> {
        if !self.results.contains_key(command) {
            let is_verbose = self.selection.verbose;
            if is_verbose {
                println!("    model {command}");
            }
            let mut steps = Vec::new();
            Script::from_command(command)?.run(|step, figures| {
                if is_verbose {
                    println!("      {}", figures.line(step));
                }
                steps.push(figures);
            })?;
            self.results.insert(command.to_string(), steps);
        }
        Ok(&self.results[command])
    }

    /// Returns the figures of the last step of `command`.
    pub(super) fn last_step(&mut self, command: &str) -> anyhow::Result<&Figures> {
        self.steps(command)?.last().context("a command has no steps")
    }

    /// Returns the requests a second of the stream at `position` in the last step of `command`.
    pub(super) fn iops(&mut self, command: &str, position: usize) -> anyhow::Result<f64> {
        Ok(self.last_step(command)?.iops(position))
    }

    /// Returns the same rate as [`iops`](Self::iops), divided by its reference.
    pub(super) fn part_of_reference(&mut self, command: &str, position: usize) -> anyhow::Result<f64> {
        let iops = self.iops(command, position)?;
        let key = format!("{}\t{command}", self.last_step(command)?.streams[position].text);
        if self.selection.record {
            self.recorded.push(format!("{iops:.1}\t{key}"));
            return Ok(1.0);
        }
        let mut lines = REFERENCE.lines().filter_map(|line| line.split_once('\t'));
        let (reference, _) = lines
            .find(|(_, line_key)| *line_key == key)
            .with_context(|| format!("`reference.tsv` has no rate for `{command}`: see --record"))?;
        Ok(iops / reference.parse::<f64>()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(scenario: Scenario) -> anyhow::Result<()> {
        let mut runner = Runner::new(Selection {
            list: false,
            only: Vec::new(),
            rows: String::new(),
            scale: 1.0,
            verbose: false,
            record: false,
        });
        runner.run_scenario("trial", scenario);
        runner.finish()
    }

    #[test]
    fn a_run_fails_unless_it_has_rows_and_all_meet_their_bounds() {
        outcome(|runner| runner.row("row", Bound::AtLeast(0.5), |_| Ok(0.5))).unwrap();
        outcome(|runner| runner.row("row", Bound::AtMost(0.0), |_| Ok(0.0))).unwrap();
        outcome(|runner| runner.row("row", Bound::AtLeast(0.5), |_| Ok(0.49))).unwrap_err();
        outcome(|runner| runner.row("row", Bound::AtMost(12.0), |_| Ok(12.1))).unwrap_err();
        outcome(|runner| runner.row("row", Bound::AtLeast(0.5), |_| Ok(f64::INFINITY))).unwrap_err();
        outcome(|runner| runner.row("row", Bound::None, |runner| runner.iops("--gib 0 fill", 0))).unwrap_err();
        outcome(|_| Ok(())).unwrap_err();
    }

    #[test]
    fn each_reference_measurement_has_a_positive_rate_and_a_valid_command() {
        assert!(REFERENCE.lines().count() > 0);
        for line in REFERENCE.lines() {
            let fields: Vec<&str> = line.split('\t').collect();
            assert!(fields[0].parse::<f64>().unwrap() > 0.0, "{line}");
            let script = Script::from_command(fields[2]).unwrap();
            assert!(script.steps.last().unwrap().text.contains(fields[1]), "{line}");
        }
    }
}
