//! Seeds that test the leader's timed work: snapshot and backup schedules, the trash, and snapshots that expire.
//!
//! Such a seed lasts minutes, so that the shortest schedule runs several times. Beside the usual faults, leaders and
//! movers are killed, and a minority of the metadata servers has wall clocks that are wrong by up to days. The checkers
//! measure by the true time:
//!
//! 1. Nothing is deleted before its time, except a volume deleted with `when_unused` whose quota is needed (rule TR1).
//! 2. Once everything has healed, each due snapshot, backup and deletion happens.
//!
//! After a metadata recovery the operator restores the settings and schedules that are missing, and the checks continue
//! from the recovered state. Snapshots that have lost their names, and volumes in the trash, must then stay.
//!
//! `health` then checks that all problems clear.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_meta::leader::snapshot_jobs::JobRequest;
use cairn_meta::limits::{CLOCK_TOLERANCE_MS, SCHEDULE_EVERY_MS};
use cairn_meta::state::backups::JobKind;
use cairn_meta::state::command::{
    ChangeSettings, Command, CreateVolume, RestoreVolume, SetTenant, SettingsPatch, TrashVolume, UpdateVolume,
    VolumeRef,
};
use cairn_meta::state::history::{RequestId, SnapshotKind, SnapshotOptions};
use cairn_meta::state::model::{State, Volume};
use cairn_meta::state::policy::tenants::Quotas;
use cairn_meta::state::samples::create_volume;
use cairn_meta::state::schedules::Schedule;
use cairn_meta::state::volumes::reclaim::{Demand, ReclaimPlanner};
use cairn_proto::ids::{Layer, VolumeId};
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use super::actors::meta::Order;
use super::actors::mover::STORE;
use super::actors::{Actor, Input};
use super::clock::true_unix_ms;
use super::faulting::Strike;
use super::nemesis::FaultKind;
use super::options::{Ending, Options};
use super::process::Process;
use super::recovery::LogPosition;
use super::world::{Event, UNTRACKED_ORDER, World};
use crate::checker::history::{End, OpKind, Violation};

pub(super) const MOVERS: u8 = 2;
/// Name of the schedule that takes snapshots of each guest's volume.
const SNAPSHOTS: &str = "minutely";
/// Name of the schedule that backs each guest's volume up.
const BACKUPS: &str = "backups";
/// Prefix of the names of the snapshots that users take with a lifetime.
const EXPIRING: &str = "expiring-";
/// Prefix of the names that a metadata recovery gives to the snapshots that its backup lacks.
const RECOVERED: &str = "recovered-";
/// Tenant of the volumes without a guest, which users delete and restore.
const SPARE_TENANT: &str = "spare";
/// The maximum number of volumes that the quota of `SPARE_TENANT` allows.
const SPARE_VOLUMES: u64 = 3;
/// Time for which a deleted volume stays in the trash, and for which a snapshot with a lifetime stays.
const KEPT: Duration = Duration::from_secs(150);
/// Time by which a deletion may be early. The leader treats clocks that differ by less than this as agreeing, and may
/// use either of them.
const TOLERANCE: Duration = Duration::from_millis(CLOCK_TOLERANCE_MS);
/// The offsets from the true time that a wrong wall clock can get, in seconds. Each exceeds `TOLERANCE`.
const CLOCK_ERRORS_S: [i64; 6] = [-172_800, -3600, -200, 200, 3600, 172_800];
const TURN_INTERVAL: Duration = Duration::from_secs(1);
/// Virtual time in which all due work must be done once the faults have ended. It covers the longest wait for a
/// deletion, the expiry of a mover's lease, the pause after a failed backup, and two periods of a schedule.
const DUE_BOUND: Duration = Duration::from_secs(420);

/// A volume, or one of its snapshots.
type Object = (VolumeId, Option<Layer>);

/// The state of the simulated users and of the checks, in a seed that tests schedules.
pub(super) struct Schedules {
    rng: Rng,
    /// Number of snapshots that the schedule keeps.
    keep: u32,
    /// The only metadata servers whose clocks may be wrong. They are a minority.
    unreliable: Vec<Process>,
    /// Number of volumes and snapshots that users have requested. It makes their names unique.
    requested: u32,
    /// A user's request for an expiring snapshot that has not been committed yet, and the time of that request.
    pending: Option<(JobRequest, Time)>,
    /// When a user first asked to move each volume to the trash, or to take each expiring snapshot. The checks measure
    /// the time until its deletion from then.
    requested_at: BTreeMap<Object, Time>,
    /// The newest state that was checked, in any variant of the scenario.
    pub(super) checked: State,
    position: LogPosition,
    /// For each volume, when its newest scheduled snapshot first appeared in the state.
    snapshot_at: BTreeMap<VolumeId, Time>,
    /// For each backup job, when it first appeared in the state.
    job_at: BTreeMap<u64, Time>,
}

impl Schedules {
    pub(super) fn new(options: &Options) -> Schedules {
        let mut rng = Rng::stream(options.seed, "schedules");
        let first = rng.below(options.metas.into()) as u8;
        Schedules {
            keep: rng.within(1, 3) as u32,
            unreliable: (0..(options.metas - 1) / 2)
                .map(|offset| Process::Meta((first + offset) % options.metas))
                .collect(),
            rng,
            requested: 0,
            pending: None,
            requested_at: BTreeMap::new(),
            checked: State::default(),
            position: LogPosition::default(),
            snapshot_at: BTreeMap::new(),
            job_at: BTreeMap::new(),
        }
    }
}

impl Options {
    /// Configures a seed that tests schedules. It has only temporary faults.
    pub(super) fn use_schedules(&mut self) {
        use FaultKind::*;
        let rng = &mut Rng::stream(self.seed, "schedule-options");
        self.schedules = true;
        self.metas = *rng.pick(&[3, 3, 5]);
        self.nodes = *rng.pick(&[3, 4]);
        self.ending = Ending::Held;
        self.faulty = rng.span(Duration::from_secs(170), Duration::from_secs(260));
        self.ops_max = 400;
        self.faults.interval = Duration::from_secs(*rng.pick(&[4, 10, 25]));
        self.faults.span = Duration::from_secs(*rng.pick(&[1, 4]));
        self.faults.weights = FaultKind::ALL.map(|kind| match kind {
            KillMeta | KillNode | KillClient | PowerAll | Freeze | Isolate | OneWay | SplitMeta | TakeOver => {
                kind.weight()
            }
            _ => 0,
        });
        self.volumes.truncate(2);
        for volume in &mut self.volumes {
            volume.depth = 1;
            volume.think = Duration::from_secs(3);
        }
    }
}

/// Iterates over the snapshots that the schedule `SNAPSHOTS` has taken of `volume`.
fn scheduled(volume: &Volume) -> impl Iterator<Item = Layer> {
    let all = volume.history.snapshots.iter();
    all.filter(|(_, it)| it.kind == SnapshotKind::Live && it.schedule == SNAPSHOTS)
        .map(|(layer, _)| *layer)
}

/// Returns the command that creates a volume without a guest.
fn spare_volume(number: u32) -> Command {
    CreateVolume {
        tenant: SPARE_TENANT.into(),
        ..create_volume(&format!("{SPARE_TENANT}/v{number}"), CHUNK_BYTES)
    }
    .into()
}

/// Returns whether users delete volume `id` with the flag `when_unused`, as a virtualization platform does. The leader
/// may then purge it from the trash early to free quota.
fn is_deleted_when_unused(id: VolumeId) -> bool {
    id.0.is_multiple_of(3)
}

/// Whether a metadata recovery has replaced the snapshots of a volume between these two records. It does so when the
/// volume's holder reports late, and knows of later operations than the devices did.
pub(super) fn has_late_table(before: &Volume, after: &Volume) -> bool {
    before.history.found_revision != after.history.found_revision
}

/// Whether a metadata recovery has found `volume` in the trash. Such a volume has no date for its purge.
pub(super) fn stays_in_trash(volume: &Volume) -> bool {
    volume.trash.is_some_and(|it| it.until_ms.is_none())
}

fn exists(state: &State, (id, layer): Object) -> bool {
    state
        .volumes()
        .get(&id)
        .is_some_and(|volume| layer.is_none_or(|layer| volume.snapshot(layer).is_ok()))
}

impl World {
    pub(super) fn begin_schedules(&mut self) {
        self.schedule.at(self.now(), Event::Schedules);
    }

    /// Takes the next step of a seed that tests schedules, and plans the one after it. A step is a user's request, a
    /// wrong clock, the crash of the leader or a mover, or nothing.
    pub(super) fn schedules_turn(&mut self) -> Result<(), Violation> {
        self.schedule.at(self.now() + TURN_INTERVAL, Event::Schedules);
        if self.options.calendar && self.busy {
            self.skip_if_due();
        }
        // The operator also works after the faults, because a recovery or a clone may have come just before their end.
        let command = match (self.options.calendar, self.options.sets) {
            (true, _) => self.missing_calendar_configuration(),
            (_, true) => self.missing_set_configuration(),
            _ => self.missing_configuration(),
        };
        if let Some(command) = command {
            return self.tell_leader(Order::Command(command));
        }
        if !self.busy || self.recoveries.is_calm {
            return Ok(());
        }
        if self.options.calendar {
            return self.calendar_turn();
        }
        if self.options.sets {
            self.sets_turn();
            return Ok(());
        }
        if let Some((request, _)) = &self.schedules.pending {
            self.tell_leader(Order::Job(request.clone()))?;
        }
        match self.schedules.rng.below(100) {
            0..4 => self.set_wrong_clock(),
            4..6 => self.crash(self.leader_process()),
            6..8 => {
                let mover = self.schedules.rng.below(MOVERS.into()) as u8;
                self.crash(Some(Process::Mover(mover)));
            }
            8..11 => self.request_expiring_snapshot(),
            11..20 => return self.use_trash(),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn leader_process(&self) -> Option<Process> {
        let mut running = self
            .slots
            .range(..Process::OldMeta(0))
            .filter(|(_, slot)| slot.frozen == 0);
        running
            .find(|(_, slot)| matches!(&slot.actor, Some(Actor::Meta(meta)) if meta.is_leader()))
            .map(|(process, _)| *process)
    }

    /// Whether volume `id` is one of those that guests or remote hosts use.
    pub(super) fn has_guest(&self, id: VolumeId) -> bool {
        self.volumes.iter().any(|volume| volume.created.id == id)
    }

    /// Delivers `order` to the leader, if there is one, and ignores the result. The checkers see its effect in the
    /// metadata.
    pub(super) fn tell_leader(&mut self, order: Order) -> Result<(), Violation> {
        self.leader_process().map_or(Ok(()), |leader| {
            self.deliver(leader, Input::Order(UNTRACKED_ORDER, order))
        })
    }

    /// Returns the next command that gives the cluster its trash period or its tenant, or a volume its schedules.
    fn missing_configuration(&self) -> Option<Command> {
        let state = &self.schedules.checked;
        let trash_keep_ms = KEPT.as_millis() as u64;
        if state.settings().trash_keep_ms != trash_keep_ms {
            return Some(
                ChangeSettings {
                    trash_keep_ms: Some(trash_keep_ms),
                    ..ChangeSettings::default()
                }
                .into(),
            );
        }
        // A metadata recovery without a backup recreates the tenant, but not its quota.
        let tenant = state.tenants().get(SPARE_TENANT);
        if tenant.is_none_or(|it| it.quotas.volumes.is_none()) {
            let quotas = Quotas {
                volumes: Some(SPARE_VOLUMES),
                ..Quotas::default()
            };
            let tenant = SetTenant {
                name: SPARE_TENANT.into(),
                create: tenant.is_none(),
                qos: None,
                quotas,
                max_lock_ms: None,
            };
            return Some(tenant.into());
        }
        let mut ids = self.volumes.iter().map(|volume| volume.created.id);
        let id = ids.find(|id| {
            state
                .volumes()
                .get(id)
                .is_some_and(|it| it.attributes.schedules.is_empty())
        })?;
        let schedule = |name: &str, store: Option<&str>| {
            let schedule = Schedule {
                every_ms: *SCHEDULE_EVERY_MS.start(),
                keep: self.schedules.keep,
                store: store.map(String::from),
                ..Schedule::default()
            };
            (name.to_string(), Some(schedule))
        };
        let update = UpdateVolume::new(
            VolumeRef::Id(id),
            SettingsPatch {
                schedules: [schedule(SNAPSHOTS, None), schedule(BACKUPS, Some(STORE))].into(),
                ..Default::default()
            },
        );
        Some(update.into())
    }

    /// Makes the present leader one of the servers whose clocks may be wrong, because its clock matters most. Call it
    /// before any clock is wrong.
    pub(super) fn distrust_leader(&mut self) {
        if let Some(leader) = self
            .leader_process()
            .filter(|it| !self.schedules.unreliable.contains(it))
        {
            self.schedules.unreliable[0] = leader;
        }
    }

    pub(super) fn set_wrong_clock(&mut self) {
        let Schedules { rng, unreliable, .. } = &mut self.schedules;
        let server = *rng.pick(unreliable);
        let error_s = if rng.permille(250) {
            0
        } else {
            *rng.pick(&CLOCK_ERRORS_S)
        };
        if let Some(slot) = self.slots.get_mut(&server) {
            slot.clock.set_wall_error_ms(error_s * 1000);
            self.note(format_args!("the wall clock of {server} is off by {error_s} s"));
            *self.faulting.counts.entry("wrong-clock").or_default() += 1;
        }
    }

    pub(super) fn crash(&mut self, process: Option<Process>) {
        if let Some(process) = process {
            self.kill(process, false);
            let pause = self
                .schedules
                .rng
                .span(Duration::from_millis(100), Duration::from_secs(8));
            self.later(pause, Strike::Restart(process));
        }
    }

    fn request_expiring_snapshot(&mut self) {
        let now = self.now();
        let schedules = &mut self.schedules;
        if schedules.pending.is_none() {
            schedules.requested += 1;
            let volume = schedules.rng.pick(&self.volumes).created.id;
            let details = SnapshotOptions {
                id: RequestId(u128::from(schedules.requested).to_be_bytes()),
                lifetime_ms: Some(KEPT.as_millis() as u64),
                ..SnapshotOptions::default()
            };
            let names = vec![(volume, format!("{EXPIRING}{}", schedules.requested))];
            schedules.pending = Some((JobRequest::Snapshots { names, details }, now));
        }
    }

    /// Takes a volume without a guest one step further: creates it, moves it to the trash, or restores it.
    fn use_trash(&mut self) -> Result<(), Violation> {
        let now = self.now();
        let schedules = &mut self.schedules;
        let has_guest = |id: &VolumeId| self.volumes.iter().any(|volume| volume.created.id == *id);
        let others = Vec::from_iter(schedules.checked.volumes().iter().filter(|(id, _)| !has_guest(id)));
        let command: Command = if (others.len() as u64) < SPARE_VOLUMES {
            schedules.requested += 1;
            spare_volume(schedules.requested)
        } else {
            let (id, volume) = *schedules.rng.pick(&others);
            let selector = VolumeRef::Id(*id);
            match volume.trash {
                None => {
                    // Keep the time of the first request, because an earlier attempt may be the one that gets
                    // committed.
                    schedules.requested_at.entry((*id, None)).or_insert(now);
                    TrashVolume {
                        volume: selector,
                        force: false,
                        when_unused: is_deleted_when_unused(*id),
                        dead: None,
                    }
                    .into()
                }
                Some(_) if schedules.rng.permille(100) => RestoreVolume {
                    volume: selector,
                    name: None,
                }
                .into(),
                Some(_) => return self.reclaim_quota(),
            }
        };
        self.tell_leader(Order::Command(command))
    }

    /// Purges volumes from the trash early to free the quota for one more volume, as the server does when a quota
    /// refuses a creation. The purges are planned on a state that may be out of date.
    fn reclaim_quota(&mut self) -> Result<(), Violation> {
        let planner = ReclaimPlanner {
            demand: &Demand::Command(Box::new(spare_volume(self.schedules.requested + 1))),
            by: None,
            time_ms: true_unix_ms(self.now()),
            planted: self.options.planted,
        };
        let mut purges = planner.plan(&self.schedules.checked).into_iter();
        purges.try_for_each(|purge| self.tell_leader(Order::Command(purge.into())))
    }

    /// Checks what the leader has done, if the metadata server `process` has a newer state than the last one checked.
    pub(super) fn watch_schedules(&mut self, process: Process) -> Result<(), Violation> {
        let Some((position, new)) = self.state_after(process, self.schedules.position) else {
            return Ok(());
        };
        let new = new.clone();
        self.schedules.position = position;
        let old = std::mem::replace(&mut self.schedules.checked, new.clone());
        if old.incarnation() != new.incarnation() {
            self.restart_schedule_checks();
            return Ok(());
        }
        self.check_recovered_objects_stay(&old, &new)?;
        match (self.options.calendar, self.options.sets) {
            (true, _) => self.check_calendar(&old, &new),
            (_, true) => self.check_sets(&old, &new),
            _ => self.check_deletions(&old, &new),
        }
    }

    /// Forgets the expectations that a metadata recovery voids. It cancels all jobs and all purges, so only new ones
    /// count.
    fn restart_schedule_checks(&mut self) {
        self.schedules.requested_at.retain(|(_, layer), _| layer.is_some());
        self.schedules.snapshot_at.clear();
        self.schedules.job_at.clear();
        self.calendar.cancel_expiries();
        self.sets.forget_members();
    }

    /// Checks that the leader deletes neither a snapshot that a metadata recovery has named, nor a volume that it has
    /// found in the trash.
    fn check_recovered_objects_stay(&self, old: &State, new: &State) -> Result<(), Violation> {
        for (id, before) in old.volumes().iter().filter(|_| old.recovery().has_begun) {
            let is_kept = match new.volumes().get(id) {
                None => !stays_in_trash(before) || before.trash.is_some_and(|it| it.when_unused),
                Some(after) if has_late_table(before, after) => true,
                Some(after) => before.history.snapshots.iter().all(|(layer, it)| {
                    let is_recovered = it.kind == SnapshotKind::Live && it.name.starts_with(RECOVERED);
                    !is_recovered || after.snapshot(*layer).is_ok() || self.users.has_deleted(*id, *layer)
                }),
            };
            if !is_kept {
                let message = format!("the recovered volume {id}, or a snapshot of it, is deleted: {before:?}");
                return Err(self.broken("nothing is deleted before its time", message));
            }
        }
        Ok(())
    }

    /// Checks that nothing was deleted too early between the states `old` and `new`.
    fn check_deletions(&mut self, old: &State, new: &State) -> Result<(), Violation> {
        for (id, volume) in old.volumes() {
            if new.volumes().get(id).is_some_and(|after| has_late_table(volume, after)) {
                continue;
            }
            let snapshots = volume
                .history
                .snapshots
                .iter()
                .filter(|(_, it)| it.kind == SnapshotKind::Live && it.name.starts_with(EXPIRING));
            for object in snapshots.map(|(layer, _)| (*id, Some(*layer))).chain([(*id, None)]) {
                if !exists(new, object) {
                    self.check_deletion(object, volume)?;
                }
            }
            let Some(after) = new.volumes().get(id) else { continue };
            if volume.trash.is_some() && after.trash.is_none() {
                self.schedules.requested_at.remove(&(*id, None));
                self.count_for_schedules("restored-from-trash");
            }
            if scheduled(volume).any(|layer| !exists(new, (*id, Some(layer)))) {
                self.count_for_schedules("scheduled-deleted");
                let left = scheduled(after).count();
                if left < self.schedules.keep as usize {
                    let message = format!(
                        "volume {id} has {left} of its {} scheduled snapshots left",
                        self.schedules.keep
                    );
                    return Err(self.broken("nothing is deleted before its time", message));
                }
            }
            if scheduled(after).max() > scheduled(volume).max() {
                self.schedules.snapshot_at.insert(*id, self.schedule.now());
                self.count_timed_work("scheduled-taken", "scheduled-taken-after-recovery");
            }
        }
        for (id, job) in new.backups().open.iter() {
            if let Some(owner) = job.spec.owner
                && !exists(new, (owner, job.snapshot))
                && !job.snapshot.is_some_and(|layer| self.users.has_deleted(owner, layer))
            {
                let message = format!("the snapshot of the open backup job {id} is deleted");
                return Err(self.broken("nothing is deleted before its time", message));
            }
        }
        self.record_new_work(old, new);
        Ok(())
    }

    fn check_deletion(&mut self, object: Object, volume: &Volume) -> Result<(), Violation> {
        // The entry stays, because a metadata recovery may bring a deleted snapshot back, which then expires again.
        let requested_at = self.schedules.requested_at.get(&object).copied();
        let age = requested_at.map(|at| self.now().saturating_since(at));
        if object.1.is_none() && volume.trash.is_some() && is_deleted_when_unused(object.0) {
            self.count_for_schedules("reclaimed");
            return Ok(());
        }
        let is_deletable = object.1.is_some() || volume.trash.is_some();
        if !is_deletable || age.is_none_or(|age| age + TOLERANCE < KEPT) {
            let message = format!("{object:?} of `{}` is deleted after {age:?}, not {KEPT:?}", volume.name);
            return Err(self.broken("nothing is deleted before its time", message));
        }
        self.count_for_schedules(if object.1.is_some() { "expired" } else { "purged" });
        Ok(())
    }

    /// Records when requested snapshots and backup jobs first appear in the state.
    fn record_new_work(&mut self, old: &State, new: &State) {
        let now = self.now();
        let schedules = &mut self.schedules;
        if let Some((JobRequest::Snapshots { names, .. }, requested_at)) = &schedules.pending
            && let (id, name) = &names[0]
            && let Some((layer, _)) = new.volumes().get(id).and_then(|it| it.history.named(name))
        {
            schedules.requested_at.insert((*id, Some(layer)), *requested_at);
            schedules.pending = None;
        }
        for id in new.backups().open.keys() {
            schedules.job_at.entry(*id).or_insert(now);
        }
        if new
            .backups()
            .ended
            .keys()
            .any(|id| !old.backups().ended.contains_key(id))
        {
            self.count_for_schedules("jobs-ended");
        }
    }

    pub(super) fn count_for_schedules(&mut self, name: &'static str) {
        *self.users.counts.entry(name).or_default() += 1;
    }

    /// Counts `name`, and also `after_recovery` if the metadata has been recovered.
    pub(super) fn count_timed_work(&mut self, name: &'static str, after_recovery: &'static str) {
        self.count_for_schedules(name);
        if self.schedules.checked.recovery().has_begun {
            self.count_for_schedules(after_recovery);
        }
    }

    /// Corrects all clocks, and checks that everything that is due gets done.
    pub(super) fn finish_schedules(&mut self) -> Result<(), Violation> {
        if !self.options.schedules {
            return Ok(());
        }
        self.slots.values_mut().for_each(|slot| slot.clock.set_wall_error_ms(0));
        // Kill a mover after all other faults, to test that its leases expire. A change of leader ends all leases, so
        // during the faults it could hide a lease that never expires.
        self.crash(Some(Process::Mover(0)));
        if self.options.calendar {
            return self.finish_calendar();
        }
        if self.options.sets {
            return self.finish_sets();
        }
        self.await_promise(
            "a due job runs in the end",
            DUE_BOUND,
            Duration::from_secs(5),
            World::overdue_work,
        )
    }

    /// Describes a snapshot, backup or deletion that is due and has not happened.
    fn overdue_work(&self) -> Option<String> {
        let Schedules {
            checked: state,
            snapshot_at,
            job_at,
            keep,
            ..
        } = &self.schedules;
        // Ignore deadlines beyond this horizon. While no majority of clocks agrees, the leader starts a retention
        // period at the latest clock reading, which may be days ahead.
        let horizon_ms = true_unix_ms(self.now() + KEPT + TOLERANCE);
        let is_due = |end_ms: Option<u64>| end_ms.is_some_and(|end_ms| end_ms <= horizon_ms);
        for (id, volume) in state.volumes() {
            if is_due(volume.trash.and_then(|trash| trash.until_ms)) {
                return Some(format!("volume {id} is still in the trash"));
            }
            if let Some(snapshot) = volume
                .history
                .snapshots
                .values()
                .find(|it| it.kind == SnapshotKind::Live && is_due(it.expires_ms) && !it.may_have_clones)
            {
                return Some(format!("snapshot `{}` of volume {id} has not expired", snapshot.name));
            }
            if !self.has_guest(*id) {
                continue;
            }
            let writes = self.history.ops().iter().filter(|op| {
                op.volume == *id && op.kind == OpKind::Write && matches!(op.ended, Some((.., End::Done { .. })))
            });
            let written_at = writes.map(|op| op.called.1).max().unwrap_or(Time::ZERO);
            if snapshot_at.get(id).is_none_or(|at| *at < written_at) {
                return Some(format!("volume {id} has no scheduled snapshot since its last write"));
            }
            // Schedules don't delete a snapshot of which a metadata recovery may have missed a clone.
            let deletable = scheduled(volume).filter(|layer| !volume.history.snapshots[layer].may_have_clones);
            if deletable.count() > *keep as usize {
                return Some(format!("volume {id} has more than {keep} scheduled snapshots"));
            }
            let mut backups = state.backups().ended.iter().filter(|(_, job)| {
                job.spec.kind == JobKind::Backup
                    && job.spec.owner == Some(*id)
                    && job.end.as_ref().is_some_and(|end| end.failure.is_none())
            });
            if !backups.any(|(job, _)| job_at.get(job).is_some_and(|at| *at >= written_at)) {
                return Some(format!(
                    "volume {id} has no backup since its last write; open: {:?}",
                    state.backups().open
                ));
            }
        }
        None
    }
}
