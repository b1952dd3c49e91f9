//! Conversions between the records of schedules and their gRPC messages.

use cairn_api::admin;
use cairn_api::names::METADATA;
use cairn_calendar::{WEEK_MS, Zone};

use crate::convert::invalid;
use crate::limits::{PAGE_MAX, SCHEDULE_WINDOW_MS};

use crate::state::backups::tenant_of;
use crate::state::schedules::{ClusterSchedule, Schedule, ScheduleOptions, Selector, StartWindow};
use crate::state::{Refusal, State};

const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
/// The day on which a weekly schedule runs unless it names one.
const SUNDAY: u8 = 6;

/// Builds the API message for a schedule, without the volumes that it applies to.
pub fn to_schedule(name: &str, schedule: &Schedule) -> admin::Schedule {
    let options = &schedule.options;
    let weekday = options.window.and_then(|it| WEEKDAYS.get(usize::from(it.weekday?)));
    admin::Schedule {
        name: name.to_string(),
        every_ms: schedule.every_ms,
        keep: schedule.keep,
        lock_ms: schedule.lock_ms,
        freeze: schedule.freeze,
        store: schedule.store.clone(),
        at: options
            .window
            .map(|it| format!("{:02}:{:02}", it.minute / 60, it.minute % 60)),
        weekday: weekday.map(|day| day[..3].to_string()),
        time_zone: Some(options.time_zone.clone()).filter(|name| !name.is_empty()),
        window_ms: options.window.map(|it| it.length_ms),
        keep_within_ms: options.keep_within_ms,
        keep_daily: options.keep_daily,
        keep_weekly: options.keep_weekly,
        keep_monthly: options.keep_monthly,
        verify_every_ms: options.verify_every_ms,
        expire_deleted_ms: options.expire_deleted_ms,
        group_by: options.group_by.as_ref().map(ToString::to_string),
        ..Default::default()
    }
}

/// Builds the API message for a schedule of the cluster.
pub fn to_cluster_schedule(name: &str, shared: &ClusterSchedule) -> admin::Schedule {
    let mut message = to_schedule(name, &shared.schedule);
    match &shared.selector {
        Selector::Metadata => message.volume = Some(METADATA.to_string()),
        Selector::Label { key, value } => message.label = Some(format!("{key}={value}")),
        Selector::All => message.all = true,
    }
    message
}

/// Lists the schedules of the cluster, and the first pending expiries of deleted volumes. `is_visible` says whether the
/// caller may see a tenant's.
pub fn to_schedules(state: &State, is_visible: impl Fn(&str) -> bool) -> admin::Schedules {
    // The cluster's schedules belong to no tenant, so a tenant's credential sees none.

    let schedules = state.cluster_schedules().iter().filter(|_| is_visible(""));
    let deleted = state.upkeep().deleted.iter();
    let mut deleted = Vec::from_iter(deleted.filter(|(_, it)| is_visible(tenant_of(&it.volume))));
    deleted.sort_by_key(|(_, it)| it.expires_ms());
    let expiries = deleted
        .into_iter()
        .take(PAGE_MAX)
        .map(|(task, it)| admin::PendingExpiry {
            volume: it.volume.clone(),
            store: task.store.clone(),
            series: it.series.clone(),
            schedule: task.schedule.clone(),
            expires_unix_ms: it.expires_ms(),
        });
    admin::Schedules {
        schedules: schedules.map(|(name, it)| to_cluster_schedule(name, it)).collect(),
        expiries: expiries.collect(),
    }
}

/// Parses a schedule, without the volumes that it applies to, and fills in the defaults. The state machine checks the
/// ranges of the values.
///
/// # Errors
/// `invalid-argument` if the start time, the weekday or the time zone is not valid.
pub fn from_schedule(message: &admin::Schedule) -> Result<Schedule, Refusal> {
    Ok(Schedule {
        every_ms: message.every_ms,
        keep: message.keep,
        lock_ms: message.lock_ms,
        freeze: message.freeze,
        store: message.store.clone(),
        options: ScheduleOptions {
            window: parse_window(message)?,
            time_zone: parse_zone(message.time_zone())?,
            keep_within_ms: message.keep_within_ms,
            keep_daily: message.keep_daily,
            keep_weekly: message.keep_weekly,
            keep_monthly: message.keep_monthly,
            verify_every_ms: message.verify_every_ms,
            expire_deleted_ms: message.expire_deleted_ms,
            group_by: message.group_by.as_deref().map(str::parse).transpose()?,
        },
    })
}

/// Parses a schedule of the cluster.
///
/// # Errors
/// As for [`from_schedule`]. Also fails unless the message has exactly one selector.
pub fn from_cluster_schedule(message: &admin::Schedule) -> Result<ClusterSchedule, Refusal> {
    let selector = match (&message.label, message.all, message.volume() == METADATA) {
        (Some(label), false, false) => {
            let parts = label.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) = parts.ok_or_else(|| invalid("the schedule's label must have the form KEY=VALUE"))?;
            Selector::Label {
                key: key.to_string(),
                value: value.to_string(),
            }
        }
        (None, true, false) => Selector::All,
        (None, false, true) => Selector::Metadata,
        _ => {
            return Err(invalid(format!(
                "the schedule must select exactly one of: a label of the form KEY=VALUE, all volumes, or `{METADATA}`"
            )));
        }
    };
    let schedule = from_schedule(message)?;
    Ok(ClusterSchedule { selector, schedule })
}

fn parse_window(message: &admin::Schedule) -> Result<Option<StartWindow>, Refusal> {
    let Some(at) = &message.at else {
        return match message.weekday.is_some() || message.window_ms.is_some() {
            true => Err(invalid("a weekday and a window need a start time: specify --at HH:MM")),
            false => Ok(None),
        };
    };
    let minute = parse_minute(at)
        .ok_or_else(|| invalid("the start time must have the form HH:MM, from 00:00 to 23:59, such as 02:00"))?;
    let weekday = match &message.weekday {
        Some(text) => Some(parse_weekday(text)?),
        None => message.every_ms.is_multiple_of(WEEK_MS).then_some(SUNDAY),
    };
    Ok(Some(StartWindow {
        minute,
        weekday,
        length_ms: message.window_ms.unwrap_or(SCHEDULE_WINDOW_MS.min(message.every_ms)),
    }))
}

fn parse_minute(text: &str) -> Option<u16> {
    let (hour, minute) = text.split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    let number = |digits: &str, end: u16| {
        let is_plain = digits.bytes().all(|it| it.is_ascii_digit());
        digits.parse::<u16>().ok().filter(|number| is_plain && *number < end)
    };
    Some(number(hour, 24)? * 60 + number(minute, 60)?)
}

fn parse_weekday(text: &str) -> Result<u8, Refusal> {
    let text = text.to_ascii_lowercase();
    let position = WEEKDAYS.iter().position(|day| *day == text || day[..3] == text);
    let position =
        position.ok_or_else(|| invalid("the weekday must be one of mon, tue, wed, thu, fri, sat and sun"))?;
    Ok(position as u8)
}

/// Returns the name of the zone as the database spells it.
fn parse_zone(name: &str) -> Result<String, Refusal> {
    match Zone::named(name) {
        Some(_) if name.is_empty() => Ok(String::new()),
        Some(zone) => Ok(zone.name().to_string()),
        None => Err(invalid(format!(
            "unknown time zone `{:.64}`: use a name such as Europe/Berlin or UTC, as listed by `timedatectl \
             list-timezones`",
            name.escape_debug().to_string()
        ))),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use cairn_api::Code;
    use cairn_calendar::{DAY_MS, HOUR_MS};

    use super::*;
    use crate::state::codec::Codec;
    use crate::state::schedules::ChangeSchedules;
    use crate::state::tests::Fixture;

    /// Returns the message for a schedule that backs all volumes up to store `s3` at 02:30 in Berlin.
    pub(crate) fn nightly() -> admin::Schedule {
        admin::Schedule {
            name: "nightly".into(),
            all: true,
            every_ms: DAY_MS,
            at: Some("02:30".into()),
            time_zone: Some("Europe/Berlin".into()),
            keep_daily: 7,
            store: Some("s3".into()),
            ..Default::default()
        }
    }

    pub(crate) fn set(message: &admin::Schedule) -> ChangeSchedules {
        let schedule = from_cluster_schedule(message).unwrap();
        ChangeSchedules {
            schedules: [(message.name.clone(), Some(schedule))].into(),
        }
    }

    fn with(change: impl FnOnce(&mut admin::Schedule)) -> admin::Schedule {
        let mut message = nightly();
        change(&mut message);
        message
    }

    #[test]
    fn schedule_round_trips_through_its_encoding_and_its_api_message() {
        let message = admin::Schedule {
            every_ms: 14 * DAY_MS,
            weekday: Some("sat".into()),
            window_ms: Some(HOUR_MS),
            freeze: true,
            keep_within_ms: Some(30 * DAY_MS),
            keep_weekly: 4,
            keep_monthly: 12,
            verify_every_ms: Some(7 * DAY_MS),
            expire_deleted_ms: Some(90 * DAY_MS),
            ..nightly()
        };
        let schedule = from_cluster_schedule(&message).unwrap();
        assert_eq!(
            ClusterSchedule::decode_with_level(&schedule.encode_with_level()).unwrap(),
            schedule
        );
        assert_eq!(to_cluster_schedule("nightly", &schedule), message);
    }

    #[test]
    fn bad_times_zones_and_rules_are_refused() {
        for at in ["2", "24:00", "02:60", "2:0", "+2:00", "02:00:00"] {
            assert!(from_schedule(&with(|it| it.at = Some(at.into()))).is_err(), "{at}");
        }
        for message in [
            with(|it| it.time_zone = Some("Europe/Atlantis".into())),
            with(|it| it.weekday = Some("someday".into())),
            with(|it| it.label = Some("tier=gold".into())),
            with(|it| it.all = false),
        ] {
            assert!(from_cluster_schedule(&message).is_err(), "{message:?}");
        }
        let mut fixture = Fixture::new(3);
        for message in [
            with(|it| it.every_ms = 5 * HOUR_MS),
            with(|it| it.weekday = Some("mon".into())),
            with(|it| it.window_ms = Some(25 * HOUR_MS)),
            with(|it| it.keep_daily = 0),
            with(|it| it.keep_monthly = u32::MAX),
            with(|it| it.keep_within_ms = Some(900 * DAY_MS)),
            with(|it| it.expire_deleted_ms = Some(0)),
            admin::Schedule {
                store: None,
                ..with(|it| it.verify_every_ms = Some(DAY_MS))
            },
        ] {
            assert_eq!(fixture.refused(set(&message)), Code::InvalidArgument, "{message:?}");
        }
    }
}
