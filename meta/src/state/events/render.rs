//! Renders events as English text. All wording of events is here, and can change without a new feature level.

use std::fmt;

use cairn_api::FreeText;
use cairn_proto::ids::GroupIndex;
use cairn_proto::units::{ByteSize, utc};

use super::details::{ClientName, DeviceName, EventCause, EventDetails, JobName};
use super::{EVENT_TEXT_BYTES_MAX, Event};
use crate::state::policy::profiles::Medium;
use crate::state::replicas::waits::{AffectedRanges, WaitKind};

impl Event {
    /// Returns the text that says what happened.
    pub fn message(&self) -> String {
        truncated(&Message(self))
    }

    /// Returns the text that says why the event happened; empty if no cause is known.
    pub fn cause(&self) -> String {
        self.cause.as_ref().map_or_else(String::new, |cause| truncated(cause))
    }
}

fn truncated(text: &dyn fmt::Display) -> String {
    FreeText(&text.to_string()).truncate(EVENT_TEXT_BYTES_MAX).0.to_string()
}

struct Message<'a>(&'a Event);

impl fmt::Display for Message<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use EventDetails::*;
        let volume = &self.0.name;
        let tenant = &self.0.tenant;
        let replica = |groups: &[GroupIndex]| format!("replica of {} of volume `{volume}`", format_groups(groups));
        match &self.0.details {
            VolumeCreated {
                size_bytes,
                replicas,
                missing,
            } => {
                write!(
                    f,
                    "volume `{volume}` created ({}, {replicas} replicas)",
                    ByteSize(*size_bytes)
                )?;
                match missing {
                    0 => Ok(()),
                    _ => write!(f, "; replicas missing until suitable devices are available: {missing}"),
                }
            }
            VolumeGrown { old_bytes, new_bytes } => write!(
                f,
                "volume `{volume}` resized from {} to {}",
                ByteSize(*old_bytes),
                ByteSize(*new_bytes)
            ),
            VolumeRenamed { old_name } => write!(f, "volume `{old_name}` renamed to `{volume}`"),
            VolumeProfileSet { profile } => write!(f, "volume `{volume}` now uses profile `{profile}`"),
            VolumeProfileCleared => write!(f, "volume `{volume}` no longer has a profile"),
            VolumeOnFullSet { value } => write!(f, "volume `{volume}` now has `on_full = {value}`"),
            VolumeSerialSet { old, new } if old == new => {
                write!(
                    f,
                    "volume `{volume}` now has another UUID, and still serial number `{new}`"
                )
            }
            VolumeSerialSet { old, new } => {
                write!(f, "volume `{volume}` now has serial number `{new}` instead of `{old}`")
            }
            VolumeCompressionSet { value } => write!(f, "volume `{volume}` now has `compression = {value}`"),
            MirrorCreated {
                mirror,
                is_follower: false,
            } => write!(f, "mirror `{mirror}` was created as the primary"),
            MirrorCreated { mirror, .. } => write!(f, "mirror `{mirror}` was created as the follower"),
            MirrorSet { mirror } => write!(f, "the settings of mirror `{mirror}` were changed"),
            MirrorJoined { mirror } => write!(f, "volume `{volume}` was added to mirror `{mirror}`"),
            MirrorLeft { mirror } => write!(f, "volume `{volume}` was removed from mirror `{mirror}`"),
            MirrorRetired { mirror } => write!(f, "the primary of mirror `{mirror}` no longer sends volume `{volume}`"),
            SwitchoverBegan { mirror } => write!(f, "a switchover of mirror `{mirror}` to this cluster has started"),
            SwitchoverEnded { mirror } => write!(f, "the switchover of mirror `{mirror}` was abandoned"),
            MirrorPromoted {
                mirror,
                is_forced: true,
            } => write!(f, "mirror `{mirror}` was promoted by force"),
            MirrorPromoted { mirror, .. } => write!(f, "mirror `{mirror}` was promoted in a switchover"),
            MirrorDemoted { mirror, is_offer: true } => {
                write!(f, "mirror `{mirror}` was demoted for a switchover to the peer")
            }
            MirrorDemoted { mirror, .. } => write!(f, "mirror `{mirror}` was demoted"),
            MirrorDeleted { mirror } => write!(f, "mirror `{mirror}` was deleted"),
            CompactionStarted => write!(f, "the compaction of volume `{volume}` has started"),
            CompactionEnded { failure: None } => write!(f, "the compaction of volume `{volume}` has finished"),
            CompactionEnded { failure: Some(why) } => write!(f, "the compaction of volume `{volume}` has ended: {why}"),
            VolumeReplicasSet { replicas, write_quorum } => write!(
                f,
                "replicas of volume `{volume}` are changing to {replicas} (write quorum {write_quorum})"
            ),
            VolumeReplicasChanged { replicas, write_quorum } => write!(
                f,
                "replicas of volume `{volume}` have changed to {replicas} (write quorum {write_quorum})"
            ),
            LoweringCancelledByLock { replicas, write_quorum } => write!(
                f,
                "lowering the replicas of volume `{volume}` was cancelled, because a locked snapshot needs the volume: \
                 it keeps {replicas} (write quorum {write_quorum})"
            ),
            LoweringCancelledByRecovery { replicas, write_quorum } => write!(
                f,
                "lowering the replicas of volume `{volume}` was cancelled by the recovery of the metadata: it keeps \
                 {replicas} (write quorum {write_quorum})"
            ),
            VolumeLabelsSet => write!(f, "labels of volume `{volume}` changed"),
            VolumeDescriptionSet => write!(f, "description of volume `{volume}` changed"),
            VolumeSchedulesSet => write!(f, "schedules of volume `{volume}` changed"),
            VolumeSharingSet { shared, evicted_guest } => {
                let mode = if *shared { "shared" } else { "exclusive to one guest" };
                write!(f, "volume `{volume}` is now {mode}")?;
                evicted_guest
                    .iter()
                    .try_for_each(|guest| write!(f, "; {guest} was evicted"))
            }
            VolumeLimited { limits } => write!(f, "I/O limits of volume `{volume}` changed: {limits}"),
            FloorRefused { volumes } => write!(
                f,
                "the new default IOPS floor could not be applied to all volumes; volumes that keep their old floor: \
                 {volumes}"
            ),
            VolumeKeySet { kek } => write!(
                f,
                "encryption key of volume `{volume}` created, wrapped with key-encryption key `{kek}`"
            ),
            VolumeRekeyed { old_kek, new_kek } => write!(
                f,
                "volume `{volume}` rekeyed: it now needs key-encryption key `{new_kek}` instead of `{old_kek}`"
            ),
            VolumeTrashed => write!(f, "volume `{volume}` moved to the trash"),
            VolumeRetained { retained_as } => write!(
                f,
                "volume `{volume}` deleted, but retained as `{retained_as}` until its snapshots are deleted"
            ),
            RetentionEnded => write!(
                f,
                "volume `{volume}` moved to the trash after its last snapshot was deleted"
            ),
            VolumeRestored => write!(f, "volume `{volume}` restored from the trash"),
            VolumeDeleted => write!(f, "volume `{volume}` permanently deleted"),
            Attached { client } => write!(f, "{client} attached volume `{volume}`"),
            Detached { client } => write!(f, "{client} detached volume `{volume}`"),
            ClientTookOver { client, previous } => write!(f, "{client} took over volume `{volume}` from {previous}"),
            GuestTookOver { guest, previous } => write!(f, "{guest} took over volume `{volume}` from {previous}"),
            RollbackTookOver => write!(f, "guest evicted from volume `{volume}` by a forced rollback"),
            GuestRefused { guest, owner } => write!(
                f,
                "{guest} was refused, because volume `{volume}` is in use by {owner}: stop that guest, or evict it \
                 with `cairn volume evict {volume}`"
            ),
            InitiatorAllowed { host, is_update: false } => write!(f, "host `{host}` allowed on volume `{volume}`"),
            InitiatorAllowed { host, .. } => write!(f, "access of host `{host}` to volume `{volume}` updated"),
            InitiatorDenied { host } => write!(f, "host `{host}` denied on volume `{volume}`"),
            InitiatorFenced { host } => write!(f, "denied host `{host}` can no longer write to volume `{volume}`"),
            TargetMoved { export, previous } => {
                write!(
                    f,
                    "export `{export}` now serves volume `{volume}` instead of `{previous}`"
                )
            }
            TcpWithoutIdSet { is_allowed } => {
                let may = if *is_allowed { "may now" } else { "may no longer" };
                write!(f, "guests over TCP without an ID {may} write to volume `{volume}`")
            }
            TcpTakeoverSet { is_allowed: true } => {
                write!(f, "guests over TCP may now take volume `{volume}` from a running guest")
            }
            TcpTakeoverSet { is_allowed: false } => {
                write!(
                    f,
                    "guests over TCP may no longer take volume `{volume}` from a running guest"
                )
            }
            GuestEvicted { guest } => write!(
                f,
                "{} evicted from volume `{volume}`",
                guest.as_deref().unwrap_or("the target of a live migration")
            ),
            GuestWaits { report } => f.write_str(report),
            MoreGuestsWait { volumes } => write!(f, "guest I/O is stalled on {volumes} more volumes"),
            GuestErrors { guest, cause } => {
                write!(
                    f,
                    "{guest} got an I/O error on volume `{volume}`, because {}",
                    cause.describe()
                )
            }
            MoreGuestErrors { guests } => write!(f, "{guests} more guests got I/O errors"),
            GuestErrorsAcknowledged { errors } => {
                write!(
                    f,
                    "the guest I/O errors of volume `{volume}` were acknowledged ({errors} in total)"
                )
            }
            // A worker describes itself as "repair worker on node NAME".
            RepairWorkerBegan { worker } => write!(f, "{worker} attached volume `{volume}` to repair it"),
            RepairWorkerDone { worker } => write!(f, "{worker} finished its work and detached volume `{volume}`"),
            Probed { reader } => write!(
                f,
                "`{reader}` was granted read access to volume `{volume}` without attaching it"
            ),
            SnapshotRead { reader, snapshot } => write!(
                f,
                "`{reader}` was granted read access to snapshot `{volume}@{snapshot}`"
            ),
            OriginsRead { reader } => write!(
                f,
                "`{reader}` was granted read access to the origin snapshots of clone `{volume}`"
            ),
            MetadataBackedUp { reader } => write!(f, "`{reader}` requested a backup of the cluster metadata"),
            Ejected { device, groups } => write!(f, "{} on {device} marked out of sync", replica(groups)),
            Joining { device, groups } => write!(f, "{} on {device} started to resync", replica(groups)),
            JoinEnded { device, groups } => write!(
                f,
                "{} on {device} stopped resyncing before it was in sync",
                replica(groups)
            ),
            Admitted { device, groups } => write!(f, "{} on {device} is now in sync", replica(groups)),
            Replaced { group, lost, spare } => write!(
                f,
                "{} is being rebuilt on {spare}, replacing {lost}",
                replica(&[*group])
            ),
            Released { group, device } => {
                write!(f, "{} on {device} removed: it is no longer needed", replica(&[*group]))
            }
            Moving { group, from, to } => write!(f, "{} is being moved from {from} to {to}", replica(&[*group])),
            WaitTimedOut {
                group,
                device,
                kind,
                ranges,
            } => {
                let result = match kind {
                    WaitKind::DamagedBlocks => "reads of damaged blocks now fail",
                    _ => "writes from just before a crash are discarded",
                };
                write!(
                    f,
                    "group {group} of volume `{volume}` no longer waits for {device}: {result}, in {ranges}"
                )
            }
            LossAccepted { group, device, ranges } => write!(
                f,
                "group {group} of volume `{volume}` continues without the data on {device}: a loss was accepted in \
                 {ranges}"
            ),
            LateWritesDismissed => write!(
                f,
                "the writes that returned too late for volume `{volume}` were given up"
            ),
            WritesSalvaged {
                device,
                ranges,
                directory,
            } => write!(
                f,
                "{device} has returned with writes that volume `{volume}` may have discarded. They are saved in \
                 {directory}: {ranges}"
            ),
            DeviceAdded { device } => write!(f, "{device} added to the cluster"),
            DeviceReformatted { device } => write!(f, "{device} was reformatted: its previous data is lost"),
            DeviceMoved { device } => write!(f, "{device} was moved here from another node"),
            DeviceLostWrites { device } => write!(f, "{device} lost acknowledged writes"),
            DeviceFailed { device } => write!(f, "{device} failed and cannot accept writes"),
            DeviceRevoked { device } => write!(f, "{device} marked as failed"),
            DeviceDeclaredLost { device } => write!(f, "{device} declared lost during a metadata recovery"),
            DeviceRecovered { device } => write!(f, "{device} is writable again"),
            DeviceDown { device } => write!(f, "{device} is down"),
            DeviceBack { device } => write!(f, "{device} is back online"),
            DeviceDraining { device } => {
                write!(f, "{device} is draining: its replicas are being moved to other devices")
            }
            DeviceUndrained { device } => write!(f, "{device} is no longer draining and accepts replicas again"),
            DeviceGrown {
                device,
                old_bytes,
                new_bytes,
            } => write!(
                f,
                "{device} has grown from {} to {}",
                ByteSize(*old_bytes),
                ByteSize(*new_bytes)
            ),
            DeviceRemoved { device } => write!(f, "{device} removed from the cluster"),
            DeviceAssigned { device, credential } => write!(f, "{device} assigned to credential `{credential}`"),
            DeviceSet {
                device,
                weight,
                medium,
                iops,
            } => write!(
                f,
                "{device} updated: weight {weight}, medium {}, {iops} IOPS",
                medium.map_or("unknown", Medium::as_str)
            ),
            NodeAdded { node } => write!(f, "storage node `{node}` added to the cluster"),
            NodeDraining { node } => write!(
                f,
                "storage node `{node}` is draining: its replicas are being moved to other nodes"
            ),
            NodeUndrained { node } => write!(
                f,
                "drain of storage node `{node}` cancelled: the node accepts replicas again"
            ),
            NodeRemoved { node } => write!(f, "storage node `{node}` and its devices removed from the cluster"),
            NodeLabelsSet { node } => write!(f, "labels of storage node `{node}` changed"),
            HostMaintenanceBegan { host, duration_ms } => {
                write!(f, "host `{host}` entered maintenance for {} s", duration_ms / 1000)
            }
            HostMaintenanceEnded { host } => write!(f, "host `{host}` left maintenance"),
            HostRemovalBegan { host } => write!(f, "host `{host}` is being drained for its removal"),
            HostRemovalCancelled { host } => write!(f, "removal of host `{host}` cancelled"),
            HostRemoved { host } => write!(f, "host `{host}` removed from the cluster"),
            HostAssigned { host, credential } => write!(f, "credential `{credential}` assigned to host `{host}`"),
            MaintenanceBegan { node, duration_ms } => write!(
                f,
                "storage node `{node}` entered maintenance for {} s",
                duration_ms / 1000
            ),
            MaintenanceEnded { node } => write!(f, "storage node `{node}` left maintenance"),
            MemberAdded { id, address } => write!(f, "metadata server {id} at {address} added"),
            MemberRemoved { id, address } => write!(f, "metadata server {id} at {address} removed"),
            MemberLostWrites { id, address } => write!(
                f,
                "metadata server {id} at {address} lost part of its Raft log or its vote: check its disk"
            ),
            ExportRegistered { export, version } => write!(f, "export `{export}` registered with version {version}"),
            ExportRemoved { export } => write!(f, "export `{export}` removed"),
            VersionChanged { process, old, new } => write!(f, "{process} changed from version {old} to {new}"),
            RestartReserved { process, duration_ms } => write!(
                f,
                "{process} is cleared to restart within the next {} s",
                duration_ms / 1000
            ),
            UpgradeFinished { level } => write!(
                f,
                "cluster upgraded to feature level {level}: older versions can no longer run"
            ),
            DurationSet {
                setting,
                old_ms,
                new_ms,
            } => write!(
                f,
                "setting {setting} changed from {} to {}",
                duration(*old_ms),
                duration(*new_ms)
            ),
            OvercommitSet { percent } => write!(f, "setting overcommit changed to {}", f64::from(*percent) / 100.0),
            SwitchSet { setting, value } => write!(f, "setting {setting} changed to {value}"),
            LabelScheduleSet { schedule, key, value } => {
                write!(f, "schedule `{schedule}` set for volumes with label {key}={value}")
            }
            MetadataScheduleSet { schedule } => {
                write!(f, "schedule `{schedule}` set for backups of the cluster metadata")
            }
            AllVolumesScheduleSet { schedule } => write!(f, "schedule `{schedule}` set for all volumes"),
            ExpiryCancelled { deleted } => write!(f, "the backups of deleted volume `{deleted}` no longer expire"),
            ScheduleRemoved { schedule } => write!(f, "schedule `{schedule}` removed"),
            ProblemMuted {
                problem,
                until_ms,
                reason,
            } => write!(f, "health problem `{problem}` muted until {}: {reason}", utc(*until_ms)),
            MuteEnded { problem, reason } => write!(f, "health problem `{problem}` is no longer muted: {reason}"),
            ProblemStarted { problem, message } => write!(f, "problem `{problem}` started: {message}"),
            ProblemEnded { problem } => write!(f, "problem `{problem}` ended"),
            ReceiverAdded { receiver, kind } => write!(f, "{} receiver `{receiver}` added", kind.as_str()),
            ReceiverRemoved { receiver } => write!(f, "receiver `{receiver}` removed"),
            NotificationRejected {
                receiver,
                problem,
                error,
            } => write!(
                f,
                "receiver `{receiver}` has missed a notification about problem `{problem}`, which it rejects: {error}"
            ),
            ProfileSet { profile, is_new } => write!(f, "profile `{profile}` {}", created_or_changed(*is_new)),
            ProfileDeleted { profile } => write!(f, "profile `{profile}` deleted"),
            TenantSet { is_new, quotas, limits } => write!(
                f,
                "tenant `{tenant}` {} (quotas: {quotas}; limits: {limits})",
                created_or_changed(*is_new)
            ),
            TenantDeleted => write!(f, "tenant `{tenant}` deleted"),
            TenantFull {
                used_bytes,
                quota_bytes,
            } => write!(
                f,
                "tenant `{tenant}` uses {} of its {} quota: writes that need more space are refused",
                ByteSize(*used_bytes),
                ByteSize(*quota_bytes)
            ),
            TenantHasRoom {
                used_bytes,
                quota_bytes,
            } => write!(
                f,
                "tenant `{tenant}` uses {} of its {} quota: writes are accepted again",
                ByteSize(*used_bytes),
                ByteSize(*quota_bytes)
            ),
            PrincipalCreated { credential, key, roles } => {
                write!(f, "credential `{credential}` ({key}) created with role {roles}")
            }
            PrincipalReadmitted { credential, key } => write!(f, "credential `{credential}` ({key}) registered again"),
            PasswordSet { credential, is_removed } => {
                let verb = if *is_removed { "removed" } else { "set" };
                write!(f, "password of `{credential}` {verb}")
            }
            SignedIn {
                credential,
                address,
                key,
                used_code,
            } => {
                let secret = if *used_code { "code" } else { "password" };
                write!(
                    f,
                    "`{credential}` signed in from {address} with a {secret} (session {key})"
                )
            }
            SignedOut { credential, key } => write!(f, "`{credential}` signed out (session {key})"),
            SignInFailed { credential, address } => write!(f, "wrong password for `{credential}` from {address}"),
            PrincipalConfirmed { credential, key } => write!(
                f,
                "credential `{credential}` ({key}) confirmed after the metadata recovery"
            ),
            PrincipalRotated { credential, key } => write!(f, "credential `{credential}` rotated to the new key {key}"),
            RotationFinished { credential, old_key } => {
                write!(f, "old key {old_key} of credential `{credential}` revoked")
            }
            PrincipalRevoked {
                credential,
                key,
                detached,
            } => write!(
                f,
                "credential `{credential}` ({key}) revoked; volumes detached as a result: {detached}"
            ),
            RootAnnounced { new_root } => write!(
                f,
                "root key rotation, step 1 of 3: distributing the new root key {new_root}"
            ),
            RootSwitched => write!(
                f,
                "root key rotation, step 2 of 3: certificates are now signed with the new root key"
            ),
            RootRetired { old_root } => write!(
                f,
                "root key rotation, step 3 of 3: the old root key {old_root} is no longer trusted"
            ),
            SnapshotTaken {
                snapshot,
                is_frozen,
                freeze_failure,
            } => {
                write!(f, "snapshot `{volume}@{snapshot}` created")?;
                match freeze_failure {
                    Some(why) => write!(f, ", but the guest's file systems were not frozen: {why}"),
                    None if *is_frozen => f.write_str(" with the guest's file systems frozen"),
                    None => Ok(()),
                }
            }
            SnapshotLocked { snapshot, until_ms } => {
                write!(f, "snapshot `{volume}@{snapshot}` locked until {}", utc(*until_ms))
            }
            SnapshotUnlocked { snapshot, until_ms } => write!(
                f,
                "snapshot `{volume}@{snapshot}` unlocked; it was locked until {}",
                utc(*until_ms)
            ),
            LockLimited { snapshot, length_ms } => write!(
                f,
                "snapshot `{volume}@{snapshot}` locked for only {}: its schedule exceeds `max-lock`",
                duration(Some(*length_ms))
            ),
            TenantLockLimitSet { limit_ms: None } => write!(f, "tenant `{tenant}` now has the cluster's `max-lock`"),
            TenantLockLimitSet { limit_ms } => {
                write!(f, "`max-lock` of tenant `{tenant}` set to {}", duration(*limit_ms))
            }
            PrincipalAdmitted { credential, key } => write!(
                f,
                "credential `{credential}` ({key}) admitted: its nodes may store locked snapshots"
            ),
            RekeyUndone { old_kek, new_kek } => write!(
                f,
                "rekey of volume `{volume}` undone: it needs key-encryption key `{new_kek}` instead of `{old_kek}`"
            ),
            SnapshotSet { snapshot, public } => write!(
                f,
                "snapshot `{volume}@{snapshot}` is now {}",
                if *public { "public" } else { "private" }
            ),
            SnapshotDeleted {
                snapshot,
                keeps_bookmark,
            } => write!(
                f,
                "snapshot `{volume}@{snapshot}` deleted{}",
                if *keeps_bookmark { "; its bookmark is kept" } else { "" }
            ),
            SnapshotHidden { snapshot } => write!(
                f,
                "snapshot `{volume}@{snapshot}` hidden: it will be deleted once no clone depends on it"
            ),
            HiddenSnapshotDeleted { snapshot } => write!(
                f,
                "snapshot `{volume}@{snapshot}` deleted, because its last clone no longer needs it"
            ),
            BookmarkDeleted { bookmark } => write!(f, "bookmark `{volume}@{bookmark}` deleted"),
            RolledBack {
                snapshot,
                undo_snapshot,
            } => {
                write!(f, "volume `{volume}` rolled back to snapshot `{snapshot}`")?;
                undo_snapshot
                    .iter()
                    .try_for_each(|undo| write!(f, "; the previous state is saved in snapshot `{undo}`"))
            }
            VolumeCloned { origin } => write!(f, "volume `{volume}` cloned from `{origin}`"),
            FlattenBegan => write!(
                f,
                "flattening of clone `{volume}` started: copying the data of its origin snapshot"
            ),
            Flattened => write!(
                f,
                "clone `{volume}` flattened: it no longer depends on its origin snapshot"
            ),
            FillBegan { backup, store } => write!(
                f,
                "volume `{volume}` is usable, and is being filled from backup {backup} in store `{store}`"
            ),
            Filled => write!(f, "volume `{volume}` is filled: it no longer depends on its backup"),
            FillDamaged { damage, zeroed: true } => write!(f, "volume `{volume}` gets ZEROES for {damage}"),
            FillDamaged { damage, zeroed: false } => write!(f, "volume `{volume}` can't read {damage}"),
            JobQueued { job } => write!(f, "{job} was queued"),
            JobDone { job } => write!(f, "{job} completed"),
            JobFailed { job } => write!(f, "{job} failed"),
            JobCancelled { job } => write!(f, "{job} was cancelled"),
            StoreForgotten { store } => write!(f, "backup store `{store}` removed from the cluster (forgotten)"),
            RecoveryBegan { incarnation } => {
                write!(f, "metadata recovery started (new cluster incarnation {incarnation})")
            }
            RecoveryFinished { recovered, left } => write!(
                f,
                "metadata recovery finished; volumes recovered: {recovered}, not recovered: {left}"
            ),
            VolumeAdopted => write!(
                f,
                "volume `{volume}` adopted after the metadata recovery and available again"
            ),
            NewerReplica { device } => write!(
                f,
                "{device} may have a newer replica of volume `{volume}` than the one in use since the metadata \
                 recovery"
            ),
            AllReplicasDiscarded { id } => write!(f, "all replicas of volume {id} discarded"),
            LateReplicasDiscarded { id } => write!(
                f,
                "replicas of volume {id} that were found after the metadata recovery discarded"
            ),
        }
    }
}

impl fmt::Display for EventCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use EventCause::*;
        match self {
            Text { text } => f.write_str(text),
            Operator => write!(f, "requested by an operator"),
            NodeRestarted => write!(f, "the storage node was restarted"),
            NodeBack => write!(f, "the node restarted and is back online"),
            HostBack => write!(f, "the host has restarted and caught up"),
            MaintenanceExpired => write!(f, "the maintenance period expired"),
            RestartCancelled => write!(f, "the planned restart was cancelled"),
            CommitLost { commit } => write!(
                f,
                "data loss: the device restarted without commit {commit}, which it had reported as durable"
            ),
            CredentialRevoked { credential } => write!(f, "credential `{credential}` was revoked"),
            Recovery => write!(f, "a metadata recovery is in progress"),
            UncleanDisconnect => write!(
                f,
                "the previous client did not disconnect cleanly: its VM was moved, crashed, or is running twice"
            ),
            Reattached => write!(f, "the same client reattached the volume"),
            WorkerUnresponsive => write!(f, "the previous repair worker is not responding"),
            ClientUnresponsive => write!(f, "the previously attached client is not responding"),
            WorkerPreempted => write!(f, "a client takes priority over the repair worker"),
            ForcedAttach => write!(f, "the attachment was forced"),
            RepairNeeded => write!(
                f,
                "the volume is not attached, and its replicas need a repair, a flatten, or a snapshot update"
            ),
            ReplicasDiffer => write!(
                f,
                "some replicas are missing the latest writes: a storage node will resync them"
            ),
            ForcedDelete { client } => write!(f, "forced: the volume was still attached by {client}"),
            GuestGone { client } => write!(
                f,
                "the guest was dead or had been evicted: the volume was still attached by {client}"
            ),
            RestoreIncomplete => write!(f, "the restore into this volume did not complete"),
            ImportIncomplete => write!(f, "the import into this volume did not complete"),
            ImportEnded => write!(f, "the import that used the snapshot has ended"),
            JobEnded { job } => write!(f, "job {job}, which used the snapshot, has ended"),
            AdmissionEnded => write!(
                f,
                "done without the cluster key, so the credential is no longer admitted"
            ),
            TakenForClone => write!(f, "the snapshot was taken only to create a clone"),
        }
    }
}

impl fmt::Display for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short_id: String = self.uuid.to_string().chars().take(8).collect();
        match self.path.as_str() {
            "" => write!(f, "device {short_id}")?,
            path => write!(f, "device {short_id} ({path})")?,
        }
        match self.host.as_str() {
            "" => Ok(()),
            host => write!(f, " of node `{host}`"),
        }
    }
}

impl fmt::Display for ClientName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host = if self.host.is_empty() { "a client" } else { &self.host };
        write!(f, "{host} (client {}, generation {})", self.id, self.generation)
    }
}

impl fmt::Display for JobName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "job {} ({} ", self.id, self.kind.to_proto().as_str())?;
        match (self.volume.as_str(), self.backup.as_str()) {
            ("", _) => {}
            (volume, "") => write!(f, "`{volume}` in ")?,
            (volume, backup) => write!(f, "`{volume}@{backup}` in ")?,
        }
        write!(f, "store `{}`", self.store)?;
        if let Some(target) = &self.target {
            write!(f, " to `{target}`")?;
        }
        f.write_str(")")
    }
}

impl fmt::Display for AffectedRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.named.is_empty() {
            return f.write_str("any block of the group");
        }
        let ranges = self
            .named
            .iter()
            .map(|(offset, length)| format!("{} at offset {offset}", ByteSize(*length)));
        f.write_str(&Vec::from_iter(ranges).join(", "))?;
        match self
            .bytes
            .saturating_sub(self.named.iter().map(|(_, length)| length).sum())
        {
            0 => Ok(()),
            more => write!(f, ", and up to {} more", ByteSize(more)),
        }
    }
}

fn created_or_changed(is_new: bool) -> &'static str {
    if is_new { "created" } else { "changed" }
}

fn duration(ms: Option<u64>) -> String {
    ms.map_or_else(|| "never".to_string(), |ms| format!("{} s", ms / 1000))
}

/// Formats group numbers as ranges, such as `groups 0-3, 7`.
pub(super) fn format_groups(indexes: &[GroupIndex]) -> String {
    let mut runs: Vec<(u8, u8)> = Vec::new();
    for index in indexes {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(index.0) => *last = index.0,
            _ => runs.push((index.0, index.0)),
        }
    }
    let range = |(first, last): &(u8, u8)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let parts: Vec<String> = runs.iter().map(range).collect();
    let noun = if indexes.len() == 1 { "group" } else { "groups" };
    format!("{noun} {}", parts.join(", "))
}
