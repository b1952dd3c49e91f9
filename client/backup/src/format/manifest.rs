//! The manifest object, the root of one backup. It describes the volume and references the block map of each 64 GiB
//! section.

use std::collections::BTreeMap;
use std::ops::Range;

use cairn_proto::codec::{Put, Reader};
use cairn_proto::limits::VOLUME_BYTES_MAX;

use super::names::RunId;
use super::seal::ObjectShape;
use super::{BLOCK, FormatResult, Record, ensure, put_pairs, take_pairs};
use crate::limits::{MESSAGE_BYTES_MAX, SECTION_BYTES, SECTIONS_MAX};

/// Properties of a backed-up volume that a restore needs in order to recreate it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VolumeInfo {
    /// Size of the volume in bytes; not necessarily a multiple of the block size.
    pub size_bytes: u64,
    /// Whether the volume was encrypted in its cluster (BK13).
    pub encrypted: bool,
    /// The volume's other settings: the API's message `VolumeSettings`, which this crate does not interpret.
    pub settings: Vec<u8>,
    /// The libvirt domain of the volume's set: the API's message `BackupDomain`. Empty if there is none.
    pub domain: Vec<u8>,
}

impl VolumeInfo {
    pub(crate) fn sections(&self) -> u32 {
        self.size_bytes.div_ceil(SECTION_BYTES) as u32
    }

    pub(crate) fn bytes_of(&self, section: u32) -> Range<u64> {
        let start = u64::from(section) * SECTION_BYTES;
        start..self.size_bytes.min(start + SECTION_BYTES)
    }
}

/// A backup's reference to the block map object of one 64 GiB section of the volume. Includes block counts, from which
/// the next backup can decide whether it needs to load the map at all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Section {
    pub(crate) run: RunId,
    pub(crate) shape: ObjectShape,
    pub(crate) stored: u64,
    pub(crate) live: u32,
    pub(crate) lost: u32,
}

impl Record for Section {
    fn put(&self, out: &mut Vec<u8>) {
        self.run.put(out);
        self.shape.put(out);
        out.put_u64(self.stored);
        out.put_u32(self.live);
        out.put_u32(self.lost);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(Section {
            run: Record::take(input)?,
            shape: Record::take(input)?,
            stored: input.u64()?,
            live: input.u32()?,
            lost: input.u32()?,
        })
    }
}

/// The root object of one backup: the volume's properties, and a reference to the block map of each 64 GiB section of
/// the volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Manifest {
    pub(crate) volume: VolumeInfo,
    /// Reference to the block map of each 64 GiB section of the volume, by section number. All-zero sections have no
    /// entry.
    pub(crate) sections: BTreeMap<u32, Section>,
}

impl Manifest {
    pub(crate) fn data_bytes(&self) -> u64 {
        self.volume.size_bytes.min(
            self.sections
                .values()
                .map(|section| u64::from(section.live) * BLOCK)
                .sum(),
        )
    }

    pub(crate) fn lost_bytes(&self) -> u64 {
        self.sections
            .values()
            .map(|section| u64::from(section.lost) * BLOCK)
            .sum()
    }
}

fn take_message(input: &mut Reader<'_>, field: &'static str) -> FormatResult<Vec<u8>> {
    let length = input.count(field, MESSAGE_BYTES_MAX)?;
    Ok(input.bytes(length)?.to_vec())
}

impl Record for Manifest {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(self.volume.size_bytes);
        out.put_u8(self.volume.encrypted.into());
        for message in [&self.volume.settings, &self.volume.domain] {
            out.put_u32(message.len() as u32);
            out.put_bytes(message);
        }
        put_pairs(out, self.sections.iter());
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let volume = VolumeInfo {
            size_bytes: input.u64()?,
            encrypted: input.bool("encrypted")?,
            settings: take_message(input, "settings")?,
            domain: take_message(input, "domain")?,
        };
        ensure(volume.size_bytes <= VOLUME_BYTES_MAX, "size")?;
        let sections: BTreeMap<u32, Section> = take_pairs(input, "sections", SECTIONS_MAX)?;
        ensure(sections.keys().all(|section| *section < volume.sections()), "sections")?;
        Ok(Manifest { volume, sections })
    }
}
