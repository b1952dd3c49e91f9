//! Seeds about schedules with a start time, and about retention by age and by day, week and month.
//!
//! The true time skips from one *stop* to the next, so that minutes of simulation cover the days around a change of
//! daylight saving time. Some stops are inside the schedules' window, and the others just outside. The faults are those
//! of `schedules.rs`, including the wrong clocks. The movers' results go into real catalogs, and so through
//! production's retention. The promises, by the true time:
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
use cairn_meta::state::model::State;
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
use super::schedules::MOVERS;
use super::world::World;
use crate::checker::history::Violation;

/// Name of the schedule that backs all volumes up.
pub(super) const BACKUPS: &str = "nightly-backups";
/// Name of the schedule that takes snapshots of all volumes.
const SNAPSHOTS: &str = "nightly-snapshots";
/// Number of days that the stops cover.
const DAYS: u64 = 16;
/// Time in milliseconds for which the backups of a deleted volume stay.
const DELETED_KEPT_MS: u64 = 2 * DAY;
const VERIFY_EVERY_MS: u64 = 3 * DAY;
/// Virtual time spent at a stop inside the window, and at one outside.
const STAY: (Duration, Duration) = (Duration::from_secs(12), Duration::from_secs(3));
/// Virtual time in which the work of one stop must be done: a mover's lease, a failed snapshot's timeout and its pause.
const WORK_BOUND: Duration = Duration::from_secs(300);

/// The users and checkers of a seed about the calendar.
pub(super) struct Calendar {
    rng: Rng,
    /// The settings of the backup schedule. Those of the snapshot schedule differ only in `keep`.
    rules: Rules,
    /// The stops that are still to come, as Unix times in milliseconds.
    stops: VecDeque<u64>,
    /// Virtual time at which the next stop is due.
    leave_at: Time,
    /// Total time in milliseconds that was skipped, at first that up to the seed's date.
    pub(super) skipped_ms: u64,
    /// The true times at which the cluster has run. The last range has no end.
    visited: Vec<Range<u64>>,
    /// Number of volumes that users have requested. It makes their names unique.
    requested: u32,
    /// The newest state that was checked, with its log index.
    checked: (u64, State),
    /// The contents of the store.
    catalogs: BTreeMap<VolumeId, Catalog>,
    /// For each purged volume, the Unix time in milliseconds at which its time in the trash ended.
    purged_ms: BTreeMap<VolumeId, u64>,
}

impl Calendar {
    pub(super) fn new(seed: u64) -> Calendar {
        let mut rng = Rng::stream(seed, "calendar");
        let rules = Rules {
            change: *rng.pick(&CHANGES),
            // Most of these are skipped or repeated in some zone.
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
            checked: Default::default(),
            catalogs: BTreeMap::new(),
            purged_ms: BTreeMap::new(),
        }
    }

    /// Returns whether the start time lies inside an hour that the seed's change of the clocks repeats.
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

/// Returns the stops of the days around the change: for each day one inside the window, and often one outside.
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
    /// Configures a seed about the calendar.
    pub(super) fn use_calendar(&mut self) {
        self.use_schedules();
        self.calendar = true;
        // The faults must last as long as the movers fail jobs.
        self.ops_max = 2000;
    }
}

impl World {
    /// Returns the true Unix time in milliseconds.
    fn calendar_ms(&self) -> u64 {
        true_unix_ms(self.now()) + self.calendar.skipped_ms
    }

    /// Advances the true time and all wall clocks to `unix_ms`, unless that has passed.
    fn skip_to(&mut self, unix_ms: u64) {
        let now_ms = self.calendar_ms();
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

    /// Goes to the next stop if it is time, lets users do one thing, and perhaps injects a fault.
    pub(super) fn calendar_turn(&mut self) -> Result<(), Violation> {
        if self.now() >= self.calendar.leave_at
            && let Some(stop_ms) = self.calendar.stops.pop_front()
        {
            self.skip_to(stop_ms);
        }
        if self.calendar.checked.1.cluster_schedules().is_empty() {
            self.distrust_leader();
            return self.tell_leader(Order::Command(self.calendar.set_schedules()));
        }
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
        let calendar = &mut self.calendar;
        let has_guest = |id: &VolumeId| self.volumes.iter().any(|volume| volume.created.id == *id);
        let spares = Vec::from_iter(calendar.checked.1.volumes().keys().filter(|id| !has_guest(id)));
        let command: Command = if spares.len() < 2 {
            calendar.requested += 1;
            create_volume(&format!("spare-{}", calendar.requested), CHUNK_BYTES).into()
        } else if calendar.catalogs.contains_key(spares[1]) {
            // The first spare volume stays idle to the end, and must keep its only backup.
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

    /// Visits the remaining stops without faults, and then two that are so late that all ages have passed. Checks at
    /// each that its work gets done. The clocks must be correct.
    pub(super) fn finish_calendar(&mut self) -> Result<(), Violation> {
        const PROMISE: &str = "a due job runs in the end";
        let poll = Duration::from_secs(1);
        // Runs that were requested before the faults ended may still get a wrong timestamp.
        self.pass(STAY.0)?;
        let rules = self.calendar.rules;
        while let Some(stop_ms) = self.calendar.stops.pop_front() {
            self.skip_to(stop_ms);
            self.pass(STAY.1)?;
            self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_run)?;
        }
        // The first of them ends all stays in the trash, and the second the time of those volumes' backups.
        for _ in 0..2 {
            self.skip_to(rules.start_of(rules.day_of(self.calendar_ms()) + 10) + MINUTE);
            self.pass(STAY.1)?;
            self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_run)?;
        }
        self.await_promise(PROMISE, WORK_BOUND, poll, World::missing_upkeep)
    }
}
