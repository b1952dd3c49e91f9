//! Self-describing test data, which records where it belongs and which operation wrote it. The unit is the 512-byte
//! sector, so that partial-block writes can be distinguished.
//!
//! Each sector holds the volume (`u64`), the sector number (`u64`), the operation (`u32`) and a count (`u32`), followed
//! by 61 copies of a check word computed from these. As many of the copies as the count says are scrambled, which
//! decides how well the sector compresses.

use std::collections::BTreeSet;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::{BLOCK_BYTES, SECTOR_BYTES};
use cairn_testkit::rng::mix;

/// Number of sectors in a block.
pub const SECTORS_PER_BLOCK: usize = BLOCK_BYTES / SECTOR_BYTES;

/// Number of the operation that wrote a sector, unique within a test run. Zero means that the sector contains zeroes,
/// for whatever reason.
pub type Writer = u32;

/// A decoded block of test data: where it belongs, and which operations wrote its sectors.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Content {
    /// The volume that the block was written to.
    pub volume: VolumeId,
    /// Block number within the volume.
    pub block: u64,
    /// The writers of the non-zero sectors. There is at least one: a block of zeroes can't be decoded.
    pub writers: BTreeSet<Writer>,
    /// Whether each sector is zeroes. Zeroes do not identify their writer.
    pub zeroes: [bool; SECTORS_PER_BLOCK],
}

impl Content {
    /// Whether the block has zeroes wherever it overlaps the `count` sectors of its volume from `first` on.
    pub fn is_zero_in(&self, first: u64, count: u64) -> bool {
        let mut sectors = (self.block * SECTORS_PER_BLOCK as u64..).zip(self.zeroes);
        sectors.all(|(sector, is_zero)| is_zero || !(first..first + count).contains(&sector))
    }
}

/// The writer number that stands for zeroes.
pub const ZEROES: Writer = 0;

/// Number of check words in a sector. A sector in which all of them are scrambled is incompressible.
pub const CHECK_WORDS: u32 = 61;

const ZERO_SECTOR: [u8; SECTOR_BYTES] = [0; SECTOR_BYTES];

fn sector_content(volume: VolumeId, sector: u64, writer: Writer, scrambled: u32) -> [u8; SECTOR_BYTES] {
    let mut content = [0; SECTOR_BYTES];
    let operation = u64::from(scrambled) << 32 | u64::from(writer);
    let check = mix(volume.0 ^ mix(sector ^ mix(operation)));
    let noise = (0..scrambled).map(|i| mix(check ^ u64::from(i)));
    let words = [volume.0, sector, operation].into_iter().chain(noise);
    for (place, word) in content
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .zip(words.chain(std::iter::repeat(check)))
    {
        place.copy_from_slice(&word.to_le_bytes());
    }
    content
}

/// Returns the data that the operation `writer` writes, starting at `sector`.
pub fn fill(volume: VolumeId, sector: u64, sectors: usize, writer: Writer) -> Bytes {
    fill_scrambled(volume, sector, sectors, writer, 0)
}

/// Like [`fill`], with `scrambled` of each sector's [`CHECK_WORDS`] incompressible.
pub fn fill_scrambled(volume: VolumeId, sector: u64, sectors: usize, writer: Writer, scrambled: u32) -> Bytes {
    assert_ne!(writer, ZEROES, "operations are counted from one");
    let mut buf = BlockBuf::zeroed(sectors.div_ceil(SECTORS_PER_BLOCK));
    for (place, number) in buf
        .as_chunks_mut::<SECTOR_BYTES>()
        .0
        .iter_mut()
        .take(sectors)
        .zip(sector..)
    {
        place.copy_from_slice(&sector_content(volume, number, writer, scrambled));
    }
    buf.freeze().slice(..sectors * SECTOR_BYTES)
}

/// Returns the writer of a sector, or an error message if no operation wrote this content here.
pub fn writer_of(volume: VolumeId, sector: u64, content: &[u8]) -> Result<Writer, String> {
    assert_eq!(content.len(), SECTOR_BYTES, "a sector");
    if content == ZERO_SECTOR {
        return Ok(ZEROES);
    }
    let word = |i: usize| u64::from_le_bytes(content[i * 8..i * 8 + 8].try_into().expect("eight bytes"));
    let writer = word(2) as Writer;
    let scrambled = (word(2) >> 32) as u32;
    if writer != ZEROES && content == sector_content(volume, sector, writer, scrambled) {
        return Ok(writer);
    }
    Err(format!(
        "sector {sector} of volume {volume} holds what nobody wrote there: it says volume {}, sector {}, operation {}, \
         check {:016x} … {:016x}",
        word(0),
        word(1),
        writer,
        word(3),
        word(63),
    ))
}

/// Like `writer_of`, at the location that the sector itself names. Also returns that sector number.
pub fn writer_anywhere(content: &[u8]) -> Result<(Writer, u64), String> {
    let word = |i: usize| u64::from_le_bytes(content[i * 8..i * 8 + 8].try_into().expect("eight bytes"));
    Ok((writer_of(VolumeId(word(0)), word(1), content)?, word(1)))
}

/// Like `writer_of`, for a clone. `line` has the clone first, then the volumes that it descends from.
pub fn writer_in(line: &[VolumeId], sector: u64, content: &[u8]) -> Result<Writer, String> {
    let named = line.iter().find(|volume| content.starts_with(&volume.0.to_le_bytes()));
    writer_of(*named.unwrap_or(&line[0]), sector, content)
}

/// Decodes a block's location and writers, if all its sectors were written to the same block. Returns `None` if a
/// sector belongs to no volume, or if all are zeroes.
pub fn content_of(block: &[u8; BLOCK_BYTES]) -> Option<Content> {
    let mut content: Option<Content> = None;
    for (i, sector) in block.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
        if *sector == ZERO_SECTOR {
            continue;
        }
        let word = |i: usize| u64::from_le_bytes(sector[i * 8..i * 8 + 8].try_into().expect("eight bytes"));
        let volume = VolumeId(word(0));
        let number = word(1);
        let first = number.checked_sub(i as u64)?;
        let writer = writer_of(volume, number, sector).ok()?;
        let known = content.get_or_insert(Content {
            volume,
            block: first / SECTORS_PER_BLOCK as u64,
            writers: BTreeSet::new(),
            zeroes: [true; SECTORS_PER_BLOCK],
        });
        if known.volume != volume || known.block * SECTORS_PER_BLOCK as u64 != first {
            return None;
        }
        known.writers.insert(writer);
        known.zeroes[i] = false;
    }
    content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sector_pattern_identifies_writer_and_location() {
        let content = fill(VolumeId(3), 17, 9, 5);
        assert_eq!(content.len(), 9 * SECTOR_BYTES);
        for (sector, number) in content.as_chunks::<SECTOR_BYTES>().0.iter().zip(17..) {
            assert_eq!(writer_of(VolumeId(3), number, sector), Ok(5));
        }
        let first = &content[..SECTOR_BYTES];
        assert!(writer_of(VolumeId(3), 18, first).is_err(), "misplaced");
        assert!(writer_of(VolumeId(4), 17, first).is_err(), "of another volume");
        let mut torn = first.to_vec();
        torn[511] ^= 1;
        assert!(writer_of(VolumeId(3), 17, &torn).is_err(), "damaged");
        assert_eq!(writer_of(VolumeId(3), 17, &ZERO_SECTOR), Ok(ZEROES));
        let mut block: [u8; BLOCK_BYTES] = fill(VolumeId(3), 16, 8, 5)[..].try_into().unwrap();
        block[..SECTOR_BYTES].fill(0);
        block[SECTOR_BYTES..2 * SECTOR_BYTES].copy_from_slice(&sector_content(VolumeId(3), 17, 6, 30));
        let content = content_of(&block).unwrap();
        assert_eq!((content.volume, content.block), (VolumeId(3), 2));
        assert_eq!(content.writers, BTreeSet::from([5, 6]));
        block[4000] ^= 1;
        assert_eq!((content_of(&block), content_of(&[0; BLOCK_BYTES])), (None, None));
    }
}
