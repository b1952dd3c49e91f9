//! State of the devices, clients and metadata servers in the recovery model.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{BitAnd, BitOr, Sub};

use super::promises::Onlooker;
use super::rules::Rule;

pub(super) const DEVICES: usize = 6;
pub(super) const CLIENTS: usize = 2;
pub(super) const VOLUMES_MAX: usize = 3;
pub(super) const CLUSTERS_MAX: usize = 4;
/// Number of members that must store each write (`W`).
pub(super) const WRITE_QUORUM: usize = 2;

pub(super) type Incarnation = u64;
pub(super) type Generation = u64;
pub(super) type VolumeId = u64;

/// A bit set of the model's six devices, which are named a to f.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Devices(pub(super) u8);

impl Devices {
    pub(super) const NONE: Devices = Devices(0);
    pub(super) const ALL: Devices = Devices((1 << DEVICES) - 1);

    pub(super) fn one(device: usize) -> Devices {
        Devices(1 << device)
    }

    pub(super) fn add(&mut self, device: usize) {
        self.0 |= 1 << device;
    }

    pub(super) fn has(self, device: usize) -> bool {
        self.covers(Devices::one(device))
    }

    pub(super) fn covers(self, other: Devices) -> bool {
        (other - self).is_empty()
    }

    pub(super) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn iter(self) -> impl Iterator<Item = usize> {
        (0..DEVICES).filter(move |device| self.has(*device))
    }

    pub(super) fn filter(self, mut keep: impl FnMut(usize) -> bool) -> Devices {
        Devices(self.iter().map(|device| u8::from(keep(device)) << device).sum())
    }
}

impl BitAnd for Devices {
    type Output = Devices;
    fn bitand(self, other: Devices) -> Devices {
        Devices(self.0 & other.0)
    }
}

impl BitOr for Devices {
    type Output = Devices;
    fn bitor(self, other: Devices) -> Devices {
        Devices(self.0 | other.0)
    }
}

impl Sub for Devices {
    type Output = Devices;
    fn sub(self, other: Devices) -> Devices {
        Devices(self.0 & !other.0)
    }
}

impl fmt::Display for Devices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: String = self.iter().map(|device| char::from(b'a' + device as u8)).collect();
        f.write_str(if names.is_empty() { "-" } else { &names })
    }
}

/// The membership configuration of a replica group.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Config {
    pub(super) incarnation: Incarnation,
    pub(super) epoch: u64,
    pub(super) in_sync: Devices,
    pub(super) joining: Devices,
    pub(super) rescue: Devices,
    /// The epoch that the group had when it was first recovered, before the recovery raised it.
    pub(super) found: Option<u64>,
    pub(super) loss_accepted: bool,
}

impl Config {
    pub(super) fn members(&self) -> Devices {
        self.in_sync | self.joining
    }

    pub(super) fn named(&self) -> Devices {
        self.members() | self.rescue
    }

    /// Whether `devices` include enough in-sync members to complete an attachment (`S(I)`).
    pub(super) fn is_sealed_by(&self, devices: Devices) -> bool {
        (self.in_sync - devices).len() < WRITE_QUORUM.min(self.in_sync.len())
    }

    /// Whether `devices` include enough in-sync members to acknowledge a write or confirm a read (`C(I)`).
    pub(super) fn has_quorum(&self, devices: Devices) -> bool {
        (self.in_sync & devices).len() >= WRITE_QUORUM.min(self.in_sync.len())
    }
}

impl fmt::Display for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "epoch {}, I = {}, J = {}", self.epoch, self.in_sync, self.joining)
    }
}

/// The signed description of a volume that the metadata servers issue and devices store.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Descriptor {
    pub(super) incarnation: Incarnation,
    pub(super) revision: u64,
    /// The volume's true identity, by which scenarios and the observer refer to it. Unlike ids and names, this number
    /// is never reused.
    pub(super) volume: usize,
    pub(super) name: u64,
    pub(super) size: u64,
    /// The volume's encryption key, which the first holder that writes generates.
    pub(super) key: Option<usize>,
    pub(super) groups: usize,
    pub(super) copies: usize,
    /// Whether the volume may go on with a single copy.
    pub(super) single: bool,
}

/// The single block that makes up a group's content. Data is represented by the number of the write; 0 means zeroes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Block {
    pub(super) version: (Generation, u64),
    pub(super) write: usize,
}

/// One device's replica of a group.
#[derive(Clone, Copy, Default)]
pub(super) struct Replica {
    pub(super) config: Config,
    pub(super) block: Block,
}

/// Everything that a device stores for one volume. Also serves as one page of the device's report during a recovery.
#[derive(Clone, Default)]
pub(super) struct Held {
    pub(super) sealed: Generation,
    pub(super) descriptor: Option<Descriptor>,
    pub(super) copies: BTreeMap<usize, Replica>,
}

/// A storage node with its single device.
#[derive(Default)]
pub(super) struct Device {
    pub(super) is_off: bool,
    pub(super) incarnation: Incarnation,
    pub(super) volumes: BTreeMap<VolumeId, Held>,
    pub(super) memory: Memory,
    /// The highest cluster incarnation whose operator has declared this device lost.
    pub(super) given_up_by: Incarnation,
}

/// A node's volatile state, which is lost on power failure.
#[derive(Default)]
pub(super) struct Memory {
    pub(super) incarnation: Incarnation,
    pub(super) node_id: Option<u64>,
    /// The cluster that has asked for a listing, and the pages that are not sent yet.
    pub(super) listing: Option<(usize, BTreeMap<VolumeId, Held>)>,
    /// The replicas that meta has declared unneeded: for each the volume, the group, its configuration when the node
    /// asked, and the incarnation of the cluster that responded.
    pub(super) unneeded: Vec<(VolumeId, usize, Config, Incarnation)>,
}

/// A holder's state for one group of its volume.
#[derive(Clone, Copy, Default)]
pub(super) struct Coordinated {
    pub(super) config: Config,
    /// A change whose outcome is unknown, and the cluster that was asked.
    pub(super) proposed: Option<(Config, usize)>,
    /// Members that have answered a join of any epoch.
    pub(super) joined: Devices,
    /// Members that have `config`.
    pub(super) told: Devices,
    /// Members that have `newest`.
    pub(super) complete: Devices,
    pub(super) newest: Block,
    pub(super) is_served: bool,
    /// Whether the guest waits for the acknowledgement of `newest`.
    pub(super) is_writing: bool,
}

/// An attachment (the right to write a volume), together with its holder's state.
#[derive(Clone)]
pub(super) struct Attachment {
    pub(super) id: VolumeId,
    /// A unique number of this attachment. It stands in for the client's id.
    pub(super) number: usize,
    pub(super) generation: Generation,
    /// The cluster incarnation that has issued the holder's capability, which the holder shows to devices.
    pub(super) incarnation: Incarnation,
    pub(super) descriptor: Descriptor,
    /// Devices that have `descriptor`.
    pub(super) described: Devices,
    pub(super) groups: Vec<Coordinated>,
    pub(super) writes: u64,
}

/// A client process.
#[derive(Default)]
pub(super) struct Client {
    pub(super) incarnation: Incarnation,
    pub(super) cut_off_from: Devices,
    pub(super) attachment: Option<Attachment>,
}

/// The metadata servers' record of one group.
#[derive(Clone, Copy, Default)]
pub(super) struct Group {
    pub(super) config: Config,
    /// The devices that have reported a replica of the group since the last recovery began.
    pub(super) shown: Devices,
    /// For each device in `shown`, the incarnation and the epoch of the replica that it has reported.
    pub(super) ages: [(Incarnation, u64); DEVICES],
    /// Devices with a copy that may be newer than the recovered one.
    pub(super) newer: Devices,
}

/// The metadata servers' record of one volume.
#[derive(Clone, Default)]
pub(super) struct Volume {
    pub(super) descriptor: Option<Descriptor>,
    pub(super) groups: BTreeMap<usize, Group>,
    pub(super) generation: Generation,
    pub(super) next_generation: Generation,
    /// The devices that have reported the volume to the recovery, whether or not they have a replica of it.
    pub(super) sealed_on: Devices,
    /// The number of the attachment that has `generation`.
    pub(super) holder: Option<usize>,
    /// Whether this incarnation has granted the volume.
    pub(super) is_granted: bool,
    pub(super) is_settled: bool,
    /// Whether clients may attach the volume. False from the start of a recovery until the operator finishes it, or
    /// adopts the volume.
    pub(super) is_served: bool,
}

/// The replicated state of the metadata servers.
#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) volumes: BTreeMap<VolumeId, Volume>,
    pub(super) last_volume: VolumeId,
    /// The ranges of volume ids that the lost metadata may have assigned. A volume with such an id does not count as
    /// deleted merely because it has no record.
    pub(super) unknown: Vec<std::ops::RangeInclusive<VolumeId>>,
    pub(super) deleted: BTreeSet<VolumeId>,
    /// The device of each node id.
    pub(super) nodes: BTreeMap<u64, usize>,
    pub(super) last_node: u64,
    /// The nodes whose keys meta accepts.
    pub(super) principals: Devices,
    /// Whether meta accepts the intruder's key, which the lost metadata had revoked.
    pub(super) lists_thief: bool,
    pub(super) is_recovering: bool,
    /// The devices whose complete listing the recovery has received.
    pub(super) heard: Devices,
}

/// One incarnation of the metadata cluster. Each recovery creates a new one.
#[derive(Default)]
pub(super) struct Cluster {
    pub(super) incarnation: Incarnation,
    pub(super) state: State,
    /// The committed state as known to a server that was cut off from the others. A recovery may start from it.
    pub(super) survivor: Option<State>,
    /// A volume whose deletion is only in the log of the cut-off server (`survivor`). The other servers have committed
    /// different entries in its place.
    pub(super) uncommitted: Option<VolumeId>,
    pub(super) is_off: bool,
    pub(super) is_superseded: bool,
}

/// The complete state of the recovery model.
#[derive(Default)]
pub(super) struct World {
    without: Option<Rule>,
    pub(super) devices: [Device; DEVICES],
    pub(super) clients: [Client; CLIENTS],
    pub(super) clusters: Vec<Cluster>,
    pub(super) backup: Option<State>,
    pub(super) attachments: usize,
    pub(super) onlooker: Onlooker,
    /// The description of the steps so far, if one was requested.
    pub(super) lines: Option<Vec<String>>,
}

impl World {
    /// Creates a world with a new cluster.
    pub(super) fn new(without: Option<Rule>) -> World {
        let mut created = Cluster::default();
        (created.incarnation, created.state.principals) = (1, Devices::ALL);
        World {
            without,
            clusters: vec![created],
            ..World::default()
        }
    }

    pub(super) fn obeys(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the sort key of a configuration, whose `number` is its epoch, or of a descriptor, whose `number` is its
    /// revision. A higher key is newer, and the incarnation is compared first.
    pub(super) fn rank(&self, incarnation: Incarnation, number: u64) -> (u64, u64) {
        match self.obeys(Rule::IncarnationFirst) {
            true => (incarnation, number),
            false => (number, incarnation),
        }
    }

    pub(super) fn is_newer_config(&self, new: &Config, known: &Config) -> bool {
        self.rank(new.incarnation, new.epoch) > self.rank(known.incarnation, known.epoch)
    }

    pub(super) fn is_newer_descriptor(&self, new: &Descriptor, known: Option<Descriptor>) -> bool {
        known
            .is_none_or(|known| self.rank(new.incarnation, new.revision) > self.rank(known.incarnation, known.revision))
    }

    pub(super) fn note(&mut self, words: fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("    {words}"));
        }
    }
}
