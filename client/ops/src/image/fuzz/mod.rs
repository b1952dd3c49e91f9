//! The fuzz harness of the image readers, for `chaos fuzz` and libFuzzer.
//!
//! A fuzz input is an image file, with two differences that let mutations reach the code behind the headers. Checksum
//! fields that are zero are filled in. The input for VHDX leaves out the hundreds of KiB between its structures.

mod samples;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Cursor, Write as _};

use bytes::Bytes;
use rustix::fs::{MemfdFlags, memfd_create};
pub use samples::corpus;

use super::{Format, Image, ImageHints, Input, Sink};
use crate::Failure;

/// Bytes of data that the harness accepts from one image. A valid image of a few KiB can describe terabytes.
const DATA_BYTES_MAX: u64 = 4 << 20;

/// Reads the fuzz input as an image of `format`, from a file and from a pipe.
///
/// # Panics
/// A reader panics, delivers a range that overlaps another or lies beyond the disk, or reads different disks from the
/// file and from the pipe.
pub fn read(format: Format, input: &[u8]) {
    let file = samples::complete(format, input);
    let from_file = read_disk(format, in_memory_file(&file));
    let from_pipe = read_disk(format, Input::pipe(Cursor::new(file)));
    if let (Ok(from_file), Ok(from_pipe)) = (from_file, from_pipe) {
        assert!(
            from_file.data() == from_pipe.data(),
            "a file and a pipe give different disks"
        );
    }
}

fn in_memory_file(content: &[u8]) -> Input {
    let mut file = File::from(memfd_create("image", MemfdFlags::CLOEXEC).expect("a memfd can be created"));
    file.write_all(content).expect("a memfd can be written");
    Input::new(file).expect("a memfd is a regular file")
}

fn read_disk(format: Format, input: Input) -> Result<CheckedDisk, Failure> {
    let hints = ImageHints {
        format: Some(format),
        ..ImageHints::default()
    };
    let image = Image::open(input, &hints, &mut |_| ())?;
    let mut disk = CheckedDisk {
        size_bytes: image.size_bytes,
        ..CheckedDisk::default()
    };
    image.read(&mut disk)?;
    Ok(disk)
}

/// A sink that asserts the contract of [`Sink`].
#[derive(Default)]
struct CheckedDisk {
    size_bytes: u64,
    /// The end of each received range, by its start.
    ranges: BTreeMap<u64, u64>,
    /// The received data, by its offset.
    extents: BTreeMap<u64, Bytes>,
    data_bytes: u64,
}

impl CheckedDisk {
    fn add_range(&mut self, start: u64, length: u64) {
        let end = start.checked_add(length).filter(|end| *end <= self.size_bytes);
        let end = end.unwrap_or_else(|| panic!("{length} bytes at {start} exceed a disk of {}", self.size_bytes));
        let previous = self.ranges.range(..end).next_back();
        assert!(
            previous.is_none_or(|(_, previous_end)| *previous_end <= start),
            "{start}..{end} overlaps {previous:?}"
        );
        self.ranges.insert(start, end);
    }

    /// Returns the received data by offset, with adjacent extents joined.
    fn data(&self) -> Vec<(u64, Vec<u8>)> {
        let mut joined: Vec<(u64, Vec<u8>)> = Vec::new();
        for (offset, data) in &self.extents {
            match joined.last_mut() {
                Some((start, bytes)) if *start + bytes.len() as u64 == *offset => bytes.extend_from_slice(data),
                _ => joined.push((*offset, data.to_vec())),
            }
        }
        joined
    }
}

impl Sink for CheckedDisk {
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        self.add_range(offset, data.len() as u64);
        self.data_bytes += data.len() as u64;
        self.extents.insert(offset, data);
        match self.data_bytes > DATA_BYTES_MAX {
            true => Err(Failure::failed("the disk is full")),
            false => Ok(()),
        }
    }

    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure> {
        self.add_range(offset, length);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Mutations of a sample that is rejected at its header would test nothing else.
    #[test]
    fn every_sample_is_a_valid_image() {
        for format in Format::ALL {
            for (number, sample) in corpus(format).iter().enumerate() {
                let disk = read_disk(format, in_memory_file(&samples::complete(format, sample)));
                let data = disk.map(|disk| disk.data());
                assert_eq!(data, Ok(vec![(0, samples::DISK.to_vec())]), "{format:?} {number}");
            }
        }
    }

    fn error_of(format: Format, input: &[u8]) -> String {
        let disk = read_disk(format, in_memory_file(&samples::complete(format, input)));
        disk.err().expect("the image is rejected").to_string()
    }

    #[test]
    fn a_cluster_is_not_decompressed_beyond_its_size() {
        let image = samples::qcow2(
            crate::image::header::OTHER_COMPRESSION,
            &samples::zstd(&vec![0; 1 << 20]),
        );
        assert!(error_of(Format::Qcow2, &image).contains("can't be decompressed"));
    }

    #[test]
    fn a_huge_name_in_an_archive_is_not_loaded() {
        let name = "x".repeat(crate::limits::OVA_HEADER_BYTES_MAX as usize) + ".raw";
        let image = samples::ova(&name, &samples::DISK);
        assert!(error_of(Format::Ova, &image).contains("headers of the archive are too large"));
    }

    #[test]
    fn an_xz_file_that_demands_gigabytes_is_rejected() {
        let mut file = liblzma::encode_all(&samples::qcow2(0, &[])[..], 0).unwrap();
        // The block header follows the 12-byte stream header. It has the dictionary size, and ends with its CRC-32.
        let dictionary_of_2_gib = 38;
        file[16] = dictionary_of_2_gib;
        let checksum = crc32fast::hash(&file[12..20]);
        file[20..24].copy_from_slice(&checksum.to_le_bytes());
        assert!(error_of(Format::Qcow2, &file).contains("memory limit"));
    }

    #[test]
    #[should_panic(expected = "overlaps")]
    fn overlapping_ranges_are_detected() {
        let mut disk = CheckedDisk {
            size_bytes: 4096,
            ..CheckedDisk::default()
        };
        disk.add_range(512, 1024);
        disk.add_range(1024, 512);
    }
}
