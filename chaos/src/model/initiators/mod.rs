//! Model of remote hosts (`proto/RULES.md`, NV2, NV4, NV5 and NV7): three hosts use one volume through two exports.
//!
//! The model runs production's gate and volume layer (`export`), and production's metadata state and leader (`meta`).
//! The hosts and the checker are those of [`crate::initiators`]. The replicas are one array that refuses old
//! generations. A participant that takes no step is effectively frozen. To disable a rule, the model bypasses the code
//! that enforces it.

mod export;
pub(super) mod meta;
mod world;

use cairn_testkit::rng::Rng;

use self::meta::Meta;
use self::world::{Act, World};

/// Number of steps in one walk.
const STEPS: usize = 150;

/// A rule for remote hosts that the model can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// The holder confirms that a host's access is revoked (a *denial*) only after that host's writes have ended.
    Drain,
    /// The holder confirms that a host's access is revoked only after it has fenced the former holders.
    Seal,
    /// A volume moves to another export only if its hosts can follow it there.
    Stay,
    /// An export serves a path only after the host has responded to a challenge, which proves that the host still uses
    /// the path.
    Challenge,
    /// An export challenges a path only after it has fenced the former holders, which could otherwise still serve the
    /// host.
    LateChallenge,
    /// A compare-and-write locks its block.
    Lock,
}

/// Each rule, its name, and what happens without it.
pub const RULES: &[(Rule, &str, &str)] = &[
    (
        Rule::Drain,
        "NV2",
        "a holder confirms a denial while writes of the host are in flight",
    ),
    (
        Rule::Seal,
        "NV2-sealed",
        "a holder confirms a denial before it has fenced the former holder",
    ),
    (
        Rule::Stay,
        "NV4",
        "a volume moves to any export on which a host sends a command",
    ),
    (
        Rule::Challenge,
        "NV5",
        "a path is served without proof that its host still uses it",
    ),
    (
        Rule::LateChallenge,
        "NV5-sealed",
        "a path is challenged while the former holder can still serve its host",
    ),
    (Rule::Lock, "NV7", "a compare-and-write does not lock its block"),
];

/// Takes a random walk for each seed, until one violates an invariant. Returns that seed and a report: the first line
/// is the violation, and the other lines are the steps needed to reproduce it.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<(u64, String)> {
    let states = [false, true].map(Meta::initial_state);
    seeds.into_iter().find_map(|seed| {
        let mut acts = Act::draw(&mut Rng::stream(seed, "initiators"), STEPS);
        let play =
            |acts: &[Act], is_traced| World::new(states[seed as usize % 2].clone(), without, is_traced).play(acts);
        play(&acts, false)?;
        for at in (0..acts.len()).rev() {
            let act = acts.remove(at);
            if play(&acts, false).is_none() {
                acts.insert(at, act);
            }
        }
        Some((seed, play(&acts, true)?))
    })
}
