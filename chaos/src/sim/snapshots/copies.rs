//! Checks the snapshot data that the devices store, and runs the final phase of a seed with snapshots.

use std::time::Duration;

use cairn_meta::state::command::DeleteSnapshots;
use cairn_meta::state::history::SnapshotKind;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::ids::{ChunkIndex, GroupId, Layer, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::units::BlockRange;
use cairn_storage_node::store::api::ViewUsage;
use cairn_storage_node::store::inspect::DamagedBlocks;

use super::Taken;
use crate::checker::history::Violation;
use crate::sim::actors::meta::Order;
use crate::sim::ending::Goal;
use crate::sim::inspect::{Held, Inspected};
use crate::sim::nemesis::FaultKind;
use crate::sim::world::World;

/// Virtual time in which the users' requests and the reads of snapshots must end once all faults have ended. It
/// includes the time for which the leader waits for a dead holder.
const END_BOUND: Duration = Duration::from_secs(240);
const ALL_ENDS: &str = "work with snapshots ends once everything has healed";

impl World {
    /// Waits until all requests of users have ended, and reads each snapshot. `restores_read` is the value of
    /// `restores` when the volumes were last read. They are read again if a rollback or a clone has happened since.
    pub(in crate::sim) fn finish_orders(&mut self, restores_read: u64) -> Result<(), Violation> {
        if !self.options.snapshots {
            return Ok(());
        }
        self.await_users()?;
        let living = self.living();
        self.users
            .counts
            .insert("deleted", (self.users.taken.len() - living.len()) as u64);
        living
            .into_iter()
            .try_for_each(|snapshot| self.read_snapshot(snapshot))?;
        self.await_users()?;
        if self.restores() != restores_read && !self.options.initiators {
            self.read_everything()
        } else {
            Ok(())
        }
    }

    /// Returns a number that grows with each rollback and each clone.
    pub(in crate::sim) fn restores(&self) -> u64 {
        self.volumes.len() as u64 + self.users.counts.get("rolled-back").unwrap_or(&0)
    }

    /// Waits until the requests of users and the reads of snapshots have ended.
    pub(super) fn await_users(&mut self) -> Result<(), Violation> {
        self.collect_network();
        let is_over = |world: &mut World| {
            let mut readers = world.users.readers.values();
            (world.users.requests.iter().all(|it| !it.is_open) || !world.beyond_help().is_empty())
                && readers.all(|it| world.needs_operator(world.users.taken[it.snapshot].volume))
                && world.watched_state().is_some()
        };
        if self.run_until(END_BOUND, is_over)? {
            return Ok(());
        }
        let open: Vec<&Order> = self
            .users
            .requests
            .iter()
            .filter(|it| it.is_open)
            .map(|it| &it.order)
            .collect();
        Err(self.broken(ALL_ENDS, format!("orders {open:?}, readers {:?}", self.users.readers)))
    }

    /// Whether volume `id`, or a volume from which it was cloned, has a group that has permanently lost its quorum.
    pub(in crate::sim) fn needs_operator(&self, id: VolumeId) -> bool {
        self.beyond_help()
            .keys()
            .any(|group| self.history.line_of(id).contains(&group.volume))
    }

    /// Waits until no group needs a replaced disk for its write quorum. Such a group takes no writes, and therefore no
    /// snapshot, until the leader has given up on that disk.
    fn await_write_quorums(&mut self) -> Result<(), Violation> {
        let have_quorums = |world: &mut World| {
            world.newest_state().is_some_and(|state| {
                state.groups().iter().all(|(id, group)| {
                    let present = group.in_sync.iter().filter_map(|it| world.setup.node_of(it)).count();
                    let volume = state.volumes().get(&id.volume);
                    present == group.in_sync.len() || volume.is_none_or(|it| present >= usize::from(it.write_quorum))
                })
            })
        };
        let delay = self.replacement_delay();
        if delay.is_zero() || self.run_until(END_BOUND + delay, have_quorums)? {
            return Ok(());
        }
        Err(self.broken(ALL_ENDS, "a group still needs a disk that was replaced".to_string()))
    }

    /// In some seeds, checks that a snapshot of all volumes succeeds, whether they are held, released or abandoned.
    pub(in crate::sim) fn take_last_snapshot(&mut self) -> Result<(), Violation> {
        let may_be_refused = self.options.loss || self.faulting.counts.contains_key(FaultKind::Full.name());
        if !self.options.snapshots || may_be_refused || self.users.rng.permille(600) {
            return Ok(());
        }
        self.await_write_quorums()?;
        let id = self.users.next_id();
        self.take(self.volumes.iter().map(|volume| volume.created.id).collect())?;
        self.await_users()?;
        match self.users.taken.iter().filter(|taken| taken.request == id).count() == self.volumes.len() {
            true => Ok(()),
            false => Err(self.broken(ALL_ENDS, "the last snapshot was refused".to_string())),
        }
    }

    /// Deletes some snapshots, and then checks the remaining ones and the accounting of space on each device.
    pub(in crate::sim) fn end_snapshots(&mut self) -> Result<(), Violation> {
        if !self.options.snapshots {
            return Ok(());
        }
        let flattened = self
            .users
            .flattening
            .iter()
            .filter(|id| !self.needs_operator(**id))
            .count();
        self.users.counts.insert("flattened", flattened as u64);
        let volumes = self.watched_state().map(|it| it.volumes().clone());
        let share = *self.users.rng.pick(&[0, 500, 1000]);
        let mut snapshots = Vec::new();
        for (id, volume) in volumes.iter().flatten() {
            let kept = volume.history.snapshots.iter().filter(|(_, it)| {
                // The checkers of schedules require that only the leader deletes their snapshots.
                let is_timed = self.options.schedules && (!it.schedule.is_empty() || it.expires_ms.is_some());
                it.kind == SnapshotKind::Live && it.lock.is_none() && !is_timed && self.users.rng.permille(share)
            });
            snapshots.extend(kept.map(|(layer, _)| (*id, *layer)));
        }
        if !snapshots.is_empty() {
            self.users
                .taken
                .iter_mut()
                .for_each(|it| it.may_vanish |= snapshots.contains(&(it.volume, it.layer)));
            self.users.deleted.extend(&snapshots);
            let command = DeleteSnapshots {
                snapshots,
                when_unused: true,
                force: true,
                ..Default::default()
            };
            self.order(Order::Command(command.into()), Vec::new())?;
            self.await_users()?;
            self.reach(Goal::Blocks)?;
        }
        for node in 0..self.options.nodes {
            let Some(mut opened) = self.after_power_cut(node)? else {
                continue;
            };
            self.read_copies(node, &mut opened)?;
            self.audit_space(node, &mut opened)?;
        }
        if self.options.initiators {
            return self.check_snapshots_of_hosts();
        }
        self.users
            .taken
            .iter()
            .try_for_each(|taken| self.check_writes_ended(taken))
    }

    /// Checks that each block of a node's device is intact, and is neither leaked nor allocated twice. Skips the faulty
    /// disk.
    pub(in crate::sim) fn audit_space(&self, node: u8, opened: &mut Inspected) -> Result<(), Violation> {
        if self.options.rot && node == self.victim() {
            return Ok(());
        }
        let may_be_lost = |at: DamagedBlocks| {
            let block = at.volume_block();
            self.any_layer_has_lost_last_copy(at.group.volume, block)
                || (self.options.rot && self.has_harmed_only_copy(at.group.volume, &(block..block + 1)))
        };
        opened
            .verify(self.counts_exactly(node), may_be_lost, &self.groups_without(node))
            .map_err(|words| self.broken("all space is accounted for", format!("node-{node}: {words}")))
    }

    /// Checks that a snapshot contains no single-block write that its holder had not acknowledged yet (rule V9). Seeds
    /// with named guests are exempt, because guest fencing may delay their responses.
    fn check_writes_ended(&self, taken: &Taken) -> Result<(), Violation> {
        let own = (taken.volume, Some(taken.cut.generation()));
        let mut open = self.history.open_writes_of(taken.image).filter(|_| !self.options.names);
        match open.find(|op| (op.volume, op.called_under) == own && op.blocks().count() == 1) {
            Some(op) => Err(self.broken(
                "a snapshot has no write that is still open",
                format!("{:?} has {op}", taken.image),
            )),
            None => Ok(()),
        }
    }

    /// Checks the snapshots on one random device, as a power cut would leave it now.
    pub(super) fn probe_snapshots(&mut self) -> Result<(), Violation> {
        let node = self.users.rng.below(self.options.nodes.into()) as u8;
        self.after_power_cut(node)?
            .map_or(Ok(()), |mut opened| self.read_copies(node, &mut opened))
    }

    /// Reads each snapshot that the device of `node` would serve, and passes its content to the history checker. This
    /// includes groups that the device has left, because a reader with an old configuration may still ask it.
    fn read_copies(&mut self, node: u8, opened: &mut Inspected) -> Result<(), Violation> {
        for snapshot in self.living() {
            let Taken {
                volume,
                layer,
                cut,
                image,
                ..
            } = self.users.taken[snapshot];
            for run in self.runs_of(snapshot) {
                let group = self.group_at(self.index_of(volume), run.start);
                let chunk = run.start / u64::from(BLOCKS_PER_CHUNK);
                let start = run.start % u64::from(BLOCKS_PER_CHUNK);
                let range = BlockRange::new(ChunkIndex(chunk as u32), start as u32, (run.end - run.start) as u32);
                if opened.whole(group) < cut {
                    continue;
                }
                let Ok(blocks) = opened.shown(group, layer, range.expect("runs lie in one chunk")) else {
                    continue;
                };
                let is_clone = self.history.line_of(volume).len() > 1;
                for (block, (state, bytes)) in run.zip(blocks) {
                    let bytes = match state.content {
                        Content::Data(_) => &bytes[..],
                        Content::Damaged => continue,
                        Content::Absent if is_clone => continue,
                        _ => &[0; BLOCK_BYTES],
                    };
                    self.history
                        .saw(self.schedule.now(), image, block, bytes)
                        .map_err(|broken| Violation {
                            message: format!("node-{node} has {state:?}: {}", broken.message),
                            ..broken
                        })?;
                }
                self.users.count("reads-of-copies");
            }
        }
        Ok(())
    }

    /// Describes unfinished snapshot work in the metadata, if there is any: a clone whose requested flattening has not
    /// finished, or a volume without a holder whose devices may lack its current list of snapshots.
    pub(in crate::sim) fn open_chore(&self) -> Option<String> {
        let volumes = self.watched_state().filter(|_| self.options.snapshots)?.volumes();
        let (id, volume) = volumes.iter().find(|(id, volume)| {
            let flattens = self.users.flattening.contains(id) && volume.history.origin.is_some();
            (flattens || (volume.holder.is_none() && volume.history.is_table_pending())) && !self.needs_operator(**id)
        })?;
        Some(format!("volume {id} is not flattened, or not told: {volume:?}"))
    }

    /// The groups in which a node's device is neither in sync nor joining.
    fn groups_without(&self, node: u8) -> Vec<GroupId> {
        let is_it = |device| self.setup.node_of(device) == Some(node);
        let groups = self.watched_state().into_iter().flat_map(|state| state.groups());
        let without = groups.filter(|(_, group)| !group.in_sync.iter().chain(&group.joining).any(is_it));
        without.map(|(id, _)| *id).collect()
    }

    /// Whether the store of `node` must count its blocks exactly. After read errors or corruption it need not: a
    /// deletion skips an index page that it can't read, and the next start frees that page's blocks without correcting
    /// the counts.
    fn counts_exactly(&self, node: u8) -> bool {
        let disk = &self.disks[usize::from(node)];
        !disk.had_read_errors && !disk.has_lied()
    }

    /// Checks the snapshots of the in-sync replica of `group` on `node`. Describes the difference if its view table is
    /// not the one in the metadata, if it lacks data of a snapshot, or if its usage counts do not match the blocks in
    /// `held`.
    pub(in crate::sim) fn views_differ(
        &self,
        node: u8,
        group: GroupId,
        opened: &mut Inspected,
        held: &Held,
    ) -> Option<String> {
        let table = &self
            .record_of(group.volume)
            .filter(|_| self.options.snapshots && !self.needs_operator(group.volume))?
            .history
            .table;
        let own = opened.table(group.volume);
        let whole = opened.whole(group);
        if own != *table || whole < table.last_cut() {
            return Some(format!(
                "it is whole up to {whole} with {own:?}, and meta has {table:?}"
            ));
        }
        if !self.counts_exactly(node) || held.values().any(|(state, _)| state.content == Content::Damaged) {
            return None;
        }
        let count = |view: Layer| {
            let is_data = |state: &BlockState| matches!(state.content, Content::Data(_));
            let born = held
                .iter()
                .filter(|(place, (state, _))| place.1 == view && is_data(state))
                .map(|(place, _)| place);
            let children: Vec<Layer> = table.children(view).collect();
            let is_exclusive = |(chunk, _, block): &&(u32, Layer, u32)| {
                children.len() < 2
                    && children
                        .iter()
                        .all(|child| held.contains_key(&(*chunk, *child, *block)))
            };
            ViewUsage {
                view,
                new: born.clone().count() as u64,
                exclusive: born.filter(is_exclusive).count() as u64,
            }
        };
        let listed: Vec<ViewUsage> = table.views().iter().map(|view| count(view.layer)).collect();
        let counted = opened.usage(group).filter(|counted| *counted != listed)?;
        Some(format!("it counts {counted:?}, and lists {listed:?}"))
    }
}
