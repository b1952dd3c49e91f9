//! The leader's in-memory view of the cluster, built from heartbeats and reports: which devices are up, what holders
//! report, and which volumes are held or damaged. It is not replicated, and is reset when the leader changes. A new
//! leader gives every node and client time to report before it considers any of them dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, Epoch, Generation, GroupId, GroupIndex, GuestTurn, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::replication::GroupPhase;
use cairn_proto::time::Time;

use super::background_tasks::BackgroundTasks;
use super::backlog::Backlog;
use super::balance::Balancer;
use super::cursor::Cursor;
use super::digests::{ClientDigest, HealthySummary};
use super::held::HeldList;
use super::liveness::Contests;
use crate::leader::retention::Usage;
use crate::limits::{
    COMMAND_SILENCE_MS, DAMAGED_VOLUMES_MAX, HOLDER_SILENCE_MS, NODE_SILENCE_MS, RATE_SAMPLE_MS,
    REPAIR_WORKER_SILENCE_MS, UNEQUAL_REPLICAS_PAUSE_MS,
};
use crate::state::collections::watchlist::Client;
use crate::state::model::{Device, Group, State, Volume};

/// Sync status of one replica, as reported by the client that has attached the volume. Blocks are 4096 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Whether the client that has attached the volume is connected to this replica's device.
    pub connected: bool,
    /// Whether the member has all the data that the other members have.
    pub complete: bool,
    /// Upper bound on the number of blocks that the member is known to lack.
    pub lacking_blocks: u64,
    /// Number of blocks copied to this replica since the attached client began to resync it.
    pub copied_blocks: u64,
    /// Whether the attached client is still comparing this replica's contents with the other replicas to find the
    /// blocks that it lacks.
    pub comparing: bool,
    /// Whether this in-sync replica keeps rejecting the attached client's requests, and the client can't eject it. The
    /// group may be serving I/O all the same.
    pub refuses: bool,
    /// Whether the attached client is holding back the copies to this member, for the sake of its guests.
    pub is_throttled: bool,
    /// Whether the member is outside the in-sync set, that is, joining or stale.
    pub is_outside: bool,
}

/// Status of one replica group, as reported by the client that has attached the volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    /// Epoch of the replica group's configuration that the reporting client is using.
    pub epoch: Epoch,
    /// The reporting client's current replication phase for this group, such as reconciling the replicas or serving
    /// I/O.
    pub phase: GroupPhase,
    /// Progress, in percent, of the reporting client's scan for blocks that differ between the group's replicas.
    pub compared_percent: u8,
    /// Sync status of each member, by device.
    pub members: BTreeMap<DeviceId, Progress>,
}

impl GroupReport {
    /// Whether the client has yet to finish comparing the contents of the group's replicas, which it does after
    /// attaching the volume in order to make them identical.
    pub(super) fn is_comparing(&self) -> bool {
        !matches!(self.phase, GroupPhase::Serving | GroupPhase::Fenced)
    }

    fn lacks(&self, device: &DeviceId) -> bool {
        let is_served = self.phase == GroupPhase::Serving;
        self.members
            .get(device)
            // A joiner is admitted only when it is complete, so ignore what it lacked at the last report.
            .filter(|member| !member.is_outside)
            .is_some_and(|member| member.lacking_blocks > 0 || (is_served && member.comparing))
    }
}

/// Whether two reports of a volume's groups show the same progress. A throttle that comes and goes is none.
fn is_same_progress(one: &BTreeMap<GroupIndex, GroupReport>, other: &BTreeMap<GroupIndex, GroupReport>) -> bool {
    let without_throttles = |groups: &BTreeMap<GroupIndex, GroupReport>| {
        let mut groups = groups.clone();
        for member in groups.values_mut().flat_map(|group| group.members.values_mut()) {
            member.is_throttled = false;
        }
        groups
    };
    one == other || without_throttles(one) == without_throttles(other)
}

/// Status of a volume's replicas, as reported to the leader by the client that has attached the volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttachmentReport {
    /// Fencing number that the reporting client got when it attached the volume. Each later client gets a higher one.
    pub generation: Generation,
    /// The reporting storage node, if a node has attached the volume in order to repair it. `None` for any other
    /// client.
    pub repair_worker: Option<NodeId>,
    /// Status of each group. Healthy groups may be omitted.
    pub groups: BTreeMap<GroupIndex, GroupReport>,
    /// Number of damaged blocks found since the reporting client attached the volume.
    pub damaged_blocks: u64,
    /// Number of the `damaged_blocks` that were repaired.
    pub repaired_blocks: u64,
    /// Whether the client was granted the volume for remote hosts.
    pub serves_initiators: bool,
}

/// Rate at which blocks are copied to a group member, measured across successive reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rate {
    copied_blocks: u64,
    since: Time,
    blocks_per_second: Option<u64>,
}

/// The latest status report from the client that has attached a volume, with the timestamps and copy rates derived from
/// it.
#[derive(Clone, Debug)]
pub(super) struct Attachment {
    pub(super) report: AttachmentReport,
    pub(super) last_seen: Time,
    /// Time at which the reported status of the groups last changed. Used to detect stalled repairs.
    progress_at: Time,
    pub(super) rates: BTreeMap<(GroupIndex, DeviceId), Rate>,
    pub(super) healthy: Option<HealthySummary>,
}

/// The assignment of a storage node to attach and repair a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Task {
    pub(crate) node: NodeId,
    pub(crate) generation_seen: Generation,
    /// Time at which the task was assigned.
    pub(crate) since: Time,
    /// Time at which this leader noticed that the storage node assigned to repair the volume had detached it.
    pub(crate) released_at: Option<Time>,
    /// Whether the last round of healing has found a replica that the worker must fill, eject or repair.
    pub(crate) has_repairs: bool,
    /// Whether the task uses one of its node's slots for flattening. It keeps the slot that it was assigned.
    pub(crate) is_flatten: bool,
}

/// Heartbeat timestamps of one device, and whether it slows repairs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct HeartbeatTimes {
    last: Time,
    /// Start of the device's current uninterrupted period of heartbeats.
    since: Time,
    /// Whether the last heartbeat has said that the device holds back repairs for the sake of guests.
    is_yielding: bool,
}

/// The leader's in-memory observations of the cluster: the input to healing that is not in the Raft log.
///
/// The struct holds:
/// - liveness: the last heartbeat of each node and device, and how long the cluster has waited for unresponsive
///   devices;
/// - the latest report from each volume's holder, and each client's digest of its healthy volumes;
/// - each node's lists of live attachments and damaged volumes, and the sizes of replicas;
/// - the assignments of repair workers, and the cursors and backoff timers of healing and balancing.
///
/// It does no I/O and reads no clock: the owner passes `now` and the replicated `State`. The owner calls it in this
/// order:
/// 1. `reset` whenever the leader changes. For the first `NODE_SILENCE_MS` all nodes and devices are then assumed to be
///    up.
/// 2. The `handle_*` and `record_*` methods, as heartbeats and reports arrive.
/// 3. `decide` once a second. It updates the observations from the state (`follow`), assigns repair workers, and
///    returns commands to propose.
/// 4. Queries at any time, such as `tasks_of` for a heartbeat response, or `displaceable` for an attach request.
///
/// Example, a device dies while one of its volumes is detached:
/// 1. `record_device` is no longer called for it. After `NODE_SILENCE_MS` it counts as unresponsive, and after
///    `timeout` as lost.
/// 2. `decide` adds an entry to `tasks`. The assigned node gets it in a heartbeat response, attaches the volume as a
///    repair worker, and ejects the lost member.
/// 3. `decide` returns a `ReplaceMember` command that names a spare.
/// 4. The worker fills the spare, and its reports of progress arrive in `record_attachment`.
/// 5. Once the group is healthy, `decide` removes the task, and the worker releases the volume.
#[derive(Debug, Default)]
pub struct Observations {
    pub(crate) leader_since: Time,
    /// Time to wait for an unresponsive device before its replicas are rebuilt elsewhere.
    pub(crate) timeout: Duration,
    pub(super) devices: BTreeMap<DeviceId, HeartbeatTimes>,
    /// Devices that their node stopped serving when it restarted or shut down. An entry stays until a heartbeat lists
    /// the device again.
    pub(super) left: BTreeSet<DeviceId>,
    /// Devices that their node has registered, but not yet listed in a heartbeat. Only heartbeats report damage.
    pub(super) awaiting_heartbeat: BTreeSet<DeviceId>,
    pub(super) nodes: BTreeMap<NodeId, Time>,
    /// Nodes that have sent a shutdown notice, each with the id of the process that sent it. A node gets a new such id
    /// at each start, so a restarted node can be told from delayed messages of the old process.
    pub(super) shutdowns: BTreeMap<NodeId, [u8; 16]>,
    /// For each unresponsive device: a timestamp, and the total time that the cluster had waited for the device by
    /// then.
    pub(super) waited: BTreeMap<DeviceId, (Time, Duration)>,
    /// Copy of the replicated state at the last call to `follow`, which compares it with the current state to find
    /// changes. Paired with the time of this leader's first call to `follow`.
    pub(super) followed: Option<(State, Time)>,
    /// Volumes on which a client has reported but that are missing from `followed`, the leader's previous copy of the
    /// replicated state. The next search for state changes checks them explicitly, because comparing the two states
    /// would miss a volume that was both created and deleted in between.
    pub(super) unfollowed: BTreeSet<VolumeId>,
    /// Time at which this leader saw that each volume was last attached or detached. The timeout for declaring the
    /// volume's client dead runs from then. Has no entry for a volume that has not changed since this leader began to
    /// track the state.
    pub(super) grants: BTreeMap<VolumeId, Time>,
    /// Time at which this leader last saw a change in which VM owns each volume, or in whether a client has the volume
    /// attached for that VM. The timeout for declaring the VM dead runs from then. Has no entry for a volume that has
    /// not changed since this leader began to track the state.
    pub(super) guests: BTreeMap<VolumeId, Time>,
    pub(super) contests: Contests,
    pub(super) removal_counts: BTreeMap<DeviceId, u64>,
    pub(super) attachments: BTreeMap<VolumeId, Attachment>,
    /// Volumes whose latest report shows a member that lacks data, is unreachable or keeps rejecting requests, or a
    /// pending comparison.
    pub(super) with_trouble: BTreeSet<VolumeId>,
    /// Volumes whose latest report shows an in-sync replica that keeps rejecting the attached client's requests, and
    /// that the client can't eject. A subset of `with_trouble`.
    with_refusal: BTreeSet<VolumeId>,
    /// The survivors of an accepted loss that have rejected their comparison, and when that was last reported.
    pub(super) rejecting_survivors: BTreeMap<(GroupId, DeviceId), (super::survivors::Rejection, Time)>,
    /// The groups that wait for a device which may have the only good copy of some data.
    pub(super) waits: BTreeMap<GroupId, super::replica_waits::ReportedWait>,
    pub(super) sums: BTreeMap<Client, ClientDigest>,
    /// Client and volume at which the incremental scan of attached volumes for dead VMs resumes. `None` restarts the
    /// scan from the beginning.
    pub(super) unconfirmed_from: Option<(Client, VolumeId)>,
    pub(super) held: BTreeMap<NodeId, HeldList>,
    /// For each volume whose client a storage node no longer lists as connected: the fencing number that identifies
    /// that client, and the time of the last heartbeat that listed it. Used to tell how long the client has been gone.
    pub(super) held_until: BTreeMap<VolumeId, (Generation, Time)>,
    damaged: BTreeMap<NodeId, BTreeSet<VolumeId>>,
    /// For each volume with damaged blocks, the nodes that report the damage. The inverse of `damaged`.
    pub(super) damage: BTreeMap<VolumeId, BTreeSet<NodeId>>,
    pub(super) backlog: Backlog,
    pub(crate) verifications: super::verifications::Verifications,
    /// Total number of volumes and groups that healing has inspected, as a measure of its work.
    pub(crate) visits: u64,
    /// The assigned repair tasks as pairs of storage node and volume, for looking up the tasks of one node. An index of
    /// `tasks`.
    pub(super) tasks_by_node: BTreeSet<(NodeId, VolumeId)>,
    /// Old replicas on devices that returned after being replaced, kept because they may have good copies of blocks
    /// that their group has lost. The value is true until the replica has been compared with its group.
    pub(super) late: BTreeMap<(GroupId, DeviceId), bool>,
    /// The groups in `late` that have reported damage, each with the time since which it has been reported.
    pub(super) damaged_since: BTreeMap<GroupId, Time>,
    /// The complete groups that still list a former member, each with its epoch and the time at which the leader first
    /// saw that epoch.
    pub(super) completed: BTreeMap<GroupId, (Epoch, Time)>,
    /// Time of the last scan for replicas that could be spread over more distant failure domains.
    pub(crate) spread_at: Option<Time>,
    /// Group at which the scan for replicas to spread resumes.
    pub(crate) spread_from: Option<GroupId>,
    pub(crate) tasks: BTreeMap<VolumeId, Task>,
    /// Backoff for volumes whose repair made no progress: the time of the next attempt, and the length of the current
    /// delay.
    pub(crate) paused: BTreeMap<VolumeId, (Time, Duration)>,
    pub(super) background_tasks: BackgroundTasks,
    pub(super) marks: super::marks::MarkQueries,
    pub(crate) balancing: Balancer,
    pub(crate) paths: super::paths::Paths,
    pub(super) rejoins: super::rejoins::Rejoins,
    /// Space used by each replica, as reported by the nodes.
    pub usage: Usage,
    /// A deliberately injected ("planted") bug, used to check that the tests detect it.
    pub planted: Planted,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Observations {
    /// Clears all observations. Called when this server becomes the leader or stops being the leader.
    pub fn reset(&mut self, now: Time) {
        *self = Observations {
            leader_since: now,
            planted: self.planted,
            ..Observations::default()
        };
    }

    /// Records that `node` has sent a heartbeat or has registered.
    pub fn handle_heartbeat(&mut self, node: NodeId, now: Time) {
        self.nodes.insert(node, now);
        self.shutdowns.remove(&node);
    }

    /// Records a shutdown notice from `node`, whose current process has the id `run` (new at each start). The node and
    /// its devices count as down immediately.
    pub fn handle_shutdown(&mut self, node: NodeId, run: [u8; 16], state: &State, now: Time) {
        self.nodes.insert(node, now);
        self.shutdowns.insert(node, run);
        self.handle_start(node, &BTreeSet::new(), state, now);
    }

    /// Whether the process of `node` with the id `run` (new at each start) has sent a shutdown notice. Used to ignore
    /// its earlier messages, which may still arrive.
    pub fn has_shut_down(&self, node: NodeId, run: [u8; 16]) -> bool {
        self.shutdowns.get(&node) == Some(&run)
    }

    /// Records that a node has reported that it serves `device`.
    pub fn record_device(&mut self, device: DeviceId, now: Time) {
        let times = self.devices.entry(device).or_insert(HeartbeatTimes {
            last: now,
            since: now,
            is_yielding: false,
        });
        if self.left.remove(&device) || now.saturating_since(times.last) >= ms(NODE_SILENCE_MS) {
            times.since = now;
        }
        times.last = now;
        self.waited.remove(&device);
        self.awaiting_heartbeat.remove(&device);
    }

    /// Records whether `device`, whose heartbeat was just recorded, holds back repairs for the sake of guests.
    pub fn record_yielding(&mut self, device: &DeviceId, is_yielding: bool) {
        if let Some(times) = self.devices.get_mut(device) {
            times.is_yielding = is_yielding;
        }
    }

    /// Whether `device` held back repairs for the sake of guests at its last heartbeat.
    pub(super) fn is_yielding(&self, device: &DeviceId) -> bool {
        self.devices.get(device).is_some_and(|times| times.is_yielding)
    }

    /// Records that `node` has started and serves the devices in `served`. Its other devices count as down immediately.
    pub fn handle_start(&mut self, node: NodeId, served: &BTreeSet<DeviceId>, state: &State, now: Time) {
        for device in served {
            self.record_device(*device, now);
        }
        self.awaiting_heartbeat.extend(served);
        let devices = state.devices_of(node);
        self.left
            .extend(devices.map(|(id, _)| *id).filter(|id| !served.contains(id)));
    }

    /// Replaces the list of volumes for which `node` reports damaged blocks. Ignores volumes that do not exist.
    pub fn record_damaged(&mut self, node: NodeId, damaged: impl IntoIterator<Item = VolumeId>, state: &State) {
        let damaged: BTreeSet<VolumeId> = damaged
            .into_iter()
            .filter(|volume| state.volumes().contains_key(volume))
            .take(DAMAGED_VOLUMES_MAX)
            .collect();
        for volume in self.damaged.remove(&node).unwrap_or_default() {
            if self
                .damage
                .get_mut(&volume)
                .is_some_and(|nodes| nodes.remove(&node) && nodes.is_empty())
            {
                self.damage.remove(&volume);
            }
        }
        for volume in &damaged {
            self.damage.entry(*volume).or_default().insert(node);
        }
        if !damaged.is_empty() {
            self.damaged.insert(node, damaged);
        }
    }

    /// Forgets the damage that a dead node has reported in volumes of which it no longer has a replica. Only the node's
    /// next heartbeat would otherwise withdraw the report, and a node that is gone for good sends none.
    pub(super) fn forget_damage_of_dead_nodes(&mut self, state: &State, now: Time) {
        let dead = self.damaged().filter(|(node, _)| !self.is_alive(*node, now));
        let mut remaining = Vec::new();
        for (node, volumes) in dead {
            let is_own = |device: &DeviceId| state.devices().get(device).is_some_and(|it| it.node == node);
            let has_replica = |volume: &VolumeId| {
                let mut groups = state.groups_of(*volume);
                groups.any(|(_, group)| group.listed_devices().any(is_own))
            };
            // A full list stands for further volumes, which it could not name.
            let may_name_more =
                self.is_damage_list_full(node) && state.devices_of(node).any(|(id, _)| !state.groups_on(id).is_empty());
            if !may_name_more && !volumes.iter().all(has_replica) {
                remaining.push((node, Vec::from_iter(volumes.iter().copied().filter(has_replica))));
            }
        }
        for (node, volumes) in remaining {
            self.record_damaged(node, volumes, state);
        }
    }

    /// Records a status `report` from the client that has attached `volume`. Returns false and ignores the report if
    /// another client has attached the volume since.
    pub fn record_attachment(&mut self, volume: VolumeId, report: AttachmentReport, state: &State, now: Time) -> bool {
        let known = state.volumes().get(&volume);
        let known = known.filter(|known| known.generation == report.generation);
        let Some(holder) = known.and_then(|known| known.holder.as_ref()) else {
            return false;
        };
        if !self.follows(volume) {
            self.unfollowed.insert(volume);
        }
        if let Some(node) = report.repair_worker
            && holder.repair_worker
            && now.saturating_since(self.leader_since) < ms(REPAIR_WORKER_SILENCE_MS)
        {
            // Adopt the task that an earlier leader assigned to this repair worker.
            self.tasks_by_node.insert((node, volume));
            self.tasks.entry(volume).or_insert(Task {
                node,
                generation_seen: report.generation,
                since: now,
                released_at: None,
                has_repairs: true,
                is_flatten: state.volumes()[&volume].history.flatten,
            });
        }
        let before = self.forget_attachment(volume);
        let before = before.filter(|before| before.report.generation == report.generation);
        let mut rates = BTreeMap::new();
        for (index, group) in &report.groups {
            for (device, progress) in &group.members {
                let key = (*index, *device);
                let rate = before.as_ref().and_then(|before| before.rates.get(&key).copied());
                rates.insert(key, Rate::measure(rate, progress.copied_blocks, now));
            }
        }
        let mut members = report.groups.values().flat_map(|group| group.members.values());
        let refuses = members.clone().any(|member| member.refuses);
        // A member that has lost part of its index may lack no write, so its refusal can be the only sign of trouble.
        let has_trouble = refuses
            || members
                .any(|member| !member.connected || !member.complete || member.comparing || member.lacking_blocks > 0)
            || report.groups.values().any(GroupReport::is_comparing);
        self.with_trouble.extend(has_trouble.then_some(volume));
        self.with_refusal.extend(refuses.then_some(volume));
        if refuses || !self.rejecting_survivors.is_empty() {
            self.note_rejecting_survivors(volume, &report, state, now);
        }
        let moved = match &before {
            Some(before) if is_same_progress(&before.report.groups, &report.groups) => before.progress_at,
            _ => now,
        };
        self.attachments.insert(
            volume,
            Attachment {
                report,
                last_seen: now,
                progress_at: moved,
                rates,
                healthy: None,
            },
        );
        true
    }

    pub(super) fn forget_attachment(&mut self, volume: VolumeId) -> Option<Attachment> {
        self.unmark(volume);
        self.with_trouble.remove(&volume);
        self.with_refusal.remove(&volume);
        self.attachments.remove(&volume)
    }

    /// Iterates over all devices, with whether each appears in a recent heartbeat to this leader. Much faster than a
    /// lookup for each device.
    pub(crate) fn device_liveness<'a>(
        &self,
        state: &'a State,
        now: Time,
    ) -> impl Iterator<Item = (&'a DeviceId, &'a Device, bool)> {
        let mut times = Cursor::new(&self.devices);
        state.devices().iter().map(move |(id, device)| {
            let is_fresh = times
                .seek(id)
                .is_some_and(|times| now.saturating_since(times.last) < ms(NODE_SILENCE_MS));
            (id, device, is_fresh && !self.left.contains(id))
        })
    }

    /// Returns the time since a heartbeat last listed `device`, or since this server became the leader if none has.
    pub fn time_since_seen(&self, device: &DeviceId, now: Time) -> Duration {
        now.saturating_since(self.device_seen_at(device))
    }

    /// Returns the time at which a heartbeat last listed `device`, or this server became the leader if none has.
    pub(crate) fn device_seen_at(&self, device: &DeviceId) -> Time {
        self.devices.get(device).map_or(self.leader_since, |times| times.last)
    }

    /// Returns the time of the last heartbeat of `node`, or at which this server became the leader if there was none.
    pub(crate) fn node_seen_at(&self, node: NodeId) -> Time {
        self.nodes.get(&node).copied().unwrap_or(self.leader_since)
    }

    /// Whether `device` appears to be served by a node. A new leader assumes so for its first `NODE_SILENCE_MS`.
    pub fn is_served(&self, device: &DeviceId, now: Time) -> bool {
        self.time_since_seen(device, now) < ms(NODE_SILENCE_MS) && !self.left.contains(device)
    }

    /// Whether this leader was elected too recently to know if `device` is served. Such a device counts as served, so
    /// that no replica is moved off it, but should not get new replicas.
    pub fn is_unknown(&self, device: &DeviceId, now: Time) -> bool {
        self.is_new(now) && !self.devices.contains_key(device) && !self.left.contains(device)
    }

    /// Returns the time of the last heartbeat that has listed `device`, if this leader has received one.
    pub(super) fn last_heartbeat(&self, device: &DeviceId) -> Option<Time> {
        self.devices.get(device).map(|times| times.last)
    }

    /// Whether this leader was elected so recently that some nodes and clients may not have reported to it yet.
    pub(super) fn is_new(&self, now: Time) -> bool {
        now.saturating_since(self.leader_since) < ms(NODE_SILENCE_MS)
    }

    /// Returns how long `device` has appeared in heartbeats without interruption, or `None` if it is unresponsive or
    /// has not been reported yet.
    pub fn served_for(&self, device: &DeviceId, now: Time) -> Option<Duration> {
        let times = self.devices.get(device)?;
        self.is_served(device, now).then(|| now.saturating_since(times.since))
    }

    /// Whether `node` appears to be alive. A new leader assumes so for its first `NODE_SILENCE_MS`.
    pub fn is_alive(&self, node: NodeId, now: Time) -> bool {
        let times = self.nodes.get(&node).copied().unwrap_or(self.leader_since);
        now.saturating_since(times) < ms(NODE_SILENCE_MS) && !self.shutdowns.contains_key(&node)
    }

    /// Whether this leader was elected too recently to know if `node` is alive.
    pub fn is_node_unknown(&self, node: NodeId, now: Time) -> bool {
        self.is_alive(node, now) && !self.nodes.contains_key(&node)
    }

    /// Whether any heartbeat to this leader has listed `device`.
    pub(super) fn was_seen(&self, device: &DeviceId) -> bool {
        self.devices.contains_key(device)
    }

    /// Whether the attached client's latest report says that the in-sync replica of group `id` on `device` lacks
    /// blocks.
    pub fn lacks(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        let said = self
            .attachment(id.volume)
            .and_then(|report| report.groups.get(&id.index));
        // If the volume was released with equal replicas, that is newer than any report.
        said.is_some_and(|said| said.lacks(device))
            && state
                .volumes()
                .get(&id.volume)
                .is_some_and(|volume| !volume.replicas_equal)
    }

    /// Returns the in-sync replicas that, according to recent client reports, keep rejecting the client's requests,
    /// and that the client can't eject. Includes the [rejecting survivors](Self::rejecting_survivors).
    pub(super) fn refusing(&self, now: Time) -> BTreeSet<(GroupId, DeviceId)> {
        let is_fresh = |known: &Attachment| now.saturating_since(known.last_seen) < ms(HOLDER_SILENCE_MS);
        let mut refusing = BTreeSet::new();
        if self.planted.is(Planted::LeftRefusing) {
            return refusing;
        }
        refusing.extend(self.rejecting_survivors.keys());
        let reported = self.with_refusal.iter().map(|id| (*id, &self.attachments[id]));
        for (volume, known) in reported.filter(|(_, it)| is_fresh(it)) {
            for (&index, group) in &known.report.groups {
                let members = group.members.iter().filter(|(_, member)| member.refuses);
                refusing.extend(members.map(|(device, _)| (GroupId { volume, index }, *device)));
            }
        }
        refusing
    }

    /// Returns the milliseconds since the last heartbeat of `node`, or `None` if this leader has received none.
    pub fn last_seen_ms_ago(&self, node: NodeId, now: Time) -> Option<u64> {
        let times = self.nodes.get(&node)?;
        Some(now.saturating_since(*times).as_millis() as u64)
    }

    /// Returns the latest status report from the client that has attached `volume`.
    pub fn attachment(&self, volume: VolumeId) -> Option<&AttachmentReport> {
        self.attachments.get(&volume).map(|known| &known.report)
    }

    /// Returns the measured rate, in blocks per second, at which data is copied to a group member. `None` if it is not
    /// known yet.
    pub fn rate(&self, volume: VolumeId, index: GroupIndex, device: DeviceId) -> Option<u64> {
        let rates = &self.attachments.get(&volume)?.rates;
        rates.get(&(index, device))?.blocks_per_second
    }

    /// Whether a node has reported unrepaired damage in `volume`.
    pub fn is_damaged(&self, volume: VolumeId) -> bool {
        self.damage.contains_key(&volume)
    }

    /// Whether any node reports damaged blocks in `volume`.
    pub(crate) fn has_damage(&self, volume: VolumeId) -> bool {
        self.damage.get(&volume).is_some_and(|nodes| !nodes.is_empty())
    }

    /// Whether `node` reports damaged blocks in `volume`.
    pub(crate) fn has_damage_on(&self, volume: VolumeId, node: NodeId) -> bool {
        self.damage.get(&volume).is_some_and(|nodes| nodes.contains(&node))
    }

    /// Whether `node` reports as many damaged volumes as a heartbeat can list, so that it may have more.
    pub(super) fn is_damage_list_full(&self, node: NodeId) -> bool {
        self.damaged
            .get(&node)
            .is_some_and(|it| it.len() >= DAMAGED_VOLUMES_MAX)
    }

    /// Iterates over the nodes that report damaged blocks, each with the affected volumes.
    pub fn damaged(&self) -> impl Iterator<Item = (NodeId, &BTreeSet<VolumeId>)> {
        self.damaged.iter().map(|(node, volumes)| (*node, volumes))
    }

    /// Returns the fencing number (generation) of the client that has attached `volume` if that client counts as dead,
    /// so that a storage node may fence it and repair the volume. `None` if no client has the volume attached, or the
    /// client may be alive.
    ///
    /// A repairing node or a CLI command counts as dead once it has not reported for a timeout. Any other client counts
    /// as dead when all of these hold:
    /// - This leader has known for a minute that the client has the volume attached. A client that has just attached
    ///   has not reported yet, and a new leader has received no reports at all.
    /// - For a minute the client has sent no report, and no node has listed it as connected.
    /// - The client cannot be writing to devices that are cut off from this leader, as `may_be_partitioned` decides.
    ///
    /// The minute is the setting `dead-after`. A live client may be displaced only if the volume was taken from its VM
    /// by force.
    pub fn displaceable(&self, volume: VolumeId, state: &State, now: Time) -> Option<Generation> {
        let known = state.volumes().get(&volume)?;
        if known.is_evicted() {
            return Some(known.generation);
        }
        let is_repair_worker = !known.unclaimed && known.holder.as_ref()?.repair_worker;
        let generation = known.generation;
        let granted = self.known_since(volume, known)?;
        let times = self
            .reported_at(volume)
            .map_or(granted, |reported| reported.max(granted));
        let unresponsive_for = |bound: u64| {
            now.saturating_since(times) >= ms(bound) && (is_repair_worker || !self.was_held(volume, bound, state, now))
        };
        let is_dead = if is_repair_worker {
            unresponsive_for(REPAIR_WORKER_SILENCE_MS)
        } else if known.holder.as_ref().is_some_and(|holder| holder.process.is_command) {
            unresponsive_for(COMMAND_SILENCE_MS)
        } else {
            let mut groups = state.groups_of(volume);
            let dead_after_ms = state.settings().dead_after_ms;
            unresponsive_for(dead_after_ms)
                && !groups.any(|(_, group)| self.may_be_partitioned(state, known, group, dead_after_ms, now))
        };
        is_dead.then_some(generation)
    }

    /// If the VM that owns `volume` counts as dead, returns the sequence number of its ownership, so that another VM
    /// may take the volume (rule D7). A VM counts as dead if the client that attached the volume for it does, or if it
    /// has had no such client for the `dead-after` timeout.
    pub fn dead_guest(&self, volume: VolumeId, state: &State, now: Time) -> Option<GuestTurn> {
        let known = state.volumes().get(&volume).filter(|known| known.guests.is_taken())?;
        let since = self.guest_known_since(volume, known);
        let has_waited = since.is_some_and(|since| now.saturating_since(since) >= ms(state.settings().dead_after_ms));
        let is_dead = match known.is_guest_held() {
            true => has_waited && self.displaceable(volume, state, now).is_some(),
            false => has_waited || known.guests.is_displaced || self.planted.is(Planted::ReleaseIsDeath),
        };
        is_dead.then_some(known.guests.turn)
    }

    /// Whether a client could be writing to `group` in a network partition that this leader cannot see, because a write
    /// quorum of members was unresponsive at some time within the last `within_ms`. False once a write quorum has
    /// been down long enough to count as lost: the client is then presumed lost with those members.
    pub(super) fn may_be_partitioned(
        &self,
        state: &State,
        volume: &Volume,
        group: &Group,
        within_ms: u64,
        now: Time,
    ) -> bool {
        let quorum = usize::from(volume.write_quorum).min(group.in_sync.len());
        let is_live = |device: &DeviceId| {
            let served = self.served_for(device, now);
            served.is_some_and(|served| served >= ms(within_ms))
                && !self.has_recent_mismatch(state.devices()[device].node, within_ms, now)
        };
        let unheard = group.in_sync.iter().filter(|device| !is_live(device));
        let is_lost = |device: &&DeviceId| self.time_since_seen(device, now) >= self.timeout;
        unheard.clone().count() >= quorum && unheard.filter(is_lost).count() < quorum
    }

    /// Whether a client has the volume attached for a VM and has reported recently. Call this after
    /// [`follow`](Self::follow), which drops the reports of earlier clients.
    pub(super) fn has_reporting_guest(&self, id: VolumeId, volume: &Volume, state: &State, now: Time) -> bool {
        volume.is_held_for_guest()
            && self
                .reported_at(id)
                .is_some_and(|at| now.saturating_since(at) < ms(state.settings().dead_after_ms))
    }

    /// Whether the replicas of `volume` may differ and no ordinary client will reconcile them, so that a storage node
    /// must. That is the case if the volume has stayed detached for `UNEQUAL_REPLICAS_PAUSE_MS`, its client has died,
    /// or a node has already attached it for repair.
    pub(crate) fn needs_equal_replicas(&self, volume: VolumeId, state: &State, now: Time) -> bool {
        let Some(known) = state.volumes().get(&volume).filter(|known| !known.replicas_equal) else {
            return false;
        };
        if self.planted.is(Planted::LeftUnsettled) {
            return false;
        }
        match &known.holder {
            None => {
                let since = self.known_since(volume, known);
                since.is_some_and(|since| now.saturating_since(since) >= ms(UNEQUAL_REPLICAS_PAUSE_MS))
            }
            Some(holder) => holder.repair_worker || self.displaceable(volume, state, now).is_some(),
        }
    }

    /// Returns the time at which the repair of `volume` last reported progress, and whether replicas are being
    /// compared. `None` if there is no report.
    pub(crate) fn progress(&self, volume: VolumeId) -> Option<(Time, bool)> {
        let known = self.attachments.get(&volume)?;
        let compares = |group: &GroupReport| {
            let mut members = group.members.values();
            group.phase == GroupPhase::Reconciling || members.any(|member| member.connected && member.comparing)
        };
        Some((known.progress_at, known.report.groups.values().any(compares)))
    }

    /// Returns the volumes that `node` is assigned to repair. Each comes with the volume's fencing number (generation)
    /// at the time of assignment, by which the node tells a new task from one that it has already run.
    pub fn tasks_of(&self, node: NodeId) -> Vec<(VolumeId, Generation)> {
        let listed = self
            .tasks_by_node
            .range((node, VolumeId(0))..=(node, VolumeId(u64::MAX)));
        let tasks = listed
            .filter_map(|(_, id)| self.tasks.get_key_value(id))
            .filter(|(_, task)| task.node == node);
        tasks.map(|(volume, task)| (*volume, task.generation_seen)).collect()
    }

    /// Whether `node` is assigned to repair `volume`.
    pub fn is_repaired_by(&self, volume: VolumeId, node: NodeId) -> bool {
        self.tasks.get(&volume).is_some_and(|task| task.node == node)
    }

    /// Returns whether `volume` has a repair worker only for work that needs no further replica: making the in-sync
    /// replicas equal, fencing a holder, sending the snapshot table, taking a snapshot, or flattening (rule RW1).
    pub fn has_task_without_repairs(&self, volume: VolumeId) -> bool {
        self.tasks.get(&volume).is_some_and(|task| !task.has_repairs)
    }
}

impl Rate {
    /// Updates the copy rate from a new report. Averages the previous rate with the new measurement to smooth it.
    fn measure(before: Option<Rate>, copied_blocks: u64, now: Time) -> Rate {
        let fresh = |blocks_per_second| Rate {
            copied_blocks,
            since: now,
            blocks_per_second,
        };
        let Some(before) = before else { return fresh(None) };
        let Some(copied) = copied_blocks.checked_sub(before.copied_blocks) else {
            // The counter went backwards, so the copy has restarted.
            return fresh(None);
        };
        let span = now.saturating_since(before.since);
        if span < ms(RATE_SAMPLE_MS) {
            return before;
        }
        let measured = u64::try_from(u128::from(copied) * 1000 / span.as_millis()).unwrap_or(u64::MAX);
        let smooth = match before.blocks_per_second {
            Some(known) => known / 2 + measured / 2 + (known & measured & 1),
            None => measured,
        };
        fresh(Some(smooth))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    #[test]
    fn block_rate_is_smoothed_over_samples_and_resets_when_the_counter_drops() {
        let first = Rate::measure(None, 100, at(0));
        assert_eq!(first.blocks_per_second, None);
        let early = Rate::measure(Some(first), 150, at(RATE_SAMPLE_MS - 1));
        assert_eq!(early, first, "too short to tell");
        let second = Rate::measure(Some(first), 100 + 4000, at(2000));
        assert_eq!(second.blocks_per_second, Some(2000));
        let third = Rate::measure(Some(second), 4100 + 2000, at(4000));
        assert_eq!(third.blocks_per_second, Some(1500));
        let restarted = Rate::measure(Some(third), 5, at(6000));
        assert_eq!(restarted.blocks_per_second, None);
    }

    #[test]
    fn device_uptime_counts_from_its_last_return() {
        let mut view = Observations::default();
        let device = DeviceId::default();
        view.reset(at(1000));
        assert_eq!(view.served_for(&device, at(1500)), None, "it was not heard of");
        assert!(view.is_served(&device, at(1500)), "but it has time to be");
        view.record_device(device, at(2000));
        view.record_device(device, at(5000));
        assert_eq!(view.served_for(&device, at(5500)), Some(Duration::from_millis(3500)));
        assert_eq!(view.served_for(&device, at(5000 + NODE_SILENCE_MS)), None);
        view.record_device(device, at(20_000));
        assert_eq!(view.served_for(&device, at(21_000)), Some(Duration::from_millis(1000)));
        assert_eq!(view.time_since_seen(&device, at(26_000)), Duration::from_millis(6000));
    }
}
