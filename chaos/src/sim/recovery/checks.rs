//! Invariants for metadata recovery, in addition to those that every seed checks.
//!
//! A violated rule loses data only if the metadata is lost within a short window. These checks therefore test the
//! preconditions of any recovery directly: what the devices hold when a write is acknowledged, and after they have been
//! listed.

use std::collections::{BTreeMap, BTreeSet};

use cairn_meta::state::State;
use cairn_meta::state::history::{Snapshot, SnapshotKind};
use cairn_meta::state::model::Volume;
use cairn_proto::ids::{
    ClientId, ClusterIncarnation, DeviceId, DeviceUuid, Epoch, Generation, GroupId, GroupIndex, Layer, Revision,
    VolumeId,
};
use cairn_proto::limits::SECTOR_BYTES;
use cairn_proto::volume_report::VolumeReport;

use crate::checker::history::{End, Op, OpKind, OpNumber, Violation};
use crate::sim::actors::Actor;
use crate::sim::excuses::{GROWTH_REVERTED, MEMBER_DESTROYED};
use crate::sim::process::Process;
use crate::sim::world::World;

/// A group's in-sync devices, and the number of them that must acknowledge a write.
type Writers = (Vec<DeviceId>, usize);

/// A period in which a holder delays write acknowledgements for a snapshot of several volumes (rule V9).
struct Hold {
    /// The number of the snapshot attempt for which the holder delays acknowledgements.
    number: Layer,
    /// The epoch of each group when the hold began, by session and group. A write whose acknowledgement was delayed has
    /// completed under this epoch or a later one.
    epochs: BTreeMap<(usize, GroupIndex), Epoch>,
}

/// What the metadata servers of all incarnations have committed.
#[derive(Default)]
pub(in crate::sim) struct Seen {
    applied: BTreeMap<ClusterIncarnation, u64>,
    /// For each granted generation of a volume: the client that got it, and the newest metadata incarnation that has
    /// listed that client as the holder.
    grants: BTreeMap<(VolumeId, Generation), (ClientId, ClusterIncarnation)>,
    /// The grants that servers made after a recovery had replaced them.
    late_grants: BTreeSet<(VolumeId, Generation)>,
    /// The size in bytes and the number of groups of each volume, for each revision of its record.
    sizes: BTreeMap<(VolumeId, (ClusterIncarnation, Revision)), (u64, u8)>,
    writers: BTreeMap<(GroupId, (ClusterIncarnation, Epoch)), Writers>,
    /// The write quorum that the metadata guarantees to readers in each configuration.
    guaranteed: BTreeMap<(GroupId, (ClusterIncarnation, Epoch)), u8>,
    holds: BTreeMap<(Process, VolumeId), Hold>,
    /// The epoch that its holder had when a write was submitted. Recorded only once a change of the volume's redundancy
    /// has been requested.
    submitted_in: BTreeMap<OpNumber, Epoch>,
    /// The volumes that each device had when it first listed them under the current metadata incarnation. The key is
    /// not the node, because a device can move to another node.
    pub(in crate::sim) listings: BTreeMap<DeviceId, Vec<VolumeReport>>,
}

impl Seen {
    /// Records the configurations, sizes and grants in a metadata server's `state`. Fails if one generation was granted
    /// to two clients.
    fn note(&mut self, applied: u64, state: &State) -> Result<(), String> {
        let incarnation = state.incarnation();
        if self.applied.get(&incarnation) >= Some(&applied) {
            return Ok(());
        }
        self.applied.insert(incarnation, applied);
        for (id, group) in state.groups().iter() {
            let volume = &state.volumes()[&id.volume];
            // Use the lower of the two quorums, because a holder may not know yet that the write quorum is being
            // raised.
            let quorum = volume
                .quorums()
                .write(group.in_sync.len())
                .min(volume.write_quorum.into());
            let key = (*id, (incarnation, group.epoch));
            let quorum = self
                .writers
                .get(&key)
                .map_or(quorum, |(_, earlier)| quorum.min(*earlier));
            self.writers.insert(key, (group.in_sync.clone(), quorum));
            self.guaranteed.insert(key, volume.quorums().write_quorum);
        }
        for (id, volume) in state.volumes() {
            self.sizes.insert(
                (*id, (incarnation, volume.revision)),
                (volume.size_bytes, volume.group_count()),
            );
            let Some(holder) = &volume.holder else { continue };
            let is_replaced = self.applied.keys().any(|other| *other > incarnation);
            if is_replaced && !self.grants.contains_key(&(*id, holder.generation)) {
                self.late_grants.insert((*id, holder.generation));
            }
            let (client, last) = self
                .grants
                .entry((*id, holder.generation))
                .or_insert((holder.client, incarnation));
            *last = incarnation.max(*last);
            if *client != holder.client {
                return Err(format!(
                    "two clients have got generation {} of volume {id}",
                    holder.generation
                ));
            }
        }
        Ok(())
    }

    /// Records that `process` no longer delays the acknowledgements of volume `id` for the snapshot attempt `number`,
    /// or for an earlier one.
    pub(in crate::sim) fn hold_ends(&mut self, process: Process, id: VolumeId, number: Layer) {
        self.holds
            .retain(|of, hold| *of != (process, id) || hold.number > number);
    }

    /// Returns the earliest epoch under which `write` may have reached its quorum, if that is before `epoch`, in which
    /// it was acknowledged. That needs a write quorum below `highest`, which the holder may have used before (rules RC2
    /// and RC5). The holder may learn the lower quorum only together with a later epoch, and then completes a write
    /// that it has sent to the same members under an earlier one.
    fn epoch_before_lower_quorum(&self, write: OpNumber, id: GroupId, epoch: Epoch, highest: u8) -> Option<Epoch> {
        let mut newest_first = self.writers.iter().rev().filter(|(key, _)| key.0 == id);
        let (key, (members, _)) = newest_first.find(|((_, (_, of)), _)| *of == epoch)?;
        let mut first = epoch;
        for ((_, (_, earlier)), (old_members, _)) in newest_first {
            if old_members != members {
                // One command can admit a member and then lower the quorum. Only its response has the epoch in between.
                first = first.min(Epoch(earlier.0 + 1));
                break;
            }
            first = *earlier;
        }
        let first = self.submitted_in.get(&write).map_or(first, |it| first.max(*it));
        (highest > self.guaranteed[key] && first < epoch).then_some(first)
    }

    /// Returns the number of group configurations that have been committed so far.
    pub(super) fn configurations(&self) -> usize {
        self.writers.len()
    }

    /// The in-sync set of a group in the newest configuration that any incarnation has committed.
    pub(in crate::sim) fn last_in_sync(&self, id: GroupId) -> Option<&Vec<DeviceId>> {
        self.writers
            .iter()
            .rfind(|(key, _)| key.0 == id)
            .map(|(_, (in_sync, _))| in_sync)
    }

    /// Whether any committed configuration of group `id` has had the device `uuid` in sync.
    pub(in crate::sim) fn was_in_sync(&self, id: GroupId, uuid: DeviceUuid) -> bool {
        let mut configurations = self.writers.iter().filter(|(key, _)| key.0 == id);
        configurations.any(|(_, (in_sync, _))| in_sync.iter().any(|device| device.uuid == uuid))
    }

    /// Like [`last_in_sync`](Self::last_in_sync), for all groups.
    pub(in crate::sim) fn last_configurations(&self) -> BTreeMap<GroupId, &Vec<DeviceId>> {
        self.writers
            .iter()
            .map(|((id, _), (in_sync, _))| (*id, in_sync))
            .collect()
    }

    /// The highest generation of a volume that any incarnation has granted.
    pub(in crate::sim) fn last_granted(&self, id: VolumeId) -> Option<Generation> {
        self.grants
            .keys()
            .filter(|grant| grant.0 == id)
            .map(|grant| grant.1)
            .max()
    }

    /// Whether a newer metadata incarnation, which never adopted the grant of `generation`, has granted volume `id`
    /// under another generation.
    pub(in crate::sim) fn is_outlived(&self, id: VolumeId, generation: Option<Generation>) -> bool {
        let own = generation.and_then(|generation| self.grants.get(&(id, generation)));
        own.is_some_and(|(_, last)| self.grants.iter().any(|(grant, (_, of))| grant.0 == id && of > last))
    }

    /// Whether `generation` was granted by servers that a recovery had already replaced, and the recovered servers
    /// chose another holder. Rule 66 then fences the guest.
    pub(in crate::sim) fn is_void(&self, id: VolumeId, generation: Option<Generation>) -> bool {
        generation.is_some_and(|it| self.late_grants.contains(&(id, it))) && self.is_outlived(id, generation)
    }

    /// Whether finishing the recovery now could silently lose acknowledged writes: a group has a configuration newer
    /// than any that was reported, in which the absent devices alone are a write quorum, and one of them is unknown to
    /// the reported configuration. No recovery can detect that, so the operator must not declare these devices lost.
    pub(super) fn is_double_loss(&self, state: &State) -> bool {
        self.writers.iter().any(|((id, age), (in_sync, quorum))| {
            let found = state
                .discovered()
                .get(&id.volume)
                .and_then(|found| found.groups.get(&id.index));
            let absent: Vec<&DeviceId> = in_sync
                .iter()
                .filter(|device| state.awaits_replica_report(device))
                .collect();
            found.is_some_and(|found| {
                let is_unknown = absent.iter().any(|device| !found.config.in_sync.contains(device));
                *age > found.config.order_key() && absent.len() >= *quorum && is_unknown
            })
        })
    }

    /// Returns the kind of item that a device has wrongly accepted from a metadata incarnation older than `current`, if
    /// any. `listed` is the device's record of the volume when it first reported to `current`, and `now` is its present
    /// record.
    fn outdated_news(
        &self,
        listed: Option<&VolumeReport>,
        now: &VolumeReport,
        current: ClusterIncarnation,
    ) -> Option<&'static str> {
        let is_old_grant = self
            .grants
            .get(&(now.volume, now.sealed))
            .is_some_and(|(_, last)| *last < current);
        let is_old_descriptor = now.descriptor.as_ref().is_some_and(|it| it.order_key().0 < current);
        let mut old_groups = now
            .groups
            .iter()
            .filter(|(_, config)| config.origin.incarnation < current);
        if is_old_grant && listed.is_none_or(|listed| listed.sealed < now.sealed) {
            Some("generation")
        } else if is_old_descriptor && listed.is_none_or(|listed| listed.descriptor != now.descriptor) {
            Some("descriptor")
        } else {
            old_groups
                .any(|group| listed.is_none_or(|listed| !listed.groups.contains(group)))
                .then_some("configuration")
        }
    }
}

/// Returns the offset in bytes at which `op` ends, and so the minimum size of its volume.
fn end_bytes(op: &Op) -> u64 {
    (op.sector + op.sectors) * SECTOR_BYTES as u64
}

/// Describes something that only a backup can restore, and that the record `served` lacks although the backup's record
/// `saved` has it. Simulated users never change or remove any of these.
fn lost_from_backup(saved: &Volume, served: &Volume) -> Option<&'static str> {
    let is_changed = |(layer, old): (&Layer, &Snapshot)| {
        // A recovery cancels all backup jobs, and lets their snapshots expire.
        let is_of_job = old.name.starts_with("backup-");
        served.snapshot(*layer).is_ok_and(|new| {
            new.name != old.name || new.schedule != old.schedule || (new.expires_ms != old.expires_ms && !is_of_job)
        })
    };
    if !saved.attributes.schedules.is_empty() && saved.attributes.schedules != served.attributes.schedules {
        Some("its schedules")
    } else if !saved.attributes.labels.is_empty() && saved.attributes.labels != served.attributes.labels {
        Some("its labels")
    } else {
        let mut live = saved
            .history
            .snapshots
            .iter()
            .filter(|(_, it)| it.kind == SnapshotKind::Live);
        live.any(is_changed)
            .then_some("the name, schedule or expiry of a snapshot")
    }
}

impl World {
    /// Records the state of `process` if it is a metadata server, and checks that no generation is granted twice.
    pub(in crate::sim) fn watch_meta(&mut self, process: Process) -> Result<(), Violation> {
        let Some(Actor::Meta(meta)) = &self.slots[&process].actor else {
            return Ok(());
        };
        let noted = self.recoveries.seen.note(meta.applied(), meta.state());
        noted.map_err(|words| self.broken("no generation is granted twice", words))
    }

    /// Checks that the newest volume has not been given the id of an earlier one.
    pub(in crate::sim) fn check_new_id(&self) -> Result<(), Violation> {
        match self.volumes.split_last() {
            Some((new, older)) if older.iter().any(|old| old.created.id == new.created.id) => Err(self.broken(
                "no volume id is used twice",
                format!("two volumes have the id {}", new.created.id),
            )),
            _ => Ok(()),
        }
    }

    /// Returns the metadata incarnation that the device of `node` follows, and the volumes that it would report to a
    /// recovery now. `None` if the node is down or can't list them yet.
    pub(in crate::sim) fn listing(&self, node: u8) -> Option<(ClusterIncarnation, Vec<VolumeReport>)> {
        match self.slots.get(&Process::Node(node))?.actor.as_ref()? {
            Actor::Node(actor) => actor.listing(),
            _ => None,
        }
    }

    pub(super) fn check_listings(&mut self) -> Result<(), Violation> {
        let current = self.recoveries.incarnation();
        for node in 0..self.options.nodes {
            let Some((_, volumes)) = self.listing(node).filter(|(of, _)| *of == current) else {
                continue;
            };
            let device = self.setup.device(node);
            self.recoveries
                .seen
                .listings
                .entry(device)
                .or_insert_with(|| volumes.clone());
            let seen = &self.recoveries.seen;
            for now in &volumes {
                let listed = seen.listings[&device].iter().find(|listed| listed.volume == now.volume);
                if let Some(what) = seen.outdated_news(listed, now, current) {
                    let words = format!("node-{node} has taken a {what}: it listed {listed:?}, and has {now:?}");
                    return Err(self.broken("a listed device obeys no older incarnation", words));
                }
            }
        }
        Ok(())
    }

    /// Records that `process` has begun to delay the acknowledgements of volume `id` for the snapshot attempt `number`.
    /// Repeated calls for the same attempt are ignored.
    pub(in crate::sim) fn hold_begins(&mut self, process: Process, id: VolumeId, number: Layer) {
        let known = self.recoveries.seen.holds.get(&(process, id));
        if known.is_some_and(|hold| hold.number == number) {
            return;
        }
        let mut epochs = BTreeMap::new();
        for (index, session) in self.sessions.iter().enumerate() {
            if (Process::Client(session.client), self.volumes[session.volume].created.id) == (process, id)
                && let Some(status) = self.client(session.client).and_then(|it| it.status(session.handle))
            {
                epochs.extend(status.groups.iter().map(|it| ((index, it.group), it.epoch)));
            }
        }
        self.recoveries
            .seen
            .holds
            .insert((process, id), Hold { number, epochs });
    }

    /// Returns the group of `number` and the epoch that its holder has now, if that operation writes a single block.
    fn holder_epoch(&self, of_session: usize, number: OpNumber) -> Option<(GroupIndex, Epoch)> {
        let session = &self.sessions[of_session];
        let op = self.history.op(number);
        if op.kind != OpKind::Write || op.blocks().count() != 1 {
            return None;
        }
        let index = self.group_at(session.volume, op.blocks().start).index;
        let status = self.client(session.client)?.status(session.handle)?;
        let group = status.groups.iter().find(|group| group.group == index)?;
        Some((index, group.epoch))
    }

    /// Records the holder's epoch for the operation `number`, which is being submitted.
    pub(in crate::sim) fn note_submitted(&mut self, of_session: usize, number: OpNumber) {
        if self.changes.highest_quorum(self.history.op(number).volume).is_some()
            && let Some((_, epoch)) = self.holder_epoch(of_session, number)
        {
            self.recoveries.seen.submitted_in.insert(number, epoch);
        }
    }

    /// Checks that a metadata recovery could find the single-block write `number`, which was just acknowledged. Enough
    /// devices must store the configuration under which it completed, and a volume size that includes its block. A node
    /// that can't be inspected counts as storing both.
    pub(in crate::sim) fn check_findable(&self, of_session: usize, number: OpNumber) -> Result<(), Violation> {
        let session = &self.sessions[of_session];
        let op = self.history.op(number);
        let Some((index, epoch)) = self.holder_epoch(of_session, number) else {
            return Ok(());
        };
        let hold = self
            .recoveries
            .seen
            .holds
            .get(&(Process::Client(session.client), op.volume));
        let held_since = hold.and_then(|hold| hold.epochs.get(&(of_session, index)));
        let id = GroupId {
            volume: op.volume,
            index,
        };
        let epoch = held_since.copied().unwrap_or(epoch);
        let highest = self.changes.highest_quorum(op.volume).unwrap_or_default();
        let epoch = self
            .recoveries
            .seen
            .epoch_before_lower_quorum(number, id, epoch, highest)
            .unwrap_or(epoch);
        let describes = |found: &VolumeReport, bytes: u64| {
            let known = found
                .descriptor
                .as_ref()
                .map(|it| self.recoveries.seen.sizes.get(&(op.volume, it.order_key())));
            found.volume == op.volume
                && known.is_some_and(|it| it.is_none_or(|(size, groups)| *size >= bytes && *groups > index.0))
        };
        let count = |shows: &dyn Fn(&VolumeReport) -> bool| {
            let nodes = 0..self.options.nodes;
            nodes
                .filter(|node| self.listing(*node).is_none_or(|(_, all)| all.iter().any(shows)))
                .count()
        };
        let own = count(&|found| {
            describes(found, end_bytes(op))
                && found
                    .groups
                    .iter()
                    .any(|(of, config)| *of == index && config.epoch >= epoch)
        });
        // If a growth has added this group, devices of an older group must know of it too, or a recovery would not look
        // for it (rule G3).
        let announces = |found: &VolumeReport| describes(found, 0) && found.groups.iter().any(|(of, _)| *of < index);
        let has_forgotten = || {
            let mut earlier = self.bad_disk.reverted_listings.iter();
            let knew = earlier.any(|all| all.as_ref().is_none_or(|all| all.iter().any(announces)));
            knew && self
                .listing(self.victim())
                .is_some_and(|(_, all)| !all.iter().any(announces))
        };
        // The group is announced only once, and a member that knew of it may have lost its disk since. Such a member
        // can't be among the `S(I)` that a recovery must hear (rule M7), so it hides the group no more than one that
        // knows of it.
        let replaced = || {
            let groups = (0..index.0).map(|of| GroupId {
                index: GroupIndex(of),
                ..id
            });
            groups
                .filter_map(|of| self.recoveries.seen.last_in_sync(of))
                .map(|in_sync| in_sync.iter().filter(|it| self.setup.node_of(it).is_none()).count())
                .max()
                .unwrap_or(0)
        };
        let volume = &self.volumes[session.volume].created.volume;
        let needed = volume.quorums().in_sync_min();
        // A member may have responded just before it lost its disk, which its holder can't know.
        let members = self.recoveries.seen.last_in_sync(id).into_iter().flatten();
        let gone = members.filter(|it| self.setup.node_of(it).is_none()).count();
        let is_announced = || {
            let known = count(&announces) + replaced();
            known >= needed || self.excused.by(GROWTH_REVERTED, known + 1 == needed && has_forgotten())
        };
        let words = if own < needed && !self.excused.by(MEMBER_DESTROYED, own + gone >= needed) {
            format!("only {own} devices have epoch {epoch} and the size for this: {op}")
        } else if index.0 >= volume.layout.stripes() && !is_announced() {
            format!("too few devices of older groups know of group {index}: {op}")
        } else {
            return Ok(());
        };
        Err(self.broken("a recovery would find what is acknowledged", words))
    }

    /// Checks that each recovered volume has kept its name and settings, and is large enough for all acknowledged
    /// writes.
    pub(super) fn check_records(&self) -> Result<(), Violation> {
        let lasting = |it: &Volume| {
            (
                it.name.clone(),
                it.allow_single_replica,
                it.layout,
                (!self.options.snapshots && !self.options.schedules).then_some(it.layer),
                it.checksum,
            )
        };
        for created in self.volumes.iter().map(|volume| &volume.created) {
            let Some(served) = self.newest_state().and_then(|state| state.volumes().get(&created.id)) else {
                continue;
            };
            let writes =
                self.history.ops().iter().filter(|op| {
                    op.volume == created.id && op.kind == OpKind::Write && !self.history.may_be_undone(op)
                });
            let acknowledged = writes.filter(|op| matches!(op.ended, Some((.., End::Done(_)))));
            let needed = acknowledged.map(end_bytes).fold(created.volume.size_bytes, u64::max);
            let requested = created.volume.redundancy();
            let has_redundancy = match self.changes.highest_quorum(created.id) {
                Some(_) => served.redundancy().lower_bound(requested) == requested,
                None => served.redundancy() == requested,
            };
            if lasting(served) != lasting(&created.volume) || !has_redundancy || served.size_bytes < needed {
                let words = format!("{created:?} needs {needed} bytes, and came back as {served:?}");
                return Err(self.broken("a recovered volume has its name and size", words));
            }
            let saved = self.recoveries.source.volumes().get(&created.id);
            if let Some(what) = saved.and_then(|saved| lost_from_backup(saved, served)) {
                let words = format!("{saved:?} came back without {what}: {served:?}");
                return Err(self.broken("a recovery keeps what its backup has", words));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_in_flight_may_be_from_an_earlier_epoch_after_a_raise_was_taken_back() {
        let id = GroupId {
            volume: VolumeId(1),
            index: GroupIndex(0),
        };
        let mut seen = Seen::default();
        for (epoch, members) in [(13, 2), (15, 3), (16, 3)] {
            let key = (id, (ClusterIncarnation::default(), Epoch(epoch)));
            seen.writers.insert(key, (vec![DeviceId::default(); members], 2));
            seen.guaranteed.insert(key, 2);
        }
        let (before_request, before_epoch_16, in_epoch_16) = (1, 2, 3);
        seen.submitted_in = [(before_epoch_16, Epoch(15)), (in_epoch_16, Epoch(16))].into();
        let earliest = |write, epoch, highest| seen.epoch_before_lower_quorum(write, id, Epoch(epoch), highest);
        assert_eq!(earliest(before_request, 15, 4), Some(Epoch(14)));
        assert_eq!(earliest(before_request, 15, 2), None);
        assert_eq!(earliest(before_request, 16, 4), Some(Epoch(14)));
        assert_eq!(earliest(before_request, 13, 4), None);
        assert_eq!(earliest(before_epoch_16, 16, 4), Some(Epoch(15)));
        assert_eq!(earliest(in_epoch_16, 16, 4), None);
    }
}
