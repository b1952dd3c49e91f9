//! The store of one device: sans-I/O. See [the crate's page](crate) for formats and invariants.

pub mod api;
mod background;
mod commit;
mod context;
mod engine;
pub(crate) mod format;
mod index;
pub mod inspect;
mod io;
pub mod limits;
mod read;
mod recovery;
mod space;
mod status;

use std::ops::Range;

pub use api::{Note, StoreAction, StoreError, StoreReply, StoreRequest, Subject, Ticket, ViewUsage};
use cairn_proto::disk::{DeviceBlock, DiskDone, DiskGeometry};
use cairn_proto::frame::Class;
use cairn_proto::ids::{CommitSeq, Generation, GroupId, Layer, Version, VolumeId};
use cairn_proto::level::Level;
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_proto::views::{StampedTable, ViewTable};
use engine::Engine;
pub use format::formatter::Formatter;
pub use format::scrub_state::{ScrubCursor, ScrubState};
pub use format::superblock::{self, Identity, Probe, Superblock, Unused, probe};
use index::Replica;
use io::Io;
pub use limits::{MemoryShare, StoreLimits};
use recovery::{Outcome, Recovery};
pub use status::{Counters, FormatParams, OpenError, OpenExpectation, Progress, ReplicaInfo, Space, StoreState};

/// A list that most often has one element: that one takes no memory of its own.
type Few<T> = smallvec::SmallVec<[T; 1]>;

/// The store of one device.
#[derive(Debug)]
pub struct Store {
    limits: StoreLimits,
    inner: Inner,
}

#[derive(Debug)]
enum Inner {
    Opening(Box<Recovery>),
    Running(Box<Engine>),
    Refused(Box<Refused>),
}

#[derive(Debug)]
struct Refused {
    error: OpenError,
    identity: Option<Identity>,
    io: Io,
}

impl Store {
    /// Starts to write a fresh device. Fails if the device is too short. The caller probes it first: everything on it
    /// is lost.
    pub fn format(params: FormatParams, geometry: DiskGeometry) -> Result<Formatter, OpenError> {
        Formatter::new(params, geometry)
    }

    /// Starts to open a device. It reads until [`Store::state`] is `Open` or `Refused`.
    pub fn open(expect: OpenExpectation, geometry: DiskGeometry, limits: StoreLimits, _now: Time) -> Store {
        let recovery = Recovery::new(expect, geometry, limits.clone());
        let inner = match recovery.refused_at_once() {
            Some(error) => Inner::Refused(Box::new(Refused {
                error,
                identity: None,
                io: Io::default(),
            })),
            None => Inner::Opening(Box::new(recovery)),
        };
        Store { limits, inner }
    }

    /// Takes a request; its answer comes from [`Store::poll_action`], perhaps at once. Requests in flight at the same
    /// time may be done in any order.
    pub fn submit(&mut self, now: Time, ticket: Ticket, request: StoreRequest) {
        let io = match &mut self.inner {
            Inner::Running(engine) if engine.is_open() => return engine.submit(now, ticket, request),
            Inner::Running(engine) => &mut engine.cx.io,
            Inner::Opening(recovery) => &mut recovery.io,
            Inner::Refused(refused) => &mut refused.io,
        };
        io.reply(ticket, StoreReply::Failed(StoreError::Opening));
    }

    /// Names the class of the request that is submitted next, for [`Counters::device_blocks_read_for`]. Without this
    /// call it counts as a guest's.
    pub fn note_class(&mut self, ticket: Ticket, class: Class) {
        if let Inner::Running(engine) = &mut self.inner {
            engine.cx.io.note_class(ticket, class);
        }
    }

    /// An operation has completed.
    pub fn handle_disk(&mut self, now: Time, done: DiskDone) {
        match &mut self.inner {
            Inner::Running(engine) => engine.handle_disk(now, done),
            Inner::Refused(_) => {}
            Inner::Opening(recovery) => match recovery.handle_disk(now, done) {
                Outcome::Working => {}
                Outcome::Refused(error) => {
                    self.inner = Inner::Refused(Box::new(Refused {
                        error,
                        identity: recovery.identity,
                        io: std::mem::take(&mut recovery.io),
                    }));
                }
                Outcome::Ready(mut engine, erase) => {
                    engine.open(now, erase);
                    self.inner = Inner::Running(engine);
                }
            },
        }
    }

    /// The time of [`Store::poll_timeout`] has come. Calling it earlier does no harm.
    pub fn handle_timeout(&mut self, now: Time) {
        match &mut self.inner {
            Inner::Running(engine) => engine.handle_timeout(now),
            Inner::Opening(recovery) => recovery.handle_timeout(now),
            Inner::Refused(_) => {}
        }
    }

    /// What the store wants done next. Take until it is `None` after each call of the others, or after several: the
    /// requests that come between share a commit.
    pub fn poll_action(&mut self) -> Option<StoreAction> {
        match &mut self.inner {
            Inner::Running(engine) => engine.poll_action(),
            Inner::Opening(recovery) => recovery.io.pop(),
            Inner::Refused(refused) => refused.io.pop(),
        }
    }

    /// Like [`Store::poll_action`], but begins nothing new. For a caller that answers requests with new ones at once:
    /// taken before `poll_action`, it lets those share the next commit.
    pub fn poll_ready(&mut self) -> Option<StoreAction> {
        match &mut self.inner {
            Inner::Running(engine) => engine.poll_ready(),
            Inner::Opening(_) | Inner::Refused(_) => self.poll_action(),
        }
    }

    /// When it wants [`Store::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Time> {
        match &self.inner {
            Inner::Running(engine) => engine.poll_timeout(),
            Inner::Opening(recovery) => recovery.poll_timeout(),
            Inner::Refused(_) => None,
        }
    }

    /// Blocks of a file for which its file system is to promise room now, the first ones first. Only if the limits say
    /// that the device takes its room bit by bit; then it is to be asked for before and after actions are taken, while
    /// it opens too.
    pub fn room_wanted(&self, now: Time) -> Option<Range<u64>> {
        self.engine().and_then(|engine| engine.room_wanted(now))
    }

    /// Answers [`Store::room_wanted`]: there is room for all blocks before `end`. Where that is not all that was
    /// wanted, the device is full until there is more. Returns whether it is full by this, and was not before.
    pub fn set_room(&mut self, now: Time, end: u64) -> bool {
        match &mut self.inner {
            Inner::Running(engine) => engine.set_room(now, end),
            Inner::Opening(_) | Inner::Refused(_) => false,
        }
    }

    fn engine(&self) -> Option<&Engine> {
        match &self.inner {
            Inner::Running(engine) => Some(engine),
            Inner::Opening(_) | Inner::Refused(_) => None,
        }
    }

    /// How far it is.
    pub fn state(&self) -> StoreState {
        match &self.inner {
            Inner::Opening(recovery) => StoreState::Opening(recovery.progress),
            Inner::Refused(refused) => StoreState::Refused(refused.error.clone()),
            Inner::Running(engine) => match (engine.cx.io.failed(), engine.is_open()) {
                (Some(error), true) => StoreState::Poisoned(error),
                (Some(error), false) => StoreState::Refused(OpenError::Device {
                    doing: "writing the batch that ends recovery",
                    error,
                }),
                (None, true) => StoreState::Open,
                (None, false) => StoreState::Opening(Progress {
                    batches: engine.cx.io.counters.replayed,
                    ..Progress::default()
                }),
            },
        }
    }

    /// Who the device is; `None` until its superblock is read.
    pub fn identity(&self) -> Option<Identity> {
        match &self.inner {
            Inner::Running(engine) => Some(engine.cx.identity),
            Inner::Opening(recovery) => recovery.identity,
            Inner::Refused(refused) => refused.identity,
        }
    }

    /// All members of a group hold every version up to this one. A checkpoint keeps that soon: see
    /// [`StoreLimits::stable_checkpoint_after`].
    pub fn note_stable(&mut self, now: Time, group: GroupId, stable: Version) {
        if let Inner::Running(engine) = &mut self.inner {
            engine.note_stable(now, group, stable);
        }
    }

    /// The device is about to be closed: a checkpoint keeps its watermarks. Returns whether that is done; until then
    /// the caller goes on taking actions, and asks again. Closing earlier loses no data.
    pub fn prepare_to_close(&mut self, now: Time) -> bool {
        match &mut self.inner {
            Inner::Running(engine) => engine.prepare_to_close(now),
            Inner::Opening(_) | Inner::Refused(_) => true,
        }
    }

    /// What was noted so of each group, and kept while the device was closed.
    pub fn stables(&self) -> impl Iterator<Item = (GroupId, Version)> {
        let engine = self.engine().into_iter();
        engine.flat_map(|engine| engine.cx.index.recent().stables())
    }

    /// Whether a list of what a replica has above a version needs no look at its whole index.
    #[cfg(test)]
    fn knows_recent(&self, group: GroupId, above: Version) -> bool {
        self.engine()
            .is_some_and(|engine| engine.cx.index.recent().knows(group, above))
    }

    /// The last durable commit. Zero before the store is open.
    pub fn commit_seq(&self) -> CommitSeq {
        CommitSeq(self.engine().map_or(0, |engine| engine.log.position().seq))
    }

    /// The last durable commit as it was found when the device was opened: for the hello. Zero before that.
    pub fn recovered_seq(&self) -> CommitSeq {
        CommitSeq(self.engine().map_or(0, |engine| engine.log.recovered()))
    }

    /// The highest generation seen of each volume, in order of the volumes. Durable ones only.
    pub fn seals(&self) -> impl Iterator<Item = (VolumeId, Generation)> {
        let engine = self.engine().into_iter();
        engine.flat_map(|engine| {
            engine
                .cx
                .index
                .seals()
                .iter()
                .map(|(volume, generation)| (*volume, *generation))
        })
    }

    /// The highest durable generation seen of a volume; [`Generation::NONE`] if none.
    pub fn seal_of(&self, volume: VolumeId) -> Generation {
        self.engine()
            .map_or(Generation::NONE, |engine| engine.cx.index.seal_of(volume))
    }

    /// The replicas, in order of the groups. Durable ones only.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaInfo> {
        let engine = self.engine().into_iter();
        engine.flat_map(|engine| {
            engine
                .cx
                .index
                .replicas()
                .iter()
                .map(|(group, replica)| info(*group, replica))
        })
    }

    /// The durable replica of a group.
    pub fn replica_of(&self, group: GroupId) -> Option<ReplicaInfo> {
        let replica = self.engine()?.cx.index.replicas().get(&group)?;
        Some(info(group, replica))
    }

    /// The durable note about a subject.
    pub fn note(&self, subject: Subject) -> Option<&Note> {
        self.engine()?.cx.index.notes().get(subject)
    }

    /// The durable table of a volume. Without one, the volume has only view 0.
    pub fn table(&self, volume: VolumeId) -> Option<&StampedTable> {
        self.engine()?.cx.index.tables().get(volume)
    }

    /// The version up to which a replica is whole, as its holder has said; zero if none has.
    pub fn whole(&self, group: GroupId) -> Version {
        self.engine()
            .map_or(Version::ZERO, |engine| engine.cx.index.tables().whole(group))
    }

    /// The replicas of a volume whose pages do not fit this table. The store would give them up.
    pub fn misfits(&self, volume: VolumeId, table: &ViewTable) -> Vec<GroupId> {
        self.engine()
            .map_or(Vec::new(), |engine| engine.cx.index.led_astray_by(volume, table))
    }

    /// Whether a replica of the volume may have pages of deleted views. False only when their removal is durable.
    pub fn pages_left(&self, volume: VolumeId) -> bool {
        self.engine().is_some_and(|engine| {
            let index = &engine.cx.index;
            index
                .groups_of(volume)
                .any(|group| index.tables().removals().contains_key(&group))
        })
    }

    /// The last commit that a durable checkpoint has.
    pub fn checkpointed(&self) -> CommitSeq {
        CommitSeq(self.engine().map_or(0, |engine| engine.checkpoints.covered()))
    }

    /// The blocks of each view in a replica, the oldest view first. While [pages are left](Store::pages_left), `new`
    /// may be too high and `exclusive` is not exact.
    pub fn usage(&self, group: GroupId) -> Vec<ViewUsage> {
        self.engine()
            .map_or_else(Vec::new, |engine| engine.cx.index.usage(group))
    }

    /// Begins to merge all buffered changes, as a full device does by itself. Until they are merged, the blocks that
    /// they have replaced count in [`Store::usage`], [`Store::space`] and [`Store::replicas`].
    pub fn merge_buffered(&mut self, now: Time) {
        if let Inner::Running(engine) = &mut self.inner {
            engine.log.merges.begin_pass();
            engine.handle_timeout(now);
        }
    }

    /// Dropped replicas that still take space, which is given back in the background.
    pub fn reclaiming(&self) -> impl Iterator<Item = GroupId> {
        self.engine()
            .into_iter()
            .flat_map(|engine| engine.cx.index.pending_deletes())
            .copied()
    }

    /// Space. All zero before the store is open.
    pub fn space(&self) -> Space {
        let Some(engine) = self.engine() else {
            return Space::default();
        };
        space_of(engine)
    }

    /// Whether a block of the device is known to be free, so that its content does not matter.
    pub fn is_free(&self, block: DeviceBlock) -> bool {
        let allocator = self.engine().map(|engine| &engine.cx.space.allocator);
        allocator.is_some_and(|allocator| allocator.space().contains(&block.0) && !allocator.is_taken(block.0))
    }

    /// How far the scrub is, as the device knows it. All zero if there never was one.
    pub fn scrub_state(&self) -> ScrubState {
        self.engine()
            .and_then(|engine| engine.cx.index.scrub())
            .unwrap_or_default()
    }

    /// Blocks known to be damaged: found by reads or by the scrub, and neither mended nor overwritten since. A bounded
    /// number is remembered, until the store is closed.
    pub fn damaged_blocks(&self) -> u64 {
        self.engine().map_or(0, |engine| engine.cx.index.damaged().len() as u64)
    }

    /// Where those are, in order of group, chunk, view of their birth, and block.
    pub fn damage(&self) -> impl Iterator<Item = (GroupId, Layer, BlockRange)> + '_ {
        let damaged = self.engine().into_iter().flat_map(|engine| engine.cx.index.damaged());
        let mut blocks = damaged.copied().peekable();
        std::iter::from_fn(move || {
            let (key, start) = blocks.next()?;
            let mut count = 1;
            while blocks.next_if_eq(&(key, start + count)).is_some() {
                count += 1;
            }
            let range = BlockRange::new(key.chunk, start, count).expect("blocks of a chunk");
            Some((key.group, key.layer, range))
        })
    }

    /// Whether a block that was found damaged is still known to be.
    pub fn is_damaged(&self, found: &api::DamagedBlock) -> bool {
        let key = index::chunk::ChunkKey {
            group: found.group,
            chunk: found.chunk,
            layer: found.layer,
        };
        self.engine()
            .is_some_and(|engine| engine.cx.index.is_damaged(key, found.block))
    }

    /// Whether a part of the index of a group's replica is known to be lost: its blocks are refused, and nobody can say
    /// any more what the replica holds, until it is dropped. What was not looked at since the device was opened may be
    /// lost too.
    pub fn is_index_lost(&self, group: GroupId) -> bool {
        self.engine().is_some_and(|engine| engine.cx.index.is_index_lost(group))
    }

    /// The parts of the index that were lost when the device was opened; `None` before it is open.
    pub fn lost_parts(&self) -> Option<&status::LostParts> {
        self.engine().map(|engine| engine.lost_parts())
    }

    /// Whether long writes have used up the long free runs, and [`StoreRequest::ClearRegions`] can make more. If so,
    /// the blocks of data written since it was opened: by these the caller sets its pace.
    pub fn wants_regions_cleared(&self) -> Option<u64> {
        let engine = self.engine().filter(|engine| engine.wants_regions_cleared())?;
        Some(engine.cx.io.counters.blocks_written)
    }

    /// What it has done since it was opened.
    pub fn counters(&self) -> Counters {
        match &self.inner {
            Inner::Running(engine) => {
                let index = &engine.cx.index;
                let parts = index.parts();
                Counters {
                    index_pages_resident: parts.pages_resident as u64,
                    index_pages_dirty: parts.pages_dirty as u64,
                    recent_changes: index.recent().len() as u64,
                    leaves: parts.leaves as u64,
                    leaves_resident: parts.leaves_resident as u64,
                    leaves_dirty: parts.leaves_dirty as u64,
                    index_bytes_resident: index.memory() as u64,
                    changes_buffered: index.changes_buffered(),
                    index_blocks: engine.cx.space.index_blocks() + parts.leaves as u64,
                    long_run_blocks: engine.cx.space.allocator.long_blocks(),
                    map_bytes_resident: engine.cx.space.memory() as u64,
                    ..engine.cx.io.counters
                }
            }
            Inner::Opening(recovery) => recovery.io.counters,
            Inner::Refused(refused) => refused.io.counters,
        }
    }

    /// The feature level that it writes. Zero before the store is open.
    pub fn level(&self) -> Level {
        self.engine().map(|engine| engine.cx.level).unwrap_or_default()
    }

    /// The cluster is at this feature level: the superblocks follow, and older programs refuse the device from then
    /// on. Call it again until [`Store::level`] has followed. A level never falls.
    pub fn raise_level(&mut self, now: Time, level: Level) {
        if let Inner::Running(engine) = &mut self.inner {
            engine.raise_level(now, level);
        }
    }

    /// An open store refuses new data of these volumes, as a full one does. Overwrites, discards and repairs go on.
    pub fn set_full_volumes(&mut self, volumes: std::sync::Arc<std::collections::BTreeSet<VolumeId>>) {
        if let Inner::Running(engine) = &mut self.inner {
            engine.cx.full_volumes = volumes;
        }
    }

    /// Changes how much memory an open store may take. What is too much goes bit by bit, also while it is idle.
    pub fn set_memory(&mut self, now: Time, share: MemoryShare) {
        if let Inner::Running(engine) = &mut self.inner {
            self.limits.set_memory(share);
            engine.set_memory(now, share);
        }
    }

    /// Its limits.
    pub fn limits(&self) -> &StoreLimits {
        &self.limits
    }

    /// Panics when something is counted twice or lost. Looks at all of the index in memory: for tests.
    pub fn check_invariants(&self) {
        if let Some(engine) = self.engine() {
            engine.check_invariants();
        }
    }
}

fn space_of(engine: &Engine) -> Space {
    let space = &engine.cx.space;
    let all = space.allocator.space();
    Space {
        capacity: all.end - all.start,
        // The list of recent changes gives way to data.
        free: space.free() + space.to_be_promised() + engine.cx.index.recent().blocks(),
        reserved: engine.reserve() + engine.cx.limits.overwrite_reserve_blocks,
        data: space.data_blocks(),
    }
}

fn info(group: GroupId, replica: &Replica) -> ReplicaInfo {
    ReplicaInfo {
        group,
        role: replica.role,
        epoch: replica.epoch,
        blocks_used: replica.blocks,
    }
}

#[cfg(test)]
mod tests;
