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
    /// Add a schedule, or replace the one of this name
    #[command(after_help = "\
The first snapshot comes at once. None is taken while nobody has used the volume since the last one.

Example:
  cairn schedule set hourly --volume demo --every 1h --keep 24
  cairn schedule set daily --label tier=gold --every 1d --keep 7
  cairn schedule set nightly --label tier=gold --every 1d --keep 30 --to local")]
    Set {
        /// A name for the schedule
        name: String,
        /// For this volume
        #[arg(long, required_unless_present = "label")]
        volume: Option<String>,
        /// For all volumes that have this label, now or later
        #[arg(long, value_name = "KEY=VALUE", value_parser = label, conflicts_with = "volume")]
        label: Option<(String, String)>,
        /// The time between two snapshots, as 15m, 1h or 7d
        #[arg(long, value_name = "TIME")]
        every: Span,
        /// How many of its snapshots or backups stay; older ones are deleted
        #[arg(long, value_name = "N")]
        keep: u32,
        /// Lock each snapshot for this time, as 30d. Nobody can delete it earlier
        #[arg(long, value_name = "TIME")]
        lock: Option<Span>,
        /// Freeze the guest's file systems for each snapshot, through libvirt and the guest agent
        #[arg(long)]
        freeze: bool,
        /// Make backups in this store instead of snapshots. With `--volume _metadata`: of the cluster's metadata
        #[arg(long, value_name = "STORE", conflicts_with = "lock")]
        to: Option<String>,
    },
    /// List all schedules
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn schedule list")]
    List,
    /// Remove a schedule; its snapshots stay
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  cairn schedule remove hourly --volume demo"
    )]
    Remove {
        /// Its name
        name: String,
        /// The volume that it stands on; none for the schedule of a label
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
                    .map_or("a label".into(), |volume| format!("volume `{volume}`"));
                Failure::new(FailureKind::NotFound, format!("there is no schedule `{name}` on {on}"))
                    .hint("See `cairn schedule list`. The schedule of a volume needs --volume NAME.")
            })?;
            change(global, volume.as_deref(), Vec::new(), vec![name.clone()])?;
            output::show(global.json, &Json(known), || {
                let made = known.store.as_ref().map_or("snapshots", |_| "backups");
                format!("removed schedule {name}; its {made} stay\n")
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
                format!("schedule `{name}` makes backups in store {store}"),
            )
            .hint(format!(
                "Add `--to {store}`. For snapshots instead, remove the schedule first."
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
        return "there is no schedule: `cairn schedule set` makes one\n".to_string();
    }
    let mut table =
        Table::new(&["SCHEDULE", "VOLUME", "LABEL", "EVERY", "KEEP", "LOCK", "FREEZE", "TO"]).right(&[3, 4, 5]);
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
