//! Compares counts with those that an earlier run has recorded in a file, so that the data path can't get more costly
//! unnoticed. A count that falls must be recorded too: otherwise a later change could use up the gain. A count that
//! misses its goal fails, and can't be recorded.
//!
//! The file has a line `# compiler: VERSION, ARCHITECTURE`, and then a name and a value on each line, separated by a
//! tab.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};
use cairn_testkit::tools;

const COMPILER_PREFIX: &str = "# compiler: ";

/// The options of a bench whose counts are recorded.
#[derive(clap::Args, Debug)]
pub struct RatchetOptions {
    /// Fail if a count differs from the one in this file. Compare only builds of the same profile.
    #[arg(long, value_name = "FILE")]
    pub ratchet: Option<PathBuf>,
    /// Write the counts that differ to that file, instead of failing. Each must still meet its goal.
    #[arg(long, requires = "ratchet")]
    pub record: bool,
}

/// One measured count.
#[derive(Clone, Debug)]
pub struct Count {
    /// The name of the count in the ratchet's file.
    pub name: String,
    /// The measured value.
    pub value: f64,
    /// How far the count may be from the recorded value.
    pub tolerance: Tolerance,
    /// The maximum that the count should have, if there is one.
    pub goal: Option<f64>,
}

impl Count {
    /// Describes the count if it misses its goal. Runs of one build differ by up to a third in a noisy count, so such
    /// a count may be that much above its goal.
    fn missed_goal(&self) -> Option<String> {
        let margin = match self.tolerance {
            Tolerance::Noisy => 4.0 / 3.0,
            Tolerance::Exact | Tolerance::Steady | Tolerance::NearZero => 1.0,
        };
        let Count { name, value, .. } = self;
        let goal = self.goal.filter(|goal| *value > goal * margin)?;
        Some(format!("{name}: MISSES its goal of {goal}, with {value:.3}"))
    }
}

/// How well a count repeats between runs and between machines.
#[derive(Clone, Copy, Debug)]
pub enum Tolerance {
    /// The count does not depend on timing, and may differ by 2 %.
    Exact,
    /// The count depends little on timing, and may differ by 5 %.
    Steady,
    /// The count is steady but for a small remainder, which may be all of it. It may differ by 5 %, plus 0.05.
    NearZero,
    /// The count depends on the scheduling of threads, and may differ by a factor of 1.5, plus 0.2 near zero.
    Noisy,
}

impl Tolerance {
    /// Whether `high` is more than chance can make of `low`.
    fn is_exceeded(self, low: f64, high: f64) -> bool {
        high > match self {
            Tolerance::Exact => low * 1.02,
            Tolerance::Steady => low * 1.05,
            Tolerance::NearZero => low * 1.05 + 0.05,
            Tolerance::Noisy => low * 1.5 + 0.2,
        }
    }
}

impl RatchetOptions {
    /// Compares or records the counts of `program`, as the options say.
    ///
    /// # Errors
    /// The file can't be read or written, a count misses its goal, or a count differs and `--record` is not given.
    pub fn apply(&self, program: &Path, counts: &[Count]) -> anyhow::Result<()> {
        self.apply_to(program, counts, |_| true)
    }

    /// Compares the counts of a run that has measured only some of the recorded ones.
    ///
    /// # Errors
    /// Those of [`apply`](Self::apply). Or `--record` is given, which would drop the other counts.
    pub fn compare_some(&self, program: &Path, counts: &[Count]) -> anyhow::Result<()> {
        ensure!(!self.record, "only a complete run can be recorded");
        self.apply_to(program, counts, |name| counts.iter().any(|count| count.name == name))
    }

    /// Like `apply`, but ignores the recorded counts whose names `is_expected` rejects.
    fn apply_to(&self, program: &Path, counts: &[Count], is_expected: impl Fn(&str) -> bool) -> anyhow::Result<()> {
        let Some(path) = &self.ratchet else { return Ok(()) };
        let name = path.display();
        let text = match self.record && !path.exists() {
            true => String::new(),
            false => fs::read_to_string(path).with_context(|| format!("can't read {name}"))?,
        };
        let mut recorded = Recorded::parse(&text).with_context(|| format!("{name} is malformed"))?;
        recorded.values.retain(|name, _| is_expected(name));
        let compiler = compiler_of(program)?;
        let changes = recorded.changes(counts);
        let missed = Vec::from_iter(counts.iter().filter_map(Count::missed_goal));
        changes.iter().chain(&missed).for_each(|line| println!("{line}"));
        ensure!(
            missed.is_empty(),
            "some counts miss their goals. Other load on the machine raises the counts of real processes"
        );
        if self.record {
            let text = recorded.updated(&compiler, counts);
            return fs::write(path, text).with_context(|| format!("can't write {name}"));
        }
        if compiler != recorded.compiler {
            println!(
                "The recorded counts are of {}, and these are of {compiler}. To tell a change of the code from one of \
                 the compiler, record the counts of the last good commit first.",
                recorded.compiler
            );
        }
        ensure!(
            changes.is_empty(),
            "the counts differ from those in {name}. If that is intended, add --record to this command. Other \
             load on the machine raises the counts of real processes"
        );
        println!("All {} counts match those in {name}.", counts.len());
        Ok(())
    }
}

/// The contents of a ratchet's file.
#[derive(Default, Debug)]
struct Recorded {
    compiler: String,
    values: BTreeMap<String, f64>,
}

impl Recorded {
    fn parse(text: &str) -> anyhow::Result<Recorded> {
        let mut recorded = Recorded::default();
        for line in text.lines() {
            if let Some(compiler) = line.strip_prefix(COMPILER_PREFIX) {
                recorded.compiler = compiler.to_string();
                continue;
            }
            let entry = line.split_once('\t');
            let entry = entry.and_then(|(name, value)| Some((name.to_string(), value.parse().ok()?)));
            recorded
                .values
                .extend([entry.with_context(|| format!("no name and value in `{line}`"))?]);
        }
        Ok(recorded)
    }

    /// Returns the recorded value, if the count is within its tolerance of it.
    fn matching(&self, count: &Count) -> Option<f64> {
        let old = *self.values.get(&count.name)?;
        (!count.tolerance.is_exceeded(old.min(count.value), old.max(count.value))).then_some(old)
    }

    /// Describes each count that has changed, is new, or was not measured.
    fn changes(&self, counts: &[Count]) -> Vec<String> {
        let changed = counts.iter().filter(|count| self.matching(count).is_none());
        let changed = changed.map(|Count { name, value, .. }| match self.values.get(name) {
            Some(old) if old < value => format!("{name}: has RISEN from {old} to {value:.3}"),
            Some(old) => format!("{name}: has fallen from {old} to {value:.3}"),
            None => format!("{name}: is new, with {value:.3}"),
        });
        let missing = self.values.keys();
        let missing = missing.filter(|name| counts.iter().all(|count| count.name != **name));
        Vec::from_iter(changed.chain(missing.map(|name| format!("{name}: was not measured"))))
    }

    /// Returns the new contents of the file. A count within its tolerance keeps its value, so that many small rises
    /// add up to a failure.
    fn updated(&self, compiler: &str, counts: &[Count]) -> String {
        let line = |count: &Count| {
            let value = self.matching(count).unwrap_or(count.value);
            format!("{}\t{value:.3}\n", count.name)
        };
        format!(
            "{COMPILER_PREFIX}{compiler}\n{}",
            String::from_iter(counts.iter().map(line))
        )
    }
}

/// Returns the version of the compiler that has built `program`, and the architecture.
fn compiler_of(program: &Path) -> anyhow::Result<String> {
    let comments = tools::run("readelf", &["--string-dump=.comment", &program.to_string_lossy()]);
    let comments = comments.map_err(|error| anyhow!("{error} (package binutils)"))?;
    let version = comments.lines().find_map(|line| line.split_once("rustc version "));
    let (_, version) = version.with_context(|| format!("{} does not name its compiler", program.display()))?;
    Ok(format!("rustc {version}, {}", std::env::consts::ARCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steady(values: &[(&str, f64)]) -> Vec<Count> {
        let count = |(name, value): &(&str, f64)| Count {
            name: name.to_string(),
            value: *value,
            tolerance: Tolerance::Steady,
            goal: None,
        };
        values.iter().map(count).collect()
    }

    #[test]
    fn count_that_rises_falls_appears_or_vanishes_is_reported() {
        let recorded = Recorded::parse("# compiler: a\nsame\t10\nup\t13.7\ndown\t10\ngone\t1\n").unwrap();
        let counts = steady(&[("same", 10.4), ("up", 14.7), ("down", 9.0), ("new", 2.0)]);
        let expected = [
            "up: has RISEN from 13.7 to 14.700",
            "down: has fallen from 10 to 9.000",
            "new: is new, with 2.000",
            "gone: was not measured",
        ];
        assert_eq!(recorded.changes(&counts), expected);
    }

    fn with_goal(name: &str, value: f64, tolerance: Tolerance, goal: f64) -> Count {
        Count {
            name: name.to_string(),
            value,
            tolerance,
            goal: Some(goal),
        }
    }

    #[test]
    fn count_above_its_goal_is_reported_and_only_a_noisy_one_has_a_margin() {
        let counts = [
            with_goal("met", 10.0, Tolerance::Steady, 10.0),
            with_goal("steady", 10.2, Tolerance::Steady, 10.0),
            with_goal("noise", 13.0, Tolerance::Noisy, 10.0),
            with_goal("beyond", 14.0, Tolerance::Noisy, 10.0),
            with_goal("lane", 0.008, Tolerance::NearZero, 0.005),
        ];
        let expected = [
            "steady: MISSES its goal of 10, with 10.200",
            "beyond: MISSES its goal of 10, with 14.000",
            "lane: MISSES its goal of 0.005, with 0.008",
        ];
        assert_eq!(Vec::from_iter(counts.iter().filter_map(Count::missed_goal)), expected);
    }

    #[test]
    fn recording_does_not_absorb_a_rise_within_the_tolerance() {
        let recorded = Recorded::parse("# compiler: a\ncopies\t10\nsleeps\t10\n").unwrap();
        let text = recorded.updated("b", &steady(&[("copies", 10.4), ("sleeps", 5.0)]));
        assert_eq!(text, "# compiler: b\ncopies\t10.000\nsleeps\t5.000\n");
    }
}
