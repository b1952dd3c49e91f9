//! `cairn schedule`.

use std::time::Duration;

use cairn_api::{ClientError, MetaClient, v1};
use cairn_cli::config::Span;
use cairn_ops::{Failure, Kind};
use serde::Serialize;
use serde_json::json;

use super::{call, volume};
use crate::args::{Global, ScheduleCommand};
use crate::output::{
    Table, {self},
};

/// A schedule, for programs. It has a volume or a label.
#[derive(Serialize)]
struct ScheduleRecord {
    name: String,
    volume: Option<String>,
    label: Option<String>,
    every_ms: u64,
    keep: u32,
}

impl ScheduleRecord {
    fn new(
        v1::Schedule { name, every_ms, keep }: v1::Schedule,
        volume: Option<String>,
        label: Option<v1::Label>,
    ) -> Self {
        let label = label.map(|label| format!("{}={}", label.key, label.value));
        ScheduleRecord {
            name,
            volume,
            label,
            every_ms,
            keep,
        }
    }
}

pub(crate) fn run(global: &Global, command: &ScheduleCommand) -> Result<(), Failure> {
    match command {
        ScheduleCommand::List => {
            let schedules = call(global, "list the schedules", all)?;
            output::show(global.json, &json!({ "schedules": schedules }), || table(&schedules))
        }
        ScheduleCommand::Set {
            name,
            volume,
            label,
            every,
            keep,
        } => {
            let schedule = v1::Schedule {
                name: name.clone(),
                every_ms: every.as_ms(),
                keep: *keep,
            };
            let set = vec![v1::LabelSchedule {
                label: label.clone(),
                schedule: Some(schedule.clone()),
            }];
            change(global, volume.as_deref(), set, Vec::new())?;
            let set = [ScheduleRecord::new(schedule, volume.clone(), label.clone())];
            output::show(global.json, &set[0], || table(&set))
        }
        ScheduleCommand::Remove { name, volume } => {
            let schedules = call(global, "remove the schedule", all)?;
            let known = schedules
                .iter()
                .find(|known| known.name == *name && known.volume == *volume)
                .ok_or_else(|| {
                    let on = volume
                        .as_ref()
                        .map_or("a label".into(), |volume| format!("volume `{volume}`"));
                    Failure::new(Kind::NotFound, format!("there is no schedule `{name}` on {on}"))
                        .hint("See `cairn schedule list`. The schedule of a volume needs --volume NAME.")
                })?;
            change(global, volume.as_deref(), Vec::new(), vec![name.clone()])?;
            output::show(global.json, known, || {
                format!("removed schedule {name}; its snapshots stay\n")
            })
        }
    }
}

/// Changes the schedules of a volume, or else those of labels.
fn change(
    global: &Global,
    volume: Option<&str>,
    set: Vec<v1::LabelSchedule>,
    remove: Vec<String>,
) -> Result<(), Failure> {
    call(global, "change the schedule", async |meta| match volume {
        Some(name) => {
            let request = v1::UpdateVolumeRequest {
                volume: cairn_ops::volumes::by_name(name),
                set_schedules: set.into_iter().filter_map(|on| on.schedule).collect(),
                remove_schedules: remove,
                ..Default::default()
            };
            meta.update_volume(request).await.map(drop)
        }
        None => meta
            .change_schedules(v1::ChangeSchedulesRequest { set, remove })
            .await
            .map(drop),
    })
}

async fn all(meta: &MetaClient) -> Result<Vec<ScheduleRecord>, ClientError> {
    let on_labels = meta
        .list_schedules(v1::ListSchedulesRequest {})
        .await?
        .schedules
        .into_iter();
    let mut all = Vec::from_iter(on_labels.filter_map(|on| Some(ScheduleRecord::new(on.schedule?, None, on.label))));
    for v1::Volume { name, schedules, .. } in volume::all(meta).await? {
        all.extend(
            schedules
                .into_iter()
                .map(|schedule| ScheduleRecord::new(schedule, Some(name.clone()), None)),
        );
    }
    Ok(all)
}

fn table(schedules: &[ScheduleRecord]) -> String {
    if schedules.is_empty() {
        return "there is no schedule: `cairn schedule set` makes one\n".to_string();
    }
    let mut table = Table::new(&["SCHEDULE", "VOLUME", "LABEL", "EVERY", "KEEP"]).right(&[3, 4]);
    for schedule in schedules {
        table.row([
            schedule.name.as_str(),
            schedule.volume.as_deref().unwrap_or("-"),
            schedule.label.as_deref().unwrap_or("-"),
            &Span(Duration::from_millis(schedule.every_ms)).to_string(),
            &schedule.keep.to_string(),
        ]);
    }
    table.render()
}
