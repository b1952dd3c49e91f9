//! The cluster's event log, which is part of the replicated state and is written only by [`State::apply`].
//!
//! An event stores its kind and typed fields (`details.rs`), and its text is rendered when it is shown (`render.rs`).
//!
//! A command writes one event per affected object, not one per group: the failure of a node with thousands of groups
//! must not evict all other events.
//!
//! All recent events are kept. Older ones are kept in a *ring* for their category, in which each caller has a share.

mod details;
mod render;
mod severity;
#[cfg(test)]
mod tests;
mod variants;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound;

use cairn_proto::ids::*;

pub use self::details::{ClientName, DeviceName, EventCause, EventDetails, JobName};
use self::variants::Truncate;
use crate::limits::{CALLER_EVENTS_KEPT, EVENTS_KEPT, EVENTS_STORED_MAX, RING_EVENTS_KEPT, TEXT_BYTES_MAX};
use crate::state::access::Caller;
use crate::state::codec::{numbered, record};
use crate::state::map::Map;
use crate::state::model::State;
use crate::state::samples::{Sample, SchemaFacts};
use crate::state::severity::Severity;
use crate::state::{Outcome, Refusal};

/// Maximum length in bytes of an event's message, and of its cause. Applies both to the stored strings in total and to
/// the rendered text.
const EVENT_TEXT_BYTES_MAX: usize = TEXT_BYTES_MAX * 2;

numbered! {
    /// The type of an event. Numbers and names are stable, because programs rely on them.
    pub enum EventKind {
        /// A volume was created.
        VolumeCreated = 1,
        /// A volume was resized.
        VolumeGrown = 2,
        /// A setting of a volume was changed.
        VolumeSet = 90,
        /// A guest was evicted from a volume with `cairn volume evict`.
        GuestEvicted = 89,
        /// A new guest was refused, because a running guest has the volume.
        GuestRefused = 195,
        /// An NVMe host was allowed to use a volume, or its secret, networks or family were changed.
        InitiatorAllowed = 200,
        /// An NVMe host was denied the use of a volume, or a denial that had to wait is complete.
        InitiatorDenied = 201,
        /// Another export now serves the NVMe hosts of a volume.
        TargetMoved = 202,
        /// A volume was renamed.
        VolumeRenamed = 170,
        /// A volume was moved to the trash.
        VolumeTrashed = 171,
        /// A volume was restored from the trash.
        VolumeRestored = 172,
        /// A volume was permanently deleted.
        VolumeDeleted = 3,
        /// A client attached a volume.
        Attached = 4,
        /// A guest or a client took over a volume from another one.
        TakenOver = 5,
        /// A client detached a volume.
        Detached = 6,
        /// A repair worker attached a volume.
        RepairWorkerBegan = 7,
        /// A repair worker finished and detached a volume.
        RepairWorkerDone = 8,
        /// A replica was marked out of sync.
        Ejected = 9,
        /// A replica started to resync.
        Joining = 10,
        /// A replica stopped resyncing before it was in sync.
        JoinEnded = 11,
        /// A replica finished resyncing and is in sync.
        Admitted = 12,
        /// A lost replica is being rebuilt on another device.
        Replaced = 13,
        /// A replica that is no longer needed was removed.
        Released = 14,
        /// A device was added to the cluster.
        DeviceAdded = 15,
        /// A device went down.
        DeviceDown = 16,
        /// A device that was down is back online.
        DeviceBack = 17,
        /// A device failed and cannot accept writes.
        DeviceFailed = 18,
        /// A failed device is writable again.
        DeviceRecovered = 19,
        /// A device lost writes that it had acknowledged.
        DeviceLostWrites = 20,
        /// A device was reformatted, and its previous data is lost.
        DeviceReformatted = 21,
        /// A device was moved to another storage node.
        DeviceMoved = 22,
        /// A storage node was added to the cluster.
        NodeAdded = 23,
        /// A metadata server was added.
        MemberAdded = 24,
        /// A metadata server was removed.
        MemberRemoved = 25,
        /// A replica is being moved to another device.
        Moving = 26,
        /// A storage node started draining: its replicas are moved to other nodes.
        NodeDraining = 27,
        /// The drain of a storage node was cancelled.
        NodeUndrained = 28,
        /// A device started draining: its replicas are moved to other devices.
        DeviceDraining = 100,
        /// The drain of a device was cancelled.
        DeviceUndrained = 101,
        /// The capacity of a device has risen by at least 5 %, because its disk has grown.
        DeviceGrown = 107,
        /// A device was removed.
        DeviceRemoved = 102,
        /// A storage node was removed.
        NodeRemoved = 103,
        /// The removal of a host started with a drain.
        HostRemovalBegan = 70,
        /// The removal of a host was cancelled.
        HostRemovalCancelled = 71,
        /// A host was removed, and its credentials were revoked.
        HostRemoved = 72,
        /// A credential was assigned to a host.
        HostAssigned = 73,
        /// A host or a storage node entered maintenance.
        MaintenanceBegan = 104,
        /// A host or a storage node left maintenance.
        MaintenanceEnded = 105,
        /// A setting of the cluster was changed.
        SettingChanged = 106,
        /// A health problem was muted.
        ProblemMuted = 110,
        /// A health problem was unmuted: by an operator, on expiry, or because the problem got worse.
        MuteEnded = 111,
        /// A health problem started.
        ProblemStarted = 112,
        /// A health problem ended.
        ProblemEnded = 113,
        /// A receiver of notifications was added.
        ReceiverAdded = 114,
        /// A receiver of notifications was removed.
        ReceiverRemoved = 115,
        /// A profile was created, changed or deleted.
        ProfileChanged = 181,
        /// An export process registered for the first time, or with a different version.
        ExportRegistered = 92,
        /// An operator removed an export from the cluster.
        ExportRemoved = 91,
        /// A metadata server or a storage node restarted with a different version.
        VersionChanged = 120,
        /// `cairn upgrade wait` cleared a metadata server or a storage node to restart.
        RestartReserved = 121,
        /// An upgrade finished, and the cluster is at the next feature level.
        UpgradeFinished = 122,
        /// An operator changed the I/O limits, the IOPS floor or the weight of a volume.
        VolumeLimited = 216,
        /// A higher default IOPS floor could not be applied to some volumes, which keep their old floor.
        FloorRefused = 217,
        /// An operator asked the devices to compress all data of a volume.
        CompactionStarted = 218,
        /// The compaction of a volume has finished or failed.
        CompactionEnded = 219,
        /// A tenant was created, changed or deleted.
        TenantChanged = 222,
        /// A tenant reached its quota of used space.
        TenantFull = 223,
        /// A tenant is below its quota of used space again.
        TenantHasRoom = 224,
        /// The weight, medium or IOPS of a device was changed.
        DeviceSet = 182,
        /// The labels of a storage node were changed.
        NodeSet = 183,
        /// The encryption key of a volume was created.
        VolumeKeySet = 29,
        /// The encryption key of a volume was rewrapped with a key-encryption key.
        VolumeRekeyed = 30,
        /// A credential was created.
        PrincipalCreated = 31,
        /// A credential was rotated to a new key.
        PrincipalRotated = 32,
        /// The old key of a credential was revoked.
        RotationFinished = 33,
        /// A credential was revoked.
        PrincipalRevoked = 34,
        /// A device was assigned to a different credential.
        DeviceAssigned = 35,
        /// A client was granted read access to a volume without attaching it.
        Probed = 36,
        /// A client was granted read access to a snapshot, or to the origin snapshots of a clone.
        SnapshotRead = 238,
        /// A backup of the cluster metadata was requested.
        MetadataBackedUp = 239,
        /// A job, such as a backup or a restore, was queued on request.
        JobQueued = 150,
        /// A job completed. Scheduled jobs that succeed are not logged.
        JobDone = 151,
        /// A job failed or was cancelled.
        JobFailed = 152,
        /// A backup store was removed from the cluster with `cairn store forget`.
        StoreForgotten = 153,
        /// A mirror was created, as the primary or as the follower.
        MirrorCreated = 160,
        /// The settings or members of a mirror were changed, or a switchover started or was abandoned.
        MirrorSet = 161,
        /// This cluster became the primary of a mirror.
        MirrorPromoted = 162,
        /// This cluster became the follower of a mirror.
        MirrorDemoted = 163,
        /// This cluster's side of a mirror was deleted.
        MirrorDeleted = 164,
        /// A root key rotation advanced to its next step.
        RootRotated = 240,
        /// A credential was confirmed after a metadata recovery, which restores its permissions.
        PrincipalConfirmed = 241,
        /// The password of a person was set or removed.
        PasswordSet = 95,
        /// A person signed in to a shared console.
        SignedIn = 96,
        /// A person signed out of a shared console.
        SignedOut = 97,
        /// A wrong password was entered for a person.
        SignInFailed = 98,
        /// The credential of a storage node was admitted: the node may receive replicas of locked snapshots.
        PrincipalAdmitted = 51,
        /// A guest's I/O has been stalled for over 5 s.
        GuestWaits = 37,
        /// A guest has received an I/O error.
        GuestErrors = 198,
        /// The I/O errors of a volume's guests were acknowledged.
        GuestErrorsAcknowledged = 199,
        /// A metadata recovery started.
        RecoveryBegan = 60,
        /// A metadata recovery finished.
        RecoveryFinished = 61,
        /// A volume that a metadata recovery had left out was adopted, and is available again.
        VolumeAdopted = 62,
        /// A replica that was found after a metadata recovery may be newer than the recovered ones.
        NewerReplica = 63,
        /// An operator discarded replicas that a metadata recovery had kept but not used.
        FoundDiscarded = 64,
        /// A snapshot was created.
        SnapshotTaken = 140,
        /// A snapshot was locked, or its lock was extended.
        SnapshotLocked = 225,
        /// The lock of a snapshot was ended before its time, with the cluster key.
        SnapshotUnlocked = 50,
        /// A snapshot was made public or private.
        SnapshotSet = 226,
        /// A snapshot or a bookmark was deleted, or a snapshot was hidden.
        SnapshotDeleted = 141,
        /// A volume was rolled back.
        RolledBack = 142,
        /// A volume was created as a clone of a snapshot.
        VolumeCloned = 143,
        /// Flattening of a clone started: the data of its origin snapshot is being copied.
        FlattenBegan = 144,
        /// A clone was flattened, and no longer depends on its origin snapshot.
        Flattened = 145,
    }
}

/// Retention category of older events. An event is evicted only by events of the same ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EventRing {
    Credentials,
    Deletions,
    /// Events that record who had access to which data.
    Access,
    /// Events of the severity `Routine`.
    Routine,
    /// Starts and ends of health problems.
    Problems,
    Other,
}

impl EventKind {
    fn ring(self) -> EventRing {
        use EventKind::*;
        match self {
            PrincipalCreated | PrincipalRotated | RotationFinished | PrincipalRevoked => EventRing::Credentials,
            DeviceAssigned | MemberAdded | MemberRemoved | RecoveryBegan | RecoveryFinished => EventRing::Credentials,
            RootRotated | PrincipalConfirmed | PrincipalAdmitted => EventRing::Credentials,
            VolumeTrashed | VolumeDeleted | SnapshotDeleted | RolledBack | FoundDiscarded => EventRing::Deletions,
            DeviceRemoved | NodeRemoved | SnapshotUnlocked | StoreForgotten => EventRing::Deletions,
            Attached | TakenOver | GuestRefused | Probed | VolumeCloned | SnapshotRead | MetadataBackedUp
            | JobQueued => EventRing::Access,
            PasswordSet => EventRing::Credentials,
            MirrorCreated => EventRing::Access,
            MirrorPromoted | MirrorDemoted | MirrorDeleted => EventRing::Deletions,
            SignedIn | SignedOut | InitiatorAllowed | InitiatorDenied => EventRing::Access,
            HostRemoved => EventRing::Credentials,
            ProblemStarted | ProblemEnded => EventRing::Problems,
            _ => EventRing::Other,
        }
    }

    /// Returns the stable name of the kind, as used in the API and in JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            EventKind::VolumeCreated => "volume-created",
            EventKind::VolumeGrown => "volume-resized",
            EventKind::VolumeSet => "volume-set",
            EventKind::GuestEvicted => "guest-evicted",
            EventKind::GuestRefused => "guest-refused",
            EventKind::InitiatorAllowed => "nvme-host-allowed",
            EventKind::InitiatorDenied => "nvme-host-denied",
            EventKind::TargetMoved => "nvme-path-changed",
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
            EventKind::SnapshotUnlocked => "snapshot-unlocked",
            EventKind::SnapshotSet => "snapshot-set",
            EventKind::SnapshotDeleted => "snapshot-deleted",
            EventKind::RolledBack => "rolled-back",
            EventKind::VolumeCloned => "volume-cloned",
            EventKind::FlattenBegan => "flatten-began",
            EventKind::Flattened => "flattened",
            EventKind::GuestWaits => "guest-waits",
            EventKind::GuestErrors => "guest-errors",
            EventKind::GuestErrorsAcknowledged => "guest-errors-acknowledged",
            EventKind::Probed => "probed",
            EventKind::SnapshotRead => "snapshot-read",
            EventKind::MetadataBackedUp => "metadata-backed-up",
            EventKind::JobQueued => "job-queued",
            EventKind::JobDone => "job-done",
            EventKind::JobFailed => "job-failed",
            EventKind::StoreForgotten => "store-forgotten",
            EventKind::MirrorCreated => "mirror-created",
            EventKind::MirrorSet => "mirror-set",
            EventKind::MirrorPromoted => "mirror-promoted",
            EventKind::MirrorDemoted => "mirror-demoted",
            EventKind::MirrorDeleted => "mirror-deleted",
            EventKind::RootRotated => "root-rotated",
            EventKind::PasswordSet => "password-set",
            EventKind::SignedIn => "signed-in",
            EventKind::SignedOut => "signed-out",
            EventKind::SignInFailed => "sign-in-failed",
            EventKind::PrincipalConfirmed => "credential-confirmed",
            EventKind::PrincipalAdmitted => "credential-admitted",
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
            EventKind::DeviceGrown => "device-grown",
            EventKind::DeviceRemoved => "device-removed",
            EventKind::HostRemovalBegan => "host-removal-began",
            EventKind::HostRemovalCancelled => "host-removal-cancelled",
            EventKind::HostRemoved => "host-removed",
            EventKind::HostAssigned => "host-assigned",
            EventKind::NodeRemoved => "node-removed",
            EventKind::MaintenanceBegan => "maintenance-began",
            EventKind::MaintenanceEnded => "maintenance-ended",
            EventKind::SettingChanged => "setting-changed",
            EventKind::ProblemMuted => "problem-muted",
            EventKind::MuteEnded => "mute-ended",
            EventKind::ProblemStarted => "problem-started",
            EventKind::ProblemEnded => "problem-ended",
            EventKind::ReceiverAdded => "receiver-added",
            EventKind::ReceiverRemoved => "receiver-removed",
            EventKind::ProfileChanged => "profile-changed",
            EventKind::ExportRegistered => "export-registered",
            EventKind::ExportRemoved => "export-removed",
            EventKind::VersionChanged => "version-changed",
            EventKind::RestartReserved => "restart-reserved",
            EventKind::UpgradeFinished => "upgrade-finished",
            EventKind::VolumeLimited => "volume-limited",
            EventKind::CompactionStarted => "compaction-started",
            EventKind::CompactionEnded => "compaction-ended",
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
    /// An entry of the event log.
    pub struct Event {
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
        /// Type of the event, as determined by `details`.
        pub kind: EventKind,
        /// The affected volume.
        pub volume: Option<VolumeId>,
        /// The volume's name at the time of the event; empty if there is no volume.
        pub name: String,
        /// The affected group, if there is exactly one.
        pub group: Option<GroupIndex>,
        /// The affected device.
        pub device: Option<DeviceId>,
        /// The affected node, or the device's node at the time of the event.
        pub node: Option<NodeId>,
        /// The fields of the event's message; rendered by [`Event::message`].
        pub details: EventDetails,
        /// The cause of the event; rendered by [`Event::cause`].
        pub cause: Option<EventCause>,
        /// The affected tenant, or the volume's tenant.
        pub tenant: String,
        /// The caller whose request caused the event; `None` for the leader's background work.
        pub by: Option<Caller>,
    }
}

record! {
    /// Command that logs stalled guest I/O. The leader limits the number of volumes in it.
    #[derive(Default)]
    pub struct NoteWaits {
        /// The affected volumes, each with a description of its stall.
        pub volumes: BTreeMap<VolumeId, String>,
        /// Number of further affected volumes, which get no event of their own.
        pub more: u64,
        /// Unix time of the proposer, in milliseconds.
        pub time_ms: u64,
    }
}

impl Event {
    /// Creates an event that refers to no volume, device or node yet.
    pub(super) fn new(time_ms: u64, details: EventDetails) -> Event {
        Event {
            time_ms,
            kind: details.kind(),
            volume: None,
            name: String::new(),
            group: None,
            device: None,
            node: None,
            details,
            cause: None,
            tenant: String::new(),
            by: None,
        }
    }

    /// Sets the affected volume.
    pub(super) fn of_volume(mut self, id: VolumeId, name: &str) -> Event {
        (self.volume, self.name) = (Some(id), name.to_string());
        self
    }

    /// Sets the cause.
    pub(super) fn with_cause(mut self, cause: impl Into<Option<EventCause>>) -> Event {
        self.cause = cause.into();
        self
    }

    fn ring(&self) -> EventRing {
        match self.severity() {
            Severity::Routine => EventRing::Routine,
            _ => self.kind.ring(),
        }
    }

    /// Limits the size of the event.
    fn truncate(&mut self) {
        let mut budget = EVENT_TEXT_BYTES_MAX;
        self.details.truncate_strings(&mut budget);
        budget = EVENT_TEXT_BYTES_MAX;
        self.cause.truncate_strings(&mut budget);
    }
}

impl State {
    pub(super) fn note_waits(&mut self, command: &NoteWaits) -> Result<Outcome, Refusal> {
        let event = |details| Event::new(command.time_ms, details);
        for (id, report) in &command.volumes {
            if let Some(volume) = self.volumes.get(id) {
                let report = report.clone();
                self.log_event(event(EventDetails::GuestWaits { report }).of_volume(*id, &volume.name));
            }
        }
        if command.more > 0 {
            self.log_event(event(EventDetails::MoreGuestsWait { volumes: command.more }));
        }
        Ok(Outcome::Done)
    }

    /// Appends an event to the log, and evicts older events if there are too many.
    pub(super) fn log_event(&mut self, mut event: Event) {
        if self.is_event_of_round(&event) {
            return;
        }
        if let Some(volume) = event.volume.and_then(|id| self.volumes.get(&id)) {
            event.tenant.clone_from(&volume.tenant);
        }
        event.truncate();
        self.last_event += 1;
        self.events.insert(self.last_event, event);
        if self.events.len() > EVENTS_STORED_MAX {
            self.trim_rings();
        }
    }

    /// Replaces the cause of the newest event, for a command that runs another command and knows why.
    pub(super) fn set_last_event_cause(&mut self, cause: impl Into<Option<EventCause>>) {
        if let Some(event) = self.events.get_mut(&self.last_event) {
            event.cause = cause.into();
            event.truncate();
        }
    }

    /// Trims each ring to its size. The callers with the most events in a ring lose their oldest ones.
    fn trim_rings(&mut self) {
        let mut counts = BTreeMap::new();
        let mut rings = BTreeMap::<EventRing, Vec<_>>::new();
        for (id, event) in self.events.range(..self.first_recent_event()).rev() {
            // The leader's work for a tenant, such as a scheduled snapshot, counts towards that tenant's share.
            let owner = event.by.as_ref().map(|by| &by.name).ok_or(&event.tenant);
            let ring = event.ring();
            let count = counts.entry((ring, owner)).or_insert(0);
            *count += 1;
            rings
                .entry(ring)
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

    /// Returns the id from which on the log has no gaps.
    pub fn first_recent_event(&self) -> u64 {
        self.last_event.saturating_sub(EVENTS_KEPT as u64) + 1
    }

    /// Logs an event about a device and its node.
    pub(super) fn log_device_event(&mut self, mut event: Event, device: DeviceId) {
        event.device = Some(device);
        event.node = self.devices.get(&device).map(|device| device.node);
        self.log_event(event);
    }

    /// Logs an event about a node.
    pub(super) fn log_node_event(&mut self, mut event: Event, node: NodeId) {
        event.node = Some(node);
        self.log_event(event);
    }

    /// Returns the current host and path of a device, for storing in an event.
    pub(super) fn device_name(&self, id: &DeviceId) -> DeviceName {
        let device = self.devices.get(id);
        let node = device.and_then(|device| self.nodes.get(&device.node));
        DeviceName {
            uuid: id.uuid,
            host: node.map(|node| node.name.clone()).unwrap_or_default(),
            path: device
                .map(|device| device.attributes.hardware.path.clone())
                .unwrap_or_default(),
        }
    }

    /// Formats a device for messages, with its short id, path and host.
    pub fn describe_device(&self, id: &DeviceId) -> String {
        self.device_name(id).to_string()
    }

    /// Iterates over the stored events and their ids, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        self.events.iter().map(|(id, event)| (*id, event))
    }

    /// Iterates over the stored events that are newer than event `id`.
    pub fn events_after(&self, id: u64) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        let later = self.events.range((Bound::Excluded(id), Bound::Unbounded));
        later.map(|(id, event)| (*id, event))
    }

    /// Returns the id of the newest event, or 0 if there is none.
    pub fn last_event(&self) -> u64 {
        self.last_event
    }
}

/// Returns sample events for the golden files: one for each message, and one for each cause.
pub(super) fn samples(seed: u8, facts: &mut SchemaFacts) -> Map<u64, Event> {
    let (first_id, base) = <(u64, Event)>::sample(seed, facts);
    let messages = EventDetails::samples(facts).into_iter().map(|details| Event {
        kind: details.kind(),
        details,
        cause: None,
        ..base.clone()
    });
    let causes = EventCause::samples(facts)
        .into_iter()
        .map(|cause| base.clone().with_cause(cause));
    (first_id..).zip(messages.chain(causes)).collect()
}
