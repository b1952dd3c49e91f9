//! Validates schedules. The checks run in the state machine, so they never look a time zone up (rule SC1).

use cairn_calendar::{DAY_MS, HOUR_MS, MINUTE_MS, WEEK_MS};

use super::{ClusterSchedule, Schedule, Selector, StartWindow};
use crate::limits::{
    SCHEDULE_AGE_MS, SCHEDULE_BACKUPS_MAX, SCHEDULE_EVERY_MS, SCHEDULE_KEEP_MAX, SCHEDULE_NAME_BYTES_MAX,
    TIME_ZONE_BYTES_MAX,
};
use crate::state::access::principals::check_name;
use crate::state::backups::check_store_name;
use crate::state::history::check_lock_length;
use crate::state::sets::GroupBy;
use crate::state::volumes::labels::{check_label, check_text};
use crate::state::{Refusal, invalid};

fn require(condition: bool, message: &str) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(invalid(message)) }
}

/// Checks that the schedules `new` of one volume keep at most `SCHEDULE_BACKUPS_MAX` backups in each store, or no more
/// than the schedules `old` that they replace. All backups of a series share one catalog, which has a limit.
pub(in crate::state) fn check_backups_fit(old: &[&Schedule], new: &[&Schedule]) -> Result<(), Refusal> {
    for store in new.iter().filter_map(|it| it.store.as_ref()) {
        let kept = |all: &[&Schedule]| {
            let in_store = all.iter().filter(|it| it.store.as_ref() == Some(store));
            in_store.map(|it| it.max_retained()).fold(0, u32::saturating_add)
        };
        if kept(new) > kept(old).max(SCHEDULE_BACKUPS_MAX) {
            let message = format!(
                "the schedules of a volume would keep up to {} backups in store `{store}`, but the limit is \
                 {SCHEDULE_BACKUPS_MAX}: keep fewer",
                kept(new)
            );
            return Err(Refusal::new(cairn_api::Code::TooMany, message));
        }
    }
    Ok(())
}

impl ClusterSchedule {
    pub(super) fn check(&self, name: &str) -> Result<(), Refusal> {
        match &self.selector {
            Selector::Label { key, value } => check_label(key, value)?,
            Selector::Metadata => {
                require(
                    self.schedule.store.is_some(),
                    "the cluster metadata can only be backed up, not snapshotted: specify --to STORE",
                )?;
                require(
                    self.schedule.options.expire_deleted_ms.is_none(),
                    "the cluster metadata is never deleted: remove --expire-deleted",
                )?;
                require(
                    self.schedule.options.group_by.is_none(),
                    "the cluster metadata belongs to no VM: remove --group-by",
                )?;
            }
            Selector::All => {}
        }
        self.schedule.check(name)
    }
}

impl Schedule {
    /// Returns the number of snapshots or backups that the retention rules can select at once.
    fn max_retained(&self) -> u32 {
        let options = &self.options;
        let young = options
            .keep_within_ms
            .map_or(0, |ms| ms.div_ceil(self.every_ms.max(1)).saturating_add(1));
        let newest = self.keep.max(young.try_into().unwrap_or(u32::MAX));
        let periods = [options.keep_daily, options.keep_weekly, options.keep_monthly];
        periods.into_iter().fold(newest, u32::saturating_add)
    }

    /// Returns the maximum number of snapshots that the schedule can have at once. Locked snapshots may exceed those
    /// that the retention rules select.
    pub(in crate::state) fn max_snapshots(&self) -> u32 {
        let locked = self.lock_ms.unwrap_or(0).div_ceil(self.every_ms.max(1));
        self.max_retained().max(locked.try_into().unwrap_or(u32::MAX))
    }

    pub(in crate::state) fn check(&self, name: &str) -> Result<(), Refusal> {
        check_name(name, "schedule", SCHEDULE_NAME_BYTES_MAX)?;
        self.lock_ms.map_or(Ok(()), check_lock_length)?;
        let retained = self.max_retained();
        if self.max_snapshots() > retained.max(SCHEDULE_KEEP_MAX) {
            return Err(invalid(format!(
                "schedule `{name}` would keep {} locked snapshots, but the limit is {SCHEDULE_KEEP_MAX}: use a \
                 longer interval or a shorter lock duration",
                self.max_snapshots()
            )));
        }
        let (most, what) = match &self.store {
            Some(_) if self.lock_ms.is_some() => {
                let message = "a schedule can't lock backups: set `lock` for the store, in the movers' configuration";
                return Err(invalid(message));
            }
            Some(store) => check_store_name(store).map(|()| (SCHEDULE_BACKUPS_MAX, "backups"))?,
            None => (SCHEDULE_KEEP_MAX, "snapshots"),
        };
        if !SCHEDULE_EVERY_MS.contains(&self.every_ms) || retained == 0 || self.keep > most {
            return Err(invalid(format!(
                "schedule `{name}` must have an interval of 1m to 366d and keep 1 to {most} {what}"
            )));
        }
        if retained > most {
            return Err(invalid(format!(
                "schedule `{name}` would keep up to {retained} {what}, but the limit is {most}: use a longer \
                 interval, or keep fewer"
            )));
        }
        self.check_options()
    }

    fn check_options(&self) -> Result<(), Refusal> {
        let options = &self.options;
        check_text(&options.time_zone, "a time zone", TIME_ZONE_BYTES_MAX)?;
        let mut ages = options.keep_within_ms.iter().chain(&options.expire_deleted_ms);
        require(
            ages.all(|ms| SCHEDULE_AGE_MS.contains(ms)),
            "--keep-within and --expire-deleted must be between 1m and 100 years",
        )?;
        require(
            options.verify_every_ms.is_none_or(|ms| SCHEDULE_EVERY_MS.contains(&ms)),
            "--verify-every must be between 1m and 366d",
        )?;
        require(
            self.store.is_some() || options.verify_every_ms.or(options.expire_deleted_ms).is_none(),
            "--verify-every and --expire-deleted apply only to backups: specify --to STORE",
        )?;
        require(
            self.store.is_some() || options.group_by.is_none(),
            "--group-by applies only to backups: specify --to STORE",
        )?;
        if let Some(GroupBy::Label(key)) = &options.group_by {
            check_label(key, "")?;
        }
        options.window.map_or(Ok(()), |window| window.check(self.every_ms))
    }
}

impl StartWindow {
    fn check(&self, every_ms: u64) -> Result<(), Refusal> {
        require(
            u64::from(self.minute) * MINUTE_MS < DAY_MS && self.weekday.is_none_or(|day| day < 7),
            "the start time of a schedule must be between 00:00 and 23:59, on a day from Monday to Sunday",
        )?;
        require(
            every_ms.is_multiple_of(DAY_MS) || (every_ms.is_multiple_of(HOUR_MS) && DAY_MS.is_multiple_of(every_ms)),
            "with --at, the interval must be a number of days, or 1h, 2h, 3h, 4h, 6h, 8h or 12h",
        )?;
        require(
            self.weekday.is_none() || every_ms.is_multiple_of(WEEK_MS),
            "with --on, the interval must be a number of weeks, such as 7d or 14d",
        )?;
        require(
            (MINUTE_MS..=every_ms).contains(&self.length_ms),
            "--window must be at least 1m, and at most the interval",
        )
    }
}
