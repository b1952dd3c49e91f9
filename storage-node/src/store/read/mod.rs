//! Serves block reads and listings of a replica's contents (`Collect`). Both see only durable state.

mod collect;

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::checksum::block_checksum;
use cairn_proto::disk::DiskError;
use cairn_proto::frame::Class;
use cairn_proto::limits::BLOCK_BYTES;
use collect::Collect;
pub(crate) use collect::CollectRequest;
use slab::Slab;
use smallvec::smallvec;

use crate::store::InlineVec;
use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::context::Context;
use crate::store::format::record::Target;
use crate::store::index::load::RequestKind;
use crate::store::index::visible::VisibleEntries;
use crate::store::io::Purpose;
use crate::store::limits::REQUEST_BLOCKS_MAX;
use crate::store::space::ReadNumber;

/// Read and `Collect` requests in progress: those waiting for data from the device, and those waiting for parts of the
/// index.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    in_flight: Slab<ReadInFlight>,
    waiting: VecDeque<WaitingRequest>,
}

/// Id of a read request whose device reads are in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadKey(usize);

/// Index of a piece (one contiguous device read) within its read request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PieceNumber(u32);

#[derive(Clone, Debug)]
enum WaitingRequest {
    /// A read request. The flag is `born_only`: whether blocks inherited from older snapshots are reported as never
    /// written.
    Read(Ticket, Target, bool),
    Collect(Ticket, Box<Collect>),
}

#[derive(Debug)]
struct ReadInFlight {
    number: ReadNumber,
    ticket: Ticket,
    at: Target,
    blocks: Vec<BlockState>,
    pieces: InlineVec<Piece>,
    /// Number of device reads still in flight for this request.
    left: usize,
}

/// The part of a read request whose blocks are contiguous on the device, fetched with one device read.
#[derive(Debug)]
struct Piece {
    /// Offset of each of the piece's blocks within the requested range.
    indices: InlineVec<u32>,
    /// Device location of the piece's first block.
    place: u64,
    content: PieceData,
}

/// Data read so far for one contiguous piece of a read request.
#[derive(Debug)]
enum PieceData {
    Pending,
    Complete(Bytes),
    /// Per-block results after the read of the entire piece has failed. `None` for each block that is unreadable.
    Blocks(Vec<Option<Bytes>>),
}

impl WaitingRequest {
    /// Tries to execute the request. Returns `true` if it was issued or completed, and `false` if it must wait for
    /// parts of the index.
    fn try_execute(&mut self, reads: &mut Reads, cx: &mut Context) -> bool {
        let (WaitingRequest::Read(ticket, ..) | WaitingRequest::Collect(ticket, _)) = self;
        cx.io.charge(*ticket);
        let is_done = match self {
            WaitingRequest::Read(ticket, at, born_only) => reads.try_read(cx, *ticket, *at, *born_only),
            WaitingRequest::Collect(ticket, collect) => collect.try_respond(cx, *ticket),
        };
        cx.io.charged_class = Class::Guest;
        is_done
    }
}

impl Reads {
    pub(crate) fn submit(&mut self, cx: &mut Context, ticket: Ticket, at: Target, born_only: bool) {
        if at.range.count() > REQUEST_BLOCKS_MAX {
            return cx
                .io
                .fail(ticket, StoreError::Invalid("a read may cover at most 256 blocks"));
        }
        let waiting = self.waiting.len();
        self.try_or_wait(cx, WaitingRequest::Read(ticket, at, born_only));
        match self.waiting.len() > waiting {
            true => cx.io.counters.index_misses += 1,
            false => cx.io.counters.index_hits += 1,
        }
    }

    pub(crate) fn submit_collect(&mut self, cx: &mut Context, ticket: Ticket, request: CollectRequest) {
        match Collect::new(request, &cx.index) {
            Ok(collect) => self.try_or_wait(cx, WaitingRequest::Collect(ticket, Box::new(collect))),
            Err(error) => cx.io.fail(ticket, error),
        }
    }

    fn try_or_wait(&mut self, cx: &mut Context, mut waiting: WaitingRequest) {
        if waiting.try_execute(self, cx) {
            return;
        }
        if self.waiting.len() >= cx.limits.queued_requests_max {
            let (WaitingRequest::Read(ticket, ..) | WaitingRequest::Collect(ticket, _)) = waiting;
            return cx.io.fail(ticket, StoreError::Busy);
        }
        self.waiting.push_back(waiting);
    }

    /// Retries all waiting requests. Called whenever a part of the index has been loaded.
    pub(crate) fn index_loaded(&mut self, cx: &mut Context) {
        cx.index.unpin(RequestKind::Read);
        for mut waiting in std::mem::take(&mut self.waiting) {
            if !waiting.try_execute(self, cx) {
                self.waiting.push_back(waiting);
            }
        }
    }

    /// Looks up the blocks `at` and issues their device reads. Returns `true` if the request was issued or completed,
    /// and `false` if it must wait for parts of the index.
    fn try_read(&mut self, cx: &mut Context, ticket: Ticket, at: Target, born_only: bool) -> bool {
        if let Err(error) = cx.index.check_view(at.key()) {
            cx.io.fail(ticket, error);
            return true;
        }
        let found = cx.index.visible_entries(&at).map(|shown| pieces_of(&shown, born_only));
        let (blocks, pieces) = match found {
            Ok(found) => found,
            Err(missing) => {
                return cx
                    .fetch(missing, RequestKind::Read)
                    .map_err(|error| cx.io.fail(ticket, error))
                    .is_err();
            }
        };
        if pieces.is_empty() {
            let bytes = Vec::new();
            cx.io.reply(ticket, StoreReply::Read { blocks, bytes });
            return true;
        }
        self.send(cx, ticket, at, blocks, pieces);
        true
    }

    fn send(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        at: Target,
        blocks: Vec<BlockState>,
        pieces: InlineVec<Piece>,
    ) {
        let number = cx.space.begin_read();
        let entry = self.in_flight.vacant_entry();
        for (i, piece) in (0..).zip(pieces.iter()) {
            let count = piece.indices.len() as u32;
            cx.io.counters.blocks_read += u64::from(count);
            let purpose = Purpose::Read(ReadKey(entry.key()), PieceNumber(i));
            cx.io.begin_read(purpose, piece.place, count);
        }
        let left = pieces.len();
        entry.insert(ReadInFlight {
            number,
            ticket,
            at,
            blocks,
            pieces,
            left,
        });
    }

    /// Handles a completed device read. A failed read is retried block by block, so that a bad sector does not affect
    /// its neighbours.
    pub(crate) fn piece_read(
        &mut self,
        cx: &mut Context,
        key: ReadKey,
        number: PieceNumber,
        result: Result<Bytes, DiskError>,
    ) {
        let read = &mut self.in_flight[key.0];
        let piece = &mut read.pieces[number.0 as usize];
        let count = piece.indices.len();
        match result {
            Ok(content) => {
                assert_eq!(content.len(), count * BLOCK_BYTES, "bytes of a read of {count} blocks");
                piece.content = PieceData::Complete(content);
                read.left -= 1;
            }
            Err(_) if count > 1 => {
                piece.content = PieceData::Blocks(vec![None; count]);
                read.left += count - 1;
                for block in 0..count as u32 {
                    let purpose = Purpose::ReadBlock(key, number, block);
                    cx.io.begin_read(purpose, piece.place + u64::from(block), 1);
                }
            }
            Err(_) => {
                piece.content = PieceData::Blocks(vec![None]);
                read.left -= 1;
            }
        }
        self.finish_if_complete(cx, key);
    }

    /// Handles the completion of a single-block retry, issued after a larger read had failed.
    pub(crate) fn block_read(
        &mut self,
        cx: &mut Context,
        key: ReadKey,
        number: PieceNumber,
        block: u32,
        result: Result<Bytes, DiskError>,
    ) {
        let read = &mut self.in_flight[key.0];
        read.left -= 1;
        let PieceData::Blocks(blocks) = &mut read.pieces[number.0 as usize].content else {
            panic!("{number:?} of {read:?} is read block by block");
        };
        blocks[block as usize] = result.ok();
        self.finish_if_complete(cx, key);
    }

    /// Responds to the read request `key` if all its device reads have completed.
    fn finish_if_complete(&mut self, cx: &mut Context, key: ReadKey) {
        if self.in_flight[key.0].left == 0 {
            let read = self.in_flight.remove(key.0);
            cx.space.end_read(read.number);
            read.respond(cx);
        }
    }
}

/// Returns the state of each block in `shown`, and the contiguous device reads needed to fetch their data.
fn pieces_of(shown: &VisibleEntries<'_>, born_only: bool) -> (Vec<BlockState>, InlineVec<Piece>) {
    let mut pieces: InlineVec<Piece> = InlineVec::new();
    let blocks = (0..).zip(shown.entries(born_only)).map(|(index, entry)| {
        match (entry.data_place(), pieces.last_mut()) {
            (None, _) => {}
            (Some(place), Some(piece)) if piece.place + piece.indices.len() as u64 == place => {
                piece.indices.push(index)
            }
            (Some(place), _) => pieces.push(Piece {
                indices: smallvec![index],
                place,
                content: PieceData::Pending,
            }),
        }
        entry.state()
    });
    (blocks.collect(), pieces)
}

impl ReadInFlight {
    /// Verifies each block against its checksum, and responds with the intact data. The other blocks are reported as
    /// damaged.
    fn respond(mut self, cx: &mut Context) {
        let mut bytes = Vec::with_capacity(self.pieces.len());
        let key = self.at.key();
        for piece in self.pieces.iter() {
            let mut good: Option<Bytes> = None;
            for (i, index) in piece.indices.iter().enumerate() {
                let content = piece.block(i);
                let state = &mut self.blocks[*index as usize];
                let volume_block = self.at.range.volume_block(*index);
                let is_intact = content.as_ref().is_some_and(|content| {
                    state.content == Content::Data(block_checksum(key.group.volume, volume_block, content))
                });
                match (good.take(), content.filter(|_| is_intact)) {
                    (None, content) => good = content,
                    (Some(before), Some(content)) => match piece.joined(&before, &content) {
                        Some(both) => good = Some(both),
                        None => {
                            bytes.push(before);
                            good = Some(content);
                        }
                    },
                    (Some(before), None) => bytes.push(before),
                }
                let block = self.at.range.start() + index;
                if is_intact {
                    // A sector that failed earlier may have become readable again.
                    if cx.index.damaged().len() > 0
                        && let Some(key) = cx.index.birth_key(key, state.version)
                    {
                        cx.index.note_intact(key, block);
                    }
                    continue;
                }
                state.content = Content::Damaged;
                let Some(key) = cx.index.birth_key(key, state.version) else {
                    continue;
                };
                let now = cx.index.entry(key, block);
                // Damage to a block that has since been overwritten does not matter.
                if now.is_none_or(|now| now.version() == state.version) {
                    cx.note_damaged(key, block);
                }
            }
            bytes.extend(good);
        }
        let blocks = self.blocks;
        cx.io.reply(self.ticket, StoreReply::Read { blocks, bytes });
    }
}

impl Piece {
    /// Returns the content of the piece's block `i`, or `None` if it was unreadable.
    fn block(&self, i: usize) -> Option<Bytes> {
        match &self.content {
            PieceData::Pending => unreachable!("a read is answered when all of it has come"),
            PieceData::Complete(content) => Some(content.slice(i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES)),
            PieceData::Blocks(blocks) => blocks[i].clone(),
        }
    }

    /// Joins two slices of this piece's buffer without copying, if `second` directly follows `first` in memory.
    fn joined(&self, first: &Bytes, second: &Bytes) -> Option<Bytes> {
        let PieceData::Complete(content) = &self.content else {
            return None;
        };
        let start = first.as_ptr() as usize - content.as_ptr() as usize;
        (first.as_ptr() as usize + first.len() == second.as_ptr() as usize)
            .then(|| content.slice(start..start + first.len() + second.len()))
    }
}
