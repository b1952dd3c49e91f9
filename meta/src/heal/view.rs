//! What the leader has heard: which devices are served, what holders report, which volumes are held or damaged. Only
//! the leader knows it, and only while it leads. A new leader gives everybody time to be heard before it takes anybody
//! for dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_proto::ids::{DeviceId, Epoch, Generation, GroupId, GroupIndex, GuestTurn, NodeId, VolumeId};
use cairn_proto::planted::Planted;
use cairn_proto::replication::GroupPhase;
use cairn_proto::time::Time;

use super::backlog::Backlog;
use super::balance::Balancing;
use super::chores::Chores;
use super::cursor::Cursor;
use super::digests::{Healthy, Sum};
use super::held::HeldList;
use crate::limits::{
    COMMAND_SILENCE_MS, DAMAGED_VOLUMES_MAX, HOLDER_SILENCE_MS, NODE_SILENCE_MS, RATE_SAMPLE_MS,
    REPAIR_WORKER_SILENCE_MS, UNEQUAL_REPLICAS_PAUSE_MS,
};
use crate::retention::Usage;
use crate::state::model::{Device, Group, State, Volume};
use crate::state::watchlist::Client;

/// A member of a group as its coordinator sees it. Blocks are of 4096 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Whether it can be spoken to.
    pub connected: bool,
    /// Whether it holds everything that the others hold.
    pub complete: bool,
    /// Blocks that it is known to lack; an upper bound.
    pub lacking_blocks: u64,
    /// Blocks copied to it since it began to be compared.
    pub copied_blocks: u64,
    /// Whether it is still being compared.
    pub comparing: bool,
    /// Whether the group is not served because this in-sync member keeps refusing to be compared.
    pub refuses: bool,
    /// Whether it is joining or stale.
    pub is_outside: bool,
}

/// A group as its coordinator sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReport {
    /// Of the configuration that the coordinator works with.
    pub epoch: Epoch,
    /// How far it is.
    pub phase: GroupPhase,
    /// How much of its comparison is done, in percent.
    pub compared_percent: u8,
    /// Its members.
    pub members: BTreeMap<DeviceId, Progress>,
}

impl GroupReport {
    /// Whether its holder has yet to compare its replicas.
    pub(super) fn is_comparing(&self) -> bool {
        !matches!(self.phase, GroupPhase::Serving | GroupPhase::Fenced)
    }

    fn lacks(&self, device: &DeviceId) -> bool {
        let is_served = self.phase == GroupPhase::Serving;
        self.members
            .get(device)
            // A joiner is admitted only when it has everything, whatever it lacked at the last report.
            .filter(|member| !member.is_outside)
            .is_some_and(|member| member.lacking_blocks > 0 || (is_served && member.comparing))
    }
}

/// A volume as its holder sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AttachmentReport {
    /// Of the holder's grant.
    pub generation: Generation,
    /// Of a repair worker: the node that it runs on.
    pub repair_worker: Option<NodeId>,
    /// Groups that are whole may be left out.
    pub groups: BTreeMap<GroupIndex, GroupReport>,
    /// Blocks that were found to be damaged since the attachment began.
    pub damaged_blocks: u64,
    /// How many of them were repaired.
    pub repaired_blocks: u64,
}

/// How fast a member is filled, measured over reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rate {
    copied_blocks: u64,
    since: Time,
    blocks_per_second: Option<u64>,
}

/// What was heard of an attachment.
#[derive(Clone, Debug)]
pub(super) struct Attachment {
    pub(super) report: AttachmentReport,
    pub(super) heard: Time,
    /// When anything in its groups was last seen to move.
    moved: Time,
    pub(super) rates: BTreeMap<(GroupIndex, DeviceId), Rate>,
    pub(super) healthy: Option<Healthy>,
}

/// A volume that a node repairs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Task {
    pub(crate) node: NodeId,
    pub(crate) generation_seen: Generation,
    /// When it was given.
    pub(crate) since: Time,
    /// Since when this leader knows that the repair worker has given the volume back.
    pub(crate) over: Option<Time>,
}

/// When a device was heard of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Heard {
    last: Time,
    /// Since when it was never silent.
    since: Time,
}

/// What the leader has heard.
#[derive(Debug, Default)]
pub struct View {
    pub(crate) leader_since: Time,
    /// How long a silent device is waited for.
    pub(crate) timeout: Duration,
    pub(super) devices: BTreeMap<DeviceId, Heard>,
    /// Devices that their node did not serve any more when it was restarted, until they are heard of again.
    pub(super) left: BTreeSet<DeviceId>,
    pub(super) nodes: BTreeMap<NodeId, Time>,
    /// Nodes that have said goodbye, and the run that said it.
    pub(super) goodbyes: BTreeMap<NodeId, [u8; 16]>,
    /// For devices that are not heard: a moment, and how long they had been waited for then.
    pub(super) waited: BTreeMap<DeviceId, (Time, Duration)>,
    /// The state when this leader looked last, and when it looked first.
    pub(super) followed: Option<(State, Time)>,
    /// Reported volumes that are not in that state.
    pub(super) unfollowed: BTreeSet<VolumeId>,
    /// When it saw the last grant or release of a volume, if that was after its first look.
    pub(super) grants: BTreeMap<VolumeId, Time>,
    /// Likewise, when it saw the last change of a volume's guest, or of whether that guest has a holder.
    pub(super) guests: BTreeMap<VolumeId, Time>,
    pub(super) dismissals: BTreeMap<DeviceId, u64>,
    pub(super) attachments: BTreeMap<VolumeId, Attachment>,
    /// Those in which some member lacks something, or is out of reach.
    pub(super) with_trouble: BTreeSet<VolumeId>,
    /// Those of them in which a member refuses.
    with_refusal: BTreeSet<VolumeId>,
    pub(super) sums: BTreeMap<Client, Sum>,
    /// Where the search for dead guests goes on.
    pub(super) unconfirmed_from: Option<(Client, VolumeId)>,
    pub(super) held: BTreeMap<NodeId, HeldList>,
    /// Attachments that have left a node's list, and when they were last in it.
    pub(super) held_until: BTreeMap<VolumeId, (Generation, Time)>,
    damaged: BTreeMap<NodeId, BTreeSet<VolumeId>>,
    /// The same by volume.
    pub(super) damage: BTreeMap<VolumeId, BTreeSet<NodeId>>,
    pub(super) backlog: Backlog,
    /// How many volumes and groups healing has visited.
    pub(crate) visits: u64,
    /// The keys of `tasks`, by node.
    pub(super) tasks_by_node: BTreeSet<(NodeId, VolumeId)>,
    /// Replicas that are kept although others have replaced them, and whether they have yet to be compared.
    pub(super) late: BTreeMap<(GroupId, DeviceId), bool>,
    /// When replicas that could stand further apart were searched last.
    pub(crate) spread_at: Option<Time>,
    /// The group from which that search goes on.
    pub(crate) spread_from: Option<GroupId>,
    pub(crate) tasks: BTreeMap<VolumeId, Task>,
    /// Volumes whose repair made no progress: when it may be tried again, and how long it had to wait.
    pub(crate) paused: BTreeMap<VolumeId, (Time, Duration)>,
    pub(super) chores: Chores,
    pub(super) marks: super::marks::Marks,
    pub(crate) balancing: Balancing,
    /// The sizes of the replicas.
    pub usage: Usage,
    /// A planted bug.
    pub planted: Planted,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl View {
    /// This member has just become the leader, or has ceased to be: nothing was heard yet.
    pub fn reset(&mut self, now: Time) {
        *self = View {
            leader_since: now,
            planted: self.planted,
            ..View::default()
        };
    }

    /// A node was heard of.
    pub fn heard_node(&mut self, node: NodeId, now: Time) {
        self.nodes.insert(node, now);
        self.goodbyes.remove(&node);
    }

    /// This run of a node stops. The node and its devices are silent at once.
    pub fn heard_goodbye(&mut self, node: NodeId, run: [u8; 16], state: &State, now: Time) {
        self.nodes.insert(node, now);
        self.goodbyes.insert(node, run);
        self.heard_start(node, &BTreeSet::new(), state, now);
    }

    /// Whether this run of a node has said goodbye. A message that it sent earlier may still arrive.
    pub fn has_left(&self, node: NodeId, run: [u8; 16]) -> bool {
        self.goodbyes.get(&node) == Some(&run)
    }

    /// A node said that it serves the device.
    pub fn heard_device(&mut self, device: DeviceId, now: Time) {
        let heard = self.devices.entry(device).or_insert(Heard { last: now, since: now });
        if self.left.remove(&device) || now.saturating_since(heard.last) >= ms(NODE_SILENCE_MS) {
            heard.since = now;
        }
        heard.last = now;
        self.waited.remove(&device);
    }

    /// A node was started, and serves these devices. No one serves its other devices from now on, so they count as
    /// silent at once.
    pub fn heard_start(&mut self, node: NodeId, served: &BTreeSet<DeviceId>, state: &State, now: Time) {
        for device in served {
            self.heard_device(*device, now);
        }
        let devices = state.devices_of(node);
        self.left
            .extend(devices.map(|(id, _)| *id).filter(|id| !served.contains(id)));
    }

    /// What a node said of volumes with damage. Only volumes that exist are noted.
    pub fn heard_damaged(&mut self, node: NodeId, damaged: impl IntoIterator<Item = VolumeId>, state: &State) {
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

    /// Takes the report of a volume's holder. Returns false for a report of an older attachment, which is ignored.
    pub fn heard_attachment(&mut self, volume: VolumeId, report: AttachmentReport, state: &State, now: Time) -> bool {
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
            // An earlier leader has given it this task.
            self.tasks_by_node.insert((node, volume));
            self.tasks.entry(volume).or_insert(Task {
                node,
                generation_seen: report.generation,
                since: now,
                over: None,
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
        let has_trouble = members.any(|member| !member.connected || !member.complete || member.lacking_blocks > 0)
            || report.groups.values().any(GroupReport::is_comparing);
        self.with_trouble.extend(has_trouble.then_some(volume));
        self.with_refusal.extend((has_trouble && refuses).then_some(volume));
        let moved = match &before {
            Some(before) if before.report.groups == report.groups => before.moved,
            _ => now,
        };
        self.attachments.insert(
            volume,
            Attachment {
                report,
                heard: now,
                moved,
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

    /// All devices, and whether this leader hears each. It is much quicker than asking for each.
    pub(crate) fn hearing<'a>(
        &self,
        state: &'a State,
        now: Time,
    ) -> impl Iterator<Item = (&'a DeviceId, &'a Device, bool)> {
        let mut heard = Cursor::new(&self.devices);
        state.devices().iter().map(move |(id, device)| {
            let is_fresh = heard
                .seek(id)
                .is_some_and(|heard| now.saturating_since(heard.last) < ms(NODE_SILENCE_MS));
            (id, device, is_fresh && !self.left.contains(id))
        })
    }

    /// How long nobody has said that it serves the device, counted at most from when this member began to lead.
    pub fn silence(&self, device: &DeviceId, now: Time) -> Duration {
        let heard = self.devices.get(device).map_or(self.leader_since, |heard| heard.last);
        now.saturating_since(heard)
    }

    /// Whether the device seems to be served by somebody.
    pub fn is_served(&self, device: &DeviceId, now: Time) -> bool {
        self.silence(device, now) < ms(NODE_SILENCE_MS) && !self.left.contains(device)
    }

    /// Whether this leader has led too shortly to know whether the device is served. Until then the device counts as
    /// served, so that no replica is moved away from it. But it should not get new replicas.
    pub fn is_unknown(&self, device: &DeviceId, now: Time) -> bool {
        let has_just_begun = now.saturating_since(self.leader_since) < ms(NODE_SILENCE_MS);
        has_just_begun && !self.devices.contains_key(device) && !self.left.contains(device)
    }

    /// For how long the device has been heard of without a pause; `None` while it is silent.
    pub fn served_for(&self, device: &DeviceId, now: Time) -> Option<Duration> {
        let heard = self.devices.get(device)?;
        self.is_served(device, now).then(|| now.saturating_since(heard.since))
    }

    /// Whether the node seems alive.
    pub fn is_alive(&self, node: NodeId, now: Time) -> bool {
        let heard = self.nodes.get(&node).copied().unwrap_or(self.leader_since);
        now.saturating_since(heard) < ms(NODE_SILENCE_MS) && !self.goodbyes.contains_key(&node)
    }

    /// Whether this leader has led too shortly to know whether the node is alive.
    pub fn is_node_unknown(&self, node: NodeId, now: Time) -> bool {
        self.is_alive(node, now) && !self.nodes.contains_key(&node)
    }

    /// Whether this leader has ever heard the device.
    pub(super) fn was_heard(&self, device: &DeviceId) -> bool {
        self.devices.contains_key(device)
    }

    /// Whether the last report of the volume's holder says that this in-sync replica lacks blocks.
    pub fn lacks(&self, state: &State, id: GroupId, device: &DeviceId) -> bool {
        let said = self
            .attachment(id.volume)
            .and_then(|report| report.groups.get(&id.index));
        // A release with equal replicas is newer than any report.
        said.is_some_and(|said| said.lacks(device))
            && state
                .volumes()
                .get(&id.volume)
                .is_some_and(|volume| !volume.replicas_equal)
    }

    /// The members that keep their group from being served, as living holders say.
    pub(super) fn refusing(&self, now: Time) -> BTreeSet<(GroupId, DeviceId)> {
        let is_fresh = |known: &Attachment| now.saturating_since(known.heard) < ms(HOLDER_SILENCE_MS);
        let mut refusing = BTreeSet::new();
        if self.planted.is(Planted::LeftRefusing) {
            return refusing;
        }
        let reported = self.with_refusal.iter().map(|id| (*id, &self.attachments[id]));
        for (volume, known) in reported.filter(|(_, it)| is_fresh(it)) {
            for (&index, group) in &known.report.groups {
                let members = group.members.iter().filter(|(_, member)| member.refuses);
                refusing.extend(members.map(|(device, _)| (GroupId { volume, index }, *device)));
            }
        }
        refusing
    }

    /// Milliseconds since the node was heard of.
    pub fn heard_ms_ago(&self, node: NodeId, now: Time) -> Option<u64> {
        let heard = self.nodes.get(&node)?;
        Some(now.saturating_since(*heard).as_millis() as u64)
    }

    /// What the holder of the volume has said last.
    pub fn attachment(&self, volume: VolumeId) -> Option<&AttachmentReport> {
        self.attachments.get(&volume).map(|known| &known.report)
    }

    /// Blocks per second copied to a member of a group, as measured; `None` while it is not known.
    pub fn rate(&self, volume: VolumeId, index: GroupIndex, device: DeviceId) -> Option<u64> {
        let rates = &self.attachments.get(&volume)?.rates;
        rates.get(&(index, device))?.blocks_per_second
    }

    /// Whether a node knows of damage in the volume that is not repaired.
    pub fn is_damaged(&self, volume: VolumeId) -> bool {
        self.damage.contains_key(&volume)
    }

    /// Volumes with damage, and the nodes that know of it.
    pub fn damaged(&self) -> impl Iterator<Item = (NodeId, &BTreeSet<VolumeId>)> {
        self.damaged.iter().map(|(node, volumes)| (*node, volumes))
    }

    /// The generation that a repair worker may displace now. `None` if nobody holds the volume, or its holder may be
    /// alive.
    ///
    /// A repair worker or a command counts as dead when nothing was heard of it for a while. Another client counts as
    /// dead when all of this is so:
    /// - This leader has known its grant for a minute. A client that was just granted has not reported yet, and a new
    ///   leader has heard nobody.
    /// - For a minute it has sent no report, and no node has named its generation as that of a living connection.
    /// - It can't be at work out of hearing (`is_out_of_hearing`).
    ///
    /// The minute is the setting `dead-after`. A living client may be displaced only if its guest was evicted.
    pub fn displaceable(&self, volume: VolumeId, state: &State, now: Time) -> Option<Generation> {
        let known = state.volumes().get(&volume)?;
        if known.is_evicted() {
            return Some(known.generation);
        }
        let is_repair_worker = !known.unclaimed && known.holder.as_ref()?.repair_worker;
        let generation = known.generation;
        let granted = self.known_since(volume, known)?;
        let heard = self
            .reported_at(volume)
            .map_or(granted, |reported| reported.max(granted));
        let silent_for = |bound: u64| {
            now.saturating_since(heard) >= ms(bound) && (is_repair_worker || !self.was_held(volume, bound, state, now))
        };
        let is_dead = if is_repair_worker {
            silent_for(REPAIR_WORKER_SILENCE_MS)
        } else if known.holder.as_ref().is_some_and(|holder| holder.process.is_command) {
            silent_for(COMMAND_SILENCE_MS)
        } else {
            let mut groups = state.groups_of(volume);
            silent_for(state.settings().dead_after_ms)
                && !groups.any(|(_, group)| self.is_out_of_hearing(state, known, group, now))
        };
        is_dead.then_some(generation)
    }

    /// The present turn, if its guest counts as dead (D7): its holder does, or it has had none for as long.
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

    /// Whether a client could write to the group without this leader hearing of it: a write quorum of members was
    /// silent within the time after which a client counts as dead. Once a write quorum is lost for good, the client
    /// counts as lost with it.
    fn is_out_of_hearing(&self, state: &State, volume: &Volume, group: &Group, now: Time) -> bool {
        let quorum = usize::from(volume.write_quorum).min(group.in_sync.len());
        let dead_after_ms = state.settings().dead_after_ms;
        let is_heard = |device: &DeviceId| {
            let served = self.served_for(device, now);
            served.is_some_and(|served| served >= ms(dead_after_ms))
                && !self.doubts(state.devices()[device].node, dead_after_ms, now)
        };
        let unheard = group.in_sync.iter().filter(|device| !is_heard(device));
        let is_lost = |device: &&DeviceId| self.silence(device, now) >= self.timeout;
        unheard.clone().count() >= quorum && unheard.filter(is_lost).count() < quorum
    }

    /// Whether a guest holds the volume, and has reported it lately. Call it after [`follow`](Self::follow), which
    /// forgets the reports of earlier holders.
    pub(super) fn has_reporting_guest(&self, id: VolumeId, volume: &Volume, now: Time) -> bool {
        volume.is_held_for_guest()
            && self
                .reported_at(id)
                .is_some_and(|at| now.saturating_since(at) < ms(HOLDER_SILENCE_MS))
    }

    /// Whether the replicas of a volume may be unequal, and only a repair worker can make them equal: it was released so
    /// and nobody has attached it for a moment, or its holder has died, or a repair worker holds it already.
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

    /// When the last progress of a volume's repair was reported, and whether replicas are being compared.
    pub(crate) fn progress(&self, volume: VolumeId) -> Option<(Time, bool)> {
        let known = self.attachments.get(&volume)?;
        let compares = |group: &GroupReport| {
            let mut members = group.members.values();
            group.phase == GroupPhase::Reconciling || members.any(|member| member.connected && member.comparing)
        };
        Some((known.moved, known.report.groups.values().any(compares)))
    }

    /// The volumes that this node shall repair, with the generation that each had when the task was given.
    pub fn tasks_of(&self, node: NodeId) -> Vec<(VolumeId, Generation)> {
        let listed = self
            .tasks_by_node
            .range((node, VolumeId(0))..=(node, VolumeId(u64::MAX)));
        let tasks = listed
            .filter_map(|(_, id)| self.tasks.get_key_value(id))
            .filter(|(_, task)| task.node == node);
        tasks.map(|(volume, task)| (*volume, task.generation_seen)).collect()
    }

    /// Whether this node shall repair the volume.
    pub fn is_repaired_by(&self, volume: VolumeId, node: NodeId) -> bool {
        self.tasks.get(&volume).is_some_and(|task| task.node == node)
    }
}

impl Rate {
    /// The rate after a report; half of what was known and half of what is new, so that it does not jump.
    fn measure(before: Option<Rate>, copied_blocks: u64, now: Time) -> Rate {
        let fresh = |blocks_per_second| Rate {
            copied_blocks,
            since: now,
            blocks_per_second,
        };
        let Some(before) = before else { return fresh(None) };
        let Some(copied) = copied_blocks.checked_sub(before.copied_blocks) else {
            // It has begun anew.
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
    fn a_rate_is_measured_over_seconds_and_begins_anew_with_the_count() {
        let first = Rate::measure(None, 100, at(0));
        assert_eq!(first.blocks_per_second, None);
        let early = Rate::measure(Some(first), 150, at(RATE_SAMPLE_MS - 1));
        assert_eq!(early, first, "too short to tell");
        let second = Rate::measure(Some(first), 100 + 4000, at(2000));
        assert_eq!(second.blocks_per_second, Some(2000));
        let third = Rate::measure(Some(second), 4100 + 2000, at(4000));
        assert_eq!(third.blocks_per_second, Some(1500));
        let anew = Rate::measure(Some(third), 5, at(6000));
        assert_eq!(anew.blocks_per_second, None);
    }

    #[test]
    fn a_device_is_served_without_a_pause_from_when_it_came_back() {
        let (mut view, device) = (View::default(), DeviceId::default());
        view.reset(at(1000));
        assert_eq!(view.served_for(&device, at(1500)), None, "it was not heard of");
        assert!(view.is_served(&device, at(1500)), "but it has time to be");
        view.heard_device(device, at(2000));
        view.heard_device(device, at(5000));
        assert_eq!(view.served_for(&device, at(5500)), Some(Duration::from_millis(3500)));
        assert_eq!(view.served_for(&device, at(5000 + NODE_SILENCE_MS)), None);
        view.heard_device(device, at(20_000));
        assert_eq!(view.served_for(&device, at(21_000)), Some(Duration::from_millis(1000)));
        assert_eq!(view.silence(&device, at(26_000)), Duration::from_millis(6000));
    }
}
