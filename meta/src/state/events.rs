//! What has happened, for people: events in the state, written by [`State::apply`] alone.
//!
//! One command writes one event for each thing that people would name, not one for each group: a node that dies with
//! thousands of groups must not push everything else out.
//!
//! The newest events are all kept. Older ones stay in a *ring* for their kind, where each caller has a share.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use cairn_proto::ids::*;

use crate::limits::{CALLER_EVENTS_KEPT, EVENTS_KEPT, EVENTS_STORED_MAX, RING_EVENTS_KEPT, TEXT_BYTES_MAX};
use crate::state::access::Caller;
use crate::state::codec::{numbered, record};
use crate::state::model::State;
use crate::state::{Outcome, Refusal};

numbered! {
    /// What an event is about. Numbers and texts are stable.
    pub enum EventKind {
        /// A volume was created.
        VolumeCreated = 1,
        /// A volume was made larger.
        VolumeGrown = 2,
        /// A setting of a volume was changed.
        VolumeSet = 90,
        /// `cairn volume evict` has taken a disk from its guest.
        GuestEvicted = 89,
        /// A volume has another name.
        VolumeRenamed = 170,
        /// A volume was put into the trash.
        VolumeTrashed = 171,
        /// A volume was taken out of the trash.
        VolumeRestored = 172,
        /// A volume was deleted.
        VolumeDeleted = 3,
        /// A client has attached a volume.
        Attached = 4,
        /// A guest or a client has taken a volume from another one.
        TakenOver = 5,
        /// A client has detached a volume.
        Detached = 6,
        /// A repair worker has attached a volume.
        RepairWorkerBegan = 7,
        /// A repair worker has detached a volume.
        RepairWorkerDone = 8,
        /// A replica is not in sync any more.
        Ejected = 9,
        /// A replica is being filled.
        Joining = 10,
        /// A replica is not being filled any more, and is not complete.
        JoinEnded = 11,
        /// A replica is in sync.
        Admitted = 12,
        /// Another device has taken the place of one that is lost.
        Replaced = 13,
        /// A replica is not needed any more.
        Released = 14,
        /// A device was registered for the first time.
        DeviceAdded = 15,
        /// A device is down.
        DeviceDown = 16,
        /// A device that was down is up again.
        DeviceBack = 17,
        /// A device can't acknowledge writes.
        DeviceFailed = 18,
        /// A device that had failed can acknowledge writes again.
        DeviceRecovered = 19,
        /// A device has lost what it had acknowledged.
        DeviceLostWrites = 20,
        /// A device was formatted anew.
        DeviceReformatted = 21,
        /// A device is served by another node.
        DeviceMoved = 22,
        /// A storage node was registered for the first time.
        NodeAdded = 23,
        /// A metadata server was added.
        MemberAdded = 24,
        /// A metadata server was removed.
        MemberRemoved = 25,
        /// A replica is to be on another device.
        Moving = 26,
        /// A node is to hold nothing.
        NodeDraining = 27,
        /// A node is not emptied any more.
        NodeUndrained = 28,
        /// A device is to hold nothing.
        DeviceDraining = 100,
        /// A device may hold replicas again.
        DeviceUndrained = 101,
        /// A device was removed.
        DeviceRemoved = 102,
        /// A storage node was removed.
        NodeRemoved = 103,
        /// A node may be away for a while.
        MaintenanceBegan = 104,
        /// The maintenance of a node is over.
        MaintenanceEnded = 105,
        /// A setting of the cluster was changed.
        SettingChanged = 106,
        /// A problem was muted.
        ProblemMuted = 110,
        /// A mute has ended: by a command, by its time, or because the problem got worse.
        MuteEnded = 111,
        /// A profile was created, changed or deleted.
        ProfileChanged = 181,
        /// An export has reported for the first time, or with another version.
        ExportRegistered = 92,
        /// An operator has removed an export.
        ExportRemoved = 91,
        /// A metadata server or a node has started with another version.
        VersionChanged = 120,
        /// `cairn upgrade wait` has let a metadata server or a node restart.
        RestartReserved = 121,
        /// The cluster has reached the next feature level.
        UpgradeFinished = 122,
        /// An operator has changed the limits, the floor or the weight of a volume.
        VolumeLimited = 216,
        /// Volumes keep their old floor, because their devices have no room for a raised default.
        FloorRefused = 217,
        /// A tenant was created, changed or deleted.
        TenantChanged = 222,
        /// A tenant has reached its quota of used bytes.
        TenantFull = 223,
        /// A tenant is below its quota of used bytes again.
        TenantHasRoom = 224,
        /// A device has another weight or medium.
        DeviceSet = 182,
        /// A node has other labels.
        NodeSet = 183,
        /// An encrypted volume has got its key.
        VolumeKeySet = 29,
        /// The key of a volume was wrapped anew.
        VolumeRekeyed = 30,
        /// A credential was created.
        PrincipalCreated = 31,
        /// A credential has got a new key.
        PrincipalRotated = 32,
        /// The old key of a credential was revoked.
        RotationFinished = 33,
        /// A credential was revoked.
        PrincipalRevoked = 34,
        /// Another principal may serve a device.
        DeviceAssigned = 35,
        /// Somebody reads a volume beside the client that has attached it.
        Probed = 36,
        /// Somebody may read a snapshot, or the origins of a clone.
        SnapshotRead = 238,
        /// Somebody has got a backup of the metadata.
        MetadataBackedUp = 239,
        /// Somebody has asked for a job of a mover, such as a backup or a restore.
        JobQueued = 150,
        /// Such a job is done. The successes of schedules have no event.
        JobDone = 151,
        /// A job has failed, or was cancelled.
        JobFailed = 152,
        /// The cluster has forgotten a store.
        StoreForgotten = 153,
        /// The replacement of the root has taken a step.
        RootRotated = 240,
        /// A credential has its rights again after a recovery.
        PrincipalConfirmed = 241,
        /// A guest has waited for over 5 s.
        GuestWaits = 37,
        /// A recovery of the metadata has begun.
        RecoveryBegan = 60,
        /// A recovery of the metadata is finished.
        RecoveryFinished = 61,
        /// A volume that came too late for a recovery is served.
        VolumeAdopted = 62,
        /// A late replica may be newer than what was recovered.
        NewerReplica = 63,
        /// An operator has given up replicas that a recovery had kept.
        FoundDiscarded = 64,
        /// A snapshot was taken.
        SnapshotTaken = 140,
        /// A snapshot was locked, or its lock was made longer.
        SnapshotLocked = 225,
        /// A snapshot was made public or private.
        SnapshotSet = 226,
        /// A snapshot or a bookmark was deleted, or a snapshot was hidden.
        SnapshotDeleted = 141,
        /// A volume was rolled back.
        RolledBack = 142,
        /// A new volume is a clone.
        VolumeCloned = 143,
        /// The origin of a clone is being copied.
        FlattenBegan = 144,
        /// A clone needs its origin no more.
        Flattened = 145,
    }
}

/// Older events give way only to those of the same ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EventRing {
    Credentials,
    Deletions,
    /// Who could read which data.
    Access,
    Other,
}

impl EventKind {
    fn ring(self) -> EventRing {
        use EventKind::*;
        match self {
            PrincipalCreated | PrincipalRotated | RotationFinished | PrincipalRevoked => EventRing::Credentials,
            DeviceAssigned | MemberAdded | MemberRemoved | RecoveryBegan | RecoveryFinished => EventRing::Credentials,
            RootRotated | PrincipalConfirmed => EventRing::Credentials,
            VolumeTrashed | VolumeDeleted | SnapshotDeleted | RolledBack | FoundDiscarded => EventRing::Deletions,
            DeviceRemoved | NodeRemoved | StoreForgotten => EventRing::Deletions,
            Attached | TakenOver | Probed | VolumeCloned | SnapshotRead | MetadataBackedUp | JobQueued => {
                EventRing::Access
            }
            _ => EventRing::Other,
        }
    }

    /// The text that programs see.
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::VolumeCreated => "volume-created",
            EventKind::VolumeGrown => "volume-resized",
            EventKind::VolumeSet => "volume-set",
            EventKind::GuestEvicted => "guest-evicted",
            EventKind::VolumeRenamed => "volume-renamed",
            EventKind::VolumeTrashed => "volume-trashed",
            EventKind::VolumeRestored => "volume-restored",
            EventKind::VolumeDeleted => "volume-deleted",
            EventKind::VolumeKeySet => "volume-key-set",
            EventKind::VolumeRekeyed => "volume-rekeyed",
            EventKind::PrincipalCreated => "credential-created",
            EventKind::PrincipalRotated => "credential-rotated",
            EventKind::RotationFinished => "rotation-finished",
            EventKind::PrincipalRevoked => "credential-revoked",
            EventKind::DeviceAssigned => "device-assigned",
            EventKind::SnapshotTaken => "snapshot-taken",
            EventKind::SnapshotLocked => "snapshot-locked",
            EventKind::SnapshotSet => "snapshot-set",
            EventKind::SnapshotDeleted => "snapshot-deleted",
            EventKind::RolledBack => "rolled-back",
            EventKind::VolumeCloned => "volume-cloned",
            EventKind::FlattenBegan => "flatten-began",
            EventKind::Flattened => "flattened",
            EventKind::GuestWaits => "guest-waits",
            EventKind::Probed => "probed",
            EventKind::SnapshotRead => "snapshot-read",
            EventKind::MetadataBackedUp => "metadata-backed-up",
            EventKind::JobQueued => "job-queued",
            EventKind::JobDone => "job-done",
            EventKind::JobFailed => "job-failed",
            EventKind::StoreForgotten => "store-forgotten",
            EventKind::RootRotated => "root-rotated",
            EventKind::PrincipalConfirmed => "credential-confirmed",
            EventKind::Attached => "attached",
            EventKind::TakenOver => "taken-over",
            EventKind::Detached => "detached",
            EventKind::RepairWorkerBegan => "repair-worker-began",
            EventKind::RepairWorkerDone => "repair-worker-done",
            EventKind::RecoveryBegan => "recovery-began",
            EventKind::RecoveryFinished => "recovery-finished",
            EventKind::VolumeAdopted => "volume-adopted",
            EventKind::NewerReplica => "newer-replica",
            EventKind::FoundDiscarded => "found-discarded",
            EventKind::Ejected => "ejected",
            EventKind::Joining => "joining",
            EventKind::JoinEnded => "join-ended",
            EventKind::Admitted => "admitted",
            EventKind::Replaced => "replaced",
            EventKind::Released => "released",
            EventKind::DeviceAdded => "device-added",
            EventKind::DeviceDown => "device-down",
            EventKind::DeviceBack => "device-back",
            EventKind::DeviceFailed => "device-failed",
            EventKind::DeviceRecovered => "device-recovered",
            EventKind::DeviceLostWrites => "device-lost-writes",
            EventKind::DeviceReformatted => "device-reformatted",
            EventKind::DeviceMoved => "device-moved",
            EventKind::DeviceDraining => "device-draining",
            EventKind::DeviceUndrained => "device-undrained",
            EventKind::DeviceRemoved => "device-removed",
            EventKind::NodeRemoved => "node-removed",
            EventKind::MaintenanceBegan => "maintenance-began",
            EventKind::MaintenanceEnded => "maintenance-ended",
            EventKind::SettingChanged => "setting-changed",
            EventKind::ProblemMuted => "problem-muted",
            EventKind::MuteEnded => "mute-ended",
            EventKind::ProfileChanged => "profile-changed",
            EventKind::ExportRegistered => "export-registered",
            EventKind::ExportRemoved => "export-removed",
            EventKind::VersionChanged => "version-changed",
            EventKind::RestartReserved => "restart-reserved",
            EventKind::UpgradeFinished => "upgrade-finished",
            EventKind::VolumeLimited => "volume-limited",
            EventKind::FloorRefused => "floor-refused",
            EventKind::TenantChanged => "tenant-changed",
            EventKind::TenantFull => "tenant-full",
            EventKind::TenantHasRoom => "tenant-has-room",
            EventKind::DeviceSet => "device-set",
            EventKind::NodeSet => "node-set",
            EventKind::NodeAdded => "node-added",
            EventKind::MemberAdded => "member-added",
            EventKind::MemberRemoved => "member-removed",
            EventKind::Moving => "moving",
            EventKind::NodeDraining => "node-draining",
            EventKind::NodeUndrained => "node-undrained",
        }
    }
}

record! {
    /// Something that has happened.
    pub struct Event {
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
        /// What it was, for programs.
        pub kind: EventKind,
        /// Of which volume.
        pub volume: Option<VolumeId>,
        /// The volume's name then; empty for none.
        pub name: String,
        /// Of which group, if it was one alone.
        pub group: Option<GroupIndex>,
        /// About which device.
        pub device: Option<DeviceId>,
        /// About which node, or that of the device then.
        pub node: Option<NodeId>,
        /// What it was, for people.
        pub message: String,
        /// Why, for people; may be empty.
        pub cause: String,
        /// The volume's tenant.
        pub tenant: String,
        /// Whose call caused it; `None` for the leader's own work.
        pub by: Option<Caller>,
    }
}

record! {
    /// Guests have begun to wait for long. The leader has bounded them.
    #[derive(Default)]
    pub struct NoteWaits {
        /// Their volumes, each with the message of its event.
        pub volumes: BTreeMap<VolumeId, String>,
        /// How many more there are.
        pub more: u64,
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
    }
}

impl Event {
    /// An event about nothing in particular yet.
    pub(super) fn new(time_ms: u64, kind: EventKind, message: impl Into<String>) -> Event {
        Event {
            time_ms,
            kind,
            volume: None,
            name: String::new(),
            group: None,
            device: None,
            node: None,
            message: message.into(),
            cause: String::new(),
            tenant: String::new(),
            by: None,
        }
    }

    /// It is of this volume.
    pub(super) fn of_volume(mut self, id: VolumeId, name: &str) -> Event {
        (self.volume, self.name) = (Some(id), name.to_string());
        self
    }

    /// It has this cause.
    pub(super) fn with_cause(mut self, cause: impl Into<String>) -> Event {
        self.cause = cause.into();
        self
    }
}

/// A text that is not longer than what people say may be.
fn bounded(mut text: String) -> String {
    text.truncate(cairn_api::FreeText(&text).truncate(TEXT_BYTES_MAX * 2).0.len());
    text
}

impl State {
    pub(super) fn note_waits(&mut self, command: &NoteWaits) -> Result<Outcome, Refusal> {
        let event = |message: String| Event::new(command.time_ms, EventKind::GuestWaits, message);
        for (id, message) in &command.volumes {
            if let Some(volume) = self.volumes.get(id) {
                self.log_event(event(message.clone()).of_volume(*id, &volume.name));
            }
        }
        if command.more > 0 {
            self.log_event(event(format!("guests of {} more volumes wait", command.more)));
        }
        Ok(Outcome::Done)
    }

    /// Writes an event down. Older ones go when there are too many.
    pub(super) fn log_event(&mut self, mut event: Event) {
        event.message = bounded(event.message);
        event.cause = bounded(event.cause);
        if let Some(volume) = event.volume.and_then(|id| self.volumes.get(&id)) {
            event.tenant.clone_from(&volume.tenant);
        }
        self.last_event += 1;
        self.events.insert(self.last_event, event);
        if self.events.len() > EVENTS_STORED_MAX {
            self.trim_rings();
        }
    }

    /// Cuts each ring to its size. Those who have most events in it lose their oldest.
    fn trim_rings(&mut self) {
        let mut counts = BTreeMap::new();
        let mut rings = BTreeMap::<EventRing, Vec<_>>::new();
        for (id, event) in self.events.range(..self.first_recent_event()).rev() {
            // What the leader does for a tenant, as by a schedule, counts for that tenant.
            let owner = event.by.as_ref().map(|by| &by.name).ok_or(&event.tenant);
            let count = counts.entry((event.kind.ring(), owner)).or_insert(0);
            *count += 1;
            rings
                .entry(event.kind.ring())
                .or_default()
                .push((CALLER_EVENTS_KEPT.max(*count), Reverse(*id)));
        }
        for mut ring in rings.into_values() {
            ring.sort_unstable();
            for (_, Reverse(id)) in ring.into_iter().skip(RING_EVENTS_KEPT) {
                self.events.remove(&id);
            }
        }
    }

    /// From this id on no event is missing.
    pub fn first_recent_event(&self) -> u64 {
        self.last_event.saturating_sub(EVENTS_KEPT as u64) + 1
    }

    /// Writes down an event about a device, which [`Self::describe_device`] names.
    pub(super) fn log_device_event(&mut self, mut event: Event, device: DeviceId) {
        event.device = Some(device);
        event.node = self.devices.get(&device).map(|device| device.node);
        self.log_event(event);
    }

    /// Writes down an event about a node.
    pub(super) fn log_node_event(&mut self, mut event: Event, node: NodeId) {
        event.node = Some(node);
        self.log_event(event);
    }

    /// A device as people know it.
    pub(crate) fn describe_device(&self, id: &DeviceId) -> String {
        let node = self.devices.get(id).and_then(|device| self.nodes.get(&device.node));
        let uuid = id.uuid.to_string();
        let short: String = uuid.chars().take(8).collect();
        match node {
            Some(node) => format!("device {short} of node `{}`", node.name),
            None => format!("device {short}"),
        }
    }

    /// The events that are kept, by id: the oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.events.iter().map(|(id, event)| (*id, event))
    }

    /// The events after this one.
    pub fn events_after(&self, id: u64) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        let later = self.events.range((Bound::Excluded(id), Bound::Unbounded));
        later.map(|(id, event)| (*id, event))
    }

    /// The id of the newest event; 0 before the first.
    pub fn last_event(&self) -> u64 {
        self.last_event
    }
}

/// Group numbers as people write them: `0-3, 7`.
pub(super) fn format_groups(indexes: &[GroupIndex]) -> String {
    let mut runs: Vec<(u8, u8)> = Vec::new();
    for index in indexes {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(index.0) => *last = index.0,
            _ => runs.push((index.0, index.0)),
        }
    }
    let word = |(first, last): &(u8, u8)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let parts: Vec<String> = runs.iter().map(word).collect();
    let noun = if indexes.len() == 1 { "group" } else { "groups" };
    format!("{noun} {}", parts.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_named_in_runs() {
        let parts =
            |numbers: &[u8]| format_groups(&numbers.iter().map(|number| GroupIndex(*number)).collect::<Vec<_>>());
        assert_eq!(parts(&[4]), "group 4");
        assert_eq!(parts(&[0, 1, 2, 7, 9, 10]), "groups 0-2, 7, 9-10");
    }

    #[test]
    fn a_flood_pushes_out_only_its_own_older_events() {
        let mut state = State::default();
        let count = EVENTS_STORED_MAX as u64 + 1;
        for id in 1..=count {
            let kind = if id == 1 {
                EventKind::VolumeDeleted
            } else {
                EventKind::VolumeSet
            };
            let mut event = Event::new(id, kind, "ä".repeat(TEXT_BYTES_MAX * 3));
            event.tenant = if (2..=101).contains(&id) { "quiet" } else { "loud" }.to_string();
            state.log_event(event);
        }
        let ids: Vec<u64> = state.events().map(|(id, _)| id).collect();
        let loud = (EVENTS_KEPT + RING_EVENTS_KEPT - 100) as u64;
        assert_eq!(ids, Vec::from_iter((1..=101).chain(count - loud + 1..=count)));
        assert_eq!((state.last_event(), state.events_after(count - 2).count()), (count, 2));
        assert!(
            state
                .events()
                .all(|(_, event)| event.message.len() <= TEXT_BYTES_MAX * 2)
        );
    }
}
