//! A recovery accepts a loss, and leaves a group with only the faulty disk.

use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::recovery::FinishRecovery;
use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::late_replica::tests::{corrupt, written_cluster};
use crate::sim::process::Process;

#[test]
fn corrupted_blocks_of_the_last_replica_give_errors_also_after_a_rebuild() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster(3, Planted::Nothing)?;
    let group = world.group_at(0, world.options.volumes[0].regions[0].0);
    let [faulty, destroyed @ ..]: [u8; 3] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
    world.options.rot = true;
    while world.victim() != faulty {
        world.options.seed += 1;
    }
    corrupt(&mut world, faulty, group);
    world.record_last_copies();
    assert!(world.bad_disk.last_copies.is_empty(), "the other members have them");

    world.kill(Process::Meta(0), true);
    for node in destroyed {
        world.kill(Process::Node(node), true);
        world.setup.renew(node, true, &mut world.disks[usize::from(node)]);
    }
    let time_ms = world.true_ms();
    let incarnation = ClusterIncarnation::at(time_ms / 1000, 1);
    let card = world
        .setup
        .recover(State::default(), incarnation, time_ms, world.levels.cluster);
    world.recoveries.cards[0] = Some(card.unwrap().into());
    world.start(Process::Meta(0))?;
    destroyed
        .iter()
        .try_for_each(|node| world.start(Process::Node(*node)))?;
    world.pass(Duration::from_secs(20))?;
    let (lost, accept_loss) = (world.destroyed_devices(), vec![group.volume]);
    world.command(FinishRecovery { lost, accept_loss }.into())?;

    world.pass(Duration::from_secs(140))?;
    assert!(!world.bad_disk.last_copies.is_empty());
    assert_eq!(world.in_sync_nodes(group).unwrap().len(), 3);
    world.read_everything()?;
    assert!(world.errors.contains_key("Damaged"), "{:?}", world.errors);
    let mut opened = world.after_power_cut(destroyed[0])?.unwrap();
    world.audit_space(destroyed[0], &mut opened)
}
