//! An open volume for the thread that moves the data. Several reads or writes are under way at a time.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairn_client::Volume;
use cairn_client::volume::api::VolumeError;
use cairn_proto::limits::{CHUNK_BYTES, SECTOR_BYTES};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::commands::progress::Meter;
use crate::failure::{Failure, Kind};
use crate::image::{Content, Layout, Sink, split_zeroes};
use crate::limits::{COPY_IO_BOUND, COPY_PIECE_BYTES, COPY_PIECES_MAX};

type Pending<T> = JoinHandle<Result<T, Failure>>;

#[derive(Clone)]
pub(crate) struct Disk {
    pub(super) volume: Arc<Volume>,
    runtime: Handle,
}

impl Disk {
    pub(super) fn new(volume: Volume) -> Disk {
        Disk {
            volume: Arc::new(volume),
            runtime: Handle::current(),
        }
    }

    /// The first operation attaches the volume.
    pub(super) async fn touch(&self) -> Result<(), Failure> {
        self.bounded(self.volume.block_status(0, SECTOR_BYTES as u64))
            .await
            .map(drop)
    }

    /// An operation waits for ever while too few copies answer. A command must not.
    pub(super) async fn bounded<T>(
        &self,
        operation: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, Failure> {
        let name = self.volume.name();
        let result = tokio::time::timeout(COPY_IO_BOUND, operation).await.map_err(|_| {
            Failure::new(
                Kind::Unreachable,
                format!("volume `{name}` has not answered for {COPY_IO_BOUND:?}"),
            )
            .hint("`cairn status` shows who is missing.")
        })?;
        result.map_err(|error| {
            let kind = if matches!(error, VolumeError::Gone(_)) {
                Kind::Refused
            } else {
                Kind::Failed
            };
            Failure::new(kind, format!("volume `{name}`: {error}"))
        })
    }

    /// Hands over the data of a layout, in order and with its offsets. It blocks.
    pub(crate) fn read(
        &self,
        layout: &Layout,
        mut take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (mut meter, mut done) = (Meter::new(self.volume.name(), Some(layout.data_bytes())), 0);
        self.read_ranges(layout.data(), |offset, data| {
            done += data.len() as u64;
            meter.reach(done);
            take(offset, data)
        })
    }

    /// The same for ranges of bytes, without showing progress.
    pub(super) fn read_ranges(
        &self,
        ranges: impl Iterator<Item = Range<u64>>,
        mut take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut reads = ranges.flat_map(|bytes| {
            bytes.clone().step_by(COPY_PIECE_BYTES as usize).map(move |offset| {
                let (volume, length) = (self.volume.clone(), COPY_PIECE_BYTES.min(bytes.end - offset) as u32);
                (offset, self.start(async move { volume.read(offset, length).await }))
            })
        });
        let mut pending = VecDeque::from_iter(reads.by_ref().take(COPY_PIECES_MAX));
        while let Some((offset, read)) = pending.pop_front() {
            let data = self.wait(read)?;
            pending.extend(reads.next());
            take(offset, data)?;
        }
        Ok(())
    }

    fn start<T: Send + 'static>(
        &self,
        operation: impl Future<Output = Result<T, VolumeError>> + Send + 'static,
    ) -> Pending<T> {
        let disk = self.clone();
        self.runtime.spawn(async move { disk.bounded(operation).await })
    }

    fn wait<T>(&self, pending: Pending<T>) -> Result<T, Failure> {
        self.runtime
            .block_on(pending)
            .map_err(|error| Failure::failed(error.to_string()))?
    }
}

/// Writes an image into a volume. Blocks of zeroes take no space there.
pub(crate) struct Writer {
    disk: Disk,
    /// The volume is new, so zeroes need not be written.
    is_blank: bool,
    meter: Option<Meter>,
    pending: VecDeque<Pending<()>>,
    /// Zeroes that are gathered for one operation.
    zeroes: Range<u64>,
    data_bytes: u64,
}

impl Writer {
    pub(crate) fn new(disk: Disk, is_blank: bool, meter: Option<Meter>) -> Writer {
        Writer {
            disk,
            is_blank,
            meter,
            pending: VecDeque::new(),
            zeroes: 0..0,
            data_bytes: 0,
        }
    }

    /// Waits until all is durable. Returns the bytes of data that were written.
    pub(crate) fn finish(mut self) -> Result<u64, Failure> {
        self.send_zeroes()?;
        self.pending.into_iter().try_for_each(|write| self.disk.wait(write))?;
        Ok(self.data_bytes)
    }

    fn send_zeroes(&mut self) -> Result<(), Failure> {
        let (volume, Range { start, end }) = (self.disk.volume.clone(), std::mem::take(&mut self.zeroes));
        if self.is_blank || start == end {
            return Ok(());
        }
        self.send(async move { volume.write_zeroes(start, end - start, true).await })
    }

    fn send(&mut self, write: impl Future<Output = Result<(), VolumeError>> + Send + 'static) -> Result<(), Failure> {
        if self.pending.len() >= COPY_PIECES_MAX
            && let Some(oldest) = self.pending.pop_front()
        {
            self.disk.wait(oldest)?;
        }
        self.pending.push_back(self.disk.start(write));
        Ok(())
    }
}

impl Sink for Writer {
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        split_zeroes(offset, &data)
            .into_iter()
            .try_for_each(|(offset, run, content)| match content {
                Content::Zeroes => self.zeroes(offset, run.len() as u64),
                Content::Data => {
                    self.data_bytes += run.len() as u64;
                    let volume = self.disk.volume.clone();
                    self.send(async move { volume.write(offset, run).await })
                }
            })
    }

    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure> {
        if self.zeroes.end != offset || offset - self.zeroes.start >= CHUNK_BYTES {
            self.send_zeroes()?;
            self.zeroes.start = offset;
        }
        self.zeroes.end = offset + length;
        Ok(())
    }

    fn reached(&mut self, position: u64) {
        if let Some(meter) = &mut self.meter {
            meter.reach(position);
        }
    }
}
