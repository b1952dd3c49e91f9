//! Validates and enqueues the data requests: writes, copies, reads, and collects (listings of block versions).

use bytes::Bytes;
use cairn_proto::block::Cursor;
use cairn_proto::checksum::{Checksum, block_checksum};
use cairn_proto::ids::{GroupIndex, Layer, TableNumber, VolumeId};
use cairn_proto::limits::{BLOCK_BYTES, COLLECT_RUNS_MAX};
use cairn_proto::message::{Blocks, Collect, Copy, CopyHole, Failed, FailureKind, Message, Read, Write, WriteData};
use cairn_proto::planted::Planted;
use cairn_proto::units::BlockRange;

use super::access::{Access, unauthorized};
use super::frozen::check_version;
use super::views::table_mismatch;
use super::{DeviceHost, QueuedRequest, ReplicaStore, Request, Task};
use crate::store::api::{Content, StoreRequest, WriteContent};
use crate::store::limits::{PAGE_ENTRIES, PAGES_PER_CHUNK};

/// Returns the scheduling cost, in blocks, of a `Collect` request, which lists the block versions between `from` and
/// `to`. The cost is roughly the number of index pages that it reads.
pub(super) fn collect_cost(from: Cursor, to: Cursor) -> u32 {
    match from.chunk == to.chunk {
        true => (to.block.saturating_sub(from.block) / PAGE_ENTRIES + 1).min(PAGES_PER_CHUNK),
        false => PAGES_PER_CHUNK,
    }
}

impl<S: ReplicaStore> DeviceHost<S> {
    pub(super) fn write(&mut self, request: &Request, write: Write) {
        let volume = write.holder.volume;
        let range = write.range;
        let checked = self
            .authorize_change(request, None, write.group, write.layer, range)
            .and_then(|()| self.check_layer_writable(volume, write.layer))
            .and_then(|()| self.verify_unless(request.is_verified, || verify_write(&write)));
        if let Err(failed) = checked {
            return self.respond(request, Message::Failed(failed));
        }
        let group = write.holder.group(write.group);
        let stable = write.stable;
        let content = match write.data {
            WriteData::Data { bytes, checksums } => WriteContent::Data { bytes, checksums },
            WriteData::Zero => WriteContent::Zero,
            WriteData::Discard => WriteContent::Discard,
        };
        let work = StoreRequest::Write {
            group,
            layer: write.layer,
            range,
            version: write.version,
            content,
            purpose: write.purpose,
        };
        self.enqueue(request, range.count(), Task::Write { group, stable }, work);
    }

    pub(super) fn copy(&mut self, request: &Request, copy: Copy) {
        let checked = self
            .authorize_change(request, Some(copy.table), copy.group, copy.layer, copy.range)
            .and_then(|()| self.check_copy(request, &copy))
            .and_then(|()| self.verify_unless(request.is_verified, || verify_copy(&copy)));
        match checked {
            Ok(()) => self.enqueue_copy(request, copy),
            Err(failed) => self.respond(request, Message::Failed(failed)),
        }
    }

    /// Enqueues the write of verified data that was fetched from another device. Authorization is rechecked, because a
    /// newer writer may have fenced off the requesting client during the fetch.
    pub(super) fn write_fetched(&mut self, request: &Request, copy: Copy) {
        match self.authorize_change(request, Some(copy.table), copy.group, copy.layer, copy.range) {
            Err(failed) if !self.config.planted.is(Planted::FetchIgnoresGeneration) => {
                self.respond(request, Message::Failed(failed))
            }
            _ => self.enqueue_copy(request, copy),
        }
    }

    /// Implements the deliberate test bug `FetchAckedEarly`: acknowledges fetched data as durable before writing it.
    pub(super) fn write_acked(&mut self, request: &Request, copy: Copy) {
        let commit = self.store.commit();
        self.respond(
            request,
            Message::Durable(cairn_proto::message::Durable {
                commit,
                ..Default::default()
            }),
        );
        let key = (request.holder.volume, request.class);
        let cost = copy.range.count();
        let task = Task::Copy {
            group: copy.holder.group(copy.group),
            layer: copy.layer,
        };
        let work = copy_request(copy);
        let request = None;
        self.queues.push(key, cost, QueuedRequest { request, task, work });
    }

    fn enqueue_copy(&mut self, request: &Request, copy: Copy) {
        let cost = copy.range.count();
        self.enqueue(
            request,
            cost,
            Task::Copy {
                group: copy.holder.group(copy.group),
                layer: copy.layer,
            },
            copy_request(copy),
        );
    }

    pub(super) fn copy_hole(&mut self, request: &Request, copy: CopyHole) {
        let checked = self.authorize_change(request, Some(copy.table), copy.group, copy.layer, copy.range);
        if let Err(failed) = checked.and_then(|()| check_version(copy.holder, &copy.state)) {
            return self.respond(request, Message::Failed(failed));
        }
        let (block, apply) = self.hole_apply_mode(request, &copy);
        let work = StoreRequest::CopyHole {
            group: copy.holder.group(copy.group),
            layer: copy.layer,
            range: copy.range,
            block,
            apply,
        };
        self.enqueue(
            request,
            1,
            Task::Copy {
                group: copy.holder.group(copy.group),
                layer: copy.layer,
            },
            work,
        );
    }

    pub(super) fn read(&mut self, request: &Request, read: &Read) {
        let checked = match self.authorize(request, Access::Read).map(|proof| proof.access) {
            Ok(access) if access == Access::Probe || read.layer == Layer::HEAD => return self.read_head(request, read),
            checked => checked.and_then(|_| self.check_blocks(request, read.blocks)),
        };
        if let Err(failed) = checked {
            return self.respond(request, Message::Failed(failed));
        }
        let group = read.holder.group(read.group);
        let layer = read.layer;
        let range = read.range;
        let work = StoreRequest::Read {
            group,
            layer,
            range,
            born_only: read.blocks != Blocks::Visible,
            verifier: read.verifier,
        };
        self.enqueue(request, range.count(), Task::Read { group, layer, range }, work);
    }

    pub(super) fn collect(&mut self, request: &Request, collect: &Collect) {
        let checked = self.authorize(request, Access::Write);
        if let Err(failed) = checked.and_then(|_| self.check_blocks(request, collect.blocks)) {
            return self.respond(request, Message::Failed(failed));
        }
        let work = StoreRequest::Collect {
            group: collect.holder.group(collect.group),
            from: collect.from,
            to: collect.to,
            above: collect.above,
            runs_max: COLLECT_RUNS_MAX,
            born_only: collect.blocks != Blocks::Visible,
        };
        self.enqueue(request, collect_cost(collect.from, collect.to), Task::Collect, work);
    }

    fn check_blocks(&self, request: &Request, blocks: Blocks) -> Result<(), Failed> {
        match blocks {
            Blocks::Visible => self.check_table(request.holder, None),
            Blocks::Born(number) => self.check_table(request.holder, Some(number)),
        }
    }

    fn enqueue(&mut self, request: &Request, cost: u32, task: Task, work: StoreRequest) {
        let key = (request.holder.volume, request.class);
        let request = Some(*request);
        self.queues.push(key, cost, QueuedRequest { request, task, work });
    }

    /// Checks that the request may write the blocks `range` in `layer`, which identifies a snapshot or the volume's
    /// current state. The store separately checks that the blocks' write sequence numbers belong there.
    pub(super) fn authorize_change(
        &self,
        request: &Request,
        table: Option<TableNumber>,
        group: GroupIndex,
        layer: Layer,
        range: BlockRange,
    ) -> Result<(), Failed> {
        match self.authorize(request, Access::Write) {
            Err(failed) if failed.kind == FailureKind::Fenced && self.config.planted.is(Planted::GenerationIgnored) => {
                Ok(())
            }
            Ok(proof) if range.chunk().0 >= proof.chunks => Err(unauthorized(format!(
                "blocks {range} are beyond the volume size in the access token ({} chunks): present a newer token",
                proof.chunks
            ))),
            Ok(_) if !self.has_view(request.holder.volume, layer) => Err(table_mismatch(format!(
                "the device does not know snapshot layer {layer}: the client must first send the volume's snapshot \
                 list"
            ))),
            checked => {
                let proof = checked?;
                self.check_table(request.holder, table)?;
                self.check_chunk(proof, request.holder.group(group), range.chunk())
            }
        }
    }

    fn verify_unless(&self, is_verified: bool, verify: impl FnOnce() -> Result<(), Failed>) -> Result<(), Failed> {
        match is_verified || self.config.planted.is(Planted::ChecksumUnverified) {
            true => Ok(()),
            false => verify(),
        }
    }
}

/// Whether `message` is a write or a copy whose data matches its checksums. A driver calls this outside the device's
/// thread, and then passes the frame in [`HostEvent::VerifiedFrame`](super::HostEvent::VerifiedFrame).
pub fn has_intact_data(message: &Message) -> bool {
    match message {
        Message::Write(write) => verify_write(write).is_ok(),
        Message::Copy(copy) => verify_copy(copy).is_ok(),
        _ => false,
    }
}

fn verify_write(write: &Write) -> Result<(), Failed> {
    match &write.data {
        WriteData::Data { bytes, checksums } => {
            let blocks = (0..write.range.count()).zip(checksums.iter().copied());
            verify(write.holder.volume, write.range, blocks, bytes)
        }
        WriteData::Zero | WriteData::Discard => Ok(()),
    }
}

fn verify_copy(copy: &Copy) -> Result<(), Failed> {
    let with_data = (0..copy.range.count())
        .zip(&copy.blocks)
        .filter_map(|(i, block)| match block.content {
            Content::Data(checksum) => Some((i, checksum)),
            _ => None,
        });
    verify(copy.holder.volume, copy.range, with_data, &copy.bytes)
}

/// Verifies the data in `bytes` against the sender's checksums, which also cover each block's position. `blocks` yields
/// the index within `range` and the checksum of each block in `bytes`, in order.
fn verify(
    volume: VolumeId,
    range: BlockRange,
    blocks: impl Iterator<Item = (u32, Checksum)>,
    bytes: &Bytes,
) -> Result<(), Failed> {
    for ((index, stated), content) in blocks.zip(bytes.as_chunks::<BLOCK_BYTES>().0.iter()) {
        let block = range.volume_block(index);
        let computed = block_checksum(volume, block, content);
        if computed != stated {
            let message = format!(
                "checksum mismatch in block {block} of volume {volume} (expected {:08x}, computed {:08x}): the data \
                 was corrupted in transit; resend it",
                stated.0, computed.0
            );
            return Err(Failed::new(FailureKind::ChecksumMismatch, message));
        }
    }
    Ok(())
}

fn copy_request(copy: Copy) -> StoreRequest {
    let apply = copy.apply();
    StoreRequest::Copy {
        group: copy.holder.group(copy.group),
        layer: copy.layer,
        range: copy.range,
        blocks: copy.blocks,
        bytes: copy.bytes,
        apply,
    }
}
