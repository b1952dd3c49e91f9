//! The time zones and selectors of schedules.

use cairn_calendar::{DAY_MS, HOUR_MS};

use super::*;
use crate::limits::SCHEDULE_WINDOW_MS;
use crate::state::tests::{Fixture, GIB, create};

/// Returns the command that has all volumes backed up to store `s3` at 02:30 in `time_zone`.
fn set_nightly(time_zone: &str) -> ChangeSchedules {
    let window = StartWindow {
        minute: 150,
        weekday: None,
        length_ms: SCHEDULE_WINDOW_MS,
    };
    let schedule = Schedule {
        every_ms: DAY_MS,
        store: Some("s3".into()),
        options: ScheduleOptions {
            window: Some(window),
            time_zone: time_zone.into(),
            keep_daily: 7,
            ..Default::default()
        },
        ..Default::default()
    };
    let selector = Selector::All;
    ChangeSchedules {
        schedules: [("nightly".into(), Some(ClusterSchedule { selector, schedule }))].into(),
    }
}

/// Rule SC1: a server whose program lacks the zone must apply the command as the others do.
#[test]
fn state_machine_accepts_unknown_time_zone() {
    let mut fixture = Fixture::new(3);
    fixture.apply(set_nightly("Mars/Gale")).unwrap();
    let timing = fixture.0.cluster_schedules()["nightly"]
        .schedule
        .timing(Default::default());
    let in_utc = [2, 3].map(|hour| timing.is_open(DAY_MS + hour * HOUR_MS));
    assert_eq!(in_utc, [false, true]);
}

#[test]
fn schedule_for_all_volumes_covers_new_volumes_but_not_incomplete_copies() {
    let mut fixture = Fixture::new(3);
    fixture.apply(set_nightly("Europe/Berlin")).unwrap();
    for name in ["v", "w.copying"] {
        fixture.apply(create(name, GIB)).unwrap();
    }
    let state = &fixture.0;
    assert!(state.maybe_scheduled().contains(&VolumeId(1)));
    let counts = [METADATA_ID, VolumeId(1), VolumeId(2)].map(|id| state.backup_schedules(id).len());
    assert_eq!(counts, [0, 1, 0]);
}
