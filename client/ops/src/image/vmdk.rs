//! Reads a single-file VMDK: `monolithicSparse` or `streamOptimized`. The format is specified in VMware's "Virtual Disk
//! Format 5.0". Numbers are little-endian; sizes and offsets are in sectors.

use std::path::Path;

use super::input::needs_file;
use super::read::{ExtentEncoding, ImageExtent, Reader, in_order};
use super::{Input, Sink, damaged, field, names_other_files, truncated, unsupported};
use crate::Failure;
use crate::limits::{IMAGE_TABLE_BYTES_MAX, IMAGE_TEXT_BYTES_MAX};

pub(super) const MAGIC: &[u8] = b"KDMV";
/// First line of a descriptor: a text file that names the files with the data.
pub(super) const DESCRIPTOR: &[u8] = b"# Disk DescriptorFile";
/// VMDK header flags. `ZERO_GRAINS`: a table entry of 1 means zeroes. `STREAM`: grains are compressed and have markers.
pub(super) const ZERO_GRAINS: u32 = 1 << 2;
pub(super) const STREAM: u32 = 3 << 16;
/// Special value of the grain directory offset, meaning that the real offset is in the footer.
pub(super) const AT_END: u64 = u64::MAX;

/// Returns whether `name` is that of a flat extent, the raw content of a disk that VMware keeps beside its descriptor.
pub(super) fn is_flat_extent(name: &Path) -> bool {
    name_suffix(name).is_some_and(|suffix| suffix == "flat")
}

/// Returns the error for a file without a header whose name shows that it is not a complete disk.
pub(super) fn incomplete_disk(name: &Path) -> Option<Failure> {
    let suffix = name_suffix(name)?;
    let is_number = |text: &str| text.len() == 3 && text.bytes().all(|byte| byte.is_ascii_digit());
    let what = match suffix.as_str() {
        "ctk" => "is VMware's list of changed blocks, not a disk",
        _ if suffix.strip_prefix('f').is_some_and(is_number) => "is one part of a disk that is split into files",
        _ => return None,
    };
    Some(unsupported(what).hint(
        "If you trust the disk, convert its descriptor, the small .vmdk file: qemu-img convert -O qcow2 DISK.vmdk \
         NEW.qcow2",
    ))
}

/// Returns `SUFFIX` of the name `DISK-SUFFIX.vmdk`, in lower case.
fn name_suffix(name: &Path) -> Option<String> {
    let name = name.file_name()?.to_string_lossy().to_ascii_lowercase();
    Some(name.strip_suffix(".vmdk")?.rsplit_once('-')?.1.to_string())
}

/// Returns the error for a descriptor. If a single flat extent holds the disk, the hint names that file.
fn refuse_descriptor(text: &str) -> Failure {
    let has_parent = text.contains("parentFileNameHint");
    let extents = Vec::from_iter(
        text.lines()
            .filter(|line| line.starts_with("RW ") || line.starts_with("RDONLY ")),
    );
    let flat_file = match extents[..] {
        [line] if !has_parent => match Vec::from_iter(line.split('"').map(str::trim))[..] {
            [kind, file, "" | "0"] if kind.ends_with(" FLAT") || kind.ends_with(" VMFS") => Some(file),
            _ => None,
        },
        _ => None,
    };
    match flat_file.filter(|file| is_flat_extent(Path::new(file))) {
        Some(file) => names_other_files().hint(format!("This is only the descriptor. Import {file:?} instead.")),
        None => names_other_files(),
    }
}

pub(super) struct Vmdk {
    pub(super) size_bytes: u64,
    grain_bytes: u64,
    grains_per_table: u64,
    directory: u64,
    flags: u32,
}

impl Vmdk {
    pub(super) fn read(input: &mut Input) -> Result<Vmdk, Failure> {
        if input.read_up_to(0, DESCRIPTOR.len() as u64)? == DESCRIPTOR {
            let text = input.read_up_to(0, IMAGE_TEXT_BYTES_MAX)?;
            return Err(refuse_descriptor(&String::from_utf8_lossy(&text)));
        }
        let mut header = input.read(0, 512)?;
        if !header.starts_with(MAGIC) {
            return Err(Failure::failed("the file has no VMDK header"));
        }
        let bytes_at = |header: &[u8], at| u64::from_le_bytes(field(header, at)).saturating_mul(512);
        let descriptor = input.read(bytes_at(&header, 28), bytes_at(&header, 36).min(IMAGE_TEXT_BYTES_MAX))?;
        let descriptor = String::from_utf8_lossy(&descriptor).replace([' ', '"'], "");
        let has = |line: &str| descriptor.lines().any(|it| it.eq_ignore_ascii_case(line));
        let is_one_file = has("createType=monolithicSparse") || has("createType=streamOptimized");
        if !is_one_file || !has("parentCID=ffffffff") || bytes_at(&header, 12) == 0 {
            return Err(names_other_files());
        }
        if bytes_at(&header, 56) == AT_END {
            let length = input.length().ok_or_else(needs_file)?;
            // The footer lies between the footer marker and the end-of-stream marker.
            header = input.read(length.saturating_sub(1024), 1024)?;
            if !header.starts_with(MAGIC) || header[512..528] != [0; 16] {
                return Err(truncated());
            }
        }
        let vmdk = Vmdk {
            size_bytes: bytes_at(&header, 12),
            grain_bytes: bytes_at(&header, 20),
            grains_per_table: u32::from_le_bytes(field(&header, 44)).into(),
            directory: bytes_at(&header, 56),
            flags: u32::from_le_bytes(field(&header, 8)),
        };
        let is_possible = (512..=2 << 20).contains(&vmdk.grain_bytes) && (1..=512).contains(&vmdk.grains_per_table);
        if !is_possible || vmdk.directory == 0 {
            return Err(damaged("invalid VMDK grain directory"));
        }
        if vmdk.directory_bytes() > IMAGE_TABLE_BYTES_MAX {
            return Err(unsupported("has more grain tables than Cairn can keep in memory"));
        }
        if ![0, STREAM].contains(&(vmdk.flags & STREAM)) {
            return Err(unsupported("is an unsupported VMDK variant"));
        }
        Ok(vmdk)
    }

    fn table_span(&self) -> u64 {
        self.grain_bytes * self.grains_per_table
    }

    fn directory_bytes(&self) -> u64 {
        self.size_bytes.div_ceil(self.table_span()) * 4
    }

    pub(super) fn read_data(&self, reader: &mut Reader<'_, impl Sink>) -> Result<(), Failure> {
        let stored = if self.flags & STREAM == 0 {
            ExtentEncoding::Plain
        } else {
            ExtentEncoding::Grain
        };
        let directory = reader.table(self.directory, self.directory_bytes())?;
        let tables = self
            .allocated_entries(&directory)
            .map(|(index, place)| (place, index * self.table_span()));
        for (place, first) in in_order(tables.collect())? {
            let table = reader.table(place, self.grains_per_table * 4)?;
            let grains = self
                .allocated_entries(&table)
                .map(|(index, place)| (first + index * self.grain_bytes, place));
            for (offset, place) in grains.filter(|(offset, _)| *offset < self.size_bytes) {
                let length = self.grain_bytes.min(self.size_bytes - offset) as u32;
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

    /// Iterates over the allocated entries of a grain directory or grain table, as `(index, file offset)`.
    fn allocated_entries(&self, table: &[u8]) -> impl Iterator<Item = (u64, u64)> {
        let least = if self.flags & ZERO_GRAINS == 0 { 1 } else { 2 };
        let sectors = (0..).zip(
            table
                .chunks(4)
                .map(|entry| u64::from(u32::from_le_bytes(field(entry, 0)))),
        );
        sectors
            .filter(move |(_, sector)| *sector >= least)
            .map(|(index, sector)| (index, sector * 512))
    }
}
