//! Detects groups that can no longer be served. Such a group has permanently lost so many in-sync members that no write
//! quorum is left, and no other member or spare device can take their place. Its I/O then waits for an operator
//! (rule 20).
//!
//! These groups are found by counting devices. Only the waiting is excused: acknowledged writes must still be on the
//! remaining devices.

use std::collections::BTreeMap;

use cairn_proto::ids::{ChunkIndex, GroupId};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::units::BlockRange;

use super::inspect::Inspected;
use super::process::Process;
use super::world::World;
use crate::checker::history::{End, Op, OpKind, Violation};

impl World {
    /// Returns the groups that can no longer be served, each with its remaining in-sync nodes. Only the loss of a
    /// device before another lost one is ejected can cause this. Empty while a metadata server is down.
    pub(super) fn beyond_help(&self) -> BTreeMap<GroupId, Vec<u8>> {
        if !self.options.race {
            return self.groups_on_two_faulty_disks();
        }
        let gone = |node: u8| self.losses.gone.contains(&node);
        self.groups_short_of(gone)
    }

    /// Returns the groups in which the faulty disk and its replacement were both in sync when the replacement failed
    /// too, and whose other members are too few for an attachment and for a write quorum (rules 6 and 20).
    fn groups_on_two_faulty_disks(&self) -> BTreeMap<GroupId, Vec<u8>> {
        let has_replaced_faulty_disk = !self.options.loss && self.setup.has_renewed();
        let Some(state) = has_replaced_faulty_disk.then(|| self.newest_state()).flatten() else {
            return BTreeMap::new();
        };
        let groups = self.newest_groups().unwrap_or_default().into_iter();
        let short = groups.filter_map(|(id, group)| {
            let volume = state.volumes().get(&id.volume)?;
            let left = Vec::from_iter(group.in_sync.iter().filter_map(|member| self.setup.node_of(member)));
            let needed = group.seal_quorum(volume).min(volume.quorums().in_sync_min());
            (group.in_sync.len() >= left.len() + 2 && left.len() < needed).then_some((id, left))
        });
        short.collect()
    }

    fn groups_short_of(&self, is_missing: impl Fn(u8) -> bool) -> BTreeMap<GroupId, Vec<u8>> {
        let mut short = BTreeMap::new();
        if !self.options.loss {
            return short;
        }
        let Some((_, state)) = self.meta_states().max_by_key(|(applied, _)| *applied) else {
            return short;
        };
        for (id, group) in self.newest_groups().unwrap_or_default() {
            let volume = self.volumes.iter().find(|known| known.created.id == id.volume);
            let Some(volume) = volume.map(|known| &known.created.volume) else {
                continue;
            };
            let changed = self
                .changes
                .highest_quorum(id.volume)
                .and(state.volumes().get(&id.volume));
            let volume = changed.unwrap_or(volume);
            let on = group.in_sync.iter().filter_map(|member| self.setup.node_of(member));
            let left: Vec<u8> = on.filter(|node| !is_missing(*node)).collect();
            let needed = if volume.allow_single_replica {
                1
            } else {
                volume.write_quorum
            };
            let needed = usize::from(needed);
            let others = group.joining.iter().chain(&group.stale);
            let mut others = others.filter_map(|member| self.setup.node_of(member));
            // A substitute can restore the quorum only if just one member is missing from it, and an in-sync member is
            // left to copy the data from.
            let can_be_helped = !left.is_empty() && left.len() + 1 >= needed;
            let helped = can_be_helped && (others.any(|node| !is_missing(node)) || self.places(state, &left) >= needed);
            if left.len() < needed && !helped {
                short.insert(id, left);
            }
        }
        short
    }

    /// Brings the absent nodes back early, if a group can't be served without them.
    pub(super) fn call_back_who_is_needed(&mut self) {
        let short = self.groups_short_of(|node| self.losses.holds(Process::Node(node)));
        if !short.is_empty() {
            for node in self.losses.away.clone() {
                self.come_back(node);
            }
        }
    }

    /// Cancels all drains if a group can't be served. Without `Options::race`, a device is lost only while a spare
    /// exists. But a drain that begins before the leader knows of the loss can make that spare ineligible.
    pub(super) fn undrain_for_lost_devices(&mut self) -> Result<(), Violation> {
        if self.options.race || self.groups_short_of(|node| self.losses.gone.contains(&node)).is_empty() {
            return Ok(());
        }
        self.make_room()
    }

    /// Returns the group that stores `block` of `volume`.
    pub(super) fn group_at(&self, volume: usize, block: u64) -> GroupId {
        let created = &self.volumes[volume].created;
        let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
        GroupId {
            volume: created.id,
            index: created.volume.layout.group_of(chunk),
        }
    }

    /// Whether `op` can never complete, because it needs one of the unavailable groups in `beyond`. The group may
    /// belong to its volume, or to a volume from which that was cloned.
    pub(super) fn can_not_end(&self, beyond: &BTreeMap<GroupId, Vec<u8>>, volume: usize, op: &Op) -> bool {
        let line = self.history.line_of(self.volumes[volume].created.id);
        !beyond.is_empty()
            && op.blocks().any(|block| {
                line.iter()
                    .any(|id| beyond.contains_key(&self.group_at(self.index_of(*id), block)))
            })
    }

    /// Checks that each acknowledged write to a group that can't be served is on a remaining in-sync device, if there
    /// is one.
    pub(super) fn check_survivors(&mut self) -> Result<(), Violation> {
        let beyond = self.beyond_help();
        if beyond.is_empty() {
            return Ok(());
        }
        *self.faulting.counts.entry("beyond-help").or_default() += beyond.len() as u64;
        let mut opened = BTreeMap::new();
        for node in beyond.values().flatten() {
            let found = self.setup.inspect(*node, &self.disks[usize::from(*node)]);
            let found =
                found.map_err(|words| self.broken("a device can be opened again", format!("node-{node}: {words}")))?;
            opened.insert(*node, found);
        }
        for volume in 0..self.volumes.len() {
            for (first, count) in self.options.volumes[volume].regions.clone() {
                for block in first..first + count {
                    let group = self.group_at(volume, block);
                    if let Some(left) = beyond.get(&group).filter(|left| !left.is_empty()) {
                        self.check_survivor(&mut opened, (volume, block, group), left)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn check_survivor(
        &self,
        opened: &mut BTreeMap<u8, Inspected>,
        (volume, block, group): (usize, u64, GroupId),
        left: &[u8],
    ) -> Result<(), Violation> {
        let created = &self.volumes[volume].created;
        let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
        let at = (block % u64::from(BLOCKS_PER_CHUNK)) as u32;
        let range = BlockRange::new(chunk, at, 1).expect("one block of a chunk");
        let mut contents = Vec::new();
        for node in left {
            let opened = opened.get_mut(node).expect("all that are left are open");
            contents.extend(opened.block(group, range));
        }
        let acknowledged = |op: &&Op| {
            let is_write = matches!(op.kind, OpKind::Write | OpKind::Zero);
            let is_done = matches!(&op.ended, Some((.., End::Done(_))));
            is_write
                && is_done
                && !self.history.may_be_undone(op)
                && op.volume == created.id
                && op.blocks().contains(&block)
        };
        for op in self.history.ops().iter().filter(acknowledged) {
            let mut held = contents.iter();
            if !held.any(|(_, content)| self.covers(op, block, content).is_ok()) {
                let words = format!(
                    "operation {} (volume {} block {block}) was acknowledged; of I nodes {left:?} are left, and none of them has it",
                    op.number, created.id
                );
                return Err(self.broken("what is acknowledged survives", words));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use cairn_api::ProblemCode;
    use cairn_meta::leader::replica_waits;
    use cairn_proto::ids::{DeviceUuid, VolumeId};
    use cairn_proto::planted::{BUILT_IN, Planted};

    use super::*;
    use crate::sim::actors::Actor;
    use crate::sim::late_replica::tests::{written_cluster, written_cluster_with};
    use crate::sim::options::Options;

    /// Destroys the disks of `nodes` at the same moment, and restarts these nodes with empty ones.
    pub(in crate::sim) fn replace_disks(world: &mut World, nodes: &[u8]) -> Result<(), Violation> {
        for &node in nodes {
            world.kill(Process::Node(node), true);
            world.setup.renew(node, true, &mut world.disks[usize::from(node)]);
        }
        nodes.iter().try_for_each(|node| world.start(Process::Node(*node)))
    }

    /// Does what `cairn volume adopt --accept-loss --lost` does, in a cluster with one metadata server.
    pub(in crate::sim) fn declare_lost(
        world: &mut World,
        volume: VolumeId,
        lost: Vec<DeviceUuid>,
    ) -> Result<(), Violation> {
        let (now, slot) = (world.now(), &world.slots[&Process::Meta(0)]);
        let Some(Actor::Meta(meta)) = &slot.actor else {
            panic!("the metadata server is down");
        };
        let command = meta.with_view(slot.clock.local(now), slot.clock.unix_ms(now), |cluster| {
            replica_waits::abandon_replicas(cluster, volume, lost)
        });
        world.try_command(command.expect("the leader accepts the request").into())?;
        world.collect_network();
        Ok(())
    }

    #[test]
    fn group_that_loses_a_disk_and_its_replacement_is_reported_and_keeps_its_writes() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster(2, Planted::Nothing)?;
        let group = world.group_at(0, world.options.volumes[0].regions[0].0);
        let [first, survivor] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        replace_disks(&mut world, &[first])?;
        let has_substitute = |world: &mut World| world.newest_groups().unwrap()[&group].in_sync.len() == 3;
        assert!(world.run_until(Duration::from_secs(120), has_substitute)?);
        assert!(world.beyond_help().is_empty(), "one lost disk excuses nothing");

        // The repair worker must not get to eject the first disk.
        world.kill(Process::Node(survivor), true);
        let mut members = world.in_sync_nodes(group).unwrap().into_iter();
        replace_disks(&mut world, &[members.find(|node| *node != survivor).unwrap()])?;
        world.start(Process::Node(survivor))?;
        world.pass(Duration::from_secs(120))?;
        assert_eq!(world.beyond_help().get(&group), Some(&vec![survivor]));
        let (_, status) = world.leader_status().unwrap();
        let mut codes = status.problems.iter().map(|problem| problem.code.as_str());
        assert!(codes.any(|code| code == ProblemCode::VolumesUnavailable.as_str()));
        world.check_survivors()
    }

    #[test]
    fn survivor_of_two_lost_disks_is_rebuilt_from_once_the_operator_abandons_them() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster(3, Planted::Nothing)?;
        let group = world.group_at(0, world.options.volumes[0].regions[0].0);
        let [survivor, destroyed @ ..]: [u8; 3] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        let lost = destroyed.map(|node| world.setup.device(node).uuid).to_vec();
        replace_disks(&mut world, &destroyed)?;
        world.pass(Duration::from_secs(120))?;
        assert_eq!(world.in_sync_nodes(group), Some(vec![survivor]));

        declare_lost(&mut world, group.volume, lost)?;
        check_rebuilt(world, group, 3)
    }

    /// Abandons three of five replicas, and stops a survivor before a holder has compared it. Returns its group and its
    /// node.
    fn cluster_with_failed_survivor(planted: Planted) -> Result<(World, GroupId, u8), Violation> {
        let mut world = written_cluster_with(5, planted, |it| it.volumes[0].allow_single_replica = true)?;
        let group = world.group_at(0, world.options.volumes[0].regions[0].0);
        let [late, _, destroyed @ ..]: [u8; 5] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
        let lost = destroyed.map(|node| world.setup.device(node).uuid).to_vec();
        replace_disks(&mut world, &destroyed)?;
        world.pass(Duration::from_secs(120))?;

        world.kill(Process::Node(late), true);
        declare_lost(&mut world, group.volume, lost)?;
        Ok((world, group, late))
    }

    /// Returns whether a survivor that has failed before its comparison is still in sync when all timeouts have passed.
    fn is_failed_survivor_awaited(planted: Planted) -> Result<bool, Violation> {
        let (mut world, group, late) = cluster_with_failed_survivor(planted)?;
        world.pass(Duration::from_secs(300))?;
        let members = world.in_sync_nodes(group).unwrap();
        if !members.contains(&late) {
            return Ok(false);
        }
        assert_eq!(members.len(), 2);
        assert!(world.leader_status().unwrap().1.groups_unavailable > 0);

        world.start(Process::Node(late))?;
        check_rebuilt(world, group, 5).map(|()| true)
    }

    #[test]
    fn survivor_of_an_accepted_loss_is_not_ejected_before_it_was_compared() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        assert!(is_failed_survivor_awaited(Planted::Nothing)?);
        assert_eq!(is_failed_survivor_awaited(Planted::SurvivorNotAwaited)?, !BUILT_IN);
        Ok(())
    }

    #[test]
    fn survivor_that_is_destroyed_before_it_was_compared_is_given_up_by_the_operator() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let (mut world, group, late) = cluster_with_failed_survivor(Planted::Nothing)?;
        world.pass(Duration::from_secs(60))?;
        assert!(world.newest_groups().unwrap()[&group].origin.must_compare_all);
        replace_disks(&mut world, &[late])?;
        check_rebuilt(world, group, 5)
    }

    /// Checks that `group` regains `replicas` members without an operator, and has all its data.
    pub(in crate::sim) fn check_rebuilt(mut world: World, group: GroupId, replicas: usize) -> Result<(), Violation> {
        world.pass(Duration::from_secs(400))?;
        assert_eq!(world.newest_groups().unwrap()[&group].in_sync.len(), replicas);
        assert_eq!(world.in_sync_nodes(group).unwrap().len(), replicas);
        assert!(!world.newest_groups().unwrap()[&group].origin.must_compare_all);
        world.read_everything()?;
        assert!(world.errors.is_empty(), "{:?}", world.errors);
        let group_of = |_, block| world.group_at(0, block).index.0;
        world.history.check(&group_of).map(drop)
    }

    #[test]
    fn group_that_writes_to_all_replicas_survives_the_loss_of_a_stand_in() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        // With three nodes, both lost disks and the new one are in one failure domain.
        for nodes in [3, 4] {
            let adjust = |it: &mut Options| (it.nodes, it.volumes[0].write_quorum) = (nodes, 3);
            let mut world = written_cluster_with(3, Planted::Nothing, adjust)?;
            let group = world.group_at(0, world.options.volumes[0].regions[0].0);
            let [first, survivors @ ..]: [u8; 3] = world.in_sync_nodes(group).unwrap().try_into().unwrap();
            replace_disks(&mut world, &[first])?;
            let has_stand_in = |world: &mut World| world.newest_groups().unwrap()[&group].in_sync.len() == 4;
            assert!(world.run_until(Duration::from_secs(120), has_stand_in)?);
            let mut stand_in = world.in_sync_nodes(group).unwrap();
            stand_in.retain(|node| !survivors.contains(node));
            replace_disks(&mut world, &stand_in)?;
            world.pass(Duration::from_secs(3))?;
            assert!(has_stand_in(&mut world), "the first disk was ejected in time");
            check_rebuilt(world, group, 3)?;
        }
        Ok(())
    }

    #[test]
    fn group_of_four_replicas_survives_the_loss_of_two_at_once() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let mut world = written_cluster(4, Planted::Nothing)?;
        let group = world.group_at(0, world.options.volumes[0].regions[0].0);
        let members = world.in_sync_nodes(group).unwrap();
        replace_disks(&mut world, &members[..2])?;
        check_rebuilt(world, group, 4)
    }
}
