//! Encoding of simple and structured NBD replies.

use bytes::{BufMut, Bytes};
use cairn_client::volume::api::{StatusExtent, VolumeError, VolumeReply};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::outbox::Outbox;

use super::contexts::Context;
use super::wire::{Errno, SIMPLE_REPLY_MAGIC, STRUCTURED_REPLY_MAGIC, chunk};

/// The fields of a request that are kept in order to build its reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyShape {
    Read {
        cookie: u64,
        offset: u64,
        length: u32,
        unfragmented: bool,
    },
    BlockStatus(StatusShape),
    Done {
        cookie: u64,
    },
}

/// State for building a block status reply, which has one NBD reply chunk per selected metadata context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StatusShape {
    pub(super) cookie: u64,
    pub(super) offset: u64,
    pub(super) length: u32,
    pub(super) single_extent: bool,
    /// Index of the metadata context whose reply chunk is sent next.
    pub(super) context: usize,
}

impl ReplyShape {
    pub(super) fn cookie(&self) -> u64 {
        match self {
            ReplyShape::Read { cookie, .. }
            | ReplyShape::BlockStatus(StatusShape { cookie, .. })
            | ReplyShape::Done { cookie } => *cookie,
        }
    }
}

/// Encodes replies in the negotiated format, simple or structured.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyEncoder {
    pub(super) structured: bool,
}

impl ReplyEncoder {
    /// Queues the reply to a request. Panics if `result` does not match the request, which would be a bug in the volume
    /// layer.
    pub(super) fn reply(self, out: &mut Outbox, shape: ReplyShape, result: Result<VolumeReply, VolumeError>) {
        match (shape, result) {
            (_, Err(error)) => self.error(out, shape.cookie(), errno(&error), &error.to_string()),
            (ReplyShape::Done { cookie }, Ok(VolumeReply::Done)) => self.done(out, cookie),
            (
                ReplyShape::Read {
                    cookie,
                    offset,
                    length,
                    unfragmented,
                },
                Ok(VolumeReply::Read(pieces)),
            ) => {
                let got: usize = pieces.iter().map(Bytes::len).sum();
                assert_eq!(got, length as usize, "a read of {length} bytes at {offset} gave {got}");
                if self.structured {
                    read_chunks(out, cookie, offset, pieces, unfragmented);
                } else {
                    put_simple(out, 0, cookie);
                    pieces.into_iter().for_each(|piece| out.push(piece));
                }
            }
            (shape, Ok(result)) => panic!("{shape:?} was answered with {result:?}"),
        }
    }

    /// Queues a success reply without data.
    pub(super) fn done(self, out: &mut Outbox, cookie: u64) {
        if self.structured {
            put_chunk(out, chunk::FLAG_DONE, chunk::NONE, cookie, 0, &[]);
        } else {
            put_simple(out, 0, cookie);
        }
    }

    pub(super) fn error(self, out: &mut Outbox, cookie: u64, errno: Errno, message: &str) {
        if !self.structured {
            return put_simple(out, errno as u32, cookie);
        }
        let message = message.as_bytes();
        let message = &message[..message.len().min(super::limits::STRING_BYTES_MAX)];
        let mut head = Vec::with_capacity(6 + message.len());
        head.put_u32(errno as u32);
        head.put_u16(message.len() as u16);
        head.put_slice(message);
        put_chunk(out, chunk::FLAG_DONE, chunk::ERROR, cookie, head.len(), &head);
    }
}

fn errno(error: &VolumeError) -> Errno {
    match error {
        VolumeError::Invalid(_) => Errno::Invalid,
        VolumeError::NoSpace => Errno::NoSpace,
        // Not `ESHUTDOWN`: after that error the client may reconnect and take the volume from its new holder.
        VolumeError::Fenced | VolumeError::Lost(_) | VolumeError::Gone(_) | VolumeError::Damaged => Errno::Io,
        VolumeError::Shutdown => Errno::Shutdown,
    }
}

fn put_simple(out: &mut Outbox, errno: u32, cookie: u64) {
    let mut head = [0; 16];
    head[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
    head[4..8].copy_from_slice(&errno.to_be_bytes());
    head[8..].copy_from_slice(&cookie.to_be_bytes());
    out.push_small(&head);
}

/// Queues the header of a structured reply chunk and `head`, the start of its payload. The caller must queue the rest
/// of the `length` payload bytes.
fn put_chunk(out: &mut Outbox, flags: u16, kind: u16, cookie: u64, length: usize, head: &[u8]) {
    let mut header = [0; 20];
    header[..4].copy_from_slice(&STRUCTURED_REPLY_MAGIC.to_be_bytes());
    header[4..6].copy_from_slice(&flags.to_be_bytes());
    header[6..8].copy_from_slice(&kind.to_be_bytes());
    header[8..16].copy_from_slice(&cookie.to_be_bytes());
    header[16..].copy_from_slice(&(length as u32).to_be_bytes());
    out.push_small(&header);
    out.push_small(head);
}

/// Queues a structured read reply. All-zero buffers are sent as holes, unless `unfragmented` requires a single chunk.
/// The zero check is cheap compared with sending, because it stops at the first non-zero block of each buffer.
fn read_chunks(out: &mut Outbox, cookie: u64, mut offset: u64, pieces: Vec<Bytes>, unfragmented: bool) {
    let mut runs: Vec<(bool, usize, Vec<Bytes>)> = Vec::with_capacity(1);
    for piece in pieces.into_iter().filter(|piece| !piece.is_empty()) {
        let hole = !unfragmented && piece.len() >= BLOCK_BYTES && is_zero(&piece);
        match runs.last_mut() {
            Some((last, length, run)) if *last == hole => {
                *length += piece.len();
                run.push(piece);
            }
            _ => runs.push((hole, piece.len(), vec![piece])),
        }
    }
    let last = runs.len() - 1;
    for (index, (hole, length, run)) in runs.into_iter().enumerate() {
        let flags = if index == last { chunk::FLAG_DONE } else { 0 };
        if hole {
            let mut head = [0; 12];
            head[..8].copy_from_slice(&offset.to_be_bytes());
            head[8..].copy_from_slice(&(length as u32).to_be_bytes());
            put_chunk(out, flags, chunk::OFFSET_HOLE, cookie, head.len(), &head);
        } else {
            put_chunk(
                out,
                flags,
                chunk::OFFSET_DATA,
                cookie,
                8 + length,
                &offset.to_be_bytes(),
            );
            run.into_iter().for_each(|piece| out.push(piece));
        }
        offset += length as u64;
    }
}

fn is_zero(bytes: &[u8]) -> bool {
    const ZEROES: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    bytes.chunks(BLOCK_BYTES).all(|block| *block == ZEROES[..block.len()])
}

/// Queues the block status chunk for one context. Merges adjacent extents of the same kind, and truncates the last
/// extent at the end of the request.
pub(super) fn block_status(out: &mut Outbox, shape: StatusShape, contexts: &[Context], extents: &[StatusExtent]) {
    let StatusShape {
        cookie,
        length,
        single_extent: one,
        context,
        ..
    } = shape;
    let mut merged: Vec<(u32, bool)> = Vec::new();
    let mut left = length;
    for extent in extents {
        assert!(extent.length > 0, "an empty extent in {extents:?}");
        let length = u32::try_from(extent.length).unwrap_or(u32::MAX).min(left);
        if length == 0 {
            break;
        }
        left -= length;
        match merged.last_mut() {
            Some((run, data)) if *data == extent.data => *run += length,
            Some(_) if one => break,
            _ => merged.push((length, extent.data)),
        }
    }
    assert!(!merged.is_empty(), "a block status of {length} bytes without an extent");
    let mut payload = Vec::with_capacity(4 + merged.len() * 8);
    payload.put_u32(context as u32 + 1);
    for (length, data) in merged {
        payload.put_u32(length);
        payload.put_u32(contexts[context].flags(data));
    }
    put_chunk(
        out,
        if context + 1 == contexts.len() {
            chunk::FLAG_DONE
        } else {
            0
        },
        chunk::BLOCK_STATUS,
        cookie,
        payload.len(),
        &payload,
    );
}
