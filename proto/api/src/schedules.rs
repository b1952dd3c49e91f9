//! Display text of schedules, and the retention rules that the leader sends to movers.

use cairn_calendar::{DAY_MS, HOUR_MS, MINUTE_MS, TimeRules};

use crate::admin::Schedule;
use crate::internal::JobRetention;

impl Schedule {
    /// Describes when the schedule runs, such as `every 1d at 02:00 Europe/Berlin, within 4h`.
    pub fn describe_timing(&self) -> String {
        let mut text = format!("every {}", duration(self.every_ms));
        if let Some(weekday) = &self.weekday {
            text += &format!(" on {weekday}");
        }
        if let Some(at) = &self.at {
            text += &format!(" at {at} {}", self.time_zone.as_deref().unwrap_or("UTC"));
        }
        if let Some(window_ms) = self.window_ms {
            text += &format!(", within {}", duration(window_ms));
        }
        if let Some(group_by) = &self.group_by {
            text += &format!(", sets by {group_by}");
        }
        text
    }

    /// Describes what the schedule keeps, such as `last 3, all of 2d, 7 daily`.
    pub fn describe_retention(&self) -> String {
        let mut rules = Vec::new();
        rules.extend((self.keep > 0).then(|| format!("last {}", self.keep)));
        rules.extend(self.keep_within_ms.map(|ms| format!("all of {}", duration(ms))));
        for (count, unit) in [
            (self.keep_daily, "daily"),
            (self.keep_weekly, "weekly"),
            (self.keep_monthly, "monthly"),
        ] {
            rules.extend((count > 0).then(|| format!("{count} {unit}")));
        }
        let zone = self.time_zone.as_ref().filter(|_| self.at.is_none());
        rules.join(", ") + &zone.map_or(String::new(), |zone| format!(" ({zone})"))
    }
}

/// Formats `ms` in the largest unit that divides it.
pub fn duration(ms: u64) -> String {
    let units = [("d", DAY_MS), ("h", HOUR_MS), ("m", MINUTE_MS), ("s", 1000)];
    let unit = units.into_iter().find(|(_, each)| ms.is_multiple_of(*each));
    let (unit, each) = unit.unwrap_or(("ms", 1));
    format!("{}{unit}", ms / each)
}

impl From<TimeRules> for JobRetention {
    fn from(rules: TimeRules) -> JobRetention {
        JobRetention {
            within_ms: rules.within_ms,
            daily: rules.daily,
            weekly: rules.weekly,
            monthly: rules.monthly,
            time_zone: rules.time_zone,
            every_ms: rules.every_ms,
            start_ms: rules.start_ms,
            now_unix_ms: rules.now_ms,
            drop_all: false,
        }
    }
}

impl JobRetention {
    /// Returns the rules by which the job keeps backups in addition to the newest ones.
    pub fn time_rules(&self) -> TimeRules {
        TimeRules {
            within_ms: self.within_ms,
            daily: self.daily,
            weekly: self.weekly,
            monthly: self.monthly,
            time_zone: self.time_zone.clone(),
            every_ms: self.every_ms,
            start_ms: self.start_ms,
            now_ms: self.now_unix_ms,
            ..TimeRules::default()
        }
    }
}
