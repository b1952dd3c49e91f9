//! What the cluster knows: the records of the state.

use std::collections::BTreeMap;

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::codec::{DecodeError, Reader};
use cairn_proto::ids::*;
use cairn_proto::keys::Fingerprint;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::quorum::Quorums;
use cairn_proto::replication::{self, GroupConfig, Origin};

use crate::state::codec::{Code, numbered, record};
use crate::state::events::Event;
use crate::state::guests::Guests;
use crate::state::history::History;
use crate::state::index::Groups;
use crate::state::labels::Notes;
use crate::state::lookup::Lookup;
use crate::state::map::Map;
use crate::state::nodes::DeviceLife;
use crate::state::principals::Principal;
use crate::state::qos::VolumeQos;
use crate::state::recovery::Recovery;
use crate::state::settings::Settings;
use crate::state::space::UsageDays;
use crate::state::trash::Trashed;

record! {
    /// Where a device stands, from the outside in; the device itself is the innermost level. Empty is not told apart.
    pub struct FailureDomain {
        /// The room.
        pub room: String,
        /// The rack within the room.
        pub rack: String,
        /// The host within the rack.
        pub host: String,
    }
}

numbered! {
    /// How far apart the replicas of a group stand at least.
    pub enum Spread {
        /// On distinct devices.
        Device = 1,
        /// On distinct hosts.
        Host = 2,
        /// In distinct racks.
        Rack = 3,
        /// In distinct rooms.
        Room = 4,
    }
}

impl Spread {
    /// The failure domain, as users name it.
    pub fn as_str(self) -> &'static str {
        match self {
            Spread::Device => "device",
            Spread::Host => "host",
            Spread::Rack => "rack",
            Spread::Room => "room",
        }
    }
}

numbered! {
    /// Why a replica moves. All but the first give way to repairs.
    pub enum Purpose {
        /// Its device is lost or drained, or stands too close to another.
        Safety = 1,
        /// Its device is about to refuse writes.
        Full = 2,
        /// Its device does not fit its volume.
        Profile = 3,
        /// Another device is emptier.
        Balance = 4,
    }
}

numbered! {
    /// What meta thinks of a device.
    pub enum DeviceState {
        /// It may be used and may get new groups.
        Active = 1,
        /// It can't acknowledge writes.
        Failed = 2,
        /// A later format of the same device is registered.
        Replaced = 3,
        /// An operator has taken it out.
        Removed = 4,
    }
}

record! {
    /// The process of a client.
    #[derive(Default)]
    pub struct Process {
        /// Only processes of the same host understand it. Empty if it is not known.
        pub name: String,
        /// It is a command, such as an import, and has no guest.
        pub is_command: bool,
        /// Of its program.
        pub level: Level,
    }
}

record! {
    /// Who may write a volume.
    pub struct Holder {
        /// One run of a client process.
        pub client: ClientId,
        /// The principal that runs it.
        pub principal: String,
        /// What it says of itself, for people.
        pub address: String,
        /// Where it runs.
        pub process: Process,
        /// Under which grant.
        pub generation: Generation,
        /// Unix time of the proposer, in milliseconds.
        pub since_ms: u64,
        /// It only repairs the volume, and gives way to everybody else.
        pub repair_worker: bool,
    }
}

record! {
    /// The key of an encrypted volume, wrapped under a key-encryption key (KEK) that only clients have.
    pub struct VolumeKey {
        /// The name of the KEK.
        pub kek: String,
        /// Only clients understand it. Empty until the first holder has generated the key.
        pub wrapped: Vec<u8>,
    }
}

record! {
    /// A volume.
    pub struct Volume {
        /// Unique among the volumes outside the trash. With a tenant it is `TENANT/NAME`.
        pub name: String,
        /// When it got that name: the incarnation, and the last event then (rule M6).
        pub named: (ClusterIncarnation, u64),
        /// Fixed at creation; empty for none.
        pub tenant: String,
        /// Labels, description and schedules.
        pub notes: Notes,
        /// `None` outside the trash.
        pub trash: Option<Trashed>,
        /// A multiple of 512.
        pub size_bytes: u64,
        /// Which chunk is in which group. Fixed at creation.
        pub layout: Layout,
        /// `R`: replicas that it was created with.
        pub replicas: u8,
        /// `W`: durable answers that acknowledge a write.
        pub write_quorum: u8,
        /// Whether writes go on with a single in-sync replica.
        pub allow_single_replica: bool,
        /// Whether writes wait for space instead of failing.
        pub waits_when_full: bool,
        /// Its limits, floor and weight.
        pub qos: VolumeQos,
        /// How block checksums are computed.
        pub checksum: ChecksumAlgorithm,
        /// How far apart its replicas stand at least.
        pub spread: Spread,
        /// The name of its profile; empty for none. While it has one, [`State::spread_of`] has its spread.
        pub profile: String,
        /// `None` for a volume without encryption.
        pub key: Option<VolumeKey>,
        /// The head of its table.
        pub layer: Layer,
        /// Its snapshots, and its origin.
        pub history: History,
        /// Of its descriptor.
        pub revision: Revision,
        /// The revision of the last change of name, size or key. The replicas are not equal until they have it.
        pub revision_needed: Revision,
        /// No lower generation is granted: a lost incarnation may have granted it (rule M4).
        pub generation_floor: u32,
        /// A client from before a recovery may hold the volume, and has not reported.
        pub unclaimed: bool,
        /// The last one granted.
        pub generation: Generation,
        /// Who has it, unless it was given back.
        pub holder: Option<Holder>,
        /// Which guest has it, and which have lost it.
        pub guests: Guests,
        /// Unix time of the proposer, in milliseconds.
        pub created_ms: u64,
        /// All in-sync replicas were equal when the last attachment ended, or there never was one. False from each grant
        /// on until it is given back in order, with nothing lacking.
        pub replicas_equal: bool,
        /// The last grant or its principal was revoked, so a newer generation must be sealed soon.
        pub holder_revoked: bool,
    }
}

record! {
    /// A replica that moves to another device. The coordinator fills that device. One change then admits it and ejects the
    /// old member.
    pub struct Move {
        /// The old member, which is in sync.
        pub from: DeviceId,
        /// The new one: joining or stale, and rebuilding. It is in sync already if the old member was still needed when
        /// it was full, because another one was away.
        pub to: DeviceId,
        /// Why it moves.
        pub purpose: Purpose,
    }
}

record! {
    /// The configuration of one group. Every list is sorted and names nobody twice.
    pub struct Group {
        /// Grows by one with each change.
        pub epoch: Epoch,
        /// Which metadata it comes from.
        pub origin: Origin,
        /// `I`.
        pub in_sync: Vec<DeviceId>,
        /// `J`.
        pub joining: Vec<DeviceId>,
        /// Ejected members that still have data, in the order in which they were ejected.
        pub stale: Vec<DeviceId>,
        /// The last `I` that had `W` members, while there are fewer; else empty.
        pub rescue: Vec<DeviceId>,
        /// Joining or stale members that replace another one and have not been in sync yet.
        pub rebuilding: Vec<DeviceId>,
        /// The replica that moves, if one does.
        pub moving: Option<Move>,
    }
}

record! {
    /// A device in one of its formats.
    pub struct Device {
        /// Who serves it.
        pub node: NodeId,
        /// The only principal that may serve it.
        pub principal: String,
        /// `host:port` of its data plane, best first.
        pub addresses: Vec<String>,
        /// Bytes that it can hold.
        pub capacity_bytes: u64,
        /// Bytes that were taken when it was last reported.
        pub used_bytes: u64,
        /// What meta thinks of it.
        pub state: DeviceState,
        /// The highest commit sequence reported.
        pub commit_seq: CommitSeq,
        /// It once came back with a lower commit sequence.
        pub forgot: bool,
        /// What its node says is wrong.
        pub trouble: String,
        /// No node serves it, as the last event about it says.
        pub silent: bool,
        /// What outlasts its registrations.
        pub life: DeviceLife,
        /// The run of its node's process that has opened it.
        pub run: [u8; 16],
    }
}

record! {
    /// A node or a device that an operator empties.
    pub struct Drain {
        /// Unix time of the proposer, in milliseconds.
        pub since_ms: u64,
        /// Replicas that it had then.
        pub copies: u64,
    }
}

record! {
    /// A storage node.
    pub struct Node {
        /// As the operator names hosts apart.
        pub name: String,
        /// The principal that runs it.
        pub principal: String,
        /// The run of its process that registered last.
        pub run: [u8; 16],
        /// Where its devices stand.
        pub domain: FailureDomain,
        /// What an operator says of it, for profiles.
        pub labels: BTreeMap<String, String>,
        /// The version of its program.
        pub version: String,
        /// The highest feature level that it understands.
        pub feature_level: u32,
        /// An operator empties it: it gets no new replicas, and those that it has move to other nodes.
        pub draining: Option<Drain>,
        /// While it is in maintenance: the Unix time in milliseconds at which the leader ends that.
        pub maintenance_until_ms: Option<u64>,
    }
}

record! {
    /// A metadata server.
    pub struct Member {
        /// `host:port` of its gRPC service.
        pub address: String,
        /// Drawn when its directory was made; 0 while not known.
        pub directory: u64,
    }
}

impl Volume {
    /// How many copies its groups need for what.
    pub fn quorums(&self) -> Quorums {
        Quorums {
            write_quorum: self.write_quorum,
            allow_single_replica: self.allow_single_replica,
        }
    }
}

/// Everything that Raft agrees on. Pure: it changes through [`State::apply`] alone, and equal commands give equal
/// bytes. A copy shares the large maps, and costs almost nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) incarnation: ClusterIncarnation,
    pub(crate) recovery: Recovery,
    pub(crate) feature_level: Level,
    pub(crate) upgrade: super::upgrade::Upgrade,
    /// The versions that it has run, each with the Unix time in milliseconds at which it was noted.
    pub(crate) versions: Vec<(u64, super::versions::NoteVersion)>,
    /// The id of the volume created last. See [`State::is_deleted`].
    pub(crate) last_volume: u64,
    pub(crate) last_node: u64,
    /// Counts deletions of volumes. After one, devices report their inventories again.
    pub(crate) deletions: u64,
    /// Counts what may have made replicas superfluous, for the same purpose: a member was replaced, or a group has got
    /// all its replicas back.
    pub(crate) releases: u64,
    /// Ids of the metadata servers that were removed.
    pub(crate) former_members: Vec<u64>,
    pub(crate) principals: Map<String, Principal>,
    /// Revoked keys, the oldest first. Only a new root takes some away.
    pub(crate) revoked: Vec<Fingerprint>,
    pub(crate) root: super::root::RootHistory,
    /// The keys whose files have reached the present step to a new root.
    pub(crate) refreshed: Map<Fingerprint, cairn_trust::RootStep>,
    pub(crate) volumes: Map<VolumeId, Volume>,
    pub(crate) groups: Groups,
    pub(crate) devices: Map<DeviceId, Device>,
    pub(crate) nodes: Map<NodeId, Node>,
    pub(crate) exports: Map<String, super::exports::Export>,
    pub(crate) settings: Settings,
    pub(crate) usage_days: UsageDays,
    pub(crate) offsite: super::offsite::Offsite,
    pub(crate) tenants: Map<String, super::tenants::Tenant>,
    /// For how long the cluster has had both a leader and a locked snapshot.
    pub(crate) lock_clock_ms: u64,
    pub(crate) members: BTreeMap<u64, Member>,
    /// The id of the newest event.
    pub(crate) last_event: u64,
    /// The last events, by id.
    pub(crate) events: Map<u64, Event>,
    /// Derived from `volumes`, not encoded.
    pub(crate) names: Map<String, VolumeId>,
    pub(crate) lookup: Lookup,
}

impl Code for ChecksumAlgorithm {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        ChecksumAlgorithm::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("checksum algorithm"))
    }
}

impl State {
    /// The state before the first command of a cluster that begins with these metadata servers.
    pub fn new(members: BTreeMap<u64, Member>) -> State {
        State {
            members,
            ..State::default()
        }
    }

    /// `None` until the cluster is initialised.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// The level whose formats the cluster writes.
    pub fn feature_level(&self) -> Level {
        self.feature_level
    }

    /// How many volumes were ever deleted.
    pub fn deletions(&self) -> u64 {
        self.deletions
    }

    /// How often replicas somewhere may have become superfluous.
    pub fn releases(&self) -> u64 {
        self.releases
    }

    /// The volumes.
    pub fn volumes(&self) -> &Map<VolumeId, Volume> {
        &self.volumes
    }

    /// The groups of all volumes.
    pub fn groups(&self) -> &Map<GroupId, Group> {
        &self.groups
    }

    /// The devices.
    pub fn devices(&self) -> &Map<DeviceId, Device> {
        &self.devices
    }

    /// The storage nodes.
    pub fn nodes(&self) -> &Map<NodeId, Node> {
        &self.nodes
    }

    /// The metadata servers.
    pub fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members
    }

    /// Whether a metadata server with this id was removed.
    pub fn was_member(&self, id: u64) -> bool {
        self.former_members.contains(&id)
    }

    /// The volumes outside the trash, by name.
    pub fn names(&self) -> &Map<String, VolumeId> {
        &self.names
    }

    /// The groups of one volume, in order.
    pub fn groups_of(&self, volume: VolumeId) -> impl Iterator<Item = (GroupIndex, &Group)> {
        let id = |index| GroupId {
            volume,
            index: GroupIndex(index),
        };
        self.groups
            .range(id(0)..=id(u8::MAX))
            .map(|(id, group)| (id.index, group))
    }

    /// Whether a device may drop its replica of the group. `last` is the last configuration that named the device. The
    /// replica is superfluous if no later configuration names it and the group has all its replicas in sync. With fewer
    /// copies it is kept: it may be all that is left.
    pub fn is_unnamed(&self, id: GroupId, device: &DeviceId, last: Epoch) -> bool {
        let (Some(group), Some(volume)) = (self.groups.get(&id), self.volumes.get(&id.volume)) else {
            return false;
        };
        let is_named = group.named().any(|named| named == device) || self.may_be_newer(id, device);
        !is_named && group.epoch > last && group.in_sync.len() >= usize::from(volume.replicas)
    }

    /// Whether the volume was deleted: true for ever after, since ids are never used again. An id that was never drawn
    /// here (of another cluster, or from after a backup) is not deleted.
    pub fn is_deleted(&self, volume: VolumeId) -> bool {
        volume.0 != 0
            && volume.0 <= self.last_volume
            && !self.volumes.contains_key(&volume)
            && !self.is_undecided(volume)
    }
}

impl Group {
    /// The configuration as holders and devices know it.
    pub fn config(&self) -> GroupConfig {
        GroupConfig {
            epoch: self.epoch,
            proof: None,
            origin: self.origin,
            in_sync: self.in_sync.clone(),
            joining: self.joining.clone(),
            stale: self.stale.clone(),
            rescue: self.rescue.clone(),
            moving: self
                .moving
                .clone()
                .map(|Move { from, to, .. }| replication::Move { from, to }),
        }
    }

    /// Its move, unless the safety of the group needs that.
    pub fn optional_move(&self) -> Option<&Move> {
        self.moving.as_ref().filter(|moving| moving.purpose != Purpose::Safety)
    }

    /// Whether the device is a member, in sync or joining.
    pub fn has(&self, device: &DeviceId) -> bool {
        self.in_sync.contains(device) || self.joining.contains(device)
    }

    /// Whether the device was absent when the group was created, and the group has not changed since. Such a device has
    /// no data of the group.
    pub fn is_placeholder(&self, device: &DeviceId) -> bool {
        self.epoch == Epoch(1) && self.stale.contains(device)
    }

    /// Every device that the configuration names.
    pub fn named(&self) -> impl Iterator<Item = &DeviceId> {
        let lists = [&self.in_sync, &self.joining, &self.stale, &self.rescue];
        lists.into_iter().flatten()
    }
}
