//! Reads the tables of a qcow2 file. `docs/interop/qcow2.rst` of QEMU specifies the format.

use super::header::{COMPRESSED, OFFSET, USED_ONCE, ZEROES};
use super::read::{ExtentEncoding, ImageExtent, Reader, in_order};
use super::{Header, Sink, damaged, field};
use crate::Failure;

/// Number of subclusters per cluster in a qcow2 file with extended L2 entries.
const SUBCLUSTERS: u64 = 32;

impl Header {
    /// Passes the content of the qcow2 file itself, without its backing file, to `reader`.
    pub(super) fn read_data(&self, reader: &mut Reader<'_, impl Sink>) -> Result<(), Failure> {
        let span = self.table_span();
        let l1 = reader.table(self.l1_offset, self.size_bytes.div_ceil(span) * 8)?;
        let mut tables = Vec::new();
        for (entry, index) in l1.chunks(8).zip(0..) {
            let place = self.cluster_offset(u64::from_be_bytes(field(entry, 0)))?;
            tables.extend(place.map(|place| (place, index * span)));
        }
        for (place, first) in in_order(tables)? {
            if !reader.sink.wants(first..first + span) {
                continue;
            }
            let table = reader.table(place, 1 << self.cluster_bits)?;
            let offsets = (first..self.size_bytes).step_by(1 << self.cluster_bits);
            for (entry, offset) in table.chunks(self.entry_bytes()).zip(offsets) {
                self.read_cluster(reader, entry, offset)?;
            }
        }
        Ok(())
    }

    fn read_cluster(&self, reader: &mut Reader<'_, impl Sink>, entry: &[u8], offset: u64) -> Result<(), Failure> {
        let word = u64::from_be_bytes(field(entry, 0));
        let cluster = 1 << self.cluster_bits;
        let piece = |place, offset: u64, length: u64, stored| ImageExtent {
            file_offset: place,
            offset,
            length: length.min(self.size_bytes - offset) as u32,
            encoding: stored,
        };
        if word & COMPRESSED != 0 {
            let fields = word % COMPRESSED;
            let place_bits = 70 - self.cluster_bits;
            let sectors = (fields >> place_bits) + 1;
            let place = fields % (1 << place_bits);
            let bytes = (sectors * 512 - place % 512) as u32;
            let stored = if self.has_zstd {
                ExtentEncoding::Zstd(bytes)
            } else {
                ExtentEncoding::Deflate(bytes)
            };
            return reader.add(piece(place, offset, cluster, stored));
        }
        let place = self.cluster_offset(word & !ZEROES)?;
        // Each subcluster has one bit in `data` (allocated) and one in `zeroes` (reads as zeroes).
        let (parts, data, zeroes) = match self.has_subclusters {
            true => (
                SUBCLUSTERS,
                u32::from_be_bytes(field(entry, 12)),
                u32::from_be_bytes(field(entry, 8)),
            ),
            false => (
                1,
                u32::from(place.is_some() && word & ZEROES == 0),
                (word & ZEROES) as u32,
            ),
        };
        if data & zeroes != 0 || (data != 0 && place.is_none()) {
            return Err(damaged("invalid entry in a qcow2 mapping table"));
        }
        let length = cluster / parts;
        for (at, part) in (0..cluster.min(self.size_bytes - offset))
            .step_by(length as usize)
            .zip(0..)
        {
            let piece = piece(place.unwrap_or(0) + at, offset + at, length, ExtentEncoding::Plain);
            if data >> part & 1 == 1 {
                reader.add(piece)?;
            } else if zeroes >> part & 1 == 1 {
                reader.sink.zeroes(piece.offset, piece.length.into())?;
            }
        }
        Ok(())
    }

    /// Returns the file offset of the cluster that an L1 or L2 entry points to; `None` if it is unallocated.
    fn cluster_offset(&self, entry: u64) -> Result<Option<u64>, Failure> {
        let place = entry & !USED_ONCE;
        if place > OFFSET || !place.is_multiple_of(1 << self.cluster_bits) {
            return Err(damaged("invalid entry in a qcow2 mapping table"));
        }
        Ok((place != 0).then_some(place))
    }
}
