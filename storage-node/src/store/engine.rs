//! The engine of an open store: routes requests and disk completions to its components, and decides the order in which
//! they run.

use std::ops::Range;
use std::sync::Arc;

use cairn_proto::disk::{DiskCompletion, DiskError};
use cairn_proto::ids::{GroupId, Version};
use cairn_proto::level::Level;
use cairn_proto::planted::Planted;
use cairn_proto::time::{Time, earliest};

use crate::store::api::{CompressionPolicy, StoreAction, StoreRequest, Ticket};
use crate::store::background::compaction::{Compaction, Compression};
use crate::store::background::reclaim::Reclaim;
use crate::store::background::scrub::Scrub;
use crate::store::background::window::Walker;
use crate::store::codec::{CodecResult, CodecUser};
use crate::store::commit::LogPosition;
use crate::store::commit::batch::Log;
use crate::store::commit::checkpoint::{Checkpoints, RecoveredCheckpoint};
use crate::store::commit::staging::has_ample_space;
use crate::store::context::Context;
use crate::store::format::record::Target;
use crate::store::index::load::{EVICTION_LOOKS_MAX, EVICTION_LOOKS_PER_LOAD, LoadKey, RequestKind};
use crate::store::index::loss_markers;
use crate::store::io::{Origin, Purpose};
use crate::store::limits::{DEVICE_BLOCKS_MAX, GROWTH_BLOCKS_MIN, MemoryShare, REQUEST_BLOCKS_MAX, SHRINK_PAUSE};
use crate::store::profile::Benchmark;
use crate::store::read::{CollectRequest, Reads};
use crate::store::recovery::LogEnd;
use crate::store::space::{PageRead, PreallocReason};
use crate::store::status::{LostParts, Space};

/// Error with which the store stops when its index is inconsistent: `EUCLEAN`, "structure needs cleaning".
const CONTRADICTION: DiskError = DiskError { errno: 117 };
/// Error with which the store stops when the file system has too little free space to open it: `ENOSPC`, "no space left
/// on device".
const NO_ROOM: DiskError = DiskError { errno: 28 };

/// The store after log replay: routes events to the log, reads, checkpoints and background tasks.
///
/// Each component owns its state. The shared state is in `cx`: the index, the free-space map and the I/O queue. The
/// engine only dispatches events and decides which component runs first.
///
/// Events arrive through `submit`, `handle_disk` and `handle_timeout`. Disk operations and responses leave through
/// `poll_action`. When its queue is empty and an event has arrived since the last time, `poll_action` starts new work
/// in this order: loading free-space map pages, index eviction, a new checkpoint, a new batch, the next blocks of the
/// checkpoint in progress, zeroing ahead of the log, superblock rewrites, and a discard.
///
/// The path of a write:
///
/// 1. [`Engine::submit`] enqueues it in the [`Log`].
/// 2. When the caller has drained all actions, [`Engine::pump`] has the log build a batch from the queued requests.
///    `commit::plan` decides which requests the batch includes, and refuses those for which there is no space.
/// 3. The batch is written, and flushed if the device has a volatile cache ([`Engine::handle_disk`]).
/// 4. [`Engine::batch_durable`]: the write is durable. Only now is the index updated and the response sent.
///
/// A read looks up its blocks in the index and is issued immediately. It gets its response when the data has arrived
/// and has been verified against its checksums.
#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) cx: Context,
    pub(crate) log: Log,
    pub(crate) checkpoints: Checkpoints,
    reads: Reads,
    scrub: Scrub,
    compaction: Compaction,
    reclaim: Reclaim,
    benchmark: Option<Benchmark>,
    /// Whether the owner runs the codec jobs. Otherwise `poll_action` does.
    pub(crate) is_codec_offloaded: bool,
    /// Origin of the next request.
    pub(crate) next_origin: Origin,
    opening: OpenStage,
    /// Parts of the index that were found lost during recovery.
    lost_parts: LostParts,
    /// Time of the latest request, disk completion or timeout that may have unblocked work, such as the next batch or
    /// checkpoint. `None` once `pump` has run and started that work.
    pump_due_at: Option<Time>,
    /// Background eviction of index pages after the memory limit was lowered: the time of the next step, and the
    /// maximum number of steps left.
    shrinking: Option<(Time, usize)>,
}

/// Step between log replay and serving requests that the engine is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OpenStage {
    /// Waiting for the file system to preallocate space for the log and a checkpoint. Holds the location of the header
    /// of the checkpoint that recovery did not choose, if any, which is erased afterwards.
    Preallocate(Option<u64>),
    /// Waiting for the flush that makes the recovered state durable; nothing is written before it. Holds the location
    /// of the header of the checkpoint that recovery did not choose, if any, which is erased afterwards.
    Flush(Option<u64>),
    /// Rewriting the superblock copies that an interrupted growth has left at the old size. Holds the location of the
    /// header of the checkpoint that recovery did not choose, if any, which is erased afterwards.
    Superblocks(Option<u64>),
    /// Loading free-space map pages until the log can allocate blocks. Holds the location of the header of the
    /// checkpoint that recovery did not choose, if any, which is erased afterwards.
    Map(Option<u64>),
    /// Waiting for the batch that ends recovery to become durable.
    Batch,
    Done,
}

/// State that recovery has reconstructed from the device, from which the engine starts.
#[derive(Debug)]
pub(crate) struct RecoveredState {
    pub(crate) cx: Context,
    pub(crate) log: LogPosition,
    pub(crate) log_end: LogEnd,
    pub(crate) checkpoint: RecoveredCheckpoint,
    pub(crate) scrub: Scrub,
    pub(crate) lost_parts: LostParts,
}

impl Engine {
    pub(crate) fn new(found: RecoveredState) -> Engine {
        Engine {
            compaction: Compaction::new(&found.cx.limits),
            cx: found.cx,
            log: Log::new(found.log, found.log_end),
            checkpoints: Checkpoints::new(found.checkpoint),
            reads: Reads::default(),
            scrub: found.scrub,
            reclaim: Reclaim::default(),
            benchmark: None,
            is_codec_offloaded: false,
            next_origin: Origin::Other,
            opening: OpenStage::Batch,
            lost_parts: found.lost_parts,
            pump_due_at: None,
            shrinking: None,
        }
    }

    /// Starts the final steps of opening, which write to the device. `erase` is the location of the checkpoint header
    /// that recovery did not choose, if any.
    pub(crate) fn open(&mut self, now: Time, erase: Option<u64>) {
        self.cx.io.start_sharing(now, self.cx.limits.slices);
        self.cx.index.recover_loss_markers();
        self.compaction.compression.backlog.scan_containers(now, &self.cx.index);
        if self.cx.limits.preallocates && !self.cx.space.limit_to_preallocated() {
            self.opening = OpenStage::Preallocate(erase);
        } else {
            self.make_durable(now, erase);
        }
    }

    /// Flushes the recovered state before writing anything. If only the process crashed, recovery may have read a
    /// header or record that exists only in the device's cache. Losing it in a power failure, after its successors were
    /// written, would leave the device without a checkpoint, or with a record whose predecessor is missing.
    fn make_durable(&mut self, now: Time, erase: Option<u64>) {
        if self.cx.has_volatile_cache {
            self.opening = OpenStage::Flush(erase);
            self.cx.io.begin_flush(Purpose::RecoveryFlush);
        } else {
            self.end_recovery(now, erase);
        }
    }

    fn end_recovery(&mut self, now: Time, erase: Option<u64>) {
        let rewrites = &mut self.scrub.superblock_rewrites;
        // Nothing may be written to the new space while a copy has the old size (rule DG3).
        if rewrites.has_unfinished_growth() && !self.cx.limits.planted.is(Planted::GrowthLeftUnfinished) {
            self.opening = OpenStage::Superblocks(erase);
            return rewrites.write(&mut self.cx);
        }
        self.balance_map();
        if !self.cx.space.is_available(0) {
            self.opening = OpenStage::Map(erase);
            return;
        }
        self.opening = OpenStage::Batch;
        self.log.end_recovery(now, &mut self.cx, &self.checkpoints, erase);
    }

    /// Whether opening has finished, so that requests are served.
    pub(crate) fn is_open(&self) -> bool {
        self.opening == OpenStage::Done
    }

    pub(crate) fn lost_parts(&self) -> &LostParts {
        &self.lost_parts
    }

    pub(crate) fn submit(&mut self, now: Time, ticket: Ticket, request: StoreRequest) {
        let cx = &mut self.cx;
        let checkpoints = &mut self.checkpoints;
        let origin = std::mem::take(&mut self.next_origin);
        cx.io.set_now(now);
        cx.io.record_request(ticket, origin, &request);
        match request {
            StoreRequest::Read {
                group,
                layer,
                range,
                born_only,
                verifier,
            } => {
                self.reads
                    .submit(cx, ticket, Target::new(group, layer, range), born_only, verifier);
            }
            StoreRequest::Collect {
                group,
                from,
                to,
                above,
                runs_max,
                born_only,
            } => {
                let request = CollectRequest {
                    group,
                    from,
                    to,
                    above,
                    runs_max,
                    born_only,
                };
                self.reads.submit_collect(cx, ticket, request);
            }
            StoreRequest::Scrub { from, blocks_max } => {
                self.scrub.submit(cx, checkpoints, ticket, (from, blocks_max));
            }
            StoreRequest::Compact { from } => {
                // Merge first: blocks replaced by buffered changes are invisible to compaction, and would keep regions
                // from becoming free.
                if self.compaction.starts_new_scan(from) && cx.index.changes_buffered() > 0 {
                    self.log.merges.begin_pass();
                }
                self.compaction.submit(cx, checkpoints, ticket, from);
            }
            StoreRequest::ReturnHome => self.compaction.homing.submit(cx, checkpoints, ticket),
            StoreRequest::Compress => self.compaction.compression.submit(cx, ticket),
            StoreRequest::ClearRegions => self.compaction.submit_clearing(cx, checkpoints, ticket),
            StoreRequest::CompactRead {
                group,
                layer,
                range,
                blocks,
                bytes,
            } => {
                let at = Target::new(group, layer, range);
                self.compaction
                    .submit_read(cx, checkpoints, ticket, at, (&blocks, bytes));
            }
            request @ StoreRequest::SetViews {
                wants_checkpoint: true, ..
            } => {
                checkpoints.request_up_to(self.log.position().seq);
                self.log.submit(cx, checkpoints, now, (ticket, origin), request);
            }
            request => self.log.submit(cx, checkpoints, now, (ticket, origin), request),
        }
        self.pump_due_at = Some(now);
    }

    /// Handles the completion of a disk operation, or of one of its slices.
    pub(crate) fn handle_disk(&mut self, now: Time, done: DiskCompletion) {
        self.cx.io.set_now(now);
        if let Some(done) = self.cx.io.join_slices(done) {
            self.dispatch_completion(now, done);
        }
        self.cx.io.submit_slices();
    }

    /// Dispatches a completed disk operation to the component that issued it.
    fn dispatch_completion(&mut self, now: Time, done: DiskCompletion) {
        let cx = &mut self.cx;
        let checkpoints = &mut self.checkpoints;
        let purpose = cx.io.complete(&done);
        match purpose {
            Purpose::Read(read, piece) => self.reads.piece_read(cx, read, piece, done.result),
            Purpose::SingleRead(read) => self.reads.single_read(cx, read, done.result),
            Purpose::ReadBlock(read, piece, block) => self.reads.block_read(cx, read, piece, block, done.result),
            Purpose::Load(load) => self.index_loaded(now, load, done),
            Purpose::Walk(Walker::Scrub, piece) => self.scrub.read_done(cx, checkpoints, piece, done.result),
            Purpose::Walk(Walker::Compaction, piece) => {
                self.compaction.read_done(cx, checkpoints, piece, done.result);
            }
            Purpose::Walk(Walker::Homing(page), piece) => {
                let homing = &mut self.compaction.homing;
                homing.read_done(cx, checkpoints, page, (piece, done.result));
            }
            Purpose::Walk(Walker::Compression, piece) => self.compaction.compression.read_done(cx, piece, done.result),
            Purpose::MapLoad(page) => {
                if cx.space.page_read(page, done.result, &mut cx.io) == PageRead::Lost {
                    cx.index.set_has_orphans(true);
                }
                self.compaction.homing.map_loaded(cx, checkpoints);
            }
            Purpose::BenchmarkRead => self.benchmark.iter_mut().for_each(Benchmark::operation_done),
            Purpose::Discard => cx.space.discard_done(now, done.result.err(), &cx.limits, &mut cx.io),
            Purpose::SuperblockWrite => self.scrub.superblock_rewrites.write_done(cx, done.result.is_ok()),
            purpose => match done.result {
                Ok(_) if cx.io.failed().is_some() => {}
                Ok(_) => self.handle_write_done(now, purpose),
                Err(error) => self.stop(error),
            },
        }
        self.pump_due_at = Some(now);
    }

    /// Dispatches the result of a codec job to the component that issued it.
    pub(crate) fn handle_codec(&mut self, now: Time, result: CodecResult) {
        let cx = &mut self.cx;
        cx.io.set_now(now);
        match result.user {
            CodecUser::Read(key) => self.reads.codec_done(cx, key, result.output),
            CodecUser::Scrub => self.scrub.codec_done(cx, &self.checkpoints, result.output),
            CodecUser::Compression => self.compaction.compression.codec_done(cx, result.output),
        }
        self.pump_due_at = Some(now);
    }

    /// Handles the successful completion of a write or flush.
    fn handle_write_done(&mut self, now: Time, purpose: Purpose) {
        let cx = &mut self.cx;
        match purpose {
            Purpose::BatchWrite => {
                if self.log.write_done(now, cx) {
                    self.batch_durable(now);
                }
            }
            Purpose::BatchFlush | Purpose::DurableBatch => self.batch_durable(now),
            Purpose::RecoveryFlush => {
                let OpenStage::Flush(erase) = self.opening else {
                    unreachable!("what was read is flushed once: {:?}", self.opening)
                };
                self.end_recovery(now, erase);
            }
            Purpose::CheckpointWrite => self.checkpoints.write_done(),
            Purpose::CheckpointFlush => self.checkpoints.flushed(cx),
            Purpose::HeaderWrite if cx.has_volatile_cache => cx.io.begin_flush(Purpose::HeaderFlush),
            Purpose::HeaderWrite | Purpose::HeaderFlush => self.checkpoint_durable(),
            Purpose::ZeroAhead => cx.io.counters.zeroed_ahead += cx.space.zeroes_written(),
            Purpose::SuperblockFlush => self.scrub.superblock_rewrites.durable(cx),
            Purpose::MoveWrite(ticket) => self.compaction.write_done(ticket),
            Purpose::ContainerWrite => self.compaction.compression.write_done(cx),
            Purpose::StagedWrite(ticket) => self.log.staged_write_done(cx, ticket),
            Purpose::BenchmarkWrite | Purpose::BenchmarkFlush => {
                self.benchmark.iter_mut().for_each(Benchmark::operation_done)
            }
            Purpose::SuperblockWrite
            | Purpose::Discard
            | Purpose::Read(..)
            | Purpose::SingleRead(_)
            | Purpose::ReadBlock(..)
            | Purpose::Load(_)
            | Purpose::MapLoad(_)
            | Purpose::BenchmarkRead
            | Purpose::Walk(..) => {
                unreachable!("{purpose:?} may fail: it is handled before")
            }
        }
    }

    /// Applies the batch in flight to the index and responds to its requests. Called once the batch is durable.
    fn batch_durable(&mut self, now: Time) {
        self.opening = OpenStage::Done;
        let records = self.log.in_flight().expect("a batch was in flight").records();
        self.reclaim.batch_durable(records);
        self.compaction.homing.note_records(&self.cx, records);
        self.compaction
            .compression
            .backlog
            .note_records(now, &self.cx.index, records);
        let batch = self.log.apply(now, &mut self.cx, &mut self.checkpoints);
        self.compaction.batch_durable(&mut self.cx, &mut self.checkpoints);
        self.log.respond(now, &mut self.cx, batch);
        self.update_fullness();
    }

    /// Passes the device's fullness to compression, which becomes more eager with it.
    fn update_fullness(&mut self) {
        let space = self.space();
        let used = (space.used() + space.releasable).saturating_sub(self.cx.space.quarantined());
        let backlog = &mut self.compaction.compression.backlog;
        backlog.set_used_percent(used * 100 / space.usable().max(1));
        self.cx.space.allocator.spares_for_containers = backlog.is_tight() && space.containers > 0;
    }

    /// Returns the capacity and space usage of the device.
    pub(crate) fn space(&self) -> Space {
        let space = &self.cx.space;
        let all = space.allocator.space();
        let compressed = self.cx.index.compressed().usage;
        Space {
            capacity: all.end - all.start,
            // Blocks that hold the list of recent changes count as free, because they are released when data needs the
            // space.
            free: space.free() + space.being_discarded() + space.expected_prealloc() + self.cx.index.recent().blocks(),
            releasable: self.checkpoints.releasable(space),
            reserved: self.reserve() + self.cx.limits.overwrite_reserve_blocks,
            data: space.data_blocks(),
            compressed: compressed.blocks,
            containers: compressed.containers,
        }
    }

    /// Returns the state of compression, or `None` if the store has stopped.
    pub(crate) fn compression(&self) -> Option<&Compression> {
        self.cx.io.failed().is_none().then_some(&self.compaction.compression)
    }

    /// Adopts a compression policy. See [`Store::set_compression`](super::Store::set_compression).
    pub(crate) fn set_compression(&mut self, now: Time, policy: Option<Arc<CompressionPolicy>>, is_automatic: bool) {
        self.update_fullness();
        self.compaction.compression.interrupt_wait(now);
        let backlog = &mut self.compaction.compression.backlog;
        backlog.set_policy(now, &self.cx.index, policy, is_automatic);
        // Blocks that buffered changes have replaced would otherwise still count after the request.
        if backlog.start_requests(now, &self.cx.index) && self.cx.index.changes_buffered() > 0 {
            self.log.merges.begin_pass();
        }
    }

    fn checkpoint_durable(&mut self) {
        self.checkpoints.durable(&mut self.cx);
        self.reclaim.retry_all();
        self.compaction.checkpoint_durable(&mut self.cx, &mut self.checkpoints);
    }

    /// Handles a completed read of an index page or leaf, and retries everything that may be waiting for it.
    fn index_loaded(&mut self, now: Time, load: LoadKey, done: DiskCompletion) {
        let cx = &mut self.cx;
        if let Ok(block) = &done.result
            && cx.index.read_again_if_corrupt(load, block, &mut cx.io)
        {
            return;
        }
        let effects = cx.index.loaded(load, done.result, &mut cx.space);
        cx.apply_effects(effects);
        self.reads.index_loaded(cx);
        self.scrub.index_loaded(cx, &self.checkpoints);
        self.compaction.index_loaded(cx, &mut self.checkpoints);
        loss_markers::check_pages(now, cx);
        cx.index.clear_load_errors(RequestKind::Read);
        if self.log.in_flight().is_some() {
            self.evict(EVICTION_LOOKS_PER_LOAD);
        }
    }

    /// Evicts index pages and leaves if the index exceeds its memory limit. Examines at most `looks_max` candidates.
    fn evict(&mut self, looks_max: usize) {
        let pending = self.log.in_flight();
        let max = self.cx.index_memory_max();
        let Context { index, io, .. } = &mut self.cx;
        index.evict_to_limit(looks_max, max, pending, &mut io.counters);
    }

    /// Evicts index pages and leaves while no batch is in flight. Dirty ones cannot be evicted before a checkpoint, so
    /// this requests one if they take too much memory.
    fn evict_between_batches(&mut self) {
        let max = self.cx.index_memory_max();
        if self.cx.index.excess_memory(max) == 0 {
            return self.checkpoints.set_wanted_for_memory(false);
        }
        self.evict(EVICTION_LOOKS_MAX);
        let index = &self.cx.index;
        let is_full = index.excess_memory(max) > 0 && !self.checkpoints.is_writing();
        self.checkpoints
            .set_wanted_for_memory(is_full && index.dirty_memory() > (max - index.table_memory().min(max / 2)) / 2);
    }

    /// Stops acknowledging changes until the store is reopened. After `error`, it is unknown which unflushed writes
    /// have reached the device.
    fn stop(&mut self, error: DiskError) {
        if self.cx.io.failed().is_some() {
            return;
        }
        self.cx.io.set_failed(error);
        self.checkpoints.stop();
        self.log.stop(&mut self.cx, error);
        self.compaction.stop(&mut self.cx, error);
    }

    pub(crate) fn handle_timeout(&mut self, now: Time) {
        self.pump_due_at = Some(now);
    }

    /// Returns the next action. New work is started only when no action is queued, so that all requests from one
    /// iteration of the caller's loop share a batch.
    #[inline]
    pub(crate) fn poll_action(&mut self) -> Option<StoreAction> {
        loop {
            if let Some(action) = self.cx.io.pop() {
                return Some(action);
            }
            if !self.is_codec_offloaded && !self.cx.io.codec_jobs.is_empty() {
                self.run_codec_job();
                continue;
            }
            let now = self.pump_due_at.take()?;
            self.pump(now);
        }
    }

    #[inline(never)]
    fn run_codec_job(&mut self) {
        if let Some(job) = self.cx.io.codec_jobs.pop_front() {
            self.handle_codec(self.cx.io.now(), job.run());
        }
    }

    /// Returns the next queued action, without starting new work.
    pub(crate) fn poll_ready(&mut self) -> Option<StoreAction> {
        self.cx.io.pop()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Time> {
        let is_healthy = self.cx.io.failed().is_none();
        let marker_check_at = self.cx.index.loss_markers.poll_timeout();
        earliest([
            self.log.next_batch_at().filter(|_| self.may_write()),
            self.checkpoints.stable_due(),
            self.compaction.compression.wait_deadline(),
            self.cx.space.discard_timeout().filter(|_| is_healthy),
            self.shrinking.map(|(at, _)| at),
            marker_check_at.filter(|_| self.is_open() && is_healthy),
        ])
    }

    /// Starts a benchmark of the device. See [`Store::measure`](super::Store::measure).
    pub(crate) fn measure(&mut self, now: Time) {
        let blocks = u64::from(REQUEST_BLOCKS_MAX) + self.log.pages_in_flight();
        let has_space = has_ample_space(&self.cx, &self.checkpoints, blocks) && self.cx.space.is_available(blocks);
        if self.is_open() && self.benchmark.is_none() && has_space {
            self.benchmark = Benchmark::new(&mut self.cx);
            self.pump_due_at = Some(now);
        }
    }

    /// Starts rewriting the superblocks with the feature level `level`, if that is higher than the device's. See
    /// [`Store::raise_level`](super::Store::raise_level).
    pub(crate) fn raise_level(&mut self, now: Time, level: Level) {
        if level > self.cx.level && level <= self.cx.limits.program_level {
            self.scrub.superblock_rewrites.raise_level(level);
            self.pump_due_at = Some(now);
        }
    }

    /// Starts growing the store to a device of `blocks` blocks. See [`Store::grow`](super::Store::grow).
    pub(crate) fn grow(&mut self, now: Time, blocks: u64) {
        let blocks = blocks.min(DEVICE_BLOCKS_MAX);
        let is_larger = blocks >= self.cx.identity.blocks + GROWTH_BLOCKS_MIN;
        if is_larger && self.is_open() {
            self.scrub.superblock_rewrites.grow(blocks, self.cx.limits.planted);
            self.pump_due_at = Some(now);
        }
    }

    /// Adds the new space to the free-space map, once all superblock copies have the new size.
    fn finish_growth(&mut self) {
        let Some(blocks) = self.scrub.superblock_rewrites.grown_blocks() else {
            return;
        };
        let cx = &mut self.cx;
        // A checkpoint and the scrub number the blocks of the map by its size, so it must not change under them.
        if cx.space.pin_last_page(&mut cx.io) && !self.checkpoints.is_writing() && !self.scrub.is_checking_metadata() {
            cx.space.grow(blocks - 1, &cx.limits);
            cx.identity.blocks = blocks;
            self.scrub.superblock_rewrites.end_growth();
        }
    }

    /// Applies a new memory limit, and starts gradual eviction if the index exceeds it. See
    /// [`Store::set_memory`](super::Store::set_memory).
    pub(crate) fn set_memory(&mut self, now: Time, share: MemoryShare) {
        self.cx.limits.set_memory(share);
        self.cx.index.recent_mut().set_changes_max(share.recent_changes);
        // Eviction visits each page or leaf twice: the first visit only clears its recently-used bit.
        let parts = self.cx.index.parts();
        let steps = 2 * (parts.pages_resident + parts.leaves_resident) / EVICTION_LOOKS_MAX + 2;
        self.shrinking = (self.cx.index.memory() > share.index_bytes).then_some((now, steps));
    }

    /// Schedules the next step of background eviction, if the index still exceeds a lowered memory limit.
    fn schedule_shrink(&mut self, now: Time) {
        if let Some((_, steps)) = self.shrinking.take_if(|(at, _)| *at <= now)
            && self.cx.index.memory() > self.cx.limits.index_memory_max
        {
            self.shrinking = steps.checked_sub(1).map(|steps| (now + SHRINK_PAUSE, steps));
        }
    }

    /// Records that every write to `group` up to version `stable` has reached all of the group's replicas, and
    /// schedules a checkpoint to persist that. See [`Store::note_stable`](super::Store::note_stable).
    pub(crate) fn note_stable(&mut self, now: Time, group: GroupId, stable: Version) {
        if self.cx.index.has_replica(group) && self.cx.io.failed().is_none() {
            self.cx.index.recent_mut().set_stable(group, stable);
            self.checkpoints.schedule_for_stables(now, &self.cx);
        }
    }

    /// Requests a final checkpoint before shutdown. Returns `true` once none is outstanding, or if the store has
    /// failed. See [`Store::prepare_to_close`](super::Store::prepare_to_close).
    pub(crate) fn prepare_to_close(&mut self, now: Time) -> bool {
        self.pump_due_at = Some(now);
        self.cx.io.failed().is_some() || self.checkpoints.request_for_stables(&self.cx)
    }

    /// Starts all work that is ready: checkpoints, batches and background writes.
    // Most calls of `poll_action` start nothing, and must not pay for this function's stack frame.
    #[inline(never)]
    fn pump(&mut self, now: Time) {
        self.cx.io.set_now(now);
        self.schedule_shrink(now);
        self.compaction.compression.expire_wait(now);
        if self.cx.space.take_double_free() {
            self.stop(CONTRADICTION);
        }
        self.cx.space.release_quarantine();
        if self.cx.io.failed().is_some() {
            return self.evict_between_batches();
        }
        if let OpenStage::Superblocks(erase) | OpenStage::Map(erase) = self.opening {
            self.end_recovery(now, erase);
        }
        if !self.is_open() {
            return;
        }
        self.checkpoints.schedule_for_stables(now, &self.cx);
        loss_markers::check_pages(now, &mut self.cx);
        self.benchmark.take_if(|benchmark| benchmark.advance(&mut self.cx));
        self.finish_growth();
        self.balance_map();
        self.start_checkpoint_and_batch(now);
        self.checkpoints.advance(&mut self.cx);
        self.write_zeroes_ahead();
        self.scrub.superblock_rewrites.write(&mut self.cx);
        // A request may have asked for more map pages, and some of them become available without a disk read.
        while self.balance_map() {
            self.start_checkpoint_and_batch(now);
            self.checkpoints.advance(&mut self.cx);
        }
        self.discard_free_space(now);
    }

    fn discard_free_space(&mut self, now: Time) {
        let cx = &mut self.cx;
        if cx.space.age_freed_regions(now, &cx.limits, &cx.io) {
            let reserve = self.checkpoints.reserve(&cx.index, &cx.space) + cx.limits.overwrite_reserve_blocks;
            cx.space.start_discard(now, reserve, &cx.limits, &mut cx.io);
        }
    }

    /// Starts a checkpoint if one is due, and then the next batch. Does nothing while a batch is in flight.
    fn start_checkpoint_and_batch(&mut self, now: Time) {
        if self.log.in_flight().is_some() || !self.cx.space.is_available(0) {
            return;
        }
        self.evict_between_batches();
        let position = self.log.position();
        let was_writing = self.checkpoints.is_writing();
        self.checkpoints.maybe_start(&mut self.cx, position);
        if self.checkpoints.is_writing() != was_writing {
            self.balance_map();
        }
        if !self.may_write() {
            return;
        }
        let compaction = &mut self.compaction;
        let reclaim = &mut self.reclaim;
        let borrowed = compaction.compression.borrowed_blocks();
        let had_work = self
            .log
            .build_batch(now, &mut self.cx, &mut self.checkpoints, compaction, reclaim);
        // Writes may be waiting for the blocks of a rewrite that was just abandoned, and no other event would follow.
        if compaction.compression.borrowed_blocks() < borrowed {
            self.pump_due_at = Some(now);
        }
        // A queued request may have asked for a checkpoint to free space.
        if had_work && self.log.in_flight().is_none() {
            self.checkpoints.maybe_start(&mut self.cx, position);
        }
    }

    /// Whether the free-space map allows a batch to be written now: its pages in memory have enough free blocks, and
    /// its backlog of edits that checkpoints have yet to write is within the limit.
    fn may_write(&self) -> bool {
        self.cx.space.is_available(0) && !self.cx.space.needs_backpressure(&self.cx.limits)
    }

    /// Loads and evicts pages of the free-space map. Returns whether work that waits for the map may now be able to
    /// proceed.
    #[inline]
    fn balance_map(&mut self) -> bool {
        self.cx.space.is_paged(&self.cx.limits) && self.balance_paged_map()
    }

    #[inline(never)]
    fn balance_paged_map(&mut self) -> bool {
        let cx = &mut self.cx;
        let wanted_checkpoint = cx.space.wants_checkpoint(&cx.limits);
        let mut has_come = false;
        while cx.space.is_paged(&cx.limits) {
            let need = self.checkpoints.resident_reserve(&cx.index, &cx.space);
            if !cx.space.balance_pages(need, &cx.limits, &mut cx.io) {
                break;
            }
            has_come = true;
        }
        has_come || (!wanted_checkpoint && cx.space.wants_checkpoint(&cx.limits))
    }

    fn write_zeroes_ahead(&mut self) {
        let Context {
            limits,
            index,
            space,
            io,
            ..
        } = &mut self.cx;
        // Large writes consume new space as fast as it could be zeroed, and gain nothing from it: each is as large as a
        // zeroing write.
        if !limits.zero_ahead || self.log.blocks_in_flight() >= limits.zero_ahead_blocks {
            return;
        }
        let Some(run) = space.next_zeroes(limits) else {
            return;
        };
        // Do not use the reserve of the log and the next checkpoint for zeroing.
        if space.free() >= self.checkpoints.reserve(index, space) + u64::from(run.count)
            && space.is_available(run.count.into())
        {
            space.write_zeroes(run, io);
        }
    }

    /// Returns the blocks of a sparse backing file that the caller should preallocate now, in ascending order.
    pub(crate) fn prealloc_request(&self, now: Time) -> Option<Range<u64>> {
        let Context { limits, space, .. } = &self.cx;
        if !limits.preallocates || !space.may_request_prealloc(now) {
            return None;
        }
        let purpose = match self.opening {
            OpenStage::Preallocate(_) => PreallocReason::Opening,
            _ => PreallocReason::Running,
        };
        let reserve = self.reserve() + limits.overwrite_reserve_blocks;
        space.prealloc_request(reserve, limits, purpose)
    }

    /// Records that all blocks before `end` are preallocated in the backing file. Returns `true` if a shortfall has
    /// newly made the device full.
    pub(crate) fn set_preallocated(&mut self, now: Time, end: u64) -> bool {
        self.cx.io.set_now(now);
        let Some(wanted) = self.prealloc_request(now) else {
            return false;
        };
        let is_full = self.cx.space.set_preallocated(now, wanted, end);
        if let OpenStage::Preallocate(erase) = self.opening {
            if self.cx.space.trim_log_to_prealloc() && self.checkpoints.has_reserve_to_open(&self.cx) {
                self.make_durable(now, erase);
            } else {
                self.opening = OpenStage::Batch;
                self.stop(NO_ROOM);
            }
        }
        self.pump_due_at = Some(now);
        is_full
    }

    /// Whether compaction should move data to create contiguous free space for large writes. See
    /// [`Store::wants_regions_cleared`](super::Store::wants_regions_cleared).
    pub(crate) fn wants_regions_cleared(&self) -> bool {
        self.compaction.wants_clearing(&self.cx)
    }

    /// Whether blocks are due to return to their homes. See [`Store::wants_homing`](super::Store::wants_homing).
    pub(crate) fn wants_homing(&self) -> bool {
        self.cx.io.failed().is_none() && self.compaction.homing.has_work()
    }

    /// Returns the number of blocks reserved for the log and the next checkpoint.
    pub(crate) fn reserve(&self) -> u64 {
        self.checkpoints.reserve(&self.cx.index, &self.cx.space)
    }

    /// Panics if the bookkeeping of the free-space map, the index or compaction is inconsistent, for example if a block
    /// is counted twice or not at all. For tests only: takes time proportional to the size of the index.
    pub(crate) fn check_invariants(&self) {
        self.cx.space.check_invariants();
        self.cx.index.check_invariants(&self.cx.space);
        self.compaction.check_invariants(&self.cx.space);
    }
}
