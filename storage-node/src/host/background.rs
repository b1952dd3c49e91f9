//! Background work of a device: the scrub, which verifies all stored data, and compaction, which defragments it. Both
//! are rate-limited and use the queues of the scrub class. Compaction runs only while guest load is low, or for data
//! that reads find fragmented (see `compact_read.rs`). When large free extents run short, *region clearing* moves data
//! out of the way to create more, at the pace of the writes. *Homing* returns overwritten blocks to their neighbours in
//! the time that requests leave; see `homing.rs`. Compression of cold data is paced in `compression.rs`.
//!
//! The scrub's position is stored on the device, so a pass resumes after a restart. The next pass is scheduled from the
//! start of the previous one, using the wall-clock time passed in at startup; without one, it is scheduled from
//! startup. A pass paces itself to finish within the scrub interval. It yields to the verification of single
//! replicas; see `verification.rs`.

use std::time::Duration;

use cairn_proto::ids::VolumeId;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::time::Time;

use super::compression::CompressionPacer;
use super::homing::HomingPacer;
use super::limits::{
    CLEAR_CREDIT_BLOCKS, COMPACT_GUEST_REQUESTS_MAX, COMPACT_PAUSE, COMPACT_READ_PAUSE, COMPACTION_RATE_DEFAULT,
    DAMAGE_MAX, Medium, RETRY_PAUSE, SCRUB_INTERVAL_DEFAULT, SCRUB_PLANNED_PERCENT, SCRUB_RATE_DEFAULT, SCRUB_RATE_LOW,
    SCRUB_SAVE_BLOCKS, SCRUB_START_DELAY, SCRUB_STEP_BLOCKS, STEP_BLOCKS_MIN,
};
use super::verification::Verifications;
use crate::store::api::{DamagedBlock, DamagedMetadata, ScrubCursor, ScrubState, StoreError, StoreReply, StoreRequest};
use crate::store::limits::COMPACT_READS_MAX;

/// Rates and schedule of a device's background work: scrub and compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackgroundConfig {
    /// Maximum scrub rate in bytes per second. Zero disables the scrub.
    pub scrub_rate: u64,
    /// Time from the start of one scrub pass to the start of the next.
    pub scrub_interval: Duration,
    /// Maximum compaction rate in bytes per second while guest load is low. Zero disables all compaction.
    pub compaction_rate: u64,
    /// Maximum compression rate in bytes per second, unless the device is nearly full. Zero disables automatic
    /// compression.
    pub compression_rate: u64,
    /// Wall-clock time at startup, since the Unix epoch. `None` if the clock cannot be trusted.
    pub wall_clock: Option<Duration>,
}

impl Default for BackgroundConfig {
    /// Returns the default rates, without a wall-clock time.
    fn default() -> BackgroundConfig {
        BackgroundConfig {
            scrub_rate: SCRUB_RATE_DEFAULT,
            scrub_interval: SCRUB_INTERVAL_DEFAULT,
            compaction_rate: COMPACTION_RATE_DEFAULT,
            compression_rate: super::limits::COMPRESSION_RATE_DEFAULT,
            wall_clock: None,
        }
    }
}

impl BackgroundConfig {
    /// Disables all background work.
    pub const OFF: BackgroundConfig = BackgroundConfig {
        scrub_rate: 0,
        scrub_interval: Duration::MAX,
        compaction_rate: 0,
        compression_rate: 0,
        wall_clock: None,
    };
}

/// Progress and findings of a device's scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubStatus {
    /// Number and counters of the current scrub pass and of the last completed one.
    pub state: ScrubState,
    /// Number of data blocks on the device, which is how many a scrub pass must check.
    pub blocks: u64,
    /// Number of blocks currently known to be damaged, found by the scrub or by reads. Repaired blocks are not counted,
    /// nor are the markers of lost blocks, which say nothing about this disk.
    pub damaged_blocks: u64,
    /// Number of damaged blocks rewritten since startup, from another replica or by a guest.
    pub repaired_blocks: u64,
    /// Number of unrepaired damaged parts of the device's own metadata that the scrub pass has found.
    pub damaged_metadata: u64,
    /// Number of blocks moved by compaction since startup.
    pub moved_blocks: u64,
    /// Whether the current scrub pass has run for longer than the configured interval between passes.
    pub is_overdue: bool,
}

impl ScrubStatus {
    /// Returns the progress of the scrub pass in percent, or `None` between passes. This is an estimate, because data
    /// is written during the pass.
    pub fn percent(&self) -> Option<u8> {
        self.state.cursor?;
        let done = self.state.checked.saturating_mul(100) / self.blocks.max(1);
        Some(u8::try_from(done.min(99)).expect("at most 99"))
    }
}

/// A kind of background store request, which no client is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BackgroundTask {
    Scrub,
    SaveScrub,
    Verify,
    Compact,
    CompactRead,
    ClearRegions,
    ReturnHome,
    Compress,
}

/// Returns the reserved pseudo volume id of the scheduler queue that `task` uses.
pub(super) fn queue_of(task: BackgroundTask) -> VolumeId {
    match task {
        BackgroundTask::Scrub | BackgroundTask::SaveScrub | BackgroundTask::Verify => VolumeId(u64::MAX),
        BackgroundTask::Compact
        | BackgroundTask::CompactRead
        | BackgroundTask::ClearRegions
        | BackgroundTask::ReturnHome
        | BackgroundTask::Compress => VolumeId(u64::MAX - 1),
    }
}

/// Rate limiter for a background job that runs one step at a time.
#[derive(Debug)]
struct Pacer {
    /// Rate in bytes per second. Zero disables the job.
    rate: u64,
    /// Start time of the step in flight, or `None` if there is none.
    since: Option<Time>,
    /// Earliest time at which the next step may start.
    next: Time,
}

impl Pacer {
    fn new(rate: u64, next: Time) -> Pacer {
        Pacer {
            rate,
            since: None,
            next,
        }
    }

    fn is_due(&self, now: Time) -> bool {
        self.rate > 0 && self.since.is_none() && self.next <= now
    }

    fn next_wake(&self) -> Option<Time> {
        (self.rate > 0 && self.since.is_none()).then_some(self.next)
    }

    /// Records that the current step has finished after processing `blocks` blocks, and schedules the next step
    /// according to the rate.
    fn finish_step(&mut self, now: Time, blocks: u64) {
        self.finish_step_at_rate(now, blocks, self.rate);
    }

    fn finish_step_at_rate(&mut self, now: Time, blocks: u64, rate: u64) {
        let since = self.since.take().expect("a step is under way");
        self.next = now.max(since + transfer_time(blocks, rate));
    }
}

/// Returns the time that a background step of `blocks` blocks may take at `rate` bytes per second.
pub(super) fn transfer_time(blocks: u64, rate: u64) -> Duration {
    let bytes = blocks.max(STEP_BLOCKS_MIN) * BLOCK_BYTES as u64;
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Schedules a device's background work: scrub, compaction, and region clearing (moving data to create large free
/// extents).
#[derive(Debug)]
pub(super) struct BackgroundScheduler {
    pub(super) config: BackgroundConfig,
    started: Time,
    scrub: Pacer,
    state: ScrubState,
    /// Number of blocks that had been checked when the scrub state was last saved.
    saved_checked: u64,
    /// Whether the scrub state must be saved before the pass continues.
    save: bool,
    /// Whether an operator has requested a scrub pass that has not started yet.
    scrub_requested: bool,
    /// Whether an operator has requested the current scrub pass, which then runs at the maximum rate.
    is_expedited: bool,
    /// Start time of the last scrub pass, or the time of startup if that is later.
    pass_began: Time,
    /// The store serves one scrub request at a time, so their steps alternate with those of the pass.
    pub(super) verifications: Verifications,
    damage: Vec<DamagedBlock>,
    metadata: Vec<DamagedMetadata>,
    compaction: Pacer,
    /// Rate limiter for region clearing, which moves data to create large free extents for large writes. Clearing has
    /// priority over compaction and never runs at the same time.
    clearing: Pacer,
    /// Total number of blocks that the store has written, used to pace free-space defragmentation in proportion to
    /// writes. `Some` only while the store is short of large free extents.
    written: Option<u64>,
    /// Value that the store's count of written blocks must reach before free-space defragmentation may take its next
    /// step while guests are busy. This limits defragmentation to one block moved per block written.
    clears_from: u64,
    /// Pace of homing, which has priority over compaction.
    pub(super) homing: HomingPacer,
    pub(super) compression: CompressionPacer,
    cursor: ScrubCursor,
    /// Whether the next compaction step starts a new round over the whole device. The cursor alone does not show this,
    /// because a round may return to the start of the device after freeing space for the data to be moved.
    begins_round: bool,
    /// Whether the current compaction round has moved any block.
    round_moved: bool,
    /// Number of writes since the current compaction round began.
    round_writes: u64,
    moved_blocks: u64,
    /// Number of compactions in flight for ranges that guest reads found fragmented. None starts while a regular
    /// compaction step is in flight, and vice versa.
    compacting_reads: usize,
    /// Earliest time at which the next compaction of a range that a guest read found fragmented may start.
    compact_reads_next: Time,
    /// Number of guest requests in the current second and in the previous one.
    guest: (u64, u64),
    guest_until: Time,
}

impl BackgroundScheduler {
    /// Creates the scheduler, resuming the scrub from the `state` saved on the device.
    pub(super) fn new(now: Time, config: BackgroundConfig, medium: Medium, state: ScrubState) -> BackgroundScheduler {
        let mut background = BackgroundScheduler {
            config,
            started: now,
            scrub: Pacer::new(config.scrub_rate, now),
            state,
            saved_checked: state.checked,
            save: false,
            scrub_requested: false,
            is_expedited: false,
            pass_began: now,
            verifications: Verifications::default(),
            damage: Vec::new(),
            metadata: Vec::new(),
            compaction: Pacer::new(config.compaction_rate, now + COMPACT_PAUSE),
            clearing: Pacer::new(config.compaction_rate, now),
            written: None,
            clears_from: 0,
            homing: HomingPacer::new(now, medium),
            compression: CompressionPacer::default(),
            cursor: ScrubCursor::START,
            begins_round: true,
            round_moved: false,
            round_writes: 1,
            moved_blocks: 0,
            compacting_reads: 0,
            compact_reads_next: now,
            guest: (0, 0),
            guest_until: now,
        };
        background.plan_pass(now);
        background
    }

    /// Applies new rates. A scrub pass in progress continues from its position, or pauses there if the rate is zero.
    pub(super) fn reconfigure(&mut self, now: Time, config: BackgroundConfig) {
        let wall_clock = self.config.wall_clock;
        let old = std::mem::replace(&mut self.config, BackgroundConfig { wall_clock, ..config });
        self.compaction.rate = config.compaction_rate;
        self.clearing.rate = config.compaction_rate;
        // Change the rate only if the settings changed: a pass requested by the operator may be running although the
        // configured rate is zero.
        if (old.scrub_rate, old.scrub_interval) != (config.scrub_rate, config.scrub_interval) {
            self.scrub.rate = config.scrub_rate;
            self.plan_pass(now);
        }
    }

    /// Returns the wall-clock time at `now` in Unix seconds, or zero if it is unknown.
    fn unix_seconds(&self, now: Time) -> u64 {
        let since = now.saturating_since(self.started);
        let wall = |start: Duration| start.saturating_add(since).as_secs();
        self.config.wall_clock.map_or(0, wall)
    }

    /// Schedules the next scrub step.
    fn plan_pass(&mut self, now: Time) {
        let interval = self.config.scrub_interval;
        self.scrub.next = if self.state.cursor.is_some() || self.scrub_requested {
            now
        } else if self.state.finished_pass == 0 {
            self.started + SCRUB_START_DELAY.min(interval)
        } else {
            now + interval.saturating_sub(self.pass_age(now))
        };
    }

    /// Returns the time since the last scrub pass began. It is zero if the clock has gone back past that point, so the
    /// next pass is never more than one interval away.
    fn pass_age(&self, now: Time) -> Duration {
        match (self.unix_seconds(now), self.state.begun_s) {
            (0, _) | (_, 0) => now.saturating_since(self.pass_began),
            (wall, begun) => Duration::from_secs(wall.saturating_sub(begun)),
        }
    }

    /// Returns the rate, in bytes per second, at which the scrub pass finishes on schedule, clamped to the minimum and
    /// maximum rates.
    fn scrub_rate(&self, now: Time, data_blocks: u64) -> u64 {
        let planned = self.config.scrub_interval / 100 * SCRUB_PLANNED_PERCENT;
        let left = data_blocks.saturating_sub(self.state.checked) * BLOCK_BYTES as u64;
        let needed = left.checked_div(planned.saturating_sub(self.pass_age(now)).as_secs());
        let needed = needed.filter(|_| !self.is_expedited).unwrap_or(u64::MAX);
        needed.max(SCRUB_RATE_LOW).min(self.scrub.rate)
    }

    /// Handles an operator's scrub request: starts a pass now unless one is in progress, and runs it at the maximum
    /// rate.
    pub(super) fn request_scrub(&mut self, now: Time) {
        self.is_expedited = true;
        // If the scrub is disabled, use the low rate. This also resumes a pass that a restart interrupted.
        if self.scrub.rate == 0 {
            self.scrub.rate = SCRUB_RATE_LOW;
        }
        if self.state.cursor.is_none() {
            self.scrub_requested = true;
            self.scrub.next = now;
        }
    }

    /// Records a request submitted to the store, for tracking guest load and writes.
    pub(super) fn note_request(&mut self, now: Time, is_guest: bool, is_write: bool) {
        self.rotate_guest_window(now);
        self.guest.0 += u64::from(is_guest);
        self.round_writes += u64::from(is_write);
    }

    fn rotate_guest_window(&mut self, now: Time) {
        const SECOND: Duration = Duration::from_secs(1);
        if now >= self.guest_until {
            let is_next = now < self.guest_until + SECOND;
            self.guest = (0, if is_next { self.guest.0 } else { 0 });
            self.guest_until = now + SECOND;
        }
    }

    /// Returns the next background request that is due. Call until it returns `None`. `is_quiet` means that no request
    /// is waiting in the scheduler's queues.
    pub(super) fn poll(&mut self, now: Time, is_quiet: bool) -> Option<(BackgroundTask, StoreRequest)> {
        if self.scrub.since.is_none() && self.save {
            self.save = false;
            self.saved_checked = self.state.checked;
            self.scrub.since = Some(now);
            return Some((BackgroundTask::SaveScrub, StoreRequest::SaveScrub { state: self.state }));
        }
        let blocks_max = SCRUB_STEP_BLOCKS;
        if self.scrub.since.is_none()
            && let Some(from) = self.verifications.begin_step(now)
        {
            return Some((BackgroundTask::Verify, StoreRequest::Scrub { from, blocks_max }));
        }
        if self.scrub.is_due(now) && !self.verifications.is_in_flight() {
            self.scrub.since = Some(now);
            let from = self.state.cursor.unwrap_or_else(|| self.begin_pass(now));
            return Some((BackgroundTask::Scrub, StoreRequest::Scrub { from, blocks_max }));
        }
        if self.begin_clearing(now, is_quiet) {
            return Some((BackgroundTask::ClearRegions, StoreRequest::ClearRegions));
        }
        if self.homing.begin_step(now) {
            return Some((BackgroundTask::ReturnHome, StoreRequest::ReturnHome));
        }
        if self.compaction.is_due(now) {
            let is_free = self.compacting_reads == 0 && self.written.is_none() && self.clearing.since.is_none();
            if !is_free || self.homing.is_active() || !self.is_idle(now, is_quiet) {
                self.compaction.next = now + Duration::from_secs(1);
                return None;
            }
            if self.begins_round {
                if self.round_writes == 0 && !self.round_moved {
                    self.compaction.next = now + COMPACT_PAUSE;
                    return None;
                }
                self.round_writes = 0;
                self.round_moved = false;
                self.begins_round = false;
            }
            self.compaction.since = Some(now);
            return Some((BackgroundTask::Compact, StoreRequest::Compact { from: self.cursor }));
        }
        None
    }

    /// Whether guest load is low enough for compaction.
    fn is_idle(&mut self, now: Time, is_quiet: bool) -> bool {
        self.rotate_guest_window(now);
        is_quiet && self.guest.0 + self.guest.1 <= COMPACT_GUEST_REQUESTS_MAX
    }

    /// Records whether the store needs data moved to create large free extents. `written` is the result of
    /// [`Store::wants_regions_cleared`](crate::store::Store::wants_regions_cleared): the total number of blocks written
    /// if it does, and `None` otherwise.
    pub(super) fn note_clearing_wanted(&mut self, written: Option<u64>) {
        self.written = written;
    }

    /// Records whether the store has blocks to return to their homes.
    pub(super) fn note_homing_wanted(&mut self, is_wanted: bool) {
        self.homing.set_wanted(is_wanted && self.config.compaction_rate > 0);
    }

    /// Starts a step of free-space defragmentation if one is allowed now, and returns whether it did. It does not wait
    /// for guests to become idle, which may never happen. While they are busy it moves one block per block written,
    /// which is just enough to keep up.
    fn begin_clearing(&mut self, now: Time, is_quiet: bool) -> bool {
        let Some(written) = self.written.filter(|_| self.clearing.is_due(now)) else {
            return false;
        };
        self.clears_from = self.clears_from.max(written.saturating_sub(CLEAR_CREDIT_BLOCKS));
        if self.compaction.since.is_some() || (written < self.clears_from && !self.is_idle(now, is_quiet)) {
            self.clearing.next = now + Duration::from_secs(1);
            return false;
        }
        self.clears_from = self.clears_from.min(written);
        self.clearing.since = Some(now);
        true
    }

    /// Starts a compaction of data that a read found fragmented, if one is allowed now. Returns whether it did.
    pub(super) fn begin_compact_read(&mut self, now: Time) -> bool {
        let is_free = self.compaction.since.is_none() && self.written.is_none();
        let is_allowed = self.compaction.rate > 0 && is_free && self.compact_reads_next <= now;
        let begins = is_allowed && self.compacting_reads < COMPACT_READS_MAX;
        self.compacting_reads += usize::from(begins);
        begins
    }

    fn begin_pass(&mut self, now: Time) -> ScrubCursor {
        self.scrub_requested = false;
        self.pass_began = now;
        self.metadata.clear();
        self.state = ScrubState {
            pass: self.state.pass + 1,
            cursor: Some(ScrubCursor::START),
            begun_s: self.unix_seconds(now),
            checked: 0,
            damaged: 0,
            ..self.state
        };
        self.saved_checked = 0;
        ScrubCursor::START
    }

    /// Returns the time at which [`poll`](Self::poll) should next be called.
    pub(super) fn next_wake(&self) -> Option<Time> {
        let save = (self.save && self.scrub.since.is_none()).then_some(self.started);
        [
            save,
            self.scrub.next_wake().filter(|_| !self.verifications.is_in_flight()),
            self.verifications.next_wake().filter(|_| self.scrub.since.is_none()),
            self.compaction.next_wake(),
            self.homing.next_wake(),
            self.compression.next_wake(),
            self.written.and(self.clearing.next_wake()),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles the store's reply to a background request. `data_blocks` is the number of data blocks in the store.
    pub(super) fn handle_reply(&mut self, now: Time, task: BackgroundTask, reply: StoreReply, data_blocks: u64) {
        match (task, reply) {
            (
                BackgroundTask::Scrub,
                StoreReply::Scrubbed {
                    checked,
                    damaged,
                    metadata,
                    next,
                },
            ) => {
                self.scrub
                    .finish_step_at_rate(now, checked.into(), self.scrub_rate(now, data_blocks));
                self.state.checked += u64::from(checked);
                self.state.damaged += damaged.len() as u64;
                self.state.cursor = next;
                self.note_damage(damaged);
                self.note_damaged_metadata(metadata);
                match next {
                    None => self.end_pass(now),
                    Some(_) => self.save |= self.state.checked - self.saved_checked >= SCRUB_SAVE_BLOCKS,
                }
            }
            (BackgroundTask::SaveScrub, _) => {
                // A failed save is harmless: a later one replaces it, and at worst part of the pass is repeated after a
                // restart.
                self.scrub.since = None;
            }
            (
                BackgroundTask::Compact,
                StoreReply::Compacted {
                    windows,
                    moved,
                    is_full,
                    damaged,
                    next,
                    ..
                },
            ) => {
                self.compaction.finish_step(now, u64::from(windows) + u64::from(moved));
                self.moved_blocks += u64::from(moved);
                self.round_moved |= moved > 0;
                self.note_damage(damaged);
                let next = next.filter(|_| !is_full);
                self.begins_round = next.is_none();
                self.cursor = next.unwrap_or(ScrubCursor::START);
                if self.begins_round && (is_full || !self.round_moved) {
                    self.compaction.next = now + COMPACT_PAUSE;
                }
            }
            (BackgroundTask::Verify, reply) => self.handle_verified(now, reply),
            (BackgroundTask::ClearRegions, reply) => self.handle_cleared(now, reply),
            (BackgroundTask::ReturnHome, reply) => self.handle_returned(now, reply),
            (BackgroundTask::Compress, reply) => self.handle_compressed(now, reply),
            (BackgroundTask::CompactRead, reply) => {
                self.compacting_reads -= 1;
                match reply {
                    StoreReply::Compacted { moved, .. } if moved > 0 => self.moved_blocks += u64::from(moved),
                    _ => self.compact_reads_next = now + COMPACT_READ_PAUSE,
                }
            }
            (BackgroundTask::Scrub, _) => self.handle_scrub_failure(now),
            (BackgroundTask::Compact, reply) => {
                self.compaction.finish_step(now, 0);
                self.compaction.next = now + RETRY_PAUSE;
                // Stop compaction on a failed device.
                if matches!(reply, StoreReply::Failed(StoreError::Poisoned(_))) {
                    self.compaction.rate = 0;
                }
            }
        }
    }

    fn handle_verified(&mut self, now: Time, reply: StoreReply) {
        // A disabled scrub must not block a change of the replicas.
        let rate = match self.config.scrub_rate {
            0 => SCRUB_RATE_LOW,
            rate => rate,
        };
        self.verifications.finish_step(now, &reply, rate);
        if let StoreReply::Scrubbed { damaged, metadata, .. } = reply {
            self.note_damage(damaged);
            self.note_damaged_metadata(metadata);
        }
    }

    fn handle_cleared(&mut self, now: Time, reply: StoreReply) {
        let StoreReply::Compacted {
            windows,
            moved,
            damaged,
            ..
        } = reply
        else {
            self.clearing.finish_step(now, 0);
            self.clearing.next = now + RETRY_PAUSE;
            return;
        };
        let blocks = u64::from(windows) + u64::from(moved);
        self.clearing.finish_step(now, blocks);
        self.clears_from += blocks.max(1);
        self.moved_blocks += u64::from(moved);
        self.note_damage(damaged);
    }

    fn handle_returned(&mut self, now: Time, reply: StoreReply) {
        self.homing.finish_step(now, matches!(reply, StoreReply::Failed(_)));
        if let StoreReply::Compacted { moved, damaged, .. } = reply {
            self.moved_blocks += u64::from(moved);
            self.note_damage(damaged);
        }
    }

    fn handle_compressed(&mut self, now: Time, reply: StoreReply) {
        let mut blocks = 0;
        if let StoreReply::Compressed { examined, damaged, .. } = reply {
            blocks = examined.into();
            self.note_damage(damaged);
        }
        let load = self.homing.load(now);
        self.compression
            .finish_step(now, blocks, self.config.compression_rate, load);
    }

    fn handle_scrub_failure(&mut self, now: Time) {
        self.scrub.finish_step(now, 0);
        self.scrub.next = now + RETRY_PAUSE;
    }

    fn end_pass(&mut self, now: Time) {
        self.state = ScrubState {
            finished_s: self.unix_seconds(now),
            finished_pass: self.state.pass,
            finished_checked: self.state.checked,
            finished_damaged: self.state.damaged,
            ..self.state
        };
        self.save = true;
        self.is_expedited = false;
        self.scrub.next = now + self.config.scrub_interval.saturating_sub(self.pass_age(now));
        // Restore the configured rate, so that a requested pass does not enable a disabled scrub permanently.
        self.scrub.rate = self.config.scrub_rate;
    }

    /// Records damaged blocks, up to `DAMAGE_MAX`. The next scrub pass finds the rest again.
    fn note_damage(&mut self, damaged: Vec<DamagedBlock>) {
        for found in damaged {
            let same = |known: &DamagedBlock| {
                (known.group, known.layer, known.chunk, known.block)
                    == (found.group, found.layer, found.chunk, found.block)
            };
            match self.damage.iter().position(same) {
                Some(known) => self.damage[known] = found,
                None if self.damage.len() < DAMAGE_MAX => self.damage.push(found),
                None => {}
            }
        }
    }

    /// Records damaged metadata, up to `DAMAGE_MAX`. A verification may find the same piece repeatedly.
    fn note_damaged_metadata(&mut self, metadata: Vec<DamagedMetadata>) {
        for found in metadata {
            if self.metadata.len() < DAMAGE_MAX && !self.metadata.contains(&found) {
                self.metadata.push(found);
            }
        }
    }

    /// Removes the blocks that are no longer damaged from the list of damage.
    pub(super) fn forget_repaired(&mut self, is_damaged: impl Fn(&DamagedBlock) -> bool) {
        self.damage.retain(is_damaged);
    }

    /// Returns the number of background steps in flight.
    pub(super) fn steps_in_flight(&self) -> usize {
        let steps = [&self.scrub, &self.compaction, &self.clearing];
        let paced = steps.iter().filter(|pace| pace.since.is_some()).count();
        paced
            + self.compacting_reads
            + usize::from(self.verifications.is_in_flight())
            + usize::from(self.homing.is_in_flight())
            + usize::from(self.compression.is_in_flight())
    }

    pub(super) fn damage(&self) -> &[DamagedBlock] {
        &self.damage
    }

    pub(super) fn damaged_metadata(&self) -> &[DamagedMetadata] {
        &self.metadata
    }

    /// Returns the scrub status. The caller fills in the block counts that come from the store.
    pub(super) fn status(&self, now: Time) -> ScrubStatus {
        // An interrupted pass on a device with the scrub disabled waits for an operator, so it does not count as in
        // progress.
        let cursor = self.state.cursor.filter(|_| self.scrub.rate > 0);
        let has_interval = self.config.scrub_rate > 0 && !self.config.scrub_interval.is_zero();
        ScrubStatus {
            state: ScrubState { cursor, ..self.state },
            damaged_metadata: self.metadata.iter().filter(|found| !found.is_repaired).count() as u64,
            moved_blocks: self.moved_blocks,
            is_overdue: cursor.is_some() && has_interval && self.pass_age(now) > self.config.scrub_interval,
            ..ScrubStatus::default()
        }
    }
}
