//! State of the replication model. All types are small and flat, so that millions of states fit in memory.

use std::hash::Hasher;

use super::fingerprint::Fingerprint;
use super::message::Net;

/// Number of devices: three replicas and a spare.
pub const DEVICES: usize = 4;
/// Maximum number of holders: three, and one more that heals the group after a random walk.
pub const HOLDERS: usize = 4;
/// Maximum number of blocks.
pub const BLOCKS: usize = 2;
/// Number of copies that make a write durable (`W`).
pub const WRITE_QUORUM: usize = 2;
/// Maximum number of writes of one holder. Their number must fit into the two low bits of a version.
pub const WRITES: u8 = 3;

/// A bit set of devices.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Set(pub u8);

impl Set {
    /// The empty set.
    pub const NONE: Set = Set(0);

    /// Returns the set that has only `device`.
    pub fn one(device: u8) -> Set {
        Set(1 << device)
    }

    /// Whether the set contains `device`.
    pub fn has(self, device: u8) -> bool {
        self.0 & (1 << device) != 0
    }

    /// Returns the number of devices in the set.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the union of the two sets.
    pub fn or(self, other: Set) -> Set {
        Set(self.0 | other.0)
    }

    /// Returns the intersection of the two sets.
    pub fn and(self, other: Set) -> Set {
        Set(self.0 & other.0)
    }

    /// Returns the devices that are not in `other`.
    pub fn minus(self, other: Set) -> Set {
        Set(self.0 & !other.0)
    }

    /// Returns the set with `device` added.
    pub fn with(self, device: u8) -> Set {
        self.or(Set::one(device))
    }

    /// Returns the set with `device` removed.
    pub fn without(self, device: u8) -> Set {
        self.minus(Set::one(device))
    }

    /// Iterates over the devices, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..DEVICES as u8).filter(move |device| self.has(*device))
    }

    /// Returns the devices that `is_so` accepts.
    pub fn filter(self, is_so: impl Fn(u8) -> bool) -> Set {
        Set(self
            .iter()
            .filter(|device| is_so(*device))
            .fold(0, |set, device| set | 1 << device))
    }
}

/// A version `(generation, sequence number)`, packed into one byte that sorts in version order. Zero is older than
/// every write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Version(pub u8);

impl Version {
    /// The version of a block that was never written.
    pub const ZERO: Version = Version(0);

    /// Returns the version of write number `s` of generation `g`.
    pub fn new(g: u8, s: u8) -> Version {
        debug_assert!(g as usize <= HOLDERS && (1..=WRITES).contains(&s), "({g},{s})");
        Version(g << 2 | s)
    }

    /// Returns the generation that has written this version.
    pub fn generation(self) -> u8 {
        self.0 >> 2
    }

    /// Returns the sequence number within the generation.
    pub fn number(self) -> u8 {
        self.0 & 3
    }
}

/// A device's state for one block: a version, and whether it is the tombstone of a discard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cell(u8);

impl Default for Cell {
    fn default() -> Cell {
        Cell::EMPTY
    }
}

impl Cell {
    /// A block that was never written, or whose tombstone was dropped.
    pub const EMPTY: Cell = Cell(Cell::ABSENT);
    /// Placeholder in a holder's knowledge for a block that the device has not reported yet.
    pub const UNKNOWN: Cell = Cell(0x7f);
    const ABSENT: u8 = 0x80;

    /// Returns a block with the data of `version`.
    pub fn data(version: Version) -> Cell {
        Cell(version.0)
    }

    /// Returns a block that is absent as of `version`.
    pub fn absent(version: Version) -> Cell {
        Cell(version.0 | Cell::ABSENT)
    }

    /// Returns the cell's encoding as one byte.
    pub fn bits(self) -> u8 {
        self.0
    }

    /// Returns the cell's version. An unknown cell has none, so check [`Cell::is_known`] first.
    pub fn version(self) -> Version {
        debug_assert!(self.is_known(), "an unknown cell has no version");
        Version(self.0 & !Cell::ABSENT)
    }

    /// Whether the block has no data.
    pub fn is_absent(self) -> bool {
        self.0 & Cell::ABSENT != 0
    }

    /// Whether the device has reported the block's state.
    pub fn is_known(self) -> bool {
        self != Cell::UNKNOWN
    }

    /// Whether the cell is known, and at least as new as `version`.
    pub fn holds(self, version: Version) -> bool {
        self.is_known() && self.version() >= version
    }
}

/// A group's membership configuration, as stored by the metadata servers or as last read by a holder.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Config {
    /// The epoch, which numbers the group's configurations.
    pub epoch: u8,
    /// The in-sync members (`I`).
    pub insync: Set,
    /// The joining members (`J`).
    pub joining: Set,
}

impl Config {
    /// Returns all members (`I ∪ J`).
    pub fn all(self) -> Set {
        self.insync.or(self.joining)
    }
}

/// The metadata servers, modelled as one atomic state machine.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Meta {
    /// The last generation that was granted.
    pub granted: u8,
    /// The group's configuration.
    pub config: Config,
    /// The generation that has proposed `config`.
    pub proposer: u8,
}

/// State of a modelled device. All fields are durable unless documented otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Device {
    /// The highest generation of the volume that the device has seen.
    pub seal: u8,
    /// The epoch of the newest configuration that the device has seen.
    pub epoch: u8,
    /// Whether the device has a replica of the group.
    pub replica: bool,
    /// The state of each block.
    pub cells: [Cell; BLOCKS],
    /// The floor: the version up to which the device has dropped its tombstones (rule 24).
    pub floor: Version,
    /// The value that `seal` has after a crash. The two are equal while rule 3 is enabled.
    pub seal_on_disk: u8,
    /// The value that `cells` has after a crash. The two are equal while rule 13 is enabled.
    pub cells_on_disk: [Cell; BLOCKS],
}

/// Lifecycle phase of a modelled holder.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Phase {
    /// The holder has not started.
    #[default]
    Waiting,
    /// The holder has read the group map, and has no generation yet. This occurs only without rule 2.
    MapFirst,
    /// The holder has a generation, and has not read the group map.
    Granted,
    /// The holder seals the members, and then reconciles them.
    Attaching,
    /// Reads and writes are served.
    Serving,
    /// The holder has finished its operations, and has released the volume.
    Released,
    /// A device has refused the holder, because a newer one exists.
    Fenced,
}

/// The operation that a holder has in flight on one block. There is at most one, because overlapping operations wait
/// (rule 15).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Op {
    /// No operation is in flight.
    #[default]
    Idle,
    /// A write or discard.
    Write {
        /// The new state of the block.
        cell: Cell,
        /// For the checker only: whether a newer attachment had completed an operation before this one was issued.
        late: bool,
    },
    /// A read that waits for members to confirm its generation.
    Read {
        /// The state of the block that a member has returned.
        found: Cell,
        /// The members that have confirmed the generation since the read began.
        vouched: Set,
        /// For the checker only: the newest version that any holder had completed before the read began.
        seen: Version,
        /// For the checker only: the highest generation that had completed an operation on the block before the read
        /// began.
        top: u8,
    },
}

/// A proposed configuration change whose outcome the holder does not know yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// The proposed in-sync members (`I′`).
    pub insync: Set,
    /// The proposed joining members (`J′`).
    pub joining: Set,
}

/// In-memory state of one holder (one run of a coordinator). Its generation is its position in [`State::holders`],
/// counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    /// The holder's phase in its lifecycle.
    pub phase: Phase,
    /// The newest configuration that the holder knows to be committed.
    pub config: Config,
    /// The holder's proposal whose outcome it does not know yet.
    pub proposed: Option<Proposal>,
    /// Number of proposals that the holder has made.
    pub proposals: u8,
    /// Whether the holder has sealed enough members (`S(I)`) for its attachment to be complete (rule 6).
    pub complete: bool,
    /// The members that the holder knows to be sealed.
    pub sealed: Set,
    /// The joining members that have adopted the holder's generation.
    pub adopted: Set,
    /// The members that the holder wants ejected. Their responses no longer count (rule 10).
    pub ignored: Set,
    /// What each device is known to hold durably.
    pub known: [[Cell; BLOCKS]; DEVICES],
    /// For each block: the base while reconciling, and afterwards the newest acknowledged version.
    pub newest: [Cell; BLOCKS],
    /// The operation in flight on each block.
    pub ops: [Op; BLOCKS],
    /// The read-ahead data of each block, or [`Cell::UNKNOWN`] if there is none.
    pub ahead: [Cell; BLOCKS],
    /// Number of writes that the holder has issued.
    pub issued: u8,
    /// The members whose read grant to this holder is valid on both sides (rule 8).
    pub granted_by: Set,
    /// The members that have confirmed the generation at any time. Used only when rule 17 is disabled, so that
    /// confirmations from before a read count for it.
    pub confirmed: Set,
}

impl Default for Holder {
    fn default() -> Holder {
        Holder {
            phase: Phase::Waiting,
            config: Config::default(),
            proposed: None,
            proposals: 0,
            complete: false,
            sealed: Set::NONE,
            adopted: Set::NONE,
            ignored: Set::NONE,
            known: [[Cell::UNKNOWN; BLOCKS]; DEVICES],
            newest: [Cell::EMPTY; BLOCKS],
            ops: [Op::Idle; BLOCKS],
            ahead: [Cell::UNKNOWN; BLOCKS],
            issued: 0,
            granted_by: Set::NONE,
            confirmed: Set::NONE,
        }
    }
}

impl Holder {
    /// Whether the holder has a generation, and has neither released the volume nor been fenced.
    pub fn acts(&self) -> bool {
        matches!(self.phase, Phase::Granted | Phase::Attaching | Phase::Serving)
    }
}

/// History recorded by an omniscient observer in order to check the invariants. No protocol rule may read it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Watch {
    /// Per block the newest version that was acknowledged.
    pub acknowledged: [Version; BLOCKS],
    /// Per block the newest version that was acknowledged or returned by a read.
    pub seen: [Version; BLOCKS],
    /// Per block the highest generation that has completed an operation on it.
    pub top: [u8; BLOCKS],
    /// For each block, the versions of all discards that were issued, as a bit set.
    pub discards: [u32; BLOCKS],
}

/// The complete state of the replication model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct State {
    /// The metadata servers.
    pub meta: Meta,
    /// The devices: the initial members a, b and c, and the spare d.
    pub devices: [Device; DEVICES],
    /// The holders, in the order of their generations. Reports call them h1, h2 and so on.
    pub holders: [Holder; HOLDERS],
    /// Messages that may arrive.
    pub net: Net,
    /// The observer's record, against which the invariants are checked.
    pub watch: Watch,
}

impl State {
    /// Returns the device with this number.
    pub fn device(&self, device: u8) -> &Device {
        &self.devices[device as usize]
    }

    /// Returns a mutable reference to the device with this number.
    pub fn device_mut(&mut self, device: u8) -> &mut Device {
        &mut self.devices[device as usize]
    }

    /// Returns the holder of generation `g`.
    pub fn holder(&self, g: u8) -> &Holder {
        &self.holders[g as usize - 1]
    }

    /// Returns a mutable reference to the holder of generation `g`.
    pub fn holder_mut(&mut self, g: u8) -> &mut Holder {
        &mut self.holders[g as usize - 1]
    }

    /// Returns a hash of the state that is equal for all states which differ only by the names of their devices.
    ///
    /// Each fact concerns at most one device: its own fields, a holder's knowledge of it, its membership in a set, or a
    /// message to or from it. So the facts of each device are hashed separately, and the sum of these hashes ignores
    /// their order. That is exact except for collisions of 64-bit hashes, and much cheaper than trying permutations.
    pub fn fingerprint(&self) -> u64 {
        let mut own: [Fingerprint; DEVICES] = std::array::from_fn(|_| Fingerprint::new());
        let mut common = Fingerprint::new();
        common.write(&[self.meta.granted, self.meta.proposer, self.meta.config.epoch]);
        for block in 0..BLOCKS {
            let watch = &self.watch;
            common.write(&[watch.acknowledged[block].0, watch.seen[block].0, watch.top[block]]);
            common.write_u64(watch.discards[block].into());
        }
        for (device, hash) in own.iter_mut().enumerate() {
            hash.write_u64(self.devices[device].word());
            let place = device as u8;
            let mut bits =
                u64::from(self.meta.config.insync.has(place)) | u64::from(self.meta.config.joining.has(place)) << 1;
            for holder in &self.holders {
                bits = bits << 10 | holder.bits_of(place);
            }
            hash.write_u64(bits);
            let known = self.holders.map(|holder| {
                u64::from(holder.known[device][0].bits()) << 8 | u64::from(holder.known[device][1].bits())
            });
            hash.write_u64(known.iter().fold(0, |word, cells| word << 16 | cells));
        }
        for holder in &self.holders {
            holder.hash_without_devices(&mut common);
        }
        for message in self.net.iter() {
            message.hash_into(&mut common, &mut own);
        }
        own.iter()
            .fold(common.finish(), |sum, hash| sum.wrapping_add(hash.finish()))
    }
}

impl Device {
    /// Encodes the device's state as one number.
    fn word(&self) -> u64 {
        let bytes = [
            self.seal | self.seal_on_disk << 3 | u8::from(self.replica) << 6,
            self.epoch,
            self.cells[0].bits(),
            self.cells[1].bits(),
            self.floor.0,
            0,
            self.cells_on_disk[0].bits(),
            self.cells_on_disk[1].bits(),
        ];
        u64::from_le_bytes(bytes)
    }
}

impl Holder {
    /// Returns one bit for each of the holder's sets, which is set if the set contains `device`.
    fn bits_of(&self, device: u8) -> u64 {
        let vouched = self.ops.map(|op| match op {
            Op::Read { vouched, .. } => vouched,
            _ => Set::NONE,
        });
        let (next, next_joining) = self.proposed.map_or((Set::NONE, Set::NONE), |p| (p.insync, p.joining));
        let sets = [
            self.config.insync,
            self.config.joining,
            next,
            next_joining,
            self.sealed.or(self.adopted),
            self.ignored,
            self.granted_by,
            self.confirmed,
            vouched[0],
            vouched[1],
        ];
        sets.iter().fold(0, |bits, set| bits << 1 | u64::from(set.has(device)))
    }

    /// Adds to `hash` the parts of the holder's state that concern no single device.
    fn hash_without_devices(&self, hash: &mut Fingerprint) {
        if self.phase == Phase::Waiting {
            return hash.word((0, 0));
        }
        let flags = self.phase as u64 | u64::from(self.complete) << 4 | u64::from(self.proposed.is_some()) << 5;
        let counts = [self.config.epoch, self.proposals, self.issued, 0];
        hash.word((flags, u64::from(u32::from_le_bytes(counts))));
        for ((newest, op), ahead) in self.newest.iter().zip(&self.ops).zip(self.ahead) {
            let op = match *op {
                Op::Idle => [0; 4],
                Op::Write { cell, late } => [1, cell.bits(), u8::from(late), 0],
                Op::Read { found, seen, top, .. } => [2, found.bits(), seen.0, top],
            };
            let cells = u16::from_le_bytes([newest.bits(), ahead.bits()]);
            hash.write_u64(u64::from(u32::from_le_bytes(op)) << 16 | u64::from(cells));
        }
    }
}
