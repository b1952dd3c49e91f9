//! Binary encoding of the state machine's records: little-endian, with fields in declaration order. Strings and lists
//! begin with a `u32` count, options with a byte 0 or 1, and enums with their number.
//!
//! Each encoding has a feature level. A field or variant that a later level has added is declared with
//! `#[since(LEVEL)]`. Below that level the field has no bytes, and decodes as its default. Encoding any other value
//! there is an error, so that nothing is lost silently. Unknown fields are never skipped, because all members must
//! apply the same command.

mod levels;
mod macros;
pub mod parts;
pub mod snapshot;
#[cfg(test)]
mod tests;

use cairn_proto::codec::{DecodeError, Put};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::doubt::Doubt;
use cairn_proto::identity::Serial;
use cairn_proto::ids::*;
use cairn_proto::keys::{Fingerprint, PublicKey};
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::{Roles, RootStep};

pub(crate) use self::levels::TEST_LEVEL;
pub use self::levels::{Decoder, Encoder, LevelTooLow};
pub(crate) use self::macros::{fields, numbered, record, variants};
use crate::limits::COMMAND_BYTES_MAX;
use crate::state::history::RequestId;
use crate::state::samples::{Sample, SchemaFacts};

/// A type with a single, explicit binary encoding, used in the Raft log and in snapshots.
pub trait Codec: Sized {
    /// Appends the encoding of `self` to `out`.
    fn encode(&self, out: &mut Encoder);
    /// Decodes one value from `reader`.
    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError>;

    /// Returns the lowest feature level at which this value can be encoded.
    fn level(&self) -> Level {
        let mut out = Encoder::new(Level(u32::MAX));
        self.encode(&mut out);
        out.needed()
    }

    /// Returns the value's [`level`](Self::level), followed by its encoding at that level. So the bytes do not depend
    /// on the program that writes them, and each program that can represent the value can read them.
    fn encode_with_level(&self) -> Vec<u8> {
        let level = self.level();
        let mut out = Encoder::new(level);
        level.encode(&mut out);
        self.encode(&mut out);
        out.finish().expect("a value can be encoded at its own level")
    }

    /// Decodes the output of [`encode_with_level`](Self::encode_with_level).
    ///
    /// # Errors
    /// The bytes are malformed, or their level is unknown to this program.
    fn decode_with_level(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Decoder::with_leading_level(bytes)?;
        let value = Self::decode(&mut reader)?;
        reader.finish().map(|()| value)
    }
}

/// Maximum number of items in a decoded list. This only bounds memory; commands enforce their own semantic limits.
const LIST_MAX: usize = 1 << 20;
/// Maximum length in bytes of a decoded string. This only bounds memory; commands enforce their own semantic limits.
const STRING_MAX: usize = COMMAND_BYTES_MAX;

// Anything that fits into a command must be decodable, so that `apply` can refuse it. Otherwise:
//
// 1. A client creates a volume with a name of 5000 bytes.
// 2. The entry is committed.
// 3. Decoding fails, which stops the leader, then the next leader, and each of them again at every start.
const _: () = assert!(LIST_MAX >= COMMAND_BYTES_MAX && STRING_MAX >= COMMAND_BYTES_MAX);

macro_rules! numbers {
    ($($type:ty: $put:ident $get:ident;)*) => {
        $(impl Codec for $type {
            fn encode(&self, out: &mut Encoder) {
                out.$put(*self);
            }

            fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
                reader.$get()
            }
        })*
    };
}

numbers! {
    u8: put_u8 u8;
    u16: put_u16 u16;
    u32: put_u32 u32;
    u64: put_u64 u64;
}

macro_rules! newtypes {
    ($($type:ident)*) => {
        $(impl Codec for $type {
            fn encode(&self, out: &mut Encoder) {
                self.0.encode(out);
            }

            fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
                Codec::decode(reader).map($type)
            }
        })*

        $(impl Sample for $type {
            fn sample(seed: u8, facts: &mut SchemaFacts) -> Self {
                $type(Sample::sample(seed, facts))
            }
        })*

        $(#[cfg(test)]
        crate::state::properties::derive_generate! { newtype $type })*
    };
}

newtypes! { ClusterId DeviceUuid ClientId VolumeId GroupIndex Incarnation Epoch Layer NodeId CommitSeq Fingerprint Roles }
newtypes! { ClusterIncarnation Revision TableRevision RequestId }

/// Implements `Codec` for types that already have a wire encoding, by delegating to it.
macro_rules! as_on_the_wire {
    ($($type:ident)*) => {
        $(impl Codec for $type {
            fn encode(&self, out: &mut Encoder) {
                $type::encode(self, &mut **out);
            }

            fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
                $type::decode(reader)
            }
        })*
    };
}

as_on_the_wire! { ViewTable Descriptor GroupConfig Provenance StampedTable Serial Doubt }

impl Codec for VolumeReport {
    fn encode(&self, out: &mut Encoder) {
        (self.volume, self.sealed).encode(out);
        self.descriptor.encode(out);
        self.groups.encode(out);
        self.table.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let ((volume, sealed), (descriptor, groups)) = Codec::decode(reader)?;
        Ok(VolumeReport {
            volume,
            sealed,
            descriptor,
            groups,
            table: Codec::decode(reader)?,
        })
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}

impl<T: Codec + Ord> Codec for std::collections::BTreeSet<T> {
    fn encode(&self, out: &mut Encoder) {
        out.put_u32(self.len() as u32);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let items = Vec::<T>::decode(reader)?;
        match items.is_sorted_by(|a, b| a < b) {
            true => Ok(items.into_iter().collect()),
            false => Err(DecodeError::Invalid("order of keys")),
        }
    }
}

newtypes! { Level PublicKey RootStep DiskUuid }
newtypes! { GuestName Family ExportId RingPosition GuestTurn ClaimNumber }

impl Codec for bool {
    fn encode(&self, out: &mut Encoder) {
        out.put_u8(u8::from(*self));
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        reader.bool("flag")
    }
}

impl<const N: usize> Codec for [u8; N] {
    fn encode(&self, out: &mut Encoder) {
        out.put_bytes(self);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        reader.array()
    }
}

impl Codec for Generation {
    fn encode(&self, out: &mut Encoder) {
        out.put_u32(self.get());
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Generation::new(reader.u32()?).ok_or(DecodeError::Invalid("generation"))
    }
}

impl Codec for Version {
    fn encode(&self, out: &mut Encoder) {
        out.put_u64(self.to_bits());
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        reader.u64().map(Version::from_bits)
    }
}

impl Codec for Layout {
    fn encode(&self, out: &mut Encoder) {
        out.put_u8(self.stripes());
        out.put_u64(self.group_bytes());
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Layout::new(reader.u8()?.into(), reader.u64()?).ok_or(DecodeError::Invalid("layout"))
    }
}

impl Codec for DeviceId {
    fn encode(&self, out: &mut Encoder) {
        self.uuid.encode(out);
        self.incarnation.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let uuid = Codec::decode(reader)?;
        let incarnation = Codec::decode(reader)?;
        Ok(DeviceId { uuid, incarnation })
    }
}

impl Codec for GroupId {
    fn encode(&self, out: &mut Encoder) {
        self.volume.encode(out);
        self.index.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let volume = Codec::decode(reader)?;
        let index = Codec::decode(reader)?;
        Ok(GroupId { volume, index })
    }
}

impl Codec for String {
    fn encode(&self, out: &mut Encoder) {
        out.put_u32(self.len() as u32);
        out.put_bytes(self.as_bytes());
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let count = reader.count("string", STRING_MAX)?;
        let bytes = reader.bytes(count)?.to_vec();
        String::from_utf8(bytes).map_err(|_| DecodeError::Invalid("string"))
    }
}

impl<T: Codec> Codec for Box<T> {
    fn encode(&self, out: &mut Encoder) {
        T::encode(self, out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        T::decode(reader).map(Box::new)
    }
}

impl<T: Codec> Codec for Option<T> {
    fn encode(&self, out: &mut Encoder) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        if reader.bool("presence")? {
            T::decode(reader).map(Some)
        } else {
            Ok(None)
        }
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn encode(&self, out: &mut Encoder) {
        out.put_u32(self.len() as u32);
        for item in self {
            item.encode(out);
        }
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let count = reader.count("list", LIST_MAX)?;
        // Do not trust the count for a large allocation. Short lists, of which there are millions, still get their
        // exact capacity.
        let mut items = Vec::with_capacity(count.min(8));
        for _ in 0..count {
            items.push(T::decode(reader)?);
        }
        Ok(items)
    }
}

impl<K: Codec + Ord, V: Codec> Codec for std::collections::BTreeMap<K, V> {
    fn encode(&self, out: &mut Encoder) {
        out.put_u32(self.len() as u32);
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let count = reader.count("map", LIST_MAX)?;
        let mut map = std::collections::BTreeMap::new();
        for _ in 0..count {
            let key = K::decode(reader)?;
            let value = V::decode(reader)?;
            if map.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(DecodeError::Invalid("order of keys"));
            }
            map.insert(key, value);
        }
        Ok(map)
    }
}

fields! { CloneOrigin { volume layer cut size_bytes } }
