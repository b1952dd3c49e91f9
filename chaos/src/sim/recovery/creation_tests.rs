//! The operator creates a volume before the metadata is lost.

use std::time::Duration;

use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::actors::Input;
use crate::sim::actors::operator::OperatorRequest;
use crate::sim::late_replica::tests::written_cluster_with;
use crate::sim::process::Process;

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

    let volume = world.options.volumes[0].clone();
    world.options.volumes.push(volume.clone());
    let request = OperatorRequest::Create(vec![volume], Vec::new());
    world.deliver(Process::Operator, Input::Operator(request))?;
    world.collect_network();
    world.pass(Duration::from_secs(20))?;
    assert_eq!(world.volumes.len(), 1, "two nodes are too few for three replicas");
    world.wait_until("the volume exists", |world| Ok(world.volumes.len() == 2))
}
