//! `cairn setting`.

use std::time::Duration;

use cairn_client::config::Span;
use cairn_proto::control::v1;
use serde_json::json;

use super::call;
use crate::args::{Global, Setting, SettingCommand};
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(global: &Global, command: &SettingCommand) -> Result<(), Failure> {
    let (rebuild_after_ms, trash_keep_ms) = match command {
        SettingCommand::List => {
            let status = call(global, "list the settings", async |meta| meta.status().await)?;
            (status.rebuild_after_ms, status.trash_keep_ms)
        }
        SettingCommand::Set { name, value } => {
            let mut change = v1::Settings::default();
            match name {
                Setting::RebuildAfter => change.rebuild_after_ms = Some(value.as_ms()),
                Setting::TrashKeep => change.trash_keep_ms = Some(value.as_ms()),
            }
            let now = call(global, "change the setting", async |meta| {
                meta.change_settings(change).await
            })?;
            (now.rebuild_after_ms(), now.trash_keep_ms())
        }
    };
    let record = json!({ "rebuild_after_ms": rebuild_after_ms, "trash_keep_ms": trash_keep_ms });
    output::show(global.json, &record, || {
        let [rebuild_after, trash_keep] = [rebuild_after_ms, trash_keep_ms].map(|ms| Span(Duration::from_millis(ms)));
        format!("rebuild-after  {rebuild_after}\ntrash-keep     {trash_keep}\n")
    })
}
