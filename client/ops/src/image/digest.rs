//! A checksum of a whole disk that can be updated incrementally: the sum of the hashes of all non-zero sectors.
//!
//! The checksum does not depend on the image format or on the order in which sectors are read. It detects accidental
//! corruption, not deliberate tampering.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};

use cairn_proto::limits::SECTOR_BYTES;

/// Additive checksum of a disk, or of parts of a disk. The default value is the checksum of an all-zero disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Digest(pub(super) u64);

impl Digest {
    /// Computes the digest of `data` at the sector-aligned disk offset `offset`. A partial last sector is padded with
    /// zeroes.
    pub(crate) fn of(offset: u64, data: &[u8]) -> Digest {
        assert!(
            offset.is_multiple_of(SECTOR_BYTES as u64),
            "data begins at byte {offset}"
        );
        let zeroes = [0; SECTOR_BYTES];
        let sectors = data.chunks(SECTOR_BYTES).zip(offset / SECTOR_BYTES as u64..);
        let hashes = sectors
            .filter(|(sector, _)| **sector != zeroes[..sector.len()])
            .map(|(sector, number)| {
                let mut crc = crc32fast::Hasher::new();
                crc.update(sector);
                crc.update(&zeroes[sector.len()..]);
                mix(mix(number) ^ u64::from(crc.finalize()) ^ 1 << 32)
            });
        Digest(hashes.fold(0, u64::wrapping_add))
    }

    /// Parses the hexadecimal form that [`Display`](fmt::Display) writes.
    pub(crate) fn parse(text: &str) -> Option<Digest> {
        u64::from_str_radix(text, 16).ok().map(Digest)
    }
}

/// Mixes the bits of `word` with the finalizer of SplitMix64.
fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

impl Add for Digest {
    type Output = Digest;

    fn add(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_add(other.0))
    }
}

impl AddAssign for Digest {
    fn add_assign(&mut self, other: Digest) {
        *self = *self + other;
    }
}

impl Sub for Digest {
    type Output = Digest;

    fn sub(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_sub(other.0))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
