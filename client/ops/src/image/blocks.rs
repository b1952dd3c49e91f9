//! Reads the image formats that have a single table of large blocks: VDI, VHD and VHDX. They are specified by
//! VirtualBox's `VDICore.h`, Microsoft's "Virtual Hard Disk Image Format Specification", and MS-VHDX.

use super::read::{ExtentEncoding, ImageExtent, Reader};
use super::{Input, Sink, damaged, empty_disk, field, names_other_files, unsupported};
use crate::limits::IMAGE_TABLE_BYTES_MAX;
use crate::{Failure, FailureKind};

/// Magic number of a VDI file, at byte offset 64.
pub(super) const VDI_MAGIC: &[u8] = b"\x7f\x10\xda\xbe";
pub(super) const VHD_MAGIC: &[u8] = b"conectix";
pub(super) const VHDX_MAGIC: &[u8] = b"vhdxfile";

// The first eight bytes of the GUIDs of VHDX regions and metadata items, as stored in the file.
pub(super) const TABLE_REGION: u64 = 0x4200_f623_2dc2_7766;
pub(super) const METADATA_REGION: u64 = 0x4b9a_4790_8b7c_a206;
pub(super) const FILE_PARAMETERS: u64 = 0x4d43_fa36_caa1_6737;
pub(super) const DISK_SIZE: u64 = 0x4876_cd1b_2fa5_4224;
pub(super) const SECTOR_SIZE: u64 = 0x4709_a96f_8141_bf1d;

pub(super) struct BlockImage {
    pub(super) size_bytes: u64,
    block_bytes: u64,
    /// File offset of each block's data; `None` for a block that is not allocated.
    file_offsets: Vec<Option<u64>>,
}

/// The footer of a VHD file, in its last sector. A dynamic VHD has a copy in its first sector. Numbers are big-endian.
pub(super) struct VhdFooter {
    pub(super) size_bytes: u64,
    /// Whether this is a fixed VHD: the raw disk content followed by the footer.
    pub(super) is_fixed: bool,
    is_dynamic: bool,
    header: u64,
}

impl VhdFooter {
    /// Parses a VHD footer sector. Returns `None` if the magic or the checksum is wrong.
    pub(super) fn parse(sector: &[u8]) -> Option<VhdFooter> {
        (sector.len() == 512 && sector.starts_with(VHD_MAGIC) && has_vhd_checksum(sector, 64)).then(|| VhdFooter {
            size_bytes: u64::from_be_bytes(field(sector, 48)),
            is_fixed: field(sector, 60) == [0, 0, 0, 2],
            is_dynamic: field(sector, 60) == [0, 0, 0, 3],
            header: u64::from_be_bytes(field(sector, 16)),
        })
    }
}

impl BlockImage {
    pub(super) fn of_vdi(input: &mut Input) -> Result<BlockImage, Failure> {
        let header = input.read(0, 456)?;
        let u32_at = |at| u64::from(u32::from_le_bytes(field(&header, at)));
        if header[64..68] != *VDI_MAGIC {
            return Err(Failure::failed("the file has no VDI header"));
        }
        if u32_at(68) != 0x1_0001 {
            return Err(unsupported("has a VDI version other than 1.1"));
        }
        if u32_at(360) != 512 {
            return Err(unsupported("has a sector size other than 512 bytes"));
        }
        if !matches!(u32_at(76), 1 | 2) || header[424..] != [0; 32] {
            return Err(names_other_files());
        }
        let mut blocks = BlockImage::new(u64::from_le_bytes(field(&header, 368)), u32_at(376))?;
        let data = u32_at(344);
        let extra = u32_at(380);
        if blocks.count() > u32_at(384) || extra > 1 << 20 {
            return Err(damaged("invalid block allocation table"));
        }
        let step = blocks.block_bytes + extra;
        let table = input.read(u32_at(340), blocks.count() * 4)?;
        let indexes = table.chunks(4).map(|entry| u32::from_le_bytes(field(entry, 0)));
        let place = |index: u32| (index < u32::MAX - 1).then(|| data + u64::from(index) * step + extra);
        blocks.file_offsets = indexes.map(place).collect();
        Ok(blocks)
    }

    pub(super) fn of_vhd(input: &mut Input, footer: &VhdFooter) -> Result<BlockImage, Failure> {
        if !footer.is_dynamic {
            return Err(names_other_files());
        }
        let header = input.read(footer.header, 1024)?;
        if !header.starts_with(b"cxsparse") || !has_vhd_checksum(&header, 36) {
            return Err(damaged("invalid VHD dynamic disk header"));
        }
        let u32_at = |at| u64::from(u32::from_be_bytes(field(&header, at)));
        let mut blocks = BlockImage::new(footer.size_bytes, u32_at(32))?;
        if blocks.count() > u32_at(28) {
            return Err(damaged("invalid block allocation table"));
        }
        let bitmap_bytes = (blocks.block_bytes / 512).div_ceil(8).next_multiple_of(512);
        let table = input.read(u64::from_be_bytes(field(&header, 16)), blocks.count() * 4)?;
        let sectors = table.chunks(4).map(|entry| u32::from_be_bytes(field(entry, 0)));
        let place = |sector: u32| (sector != u32::MAX).then(|| u64::from(sector) * 512 + bitmap_bytes);
        blocks.file_offsets = sectors.map(place).collect();
        Ok(blocks)
    }

    pub(super) fn of_vhdx(input: &mut Input) -> Result<BlockImage, Failure> {
        let start = input.read(0, 256 << 10)?;
        let u64_at = |bytes: &[u8], at| u64::from_le_bytes(field(bytes, at));
        let u32_at = |bytes: &[u8], at| u64::from(u32::from_le_bytes(field(bytes, at)));
        let headers = [64 << 10, 128 << 10].map(|at| &start[at..at + 4096]);
        let valid = headers.into_iter().filter(|header| is_vhdx_part(header, b"head"));
        let header = valid.max_by_key(|header| u64_at(header, 8));
        let regions = &start[192 << 10..];
        let Some(header) = header.filter(|_| start.starts_with(VHDX_MAGIC) && is_vhdx_part(regions, b"regi")) else {
            return Err(damaged("no valid VHDX header"));
        };
        if header[48..64] != [0; 16] {
            let message = "the VHDX file was not closed cleanly, and its log must be replayed";
            return Err(Failure::new(FailureKind::Refused, message)
                .hint("Shut down the VM that uses it, or replay the log: qemu-img check -r all IMAGE"));
        }
        let entry = |table: &[u8], count: u64, id: u64| {
            let mut entries = table.as_chunks::<32>().0.iter().take(count as usize);
            let found = entries.find(|entry| u64_at(*entry, 0) == id).copied();
            found.ok_or_else(|| damaged("required VHDX metadata is missing"))
        };
        let region = |id| entry(&regions[16..], u32_at(regions, 8), id);
        let metadata = u64_at(&region(METADATA_REGION)?, 16);
        let items = input.read(metadata, 64 << 10)?;
        let mut item = |id, bytes| {
            let entry = entry(&items[32..], u32_at(&items, 8) >> 16, id)?;
            input.read(metadata + u32_at(&entry, 16), bytes)
        };
        let parameters = item(FILE_PARAMETERS, 8)?;
        if u32_at(&parameters, 4) & 2 != 0 {
            return Err(names_other_files());
        }
        if u32_at(&item(SECTOR_SIZE, 4)?, 0) != 512 {
            return Err(unsupported(
                "uses 4096-byte sectors, so a guest would not find its partitions after the import",
            ));
        }
        let mut blocks = BlockImage::new(u64_at(&item(DISK_SIZE, 8)?, 0), u32_at(&parameters, 0))?;
        // The table has one sector-bitmap entry after the block entries of each 4 GiB.
        let per_bitmap = (4 << 30) / blocks.block_bytes;
        let table = region(TABLE_REGION)?;
        let entries = blocks.count() + (blocks.count() - 1) / per_bitmap;
        if entries * 8 > u32_at(&table, 24) {
            return Err(damaged("invalid block allocation table"));
        }
        let table = input.read(u64_at(&table, 16), entries * 8)?;
        for block in 0..blocks.count() {
            let entry = u64_at(&table, (block + block / per_bitmap) as usize * 8);
            blocks.file_offsets.push(match entry & 7 {
                0..=3 | 5 => None,
                6 if entry >> 63 == 0 => Some(entry >> 20 << 20),
                _ => return Err(damaged("invalid entry in the block allocation table")),
            });
        }
        Ok(blocks)
    }

    fn new(size_bytes: u64, block_bytes: u64) -> Result<BlockImage, Failure> {
        if size_bytes == 0 {
            return Err(empty_disk());
        }
        if !block_bytes.is_power_of_two() || !(512..=256 << 20).contains(&block_bytes) {
            return Err(damaged("invalid block size"));
        }
        if size_bytes / block_bytes > IMAGE_TABLE_BYTES_MAX / 8 {
            return Err(unsupported("has more blocks than Cairn can keep in memory"));
        }
        let places = Vec::new();
        Ok(BlockImage {
            size_bytes,
            block_bytes,
            file_offsets: places,
        })
    }

    fn count(&self) -> u64 {
        self.size_bytes.div_ceil(self.block_bytes)
    }

    pub(super) fn read_data(&self, reader: &mut Reader<'_, impl Sink>) -> Result<(), Failure> {
        for (place, offset) in self
            .file_offsets
            .iter()
            .zip((0..self.size_bytes).step_by(self.block_bytes as usize))
        {
            if let Some(place) = *place {
                let length = self.block_bytes.min(self.size_bytes - offset) as u32;
                let stored = ExtentEncoding::Plain;
                reader.add(ImageExtent {
                    file_offset: place,
                    offset,
                    length,
                    encoding: stored,
                })?;
            }
        }
        Ok(())
    }
}

/// Computes the checksum of a VHD structure: the complement of the sum of all bytes but the 32-bit field at `at`.
pub(super) fn vhd_checksum(bytes: &[u8], at: usize) -> u32 {
    let sum = |bytes: &[u8]| bytes.iter().copied().map(u32::from).sum::<u32>();
    !(sum(bytes) - sum(&bytes[at..at + 4]))
}

fn has_vhd_checksum(bytes: &[u8], at: usize) -> bool {
    vhd_checksum(bytes, at) == u32::from_be_bytes(field(bytes, at))
}

/// Verifies a VHDX structure: it must start with `magic`, followed by its CRC-32C, computed with the CRC field zeroed.
fn is_vhdx_part(bytes: &[u8], magic: &[u8]) -> bool {
    let cleared = [magic, &[0; 4], &bytes[8..]].concat();
    bytes.starts_with(magic) && crc32c::crc32c(&cleared) == u32::from_le_bytes(field(bytes, 4))
}
