//! `cairn setting`: lists and changes cluster-wide settings.

use cairn_api::{Json, admin};
use cairn_cli::config::Span;
use cairn_ops::Failure;
use clap::{Subcommand, ValueEnum};

use super::call;
use crate::args::Global;
use crate::output;

#[derive(Subcommand, Debug)]
pub(crate) enum SettingCommand {
    /// List all settings
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn setting list")]
    List,
    /// Change a cluster-wide setting, with immediate effect
    #[command(after_help = "Example:\n  cairn setting set rebuild-after 30m")]
    Set {
        /// Setting name
        #[arg(value_enum)]
        name: Setting,
        /// New value
        value: String,
    },
}

/// A setting of the cluster.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub(crate) enum Setting {
    /// Name of the cluster in its status, notifications, metrics and backups
    ClusterName,
    /// How long a device can be down before its replicas are rebuilt on other devices: 1s to 30d; default 10m
    RebuildAfter,
    /// How long a deleted volume is kept in the trash
    TrashKeep,
    /// The longest lock of a snapshot: up to 3660d; default 30d. A lower value shortens no existing lock
    MaxLock,
    /// How long a device must be slow before the health problem device-slow is raised: 5s to 7d; default 5m
    SlowAfter,
    /// How long an export must be unreachable before a block device or a repair can take over its volumes: 5s to 7d;
    /// default 1m
    DeadAfter,
    /// How long a downgrade remains possible after the last host was upgraded: up to 366d, or never to finalize
    /// upgrades manually; default 1d
    FinishUpgradeAfter,
    /// Whether trashed volumes and scheduled snapshots may be deleted early to free space on a full device: on or off;
    /// default off
    PurgeWhenFull,
    /// Maximum ratio of provisioned space to device capacity, per medium: 0.1 to 1000; default 4
    Overcommit,
    /// Action when a volume would exceed the overcommit ratio: refuse or warn; default refuse, or warn in `cairn dev`
    OnOvercommit,
}

pub(crate) fn run(global: &Global, command: &SettingCommand) -> Result<(), Failure> {
    let settings = match command {
        SettingCommand::List => {
            let status = call(global, "list the settings", async |meta| meta.status().await)?;
            status.settings.unwrap_or_default()
        }
        SettingCommand::Set { name, value } => {
            let mut change = admin::Settings::default();
            let span = || {
                value
                    .parse()
                    .map(Span::as_ms)
                    .map_err(|error| Failure::usage(format!("{error}")))
            };
            match (name, value.as_str()) {
                (Setting::ClusterName, _) => change.cluster_name = Some(value.clone()),
                (Setting::RebuildAfter, _) => change.rebuild_after_ms = Some(span()?),
                (Setting::TrashKeep, _) => change.trash_keep_ms = Some(span()?),
                (Setting::MaxLock, _) => change.max_lock_ms = Some(span()?),
                (Setting::SlowAfter, _) => change.slow_after_ms = Some(span()?),
                (Setting::DeadAfter, _) => change.dead_after_ms = Some(span()?),
                (Setting::FinishUpgradeAfter, "never") => change.finish_upgrade_after_ms = Some(0),
                (Setting::FinishUpgradeAfter, _) => change.finish_upgrade_after_ms = Some(span()?.max(1)),
                (Setting::PurgeWhenFull, "on" | "off") => change.purge_when_full = Some(value == "on"),
                (Setting::Overcommit, _) => {
                    let factor: f64 = value
                        .parse()
                        .map_err(|_| Failure::usage("overcommit must be a number, such as 4 or 1.5"))?;
                    change.overcommit_percent = Some((factor * 100.0).round() as u32);
                }
                (Setting::OnOvercommit, "refuse" | "warn") => change.refuse_overcommit = Some(value == "refuse"),
                (Setting::OnOvercommit, _) => return Err(Failure::usage("on-overcommit must be `refuse` or `warn`")),
                (Setting::PurgeWhenFull, _) => return Err(Failure::usage("purge-when-full must be `on` or `off`")),
            }
            call(global, "change the setting", async |meta| {
                meta.change_settings(admin::ChangeSettingsRequest { settings: Some(change) })
                    .await
            })?
        }
    };
    output::show(global.json, &Json(&settings), || {
        let mut table = output::Table::pairs();
        for (name, value) in settings.values() {
            table.row([name, &value]);
        }
        table.render()
    })
}
