//! Drives the production store on a device in the same way as the device thread: feed in completions, take out actions,
//! and submit once.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use cairn_proto::block::Content as BlockContent;
use cairn_proto::checksum::{ChecksumAlgorithm, range_checksums};
use cairn_proto::disk::DiskCompletion;
use cairn_proto::ids::{
    ChunkIndex, ClusterId, DeviceUuid, Epoch, Generation, GroupId, GroupIndex, Incarnation, Layer, Seq, Version,
    VolumeId,
};
use cairn_proto::limits::BLOCKS_PER_CHUNK;
use cairn_proto::message::{Verifier, WritePurpose};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use cairn_storage_node::store::api::WriteContent;
use cairn_storage_node::store::{
    FormatParams, Store, StoreAction, StoreLimits, StoreReply, StoreRequest, StoreState, Ticket,
};

use super::content::Content;
use super::disk::{Disk, NullDevice, written};
use super::work::{Target, Work};

/// The volume that is written.
pub const VOLUME: VolumeId = VolumeId(7);
/// The volume's group.
pub const GROUP: GroupId = GroupId {
    volume: VOLUME,
    index: GroupIndex(0),
};
/// The ticket of requests that are no part of a load.
const ALONE: Ticket = Ticket(u64::MAX);
const TIMEOUT: Duration = Duration::from_secs(30);

/// How a bench formats a device.
pub fn format_params() -> FormatParams {
    FormatParams {
        cluster: ClusterId([1; 16]),
        device: DeviceUuid([2; 16]),
        incarnation: Incarnation(1),
        program_level: cairn_proto::level::FEATURE_LEVEL,
        checksum: ChecksumAlgorithm::Xxh3,
    }
}

/// A production `Store` together with the device that it runs on, driven by the benchmark.
pub struct Driven<D> {
    /// The device.
    pub disk: D,
    /// The store.
    pub store: Store,
    content: Content,
    seq: u64,
    device_bytes: u64,
    replies: Vec<(Ticket, StoreReply)>,
}

impl<D: Disk> Driven<D> {
    /// Drives a store that is open on this device.
    pub fn new(disk: D, store: Store) -> Driven<D> {
        Driven {
            disk,
            store,
            content: Content::new(),
            seq: 1,
            device_bytes: 0,
            replies: Vec::new(),
        }
    }

    /// Makes the replica that loads write to.
    ///
    /// # Errors
    /// The store refuses the request.
    pub fn create_replica(&mut self) -> anyhow::Result<()> {
        self.create_replica_of(GROUP)
    }

    pub(crate) fn create_replica_of(&mut self, group: GroupId) -> anyhow::Result<()> {
        let create = StoreRequest::CreateReplica {
            group,
            role: 1,
            epoch: Epoch(1),
            config: Default::default(),
        };
        self.alone(create).map(|_| ())
    }

    /// Continues on a store that another `Driven` has written, by raising the versions of new writes.
    pub fn go_on(&mut self) {
        self.seq = self.store.commit_seq().0 << 16;
    }

    /// Executes one request while nothing else is in flight.
    ///
    /// # Errors
    /// The store refuses the request.
    pub fn alone(&mut self, request: StoreRequest) -> anyhow::Result<StoreReply> {
        self.store.submit(now(), ALONE, request);
        loop {
            self.turn()?;
            match self.replies.pop() {
                Some((_, StoreReply::Failed(error))) => return Err(anyhow!("{error}")),
                Some((_, reply)) => return Ok(reply),
                None => {}
            }
        }
    }

    /// Writes zeroes to a block while nothing else is in flight. That costs only a log record and an index entry.
    ///
    /// # Errors
    /// The store refuses the request.
    pub fn write_zeroes(&mut self, block: u64) -> anyhow::Result<()> {
        self.seq += 1;
        let zeroes = StoreRequest::Write {
            group: GROUP,
            layer: Layer(0),
            range: range(block, 1),
            version: version(self.seq),
            content: WriteContent::Zero,
            purpose: WritePurpose::Guest,
        };
        self.alone(zeroes).map(|_| ())
    }

    /// Reads a block of zeroes while nothing else is in flight. That needs only the index.
    ///
    /// # Errors
    /// The store refuses the request, or the block is not zeroes.
    pub fn read_zeroes(&mut self, block: u64) -> anyhow::Result<()> {
        let read = StoreRequest::Read {
            group: GROUP,
            layer: Layer(0),
            range: range(block, 1),
            born_only: false,
            verifier: Verifier::Device,
        };
        match self.alone(read)? {
            StoreReply::Read { blocks, .. } if blocks.iter().all(|b| b.content == BlockContent::Zero) => Ok(()),
            other => Err(anyhow!("a block of zeroes reads as {other:?}")),
        }
    }

    /// Drops the store once nothing is in flight, and returns its device. As after a kill, the store's pending work is
    /// lost.
    ///
    /// # Errors
    /// Waiting for the device fails.
    pub fn kill(mut self) -> anyhow::Result<D> {
        self.disk.settle()?;
        Ok(self.disk)
    }

    /// Executes the store's actions, waits for the device, and passes the completions to the store.
    fn turn(&mut self) -> anyhow::Result<()> {
        self.act();
        if !self.replies.is_empty() {
            return Ok(());
        }
        let at = now();
        let timer = self.store.poll_timeout().map(|until| until.saturating_since(at));
        self.disk.wait(timer.unwrap_or(TIMEOUT).min(TIMEOUT))?;
        let at = now();
        while let Some(done) = self.disk.completion() {
            self.store.handle_disk(at, done);
        }
        if self.store.poll_timeout().is_some_and(|until| until <= at) {
            self.store.handle_timeout(at);
        }
        // Take the responses first, so that the load's next requests share the next commit.
        while let Some(action) = self.store.poll_ready() {
            self.do_action(action);
        }
        Ok(())
    }

    fn act(&mut self) {
        while let Some(action) = self.store.poll_action() {
            self.do_action(action);
        }
    }

    fn do_action(&mut self, action: StoreAction) {
        match action {
            StoreAction::Disk(op) => {
                self.device_bytes += written(&op);
                self.disk.submit(op);
            }
            StoreAction::Reply(ticket, reply) => self.replies.push((ticket, reply)),
        }
    }

    fn request(&mut self, work: Work) -> StoreRequest {
        let range = range(work.block, work.blocks);
        let group = GROUP;
        let layer = Layer(0);
        if !work.write {
            return StoreRequest::Read {
                group,
                layer,
                range,
                born_only: false,
                verifier: Verifier::Device,
            };
        }
        self.seq += 1;
        let bytes: Bytes = self.content.next(work.blocks);
        let checksums = range_checksums(VOLUME, range, &bytes);
        StoreRequest::Write {
            group,
            layer,
            range,
            version: version(self.seq),
            content: WriteContent::Data { bytes, checksums },
            purpose: WritePurpose::Guest,
        }
    }

    fn check(reply: &StoreReply) -> anyhow::Result<()> {
        match reply {
            StoreReply::Failed(error) => Err(anyhow!("{error}")),
            StoreReply::Read { blocks, .. } => {
                let bad = blocks.iter().find(|b| !matches!(b.content, BlockContent::Data(_)));
                bad.map_or(Ok(()), |block| {
                    Err(anyhow!("a block that was written reads as {block:?}"))
                })
            }
            _ => Ok(()),
        }
    }
}

/// Time since the first call.
pub(crate) fn now() -> Time {
    static START: OnceLock<Instant> = OnceLock::new();
    let elapsed = START.get_or_init(Instant::now).elapsed();
    Time::from_nanos(elapsed.as_nanos() as u64)
}

pub(crate) fn range(block: u64, blocks: u32) -> BlockRange {
    let chunk = ChunkIndex((block / u64::from(BLOCKS_PER_CHUNK)) as u32);
    let start = (block % u64::from(BLOCKS_PER_CHUNK)) as u32;
    BlockRange::new(chunk, start, blocks).expect("operations divide chunks")
}

pub(crate) fn version(seq: u64) -> Version {
    let generation = Generation::new(1).expect("not zero");
    Version::new(generation, Seq::new(seq).expect("a bench writes less than 2^36 times"))
}

/// A fresh store on a device that does nothing, with its replica.
///
/// # Errors
/// The store cannot be opened, or refuses the replica.
pub fn on_null_device(blocks: u64, limits: StoreLimits) -> anyhow::Result<Driven<NullDevice>> {
    let (disk, store) = open_on_null_device(blocks, limits, format_params())?;
    let mut driven = Driven::new(disk, store);
    driven.content = Content::zeroes();
    driven.create_replica()?;
    Ok(driven)
}

/// A fresh store on a device that does nothing.
///
/// # Errors
/// The store cannot be opened.
pub fn open_on_null_device(
    blocks: u64,
    limits: StoreLimits,
    params: FormatParams,
) -> anyhow::Result<(NullDevice, Store)> {
    let mut disk = NullDevice::new(blocks);
    let mut memory = cairn_storage_node::testing::MemoryDevice::new(disk.geometry());
    let mut formatter = Store::format(params, disk.geometry())?;
    while formatter.result().is_none() {
        while let Some(op) = formatter.poll_op() {
            memory.submit(op);
        }
        memory_done(&mut memory)
            .into_iter()
            .for_each(|done| formatter.handle_disk(done));
    }
    // Recovery reads what the format wrote; from then on nothing is read back.
    let mut store = Store::open(Default::default(), disk.geometry(), limits, now());
    while store.state() != StoreState::Open {
        while let Some(action) = store.poll_action() {
            let StoreAction::Disk(op) = action else { continue };
            memory.submit(op);
        }
        for done in memory_done(&mut memory) {
            store.handle_disk(now(), done);
        }
        if let StoreState::Refused(error) = store.state() {
            return Err(anyhow!("{error}"));
        }
    }
    disk.settle()?;
    Ok((disk, store))
}

fn memory_done(memory: &mut cairn_storage_node::testing::MemoryDevice) -> Vec<DiskCompletion> {
    let tokens: Vec<_> = memory.in_flight().map(cairn_proto::disk::DiskOp::token).collect();
    tokens.into_iter().map(|token| memory.complete(token)).collect()
}

impl<D: Disk> Target for Driven<D> {
    fn submit(&mut self, id: usize, work: Work) {
        let request = self.request(work);
        self.store.submit(now(), Ticket(id as u64), request);
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        while done.is_empty() {
            self.turn()?;
            for (ticket, reply) in std::mem::take(&mut self.replies) {
                Self::check(&reply)?;
                done.push(ticket.0 as usize);
            }
        }
        Ok(())
    }

    fn device_bytes(&self) -> u64 {
        self.device_bytes
    }
}
