//! The way to the device and to whoever asks: operations and answers on their way out, and what each operation in
//! flight is for.

mod purpose;
mod unflushed;

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::collections::Map;
use cairn_proto::disk::{DeviceBlock, DiskDone, DiskError, DiskOp, DiskToken, WRITE_BUFFERS_MAX};
use cairn_proto::frame::Class;
use cairn_proto::limits::BLOCK_BYTES;
use purpose::Durability;
pub(crate) use purpose::Purpose;
use unflushed::Unflushed;

use crate::store::api::{StoreAction, StoreError, StoreReply, Ticket};
use crate::store::status::Counters;

/// The queue of actions, the table of operations in flight, and the counters.
///
/// Opening and formatting keep their own account of what is in flight: they use [`Io::read_at`], [`Io::write`] and
/// [`Io::flush`] alone.
#[derive(Debug, Default)]
pub(crate) struct Io {
    next_token: u64,
    actions: VecDeque<StoreAction>,
    in_flight: Map<u64, Purpose>,
    unflushed: Unflushed,
    /// The first write or flush that failed. Nothing is written any more.
    failed: Option<DiskError>,
    /// The class of each unanswered request that is not a guest's.
    background: Map<u64, Class>,
    /// Who is charged for the reads that begin now. Whoever changes it sets it back to the guests.
    pub(crate) payer: Class,
    pub(crate) counters: Counters,
}

impl Io {
    pub(crate) fn pop(&mut self) -> Option<StoreAction> {
        self.actions.pop_front()
    }

    /// See [`Store::note_class`](super::Store::note_class).
    pub(crate) fn note_class(&mut self, ticket: Ticket, class: Class) {
        if class != Class::Guest {
            self.background.insert(ticket.0, class);
        }
    }

    /// Charges the reads that begin from now on to the class of this request.
    pub(crate) fn charge(&mut self, ticket: Ticket) {
        self.payer = self.background.get(&ticket.0).copied().unwrap_or_default();
    }

    pub(crate) fn reply(&mut self, ticket: Ticket, reply: StoreReply) {
        if !self.background.is_empty() {
            self.background.remove(&ticket.0);
        }
        self.actions.push_back(StoreAction::Reply(ticket, reply));
    }

    pub(crate) fn fail(&mut self, ticket: Ticket, error: StoreError) {
        self.counters.no_space += u64::from(error == StoreError::NoSpace);
        self.reply(ticket, StoreReply::Failed(error));
    }

    /// Why nothing is written any more; `None` while the device works.
    pub(crate) fn failed(&self) -> Option<DiskError> {
        self.failed
    }

    pub(crate) fn set_failed(&mut self, error: DiskError) {
        self.failed = Some(error);
    }

    /// Whether every write so far is durable.
    pub(crate) fn is_all_flushed(&self) -> bool {
        self.unflushed.is_none()
    }

    pub(crate) fn begin_read(&mut self, purpose: Purpose, place: u64, blocks: u32) {
        let payer = match purpose {
            Purpose::Walk(..) => Class::Scrub,
            _ => self.payer,
        };
        self.counters.device_blocks_read_for[payer as usize] += u64::from(blocks);
        let token = self.read_at(DeviceBlock(place), blocks);
        self.in_flight.insert(token, purpose);
    }

    pub(crate) fn begin_write(&mut self, purpose: Purpose, place: u64, buffers: Vec<Bytes>) {
        let token = self.write(place, buffers, false);
        self.in_flight.insert(token, purpose);
    }

    /// The one write of a batch, durable when it ends.
    pub(crate) fn begin_durable_batch(&mut self, place: u64, buffers: Vec<Bytes>) {
        let token = self.write(place, buffers, true);
        self.in_flight.insert(token, Purpose::DurableBatch);
    }

    pub(crate) fn begin_flush(&mut self, purpose: Purpose) {
        let token = self.flush();
        self.in_flight.insert(token, purpose);
    }

    /// An operation has ended. Returns what it was for.
    pub(crate) fn ended(&mut self, done: &DiskDone) -> Purpose {
        let purpose = self.in_flight.remove(&done.token.0);
        let purpose = purpose.unwrap_or_else(|| panic!("{:?} is not in flight", done.token));
        match purpose.durability() {
            Durability::CachedWrite => self.unflushed.write_ended(),
            Durability::Flush => self.unflushed.flush_ended(done.token.0, done.result.is_ok()),
            Durability::None => {}
        }
        purpose
    }

    /// What an operation in flight is for.
    #[cfg(test)]
    pub(crate) fn purpose_of(&self, token: u64) -> Purpose {
        self.in_flight[&token]
    }

    fn token(&mut self) -> DiskToken {
        self.next_token += 1;
        DiskToken(self.next_token)
    }

    pub(crate) fn read_at(&mut self, at: DeviceBlock, blocks: u32) -> u64 {
        let token = self.token();
        self.counters.device_reads += 1;
        self.counters.device_blocks_read += u64::from(blocks);
        self.actions
            .push_back(StoreAction::Disk(DiskOp::Read { token, at, blocks }));
        token.0
    }

    /// A write; with `durable` it is durable when it ends, without a flush.
    pub(crate) fn write(&mut self, place: u64, buffers: Vec<Bytes>, durable: bool) -> u64 {
        let token = self.token();
        debug_assert!(buffers.iter().all(|buffer| cairn_proto::buffer::is_aligned(buffer)));
        self.counters.device_writes += 1;
        self.actions.push_back(StoreAction::Disk(DiskOp::Write {
            token,
            at: DeviceBlock(place),
            buffers,
            durable,
        }));
        if !durable {
            self.unflushed.write_begun();
        }
        token.0
    }

    pub(crate) fn flush(&mut self) -> u64 {
        let token = self.token();
        self.counters.device_flushes += 1;
        self.actions.push_back(StoreAction::Disk(DiskOp::Flush { token }));
        self.unflushed.flush_begun(token.0);
        token.0
    }
}

/// Buffers that go to the device, put together into as few writes as possible.
#[derive(Debug, Default)]
pub(crate) struct WriteList {
    writes: Vec<(u64, Vec<Bytes>)>,
    end: u64,
}

impl WriteList {
    pub(crate) fn push(&mut self, place: u64, buffer: Bytes) {
        let blocks = (buffer.len() / BLOCK_BYTES) as u64;
        match self.writes.last_mut() {
            Some((_, buffers)) if self.end == place && buffers.len() < WRITE_BUFFERS_MAX => buffers.push(buffer),
            _ => self.writes.push((place, vec![buffer])),
        }
        self.end = place + blocks;
    }

    pub(crate) fn into_writes(self) -> Vec<(u64, Vec<Bytes>)> {
        self.writes
    }
}
