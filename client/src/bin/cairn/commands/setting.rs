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
    let rebuild_after_ms = match command {
        SettingCommand::List => call(global, "list the settings", async |meta| meta.status().await)?.rebuild_after_ms,
        SettingCommand::Set {
            name: Setting::RebuildAfter,
            value,
        } => {
            let change = v1::Settings {
                rebuild_after_ms: Some(value.as_ms()),
            };
            call(global, "change the setting", async |meta| {
                meta.change_settings(change).await
            })?
            .rebuild_after_ms()
        }
    };
    output::show(global.json, &json!({ "rebuild_after_ms": rebuild_after_ms }), || {
        format!("rebuild-after  {}\n", Span(Duration::from_millis(rebuild_after_ms)))
    })
}
