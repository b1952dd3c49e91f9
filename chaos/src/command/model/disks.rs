//! The part of `chaos model` that runs the model of faulty disks.

use cairn_chaos::model::disks::rules::RULES;
use cairn_chaos::model::disks::search::{Counterexample, SCOPES, search, walk};
use serde_json::{Value, json};

use super::ModelArgs;

/// The name of this model for `--scope`.
pub(super) const SCOPE: &str = "disks";

pub(super) fn list() {
    let rules: Vec<_> = RULES.iter().map(|about| ((), about.name, about.left_out)).collect();
    super::list_rules(SCOPE, &rules);
}

fn lines(found: &Counterexample) -> Vec<String> {
    found.story.iter().cloned().chain([found.harm.to_string()]).collect()
}

/// Disables the rule `name`, and prints a counterexample. Returns whether there is one, or `None` if this model has no
/// such rule.
pub(super) fn without(args: &ModelArgs, name: &str) -> Option<bool> {
    let about = RULES.iter().find(|about| about.name == name)?;
    let story = search(about.scope, Some(about.rule)).1.as_ref().map(lines);
    match &story {
        _ if args.json => println!(
            "{}",
            json!({ "without": name, "found": story.is_some(), "story": story })
        ),
        Some(story) => println!("if {}:\n  {}", about.left_out, story.join("\n  ")),
        None => println!("if {}: nothing goes wrong", about.left_out),
    }
    Some(story.is_some())
}

/// Searches each scope and takes random walks with all rules, then searches without each rule. Returns whether the
/// invariants hold and every rule proved necessary, and the results as JSON.
pub(super) fn check(args: &ModelArgs) -> (bool, Value) {
    let mut is_kept = true;
    let mut scopes = Vec::new();
    for scope in SCOPES {
        let (states, found) = search(scope, None);
        let story = found.as_ref().map(lines);
        let end = match &story {
            Some(story) => format!("BROKEN\n  {}", story.join("\n  ")),
            None if states < scope.states_max => "all of them".to_string(),
            None => "the nearest ones".to_string(),
        };
        if !args.json {
            println!("{SCOPE}, {}: {states} states: {end}", scope.name);
        }
        is_kept &= story.is_none();
        scopes.push(json!({ "scope": scope.name, "states": states, "broken": story }));
    }
    let broken = walk(args.seed..args.seed.saturating_add(args.walks), None);
    let broken = broken.map(|(seed, found)| (seed, format!("walk {seed}: {}", lines(&found).join("; "))));
    let hunts = RULES.iter().map(|about| {
        let (_, found) = search(about.scope, Some(about.rule));
        (about.name, found.map(|found| found.harm.to_string()))
    });
    let (is_shown, mut value) = super::report_walks(args, SCOPE, args.walks, broken, hunts.collect());
    value["scopes"] = scopes.into();
    (is_kept && is_shown, value)
}
