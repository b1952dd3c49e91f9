//! Zeroes over blank blocks (rule 54).

use super::stories::{attached, range};
use super::world::World;
use super::{GROUPS, usual};
use crate::ids::ChunkIndex;
use crate::limits::BLOCKS_PER_CHUNK;
use crate::replication::Operation;
use crate::units::BlockRange;

/// The last block of a chunk of the first group.
fn end_of(chunk: u32) -> BlockRange {
    BlockRange::new(ChunkIndex(chunk * u32::from(GROUPS)), BLOCKS_PER_CHUNK - 1, 1).unwrap()
}

fn ask(world: &mut World, h: usize, range: BlockRange) {
    world.results.clear();
    world.submit_unseen(h, range, Operation::Blank { range });
}

fn answer(world: &mut World, h: usize, range: BlockRange) -> &'static str {
    ask(world, h, range);
    world.run_until("answered", |world| world.is_idle(h));
    world.results.keys().next().copied().unwrap()
}

fn write(world: &mut World, h: usize, range: BlockRange) {
    assert!(world.submit(h, range, true));
    world.run_until("written", |world| world.is_idle(h));
    while world.deliver_any() {}
}

#[test]
fn blank_range_is_cached_up_to_next_data_until_next_write() {
    let mut world = attached(usual());
    write(&mut world, 0, end_of(4));
    assert_eq!([0, 1].map(|chunk| answer(&mut world, 0, end_of(chunk))), ["blank"; 2]);
    ask(&mut world, 0, end_of(3));
    assert!(world.results.contains_key("blank"), "no member was asked");
    assert_eq!(answer(&mut world, 0, end_of(4)), "not blank");
    write(&mut world, 0, end_of(3));
    assert_eq!(answer(&mut world, 0, end_of(3)), "not blank");
}

#[test]
fn blank_range_reported_by_a_lagging_member_is_not_trusted() {
    for lagging in 0..3 {
        let mut world = attached(usual());
        world.disconnect(0, lagging);
        write(&mut world, 0, end_of(2));
        world.devices[lagging].full = true;
        world.connect(0, lagging);
        while world.deliver_any() {}
        let answers = [2, 0, 1, 2].map(|chunk| answer(&mut world, 0, end_of(chunk)));
        assert_eq!(answers, ["not blank", "blank", "blank", "not blank"]);
    }
}

#[test]
fn write_on_absent_member_never_appears_after_range_is_reported_blank() {
    let mut world = attached(usual());
    while world.deliver_any() {}
    assert!(world.submit(0, range(0, 1), true));
    while world.deliver_to(0, 2) {}
    (0..3).for_each(|d| world.disconnect(0, d));
    world.abandon(0);
    assert_eq!(world.devices[2].blocks.len(), 1);
    let h = world.attach();
    (0..2).for_each(|d| world.connect(h, d));
    assert_eq!(answer(&mut world, h, range(0, 1)), "not blank", "before the ejection");
    world.run_until("served", |world| super::stories::is_served(world, h));
    assert_eq!(answer(&mut world, h, range(0, 1)), "blank");
    world.connect(h, 2);
    world.run_until("complete", |world| world.is_complete(h));
    assert!(
        world
            .devices
            .iter()
            .all(|device| device.blocks.values().all(|held| held.bytes.is_empty()))
    );
}

#[test]
fn fenced_holder_does_not_use_cached_blank_ranges() {
    let mut world = attached(usual());
    assert_eq!(answer(&mut world, 0, range(0, 1)), "blank");
    let h = world.attach();
    (0..3).for_each(|d| world.connect(h, d));
    write(&mut world, h, range(0, 1));
    assert_eq!(answer(&mut world, 0, range(0, 1)), "fenced");
}

#[test]
fn unresponsive_member_or_broken_index_does_not_block_write_zeroes() {
    let mut world = attached(usual());
    while world.deliver_any() {}
    ask(&mut world, 0, range(0, 1));
    let silent = world.addressed(0)[0];
    world.pass(usual().hedge_max);
    while (0..3).any(|d| d != silent && (world.deliver_to(0, d) || world.deliver_back(0, d))) {}
    assert!(world.results.contains_key("blank"));
    world.devices.iter_mut().for_each(|device| device.unlisted = true);
    assert_eq!(answer(&mut world, 0, range(1, 1)), "not blank");
}
