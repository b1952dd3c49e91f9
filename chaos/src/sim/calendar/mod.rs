//! Seeds that test schedules with a start time, and retention by age and by day, week and month.
//!
//! To cover the days around a change of daylight saving time in minutes of simulation, the true time skips from one
//! chosen date and time (a *stop*) to the next. Some stops are inside the window in which the schedules may start, and
//! the others just outside. The faults are those of `schedules.rs`, including wrong wall clocks. The movers' results go
//! into real backup catalogs, so the production code applies the retention rules. Measured by the true time, the seeds
//! check:
//!
//! 1. A run starts only in its window, and once in each.
//! 2. Nothing is deleted that a retention rule keeps.
//! 3. Once everything has healed, each window has its runs, and all that has expired is deleted.

mod checks;
mod oracle;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use cairn_backup::Catalog;
use cairn_meta::state::command::{ChangeSchedules, Command, TrashVolume, VolumeRef};
use cairn_meta::state::samples::create_volume;
use cairn_meta::state::schedules::{ClusterSchedule, Schedule, ScheduleOptions, Selector, StartWindow};
use cairn_proto::ids::VolumeId;
use cairn_proto::limits::CHUNK_BYTES;
use cairn_proto::time::Time;
use cairn_testkit::rng::Rng;

use self::oracle::{CHANGES, DAY, HOUR, MINUTE, Rules};
use super::actors::meta::Order;
use super::actors::mover::STORE;
use super::clock::true_unix_ms;
use super::options::Options;
use super::process::Process;
use super::schedules::{MOVERS, stays_in_trash};
use super::world::World;
use crate::checker::history::Violation;

/// Name of the schedule that backs all volumes up.
pub(super) const BACKUPS: &str = "nightly-backups";
/// Name of the schedule that takes snapshots of all volumes.
const SNAPSHOTS: &str = "nightly-snapshots";
/// Number of consecutive days that a seed visits around the change of daylight saving time.
const DAYS: u64 = 16;
/// Time in milliseconds for which the backups of a deleted volume stay.
const DELETED_KEPT_MS: u64 = 2 * DAY;
const VERIFY_EVERY_MS: u64 = 3 * DAY;
/// Virtual time that the simulation runs after each skip of the date: if the schedules' window is open then, and if it
/// is closed.
const STAY: (Duration, Duration) = (Duration::from_secs(12), Duration::from_secs(3));
/// Virtual time in which the work that is due after a skip of the date must be done. It covers the expiry of a mover's
/// lease, the timeout of a failed snapshot, and the pause before its retry.
const WORK_BOUND: Duration = Duration::from_secs(300);

/// The state of the simulated users and of the checks, in a seed that tests calendar schedules.
pub(super) struct Calendar {
    rng: Rng,
    /// The settings of the backup schedule. Those of the snapshot schedule differ only in `keep`.
    rules: Rules,
    /// The dates to which the true time has yet to skip (the stops), as Unix times in milliseconds.
    stops: VecDeque<u64>,
    /// Virtual time at which the true time skips to the next entry of `stops`.
    leave_at: Time,
    /// Total time in milliseconds by which the true time has skipped ahead. It starts as the offset to the seed's first
    /// date.
    pub(super) skipped_ms: u64,
    /// The periods of true time that were simulated and not skipped, as Unix times in milliseconds. The last one has no
    /// end.
    visited: Vec<Range<u64>>,
    /// Number of volumes that users have requested. It makes their names unique.
    requested: u32,
    /// The catalog of each volume's backups in the simulated backup store.
    catalogs: BTreeMap<VolumeId, Catalog>,
    /// For each purged volume, the Unix time in milliseconds at which its time in the trash ended.
    purged_ms: BTreeMap<VolumeId, u64>,
    /// Like `purged_ms`, for the volumes that were purged before a metadata recovery. Their backups no longer expire.
    formerly_purged_ms: BTreeMap<VolumeId, u64>,
}

impl Calendar {
    pub(super) fn new(seed: u64) -> Calendar {
        let mut rng = Rng::stream(seed, "calendar");
        let rules = Rules {
            change: *rng.pick(&CHANGES),
            // Most of these start times fall into an hour that daylight saving time skips or repeats in some zone.
            minute: *rng.pick(&[0, 90, 120, 150, 150, 23 * 60 + 45]),
            window_ms: *rng.pick(&[20 * MINUTE, 20 * MINUTE, 4 * HOUR]),
            keep: rng.below(3) as u32,
            within_ms: *rng.pick(&[HOUR, DAY + HOUR, 3 * DAY]),
            periods: *rng.pick(&[[0, 0, 0], [0, 0, 0], [2, 0, 0], [1, 2, 0], [0, 3, 0], [3, 2, 2]]),
        };
        let stops = stops(&rules, &mut rng);
        let first_ms = stops[0] - HOUR;
        Calendar {
            stops,
            rng,
            rules,
            leave_at: Time::ZERO,
            skipped_ms: first_ms - true_unix_ms(Time::ZERO),
            visited: std::iter::once(first_ms..u64::MAX).collect(),
            requested: 0,
            catalogs: BTreeMap::new(),
            purged_ms: BTreeMap::new(),
            formerly_purged_ms: BTreeMap::new(),
        }
    }

    /// Records a metadata recovery, which cancels the pending expiries of the backups of deleted volumes.
    pub(super) fn cancel_expiries(&mut self) {
        self.formerly_purged_ms.append(&mut self.purged_ms);
    }

    /// Returns whether the schedules' start time occurs twice on the day on which the seed's zone turns its clocks
    /// back.
    pub(super) fn repeats_start(&self) -> bool {
        let change_ms = self.rules.change.unix_ms;
        let day = self.rules.day_of(change_ms - 1);
        let start_ms = self.rules.start_of(day);
        start_ms + HOUR > change_ms && self.rules.start_of(day + 1) > start_ms + DAY
    }

    /// Returns whether age is the rule that keeps the most backups.
    pub(super) fn keeps_by_age(&self) -> bool {
        self.rules.within_ms > 2 * DAY && self.rules.periods[0] < 3
    }

    fn rules_of(&self, schedule: &str) -> Rules {
        let keep = if schedule == BACKUPS { self.rules.keep } else { 0 };
        Rules { keep, ..self.rules }
    }

    fn set_schedules(&self) -> Command {
        let schedule = |name: &str| {
            let rules = self.rules_of(name);
            let store = (name == BACKUPS).then(|| STORE.to_string());
            let options = ScheduleOptions {
                window: Some(StartWindow {
                    minute: rules.minute as u16,
                    weekday: None,
                    length_ms: rules.window_ms,
                }),
                time_zone: rules.change.zone.to_string(),
                keep_within_ms: Some(rules.within_ms),
                keep_daily: rules.periods[0],
                keep_weekly: rules.periods[1],
                keep_monthly: rules.periods[2],
                verify_every_ms: store.as_ref().map(|_| VERIFY_EVERY_MS),
                expire_deleted_ms: store.as_ref().map(|_| DELETED_KEPT_MS),
                ..ScheduleOptions::default()
            };
            let schedule = Schedule {
                every_ms: DAY,
                keep: rules.keep,
                store,
                options,
                ..Schedule::default()
            };
            let selector = Selector::All;
            (name.to_string(), Some(ClusterSchedule { selector, schedule }))
        };
        let schedules = [BACKUPS, SNAPSHOTS].map(schedule).into();
        ChangeSchedules { schedules }.into()
    }
}

/// Returns the Unix times in milliseconds to which the seed skips: three around the change of daylight saving time, and
/// for each day one inside the schedules' window and often one just before or after it.
fn stops(rules: &Rules, rng: &mut Rng) -> VecDeque<u64> {
    let change_ms = rules.change.unix_ms;
    let first_day = rules.day_of(change_ms) - rng.within(2, DAYS - 2);
    let mut stops = vec![change_ms - 10 * MINUTE, change_ms + 5 * MINUTE, change_ms + 35 * MINUTE];
    for start_ms in (first_day..first_day + DAYS).map(|day| rules.start_of(day)) {
        let end_ms = start_ms + rules.window_ms;
        stops.push(*rng.pick(&[start_ms + 2 * MINUTE, end_ms - 10 * MINUTE]));
        let others = [
            start_ms - 50 * MINUTE,
            start_ms - 10 * MINUTE,
            end_ms + 2 * MINUTE,
            start_ms + HOUR + 5 * MINUTE,
        ];
        let other = *rng.pick(&others);
        stops.extend(rng.permille(700).then_some(other));
    }
    stops.sort_unstable();
    stops.into()
}

impl Options {
    /// Configures a seed that tests calendar schedules.
    pub(super) fn use_calendar(&mut self) {
        self.use_schedules();
        self.calendar = true;
        // The phase with faults ends early at `ops_max` operations. Raise the limit, so that it covers most stops.
        self.ops_max = 2000;
    }
}

impl World {
    /// Returns the true Unix time in milliseconds.
    pub(super) fn true_ms(&self) -> u64 {
        true_unix_ms(self.now())
            + if self.options.calendar {
                self.calendar.skipped_ms
            } else {
                0
            }
    }

    /// Advances the true time and all wall clocks to `unix_ms`, unless that has passed.
    fn skip_to(&mut self, unix_ms: u64) {
        let now_ms = self.true_ms();
        let skip_ms = unix_ms.saturating_sub(now_ms);
        self.slots
            .values_mut()
            .for_each(|slot| slot.clock.skip_wall_ms(skip_ms));
        let calendar = &mut self.calendar;
        calendar.skipped_ms += skip_ms;
        if let Some(last) = calendar.visited.last_mut() {
            last.end = now_ms;
        }
        calendar.visited.push(now_ms + skip_ms..u64::MAX);
        let is_open = calendar.rules.is_open(now_ms + skip_ms);
        self.calendar.leave_at = self.now() + if is_open { STAY.0 } else { STAY.1 };
        let time = cairn_proto::units::utc(now_ms + skip_ms);
        self.note(format_args!(
            "the true time skips to {time}; the window is open: {is_open}"
        ));
    }

    /// Skips to the next date if that is due.
    pub(super) fn skip_if_due(&mut self) {
        if self.now() >= self.calendar.leave_at
            && let Some(stop_ms) = self.calendar.stops.pop_front()
        {
            self.skip_to(stop_ms);
        }
    }

    /// Returns the command that sets the schedules up, if they are missing.
    pub(super) fn missing_calendar_configuration(&mut self) -> Option<Command> {
        if !self.schedules.checked.cluster_schedules().is_empty() {
            return None;
        }
        if !self.faulting.counts.contains_key("wrong-clock") {
            self.distrust_leader();
        }
        Some(self.calendar.set_schedules())
    }

    /// May inject a fault, or create or delete a volume.
    pub(super) fn calendar_turn(&mut self) -> Result<(), Violation> {
        match self.calendar.rng.below(100) {
            0..12 => self.set_wrong_clock(),
            12..13 => self.crash(self.leader_process()),
            13..14 => {
                let mover = self.calendar.rng.below(MOVERS.into()) as u8;
                self.crash(Some(Process::Mover(mover)));
            }
            14..22 => return self.replace_spare_volume(),
            _ => {}
        }
        Ok(())
    }

    /// Creates a volume without a guest, or deletes one that has a backup.
    fn replace_spare_volume(&mut self) -> Result<(), Violation> {
        let volumes = self.schedules.checked.volumes().iter();
        let spares = volumes.filter(|(id, it)| !self.has_guest(**id) && !stays_in_trash(it));
        let spares = Vec::from_iter(spares.map(|(id, _)| id));
        let calendar = &mut self.calendar;
        let command: Command = if spares.len() < 2 {
            calendar.requested += 1;
            create_volume(&format!("spare-{}", calendar.requested), CHUNK_BYTES).into()
        } else if calendar.catalogs.contains_key(spares[1]) {
            // Delete only the second volume without a guest. The first stays idle to the end, to test that its only
            // backup is kept.
            TrashVolume {
                volume: VolumeRef::Id(*spares[1]),
                force: false,
                when_unused: false,
                dead: None,
            }
            .into()
        } else {
            return Ok(());
        };
        self.tell_leader(Order::Command(command))
    }

    /// Skips to the remaining dates without faults, and then twice by ten more days, so that all retention periods
    /// pass. Checks after each skip that the due work gets done. All clocks must have been corrected before.
    pub(super) fn finish_calendar(&mut self) -> Result<(), Violation> {
        const PROMISE: &str = "a due job runs in the end";
        let poll = Duration::from_secs(1);
        // Let the runs finish that were requested before the faults ended, because they may still get a wrong
        // timestamp.
        self.pass(STAY.0)?;
        let rules = self.calendar.rules;
        while let Some(stop_ms) = self.calendar.stops.pop_front() {
            self.skip_to(stop_ms);
            self.pass(STAY.1)?;
            self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_run)?;
        }
        // After the first of these skips, all volumes in the trash must be purged. After the second, their backups must
        // expire.
        for _ in 0..2 {
            self.skip_to(rules.start_of(rules.day_of(self.true_ms()) + 10) + MINUTE);
            self.pass(STAY.1)?;
            self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_run)?;
        }
        self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_upkeep)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::swarm::Scenario;
    use crate::sim::trace::{Keep, Trace};

    #[test]
    fn movers_fail_no_job_after_a_phase_of_faults_that_has_ended_early() -> Result<(), Violation> {
        if !cairn_testkit::runs_long_tests() {
            return Ok(());
        }
        let options = Options {
            ops_max: 5,
            ..Options::new(1, &Scenario::Calendar.with(&[]))
        };
        let planned_end = Time::ZERO + options.faulty;
        let mut world = World::new(options, Trace::new(Keep::Hash));
        world.set_up()?;
        world.load()?;
        world.heal()?;
        world.complete()?;
        let ended_jobs = |world: &World| world.schedules.checked.backups().ended.clone();
        let earlier = ended_jobs(&world);
        while world.now() < planned_end {
            world.skip_if_due();
            world.pass(STAY.1)?;
        }
        let mut later = Vec::from_iter(ended_jobs(&world).iter().map(|(id, job)| (*id, job.end.clone())));
        later.retain(|(id, _)| !earlier.contains_key(id));
        assert!(later.len() >= 20, "too few jobs to show anything: {later:?}");
        later.retain(|(_, end)| end.as_ref().is_some_and(|it| it.failure.is_some()));
        assert!(later.is_empty(), "{later:?}");
        Ok(())
    }
}
