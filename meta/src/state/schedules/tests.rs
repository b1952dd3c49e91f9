//! The format, validation and selectors of schedules.

use cairn_api::{Code, admin};
use cairn_calendar::{DAY_MS, HOUR_MS};

use super::*;
use crate::convert::{from_cluster_schedule, from_schedule, to_cluster_schedule};
use crate::state::codec::Codec;
use crate::state::tests::{Fixture, GIB, create};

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
fn a_schedule_survives_its_encoding_and_its_message() {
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

/// Rule SC1: a server whose program lacks the zone must apply the command as the others do.
#[test]
fn the_state_machine_accepts_a_zone_that_it_does_not_know() {
    let mut command = set(&nightly());
    for it in command.schedules.values_mut().flatten() {
        it.schedule.options.time_zone = "Mars/Gale".into();
    }
    let mut fixture = Fixture::new(3);
    fixture.apply(command).unwrap();
    let timing = fixture.0.cluster_schedules()["nightly"]
        .schedule
        .timing(Default::default());
    let in_utc = [2, 3].map(|hour| timing.is_open(DAY_MS + hour * HOUR_MS));
    assert_eq!(in_utc, [false, true]);
}

#[test]
fn a_schedule_for_all_volumes_covers_later_ones_but_no_incomplete_ones() {
    let mut fixture = Fixture::new(3);
    fixture.apply(set(&nightly())).unwrap();
    for name in ["v", "w.copying"] {
        fixture.apply(create(name, GIB)).unwrap();
    }
    let state = &fixture.0;
    assert!(state.maybe_scheduled().contains(&VolumeId(1)));
    let counts = [METADATA_ID, VolumeId(1), VolumeId(2)].map(|id| state.backup_schedules(id).len());
    assert_eq!(counts, [0, 1, 0]);
}
