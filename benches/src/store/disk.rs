//! Devices for the store benchmark: a real one behind the production io_uring code, and a no-op one that completes
//! immediately and stores nothing, for counting instructions.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DiskCompletion, DiskGeometry, DiskOp};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_storage_node::driver::BareDevice;

/// How long an operation may take before the run is given up.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A block device with asynchronous submission and completion, as the benchmarks use it.
pub trait Disk {
    /// Submits an operation.
    fn submit(&mut self, op: DiskOp);
    /// Waits until an operation has completed or `timeout` has passed.
    ///
    /// # Errors
    /// The wait fails.
    fn wait(&mut self, timeout: Duration) -> anyhow::Result<()>;
    /// Returns the next completion.
    fn completion(&mut self) -> Option<DiskCompletion>;
    /// Number of operations that have not completed.
    fn in_flight(&self) -> usize;

    /// Waits until nothing is in flight, and drops the completions.
    ///
    /// # Errors
    /// The wait fails.
    fn settle(&mut self) -> anyhow::Result<()> {
        while self.in_flight() > 0 {
            if self.completion().is_none() {
                self.wait(TIMEOUT)?;
            }
        }
        Ok(())
    }
}

impl Disk for BareDevice {
    fn submit(&mut self, op: DiskOp) {
        BareDevice::submit(self, op);
    }

    fn wait(&mut self, timeout: Duration) -> anyhow::Result<()> {
        BareDevice::wait(self, timeout).map_err(anyhow::Error::from)
    }

    fn completion(&mut self) -> Option<DiskCompletion> {
        BareDevice::completion(self)
    }

    fn in_flight(&self) -> usize {
        BareDevice::in_flight(self)
    }
}

/// A no-op device that completes every operation immediately and reads as zeroes, so that only the store's own cost is
/// measured.
#[derive(Debug)]
pub struct NullDevice {
    geometry: DiskGeometry,
    done: VecDeque<DiskCompletion>,
    zeroes: Bytes,
}

impl NullDevice {
    /// Creates a device with `blocks` blocks and a volatile cache.
    pub fn new(blocks: u64) -> NullDevice {
        NullDevice {
            geometry: DiskGeometry {
                blocks,
                volatile_cache: true,
            },
            done: VecDeque::new(),
            zeroes: BlockBuf::zeroed(512).freeze(),
        }
    }

    /// The device's geometry, for opening a store.
    pub fn geometry(&self) -> DiskGeometry {
        self.geometry
    }
}

impl Disk for NullDevice {
    fn submit(&mut self, op: DiskOp) {
        let (token, content) = match op {
            DiskOp::Read { token, blocks, .. } => (token, self.zeroes.slice(..blocks as usize * BLOCK_BYTES)),
            other => (other.token(), Bytes::new()),
        };
        let result = Ok(content);
        self.done.push_back(DiskCompletion { token, result });
    }

    fn wait(&mut self, _timeout: Duration) -> anyhow::Result<()> {
        Ok(())
    }

    fn completion(&mut self) -> Option<DiskCompletion> {
        self.done.pop_front()
    }

    fn in_flight(&self) -> usize {
        self.done.len()
    }
}

/// Bytes that an operation writes.
pub fn written(op: &DiskOp) -> u64 {
    match op {
        DiskOp::Write { buffers, .. } => buffers.iter().map(|bytes| bytes.len() as u64).sum(),
        DiskOp::Read { .. } | DiskOp::Flush { .. } | DiskOp::Discard { .. } => 0,
    }
}
