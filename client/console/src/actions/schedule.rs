//! The actions that set and remove schedules. `cairn schedule set` replaces a schedule, so the form that edits one has
//! a field for every option, and starts with the present values.

use cairn_api::admin::Schedule;
use cairn_api::names::METADATA;
use cairn_api::schedules::duration;
use maud::{Html, html};

use super::catalog::{Action, CONSENT, Danger, Field, PLAIN};
use super::form::button_with;
use crate::cache::PageContext;

macro_rules! options {
    () => {
        "--to={store} --every={every} --at={at} --time-zone={time-zone} --on={weekday} --window={window} \
         --keep={keep} --keep-within={keep-within} --keep-daily={keep-daily} --keep-weekly={keep-weekly} \
         --keep-monthly={keep-monthly} --verify-every={verify-every} --expire-deleted={expire-deleted} --lock={lock} \
         --group-by={group-by} [--freeze] [--yes]"
    };
}

/// The fields of both forms. Each shows those that its command has.
const FIELDS: &[Field] = &[
    ("schedule", "Name", "nightly"),
    ("store", "Backup store", ""),
    ("label", "Volumes with this label", "tier=gold"),
    ("volume", "Or one volume, or _metadata", ""),
    ("all", "Or all volumes", ""),
    ("every", "Interval", "1d"),
    ("at", "Time of day", "02:00"),
    ("time-zone", "Time zone", "UTC"),
    ("weekday", "Day of the week", ""),
    ("window", "Start within (such as 4h)", ""),
    ("keep", "Keep the newest", "30"),
    ("keep-within", "Keep all of the last (such as 7d)", ""),
    ("keep-daily", "Keep one a day, for days", ""),
    ("keep-weekly", "Keep one a week, for weeks", ""),
    ("keep-monthly", "Keep one a month, for months", ""),
    ("verify-every", "Verify backups every", ""),
    ("expire-deleted", "Expire after a volume's deletion", ""),
    ("lock", "Lock snapshots for", ""),
    ("group-by", "Sets by domain or label:KEY", ""),
    ("freeze", "Freeze the guest's file systems", ""),
    CONSENT,
];

const ABOUT_SET: &str = "Give an interval or a time of day, and at least one rule of what to keep. This replaces the \
                         schedule of the same name. The schedule deletes its snapshots or backups that no rule keeps.";
const ABOUT_REMOVE: &str = "The schedule stops. The snapshots or backups that it has created are kept.";

#[rustfmt::skip]
pub(super) const ACTIONS: &[Action] = &[
    Action {
        id: "set-schedule", label: "Set schedule", call: "ChangeSchedules", redirect_to: "schedules",
        about: ABOUT_SET, fields: FIELDS,
        command: concat!("schedule set {schedule} --label={label} --volume={volume} [--all] ", options!()),
        ..PLAIN
    },
    Action {
        id: "set-volume-schedule", label: "Set schedule", call: "UpdateVolume", redirect_to: "schedules",
        about: ABOUT_SET, fields: FIELDS,
        command: concat!("schedule set {schedule} --volume={on} ", options!()),
        ..PLAIN
    },
    Action {
        id: "remove-schedule", label: "Remove schedule", call: "ChangeSchedules", redirect_to: "schedules",
        about: ABOUT_REMOVE, fields: &[("volume", "", "")],
        command: "schedule remove {on} --volume={volume}",
        danger: Danger::Low, ..PLAIN
    },
    Action {
        id: "remove-volume-schedule", label: "Remove schedule", call: "UpdateVolume", redirect_to: "schedules",
        about: ABOUT_REMOVE, fields: &[("volume", "", "vm1"), CONSENT],
        command: "schedule remove {on} --volume={volume} [--yes]",
        danger: Danger::Low, ..PLAIN
    },
    Action {
        id: "cancel-expiry", label: "Keep backups", call: "ChangeSchedules", redirect_to: "schedules",
        about: "The backups of this deleted volume stay until you delete them.",
        command: "schedule cancel-expiry {on}",
        ..PLAIN
    },
];

/// Renders the buttons that edit and remove `schedule`.
pub(crate) fn schedule_buttons(visit: &PageContext<'_>, schedule: &Schedule) -> Html {
    let volume = schedule.volume.as_deref().filter(|name| *name != METADATA);
    let (set, remove) = match volume {
        Some(_) => ("set-volume-schedule", "remove-volume-schedule"),
        None => ("set-schedule", "remove-schedule"),
    };
    let values = form_values(schedule);
    let values = Vec::from_iter(values.iter().map(|(key, value)| (*key, value.as_str())));
    html! {
        (button_with(visit, set, "Edit", volume.unwrap_or_default(), &values))
        " "
        (button_with(visit, remove, "Remove", &schedule.name, &[("volume", schedule.volume())]))
    }
}

fn form_values(schedule: &Schedule) -> Vec<(&'static str, String)> {
    // No `..` here: an edit would remove an option that the form lacks.
    let Schedule {
        name,
        volume,
        label,
        all,
        every_ms,
        at,
        weekday,
        time_zone,
        window_ms,
        keep,
        keep_within_ms,
        keep_daily,
        keep_weekly,
        keep_monthly,
        verify_every_ms,
        expire_deleted_ms,
        lock_ms,
        freeze,
        store,
        group_by,
    } = schedule.clone();
    let count = |count: u32| (count > 0).then(|| count.to_string());
    let flag = |is_set: bool| is_set.then(|| "on".to_string());
    let values = [
        ("schedule", Some(name)),
        ("store", store),
        ("label", label),
        ("volume", volume),
        ("all", flag(all)),
        ("every", Some(duration(every_ms))),
        ("at", at),
        ("time-zone", time_zone),
        ("weekday", weekday),
        ("window", window_ms.map(duration)),
        ("keep", count(keep)),
        ("keep-within", keep_within_ms.map(duration)),
        ("keep-daily", count(keep_daily)),
        ("keep-weekly", count(keep_weekly)),
        ("keep-monthly", count(keep_monthly)),
        ("verify-every", verify_every_ms.map(duration)),
        ("expire-deleted", expire_deleted_ms.map(duration)),
        ("lock", lock_ms.map(duration)),
        ("group-by", group_by),
        ("freeze", flag(freeze)),
    ];
    values
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?)))
        .collect()
}
