//! The source of an export or a copy: a snapshot, or a volume that is not in use.
//!
//! A guest can take over a volume at any time. The data read is therefore valid only if this process has held the
//! volume under a single generation, from before the first read until after the last.

use std::ops::Range;

use cairn_api::admin;
use cairn_client::volume::api::StatusExtent;
use cairn_proto::limits::CHUNK_BYTES;

use super::base::subtract_ranges;
use super::{Disk, Session, in_thread};
use crate::Failure;
use crate::image::{Content, Digest, Layout};
use crate::volumes::look_up;

const IN_USE_HINT: &str = "Stop the guest that uses the volume, or create a snapshot with `cairn snapshot create \
     VOLUME@NAME` and use that as the source.";

pub(crate) struct Source {
    pub(crate) disk: Disk,
    held: Option<admin::Volume>,
}

impl Source {
    /// Opens `VOLUME` or `VOLUME@SNAPSHOT` read-only.
    pub(crate) async fn open(session: &Session, name: &str) -> Result<Source, Failure> {
        // Wait before opening, because the end of an import may change the volume's size.
        if !name.contains('@') {
            session.look_up_free(name, IN_USE_HINT).await?;
        }
        Source::hold(
            session,
            name,
            Disk::new(&session.ops, session.client.open_read_only(name).await?),
        )
        .await
    }

    /// Opens a source like `open`, but also registers this process with the metadata servers as the volume's exclusive
    /// user. Any later writer must register in turn, which increments the volume's `guest_turn` counter, so a resumed
    /// copy can detect that the source may have changed.
    pub(super) async fn claim(session: &Session, name: &str) -> Result<Source, Failure> {
        if name.contains('@') {
            return Source::open(session, name).await;
        }
        session.look_up_unused(name, IN_USE_HINT).await?;
        Source::hold(session, name, Disk::new(&session.ops, session.client.open(name).await?)).await
    }

    /// Wraps a volume that the session has already attached for writing.
    pub(super) fn of(disk: &Disk) -> Source {
        Source {
            disk: disk.clone(),
            held: None,
        }
    }

    async fn hold(session: &Session, name: &str, disk: Disk) -> Result<Source, Failure> {
        if name.contains('@') {
            return Ok(Source { disk, held: None });
        }
        disk.touch().await?;
        let volume = look_up(&session.ops.meta, session.verb, name).await?;
        let is_held = volume
            .attachment
            .as_ref()
            .is_some_and(|holder| holder.address == session.description);
        if !is_held || volume.size_bytes != disk.volume.size().0 {
            return Err(session.in_use(name, "another client").hint(IN_USE_HINT));
        }
        Ok(Source {
            disk,
            held: Some(volume),
        })
    }

    /// Returns the source volume's metadata as of the time when this process opened it; `None` if the source is a
    /// snapshot.
    pub(super) fn held(&self) -> Option<&admin::Volume> {
        self.held.as_ref()
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.disk.volume.size().0
    }

    /// Fails if another client has attached the volume since it was opened.
    pub(crate) async fn check_unchanged(&self, session: &Session) -> Result<(), Failure> {
        let Some(before) = &self.held else { return Ok(()) };
        let after = session.look_up_patiently(&before.name).await?;
        if (after.id, after.generation) != (before.id, before.generation) {
            let by = format!("a client that attached during the {}", session.verb);
            return Err(session.in_use(&before.name, &by).hint(IN_USE_HINT));
        }
        Ok(())
    }

    /// Lists the ranges that hold data within the first `size_bytes` of the source.
    pub(crate) async fn list_data(&self, session: &Session, size_bytes: u64) -> Result<Layout, Failure> {
        let mut layout = Layout::full(size_bytes);
        let mut at = 0;
        let mut meter = session.ops.meter("scanning for data", Some(size_bytes));
        while at < size_bytes {
            for (bytes, is_data) in self.status(at..size_bytes).await? {
                at = bytes.end;
                if is_data {
                    layout.add(bytes, Content::Data)?;
                }
            }
            meter.set_position(at);
        }
        // Fail early: while another client holds the volume, all holes are reported as data, and reading them would be
        // wasted.
        self.check_unchanged(session).await?;
        Ok(layout)
    }

    /// Computes the checksum of the source's content, excluding the sorted ranges `except`.
    pub(super) async fn digest(&self, session: &Session, except: &[Range<u64>]) -> Result<Digest, Failure> {
        let ranges = subtract_ranges(self.list_data(session, self.size_bytes()).await?.data(), except);
        let disk = self.disk.clone();
        let total = ranges.iter().map(|it| it.end - it.start).sum();
        let mut meter = session
            .ops
            .meter(&format!("comparing {}", disk.volume.name()), Some(total));
        in_thread(move || {
            let mut digest = Digest::default();
            let mut done = 0;
            disk.read_ranges(ranges.into_iter(), |offset, data| {
                (digest, done) = (digest + Digest::of(offset, &data), done + data.len() as u64);
                meter.set_position(done);
                Ok(())
            })?;
            Ok(digest)
        })
        .await
    }

    /// Lists the ranges changed since `since`, which names a snapshot or a bookmark (the marker left by a deleted
    /// snapshot). Ranges that have become holes are listed as zeroes.
    pub(super) async fn list_changes(&self, since: &str) -> Result<Layout, Failure> {
        let changes = self.disk.volume.changes_since(since).await?;
        let size = self.size_bytes();
        let mut layout = Layout::increment(size);
        let mut at = 0;
        let mut status = Vec::<(Range<u64>, bool)>::new();
        let mut meter = self.disk.ops.meter("scanning for changes", Some(size));
        while at < size {
            for (bytes, has_changed) in ranges(at, self.disk.with_timeout(changes.list(at, size - at)).await?) {
                while has_changed && at < bytes.end {
                    let Some((known, is_data)) = status.get(status.partition_point(|(known, _)| known.end <= at))
                    else {
                        status = self
                            .status(at..size.min((at + 1).next_multiple_of(CHUNK_BYTES)))
                            .await?;
                        continue;
                    };
                    let end = known.end.min(bytes.end);
                    layout.add(at..end, if *is_data { Content::Data } else { Content::Zeroes })?;
                    at = end;
                }
                at = bytes.end;
            }
            meter.set_position(at);
        }
        Ok(layout)
    }

    /// Returns the allocation status of a prefix of `bytes`, as `(range, is_data)` pairs.
    async fn status(&self, bytes: Range<u64>) -> Result<Vec<(Range<u64>, bool)>, Failure> {
        let status = self.disk.volume.block_status(bytes.start, bytes.end - bytes.start);
        Ok(ranges(bytes.start, self.disk.with_timeout(status).await?))
    }
}

fn ranges(mut end: u64, extents: Vec<StatusExtent>) -> Vec<(Range<u64>, bool)> {
    let ranges = extents.into_iter().map(|extent| {
        end += extent.length;
        (end - extent.length..end, extent.data)
    });
    ranges.collect()
}
