//! The result of a run: the counts of its steps, and its findings.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

use super::commands;
use super::limits::{FINDINGS_MAX, JUDGED_STEPS_MIN, LEFTOVER_BYTES_MAX};
use crate::live::report::{Failure, FailureKind};

#[derive(Clone, Copy, Default, Debug)]
struct Count {
    steps: u64,
    successes: u64,
    longest: Duration,
}

/// The result of a run. It prints as a table of the commands, followed by the findings.
#[derive(Debug)]
pub struct Tally {
    commands: BTreeMap<String, Count>,
    faults: Vec<&'static str>,
    findings: Vec<Failure>,
    findings_dropped: u64,
}

impl Default for Tally {
    fn default() -> Tally {
        let names = commands::names().into_iter();
        Tally {
            commands: names.map(|name| (name.to_string(), Count::default())).collect(),
            faults: Vec::new(),
            findings: Vec::new(),
            findings_dropped: 0,
        }
    }
}

impl Tally {
    /// Returns all findings, in the order in which they were made.
    pub fn findings(&self) -> &[Failure] {
        &self.findings
    }

    /// Returns the most serious kind of finding, which is the one with the lowest exit code.
    pub fn worst(&self) -> Option<FailureKind> {
        self.findings
            .iter()
            .map(|it| it.kind)
            .min_by_key(|kind| kind.exit_code())
    }

    /// Returns the result as JSON.
    pub fn json(&self, seed: u64) -> Value {
        let count =
            |it: &Count| json!({"steps": it.steps, "successes": it.successes, "longest_s": it.longest.as_secs_f64()});
        let finding = |it: &Failure| json!({"kind": it.kind.name(), "message": it.words, "story": it.story});
        json!({
            "seed": seed,
            "total": count(&self.total()),
            "commands": Value::from_iter(self.commands.iter().map(|(name, it)| (name.clone(), count(it)))),
            "faults": self.faults,
            "findings": Value::from_iter(self.findings.iter().map(finding)),
            "findings_dropped": self.findings_dropped,
        })
    }

    pub(super) fn count_step(&mut self, command: &str, is_ok: bool, took: Duration) {
        if let Some(count) = self.commands.get_mut(command) {
            count.steps += 1;
            count.successes += u64::from(is_ok);
            count.longest = count.longest.max(took);
        }
    }

    pub(super) fn count_fault(&mut self, name: &'static str) {
        self.faults.push(name);
    }

    pub(super) fn add(&mut self, finding: Failure) {
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(finding);
        } else {
            self.findings_dropped += 1;
        }
    }

    /// Adds a finding if most steps have failed, because a cluster that refuses everything breaks no other promise.
    pub(super) fn check_successes(&mut self) {
        let Count { steps, successes, .. } = self.total();
        if steps >= JUDGED_STEPS_MIN && successes * 2 < steps {
            let words = format!("only {successes} of {steps} steps have succeeded");
            self.add(Failure::new(FailureKind::Operation, words));
        }
    }

    fn total(&self) -> Count {
        self.commands.values().fold(Count::default(), |sum, it| Count {
            steps: sum.steps + it.steps,
            successes: sum.successes + it.successes,
            longest: sum.longest.max(it.longest),
        })
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| {:<22} | steps | successes | longest |", "command")?;
        writeln!(f, "|{:-<24}|------:|----------:|--------:|", "")?;
        let total = self.total();
        let rows = self.commands.iter().map(|(name, count)| (name.as_str(), count));
        for (name, it) in rows.chain([("all", &total)]) {
            let seconds = it.longest.as_secs_f64();
            writeln!(
                f,
                "| {name:<22} | {:>5} | {:>9} | {seconds:>5.1} s |",
                it.steps, it.successes
            )?;
        }
        writeln!(f, "faults: {}", self.faults.join(", "))?;
        let never = self.commands.iter().filter(|(_, count)| count.successes == 0);
        let never = Vec::from_iter(never.map(|(name, _)| name.as_str()));
        if !never.is_empty() {
            writeln!(f, "never succeeded: {}", never.join(", "))?;
        }
        for (number, finding) in (1..).zip(&self.findings) {
            writeln!(f, "finding {number}: {finding}")?;
        }
        if self.findings_dropped > 0 {
            writeln!(f, "{} more findings are only in timeline.txt", self.findings_dropped)?;
        }
        Ok(())
    }
}

/// Checks that `what`, which is empty again, uses about as much space as when it was new.
pub(super) fn check_space(what: &str, new_bytes: u64, bytes: u64) -> Result<(), String> {
    if bytes <= new_bytes + LEFTOVER_BYTES_MAX {
        return Ok(());
    }
    Err(format!(
        "{what} still uses {} KiB, against {} KiB when new",
        bytes >> 10,
        new_bytes >> 10
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_fails_once_fewer_than_half_of_its_steps_have_succeeded() {
        let mut tally = Tally::default();
        (0..JUDGED_STEPS_MIN).for_each(|step| tally.count_step("volume copy", step.is_multiple_of(2), Duration::ZERO));
        tally.check_successes();
        assert_eq!(tally.worst(), None);
        tally.count_step("volume clone", false, Duration::ZERO);
        tally.check_successes();
        assert_eq!(tally.worst(), Some(FailureKind::Operation));
        let text = tally.to_string();
        let never = text.lines().find(|line| line.starts_with("never")).unwrap();
        assert!(
            never.contains("volume clone") && !never.contains("volume copy"),
            "{text}"
        );
    }

    #[test]
    fn space_that_is_not_back_is_a_finding() {
        assert_eq!(check_space("a", 36 << 10, 200 << 10), Ok(()));
        assert!(check_space("a", 36 << 10, 10 << 20).is_err());
    }
}
