//! Reads the content of raw and qcow2 images.
//!
//! From a pipe, the parts of a qcow2 file are read in the order of the file. That works if each table stands before
//! its data or shortly behind it, as in the files of Cairn and of `qemu-img convert`.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Buf as _;
use cairn_proto::units::ByteSize;
use miniz_oxide::inflate::decompress_slice_iter_to_slice as inflate;

use super::header::{COMPRESSED, OFFSET, USED_ONCE, ZEROES, l1_entries};
use super::input::needs_file;
use super::{Header, Input, Sink, damaged};
use crate::failure::Failure;
use crate::limits::{COPY_PIECE_BYTES, IMAGE_RUNS_MAX};

/// Reads a raw image of at most `bytes_max`, and skips its holes.
pub(crate) fn read_raw(mut input: Input, bytes_max: u64, sink: &mut impl Sink) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        offset = input.skip_hole(offset);
        let data = input.read_up_to(offset, COPY_PIECE_BYTES)?;
        let end = offset + data.len() as u64;
        if end > bytes_max {
            return Err(
                Failure::usage(format!("the image has more than {}", ByteSize(bytes_max)))
                    .hint("Give a larger --size."),
            );
        }
        if data.is_empty() {
            return Ok(());
        }
        sink.data(offset, data.into())?;
        sink.reached(end);
        offset = end;
    }
}

/// Reads what a qcow2 file has itself, without its backing file.
pub(crate) fn read_qcow2(mut input: Input, header: Header, sink: &mut impl Sink) -> Result<(), Failure> {
    assert!(!header.needs_qemu, "only qemu-img reads {header:?}");
    let l1 = input.read(header.l1_offset, l1_entries(header.size_bytes, header.cluster_bits) * 8)?;
    let mut tables = Vec::new();
    for (entry, index) in entries(&l1).zip(0u64..) {
        let offset = index << (2 * header.cluster_bits - 3);
        tables.extend(header.place(entry)?.map(|place| (place, offset)));
    }
    tables.sort_unstable();
    // Otherwise a small file could make this read one table millions of times.
    if !tables.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(damaged("it uses an L2 table twice"));
    }
    let mut reader = Reader {
        input,
        header,
        sink,
        waiting: BinaryHeap::new(),
    };
    for (place, offset) in tables {
        let is_pipe = reader.input.length().is_none();
        reader.read_data_before(if is_pipe { place } else { u64::MAX })?;
        reader.read_table(place, offset)?;
    }
    reader.read_data_before(u64::MAX)?;
    reader.input.finish()
}

/// Data that a table has named.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Piece {
    /// In the file.
    place: u64,
    /// In the disk.
    offset: u64,
    /// In the disk.
    length: u32,
    /// The most bytes that it has in the file; 0 if it is not compressed.
    compressed_bytes: u32,
}

struct Reader<'a, S> {
    input: Input,
    header: Header,
    sink: &'a mut S,
    waiting: BinaryHeap<Reverse<Piece>>,
}

impl<S: Sink> Reader<'_, S> {
    fn read_table(&mut self, place: u64, first: u64) -> Result<(), Failure> {
        let Header {
            size_bytes,
            cluster_bits,
            ..
        } = self.header;
        let table = self.input.read(place, 1 << cluster_bits)?;
        let mut pieces: Vec<Piece> = Vec::new();
        for (entry, offset) in entries(&table).zip((first..size_bytes).step_by(1 << cluster_bits)) {
            let length = (size_bytes - offset).min(1 << cluster_bits) as u32;
            if entry & COMPRESSED != 0 {
                let (fields, place_bits) = (entry % COMPRESSED, 70 - cluster_bits);
                let (sectors, place) = ((fields >> place_bits) + 1, fields % (1 << place_bits));
                pieces.push(Piece {
                    place,
                    offset,
                    length,
                    compressed_bytes: (sectors * 512 - place % 512) as u32,
                });
            } else if entry & ZEROES != 0 {
                self.sink.zeroes(offset, length.into())?;
            } else if let Some(place) = self.header.place(entry)? {
                match pieces.last_mut() {
                    Some(last) if last.goes_on_at(place, offset) => last.length += length,
                    _ => pieces.push(Piece {
                        place,
                        offset,
                        length,
                        compressed_bytes: 0,
                    }),
                }
            }
        }
        if self.waiting.len() + pieces.len() > IMAGE_RUNS_MAX {
            return Err(needs_file());
        }
        self.waiting.extend(pieces.into_iter().map(Reverse));
        Ok(())
    }

    fn read_data_before(&mut self, place: u64) -> Result<(), Failure> {
        while self.waiting.peek().is_some_and(|next| next.0.place < place)
            && let Some(Reverse(piece)) = self.waiting.pop()
        {
            let data = match piece.compressed_bytes {
                0 => self.input.read(piece.place, piece.length.into())?,
                _ => self.unpack(&piece)?,
            };
            self.sink.data(piece.offset, data.into())?;
            self.sink.reached(piece.place);
        }
        Ok(())
    }

    fn unpack(&mut self, piece: &Piece) -> Result<Vec<u8>, Failure> {
        let packed = self.input.read_up_to(piece.place, piece.compressed_bytes.into())?;
        let mut cluster = vec![0; 1 << self.header.cluster_bits];
        if inflate(&mut cluster, std::iter::once(&packed[..]), false, true) != Ok(cluster.len()) {
            return Err(damaged("a compressed cluster can't be unpacked"));
        }
        cluster.truncate(piece.length as usize);
        Ok(cluster)
    }
}

impl Piece {
    fn goes_on_at(&self, place: u64, offset: u64) -> bool {
        let length = u64::from(self.length);
        self.compressed_bytes == 0
            && length < COPY_PIECE_BYTES
            && (self.place + length, self.offset + length) == (place, offset)
    }
}

impl Header {
    /// Where the cluster of a table's entry stands in the file, if it has one.
    fn place(&self, entry: u64) -> Result<Option<u64>, Failure> {
        let place = entry & !USED_ONCE;
        if place > OFFSET || !place.is_multiple_of(1 << self.cluster_bits) {
            return Err(damaged("a table has an impossible entry"));
        }
        Ok((place != 0).then_some(place))
    }
}

fn entries(mut table: &[u8]) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || table.try_get_u64().ok())
}
