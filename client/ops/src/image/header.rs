//! The header of a qcow2 file. All numbers are big-endian.

use std::fmt;

use bytes::{Buf as _, BufMut as _};

use super::{Backing, Digest, Format, Input, damaged, empty_disk, unsupported};
use crate::Failure;
use crate::limits::{QCOW2_BACKING_BYTES_MAX, QCOW2_CLUSTER_BITS, QCOW2_L1_BYTES_MAX};

pub(super) const MAGIC: &[u8] = b"QFI\xfb";
/// Size of the fixed header fields in qcow2 version 2, in bytes.
const V2_BYTES: usize = 72;
/// Size of the fixed header fields in qcow2 version 3, in bytes.
pub(super) const V3_BYTES: usize = 104;
/// Type of the qcow2 header extension that names the format of the backing file.
pub(super) const BACKING_FORMAT: u32 = 0xe279_2aca;
/// Type of Cairn's own qcow2 header extension, "CRN1". See [`Lineage::encode`] for its content.
pub(super) const LINEAGE: u32 = 0x4352_4e31;
/// Cairn's qcow2 autoclear feature bit, which marks a file as unmodified since export. QEMU does not know the bit, and
/// so clears it before its first write to the file.
pub(super) const UNTOUCHED: u64 = 1 << 63;

// Incompatible feature bits. `DIRTY` only means stale reference counts, which a reader does not use.
const DIRTY: u64 = 1;
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
pub(super) const OTHER_COMPRESSION: u64 = 1 << 3;
pub(super) const SUBCLUSTERS: u64 = 1 << 4;

// Bits of an entry in an L1 or L2 table.
pub(super) const ZEROES: u64 = 1;
pub(super) const OFFSET: u64 = 0x00ff_ffff_ffff_fe00;
pub(super) const COMPRESSED: u64 = 1 << 62;
pub(super) const USED_ONCE: u64 = 1 << 63;

/// The unique id of a snapshot, as assigned by the metadata servers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotId(pub(crate) u128);

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        cairn_proto::ids::DeviceUuid(self.0.to_be_bytes()).fmt(f)
    }
}

/// Identifies the snapshot from which a qcow2 file was exported. Stored in a header extension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Lineage {
    pub(crate) snapshot: SnapshotId,
    /// For an incremental image, the base snapshot against which the changes were computed.
    pub(crate) since: Option<SnapshotId>,
    /// Checksum of the snapshot's whole disk. `None` if the file was written to a pipe.
    pub(crate) digest: Option<Digest>,
    /// Checksum of the base disk to which this incremental image must be applied.
    pub(crate) since_digest: Option<Digest>,
    /// Modification time that Cairn set on the file when exporting it, in seconds since the Unix epoch; 0 if none was
    /// set. A different modification time shows that the file may have changed since.
    pub(crate) stamp_s: u64,
}

impl Lineage {
    /// Serializes both snapshot ids, both digests, the timestamp, and a byte with one presence bit per optional field.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u128(self.snapshot.0);
        body.put_u128(self.since.map_or(0, |id| id.0));
        body.put_u64(self.digest.unwrap_or_default().0);
        body.put_u64(self.since_digest.unwrap_or_default().0);
        body.put_u64(self.stamp_s);
        let present = [self.since.is_some(), self.digest.is_some(), self.since_digest.is_some()];
        body.put_u8((0..).zip(present).map(|(bit, is)| u8::from(is) << bit).sum());
        body
    }

    fn decode(mut body: &[u8]) -> Option<Lineage> {
        let snapshot = body.try_get_u128().ok()?;
        let since = body.try_get_u128().ok()?;
        let digest = body.try_get_u64().ok()?;
        let since_digest = body.try_get_u64().ok()?;
        let stamp_s = body.try_get_u64().ok()?;
        let present = body.try_get_u8().ok()?;
        Some(Lineage {
            snapshot: SnapshotId(snapshot),
            stamp_s,
            since: (present & 1 != 0).then_some(SnapshotId(since)),
            digest: (present & 2 != 0).then_some(Digest(digest)),
            since_digest: (present & 4 != 0).then_some(Digest(since_digest)),
        })
    }
}

/// The validated fields of a qcow2 header that the reader needs.
#[derive(Clone, Debug)]
pub(crate) struct Header {
    /// Size of the virtual disk, in bytes.
    pub(super) size_bytes: u64,
    pub(crate) has_backing: bool,
    /// The backing file; `None` unless the header gives both its name and its format.
    pub(crate) backing: Option<Backing>,
    /// The snapshot from which Cairn exported this file, if it did.
    pub(crate) lineage: Option<Lineage>,
    /// Whether the file still has the autoclear bit that Cairn set at export, which means that QEMU has not written
    /// guest data to it since. `qemu-img commit` may still have modified the file, because that leaves no trace in it.
    pub(crate) is_untouched: bool,
    pub(super) internal_snapshots: u32,
    pub(super) has_zstd: bool,
    pub(super) has_subclusters: bool,
    pub(super) cluster_bits: u32,
    pub(super) l1_offset: u64,
}

impl Header {
    /// Reads and validates the qcow2 header. Fails if the file is damaged or encrypted, or uses an external data file.
    pub(super) fn read(input: &mut Input) -> Result<Header, Failure> {
        // A small file of version 1 may be shorter than a newer header.
        if input.read_up_to(0, 8)? == [MAGIC, &1u32.to_be_bytes()].concat() {
            return Err(unsupported("has the format qcow version 1, which Cairn does not read"));
        }
        let fixed = input.read(0, V3_BYTES as u64)?;
        let u32_at = |at: usize| (&fixed[at..]).get_u32();
        let u64_at = |at: usize| (&fixed[at..]).get_u64();
        let (features, autoclear, length) = match (fixed.starts_with(MAGIC), u32_at(4)) {
            (true, 2) => (0, 0, V2_BYTES),
            (true, 3) => (u64_at(72), u64_at(88), V3_BYTES.max(u32_at(100) as usize)),
            (true, version) => return Err(unsupported(&format!("has the unknown qcow version {version}"))),
            (false, _) => return Err(Failure::failed("the file has no qcow2 header")),
        };
        check_features(features, u32_at(32) != 0)?;
        let has_subclusters = features & SUBCLUSTERS != 0;
        let cluster_bits = u32_at(20);
        if !QCOW2_CLUSTER_BITS.contains(&cluster_bits) || (has_subclusters && cluster_bits < 14) {
            return Err(damaged("invalid qcow2 cluster size"));
        }
        let first = input.read(0, 1 << cluster_bits)?;
        let has_zstd = features & OTHER_COMPRESSION != 0;
        if has_zstd && first[V3_BYTES] != 1 {
            return Err(unsupported("uses an unknown compression type"));
        }
        let name_at = u64_at(8) as usize;
        let name_bytes = u32_at(16) as usize;
        let extensions = match name_at {
            0 => first.get(length..),
            _ => first.get(length..name_at.min(first.len())),
        };
        let extension = |kind| find_extension(extensions?, kind);
        let backing = || {
            let name = first.get(name_at..)?.get(..name_bytes.min(QCOW2_BACKING_BYTES_MAX))?;
            Some(Backing {
                name: str::from_utf8(name).ok()?.to_string(),
                format: Format::named(str::from_utf8(extension(BACKING_FORMAT)?).ok()?)?,
            })
        };
        let header = Header {
            size_bytes: u64_at(24),
            has_backing: name_at != 0,
            backing: backing().filter(|_| name_at != 0),
            lineage: extension(LINEAGE).and_then(Lineage::decode),
            is_untouched: autoclear & UNTOUCHED != 0,
            internal_snapshots: u32_at(60),
            has_zstd,
            has_subclusters,
            cluster_bits,
            l1_offset: u64_at(40),
        };
        if header.size_bytes == 0 {
            return Err(empty_disk());
        }
        let entries = header.size_bytes.div_ceil(header.table_span());
        let place = header.l1_offset;
        let is_placed = place != 0 && place <= OFFSET && place.is_multiple_of(1 << cluster_bits);
        if !is_placed || entries > u32_at(36).into() || entries * 8 > QCOW2_L1_BYTES_MAX {
            return Err(damaged("invalid qcow2 L1 table"));
        }
        Ok(header)
    }

    /// Returns the snapshot that the file was exported from, or `None` if a guest has modified the file. The content
    /// equals that snapshot unless `qemu-img commit` has merged changes into the file.
    pub(crate) fn source_snapshot(&self) -> Option<Lineage> {
        self.lineage.filter(|_| self.is_untouched)
    }

    /// Returns the size of one L2 table entry, in bytes.
    pub(super) fn entry_bytes(&self) -> usize {
        if self.has_subclusters { 16 } else { 8 }
    }

    /// Returns the number of bytes of the virtual disk that one L2 table maps.
    pub(super) fn table_span(&self) -> u64 {
        (1 << (2 * self.cluster_bits)) / self.entry_bytes() as u64
    }
}

/// Returns the number of L1 entries (one per L2 table) needed to map a disk of `size_bytes`.
pub(super) fn l1_entries(size_bytes: u64, cluster_bits: u32) -> u64 {
    size_bytes.div_ceil(1 << (2 * cluster_bits - 3))
}

fn check_features(features: u64, is_encrypted: bool) -> Result<(), Failure> {
    let what = if features & CORRUPT != 0 {
        return Err(damaged("QEMU has marked it as corrupt"));
    } else if features & DATA_FILE != 0 {
        "uses an external data file"
    } else if is_encrypted {
        "is encrypted"
    } else if features & !(DIRTY | OTHER_COMPRESSION | SUBCLUSTERS) != 0 {
        "uses an unknown qcow2 feature"
    } else {
        return Ok(());
    };
    Err(unsupported(what))
}

fn find_extension(mut extensions: &[u8], wanted: u32) -> Option<&[u8]> {
    loop {
        let kind = extensions.try_get_u32().ok()?;
        let length = extensions.try_get_u32().ok()? as usize;
        let body = extensions.get(..length).filter(|_| kind != 0)?;
        if kind == wanted {
            return Some(body);
        }
        extensions = extensions.get(length.next_multiple_of(8)..)?;
    }
}
