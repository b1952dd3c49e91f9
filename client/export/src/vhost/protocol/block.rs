//! What the buffers of a virtio-blk request mean: a header of 16 bytes, the data, and one byte of status. The guest may
//! cut them into segments anywhere.

use cairn_client::volume::api::{OP_BYTES_MAX, VolumeOp};
use cairn_proto::buffer::BlockBuf;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::BLOCK_BYTES;

use super::limits::{CONFIG_BYTES_MAX, RANGE_SECTORS_MAX, RINGS_MAX, SEGMENT_BYTES_MAX, SEGMENTS_MAX};
use super::memory::{Fault, GuestMemory, Memory};
use super::ring::{Broken, Chain, Segment};

const SECTOR_BYTES: u64 = 512;
const HEADER_BYTES: u64 = 16;
const RANGE_BYTES: u64 = 16;
const SERIAL_BYTES: usize = 20;

const READ: u32 = 0;
const WRITE: u32 = 1;
const FLUSH: u32 = 4;
const GET_ID: u32 = 8;
const DISCARD: u32 = 11;
const WRITE_ZEROES: u32 = 13;
const MAY_UNMAP: u32 = 1;

/// The volume behind a device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Disk {
    /// Its id. Guests see it as the serial number `cairn-ID`.
    pub volume: VolumeId,
    /// Its size in bytes.
    pub bytes: u64,
}

/// How a request has ended, as the guest reads it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Status {
    Done = 0,
    IoError = 1,
    Unsupported = 2,
}

impl From<Fault> for Status {
    fn from(_: Fault) -> Status {
        Status::IoError
    }
}

/// What a request asks for.
pub(super) enum Request {
    Op(VolumeOp),
    Serial,
}

impl Disk {
    /// `struct virtio_blk_config`.
    pub(super) fn config(&self) -> [u8; CONFIG_BYTES_MAX] {
        let sectors_of_block = (BLOCK_BYTES as u64 / SECTOR_BYTES) as u32;
        let mut config = [0; CONFIG_BYTES_MAX];
        let mut put = |offset: usize, bytes: &[u8]| config[offset..][..bytes.len()].copy_from_slice(bytes);
        put(0, &(self.bytes / SECTOR_BYTES).to_le_bytes());
        put(8, &SEGMENT_BYTES_MAX.to_le_bytes());
        put(12, &SEGMENTS_MAX.to_le_bytes());
        put(20, &(SECTOR_BYTES as u32).to_le_bytes());
        // The physical block, and the smallest request that needs no read.
        put(24, &[sectors_of_block.ilog2() as u8]);
        put(26, &(sectors_of_block as u16).to_le_bytes());
        put(34, &(RINGS_MAX as u16).to_le_bytes());
        // Discard: sectors, ranges, alignment. Write zeroes: sectors, ranges, may unmap.
        let ranges = [RANGE_SECTORS_MAX, 1, sectors_of_block, RANGE_SECTORS_MAX, 1, 1];
        put(36, ranges.map(u32::to_le_bytes).as_flattened());
        config
    }

    /// As much of the serial number as the request has room for.
    pub(super) fn serial(&self, chain: &Chain) -> Vec<u8> {
        let mut serial = format!("cairn-{}", self.volume.0).into_bytes();
        serial.resize((length(&chain.writable) - 1).min(SERIAL_BYTES as u64) as usize, 0);
        serial
    }
}

fn length(segments: &[Segment]) -> u64 {
    segments.iter().map(|segment| u64::from(segment.bytes)).sum()
}

/// The address of the status. A request without one can't be answered.
pub(super) fn status_address(chain: &Chain) -> Result<u64, Broken> {
    let last = chain.writable.iter().rfind(|segment| segment.bytes > 0);
    last.map(|segment| segment.address + u64::from(segment.bytes) - 1)
        .ok_or(Broken("a request has no room for its status"))
}

/// Reads a request that has a status. A write's data is copied now: the guest may change it at any time, and each
/// device must get the same bytes (rule 1).
pub(super) fn parse<M: Memory>(memory: &GuestMemory<M>, chain: &Chain) -> Result<Request, Status> {
    let header = fields(memory, chain, 0)?;
    let (kind, sector) = (header as u32, (header >> 64) as u64);
    let offset_of = |sector: u64| sector.checked_mul(SECTOR_BYTES).ok_or(Status::IoError);
    let sent = length(&chain.readable) - HEADER_BYTES;
    let op = match kind {
        READ => VolumeOp::Read {
            offset: offset_of(sector)?,
            length: data_length(length(&chain.writable) - 1)?,
        },
        WRITE => {
            let (offset, bytes) = (offset_of(sector)?, data_length(sent)? as usize);
            let mut buffer = BlockBuf::to_be_filled(bytes.div_ceil(BLOCK_BYTES));
            gather(memory, &chain.readable, HEADER_BYTES, &mut buffer[..bytes])?;
            let mut data = buffer.freeze();
            data.truncate(bytes);
            VolumeOp::Write { offset, data }
        }
        FLUSH => VolumeOp::Flush,
        GET_ID => return Ok(Request::Serial),
        DISCARD | WRITE_ZEROES if sent == RANGE_BYTES => {
            let raw = fields(memory, chain, HEADER_BYTES)?;
            let (offset, length) = (offset_of(raw as u64)?, u64::from((raw >> 64) as u32) * SECTOR_BYTES);
            match (kind, (raw >> 96) as u32) {
                (DISCARD, 0) => VolumeOp::Discard { offset, length },
                (WRITE_ZEROES, flags @ (0 | MAY_UNMAP)) => VolumeOp::WriteZeroes {
                    offset,
                    length,
                    may_discard: flags == MAY_UNMAP,
                },
                _ => return Err(Status::Unsupported),
            }
        }
        _ => return Err(Status::Unsupported),
    };
    Ok(Request::Op(op))
}

/// Sixteen bytes that the guest has sent, as one little-endian number.
fn fields<M: Memory>(memory: &GuestMemory<M>, chain: &Chain, skip: u64) -> Result<u128, Fault> {
    let mut raw = [0; 16];
    gather(memory, &chain.readable, skip, &mut raw)?;
    Ok(u128::from_le_bytes(raw))
}

fn data_length(bytes: u64) -> Result<u32, Status> {
    let is_valid = bytes.is_multiple_of(SECTOR_BYTES) && (1..=OP_BYTES_MAX.into()).contains(&bytes);
    is_valid.then_some(bytes as u32).ok_or(Status::IoError)
}

fn gather<M: Memory>(
    memory: &GuestMemory<M>,
    segments: &[Segment],
    mut skip: u64,
    mut into: &mut [u8],
) -> Result<(), Fault> {
    for segment in segments {
        let skipped = skip.min(segment.bytes.into());
        let count = (u64::from(segment.bytes) - skipped).min(into.len() as u64);
        let (part, rest) = into.split_at_mut(count as usize);
        memory.read(segment.address + skipped, part)?;
        (skip, into) = (skip - skipped, rest);
    }
    into.is_empty().then_some(()).ok_or(Fault)
}

/// Copies the pieces into the writable buffers. Returns their length.
pub(super) fn scatter<M: Memory>(
    memory: &GuestMemory<M>,
    chain: &Chain,
    pieces: &[impl AsRef<[u8]>],
) -> Result<u32, Fault> {
    let mut segments = chain.writable.iter();
    let (mut address, mut room, mut written) = (0, 0, 0);
    for piece in pieces {
        let mut piece = piece.as_ref();
        while !piece.is_empty() {
            if room == 0 {
                let segment = segments.next().ok_or(Fault)?;
                (address, room) = (segment.address, segment.bytes as usize);
            }
            let (part, rest) = piece.split_at(room.min(piece.len()));
            memory.write(address, part)?;
            (address, room, written) = (address + part.len() as u64, room - part.len(), written + part.len());
            piece = rest;
        }
    }
    Ok(written as u32)
}
