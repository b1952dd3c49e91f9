//! The smallest valid images of each format, from which fuzzing starts. All of them contain [`DISK`].

use std::io::Write as _;

use flate2::write::{DeflateEncoder, GzEncoder, ZlibEncoder};

use crate::image::blocks::{
    DISK_SIZE, FILE_PARAMETERS, METADATA_REGION, SECTOR_SIZE, TABLE_REGION, VDI_MAGIC, VHD_MAGIC, VHDX_MAGIC,
    vhd_checksum,
};
use crate::image::header::{COMPRESSED, OTHER_COMPRESSION, SUBCLUSTERS, ZEROES};
use crate::image::{Format, header, ova, vmdk};

/// The data at the start of each sample's disk.
pub(super) const DISK: [u8; 1024] = [0x5a; 1024];
const SECTOR: &[u8] = DISK.split_at(512).0;

/// File offsets of the parts of a VHDX input: identifier, two headers, region table, metadata table, metadata items,
/// and block allocation table. The rest of the input lies at [`VHDX_DATA`].
const VHDX_PARTS: [usize; 7] = [0, 64 << 10, 128 << 10, 192 << 10, 256 << 10, 320 << 10, 384 << 10];
const VHDX_PART_BYTES: usize = 128;
const VHDX_DATA: usize = 1 << 20;

/// Returns valid fuzz inputs for the reader of `format`.
pub fn corpus(format: Format) -> Vec<Vec<u8>> {
    match format {
        Format::Raw => vec![DISK.to_vec()],
        Format::Qcow2 => {
            let plain = qcow2(0, &deflate(SECTOR));
            let mut samples = compressed(&plain);
            samples.extend([plain, qcow2(OTHER_COMPRESSION, &zstd(SECTOR)), qcow2_with_subclusters()]);
            samples
        }
        Format::Vmdk => vec![sparse_vmdk(), stream_vmdk()],
        Format::Vhdx => vec![vhdx()],
        Format::Vdi => vec![vdi()],
        Format::Vhd => vec![[&DISK[..], &vhd_footer(2, 1024)].concat(), dynamic_vhd()],
        Format::Ova => vec![
            ova("disk.vmdk", &stream_vmdk()),
            ova("disk.img.gz", &gzip(&DISK)),
            ova(&format!("{}.vdi", "long".repeat(30)), &vdi()),
        ],
    }
}

/// Turns a fuzz input into an image file: see the module `fuzz`.
pub(super) fn complete(format: Format, input: &[u8]) -> Vec<u8> {
    let mut file = input.to_vec();
    match format {
        Format::Vhdx => return complete_vhdx(input),
        Format::Vhd => {
            for start in (0..file.len()).step_by(512) {
                for (magic, length, field) in [(VHD_MAGIC, 512, 64), (b"cxsparse", 1024, 36)] {
                    if let Some(part) = file.get_mut(start..start + length).filter(|it| it.starts_with(magic)) {
                        let checksum = vhd_checksum(part, field);
                        fill_in(&mut part[field..], &checksum.to_be_bytes());
                    }
                }
            }
        }
        Format::Ova => {
            for header in file
                .as_chunks_mut::<512>()
                .0
                .iter_mut()
                .filter(|it| it[257..].starts_with(ova::MAGIC))
            {
                // The checksum field counts as eight spaces.
                let checksum = header.iter().copied().map(u32::from).sum::<u32>() + 8 * u32::from(b' ');
                fill_in(&mut header[148..], format!("{checksum:07o}\0").as_bytes());
            }
        }
        Format::Raw | Format::Qcow2 | Format::Vmdk | Format::Vdi => {}
    }
    file
}

fn complete_vhdx(input: &[u8]) -> Vec<u8> {
    let (parts, data) = input.split_at(input.len().min(VHDX_PARTS.len() * VHDX_PART_BYTES));
    let mut file = vec![0; VHDX_DATA];
    for (part, offset) in parts.chunks(VHDX_PART_BYTES).zip(VHDX_PARTS) {
        put(&mut file, offset, part);
    }
    for (offset, length) in [(VHDX_PARTS[1], 4096), (VHDX_PARTS[2], 4096), (VHDX_PARTS[3], 64 << 10)] {
        let checksum = crc32c::crc32c(&file[offset..offset + length]);
        fill_in(&mut file[offset + 4..], &checksum.to_le_bytes());
    }
    file.extend_from_slice(data);
    file
}

/// Writes `checksum` to the start of `field`, unless a mutation has put another value there.
fn fill_in(field: &mut [u8], checksum: &[u8]) {
    let field = &mut field[..checksum.len()];
    if field.iter().all(|byte| *byte == 0) {
        field.copy_from_slice(checksum);
    }
}

/// Writes `bytes` at `offset`, and extends `file` to a multiple of 512 bytes if it is too short.
fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if file.len() < end {
        file.resize(end.next_multiple_of(512), 0);
    }
    file[offset..end].copy_from_slice(bytes);
}

/// Returns a file that has these fields, each as offset and content, and zeroes elsewhere.
fn file_of(fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut file = Vec::new();
    fields.iter().for_each(|(offset, bytes)| put(&mut file, *offset, bytes));
    file
}

/// Returns the header and the L1 table of a qcow2 file, whose only L2 table is its third cluster.
fn qcow2_header(cluster_bits: u32, features: u64) -> Vec<u8> {
    let cluster = 1u64 << cluster_bits;
    file_of(&[
        (0, header::MAGIC),
        (4, &3u32.to_be_bytes()),
        (20, &cluster_bits.to_be_bytes()),
        (24, &2048u64.to_be_bytes()),
        (36, &1u32.to_be_bytes()),
        (40, &cluster.to_be_bytes()),
        (72, &features.to_be_bytes()),
        (100, &112u32.to_be_bytes()),
        (104, &[u8::from(features & OTHER_COMPRESSION != 0)]),
        (cluster as usize, &(2 * cluster).to_be_bytes()),
    ])
}

/// Returns a qcow2 file with a plain cluster, a compressed one, a zero cluster and an unallocated one.
pub(super) fn qcow2(features: u64, compressed_cluster: &[u8]) -> Vec<u8> {
    let entries = [1536, COMPRESSED | 2048, ZEROES].map(u64::to_be_bytes);
    file_of(&[
        (0, &qcow2_header(9, features)),
        (1024, entries.as_flattened()),
        (1536, SECTOR),
        (2048, compressed_cluster),
    ])
}

fn qcow2_with_subclusters() -> Vec<u8> {
    let zeroes = 0b100;
    let allocated = 0b11;
    let entry = [3 << 14, zeroes << 32 | allocated].map(u64::to_be_bytes);
    file_of(&[
        (0, &qcow2_header(14, SUBCLUSTERS)),
        (2 << 14, entry.as_flattened()),
        (3 << 14, &DISK),
    ])
}

/// Returns the header of a VMDK with four grains of one sector. `directory` is the sector of the grain directory.
fn vmdk_header(flags: u32, directory: u64) -> Vec<u8> {
    let sectors = [4, 1, 1, 1].map(u64::to_le_bytes);
    file_of(&[
        (0, vmdk::MAGIC),
        (8, &flags.to_le_bytes()),
        (12, sectors.as_flattened()),
        (44, &4u32.to_le_bytes()),
        (56, &directory.to_le_bytes()),
    ])
}

fn sparse_vmdk() -> Vec<u8> {
    file_of(&[
        (0, &vmdk_header(vmdk::ZERO_GRAINS, 2)),
        (512, b"parentCID=ffffffff\ncreateType=\"monolithicSparse\"\n"),
        (1024, &3u32.to_le_bytes()),
        (1536, [4, 5, 1].map(u32::to_le_bytes).as_flattened()),
        (2048, &DISK),
    ])
}

fn stream_vmdk() -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
    let stream = encoder
        .write_all(SECTOR)
        .and_then(|()| encoder.finish())
        .expect(IN_MEMORY);
    let grain = |sector: u64| [&sector.to_le_bytes()[..], &(stream.len() as u32).to_le_bytes(), &stream].concat();
    file_of(&[
        (0, &vmdk_header(vmdk::STREAM, vmdk::AT_END)),
        (512, b"parentCID=ffffffff\ncreateType=\"streamOptimized\"\n"),
        (1024, &grain(0)),
        (1536, &grain(1)),
        (2048, [2, 3].map(u32::to_le_bytes).as_flattened()),
        (2560, &4u32.to_le_bytes()),
        (3072, &vmdk_header(vmdk::STREAM, 5)),
        (3584, &[0; 512]),
    ])
}

fn vhdx() -> Vec<u8> {
    let part = |index: usize| index * VHDX_PART_BYTES;
    let region = |id: u64, offset: usize| [id, 0, offset as u64, 4096].map(u64::to_le_bytes);
    let item = |id: u64, offset: u64| [id, 0, (64 << 10) + offset, 0].map(u64::to_le_bytes);
    let regions = [
        region(METADATA_REGION, VHDX_PARTS[4]),
        region(TABLE_REGION, VHDX_PARTS[6]),
    ];
    let items = [item(FILE_PARAMETERS, 0), item(DISK_SIZE, 8), item(SECTOR_SIZE, 16)];
    let fully_present = 6;
    file_of(&[
        (part(0), VHDX_MAGIC),
        (part(1), b"head"),
        (part(2), b"head\0\0\0\0\x01"),
        (part(3), b"regi\0\0\0\0\x02"),
        (part(3) + 16, regions.as_flattened().as_flattened()),
        (part(4), b"metadata\0\0\x03"),
        (part(4) + 32, items.as_flattened().as_flattened()),
        (part(5), [1024, 2048, 512].map(u64::to_le_bytes).as_flattened()),
        (part(6), &(VHDX_DATA as u64 | fully_present).to_le_bytes()),
        (part(7), &DISK),
    ])
}

fn vdi() -> Vec<u8> {
    file_of(&[
        (64, VDI_MAGIC),
        (68, &0x1_0001u32.to_le_bytes()),
        (76, &1u32.to_le_bytes()),
        (340, [512, 1024].map(u32::to_le_bytes).as_flattened()),
        (360, &512u32.to_le_bytes()),
        (368, &2048u64.to_le_bytes()),
        (376, [512, 0, 4].map(u32::to_le_bytes).as_flattened()),
        (512, [1, 0, u32::MAX, u32::MAX - 1].map(u32::to_le_bytes).as_flattened()),
        (1024, &DISK),
    ])
}

fn vhd_footer(disk_type: u32, size_bytes: u64) -> Vec<u8> {
    file_of(&[
        (0, VHD_MAGIC),
        (16, &512u64.to_be_bytes()),
        (48, &size_bytes.to_be_bytes()),
        (60, &disk_type.to_be_bytes()),
    ])
}

fn dynamic_vhd() -> Vec<u8> {
    let footer = vhd_footer(3, 2048);
    file_of(&[
        (0, &footer),
        (512, b"cxsparse"),
        (512 + 16, &1536u64.to_be_bytes()),
        (512 + 28, [2, 1024].map(u32::to_be_bytes).as_flattened()),
        (1536, [4, u32::MAX].map(u32::to_be_bytes).as_flattened()),
        (2560, &DISK),
        (3584, &footer),
    ])
}

/// Returns an archive with a descriptor, a manifest and one disk. The manifest's checksum is that of another file,
/// because a correct one would reject each mutation of the disk.
pub(super) fn ova(name: &str, disk: &[u8]) -> Vec<u8> {
    let files: [(&str, &[u8]); 3] = [
        ("vm.ovf", b"<Disk ovf:fileRef=\"disk\"/>"),
        ("vm.mf", b"SHA256(disk.vmdx)= 00\nSHA1(vm.ovf)= 00\n"),
        (name, disk),
    ];
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, name, content).expect(IN_MEMORY);
    }
    let mut file = archive.into_inner().expect(IN_MEMORY);
    for header in file
        .as_chunks_mut::<512>()
        .0
        .iter_mut()
        .filter(|it| it[257..].starts_with(ova::MAGIC))
    {
        header[148..156].fill(0);
    }
    file
}

const IN_MEMORY: &str = "writes to memory do not fail";

/// Returns `file` in each compression format that an import accepts.
fn compressed(file: &[u8]) -> Vec<Vec<u8>> {
    let mut bzip2 = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    vec![
        gzip(file),
        zstd(file),
        liblzma::encode_all(file, 0).expect(IN_MEMORY),
        bzip2.write_all(file).and_then(|()| bzip2.finish()).expect(IN_MEMORY),
    ]
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(data)
        .and_then(|()| encoder.finish())
        .expect(IN_MEMORY)
}

fn deflate(data: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(data)
        .and_then(|()| encoder.finish())
        .expect(IN_MEMORY)
}

pub(super) fn zstd(data: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(data, 1).expect(IN_MEMORY)
}
