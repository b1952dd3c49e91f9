//! A disk is reverted to a state from before the growth of a volume, which can hide the growth from a recovery.

use std::time::Duration;

use cairn_meta::state::State;
use cairn_meta::state::recovery::FinishRecovery;
use cairn_proto::ids::ClusterIncarnation;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::planted::{BUILT_IN, Planted};

use crate::checker::history::{End, Violation};
use crate::sim::guest::Plan;
use crate::sim::late_replica::tests::written_cluster_with;
use crate::sim::process::Process;
use crate::sim::world::World;

const PAUSE: Duration = Duration::from_secs(3);

/// Attaches the volume, and writes `block`. Returns the session.
fn attach_and_write(world: &mut World, block: u64) -> Result<usize, Violation> {
    let session = world.open(0, 0)?;
    world.collect_network();
    world.pass(PAUSE)?;
    world.submit(session, Plan::write(block, 1))?;
    world.collect_network();
    world.pass(PAUSE)?;
    let write = world.history.ops().last().unwrap();
    assert!(matches!(write.ended, Some((.., End::Done(_)))), "{write}");
    Ok(session)
}

/// A cluster in which the faulty disk, a member of the first group, has forgotten that the volume has grown.
struct RevertedGrowth {
    world: World,
    /// The last block of the volume, which is in an added group and has been written.
    last_block: u64,
    /// The node that is a member of both the first and the added group.
    shared: u8,
    /// The node that is only a member of the added group.
    late: u8,
}

/// Grows a volume, writes to an added group, and reverts a member of the first group, which no holder can reach.
fn revert_after_growth(planted: Planted) -> Result<RevertedGrowth, Violation> {
    let mut world = written_cluster_with(2, planted, |options| {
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
    let faulty = first.iter().copied().find(|node| !added.contains(node)).unwrap();
    let shared = added.iter().copied().find(|node| first.contains(node)).unwrap();
    let late = added.iter().copied().find(|node| *node != shared).unwrap();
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
    Ok(RevertedGrowth {
        world,
        last_block,
        shared,
        late,
    })
}

/// Writes to the added group. Unless `is_revert_recorded`, the checker does not know that the reverted member was ever
/// told of the growth.
fn write_after_revert(is_revert_recorded: bool) -> Result<(), Violation> {
    let RevertedGrowth {
        mut world, last_block, ..
    } = revert_after_growth(Planted::Nothing)?;
    if !is_revert_recorded {
        world.bad_disk.reverted_listings.clear();
    }
    attach_and_write(&mut world, last_block).map(drop)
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

impl RevertedGrowth {
    /// Destroys the metadata and the disk of the shared node, switches the late node off, and recovers the metadata
    /// while the guest's host is unreachable. Nothing that the recovery hears shows the growth.
    fn recover_old_size(&mut self) -> Result<(), Violation> {
        let world = &mut self.world;
        let (now, faulty) = (world.now(), Process::Node(world.victim()));
        world.net.block(now, Process::Client(0), Process::Meta(0), true);
        for node in 0..world.options.nodes {
            world.net.block(now, Process::RepairWorker(node), faulty, false);
        }
        for process in [Process::Meta(0), Process::Node(self.shared), Process::Node(self.late)] {
            world.kill(process, true);
        }
        let destroyed = &mut world.disks[usize::from(self.shared)];
        world.setup.renew(self.shared, true, destroyed);
        let time_ms = world.true_ms();
        let incarnation = ClusterIncarnation::at(time_ms / 1000, 1);
        let card = world
            .setup
            .recover(State::default(), incarnation, time_ms, world.levels.cluster);
        world.recoveries.cards[0] = Some(card.unwrap().into());
        world.start(Process::Meta(0))?;
        world.start(Process::Node(self.shared))?;
        world.pass(Duration::from_secs(20))?;
        let (lost, accept_loss) = (world.destroyed_devices(), Vec::new());
        world.command(FinishRecovery { lost, accept_loss }.into())?;
        world.pass(PAUSE)?;
        let recovered = &world.newest_state().unwrap().volumes()[&world.volumes[0].created.id];
        assert!(recovered.size_bytes <= self.last_block * BLOCK_BYTES as u64);
        Ok(())
    }
}

#[test]
fn late_replica_of_a_group_that_the_recovery_has_missed_is_kept_and_reported() -> Result<(), Violation> {
    if !cairn_testkit::runs_long_tests() {
        return Ok(());
    }
    for (planted, is_kept) in [(Planted::Nothing, true), (Planted::MissedGroupDropped, !BUILT_IN)] {
        let mut cluster = revert_after_growth(planted)?;
        cluster.recover_old_size()?;
        let RevertedGrowth {
            mut world,
            last_block,
            late,
            ..
        } = cluster;
        let id = world.volumes[0].created.id;
        world.grow_to(id, (last_block + 1) * BLOCK_BYTES as u64)?;
        world.start(Process::Node(late))?;
        world.pass(Duration::from_secs(120))?;

        let is_reported = world.newest_state().unwrap().recovery().newer.contains_key(&id);
        let added = world.group_at(0, last_block).index;
        let (_, volumes) = world.listing(late).unwrap();
        let has_replica = volumes
            .iter()
            .flat_map(|it| &it.groups)
            .any(|(index, _)| *index == added);
        assert_eq!([is_reported, has_replica], [is_kept; 2], "{planted:?}");
    }
    Ok(())
}

/// Lets a guest write to the added group, and read that block after its host has missed the recovery.
fn read_after_missed_recovery(planted: Planted) -> Result<(), Violation> {
    let mut cluster = revert_after_growth(planted)?;
    let session = attach_and_write(&mut cluster.world, cluster.last_block)?;
    cluster.recover_old_size()?;
    let RevertedGrowth {
        mut world, last_block, ..
    } = cluster;
    let now = world.now();
    for peer in [Process::Meta(0), Process::Node(world.victim())] {
        world.net.block(now, Process::Client(0), peer, false);
    }
    world.pass(Duration::from_secs(30))?;
    world.submit(session, Plan::read(last_block, 1))?;
    world.collect_network();
    world.pass(PAUSE)?;
    let checked = world.history.check(&|_, block| world.group_at(0, block).index.0);
    checked.map(drop)
}

#[test]
fn late_holder_fails_its_guest_instead_of_reading_older_data() {
    if !cairn_testkit::runs_long_tests() {
        return;
    }
    // The simulator reports the guest's error as a violation, because its own operator never finishes such a recovery.
    let refusal = read_after_missed_recovery(Planted::Nothing).unwrap_err();
    assert!(refusal.message.contains("recovered without the devices"), "{refusal:?}");
    let stale = read_after_missed_recovery(Planted::MissedWritesIgnored).unwrap_err();
    assert_eq!(
        stale.promise.starts_with("reads are linearizable"),
        BUILT_IN,
        "{stale:?}"
    );
}
