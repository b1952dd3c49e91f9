//! The operator creates a volume before the metadata is lost.

use std::time::Duration;

use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::actors::Input;
use crate::sim::actors::operator::OperatorRequest;
use crate::sim::late_replica::tests::written_cluster_with;
use crate::sim::process::Process;
use crate::sim::world::World;

/// Asks for a volume like the first one, and gives the cluster time to create it.
fn request_second_volume(world: &mut World) -> Result<(), Violation> {
    let volume = world.options.volumes[0].clone();
    world.options.volumes.push(volume.clone());
    let request = OperatorRequest::Create(vec![volume], Vec::new());
    world.deliver(Process::Operator, Input::Operator(request))?;
    world.collect_network();
    world.pass(Duration::from_secs(20))
}

#[test]
fn operator_replaces_a_lost_node_that_a_new_volume_needs() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster_with(3, Planted::Nothing, |it| it.nodes = 3)?;
    // A device that is only down would get a placeholder for its replica.
    world.fill(1, true);
    world.pass(Duration::from_secs(40))?;
    world.kill(Process::Node(1), true);
    world.losses.gone.insert(1);
    world.pass(Duration::from_secs(20))?;

    request_second_volume(&mut world)?;
    assert_eq!(world.volumes.len(), 1, "two nodes are too few for three replicas");
    world.wait_until("the volume exists", |world| Ok(world.volumes.len() == 2))
}

#[test]
fn operator_brings_back_the_absent_nodes_on_which_a_new_volume_was_placed() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster_with(3, Planted::Nothing, |it| it.nodes = 3)?;
    for node in [1, 2] {
        world.kill(Process::Node(node), true);
        world.losses.away.insert(node);
    }
    request_second_volume(&mut world)?;
    assert_eq!(world.volumes.len(), 2, "the leader has not noticed the loss in time");

    let is_available = |world: &World| world.leader_status().is_ok_and(|(_, it)| it.groups_unavailable == 0);
    assert!(!is_available(&world));
    world.wait_until("the volume is available", |world| Ok(is_available(world)))
}
