//! An executable model of recovering the cluster after its metadata is lost.
//!
//! The model has six devices, two clients, and up to three volumes of one or two groups. Each group has one block.
//! Every recovery creates a new cluster of metadata servers, and the old clusters may come back and run alongside it.
//!
//! Reading order: `world` (state), [`step`] (transitions), then the behaviour in `device`, `holder`, `meta` and
//! `recover`. `promises` checks the invariants. [`rules`] lists each rule with a scenario (*story*) that fails without
//! it, and [`walk`] mutates and combines these scenarios at random.
//!
//! Replication is simplified: a message arrives immediately or never. The main replication model covers delayed
//! messages.

mod device;
mod holder;
mod meta;
mod promises;
mod recover;
pub mod rules;
pub mod step;
pub mod walk;
mod world;

use rules::Rule;
use step::Step;
use world::World;

/// Runs the scenario `story` with all rules, or with the rule `without` disabled. Afterwards all faults end, and each
/// volume must be served.
///
/// # Errors
/// The first promise that is broken, in words.
pub fn play(story: &[Step], without: Option<Rule>) -> Result<(), String> {
    World::new(without).play(story)
}

/// Plays a story as [`play`] does. Returns each step with its effects, and at the end the broken promise, if any.
pub fn tell(story: &[Step], without: Option<Rule>) -> Vec<String> {
    let mut world = World::new(without);
    world.lines = Some(Vec::new());
    let broken = world.play(story).err().map(|words| format!("BROKEN: {words}"));
    world.lines.into_iter().flatten().chain(broken).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_recovery_scenario_passes_with_all_rules_and_fails_without_its_own() {
        for &rule in Rule::ALL {
            let story = rule.story();
            assert!(play(&story, None).is_ok(), "{:#?}", tell(&story, None));
            assert!(play(&story, Some(rule)).is_err(), "{} is not needed", rule.name());
            assert_eq!(Rule::named(rule.name()), Some(rule));
        }
    }

    #[test]
    fn random_walks_preserve_all_invariants() {
        let broken = walk::search(1..3000, None).map(|(seed, story)| (seed, tell(&story, None)));
        assert_eq!(broken, None);
    }

    #[test]
    fn random_walks_detect_missing_rule() {
        assert!(walk::search(1..3000, Some(Rule::OldJoin)).is_some());
    }
}
