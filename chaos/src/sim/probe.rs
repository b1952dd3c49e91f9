//! Durability check right after a write is acknowledged: verifies that enough devices would still have the write if all
//! power failed at that moment.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_proto::ids::{ChunkIndex, Generation, GroupId, VolumeId};
use cairn_proto::limits::{BLOCKS_PER_CHUNK, SECTOR_BYTES};
use cairn_proto::units::BlockRange;
use cairn_storage_node::testing::{MemoryDevice, Prng};

use super::excuses::{COPY_HARMED, MEMBER_DESTROYED};
use super::inspect::Inspected;
use super::world::World;
use crate::checker::history::{Op, OpKind, OpNumber, Violation};
use crate::checker::pattern::{SECTORS_PER_BLOCK, ZEROES, writer_of};

/// A copy of a node's device from the last durability check. It is kept so that the next check need not open an
/// unchanged device again.
pub(super) struct ProbedDevice {
    /// The disk image as the simulated power cut left it, before opening the store modified it.
    image: MemoryDevice,
    opened: Inspected,
}

impl World {
    /// Checks, after the first operation of an attachment, that enough devices would keep its generation through a
    /// power cut. Otherwise an older holder could continue.
    pub(super) fn probe_seal(&mut self, session: usize, generation: Generation) -> Result<(), Violation> {
        let session = &mut self.sessions[session];
        if generation == Generation::NONE || session.seal_probed == Some(generation) {
            return Ok(());
        }
        session.seal_probed = Some(generation);
        let opened_at = session.opened_at;
        let created = &self.volumes[session.volume].created;
        let id = created.id;
        let volume = &created.volume;
        let quorum = if volume.allow_single_replica {
            1
        } else {
            usize::from(volume.replicas - volume.write_quorum + 1)
        };
        // A metadata recovery that accepts a loss can leave a group with one member, which serves reads alone (rule 6).
        // So require no more devices than the smallest in-sync set has.
        let groups = self.meta_states().flat_map(|(_, state)| state.groups_of(id));
        let members = groups.map(|(_, group)| group.in_sync.len().max(1));
        let quorum = members.fold(quorum, usize::min);
        let (mut sealed, mut harmed) = (0, 0);
        for node in 0..self.options.nodes {
            let opened = self.probed_device(node)?;
            let is_sealed = opened.is_some_and(|opened| opened.seal_of(id) >= generation);
            sealed += usize::from(is_sealed);
            let was_reverted = self.disks[usize::from(node)]
                .reverted_at
                .is_some_and(|at| at >= opened_at);
            harmed += usize::from(!is_sealed && (was_reverted || self.has_broken_log(node)));
        }
        if self.is_quorum(id, sealed, harmed, quorum) {
            return Ok(());
        }
        let words = format!(
            "generation {generation} of volume {id} is served, and {sealed} devices would remember it if all power failed \
             now, not {quorum}"
        );
        Err(self.broken("a generation that is served is durable", words))
    }

    /// Whether a write or a seal is durable on `quorum` devices. `intact` devices have it. The `harmed` ones, from
    /// which an injected fault has removed it, count too, and so does a destroyed member of `volume`.
    fn is_quorum(&self, volume: VolumeId, intact: usize, harmed: usize, quorum: usize) -> bool {
        let destroyed = self.replicas_lost(volume);
        intact >= quorum
            || self.excused.by(COPY_HARMED, intact + harmed >= quorum)
            || self.excused.by(MEMBER_DESTROYED, intact + harmed + destroyed >= quorum)
    }

    /// Whether a fault has hit the log of `node`, so that the copy that was probed last could not be opened, or lacks
    /// durable commits.
    fn has_broken_log(&self, node: u8) -> bool {
        let disk = &self.disks[usize::from(node)];
        let recovered = self
            .probed_devices
            .get(&node)
            .and_then(|it| it.opened.recovered_commit());
        disk.has_lied() && recovered.is_none_or(|commit| commit < disk.durable_commit)
    }

    /// Whether a fault has hit the metadata of `node`, and the copy that was probed last reports that its index of
    /// `range` is damaged. The running store still acknowledges writes there, because it has that part of the index in
    /// memory, or buffers the write without reading it.
    fn has_broken_index(&mut self, node: u8, group: GroupId, range: BlockRange) -> bool {
        let probed = self.probed_devices.get_mut(&node);
        self.disks[usize::from(node)].has_lied() && probed.is_some_and(|it| it.opened.is_index_damaged(group, range))
    }

    /// Whether the copy of `node` that was probed last has a write to `range` in doubt, and a fault has hit a block of
    /// that write. Recovery skips a write of the last commit as a whole, so damage to one block also takes the others
    /// (rule FD1). The client may have combined `op` with concurrent operations (rule RD3), so their data counts too.
    fn has_harmed_write_in_doubt(&self, node: u8, op: &Op, group: GroupId, range: BlockRange) -> bool {
        let Some(probed) = self.probed_devices.get(&node) else {
            return false;
        };
        let is_concurrent = |writer: &OpNumber| {
            let ended = self.history.op(*writer).ended.as_ref();
            ended.is_none_or(|(at, ..)| *at > op.called.0)
        };
        let harmed = &self.disks[usize::from(node)].harmed;
        let doubts = probed.opened.writes_in_doubt(group).iter();
        doubts.filter(|doubt| doubt.range.overlaps(&range)).any(|doubt| {
            let first = doubt.range.volume_block(0);
            let blocks = first..first + u64::from(doubt.range.count());
            harmed
                .iter()
                .filter(|content| content.volume == op.volume && blocks.contains(&content.block))
                .any(|content| content.writers.iter().any(is_concurrent))
        })
    }

    /// Opens a copy of the device of `node` as a power cut would leave it now. Returns `None` if a fault may have made
    /// it unusable, and the store refuses it.
    pub(super) fn after_power_cut(&mut self, node: u8) -> Result<Option<Inspected>, Violation> {
        let image = self.power_cut_image(node);
        self.open_image(node, image)
    }

    /// Like [`after_power_cut`](Self::after_power_cut), but reuses the store of the last probe if the power cut leaves
    /// the same content. Opening is deterministic, so it would find nothing new.
    fn probed_device(&mut self, node: u8) -> Result<Option<&mut Inspected>, Violation> {
        let image = self.power_cut_image(node);
        let probed = match self.probed_devices.remove(&node) {
            // Reuse only a production store. The model store keeps its state outside the disk image, so an equal image
            // does not mean an equal state.
            Some(last) if matches!(last.opened, Inspected::Device(_)) && last.image.has_same_content(&image) => {
                Some(last)
            }
            _ => self
                .open_image(node, image.clone())?
                .map(|opened| ProbedDevice { image, opened }),
        };
        Ok(probed.map(|probed| &mut self.probed_devices.entry(node).or_insert(probed).opened))
    }

    fn power_cut_image(&mut self, node: u8) -> MemoryDevice {
        let mut device = self.disks[usize::from(node)].device.clone();
        device.power_cut(&mut Prng::new(self.probe_rng.word()));
        device
    }

    fn open_image(&self, node: u8, device: MemoryDevice) -> Result<Option<Inspected>, Violation> {
        let opened = self.setup.inspect_device(node, device);
        if opened.is_err() && self.disks[usize::from(node)].has_lied() {
            return Ok(None);
        }
        opened.map(Some).map_err(|words| {
            let words = format!("node-{node} after a power cut: {words}");
            self.broken("a device can be opened again", words)
        })
    }

    /// Checks that the first block of an acknowledged write is durable on enough members of its group.
    pub(super) fn probe(&mut self, number: OpNumber, volume: usize) -> Result<(), Violation> {
        if self.history.may_be_undone(self.history.op(number)) {
            return Ok(());
        }
        self.probes += 1;
        let created = &self.volumes[volume].created;
        let op = self.history.op(number);
        let block = op.sector / SECTORS_PER_BLOCK as u64;
        let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
        let group = GroupId {
            volume: created.id,
            index: created.volume.layout.group_of(chunk),
        };
        let at = (block % u64::from(BLOCKS_PER_CHUNK)) as u32;
        let range = BlockRange::new(chunk, at, 1).expect("one block of a chunk");
        let quorum = usize::from(created.volume.write_quorum);
        let alone = created.volume.allow_single_replica;
        let is_changed = self.changes.highest_quorum(created.id).is_some();
        let (known, guaranteed) = match is_changed {
            true => self.guaranteed_quorum(group).unzip(),
            false => (self.in_sync_nodes(group), None),
        };
        let quorum = match &known {
            Some(_) if is_changed => guaranteed.unwrap_or(quorum),
            Some(in_sync) if alone => quorum.min(in_sync.len()),
            None if alone => 1,
            _ => quorum,
        };
        let in_sync = known.unwrap_or_else(|| (0..self.options.nodes).collect());
        let (mut has, mut harmed) = (0, 0);
        let mut seen: BTreeMap<u8, String> = BTreeMap::new();
        for node in 0..self.options.nodes {
            let read = self.probed_device(node)?.map(|opened| opened.block(group, range));
            let failure = read.as_ref().and_then(|read| read.as_ref().err());
            seen.extend(failure.map(|words| (node, words.clone())));
            let found = read.and_then(Result::ok);
            let has_broken_index = found.is_none() && self.has_broken_index(node, group, range);
            let op = self.history.op(number);
            let covers = found.map(|(state, content)| (state, self.covers(op, block, &content)));
            if in_sync.contains(&node) {
                match covers {
                    Some((_, Ok(()))) => has += 1,
                    // A member without the write still counts if an injected fault may have destroyed its copy before
                    // the acknowledgement.
                    _ if has_broken_index || self.has_harmed_write_in_doubt(node, op, group, range) => harmed += 1,
                    _ => harmed += usize::from(self.has_rotted(node, op, block) || self.has_broken_log(node)),
                }
            }
            if let Some((state, result)) = covers {
                let words = result.err().unwrap_or_else(|| "has it".to_string());
                seen.insert(node, format!("{state:?} {words}"));
            }
        }
        if self.is_quorum(group.volume, has, harmed, quorum) {
            return Ok(());
        }
        let words = format!(
            "operation {number} (volume {} block {block}) was acknowledged, and {has} devices would still have it if all \
             power failed now, not {quorum}: {seen:?}",
            group.volume
        );
        Err(self.broken("what is acknowledged is durable on a quorum", words))
    }

    /// Returns the in-sync nodes in the newest configuration of `group` that a metadata server has applied. Until the
    /// holder knows that configuration, its writes have a quorum in both. Returns `None` while a server is down, or
    /// none knows the group yet.
    pub(super) fn in_sync_nodes(&self, group: GroupId) -> Option<Vec<u8>> {
        if self.meta_states().count() < usize::from(self.options.metas) {
            return None;
        }
        let groups = self.meta_states().filter_map(|(_, state)| state.groups().get(&group));
        let newest = groups.max_by_key(|group| group.epoch)?;
        Some(
            newest
                .in_sync
                .iter()
                .filter_map(|member| self.setup.node_of(member))
                .collect(),
        )
    }

    /// Checks that `content` has the data that `op` wrote to `block`. A sector may instead have the data of a
    /// concurrent or later operation, which may have overwritten it.
    pub(super) fn covers(&self, op: &Op, block: u64, content: &Bytes) -> Result<(), String> {
        let first = block * SECTORS_PER_BLOCK as u64;
        for (i, number) in (first..).take(SECTORS_PER_BLOCK).enumerate() {
            if !(op.sector..op.sector + op.sectors).contains(&number) {
                continue;
            }
            let zeroes = [0; SECTOR_BYTES];
            let sector = content.get(i * SECTOR_BYTES..(i + 1) * SECTOR_BYTES).unwrap_or(&zeroes);
            let writer = writer_of(op.volume, number, sector)?;
            let later = |other: &Op| other.ended.as_ref().is_none_or(|(at, ..)| *at > op.called.0);
            let replaced = if writer == ZEROES {
                self.history.ops().iter().any(|other| {
                    let covers = (other.sector..other.sector + other.sectors).contains(&number);
                    other.kind == OpKind::Zero && other.volume == op.volume && covers && later(other)
                })
            } else {
                writer == op.number || later(self.history.op(writer))
            };
            if !replaced {
                return Err(format!("sector {number} is still of operation {writer}"));
            }
        }
        Ok(())
    }
}
