//! The superblock: who a device is and where things are on it. Three copies; the layout is in DESIGN.md, "Superblock".

use std::fmt;

use bytes::Bytes;
use cairn_proto::buffer::BlockBuf;
use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::disk::{DeviceBlock, DiskGeometry};
use cairn_proto::ids::{ClusterId, DeviceId, DeviceUuid, Incarnation};
use cairn_proto::level::{FEATURE_LEVEL, Level, LevelError};
use cairn_proto::limits::BLOCK_BYTES;

use super::crc;
use crate::store::limits::{DEVICE_BLOCKS_MAX, DEVICE_BLOCKS_MIN};

/// The first eight bytes of every copy.
pub const MAGIC: [u8; 8] = *b"CAIRNDEV";
/// The format this version writes, and the newest it reads.
pub const FORMAT: u16 = 1;
/// Blocks at the start of a device that [`probe`] wants to see.
pub const PROBE_BLOCKS: u32 = 4;
/// Blocks at either end of a device that must be zero for it to be blank (1 MiB): file systems and RAID keep what they
/// are known by in there.
pub const EDGE_BLOCKS: u64 = 256;
/// The two checkpoint headers, by slot.
pub const CHECKPOINT_PLACES: [DeviceBlock; 2] = [DeviceBlock(2), DeviceBlock(3)];
/// The first block that is allocated.
pub const SPACE_START: u64 = 4;

const CRC_FIELD: usize = 12;

/// The first eight bytes of a mark.
const MARK_MAGIC: [u8; 8] = *b"CAIRNFMT";
/// Bytes of a mark that count: one sector, so that it is there or not, whatever stood in the block.
const MARK_BYTES: usize = 512;
const _: () = assert!(FEATURE_LEVEL.0 <= u64::BITS, "each level has a feature bit");
/// Read-only-compatible features that this version knows: none yet.
const RO_COMPAT_KNOWN: u64 = 0;

/// Who a device is: written when it is formatted, the same until it is formatted again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its UUID and incarnation.
    pub device: DeviceId,
    /// How the checksums of its blocks are computed.
    pub checksum: ChecksumAlgorithm,
    /// The blocks it uses, from its start.
    pub blocks: u64,
    /// Random writes of a block that it took each second; 0 if it was not measured.
    pub iops: u32,
}

/// The end of a device that its store does not use. Its `Display` says why, and what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unused {
    /// Blocks that are used.
    used: u64,
    /// Blocks of the device.
    blocks: u64,
}

impl Unused {
    /// What is left over of a device that has this identity, or is yet to be formatted; `None` if all is used.
    pub fn of(geometry: DiskGeometry, identity: Option<Identity>) -> Option<Unused> {
        let blocks = geometry.blocks;
        let used = identity.map_or(DEVICE_BLOCKS_MAX, |identity| identity.blocks);
        (used < blocks).then_some(Unused { used, blocks })
    }

    /// How much it is.
    pub fn bytes(&self) -> u64 {
        (self.blocks - self.used) * BLOCK_BYTES as u64
    }
}

impl fmt::Display for Unused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.used {
            DEVICE_BLOCKS_MAX => "a device holds just under 256 TiB at the most. Split it into partitions",
            _ => "it has grown since it was formatted. Drain it and format it again",
        };
        let size = cairn_proto::units::ByteSize(self.bytes());
        write!(f, "the last {size} of the device are not used: {why} to use all of it")
    }
}

/// One copy of the superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// Who the device is.
    pub identity: Identity,
    /// Which copy: 0 at block 0, 1 at block 1, 2 at the last block.
    pub copy: u8,
    /// Grows each time the copies are rewritten; the highest valid one counts.
    pub sequence: u64,
    /// Features that older versions may ignore.
    pub compat: u64,
    /// Features that older versions may ignore when they only read.
    pub ro_compat: u64,
    /// Features without which the device can't be understood: a bit for each level after the first.
    pub incompat: u64,
}

impl Superblock {
    /// Where the copies are on a device of this length.
    pub fn copies(blocks: u64) -> [DeviceBlock; 3] {
        [DeviceBlock(0), DeviceBlock(1), DeviceBlock(blocks - 1)]
    }

    /// The highest feature level of what may stand on the device.
    pub fn level(&self) -> Level {
        Level(1 + u64::BITS - self.incompat.leading_zeros())
    }

    /// The superblock that follows this one, with the features of all levels up to `level`.
    #[must_use]
    pub fn raised_to(self, level: Level) -> Superblock {
        Superblock {
            sequence: self.sequence.saturating_add(1),
            incompat: self.incompat | ((1 << (level.0 - 1)) - 1),
            ..self
        }
    }

    /// Fails if this program is too old or too new for the device.
    pub fn check_level(&self) -> Result<(), LevelError> {
        FEATURE_LEVEL.check(self.level(), "the device")
    }

    /// The block as it stands on the device.
    pub fn encode(&self) -> Bytes {
        let blocks = self.identity.blocks;
        let mut out = Vec::with_capacity(256);
        out.put_bytes(&MAGIC);
        out.put_u16(FORMAT);
        out.put_u8(self.copy);
        out.put_u8(self.identity.checksum as u8);
        out.put_u32(0);
        out.put_bytes(&self.identity.cluster.0);
        out.put_bytes(&self.identity.device.uuid.0);
        out.put_u64(self.identity.device.incarnation.0);
        out.put_u64(self.compat);
        out.put_u64(self.ro_compat);
        out.put_u64(self.incompat);
        out.put_u64(blocks);
        out.put_u64(self.sequence);
        out.put_u32(BLOCK_BYTES as u32);
        out.put_u32(self.identity.iops);
        Superblock::copies(blocks).iter().for_each(|place| out.put_u64(place.0));
        CHECKPOINT_PLACES.iter().for_each(|place| out.put_u64(place.0));
        out.put_u64(SPACE_START);
        out.put_u64(blocks - 1);
        let mut block = BlockBuf::copied_from(&out);
        crc::put(&mut block, CRC_FIELD);
        block.freeze()
    }

    /// Reads one copy. Of a later level it reads only the fields that all levels share.
    pub fn decode(block: &[u8]) -> Result<Superblock, SuperblockError> {
        let mut reader = Reader::new(block);
        if block.len() != BLOCK_BYTES || reader.array::<8>()? != MAGIC {
            return Err(SuperblockError::NoMagic);
        }
        let format = reader.u16()?;
        if !crc::matches(block, CRC_FIELD) {
            return Err(SuperblockError::Crc);
        }
        if format != FORMAT {
            return Err(SuperblockError::Format(format));
        }
        let copy = reader.u8()?;
        let algorithm = reader.u8()?;
        let checksum = ChecksumAlgorithm::from_u8(algorithm).ok_or(SuperblockError::Checksum(algorithm))?;
        reader.u32()?;
        let cluster = ClusterId(reader.array()?);
        let device = DeviceId {
            uuid: DeviceUuid(reader.array()?),
            incarnation: Incarnation(reader.u64()?),
        };
        let (compat, ro_compat, incompat) = (reader.u64()?, reader.u64()?, reader.u64()?);
        if ro_compat & !RO_COMPAT_KNOWN != 0 {
            return Err(SuperblockError::Features(ro_compat & !RO_COMPAT_KNOWN));
        }
        let (blocks, sequence) = (reader.u64()?, reader.u64()?);
        if !(DEVICE_BLOCKS_MIN..=DEVICE_BLOCKS_MAX).contains(&blocks) {
            return Err(DecodeError::Invalid("length").into());
        }
        if reader.u32()? as usize != BLOCK_BYTES {
            return Err(DecodeError::Invalid("block bytes").into());
        }
        let iops = reader.u32()?;
        if usize::from(copy) >= Superblock::copies(blocks).len() {
            return Err(DecodeError::Invalid("copy").into());
        }
        let superblock = Superblock {
            identity: Identity {
                cluster,
                device,
                checksum,
                blocks,
                iops,
            },
            copy,
            sequence,
            compat,
            ro_compat,
            incompat,
        };
        if superblock.level() <= FEATURE_LEVEL {
            check_places(&mut reader, blocks)?;
        }
        Ok(superblock)
    }
}

/// This format has everything in one place; a later one may not, so the places are written down and checked.
fn check_places(reader: &mut Reader<'_>, blocks: u64) -> Result<(), DecodeError> {
    for place in Superblock::copies(blocks).iter().chain(&CHECKPOINT_PLACES) {
        if reader.u64()? != place.0 {
            return Err(DecodeError::Invalid("place"));
        }
    }
    if (reader.u64()?, reader.u64()?) != (SPACE_START, blocks - 1) {
        return Err(DecodeError::Invalid("space"));
    }
    reader.zeroes(reader.remaining())
}

/// Why a block is not a superblock that can be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SuperblockError {
    /// It does not begin as one.
    #[error("it does not begin as a superblock")]
    NoMagic,
    /// Its CRC is wrong.
    #[error("its CRC is wrong")]
    Crc,
    /// It is of a format that this version does not know.
    #[error("it is of format {0}, this version reads {FORMAT}")]
    Format(u16),
    /// The checksum algorithm is not known.
    #[error("checksum algorithm {0} is not known")]
    Checksum(u8),
    /// It has features that this version does not know.
    #[error("it has features {0:#x} that this version does not know")]
    Features(u64),
    /// A field has a value that is not allowed.
    #[error("{0}")]
    Field(#[from] DecodeError),
}

/// Whether what stands in the place of a copy is to be written anew as `expected`. What a later version may have
/// written is left alone.
pub(crate) fn is_damaged(block: &[u8], expected: &Superblock) -> bool {
    match Superblock::decode(block) {
        Ok(found) => found != *expected && found.level() <= expected.level(),
        Err(SuperblockError::Format(_) | SuperblockError::Checksum(_) | SuperblockError::Features(_)) => false,
        Err(SuperblockError::NoMagic | SuperblockError::Crc | SuperblockError::Field(_)) => true,
    }
}

/// What stands in the places of all superblocks while a device is being formatted.
pub(crate) fn mark() -> Bytes {
    let mut block = BlockBuf::zeroed(1);
    block[..8].copy_from_slice(&MARK_MAGIC);
    block[8..10].copy_from_slice(&FORMAT.to_le_bytes());
    let crc = crc32fast::hash(&block[..MARK_BYTES]);
    block[CRC_FIELD..CRC_FIELD + 4].copy_from_slice(&crc.to_le_bytes());
    block.freeze()
}

/// Whether a block begins as a mark, of whatever format.
fn is_mark(block: &[u8]) -> bool {
    let mut sector = [0; MARK_BYTES];
    sector.copy_from_slice(&block[..MARK_BYTES]);
    sector[CRC_FIELD..CRC_FIELD + 4].fill(0);
    sector.starts_with(&MARK_MAGIC) && crc32fast::hash(&sector).to_le_bytes() == block[CRC_FIELD..CRC_FIELD + 4]
}

/// What stands on a device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Probe {
    /// A device of Cairn.
    Cairn(Superblock),
    /// Nothing but zeroes where superblocks would be: it can be formatted.
    Blank,
    /// Its formatting began and did not end. Nothing is on it that anybody has agreed to keep: it can be formatted.
    Unfinished,
    /// Something else's data. Formatting would destroy it.
    Foreign {
        /// What it looks like, for a person.
        words: String,
    },
    /// A device of Cairn that has lost its end.
    Truncated {
        /// Blocks it was formatted with.
        expected: u64,
        /// Blocks it has now.
        found: u64,
    },
    /// A device of Cairn whose superblocks can't be used.
    Damaged {
        /// What is wrong, for a person.
        words: String,
    },
}

/// Where [`probe`] looks: the first blocks of a device, and where the last copy of its superblock should stand.
pub fn probe_places(geometry: DiskGeometry) -> [DeviceBlock; PROBE_BLOCKS as usize + 1] {
    let last = geometry.blocks.min(DEVICE_BLOCKS_MAX) - 1;
    [0, 1, 2, 3, last].map(DeviceBlock)
}

/// The same as [`probe`], from what became of reading each of [`probe_places`] alone. What can't be read is as good as
/// damaged: another copy of the superblock may do. `None` if there is none: what can't be read may have been one.
pub fn probe_read<E>(blocks: &[Result<Bytes, E>], geometry: DiskGeometry) -> Option<Probe> {
    let unreadable = [0xff; BLOCK_BYTES];
    let content = |block: &Result<Bytes, E>| {
        block.as_ref().map_or(unreadable, |block| {
            block[..].try_into().expect("a block is read in full")
        })
    };
    let (first, last) = blocks.split_at(PROBE_BLOCKS as usize);
    let first: Vec<[u8; BLOCK_BYTES]> = first.iter().map(content).collect();
    match probe(first.as_flattened(), &content(&last[0]), geometry) {
        Probe::Cairn(superblock) => Some(Probe::Cairn(superblock)),
        found => blocks.iter().all(Result::is_ok).then_some(found),
    }
}

/// Says what stands on a device, from its first [`PROBE_BLOCKS`] blocks and its last one. Panics unless both are given
/// in full.
pub fn probe(first: &[u8], last: &[u8], geometry: DiskGeometry) -> Probe {
    assert!(first.len() >= PROBE_BLOCKS as usize * BLOCK_BYTES && last.len() == BLOCK_BYTES);
    let copies = [&first[..BLOCK_BYTES], &first[BLOCK_BYTES..2 * BLOCK_BYTES], last];
    let mut decoded = copies.map(Superblock::decode);
    // A device that has grown ends where another one may have ended before. That one's copy says nothing about it.
    let end = probe_places(geometry)[PROBE_BLOCKS as usize].0 + 1;
    let ends_here = |superblock: &Superblock| superblock.identity.blocks == end;
    if decoded[2].is_ok() && !decoded.iter().flatten().all(ends_here) {
        decoded[2] = Err(DecodeError::Invalid("place").into());
    }
    let valid = || decoded.iter().flatten();
    let Some(best) = valid().max_by_key(|superblock| (superblock.sequence, superblock.level())) else {
        return probe_unusable(first, last, &decoded);
    };
    if valid().any(|superblock| superblock.identity != best.identity && superblock.sequence == best.sequence) {
        return Probe::Damaged {
            words: "its superblocks name different devices: two devices were mixed, or one was copied over another"
                .to_string(),
        };
    }
    if best.identity.blocks > geometry.blocks {
        return Probe::Truncated {
            expected: best.identity.blocks,
            found: geometry.blocks,
        };
    }
    Probe::Cairn(*best)
}

fn probe_unusable(first: &[u8], last: &[u8], decoded: &[Result<Superblock, SuperblockError>; 3]) -> Probe {
    let ours = decoded.iter().filter_map(|copy| copy.as_ref().err());
    let errors: Vec<_> = ours.filter(|error| **error != SuperblockError::NoMagic).collect();
    if let Some(error) = errors.first() {
        return Probe::Damaged {
            words: format!("no usable superblock is left; of the first one found, {error}"),
        };
    }
    if first.iter().chain(last).all(|byte| *byte == 0) {
        return Probe::Blank;
    }
    if [&first[..BLOCK_BYTES], &first[BLOCK_BYTES..], last]
        .into_iter()
        .any(is_mark)
    {
        return Probe::Unfinished;
    }
    Probe::Foreign {
        words: foreign_message(first).to_string(),
    }
}

/// Says whether a device that [`probe`] takes for blank is so at both ends, from its first and last [`EDGE_BLOCKS`]
/// blocks:
/// [`Probe::Blank`], or [`Probe::Foreign`].
pub fn probe_edges(first: &[u8], last: &[u8]) -> Probe {
    if first.iter().chain(last).all(|byte| *byte == 0) {
        return Probe::Blank;
    }
    let has = |at: usize, magic: &[u8]| first.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let words = if has(0x1_0040, b"_BHRfS_M") {
        "a Btrfs file system"
    } else if has(0x8001, b"CD001") {
        "an ISO 9660 image"
    } else {
        "data of something else in the MiB at its start or its end"
    };
    Probe::Foreign {
        words: words.to_string(),
    }
}

/// Names what people keep on disks, so that the refusal says what would have been lost.
fn foreign_message(first: &[u8]) -> &'static str {
    let has = |at: usize, magic: &[u8]| first[at..].starts_with(magic);
    if has(512, b"EFI PART") || has(4096, b"EFI PART") {
        "a partition table (GPT)"
    } else if has(1080, &[0x53, 0xef]) {
        "an ext2, ext3 or ext4 file system"
    } else if CHECKPOINT_PLACES
        .iter()
        .any(|place| has(place.0 as usize * BLOCK_BYTES, b"CAIRNCKP"))
    {
        "what is left of a Cairn device whose formatting did not end"
    } else if has(0, b"XFSB") {
        "an XFS file system"
    } else if has(512, b"LABELONE") {
        "an LVM physical volume"
    } else if has(0, b"LUKS\xba\xbe") {
        "a LUKS encrypted volume"
    } else if has(0, b"QFI\xfb") {
        "a QCOW2 image"
    } else if has(4096 - 10, b"SWAPSPACE2") {
        "swap space"
    } else if has(510, &[0x55, 0xaa]) {
        "a boot sector or partition table"
    } else {
        "data of something else"
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_device_that_is_not_used_whole_says_so() {
        let geometry = |blocks| DiskGeometry {
            blocks,
            volatile_cache: true,
        };
        assert_eq!(Unused::of(geometry(1 << 35), None), None);
        let unused = Unused::of(geometry(DEVICE_BLOCKS_MAX + (1 << 28)), None).unwrap();
        assert_eq!(unused.bytes(), 1 << 40);
        assert!(unused.to_string().contains("partitions"), "{unused}");
    }

    use super::*;

    const BLOCKS: u64 = 1024;
    const GEOMETRY: DiskGeometry = DiskGeometry {
        blocks: BLOCKS,
        volatile_cache: true,
    };

    fn superblock(copy: u8) -> Superblock {
        Superblock {
            identity: Identity {
                iops: 7000,
                cluster: ClusterId([1; 16]),
                device: DeviceId {
                    uuid: DeviceUuid([2; 16]),
                    incarnation: Incarnation(3),
                },
                checksum: ChecksumAlgorithm::Crc32,
                blocks: BLOCKS,
            },
            copy,
            sequence: 1,
            compat: 0,
            ro_compat: 0,
            incompat: 0,
        }
    }

    fn device() -> (Vec<u8>, Vec<u8>) {
        let mut first = superblock(0).encode().to_vec();
        first.extend_from_slice(&superblock(1).encode());
        first.resize(PROBE_BLOCKS as usize * BLOCK_BYTES, 0);
        (first, superblock(2).encode().to_vec())
    }

    #[test]
    fn it_comes_back_as_it_was_written_and_no_flipped_bit_passes() {
        let block = superblock(1).encode();
        assert_eq!(Superblock::decode(&block), Ok(superblock(1)));
        for byte in 0..BLOCK_BYTES {
            let mut bad = block.to_vec();
            bad[byte] ^= 1 << (byte % 8);
            assert!(Superblock::decode(&bad).is_err(), "byte {byte}");
        }
        for len in [0, 7, 8, 511, 4095] {
            assert!(Superblock::decode(&block[..len]).is_err());
        }
    }

    #[test]
    fn any_one_copy_is_enough() {
        let (first, last) = device();
        for keep in 0..3 {
            let (mut first, mut last) = (first.clone(), last.clone());
            (0..3).filter(|copy| *copy != keep).for_each(|copy| match copy {
                2 => last.fill(0),
                copy => first[copy * BLOCK_BYTES..(copy + 1) * BLOCK_BYTES].fill(0xee),
            });
            let expected = Probe::Cairn(superblock(keep as u8));
            assert_eq!(probe(&first, &last, GEOMETRY), expected);
        }
    }

    #[test]
    fn what_is_not_ours_is_named() {
        let zero = vec![0; PROBE_BLOCKS as usize * BLOCK_BYTES];
        let last = vec![0; BLOCK_BYTES];
        assert_eq!(probe(&zero, &last, GEOMETRY), Probe::Blank);
        let mut ext4 = zero.clone();
        ext4[1080..1082].copy_from_slice(&[0x53, 0xef]);
        let Probe::Foreign { words } = probe(&ext4, &last, GEOMETRY) else {
            panic!("an ext4 file system is foreign")
        };
        assert!(words.contains("ext4"));
        let mut begun = zero.clone();
        begun[..BLOCK_BYTES].copy_from_slice(&mark());
        begun[600..700].fill(7);
        assert_eq!(probe(&begun, &last, GEOMETRY), Probe::Unfinished);
        begun[30] ^= 1;
        assert!(matches!(probe(&begun, &last, GEOMETRY), Probe::Foreign { .. }));
        let mut half = zero.clone();
        half[3 * BLOCK_BYTES..3 * BLOCK_BYTES + 8].copy_from_slice(b"CAIRNCKP");
        let Probe::Foreign { words } = probe(&half, &last, GEOMETRY) else {
            panic!("it may have held data before")
        };
        assert!(words.contains("formatting did not end"), "{words}");
        let short = DiskGeometry {
            blocks: BLOCKS - 1,
            ..GEOMETRY
        };
        let (first, _) = device();
        let truncated = Probe::Truncated {
            expected: BLOCKS,
            found: BLOCKS - 1,
        };
        assert_eq!(probe(&first, &last, short), truncated);
        let mut damaged = first.clone();
        damaged[20] ^= 1;
        damaged[BLOCK_BYTES + 20] ^= 1;
        assert!(matches!(probe(&damaged, &last, GEOMETRY), Probe::Damaged { .. }));
    }

    #[test]
    fn a_copy_is_damaged_unless_it_is_what_belongs_there() {
        let damaged = |block: &[u8]| is_damaged(block, &superblock(1));
        assert!(!damaged(&superblock(1).encode()));
        assert!(damaged(&[0; BLOCK_BYTES]));
        assert!(damaged(&superblock(2).encode()), "another copy landed here");
        let older = Superblock {
            sequence: 0,
            ..superblock(1)
        };
        assert!(damaged(&older.encode()));
        let mut later = superblock(1);
        later.incompat = 4;
        assert!(!damaged(&later.encode()), "a later version may need it");
    }

    #[test]
    fn two_devices_mixed_are_refused() {
        let (mut first, last) = device();
        let mut other = superblock(1);
        other.identity.device.uuid = DeviceUuid([9; 16]);
        first[BLOCK_BYTES..2 * BLOCK_BYTES].copy_from_slice(&other.encode());
        assert!(matches!(probe(&first, &last, GEOMETRY), Probe::Damaged { .. }));
    }

    #[test]
    fn features_of_a_later_version_are_refused_with_message() {
        let mut later = superblock(0);
        later.ro_compat = 4;
        let error = Superblock::decode(&later.encode()).unwrap_err();
        assert_eq!(error, SuperblockError::Features(4));
        assert!(error.to_string().contains("0x4"));
        later.ro_compat = 0;
        later.compat = 4;
        assert!(Superblock::decode(&later.encode()).is_ok());
    }
}
