//! A node's simulated disk: in-memory storage with latency and injectable faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskGeometry, DiskOp, DiskToken};
use cairn_proto::ids::CommitSeq;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_proto::time::Time;
use cairn_storage_node::store::{Superblock, superblock};
use cairn_storage_node::testing::store::containers;
use cairn_storage_node::testing::{Fault, MemoryDevice, Prng};
use cairn_testkit::rng::Rng;

use super::options::DiskOptions;
use crate::checker::pattern::{Content, content_of};

/// Number of recently written places that a disk remembers, as targets for faults.
const WRITTEN_MAX: usize = 4096;

/// Failure rates of a simulated disk, per thousand operations.
#[derive(Clone, Copy, Default, Debug)]
pub struct DiskErrors {
    /// Failed reads, per thousand.
    pub reads: u32,
    /// Failed writes and flushes, per thousand.
    pub writes: u32,
}

/// A way in which a simulated disk silently mishandles a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lie {
    /// The disk writes nothing.
    Lost,
    /// The disk writes this many blocks beyond the requested address. The fault waits for another write if it would
    /// overwrite the store's metadata there.
    Misdirected(u64),
    /// The disk writes to this block instead of the requested one.
    Onto(DeviceBlock),
}

/// A simulated disk, with its timing and current faults. It survives restarts of the process that uses it.
pub struct Disk {
    /// The content of the disk, and its operations in flight.
    pub device: MemoryDevice,
    /// Number of reads submitted so far.
    pub reads: u64,
    /// The addresses to which containers (blocks of compressed data) were ever written. Some hold other data by now.
    pub container_places: BTreeSet<DeviceBlock>,
    options: DiskOptions,
    rng: Rng,
    prng: Prng,
    /// The time at which the disk will have transferred the data of all operations submitted so far.
    busy_until: Time,
    slow: u32,
    stuck: u32,
    /// The operations that would have completed while the disk was stuck.
    held: Vec<DiskToken>,
    /// The operations that do not complete before `let_go`, although later ones do.
    kept_back: Vec<DiskToken>,
    /// The operations of `kept_back` whose latency has passed.
    overdue: Vec<DiskToken>,
    errors: DiskErrors,
    /// The places of recent writes, the oldest first.
    pub written: VecDeque<DeviceBlock>,
    /// The fault to inject into the next matching write. The flag selects a write of the store's metadata (true) or of
    /// guest data (false).
    lie: Option<(Lie, bool)>,
    /// The wrong address from which the next matching read gets its data. The flag selects a read of the store's
    /// metadata (true) or of guest data (false).
    misdirected_read: Option<(DeviceBlock, bool)>,
    /// The wrong content that the next read of each of these blocks returns, unless it is written first.
    misread_blocks: BTreeMap<DeviceBlock, [u8; BLOCK_BYTES]>,
    /// Blocks that can't be read until they are written again.
    bad_blocks: BTreeSet<DeviceBlock>,
    /// Whether a fault may have hit the store's metadata, as opposed to guest data.
    lied: bool,
    /// Whether the disk has dropped all or part of a write that it had reported as complete.
    pub has_lost_write: bool,
    /// Whether a fault may have destroyed commits on this disk, or on a disk that it has replaced.
    pub may_have_lost_commits: bool,
    /// Whether the store has refused to open the disk, or has failed while opening it. The operator then replaces the
    /// disk.
    pub is_unusable: bool,
    /// Time of the disk's last return to an earlier state.
    pub reverted_at: Option<Time>,
    /// Whether a fault has ever made reads of the disk fail.
    pub had_read_errors: bool,
    /// Whether a read of one block of the store's metadata has met a bad sector since the operator last looked.
    pub has_failed_store_read: bool,
    /// The blocks of guests that faults have damaged or lost.
    pub harmed: Vec<Content>,
    /// The last commit that the store on this disk believes to be durable.
    pub durable_commit: CommitSeq,
    /// Whether an operation has failed during the current run of the node.
    hurt: bool,
    /// Whether an operation has failed during the previous run of the node.
    pub was_hurt: bool,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new(options: DiskOptions, mut rng: Rng) -> Disk {
        let geometry = DiskGeometry {
            blocks: options.bytes / BLOCK_BYTES as u64,
            volatile_cache: options.volatile_cache,
        };
        Disk {
            device: MemoryDevice::new(geometry),
            reads: 0,
            container_places: BTreeSet::new(),
            options,
            prng: Prng::new(rng.word()),
            rng,
            busy_until: Time::ZERO,
            slow: 0,
            stuck: 0,
            held: Vec::new(),
            kept_back: Vec::new(),
            overdue: Vec::new(),
            errors: DiskErrors::default(),
            written: VecDeque::new(),
            lie: None,
            misdirected_read: None,
            misread_blocks: BTreeMap::new(),
            bad_blocks: BTreeSet::new(),
            lied: false,
            has_lost_write: false,
            may_have_lost_commits: false,
            is_unusable: false,
            reverted_at: None,
            had_read_errors: false,
            has_failed_store_read: false,
            harmed: Vec::new(),
            durable_commit: CommitSeq(0),
            hurt: false,
            was_hurt: false,
        }
    }

    /// Queues the transfer of `blocks` blocks. Returns the time at which the operation's latency begins.
    pub fn line_up(&mut self, now: Time, blocks: u32) -> Time {
        self.busy_until = self.busy_until.max(now) + self.options.block_time * blocks;
        self.busy_until
    }

    /// Submits `op`. Returns its token and its latency.
    pub fn submit(&mut self, op: DiskOp) -> (DiskToken, Duration) {
        let token = op.token();
        let mean = match &op {
            DiskOp::Write { durable: true, .. } => self.options.latency + self.options.flush_latency,
            DiskOp::Read { .. } | DiskOp::Write { .. } => self.options.latency,
            DiskOp::Flush { .. } | DiskOp::Discard { .. } => self.options.flush_latency,
        };
        self.reads += u64::from(matches!(op, DiskOp::Read { .. }));
        if let DiskOp::Write { at, buffers, .. } = &op {
            let blocks = (at.0..).zip(
                buffers
                    .iter()
                    .flat_map(|buffer| buffer.as_chunks::<BLOCK_BYTES>().0.iter()),
            );
            let written = blocks.filter(|(_, block)| containers::is_container(*block));
            self.container_places
                .extend(written.map(|(place, _)| DeviceBlock(place)));
            let blocks = (at.0..).zip(
                buffers
                    .iter()
                    .flat_map(|buffer| buffer.as_chunks::<BLOCK_BYTES>().0.iter()),
            );
            for (place, block) in blocks {
                self.bad_blocks.remove(&DeviceBlock(place));
                self.misread_blocks.remove(&DeviceBlock(place));
                // Do not record blocks that start with a sector of zeroes. The store writes many of them ahead of its
                // allocator, and they would push all others out of the list.
                if block[..SECTOR_BYTES] != [0; SECTOR_BYTES] {
                    self.written.push_back(DeviceBlock(place));
                }
            }
            self.written.drain(..self.written.len().saturating_sub(WRITTEN_MAX));
        }
        self.device.submit(op);
        let mean = mean * if self.slow > 0 { 40 } else { 1 };
        (token, self.rng.spread(mean))
    }

    /// Completes an operation whose latency has passed. Returns `None` if the operation must wait, because the disk is
    /// stuck or `hold_in_flight` has delayed it.
    pub fn complete(&mut self, token: DiskToken) -> Option<DiskCompletion> {
        if self.kept_back.contains(&token) {
            self.overdue.push(token);
            return None;
        }
        if self.stuck > 0 {
            self.held.push(token);
            return None;
        }
        if self.fails(token) {
            self.hurt = true;
            return Some(self.device.complete_with(token, Fault::default(), &mut self.prng));
        }
        if let Some(fault) = self.lie_about(token) {
            return Some(self.device.complete_with(token, fault, &mut self.prng));
        }
        if self.misdirected_read.is_some() || !self.bad_blocks.is_empty() || !self.misread_blocks.is_empty() {
            return Some(self.complete_badly(token));
        }
        Some(self.device.complete(token))
    }

    /// Completes an operation. A read may fail, or return the content of another place.
    fn complete_badly(&mut self, token: DiskToken) -> DiskCompletion {
        let Some(&DiskOp::Read { at, blocks, .. }) = self.device.in_flight().find(|op| op.token() == token) else {
            return self.device.complete(token);
        };
        let places = (at.0..at.0 + u64::from(blocks)).map(DeviceBlock);
        let is_of_store = content_of(self.device.peek(at)).is_none();
        let done = if places.clone().any(|place| self.bad_blocks.contains(&place)) {
            self.has_failed_store_read |= blocks == 1 && is_of_store && !self.container_places.contains(&at);
            self.device.complete_with(token, Fault::default(), &mut self.prng)
        } else if let Some((from, _)) = self.misdirected_read.take_if(|(_, of_store)| *of_store == is_of_store) {
            let end = self.device.geometry().blocks;
            let others = (0..blocks).map(|index| DeviceBlock((from.0 + u64::from(index)) % end));
            let content = BlockBuf::from_blocks(others.map(|place| self.device.peek(place))).freeze();
            DiskCompletion {
                result: Ok(content),
                ..self.device.complete(token)
            }
        } else if places.clone().any(|place| self.misread_blocks.contains_key(&place)) {
            let wrong_or_right = |place| self.misread_blocks.remove(&place).unwrap_or(*self.device.peek(place));
            let content = Vec::from_iter(places.map(wrong_or_right));
            return DiskCompletion {
                result: Ok(BlockBuf::from_blocks(content.iter()).freeze()),
                ..self.device.complete(token)
            };
        } else {
            return self.device.complete(token);
        };
        places.for_each(|place| self.note_harm(place));
        done
    }

    /// Records that a fault hits the block `at`, so that the checkers know which guest data or store metadata may be
    /// damaged.
    fn note_harm(&mut self, at: DeviceBlock) {
        match content_of(self.device.peek(at)) {
            Some(content) => self.harmed.push(content),
            None => (self.lied, self.may_have_lost_commits) = (true, true),
        }
    }

    /// Flips a bit of the block `at`.
    pub fn flip_bit(&mut self, at: DeviceBlock, bit: usize) {
        self.note_harm(at);
        self.device.flip_bit(at, bit);
    }

    /// Returns the sector at the byte `start` of the block `at` to its content before the last write.
    pub fn revert_sector(&mut self, at: DeviceBlock, start: usize) {
        let Some((_, before)) = self.device.last_write(at) else {
            return;
        };
        let mut mixed = *self.device.peek(at);
        self.has_lost_write |= content_of(&mixed).is_none();
        mixed[start..start + SECTOR_BYTES].copy_from_slice(&before[start..start + SECTOR_BYTES]);
        self.note_harm(at);
        self.device.poke(at, &mixed);
    }

    /// Replaces the content of the block `at`, as a lost or misdirected write does.
    pub fn overwrite(&mut self, at: DeviceBlock, content: &[u8; BLOCK_BYTES]) {
        self.note_harm(at);
        self.device.poke(at, content);
    }

    /// Makes the next read of the block `at` return the content at `from`.
    pub fn misdirect_read_of(&mut self, at: DeviceBlock, from: DeviceBlock) {
        self.note_harm(at);
        self.misread_blocks.insert(at, *self.device.peek(from));
    }

    /// Makes reads of the block `at` fail until it is written again.
    pub fn spoil_sector(&mut self, at: DeviceBlock) {
        self.note_harm(at);
        self.had_read_errors = true;
        self.bad_blocks.insert(at);
    }

    /// Whether reads of the block `at` fail until it is written again.
    pub fn has_bad_sector(&self, at: DeviceBlock) -> bool {
        self.bad_blocks.contains(&at)
    }

    /// Makes the next read of the store's metadata (if `of_store`) or of guest data (otherwise) return the content at
    /// `from`.
    pub fn misdirect_read(&mut self, from: DeviceBlock, of_store: bool) {
        self.misdirected_read = Some((from, of_store));
    }

    /// Applies `lie` to the next write of the store's metadata (if `of_store`) or of guest data (otherwise).
    pub fn lie(&mut self, lie: Lie, of_store: bool) {
        self.lie = Some((lie, of_store));
    }

    /// Returns a copy of the device with the content that the next reads return.
    pub fn image_as_read(&self) -> MemoryDevice {
        let mut image = self.device.clone();
        self.misread_blocks
            .iter()
            .for_each(|(at, content)| image.poke(*at, content));
        image
    }

    /// Cancels the faults that `lie` and `misdirect_read` have prepared for the next write or read.
    pub fn disarm(&mut self) {
        (self.lie, self.misdirected_read) = (None, None);
    }

    /// Replaces the disk's content with the earlier `image`. The disk's node must not be running.
    pub fn revert(&mut self, now: Time, image: MemoryDevice) {
        self.device = image;
        (self.reverted_at, self.may_have_lost_commits) = (Some(now), true);
        self.durable_commit = CommitSeq(0);
        let end = self.device.geometry().blocks;
        self.written.retain(|at| at.0 < end);
    }

    /// Clears the disk's lasting faults, when a new device takes its place.
    pub fn forget_faults(&mut self) {
        (self.lied, self.has_lost_write, self.is_unusable) = (false, false, false);
        self.durable_commit = CommitSeq(0);
        self.bad_blocks.clear();
        self.misread_blocks.clear();
    }

    /// Whether a fault may have hit the store's metadata. The store may then refuse to open the disk, or miss the end
    /// of its log.
    pub fn has_lied(&self) -> bool {
        self.lied
    }

    fn lie_about(&mut self, token: DiskToken) -> Option<Fault> {
        let (lie, of_store) = self.lie?;
        let op = self.device.in_flight().find(|op| op.token() == token)?;
        let DiskOp::Write { at, buffers, .. } = op else {
            return None;
        };
        let blocks: Vec<&[u8; BLOCK_BYTES]> = buffers
            .iter()
            .flat_map(|buffer| buffer.as_chunks::<BLOCK_BYTES>().0.iter())
            .collect();
        let mut written: Vec<Content> = blocks.iter().filter_map(|block| content_of(block)).collect();
        for (i, block) in blocks.iter().enumerate() {
            let decoded = containers::decode(block, blocks.get(i + 1).copied());
            written.extend(decoded.iter().filter_map(|(_, block)| content_of(block)));
        }
        if written.is_empty() != of_store {
            return None;
        }
        let at = at.0;
        let count = blocks.len() as u64;
        let (fault, lost) = match lie {
            Lie::Lost => (Fault::LostWrite, Vec::new()),
            Lie::Onto(to) => {
                let room = self.device.geometry().blocks - count + 1;
                (Fault::MisdirectedBy((to.0 + room - at % room) % room), Vec::new())
            }
            Lie::Misdirected(by) => {
                let to = (at + by) % (self.device.geometry().blocks - count + 1);
                let there = (to..to + count).map(|at| self.device.peek(DeviceBlock(at)));
                let lost: Option<Vec<Option<Content>>> = there
                    .map(|block| match content_of(block) {
                        None if *block != [0; BLOCK_BYTES] => None,
                        content => Some(content),
                    })
                    .collect();
                (Fault::MisdirectedBy(by), lost?.into_iter().flatten().collect())
            }
        };
        self.lie = None;
        // A write of guest data may also carry the store's log record, so the fault may hit metadata too.
        let has_record = blocks.iter().any(|block| content_of(block).is_none());
        if of_store || has_record || matches!(lie, Lie::Onto(_)) {
            (self.lied, self.has_lost_write, self.may_have_lost_commits) = (true, true, true);
        }
        self.harmed.extend(written.into_iter().chain(lost));
        Some(fault)
    }

    fn fails(&mut self, token: DiskToken) -> bool {
        let DiskErrors { reads, writes } = self.errors;
        if (reads, writes) == (0, 0) {
            return false;
        }
        let odds = match self.device.in_flight().find(|op| op.token() == token) {
            Some(DiskOp::Read { .. }) => reads,
            _ => writes,
        };
        self.rng.permille(odds)
    }

    /// Whether the store can keep running if this operation fails. That is so for a read, a discard, and a write of one
    /// copy of the superblock.
    pub fn may_fail(&self, token: DiskToken) -> bool {
        match self.device.in_flight().find(|op| op.token() == token) {
            Some(DiskOp::Read { .. } | DiskOp::Discard { .. }) => true,
            Some(DiskOp::Write { buffers, .. }) => buffers[0].starts_with(&superblock::MAGIC),
            _ => false,
        }
    }

    /// Returns the size of the store in blocks, according to its superblocks. It is less than the size of the disk
    /// until the store has followed a growth.
    pub fn store_blocks(&self) -> u64 {
        let copies = [0, 1].map(|place| Superblock::decode(self.device.peek(DeviceBlock(place))));
        let sizes = copies.iter().flatten().map(|copy| copy.identity.blocks);
        sizes.max().unwrap_or(self.device.geometry().blocks)
    }

    /// Sets the failure rates of later operations.
    pub fn set_errors(&mut self, errors: DiskErrors) {
        self.errors = errors;
        self.had_read_errors |= errors.reads > 0;
    }

    /// Whether operations fail now.
    pub fn has_errors(&self) -> bool {
        self.errors.reads > 0 || self.errors.writes > 0
    }

    /// Whether an operation has failed during the current run of the node.
    pub fn is_hurt(&self) -> bool {
        self.hurt
    }

    /// Handles the death of the node's process. The disk's cache survives.
    pub fn process_killed(&mut self) {
        self.forget_late();
        self.device.process_killed(&mut self.prng);
    }

    /// Cuts the disk's power. Writes that were not flushed may be lost.
    pub fn power_cut(&mut self) {
        self.forget_late();
        self.device.power_cut(&mut self.prng);
    }

    fn forget_late(&mut self) {
        self.was_hurt = std::mem::take(&mut self.hurt);
        self.held.clear();
        self.kept_back.clear();
        self.overdue.clear();
    }

    /// Keeps the operations in flight from completing until `let_go`. Later operations are not affected.
    pub fn hold_in_flight(&mut self) {
        self.kept_back = self.device.in_flight().map(DiskOp::token).collect();
    }

    /// Releases the operations that were kept back. Returns those whose latency has passed, for the caller to complete.
    pub fn let_go(&mut self) -> Vec<DiskToken> {
        self.kept_back.clear();
        std::mem::take(&mut self.overdue)
    }

    /// Begins or ends one fault that makes the disk slow.
    pub fn slow(&mut self, begin: bool) {
        self.slow = if begin {
            self.slow + 1
        } else {
            self.slow.saturating_sub(1)
        };
    }

    /// Sets the transfer time of each block, during which the disk serves no other one.
    pub fn set_block_time(&mut self, block_time: Duration) {
        self.options.block_time = block_time;
    }

    /// Begins or ends one fault that makes the disk stuck. After the last one, returns the operations to complete now.
    pub fn stuck(&mut self, begin: bool) -> Vec<DiskToken> {
        self.stuck = if begin {
            self.stuck + 1
        } else {
            self.stuck.saturating_sub(1)
        };
        if self.stuck > 0 {
            Vec::new()
        } else {
            std::mem::take(&mut self.held)
        }
    }

    /// Ends all temporary faults, and returns the operations to complete now.
    pub fn heal(&mut self) -> Vec<DiskToken> {
        (self.slow, self.stuck) = (0, 0);
        self.disarm();
        self.errors = DiskErrors::default();
        let mut late = std::mem::take(&mut self.held);
        late.extend(self.let_go());
        late
    }
}
