//! The header of a qcow2 file. All numbers are big-endian.

use std::fmt;

use bytes::Buf as _;

use super::{Input, damaged};
use crate::failure::{Failure, Kind};
use crate::limits::{QCOW2_CLUSTER_BITS, QCOW2_L1_BYTES_MAX};

pub(super) const MAGIC: &[u8] = b"QFI\xfb";
/// Bytes of the fixed fields in version 2.
const V2_BYTES: usize = 72;
/// Bytes of the fixed fields in version 3.
pub(super) const V3_BYTES: usize = 104;
/// The header extension with the format of the backing file.
pub(super) const BACKING_FORMAT: u32 = 0xe279_2aca;
/// Cairn's header extension, "CRN1": the id of the snapshot, and in an increment then that of the one before.
pub(super) const LINEAGE: u32 = 0x4352_4e31;

// Incompatible features. A dirty file only has wrong reference counts, which a reader does not need.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const OTHER_COMPRESSION: u64 = 1 << 3;
const SUBCLUSTERS: u64 = 1 << 4;

// Bits of an entry in an L1 or L2 table.
pub(super) const ZEROES: u64 = 1;
pub(super) const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
pub(super) const COMPRESSED: u64 = 1 << 62;
pub(super) const USED_ONCE: u64 = 1 << 63;

/// The id that meta has for a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotId(pub(crate) u128);

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        cairn_proto::ids::DeviceUuid(self.0.to_be_bytes()).fmt(f)
    }
}

/// Which snapshot a file shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Lineage {
    pub(crate) snapshot: SnapshotId,
    /// For an increment: the snapshot that it follows.
    pub(crate) since: Option<SnapshotId>,
}

/// What a reader needs of a header. All of it is checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    /// Of the disk.
    pub(crate) size_bytes: u64,
    pub(crate) has_backing: bool,
    /// The file uses zstd or subclusters, which only `qemu-img` reads.
    pub(crate) needs_qemu: bool,
    pub(crate) lineage: Option<Lineage>,
    pub(super) cluster_bits: u32,
    pub(super) l1_offset: u64,
}

impl Header {
    /// Fails for a file that is damaged or encrypted, or has its data in another file.
    pub(crate) fn read(input: &mut Input) -> Result<Header, Failure> {
        let fixed = input.read(0, V3_BYTES as u64)?;
        let (u32_at, u64_at) = (
            |at: usize| (&fixed[at..]).get_u32(),
            |at: usize| (&fixed[at..]).get_u64(),
        );
        let (features, length) = match (fixed.starts_with(MAGIC), u32_at(4)) {
            (true, 2) => (0, V2_BYTES),
            (true, 3) => (u64_at(72), V3_BYTES.max(u32_at(100) as usize)),
            _ => return Err(damaged("it is no qcow2 file of version 2 or 3")),
        };
        check_features(features, u32_at(32) != 0)?;
        let (backing_offset, cluster_bits, size_bytes, l1_offset) = (u64_at(8), u32_at(20), u64_at(24), u64_at(40));
        if !QCOW2_CLUSTER_BITS.contains(&cluster_bits) {
            return Err(damaged("its cluster size is impossible"));
        }
        let entries = l1_entries(size_bytes, cluster_bits);
        let is_placed = l1_offset != 0 && l1_offset <= OFFSET && l1_offset.is_multiple_of(1 << cluster_bits);
        if !is_placed || entries > u32_at(36).into() || entries * 8 > QCOW2_L1_BYTES_MAX {
            return Err(damaged("its L1 table is impossible"));
        }
        let has_backing = backing_offset != 0;
        let first = input.read(
            0,
            if has_backing {
                backing_offset.min(1 << cluster_bits)
            } else {
                1 << cluster_bits
            },
        )?;
        Ok(Header {
            size_bytes,
            has_backing,
            needs_qemu: features & (OTHER_COMPRESSION | SUBCLUSTERS) != 0,
            lineage: first.get(length..).and_then(find_lineage),
            cluster_bits,
            l1_offset,
        })
    }
}

/// How many L2 tables cover a disk.
pub(super) fn l1_entries(size_bytes: u64, cluster_bits: u32) -> u64 {
    size_bytes.div_ceil(1 << (2 * cluster_bits - 3))
}

fn check_features(features: u64, is_encrypted: bool) -> Result<(), Failure> {
    let what = if features & CORRUPT != 0 {
        return Err(damaged("QEMU has marked it as corrupt"));
    } else if features & DATA_FILE != 0 {
        "has its data in another file"
    } else if is_encrypted {
        "is encrypted"
    } else if features & !(DIRTY | OTHER_COMPRESSION | SUBCLUSTERS) != 0 {
        "uses an unknown feature of qcow2"
    } else {
        return Ok(());
    };
    Err(Failure::new(Kind::Refused, format!("the image {what}"))
        .hint("If you trust it, make a plain file of it with `qemu-img convert -O qcow2`."))
}

fn find_lineage(mut extensions: &[u8]) -> Option<Lineage> {
    loop {
        let (kind, length) = (extensions.try_get_u32().ok()?, extensions.try_get_u32().ok()? as usize);
        let mut body = extensions.get(..length).filter(|_| kind != 0)?;
        if kind == LINEAGE {
            let mut id = || body.try_get_u128().ok().map(SnapshotId);
            return Some(Lineage {
                snapshot: id()?,
                since: id(),
            });
        }
        extensions = extensions.get(length.next_multiple_of(8)..)?;
    }
}
