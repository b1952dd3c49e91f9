//! The data path of a volume above replication.
//!
//! Each operation of an export is split into pieces. A piece lies in one chunk and fits one message. Pieces that
//! overlap run one after the other. A piece that writes a part of a block reads the block first, and writes all of it
//! (rule 15). A piece of zeroes first asks whether its blocks are blank, and then writes nothing (rule 54).
//!
//! Reading order: [`api`] (the seam to exports), `piece` (splitting), `order` (overlaps), this file, `assemble`
//! (bytes out of blocks), `ahead` (scans), `full` (waits for space), `throttle` (limits), [`crypt`].

mod ahead;
pub mod api;
mod assemble;
pub mod crypt;
mod full;
pub mod limits;
mod order;
mod piece;
mod throttle;

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_crypt::VolumeKey;
use cairn_proto::block::Content;
use cairn_proto::checksum::{block_checksum, range_checksums};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCK_BYTES, CHUNK_BYTES};
use cairn_proto::planted::Planted;
use cairn_proto::replication::{Listed, OpError, OpToken, Operation, Outcome, ReadOutcome};
use cairn_proto::time::Time;
use cairn_proto::units::BlockRange;
use slab::Slab;
use smallvec::SmallVec;

use self::ahead::{Found, ReadAhead};
use self::api::{AheadBytes, OP_BYTES_MAX, OpId, VolumeError, VolumeOp, VolumeReply};
use self::assemble::{extents, merge, trimmed};
use self::crypt::Encryption;
use self::limits::{STATUS_CHUNKS_MAX, VolumeLimits};
use self::order::Order;
use self::piece::{Span, Work};

/// What the layer wants done.
#[derive(Clone, Debug)]
pub enum Output {
    /// Give this to the coordinator.
    Start(OpToken, Operation),
    /// Give this to the export.
    Reply(OpId, Result<VolumeReply, VolumeError>),
}

/// The data path of one volume above replication.
pub struct VolumeLayer {
    volume: VolumeId,
    size: u64,
    limits: VolumeLimits,
    encryption: Encryption,
    /// Pieces that wait for the volume's key before they write.
    keyless: Vec<PieceKey>,
    /// As it was told last.
    now: Time,
    /// Operations without a permit, in order, and when they came.
    waiting: VecDeque<(OpId, VolumeOp, Time)>,
    ops: Slab<Op>,
    parked: full::Parked,
    /// `None` without limits.
    throttle: Option<Box<throttle::Throttle>>,
    /// Operations of which some pieces are not made yet, in order.
    unsplit: VecDeque<OpKey>,
    pieces: Slab<Piece>,
    /// What each of the coordinator's operations is for. Its token is the key.
    parts: Slab<Part>,
    order: Order,
    ahead: ReadAhead,
    /// Pieces whose blocks are being read ahead.
    window_waiters: Vec<PieceKey>,
    planted: Planted,
    op_bytes: u64,
    output: VecDeque<Output>,
    /// Why nothing is served any more.
    closed: Option<VolumeError>,
}

/// The key of an operation in [`VolumeLayer::ops`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct OpKey(usize);

/// The key of a piece in [`VolumeLayer::pieces`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PieceKey(usize);

/// An operation that has its permit.
struct Op {
    id: OpId,
    since: Time,
    work: Work,
    start: u64,
    end: u64,
    /// Where the next piece starts.
    at: u64,
    permit_bytes: u64,
    /// Pieces made so far.
    made: usize,
    /// Pieces that have not ended.
    active: usize,
    error: Option<VolumeError>,
    /// Pieces that have ended without effect. They are made again if it waits for space.
    undone: Vec<Span>,
    /// When that wait ends.
    space_deadline: Option<Time>,
    /// Results of reads, by piece.
    read: SmallVec<[Vec<Bytes>; 1]>,
    /// Results of block status, by piece.
    status: Vec<Vec<(u32, bool)>>,
}

impl Op {
    /// Whether it gets no more pieces.
    fn is_split(&self) -> bool {
        (self.at >= self.end && self.undone.is_empty()) || self.error.is_some()
    }
}

/// A piece of an operation.
struct Piece {
    op: OpKey,
    /// Which of the operation's pieces.
    index: usize,
    span: Span,
    /// Reads of partial blocks that have not ended.
    reading: usize,
    /// What the partial blocks hold; `None` for zeroes.
    before: Vec<(BlockRange, Option<Bytes>)>,
}

/// What a coordinator's operation is for.
#[derive(Clone, Copy, Debug)]
enum Part {
    /// The piece itself.
    Whole(PieceKey),
    /// The question whether its blocks are blank.
    Blank(PieceKey),
    /// The read of one of its partial blocks.
    Before(PieceKey, BlockRange),
    /// A window that is read ahead.
    Ahead(Span),
}

impl VolumeLayer {
    /// A volume of so many bytes.
    pub fn new(
        volume: VolumeId,
        size: u64,
        encryption: Encryption,
        limits: VolumeLimits,
        planted: Planted,
    ) -> VolumeLayer {
        VolumeLayer {
            volume,
            size,
            limits,
            encryption,
            keyless: Vec::new(),
            now: Time::ZERO,
            waiting: VecDeque::new(),
            ops: Slab::new(),
            parked: full::Parked::default(),
            throttle: None,
            unsplit: VecDeque::new(),
            pieces: Slab::new(),
            parts: Slab::new(),
            order: Order::default(),
            ahead: ReadAhead::new(limits.ahead),
            window_waiters: Vec::new(),
            planted,
            op_bytes: 0,
            output: VecDeque::new(),
            closed: None,
        }
    }

    /// The volume has grown. A smaller size is ignored.
    pub fn grow(&mut self, size: u64) {
        self.size = self.size.max(size);
    }

    /// The volume was rolled back. A larger size is ignored.
    pub fn shrink(&mut self, size: u64) {
        self.size = self.size.min(size);
    }

    /// Whether the operation of this token was taken before a [`shrink`](Self::shrink), and goes past the end now. It
    /// then ends as invalid, whatever error its parts get.
    pub(crate) fn refuses(&mut self, token: OpToken) -> bool {
        let Some(Part::Whole(piece) | Part::Blank(piece) | Part::Before(piece, _)) = self.parts.get(token.0 as usize)
        else {
            return false;
        };
        let op = &mut self.ops[self.pieces[piece.0].op.0];
        if op.end > self.size {
            op.error = Some(VolumeError::Invalid(
                "it goes past the end of the volume, which was rolled back",
            ));
        }
        op.end > self.size
    }

    /// The size of the volume in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Whether the volume is encrypted, and writes wait for [`unlock`](Self::unlock).
    pub fn lacks_key(&self) -> bool {
        self.encryption.lacks_key()
    }

    /// Takes the key that meta has committed, and starts the writes that waited for it.
    pub fn unlock(&mut self, key: VolumeKey) {
        assert!(
            self.encryption != Encryption::None,
            "volume {} is not encrypted",
            self.volume
        );
        self.encryption = Encryption::Unlocked(key);
        for piece in std::mem::take(&mut self.keyless) {
            self.write_piece(piece);
        }
        self.pump();
        self.admit();
    }

    /// Operations without a reply.
    pub fn operations(&self) -> usize {
        self.waiting.len() + self.ops.len() + self.parked.ops.len()
    }

    /// Tells the time, before operations are submitted or end.
    pub fn set_time(&mut self, now: Time) {
        self.now = now;
    }

    /// When the oldest operation without a reply has come. Operations get their permits in order.
    pub fn waits_since(&self) -> Option<Time> {
        self.ops
            .iter()
            .map(|(_, op)| op)
            .chain(&self.parked.ops)
            .map(|op| op.since)
            .min()
    }

    /// Whether it waits for nothing, not even for a read ahead.
    pub fn is_idle(&self) -> bool {
        self.operations() == 0 && self.parts.is_empty()
    }

    /// This client is the volume's only writer until [`repeat`](Self::repeat) or [`close`](Self::close). So the layer
    /// may read ahead.
    pub fn attached(&mut self) {
        self.ahead.allow();
    }

    /// Whether the guest reads sequentially. Then [`age_scan`](Self::age_scan) must be called now and then.
    pub fn is_scanning(&self) -> bool {
        self.ahead.is_scanning()
    }

    /// Frees what was read ahead, unless the scan has gone on since the last call.
    pub fn age_scan(&mut self) {
        self.ahead.age();
    }

    /// How much was read ahead and used since the last call.
    pub fn take_ahead_bytes(&mut self) -> AheadBytes {
        self.ahead.take_bytes()
    }

    /// Operations without a permit.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Bytes of permits that are taken.
    pub fn permit_bytes(&self) -> u64 {
        self.op_bytes
    }

    /// Whether an export should submit more. If it submits more without asking, that is served too, but takes memory.
    pub fn has_room(&self) -> bool {
        self.waiting.len() < self.limits.waiting_max
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Output> {
        self.output.pop_front()
    }

    /// Takes an operation.
    pub fn submit(&mut self, id: OpId, request: VolumeOp) {
        if let Some(error) = self.closed.clone() {
            return self.reply(id, Err(error));
        }
        if let Err(error) = self.check(&request) {
            return self.reply(id, Err(error));
        }
        match &request {
            // Whatever was answered is durable already.
            VolumeOp::Flush => return self.reply(id, Ok(VolumeReply::Done)),
            VolumeOp::Read { length: 0, .. } => return self.reply(id, Ok(VolumeReply::Read(Vec::new()))),
            VolumeOp::Write { data, .. } if data.is_empty() => return self.reply(id, Ok(VolumeReply::Done)),
            VolumeOp::Discard { length: 0, .. } | VolumeOp::WriteZeroes { length: 0, .. } => {
                return self.reply(id, Ok(VolumeReply::Done));
            }
            _ => {}
        }
        self.waiting.push_back((id, request, self.now));
        self.admit();
    }

    /// The coordinator has ended an operation.
    pub fn done(&mut self, token: OpToken, result: Result<Outcome, OpError>) {
        self.done_in_plain(token, self.decrypted(token, result));
    }

    /// Decrypts what an operation has read from this volume's devices.
    pub(crate) fn decrypted(&self, token: OpToken, mut result: Result<Outcome, OpError>) -> Result<Outcome, OpError> {
        if !matches!(self.encryption, Encryption::None)
            && let Ok(Outcome::Read(read)) = &mut result
            && let Some(part) = self.parts.get(token.0 as usize)
        {
            let range = match *part {
                Part::Whole(piece) | Part::Blank(piece) => self.pieces[piece.0].span.blocks(),
                Part::Before(_, block) => block,
                Part::Ahead(window) => window.blocks(),
            };
            self.encryption.decrypt(range, read)?;
        }
        result
    }

    /// Turns plain blocks of an origin, from the start of a range, into what this volume's devices store.
    pub(crate) fn make_own(&self, range: BlockRange, read: &mut ReadOutcome) {
        let plain = std::mem::take(&mut read.bytes);
        let mut data = plain
            .iter()
            .flat_map(|piece| piece.chunks(BLOCK_BYTES).map(|block| piece.slice_ref(block)));
        for (state, at) in read.blocks.iter_mut().zip(range.start()..) {
            if let Content::Data(checksum) = &mut state.content {
                let block = BlockRange::new(range.chunk(), at, 1).expect("within the range");
                let stored = self
                    .encryption
                    .encrypt(block, data.next().expect("each block with data has its bytes"));
                *checksum = block_checksum(self.volume, block.volume_block(0), &stored);
                read.bytes.push(stored);
            }
        }
    }

    /// An operation has ended, and what it has read is decrypted.
    pub(crate) fn done_in_plain(&mut self, token: OpToken, result: Result<Outcome, OpError>) {
        // A layer that was closed has answered everybody, and knows no parts.
        let Some(part) = self.parts.try_remove(token.0 as usize) else {
            return;
        };
        match (part, result) {
            (Part::Whole(piece), Ok(outcome)) => self.piece_done(piece, outcome),
            (Part::Before(piece, block), Ok(Outcome::Read(read))) => self.before_read(piece, block, &read),
            (Part::Before(..), Ok(outcome)) => panic!("a read ended as {outcome:?}"),
            (Part::Blank(piece), Ok(Outcome::Blank(true))) => self.end_piece(piece, None),
            (Part::Blank(piece), Ok(_)) => self.read_partial_blocks(piece),
            (Part::Whole(piece) | Part::Blank(piece), Err(error)) => self.end_piece(piece, Some(error)),
            (Part::Before(piece, _), Err(error)) => self.before_failed(piece, error),
            (Part::Ahead(window), Ok(Outcome::Read(read))) => self.end_window(token, window, Some(read)),
            // The guest's own read will tell what is wrong.
            (Part::Ahead(window), _) => self.end_window(token, window, None),
        }
        self.pump();
        self.admit();
    }

    /// Starts once more what the coordinator has not ended. The next coordinator does it.
    pub fn repeat(&mut self) {
        self.output.retain(|output| matches!(output, Output::Reply(..)));
        self.ahead.forbid();
        for (token, part) in std::mem::take(&mut self.parts) {
            match part {
                Part::Whole(piece) => self.ask_piece(piece),
                Part::Blank(piece) => self.start_piece(piece),
                Part::Before(_, range) => self.start(part, Operation::Read { range }),
                Part::Ahead(window) => self.end_window(OpToken(token as u64), window, None),
            }
        }
    }

    /// Ends all operations with this error, and all later ones too.
    pub fn close(&mut self, error: &VolumeError) {
        self.closed = Some(error.clone());
        self.parts.clear();
        self.pieces.clear();
        self.keyless.clear();
        self.unsplit.clear();
        self.order = Order::default();
        self.ahead.forbid();
        self.window_waiters.clear();
        self.op_bytes = 0;
        self.output.retain(|output| matches!(output, Output::Reply(..)));
        let ops = std::mem::take(&mut self.ops).into_iter().map(|(_, op)| op.id);
        let ops = ops.chain(self.parked.ops.drain(..).map(|op| op.id));
        let ids: Vec<OpId> = ops.chain(self.waiting.drain(..).map(|(id, ..)| id)).collect();
        for id in ids {
            self.reply(id, Err(error.clone()));
        }
    }

    /// Serves operations again after [`close`](Self::close).
    pub fn reopen(&mut self) {
        self.closed = None;
    }

    /// Whether an operation reaches the disk: it is valid, and covers some bytes.
    pub fn has_work(&self, request: &VolumeOp) -> bool {
        match request {
            VolumeOp::Flush | VolumeOp::Read { length: 0, .. } => false,
            VolumeOp::Discard { length: 0, .. } | VolumeOp::WriteZeroes { length: 0, .. } => false,
            VolumeOp::Write { data, .. } if data.is_empty() => false,
            _ => self.check(request).is_ok(),
        }
    }

    fn reply(&mut self, id: OpId, result: Result<VolumeReply, VolumeError>) {
        self.output.push_back(Output::Reply(id, result));
    }

    fn check(&self, request: &VolumeOp) -> Result<(), VolumeError> {
        let (offset, length) = match request {
            VolumeOp::Flush => return Ok(()),
            VolumeOp::Read { offset, length } => (*offset, u64::from(*length)),
            VolumeOp::Write { offset, data } => (*offset, data.len() as u64),
            VolumeOp::Discard { offset, length }
            | VolumeOp::WriteZeroes { offset, length, .. }
            | VolumeOp::Changes { offset, length, .. }
            | VolumeOp::BlockStatus { offset, length } => (*offset, *length),
        };
        let moves_data = matches!(request, VolumeOp::Read { .. } | VolumeOp::Write { .. });
        if offset.checked_add(length).is_none_or(|end| end > self.size) {
            return Err(VolumeError::Invalid("it goes past the end of the volume"));
        }
        if moves_data && length > u64::from(OP_BYTES_MAX) {
            return Err(VolumeError::Invalid("more than 32 MiB at once"));
        }
        if length == 0 && matches!(request, VolumeOp::BlockStatus { .. } | VolumeOp::Changes { .. }) {
            return Err(VolumeError::Invalid("the status of no bytes was asked"));
        }
        Ok(())
    }

    /// Gives permits to waiting operations, in order.
    fn admit(&mut self) {
        while let Some((_, request, since)) = self.waiting.front_mut() {
            let bytes = match request {
                VolumeOp::Read { length, .. } => u64::from(*length),
                VolumeOp::Write { data, .. } => data.len() as u64,
                _ => 0,
            };
            let room = self.ops.len() < self.limits.ops_max && self.op_bytes + bytes <= self.limits.op_bytes_max;
            if !room && !self.ops.is_empty() {
                return;
            }
            if let Some(throttle) = &mut self.throttle {
                if !throttle.pass(self.now, *since, bytes) {
                    return;
                }
                throttle.note_wait(self.now, *since, request);
                // A wait for the limit is no fault, so nobody reports it.
                *since = self.now;
            }
            let (id, request, since) = self.waiting.pop_front().expect("it was just seen");
            let goes_on = matches!(request, VolumeOp::Read { offset, .. } if self.ahead.note_read(offset, bytes));
            self.start_op(id, request, since, bytes);
            self.pump();
            if goes_on && self.ahead.is_needed(self.op_bytes) {
                self.read_ahead();
            }
        }
    }

    /// Starts the reads that the scan will need next.
    fn read_ahead(&mut self) {
        while let Some(window) = self.ahead.next_window(self.size) {
            let range = window.blocks();
            // A window never waits for its turn: a read could wait for the window, which waits for a write, which waits
            // for that read.
            if self.order.enter_ahead(range) {
                let token = OpToken(self.parts.insert(Part::Ahead(window)) as u64);
                self.output
                    .push_back(Output::Start(token, Operation::ReadAhead { range }));
                self.ahead.began(token, window);
            }
        }
    }

    /// A window was read, or skipped.
    fn end_window(&mut self, token: OpToken, window: Span, read: Option<ReadOutcome>) {
        self.ahead.ended(token, read.map(|read| trimmed(window, read)));
        let mut next = Vec::new();
        self.order.leave(None, window.blocks(), |piece| next.push(piece));
        for piece in std::mem::take(&mut self.window_waiters) {
            self.ask_piece(piece);
        }
        for piece in next {
            self.start_piece(piece);
        }
    }

    fn start_op(&mut self, id: OpId, request: VolumeOp, since: Time, permit_bytes: u64) {
        let listed_max = |offset| STATUS_CHUNKS_MAX * CHUNK_BYTES - offset % CHUNK_BYTES;
        let (work, start, length) = match request {
            VolumeOp::Read { offset, length } => (Work::Read, offset, u64::from(length)),
            VolumeOp::Write { offset, data } => {
                let length = data.len() as u64;
                (Work::Write(data), offset, length)
            }
            VolumeOp::Discard { offset, length } => (Work::Discard, offset, length),
            VolumeOp::WriteZeroes {
                offset,
                length,
                may_discard,
            } => (if may_discard { Work::Discard } else { Work::Zero }, offset, length),
            VolumeOp::BlockStatus { offset, length } => (Work::Status, offset, length.min(listed_max(offset))),
            VolumeOp::Changes { offset, length, above } => {
                (Work::Changes(above), offset, length.min(listed_max(offset)))
            }
            VolumeOp::Flush => unreachable!("answered at once"),
        };
        self.op_bytes += permit_bytes;
        let op = Op {
            id,
            since,
            work,
            start,
            end: start + length,
            at: start,
            permit_bytes,
            made: 0,
            active: 0,
            error: None,
            undone: Vec::new(),
            space_deadline: None,
            read: SmallVec::new(),
            status: Vec::new(),
        };
        self.unsplit.push_back(OpKey(self.ops.insert(op)));
    }

    /// Makes pieces, as many as may be worked on.
    fn pump(&mut self) {
        let mut turns = self.unsplit.len();
        while turns > 0 && self.pieces.len() < self.limits.pieces_max {
            let Some(key) = self.unsplit.front().copied() else {
                return;
            };
            let op = self
                .ops
                .get_mut(key.0)
                .expect("an operation with pieces to make has not ended");
            if op.is_split() {
                self.unsplit.pop_front();
                turns -= 1;
                self.end_op(key);
                continue;
            }
            if op.active >= self.limits.pieces_of_op_max {
                // It gets its next turn when one of its pieces has ended. The others need not wait for that.
                self.unsplit.rotate_left(1);
                turns -= 1;
                continue;
            }
            let span = op.undone.pop().unwrap_or_else(|| op.work.next_span(op.at, op.end));
            op.at = op.at.max(span.end());
            let index = op.made;
            op.made += 1;
            op.active += 1;
            match op.work {
                Work::Read => op.read.push(Vec::new()),
                Work::Status | Work::Changes(_) => op.status.push(Vec::new()),
                Work::Write(_) | Work::Zero | Work::Discard => {}
            }
            let exclusive = !matches!(op.work, Work::Read | Work::Status | Work::Changes(_));
            if exclusive && !self.planted.is(Planted::AheadAfterWrite) {
                self.ahead.forget(span);
            }
            let piece = Piece {
                op: key,
                index,
                span,
                reading: 0,
                before: Vec::new(),
            };
            let piece = PieceKey(self.pieces.insert(piece));
            if self.order.enter(piece, span.blocks(), exclusive) {
                self.start_piece(piece);
            }
        }
    }

    /// Starts a piece whose blocks no other piece holds.
    fn start_piece(&mut self, key: PieceKey) {
        let piece = &self.pieces[key.0];
        match &self.ops[piece.op.0].work {
            Work::Read | Work::Status | Work::Changes(_) => self.ask_piece(key),
            Work::Write(_) => self.read_partial_blocks(key),
            // Parts of blocks too: most zeroes of `qemu-img convert` begin and end within a block.
            Work::Zero | Work::Discard => self.start(
                Part::Blank(key),
                Operation::Blank {
                    range: piece.span.blocks(),
                },
            ),
        }
    }

    /// Reads the blocks that a piece writes in part. Its write follows.
    fn read_partial_blocks(&mut self, key: PieceKey) {
        let piece = self.pieces.get_mut(key.0).expect("a piece whose turn it is");
        let partial = piece.span.partial_blocks();
        if partial.is_empty() {
            return self.ask_piece(key);
        }
        piece.reading = partial.len();
        for range in partial {
            self.start(Part::Before(key, range), Operation::Read { range });
        }
    }

    /// Has the coordinator do what a piece is for. What its partial blocks hold is known by now.
    fn ask_piece(&mut self, key: PieceKey) {
        let piece = &self.pieces[key.0];
        let range = piece.span.blocks();
        match &self.ops[piece.op.0].work {
            Work::Read => match self.ahead.take(piece.span) {
                Found::Nothing => self.start(Part::Whole(key), Operation::Read { range }),
                Found::Soon => self.window_waiters.push(key),
                Found::Bytes(bytes) => {
                    self.ops[piece.op.0].read[piece.index] = bytes;
                    if self.planted.is(Planted::AheadUnconfirmed) {
                        return self.end_piece(key, None);
                    }
                    self.start(Part::Whole(key), Operation::Confirm { range });
                }
            },
            Work::Changes(above) => self.start(Part::Whole(key), Operation::List { range, above: *above }),
            Work::Status => self.start(Part::Whole(key), Operation::Status { range }),
            Work::Write(_) | Work::Zero | Work::Discard => self.write_piece(key),
        }
    }

    fn start(&mut self, part: Part, operation: Operation) {
        let token = OpToken(self.parts.insert(part) as u64);
        self.output.push_back(Output::Start(token, operation));
    }

    /// Writes a piece, merged with what its partial blocks held.
    fn write_piece(&mut self, key: PieceKey) {
        if self.lacks_key() {
            return self.keyless.push(key);
        }
        let piece = &self.pieces[key.0];
        let op = &self.ops[piece.op.0];
        let (span, range) = (piece.span, piece.span.blocks());
        let is_partial = !piece.before.is_empty();
        let operation = match &op.work {
            Work::Write(data) => {
                let from = (span.offset - op.start) as usize;
                let own = data.slice(from..from + span.length as usize);
                let bytes = if is_partial { merge(piece, Some(&own)) } else { own };
                self.write_of(range, bytes)
            }
            Work::Zero | Work::Discard if is_partial => {
                if piece.before.iter().all(|(_, before)| before.is_none()) {
                    // It reads as zeroes already.
                    return self.end_piece(key, None);
                }
                let bytes = merge(piece, None);
                self.write_of(range, bytes)
            }
            Work::Zero => Operation::Zero { range },
            Work::Discard => Operation::Discard { range },
            Work::Read | Work::Status | Work::Changes(_) => unreachable!("not a write"),
        };
        self.start(Part::Whole(key), operation);
    }

    /// The write of whole blocks. Checksums cover what devices store, so that they find damage without a key.
    fn write_of(&self, range: BlockRange, plain: Bytes) -> Operation {
        let bytes = self.encryption.encrypt(range, plain);
        let checksums = range_checksums(self.volume, range, &bytes);
        Operation::Write {
            range,
            bytes,
            checksums,
        }
    }

    /// A partial block was read, so it is known what the piece must keep of it.
    fn before_read(&mut self, key: PieceKey, block: BlockRange, read: &ReadOutcome) {
        let piece = self.pieces.get_mut(key.0).expect("a piece waits for its reads");
        let held = matches!(read.blocks[0].content, Content::Data(_)).then(|| read.bytes[0].slice(..BLOCK_BYTES));
        piece.before.push((block, held));
        self.one_read_less(key, None);
    }

    fn before_failed(&mut self, key: PieceKey, error: OpError) {
        self.one_read_less(key, Some(error));
    }

    fn one_read_less(&mut self, key: PieceKey, error: Option<OpError>) {
        let piece = self.pieces.get_mut(key.0).expect("a piece waits for its reads");
        piece.reading -= 1;
        let (left, op) = (piece.reading, piece.op);
        if let Some(error) = error {
            let op = self.ops.get_mut(op.0).expect("an operation outlives its pieces");
            op.error.get_or_insert(volume_error(error));
        }
        if left > 0 {
            return;
        }
        if self.ops[op.0].error.is_some() {
            self.ops[op.0].undone.push(piece.span);
            return self.end_piece(key, None);
        }
        self.write_piece(key);
    }

    fn piece_done(&mut self, key: PieceKey, outcome: Outcome) {
        let piece = &self.pieces[key.0];
        let op = self.ops.get_mut(piece.op.0).expect("an operation outlives its pieces");
        match outcome {
            Outcome::Written | Outcome::Confirmed => {}
            Outcome::Blank(_) | Outcome::Skipped => panic!("a piece ended as {outcome:?}"),
            Outcome::Read(read) => op.read[piece.index] = trimmed(piece.span, read),
            Outcome::Listed(runs) => {
                let changed = runs.into_iter().map(|(count, kind)| (count, kind != Listed::Nothing));
                op.status[piece.index] = changed.collect();
            }
            Outcome::Status(runs) => op.status[piece.index] = runs,
        }
        self.end_piece(key, None);
    }

    /// A piece has ended: starts the pieces that waited for its blocks.
    fn end_piece(&mut self, key: PieceKey, error: Option<OpError>) {
        let piece = self.pieces.remove(key.0);
        let mut next = Vec::new();
        self.order
            .leave(Some(key), piece.span.blocks(), |piece| next.push(piece));
        let op = self.ops.get_mut(piece.op.0).expect("an operation outlives its pieces");
        op.active -= 1;
        if let Some(error) = error {
            op.undone.push(piece.span);
            op.error.get_or_insert(volume_error(error));
        }
        self.end_op(piece.op);
        for piece in next {
            self.start_piece(piece);
        }
    }

    /// Replies to the operation, if all its pieces have ended.
    fn end_op(&mut self, key: OpKey) {
        let op = &self.ops[key.0];
        if op.active > 0 || !op.is_split() {
            return;
        }
        let mut op = self.ops.remove(key.0);
        self.unsplit.retain(|other| *other != key);
        self.op_bytes -= op.permit_bytes;
        if self.parked.is_allowed
            && op.error == Some(VolumeError::NoSpace)
            && matches!(op.work, Work::Write(_) | Work::Zero | Work::Discard)
        {
            return self.parked.ops.push_back(op);
        }
        self.parked.has_found_space |= op.space_deadline.is_some() && op.error.is_none();
        let result = match (op.error, &op.work) {
            (Some(error), _) => Err(error),
            (None, Work::Read) if op.read.len() == 1 => Ok(VolumeReply::Read(op.read.swap_remove(0))),
            (None, Work::Read) => Ok(VolumeReply::Read(op.read.into_iter().flatten().collect())),
            (None, Work::Status | Work::Changes(_)) => {
                Ok(VolumeReply::BlockStatus(extents(op.start, op.end, &op.status)))
            }
            (None, _) => Ok(VolumeReply::Done),
        };
        self.reply(op.id, result);
    }
}

fn volume_error(error: OpError) -> VolumeError {
    match error {
        OpError::Fenced => VolumeError::Fenced,
        OpError::NoSpace => VolumeError::NoSpace,
        OpError::Damaged => VolumeError::Damaged,
        OpError::UsedUp => VolumeError::Gone(
            "its attachment has taken as many writes as it can, and the metadata servers have granted no other: can they be \
             reached?"
                .to_string(),
        ),
    }
}

#[cfg(test)]
mod tests;
