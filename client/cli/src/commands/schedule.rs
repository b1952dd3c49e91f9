//! `cairn schedule`: sets, lists and removes schedules for periodic snapshots and backups.

use std::time::Duration;

use cairn_api::admin::*;
use cairn_api::{ClientError, Json, MetaClient};
use cairn_cli::config::Span;
use cairn_ops::{Failure, FailureKind};
use clap::Subcommand;

use super::{call, label, or_dash};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum ScheduleCommand {
    /// Create a schedule, or replace the schedule with the same name
    #[command(after_help = "\
The first snapshot is taken immediately. A snapshot is skipped if the volume has not been used since the previous
one.

Example:
  cairn schedule set hourly --volume demo --every 1h --keep 24
  cairn schedule set daily --label tier=gold --every 1d --keep 7
  cairn schedule set nightly --label tier=gold --every 1d --keep 30 --to local")]
    Set {
        /// Schedule name
        name: String,
        /// Apply the schedule to this volume
        #[arg(long, required_unless_present = "label")]
        volume: Option<String>,
        /// Apply the schedule to all current and future volumes with this label
        #[arg(long, value_name = "KEY=VALUE", value_parser = label, conflicts_with = "volume")]
        label: Option<(String, String)>,
        /// Interval between snapshots or backups, such as 15m, 1h or 7d
        #[arg(long, value_name = "TIME")]
        every: Span,
        /// Number of snapshots or backups to retain; older ones from this schedule are deleted
        #[arg(long, value_name = "N")]
        keep: u32,
        /// Lock each snapshot against deletion for this duration, such as 30d
        #[arg(long, value_name = "TIME")]
        lock: Option<Span>,
        /// Freeze the guest's file systems for each snapshot, using libvirt and the guest agent
        #[arg(long)]
        freeze: bool,
        /// Create backups in this store instead of snapshots. With `--volume _metadata`, back up the cluster metadata
        #[arg(long, value_name = "STORE", conflicts_with = "lock")]
        to: Option<String>,
    },
    /// List all schedules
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
        /// Volume that the schedule applies to; omit for a label-based schedule
        #[arg(long)]
        volume: Option<String>,
    },
}

pub(crate) fn run(global: &Global, command: &ScheduleCommand) -> Result<(), Failure> {
    match command {
        ScheduleCommand::List => {
            let all = call(global, "list the schedules", all)?;
            output::show(global.json, &Json(&all), || table(&all.schedules))
        }
        ScheduleCommand::Set {
            name,
            volume,
            label,
            every,
            keep,
            lock,
            freeze,
            to,
        } => {
            if to.is_none() {
                check_makes_no_backups(global, name, volume.as_deref())?;
            }
            let set = [Schedule {
                name: name.clone(),
                volume: volume.clone(),
                label: label.as_ref().map(|(key, value)| format!("{key}={value}")),
                every_ms: every.as_ms(),
                keep: *keep,
                freeze: *freeze,
                store: to.clone(),
                lock_ms: lock.as_ref().map(|it| it.as_ms()),
            }];
            change(global, volume.as_deref(), set.to_vec(), Vec::new())?;
            output::show(global.json, &Json(&set[0]), || table(&set))
        }
        ScheduleCommand::Remove { name, volume } => {
            let known = &find(global, name, volume.as_deref())?.ok_or_else(|| {
                let on = volume
                    .as_ref()
                    .map_or("any label".into(), |volume| format!("volume `{volume}`"));
                Failure::new(FailureKind::NotFound, format!("no schedule `{name}` found for {on}"))
                    .hint("See `cairn schedule list`. For a schedule that is set on a volume, add --volume NAME.")
            })?;
            change(global, volume.as_deref(), Vec::new(), vec![name.clone()])?;
            output::show(global.json, &Json(known), || {
                let made = known.store.as_ref().map_or("snapshots", |_| "backups");
                format!("removed schedule {name}; the {made} that it created are kept\n")
            })
        }
    }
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
/// those that select volumes by label or back up the metadata.
fn change(global: &Global, volume: Option<&str>, set: Vec<Schedule>, remove: Vec<String>) -> Result<(), Failure> {
    let volume = volume.filter(|name| *name != cairn_api::names::METADATA);
    call(global, "change the schedule", async |meta| match volume {
        Some(name) => {
            let request = UpdateVolumeRequest {
                volume: VolumeSelector::name(name),
                set_schedules: set,
                remove_schedules: remove,
                ..Default::default()
            };
            meta.update_volume(request).await.map(drop)
        }
        None => meta
            .change_schedules(ChangeSchedulesRequest { set, remove })
            .await
            .map(drop),
    })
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
    let mut table = Table::new(&[
        "SCHEDULE", "VOLUME", "LABEL", "EVERY", "KEEP", "LOCK", "FREEZE", "STORE",
    ])
    .right(&[3, 4, 5]);
    for it in schedules {
        let every = Span(Duration::from_millis(it.every_ms)).to_string();
        table.row([
            it.name.as_str(),
            or_dash(&it.volume),
            or_dash(&it.label),
            &every,
            &it.keep.to_string(),
            or_dash(&it.lock_ms.map(|ms| Span(Duration::from_millis(ms)).to_string())),
            if it.freeze { "yes" } else { "-" },
            or_dash(&it.store),
        ]);
    }
    table.render()
}
