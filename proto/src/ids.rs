//! Identifiers and counters of the protocol. Each has its own newtype, so that they can't be confused.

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
    /// Id of a cluster, generated randomly when its first metadata server is initialised.
    ClusterId
}
uuid! {
    /// Id of a storage device, generated randomly when it is formatted. Independent of its address and path.
    DeviceUuid
}
uuid! {
    /// Id of a disk as remote hosts know it. It passes from a volume to its replacement (rule SN2).
    DiskUuid
}
uuid! {
    /// Id of a client process, new at each start. Distinguishes two clients that attach a volume under the same name.
    ClientId
}
uuid! {
    /// Id of a user of a volume: one start of a VM or a tool. It stays the same when the process that serves the volume
    /// to the VM restarts.
    GuestName
}
uuid! {
    /// Id of a running VM that stays the same across its live migrations, so that the metadata service can recognize a
    /// migration target (rule D8).
    Family
}
uuid! {
    /// Id of an export: a service on one host that serves volumes to VMs. Unchanged across restarts of its process.
    ExportId
}
uuid! {
    /// Hash of the positions of all vhost-user request queues (rings) of a guest. The positions migrate with the
    /// guest's memory, so equal hashes show that a migration target resumes exactly where the source stopped (rule D6).
    RingPosition
}

number! {
    /// Per-volume counter that the metadata service increments whenever it grants the volume to a VM or tool, used to
    /// detect stale requests. A metadata recovery also increases it.
    GuestTurn(u64)
}

impl GuestTurn {
    /// The number of low bits that count the turns since a recovery. An incarnation has 53 bits, so it fits above them.
    const RECOVERY_SHIFT: u32 = 11;

    /// Returns the turn with which a volume comes out of the metadata recovery that began `incarnation`.
    pub fn after_recovery(incarnation: ClusterIncarnation) -> GuestTurn {
        GuestTurn(incarnation.0 << GuestTurn::RECOVERY_SHIFT)
    }

    /// Returns false if this turn can't be a result of [`after_recovery`](Self::after_recovery).
    pub fn may_follow_recovery(self) -> bool {
        self.0.trailing_zeros() >= GuestTurn::RECOVERY_SHIFT
    }
}

number! {
    /// Sequence number of a request to let a VM use a volume. Counts the requests that one exporting process sends to
    /// the metadata service for one volume.
    ClaimNumber(u64)
}

number! {
    /// Id of a volume, allocated from a counter in the metadata service and never reused. Zero is invalid.
    VolumeId(u64)
}
number! {
    /// Index of a replication group within its volume, `0 .. group_count`.
    GroupIndex(u8)
}
number! {
    /// Distinguishes successive formattings of one device. It changes each time the device is formatted, so a wiped
    /// device counts as a different group member.
    Incarnation(u64)
}
number! {
    /// Number that distinguishes the cluster's metadata before and after a disaster recovery. Assigned at cluster
    /// creation, and increased each time lost metadata is recovered.
    ClusterIncarnation(u64)
}
number! {
    /// Revision number of a volume's descriptor (the signed record of its name, size, key and settings), increased by
    /// each change.
    Revision(u32)
}
number! {
    /// Version number of a replica group's membership configuration; changed only by a Raft commit.
    Epoch(u64)
}
number! {
    /// Number of a layer: the data written to a volume between two snapshots. Increases with each snapshot, and is part
    /// of every block's index key.
    Layer(u32)
}
number! {
    /// Revision number of a volume's table of snapshots, increased by each change that the metadata service makes to
    /// the table.
    TableRevision(u32)
}
number! {
    /// Sequence number of a volume's table of snapshots, as sent to the devices by the client that has the volume
    /// attached. The client increases it for each different table. A device that has no table uses 0.
    TableNumber(u32)
}
number! {
    /// Index of a 64 MiB chunk within a volume.
    ChunkIndex(u32)
}
number! {
    /// Id of a storage node's host, assigned by the metadata service at registration.
    NodeId(u64)
}
number! {
    /// Counter of one device's durable commits. It decreases only if the device has lost committed writes.
    CommitSeq(u64)
}
number! {
    /// Id that matches a response to its request on one connection.
    Correlation(u64)
}

impl Layer {
    /// Special snapshot number in a read request that selects the volume's current writable state instead of a
    /// snapshot. No stored data actually has this number.
    pub const HEAD: Layer = Layer(u32::MAX);
}

/// Fencing token that a client gets when it attaches a volume for writing. Each attach is granted a higher one through
/// Raft, so that devices can reject earlier writers. At most 2²⁴ − 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Generation(u32);

impl Generation {
    /// Value that stands for no fencing token: the volume was never attached, or no writer of the volume has contacted
    /// this device yet.
    pub const NONE: Generation = Generation(0);
    /// The highest possible fencing token. It is limited because the token is packed with a write sequence number
    /// ([`Seq`]) into the [`Version`] stored with each block.
    pub const MAX: Generation = Generation((1 << (VERSION_BITS - SEQ_BITS)) - 1);

    /// Returns `None` if `number` exceeds `Generation::MAX`.
    pub fn new(number: u32) -> Option<Generation> {
        (number <= Self::MAX.0).then_some(Generation(number))
    }

    pub fn get(self) -> u32 {
        self.0
    }

    /// Returns the fencing token for the volume's next attach, or `None` if the volume has used them all.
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

/// Sequence number of a write to a replica group, counted separately for each fencing token (generation). At most 2³⁶ −
/// 1; the writer obtains a new token long before reaching that.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Seq(u64);

impl Seq {
    /// The highest possible write sequence number.
    pub const MAX: Seq = Seq((1 << SEQ_BITS) - 1);

    /// Returns `None` if `number` exceeds `Seq::MAX`.
    pub fn new(number: u64) -> Option<Seq> {
        (number <= Self::MAX.0).then_some(Seq(number))
    }

    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Stamp that identifies and orders writes, stored with every block: the writer's fencing token `g` and the write's
/// sequence number `s`, packed so that a later write has a higher value. On wire and disk it is a little-endian `u64`
/// with `s` in the lowest 36 bits and `g` in the next 24.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version(u64);

impl Version {
    /// Version of a block that was never written; older than every write.
    pub const ZERO: Version = Version(0);
    /// Version given to a block that is copied into a clone from its parent snapshot, to make the clone independent. It
    /// is older than every write, so such a copy never overwrites the clone's own data.
    pub const OF_ORIGIN: Version = Version(1);
    /// Greater than the version of every write. Used as the upper bound on the writes that belong to a volume's current
    /// writable state, which unlike a snapshot has no last write.
    pub const MAX: Version = Version(u64::MAX);

    /// Returns an upper bound on the versions of all writes made with the fencing token `generation`.
    pub fn end_of(generation: Generation) -> Version {
        Version::new(generation, Seq::MAX)
    }

    /// Builds the version that identifies and orders a write, from the writer's fencing token `generation` and the
    /// write's sequence number `seq`.
    pub fn new(generation: Generation, seq: Seq) -> Version {
        Version((u64::from(generation.0) << SEQ_BITS) | seq.0)
    }

    /// Creates a version from its packed form. Every `u64` is valid as an upper bound on versions, but not every one
    /// [is storable](Version::is_storable) as the version of a block.
    pub fn from_bits(bits: u64) -> Version {
        Version(bits)
    }

    /// Returns the packed form.
    pub fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns true if this value can be stored as a block's version, that is, it uses only the bits that hold the
    /// writer's fencing token and the write sequence number.
    pub fn is_storable(self) -> bool {
        self.0 >> VERSION_BITS == 0
    }

    /// Returns the fencing token of the client that made this write. Saturates at `Generation::MAX` for values, such as
    /// `Version::MAX`, that serve only as upper bounds.
    pub fn generation(self) -> Generation {
        Generation((self.0 >> SEQ_BITS) as u32).min(Generation::MAX)
    }

    /// Returns the write's sequence number among the writes made with the same fencing token.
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

/// Identity of a device as a member of replica groups: its UUID, and a number that changes each time it is formatted. A
/// reformatted device is thus a different member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct DeviceId {
    pub uuid: DeviceUuid,
    /// Changes each time the device is formatted.
    pub incarnation: Incarnation,
}

impl fmt::Display for DeviceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.uuid, self.incarnation)
    }
}

/// Id of one replication group of one volume. A group is the unit of placement and configuration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct GroupId {
    pub volume: VolumeId,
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
