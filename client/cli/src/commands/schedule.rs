//! `cairn schedule`: sets, lists and removes schedules for periodic snapshots and backups.

use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::{ClientError, Json, MetaClient};
use cairn_calendar::{DAY_MS, WEEK_MS};
use cairn_cli::config::Span;
use cairn_meta::limits::PAGE_MAX;
use cairn_ops::{Failure, FailureKind};
use cairn_proto::units::utc;
use clap::{ArgGroup, Args, Subcommand};

use super::{block_on, call, confirm_deletion, label, or_dash};
use crate::args::Global;
use crate::context::meta_client;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ScheduleCommand {
    /// Create a schedule, or replace the schedule with the same name
    #[command(after_help = "\
Without --at, the first run starts immediately, and each volume then has its own time within the interval. A run is
skipped if the volume has not been written since the previous one.

A snapshot or backup stays if any --keep option selects it. The newest good one always stays while its volume exists.
If the new rules keep less of what exists, the command says what they delete, and asks.

Example:
  cairn schedule set hourly --volume demo --every 1h --keep 24
  cairn schedule set daily --label tier=gold --every 1d --keep-within 7d
  cairn schedule set nightly --all --at 02:00 --time-zone Europe/Berlin --keep-daily 7 --keep-monthly 12 --to local
  cairn schedule set vms --all --group-by domain --every 1d --keep 30 --to local")]
    Set(Box<SetArgs>),
    /// List all schedules, and the backups of deleted volumes that will expire
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn schedule list")]
    List,
    /// Remove a schedule; its existing snapshots are kept
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  cairn schedule remove hourly --volume demo"
    )]
    Remove {
        /// Schedule name
        name: String,
        /// Volume that the schedule applies to; omit for a schedule that was set with --label or --all
        #[arg(long)]
        volume: Option<String>,
        /// Do not ask if a schedule of the cluster with this name then deletes existing snapshots or backups
        #[arg(long, short)]
        yes: bool,
    },
    /// Keep the backups of a deleted volume that a schedule with --expire-deleted would delete
    #[command(after_help = "\
`cairn schedule list` shows the backups that will expire.

Example:
  cairn schedule cancel-expiry old-vm")]
    CancelExpiry {
        /// Name that the deleted volume had
        volume: String,
    },
}

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("volumes").required(true))]
#[command(group = ArgGroup::new("retention").required(true).multiple(true))]
pub(crate) struct SetArgs {
    /// Schedule name
    name: String,
    /// Apply the schedule to this volume
    #[arg(long, group = "volumes")]
    volume: Option<String>,
    /// Apply the schedule to all current and future volumes with this label
    #[arg(long, value_name = "KEY=VALUE", value_parser = label, group = "volumes")]
    label: Option<(String, String)>,
    /// Apply the schedule to all current and future volumes
    #[arg(long, group = "volumes")]
    all: bool,
    /// Interval between snapshots or backups, such as 15m, 1h or 7d; with --at, the default is 1d, and with --on 7d
    #[arg(long, value_name = "TIME", required_unless_present = "at")]
    every: Option<Span>,
    /// Start at this time of day, such as 02:00
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Start on this day of the week, from mon to sun; the default for an interval of weeks is sun
    #[arg(long, value_name = "DAY", requires = "at")]
    on: Option<String>,
    /// Start nothing later than this after --at; the default is 4h
    #[arg(long, value_name = "TIME", requires = "at")]
    window: Option<Span>,
    /// Time zone of --at, and of the days, weeks and months to keep, such as Europe/Berlin; the default is UTC
    #[arg(long, value_name = "ZONE", alias = "timezone")]
    time_zone: Option<String>,
    /// Keep this number of the newest snapshots or backups
    #[arg(long, value_name = "N", group = "retention")]
    keep: Option<u32>,
    /// Keep the snapshots or backups that are younger than this, such as 30d; `m` means minutes
    #[arg(long, value_name = "TIME", group = "retention")]
    keep_within: Option<Span>,
    /// Keep the newest of each of the last N days that have one
    #[arg(long, value_name = "N", group = "retention")]
    keep_daily: Option<u32>,
    /// Keep the newest of each of the last N weeks that have one
    #[arg(long, value_name = "N", group = "retention")]
    keep_weekly: Option<u32>,
    /// Keep the newest of each of the last N months that have one
    #[arg(long, value_name = "N", group = "retention")]
    keep_monthly: Option<u32>,
    /// Lock each snapshot against deletion for this duration, such as 30d
    #[arg(long, value_name = "TIME")]
    lock: Option<Span>,
    /// Freeze the guest's file systems for each snapshot, using libvirt and the guest agent
    #[arg(long)]
    freeze: bool,
    /// Create backups in this store instead of snapshots. With `--volume _metadata`, back up the cluster metadata
    #[arg(long, value_name = "STORE", conflicts_with = "lock")]
    to: Option<String>,
    /// Back up the volumes of each VM at the same instant, as a set: `domain` for those of a libvirt domain, or
    /// `label:KEY` for those with the same value of that label
    #[arg(long, value_name = "domain|label:KEY", requires = "to")]
    group_by: Option<String>,
    /// Verify all backups of each volume in the store at this interval, such as 30d
    #[arg(long, value_name = "TIME", requires = "to")]
    verify_every: Option<Span>,
    /// Delete the schedule's backups of a volume this long after the volume was permanently deleted; otherwise they
    /// stay
    #[arg(long, value_name = "TIME", requires = "to")]
    expire_deleted: Option<Span>,
    /// Do not ask if the schedule then deletes existing snapshots or backups
    #[arg(long, short)]
    yes: bool,
}

impl SetArgs {
    fn to_schedule(&self) -> Schedule {
        let default_ms = if self.on.is_some() { WEEK_MS } else { DAY_MS };
        Schedule {
            name: self.name.clone(),
            volume: self.volume.clone(),
            label: self.label.as_ref().map(|(key, value)| format!("{key}={value}")),
            all: self.all,
            every_ms: self.every.map_or(default_ms, Span::as_ms),
            at: self.at.clone(),
            weekday: self.on.clone(),
            window_ms: self.window.map(Span::as_ms),
            time_zone: self.time_zone.clone(),
            keep: self.keep.unwrap_or(0),
            keep_within_ms: self.keep_within.map(Span::as_ms),
            keep_daily: self.keep_daily.unwrap_or(0),
            keep_weekly: self.keep_weekly.unwrap_or(0),
            keep_monthly: self.keep_monthly.unwrap_or(0),
            lock_ms: self.lock.map(Span::as_ms),
            freeze: self.freeze,
            store: self.to.clone(),
            group_by: self.group_by.clone(),
            verify_every_ms: self.verify_every.map(Span::as_ms),
            expire_deleted_ms: self.expire_deleted.map(Span::as_ms),
        }
    }
}

pub(crate) fn run(global: &Global, command: &ScheduleCommand) -> Result<(), Failure> {
    match command {
        ScheduleCommand::List => {
            let all = call(global, "list the schedules", all)?;
            output::show(global.json, &Json(&all), || {
                table(&all.schedules) + &expiry_table(&all.expiries)
            })
        }
        ScheduleCommand::Set(args) => set(global, args.to_schedule(), args.yes),
        ScheduleCommand::Remove { name, volume, yes } => {
            let known = &find(global, name, volume.as_deref())?.ok_or_else(|| {
                let on = volume
                    .as_ref()
                    .map_or("any label or all volumes".into(), |volume| format!("volume `{volume}`"));
                Failure::new(FailureKind::NotFound, format!("no schedule `{name}` found for {on}"))
                    .hint("See `cairn schedule list`. For a schedule that is set on a volume, add --volume NAME.")
            })?;
            change(global, volume.as_deref(), Vec::new(), vec![name.clone()], *yes)?;
            output::show(global.json, &Json(known), || {
                let made = known.store.as_ref().map_or("snapshots", |_| "backups");
                format!("removed schedule {name}; the {made} that it created are kept\n")
            })
        }
        ScheduleCommand::CancelExpiry { volume } => cancel_expiry(global, volume),
    }
}

fn set(global: &Global, schedule: Schedule, yes: bool) -> Result<(), Failure> {
    let volume = schedule.volume.as_deref();
    if schedule.store.is_none() {
        check_makes_no_backups(global, &schedule.name, volume)?;
    }
    if let Some(ms) = schedule.keep_within_ms.filter(|ms| *ms < schedule.every_ms) {
        output::print_stderr(format!(
            "warning: --keep-within {} is shorter than the interval. `m` means minutes, and a month is 30d",
            cairn_api::schedules::duration(ms)
        ));
    }
    // The server has filled in the defaults.
    let mut stored = change(global, volume, vec![schedule.clone()], Vec::new(), yes)?;
    stored.retain(|it| it.name == schedule.name);
    output::show(global.json, &Json(stored.first().unwrap_or(&schedule)), || {
        table(&stored)
    })
}

fn cancel_expiry(global: &Global, volume: &str) -> Result<(), Failure> {
    let listed = call(global, "list the schedules", async |meta| {
        meta.list_schedules(ListSchedulesRequest {}).await
    })?;
    let is_complete = listed.expiries.len() < PAGE_MAX;
    let cancelled = Schedules {
        schedules: Vec::new(),
        expiries: listed.expiries.into_iter().filter(|it| it.volume == volume).collect(),
    };
    if cancelled.expiries.is_empty() && is_complete {
        let message = format!("no backups of a deleted volume `{volume}` are due to expire");
        return Err(Failure::new(FailureKind::NotFound, message)
            .hint("See `cairn schedule list`. The expiry of a volume in the trash starts only when it is purged."));
    }
    let request = ChangeSchedulesRequest {
        cancel_expiry: Some(volume.to_string()),
        ..Default::default()
    };
    call(global, "cancel the expiry", async |meta| {
        meta.change_schedules(request).await
    })?;
    output::show(global.json, &Json(&cancelled), || {
        format!("the backups of deleted volume {volume} no longer expire\n")
    })
}

fn find(global: &Global, name: &str, volume: Option<&str>) -> Result<Option<Schedule>, Failure> {
    let near = call(global, "change the schedule", async |meta| {
        Ok(match volume.filter(|name| *name != cairn_api::names::METADATA) {
            Some(name) => meta.get_volume(VolumeSelector::name(name).into()).await?.schedules,
            None => meta.list_schedules(ListSchedulesRequest {}).await?.schedules,
        })
    })?;
    Ok(near
        .into_iter()
        .find(|it| it.name == name && it.volume.is_some() == volume.is_some()))
}

/// Fails if the existing schedule `name` makes backups. Called when a schedule is set without `--to STORE`, which would
/// otherwise silently turn a backup schedule into one that only takes snapshots.
fn check_makes_no_backups(global: &Global, name: &str, volume: Option<&str>) -> Result<(), Failure> {
    find(global, name, volume)?
        .and_then(|it| it.store)
        .map_or(Ok(()), |store| {
            Err(Failure::new(
                FailureKind::Refused,
                format!("schedule `{name}` creates backups in store {store}, but --to was not specified"),
            )
            .hint(format!(
                "Add `--to {store}`. To take only snapshots instead, remove the schedule first."
            )))
        })
}

/// Adds or replaces the snapshot or backup schedules in `set`, and removes those named in `remove`, on `volume`. If
/// `volume` is `None` or the reserved name for the cluster's metadata, changes the cluster-wide schedules instead:
/// those that select several volumes or back up the metadata. Returns the resulting schedules of the volume or cluster.
fn change(
    global: &Global,
    volume: Option<&str>,
    set: Vec<Schedule>,
    remove: Vec<String>,
    yes: bool,
) -> Result<Vec<Schedule>, Failure> {
    let volume = volume.filter(|name| *name != cairn_api::names::METADATA);
    let meta = &meta_client(global)?;
    let send = async |confirm_deletion| match volume {
        Some(name) => {
            let request = UpdateVolumeRequest {
                volume: VolumeSelector::name(name),
                set_schedules: set.clone(),
                remove_schedules: remove.clone(),
                confirm_deletion,
                ..Default::default()
            };
            Ok(meta.update_volume(request).await?.schedules)
        }
        None => {
            let request = ChangeSchedulesRequest {
                set: set.clone(),
                remove: remove.clone(),
                cancel_expiry: None,
                confirm_deletion,
            };
            Ok(meta.change_schedules(request).await?.schedules)
        }
    };
    block_on(confirm_deletion(meta, "change the schedule", yes, send))
}

async fn all(meta: &MetaClient) -> Result<Schedules, ClientError> {
    let mut all = meta.list_schedules(ListSchedulesRequest {}).await?;
    let volumes = meta.all_scheduled_volumes().await?.volumes;
    all.schedules
        .extend(volumes.into_iter().flat_map(|volume| volume.schedules));
    Ok(all)
}

fn table(schedules: &[Schedule]) -> String {
    if schedules.is_empty() {
        return "no schedules: create one with `cairn schedule set`\n".to_string();
    }
    let mut table = Table::new(&["SCHEDULE", "VOLUME", "LABEL", "RUNS", "KEEPS", "STORE", "OPTIONS"]);
    for it in schedules {
        table.row([
            it.name.as_str(),
            if it.all { "(all)" } else { or_dash(&it.volume) },
            or_dash(&it.label),
            &it.describe_timing(),
            &it.describe_retention(),
            or_dash(&it.store),
            &options(it),
        ]);
    }
    table.render()
}

/// Describes the settings of `schedule` that have no column.
fn options(schedule: &Schedule) -> String {
    let durations = [
        ("lock", schedule.lock_ms),
        ("verify every", schedule.verify_every_ms),
        ("expire deleted after", schedule.expire_deleted_ms),
    ];
    let mut options = Vec::from_iter(schedule.freeze.then(|| "freeze".to_string()));
    for (option, ms) in durations {
        options.extend(ms.map(|ms| format!("{option} {}", Span(Duration::from_millis(ms)))));
    }
    if options.is_empty() {
        "-".to_string()
    } else {
        options.join(", ")
    }
}

fn expiry_table(expiries: &[PendingExpiry]) -> String {
    if expiries.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["DELETED VOLUME", "STORE", "SCHEDULE", "BACKUPS EXPIRE"]);
    for it in expiries {
        table.row([it.volume.as_str(), &it.store, &it.schedule, &utc(it.expires_unix_ms)]);
    }
    format!("\n{}", table.render())
}
