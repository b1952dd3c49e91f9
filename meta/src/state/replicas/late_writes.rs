//! Keeps the writes of a device that returns after the wait for it has timed out (rule FD11 in `proto/RULES.md`).
//!
//! The device neither rejoins the group nor drops its replica until its node has looked for the writes that the group
//! has discarded, and has saved those that it found. Otherwise:
//!
//! 1. `v` is acknowledged by a and b. The power fails, and a's disk corrupts `v`, which looks like a torn write.
//! 2. b stays away for longer than `rebuild-after`, so the group discards `v`.
//! 3. b returns, and its resync erases the only copy of `v` without a word.
//!
//! A replica that has proved a loss (rule FD9) is *kept* as a whole, until an operator accepts that loss. It may
//! neither join the group nor be dropped, and its device can't be removed.

use std::collections::BTreeMap;

use cairn_api::Code;
use cairn_proto::coverage::{self, Mark};
use cairn_proto::doubt::Doubt;
use cairn_proto::ids::{DeviceId, Generation, GroupId, Version, VolumeId};
use cairn_proto::replication::WAIT_WRITES_MAX;

use super::waits::{AffectedRanges, WaitEnd, groups_of};
use crate::limits::{KEPT_REPLICAS_PER_GROUP_MAX, SALVAGES_PER_GROUP_MAX};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

tables! {
    /// The replicated records about writes that groups have discarded after a timeout.
    pub(crate) struct LateWriteState {
        /// The id of the newest check or kept replica.
        last_id: u64,
        /// The replicas that have yet to be checked for discarded writes.
        checks: Map<(DeviceId, GroupId), PendingCheck>,
        /// The last few checks of each group that have found and saved writes, oldest first. No list is empty.
        salvaged: Map<GroupId, Vec<Salvage>>,
        /// The replicas that have acknowledged writes which their group has lost, each with the id of this record.
        kept: Map<(GroupId, DeviceId), u64>,
    }
}

impl LateWriteState {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let LateWriteState {
            // From the backup. Otherwise the replicas are kept by `History::has_late_writes`, and the files that were
            // saved stay on their hosts.
            last_id: _,
            checks: _,
            salvaged: _,
            kept: _,
        } = self;
    }

    /// Removes the records of `volume` whose ids `is_selected` accepts. Returns whether there were any.
    pub(in crate::state) fn forget(&mut self, volume: VolumeId, is_selected: impl Fn(u64) -> bool) -> bool {
        let checks = self.checks.iter();
        let checks = checks.filter(|((_, id), check)| id.volume == volume && is_selected(check.id));
        let checks = Vec::from_iter(checks.map(|(key, _)| *key));
        let mut has_found = !checks.is_empty();
        for key in checks {
            self.checks.remove(&key);
        }
        let kept = self
            .kept
            .iter()
            .filter(|((group, _), id)| group.volume == volume && is_selected(**id));
        for key in Vec::from_iter(kept.map(|(key, _)| *key)) {
            has_found = true;
            self.kept.remove(&key);
        }
        for id in Vec::from_iter(self.salvaged.range(groups_of(volume)).map(|(id, _)| *id)) {
            let mut salvages = self.salvaged.remove(&id).unwrap_or_default();
            has_found |= salvages.iter().any(|it| is_selected(it.id));
            salvages.retain(|it| !is_selected(it.id));
            if !salvages.is_empty() {
                self.salvaged.insert(id, salvages);
            }
        }
        has_found
    }
}

record! {
    /// The discarded writes for which one replica has yet to be checked.
    pub struct PendingCheck {
        /// Changes whenever writes are added, so that the result of an earlier check does not count.
        pub id: u64,
        /// The oldest discarded writes, at most `WAIT_WRITES_MAX`.
        pub writes: Vec<Doubt>,
        /// Set if `writes` is incomplete: any write with this version or a higher one may have been discarded too.
        pub unlisted_from: Option<Version>,
        /// The attachment that has discarded the last of these writes.
        pub generation: Generation,
        /// The reason why the check has failed so far. Empty if it has not run yet.
        pub error: String,
    }
}

record! {
    /// Discarded writes that a node has saved.
    pub struct Salvage {
        /// The id of the check that has found them.
        pub id: u64,
        pub device: DeviceId,
        pub ranges: AffectedRanges,
        /// The directory of the files, on the device's host.
        pub directory: String,
        /// True if the group's list of discarded writes was incomplete, so that other writes may have been saved too.
        pub is_superset: bool,
    }
}

record! {
    /// The result of one check. Without `directory` and `error`, it means that the device has none of the writes.
    #[derive(Default)]
    pub struct CheckResult {
        pub id: u64,
        /// The blocks that were found.
        pub ranges: AffectedRanges,
        /// The directory in which they were saved.
        pub directory: String,
        /// The reason why the check has failed. The node keeps trying.
        pub error: String,
    }
}

record! {
    /// Command with which the leader records the results of checks.
    pub struct NoteWriteChecks {
        pub results: Vec<((DeviceId, GroupId), CheckResult)>,
    }
}

impl State {
    /// Returns the replicas that must be neither overwritten nor dropped, because they have yet to be checked.
    pub(crate) fn write_checks(&self) -> &Map<(DeviceId, GroupId), PendingCheck> {
        &self.late_writes.checks
    }

    /// Returns the discarded writes that nodes have saved, and that no operator has dismissed.
    pub(crate) fn salvaged_writes(&self) -> &Map<GroupId, Vec<Salvage>> {
        &self.late_writes.salvaged
    }

    /// Whether the replica of group `id` on `device` may neither join nor be dropped: it is kept, or has yet to be
    /// checked for discarded writes.
    pub(crate) fn may_have_late_writes(&self, id: GroupId, device: &DeviceId) -> bool {
        self.late_writes.checks.contains_key(&(*device, id)) || self.late_writes.kept.contains_key(&(id, *device))
    }

    /// Whether the replica of group `id` on `device` can't join until an operator acts, so that it needs a replacement.
    pub(crate) fn is_barred_by_late_writes(&self, id: GroupId, device: &DeviceId) -> bool {
        let check = self.late_writes.checks.get(&(*device, id));
        check.is_some_and(|it| !it.error.is_empty()) || self.keeps_replica(id, device)
    }

    /// Whether the replica of group `id` on `device` is kept, because it has writes that the group has lost.
    pub(crate) fn keeps_replica(&self, id: GroupId, device: &DeviceId) -> bool {
        self.late_writes.kept.contains_key(&(id, *device))
    }

    /// Whether a reported loss of writes in `volume`, which must exist, could have been forged by its tenant (rule E3).
    ///
    /// The nodes can't settle that: a holder that writes to one replica alone, with a false watermark, leaves the same
    /// contents on the devices as a real loss.
    pub(crate) fn may_be_forged_loss(&self, volume: VolumeId) -> bool {
        let mut devices = self.groups_of(volume).flat_map(|(_, group)| group.listed_devices());
        self.runs_own_exports(&self.volumes[&volume].tenant) && !devices.any(|it| self.devices[it].lost_writes)
    }

    /// Checks that none of the devices that `goes` selects has a replica that waits for an operator's decision.
    pub(crate) fn check_has_no_late_writes(&self, goes: impl Fn(&DeviceId) -> bool) -> Result<(), Refusal> {
        let failed = self.late_writes.checks.iter().filter(|(_, it)| !it.error.is_empty());
        let failed = failed.map(|((device, id), _)| (*id, *device));
        let all = self.kept_replicas().map(|(id, device, _)| (id, device)).chain(failed);
        let found = all.filter(|(id, device)| goes(device) && self.volumes.contains_key(&id.volume));
        let found = BTreeMap::from_iter(found.map(|(id, device)| (id.volume, device)));
        let Some((id, device)) = found.first_key_value() else {
            return Ok(());
        };
        let (name, on) = (self.volumes[id].display_name(), self.describe_device(device));
        let more = match found.len() - 1 {
            0 => String::new(),
            others => format!(". Other volumes that need the same: {others}. `cairn status` names them"),
        };
        let origin = match self.may_be_forged_loss(*id) {
            true => format!(
                ". No device has confirmed the loss: it may be real, or an export of tenant `{}` may have forged it",
                self.volumes[id].tenant
            ),
            false => String::new(),
        };
        let message = format!(
            "{on} may have the only copy of writes to volume `{name}`: copy that disk if you need them, then run \
             {}{origin}{more}",
            self.accept_loss_command(*id)
        );
        Err(Refusal::new(Code::HoldsReplicas, message))
    }

    /// Iterates over the kept replicas of `volume`, each with the id of its record.
    pub(crate) fn kept_replicas_of(&self, volume: VolumeId) -> impl Iterator<Item = (GroupId, DeviceId, u64)> {
        let later = self
            .late_writes
            .kept
            .range((*groups_of(volume).start(), DeviceId::default())..);
        let own = later.take_while(move |((group, _), _)| group.volume == volume);
        own.map(|((group, device), id)| (*group, *device, *id))
    }

    /// Iterates over the kept replicas, each with the id of its record.
    pub(crate) fn kept_replicas(&self) -> impl Iterator<Item = (GroupId, DeviceId, u64)> {
        self.late_writes
            .kept
            .iter()
            .map(|((group, device), id)| (*group, *device, *id))
    }

    /// Updates [`History::has_late_writes`](crate::state::history::History::has_late_writes) after a change of the
    /// records of `volume`.
    pub(in crate::state) fn describe_late_writes(&mut self, volume: VolumeId) {
        let has_late_writes = self.kept_replicas_of(volume).next().is_some()
            || self.recovery.with_late_writes.contains(&volume)
            || self.late_writes.checks.keys().any(|(_, id)| id.volume == volume);
        if self
            .volumes
            .get(&volume)
            .is_some_and(|it| it.history.has_late_writes != has_late_writes)
        {
            let record = self.volumes.get_mut(&volume).expect("it was just found");
            record.history.has_late_writes = has_late_writes;
            record.revise();
        }
    }

    /// Whether [`State::keep_replica`] would change anything. The limit bounds the space that a holder can occupy with
    /// forged reports.
    pub(crate) fn can_keep_replica(&self, id: GroupId, device: &DeviceId) -> bool {
        let kept = &self.late_writes.kept;
        let from_group = kept.range((id, DeviceId::default())..);
        let group = self.groups.get(&id);
        group.is_some_and(|group| group.joining.contains(device) || group.stale.contains(device))
            && !kept.contains_key(&(id, *device))
            && from_group.take_while(|(key, _)| key.0 == id).count() < KEPT_REPLICAS_PER_GROUP_MAX
    }

    /// Records that the replica of group `id` on `device` has acknowledged writes which the group has lost, and takes
    /// it out of the joining set. A later holder might not find the proof again (rule 72), and would overwrite the
    /// replica.
    pub(super) fn keep_replica(&mut self, id: GroupId, device: DeviceId) {
        if self.can_keep_replica(id, &device) {
            self.late_writes.last_id += 1;
            self.late_writes.kept.insert((id, device), self.late_writes.last_id);
            self.end_join(id, device);
            self.describe_late_writes(id.volume);
        }
    }

    /// Stops keeping the replica of group `id` on `device`: its loss was accepted, or it is equal to the others.
    pub(super) fn release_kept_replica(&mut self, id: GroupId, device: DeviceId) {
        if self.late_writes.kept.remove(&(id, device)).is_some() {
            self.releases += 1;
            self.describe_late_writes(id.volume);
        }
    }

    /// Adds the writes that `end` discards to the checks of its awaited devices, and of the joining ones. These get
    /// each write too, and their resync would undo it, so they leave the group until they are checked.
    pub(super) fn require_write_checks(&mut self, end: &WaitEnd) {
        // An entry with the version zero stands for the content that a damaged write has replaced.
        let discarded = || end.writes.iter().filter(|write| write.version != Version::ZERO);
        let listed: u64 = discarded().map(|write| u64::from(write.range.count())).sum();
        let newest = discarded().map(|write| write.version).max();
        let unlisted_from = (listed < end.blocks || newest.is_none()).then(|| newest.unwrap_or(Version::ZERO));
        let group = &self.groups[&end.group];
        // A holder could otherwise create a record for every device of the cluster.
        let awaited = end.subject.awaited.iter().copied();
        let mut members = Vec::from_iter(awaited.filter(|device| group.listed_devices().any(|it| it == device)));
        // A tenant's own export could otherwise make running devices save blocks at will. Its waits time out only for
        // devices that are down, so it gets one search for each absence.
        let is_trusted = !self.runs_own_exports(&self.volumes[&end.group.volume].tenant);
        let is_new_absence = members.iter().any(|it| !self.may_have_late_writes(end.group, it));
        for device in group
            .joining
            .clone()
            .into_iter()
            .filter(|_| is_trusted || is_new_absence)
        {
            self.end_join(end.group, device);
            members.push(device);
        }
        let late = &mut self.late_writes;
        for device in &members {
            let earlier = late.checks.remove(&(*device, end.group));
            let (mut writes, earlier_from) = earlier.map(|it| (it.writes, it.unlisted_from)).unwrap_or_default();
            match end.subject.awaited.contains(device) {
                true => writes.extend(&end.writes),
                // The older content of a joining device is no loss, but merely outdated.
                false => writes.extend(discarded()),
            }
            writes.sort_by_key(|write| write.version);
            writes.dedup();
            let cut_from = writes.get(WAIT_WRITES_MAX).map(|write| write.version);
            writes.truncate(WAIT_WRITES_MAX);
            late.last_id += 1;
            let check = PendingCheck {
                id: late.last_id,
                writes,
                unlisted_from: [unlisted_from, earlier_from, cut_from].into_iter().flatten().min(),
                generation: end.generation,
                error: String::new(),
            };
            coverage::hit(Mark::DiscardedWritesRecorded);
            late.checks.insert((*device, end.group), check);
        }
        self.describe_late_writes(end.group.volume);
    }

    pub(in crate::state) fn note_write_checks(
        &mut self,
        time_ms: u64,
        command: &NoteWriteChecks,
    ) -> Result<Outcome, Refusal> {
        for (key @ (device, id), result) in &command.results {
            let Some(check) = self.late_writes.checks.get_mut(key).filter(|it| it.id == result.id) else {
                continue;
            };
            if !result.error.is_empty() {
                check.error.clone_from(&result.error);
                continue;
            }
            let is_superset = check.unlisted_from.is_some();
            self.late_writes.checks.remove(key);
            self.releases += 1;
            self.describe_late_writes(id.volume);
            if result.directory.is_empty() {
                continue;
            }
            let salvages = self.late_writes.salvaged.get_or_insert_with(*id, Vec::new);
            salvages.push(Salvage {
                id: result.id,
                device: *device,
                ranges: result.ranges.clone(),
                directory: result.directory.clone(),
                is_superset,
            });
            salvages.drain(..salvages.len().saturating_sub(SALVAGES_PER_GROUP_MAX));
            let details = EventDetails::WritesSalvaged {
                device: self.device_name(device),
                ranges: result.ranges.clone(),
                directory: result.directory.clone(),
            };
            let name = self.volumes.get(&id.volume).map_or("", |volume| &volume.name);
            let mut event = Event::new(time_ms, details).of_volume(id.volume, name);
            event.group = Some(id.index);
            self.log_device_event(event, *device);
        }
        Ok(Outcome::Done)
    }

    /// Removes the records `ids` of `volume`. A replica whose check has failed may then be overwritten.
    pub(super) fn discard_late_writes(&mut self, time_ms: u64, volume: VolumeId, ids: &[u64]) {
        let is_dismissed = |(group, _): &(GroupId, DeviceId), id: &u64| group.volume == volume && ids.contains(id);
        if self.late_writes.kept.iter().any(|(key, id)| is_dismissed(key, id)) {
            self.note_reverted(volume);
            // The kept replica would otherwise prove the loss again when it joins (rule 72).
            let record = self.volumes.get_mut(&volume).expect("the caller has found it");
            record.note_rewritten();
        }
        if self.late_writes.forget(volume, |id| ids.contains(&id)) {
            self.releases += 1;
            self.volumes.get_mut(&volume).expect("the caller has found it").revise();
            self.describe_late_writes(volume);
            self.log_volume_event(volume, time_ms, EventDetails::LateWritesDismissed);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::ids::GroupIndex;

    use super::*;
    use crate::state::history::tests::V;
    use crate::state::tests::{Fixture, attach, device};

    #[test]
    fn the_limit_of_kept_replicas_counts_only_those_of_the_same_group() {
        let mut fixture = Fixture::with_volume();
        fixture.apply(attach("v", 1, false)).unwrap();
        assert_eq!(fixture.configure(1, 1, &[2, 3], &[1]), Ok(None));
        let [before, own, after] = [V.0 - 1, V.0, V.0 + 1].map(|volume| GroupId {
            volume: VolumeId(volume),
            index: GroupIndex(0),
        });
        for group in [before, after, own] {
            for number in 0..KEPT_REPLICAS_PER_GROUP_MAX as u8 {
                assert!(fixture.0.can_keep_replica(own, &device(1)));
                fixture.0.late_writes.kept.insert((group, device(10 + number)), 1);
            }
        }
        assert!(!fixture.0.can_keep_replica(own, &device(1)));
    }
}
