//! The part of `chaos model` that runs the model of snapshots, rollbacks and clones.

use cairn_chaos::model::snapshots::rules::RULES;
use cairn_chaos::model::snapshots::{show, walk};
use serde_json::{Value, json};

use super::ModelArgs;

/// The name of this model for `--scope`.
pub(super) const SCOPE: &str = "snapshots";

pub(super) fn list() {
    println!("rules of the scope `{SCOPE}`:");
    for about in RULES {
        println!("  {:<18} {}", about.name, about.left_out);
    }
}

/// Disables the rule `name`, and prints a counterexample. Returns whether there is one, or `None` if this model has no
/// such rule.
pub(super) fn without(args: &ModelArgs, name: &str) -> Option<bool> {
    let about = RULES.iter().find(|about| about.name == name)?;
    let found = show(about.rule, Some(about.rule));
    let story: Option<Vec<&str>> = found
        .as_ref()
        .map(|found| found.story.split(", ").chain([&*found.harm]).collect());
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

/// Runs each rule's scenario with and without the rule, then takes random walks. Returns whether the invariants hold
/// and every rule proved necessary, and the results as JSON.
pub(super) fn check(args: &ModelArgs) -> (bool, Value) {
    let mut lines = vec![format!("{SCOPE}: {} walks from seed {}", args.walks, args.seed)];
    let mut unproven: Vec<&str> = Vec::new();
    for about in RULES {
        let found = show(about.rule, Some(about.rule)).filter(|_| show(about.rule, None).is_none());
        unproven.extend(found.is_none().then_some(about.name));
        let harm = found.as_ref().map_or("NOT SHOWN", |found| &found.harm);
        lines.push(format!("without {:<18} {harm}", about.name));
    }
    let broken = walk(args.seed..args.seed.saturating_add(args.walks));
    lines.extend(
        broken
            .iter()
            .map(|(seed, found)| format!("walk {seed}: {}: {}", found.story, found.harm)),
    );
    if !args.json {
        println!("{}", lines.join("\n  "));
    }
    let broken_seed = broken.map(|(seed, _)| seed);
    let value = json!({ "rules": RULES.len(), "unproven": unproven, "walks": args.walks, "broken_seed": broken_seed });
    (unproven.is_empty() && broken_seed.is_none(), value)
}
