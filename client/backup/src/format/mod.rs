//! Encoding of the objects in a backup store, as specified in `FORMAT.md`. There is one submodule for each kind of
//! object or part.

pub(crate) mod catalog;
pub(crate) mod key;
pub(crate) mod manifest;
pub(crate) mod map;
pub(crate) mod names;
pub(crate) mod pack;
pub(crate) mod page;
pub(crate) mod seal;

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::limits::{BLOCK_BYTES, BLOCKS_PER_CHUNK};

use crate::limits::{FIRST_FORMAT, TEXT_BYTES_MAX};

/// Block size in bytes, as a `u64`.
pub(crate) const BLOCK: u64 = BLOCK_BYTES as u64;

/// The way in which a stored object is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("the object is missing")]
    Missing,
    #[error("the store fails to read the object")]
    Unreadable,
    #[error("an earlier job has found the object damaged")]
    Recorded,
    #[error("the object has {found} bytes instead of {expected}")]
    Length { found: u64, expected: u64 },
    #[error("the object's trailer is truncated or modified")]
    Trailer,
    #[error("the object has the unexpected format version {0}")]
    Format(u32),
    #[error("the object's section at byte {0} was modified, truncated or swapped")]
    Part(u32),
    #[error(transparent)]
    Content(#[from] DecodeError),
}

/// Result of decoding a stored object: the value, or the damage that was found.
pub(crate) type FormatResult<T> = Result<T, FormatError>;

/// A value with exactly one binary encoding in the backup format.
pub(crate) trait Record: Sized {
    fn put(&self, out: &mut Vec<u8>);

    fn take(input: &mut Reader<'_>) -> FormatResult<Self>;

    /// Returns the format version to write into the trailer of a stored object that ends with this record.
    fn format(&self) -> u32 {
        FIRST_FORMAT
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.put(&mut out);
        out
    }

    fn decode(bytes: &[u8]) -> FormatResult<Self> {
        let mut input = Reader::new(bytes);
        let record = Self::take(&mut input)?;
        input.finish()?;
        Ok(record)
    }
}

impl Record for u32 {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u32(*self);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(input.u32()?)
    }
}

impl Record for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u64(*self);
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        Ok(input.u64()?)
    }
}

impl Record for String {
    fn put(&self, out: &mut Vec<u8>) {
        assert!(self.len() <= TEXT_BYTES_MAX, "a text of {} bytes", self.len());
        out.put_u32(self.len() as u32);
        out.put_bytes(self.as_bytes());
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        let length = input.count("text", TEXT_BYTES_MAX)?;
        Ok(str::from_utf8(input.bytes(length)?)
            .map_err(|_| invalid("text"))?
            .to_string())
    }
}

impl<T: Record> Record for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_u8(self.is_some().into());
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut Reader<'_>) -> FormatResult<Self> {
        input.bool("presence")?.then(|| T::take(input)).transpose()
    }
}

/// Encodes a list of key-value pairs, which must be sorted by ascending key.
fn put_pairs<'a, K: Record + 'a, V: Record + 'a>(
    out: &mut Vec<u8>,
    pairs: impl ExactSizeIterator<Item = (&'a K, &'a V)>,
) {
    out.put_u32(pairs.len() as u32);
    for (key, value) in pairs {
        key.put(out);
        value.put(out);
    }
}

fn take_pairs<K: Record + Ord, V: Record, C: FromIterator<(K, V)>>(
    input: &mut Reader<'_>,
    field: &'static str,
    limit: usize,
) -> FormatResult<C> {
    let pairs = (0..input.count(field, limit)?).map(|_| Ok((K::take(input)?, V::take(input)?)));
    let pairs: Vec<(K, V)> = pairs.collect::<FormatResult<_>>()?;
    ensure(pairs.is_sorted_by(|a, b| a.0 < b.0), field)?;
    Ok(pairs.into_iter().collect())
}

pub(crate) fn invalid(field: &'static str) -> FormatError {
    DecodeError::Invalid(field).into()
}

pub(crate) fn ensure(holds: bool, field: &'static str) -> FormatResult<()> {
    if holds { Ok(()) } else { Err(invalid(field)) }
}

/// Converts a block index within `chunk` to a block index within the volume.
pub(crate) fn volume_block(chunk: u32, block: u32) -> u64 {
    u64::from(chunk) * u64::from(BLOCKS_PER_CHUNK) + u64::from(block)
}

/// Returns the volume byte range covered by `blocks` of `chunk`, clamped to the volume's `size`.
pub(crate) fn byte_range(chunk: u32, blocks: &std::ops::Range<u32>, size: u64) -> std::ops::Range<u64> {
    size.min(volume_block(chunk, blocks.start) * BLOCK)..size.min(volume_block(chunk, blocks.end) * BLOCK)
}
