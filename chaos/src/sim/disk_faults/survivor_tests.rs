//! A survivor of an accepted loss is up, but full or unreadable, when its group needs it for a comparison (rule FD21).

use cairn_api::ProblemCode;
use cairn_proto::ids::{DeviceUuid, GroupId};

use super::tests::damage_index;
use super::*;
use crate::sim::beyond::tests::{check_rebuilt, declare_lost, replace_disks};
use crate::sim::late_replica::tests::corrupt;
use crate::sim::trace::Trace;

const REPLICAS: u8 = 5;

/// A volume that has lost three of its five replicas. The survivor `behind` has missed the last write.
struct Loss {
    world: World,
    group: GroupId,
    behind: u8,
    lost: Vec<DeviceUuid>,
}

impl Loss {
    fn new() -> Result<Loss, Violation> {
        let mut options = cluster_options(Planted::Nothing);
        options.nodes = REPLICAS + 1;
        options.set_copies(REPLICAS);
        options.volumes[0].allow_single_replica = false;
        let mut world = World::new(options, Trace::new(Keep::Hash));
        world.set_up()?;
        let session = world.open_and_await()?;
        (0..EARLIER_WRITES).try_for_each(|write| world.write_block(session, write % (BLOCKS - 1)))?;
        world.heal()?;
        world.pass(REPORT_INTERVAL)?;

        let group = world.group_at(0, 0);
        let [behind, _, destroyed @ ..]: [u8; 5] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        let lost = destroyed.map(|node| world.setup.device(node).uuid).to_vec();
        world.kill(Process::Node(behind), true);
        world.write_block(session, BLOCKS - 1)?;
        // The other survivor need not be part of the write's quorum.
        world.pass(Duration::from_millis(50))?;
        world.kill(Process::Client(0), true);
        replace_disks(&mut world, &destroyed)?;
        assert!(world.in_sync_nodes(group).unwrap().contains(&behind));
        Ok(Loss {
            world,
            group,
            behind,
            lost,
        })
    }

    fn accept(&mut self) -> Result<(), Violation> {
        self.world.start(Process::Client(0))?;
        self.world.pass(Duration::from_secs(60))?;
        declare_lost(&mut self.world, self.group.volume, self.lost.clone())?;
        self.world.pass(Duration::from_secs(60))
    }

    /// Checks that the volume is reported as unavailable with `advice`, also while its repair worker is withdrawn.
    fn expect_advice(&mut self, advice: &str) -> Result<(), Violation> {
        for step in 0..60 {
            let (_, status) = self.world.leader_status().unwrap();
            let code = ProblemCode::VolumesUnavailable.as_str();
            let problem = status.problems.iter().find(|it| it.code == code);
            let is_right = problem.is_some_and(|it| it.message.contains(advice) && !it.message.contains("back online"));
            assert!(is_right, "step {step}: {:#?}", status.problems);
            self.world.pass(Duration::from_secs(10))?;
        }
        Ok(())
    }
}

#[test]
fn full_survivor_takes_the_missed_writes_into_its_headroom() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut loss = Loss::new()?;
    loss.world.fill(loss.behind, true);
    loss.accept()?;
    assert!(loss.world.in_sync_nodes(loss.group).unwrap().contains(&loss.behind));
    check_rebuilt(loss.world, loss.group, REPLICAS.into())
}

#[test]
fn unreadable_survivor_is_named_and_can_be_given_up_although_it_is_up() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut loss = Loss::new()?;
    damage_index(&mut loss.world, loss.behind)?;
    let device = loss.world.setup.device(loss.behind).uuid;
    loss.accept()?;
    loss.expect_advice(&format!("--lost {:.8}", device.to_string()))?;
    declare_lost(&mut loss.world, loss.group.volume, vec![device])?;
    check_rebuilt(loss.world, loss.group, REPLICAS.into())
}

#[test]
fn write_corrupted_on_the_only_survivor_that_has_it_gives_an_error_and_no_older_data() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    let mut loss = Loss::new()?;
    let world = &mut loss.world;
    let mut survivors = world.in_sync_nodes(loss.group).unwrap().into_iter();
    let faulty = survivors.find(|node| *node != loss.behind).unwrap();
    // The checker allows corruption only on the node that `victim` derives from the seed.
    world.options.rot = true;
    while world.victim() != faulty {
        world.options.seed += 1;
    }
    corrupt(world, faulty, loss.group);
    world.start(Process::Node(loss.behind))?;
    loss.accept()?;

    let world = &mut loss.world;
    world.pass(Duration::from_secs(400))?;
    world.read_everything()?;
    assert!(world.errors.contains_key("Damaged"), "{:?}", world.errors);
    let group_of = |_, block| world.group_at(0, block).index.0;
    world.history.check(&group_of).map(drop)
}
