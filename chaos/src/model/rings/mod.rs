//! Model of vhost-user-blk virtqueues (*rings*) with an export that may crash between any two accesses to shared
//! memory.
//!
//! The model runs the production [device](cairn_export::vhost::protocol::Device). Around it, it simulates the
//! hypervisor (`front_end`), the guest (`guest`), and the export code that drives the device (`world`). The guest and
//! the hypervisor's migration copy also run between any two accesses of the export. Memory reordering by the processor
//! is not modelled.
//!
//! These must never happen:
//! - a request gets no response, two responses, or a wrong one;
//! - a request is executed after its response;
//! - the target of a migration lacks data that the export has written.
//!
//! To disable a rule, the model drops the writes or signals with which the export implements it.

pub mod front_end;
mod guest;
mod world;

pub use self::guest::descriptor;
use self::world::World;

/// A rule of virtqueue handling that the model can disable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// Requests are marked.
    Marks,
    /// The marks name the request that is answered next.
    Last,
    /// A ring that starts gets an interrupt.
    Interrupt,
    /// The export asks for kicks before it sleeps.
    Kicks,
    /// Writes are noted in the dirty log.
    Log,
    /// Writes that wait for free space go back into the available ring when it stops.
    PutBack,
}

/// Each rule, its name, and what happens without it.
pub const RULES: &[(Rule, &str, &str)] = &[
    (Rule::Marks, "ring-marks", "the export marks no request"),
    (Rule::Last, "ring-last", "the marks do not name the last answer"),
    (
        Rule::Interrupt,
        "ring-interrupt",
        "a new export sends no first interrupt",
    ),
    (Rule::Kicks, "ring-kicks", "the export sleeps without asking for kicks"),
    (Rule::Log, "ring-log", "the export keeps no dirty log"),
    (
        Rule::PutBack,
        "ring-put-back",
        "a ring that stops only rewinds its index over waiting writes",
    ),
];

/// Takes a random walk for each seed. Returns the first seed that does harm, and the harm.
pub fn search(seeds: std::ops::Range<u64>, without: Option<Rule>) -> Option<(u64, String)> {
    seeds
        .into_iter()
        .find_map(|seed| Some((seed, World::new(seed, without).play().err()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_is_lost_or_completed_twice_unless_a_rule_is_omitted() {
        assert_eq!(search(0..300, None), None);
        for (rule, name, _) in RULES {
            assert!(search(0..300, Some(*rule)).is_some(), "{name} is not missed");
        }
    }
}
