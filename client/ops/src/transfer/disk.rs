//! Blocking access to an open volume, for the thread that moves the data. Keeps several reads or writes in flight.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairn_client::Volume;
use cairn_client::volume::api::VolumeError;
use cairn_proto::limits::{CHUNK_BYTES, SECTOR_BYTES};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::image::{Content, Digest, Layout, Sink, split_zeroes};
use crate::limits::OUTAGE_BOUND;
use crate::limits::{COPY_IO_BOUND, COPY_PIECE_BYTES, COPY_PIECES_MAX};
use crate::{Failure, FailureKind, Meter, Ops};

type Pending<T> = JoinHandle<Result<T, Failure>>;

#[derive(Clone)]
pub(crate) struct Disk {
    pub(super) volume: Arc<Volume>,
    runtime: Handle,
    pub(super) ops: Ops,
    /// Whether the user has been notified that I/O is waiting, and none has completed since.
    is_waiting: Arc<AtomicBool>,
}

impl Disk {
    pub(super) fn new(ops: &Ops, volume: Volume) -> Disk {
        Disk {
            volume: Arc::new(volume),
            runtime: Handle::current(),
            ops: ops.clone(),
            is_waiting: Arc::default(),
        }
    }

    /// Acquires access to the volume now rather than at its first read or write, by issuing a small `block_status`
    /// request.
    pub(super) async fn touch(&self) -> Result<(), Failure> {
        self.with_timeout(self.volume.block_status(0, SECTOR_BYTES as u64))
            .await
            .map(drop)
    }

    /// Awaits `operation` with the timeout `OUTAGE_BOUND`. Volume I/O otherwise waits forever while too few replicas
    /// respond.
    pub(super) async fn with_timeout<T>(
        &self,
        operation: impl Future<Output = Result<T, VolumeError>>,
    ) -> Result<T, Failure> {
        let name = self.volume.name();
        let mut operation = std::pin::pin!(operation);
        let mut result = tokio::time::timeout(COPY_IO_BOUND, &mut operation).await;
        if result.is_err() {
            if !self.is_waiting.swap(true, Ordering::Relaxed) {
                self.ops.notify(format_args!(
                    "waiting for the replicas of volume `{name}`: see `cairn status`"
                ));
            }
            result = tokio::time::timeout(OUTAGE_BOUND - COPY_IO_BOUND, operation).await;
            self.is_waiting.store(false, Ordering::Relaxed);
        }
        let result = result.map_err(|_| {
            Failure::new(
                FailureKind::Unreachable,
                format!("I/O on volume `{name}` timed out after {OUTAGE_BOUND:?}"),
            )
            .hint("Run `cairn status` to see which nodes or devices are down.")
        })?;
        result.map_err(|error| {
            let kind = if matches!(error, VolumeError::Gone(_)) {
                FailureKind::Refused
            } else {
                FailureKind::Failed
            };
            Failure::new(kind, format!("volume `{name}`: {}", error.job_message()))
        })
    }

    /// Reads the data ranges of `layout` from the offset `from` on, and passes them to `take` in order, with their
    /// offsets. Blocks, and reports progress.
    pub(crate) fn read(
        &self,
        layout: &Layout,
        from: u64,
        mut take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut meter = self.ops.meter(self.volume.name(), Some(layout.data_bytes()));
        let mut done = layout.data_bytes_below(from);
        self.read_ranges(layout.data_from(from), |offset, data| {
            done += data.len() as u64;
            meter.set_position(done);
            take(offset, data)
        })
    }

    /// Reads `ranges` and passes the data to `take` in order, with its offsets. Blocks, and does not report progress.
    pub(super) fn read_ranges(
        &self,
        ranges: impl Iterator<Item = Range<u64>>,
        mut take: impl FnMut(u64, Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let mut reads = ranges.flat_map(|bytes| {
            bytes.clone().step_by(COPY_PIECE_BYTES as usize).map(move |offset| {
                let volume = self.volume.clone();
                let length = COPY_PIECE_BYTES.min(bytes.end - offset) as u32;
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
        self.runtime.spawn(async move { disk.with_timeout(operation).await })
    }

    fn wait<T>(&self, pending: Pending<T>) -> Result<T, Failure> {
        self.runtime
            .block_on(pending)
            .map_err(|error| Failure::failed(error.to_string()))?
    }
}

/// Writes an image into a volume. All-zero blocks take no space in the volume.
pub(crate) struct Writer {
    disk: Disk,
    /// Whether the volume is newly created, so that zeroes need not be written and no old data has to be subtracted
    /// from the checksum.
    is_blank: bool,
    meter: Option<Meter>,
    pending: VecDeque<Pending<Digest>>,
    /// A range of zeroes being accumulated into a single `write_zeroes` request.
    zeroes: Range<u64>,
    written: WriteTotals,
}

/// Totals of the writes that a [`Writer`] has made.
#[derive(Clone, Copy, Default)]
pub(crate) struct WriteTotals {
    pub(crate) data_bytes: u64,
    /// The amount by which the writes have changed the disk's checksum, which is the sum of the hashes of its sectors.
    pub(crate) change: Digest,
}

impl Writer {
    pub(crate) fn new(disk: Disk, is_blank: bool, meter: Option<Meter>) -> Writer {
        Writer {
            disk,
            is_blank,
            meter,
            pending: VecDeque::new(),
            zeroes: 0..0,
            written: WriteTotals::default(),
        }
    }

    /// Continues the totals of an earlier attempt.
    pub(super) fn with_totals(self, written: WriteTotals) -> Writer {
        Writer { written, ..self }
    }

    /// Waits until all writes are durable.
    pub(crate) fn finish(mut self) -> Result<WriteTotals, Failure> {
        self.settle()
    }

    /// Waits until all writes so far are durable.
    pub(super) fn settle(&mut self) -> Result<WriteTotals, Failure> {
        self.send_zeroes()?;
        self.wait_for_all_but(0)?;
        Ok(self.written)
    }

    fn wait_for_all_but(&mut self, count: usize) -> Result<(), Failure> {
        while self.pending.len() > count
            && let Some(oldest) = self.pending.pop_front()
        {
            self.written.change = self.written.change - self.disk.wait(oldest)?;
        }
        Ok(())
    }

    fn send_zeroes(&mut self) -> Result<(), Failure> {
        let volume = self.disk.volume.clone();
        let Range { start, end } = std::mem::take(&mut self.zeroes);
        if self.is_blank || start == end {
            return Ok(());
        }
        self.send(start..end, async move {
            volume.write_zeroes(start, end - start, true).await
        })
    }

    /// Starts `write`, which overwrites the range `bytes`. The pending task yields the checksum of the range's previous
    /// content.
    fn send(
        &mut self,
        bytes: Range<u64>,
        write: impl Future<Output = Result<(), VolumeError>> + Send + 'static,
    ) -> Result<(), Failure> {
        self.wait_for_all_but(COPY_PIECES_MAX - 1)?;
        let volume = self.disk.volume.clone();
        let bytes = if self.is_blank { 0..0 } else { bytes };
        self.pending.push_back(self.disk.start(async move {
            let mut old = Digest::default();
            for offset in bytes.clone().step_by(COPY_PIECE_BYTES as usize) {
                old += Digest::of(
                    offset,
                    &volume
                        .read(offset, COPY_PIECE_BYTES.min(bytes.end - offset) as u32)
                        .await?,
                );
            }
            write.await.map(|()| old)
        }));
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
                    self.written.data_bytes += run.len() as u64;
                    self.written.change += Digest::of(offset, &run);
                    let volume = self.disk.volume.clone();
                    self.send(offset..offset + run.len() as u64, async move {
                        volume.write(offset, run).await
                    })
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

    fn report_position(&mut self, position: u64) {
        if let Some(meter) = &mut self.meter {
            meter.set_position(position);
        }
    }
}
