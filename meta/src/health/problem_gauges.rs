//! Publishes the metric `cairn_meta_problem`, from which all alerts are derived.

use std::collections::BTreeMap;

use cairn_api::ProblemCode;
use cairn_api::admin::Problem;

use crate::limits::PROBLEM_VOLUMES_MAX;

/// The current series of the metric, by code, severity and subject. A series with a subject exists only while its
/// handle is kept here.
#[derive(Default, Debug)]
pub(crate) struct ProblemGauges {
    series: BTreeMap<[String; 3], metrics::Gauge>,
    /// Whether each code has its series without a subject. Those series are permanent, so they are created only once.
    has_all_codes: bool,
}

impl ProblemGauges {
    /// Replaces all series by those of `problems`.
    pub(crate) fn publish<'a>(&mut self, problems: impl Iterator<Item = &'a Problem>) {
        const NAME: &str = "cairn_meta_problem";
        let mut counts = count(problems);
        if !std::mem::replace(&mut self.has_all_codes, true) {
            for code in ProblemCode::ALL {
                counts.entry((code.as_str(), code.severity().as_str(), "")).or_default();
            }
        }
        let series = counts.into_iter().map(|((code, severity, subject), count)| {
            let key = [code, severity, subject].map(String::from);
            let code = code.to_string();
            let gauge = match subject {
                "" => metrics::gauge!(NAME, "code" => code, "severity" => severity),
                _ => metrics::gauge!(NAME, "code" => code, "severity" => severity, "subject" => subject.to_string()),
            };
            gauge.set(count);
            (key, gauge)
        });
        let previous = std::mem::replace(&mut self.series, series.collect());
        for (_, gauge) in previous.iter().filter(|(key, _)| !self.series.contains_key(*key)) {
            gauge.set(0);
        }
    }
}

/// Counts `problems` by code, severity and subject. A problem that lists volumes counts once for each of them, and
/// once without a subject if that list may be cut.
fn count<'a>(problems: impl Iterator<Item = &'a Problem>) -> BTreeMap<(&'a str, &'static str, &'a str), u32> {
    let mut counts = BTreeMap::new();
    for problem in problems {
        let is_covered = (1..PROBLEM_VOLUMES_MAX).contains(&problem.volumes.len());
        for subject in problem.volumes.iter().chain((!is_covered).then_some(&problem.subject)) {
            let series = (problem.code.as_str(), problem.severity().as_str(), subject.as_str());
            *counts.entry(series).or_default() += 1;
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_gauge_is_labelled_by_subject_or_by_a_limited_number_of_volumes() {
        let subjects = |problem: Problem| {
            let counts = count([&problem].into_iter());
            Vec::from_iter(counts.keys().map(|(.., subject)| subject.to_string()))
        };
        let degraded = |volumes: usize| Problem {
            volumes: (0..volumes).map(|number| format!("v{number}")).collect(),
            ..Problem::new(ProblemCode::VolumesDegraded, "")
        };
        assert_eq!(subjects(Problem::new(ProblemCode::NodeDown, "").about("n1")), ["n1"]);
        assert_eq!(subjects(degraded(0)), [""]);
        assert_eq!(subjects(degraded(2)), ["v0", "v1"]);
        assert_eq!(subjects(degraded(PROBLEM_VOLUMES_MAX))[..2], ["", "v0"]);
    }
}
