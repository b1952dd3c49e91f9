//! An in-memory device that models power failures of a disk with a volatile write cache.
//!
//! The device guarantees only the following:
//! - Operations complete in any order that the caller chooses.
//! - A completed write is visible to every read submitted later.
//! - A write is durable once a flush that was submitted after the write's completion has completed.
//! - When power fails, each 512-byte sector of each non-durable write is independently kept or lost, whether or not the
//!   write had completed. If several such writes cover a sector, any of them may survive. A sector itself is never
//!   torn.
//! - A new size is durable like a write, as the length of a file is.
//! - A discard destroys its blocks for good when it is submitted, and again when it completes, fails or is cut off. So
//!   it also destroys whatever is written to them meanwhile.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_proto::buffer::{BlockBuf, concat};
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskGeometry, DiskOp, DiskToken};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};

use super::Prng;

const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;
const EIO: i32 = 5;

/// Content of one block. The memory is shared with the buffer that it was written from, and with readers.
type Block = Bytes;

/// A fault to inject into a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The operation fails with the given errno. A failed write may have written any of its sectors.
    Error(i32),
    /// A write reports success but writes nothing.
    LostWrite,
    /// A write reports success but lands the given number of blocks further on, wrapping at the end of the device.
    MisdirectedBy(u64),
}

/// Selects which non-durable writes survive a simulated power failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PowerCut {
    /// All non-durable writes are lost.
    AllLost,
    /// All non-durable writes survive: each block has its last write.
    AllKept,
    /// A bit mask over the blocks with non-durable writes, in address order. A block whose bit is set keeps its last
    /// write, and the others revert. Blocks beyond the 64th revert.
    Blocks(u64),
    /// Each sector of each block is kept or lost at random. Some blocks are kept or lost as a whole.
    Torn,
}

/// Content of a block that has changed since it was last durable.
#[derive(Clone, Debug)]
struct VolatileBlock {
    /// Content that reads return.
    visible: Block,
    /// All writes to the block since it was last durable, oldest first. Any sector of any of them may survive a power
    /// failure.
    writes: Vec<Block>,
}

/// A sparse device in memory. Cloning it is cheap: blocks are shared until they change.
#[derive(Clone, Debug)]
pub struct MemoryDevice {
    geometry: DiskGeometry,
    /// Size in blocks that survives any power failure.
    durable_blocks: u64,
    durable: BTreeMap<u64, Block>,
    volatile: BTreeMap<u64, VolatileBlock>,
    in_flight: BTreeMap<DiskToken, InFlight>,
    completed_writes: u64,
    /// For each block, the sequence number of its last write and its content before that write.
    last_writes: BTreeMap<u64, (u64, Block)>,
    writes: u64,
    /// Number of events that may have changed what a power failure would leave behind.
    changes: u64,
    zero: Block,
}

#[derive(Clone, Debug)]
struct InFlight {
    op: DiskOp,
    /// Writes that this operation makes durable, if it is a flush: each cached block, with the number of its writes
    /// that had completed when the flush was submitted.
    covers: Vec<(u64, usize)>,
    /// Size of the device when the operation was submitted. A flush makes it durable.
    blocks: u64,
}

impl MemoryDevice {
    /// Creates a device filled with zeroes.
    pub fn new(geometry: DiskGeometry) -> MemoryDevice {
        MemoryDevice {
            geometry,
            durable_blocks: geometry.blocks,
            durable: BTreeMap::new(),
            volatile: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            completed_writes: 0,
            last_writes: BTreeMap::new(),
            writes: 0,
            changes: 0,
            zero: BlockBuf::zeroed(1).freeze(),
        }
    }

    /// Returns the device's size and whether it has a volatile write cache.
    pub fn geometry(&self) -> DiskGeometry {
        self.geometry
    }

    /// Starts an operation. Only a discard has a visible effect before it is completed. Panics on an operation that no
    /// driver would accept: misaligned, empty, out of range, or with a token that is already in flight.
    pub fn submit(&mut self, op: DiskOp) {
        let token = op.token();
        let covers = match &op {
            DiskOp::Read { at, blocks, .. } => {
                assert!(*blocks > 0, "a read of nothing at {at}");
                self.check_within(*at, u64::from(*blocks));
                Vec::new()
            }
            DiskOp::Write { at, buffers, .. } => {
                assert!(!buffers.is_empty(), "a write of nothing at {at}");
                for buffer in buffers {
                    assert!(cairn_proto::buffer::is_aligned(buffer), "a misaligned buffer for {at}");
                    assert!(!buffer.is_empty(), "an empty buffer for {at}");
                }
                self.check_within(*at, write_blocks(buffers));
                Vec::new()
            }
            DiskOp::Discard { at, blocks, .. } => {
                assert!(*blocks > 0, "a discard of nothing at {at}");
                self.check_within(*at, u64::from(*blocks));
                self.destroy_if_discard(&op);
                Vec::new()
            }
            DiskOp::Flush { .. } => self
                .volatile
                .iter()
                .map(|(at, block)| (*at, block.writes.len()))
                .collect(),
        };
        self.changes += u64::from(matches!(op, DiskOp::Write { .. }));
        let blocks = self.geometry.blocks;
        let before = self.in_flight.insert(token, InFlight { op, covers, blocks });
        assert!(before.is_none(), "{token:?} is in flight already");
    }

    /// Iterates over the operations in flight, in token order.
    pub fn in_flight(&self) -> impl Iterator<Item = &DiskOp> {
        self.in_flight.values().map(|entry| &entry.op)
    }

    /// Completes an operation in flight.
    pub fn complete(&mut self, token: DiskToken) -> DiskCompletion {
        let entry = self.take(token);
        let result = match entry.op {
            DiskOp::Discard { .. } => Bytes::new(),
            DiskOp::Read { at, blocks, .. } => self.content(at, blocks),
            DiskOp::Write {
                at, buffers, durable, ..
            } => {
                self.write(at, &buffers);
                if durable {
                    self.make_range_durable(at, write_blocks(&buffers));
                }
                Bytes::new()
            }
            DiskOp::Flush { .. } => {
                self.apply_flush(&entry.covers);
                self.changes += u64::from(entry.blocks > self.durable_blocks);
                self.durable_blocks = self.durable_blocks.max(entry.blocks);
                Bytes::new()
            }
        };
        DiskCompletion {
            token,
            result: Ok(result),
        }
    }

    /// Completes an operation in flight, injecting `fault`.
    pub fn complete_with(&mut self, token: DiskToken, fault: Fault, prng: &mut Prng) -> DiskCompletion {
        match (fault, &self.in_flight[&token].op) {
            (Fault::Error(errno), op) => {
                if let DiskOp::Write { at, buffers, .. } = op.clone() {
                    self.write_torn(at, &buffers, prng);
                }
                self.take(token);
                DiskCompletion {
                    token,
                    result: Err(DiskError { errno }),
                }
            }
            (Fault::LostWrite, DiskOp::Write { .. }) => {
                self.take(token);
                DiskCompletion {
                    token,
                    result: Ok(Bytes::new()),
                }
            }
            (Fault::MisdirectedBy(blocks), DiskOp::Write { at, buffers, .. }) => {
                let room = self.geometry.blocks - write_blocks(buffers) + 1;
                let at = DeviceBlock((at.0 + blocks) % room);
                let buffers = buffers.clone();
                self.take(token);
                self.write(at, &buffers);
                DiskCompletion {
                    token,
                    result: Ok(Bytes::new()),
                }
            }
            (fault, op) => panic!("{fault:?} can't happen to {op:?}"),
        }
    }

    /// Simulates a power failure: aborts all operations in flight, and randomly keeps or loses each non-durable sector.
    /// Without a volatile cache, completed writes are durable and only those in flight are torn.
    pub fn power_cut(&mut self, prng: &mut Prng) {
        self.power_cut_as(PowerCut::Torn, prng);
    }

    /// Simulates a power failure in which `cut` selects the non-durable writes that survive.
    pub fn power_cut_as(&mut self, cut: PowerCut, prng: &mut Prng) {
        self.put_at_risk();
        for (i, (at, block)) in std::mem::take(&mut self.volatile).into_iter().enumerate() {
            let kept = match cut {
                PowerCut::AllLost => false,
                PowerCut::Blocks(kept) => i < 64 && kept >> i & 1 == 1,
                PowerCut::AllKept => true,
                PowerCut::Torn => {
                    let content = self.torn(at, &block, prng);
                    self.put_durable(at, content);
                    continue;
                }
            };
            if kept {
                self.put_durable(at, block.visible);
            }
        }
        self.cut_size(cut, prng);
        self.changes += 1;
    }

    /// Keeps or loses a size that is not durable, at a power failure.
    fn cut_size(&mut self, cut: PowerCut, prng: &mut Prng) {
        if self.durable_blocks == self.geometry.blocks {
            return;
        }
        if cut == PowerCut::AllKept || (cut == PowerCut::Torn && prng.chance(1, 2)) {
            self.durable_blocks = self.geometry.blocks;
        } else {
            self.geometry.blocks = self.durable_blocks;
            self.durable.split_off(&self.durable_blocks);
        }
    }

    /// Adds `blocks` blocks of zeroes at the end. With a volatile cache, the new size is durable after a flush.
    pub fn grow(&mut self, blocks: u64) {
        self.geometry.blocks += blocks;
        self.changes += 1;
        if !self.geometry.volatile_cache {
            self.durable_blocks = self.geometry.blocks;
        }
    }

    /// Returns the number of blocks with writes that a power failure now could lose.
    pub fn blocks_at_risk(&self) -> usize {
        let mut device = self.clone();
        device.put_at_risk();
        device.volatile.len()
    }

    /// Returns a counter that increases whenever the possible outcomes of a power failure may have changed.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Prepares a power failure by moving the writes in flight into the cache, since their fate is equally uncertain.
    fn put_at_risk(&mut self) {
        if !self.geometry.volatile_cache {
            self.make_all_durable();
        }
        let in_flight = std::mem::take(&mut self.in_flight);
        for entry in in_flight.values() {
            if let DiskOp::Write { at, buffers, .. } = &entry.op {
                self.write(*at, buffers);
            }
        }
        in_flight.values().for_each(|entry| self.destroy_if_discard(&entry.op));
    }

    /// Returns a block's content after a power failure, choosing each sector at random from its old content and its
    /// non-durable writes.
    fn torn(&self, at: u64, block: &VolatileBlock, prng: &mut Prng) -> Block {
        let mut content = BlockBuf::copied_from(self.durable.get(&at).unwrap_or(&self.zero));
        let writes = block.writes.len() as u64;
        // Leave many blocks untorn: tearing every block would make some states too rare.
        let intact = prng.chance(1, 2).then(|| prng.below(writes + 1));
        for sector in 0..SECTORS_PER_BLOCK {
            let choice = intact.unwrap_or_else(|| prng.below(writes + 1)) as usize;
            if let Some(write) = choice.checked_sub(1).map(|i| &block.writes[i]) {
                let bytes = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
                content[bytes.clone()].copy_from_slice(&write[bytes]);
            }
        }
        content.freeze()
    }

    /// Simulates killing the process while the machine keeps running. Completed writes stay as they are. Each write in
    /// flight is, at random, applied completely or not at all. Discards take effect, and the rest is dropped.
    pub fn process_killed(&mut self, prng: &mut Prng) {
        let in_flight = std::mem::take(&mut self.in_flight);
        for entry in in_flight.values() {
            if let DiskOp::Write { at, buffers, .. } = &entry.op
                && prng.chance(1, 2)
            {
                self.write(*at, buffers);
            }
        }
        in_flight.values().for_each(|entry| self.destroy_if_discard(&entry.op));
    }

    /// Flips one bit of the block `at`, both in the cache and on the medium.
    pub fn flip_bit(&mut self, at: DeviceBlock, bit: usize) {
        let flip = |block: &Block| {
            let mut content = BlockBuf::copied_from(block);
            content[bit / 8 % BLOCK_BYTES] ^= 1 << (bit % 8);
            content.freeze()
        };
        if let Some(block) = self.volatile.get_mut(&at.0) {
            block.visible = flip(&block.visible);
            block.writes.iter_mut().for_each(|write| *write = flip(write));
        }
        let rotten = flip(self.durable.get(&at.0).unwrap_or(&self.zero));
        self.durable.insert(at.0, rotten);
    }

    /// Durably sets every block to zero, as on a wiped device.
    pub fn wipe(&mut self) {
        self.durable.clear();
        self.volatile.clear();
        self.in_flight.clear();
    }

    /// Returns the content that a read of the block `at` would return now.
    pub fn peek(&self, at: DeviceBlock) -> &[u8; BLOCK_BYTES] {
        as_array(self.visible(at.0))
    }

    /// Overwrites a block directly and durably, for tests that start with a damaged or foreign device.
    pub fn poke(&mut self, at: DeviceBlock, content: &[u8; BLOCK_BYTES]) {
        self.check_within(at, 1);
        self.volatile.remove(&at.0);
        self.put_durable(at.0, BlockBuf::copied_from(content).freeze());
    }

    /// Returns the sequence number of the last write to a block, and the block's previous content, which a device that
    /// lost the write would still have. Returns `None` if the block was never written.
    pub fn last_write(&self, at: DeviceBlock) -> Option<(u64, &[u8; BLOCK_BYTES])> {
        self.last_writes
            .get(&at.0)
            .map(|(number, before)| (*number, as_array(before)))
    }

    /// Returns the total number of blocks written by completed writes.
    pub fn blocks_written(&self) -> u64 {
        self.completed_writes
    }

    fn check_within(&self, at: DeviceBlock, blocks: u64) {
        let end = at.0.checked_add(blocks).expect("an operation beyond all devices");
        assert!(
            end <= self.geometry.blocks,
            "{blocks} blocks {at} of a device of {}",
            self.geometry.blocks
        );
    }

    /// Ends the operation `token`, successful or not.
    fn take(&mut self, token: DiskToken) -> InFlight {
        let entry = self.in_flight.remove(&token);
        let entry = entry.unwrap_or_else(|| panic!("{token:?} is not in flight"));
        self.destroy_if_discard(&entry.op);
        entry
    }

    /// Destroys the content of the blocks that `op` discards, if it is a discard. Drives differ in what such blocks
    /// read as, so every other discard leaves ones instead of zeroes.
    fn destroy_if_discard(&mut self, op: &DiskOp) {
        let DiskOp::Discard { token, at, blocks } = op else {
            return;
        };
        let range = at.0..at.0 + u64::from(*blocks);
        let mut written: Vec<u64> = self.durable.range(range.clone()).map(|(at, _)| *at).collect();
        written.extend(self.volatile.range(range.clone()).map(|(at, _)| *at));
        let content = BlockBuf::copied_from(&[if token.0.is_multiple_of(2) { 0 } else { 0xff }; BLOCK_BYTES]).freeze();
        for at in written {
            self.changes += u64::from(self.volatile.remove(&at).is_some() || *self.visible(at) != content);
            self.put_durable(at, content.clone());
        }
        for flush in self.in_flight.values_mut() {
            flush.covers.retain(|(at, _)| !range.contains(at));
        }
    }

    fn visible(&self, at: u64) -> &Block {
        match self.volatile.get(&at) {
            Some(block) => &block.visible,
            None => self.durable.get(&at).unwrap_or(&self.zero),
        }
    }

    /// Returns the content that a read of `blocks` blocks from `at` would return now.
    pub(super) fn content(&self, at: DeviceBlock, blocks: u32) -> Bytes {
        concat(
            (at.0..)
                .take(blocks as usize)
                .map(|at| self.visible(at).clone())
                .collect::<Vec<_>>(),
        )
    }

    fn write(&mut self, at: DeviceBlock, buffers: &[Bytes]) {
        self.changes += 1;
        self.writes += 1;
        for (content, at) in blocks_of(buffers).zip(at.0..) {
            self.completed_writes += 1;
            let before = self.visible(at).clone();
            self.last_writes.insert(at, (self.writes, before));
            self.write_block(at, content);
        }
    }

    fn write_block(&mut self, at: u64, content: Block) {
        let block = self.volatile.entry(at).or_insert_with(|| VolatileBlock {
            visible: content.clone(),
            writes: Vec::new(),
        });
        block.visible = content.clone();
        block.writes.push(content);
    }

    /// Applies a random subset of the sectors of a failed write.
    fn write_torn(&mut self, at: DeviceBlock, buffers: &[Bytes], prng: &mut Prng) {
        self.changes += 1;
        for (new, at) in blocks_of(buffers).zip(at.0..) {
            let mut content = BlockBuf::copied_from(self.visible(at));
            for (old, new) in content
                .chunks_exact_mut(SECTOR_BYTES)
                .zip(new.chunks_exact(SECTOR_BYTES))
            {
                if prng.chance(1, 2) {
                    old.copy_from_slice(new);
                }
            }
            self.write_block(at, content.freeze());
        }
    }

    /// Applies a completed flush: for each block in `covers`, makes durable the last write that had completed when the
    /// flush was submitted. Later writes stay in the cache.
    fn apply_flush(&mut self, covers: &[(u64, usize)]) {
        self.changes += u64::from(!covers.is_empty());
        for &(at, count) in covers {
            // Another flush may already have made some of these writes durable. Counts start at the block's oldest
            // cached write.
            let Some(block) = self.volatile.get_mut(&at) else {
                continue;
            };
            let settled = count.min(block.writes.len());
            if settled == 0 {
                continue;
            }
            let durable = block.writes[settled - 1].clone();
            block.writes.drain(..settled);
            if block.writes.is_empty() {
                self.volatile.remove(&at);
            }
            self.put_durable(at, durable);
            for other in self.in_flight.values_mut() {
                for (_, count) in other.covers.iter_mut().filter(|(other, _)| *other == at) {
                    *count = count.saturating_sub(settled);
                }
            }
        }
    }

    /// Makes the current content of the given block range durable, without affecting other blocks.
    fn make_range_durable(&mut self, at: DeviceBlock, blocks: u64) {
        let blocks = self.volatile.range(at.0..at.0 + blocks);
        let covers: Vec<(u64, usize)> = blocks.map(|(at, block)| (*at, block.writes.len())).collect();
        self.apply_flush(&covers);
    }

    fn make_all_durable(&mut self) {
        for (at, block) in std::mem::take(&mut self.volatile) {
            self.put_durable(at, block.visible);
        }
    }

    fn put_durable(&mut self, at: u64, content: Block) {
        if content == self.zero {
            self.durable.remove(&at);
        } else {
            self.durable.insert(at, content);
        }
    }
}

fn write_blocks(buffers: &[Bytes]) -> u64 {
    buffers.iter().map(|buffer| (buffer.len() / BLOCK_BYTES) as u64).sum()
}

/// Splits the buffers of a write into blocks.
fn blocks_of(buffers: &[Bytes]) -> impl Iterator<Item = Block> {
    buffers.iter().flat_map(|buffer| {
        (0..buffer.len())
            .step_by(BLOCK_BYTES)
            .map(|from| buffer.slice(from..from + BLOCK_BYTES))
    })
}

fn as_array(block: &Block) -> &[u8; BLOCK_BYTES] {
    block[..].try_into().expect("a whole block")
}

/// The default fault is [`Fault::Error`] with `EIO`.
impl Default for Fault {
    fn default() -> Fault {
        Fault::Error(EIO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(volatile_cache: bool) -> MemoryDevice {
        MemoryDevice::new(DiskGeometry {
            blocks: 16,
            volatile_cache,
        })
    }

    fn write(device: &mut MemoryDevice, token: u64, at: u64, byte: u8) {
        let buffers = vec![BlockBuf::copied_from(&[byte; BLOCK_BYTES]).freeze()];
        device.submit(DiskOp::Write {
            token: DiskToken(token),
            at: DeviceBlock(at),
            buffers,
            durable: false,
        });
    }

    fn flush(device: &mut MemoryDevice, token: u64) {
        device.submit(DiskOp::Flush {
            token: DiskToken(token),
        });
    }

    /// The bytes that a block may begin its sectors with after any of many power cuts.
    fn after_cuts(device: &MemoryDevice, at: u64) -> Vec<u8> {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..64 {
            let mut device = device.clone();
            device.power_cut(&mut Prng::new(seed));
            seen.extend(device.peek(DeviceBlock(at)).iter().step_by(SECTOR_BYTES).copied());
        }
        seen.into_iter().collect()
    }

    #[test]
    fn a_write_is_seen_when_it_completes_and_kept_when_a_later_flush_completes() {
        let mut device = device(true);
        write(&mut device, 1, 3, 7);
        assert_eq!(device.peek(DeviceBlock(3))[0], 0);
        device.complete(DiskToken(1)).result.unwrap();
        assert_eq!(device.peek(DeviceBlock(3))[0], 7);
        assert_eq!(after_cuts(&device, 3), [0, 7]);
        flush(&mut device, 2);
        assert_eq!(after_cuts(&device, 3), [0, 7]);
        device.complete(DiskToken(2)).result.unwrap();
        assert_eq!(after_cuts(&device, 3), [7]);
    }

    #[test]
    fn a_flush_covers_only_what_had_completed_when_it_was_submitted() {
        let mut device = device(true);
        write(&mut device, 1, 3, 7);
        flush(&mut device, 2);
        device.complete(DiskToken(1)).result.unwrap();
        device.complete(DiskToken(2)).result.unwrap();
        assert_eq!(after_cuts(&device, 3), [0, 7]);
    }

    #[test]
    fn two_flushes_in_flight_settle_each_write_once() {
        let mut device = device(true);
        write(&mut device, 1, 3, 7);
        device.complete(DiskToken(1)).result.unwrap();
        flush(&mut device, 2);
        write(&mut device, 3, 3, 8);
        device.complete(DiskToken(3)).result.unwrap();
        flush(&mut device, 4);
        write(&mut device, 5, 3, 9);
        device.complete(DiskToken(5)).result.unwrap();
        device.complete(DiskToken(2)).result.unwrap();
        assert_eq!(after_cuts(&device, 3), [7, 8, 9]);
        device.complete(DiskToken(4)).result.unwrap();
        assert_eq!(after_cuts(&device, 3), [8, 9]);
    }

    #[test]
    fn without_a_volatile_cache_completed_writes_are_kept() {
        let mut device = device(false);
        write(&mut device, 1, 3, 7);
        device.complete(DiskToken(1)).result.unwrap();
        write(&mut device, 2, 3, 8);
        assert_eq!(after_cuts(&device, 3), [7, 8]);
    }

    #[test]
    fn power_cut_keeps_the_selected_writes() {
        let mut device = device(true);
        write(&mut device, 1, 3, 7);
        write(&mut device, 2, 4, 8);
        device.complete(DiskToken(1)).result.unwrap();
        assert_eq!(device.blocks_at_risk(), 2);
        let left = |cut| {
            let mut device = device.clone();
            device.power_cut_as(cut, &mut Prng::new(1));
            assert_eq!(device.blocks_at_risk(), 0);
            [3, 4].map(|at| device.peek(DeviceBlock(at))[0])
        };
        assert_eq!(left(PowerCut::AllLost), [0, 0]);
        assert_eq!(left(PowerCut::AllKept), [7, 8]);
        assert_eq!(left(PowerCut::Blocks(0b01)), [7, 0]);
        assert_eq!(left(PowerCut::Blocks(0b10)), [0, 8]);
    }

    #[test]
    fn a_discard_destroys_its_blocks_from_its_submission_until_it_ends() {
        let mut device = device(true);
        for at in 2..6 {
            device.poke(DeviceBlock(at), &[7; BLOCK_BYTES]);
        }
        device.submit(DiskOp::Discard {
            token: DiskToken(1),
            at: DeviceBlock(3),
            blocks: 2,
        });
        assert_eq!(
            [2, 3, 4, 5].map(|at| device.peek(DeviceBlock(at))[0]),
            [7, 0xff, 0xff, 7]
        );
        write(&mut device, 2, 3, 8);
        device.complete(DiskToken(2)).result.unwrap();
        flush(&mut device, 3);
        device.complete(DiskToken(3)).result.unwrap();
        assert_eq!(after_cuts(&device, 3), [0xff]);
        device.complete(DiskToken(1)).result.unwrap();
        assert_eq!(device.peek(DeviceBlock(3))[0], 0xff);
    }

    #[test]
    fn faults_do_what_they_say() {
        let mut device = device(true);
        let prng = &mut Prng::new(1);
        write(&mut device, 1, 3, 7);
        device
            .complete_with(DiskToken(1), Fault::LostWrite, prng)
            .result
            .unwrap();
        assert_eq!(device.peek(DeviceBlock(3))[0], 0);
        write(&mut device, 2, 3, 7);
        device
            .complete_with(DiskToken(2), Fault::MisdirectedBy(2), prng)
            .result
            .unwrap();
        assert_eq!(device.peek(DeviceBlock(5))[0], 7);
        write(&mut device, 3, 3, 7);
        let error = device
            .complete_with(DiskToken(3), Fault::default(), prng)
            .result
            .unwrap_err();
        assert_eq!(error.errno, EIO);
        device.flip_bit(DeviceBlock(5), 0);
        assert_eq!(device.peek(DeviceBlock(5))[0], 6);
        write(&mut device, 4, 5, 9);
        device.complete(DiskToken(4)).result.unwrap();
        let (number, before) = device.last_write(DeviceBlock(5)).unwrap();
        assert_eq!((number, before[0]), (2, 6), "two writes landed, both there");
        assert!(device.last_write(DeviceBlock(4)).is_none());
    }
}
