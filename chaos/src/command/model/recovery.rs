//! The part of `chaos model` that runs the model of recovery from lost metadata.

use cairn_chaos::model::recovery::rules::Rule;
use cairn_chaos::model::recovery::{play, tell, walk};
use serde_json::{Value, json};

use super::ModelArgs;

/// The name of this model for `--scope`.
pub(super) const SCOPE: &str = "recovery";
/// The number of walks that `--walks` requests is multiplied by this, because this model's walks are short.
const WALKS_FACTOR: u64 = 5;

pub(super) fn list() {
    println!("rules of the scope `{SCOPE}`:");
    for rule in Rule::ALL {
        println!("  {:<27} {}", rule.name(), rule.says());
    }
}

/// Runs the scenario of the rule `name` with that rule disabled, and prints it. Returns whether it violates an
/// invariant, or `None` if this model has no such rule.
pub(super) fn without(args: &ModelArgs, name: &str) -> Option<bool> {
    let rule = Rule::named(name)?;
    let broken = play(&rule.story(), Some(rule)).err();
    if args.json {
        println!(
            "{}",
            json!({ "without": name, "found": broken.is_some(), "broken": broken })
        );
    } else {
        println!(
            "without the rule: {}\n{}",
            rule.says(),
            tell(&rule.story(), Some(rule)).join("\n")
        );
    }
    Some(broken.is_some())
}

/// Runs each rule's scenario with and without the rule, and takes random walks. Returns whether the invariants hold and
/// every rule proved necessary, and the results as JSON.
pub(super) fn check(args: &ModelArgs) -> (bool, Value) {
    let is_needed = |rule: Rule| play(&rule.story(), None).is_ok() && play(&rule.story(), Some(rule)).is_err();
    let unproven: Vec<&str> = Rule::ALL
        .iter()
        .filter(|rule| !is_needed(**rule))
        .map(|rule| rule.name())
        .collect();
    let walks = args.walks.saturating_mul(WALKS_FACTOR);
    let broken = walk::search(args.seed..args.seed.saturating_add(walks), None);
    if !args.json {
        let all = Rule::ALL.len();
        let seed = args.seed;
        println!(
            "{SCOPE}: {} of {all} rules are shown to be needed; {walks} walks from seed {seed}",
            all - unproven.len()
        );
        unproven.iter().for_each(|name| println!("  {name}: NOT SHOWN"));
        if let Some((seed, story)) = &broken {
            println!("walk {seed}:\n{}", tell(story, None).join("\n"));
        }
    }
    let broken_seed = broken.map(|(seed, _)| seed);
    let value = json!({ "rules": Rule::ALL.len(), "unproven": unproven, "walks": walks, "broken_seed": broken_seed });
    (unproven.is_empty() && broken_seed.is_none(), value)
}
