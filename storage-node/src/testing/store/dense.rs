//! A store of any size on a device that drops the data and keeps the rest: what its index costs, counted in bytes and
//! reads. All data is zeroes, so every block reads back with a right checksum.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cairn_proto::block::Content;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::disk::{DeviceBlock, DiskDone, DiskGeometry, DiskOp};
use cairn_proto::ids::{Epoch, Generation, Layer, Seq, Version};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;

use super::content::{GROUP, params, range, write};
use crate::store::api::{StoreAction, StoreReply, StoreRequest, Ticket, WriteContent};
use crate::store::{Store, StoreLimits, StoreState};
use crate::testing::Prng;

/// Blocks of a request that fills the volume: 1 MiB.
const FILL_BLOCKS: u32 = 256;
/// Random writes in flight.
const DEPTH: u64 = 64;
/// Where the checkpoint headers stand.
const HEADERS: [u64; 2] = [2, 3];

/// A volume that is written all over, and its store.
#[derive(Debug)]
pub struct Dense {
    /// The store.
    pub store: Store,
    /// Its device.
    pub device: Hollow,
    blocks: u64,
    version: u64,
    prng: Prng,
    in_flight: u64,
}

/// A device that keeps no data. Its operations end in the order in which they came.
#[derive(Debug)]
pub struct Hollow {
    /// What it has done.
    pub traffic: Traffic,
    geometry: DiskGeometry,
    /// The data of every write. Its address tells it from what the store writes for itself.
    zeroes: Bytes,
    metadata: BTreeMap<u64, Box<[u8]>>,
    /// Blocks of metadata from which on it forgets those that the store has freed.
    trim_at: usize,
    queue: VecDeque<DiskOp>,
}

/// What a device has done, the dropped data included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Operations that read.
    pub reads: u64,
    /// How often it was waited for with reads in flight: reads that go together count once.
    pub read_rounds: u64,
    /// Bytes that they have read.
    pub read_bytes: u64,
    /// Bytes written.
    pub written_bytes: u64,
}

impl Hollow {
    /// Bytes of memory that it takes, roughly.
    pub fn memory(&self) -> usize {
        self.metadata.len() * (BLOCK_BYTES + 64)
    }

    fn complete(&mut self, op: DiskOp) -> DiskDone {
        let (token, content) = match op {
            DiskOp::Read { token, at, blocks } => (token, self.read(at, blocks as usize)),
            DiskOp::Write { token, at, buffers, .. } => {
                self.write(at, &buffers);
                (token, Bytes::new())
            }
            DiskOp::Flush { token } => (token, Bytes::new()),
        };
        let result = Ok(content);
        DiskDone { token, result }
    }

    fn read(&mut self, at: DeviceBlock, blocks: usize) -> Bytes {
        self.traffic.reads += 1;
        self.traffic.read_bytes += (blocks * BLOCK_BYTES) as u64;
        let mut content = BlockBuf::zeroed(blocks);
        for (place, block) in self.metadata.range(at.0..at.0 + blocks as u64) {
            content[(place - at.0) as usize * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(block);
        }
        content.freeze()
    }

    fn write(&mut self, at: DeviceBlock, buffers: &[Bytes]) {
        let (mut place, mut kept) = (at.0, Vec::new());
        for buffer in buffers {
            if !self.zeroes.as_ptr_range().contains(&buffer.as_ptr()) {
                kept.extend((place..).zip(buffer.chunks_exact(BLOCK_BYTES).map(Box::from)));
            }
            place += (buffer.len() / BLOCK_BYTES) as u64;
        }
        self.traffic.written_bytes += (place - at.0) * BLOCK_BYTES as u64;
        while let Some((&old, _)) = self.metadata.range(at.0..place).next() {
            self.metadata.remove(&old);
        }
        self.metadata.extend(kept);
    }

    /// Forgets what the store has freed. Else it would keep all metadata that was ever written.
    fn trim(&mut self, store: &Store) {
        if self.metadata.len() >= self.trim_at {
            self.metadata.retain(|place, _| !store.is_free(DeviceBlock(*place)));
            self.trim_at = self.metadata.len() * 5 / 4 + 4096;
        }
    }
}

impl Dense {
    /// Writes a volume of so many blocks, a multiple of 256, in requests of 1 MiB. The device is a quarter larger.
    pub fn filled(blocks: u64, limits: StoreLimits) -> Dense {
        let geometry = DiskGeometry {
            blocks: blocks + (blocks / 4).max(1 << 15),
            volatile_cache: true,
        };
        let mut device = Hollow {
            traffic: Traffic::default(),
            geometry,
            zeroes: BlockBuf::zeroed(FILL_BLOCKS as usize).freeze(),
            metadata: BTreeMap::new(),
            trim_at: 0,
            queue: VecDeque::new(),
        };
        let mut formatter = Store::format(params(), geometry).expect("the device is long enough");
        while let Some(op) = formatter.poll_op() {
            formatter.handle_disk(device.complete(op));
        }
        let mut dense = Dense {
            store: Store::open(Default::default(), geometry, limits, Time::ZERO),
            device,
            blocks,
            version: 0,
            prng: Prng::new(blocks),
            in_flight: 0,
        };
        dense.settle();
        dense.call(StoreRequest::CreateReplica {
            group: GROUP,
            role: 1,
            epoch: Epoch(1),
            config: Default::default(),
        });
        // A CRC is linear: the blocks of each request differ from its first one in the same way.
        let offsets: Vec<u32> = (0..FILL_BLOCKS.into()).map(|i| checksum(i) ^ checksum(0)).collect();
        for block in (0..blocks).step_by(FILL_BLOCKS as usize) {
            let first = checksum(block);
            dense.write(block, offsets.iter().map(|offset| Checksum(first ^ offset)).collect());
            while dense.in_flight >= 8 {
                dense.turn();
            }
        }
        dense.settle();
        dense
    }

    /// Hands the store a request, and waits until it has nothing more to do. Panics if the request fails.
    pub fn call(&mut self, request: StoreRequest) {
        self.submit(request);
        self.settle();
    }

    /// The version of the last write.
    pub fn newest(&self) -> Version {
        let generation = Generation::new(1).expect("not zero");
        Version::new(generation, Seq::new(self.version).expect("fewer writes than that"))
    }

    /// Overwrites so many random blocks, 64 at a time. The last ones stay in flight.
    pub fn overwrite(&mut self, writes: u64) {
        for _ in 0..writes {
            while self.in_flight >= DEPTH {
                self.turn();
            }
            let block = self.prng.below(self.blocks);
            self.write(block, vec![Checksum(checksum(block))]);
        }
    }

    /// Bytes that the device reads and writes for each further write, over at least so many writes. It counts from the
    /// end of one checkpoint to that of another.
    pub fn bytes_per_write(&mut self, writes_min: u64) -> f64 {
        let bytes = |dense: &Dense| dense.device.traffic.read_bytes + dense.device.traffic.written_bytes;
        self.overwrite_until_checkpoint();
        let (before, first) = (bytes(self), self.version);
        self.overwrite(writes_min);
        self.overwrite_until_checkpoint();
        (bytes(self) - before) as f64 / (self.version - first) as f64
    }

    fn overwrite_until_checkpoint(&mut self) {
        let checkpointed = self.store.checkpointed();
        while self.store.checkpointed() == checkpointed {
            self.overwrite(1);
        }
    }

    /// Reads a random block. Returns what the device has done meanwhile.
    pub fn read(&mut self) -> Traffic {
        let before = std::mem::take(&mut self.device.traffic);
        let block = self.prng.below(self.blocks);
        self.submit(StoreRequest::Read {
            group: GROUP,
            layer: self.head(),
            range: range_at(block, 1),
            born_only: false,
        });
        while self.in_flight > 0 {
            self.turn();
        }
        std::mem::replace(&mut self.device.traffic, before)
    }

    /// Overwrites blocks, and kills the store just before a checkpoint would count: then the log is longest.
    pub fn kill_before_checkpoint(&mut self) {
        let is_header = |op: &DiskOp| matches!(op, DiskOp::Write { at, .. } if HEADERS.contains(&at.0));
        while !self.device.queue.iter().any(is_header) {
            self.overwrite(DEPTH - self.in_flight);
            self.turn();
        }
        self.device.queue.clear();
        self.in_flight = 0;
    }

    /// Opens the device anew, with other limits. Returns the bytes that this has read.
    pub fn reopen(&mut self, limits: StoreLimits) -> u64 {
        assert!(self.device.queue.is_empty(), "nothing is in flight");
        let before = self.device.traffic.read_bytes;
        self.store = Store::open(Default::default(), self.device.geometry, limits, Time::ZERO);
        while matches!(self.store.state(), StoreState::Opening(_)) {
            self.turn();
        }
        assert_eq!(self.store.state(), StoreState::Open);
        self.device.traffic.read_bytes - before
    }

    /// Waits until the store has nothing more to do.
    pub fn settle(&mut self) {
        while self.turn() {}
        assert_eq!(self.in_flight, 0, "an idle store has answered");
    }

    fn head(&self) -> Layer {
        let table = self.store.table(GROUP.volume);
        table.map_or(Layer(0), |held| held.table.head())
    }

    fn write(&mut self, block: u64, checksums: Vec<Checksum>) {
        self.version += 1;
        let at = range_at(block, checksums.len() as u32);
        let content = WriteContent::Data {
            bytes: self.device.zeroes.slice(..at.bytes()),
            checksums: checksums.into(),
        };
        self.submit(write(self.head(), at, self.newest(), content));
    }

    fn submit(&mut self, request: StoreRequest) {
        self.in_flight += 1;
        self.store.submit(Time::ZERO, Ticket(self.version), request);
    }

    /// Ends the operations in flight, and takes what follows. Answers come first, so that the next requests share a
    /// batch. Returns whether there was anything to do.
    fn turn(&mut self) -> bool {
        let ops = std::mem::take(&mut self.device.queue);
        let (in_flight, is_busy) = (self.in_flight, !ops.is_empty());
        self.device.traffic.read_rounds += u64::from(ops.iter().any(|op| matches!(op, DiskOp::Read { .. })));
        for op in ops {
            let done = self.device.complete(op);
            self.store.handle_disk(Time::ZERO, done);
        }
        self.take_actions(Store::poll_ready);
        if self.in_flight == in_flight {
            self.take_actions(Store::poll_action);
        }
        self.device.trim(&self.store);
        is_busy || self.in_flight != in_flight || !self.device.queue.is_empty()
    }

    fn take_actions(&mut self, poll: fn(&mut Store) -> Option<StoreAction>) {
        while let Some(action) = poll(&mut self.store) {
            match action {
                StoreAction::Disk(op) => self.device.queue.push_back(op),
                StoreAction::Reply(_, StoreReply::Durable { .. }) => self.in_flight -= 1,
                StoreAction::Reply(_, StoreReply::Read { blocks, .. }) => {
                    assert!(matches!(blocks[0].content, Content::Data(_)), "{blocks:?}");
                    self.in_flight -= 1;
                }
                StoreAction::Reply(_, other) => panic!("a request was answered {other:?}"),
            }
        }
    }
}

/// The default limits for a store that is so many times smaller than a real one: its checkpoints come as much sooner.
pub fn scaled_limits(scale: usize, memory: usize) -> StoreLimits {
    let real = StoreLimits::default();
    StoreLimits {
        index_memory_max: memory / scale,
        checkpoint_log_pages: real.checkpoint_log_pages / scale as u64,
        checkpoint_dirty_pages: real.checkpoint_dirty_pages / scale,
        buffer_from_pages: real.buffer_from_pages.div_ceil(scale),
        recent_changes_max: real.recent_changes_max / scale,
        ..real
    }
}

fn checksum(block: u64) -> u32 {
    block_checksum(GROUP.volume, block, &[0; BLOCK_BYTES]).0
}

fn range_at(block: u64, count: u32) -> BlockRange {
    let chunk = u64::from(BLOCKS_PER_CHUNK);
    range((block / chunk) as u32, (block % chunk) as u32, count)
}
