//! Takes snapshots in two steps. First allocates a number for the layer that will hold the writes after the snapshot,
//! which also identifies the attempt. Then commits the snapshot, once the holder has switched to that layer (rules V10,
//! V11 and V17).

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::ids::{DeviceId, Generation, Layer, Version, VolumeId};
use cairn_proto::limits::{SNAPSHOTS_PER_VOLUME_MAX, VOLUME_NAME_BYTES_MAX};

use super::{RequestId, Snapshot, SnapshotKind, check_distinct};
use crate::limits::{SNAPSHOT_FREE_PERCENT_MIN, SNAPSHOT_LABEL_BYTES_MAX, SNAPSHOTS_MAX};
use crate::state::access::principals::check_name;
use crate::state::backups::{JobFailureReason, JobSpec};
use crate::state::codec::record;
use crate::state::command::VolumeRef;
use crate::state::events::EventDetails;
use crate::state::model::{State, Volume};
use crate::state::policy::tenants::QuotaUsage;
use crate::state::volumes::check_size;
use crate::state::volumes::labels::check_labels;
use crate::state::{Outcome, Refusal};

record! {
    /// Command that starts an attempt to take a snapshot, by allocating for each volume a new number that will label
    /// its writes after the snapshot. Only the latest number can be committed, so this invalidates all earlier
    /// attempts.
    pub struct NumberLayers {
        /// The volumes to snapshot, each with the fencing number of the client that has it attached and will take the
        /// snapshot.
        pub volumes: Vec<(VolumeId, Generation)>,
    }
}

record! {
    /// Command with which a client ends an attempt to take a snapshot whose outcome it does not know. Afterwards the
    /// snapshot is either already committed, or never will be (rule V17).
    pub struct EndAttempt {
        /// The volume that the snapshot attempt was for.
        pub volume: VolumeRef,
        /// Fencing number of the client that had the volume attached for this snapshot attempt.
        pub generation: Generation,
        /// Number that was allocated for the snapshot attempt, and that identifies it.
        pub number: Layer,
    }
}

/// The volumes that a request for snapshots leaves out, each with the reason.
pub type OmittedVolumes = BTreeMap<VolumeId, JobFailureReason>;

record! {
    /// Options shared by all snapshots of one request.
    #[derive(Default)]
    pub struct SnapshotOptions {
        /// Request id, used to recognise retries.
        pub id: RequestId,
        /// Key-value labels for the snapshots, for use by external tools.
        pub labels: BTreeMap<String, String>,
        /// Time in milliseconds after which the leader deletes the snapshots; `None` keeps them indefinitely.
        pub lifetime_ms: Option<u64>,
        /// Time in milliseconds for which the snapshots are locked against deletion; `None` for no lock.
        pub lock_ms: Option<u64>,
        /// The schedule that requested the snapshots; empty for none.
        pub schedule: String,
        /// Whether the guests' file systems are to be frozen.
        pub freeze: bool,
        /// The volumes whose file systems could not be frozen, each with the reason. Filled in at commit time.
        pub unfrozen: BTreeMap<VolumeId, String>,
        /// The backup job to queue for each snapshot, if the snapshots are taken for backups.
        pub job: Option<Box<JobSpec>>,
        /// The members of the backup set or the mirror that can take no snapshot now (rules VS7 and MR18).
        pub omitted: OmittedVolumes,
    }
}

record! {
    /// The point in a volume's sequence of writes at which a snapshot or rollback ended the volume's writable state and
    /// started a new one.
    #[derive(Copy)]
    pub struct ClosedHead {
        /// Number that labels the volume's writes after the snapshot or rollback.
        pub number: Layer,
        /// Sequence number of the last write before the snapshot or rollback. Later writes belong to the volume's new
        /// writable state.
        pub cut: Version,
        /// Size of the volume in bytes at the moment of the snapshot or rollback.
        pub size_bytes: u64,
    }
}

record! {
    /// One snapshot to be committed by `CreateSnapshots`.
    pub struct NewSnapshot {
        /// The volume to snapshot.
        pub volume: VolumeId,
        /// The snapshot's name.
        pub name: String,
        /// Fencing number of the last client that had attached the volume when the snapshot attempt began.
        pub generation: Generation,
        /// Number that identified the volume's writable state when the snapshot attempt began. A different number at
        /// commit time shows that another snapshot or a rollback came in between.
        pub head: Layer,
        /// The point in its sequence of writes at which the attached client took the snapshot. `None` if the volume is
        /// detached, in which case the snapshot includes all writes so far.
        pub closed: Option<ClosedHead>,
    }
}

record! {
    /// Command that atomically commits snapshots of one or more volumes, all taken at the same instant.
    pub struct CreateSnapshots {
        /// The snapshots to commit, at most one per volume.
        pub snapshots: Vec<NewSnapshot>,
        /// Options shared by all the snapshots.
        pub details: SnapshotOptions,
    }
}

record! {
    /// Command that records that the devices have stored snapshots completely and made them immutable (rule T2).
    pub struct ConfirmSnapshots {
        /// For each volume, a write sequence number: all snapshots whose last write is at or before it are confirmed as
        /// completely stored on the devices.
        pub cuts: Vec<(VolumeId, Version)>,
    }
}

impl State {
    pub(in crate::state) fn confirm_snapshots(&mut self, command: &ConfirmSnapshots) -> Result<Outcome, Refusal> {
        for (id, cut) in &command.cuts {
            if let Some(volume) = self.volumes.get_mut(id) {
                volume
                    .history
                    .snapshots
                    .values_mut()
                    .for_each(|it| it.confirmed |= it.cut <= *cut);
            }
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn number_layers(&mut self, command: &NumberLayers) -> Result<Outcome, Refusal> {
        check_distinct(command.volumes.iter().map(|(id, _)| *id))?;
        let mut numbers = BTreeMap::new();
        for (id, generation) in &command.volumes {
            numbers.insert(
                *id,
                self.held_mut(&VolumeRef::Id(*id), *generation)?
                    .1
                    .history
                    .next_number()?,
            );
        }
        for (id, number) in &numbers {
            self.volumes.get_mut(id).expect("it was just found").history.last_number = *number;
        }
        Ok(Outcome::Numbered(numbers))
    }

    pub(in crate::state) fn end_attempt(&mut self, command: &EndAttempt) -> Result<Outcome, Refusal> {
        let (id, volume) = self.held_mut(&command.volume, command.generation)?;
        if volume.history.last_number == command.number && volume.layer != command.number {
            volume.history.last_number = volume.history.next_number()?;
        }
        Ok(self.outcome_of(id))
    }

    /// Returns whether the request in `details` has already created the snapshots in `names`, so that this is a retry.
    pub(crate) fn has_taken(&self, names: &[(VolumeId, String)], details: &SnapshotOptions) -> bool {
        let request = details.id;
        // A finished job may already have deleted its snapshot, so check the jobs too.
        let mut jobs = self.backups.open.values().chain(self.backups.ended.values());
        if details.job.is_some() && jobs.any(|job| job.request == request) {
            return true;
        }
        let exists = |(id, name): &(VolumeId, String)| {
            let found = self.volumes.get(id).and_then(|volume| volume.history.named(name));
            found.is_some_and(|(_, snapshot)| snapshot.request == request && snapshot.kind == SnapshotKind::Live)
        };
        !names.is_empty() && names.iter().all(exists)
    }

    /// Checks all preconditions of a snapshot request that do not depend on the clients that have attached the volumes,
    /// so that no client is asked to prepare a snapshot for a request that will fail.
    pub(crate) fn check_snapshots(
        &self,
        names: &[(VolumeId, String)],
        details: &SnapshotOptions,
    ) -> Result<(), Refusal> {
        check_distinct(names.iter().map(|(id, _)| *id))?;
        check_labels(&details.labels)?;
        if details
            .labels
            .iter()
            .map(|(key, value)| key.len() + value.len())
            .sum::<usize>()
            > SNAPSHOT_LABEL_BYTES_MAX
        {
            let message = format!("the labels of a snapshot must be at most {SNAPSHOT_LABEL_BYTES_MAX} bytes in total");
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        for (id, name) in names {
            check_name(name, "snapshot", VOLUME_NAME_BYTES_MAX)?;
            let (_, volume) = self.find_live(&VolumeRef::Id(*id))?;
            volume.check_not_follower()?;
            volume.check_no_import(None)?;
            if let Some((_, other)) = volume.history.named(name) {
                let what = if other.kind == SnapshotKind::Bookmark {
                    "bookmark"
                } else {
                    "snapshot"
                };
                let message = format!(
                    "{what} `{}@{name}` already exists: choose another name, or delete the existing one first",
                    volume.name
                );
                return Err(Refusal::new(Code::NameTaken, message));
            }
            volume.check_snapshot_count()?;
            // A schedule can't wait, so its lock is deferred (rule LK8).
            if details.lock_ms.is_some() && details.schedule.is_empty() {
                self.check_not_flattening(*id)?;
            }
            volume
                .history
                .table
                .snapshot(volume.history.next_number()?, Version::end_of(volume.generation))?;
            // After a snapshot, each overwrite needs new space, which a full device would refuse. The snapshot of a
            // backup yields to such a write instead (rule RM3).
            if details.job.is_none() || details.lock_ms.is_some() {
                self.check_space(*id, SNAPSHOT_FREE_PERCENT_MIN)?;
            }
        }
        if let Some(order) = &details.job {
            let volumes = Vec::from_iter(names.iter().map(|(id, _)| self.volumes[id].name.as_str()));
            self.check_job_spec(order, &volumes)?;
        }
        if details.is_point() {
            return self.check_point(names, details);
        }
        let mut ids = names.iter().map(|(id, _)| *id);
        match details.job.as_deref().filter(|job| self.has_reserved_places(job)) {
            Some(job) => ids.try_for_each(|id| self.check_free_place(id, Some(job))),
            None => self.check_snapshot_count(ids),
        }
    }

    /// Checks that one more snapshot of each volume in `ids` leaves the places of backups free, and stays within the
    /// tenant quotas and the cluster limit.
    pub(super) fn check_snapshot_count(&self, ids: impl ExactSizeIterator<Item = VolumeId>) -> Result<(), Refusal> {
        let more = ids.len();
        let mut requested = BTreeMap::<&str, QuotaUsage>::new();
        for id in ids {
            self.check_free_place(id, None)?;
            requested.entry(&self.volumes[&id].tenant).or_default().snapshots += 1;
        }
        requested
            .into_iter()
            .try_for_each(|(tenant, more)| self.check_quotas(tenant, more))?;
        let count = self.lookup().snapshots;
        if count + more <= SNAPSHOTS_MAX {
            return Ok(());
        }
        Err(Refusal::new(
            Code::TooMany,
            format!("the cluster has reached the limit of {SNAPSHOTS_MAX} snapshots and bookmarks: delete some first"),
        ))
    }

    /// Fails with `no-space` if a device with an in-sync replica of volume `id` has at most `percent` % free space.
    /// Usage is rounded as for the health report, because a full device stops a few blocks short of its limit.
    pub fn check_space(&self, id: VolumeId, percent: u64) -> Result<(), Refusal> {
        let is_full = |id: &&DeviceId| self.devices[*id].used_percent() >= 100 - percent;
        let Some(full) = self.groups_of(id).flat_map(|(_, group)| &group.in_sync).find(is_full) else {
            return Ok(());
        };
        let message = format!(
            "{}, which stores a replica of volume `{}`, has at most {percent} % free space: delete snapshots or \
             volumes first",
            self.describe_device(full),
            self.volumes[&id].name
        );
        Err(Refusal::new(Code::NoSpace, message))
    }

    /// Fails with `group-waits` if a group of volume `id` can't be written without the `unresponsive` devices.
    pub(crate) fn check_write_quorum(&self, id: VolumeId, unresponsive: &[DeviceId]) -> Result<(), Refusal> {
        let volume = &self.volumes[&id];
        let has_quorum = self.groups_of(id).all(|(_, group)| {
            let up = group.in_sync.iter().filter(|it| !unresponsive.contains(it)).count();
            up == group.in_sync.len() || up >= group.seal_quorum(volume).max(volume.quorums().in_sync_min())
        });
        if has_quorum {
            return Ok(());
        }
        let message = format!(
            "too few replicas of volume `{}` are online: see `cairn status`",
            volume.name
        );
        Err(Refusal::new(Code::GroupWaits, message))
    }

    pub(in crate::state) fn create_snapshots(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &CreateSnapshots,
    ) -> Result<Outcome, Refusal> {
        let CreateSnapshots { snapshots, details } = command;
        let names = Vec::from_iter(snapshots.iter().map(|new| (new.volume, new.name.clone())));
        if self.has_taken(&names, details) {
            return Ok(Outcome::Done);
        }
        self.check_snapshots(&names, details)?;
        let mut changed = Vec::new();
        for new in snapshots {
            let mut volume = self.volumes[&new.volume].clone();
            let ClosedHead {
                number,
                cut,
                size_bytes,
            } = volume.closed(new)?;
            if volume.is_held_for_guest() {
                volume.history.changes.cut(cut.generation(), cut.seq().get());
            }
            let lock_ms = self.granted_lock_ms(new.volume, details);
            let lock = lock_ms.map(|ms| self.new_lock(time_ms, ms));
            let is_deferred = lock.is_some() && self.check_not_flattening(new.volume).is_err();
            let snapshot = Snapshot {
                changes: Some(volume.history.changes.count),
                request: details.id,
                is_multi_volume: snapshots.len() > 1 || details.job.as_ref().is_some_and(|it| it.omitted_volumes > 0),
                expires_ms: details.lifetime_ms.map(|ms| time_ms.saturating_add(ms)),
                lock: lock.filter(|_| !is_deferred),
                deferred_lock_ms: lock.filter(|_| is_deferred).map(|it| it.until_ms),
                schedule: details.schedule.clone(),
                labels: details.labels.clone(),
                creator: by.to_string(),
                is_frozen: details.freeze && !details.unfrozen.contains_key(&new.volume),
                freeze_failure: details.unfrozen.get(&new.volume).cloned(),
                ..Snapshot::new(new.name.clone(), volume.layer, cut, size_bytes, time_ms)
            };
            volume.history.snapshots.insert(volume.layer, snapshot);
            volume.set_table(volume.history.table.snapshot(number, cut)?);
            if details.lock_ms.is_some() {
                volume.revise_urgently();
            }
            changed.push((new.volume, volume));
        }
        let taken = Vec::from_iter(names.iter().map(|(id, _)| (*id, self.volumes[id].layer)));
        self.volumes.extend(changed);
        if details.is_point() {
            self.record_point(time_ms, details, &taken);
            return Ok(Outcome::Done);
        }
        for (id, name) in names {
            let freeze_failure = details.unfrozen.get(&id).cloned();
            let event = EventDetails::SnapshotTaken {
                snapshot: name.to_string(),
                is_frozen: details.freeze && freeze_failure.is_none(),
                freeze_failure,
            };
            self.log_volume_event(id, time_ms, event);
            if let Some(length_ms) = self
                .granted_lock_ms(id, details)
                .filter(|ms| Some(*ms) != details.lock_ms)
            {
                let snapshot = name.to_string();
                self.log_volume_event(id, time_ms, EventDetails::LockLimited { snapshot, length_ms });
            }
        }
        if let Some(order) = &details.job {
            self.queue_for_snapshots(time_ms, by, details, order, taken);
        }
        Ok(Outcome::Done)
    }
}

impl Volume {
    pub(super) fn check_snapshot_count(&self) -> Result<(), Refusal> {
        if self.history.snapshots.len() < SNAPSHOTS_PER_VOLUME_MAX {
            return Ok(());
        }
        let message = format!(
            "volume `{}` has reached the limit of {SNAPSHOTS_PER_VOLUME_MAX} snapshots and bookmarks: delete some \
             first",
            self.name
        );
        Err(Refusal::new(Code::TooMany, message))
    }

    /// Returns the point at which to snapshot a detached volume: after all writes of the last client that attached it.
    ///
    /// All in-sync replicas must be known to have identical contents, because otherwise:
    ///
    /// 1. Write w reaches only replica a, and the client dies.
    /// 2. The snapshot is committed, and a reader finds w on a.
    /// 3. A node that repairs the volume reaches only b and c, and removes a from the in-sync set.
    /// 4. The snapshot has lost w.
    pub(super) fn closed_at_rest(&self) -> Result<ClosedHead, Refusal> {
        if !self.is_at_rest() {
            return Err(self.not_at_rest());
        }
        Ok(ClosedHead {
            number: self.history.next_number()?,
            cut: Version::end_of(self.generation),
            size_bytes: self.size_bytes,
        })
    }

    fn closed(&self, new: &NewSnapshot) -> Result<ClosedHead, Refusal> {
        let closed = match new.closed {
            Some(closed) => closed,
            // The head must be unchanged since the attempt began. Otherwise:
            //
            // 1. Another volume of the request is cut.
            // 2. This volume is rolled back.
            // 3. The snapshots show a combination that never existed at one instant.
            None if new.head != self.layer => {
                let message = format!(
                    "volume `{}` was changed while the snapshot was being taken: try again",
                    self.name
                );
                return Err(Refusal::new(Code::StaleNumber, message));
            }
            None if new.generation == self.generation => return self.closed_at_rest(),
            None => return Err(self.not_at_rest()),
        };
        self.check_held_under(new.generation)?;
        if closed.number != self.history.last_number {
            let message = format!(
                "attempt {} to take a snapshot of `{}` is no longer active: try again",
                closed.number, self.name
            );
            return Err(Refusal::new(Code::StaleNumber, message));
        }
        check_size(closed.size_bytes)?;
        // With a cut in a later generation, the next holder would write into the snapshot.
        if closed.cut.generation() != self.generation || closed.size_bytes > self.size_bytes {
            let message = format!(
                "the client of volume `{}` reported an invalid write position or size for the snapshot: see the \
                 client's log",
                self.name
            );
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        Ok(closed)
    }
}
