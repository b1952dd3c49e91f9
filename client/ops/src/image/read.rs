//! Reads the data to which the allocation tables of an image point.
//!
//! From a pipe, tables and data are read in file order. That works if each table precedes its data or follows it
//! closely, as in files written by Cairn and by `qemu-img convert`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::Read as _;

use super::input::needs_file;
use super::{Input, Sink, damaged, field};
use crate::Failure;
use crate::limits::{COMPRESSED_CLUSTER_BYTES_MAX, COPY_PIECE_BYTES, IMAGE_RUNS_MAX};

/// Reads up to `bytes_max` bytes of a raw image into `sink`, skipping holes. Returns the offset at which reading ended.
pub(super) fn read_raw(input: &mut Input, bytes_max: u64, sink: &mut impl Sink) -> Result<u64, Failure> {
    let mut offset = 0;
    loop {
        offset = input.skip_hole(offset).min(bytes_max);
        let count = COPY_PIECE_BYTES.min(bytes_max - offset);
        if input
            .length()
            .is_some_and(|length| offset + count < length && count > 0)
            && !sink.wants(offset..offset + count)
        {
            offset += count;
            continue;
        }
        let data = input.read_up_to(offset, count)?;
        if data.is_empty() {
            return Ok(offset);
        }
        let end = offset + data.len() as u64;
        sink.data(offset, data.into())?;
        sink.report_position(end);
        offset = end;
    }
}

/// A contiguous extent of image data, as described by an allocation table.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImageExtent {
    /// Byte offset of the extent in the image file.
    pub(super) file_offset: u64,
    /// Byte offset of the extent in the virtual disk.
    pub(super) offset: u64,
    /// Length of the extent in the virtual disk (uncompressed), in bytes.
    pub(super) length: u32,
    pub(super) encoding: ExtentEncoding,
}

/// The encoding of an extent in the image file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ExtentEncoding {
    Plain,
    /// Compressed with deflate; the value is the maximum compressed size in bytes.
    Deflate(u32),
    /// Compressed with zstd; the value is the maximum compressed size in bytes.
    Zstd(u32),
    /// A compressed VMDK grain: sector number, compressed length, and a zlib stream.
    Grain,
}

pub(super) struct Reader<'a, S> {
    input: Input,
    /// Size of the virtual disk, in bytes.
    size_bytes: u64,
    pub(super) sink: &'a mut S,
    /// The most recent extent queued for reading from the image file, kept so that an adjacent extent can be merged
    /// into the same read.
    last: Option<ImageExtent>,
    waiting: BinaryHeap<Reverse<ImageExtent>>,
}

impl<'a, S: Sink> Reader<'a, S> {
    pub(super) fn new(input: Input, size_bytes: u64, sink: &'a mut S) -> Self {
        Reader {
            input,
            size_bytes,
            sink,
            last: None,
            waiting: BinaryHeap::new(),
        }
    }

    /// Reads `bytes` bytes of an allocation table at file offset `place`. First reads the queued data extents that lie
    /// before the table, because a pipe could not seek back to them afterwards.
    pub(super) fn table(&mut self, place: u64, bytes: u64) -> Result<Vec<u8>, Failure> {
        self.read_before(self.input.length().map_or(place, |_| u64::MAX))?;
        self.input.read(place, bytes)
    }

    pub(super) fn add(&mut self, piece: ImageExtent) -> Result<(), Failure> {
        if !self.sink.wants(piece.offset..piece.offset + u64::from(piece.length)) {
            return Ok(());
        }
        match &mut self.last {
            Some(last) if last.is_followed_by(&piece) => last.length += piece.length,
            last => self.waiting.extend(last.replace(piece).map(Reverse)),
        }
        if self.waiting.len() > IMAGE_RUNS_MAX {
            Err(needs_file())
        } else {
            Ok(())
        }
    }

    pub(super) fn finish(mut self) -> Result<(), Failure> {
        self.read_before(u64::MAX)?;
        self.input.finish()
    }

    fn read_before(&mut self, place: u64) -> Result<(), Failure> {
        self.waiting.extend(self.last.take().map(Reverse));
        while self.waiting.peek().is_some_and(|next| next.0.file_offset < place)
            && let Some(Reverse(piece)) = self.waiting.pop()
        {
            let length = u64::from(piece.length);
            if piece.encoding == ExtentEncoding::Plain {
                for at in (0..length).step_by(COPY_PIECE_BYTES as usize) {
                    let data = self
                        .input
                        .read(piece.file_offset + at, COPY_PIECE_BYTES.min(length - at))?;
                    self.sink.data(piece.offset + at, data.into())?;
                }
            } else {
                let data = self.decompress(&piece)?;
                self.sink.data(piece.offset, data.into())?;
            }
            self.sink.report_position(piece.file_offset);
        }
        Ok(())
    }

    fn decompress(&mut self, piece: &ImageExtent) -> Result<Vec<u8>, Failure> {
        let mut data = Vec::new();
        let length = u64::from(piece.length);
        // The last cluster may extend past the end of the disk, and a stream must be read to its end to verify its
        // checksum. Other clusters get no such allowance: each 8-byte table entry could then cost megabytes of work.
        let is_last = piece.offset + length == self.size_bytes;
        let most = if is_last {
            COMPRESSED_CLUSTER_BYTES_MAX
        } else {
            length + 1
        };
        let (unpacked, is_short) = match piece.encoding {
            ExtentEncoding::Plain => unreachable!("the caller reads it"),
            ExtentEncoding::Deflate(bytes) | ExtentEncoding::Zstd(bytes) => {
                let packed = self.input.read_up_to(piece.file_offset, bytes.into())?;
                let unpacked = match piece.encoding {
                    ExtentEncoding::Zstd(_) => zstd::Decoder::with_buffer(&packed[..])
                        .and_then(|stream| stream.single_frame().take(most).read_to_end(&mut data)),
                    _ => flate2::bufread::DeflateDecoder::new(&packed[..])
                        .take(most)
                        .read_to_end(&mut data),
                };
                (unpacked, packed.len() < bytes as usize)
            }
            ExtentEncoding::Grain => {
                let marker = self.input.read(piece.file_offset, 12)?;
                let bytes = u64::from(u32::from_le_bytes(field(&marker, 8)));
                if u64::from_le_bytes(field(&marker, 0)) != piece.offset / 512 || bytes > COMPRESSED_CLUSTER_BYTES_MAX {
                    return Err(damaged("a VMDK grain table entry points to the wrong grain"));
                }
                let packed = self.input.read(piece.file_offset + 12, bytes)?;
                (
                    flate2::bufread::ZlibDecoder::new(&packed[..])
                        .take(most)
                        .read_to_end(&mut data),
                    false,
                )
            }
        };
        // A stream that was cut off at `most` has an unverified checksum.
        if unpacked.is_err() || !(length..most).contains(&(data.len() as u64)) {
            return Err(if is_short {
                super::truncated()
            } else {
                damaged("a compressed cluster can't be decompressed")
            });
        }
        data.truncate(length as usize);
        Ok(data)
    }
}

impl ImageExtent {
    fn is_followed_by(&self, next: &ImageExtent) -> bool {
        let length = u64::from(self.length);
        (self.encoding, next.encoding) == (ExtentEncoding::Plain, ExtentEncoding::Plain)
            && length < COPY_PIECE_BYTES
            && (self.file_offset + length, self.offset + length) == (next.file_offset, next.offset)
    }
}

/// Sorts `(file offset, first disk offset)` pairs of tables by file offset. Fails if a table is referenced twice.
pub(super) fn in_order(mut tables: Vec<(u64, u64)>) -> Result<Vec<(u64, u64)>, Failure> {
    tables.sort_unstable();
    // Otherwise a small file could make this read one table millions of times.
    match tables.is_sorted_by(|a, b| a.0 < b.0) {
        true => Ok(tables),
        false => Err(damaged("the same mapping table is referenced twice")),
    }
}
