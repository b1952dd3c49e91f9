//! The bound on waits with one faulty node, when another node is slow to decompress.

use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use crate::checker::history::Violation;
use crate::sim::compression::Decompression;
use crate::sim::excuses::SLOW_SECOND_REPLICA;
use crate::sim::guest::Plan;
use crate::sim::late_replica::tests::written_cluster;
use crate::sim::process::Process;

#[test]
fn wait_is_excused_only_by_a_decompression_of_its_block_on_a_node_without_a_fault() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut world = written_cluster(3, Planted::Nothing)?;
    let block = world.options.volumes[0].regions[0].0;
    let session = world.open(0, 0)?;
    world.collect_network();
    world.pass(Duration::from_secs(10))?;

    // All nodes are away for a moment, so that one read takes much longer than the bound.
    let nodes = (0..world.options.nodes).map(Process::Node);
    nodes.clone().for_each(|node| world.kill(node, true));
    world.submit(session, Plan::read(block, 1))?;
    world.collect_network();
    world.pass(Duration::from_secs(1))?;
    nodes.clone().try_for_each(|node| world.start(node))?;
    world.complete()?;
    let read = world.history.ops().last().expect("the read").clone();
    let end = read.ended.as_ref().expect("the read has completed").1;
    world.options.single_fault = true;
    // The read was the first of its session, and an attach would excuse it.
    world.attaches.clear();

    let awaited = Decompression {
        node: (world.victim() + 1) % world.options.nodes,
        blocks: vec![(read.volume, block)],
        period: read.called.1..end,
    };
    let changed = |change: &dyn Fn(&mut Decompression)| {
        let mut job = awaited.clone();
        change(&mut job);
        job
    };
    let victim = world.victim();
    let unrelated = [
        ("the faulty node", changed(&|job| job.node = victim)),
        ("another block", changed(&|job| job.blocks[0].1 += 1)),
        ("another volume", changed(&|job| job.blocks[0].0 = VolumeId(u64::MAX))),
        (
            "a job that ends later",
            changed(&|job| job.period.end += Duration::from_millis(1)),
        ),
        (
            "a short job",
            changed(&|job| job.period.end = job.period.start + Duration::from_millis(1)),
        ),
    ];
    for (case, job) in unrelated {
        world.compression.decompressions = vec![job];
        let promise = world.check_waits().err().map(|it| it.promise);
        assert_eq!(promise, Some("with one node at fault nothing waits for long"), "{case}");
    }

    world.compression.decompressions = vec![awaited];
    world.check_waits()?;
    assert_eq!(world.excused.counts().get(SLOW_SECOND_REPLICA.name), Some(&1));
    Ok(())
}
