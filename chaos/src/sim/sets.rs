//! Seeds that test a schedule which backs up all the guests' volumes together, as one set.
//!
//! The faults are those of `schedules.rs`, and jobs fail one by one. The movers' results go into real catalogs, and so
//! through production's retention. The promises:
//!
//! 1. Each run backs up all volumes of the set.
//! 2. Once the jobs of one set have all succeeded, the store always has a complete set.
//! 3. Incomplete sets do not push complete ones out of the number that the schedule keeps.
//! 4. Once everything has healed, a complete set has the last write and the last rollback of each volume.
//!
//! The operator adds each clone and each new volume to the set, and also those whose labels a metadata recovery has
//! lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_api::admin::JobKind;
use cairn_api::internal::MoverJob;
use cairn_backup::{Backup, Catalog, Group, Label, Retention, Uuid};
use cairn_meta::limits::SCHEDULE_EVERY_MS;
use cairn_meta::state::command::{ChangeSchedules, Command, SettingsPatch, UpdateVolume, VolumeRef};
use cairn_meta::state::history::RequestId;
use cairn_meta::state::model::State;
use cairn_meta::state::schedules::{ClusterSchedule, Schedule, ScheduleOptions, Selector};
use cairn_meta::state::sets::GroupBy;
use cairn_proto::ids::VolumeId;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::mover::STORE;
use super::options::Options;
use super::process::Process;
use super::schedules::MOVERS;
use super::world::World;
use crate::checker::history::{End, OpKind, Violation};

/// Name of the schedule.
pub(super) const SCHEDULE: &str = "sets";
/// Key of the volume label by which the schedule groups the volumes into one set.
const LABEL: &str = "vm";
/// Virtual time in which a set must be backed up once the faults have ended. It covers the expiry of a mover's lease,
/// the timeout of a snapshot, two pauses before a retry, and the jobs themselves.
const WORK_BOUND: Duration = Duration::from_secs(420);

/// The state of the checks in a seed that tests backup sets.
pub(super) struct Sets {
    rng: Rng,
    /// The runs of the schedule that have appeared in the metadata.
    runs: BTreeSet<RequestId>,
    /// The volumes that each run must back up: those that had the label before the schedule could run, and those that
    /// an earlier run had. Any other volume may have got its label after the leader began the run.
    required: BTreeSet<VolumeId>,
    /// The catalog of each volume's backups in the simulated backup store.
    catalogs: BTreeMap<VolumeId, Catalog>,
    /// The time at which the jobs of each set first appeared, by the name of its backups.
    queued_at: BTreeMap<String, Time>,
    /// The names of the sets for which the cluster has recorded the success of all jobs.
    succeeded: BTreeSet<String>,
    /// The number of sets in `succeeded` that need not stay, because a metadata recovery has taken a volume out of the
    /// set.
    dissolved: usize,
    /// The number of backups that the schedule keeps.
    keep: u32,
}

impl Sets {
    pub(super) fn new(seed: u64) -> Sets {
        Sets {
            rng: Rng::stream(seed, "sets"),
            runs: BTreeSet::new(),
            required: BTreeSet::new(),
            catalogs: BTreeMap::new(),
            queued_at: BTreeMap::new(),
            succeeded: BTreeSet::new(),
            dissolved: 0,
            keep: if seed % 4 == 3 { 3 } else { 1 },
        }
    }

    /// Records a metadata recovery, which may lose the labels that make volumes members of the set.
    pub(super) fn forget_members(&mut self) {
        self.required.clear();
    }

    /// Returns the name and the number of volumes of each complete set: one for which the store has all backups.
    fn complete(&self) -> Vec<(&str, usize)> {
        let mut sets = BTreeMap::<Uuid, Vec<(&str, usize)>>::new();
        for backup in self.catalogs.values().flat_map(|it| &it.backups) {
            if let Some(group) = backup.label.group {
                sets.entry(group.id)
                    .or_default()
                    .push((&backup.label.name, group.volumes as usize));
            }
        }
        sets.into_values()
            .filter(|it| it.len() == it[0].1)
            .map(|it| it[0])
            .collect()
    }
}

impl Options {
    /// Configures a seed that tests backup sets. It gets two volumes.
    pub(super) fn use_sets(&mut self) {
        self.use_schedules();
        self.sets = true;
        if let [only] = &self.volumes[..] {
            self.volumes.push(only.clone());
        }
    }
}

impl World {
    /// Returns the next command that gives a volume its label, or the cluster its schedule.
    pub(super) fn missing_set_configuration(&self) -> Option<Command> {
        let state = &self.schedules.checked;
        let mut ids = self.volumes.iter().map(|volume| volume.created.id);
        if let Some(id) = ids.find(|id| state.volumes().get(id).is_none_or(|it| it.attributes.labels.is_empty())) {
            let update = UpdateVolume::new(
                VolumeRef::Id(id),
                SettingsPatch {
                    labels: [(LABEL.to_string(), Some("web".to_string()))].into(),
                    ..Default::default()
                },
            );
            return Some(update.into());
        }
        let schedule = Schedule {
            every_ms: *SCHEDULE_EVERY_MS.start(),
            keep: self.sets.keep,
            store: Some(STORE.to_string()),
            options: ScheduleOptions {
                group_by: Some(GroupBy::Label(LABEL.to_string())),
                ..ScheduleOptions::default()
            },
            ..Schedule::default()
        };
        let selector = Selector::All;
        let schedules = [(SCHEDULE.to_string(), Some(ClusterSchedule { selector, schedule }))].into();
        state
            .cluster_schedules()
            .is_empty()
            .then(|| ChangeSchedules { schedules }.into())
    }

    /// May inject a fault.
    pub(super) fn sets_turn(&mut self) {
        match self.sets.rng.below(100) {
            0..2 => self.set_wrong_clock(),
            2..4 => self.crash(self.leader_process()),
            4..5 => {
                let mover = self.sets.rng.below(MOVERS.into()) as u8;
                self.crash(Some(Process::Mover(mover)));
            }
            _ => {}
        }
    }

    /// Checks that each new run of the schedule in `state` has a job for every volume of the set, or is marked as
    /// incomplete (rule VS7).
    pub(super) fn check_sets(&mut self, old: &State, state: &State) -> Result<(), Violation> {
        let labelled = state
            .volumes()
            .iter()
            .filter(|(_, it)| it.attributes.labels.contains_key(LABEL));
        let members = BTreeSet::from_iter(labelled.map(|(id, _)| *id));
        if old.cluster_schedules().is_empty() || old.is_recovering() {
            self.sets.required.clone_from(&members);
        }
        let mut runs = BTreeMap::<_, Vec<_>>::new();
        let jobs = state.backups().open.values().chain(state.backups().ended.values());
        for job in jobs.filter(|job| job.spec.schedule == SCHEDULE && job.snapshot.is_some()) {
            runs.entry(job.request).or_default().push(job);
        }
        for (request, jobs) in runs {
            let volumes = BTreeSet::from_iter(jobs.iter().filter_map(|job| job.spec.owner));
            let is_new = self.sets.runs.insert(request);
            // A volume that has not got its label yet is backed up alone.
            let is_alone = volumes.len() == 1;
            let size = jobs[0].group_volumes as usize;
            let is_whole = jobs.len() == size;
            if is_new && !is_whole && (size < self.sets.required.len() || !volumes.is_subset(&members)) {
                let message =
                    format!("a run backs up {volumes:?} of the set {members:?}, and gives its size as {size}");
                return Err(self.broken("an incomplete set counts its missing members", message));
            }
            if is_new && is_whole && (!is_alone || !volumes.is_disjoint(&self.sets.required)) {
                if !volumes.is_superset(&self.sets.required) || !volumes.is_subset(&members) {
                    let message = format!("a run backs up {volumes:?} of the set {members:?}");
                    return Err(self.broken("a set is backed up entirely", message));
                }
                self.sets.required.clone_from(&volumes);
                self.count_timed_work("set-runs", "set-runs-after-recovery");
                if volumes.iter().any(|id| state.volumes()[id].history.origin.is_some()) {
                    self.count_for_schedules("set-runs-with-clone");
                }
                if volumes.iter().any(|id| state.volumes()[id].history.rollback.is_some()) {
                    self.count_for_schedules("set-runs-after-rollback");
                }
            }
            let now = self.now();
            self.sets.queued_at.entry(jobs[0].spec.backup.clone()).or_insert(now);
            if jobs
                .iter()
                .all(|job| is_whole && !is_alone && job.end.as_ref().is_some_and(|it| it.failure.is_none()))
            {
                self.sets.succeeded.insert(jobs[0].spec.backup.clone());
            }
        }
        Ok(())
    }

    /// Adds to the store the backup that a mover has completed, and checks that a complete set is left.
    pub(super) fn store_set_job(&mut self, job: &MoverJob) -> Result<(), Violation> {
        if job.kind() != JobKind::Backup {
            return Ok(());
        }
        let parse = |id: &String| id.parse::<Uuid>().expect("the leader sends a UUID");
        let mut retention = Retention {
            keep: job.keep,
            protect_group: job.complete_set_id.as_ref().map(parse),
            latest_group: job.latest_set_id.as_ref().map(parse),
            superseded_group: job.superseded_set_id.as_ref().map(parse),
            ..Retention::default()
        };
        retention.rules.planted = self.options.planted;
        let label = Label {
            name: job.backup.clone(),
            taken_unix_ms: job.created_unix_ms,
            schedule: Some(job.schedule.clone()),
            group: job.set.as_ref().map(|set| Group {
                id: parse(&set.id),
                volumes: job.group_volumes,
            }),
            set: job.set.as_ref().map(|set| set.name.clone()),
            ..Label::default()
        };
        let catalog = self.sets.catalogs.entry(VolumeId(job.volume_id)).or_default();
        // `add` fails if another mover has already stored this job's backup. Nothing is deleted then.
        let dropped = catalog
            .add(
                Backup {
                    label,
                    ..Backup::default()
                },
                Some(&retention),
            )
            .unwrap_or_default();
        self.count_for_schedules(if dropped.is_empty() {
            "set-backups"
        } else {
            "set-backups-dropped"
        });
        let complete = self.sets.complete().len();
        // A volume whose label a recovery has lost is backed up alone, and keeps only the number of its own backups.
        if job.set.is_none() && !dropped.is_empty() && self.schedules.checked.recovery().has_begun {
            self.sets.dissolved = self
                .sets
                .dissolved
                .max(self.sets.succeeded.len().saturating_sub(complete));
        }
        let succeeded = self.sets.succeeded.len() - self.sets.dissolved;
        let message = format!("backup {}@{} has dropped {dropped:?}", job.volume, job.backup);
        if succeeded > 0 && complete == 0 {
            return Err(self.broken("the last complete set stays", message));
        }
        // The set that is being backed up counts towards `keep`, so only `keep - 1` complete sets are guaranteed.
        if complete < succeeded.min(self.sets.keep as usize - 1) {
            return Err(self.broken("incomplete sets push out no complete one", message));
        }
        Ok(())
    }

    /// Checks that a complete backup set eventually contains the guests' last writes. All clocks must have been
    /// corrected before.
    pub(super) fn finish_sets(&mut self) -> Result<(), Violation> {
        self.await_promise(
            "a due job runs in the end",
            WORK_BOUND,
            Duration::from_secs(5),
            World::missing_set,
        )
    }

    /// Describes the violation if no complete set of all volumes was started after the last write, clone and rollback.
    fn missing_set(&self) -> Option<String> {
        let ops = self.history.ops().iter();
        let writes = ops.filter(|op| op.kind == OpKind::Write && matches!(op.ended, Some((.., End::Done { .. }))));
        let written_at = writes.map(|op| op.called.1).max().unwrap_or(Time::ZERO);
        let changed_at = written_at.max(self.users.restored_at());
        let complete = self.sets.complete();
        let is_recent = |(name, volumes): &(&str, usize)| {
            *volumes == self.volumes.len() && self.sets.queued_at.get(*name).is_some_and(|at| *at >= changed_at)
        };
        (!complete.iter().any(is_recent)).then(|| format!("none of the complete sets {complete:?} has the last write"))
    }
}
