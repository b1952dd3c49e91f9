//! Image files. This module knows no cluster. It reads all formats, and writes qcow2.
//!
//! An image is untrusted input. The readers bound every number in it, and never open a file that it names. They fail
//! for each byte that a table names and the file lacks. `qemu-img` reads zeroes there, so it can't do this work.

mod blocks;
mod digest;
mod header;
mod input;
mod layout;
mod open;
mod ova;
mod qcow2;
mod read;
#[cfg(test)]
mod tests;
mod vmdk;
mod write;

use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use cairn_proto::limits::BLOCK_BYTES;
pub(crate) use digest::Digest;
pub(crate) use header::{Header, Lineage, SnapshotId};
pub(crate) use input::Input;
pub(crate) use layout::{Content, Layout};
pub use open::Told;
pub(crate) use open::{Image, Packing};
pub(crate) use write::{Backing, qcow2_bytes, seal, write_tables};

use crate::{Failure, Kind};

/// The format of an image file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Format {
    Raw,
    Qcow2,
    Vmdk,
    Vhdx,
    Vdi,
    Vhd,
    /// An archive with an appliance; only for import
    Ova,
}

/// Takes the content of an image, in any order. Ranges do not overlap.
pub(crate) trait Sink {
    /// The image has this data here.
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure>;
    /// The image has zeroes here, whatever its backing file has.
    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure>;
    /// Whether it needs any of these bytes. It may get others too.
    fn wants(&self, _bytes: Range<u64>) -> bool {
        true
    }
    /// So many bytes of the file are read.
    fn reached(&mut self, _position: u64) {}
}

impl Format {
    /// Every format.
    pub const ALL: [Format; 7] = [
        Format::Raw,
        Format::Qcow2,
        Format::Vmdk,
        Format::Vhdx,
        Format::Vdi,
        Format::Vhd,
        Format::Ova,
    ];

    /// The format that people or QEMU call so.
    pub fn named(name: &str) -> Option<Format> {
        Format::ALL
            .into_iter()
            .find(|format| [format.name(), format.driver()].contains(&name))
    }

    /// Its name for QEMU.
    pub fn driver(self) -> &'static str {
        if self == Format::Vhd { "vpc" } else { self.name() }
    }

    /// Its name for people, and at the end of a file's name.
    pub fn name(self) -> &'static str {
        match self {
            Format::Raw => "raw",
            Format::Qcow2 => "qcow2",
            Format::Vmdk => "vmdk",
            Format::Vhdx => "vhdx",
            Format::Vdi => "vdi",
            Format::Vhd => "vhd",
            Format::Ova => "ova",
        }
    }

    /// What the end of a file's name says.
    pub(crate) fn of_name(path: &Path) -> Option<Format> {
        Format::named(&path.extension()?.to_str()?.to_ascii_lowercase())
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

fn cut_off() -> Failure {
    Failure::failed("the image is cut off: it ends too early").hint("Get the file again.")
}

/// A file that Cairn can't take as it is, though `qemu-img` may.
fn unsupported(what: &str) -> Failure {
    Failure::new(Kind::Refused, format!("the image {what}"))
        .hint("If you trust it, make one plain file of it: qemu-img convert -O qcow2 IMAGE NEW.qcow2")
}

pub(crate) fn names_other_files() -> Failure {
    unsupported("refers to other files, which Cairn does not open")
}

/// The `N` bytes of a field. The caller has read enough.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the field lies within the header")
}
