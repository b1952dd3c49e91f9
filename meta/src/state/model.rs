//! The data model of the metadata service: `State` and its records of volumes, groups, devices, nodes and metadata
//! servers.

use std::collections::BTreeMap;

use cairn_proto::checksum::ChecksumAlgorithm;
use cairn_proto::codec::DecodeError;
use cairn_proto::identity::DiskIdentity;
use cairn_proto::ids::*;
use cairn_proto::layout::Layout;
use cairn_proto::level::Level;
use cairn_proto::quorum::Quorums;
use cairn_proto::replication::{self, GroupConfig, OnFull, Provenance};

use crate::state::access::principals::Principal;
use crate::state::cluster::members::Members;
use crate::state::cluster::settings::Settings;
use crate::state::codec::parts::tables;
use crate::state::codec::{Codec, Decoder, Encoder, TEST_LEVEL, numbered, record};
use crate::state::collections::index::Groups;
use crate::state::collections::lookup::Lookup;
use crate::state::collections::map::Map;
use crate::state::guests::Guests;
use crate::state::history::History;
use crate::state::nodes::DeviceAttributes;
use crate::state::nodes::space::UsageDays;
use crate::state::policy::qos::VolumeQos;
use crate::state::recovery::Recovery;
use crate::state::volumes::compression::Compression;
use crate::state::volumes::labels::VolumeAttributes;
use crate::state::volumes::trash::TrashRecord;

record! {
    /// Physical location of a device, from the outermost level inwards; the device itself is the innermost level. Empty
    /// names count as equal.
    pub struct FailureDomain {
        /// Name of the room.
        pub room: String,
        /// Name of the rack within the room.
        pub rack: String,
        /// Name of the host within the rack.
        pub host: String,
    }
}

numbered! {
    /// The failure domain level at which the replicas of a group must be separated.
    pub enum Spread {
        /// Replicas must be on distinct devices.
        Device = 1,
        /// Replicas must be on distinct hosts.
        Host = 2,
        /// Replicas must be in distinct racks.
        Rack = 3,
        /// Replicas must be in distinct rooms.
        Room = 4,
    }
}

impl Spread {
    /// Returns the user-facing name of the failure domain level, such as `rack`.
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
    /// Reason for moving a replica to another device. Moves for any reason except `Safety` and `Reinstatement` have
    /// lower priority than repairs.
    pub enum MovePurpose {
        /// The source device is lost or being drained, or shares a failure domain with another replica.
        Safety = 1,
        /// The source device is nearly full, and is about to refuse writes.
        Full = 2,
        /// The source device does not have the storage medium or node labels that the volume's placement profile
        /// requires.
        Profile = 3,
        /// The target device is emptier, so the move balances space usage.
        Balance = 4,
        /// The target device is a former member, which may have intact copies of lost blocks (rules 74 and FD7).
        Reinstatement = 5,
    }
}

numbered! {
    /// Lifecycle state of a device, as recorded by the metadata service.
    pub enum DeviceState {
        /// The device is usable and may be given new groups.
        Active = 1,
        /// The device has failed and cannot acknowledge writes.
        Failed = 2,
        /// The disk has been reformatted, and its newer incarnation is registered.
        Replaced = 3,
        /// An operator has removed the device from the cluster.
        Removed = 4,
    }
}

record! {
    /// Description of the operating system process in which a client runs.
    #[derive(Default)]
    pub struct Process {
        /// Identifier of the process, meaningful only to other processes on the same host. Empty if unknown.
        pub name: String,
        /// Whether the process is a one-off command, such as an import, as opposed to a process that serves the volume
        /// to a VM.
        pub is_command: bool,
        /// Highest feature level (cluster-wide version of formats and commands) that the client's program supports.
        pub level: Level,
    }
}

record! {
    /// The client that has a volume attached, and so has the exclusive right to write to it.
    pub struct Holder {
        /// Id of the client. A client process gets a new id each time it starts.
        pub client: ClientId,
        /// Name of the principal (registered host, person or tool) that the client authenticated as.
        pub principal: String,
        /// The client's self-reported address, for display.
        pub address: String,
        /// The process in which the client runs.
        pub process: Process,
        /// Fencing token granted to the client when it attached the volume. Each attach gets a higher one, so that
        /// devices can reject earlier writers.
        pub generation: Generation,
        /// Time at which the volume was attached, as the proposer's Unix time in milliseconds.
        pub since_ms: u64,
        /// Whether the client is a repair worker: a storage node that attaches the volume only to repair it, and yields
        /// to any other client.
        pub repair_worker: bool,
    }
}

record! {
    /// The key of an encrypted volume, wrapped under a key-encryption key (KEK) that only clients have.
    pub struct VolumeKey {
        /// Name of the key-encryption key (KEK) that wraps the volume's key.
        pub kek: String,
        /// The wrapped key, opaque to the metadata service. Empty until the first client to attach the volume has
        /// generated the key.
        pub wrapped: Vec<u8>,
    }
}

record! {
    /// Metadata record of one volume (virtual disk).
    pub struct Volume {
        /// Volume name, unique among the volumes outside the trash. Has the form `TENANT/NAME` if the volume has a
        /// tenant.
        pub name: String,
        /// Logical time at which the volume got its name: a number that increases with each disaster recovery of the
        /// metadata, and the id of the latest cluster event. If a recovery finds two volumes with one name, the one
        /// that got it later keeps it (rule M6).
        pub named: (ClusterIncarnation, u64),
        /// The serial number and UUID by which guests and remote hosts know the disk.
        pub identity: DiskIdentity,
        /// Whether another volume has taken over `identity`. This one gets a new one once it is detached (rule SN3).
        pub is_replaced: bool,
        /// Tenant that owns the volume; empty for none. Fixed at creation.
        pub tenant: String,
        /// Operator-set labels, description, and snapshot and backup schedules of the volume.
        pub attributes: VolumeAttributes,
        /// Details of the deletion while the volume is in the trash; `None` otherwise.
        pub trash: Option<TrashRecord>,
        /// Size of the volume in bytes; a multiple of 512.
        pub size_bytes: u64,
        /// Mapping of the volume's 64 MiB chunks to replica groups. Fixed at creation.
        pub layout: Layout,
        /// Replication factor `R`: number of replicas of each group. See also [`Volume::desired_replicas`].
        pub replicas: u8,
        /// Write quorum `W`: number of replicas on which a write must be durable before it is acknowledged.
        pub write_quorum: u8,
        /// Whether writes continue when only one replica is in sync.
        pub allow_single_replica: bool,
        /// The volume's part in a mirror, if any.
        pub mirror: Option<Box<super::mirrors::Membership>>,
        /// Treatment of writes for which the devices have no room.
        pub on_full: OnFull,
        /// The volume's own compression setting.
        pub compression: Compression,
        /// Whether a guest that connects over TCP may take the volume from a living guest (rule D10).
        pub tcp_takeover: bool,
        /// Whether a guest that connects over TCP without an ID may write (rule D13).
        pub tcp_without_id: bool,
        /// The volume's QoS settings: rate limits, guaranteed minimum IOPS, and its relative share of a busy device.
        pub qos: VolumeQos,
        /// Algorithm used for the volume's block checksums.
        pub checksum: ChecksumAlgorithm,
        /// Smallest failure domain that must separate the replicas of a group.
        pub spread: Spread,
        /// Name of the volume's placement profile (a named set of replication and device-selection settings); empty for
        /// none. A profile overrides the `spread` field, so use [`State::spread_of`] for the failure domain level in
        /// effect.
        pub profile: String,
        /// The volume's wrapped encryption key; `None` if the volume is not encrypted.
        pub key: Option<VolumeKey>,
        /// Snapshot number under which the volume's current writes are stored, that is, all writes since the last
        /// snapshot or rollback. Always equals the number of the writable head in the snapshot tree `history.table`.
        pub layer: Layer,
        /// The volume's snapshots, the tree that relates them, and the snapshot that the volume was cloned from, if
        /// any.
        pub history: History,
        /// Current revision of the volume's descriptor, the summary of this record that devices store.
        pub revision: Revision,
        /// Lowest revision of this record that all in-sync replicas must store for disaster recovery, because it
        /// contains an urgent change such as a new name, size or key. Until they do, `replicas_equal` stays unset,
        /// which makes a storage node attach the volume and deliver the revision if no client does.
        pub revision_needed: Revision,
        /// Lower bound for `generation`, the fencing token granted at each attach. Set when lost metadata is recovered:
        /// lower tokens may already have been granted, and none may be granted twice (rule M4).
        pub generation_floor: u32,
        /// Whether a client that attached the volume before the metadata was lost and recovered may still be writing to
        /// it, and has not yet reported to the recovered metadata service.
        pub unclaimed: bool,
        /// The most recently granted fencing token. It increases each time a client attaches the volume, so that
        /// devices can reject earlier writers.
        pub generation: Generation,
        /// The client that has the volume attached; `None` if the volume is not attached.
        pub holder: Option<Holder>,
        /// Record of which VM or tool may currently use the volume, and of the earlier ones that have lost that right.
        pub guests: Guests,
        /// Creation time, as the proposer's Unix time in milliseconds.
        pub created_ms: u64,
        /// Whether all in-sync replicas are known to have had identical contents when the last client detached, or the
        /// volume was never attached. Cleared by each attach, and set again only by a clean detach in which no replica
        /// lacks a write.
        pub replicas_equal: bool,
        /// Whether the last writer's access to the volume, or its credential, was revoked. Another client must then
        /// attach the volume soon, because devices reject the old writer only once they have seen a newer fencing
        /// token.
        pub holder_revoked: bool,
        /// The change of `replicas` and `write_quorum` that is in progress.
        pub replica_change: Option<super::replicas::redundancy::ReplicaChange>,
        /// The redundancy before an unconfirmed lowering, which a metadata recovery restores (rule RC4). Only in
        /// descriptors and in the records that a recovery has found.
        pub lowered_from: Option<super::replicas::redundancy::Redundancy>,
        /// The protection that a metadata recovery has lost, until an operator has acknowledged that.
        pub losses: super::recovery::Losses,
        /// Unix time in milliseconds of the command `NoteTestLevel`, so that tests have descriptors of a later level.
        #[since(TEST_LEVEL)]
        pub test_level_noted_ms: Option<u64>,
    }
}

record! {
    /// A replica move in progress. The client that has the volume attached copies the data to the target device, and
    /// then one configuration change adds that device to the replica group and ejects the old one.
    pub struct Move {
        /// The in-sync member that the replica moves away from.
        pub from: DeviceId,
        /// The device that the replica moves to. Normally it is not in sync yet, and is listed in the group's
        /// `rebuilding`. It is already in sync if the source device could not be ejected when the copy finished,
        /// because another member was down.
        pub to: DeviceId,
        /// Reason for the move.
        pub purpose: MovePurpose,
    }
}

record! {
    /// Membership configuration of one group, a set of a volume's chunks that share the same replicas. No list contains
    /// a device twice, and all lists except `stale` are sorted.
    pub struct Group {
        /// Configuration number; increases by one with each change.
        pub epoch: Epoch,
        /// Origin of this configuration with respect to disaster recovery of the metadata: after which recovery it was
        /// committed, and whether a recovery accepted data loss in this replica group.
        pub origin: Provenance,
        /// The devices whose replicas are in sync, which together hold every acknowledged write. Called `I` in the
        /// protocol rules.
        pub in_sync: Vec<DeviceId>,
        /// The devices that receive new writes but are still being backfilled with the group's existing data. Called
        /// `J` in the protocol rules.
        pub joining: Vec<DeviceId>,
        /// Out-of-sync members that are not being filled: ejected members that still have data, and devices chosen for
        /// the group that have not started joining yet. In the order in which they were added.
        pub stale: Vec<DeviceId>,
        /// The rescue set: while fewer than a write quorum (`W`) of members are in sync, the last in-sync set that had
        /// a quorum. Its devices keep their replicas in case the remaining members are lost. Empty otherwise.
        pub rescue: Vec<DeviceId>,
        /// Devices that were chosen to replace another member of the group, and have not been in sync yet. Each is also
        /// listed in `joining` or `stale`.
        pub rebuilding: Vec<DeviceId>,
        /// The replica move in progress, if any.
        pub moving: Option<Move>,
    }
}

record! {
    /// Record of a storage device: one disk, from one formatting to the next. Reformatting the disk creates a new
    /// record.
    pub struct Device {
        /// The storage node that serves the device.
        pub node: NodeId,
        /// Name of the only principal (a storage host's authenticated identity) that may serve the device.
        pub principal: String,
        /// Data-plane addresses of the device as `host:port`, most preferred first.
        pub addresses: Vec<String>,
        /// Total capacity of the device in bytes.
        pub capacity_bytes: u64,
        /// Bytes in use on the device, as last reported.
        pub used_bytes: u64,
        /// Whether the device is active, failed, replaced or removed.
        pub state: DeviceState,
        /// Highest commit sequence number (the device's counter of durable commits) that the device has reported
        /// since it last lost writes. A lower number after a restart reveals lost writes.
        pub commit_seq: CommitSeq,
        /// Whether the device has ever restarted with a lower commit sequence number (its counter of durable commits)
        /// than it had reported, meaning that it lost durable writes.
        pub lost_writes: bool,
        /// Human-readable description of the device's problem, as reported by its node; empty if none.
        pub problem: String,
        /// Whether the device was last recorded as down, with no node serving it. Only the leader knows the current
        /// liveness.
        pub unresponsive: bool,
        /// Hardware details and operator settings that persist when the device registers again.
        pub attributes: DeviceAttributes,
        /// Id of the node process that last opened the device. A node's process gets a new such id each time it starts.
        pub run: [u8; 16],
    }
}

record! {
    /// Record of an operator-requested drain of a node or device, for reporting progress.
    pub struct Drain {
        /// Time at which the drain started, as the proposer's Unix time in milliseconds.
        pub since_ms: u64,
        /// Number of replicas on the node or device when the drain started.
        pub copies: u64,
    }
}

record! {
    /// Record of a storage node, the process that serves a host's devices.
    pub struct Node {
        /// Unique node name, chosen by the operator.
        pub name: String,
        /// Name of the principal (authenticated identity) that runs the node.
        pub principal: String,
        /// Id of the node's process as of its latest registration. The id differs each time the node starts, so it
        /// reveals restarts.
        pub run: [u8; 16],
        /// Failure domain (room, rack, host) of the node's devices.
        pub domain: FailureDomain,
        /// Operator-assigned key-value labels. A volume's placement profile can restrict its replicas to nodes with
        /// certain labels.
        pub labels: BTreeMap<String, String>,
        /// Software version of the node.
        pub version: String,
        /// Highest feature level (cluster-wide version of formats and commands) that the node's program supports.
        pub feature_level: u32,
        /// Set while the node is being drained: it gets no new replicas, and its existing ones move to other nodes.
        pub draining: Option<Drain>,
        /// While the node is in maintenance: the Unix time in milliseconds at which the leader ends the maintenance.
        pub maintenance_until_ms: Option<u64>,
    }
}

record! {
    /// Record of a metadata server, a member of the Raft group.
    pub struct Member {
        /// Address of the server's gRPC service, as `host:port`.
        pub address: String,
        /// Random id generated when the server's data directory was created; 0 if not yet known.
        pub directory: u64,
    }
}

impl Volume {
    /// Returns the quorum parameters of the volume's groups.
    pub fn quorums(&self) -> Quorums {
        let guaranteed = Quorums {
            write_quorum: self.replica_change.map_or(self.write_quorum, |it| it.guaranteed_quorum),
            allow_single_replica: self.allow_single_replica,
            change: None,
        };
        guaranteed.changing(self.write_quorum, self.target_redundancy().write_quorum)
    }
}

tables! {
    /// The replicated state of the metadata service: everything that the Raft group agrees on.
    ///
    /// It owns the records of volumes (with their holders, guests and snapshots), groups, devices, storage nodes,
    /// metadata servers, principals, tenants, settings, backup jobs and recent events. It has no record per chunk or
    /// block. Liveness is not stored here either: only the leader tracks heartbeats.
    ///
    /// The only input is a committed `Logged` command, passed to [`State::apply`]. The output is an `Outcome` or a
    /// `Refusal`, plus any events appended to the event list. A refused command changes nothing. `apply` reads no clock
    /// and uses no randomness, so the same commands in the same order give byte-identical state on every member. The
    /// time, and the leader's view of which devices are dead, are arguments of the command.
    ///
    /// The owner, `MetaNode`, starts from an empty state or a decoded snapshot, and applies each committed log entry in
    /// order. Between commands it serves reads from the state, and clones it so that another thread can write a
    /// snapshot. A clone shares the large maps, and is almost free.
    ///
    /// An `Attach` command, for example, goes through these steps:
    ///
    /// 1. `apply` checks that the cluster is initialised, and authorizes the caller against the current principals.
    /// 2. The handler checks the preconditions, such as that no generation was granted since the client
    ///    read the volume.
    /// 3. It increments the volume's generation, records the new `Holder`, and clears `replicas_equal`.
    /// 4. `apply` tags any new events with the caller, and updates the secondary indexes.
    /// 5. `Outcome::Attached` returns the volume and its group configurations to the client.
    ///
    /// `names`, `lookup` and the group index are derived data: snapshots omit them, and decoding rebuilds them.
    pub struct State {
        pub(crate) cluster: Option<ClusterId>,
        pub(crate) incarnation: ClusterIncarnation,
        pub(crate) recovery: Recovery,
        pub(crate) upgrade: super::cluster::upgrade::Upgrade,
        /// Software versions that the cluster has run, each with the Unix time in milliseconds at which it was
        /// recorded.
        pub(crate) versions: Vec<(u64, super::cluster::versions::NoteVersion)>,
        /// The running and the last ended compactions.
        pub(crate) compression: super::volumes::compression::CompressionState,
        /// Id of the most recently created volume. See [`State::is_deleted`].
        pub(crate) last_volume: u64,
        pub(crate) last_node: u64,
        /// Number of volume deletions so far. When it changes, devices are asked to list their replicas again, so that
        /// those of deleted volumes can be dropped.
        pub(crate) deletions: u64,
        /// Counter of changes that may have made replicas unnecessary: a member of a replica group was replaced, or a
        /// group regained all its replicas. When it changes, devices are asked to list their replicas again, so that
        /// unnecessary ones can be dropped.
        pub(crate) releases: u64,
        pub(crate) principals: Map<String, Principal>,
        pub(crate) logins: super::access::logins::Logins,
        pub(crate) trust: super::access::root::Trust,
        pub(crate) volumes: Map<VolumeId, Volume>,
        pub(crate) targets: super::targets::TargetState,
        pub(crate) mirrors: super::mirrors::MirrorTables,
        pub(crate) groups: Groups,
        pub(crate) waits: super::replicas::waits::WaitState,
        pub(crate) late_writes: super::replicas::late_writes::LateWriteState,
        pub(crate) devices: Map<DeviceId, Device>,
        pub(crate) nodes: Map<NodeId, Node>,
        pub(crate) exports: Map<String, super::cluster::exports::Export>,
        /// The volumes that the VMs of each export have plugged in without a claim, by the export's name.
        pub(crate) plugs: Map<String, super::cluster::plugs::Plugs>,
        pub(crate) guest_errors: super::monitoring::guest_errors::GuestErrorState,
        pub(crate) twins: super::cluster::twins::Twins,
        pub(crate) hosts: super::hosts::Hosts,
        pub(crate) sets: super::sets::SetState,
        pub(crate) settings: Settings,
        /// The latest names that volumes with schedules have given up.
        pub(crate) former_names: Map<String, super::safeguards::former_names::FormerName>,
        pub(crate) upkeep: super::schedules::upkeep::UpkeepState,
        pub(crate) usage_days: UsageDays,
        /// The I/O load of the last week.
        pub(crate) load_archive: super::monitoring::load_archive::LoadArchive,
        pub(crate) backups: super::backups::BackupState,
        /// The bytes that each backup store holds.
        pub(crate) store_usage: super::backups::usage::Usage,
        pub(crate) tenants: Map<String, super::policy::tenants::Tenant>,
        pub(crate) protection: super::protection::Protection,
        pub(crate) members: Members,
        pub(crate) notifications: super::notifications::NotificationState,
        pub(crate) events: super::events::EventLog,
        /// Unix time in milliseconds of the command `NoteTestLevel`. It exists so that tests upgrade a real format.
        #[since(TEST_LEVEL)]
        pub(crate) test_level_noted_ms: Option<u64>,
    }
    unstored {
        /// The cluster's feature level. A snapshot has it in its header, because it determines the other fields.
        pub(crate) feature_level: Level,
        /// See [`State::plant`].
        pub(crate) planted: cairn_proto::planted::Planted,
        /// Ids of the volumes outside the trash, by name. Derived from `volumes`.
        pub(crate) names: Map<String, VolumeId>,
        pub(crate) lookup: Lookup,
    }
}

impl Codec for ChecksumAlgorithm {
    fn encode(&self, out: &mut Encoder) {
        out.push(*self as u8);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        ChecksumAlgorithm::from_u8(reader.u8()?).ok_or(DecodeError::Invalid("checksum algorithm"))
    }
}

impl State {
    /// Creates the empty state of a new cluster whose initial metadata servers are `members`.
    pub fn new(members: BTreeMap<u64, Member>) -> State {
        State {
            members: Members::new(members),
            ..State::default()
        }
    }

    /// Returns the cluster id, or `None` until the cluster is initialised.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the cluster's feature level, which determines the formats that it writes.
    pub fn feature_level(&self) -> Level {
        self.feature_level
    }

    /// Returns the total number of volumes ever deleted.
    pub fn deletions(&self) -> u64 {
        self.deletions
    }

    /// Returns a counter that increases whenever some replica may have become unnecessary.
    pub fn releases(&self) -> u64 {
        self.releases
    }

    /// Returns all volumes by id, including those in the trash.
    pub fn volumes(&self) -> &Map<VolumeId, Volume> {
        &self.volumes
    }

    /// Returns the group configurations of all volumes.
    pub fn groups(&self) -> &Map<GroupId, Group> {
        &self.groups
    }

    /// Returns all device records, including those of replaced and removed devices.
    pub fn devices(&self) -> &Map<DeviceId, Device> {
        &self.devices
    }

    /// Returns the registered storage nodes.
    pub fn nodes(&self) -> &Map<NodeId, Node> {
        &self.nodes
    }

    /// Returns the principals (the cluster's known users and hosts), by name.
    pub fn principals(&self) -> &Map<String, Principal> {
        &self.principals
    }

    /// Returns the registered exports (the processes that serve volumes to VMs), by name.
    pub fn exports(&self) -> &Map<String, super::cluster::exports::Export> {
        &self.exports
    }

    /// Returns the backup stores, series and jobs.
    pub fn backups(&self) -> &super::backups::BackupState {
        &self.backups
    }

    /// Returns the sizes of backup stores and their series, as movers have last measured them.
    pub fn store_usage(&self) -> &super::backups::usage::Usage {
        &self.store_usage
    }

    /// Returns the ids of the volumes outside the trash, by name.
    pub fn names(&self) -> &Map<String, VolumeId> {
        &self.names
    }

    /// Iterates over the groups of `volume` in index order.
    pub fn groups_of(&self, volume: VolumeId) -> impl Iterator<Item = (GroupIndex, &Group)> {
        let id = |index| GroupId {
            volume,
            index: GroupIndex(index),
        };
        self.groups
            .range(id(0)..=id(u8::MAX))
            .map(|(id, group)| (id.index, group))
    }

    /// Returns whether `device` may delete its replica of group `id`. `last` is the epoch of the last configuration
    /// that listed the device. The replica is unnecessary if a later configuration no longer lists the device and the
    /// group has its full number of in-sync replicas. With fewer in sync the replica is kept, because it may turn out
    /// to be the last copy. For a locked snapshot only the replicas on admitted nodes count (rule LK5).
    pub fn may_drop_replica(&self, id: GroupId, device: &DeviceId, last: Epoch) -> bool {
        let (Some(group), Some(volume)) = (self.groups.get(&id), self.volumes.get(&id.volume)) else {
            return false;
        };
        let is_named = group.listed_devices().any(|named| named == device)
            || self.may_be_newer(id, device)
            || self.may_have_late_writes(id, device);
        let is_needed_for_lock = || {
            self.needs_admission(id.volume)
                && self.is_device_admitted(device)
                && self.lacks_admitted_replicas(id.volume, group)
        };
        let has_all = !volume.keeps_old_replicas(group);
        !is_named && group.epoch > last && has_all && !is_needed_for_lock()
    }

    /// Returns whether `volume` has been deleted. This is permanent, because ids are never reused. An id that this
    /// state never allocated (from another cluster, or from after a restored backup) does not count as deleted.
    pub fn is_deleted(&self, volume: VolumeId) -> bool {
        volume.0 != 0
            && volume.0 <= self.last_volume
            && !self.volumes.contains_key(&volume)
            && !self.is_undecided(volume)
    }
}

impl Group {
    /// Converts this record of a replica group to the `GroupConfig` that is sent to clients and devices, without a
    /// signature.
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

    /// Returns the group's replica move in progress, if it is an optional one, such as for balancing. Returns `None`
    /// for a move away from a lost, drained or badly placed device, or back to a former member.
    pub fn optional_move(&self) -> Option<&Move> {
        self.moving
            .as_ref()
            .filter(|moving| !matches!(moving.purpose, MovePurpose::Safety | MovePurpose::Reinstatement))
    }

    /// Returns whether the group has a move that must end before a lost member can be replaced. A move need not, if it
    /// only waits for the ejection of a source that the write quorum can spare.
    pub fn has_running_move(&self, volume: &Volume) -> bool {
        let has_surplus = self.in_sync.len() > volume.quorums().in_sync_min();
        self.moving
            .as_ref()
            .is_some_and(|it| !has_surplus || !self.in_sync.contains(&it.to))
    }

    /// Returns how many in-sync members a new holder of `volume` must seal and compare: `S(I)`.
    pub fn seal_quorum(&self, volume: &Volume) -> usize {
        self.origin.seal_quorum(volume.quorums(), self.in_sync.len())
    }

    /// Returns whether `device` is an in-sync or joining member of the group.
    pub fn has(&self, device: &DeviceId) -> bool {
        self.in_sync.contains(device) || self.joining.contains(device)
    }

    /// Returns whether `device` is a member of the replica group in name only: it was down when the group was created,
    /// and the membership has not changed since, so it has none of the group's data.
    pub fn is_placeholder(&self, device: &DeviceId) -> bool {
        self.epoch == Epoch(1) && self.stale.contains(device)
    }

    /// Iterates over every device that the group's configuration lists, in any of `in_sync`, `joining`, `stale` and
    /// `rescue`. May yield duplicates.
    pub fn listed_devices(&self) -> impl Iterator<Item = &DeviceId> {
        let lists = [&self.in_sync, &self.joining, &self.stale, &self.rescue];
        lists.into_iter().flatten()
    }
}
