//! Binary encoding of the state machine's records: little-endian, with fields in declaration order. Strings and lists
//! begin with a `u32` count, options with a byte 0 or 1, and enums with their number.

use cairn_proto::codec::{DecodeError, Put, Reader};
use cairn_proto::descriptor::Descriptor;
use cairn_proto::ids::*;
use cairn_proto::keys::{Fingerprint, PublicKey};
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::replication::{GroupConfig, Provenance};
use cairn_proto::tasks::CloneOrigin;
use cairn_proto::views::{StampedTable, ViewTable};
use cairn_proto::volume_report::VolumeReport;
use cairn_trust::{Roles, RootStep};

use crate::limits::COMMAND_BYTES_MAX;
use crate::state::history::RequestId;
use crate::state::samples::{Sample, SchemaFacts};

/// A type with a single, explicit binary encoding, used in the Raft log and in snapshots.
pub trait Codec: Sized {
    /// Appends the encoding of `self` to `out`.
    fn encode(&self, out: &mut Vec<u8>);
    /// Decodes one value from `reader`.
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError>;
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
            fn encode(&self, out: &mut Vec<u8>) {
                out.$put(*self);
            }

            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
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
            fn encode(&self, out: &mut Vec<u8>) {
                self.0.encode(out);
            }

            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Codec::decode(reader).map($type)
            }
        })*

        $(impl Sample for $type {
            fn sample(seed: u8, facts: &mut SchemaFacts) -> Self {
                $type(Sample::sample(seed, facts))
            }
        })*
    };
}

newtypes! { ClusterId DeviceUuid ClientId VolumeId GroupIndex Incarnation Epoch Layer NodeId CommitSeq Fingerprint Roles }
newtypes! { ClusterIncarnation Revision TableRevision RequestId }

/// Implements `Codec` for types that already have a wire encoding, by delegating to it.
macro_rules! as_on_the_wire {
    ($($type:ident)*) => {
        $(impl Codec for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                $type::encode(self, out);
            }

            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                $type::decode(reader)
            }
        })*
    };
}

as_on_the_wire! { ViewTable Descriptor GroupConfig Provenance StampedTable }

impl Codec for VolumeReport {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.volume, self.sealed).encode(out);
        self.descriptor.encode(out);
        self.groups.encode(out);
        self.table.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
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
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok((A::decode(reader)?, B::decode(reader)?))
    }
}

impl<T: Codec + Ord> Codec for std::collections::BTreeSet<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.len() as u32);
        self.iter().for_each(|item| item.encode(out));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let items = Vec::<T>::decode(reader)?;
        match items.is_sorted_by(|a, b| a < b) {
            true => Ok(items.into_iter().collect()),
            false => Err(DecodeError::Invalid("order of keys")),
        }
    }
}

newtypes! { Level PublicKey RootStep }
newtypes! { GuestName Family ExportId RingPosition GuestTurn ClaimNumber }

impl Codec for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(u8::from(*self));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.bool("flag")
    }
}

impl<const N: usize> Codec for [u8; N] {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_bytes(self);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.array()
    }
}

impl Codec for Generation {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.get());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Generation::new(reader.u32()?).ok_or(DecodeError::Invalid("generation"))
    }
}

impl Codec for Version {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.to_bits());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        reader.u64().map(Version::from_bits)
    }
}

impl Codec for Layout {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.stripes());
        out.put_u64(self.group_bytes());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Layout::new(reader.u8()?.into(), reader.u64()?).ok_or(DecodeError::Invalid("layout"))
    }
}

impl Codec for DeviceId {
    fn encode(&self, out: &mut Vec<u8>) {
        self.uuid.encode(out);
        self.incarnation.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let uuid = Codec::decode(reader)?;
        let incarnation = Codec::decode(reader)?;
        Ok(DeviceId { uuid, incarnation })
    }
}

impl Codec for GroupId {
    fn encode(&self, out: &mut Vec<u8>) {
        self.volume.encode(out);
        self.index.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let volume = Codec::decode(reader)?;
        let index = Codec::decode(reader)?;
        Ok(GroupId { volume, index })
    }
}

impl Codec for String {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.len() as u32);
        out.put_bytes(self.as_bytes());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let count = reader.count("string", STRING_MAX)?;
        let bytes = reader.bytes(count)?.to_vec();
        String::from_utf8(bytes).map_err(|_| DecodeError::Invalid("string"))
    }
}

impl<T: Codec> Codec for Box<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        T::encode(self, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        T::decode(reader).map(Box::new)
    }
}

impl<T: Codec> Codec for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        if reader.bool("presence")? {
            T::decode(reader).map(Some)
        } else {
            Ok(None)
        }
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.len() as u32);
        for item in self {
            item.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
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
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32(self.len() as u32);
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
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

/// A value whose encoding begins with a byte below 16, which can be stored in the high half of another byte.
pub(crate) trait HighNibble: Codec {
    /// Decodes the value from its first byte, `nibble`, and from any further bytes in `reader`.
    fn decode_after(nibble: u8, _reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Self::decode(&mut Reader::new(&[nibble]))
    }
}

impl HighNibble for super::compression::Compression {}

impl<T: Codec> HighNibble for Option<T> {
    fn decode_after(nibble: u8, reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Reader::new(&[nibble])
            .bool("presence")?
            .then(|| T::decode(reader))
            .transpose()
    }
}

/// Encodes `low`, which must be one byte below 16, in the same byte as the start of `high`.
pub(crate) fn encode_nibbles(low: &impl Codec, high: &impl HighNibble, out: &mut Vec<u8>) {
    let start = out.len();
    low.encode(out);
    let [low @ 0..16] = out[start..] else {
        panic!("{:?} does not fit into half a byte", &out[start..]);
    };
    out.truncate(start);
    high.encode(out);
    assert!(out[start] < 16, "{} does not fit into half a byte", out[start]);
    out[start] = out[start] << 4 | low;
}

/// Decodes the output of [`encode_nibbles`].
pub(crate) fn decode_nibbles<L: Codec, H: HighNibble>(reader: &mut Reader<'_>) -> Result<(L, H), DecodeError> {
    let byte = reader.u8()?;
    Ok((
        L::decode(&mut Reader::new(&[byte & 15]))?,
        H::decode_after(byte >> 4, reader)?,
    ))
}

/// Defines a struct that is encoded as its fields in declaration order. The field order is part of the persistent
/// format.
/// The fields in the optional block `derived` are copies of other parts of the state. They are not encoded.
///
/// A field in a block `high_nibble` shares the byte of the field before it. Its default must encode as 0, so that a
/// record of an earlier feature level can get a setting and keep its bytes.
macro_rules! record {
    (@encode $out:ident, $value:expr) => { $crate::state::codec::Codec::encode($value, $out) };
    (@encode $out:ident, $low:expr, $high:expr) => { $crate::state::codec::encode_nibbles($low, $high, $out) };
    (@decode $reader:ident, $field:ident) => { let $field = $crate::state::codec::Codec::decode($reader)?; };
    (@decode $reader:ident, $low:ident, $high:ident) => {
        let ($low, $high) = $crate::state::codec::decode_nibbles($reader)?;
    };
    ($(#[$doc:meta])* pub struct $name:ident {
        $($(#[$field_doc:meta])* pub $field:ident: $type:ty,
          $(high_nibble { $(#[$high_doc:meta])* pub $high:ident: $high_type:ty, })?)*
     }
     $(derived { $($(#[$derived_doc:meta])* pub $derived:ident: $derived_type:ty,)* })?) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type, $($(#[$high_doc])* pub $high: $high_type,)?)*
            $($($(#[$derived_doc])* pub $derived: $derived_type,)*)?
        }

        $crate::state::samples::sample_fields! { $name { $($field)* } $($($high)?)* $($($derived)*)? }

        impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                $($crate::state::codec::record!(@encode out, &self.$field $(, &self.$high)?);)*
            }

            fn decode(reader: &mut cairn_proto::codec::Reader<'_>) -> Result<Self, cairn_proto::codec::DecodeError> {
                $($crate::state::codec::record!(@decode reader, $field $(, $high)?);)*
                Ok($name {
                    $($field, $($high,)?)*
                    $($($derived: Default::default(),)*)?
                })
            }
        }
    };
}

/// Defines a fieldless enum that is encoded as its one-byte number. Numbers must never be reused.
macro_rules! numbered {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $number:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr(u8)]
        pub enum $name {
            $($(#[$variant_doc])* $variant = $number,)*
        }

        impl $crate::state::samples::Sample for $name {
            fn sample(_: u8, facts: &mut $crate::state::samples::SchemaFacts) -> Self {
                $crate::state::samples::variant(stringify!($name), facts, &[$(($number, $name::$variant),)*])
            }
        }

        impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                out.push(*self as u8);
            }

            fn decode(reader: &mut cairn_proto::codec::Reader<'_>) -> Result<Self, cairn_proto::codec::DecodeError> {
                match reader.u8()? {
                    $($number => Ok($name::$variant),)*
                    _ => Err(cairn_proto::codec::DecodeError::Invalid(stringify!($name))),
                }
            }
        }
    };
}

/// Implements `Codec` for structs from another crate, with the same encoding as `record!`.
macro_rules! fields {
    ($($name:ident { $($field:ident)* })*) => {
        $($crate::state::samples::sample_fields! { $name { $($field)* } })*

        $(impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut Vec<u8>) {
                $($crate::state::codec::Codec::encode(&self.$field, out);)*
            }

            fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
                Ok($name { $($field: $crate::state::codec::Codec::decode(reader)?,)* })
            }
        })*
    };
}

fields! { CloneOrigin { volume layer cut size_bytes } }

pub(crate) use fields;
pub(crate) use numbered;
pub(crate) use record;
