//! The superblock, which holds a device's identity and the locations of its fixed structures, and the probe that
//! classifies a device's content. There are three copies; the layout is in DESIGN.md, "Superblock".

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

/// Magic number at the start of every superblock copy.
pub const MAGIC: [u8; 8] = *b"CAIRNDEV";
/// Superblock format version that this program writes, and the newest that it can read.
pub const FORMAT: u16 = 1;
/// Number of blocks at the start of a device that [`probe`] needs.
pub const PROBE_BLOCKS: u32 = 4;
/// Number of blocks at each end of a device (1 MiB) that must be zero for it to count as blank. File systems and RAID
/// keep their signatures there.
pub const EDGE_BLOCKS: u64 = 256;
/// Device locations of the two checkpoint headers, by slot.
pub const CHECKPOINT_PLACES: [DeviceBlock; 2] = [DeviceBlock(2), DeviceBlock(3)];
/// First device block of the allocatable area.
pub const SPACE_START: u64 = 4;

const CRC_FIELD: usize = 12;

/// Magic number of the mark that takes the superblock's place while a device is being formatted.
const MARK_MAGIC: [u8; 8] = *b"CAIRNFMT";
/// Number of significant bytes in the mark that identifies a device as being formatted: one sector, so that it is
/// written atomically whatever the block held before.
const MARK_BYTES: usize = 512;
const _: () = assert!(FEATURE_LEVEL.0 <= u64::BITS, "each level has a feature bit");
/// Bitmask of the read-only-compatible features that this program supports: none yet.
const RO_COMPAT_KNOWN: u64 = 0;
/// Compatible feature of a store that has grown since it was formatted.
const COMPAT_GROWN: u64 = 1;

/// Identity of a device. It is written by formatting and stays the same until the device is formatted again,
/// except that `blocks` can rise.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// Cluster that the device belongs to.
    pub cluster: ClusterId,
    /// UUID of the device, and the incarnation number that distinguishes one formatting of it from another.
    pub device: DeviceId,
    /// Checksum algorithm for the device's data blocks.
    pub checksum: ChecksumAlgorithm,
    /// Number of blocks that the store uses, counted from the start of the device.
    pub blocks: u64,
    /// Random single-block writes per second, measured during formatting, or 0 if not measured.
    pub iops: u32,
}

impl Identity {
    /// Whether `other` describes the same formatting of the same device, at any size.
    pub fn is_same_device(&self, other: &Identity) -> bool {
        let blocks = other.blocks;
        Identity { blocks, ..*self } == *other
    }
}

/// Space at the end of a device that the store does not use. Its `Display` output explains the cause and the remedy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnusedSpace {
    /// Number of blocks that the store uses.
    used: u64,
    /// Total number of blocks of the device.
    blocks: u64,
}

impl UnusedSpace {
    /// Returns the unused space at the end of a device, or `None` if all of it is used. Pass no `identity` for a device
    /// that is not yet formatted.
    pub fn of(geometry: DiskGeometry, identity: Option<Identity>) -> Option<UnusedSpace> {
        let blocks = geometry.blocks;
        let used = identity.map_or(DEVICE_BLOCKS_MAX, |identity| identity.blocks);
        (used < blocks).then_some(UnusedSpace { used, blocks })
    }

    /// Returns the size of the unused space in bytes.
    pub fn bytes(&self) -> u64 {
        (self.blocks - self.used) * BLOCK_BYTES as u64
    }
}

impl fmt::Display for UnusedSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = match self.used {
            DEVICE_BLOCKS_MAX => {
                "the maximum device size is just under 240 TiB. Split the disk into partitions to use all of it"
            }
            _ => "the device has grown. A node that serves it adds 1 MiB or more",
        };
        let size = cairn_proto::units::ByteSize(self.bytes());
        write!(f, "the last {size} of the device are not used: {why}")
    }
}

/// One copy of the superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Superblock {
    pub identity: Identity,
    /// Number of this copy: 0 at block 0, 1 at block 1, 2 at the last block.
    pub copy: u8,
    /// Incremented each time the superblock changes. The valid copy with the highest value wins.
    pub sequence: u64,
    /// Bitmask of features that older programs may ignore.
    pub compat: u64,
    /// Bitmask of features that older programs may ignore if they only read the device.
    pub ro_compat: u64,
    /// Bitmask of features that a program must support to use the device: bit `n` stands for feature level `n + 2`.
    pub incompat: u64,
}

impl Superblock {
    /// Returns the locations of the three superblock copies on a device of `blocks` blocks.
    pub fn copies(blocks: u64) -> [DeviceBlock; 3] {
        [DeviceBlock(0), DeviceBlock(1), DeviceBlock(blocks - 1)]
    }

    /// Returns the device's feature level: the newest revision of the on-disk format whose structures the device may
    /// contain.
    pub fn level(&self) -> Level {
        Level(1 + u64::BITS - self.incompat.leading_zeros())
    }

    /// Returns this superblock with the next sequence number and the features of all levels up to `level`.
    #[must_use]
    pub fn raised_to(self, level: Level) -> Superblock {
        Superblock {
            sequence: self.sequence.saturating_add(1),
            incompat: self.incompat | ((1 << (level.0 - 1)) - 1),
            ..self
        }
    }

    /// Returns this superblock with the next sequence number, for a store of `blocks` blocks.
    #[must_use]
    pub fn grown_to(self, blocks: u64) -> Superblock {
        Superblock {
            identity: Identity {
                blocks,
                ..self.identity
            },
            sequence: self.sequence.saturating_add(1),
            compat: self.compat | COMPAT_GROWN,
            ..self
        }
    }

    /// Whether the store has grown since it was formatted.
    pub fn has_grown(&self) -> bool {
        self.compat & COMPAT_GROWN != 0
    }

    /// Fails if a program of level `program` is too old or too new for the device.
    pub fn check_level(&self, program: Level) -> Result<(), LevelError> {
        program.check(self.level(), "the device")
    }

    /// Encodes the superblock as one device block.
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

    /// Decodes one superblock copy. If its feature level is newer than this program's, only the fields common to all
    /// levels are read.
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
        let checksum = ChecksumAlgorithm::from_u8(algorithm);
        reader.u32()?;
        let cluster = ClusterId(reader.array()?);
        let device = DeviceId {
            uuid: DeviceUuid(reader.array()?),
            incarnation: Incarnation(reader.u64()?),
        };
        let compat = reader.u64()?;
        let ro_compat = reader.u64()?;
        let incompat = reader.u64()?;
        if ro_compat & !RO_COMPAT_KNOWN != 0 {
            return Err(SuperblockError::Features(ro_compat & !RO_COMPAT_KNOWN));
        }
        let blocks = reader.u64()?;
        let sequence = reader.u64()?;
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
                checksum: checksum.unwrap_or(ChecksumAlgorithm::Xxh3),
                blocks,
                iops,
            },
            copy,
            sequence,
            compat,
            ro_compat,
            incompat,
        };
        // A device of a development build is refused for its level, with a message that says so.
        if checksum.is_none() && superblock.level() >= Level::FIRST {
            return Err(SuperblockError::Checksum(algorithm));
        }
        if superblock.level() <= Level::TEST_ONLY {
            check_places(&mut reader, blocks)?;
        }
        Ok(superblock)
    }
}

/// Verifies the stored locations of the superblocks, checkpoint headers and allocatable area. They are fixed in this
/// format, but are stored because a later format may move them.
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

/// Reason why a block is not a usable superblock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SuperblockError {
    /// The block does not start with the superblock's magic number.
    #[error("the block has no superblock magic number")]
    NoMagic,
    /// The block's CRC does not match.
    #[error("the superblock's CRC does not match")]
    Crc,
    /// The superblock has a format version that this program does not support.
    #[error("the superblock has on-disk format {0}, but this version supports format {FORMAT}")]
    Format(u16),
    /// The superblock names an unknown checksum algorithm.
    #[error("unknown checksum algorithm {0}")]
    Checksum(u8),
    /// The superblock has feature bits that this program does not support.
    #[error("the superblock has feature flags {0:#x} that this version does not support")]
    Features(u64),
    /// A field has a value that is not allowed.
    #[error("{0}")]
    Field(#[from] DecodeError),
}

/// Whether the superblock copy read as `block` must be rewritten as `expected`. A copy that a newer program may have
/// written is left alone.
pub(crate) fn is_damaged(block: &[u8], expected: &Superblock) -> bool {
    match Superblock::decode(block) {
        Ok(found) => found != *expected && found.level() <= expected.level(),
        Err(SuperblockError::Format(_) | SuperblockError::Checksum(_) | SuperblockError::Features(_)) => false,
        Err(SuperblockError::NoMagic | SuperblockError::Crc | SuperblockError::Field(_)) => true,
    }
}

/// Returns the block that is written to all superblock locations to mark a device as being formatted.
pub(crate) fn mark() -> Bytes {
    let mut block = BlockBuf::zeroed(1);
    block[..8].copy_from_slice(&MARK_MAGIC);
    block[8..10].copy_from_slice(&FORMAT.to_le_bytes());
    let crc = crc32fast::hash(&block[..MARK_BYTES]);
    block[CRC_FIELD..CRC_FIELD + 4].copy_from_slice(&crc.to_le_bytes());
    block.freeze()
}

/// Whether `block` starts with a "formatting in progress" mark, of any format version.
fn is_mark(block: &[u8]) -> bool {
    let mut sector = [0; MARK_BYTES];
    sector.copy_from_slice(&block[..MARK_BYTES]);
    sector[CRC_FIELD..CRC_FIELD + 4].fill(0);
    sector.starts_with(&MARK_MAGIC) && crc32fast::hash(&sector).to_le_bytes() == block[CRC_FIELD..CRC_FIELD + 4]
}

/// Classification of a device's content, as found by `probe`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Probe {
    /// A Cairn device with a valid superblock.
    Cairn(Superblock),
    /// The superblock locations contain only zeroes, so the device can be formatted.
    Blank,
    /// Formatting was interrupted. The device holds nothing worth keeping and can be formatted again.
    Unfinished,
    /// The device holds non-Cairn data, which formatting would destroy.
    Foreign {
        /// Human-readable description of the detected content, such as "an XFS file system".
        description: String,
    },
    /// A Cairn device that is now smaller than its store.
    Truncated {
        /// Size of the store in blocks.
        expected: u64,
        /// Current size of the device in blocks.
        found: u64,
    },
    /// A Cairn device without a usable superblock.
    Damaged {
        /// Human-readable description of the problem.
        description: String,
    },
}

/// Returns the blocks that [`probe`] inspects: the first blocks of the device, and the expected location of the last
/// superblock copy.
pub fn probe_places(geometry: DiskGeometry) -> [DeviceBlock; PROBE_BLOCKS as usize + 1] {
    let last = geometry.blocks.min(DEVICE_BLOCKS_MAX) - 1;
    [0, 1, 2, 3, last].map(DeviceBlock)
}

/// Like [`probe`], but takes the result of reading each of [`probe_places`] separately. An unreadable block counts as
/// damaged, so another superblock copy may suffice. Returns `None` if a read failed and no usable copy was found, since
/// the unreadable block may have been one.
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

/// Classifies a device's content from its first [`PROBE_BLOCKS`] blocks and its last block. Panics unless both are
/// given in full.
pub fn probe(first: &[u8], last: &[u8], geometry: DiskGeometry) -> Probe {
    assert!(first.len() >= PROBE_BLOCKS as usize * BLOCK_BYTES && last.len() == BLOCK_BYTES);
    let copies = [&first[..BLOCK_BYTES], &first[BLOCK_BYTES..2 * BLOCK_BYTES], last];
    let mut decoded = copies.map(Superblock::decode);
    // A device that has grown may now end where a different device once ended. Ignore a leftover superblock copy from
    // that device.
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
            description:
                "the superblock copies have different device IDs: two devices were mixed up, or one was copied over \
                 another"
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
            description: format!("no usable superblock is left (first copy found: {error})"),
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
        description: foreign_message(first).to_string(),
    }
}

/// Checks that a device that [`probe`] found blank is also zero in its first and last [`EDGE_BLOCKS`] blocks. Returns
/// [`Probe::Blank`] or [`Probe::Foreign`].
pub fn probe_edges(first: &[u8], last: &[u8]) -> Probe {
    if first.iter().chain(last).all(|byte| *byte == 0) {
        return Probe::Blank;
    }
    let has = |at: usize, magic: &[u8]| first.get(at..).is_some_and(|rest| rest.starts_with(magic));
    let description = if has(0x1_0040, b"_BHRfS_M") {
        "a Btrfs file system"
    } else if has(0x8001, b"CD001") {
        "an ISO 9660 image"
    } else {
        "unrecognized data in its first or last MiB"
    };
    Probe::Foreign {
        description: description.to_string(),
    }
}

/// Identifies common disk contents by their signatures, so that a refusal to format can say what would have been lost.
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
        "the remains of an interrupted Cairn format"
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
        "unrecognized data"
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_partly_used_device_reports_unused_space() {
        let geometry = |blocks| DiskGeometry {
            blocks,
            volatile_cache: true,
        };
        assert_eq!(UnusedSpace::of(geometry(1 << 35), None), None);
        let unused = UnusedSpace::of(geometry(DEVICE_BLOCKS_MAX + (1 << 28)), None).unwrap();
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
                checksum: ChecksumAlgorithm::Xxh3,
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
    fn superblock_round_trips_and_detects_bit_flips() {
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
    fn any_single_superblock_copy_suffices() {
        let (first, last) = device();
        for keep in 0..3 {
            let mut first = first.clone();
            let mut last = last.clone();
            (0..3).filter(|copy| *copy != keep).for_each(|copy| match copy {
                2 => last.fill(0),
                copy => first[copy * BLOCK_BYTES..(copy + 1) * BLOCK_BYTES].fill(0xee),
            });
            let expected = Probe::Cairn(superblock(keep as u8));
            assert_eq!(probe(&first, &last, GEOMETRY), expected);
        }
    }

    #[test]
    fn foreign_superblock_is_identified() {
        let zero = vec![0; PROBE_BLOCKS as usize * BLOCK_BYTES];
        let last = vec![0; BLOCK_BYTES];
        assert_eq!(probe(&zero, &last, GEOMETRY), Probe::Blank);
        let mut ext4 = zero.clone();
        ext4[1080..1082].copy_from_slice(&[0x53, 0xef]);
        let Probe::Foreign { description } = probe(&ext4, &last, GEOMETRY) else {
            panic!("an ext4 file system is foreign")
        };
        assert!(description.contains("ext4"));
        let mut begun = zero.clone();
        begun[..BLOCK_BYTES].copy_from_slice(&mark());
        begun[600..700].fill(7);
        assert_eq!(probe(&begun, &last, GEOMETRY), Probe::Unfinished);
        begun[30] ^= 1;
        assert!(matches!(probe(&begun, &last, GEOMETRY), Probe::Foreign { .. }));
        let mut half = zero.clone();
        half[3 * BLOCK_BYTES..3 * BLOCK_BYTES + 8].copy_from_slice(b"CAIRNCKP");
        let Probe::Foreign { description } = probe(&half, &last, GEOMETRY) else {
            panic!("it may have held data before")
        };
        assert!(description.contains("interrupted Cairn format"), "{description}");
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
    fn unexpected_superblock_copy_counts_as_damaged() {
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
    fn superblock_copies_from_two_devices_are_rejected() {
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
