//! Model of snapshots, rollbacks, and the end of a clone's dependency on its origin (`proto/RULES.md`, V8 to V17).
//!
//! The model has one group with one index page of two blocks, `x` and `y`, on the devices `a`, `b` and `c`. The write
//! quorum is two. View tables, writes, lists, copies and fetches are messages, which a device may process late, from a
//! connection that has already closed. The main model verifies take-overs and membership changes, so each is a single
//! step here.
//!
//! Reading order: `table`, `device`, `holder`, `world` (metadata servers and transitions), `promises`, [`rules`].
//! `instant` is a separate small model for consistent snapshots of several volumes.

mod device;
mod holder;
mod instant;
mod promises;
pub mod rules;
mod table;
mod world;

use cairn_testkit::rng::Rng;

use self::rules::{RULES, Rule};
use self::world::{Act, World};

/// Maximum number of stories that one walk combines.
const STORIES_MAX: u64 = 4;
/// Maximum number of random changes to the stories of one walk.
const CHANGES_MAX: u64 = 40;

/// A scenario that violates an invariant of the snapshot model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// The steps of the scenario, in the syntax of the stories in [`rules`].
    pub story: String,
    /// The violation at the end of the story.
    pub harm: String,
}

/// Runs the scenario of `rule` with the rule `without` disabled. Returns the violation, if there is one.
pub fn show(rule: Rule, without: Option<Rule>) -> Option<Found> {
    match rule.about().story {
        "" => instant::search(without),
        story => play(&Act::parse(story), without),
    }
}

/// Takes a random walk for each seed, with all rules enabled. Returns the first seed that violates an invariant, with
/// its scenario reduced to the necessary steps.
pub fn walk(seeds: std::ops::Range<u64>) -> Option<(u64, Found)> {
    let stories: Vec<Vec<Act>> = RULES.iter().map(|about| Act::parse(about.story)).collect();
    seeds.into_iter().find_map(|seed| {
        let mut acts = draw(&mut Rng::stream(seed, "snapshots"), &stories);
        play(&acts, None)?;
        for at in (0..acts.len()).rev() {
            let act = acts.remove(at);
            if play(&acts, None).is_none() {
                acts.insert(at, act);
            }
        }
        Some((seed, play(&acts, None)?))
    })
}

/// Generates a random scenario: splices some of the `stories` into each other, then adds, moves and drops steps.
fn draw(rng: &mut Rng, stories: &[Vec<Act>]) -> Vec<Act> {
    let mut acts = Vec::new();
    for _ in 0..rng.within(1, STORIES_MAX) {
        let at = rng.index(acts.len() + 1);
        acts.splice(at..at, rng.pick(stories).iter().copied());
    }
    for _ in 0..rng.within(1, CHANGES_MAX) {
        let act = match !acts.is_empty() && rng.chance(1, 3) {
            true => acts.remove(rng.index(acts.len())),
            false => Act::draw(rng),
        };
        if rng.chance(4, 5) {
            acts.insert(rng.index(acts.len() + 1), act);
        }
    }
    acts
}

fn play(acts: &[Act], without: Option<Rule>) -> Option<Found> {
    let harm = World::new(without).play(acts).err()?;
    let words: Vec<String> = acts.iter().map(Act::to_string).collect();
    Some(Found {
        story: words.join(", "),
        harm,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_snapshot_scenario_fails_only_without_its_rule() {
        for about in RULES {
            assert_eq!(show(about.rule, None), None, "{}", about.name);
            assert!(show(about.rule, Some(about.rule)).is_some(), "{}", about.name);
        }
    }

    #[test]
    fn random_walks_find_no_violation() {
        assert_eq!(walk(0..100), None);
    }
}
