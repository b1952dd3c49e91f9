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
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskCompletion, DiskError, DiskGeometry, DiskOp, DiskToken};
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};

use super::Prng;
use super::block_map::BlockMap;

const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;
const EIO: i32 = 5;

/// Content of one block, or `None` for zeroes. The memory is shared with the buffer that it was written from, and with
/// readers.
type Block = Option<Bytes>;

static ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// A fault to inject into a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The operation fails with the given errno. A failed write may have written any of its sectors.
    Error(i32),
    /// A write reports success but writes nothing.
    LostWrite,
    /// A write reports success but lands the given number of blocks further on, wrapping at the end of the device. A
    /// read returns the content of that place.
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

/// Earlier contents of a block that has changed since it was last durable. A power failure may bring back any sector of
/// any of them.
#[derive(Clone, Debug)]
struct VolatileBlock {
    durable: Block,
    /// The writes between the durable content and the visible one, oldest first.
    overwritten: Vec<Block>,
}

impl VolatileBlock {
    /// Returns the number of writes that are not durable, including the visible one.
    fn writes(&self) -> usize {
        self.overwritten.len() + 1
    }
}

/// A sparse device in memory. Cloning it is cheap: blocks are shared until they change.
#[derive(Clone, Debug)]
pub struct MemoryDevice {
    geometry: DiskGeometry,
    /// Size in blocks that survives any power failure.
    durable_blocks: u64,
    /// Content that reads return, without the blocks of zeroes. It is durable unless the block is in `volatile`.
    visible: BlockMap<Bytes>,
    volatile: BlockMap<VolatileBlock>,
    in_flight: BTreeMap<DiskToken, InFlight>,
    completed_writes: u64,
    /// For each block, the sequence number of its last write and its content before that write.
    last_writes: BlockMap<(u64, Block)>,
    writes: u64,
    /// Number of events that may have changed what a power failure would leave behind.
    changes: u64,
    zero: Bytes,
}

#[derive(Clone, Debug)]
struct InFlight {
    op: DiskOp,
    /// Writes that this operation makes durable, if it is a flush: each cached block, with the number of its writes
    /// that had completed when the flush was submitted. Sorted by block.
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
            visible: BlockMap::new(),
            volatile: BlockMap::new(),
            in_flight: BTreeMap::new(),
            completed_writes: 0,
            last_writes: BlockMap::new(),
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
            DiskOp::Flush { .. } => self.volatile.iter().map(|(at, block)| (at, block.writes())).collect(),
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
            (Fault::MisdirectedBy(distance), &DiskOp::Read { at, blocks, .. }) => {
                let room = self.geometry.blocks - u64::from(blocks) + 1;
                self.take(token);
                DiskCompletion {
                    token,
                    result: Ok(self.content(DeviceBlock((at.0 + distance) % room), blocks)),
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
        let volatile = std::mem::replace(&mut self.volatile, BlockMap::new());
        for (i, (at, block)) in volatile.iter().enumerate() {
            let kept = match cut {
                PowerCut::AllLost => false,
                PowerCut::Blocks(kept) => i < 64 && kept >> i & 1 == 1,
                PowerCut::AllKept => true,
                PowerCut::Torn => {
                    let content = self.torn(at, block, prng);
                    self.set_visible(at, content);
                    continue;
                }
            };
            if !kept {
                self.set_visible(at, block.durable.clone());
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
            let beyond = self.visible.range(self.durable_blocks..u64::MAX);
            for at in beyond.map(|(at, _)| at).collect::<Vec<_>>() {
                self.visible.remove(at);
            }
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
        device.volatile.iter().count()
    }

    /// Returns a counter that increases whenever the possible outcomes of a power failure may have changed.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Prepares a power failure by moving the writes in flight into the cache, since their fate is equally uncertain.
    fn put_at_risk(&mut self) {
        if !self.geometry.volatile_cache {
            self.volatile.clear();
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
        let pick = |prng: &mut Prng| match prng.below(block.writes() as u64 + 1) as usize {
            0 => block.durable.as_ref(),
            write if write == block.writes() => self.visible.get(at),
            write => block.overwritten[write - 1].as_ref(),
        };
        // Leave many blocks untorn: tearing every block would make some states too rare.
        if prng.chance(1, 2) {
            return pick(prng).cloned();
        }
        let sources: [_; SECTORS_PER_BLOCK] = std::array::from_fn(|_| pick(prng));
        if sources.iter().all(Option::is_none) {
            return None;
        }
        let mut content = BlockBuf::for_overwrite(1);
        for (sector, source) in sources.into_iter().enumerate() {
            let bytes = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            content[bytes.clone()].copy_from_slice(&as_array(source)[bytes]);
        }
        to_block(content)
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
        let flip = |block: Option<&Bytes>| {
            let mut content = BlockBuf::copied_from(as_array(block));
            content[bit / 8 % BLOCK_BYTES] ^= 1 << (bit % 8);
            to_block(content)
        };
        if let Some(block) = self.volatile.get_mut(at.0) {
            for content in block.overwritten.iter_mut().chain([&mut block.durable]) {
                *content = flip(content.as_ref());
            }
        }
        self.set_visible(at.0, flip(self.visible.get(at.0)));
    }

    /// Durably sets every block to zero, as on a wiped device.
    pub fn wipe(&mut self) {
        self.visible.clear();
        self.volatile.clear();
        self.in_flight.clear();
    }

    /// Returns the content that a read of the block `at` would return now.
    pub fn peek(&self, at: DeviceBlock) -> &[u8; BLOCK_BYTES] {
        as_array(self.visible.get(at.0))
    }

    /// Returns whether both devices have the same geometry, and every read would return the same from both.
    pub fn has_same_content(&self, other: &MemoryDevice) -> bool {
        self.geometry == other.geometry && self.visible == other.visible
    }

    /// Overwrites a block directly and durably, for tests that start with a damaged or foreign device.
    pub fn poke(&mut self, at: DeviceBlock, content: &[u8; BLOCK_BYTES]) {
        self.check_within(at, 1);
        self.volatile.remove(at.0);
        self.set_visible(at.0, to_block(BlockBuf::copied_from(content)));
    }

    /// Returns the sequence number of the last write to a block, and the block's previous content, which a device that
    /// lost the write would still have. Returns `None` if the block was never written.
    pub fn last_write(&self, at: DeviceBlock) -> Option<(u64, &[u8; BLOCK_BYTES])> {
        self.last_writes
            .get(at.0)
            .map(|(number, before)| (*number, as_array(before.as_ref())))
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
        let mut written: Vec<u64> = self.visible.range(range.clone()).map(|(at, _)| at).collect();
        written.extend(self.volatile.range(range.clone()).map(|(at, _)| at));
        let content = (!token.0.is_multiple_of(2)).then(|| BlockBuf::copied_from(&[0xff; BLOCK_BYTES]).freeze());
        for at in written {
            let before = self.set_visible(at, content.clone());
            self.changes += u64::from(self.volatile.remove(at).is_some() || before != content);
        }
        for flush in self.in_flight.values_mut() {
            flush.covers.retain(|(at, _)| !range.contains(at));
        }
    }

    /// Returns the content that a read of `blocks` blocks from `at` would return now.
    pub(super) fn content(&self, at: DeviceBlock, blocks: u32) -> Bytes {
        if blocks == 1 {
            return self.visible.get(at.0).unwrap_or(&self.zero).clone();
        }
        let contents = (0..blocks).map(|i| as_array(self.visible.get(at.0 + u64::from(i))));
        BlockBuf::from_blocks(contents).freeze()
    }

    fn write(&mut self, at: DeviceBlock, buffers: &[Bytes]) {
        self.changes += 1;
        self.writes += 1;
        for (content, at) in blocks_of(buffers).zip(at.0..) {
            self.completed_writes += 1;
            let before = self.visible.get(at).cloned();
            self.last_writes.insert(at, (self.writes, before));
            self.write_block(at, content);
        }
    }

    fn write_block(&mut self, at: u64, content: Block) {
        let before = self.set_visible(at, content);
        if let Some(block) = self.volatile.get_mut(at) {
            block.overwritten.push(before);
        } else {
            let block = VolatileBlock {
                durable: before,
                overwritten: Vec::new(),
            };
            self.volatile.insert(at, block);
        }
    }

    /// Applies a random subset of the sectors of a failed write.
    fn write_torn(&mut self, at: DeviceBlock, buffers: &[Bytes], prng: &mut Prng) {
        self.changes += 1;
        for (new, at) in blocks_of(buffers).zip(at.0..) {
            let mut content = BlockBuf::copied_from(self.peek(DeviceBlock(at)));
            for (old, new) in content
                .as_chunks_mut::<SECTOR_BYTES>()
                .0
                .iter_mut()
                .zip(as_array(new.as_ref()).as_chunks::<SECTOR_BYTES>().0.iter())
            {
                if prng.chance(1, 2) {
                    old.copy_from_slice(new);
                }
            }
            self.write_block(at, to_block(content));
        }
    }

    /// Applies a completed flush: for each block in `covers`, makes durable the last write that had completed when the
    /// flush was submitted. Later writes stay in the cache.
    fn apply_flush(&mut self, covers: &[(u64, usize)]) {
        self.changes += u64::from(!covers.is_empty());
        for &(at, count) in covers {
            // Another flush may already have made some of these writes durable. Counts start at the block's oldest
            // cached write.
            let Some(block) = self.volatile.get_mut(at) else {
                continue;
            };
            let settled = count.min(block.writes());
            if settled == 0 {
                continue;
            }
            if settled == block.writes() {
                self.volatile.remove(at);
            } else {
                block.durable = block.overwritten[settled - 1].take();
                block.overwritten.drain(..settled);
            }
            for other in self.in_flight.values_mut() {
                if let Ok(index) = other.covers.binary_search_by_key(&at, |(at, _)| *at) {
                    let (_, count) = &mut other.covers[index];
                    *count = count.saturating_sub(settled);
                }
            }
        }
    }

    /// Makes the current content of the given block range durable, without affecting other blocks.
    fn make_range_durable(&mut self, at: DeviceBlock, blocks: u64) {
        let blocks = self.volatile.range(at.0..at.0 + blocks);
        let covers: Vec<(u64, usize)> = blocks.map(|(at, block)| (at, block.writes())).collect();
        self.apply_flush(&covers);
    }

    /// Sets the content that reads of a block return, and returns the previous one.
    fn set_visible(&mut self, at: u64, content: Block) -> Block {
        match content {
            Some(content) => self.visible.insert(at, content),
            None => self.visible.remove(at),
        }
    }
}

fn write_blocks(buffers: &[Bytes]) -> u64 {
    buffers.iter().map(|buffer| (buffer.len() / BLOCK_BYTES) as u64).sum()
}

/// Splits the buffers of a write into blocks.
fn blocks_of(buffers: &[Bytes]) -> impl Iterator<Item = Block> {
    buffers.iter().flat_map(|buffer| {
        let blocks = buffer.as_chunks::<BLOCK_BYTES>().0.iter();
        blocks.map(|block| (*block != ZEROES).then(|| buffer.slice_ref(block)))
    })
}

fn to_block(content: BlockBuf) -> Block {
    (*content != ZEROES).then(|| content.freeze())
}

fn as_array(block: Option<&Bytes>) -> &[u8; BLOCK_BYTES] {
    block.map_or(&ZEROES, |block| block[..].try_into().expect("a whole block"))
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
    fn write_is_visible_on_completion_and_durable_after_flush() {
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
    fn overlapping_flushes_each_persist_only_writes_completed_before_them() {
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
    fn power_cut_leaves_the_last_flushed_write_or_any_later_one() {
        let mut prng = Prng::new(1);
        let mut device = device(true);
        // The model: all writes to the block, the index of the last durable one, and the one that each flush covers.
        let mut writes = vec![0];
        let mut durable = 0;
        let mut flushes = Vec::new();
        for token in 0..200 {
            match prng.below(4) {
                0 => {
                    let byte = prng.below(5) as u8;
                    let before = device.clone();
                    write(&mut device, token, 3, byte);
                    device.complete(DiskToken(token)).result.unwrap();
                    assert_eq!(device.has_same_content(&before), writes.last() == Some(&byte));
                    writes.push(byte);
                }
                1 => {
                    flush(&mut device, token);
                    flushes.push((DiskToken(token), writes.len() - 1));
                }
                _ if flushes.is_empty() => continue,
                _ => {
                    let (token, covered) = flushes.swap_remove(prng.below(flushes.len() as u64) as usize);
                    device.complete(token).result.unwrap();
                    durable = durable.max(covered);
                }
            }
            let possible = Vec::from_iter((0..5).filter(|byte| writes[durable..].contains(byte)));
            assert_eq!(after_cuts(&device, 3), possible);
        }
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
    fn discard_destroys_existing_data_and_writes_made_while_it_is_in_flight() {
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
    fn injected_faults_behave_as_specified() {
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
