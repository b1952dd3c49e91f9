//! Runs each long operation together with each other one, on healthy, broken and full disks. Each must finish, or give
//! a hint that lets it finish. The operator of these tests follows the hints to the letter, and never forces anything.
//!
//! `commands.rs` says which commands start such an operation. This file has the table for hosts: `hosts.rs` has its
//! operations, `hints.rs` the operator's vocabulary, and `world.rs` the cluster. `volumes/` has the tables for volumes
//! and mirrors.

mod commands;
mod hints;
mod hosts;
mod repairs;
mod volumes;
mod world;

use std::fmt::Debug;
use std::task::Poll;

use self::hosts::HostOperation;
use self::world::{Condition, World};
use crate::state::Refusal;

/// Seconds after which an operation that neither finishes nor gives a hint counts as stuck. This is less than any
/// maintenance or reservation of these tests lasts, so that no timeout resolves a deadlock.
const STUCK_SECONDS: u64 = 120;
/// Number of times that the operator follows the same hint before it counts as false.
const REPEATS_MAX: usize = 6;

/// What an operator is told instead of a result.
struct Hint(String);

impl From<Refusal> for Hint {
    fn from(refusal: Refusal) -> Hint {
        Hint(refusal.message)
    }
}

/// Something that an operator starts, and that takes more than one command or some time.
trait Operation: Copy + Debug {
    /// Makes the request. It is repeated after a hint.
    fn begin(self, world: &mut World) -> Result<(), Hint>;

    /// Does what the operator has to do once after the request, such as a reboot.
    fn proceed(self, world: &mut World);

    /// Checks whether the operation has finished, and makes its last request if it is time for that.
    fn poll(self, world: &mut World) -> Result<Poll<()>, Hint>;

    /// Whether nobody waits for the operation, so that it may wait for any other one.
    fn is_background(self) -> bool;
}

/// Repeats `attempt` until it is ready, and follows its hints.
fn insist(
    world: &mut World,
    what: impl Debug,
    mut attempt: impl FnMut(&mut World) -> Result<Poll<()>, Hint>,
) -> Result<(), String> {
    let mut followed = Vec::new();
    for _ in 0..STUCK_SECONDS {
        match attempt(world) {
            Ok(Poll::Ready(())) => return Ok(()),
            Ok(Poll::Pending) => world.pass(1)?,
            Err(Hint(hint)) if followed.iter().filter(|it| **it == hint).count() == REPEATS_MAX => {
                return Err(format!("{what:?} gives a hint that does not help: {hint}"));
            }
            Err(Hint(hint)) => {
                hints::follow(world, &hint).map_err(|why| format!("{what:?} says \"{hint}\", but {why}"))?;
                followed.push(hint);
            }
        }
    }
    Err(format!(
        "{what:?} does not finish; its last hint was {:?}",
        followed.last()
    ))
}

fn begin(world: &mut World, operation: impl Operation) -> Result<(), String> {
    insist(world, operation, |world| operation.begin(world).map(Poll::Ready))
}

fn finish(world: &mut World, operation: impl Operation) -> Result<(), String> {
    operation.proceed(world);
    insist(world, operation, |world| operation.poll(world))
}

/// Begins `first`, lets `condition` strike, and runs `second` to its end before the operator returns to `first`.
fn overlap(hosts: u8, first: impl Operation, condition: Condition, second: impl Operation) -> Result<(), String> {
    let world = &mut World::new(hosts);
    begin(world, first)?;
    world.strike(condition)?;
    begin(world, second)?;
    if second.is_background() {
        finish(world, first)?;
        finish(world, second)
    } else {
        finish(world, second)?;
        finish(world, first)
    }
}

/// Runs all pairs of operations on one host, in a cluster without and with a spare host. The quick tier runs a sample.
fn overlap_all(condition: Condition) {
    let operations = &commands::host_operations();
    let pairs = || operations.iter().flat_map(|a| operations.iter().map(move |b| (*a, *b)));
    let cells = [3, 4]
        .into_iter()
        .flat_map(|hosts| pairs().map(move |pair| (hosts, pair)));
    let step = cairn_testkit::seeds(29, 1) as usize;
    let failures = cells
        .skip(condition as usize % step)
        .step_by(step)
        .filter_map(|(hosts, (first, second))| {
            let failure = overlap(hosts, first, condition, second).err()?;
            Some(format!("{hosts} hosts, {first:?}, then {second:?}: {failure}"))
        });
    let failures = Vec::from_iter(failures);
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn host_operations_overlap_on_healthy_disks() {
    overlap_all(Condition::Healthy);
}

#[test]
fn host_operations_overlap_with_a_failed_disk() {
    overlap_all(Condition::FailedDisk);
}

#[test]
fn host_operations_overlap_with_a_missing_disk() {
    overlap_all(Condition::MissingDisk);
}

#[test]
fn host_operations_overlap_on_full_devices() {
    overlap_all(Condition::FullDevices);
}

#[test]
fn dead_disk_is_replaced_during_the_maintenance_of_its_host_without_a_hint() {
    for condition in [Condition::FailedDisk, Condition::MissingDisk] {
        let world = &mut World::new(3);
        begin(world, HostOperation::MaintainHost).unwrap();
        world.strike(condition).unwrap();
        begin(world, HostOperation::ReplaceDevice).unwrap();
        finish(world, HostOperation::ReplaceDevice).unwrap();
        assert_eq!(world.hints, [""; 0]);
        assert!(world.state().hosts.maintenance.contains_key(world::HOST));
    }
}
