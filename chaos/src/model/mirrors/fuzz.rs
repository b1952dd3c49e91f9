//! The fuzz target for the messages between two clusters. The first byte of an input selects one message of a fixed
//! exchange, and the other bytes replace it.

use std::cell::RefCell;

use cairn_meta::state::mirrors::MirrorRole;
use cairn_proto::planted::Planted;

use super::liveness::undisturbed_round;
use super::world::{Scenario, World};

/// The messages of an exchange so far, as fuzz inputs, and the input that replaces one of them.
pub(super) struct Transcript {
    messages: Vec<Vec<u8>>,
    input: Vec<u8>,
}

impl Transcript {
    /// Records `message`, and returns it or its replacement.
    pub(super) fn pass(&mut self, message: Vec<u8>) -> Vec<u8> {
        let index = [self.messages.len() as u8];
        self.messages.push([&index, &message[..]].concat());
        self.input.strip_prefix(&index).map_or(message, <[u8]>::to_vec)
    }
}

/// Runs a mirror's first round and then a switchover, with one message replaced as `input` specifies.
fn exchange(input: &[u8]) -> World {
    let mut world = RefCell::new(World::new(1, Scenario::Hostile, Planted::Nothing));
    world.get_mut().transcript = Some(Transcript {
        messages: Vec::new(),
        input: input.to_vec(),
    });
    assert_eq!(undisturbed_round(&world, 1), Ok(()));
    let sites = world.get_mut();
    let id = sites.clusters[0].members()[0];
    // These requests are refused if the input has made the first round fail.
    let _ = sites
        .write(0, id)
        .and(sites.clusters[0].stop_guests())
        .and(sites.promote(1, false));
    assert_eq!(undisturbed_round(&world, 1), Ok(()));
    world.into_inner()
}

/// Returns the seed corpus: for each message of the exchange, an input that replaces the message by itself.
pub fn corpus() -> Vec<Vec<u8>> {
    let world = exchange(&[]);
    assert!(
        world.clusters[1].has_role(MirrorRole::Primary),
        "the switchover has failed: {}",
        world.trace
    );
    world.transcript.expect("the exchange has set it").messages
}

/// Runs the exchange with `input`.
///
/// # Panics
/// The input has caused damage that rule MR13 excludes.
pub fn run(input: &[u8]) {
    exchange(input);
}
