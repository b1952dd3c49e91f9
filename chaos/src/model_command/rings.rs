//! The part of `chaos model` about the rings of vhost-user-blk.

use cairn_chaos::model::rings::{RULES, search};
use serde_json::{Value, json};

use super::ModelArgs;

/// The name of this model for `--scope`.
pub(super) const SCOPE: &str = "rings";
/// Walks in which a missing rule must show.
const HUNT_WALKS: u64 = 1000;
/// A walk is long, so this model takes one for so many that `--walks` asks for.
const WALKS_DIVISOR: u64 = 10;

pub(super) fn list() {
    super::list_rules(SCOPE, RULES);
}

/// Tells what goes wrong without a rule. Returns whether something does; `None` if this model has no such rule.
pub(super) fn without(args: &ModelArgs, name: &str) -> Option<bool> {
    let (rule, _, left_out) = RULES.iter().find(|(_, known, _)| *known == name)?;
    let harm = search(args.seed..args.seed.saturating_add(HUNT_WALKS), Some(*rule)).map(|(_, harm)| harm);
    match args.json {
        true => println!(
            "{}",
            json!({ "without": name, "found": harm.is_some(), "story": [harm] })
        ),
        false => println!("if {left_out}: {}", harm.as_deref().unwrap_or("nothing goes wrong")),
    }
    Some(harm.is_some())
}

/// Takes random walks with all rules, then without each one. Returns whether all is as it must be.
pub(super) fn check(args: &ModelArgs) -> (bool, Value) {
    let walks = args.walks.div_ceil(WALKS_DIVISOR);
    let find = |walks, without| {
        let (seed, harm) = search(args.seed..args.seed.saturating_add(walks), without)?;
        Some((seed, format!("walk {seed}: {harm}")))
    };
    let hunts = RULES
        .iter()
        .map(|(rule, name, _)| (*name, find(HUNT_WALKS, Some(*rule)).map(|found| found.1)));
    super::report_walks(args, SCOPE, walks, find(walks, None), hunts.collect())
}
