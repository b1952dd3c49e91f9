//! A record stream split into checksummed parts, so that neither writer nor reader needs the whole stream in memory.
//!
//! Layout: an 8-byte magic, a `u16` format, and the parts. A part is a `u32` length, complete records, and a `u32`
//! CRC-32 over the records of all parts so far, so that a missing or misplaced part is detected. An empty part ends the
//! stream.

use std::io::{self, Read, Write};

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::level::Level;

use crate::limits::{PART_BYTES, PART_BYTES_MAX};
use crate::state::codec::snapshot::{STATE_FORMAT, StateError};
use crate::state::codec::{Codec, Decoder, Encoder};
use crate::state::collections::map::Map;

/// Writes a stream of records in checksummed parts.
pub struct PartWriter<'a> {
    out: &'a mut dyn Write,
    level: Level,
    part: Encoder,
    checksum: crc32fast::Hasher,
}

impl<'a> PartWriter<'a> {
    /// Starts a stream that begins with `magic`.
    pub fn new(out: &'a mut dyn Write, magic: &[u8; 8]) -> io::Result<Self> {
        out.write_all(&[&magic[..], &STATE_FORMAT.to_le_bytes()].concat())?;
        Ok(PartWriter {
            out,
            level: Level::FIRST,
            part: Encoder::new(Level::FIRST),
            checksum: Default::default(),
        })
    }

    /// Makes the stream use the format of `level` instead of the baseline. Call it before the first record.
    pub(crate) fn at_level(self, level: Level) -> Self {
        assert!(self.part.is_empty(), "a record was written at level {}", self.level);
        PartWriter {
            level,
            part: Encoder::new(level),
            ..self
        }
    }

    /// See [`Encoder::has_field`].
    pub(crate) fn has_field<T: Default + PartialEq>(&mut self, since: u32, value: &T) -> bool {
        self.part.has_field(since, value)
    }

    /// Appends one record.
    pub fn record(&mut self, record: &impl Codec) -> io::Result<()> {
        if self.part.len() >= PART_BYTES {
            self.end_part()?;
        }
        record.encode(&mut self.part);
        Ok(())
    }

    pub(crate) fn map<K: Codec + Ord + Clone, V: Codec + Clone>(&mut self, map: &Map<K, V>) -> io::Result<()> {
        self.record(&(map.len() as u64))?;
        map.iter()
            .try_for_each(|(key, value)| self.record(key).and_then(|()| self.record(value)))
    }

    /// Writes the last part and the end marker. The stream must contain at least one record.
    pub fn finish(mut self) -> io::Result<()> {
        self.end_part()?;
        self.end_part()
    }

    fn end_part(&mut self) -> io::Result<()> {
        if self.part.len() > PART_BYTES_MAX {
            return Err(io::Error::other(
                "a metadata record exceeds the maximum size that can be read back",
            ));
        }
        let part = std::mem::replace(&mut self.part, Encoder::new(self.level));
        let mut part = part.finish().map_err(io::Error::other)?;
        self.checksum.update(&part);
        self.out.write_all(&(part.len() as u32).to_le_bytes())?;
        part.extend(self.checksum.clone().finalize().to_le_bytes());
        self.out.write_all(&part)
    }
}

/// Reader for a stream of checksummed parts. Verifies each part before decoding it, and never reads past the end of the
/// stream.
pub struct PartReader<'a> {
    input: &'a mut dyn Read,
    level: Level,
    part: Vec<u8>,
    unread: usize,
    checksum: crc32fast::Hasher,
}

impl<'a> PartReader<'a> {
    /// Starts to read a stream. Fails unless it begins with `magic`.
    pub fn new(input: &'a mut dyn Read, magic: &[u8; 8]) -> Result<Self, StateError> {
        let mut reader = PartReader {
            input,
            level: Level::FIRST,
            part: Vec::new(),
            unread: 0,
            checksum: Default::default(),
        };
        match reader.array() {
            Ok(found) if found == *magic => {}
            Err(error @ StateError::Io(_)) => return Err(error),
            _ => return Err(StateError::NotAState),
        }
        match u16::from_le_bytes(reader.array()?) {
            STATE_FORMAT => Ok(reader),
            other => Err(StateError::Format(other)),
        }
    }

    /// Makes the reader decode the following records in the format of `level` instead of the baseline.
    pub(crate) fn at_level(self, level: Level) -> Self {
        PartReader { level, ..self }
    }

    /// See [`Decoder::has`].
    pub(crate) fn has(&self, since: u32) -> bool {
        self.level >= Level(since)
    }

    /// Decodes the next record.
    pub fn record<T: Codec>(&mut self) -> Result<T, StateError> {
        if self.unread == 0 {
            self.next_part()?;
        }
        let mut reader = Decoder::new(&self.part[self.part.len() - self.unread..], self.level);
        let record = T::decode(&mut reader)?;
        self.unread = reader.remaining();
        Ok(record)
    }

    pub(crate) fn map<K: Codec + Ord + Clone, V: Codec + Clone>(&mut self) -> Result<Map<K, V>, StateError> {
        let mut map = Map::default();
        let mut last = None;
        for _ in 0..self.record::<u64>()? {
            let key: K = self.record()?;
            if last.replace(key.clone()).is_some_and(|last| last >= key) {
                return Err(DecodeError::Invalid("order of keys").into());
            }
            map.insert(key, self.record()?);
        }
        Ok(map)
    }

    /// Checks that the stream ends here.
    pub fn finish(mut self) -> Result<(), StateError> {
        if self.unread == 0 {
            self.next_part()?;
        }
        Ok(Reader::new(&self.part[..self.unread]).finish()?)
    }

    fn next_part(&mut self) -> Result<(), StateError> {
        self.unread = u32::from_le_bytes(self.array()?) as usize;
        if self.unread > PART_BYTES_MAX {
            return Err(DecodeError::Invalid("length of a part").into());
        }
        self.part.clear();
        self.input.take(self.unread as u64).read_to_end(&mut self.part)?;
        self.checksum.update(&self.part);
        match self.array()? == self.checksum.clone().finalize().to_le_bytes() && self.part.len() == self.unread {
            true => Ok(()),
            false => Err(StateError::Checksum),
        }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], StateError> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }
}

/// A piece of the state that is written as any number of records, so that it may be larger than one part.
pub(crate) trait Section: Sized {
    fn write_to(&self, out: &mut PartWriter<'_>) -> io::Result<()>;
    fn read_from(reader: &mut PartReader<'_>) -> Result<Self, StateError>;
}

impl<T: Codec> Section for T {
    fn write_to(&self, out: &mut PartWriter<'_>) -> io::Result<()> {
        out.record(self)
    }

    fn read_from(reader: &mut PartReader<'_>) -> Result<Self, StateError> {
        reader.record()
    }
}

impl<K: Codec + Ord + Clone, V: Codec + Clone> Section for Map<K, V> {
    fn write_to(&self, out: &mut PartWriter<'_>) -> io::Result<()> {
        out.map(self)
    }

    fn read_from(reader: &mut PartReader<'_>) -> Result<Self, StateError> {
        reader.map()
    }
}

/// Defines a struct whose fields are [`Section`]s, which a snapshot stores in declaration order. They take
/// `#[since(LEVEL)]` like the fields of a `record!`. The fields in the block `unstored` are read as their defaults.
macro_rules! tables {
    (@write $out:ident, $value:expr) => { $crate::state::codec::parts::Section::write_to($value, $out)? };
    (@write $out:ident, $value:expr, $since:expr) => {
        if $out.has_field($since, $value) {
            $crate::state::codec::parts::Section::write_to($value, $out)?
        }
    };
    (@read $reader:ident) => { $crate::state::codec::parts::Section::read_from($reader)? };
    (@read $reader:ident, $since:expr) => {
        match $reader.has($since) {
            true => $crate::state::codec::parts::Section::read_from($reader)?,
            false => Default::default(),
        }
    };
    ($(#[$attribute:meta])* $vis:vis struct $name:ident {
        $($(#[doc = $doc:literal])* $(#[since($since:expr)])? $field_vis:vis $field:ident: $type:ty,)*
     }
     $(unstored { $($(#[$other_doc:meta])* $other_vis:vis $other:ident: $other_type:ty,)* })?) => {
        $(#[$attribute])*
        #[derive(Clone, PartialEq, Eq, Debug, Default)]
        $vis struct $name {
            $($(#[doc = $doc])* $field_vis $field: $type,)*
            $($($(#[$other_doc])* $other_vis $other: $other_type,)*)?
        }

        $crate::state::samples::sample_fields! { $name { $($(#[since($since)])? $field)* } $($($other)*)? }

        impl $crate::state::codec::parts::Section for $name {
            fn write_to(&self, out: &mut $crate::state::codec::parts::PartWriter<'_>) -> std::io::Result<()> {
                $($crate::state::codec::parts::tables!(@write out, &self.$field $(, $since)?);)*
                Ok(())
            }

            fn read_from(
                reader: &mut $crate::state::codec::parts::PartReader<'_>,
            ) -> Result<Self, $crate::state::codec::snapshot::StateError> {
                Ok($name {
                    $($field: $crate::state::codec::parts::tables!(@read reader $(, $since)?),)*
                    $($($other: Default::default(),)*)?
                })
            }
        }
    };
}
pub(crate) use tables;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_map_round_trips_in_several_parts_and_a_missing_part_fails_the_checksum() {
        let map = Map::from_iter((0..40u64).map(|key| (key, "x".repeat(PART_BYTES / 10))));
        let mut bytes = Vec::new();
        let mut out = PartWriter::new(&mut bytes, b"CAIRNTST").unwrap();
        out.map(&map).unwrap();
        out.finish().unwrap();
        let read = |mut bytes: &[u8]| {
            let mut input = PartReader::new(&mut bytes, b"CAIRNTST")?;
            let is_equal = input.map()? == map;
            input.finish().map(|()| is_equal)
        };
        assert_eq!(read(&bytes), Ok(true));
        let next = |at: usize| at + 8 + Reader::new(&bytes[at..]).u32().unwrap() as usize;
        let second = next(10)..next(next(10));
        assert!((PART_BYTES..2 * PART_BYTES).contains(&second.len()));
        bytes.drain(second);
        assert_eq!(read(&bytes), Err(StateError::Checksum));
    }
}
