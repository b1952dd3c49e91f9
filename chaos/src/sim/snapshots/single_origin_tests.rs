//! A clone has three replicas, and the only replica of its origin is on a node that is down.

use std::time::Duration;

use cairn_meta::state::replicas::redundancy::Redundancy;
use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::excuses::SLOW_WITH_SINGLE_ORIGIN;
use crate::sim::guest::Plan;
use crate::sim::late_replica::tests::written_cluster;
use crate::sim::process::Process;

const ORIGIN: usize = 0;
const CLONE: usize = 1;

#[test]
fn clone_waits_for_the_only_replica_of_its_origin_to_read_but_not_to_write() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster(3, Planted::Nothing)?;
    world.options.snapshots = true;
    world.pass(Duration::from_secs(1))?;
    world.take(vec![world.volumes[ORIGIN].created.id])?;
    world.pass(Duration::from_secs(20))?;
    world.clone_one().expect("there is a snapshot")?;
    world.pass(Duration::from_secs(5))?;
    world.request_redundancy(ORIGIN, Redundancy::majority(1))?;
    world.pass(Duration::from_secs(120))?;
    let block = world.options.volumes[ORIGIN].regions[0].0;
    let members = world.in_sync_nodes(world.group_at(ORIGIN, block)).unwrap();
    let [only]: [u8; 1] = members.try_into().unwrap();
    let session = world.open(0, CLONE)?;
    world.collect_network();
    world.pass(Duration::from_secs(10))?;

    world.options.single_fault = true;
    world.kill(Process::Node(only), true);
    let earlier = world.history.ops().len();
    world.submit(session, Plan::read(block, 1))?;
    world.submit(session, Plan::write(block + 1, 1))?;
    world.collect_network();
    world.pass(Duration::from_secs(20))?;
    let have_ended = world.history.ops()[earlier..].iter().map(|op| op.ended.is_some());
    assert_eq!(have_ended.collect::<Vec<_>>(), [false, true]);

    world.start(Process::Node(only))?;
    world.complete()?;
    assert!(world.errors.is_empty(), "{:?}", world.errors);
    world.check_waits()?;
    assert_eq!(world.excused.counts().get(SLOW_WITH_SINGLE_ORIGIN.name), Some(&1));
    Ok(())
}
