//! Validates the live tests with deliberately planted bugs. Each bug has a scenario that must detect it within a time
//! limit, and that must find nothing in a correct program. The program is built with the feature `canary`, and its
//! environment selects which bug is enabled, if any.

use std::time::Duration;

use cairn_proto::planted::Planted;

use super::report::FailureKind;
use super::scenario::{Plan, Scenario};

/// A deliberately planted bug, the faults that should expose it, and the failures that it may cause.
#[derive(Clone, Copy, Debug)]
pub struct Hunt {
    /// The bug.
    pub bug: Planted,
    /// The faults that expose the bug. They are drawn at random.
    pub faults: &'static [&'static str],
    /// The kinds of failure that the bug may cause.
    pub shows_as: &'static [FailureKind],
}

/// Maximum time to search for a bug. It is long because `generation-ignored` is detected in only about one of seven
/// rounds of 10 s.
pub const BOUND: Duration = Duration::from_secs(720);
/// Time for which the same faults run against a program without the bug.
pub const SOUND: Duration = Duration::from_secs(90);

/// The hunts for all planted bugs.
pub const HUNTS: &[Hunt] = &[
    Hunt {
        bug: Planted::AckBeforeFlush,
        faults: &["power-cut-lose-all"],
        shows_as: &[FailureKind::Data],
    },
    Hunt {
        bug: Planted::GenerationIgnored,
        faults: &["zombie"],
        shows_as: &[FailureKind::Data],
    },
    Hunt {
        bug: Planted::NameOfRun,
        faults: &["zombie"],
        shows_as: &[FailureKind::Data],
    },
    Hunt {
        bug: Planted::SkipReconcile,
        faults: &["take-over-again", "kill-all", "power-cut"],
        shows_as: &[FailureKind::Data],
    },
    Hunt {
        bug: Planted::ChecksumUnverified,
        faults: &["corrupt-all"],
        shows_as: &[FailureKind::GuestError, FailureKind::Data, FailureKind::Unhealed],
    },
    Hunt {
        bug: Planted::AnswerUnverified,
        faults: &["corrupt-node"],
        shows_as: &[FailureKind::Data],
    },
    Hunt {
        bug: Planted::NodesObeyEmptyServer,
        faults: &["empty-meta"],
        shows_as: &[FailureKind::Died, FailureKind::Stall],
    },
];

impl Hunt {
    /// The hunt for this bug.
    pub fn of(bug: &str) -> Option<&'static Hunt> {
        HUNTS.iter().find(|hunt| hunt.bug.name() == bug)
    }

    /// Returns the plan that runs the hunt's faults for `span`.
    pub fn plan(&self, span: Duration) -> Plan {
        Plan {
            scenario: Scenario::Random,
            only: self.faults.iter().map(ToString::to_string).collect(),
            span: Some(span),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::scenario::chosen;

    #[test]
    fn search_plan_of_each_planted_bug_names_only_existing_faults() {
        for hunt in HUNTS {
            let faults = chosen(&hunt.plan(BOUND).only).map(|faults| faults.len());
            assert!(faults.is_ok_and(|count| count >= hunt.faults.len()), "{}", hunt.bug);
        }
    }
}
