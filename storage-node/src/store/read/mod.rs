//! Serves block reads and listings of a replica's contents (`Collect`). Both see only durable state.

mod collect;
mod pieces;

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_proto::block::{BlockState, Content};
use cairn_proto::checksum::block_checksum;
use cairn_proto::disk::DiskError;
use cairn_proto::frame::Class;
use cairn_proto::limits::BLOCK_BYTES;
use collect::Collect;
pub(crate) use collect::CollectRequest;
use pieces::{BlockSource, plan_pieces};
use slab::Slab;

use crate::store::InlineVec;
use crate::store::api::{StoreError, StoreReply, Ticket};
use crate::store::context::Context;
use crate::store::format::record::Target;
use crate::store::index::chunk::ChunkKey;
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
    /// Location of each data block, in the order of the volume.
    sources: InlineVec<BlockSource>,
    pieces: InlineVec<Piece>,
    /// Number of device reads still in flight for this request.
    left: usize,
}

/// One device read of a read request. It may include small gaps between the requested blocks.
#[derive(Debug)]
struct Piece {
    /// Length in blocks, including gaps.
    count: u32,
    /// Device location of the piece's first block.
    place: u64,
    content: PieceData,
}

/// Data read so far for one contiguous piece of a read request.
#[derive(Debug)]
enum PieceData {
    Pending,
    Complete(Bytes),
    /// Per-block results after the read of the entire piece has failed. `None` for each block that is unreadable,
    /// and for gaps.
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
        let found = cx.index.visible_entries(&at).map(|shown| sources_of(&shown, born_only));
        let (blocks, sources) = match found {
            Ok(found) => found,
            Err(missing) => {
                return cx
                    .fetch(missing, RequestKind::Read)
                    .map_err(|error| cx.io.fail(ticket, error))
                    .is_err();
            }
        };
        if sources.is_empty() {
            let bytes = Vec::new();
            cx.io.reply(ticket, StoreReply::Read { blocks, bytes });
            return true;
        }
        self.send(cx, ticket, at, blocks, sources);
        true
    }

    fn send(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        at: Target,
        blocks: Vec<BlockState>,
        mut sources: InlineVec<BlockSource>,
    ) {
        let pending = |(place, count)| Piece {
            count,
            place,
            content: PieceData::Pending,
        };
        let pieces: InlineVec<Piece> = plan_pieces(&mut sources).into_iter().map(pending).collect();
        cx.io.counters.blocks_read += sources.len() as u64;
        let number = cx.space.begin_read();
        let entry = self.in_flight.vacant_entry();
        for (i, piece) in (0..).zip(pieces.iter()) {
            let count = piece.count;
            let purpose = Purpose::Read(ReadKey(entry.key()), PieceNumber(i));
            cx.io.begin_read(purpose, piece.place, count);
        }
        let left = pieces.len();
        entry.insert(ReadInFlight {
            number,
            ticket,
            at,
            blocks,
            sources,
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
        let count = piece.count as usize;
        match result {
            Ok(content) => {
                assert_eq!(content.len(), count * BLOCK_BYTES, "bytes of a read of {count} blocks");
                piece.content = PieceData::Complete(content);
                read.left -= 1;
            }
            Err(_) if count > 1 => {
                piece.content = PieceData::Blocks(vec![None; count]);
                read.left -= 1;
                for source in read.sources.iter().filter(|source| source.piece == number.0) {
                    read.left += 1;
                    let purpose = Purpose::ReadBlock(key, number, (source.place - piece.place) as u32);
                    cx.io.begin_read(purpose, source.place, 1);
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

/// Returns the state of each block in `shown`, and the location of each that has data.
fn sources_of(shown: &VisibleEntries<'_>, born_only: bool) -> (Vec<BlockState>, InlineVec<BlockSource>) {
    let mut sources = InlineVec::new();
    let blocks = (0..).zip(shown.entries(born_only)).map(|(index, entry)| {
        sources.extend(entry.data_place().map(|place| BlockSource { index, piece: 0, place }));
        entry.state()
    });
    (blocks.collect(), sources)
}

impl ReadInFlight {
    /// Verifies each block against its checksum, and responds with the intact data. The other blocks are reported as
    /// damaged.
    fn respond(mut self, cx: &mut Context) {
        let key = self.at.key();
        self.sources.retain(|source| {
            let content = self.pieces[source.piece as usize].block(source.place);
            let state = &mut self.blocks[source.index as usize];
            let volume_block = self.at.range.volume_block(source.index);
            let is_intact = content.is_some_and(|content| {
                state.content == Content::Data(block_checksum(key.group.volume, volume_block, content))
            });
            if !is_intact {
                state.content = Content::Damaged;
            }
            note_condition(cx, key, self.at.range.start() + source.index, state);
            is_intact
        });
        let mut bytes = Vec::with_capacity(self.pieces.len());
        let follows = |one: &BlockSource, next: &BlockSource| one.piece == next.piece && one.place + 1 == next.place;
        for run in self.sources.chunk_by(follows) {
            self.pieces[run[0].piece as usize].append(run[0].place, run.len(), &mut bytes);
        }
        let blocks = self.blocks;
        cx.io.reply(self.ticket, StoreReply::Read { blocks, bytes });
    }
}

/// Records in the index whether `block` of chunk `key`, which was just read with the result `state`, is damaged.
fn note_condition(cx: &mut Context, key: ChunkKey, block: u32, state: &BlockState) {
    let is_damaged = state.content == Content::Damaged;
    if !is_damaged && cx.index.damaged().len() == 0 {
        return;
    }
    let Some(key) = cx.index.birth_key(key, state.version) else {
        return;
    };
    if !is_damaged {
        // A sector that failed earlier may have become readable again.
        cx.index.note_intact(key, block);
    } else if cx
        .index
        .entry(key, block)
        .is_none_or(|now| now.version() == state.version)
    {
        // Damage to a block that has since been overwritten does not matter.
        cx.note_damaged(key, block);
    }
}

impl Piece {
    /// Returns the content of the device block `place`, or `None` if it was unreadable.
    fn block(&self, place: u64) -> Option<&[u8]> {
        let i = (place - self.place) as usize;
        match &self.content {
            PieceData::Pending => unreachable!("a read is answered when all of it has come"),
            PieceData::Complete(content) => Some(&content[i * BLOCK_BYTES..(i + 1) * BLOCK_BYTES]),
            PieceData::Blocks(blocks) => blocks[i].as_deref(),
        }
    }

    /// Appends the content of `count` readable device blocks from `place` on to `bytes`, without copying it.
    fn append(&self, place: u64, count: usize, bytes: &mut Vec<Bytes>) {
        let first = (place - self.place) as usize;
        match &self.content {
            PieceData::Pending => unreachable!("a read is answered when all of it has come"),
            PieceData::Complete(content) => {
                bytes.push(content.slice(first * BLOCK_BYTES..(first + count) * BLOCK_BYTES))
            }
            PieceData::Blocks(blocks) => bytes.extend(blocks[first..first + count].iter().flatten().cloned()),
        }
    }
}
