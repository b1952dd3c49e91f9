//! `cairn setting`.

use std::time::Duration;

use cairn_api::v1;
use cairn_cli::config::Span;
use cairn_ops::Failure;
use serde_json::json;

use super::call;
use crate::args::{Global, Setting, SettingCommand};
use crate::output;

pub(crate) fn run(global: &Global, command: &SettingCommand) -> Result<(), Failure> {
    let (rebuild_after_ms, trash_keep_ms, purge_when_full) = match command {
        SettingCommand::List => {
            let status = call(global, "list the settings", async |meta| meta.status().await)?;
            (status.rebuild_after_ms, status.trash_keep_ms, status.purge_when_full)
        }
        SettingCommand::Set { name, value } => {
            let mut change = v1::Settings::default();
            let span = || {
                value
                    .parse()
                    .map(Span::as_ms)
                    .map_err(|error| Failure::usage(format!("{error}")))
            };
            match (name, value.as_str()) {
                (Setting::RebuildAfter, _) => change.rebuild_after_ms = Some(span()?),
                (Setting::TrashKeep, _) => change.trash_keep_ms = Some(span()?),
                (Setting::PurgeWhenFull, "on" | "off") => change.purge_when_full = Some(value == "on"),
                (Setting::PurgeWhenFull, _) => return Err(Failure::usage("purge-when-full is `on` or `off`")),
            }
            let now = call(global, "change the setting", async |meta| {
                meta.change_settings(change).await
            })?;
            (now.rebuild_after_ms(), now.trash_keep_ms(), now.purge_when_full())
        }
    };
    let record = json!({
        "rebuild_after_ms": rebuild_after_ms, "trash_keep_ms": trash_keep_ms, "purge_when_full": purge_when_full,
    });
    output::show(global.json, &record, || {
        let [rebuild_after, trash_keep] = [rebuild_after_ms, trash_keep_ms].map(|ms| Span(Duration::from_millis(ms)));
        let purge = if purge_when_full { "on" } else { "off" };
        format!("rebuild-after    {rebuild_after}\ntrash-keep       {trash_keep}\npurge-when-full  {purge}\n")
    })
}
