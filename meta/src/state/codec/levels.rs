//! The encoder and the decoder, which carry the feature level of an encoding.

use std::ops::{Deref, DerefMut};

use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::level::Level;

use super::Codec;

/// The argument of `#[since]` for the formats of [`Level::TEST_ONLY`].
pub(crate) const TEST_LEVEL: u32 = Level::TEST_ONLY.0;

/// Error: a value has a field or variant that the level of its encoding lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a value of feature level {needed} can't be encoded at level {level}")]
pub struct LevelTooLow {
    /// The level of the encoding.
    pub level: Level,
    /// The level that the value needs.
    pub needed: Level,
}

/// A buffer to which values are appended in the format of one feature level.
pub struct Encoder {
    bytes: Vec<u8>,
    level: Level,
    needed: Level,
}

impl Encoder {
    /// Creates an empty buffer for the format of `level`.
    pub fn new(level: Level) -> Encoder {
        Encoder {
            bytes: Vec::new(),
            level,
            needed: Level::FIRST,
        }
    }

    /// Returns the encoded bytes.
    ///
    /// # Errors
    /// A value needed a higher level.
    pub fn finish(self) -> Result<Vec<u8>, LevelTooLow> {
        let Encoder { bytes, level, needed } = self;
        (needed <= level).then_some(bytes).ok_or(LevelTooLow { level, needed })
    }

    /// Returns the lowest level that suffices for the values so far.
    pub(super) fn needed(&self) -> Level {
        self.needed
    }

    /// Records that the value being encoded exists only from level `since` on.
    pub(crate) fn require(&mut self, since: u32) {
        self.needed = self.needed.max(Level(since));
    }

    /// Accounts for the `value` of a field that level `since` has added. Returns whether the format has that field.
    pub(crate) fn has_field<T: Default + PartialEq>(&mut self, since: u32, value: &T) -> bool {
        if *value != T::default() {
            self.require(since);
        }
        self.level >= Level(since)
    }
}

impl Deref for Encoder {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.bytes
    }
}

impl DerefMut for Encoder {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.bytes
    }
}

/// A reader of values in the format of one feature level.
pub struct Decoder<'a> {
    reader: Reader<'a>,
    level: Level,
}

impl<'a> Decoder<'a> {
    /// Creates a reader of `bytes`, which have the format of `level`.
    pub fn new(bytes: &'a [u8], level: Level) -> Decoder<'a> {
        Decoder {
            reader: Reader::new(bytes),
            level,
        }
    }

    /// Creates a reader of `bytes`, which begin with their level. Fails if this program does not know that level.
    pub(super) fn with_leading_level(bytes: &'a [u8]) -> Result<Decoder<'a>, DecodeError> {
        let mut decoder = Decoder::new(bytes, Level::FIRST);
        decoder.level = Level::decode(&mut decoder)?;
        match (Level::FIRST..=Level::TEST_ONLY).contains(&decoder.level) {
            true => Ok(decoder),
            false => Err(DecodeError::Invalid("feature level")),
        }
    }

    /// Returns whether the format has the fields and variants that level `since` has added.
    pub(crate) fn has(&self, since: u32) -> bool {
        self.level >= Level(since)
    }

    /// Checks that all bytes were read.
    pub fn finish(self) -> Result<(), DecodeError> {
        self.reader.finish()
    }
}

impl<'a> Deref for Decoder<'a> {
    type Target = Reader<'a>;

    fn deref(&self) -> &Reader<'a> {
        &self.reader
    }
}

impl<'a> DerefMut for Decoder<'a> {
    fn deref_mut(&mut self) -> &mut Reader<'a> {
        &mut self.reader
    }
}
