//! The baseline for the store benchmark: the raw device, accessed through the same io_uring code as the store.

use std::time::Duration;

use bytes::Bytes;
use cairn_proto::disk::{DeviceBlock, DiskOp, DiskToken};

use super::content::Content;
use super::disk::{Disk, written};
use super::work::{Target, Work};

/// The point at which a write to the raw device counts as complete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Durability {
    /// When it is written. It is lost if the power fails.
    None,
    /// When all writes in flight and one following flush have completed, as a batch.
    FlushPerBatch,
}

/// A raw device as a benchmark target. Each operation goes directly to its block number, offset by `first`.
pub struct Raw<'a, D> {
    disk: &'a mut D,
    first: u64,
    durability: Durability,
    content: Content,
    /// Written, not flushed.
    written: Vec<usize>,
    writes_in_flight: usize,
    device_bytes: u64,
}

const FLUSH: DiskToken = DiskToken(u64::MAX);
const TIMEOUT: Duration = Duration::from_secs(30);

impl<'a, D: Disk> Raw<'a, D> {
    /// Nothing may be in flight on the device.
    pub fn new(disk: &'a mut D, first: u64, durability: Durability) -> Raw<'a, D> {
        Raw {
            disk,
            first,
            durability,
            content: Content::new(),
            written: Vec::new(),
            writes_in_flight: 0,
            device_bytes: 0,
        }
    }

    fn completed(&mut self, token: DiskToken, done: &mut Vec<usize>) {
        if token == FLUSH {
            return done.append(&mut self.written);
        }
        let id = (token.0 >> 1) as usize;
        if token.0 & 1 == 0 {
            return done.push(id);
        }
        self.writes_in_flight -= 1;
        if self.durability == Durability::None {
            return done.push(id);
        }
        self.written.push(id);
        if self.writes_in_flight == 0 {
            self.disk.submit(DiskOp::Flush { token: FLUSH });
        }
    }
}

impl<D: Disk> Target for Raw<'_, D> {
    fn submit(&mut self, id: usize, work: Work) {
        let token = DiskToken((id as u64) << 1 | u64::from(work.write));
        let at = DeviceBlock(self.first + work.block);
        let op = if work.write {
            self.writes_in_flight += 1;
            let buffers: Vec<Bytes> = vec![self.content.next(work.blocks)];
            DiskOp::Write {
                token,
                at,
                buffers,
                durable: false,
            }
        } else {
            let blocks = work.blocks;
            DiskOp::Read { token, at, blocks }
        };
        self.device_bytes += written(&op);
        self.disk.submit(op);
    }

    fn wait(&mut self, done: &mut Vec<usize>) -> anyhow::Result<()> {
        while done.is_empty() {
            self.disk.wait(TIMEOUT)?;
            while let Some(ended) = self.disk.completion() {
                ended.result?;
                self.completed(ended.token, done);
            }
        }
        Ok(())
    }

    fn device_bytes(&self) -> u64 {
        self.device_bytes
    }
}
