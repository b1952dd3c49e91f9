//! Names of things: newtypes for every number that travels, so that no two of them can be confused.

use std::fmt;

use crate::limits::{SEQ_BITS, VERSION_BITS};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

macro_rules! uuid {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for (i, byte) in self.0.iter().enumerate() {
                    if matches!(i, 4 | 6 | 8 | 10) {
                        f.write_str("-")?;
                    }
                    write!(f, "{byte:02x}")?;
                }
                Ok(())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }

        impl std::str::FromStr for $name {
            type Err = ParseUuidError;

            fn from_str(text: &str) -> Result<Self, ParseUuidError> {
                parse_uuid(text).map(Self)
            }
        }
    };
}

uuid! {
    /// A cluster, drawn at random when its first metadata server is initialised.
    ClusterId
}
uuid! {
    /// A storage device, drawn at random when it is formatted. Never an address or a path.
    DeviceUuid
}
uuid! {
    /// One run of a client process: tells two holders with the same name apart.
    ClientId
}
uuid! {
    /// A guest: one start of a VM or a tool. It stays the same when the export restarts.
    GuestName
}
uuid! {
    /// One run of a VM over all its migrations (D8).
    Family
}
uuid! {
    /// An export in all its runs on one host.
    ExportId
}
uuid! {
    /// Where all vhost-user rings of a guest stand. It travels with the guest's memory, so it tells which state of the
    /// disk that memory knows (D6).
    RingPosition
}

number! {
    /// Counts the grants of one volume to guests. A recovery raises it too.
    GuestTurn(u64)
}
number! {
    /// Orders the claims that one run of an export makes for one volume.
    ClaimNumber(u64)
}

number! {
    /// A volume. Drawn from a counter in meta, never reused. Zero is no volume.
    VolumeId(u64)
}
number! {
    /// A group within its volume, `0 .. group_count`.
    GroupIndex(u8)
}
number! {
    /// How often this device has been formatted; new at each format, so a wiped device is a different member.
    Incarnation(u64)
}
number! {
    /// New when a cluster is created, and at each recovery of its metadata. A later one is higher.
    ClusterIncarnation(u64)
}
number! {
    /// Counts the changes of a volume's descriptor.
    Revision(u32)
}
number! {
    /// The number of a group's configuration; changed only by a Raft commit.
    Epoch(u64)
}
number! {
    /// Grows with each snapshot of a volume; part of the index key of every block.
    Layer(u32)
}
number! {
    /// Counts the changes that meta has made to a volume's table of views.
    TableRevision(u32)
}
number! {
    /// Counts the tables that one holder sends. A device that keeps no table has number 0.
    TableNumber(u32)
}
number! {
    /// A 64 MiB chunk of a volume.
    ChunkIndex(u32)
}
number! {
    /// A node process's host, as the operator names hosts apart: assigned by meta at registration.
    NodeId(u64)
}
number! {
    /// Counts durable commits of one device. It never goes back unless the device has forgotten something.
    CommitSeq(u64)
}
number! {
    /// Pairs an answer with its request on one connection.
    Correlation(u64)
}

impl Layer {
    /// In a read: the head, as the device knows it. No view has this number.
    pub const HEAD: Layer = Layer(u32::MAX);
}

/// The number of a grant of the right to write a volume. Only grows; granted through Raft. At most 2²⁴ − 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Generation(u32);

impl Generation {
    /// No grant yet: what an unsealed device holds.
    pub const NONE: Generation = Generation(0);
    /// The last generation that exists: it must fit beside [`Seq`] in a [`Version`].
    pub const MAX: Generation = Generation((1 << (VERSION_BITS - SEQ_BITS)) - 1);

    /// `None` when the number does not fit.
    pub fn new(number: u32) -> Option<Generation> {
        (number <= Self::MAX.0).then_some(Generation(number))
    }

    /// The number.
    pub fn get(self) -> u32 {
        self.0
    }

    /// The next grant; `None` when the volume has used up all of them.
    pub fn next(self) -> Option<Generation> {
        Self::new(self.0 + 1)
    }
}

impl fmt::Debug for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}", self.0)
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A group's write number within one generation. At most 2³⁶ − 1: long before that the holder goes on under
/// another generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Seq(u64);

impl Seq {
    /// The last write number that exists.
    pub const MAX: Seq = Seq((1 << SEQ_BITS) - 1);

    /// `None` when the number does not fit.
    pub fn new(number: u64) -> Option<Seq> {
        (number <= Self::MAX.0).then_some(Seq(number))
    }

    /// The number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// `(g, s)`: generation and write number, packed so that the order of the numbers is the order of the versions.
/// Stored with every block; on wire and disk a little-endian `u64` with `s` in the lowest 36 bits, and `g` in
/// the next 24.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version(u64);

impl Version {
    /// Older than every write: the version of what was never written.
    pub const ZERO: Version = Version(0);
    /// The version of a block that flattening has copied from a clone's origin. It is older than every write.
    pub const OF_ORIGIN: Version = Version(1);
    /// The cut of the head.
    pub const MAX: Version = Version(u64::MAX);

    /// The cut behind all writes of a generation.
    pub fn end_of(generation: Generation) -> Version {
        Version::new(generation, Seq::MAX)
    }

    /// Packs the two.
    pub fn new(generation: Generation, seq: Seq) -> Version {
        Version((u64::from(generation.0) << SEQ_BITS) | seq.0)
    }

    /// From its packed form. Every `u64` is a cut; not every one [is storable](Version::is_storable).
    pub fn from_bits(bits: u64) -> Version {
        Version(bits)
    }

    /// The packed form.
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Whether a block can have it: it is made of a generation and a write number.
    pub fn is_storable(self) -> bool {
        self.0 >> VERSION_BITS == 0
    }

    /// The grant under which it was written; the last one for a cut that no block can have.
    pub fn generation(self) -> Generation {
        Generation((self.0 >> SEQ_BITS) as u32).min(Generation::MAX)
    }

    /// The write number within that grant.
    pub fn seq(self) -> Seq {
        Seq(self.0 & Seq::MAX.0)
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{}.{}", self.generation().0, self.seq().0)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// A device as a member of a group: its UUID and the format it was given. A reformatted device is another member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct DeviceId {
    /// Which device.
    pub uuid: DeviceUuid,
    /// Which format of it.
    pub incarnation: Incarnation,
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.uuid, self.incarnation)
    }
}

/// One group of one volume: the unit of placement and configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct GroupId {
    /// The volume.
    pub volume: VolumeId,
    /// Which of its groups.
    pub index: GroupIndex,
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.volume, self.index)
    }
}

/// The text is not a UUID: 32 hexadecimal digits, with or without dashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not a UUID: expected 32 hexadecimal digits, with or without dashes")]
pub struct ParseUuidError;

fn parse_uuid(text: &str) -> Result<[u8; 16], ParseUuidError> {
    let mut uuid = [0; 16];
    let mut digits = 0;
    for c in text.chars().filter(|c| *c != '-') {
        let digit = c.to_digit(16).ok_or(ParseUuidError)? as u8;
        let byte = uuid.get_mut(digits / 2).ok_or(ParseUuidError)?;
        *byte = (*byte << 4) | digit;
        digits += 1;
    }
    if digits == 32 { Ok(uuid) } else { Err(ParseUuidError) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_order_by_generation_then_write_number() {
        let v = |g, s| Version::new(Generation::new(g).unwrap(), Seq::new(s).unwrap());
        assert!(v(1, Seq::MAX.get()) < v(2, 0));
        assert!(v(2, 1) < v(2, 2));
        assert_eq!(v(7, 9).generation().get(), 7);
        assert_eq!(v(7, 9).seq().get(), 9);
        assert_eq!(Version::from_bits(v(7, 9).to_bits()), v(7, 9));
        assert!(Generation::new(1 << 24).is_none());
        assert!(Seq::new(1 << 36).is_none());
        assert!(Version::end_of(Generation::MAX).is_storable() && !Version::from_bits(1 << 60).is_storable());
        assert_eq!(Generation::MAX.next(), None);
    }

    #[test]
    fn uuids_round_trip_and_garbage_is_refused() {
        let uuid = DeviceUuid([0xa5; 16]);
        assert_eq!(uuid.to_string().parse(), Ok(uuid));
        assert!("".parse::<DeviceUuid>().is_err());
        assert!("a5".repeat(17).parse::<DeviceUuid>().is_err());
        assert!("zz".repeat(16).parse::<DeviceUuid>().is_err());
    }
}
