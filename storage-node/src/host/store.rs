//! What the host needs of a store.

use std::ops::Range;

use cairn_proto::disk::{DiskDone, DiskError};
use cairn_proto::frame::Class;
use cairn_proto::ids::{CommitSeq, Epoch, Generation, GroupId, Layer, Version, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_proto::views::{StampedTable, ViewTable};

use super::api::{HeldReplica, MemoryStatus};
use super::{DeviceHost, Task};
use crate::store::api::{DamagedBlock, Note, ScrubState, Subject};
use crate::store::{
    Counters, MemoryShare, ReplicaInfo, Store, StoreAction, StoreRequest, StoreState, Ticket, ViewUsage,
};

/// What a configuration made of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Membership {
    /// What it is.
    pub role: u8,
    /// The configuration that said so.
    pub epoch: Epoch,
}

/// A store that is open: recovery is over.
pub trait ReplicaStore {
    /// Does a request, which is answered with exactly one [`StoreAction::Reply`].
    fn submit(&mut self, now: Time, ticket: Ticket, request: StoreRequest);
    /// See [`Store::note_class`].
    fn note_class(&mut self, _ticket: Ticket, _class: Class) {}
    /// The device has finished an operation.
    fn disk_done(&mut self, now: Time, done: DiskDone);
    /// The time of [`poll_timeout`](Self::poll_timeout) has come.
    fn handle_timeout(&mut self, now: Time);
    /// What it wants done next.
    fn poll_action(&mut self) -> Option<StoreAction>;
    /// When it wants to be called again if nothing happens.
    fn poll_timeout(&self) -> Option<Time>;
    /// Every seal that is durable.
    fn seals(&self) -> Vec<(VolumeId, Generation)>;
    /// How a group's replica was named last; `None` if there is none here.
    fn membership(&self, group: GroupId) -> Option<Membership>;
    /// The replicas that are here, in order of their groups.
    fn replicas(&self) -> Vec<HeldReplica>;
    /// The durable note about a subject.
    fn note(&self, subject: Subject) -> Option<Note>;
    /// See [`Store::table`].
    fn table(&self, volume: VolumeId) -> Option<StampedTable>;
    /// See [`Store::whole`].
    fn whole(&self, group: GroupId) -> Version;
    /// See [`Store::misfits`].
    fn misfits(&self, _volume: VolumeId, _table: &ViewTable) -> Vec<GroupId> {
        Vec::new()
    }

    /// See [`Store::pages_left`].
    fn pages_left(&self, volume: VolumeId) -> bool;
    /// See [`Store::checkpointed`].
    fn checkpointed(&self) -> CommitSeq;
    /// See [`Store::usage`].
    fn usage(&self, group: GroupId) -> Vec<ViewUsage>;
    /// The commit sequence as it was recovered.
    fn recovered(&self) -> CommitSeq;
    /// The commit sequence now.
    fn commit(&self) -> CommitSeq;
    /// Blocks that volumes can use.
    fn capacity_blocks(&self) -> u64;
    /// Blocks of those that are taken.
    fn used_blocks(&self) -> u64;
    /// Why it acknowledges nothing any more.
    fn failed(&self) -> Option<DiskError>;
    /// How far the scrub of the device is.
    fn scrub_state(&self) -> ScrubState;
    /// Blocks that hold data.
    fn data_blocks(&self) -> u64;
    /// Blocks known to be damaged.
    fn damaged_blocks(&self) -> u64;
    /// Those of them that have been written anew since the start.
    fn mended_blocks(&self) -> u64;
    /// Where they are: a bounded number of runs, in order of the groups.
    fn damage(&self) -> impl Iterator<Item = (GroupId, Layer, BlockRange)> + '_;
    /// Whether this block is still known to be damaged.
    fn is_damaged(&self, block: &DamagedBlock) -> bool;
    /// All members of a group hold every version up to this one: lists of what is newer are what is asked for from now on.
    fn note_stable(&mut self, _now: Time, _group: GroupId, _stable: Version) {}
    /// What was noted so, and kept while the device was closed.
    fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        std::iter::empty()
    }
    /// How it uses its memory.
    fn memory(&self) -> MemoryStatus {
        MemoryStatus::default()
    }
    /// See [`Store::wants_regions_cleared`].
    fn wants_regions_cleared(&self) -> Option<u64> {
        None
    }
    /// Whether a part of the index of a group's replica is known to be lost: nobody can say any more what it holds.
    fn is_index_lost(&self, _group: GroupId) -> bool {
        false
    }
}

impl DeviceHost {
    /// See [`Store::room_wanted`].
    pub fn room_wanted(&self, now: Time) -> Option<Range<u64>> {
        self.store.room_wanted(now)
    }

    /// See [`Store::counters`].
    pub fn counters(&self) -> Counters {
        self.store.counters()
    }

    /// See [`Store::prepare_to_close`].
    pub fn prepare_to_close(&mut self, now: Time) -> bool {
        self.store.prepare_to_close(now)
    }

    /// See [`Store::set_memory`].
    pub fn set_memory(&mut self, now: Time, share: MemoryShare) {
        self.store.set_memory(now, share);
    }

    /// See [`Store::level`].
    pub fn level(&self) -> Level {
        self.store.level()
    }

    /// See [`Store::raise_level`].
    pub fn raise_level(&mut self, now: Time, level: Level) {
        self.store.raise_level(now, level);
    }

    /// Notes on the device who serves it, for whoever finds the disk later. It writes only what has changed.
    pub fn note_server(&mut self, words: String) {
        let (subject, note) = (
            Subject::Server,
            Note {
                bytes: words.into(),
                ..Note::default()
            },
        );
        if self.level() >= subject.level()
            && self.store.note(subject) != Some(&note)
            && !self.working.values().any(|it| matches!(it.task, Task::Server))
        {
            self.submit(None, Task::Server, None, StoreRequest::KeepNote { subject, note });
        }
    }

    /// See [`Store::set_room`].
    pub fn set_room(&mut self, now: Time, end: u64) -> bool {
        self.store.set_room(now, end)
    }
}

impl ReplicaStore for Store {
    fn wants_regions_cleared(&self) -> Option<u64> {
        Store::wants_regions_cleared(self)
    }

    fn submit(&mut self, now: Time, ticket: Ticket, request: StoreRequest) {
        Store::submit(self, now, ticket, request);
    }

    fn note_class(&mut self, ticket: Ticket, class: Class) {
        Store::note_class(self, ticket, class);
    }

    fn disk_done(&mut self, now: Time, done: DiskDone) {
        Store::handle_disk(self, now, done);
    }

    fn handle_timeout(&mut self, now: Time) {
        Store::handle_timeout(self, now);
    }

    fn poll_action(&mut self) -> Option<StoreAction> {
        Store::poll_action(self)
    }

    fn poll_timeout(&self) -> Option<Time> {
        Store::poll_timeout(self)
    }

    fn seals(&self) -> Vec<(VolumeId, Generation)> {
        Store::seals(self).collect()
    }

    fn membership(&self, group: GroupId) -> Option<Membership> {
        let replica = self.replica_of(group)?;
        Some(Membership {
            role: replica.role,
            epoch: replica.epoch,
        })
    }

    fn replicas(&self) -> Vec<HeldReplica> {
        let held = |replica: ReplicaInfo| HeldReplica {
            group: replica.group,
            epoch: replica.epoch,
        };
        Store::replicas(self).map(held).collect()
    }

    fn note(&self, subject: Subject) -> Option<Note> {
        Store::note(self, subject).cloned()
    }

    fn table(&self, volume: VolumeId) -> Option<StampedTable> {
        Store::table(self, volume).cloned()
    }

    fn whole(&self, group: GroupId) -> Version {
        Store::whole(self, group)
    }

    fn misfits(&self, volume: VolumeId, table: &ViewTable) -> Vec<GroupId> {
        Store::misfits(self, volume, table)
    }

    fn pages_left(&self, volume: VolumeId) -> bool {
        Store::pages_left(self, volume)
    }

    fn checkpointed(&self) -> CommitSeq {
        Store::checkpointed(self)
    }

    fn usage(&self, group: GroupId) -> Vec<ViewUsage> {
        Store::usage(self, group)
    }

    fn recovered(&self) -> CommitSeq {
        self.recovered_seq()
    }

    fn commit(&self) -> CommitSeq {
        self.commit_seq()
    }

    fn capacity_blocks(&self) -> u64 {
        let space = self.space();
        space.capacity.saturating_sub(space.reserved)
    }

    fn used_blocks(&self) -> u64 {
        let space = self.space();
        self.capacity_blocks()
            .saturating_sub(space.free.saturating_sub(space.reserved))
    }

    fn failed(&self) -> Option<DiskError> {
        match self.state() {
            StoreState::Poisoned(error) => Some(error),
            _ => None,
        }
    }

    fn scrub_state(&self) -> ScrubState {
        Store::scrub_state(self)
    }

    fn data_blocks(&self) -> u64 {
        self.space().data
    }

    fn damaged_blocks(&self) -> u64 {
        Store::damaged_blocks(self)
    }

    fn mended_blocks(&self) -> u64 {
        self.counters().blocks_mended
    }

    fn damage(&self) -> impl Iterator<Item = (GroupId, Layer, BlockRange)> + '_ {
        Store::damage(self)
    }

    fn is_damaged(&self, block: &DamagedBlock) -> bool {
        Store::is_damaged(self, block)
    }

    fn note_stable(&mut self, now: Time, group: GroupId, stable: Version) {
        Store::note_stable(self, now, group, stable);
    }

    fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        Store::stables(self)
    }

    fn memory(&self) -> MemoryStatus {
        let counters = self.counters();
        MemoryStatus {
            used_bytes: counters.index_bytes_resident,
            limit_bytes: self.limits().index_memory_max as u64,
            hits: counters.index_hits,
            misses: counters.index_misses,
            writes: counters.batch_requests,
        }
    }

    fn is_index_lost(&self, group: GroupId) -> bool {
        Store::is_index_lost(self, group)
    }
}
