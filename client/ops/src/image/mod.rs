//! Reads disk image files in all supported formats, and writes qcow2. This module is independent of the cluster.
//!
//! An image is untrusted input. The readers check the bounds of every number in it, and never open a file that it
//! refers to. They fail if a table points to bytes that the file lacks. `qemu-img` reads zeroes in that case, so it
//! can't be used instead.

mod blocks;
mod digest;
#[cfg(any(test, debug_assertions, feature = "testing"))]
pub mod fuzz;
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
pub use open::ImageHints;
pub(crate) use open::{Compression, Image};
pub(crate) use write::{Backing, qcow2_bytes, write_digest, write_tables};

use crate::{Failure, FailureKind};

/// The format of an image file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Raw,
    Qcow2,
    Vmdk,
    Vhdx,
    Vdi,
    Vhd,
    /// An OVA archive that contains a virtual appliance; supported only for import.
    Ova,
}

/// Receives the content of an image as it is read. Ranges arrive in any order and do not overlap.
pub(crate) trait Sink {
    /// Receives `data`, which lies at `offset` of the virtual disk.
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure>;
    /// Receives a range that the image defines as zeroes, regardless of its backing file.
    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure>;
    /// Returns whether the sink needs any part of this byte range. The reader may still deliver ranges that are not
    /// needed.
    fn wants(&self, _bytes: Range<u64>) -> bool {
        true
    }
    /// Reports progress: the image file has been read up to `_position` bytes.
    fn report_position(&mut self, _position: u64) {}
}

impl Format {
    /// All supported image formats.
    pub const ALL: [Format; 7] = [
        Format::Raw,
        Format::Qcow2,
        Format::Vmdk,
        Format::Vhdx,
        Format::Vdi,
        Format::Vhd,
        Format::Ova,
    ];

    /// Looks up a format by its common name or its QEMU driver name.
    pub fn named(name: &str) -> Option<Format> {
        Format::ALL
            .into_iter()
            .find(|format| [format.name(), format.driver()].contains(&name))
    }

    /// Returns the name of QEMU's block driver for this format.
    pub fn driver(self) -> &'static str {
        if self == Format::Vhd { "vpc" } else { self.name() }
    }

    /// Returns the format's common name, which is also its file extension.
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

    /// Returns the format that the file extension of `path` indicates.
    pub(crate) fn of_name(path: &Path) -> Option<Format> {
        Format::named(&path.extension()?.to_str()?.to_ascii_lowercase())
    }
}

/// Splits `data`, which starts at disk offset `offset`, into alternating extents of all-zero blocks and of other
/// blocks. Returns each extent's offset, bytes and kind.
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
    Failure::failed(format!("the image is damaged: {what}"))
        .hint("Download or copy the file again, or try `qemu-img check`.")
}

fn truncated() -> Failure {
    Failure::failed("the image is truncated: unexpected end of file").hint("Download or copy the file again.")
}

fn empty_disk() -> Failure {
    Failure::failed("the image is empty: its disk has a size of 0 bytes")
}

/// Returns the error for an image that Cairn can't import directly, although `qemu-img` may be able to convert it.
fn unsupported(what: &str) -> Failure {
    Failure::new(FailureKind::Refused, format!("the image {what}")).hint(
        "If you trust the image, convert it to a single standalone file: qemu-img convert -O qcow2 IMAGE NEW.qcow2",
    )
}

pub(crate) fn names_other_files() -> Failure {
    unsupported("refers to other files, which Cairn does not open")
}

/// Returns the `N`-byte header field at offset `at`. The caller must ensure that `bytes` is long enough.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..].first_chunk().expect("the field lies within the header")
}
