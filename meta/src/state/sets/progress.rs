//! Follows a set from its snapshots to the end of its last job, and records which set retention must keep (rules VS2
//! and VS3).

use std::collections::BTreeSet;

use cairn_proto::ids::VolumeId;
use cairn_proto::planted::Planted;

use super::{Domain, VolumeSet};
use crate::state::backups::{Job, JobKind, JobResult};
use crate::state::codec::record;
use crate::state::history::{OmittedVolumes, RequestId};
use crate::state::model::State;

record! {
    /// A set that has at least one open job.
    pub struct OpenSet {
        /// Name of the VM, with its tenant.
        pub name: String,
        /// The members.
        pub volumes: Vec<VolumeId>,
        /// The members whose job has not ended.
        pub pending: BTreeSet<VolumeId>,
        /// Whether a member has no job, or a job has failed or could not read all of its volume.
        pub has_gap: bool,
        /// The VM's domain at the time of the snapshots, if the members have one.
        pub domain: Option<Domain>,
    }
}

record! {
    /// The sets in which one schedule has backed up one volume. A set's id is that of the request for its snapshots.
    #[derive(Default)]
    pub struct SetHistory {
        /// Name of the set of the volume's last backup.
        pub name: String,
        /// Id of the set of the volume's last backup.
        pub latest: RequestId,
        /// Unix time in milliseconds at which the snapshots of that set were taken.
        pub latest_ms: u64,
        /// Id of the last set in which all members were backed up without loss.
        pub complete: Option<RequestId>,
    }
}

impl State {
    /// Returns the sets in which `schedule` has backed up volume `id`.
    pub(crate) fn set_history(&self, id: VolumeId, schedule: &str) -> Option<&SetHistory> {
        self.sets.history.get(&id)?.get(schedule)
    }

    /// Returns whether the store may have a complete set with volume `id` that a metadata recovery has forgotten, and
    /// no set has been completed since. Retention can't tell which backup belongs to that set (rule VS2).
    pub(crate) fn may_have_lost_complete_set(&self, id: VolumeId, schedule: &str) -> bool {
        self.recovery.has_begun
            && self.set_history(id, schedule).is_none_or(|it| it.complete.is_none())
            && self.set_of(id, schedule).is_some()
    }

    /// Returns whether the last backups of all members form one complete set with the present name.
    pub(crate) fn is_set_complete(&self, set: &VolumeSet, schedule: &str) -> bool {
        let complete_id = |id: &VolumeId| {
            let history = self.set_history(*id, schedule).filter(|it| it.name == set.name)?;
            history.complete.filter(|complete| *complete == history.latest)
        };
        let ids = BTreeSet::from_iter(set.volumes.iter().map(complete_id));
        ids.len() == 1 && !ids.contains(&None)
    }

    /// Returns the incomplete set whose backup the backup of `job` replaces: an earlier attempt within the same
    /// period of the schedule (rule VS3). Only the leader calls it, because it looks up a time zone (rule SC1).
    pub(crate) fn superseded_set(&self, job: &Job) -> Option<RequestId> {
        let id = job.spec.owner?;
        let first = *self.sets.open.get(&job.request)?.volumes.iter().min()?;
        let history = self.set_history(id, &job.spec.schedule)?;
        let schedules = self.schedules_of(self.volumes.get(&id)?);
        let timing = schedules.get(job.spec.schedule.as_str())?.timing(Planted::Nothing);
        let is_retry = timing.period(first, history.latest_ms) == timing.period(first, job.created_ms);
        (is_retry && history.complete != Some(history.latest)).then_some(history.latest)
    }

    /// Records that the jobs of `request` back up the set `name`: the `taken` volumes, but not the `omitted` ones.
    pub(in crate::state) fn open_set(
        &mut self,
        request: RequestId,
        name: String,
        taken: BTreeSet<VolumeId>,
        omitted: &OmittedVolumes,
    ) {
        let volumes = Vec::from_iter(taken.iter().chain(omitted.keys()).copied());
        let keys = BTreeSet::from_iter(volumes.iter().filter_map(|id| self.domain_key(*id)));
        // A label may join the volumes of several domains. No XML describes such a set.
        let key = keys.first().filter(|_| keys.len() == 1);
        let set = OpenSet {
            name,
            pending: taken,
            volumes,
            has_gap: !omitted.is_empty(),
            domain: key.and_then(|key| self.sets.domains.get(key)).cloned(),
        };
        self.sets.open.insert(request, set);
    }

    /// Records the `end` of a job in its set, and in the history of its volume.
    pub(in crate::state) fn end_set_job(&mut self, job: &Job, end: &JobResult) {
        let schedule = &job.spec.schedule;
        let is_scheduled_backup = job.spec.kind == JobKind::Backup && !schedule.is_empty();
        let Some(id) = job.spec.owner.filter(|_| is_scheduled_backup) else {
            return;
        };
        let Some(mut set) = self.sets.open.remove(&job.request) else {
            // The volume is no longer in a set, so retention need not keep its last one.
            if let Some(history) = self.sets.history.get_mut(&id).filter(|_| end.failure.is_none()) {
                history.remove(schedule);
            }
            return;
        };
        set.pending.remove(&id);
        set.has_gap |= end.failure.is_some() || end.lost_bytes > 0;
        if end.failure.is_none() && self.volumes.contains_key(&id) {
            self.record_set_backup(id, job, &set.name);
        }
        if !set.pending.is_empty() {
            self.sets.open.insert(job.request, set);
        } else if !set.has_gap {
            for id in &set.volumes {
                if let Some(history) = self.sets.history.get_mut(id).and_then(|it| it.get_mut(schedule)) {
                    history.complete = Some(job.request);
                }
            }
        }
    }

    fn record_set_backup(&mut self, id: VolumeId, job: &Job, name: &str) {
        let schedules = self.backup_schedules(id).into_iter();
        let schedules = Vec::from_iter(schedules.map(|(name, ..)| name.to_string()));
        let all = self.sets.history.get_or_insert_with(id, Default::default);
        let history = all.entry(job.spec.schedule.clone()).or_default();
        history.name = name.to_string();
        history.latest = job.request;
        history.latest_ms = job.created_ms;
        all.retain(|name, _| schedules.contains(name));
    }
}
