//! A disk is reverted to a state from before the growth of a volume.

use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::Planted;

use crate::checker::history::{End, Violation};
use crate::sim::guest::Plan;
use crate::sim::late_replica::tests::written_cluster_with;
use crate::sim::process::Process;
use crate::sim::world::World;

const PAUSE: Duration = Duration::from_secs(3);

/// Attaches the volume, and writes `block`.
fn attach_and_write(world: &mut World, block: u64) -> Result<(), Violation> {
    let session = world.open(0, 0)?;
    world.collect_network();
    world.pass(PAUSE)?;
    world.submit(session, Plan::write(block, 1))?;
    world.collect_network();
    world.pass(PAUSE)?;
    let write = world.history.ops().last().unwrap();
    assert!(matches!(write.ended, Some((.., End::Done(_)))), "{write}");
    Ok(())
}

/// Writes to an added group, while the holder can't reach the reverted member of the first group. Unless
/// `is_revert_recorded`, the checker does not know that this member was ever told of the growth.
fn write_after_revert(is_revert_recorded: bool) -> Result<(), Violation> {
    let mut world = written_cluster_with(2, Planted::Nothing, |options| {
        options.volumes[0].gains_groups = true;
        options.rebuild_after = Duration::from_secs(600);
    })?;
    // Only seeds with recoveries check what a recovery would find.
    world.options.recoveries = 1;
    // This lets the checker record the size before the growth.
    attach_and_write(&mut world, 0)?;
    world.end_sessions()?;
    let images = Vec::from_iter(world.disks.iter().map(|disk| disk.device.clone()));
    let bytes = world.options.volumes[0].bytes * 2;
    world.grow_to(world.volumes[0].created.id, bytes)?;
    world.collect_network();
    world.pass(PAUSE)?;
    let last_block = bytes / BLOCK_BYTES as u64 - 1;
    attach_and_write(&mut world, last_block)?;
    world.end_sessions()?;

    let [first, added] = [0, last_block].map(|block| world.in_sync_nodes(world.group_at(0, block)).unwrap());
    let faulty = first.into_iter().find(|node| !added.contains(node)).unwrap();
    while world.victim() != faulty {
        world.options.seed += 1;
    }
    let now = world.now();
    for peer in (0..world.options.nodes)
        .map(Process::RepairWorker)
        .chain([Process::Client(0)])
    {
        world.net.block(now, peer, Process::Node(faulty), true);
    }
    world.restart_bad_disk_from(Some(images[usize::from(faulty)].clone()));
    world.pass(PAUSE)?;
    if !is_revert_recorded {
        world.bad_disk.reverted_listings.clear();
    }
    attach_and_write(&mut world, last_block)
}

#[test]
fn added_group_stays_writable_after_a_reverted_disk_has_forgotten_it() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    write_after_revert(true).unwrap();
    let violation = write_after_revert(false).unwrap_err();
    assert!(
        violation.message.starts_with("too few devices of older groups"),
        "{violation:?}"
    );
}
