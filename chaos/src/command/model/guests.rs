//! The part of `chaos model` that runs the guest fencing model ("one disk, one guest").

use cairn_chaos::model::guests::{Found, RULES, Rule, search};
use serde_json::{Value, json};

use super::ModelArgs;

/// The name of this model for `--scope`.
pub(super) const SCOPE: &str = "guests";
/// Maximum number of random walks in which a disabled rule must cause a violation.
const HUNT_WALKS: u64 = 100_000;
/// The number of walks that `--walks` requests is divided by this, because this model's walks are slow.
const WALKS_DIVISOR: u64 = 5;

pub(super) fn list() {
    super::list_rules(SCOPE, RULES);
}

fn hunt(args: &ModelArgs, rule: Rule) -> Option<Found> {
    search(args.seed..args.seed.saturating_add(HUNT_WALKS), Some(rule))
}

/// Disables the rule `name`, and prints a counterexample. Returns whether there is one, or `None` if this model has no
/// such rule.
pub(super) fn without(args: &ModelArgs, name: &str) -> Option<bool> {
    let (rule, _, left_out) = RULES.iter().find(|(_, known, _)| *known == name)?;
    let story = hunt(args, *rule).map(|found| found.story);
    match &story {
        _ if args.json => println!(
            "{}",
            json!({ "without": name, "found": story.is_some(), "story": story })
        ),
        Some(story) => println!("if {left_out}:\n  {}", story.join("\n  ")),
        None => println!("if {left_out}: nothing goes wrong in {HUNT_WALKS} walks"),
    }
    Some(story.is_some())
}

/// Takes random walks with all rules, then without each one. Returns whether the invariants hold and every rule proved
/// necessary, and the results as JSON.
pub(super) fn check(args: &ModelArgs) -> (bool, Value) {
    let walks = args.walks.div_ceil(WALKS_DIVISOR);
    let broken = search(args.seed..args.seed.saturating_add(walks), None);
    let broken = broken.map(|found| {
        (
            found.seed,
            format!("walk {}:\n    {}", found.seed, found.story.join("\n    ")),
        )
    });
    let harm = |rule| hunt(args, rule).and_then(|found| Some(format!("walk {}: {}", found.seed, found.story.last()?)));
    let hunts = RULES.iter().map(|(rule, name, _)| (*name, harm(*rule)));
    super::report_walks(args, SCOPE, walks, broken, hunts.collect())
}
