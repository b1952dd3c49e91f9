//! Collects the measurements of a production-scale run, and checks them against their limits.

use std::fmt;

use serde_json::{Value, json};

use crate::live::report::{Failure, FailureKind, Timeline};

/// One measured value, with its optional upper limit.
#[derive(Clone, Debug)]
struct Figure {
    step: &'static str,
    /// Name of the measurement, which ends with its unit.
    name: &'static str,
    value: f64,
    max: Option<f64>,
}

impl Figure {
    fn is_over(&self) -> bool {
        self.max.is_some_and(|max| self.value > max)
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounded = |value: f64| (value * 100.0).round() / 100.0;
        write!(f, "{:<24} {:<28} {:>10}", self.step, self.name, rounded(self.value))?;
        match self.max {
            Some(max) if self.is_over() => write!(f, "   MORE THAN {}", rounded(max)),
            Some(max) => write!(f, "   at most {}", rounded(max)),
            None => Ok(()),
        }
    }
}

/// All measurements of a run. A value over its limit does not abort the run, so that one run reports every violation.
pub struct Figures {
    /// Log of the run's events.
    pub timeline: Timeline,
    step: &'static str,
    all: Vec<Figure>,
}

impl Figures {
    /// Creates an empty set of measurements.
    pub fn new(timeline: Timeline) -> Figures {
        let step = "";
        let all = Vec::new();
        Figures { timeline, step, all }
    }

    /// Assigns the following measurements to `step`.
    pub fn begin(&mut self, step: &'static str) {
        self.timeline.note(format!("== {step}"));
        self.step = step;
    }

    /// Records a value that has no limit. Durations are always recorded this way, because they depend on the machine.
    pub fn report(&mut self, name: &'static str, value: f64) {
        self.push(name, value, None);
    }

    /// Records a count that must not exceed `max`.
    pub fn judge(&mut self, name: &'static str, value: f64, max: f64) {
        self.push(name, value, Some(max));
    }

    fn push(&mut self, name: &'static str, value: f64, max: Option<f64>) {
        let step = self.step;
        let figure = Figure { step, name, value, max };
        self.timeline.note(&figure);
        self.all.push(figure);
    }

    /// Checks that all counts are within their limits.
    ///
    /// # Errors
    /// Lists the counts that exceed their limits.
    pub fn verdict(&self) -> Result<(), Failure> {
        let over = self.all.iter().filter(|figure| figure.is_over());
        let story: Vec<String> = over.map(ToString::to_string).collect();
        if story.is_empty() {
            return Ok(());
        }
        let failure = Failure::new(FailureKind::Cost, "counts are out of bounds");
        Err(Failure { story, ..failure })
    }

    /// Returns the measurements as a JSON array.
    pub fn json(&self) -> Value {
        let object = |it: &Figure| json!({"step": it.step, "name": it.name, "value": it.value, "max": it.max});
        self.all.iter().map(object).collect()
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.iter().try_for_each(|figure| writeln!(f, "{figure}"))
    }
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_fails_only_if_a_checked_measurement_exceeds_its_limit() {
        let dir = tempfile::tempdir().unwrap();
        let mut figures = Figures::new(Timeline::new(dir.path(), false));
        figures.report("first_answer_s", 1e9);
        figures.judge("ejections", 0.0, 0.0);
        assert!(figures.verdict().is_ok());
        figures.judge("opening_read_mib", 513.0, 512.0);
        assert_eq!(figures.verdict().unwrap_err().story.len(), 1);
    }
}
