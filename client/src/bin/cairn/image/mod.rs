//! Image files: raw and qcow2. This module knows no cluster.
//!
//! An image is untrusted input. The reader bounds every number in it, and never opens a file that it names.
//! `docs/interop/qcow2.rst` of QEMU specifies qcow2.

mod header;
mod input;
mod layout;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::path::Path;

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
use clap::ValueEnum;

pub(crate) use header::{Header, Lineage, SnapshotId};
pub(crate) use input::Input;
pub(crate) use layout::{Content, Layout};
pub(crate) use read::{read_qcow2, read_raw};
pub(crate) use write::{Backing, write_tables};

use crate::failure::Failure;

/// The format of an image file.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    Raw,
    Qcow2,
    Vmdk,
    Vhdx,
    Vdi,
}

/// Takes the content of an image, in any order. Ranges do not overlap.
pub(crate) trait Sink {
    /// The image has this data here.
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure>;
    /// The image has zeroes here, whatever its backing file has.
    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure>;
    /// So many bytes of the file are read.
    fn reached(&mut self, _position: u64) {}
}

/// Files that would be imported as nonsense if they passed for raw.
const NOT_RAW: [(&[u8], &str); 8] = [
    (b"\x1f\x8b\x08", "gzip"),
    (b"\xfd7zXZ\0", "xz"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"BZh", "bzip2"),
    (b"PK\x03\x04", "zip"),
    (b"conectix", "VHD"),
    (b"QED\0", "QED"),
    (b"# Disk Descriptor", "VMDK descriptor"),
];

impl Format {
    /// Its name, also for `qemu-img`.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Format::Raw => "raw",
            Format::Qcow2 => "qcow2",
            Format::Vmdk => "vmdk",
            Format::Vhdx => "vhdx",
            Format::Vdi => "vdi",
        }
    }

    /// What the end of a file's name says.
    pub(crate) fn of_name(path: &Path) -> Option<Format> {
        Format::from_str(path.extension()?.to_str()?, true).ok()
    }

    /// What the first bytes say.
    pub(crate) fn of_content(input: &mut Input) -> Result<Format, Failure> {
        let first = input.read_up_to(0, 512)?;
        if let Some((_, kind)) = NOT_RAW.iter().find(|(magic, _)| first.starts_with(magic)) {
            return Err(Failure::usage(format!("the image is a {kind} file"))
                .hint("Unpack or convert it first. If it is a raw disk after all, say --format raw."));
        }
        let magics: [(usize, &[u8], Format); 4] = [
            (0, header::MAGIC, Format::Qcow2),
            (0, b"KDMV", Format::Vmdk),
            (0, b"vhdxfile", Format::Vhdx),
            (64, b"\x7f\x10\xda\xbe", Format::Vdi),
        ];
        let found = magics
            .iter()
            .find(|(at, magic, _)| first.get(*at..at + magic.len()) == Some(magic));
        Ok(found.map_or(Format::Raw, |(_, _, format)| *format))
    }
}

/// Splits data into runs of blocks that are all zeroes or not. Each run comes with its offset.
pub(crate) fn split_zeroes(offset: u64, data: &Bytes) -> Vec<(u64, Bytes, Content)> {
    let content = |block: &[u8]| {
        if *block == [0; BLOCK_BYTES][..block.len()] {
            Content::Zeroes
        } else {
            Content::Data
        }
    };
    let blocks: Vec<Content> = data.chunks(BLOCK_BYTES).map(content).collect();
    let mut end = 0;
    let runs = blocks.chunk_by(PartialEq::eq).map(|run| {
        let start = end;
        end = data.len().min(start + run.len() * BLOCK_BYTES);
        (offset + start as u64, data.slice(start..end), run[0])
    });
    runs.collect()
}

fn damaged(what: &str) -> Failure {
    Failure::failed(format!("the image is damaged: {what}")).hint("Get the file again, or try `qemu-img check`.")
}
